//! A replica's part in keeping the memory limits: it accounts for its size and, as the leader, evicts what it is asked to.

use keypact_data::{EvictionPolicy, transaction};
use keypact_protocol::RequestId;

use super::Replica;
use super::gossip::eviction::Progress;
use crate::capacity::copies::SecondCopy;
use crate::capacity::usage::Sample;
use crate::catalog::{Eviction, KeyspaceDescriptor, KeyspaceId, Replication};
use crate::env::{Env, MS, Shared};

/// A sample is taken anew after this long, and after each eviction.
const SAMPLE_LASTS_NS: u64 = 100 * MS;
/// The pause after an eviction that could not be proposed. Other partitions evict meanwhile.
const RETRY_NS: u64 = 100 * MS;
/// They also do once an eviction has been in progress for this long.
const STALLED_NS: u64 = 1_000 * MS;

#[derive(Debug, Default)]
pub(super) struct Evictions {
    /// This replica's part of [`Shared::used_memory`].
    accounted_bytes: u64,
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

impl Shared {
    /// The keyspace's own `EVICTION`, or else this node's `maxmemory_policy`. A restore is never undone by the latter.
    pub(crate) fn eviction_of(&self, keyspace: &KeyspaceDescriptor) -> Eviction {
        let restoring = self.catalog.restoring();
        let is_restoring = restoring.is_cluster || restoring.keyspace == Some(keyspace.id);
        match keyspace.policy.chosen_eviction() {
            // A gossip value is restored by many commands. An eviction between two would leave a part of it.
            _ if is_restoring && keyspace.policy.replication == Replication::Gossip => Eviction::NoEviction,
            None if !is_restoring => self.configured_eviction(keyspace),
            chosen => chosen.unwrap_or(Eviction::NoEviction),
        }
    }

    /// The same, whether or not a restore is in progress.
    pub(crate) fn configured_eviction(&self, keyspace: &KeyspaceDescriptor) -> Eviction {
        match keyspace.policy.replication {
            _ if keyspace.is_system() => Eviction::NoEviction,
            Replication::Gossip => keyspace.policy.eviction,
            _ => keyspace.policy.chosen_eviction().unwrap_or(self.options.maxmemory_policy),
        }
    }

    pub(crate) fn eviction_of_group(&self, group: keypact_protocol::GroupId) -> Eviction {
        let keyspace = self.keyspace_of_group(group).filter(|_| self.unrouted_copy(group).is_none());
        keyspace.map_or(Eviction::NoEviction, |keyspace| self.eviction_of(keyspace))
    }

    pub(crate) fn keyspace_of_group(&self, group: keypact_protocol::GroupId) -> Option<&KeyspaceDescriptor> {
        self.catalog.keyspace(self.catalog.group(group)?.keyspace)
    }
}

impl Replica {
    /// Follows the keyspace's limit and eviction policy.
    pub(super) fn follow_memory_policy(&mut self, shared: &mut Shared) {
        shared.limits.request_recount();
        let Evictions { accounted_bytes, second_copy, .. } = &mut self.evictions;
        shared.second_copies.account(*second_copy, *accounted_bytes, 0);
        *second_copy = SecondCopy::of(&shared.catalog, self.group);
        shared.second_copies.account(*second_copy, 0, *accounted_bytes);
        let Some(keyspace) = shared.keyspace_of_group(self.group) else { return };
        self.evictions.limited = (keyspace.policy.max_memory > 0).then_some(keyspace.id);
        self.evictions.sample = None;
        let policy = EvictionPolicy::parse(shared.configured_eviction(keyspace).name().as_bytes());
        let policy = policy.expect("both enums use Redis's names");
        self.set_gossip_eviction(policy);
        self.adjust(move |partition| partition.set_eviction_policy(policy));
    }

    /// Records that the replica now uses this much memory.
    pub(super) fn account(&mut self, bytes: u64, shared: &mut Shared) {
        let before = core::mem::replace(&mut self.evictions.accounted_bytes, bytes);
        if before != bytes {
            shared.used_memory = shared.used_memory - before + bytes;
            shared.second_copies.account(self.evictions.second_copy, before, bytes);
            shared.limits.account(self.evictions.counted_in, (before, bytes), shared.counted_memory());
        }
    }

    /// Makes changes of its size count towards this keyspace. Returns the size accounted so far.
    pub(crate) fn count_towards(&mut self, keyspace: Option<KeyspaceId>) -> u64 {
        self.evictions.counted_in = keyspace;
        self.evictions.accounted_bytes
    }

    /// Whether the node's limit leaves it out, so that evicting its keys would not help.
    pub(crate) fn is_second_copy(&self) -> bool {
        self.evictions.second_copy.is_some()
    }

    /// Whether its size is that of the partition, give or take the latest writes.
    pub(crate) fn is_current(&self) -> bool {
        self.leads() || (self.view.serves_stale && !self.is_bypassed())
    }

    pub(crate) fn evicts(&self, shared: &Shared) -> bool {
        shared.eviction_of_group(self.group) != Eviction::NoEviction
    }

    /// Whether a limit is exceeded and eviction cannot help.
    #[inline]
    pub(crate) fn is_out_of_memory(&self, shared: &Shared) -> bool {
        shared.limits.refuse(self.evictions.limited, || self.evicts(shared))
    }

    /// Whether writes have outrun eviction and must wait for it.
    #[inline]
    pub(super) fn is_behind_on_evictions(&self, shared: &Shared) -> bool {
        shared.limits.delay(self.evictions.limited, || self.evicts(shared))
    }

    /// At the leader, what it could evict.
    pub(crate) fn sample(&mut self, env: &Env<'_>) -> &Sample {
        let (now_ns, wall_ms) = (env.now_ns(), self.context(env.context).wall_ms);
        let is_lent = self.is_lent();
        let is_outdated =
            |sample: &Sample| now_ns >= sample.at_ns + SAMPLE_LASTS_NS || sample.cohorts.is_empty();
        self.evictions.sample.take_if(|sample| !is_lent && is_outdated(sample));
        if self.evictions.sample.is_none() {
            self.evictions.sample =
                self.gossip_cohorts(wall_ms).map(|cohorts| Sample { cohorts, at_ns: now_ns });
        }
        self.evictions.sample.get_or_insert_with(|| Sample {
            cohorts: self
                .partition
                .here()
                .map_or_else(Vec::new, |partition| partition.eviction_cohorts(wall_ms)),
            at_ns: now_ns,
        })
    }

    /// Whether this replica can be expected to evict soon if it is asked to.
    pub(crate) fn can_evict(&self, env: &Env<'_>) -> bool {
        let Evictions { progressed_ns, retry_ns, .. } = self.evictions;
        let is_stalled =
            self.evicting_bytes() > 0 && progressed_ns.is_some_and(|at_ns| env.now_ns() > at_ns + STALLED_NS);
        self.leads()
            && !self.view.paused
            && !is_stalled
            && env.now_ns() >= retry_ns
            && self.evicts(env.shared)
    }

    /// What it has yet to evict of what it was asked to.
    pub(crate) fn evicting_bytes(&self) -> u64 {
        self.evictions.owed_bytes + self.evictions.proposal.map_or(0, |(_, bytes)| bytes)
    }

    /// Asks the leader to evict until the partition has at most this size.
    pub(crate) fn evict_down_to(&mut self, target_bytes: u64, env: &Env<'_>) {
        if self.leads() && self.evicts(env.shared) {
            if self.evicting_bytes() == 0 {
                self.evictions.progressed_ns = Some(env.now_ns());
            }
            let surplus_bytes = self.memory_bytes().saturating_sub(target_bytes);
            self.evictions.owed_bytes += surplus_bytes.saturating_sub(self.evicting_bytes());
        }
    }

    /// Notices the end of an eviction, and of the leadership.
    pub(super) fn settle_evictions(&mut self, shared: &mut Shared) {
        if self.evictions.proposal.take_if(|(id, _)| self.requests.at(*id).is_none()).is_some() {
            self.evictions.sample = None;
            shared.limits.request_plan();
        }
        if !self.leads() {
            self.evictions.owed_bytes = 0;
        }
    }

    /// Has a gossip replica evict a part of what is owed. Returns whether it must be flushed again.
    pub(super) fn evict_without_log(&mut self, env: &mut Env<'_>) -> bool {
        let surplus_bytes =
            env.shared.limits.of(self.evictions.limited).map(|limit| limit.surplus_bytes()).max();
        let progress = self.evict_from_gossip(self.evictions.owed_bytes, surplus_bytes.unwrap_or(0), env);
        if progress == Progress::Failed {
            self.evictions.retry_ns = env.now_ns() + RETRY_NS;
        }
        if progress != Progress::Waiting {
            (self.evictions.owed_bytes, self.evictions.sample) = (0, None);
            self.account(self.memory_bytes(), env.shared);
            // The next step belongs to a later turn.
            env.shared.limits.next_plan_ns = env.shared.limits.next_plan_ns.max(env.now_ns() + 1);
            env.shared.limits.request_plan();
        }
        progress == Progress::Done
    }

    /// Proposes the next part of what is owed. Returns whether the protocol accepted an entry.
    pub(super) fn evict(&mut self, env: &mut Env<'_>) -> bool {
        let owed_bytes = self.evictions.owed_bytes;
        let Some(partition) = self.partition.here().filter(|_| owed_bytes > 0) else { return false };
        let average_bytes = partition.memory_bytes().div_ceil(partition.len().max(1) as u64);
        let entry = partition.plan_eviction(partition.memory_bytes().saturating_sub(owed_bytes));
        let entry = entry.and_then(|entry| match self.has_locks() {
            true => transaction::spare(&entry, &|lock| self.is_locked(&[lock])),
            false => Some(entry),
        });
        match entry.and_then(|entry| Some((self.propose_maintenance(Some(&entry), env)?, entry))) {
            Some((id, entry)) => {
                let bytes = owed_bytes.min(keypact_data::entry::victim_count(&entry) as u64 * average_bytes);
                (self.evictions.owed_bytes, self.evictions.proposal) =
                    (owed_bytes - bytes, Some((id, bytes)));
                self.evictions.progressed_ns = Some(env.now_ns());
                true
            }
            None => {
                (self.evictions.owed_bytes, self.evictions.sample) = (0, None);
                self.evictions.retry_ns = env.now_ns() + RETRY_NS;
                env.shared.limits.request_plan();
                false
            }
        }
    }
}
