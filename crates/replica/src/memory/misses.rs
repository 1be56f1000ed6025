//! Reads values from disk before the commands that need them run, so that the partition stays available meanwhile.
//!
//! | command | what waits for its values |
//! |---|---|
//! | a read of up to 512 keys | only its reply, which a job computes on clones (`requests/reads.rs`) |
//! | a write, a script with declared keys, or a larger read | its stream, before the command is admitted |
//! | a round of a transaction across partitions | that round |
//! | a delivered entry | the entries after it, whose values are read at the same time |
//!
//! Each of them waits once. If a value is missing after that, or could not be predicted, the command runs in a job that borrows the
//! partition and reads the disk itself. So a command makes progress however little memory there is.
//!
//! Nothing waits for a large load. Its values would count as data, and so might leave again before their command runs. That command's
//! job reads them into its own reservation instead.

use keypact_data::Command;
use keypact_data::internal::account::Purpose;
use keypact_data::internal::spill::{Load, Loaded, Needs};
use keypact_protocol::GroupId;
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Origin, Resume};
use keypact_shared::env::notices::Notice;
use keypact_shared::jobs::{Claim, Lane, Output, Owner};
use keypact_support::sorted::SortedMap;
use keypact_support::table::Table;

use crate::replica::Core;
use crate::replica::core::entries;
use crate::replica::core::loan::loan_overdue_ns;

/// A read with more arguments is not answered on clones.
const DETACHED_ARGUMENTS_MAX: usize = 512;
/// A larger load is left to the job that runs its command.
pub(crate) const LOAD_BYTES_MAX: u64 = 8 << 20;
/// The jobs among which one load is divided.
const JOBS_PER_LOAD: usize = 8;
/// The values of this many entries are read together, up to about this size.
const LOOK_AHEAD: usize = 256;
const LOOK_AHEAD_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Waiter {
    Stream(Origin),
    /// A module's load, by its number.
    Module(u64),
    Entries,
}

struct Wait {
    jobs: usize,
    began_ns: u64,
    overdue_ns: u64,
}

/// The commands that have waited for values from disk, and the sum of their times.
#[derive(Clone, Copy, Default)]
pub(crate) struct MissTally {
    pub(crate) count: u64,
    pub(crate) total_us: u64,
}

impl MissTally {
    pub(crate) fn record(&mut self, began_ns: u64, env: &mut Env<'_>) {
        let us = env.now_ns().saturating_sub(began_ns) / 1_000;
        self.count += 1;
        self.total_us += us;
        env.shared.spills.latency.record(us);
    }
}

#[derive(Default)]
pub struct Misses {
    jobs: SortedMap<JobId, Waiter>,
    waits: Table<Waiter, Wait>,
    /// The streams whose loads have ended in this batch.
    served: Vec<Origin>,
    /// The last entry that has waited for a load.
    served_index: u64,
    module_loads: u64,
    pub(crate) tally: MissTally,
}

impl Misses {
    /// Returns false if there is nothing to load, or too much.
    fn start(&mut self, waiter: Waiter, load: Load, core: &mut Core, env: &mut Env<'_>) -> bool {
        if load.bytes() > LOAD_BYTES_MAX {
            return false;
        }
        let mut wait =
            Wait { jobs: 0, began_ns: env.now_ns(), overdue_ns: loan_overdue_ns(load.cost_ns(), env) };
        // A restart reads the same values when it applies the entries.
        core.applied_cost_ns = core.applied_cost_ns.wrapping_add(load.cost_ns());
        for part in load.split(JOBS_PER_LOAD) {
            let claim = Claim { purpose: Purpose::Loads, bytes: part.bytes() as usize };
            let cost_ns = part.cost_ns();
            // A load that lacks memory is not repeated, because its command can read the values by itself.
            let mut part = Some(part);
            let run = move || part.take().map(Load::run);
            let job = env.shared.jobs.submit_metered(
                Owner::SpillFiles(core.group),
                Lane::Misses,
                cost_ns,
                claim,
                run,
            );
            self.jobs.insert(job, waiter);
            wait.jobs += 1;
        }
        wait.jobs > 0 && self.waits.insert(waiter, wait).is_none()
    }

    /// Whether the stream's next command may start. If not, the stream is resumed when its values are in memory.
    #[inline(never)]
    pub(crate) fn admits(
        &mut self,
        origin: Origin,
        command: &Command,
        core: &mut Core,
        env: &mut Env<'_>,
    ) -> bool {
        if self.waits.contains_key(&Waiter::Stream(origin)) {
            return false;
        }
        let has_waited = self.served.extract_if(.., |other| *other == origin).count() > 0;
        let is_detached = !command.spec().is_write() && command.arguments().len() <= DETACHED_ARGUMENTS_MAX;
        let needs = core
            .partition()
            .filter(|_| !has_waited && !is_detached)
            .map(|partition| partition.storage().needs(command));
        let load = needs.filter(|needs| !needs.is_empty()).map(Needs::into_load);
        load.is_none_or(|load| !self.start(Waiter::Stream(origin), load, core, env))
    }

    /// Starts a load for a module, and returns its number. [`Notice::Returned`] follows its end.
    pub fn load_for_module(&mut self, load: Load, core: &mut Core, env: &mut Env<'_>) -> u64 {
        self.module_loads += 1;
        self.start(Waiter::Module(self.module_loads), load, core, env);
        self.module_loads
    }

    pub fn is_loading(&self, number: u64) -> bool {
        self.waits.contains_key(&Waiter::Module(number))
    }

    /// Starts a load if the first delivered entry needs one. Returns whether that entry waits for a load.
    pub(crate) fn load_for_entries(&mut self, core: &mut Core, env: &mut Env<'_>) -> bool {
        if self.waits.contains_key(&Waiter::Entries) {
            return true;
        }
        let first = core.output.deliveries.front().filter(|first| first.index != self.served_index);
        let Some((first, partition)) =
            first.zip(core.partition().filter(|partition| partition.storage().has_cold_values()))
        else {
            return false;
        };
        let mut needs = Needs::new(&partition.storage());
        let mut command = None;
        needs.add_expiry(first.stamp_ms);
        for delivery in core.output.deliveries.iter().take(LOOK_AHEAD) {
            if !env.shared.jobs.is_trivial(entries::decoding_ns(delivery))
                || entries::decode(delivery, &core.refused, &mut command).is_err()
            {
                break;
            }
            command.iter().for_each(|command| needs.add(command));
            if !(1..LOOK_AHEAD_BYTES).contains(&needs.bytes()) {
                break;
            }
        }
        self.served_index = first.index;
        self.start(Waiter::Entries, needs.into_load(), core, env)
    }

    /// Whether commands wait for loads that can be expected to end.
    pub(crate) fn is_working(&self, now_ns: u64) -> bool {
        self.jobs.first_key_value().is_some_and(|(_, waiter)| now_ns < self.waits[waiter].overdue_ns)
    }

    pub(crate) fn has_job(&self, job: JobId) -> bool {
        self.jobs.contains_key(&job)
    }

    pub(crate) fn on_job_done(&mut self, job: JobId, output: Output, core: &mut Core, env: &mut Env<'_>) {
        let waiter = self.jobs.remove(&job).expect("the caller has checked");
        let loaded = output.take::<Loaded>();
        let wait = self.waits.get_mut(&waiter).expect("a wait lasts as long as its jobs");
        core.partition.adjust(|partition| partition.spiller().install(loaded));
        wait.jobs -= 1;
        if wait.jobs == 0 {
            if waiter != Waiter::Entries {
                self.tally.record(wait.began_ns, env);
            }
            self.end(waiter, core.group, env);
        }
    }

    fn end(&mut self, waiter: Waiter, group: GroupId, env: &mut Env<'_>) {
        if self.waits.remove(&waiter).is_none() {
            return;
        }
        match waiter {
            Waiter::Stream(origin) => {
                self.served.push(origin);
                env.shared.resumes.push_back(Resume::Stream(group, origin));
            }
            Waiter::Module(_) => env.notify_all(Notice::Returned { group }),
            Waiter::Entries => {}
        }
    }

    pub(crate) fn end_batch(&mut self) {
        self.served.clear();
    }

    pub(crate) fn stop(&mut self, group: GroupId, env: &mut Env<'_>) {
        core::mem::take(&mut self.jobs).into_values().for_each(|waiter| self.end(waiter, group, env));
    }
}
