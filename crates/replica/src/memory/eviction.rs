//! A replica's part in keeping the memory limits.
//!
//! Every replica accounts for its size. When a limit is exceeded, the node samples the leaders and asks each to evict down to some size
//! (`groups/pressure/eviction.rs`). The leader then owes the difference, and pays it off with one entry at a time. A gossip replica has no
//! log, so it deletes the keys itself ([`crate::protocols::gossip::eviction`]).

use core::ops::ControlFlow;

use keypact_catalog::{Eviction, KeyspaceId};
use keypact_data::internal::spill::{BookkeepingLimit, Occupancy};
use keypact_data::{Command, EvictionPolicy, entry, transaction};
use keypact_protocol::{GroupId, RequestId};
use keypact_shared::env::{Env, Shared};
use keypact_shared::resources::capacity::copies::SecondCopy;
use keypact_shared::resources::capacity::usage::Sample;
use keypact_support::units::MS;

use crate::protocols::gossip::eviction::{Debt, Progress};
use crate::replica::Core;
use crate::requests::Requests;
use crate::requests::locks::{HeldWrites, LockQueue};
use crate::searches::Searches;

/// A sample is taken anew after this long, and after each eviction.
const SAMPLE_LASTS_NS: u64 = 100 * MS;
/// The pause after an eviction that could not be proposed. Other partitions evict meanwhile.
const RETRY_NS: u64 = 100 * MS;
/// Other partitions also take over once an eviction has been in progress for this long.
const STALLED_NS: u64 = 1_000 * MS;

#[derive(Debug, Default)]
pub struct Evictions {
    group: GroupId,
    /// The size of the data, which a keyspace's limit counts.
    accounted_bytes: u64,
    /// This replica's part of the node's totals.
    occupancy: Occupancy,
    /// What its indexes were about to free. Plans count on that estimate, so its end calls for a new one.
    releasing_bytes: u64,
    is_on_disk: bool,
    second_copy: Option<SecondCopy>,
    /// The keyspace whose usage includes `accounted_bytes`.
    counted_in: Option<KeyspaceId>,
    /// The keyspace, if it has a limit.
    limited: Option<KeyspaceId>,
    sample: Option<Sample>,
    /// What it was asked to evict and has not proposed yet.
    owed_bytes: u64,
    /// The entry in flight, and about how much it frees.
    proposal: Option<(RequestId, u64)>,
    /// When it was last asked to evict, or proposed an entry.
    progressed_ns: Option<u64>,
    retry_ns: u64,
}

/// The next eviction that a leader proposes.
pub(crate) struct Plan {
    /// There is no entry if nothing can be evicted now.
    pub(crate) entry: Option<Command>,
    owed_bytes: u64,
    average_bytes: u64,
}

fn growth_bytes(command: &Command, core: &Core) -> usize {
    core.partition().map_or(0, |partition| partition.estimates().growth_bytes(command))
}

/// Whether a write must wait until earlier ones, which may add much, count against the limits.
#[inline(always)]
pub(crate) fn awaits_growth(command: &Command, core: &Core, shared: &Shared) -> bool {
    let growth = &shared.limits.growth;
    !growth.is_empty() && growth.delays(shared.memory.budget(), || growth_bytes(command, core))
}

/// The memory that no spill can free.
fn fixed_bytes(occupancy: Occupancy) -> u64 {
    occupancy.resident_bytes - occupancy.spillable_bytes
}

impl Evictions {
    pub(crate) fn new(group: GroupId) -> Evictions {
        Evictions { group, ..Evictions::default() }
    }

    /// Follows the keyspace's limit and eviction policy.
    pub(crate) fn follow_policy(&mut self, core: &mut Core, shared: &mut Shared) {
        shared.limits.request_recount();
        self.is_on_disk = shared.spills.groups.contains(&self.group);
        let bytes = fixed_bytes(self.occupancy);
        let second_copy = &mut self.second_copy;
        shared.second_copies.account(*second_copy, bytes, 0);
        *second_copy = SecondCopy::of(&shared.catalog, self.group);
        shared.second_copies.account(*second_copy, 0, bytes);
        let Some(keyspace) = shared.keyspace_of_group(self.group) else { return };
        self.limited = (keyspace.policy.max_memory > 0).then_some(keyspace.id);
        self.sample = None;
        let policy = EvictionPolicy::parse(shared.configured_eviction(keyspace).name().as_bytes());
        let policy = policy.expect("both enums use Redis's names");
        if let Some(gossip) = core.adapter.gossip_mut() {
            gossip.set_eviction_policy(policy);
        }
        core.partition.adjust(move |partition| partition.set_eviction_policy(policy));
    }

    /// Records how much the replica holds now.
    pub(crate) fn account(&mut self, core: &Core, searches: &Searches, shared: &mut Shared) {
        let mut occupancy = searches.occupancy_with(core);
        if !self.is_on_disk {
            occupancy.spillable_bytes = 0;
            occupancy.bookkeeping_bytes = 0;
        }
        self.replace_sizes(core.memory_bytes(), occupancy, shared);
        let releasing_bytes = searches.memory().releasing_bytes;
        if core::mem::replace(&mut self.releasing_bytes, releasing_bytes) > releasing_bytes {
            shared.limits.request_plan();
        }
        if !shared.limits.growth.logged.is_empty() {
            shared
                .limits
                .growth
                .logged
                .settle(self.group, if core.leads() { core.applied_index() } else { u64::MAX });
        }
    }

    /// Records what a write that was just proposed may add.
    #[inline(always)]
    pub(crate) fn note_growth(&self, command: &Command, core: &Core, shared: &mut Shared) {
        if command.may_outgrow_arguments() {
            shared.limits.growth.logged.add(self.group, core.view.last, growth_bytes(command, core));
        }
    }

    /// The same for a write that waits behind scripts, or to be evaluated.
    #[inline]
    pub(crate) fn note_held_growth(
        &self,
        id: RequestId,
        command: &Command,
        core: &Core,
        shared: &mut Shared,
    ) {
        if command.may_outgrow_arguments() {
            shared.limits.growth.held.add(self.group, id.0, growth_bytes(command, core));
        }
    }

    /// Forgets the growth of the writes that are no longer held. The replica's size must have been accounted since they left.
    #[inline]
    pub(crate) fn settle_held_growth(&self, held: Option<HeldWrites>, shared: &mut Shared) {
        if !shared.limits.growth.held.is_empty() {
            let last_id = held.map_or(u64::MAX, |held| held.first.0.saturating_sub(1));
            shared.limits.growth.held.settle(self.group, last_id);
        }
    }

    /// Records that the replica is gone.
    pub(crate) fn release(&mut self, shared: &mut Shared) {
        self.replace_sizes(0, Occupancy::default(), shared);
        shared.limits.growth.logged.settle(self.group, u64::MAX);
        shared.limits.growth.held.settle(self.group, u64::MAX);
    }

    fn replace_sizes(&mut self, bytes: u64, new: Occupancy, shared: &mut Shared) {
        let before = core::mem::replace(&mut self.accounted_bytes, bytes);
        let old = core::mem::replace(&mut self.occupancy, new);
        if (before, old) != (bytes, new) {
            shared.used_memory = shared.used_memory - old.resident_bytes + new.resident_bytes;
            let spills = &mut shared.spills;
            spills.spillable_bytes = spills.spillable_bytes - old.spillable_bytes + new.spillable_bytes;
            spills.cold_bytes = spills.cold_bytes - old.cold_bytes + new.cold_bytes;
            spills.bookkeeping_bytes =
                spills.bookkeeping_bytes - old.bookkeeping_bytes + new.bookkeeping_bytes;
            shared.second_copies.account(self.second_copy, fixed_bytes(old), fixed_bytes(new));
            shared.limits.account(self.counted_in, (before, bytes), shared.counted_memory());
        }
    }

    /// The values that could move to disk, as of the last flush.
    pub(crate) fn spillable_bytes(&self) -> u64 {
        self.occupancy.spillable_bytes
    }

    /// What the node's limit counts of it, as of the last flush.
    pub(crate) fn counted_bytes(&self) -> u64 {
        fixed_bytes(self.occupancy)
    }

    /// Makes changes of its size count towards this keyspace. Returns the size accounted so far.
    pub(crate) fn count_towards(&mut self, keyspace: Option<KeyspaceId>) -> u64 {
        self.counted_in = keyspace;
        self.accounted_bytes
    }

    /// Whether the node's limit leaves it out, so that evicting its keys would not help.
    pub(crate) fn is_second_copy(&self) -> bool {
        self.second_copy.is_some()
    }

    pub fn evicts(&self, shared: &Shared) -> bool {
        shared.eviction_of_group(self.group) != Eviction::NoEviction
    }

    /// Whether a limit is exceeded and eviction cannot help.
    #[inline]
    pub fn is_out_of_memory(&self, shared: &Shared) -> bool {
        shared.limits.refuse(self.limited, || self.evicts(shared))
    }

    /// Whether its keyspace is being restored, and the node's limit leaves room for that.
    ///
    /// The keyspace's own limit must not stop the restore: the last write that it admits exceeds it, so a full keyspace would not fit again.
    pub(crate) fn has_room_for_restore(&self, shared: &Shared) -> bool {
        self.limited.is_some()
            && self.limited == shared.catalog.routes().restoring().keyspace
            && !shared.limits.node().refuses(|| self.evicts(shared))
    }

    /// Tells the partition of a disk keyspace how far its pending entries, consumers and field deadlines may grow.
    ///
    /// A keyspace's own limit does not count here, because the node's memory is not at stake, and a full queue must drain.
    pub(crate) fn limit_bookkeeping(&self, core: &mut Core, shared: &Shared) {
        let Some(partition) = core.partition_mut().filter(|_| self.is_on_disk) else { return };
        let node = shared.limits.node();
        let spills = &shared.spills;
        let limit = BookkeepingLimit::of_full_node(
            node.limit_bytes(),
            node.used_bytes(),
            spills.bookkeeping_bytes,
            spills.groups.len(),
        );
        let limit = limit.filter(|_| node.refuses(|| self.evicts(shared)));
        partition.spiller().limit_bookkeeping(limit);
    }

    /// Whether writes have outrun eviction and must wait for it.
    #[inline]
    pub(crate) fn is_behind(&self, shared: &Shared) -> bool {
        shared.limits.delay(self.limited, || self.evicts(shared))
    }

    /// Samples what the leader could evict.
    pub(crate) fn sample(&mut self, core: &Core, env: &Env<'_>) -> &Sample {
        let now_ns = env.now_ns();
        let wall_ms = core.context(env.context).wall_ms;
        let is_lent = core.is_lent();
        let is_outdated =
            |sample: &Sample| now_ns >= sample.at_ns + SAMPLE_LASTS_NS || sample.cohorts.is_empty();
        self.sample.take_if(|sample| !is_lent && is_outdated(sample));
        if self.sample.is_none() {
            self.sample = core
                .adapter
                .gossip()
                .map(|gossip| Sample { cohorts: gossip.eviction_cohorts(wall_ms), at_ns: now_ns });
        }
        self.sample.get_or_insert_with(|| Sample {
            cohorts: core
                .partition
                .here()
                .map_or_else(Vec::new, |partition| partition.estimates().eviction_cohorts(wall_ms)),
            at_ns: now_ns,
        })
    }

    /// Whether this replica can be expected to evict soon if it is asked to.
    pub(crate) fn can_evict(&self, core: &Core, env: &Env<'_>) -> bool {
        let Evictions { progressed_ns, retry_ns, .. } = *self;
        let is_stalled =
            self.evicting_bytes() > 0 && progressed_ns.is_some_and(|at_ns| env.now_ns() > at_ns + STALLED_NS);
        core.leads()
            && !core.view.paused
            && !is_stalled
            && env.now_ns() >= retry_ns
            && self.evicts(env.shared)
    }

    /// What it has yet to evict of what it was asked to.
    pub(crate) fn evicting_bytes(&self) -> u64 {
        self.owed_bytes + self.proposal.map_or(0, |(_, bytes)| bytes)
    }

    /// Asks the leader to evict until the partition has at most this size.
    pub(crate) fn evict_down_to(&mut self, target_bytes: u64, core: &Core, env: &Env<'_>) {
        if core.leads() && self.evicts(env.shared) {
            if self.evicting_bytes() == 0 {
                self.progressed_ns = Some(env.now_ns());
            }
            let surplus_bytes = core.memory_bytes().saturating_sub(target_bytes);
            self.owed_bytes += surplus_bytes.saturating_sub(self.evicting_bytes());
        }
    }

    /// Notices the end of an eviction, and of the leadership.
    pub(crate) fn settle(&mut self, core: &Core, requests: &Requests, shared: &mut Shared) {
        if self.proposal.take_if(|(id, _)| !requests.contains(*id)).is_some() {
            self.sample = None;
            shared.limits.request_plan();
        }
        if !core.leads() {
            self.owed_bytes = 0;
        }
    }

    /// Continues with the bytes that a gossip replica is to evict now. Any other replica waits.
    pub(crate) fn plan_without_log(&self, core: &mut Core, env: &mut Env<'_>) -> ControlFlow<Progress, u64> {
        let surplus_bytes = env.shared.limits.of(self.limited).map(|limit| limit.surplus_bytes()).max();
        let debt = Debt {
            owed_bytes: self.owed_bytes,
            surplus_bytes: surplus_bytes.unwrap_or(0),
            is_urgent: self.is_behind(env.shared),
        };
        let now = core.context(env.context);
        match core.adapter.gossip_mut() {
            Some(gossip) => gossip.plan_eviction(debt, self.group, now, env),
            None => ControlFlow::Break(Progress::Waiting),
        }
    }

    /// Takes what became of [`Evictions::plan_without_log`].
    pub(crate) fn on_progress(
        &mut self,
        progress: Progress,
        core: &Core,
        searches: &Searches,
        env: &mut Env<'_>,
    ) {
        if progress == Progress::Failed {
            self.retry_ns = env.now_ns() + RETRY_NS;
        }
        if progress != Progress::Waiting {
            self.owed_bytes = 0;
            self.sample = None;
            self.account(core, searches, env.shared);
            // The next step belongs to a later turn.
            env.shared.limits.next_plan_ns = env.shared.limits.next_plan_ns.max(env.now_ns() + 1);
            env.shared.limits.request_plan();
        }
    }

    /// Chooses the next part of what is owed, sparing locked keys. Returns `None` if nothing is owed.
    pub(crate) fn plan(&self, core: &Core, locks: &LockQueue) -> Option<Plan> {
        let owed_bytes = self.owed_bytes;
        let partition = core.partition().filter(|_| owed_bytes > 0)?;
        let average_bytes = partition.memory_bytes().div_ceil(partition.len().max(1) as u64);
        let entry = partition.plan_eviction(partition.memory_bytes().saturating_sub(owed_bytes));
        let entry = entry.and_then(|entry| match locks.has_locks(core) {
            true => transaction::spare(&entry, &|lock| locks.is_locked(&[lock], core)),
            false => Some(entry),
        });
        Some(Plan { entry, owed_bytes, average_bytes })
    }

    /// Takes the id of a plan's entry, or `None` if it had none or the protocol refused it.
    pub(crate) fn on_proposed(&mut self, plan: Plan, id: Option<RequestId>, env: &mut Env<'_>) {
        let Plan { entry, owed_bytes, average_bytes } = plan;
        match id.zip(entry) {
            Some((id, entry)) => {
                let bytes = owed_bytes.min(entry::victim_count(&entry) as u64 * average_bytes);
                self.owed_bytes = owed_bytes - bytes;
                self.proposal = Some((id, bytes));
                self.progressed_ns = Some(env.now_ns());
            }
            None => {
                self.owed_bytes = 0;
                self.sample = None;
                self.retry_ns = env.now_ns() + RETRY_NS;
                env.shared.limits.request_plan();
            }
        }
    }
}
