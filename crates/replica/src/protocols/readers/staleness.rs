//! Measures how old the data of a reader or follower is, and enforces `MAXSTALENESS`.
//!
//! The replica notes the time and probes the leader, which passes a read barrier and names its position. Once the replica has applied
//! that position, it has every write acknowledged before the noted time. Only its own [lease time](keypact_shared::env::lease_clock) is involved,
//! so the least staleness that it can prove is its round trip to the leader.

use keypact_catalog::{GroupDescriptor, ReadPolicy, Replication};
use keypact_data::Command;
use keypact_protocol::{Bug, NodeId, ReadLevel, Request};
use keypact_shared::api::io::Traffic;
use keypact_shared::env::{Env, Shared};
use keypact_shared::wire::Token;
use keypact_shared::wire::readers::{Probe, ReaderMessage};
use keypact_support::units::MS;

use super::{flush_no_later, send};
use crate::replica::{Core, Freshness};
use crate::requests::relocation::Ownership;
use crate::requests::{Pending, Requests};

/// Probes per `MAXSTALENESS`, within the bounds on their interval.
const PROBES_PER_BOUND: u64 = 5;
const INTERVAL_NS: (u64, u64) = (10 * MS, 1_000 * MS);
/// In a cluster of many groups, a replica without commands for this long probes at the longest interval.
const IDLE_NS: u64 = 60_000 * MS;
const UNAPPLIED_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct Staleness {
    pub(crate) is_measured: bool,
    bound_ns: Option<u64>,
    may_lose_writes: bool,
    /// The replica has applied every write that was acknowledged before this lease time.
    fresh_ns: Option<u64>,
    /// The leader's answers, with the times of their probes.
    unapplied: Vec<(u64, Token)>,
    probed_ns: u64,
    used_ns: u64,
    /// Whether the command that is being admitted must not get a stale read here.
    is_exceeded: bool,
}

impl Staleness {
    pub(crate) fn follow(&mut self, descriptor: &GroupDescriptor, is_reader: bool) {
        let bound_ns = descriptor.policy.max_staleness_ms().map(|ms| ms.saturating_mul(MS));
        if bound_ns.is_some() != self.bound_ns.is_some() {
            *self = Staleness::default();
        }
        self.bound_ns = bound_ns;
        self.is_measured = is_reader || bound_ns.is_some();
        self.may_lose_writes = descriptor.policy.replication == Replication::LeaderFollower;
    }

    /// A snapshot may be older than the state that it replaces.
    pub(crate) fn forget(&mut self) {
        self.fresh_ns = None;
    }

    pub(crate) fn age_ns(&self, shared: &Shared, now_ns: u64) -> Option<u64> {
        self.fresh_ns.map(|fresh_ns| shared.leases.clock.lease_time_ns(now_ns).saturating_sub(fresh_ns))
    }

    pub(crate) fn is_bounded(&self) -> bool {
        self.bound_ns.is_some()
    }

    /// Has the next flush send a probe.
    pub(crate) fn hasten_probe(&mut self) {
        self.probed_ns = 0;
    }

    /// Decides whether a stale read would keep to `MAXSTALENESS` now. It must run before a command is admitted.
    #[inline]
    pub(crate) fn check(&mut self, core: &Core, env: &Env<'_>) {
        let Some(bound_ns) = self.bound_ns else { return };
        let drift_ns = (bound_ns / 1_000_000).saturating_mul(env.config().drift_bound_ppm);
        let is_fresh =
            self.age_ns(env.shared, env.now_ns()).is_some_and(|age_ns| age_ns + drift_ns < bound_ns);
        // A leader may have been deposed, so it makes every read a strong one.
        self.is_exceeded = core.leads() || !(is_fresh || Bug::StalenessUnchecked.is_planted());
        self.used_ns = env.now_ns();
    }

    /// Whether this replica may answer the read without knowing that it is up to date.
    pub fn is_relaxed(&self, freshness: Freshness, core: &Core) -> bool {
        core.view.serves_stale
            && (freshness != Freshness::Policy || core.read_policy == ReadPolicy::Stale)
            && freshness != Freshness::Latest
            && !self.is_exceeded
            && !core.awaits_import()
            && (!core.is_bypassed || core.leads())
    }

    /// What the protocol must confirm before such a read is answered.
    pub(crate) fn read_level(&self, freshness: Freshness, core: &Core) -> ReadLevel {
        match (freshness, core.read_policy) {
            // The token may come from another cluster, for example. A strong read covers every write that exists.
            (Freshness::After(Token { term, index }), _)
                if core.leads() && index > core.view.last && !core.adapter.has_lost(term, index) =>
            {
                ReadLevel::Linearizable
            }
            (Freshness::After(Token { term, index }), _) if core.adapter.has_lost(term, index) => {
                ReadLevel::Session { epoch: term, index }
            }
            _ if self.is_exceeded => core.barrier_level(),
            (Freshness::After(Token { term, index }), _) => ReadLevel::Session { epoch: term, index },
            _ if self.is_relaxed(freshness, core) => ReadLevel::Stale,
            (_, ReadPolicy::ReadIndex | ReadPolicy::Stale) => ReadLevel::Linearizable,
            _ => ReadLevel::Lease,
        }
    }

    /// Whether a bounded read could miss a transaction that was acknowledged, but whose outcome is not in this log yet.
    pub(crate) fn may_miss_outcome(&self, command: &Command, core: &Core) -> bool {
        self.bound_ns.is_some() && core.meets_prepared(command)
    }

    /// Takes account of applied entries, and sends a probe if one is due.
    pub(crate) fn measure(&mut self, core: &Core, env: &mut Env<'_>) {
        let applied = core.applied_index();
        let now_ns = env.now_ns();
        let leads = core.leads();
        let term = core.adapter.tail().and_then(|tail| tail.term_at(applied));
        let is_applied = |position: Token| {
            position.index <= applied && (!self.may_lose_writes || term == Some(position.term))
                || Bug::ProbeTrustedEarly.is_planted()
        };
        let proven = self.unapplied.iter().filter(|(_, position)| is_applied(*position));
        self.fresh_ns = self.fresh_ns.max(proven.map(|(asked_ns, _)| *asked_ns).max());
        self.unapplied.retain(|(asked_ns, _)| Some(*asked_ns) > self.fresh_ns);
        let Some(leader) = core.view.leader.filter(|_| !leads) else { return };
        let is_idle = (self.used_ns == 0 || now_ns > self.used_ns + IDLE_NS)
            && env.shared.catalog.groups().len() > env.shared.options.quiesce_all_above_groups;
        let bound_ns = self.bound_ns.filter(|bound_ns| *bound_ns > 0 && !is_idle).unwrap_or(u64::MAX);
        let interval_ns = (bound_ns / PROBES_PER_BOUND).clamp(INTERVAL_NS.0, INTERVAL_NS.1);
        if now_ns >= self.probed_ns + interval_ns {
            self.probed_ns = now_ns;
            let is_binding = self.bound_ns.is_some();
            let asked_ns = env.shared.leases.clock.lease_time_ns(now_ns);
            let probe = ReaderMessage::Probe(Probe { boot_id: env.shared.boot_id, asked_ns, is_binding });
            send(core.group, leader, Traffic::Control, probe.into(), env);
        }
        flush_no_later(core.group, self.probed_ns + interval_ns, env);
    }

    pub(crate) fn on_fresh(&mut self, probe: Probe, position: Token, env: &Env<'_>) {
        if probe.boot_id != env.shared.boot_id || (self.bound_ns.is_some() && !probe.is_binding) {
            return;
        }
        if self.unapplied.len() == UNAPPLIED_MAX {
            // A replica that lags reaches the oldest first, and one that catches up needs the newest.
            self.unapplied.remove(UNAPPLIED_MAX / 2);
        }
        self.unapplied.push((probe.asked_ns, position));
    }
}

/// Takes a probe at the leader. Returns the read barrier that must pass before the answer, if one is needed.
pub(crate) fn on_probe(
    from: NodeId,
    probe: Probe,
    core: &Core,
    requests: &mut Requests,
    ownership: &Ownership,
    env: &mut Env<'_>,
) -> Option<Request> {
    if !core.leads() || !core.partition.exists() {
        return None;
    }
    if !probe.is_binding {
        // A barrier would wake an idle group.
        answer_probe(from, probe, core, ownership, env);
        return None;
    }
    Some(Request::Read { id: requests.insert(Pending::Probe { from, probe }), level: core.barrier_level() })
}

pub(crate) fn answer_probe(to: NodeId, probe: Probe, core: &Core, ownership: &Ownership, env: &mut Env<'_>) {
    // The keys of a retired source are written elsewhere.
    if ownership.is_in_service() {
        send(core.group, to, Traffic::Control, ReaderMessage::Fresh(probe, core.position()).into(), env);
    }
}

/// Only entries advance a partition's time, so a reader without a leader would show expired keys until it has one again.
pub(crate) fn expire_by_clock_without_leader(core: &mut Core) {
    let is_on = core.is_reader() && core.view.leader.is_none();
    if let Some(partition) = core.partition_mut() {
        partition.set_expiry_by_clock(is_on);
    }
}
