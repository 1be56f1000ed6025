//! Answers reads from the replica's state.
//!
//! A read under a valid lease is answered [directly](super::short_path). Any other is first confirmed by the protocol, which names an index, and waits in a
//! queue until that index is applied. A confirmed read then runs in the cheapest place that does not hold up the main thread:
//!
//! | read | example | where it runs |
//! |---|---|---|
//! | short | `GET` | at once |
//! | long, of a few values | `SMEMBERS` of a large set | in a job, on clones of the values |
//! | of values or runs on disk | `GET` of a cold key | in a job, which reads them and works on clones |
//! | a listing of many keys | `KEYS` | in slices between other work |
//! | a part of a query | `FT.SEARCH` | on an [index](crate::searches) |
//! | any other | | in a job that borrows the partition |

use std::collections::VecDeque;

use keypact_data::internal::Detached;
use keypact_data::internal::account::{Purpose, meter, refusal};
use keypact_data::internal::spill::{DAMAGED, EmptyTable, Loaded};
use keypact_data::{Command, ListingId, entry, is_listing};
use keypact_protocol::{Bug, RequestId};
use keypact_resp::Value;
use keypact_search::is_part;
use keypact_shared::api::job::JobId;
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Ending, Ticket};
use keypact_shared::jobs::{Claim, Lane, Output, Owner};
use keypact_shared::wire::Token;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::{Read, Requests};
use crate::checkpoints::Checkpoints;
use crate::health::obstruction::{Culprit, Sender};
use crate::memory::misses::MissTally;
use crate::replica::Core;
use crate::replica::core::loan::{Borrower, Terms, loan_overdue_ns};
use crate::searches::Searches;

/// A read that needs more from disk may also compute for long, so it counts as a worker.
const MISS_BYTES_MAX: u64 = 1 << 20;
/// A listing advances on the main thread, so `KEYS` with a longer pattern runs in a job instead.
const LISTING_BYTES_MAX: usize = 512;

/// What a read must see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// It must see what the keyspace's policy promises.
    Policy,
    /// It must see at least this write.
    After(Token),
    /// It must see every acknowledged write, although the policy allows stale reads.
    Latest,
    Stale,
}

impl Freshness {
    /// What a forwarded read must see, given the token that came with it. Index 0 asks for a stale read.
    #[inline]
    pub fn of_forwarded(after: Option<Token>) -> Freshness {
        match after {
            None => Freshness::Policy,
            Some(Token { index: 0, .. }) => Freshness::Stale,
            Some(Token::LATEST) => Freshness::Latest,
            Some(token) => Freshness::After(token),
        }
    }
}

#[derive(Default)]
pub(crate) struct Reads {
    /// Confirmed reads and barriers, by the index that must be applied first.
    queue: SortedSet<(u64, RequestId)>,
    listings: SortedMap<ListingId, Ticket>,
    /// Reads that must see the current state and wait for the partition. No entry is applied until they have run.
    due: VecDeque<Read>,
    /// The reads in jobs, each with the time at which it becomes overdue.
    running: SortedMap<JobId, (Ticket, u64)>,
    /// When the last job ended, plus the time that the next may take.
    overdue_ns: u64,
    pub(crate) misses: MissTally,
}

/// The result of a read on clones.
struct DetachedResult {
    ending: Ending,
    /// The values that it has read from disk, and when it began.
    loaded: Option<(Loaded, u64)>,
    table: EmptyTable,
}

pub(crate) fn ending_of(command: Command, value: Value) -> Ending {
    let is_damaged = || matches!(&value, Value::Error(error) if error.code == DAMAGED);
    if NodeBug::DamagedValueMissing.is_planted() && is_damaged() {
        return Ending::Reply(Value::Null, None);
    }
    match entry::is_wrong_partition(&value) {
        true => Ending::WrongPartition(Box::new(command)),
        false => Ending::Reply(value, None),
    }
}

/// Whether a read that was tried at once must be routed again, or run in a job, which has wider limits.
#[inline]
pub(crate) fn needs_general_path(reply: &Value) -> bool {
    matches!(reply, Value::Error(_)) && (entry::is_wrong_partition(reply) || refusal::is_refusal(reply))
}

/// Whether a read may run in several steps, as a listing or a part of a query does.
#[inline]
pub(crate) fn is_incremental(command: &Command) -> bool {
    is_listing(command) || is_part(command)
}

impl Reads {
    #[inline]
    pub(crate) fn awaits_loan(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether entries or confirmed reads wait for a job.
    #[inline]
    pub(crate) fn has_backlog(&self, core: &Core) -> bool {
        !core.output.deliveries.is_empty() || self.awaits_loan()
    }

    pub(crate) fn has_listings(&self) -> bool {
        !self.listings.is_empty()
    }

    /// The confirmed reads that have left the table of requests and have not ended yet.
    pub(crate) fn tickets(&self) -> impl Iterator<Item = Ticket> {
        let due = self.due.iter().map(|(ticket, _)| *ticket);
        self.listings.values().copied().chain(due).chain(self.running.values().map(|(ticket, _)| *ticket))
    }

    pub(crate) fn is_working(&self, now_ns: u64) -> bool {
        self.running.first_key_value().is_some_and(|(_, (_, at_ns))| now_ns < self.overdue_ns.max(*at_ns))
    }

    pub(crate) fn can_read_at(&self, index: u64, core: &Core) -> bool {
        let is_unchecked = Bug::ReadResumesUnchecked.is_planted() && self.has_backlog(core);
        (index <= core.applied_index() || is_unchecked) && !core.is_lent()
    }

    /// Has a confirmed request wait until `index` is applied.
    pub(crate) fn enqueue(&mut self, index: u64, id: RequestId) {
        self.queue.insert((index, id));
    }

    /// Removes the first queued request, if its index is applied.
    #[inline]
    pub(crate) fn pop_readable(&mut self, core: &Core) -> Option<RequestId> {
        self.queue.first().filter(|(index, _)| self.can_read_at(*index, core))?;
        self.pop_queued()
    }

    pub(crate) fn pop_queued(&mut self) -> Option<RequestId> {
        self.queue.pop_first().map(|(_, id)| id)
    }

    /// Answers a read from the current state.
    pub(crate) fn answer(
        &mut self,
        (ticket, command): Read,
        core: &mut Core,
        requests: &mut Requests,
        searches: &mut Searches,
        env: &mut Env<'_>,
    ) {
        assert!(core.partition.exists(), "reads wait only at replicas with a partition");
        let wall_ms = core.context(env.context).wall_ms;
        let Some(partition) = core.partition.here_mut() else {
            return self.due.push_back((ticket, command));
        };
        if is_part(&command) {
            return searches.answer((ticket, command), core, requests, env);
        }
        if is_listing(&command)
            && command.encoded_len() <= LISTING_BYTES_MAX
            && partition.len() > env.config().keys_at_once
            && !partition.is_splitting()
            && !partition.has_passed(&command)
        {
            return match partition.begin_listing(partition.read_stamp_ms(wall_ms), &command) {
                Some(id) => {
                    let earlier = self.listings.insert(id, ticket);
                    assert!(earlier.is_none(), "each listing has its own id");
                }
                None => requests.complete(ticket, Ending::Overloaded, env),
            };
        }
        let cost_ns = partition.estimates().cost_ns(&command);
        let needs_disk = partition.storage().needs_disk(&command);
        if !needs_disk && env.shared.jobs.admit_read(cost_ns) {
            let value = partition.read(wall_ms, &command);
            if !refusal::is_refusal(&value) {
                env.shared.counters.reads_answered += 1;
                return requests.complete(ticket, ending_of(command, value), env);
            }
        }
        self.answer_on_clones((ticket, command), cost_ns, needs_disk, core, env);
    }

    /// Starts the job for a read, or has it wait for a loan if it needs the whole partition.
    fn answer_on_clones(
        &mut self,
        (ticket, command): Read,
        cost_ns: u64,
        needs_disk: bool,
        core: &Core,
        env: &mut Env<'_>,
    ) {
        let wall_ms = core.context(env.context).wall_ms;
        let partition = core.partition().expect("the caller has it");
        // The load comes first, so that its values have the access times from before this read.
        let load = needs_disk.then(|| partition.storage().needs(&command).into_load_of_values());
        let Some(clones) = Detached::prepare(partition, wall_ms, &command) else {
            return self.due.push_back((ticket, command));
        };
        let load_bytes = load.as_ref().map(|load| load.bytes());
        let is_miss = cost_ns < MS && load_bytes.is_some_and(|bytes| bytes <= MISS_BYTES_MAX);
        let lane = if is_miss { Lane::Misses } else { Lane::Reads(core.keyspace()) };
        let cost_ns = cost_ns + load.as_ref().map_or(0, |load| load.cost_ns());
        // It may have to wait for unread replies, and must hold nothing meanwhile. Its load is charged before anything is read.
        let claim = Claim { purpose: Purpose::Reads, bytes: 0 };
        let began_ns = env.now_ns();
        let mut table = env.shared.spills.take_table();
        let attempt = move || {
            let mut clones = clones(core::mem::take(&mut table));
            let (value, loaded) = match &load {
                Some(load) => {
                    let (value, loaded) = clones.load_and_read(load, wall_ms, &command);
                    (value, Some((loaded, began_ns)))
                }
                None => (clones.read(wall_ms, &command), None),
            };
            (!meter::is_contended()).then(|| DetachedResult {
                table: clones.into_empty_table(&command),
                ending: ending_of(command.clone(), value),
                loaded,
            })
        };
        let job = env.shared.jobs.submit_metered(Owner::Replica(core.group), lane, cost_ns, claim, attempt);
        self.running.insert(job, (ticket, loan_overdue_ns(cost_ns, env)));
    }

    /// Starts the first read that needs the whole partition, and returns whether there was one. The partition must be here.
    pub(crate) fn lend_if_due(
        &mut self,
        core: &mut Core,
        requests: &mut Requests,
        searches: &mut Searches,
        checkpoints: &Checkpoints,
        env: &mut Env<'_>,
    ) -> bool {
        for read in core::mem::take(&mut self.due) {
            match self.awaits_loan() {
                true => self.due.push_back(read),
                false => self.answer(read, core, requests, searches, env),
            }
        }
        let Some((ticket, command)) = self.due.pop_front() else { return false };
        let wall_ms = core.context(env.context).wall_ms;
        let cost_ns = core.partition().map_or(0, |partition| partition.estimates().cost_ns(&command));
        let terms = Terms::new(Borrower::Read(ticket), cost_ns, checkpoints, env).metered(Purpose::Reads, 0);
        let culprit = Culprit { command: command.clone(), sender: Some(Sender::Stream(ticket.origin)) };
        let job = core.lend_for_attempts(terms, env, move |partition| {
            let value = partition.spiller().load_and_read(wall_ms, &command);
            (!meter::is_contended()).then(|| ending_of(command.clone(), value))
        });
        core.partition.attribute(culprit);
        self.running.insert(job, (ticket, 0));
        true
    }

    /// Takes the result of a read that has borrowed the partition.
    pub(crate) fn on_returned(
        &mut self,
        ticket: Ticket,
        ending: Ending,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        self.running.retain(|_, (other, _)| *other != ticket);
        self.end(ticket, ending, requests, env);
    }

    /// Takes the result of a read on clones, or frees that of an earlier replica's job.
    pub(crate) fn on_job_done(
        &mut self,
        job: JobId,
        output: Output,
        core: &mut Core,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        let Some((ticket, _)) = self.running.remove(&job) else { return env.shared.jobs.discard(output) };
        let DetachedResult { ending, loaded, table } = output.take();
        if let Some((loaded, began_ns)) = loaded {
            self.misses.record(began_ns, env);
            env.shared.spills.keep_table(table);
            let idle_ms = env.shared.spills.admitted_idle_ms();
            match core.partition.here_mut().filter(|_| !env.shared.spills.is_behind) {
                Some(partition) => partition.spiller().install_recent(loaded, idle_ms),
                None => env.shared.jobs.discard(loaded),
            }
        }
        self.end(ticket, ending, requests, env);
    }

    fn end(&mut self, ticket: Ticket, ending: Ending, requests: &mut Requests, env: &mut Env<'_>) {
        env.shared.counters.reads_answered += 1;
        self.overdue_ns = loan_overdue_ns(0, env);
        requests.complete(ticket, ending, env);
    }

    pub(crate) fn end_listing(
        &mut self,
        id: ListingId,
        value: Value,
        requests: &mut Requests,
        env: &mut Env<'_>,
    ) {
        let ticket = self.listings.remove(&id).expect("each listing has a client");
        env.shared.counters.reads_answered += 1;
        env.shared.counters.listings += 1;
        requests.complete(ticket, Ending::Reply(value, None), env);
    }

    /// Ends the listings, because their partition is being replaced or dropped.
    pub(crate) fn abandon_listings(&mut self, requests: &mut Requests, env: &mut Env<'_>) {
        while let Some((_, ticket)) = self.listings.pop_first() {
            requests.lose_read(ticket, env);
        }
    }

    /// Ends the reads that wait for jobs, because the replica is being dropped.
    pub(crate) fn abandon(&mut self, requests: &mut Requests, env: &mut Env<'_>) {
        for (ticket, _) in core::mem::take(&mut self.running).into_values() {
            requests.lose_read(ticket, env);
        }
        for (ticket, _) in core::mem::take(&mut self.due) {
            requests.lose_read(ticket, env);
        }
    }
}
