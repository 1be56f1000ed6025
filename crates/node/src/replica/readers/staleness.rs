//! Measures how old the data of a reader or follower is, and enforces `MAXSTALENESS`.
//!
//! The replica notes the time and probes the leader, which passes a read barrier and names its position. Once the replica has applied
//! that position, it has every write acknowledged before the noted time. Only its own monotonic clock is involved, so the least
//! staleness that it can prove is its round trip to the leader.

use keypact_data::Command;
use keypact_protocol::{Bug, NodeId, Request};

use crate::Traffic;
use crate::catalog::{GroupDescriptor, Replication};
use crate::env::{Env, MS};
use crate::replica::Replica;
use crate::replica::adapter::Step;
use crate::replica::requests::Pending;
use crate::wire::Token;
use crate::wire::readers::{Probe, ReaderMessage};

/// Probes per `MAXSTALENESS`, within the bounds on their interval.
const PROBES_PER_BOUND: u64 = 5;
const INTERVAL_NS: (u64, u64) = (10 * MS, 1_000 * MS);
/// In a cluster of many groups, a replica without commands for this long probes at the longest interval.
const IDLE_NS: u64 = 60_000 * MS;
const UNAPPLIED_MAX: usize = 32;

#[derive(Debug, Default)]
pub(in crate::replica) struct Staleness {
    pub(in crate::replica) is_measured: bool,
    bound_ns: Option<u64>,
    may_lose_writes: bool,
    /// The replica has applied every write that was acknowledged before this time.
    fresh_ns: Option<u64>,
    /// The leader's answers, with the times of their probes.
    unapplied: Vec<(u64, Token)>,
    probed_ns: u64,
    used_ns: u64,
    /// Whether the command that is being admitted must not get a stale read here.
    pub(in crate::replica) is_exceeded: bool,
}

impl Staleness {
    pub(in crate::replica) fn follow(&mut self, descriptor: &GroupDescriptor, is_reader: bool) {
        let bound_ns = descriptor.policy.max_staleness_ms().map(|ms| ms.saturating_mul(MS));
        if bound_ns.is_some() != self.bound_ns.is_some() {
            *self = Staleness::default();
        }
        (self.bound_ns, self.is_measured) = (bound_ns, is_reader || bound_ns.is_some());
        self.may_lose_writes = descriptor.policy.replication == Replication::LeaderFollower;
    }

    /// A snapshot may be older than the state that it replaces.
    pub(in crate::replica) fn forget(&mut self) {
        self.fresh_ns = None;
    }

    pub(in crate::replica) fn age_ns(&self, now_ns: u64) -> Option<u64> {
        self.fresh_ns.map(|fresh_ns| now_ns.saturating_sub(fresh_ns))
    }
}

impl Replica {
    /// Decides whether a stale read would keep to `MAXSTALENESS` now. Called before a command is admitted.
    #[inline]
    pub(crate) fn check_staleness(&mut self, env: &Env<'_>) {
        let Some(bound_ns) = self.staleness.bound_ns else { return };
        let drift_ns = (bound_ns / 1_000_000).saturating_mul(env.config().drift_bound_ppm);
        let is_fresh = self.staleness.age_ns(env.now_ns()).is_some_and(|age_ns| age_ns + drift_ns < bound_ns);
        // A leader may have been deposed, so it makes every read a strong one.
        self.staleness.is_exceeded = self.leads() || !(is_fresh || Bug::StalenessUnchecked.is_planted());
        self.staleness.used_ns = env.now_ns();
    }

    /// Whether a bounded read could miss a transaction that was acknowledged, but whose outcome is not in this log yet.
    pub(in crate::replica) fn may_miss_outcome(&self, command: &Command) -> bool {
        self.staleness.bound_ns.is_some() && self.meets_prepared(command)
    }

    /// Takes account of applied entries, and sends a probe if one is due. Called in a flush.
    pub(in crate::replica) fn measure_staleness(&mut self, env: &mut Env<'_>) {
        let (applied, now_ns, leads) = (self.applied_index(), env.now_ns(), self.leads());
        let (term, state) = (self.adapter.tail().and_then(|tail| tail.term_at(applied)), &mut self.staleness);
        let is_applied = |position: Token| {
            position.index <= applied && (!state.may_lose_writes || term == Some(position.term))
                || Bug::ProbeTrustedEarly.is_planted()
        };
        let proven = state.unapplied.iter().filter(|(_, position)| is_applied(*position));
        state.fresh_ns = state.fresh_ns.max(proven.map(|(asked_ns, _)| *asked_ns).max());
        state.unapplied.retain(|(asked_ns, _)| Some(*asked_ns) > state.fresh_ns);
        let Some(leader) = self.view.leader.filter(|_| !leads) else { return };
        let is_idle = (state.used_ns == 0 || now_ns > state.used_ns + IDLE_NS)
            && env.shared.catalog.groups().len() > env.shared.options.quiesce_all_above_groups;
        let bound_ns = state.bound_ns.filter(|bound_ns| *bound_ns > 0 && !is_idle).unwrap_or(u64::MAX);
        let interval_ns = (bound_ns / PROBES_PER_BOUND).clamp(INTERVAL_NS.0, INTERVAL_NS.1);
        if now_ns >= state.probed_ns + interval_ns {
            state.probed_ns = now_ns;
            let is_binding = state.bound_ns.is_some();
            let probe =
                ReaderMessage::Probe(Probe { boot_id: env.shared.boot_id, asked_ns: now_ns, is_binding });
            self.send_reader_frame(leader, Traffic::Control, probe.into(), env);
        }
        self.flush_no_later(self.staleness.probed_ns + interval_ns, env);
    }

    pub(super) fn on_probe(&mut self, from: NodeId, probe: Probe, env: &mut Env<'_>) {
        if !self.leads() || !self.partition.exists() {
            return;
        }
        if !probe.is_binding {
            // A barrier would wake an idle group.
            return self.answer_probe(from, probe, env);
        }
        let id = self.requests.insert(Pending::Probe { from, probe });
        self.step(Step::Request(Request::Read { id, level: self.barrier_level() }), env);
    }

    pub(in crate::replica) fn answer_probe(&self, to: NodeId, probe: Probe, env: &mut Env<'_>) {
        // The keys of a retired source are written elsewhere.
        if self.is_in_service() {
            let position = Token { term: self.view.term, index: self.applied_index() };
            self.send_reader_frame(to, Traffic::Control, ReaderMessage::Fresh(probe, position).into(), env);
        }
    }

    pub(super) fn on_fresh(&mut self, probe: Probe, position: Token, env: &Env<'_>) {
        let state = &mut self.staleness;
        if probe.boot_id != env.shared.boot_id || (state.bound_ns.is_some() && !probe.is_binding) {
            return;
        }
        if state.unapplied.len() == UNAPPLIED_MAX {
            // A replica that lags reaches the oldest first, and one that catches up needs the newest.
            state.unapplied.remove(UNAPPLIED_MAX / 2);
        }
        state.unapplied.push((probe.asked_ns, position));
    }
}
