//! Lets idle chain and leader-follower replicas stop their timers.
//!
//! A quiesced replica lets its lease expire, so safety does not depend on anything here. Its controller watches the node instead of the
//! renewals (`controller: groups/failover/monitor.rs`). The first request restarts the timers and waits for a new lease. If the
//! replica cannot log a write after that wait, the write goes back to its router.

use bytes::Bytes;
use keypact_protocol::{Refusal, Reply, Request};
use keypact_support::units::MS;

use super::RENEW_MS;
use crate::protocols::adapter::{Effects, Step, View};
use crate::protocols::host::{Host, Hosted};

/// Reports and orders of one byte, which no frame of the protocols can be.
pub mod hint {
    /// Replica: I could quiesce.
    pub const IDLE: &[u8] = &[0xf0];
    /// Leader: fewer followers answer me than a write needs.
    pub const ISOLATED: &[u8] = &[0xf1];
    pub const QUIESCE: &[u8] = &[0xf2];
    pub const RESUME: &[u8] = &[0xf3];
}

/// Requests wait this long for a lease; then they are routed again.
const LEASE_WAIT_NS: u64 = 8 * RENEW_MS * MS;
/// Further writes wait in the router.
const HELD_MAX: usize = 256;

pub(crate) trait Leased: Hosted {
    /// Whether its peers' messages need a lease too.
    const HOLDS_MESSAGES: bool;

    /// The epoch and last index, if the replica holds a lease when awake and has nothing else to do.
    fn idle_at(&self) -> Option<(u64, u64)>;

    /// Whether its role needs a lease that it does not have.
    fn lacks_lease(&self, now_ns: u64) -> bool;

    /// Whether it has the role and the lease to log a proposal, and is not giving them up.
    fn takes_proposals(&self, now_ns: u64) -> bool;

    /// Called before the timers restart.
    fn on_resume(&mut self, _now_ns: u64) {}
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Activity {
    #[default]
    Awake,
    Quiesced,
    Resuming {
        until_ns: u64,
    },
}

#[derive(Default)]
pub(crate) struct Quiescence {
    state: Activity,
    idle_at: Option<(u64, u64)>,
    active_ns: u64,
    held: Vec<Step>,
    held_proposals: u64,
}

/// Whether a group that was last active at this time may go quiet. With few groups the saving is not worth the slower first request.
pub(crate) fn may_quiesce(active_ns: u64, fx: &Effects<'_>) -> bool {
    let options = &fx.shared.options;
    options.quiesce_after_ms > 0
        && fx.context().now_ns.saturating_sub(active_ns) / MS / 2 >= options.quiesce_after_ms
        && fx.shared.catalog.groups().nth(options.quiesce_all_above_groups).is_some()
}

impl Quiescence {
    #[inline]
    pub(crate) fn step<P: Leased>(&mut self, host: &mut Host<P>, step: Step, fx: &mut Effects<'_>) {
        match step {
            Step::Message { .. } if !P::HOLDS_MESSAGES => host.step(step, fx),
            Step::Request(_) | Step::Message { .. } if self.state != Activity::Awake => {
                self.held_proposals += u64::from(matches!(step, Step::Request(Request::Propose { .. })));
                self.held.push(step);
                self.resume(host, fx);
            }
            Step::Request(_) => {
                self.active_ns = fx.context().now_ns;
                host.step(step, fx);
            }
            Step::Order(order) if order == hint::RESUME => self.resume(host, fx),
            Step::Order(order) if order == hint::QUIESCE => {
                if self.is_idle(fx) {
                    self.state = Activity::Quiesced;
                }
            }
            Step::Timer if self.state == Activity::Quiesced => {}
            Step::Timer => {
                host.step(step, fx);
                if self.is_idle(fx) {
                    fx.report(Bytes::from_static(hint::IDLE));
                }
            }
            _ => host.step(step, fx),
        }
    }

    /// Whether the replica needs a lease that could end before its next renewal has been answered.
    pub(crate) fn is_lease_ending(&self, protocol: &impl Leased, now_ns: u64) -> bool {
        self.state != Activity::Quiesced && protocol.lacks_lease(now_ns + 2 * RENEW_MS * MS)
    }

    fn is_idle(&self, fx: &Effects<'_>) -> bool {
        self.state == Activity::Awake && self.idle_at.is_some() && may_quiesce(self.active_ns, fx)
    }

    fn resume(&mut self, host: &mut Host<impl Leased>, fx: &mut Effects<'_>) {
        self.active_ns = fx.context().now_ns;
        if self.state == Activity::Quiesced {
            let wait_ns = LEASE_WAIT_NS + fx.shared.peers.cluster_patience_ms() * MS;
            self.state = Activity::Resuming { until_ns: self.active_ns + wait_ns };
            host.protocol_mut().on_resume(self.active_ns);
            host.step(Step::Timer, fx);
        }
    }

    pub(crate) fn flush(&mut self, host: &mut Host<impl Leased>, fx: &mut Effects<'_>) {
        let idle_at = host.protocol().idle_at();
        let now_ns = fx.context().now_ns;
        if std::mem::replace(&mut self.idle_at, idle_at) != idle_at {
            self.resume(host, fx);
        }
        if matches!(self.state, Activity::Resuming { until_ns } if now_ns >= until_ns || !host.protocol().lacks_lease(now_ns))
        {
            self.state = Activity::Awake;
            self.held_proposals = 0;
            self.release(host, fx);
        }
        assert!(
            self.held.is_empty() || matches!(self.state, Activity::Resuming { .. }),
            "input is held only until a deadline"
        );
        host.flush(fx);
    }

    /// Gives the held input to the protocol. The replica may have lost its role while it waited, or begun to transfer it. The protocol's
    /// refusal would then drop the commands, so they are kept for the next leader.
    fn release(&mut self, host: &mut Host<impl Leased>, fx: &mut Effects<'_>) {
        let now_ns = fx.context().now_ns;
        for step in std::mem::take(&mut self.held) {
            // No proposal may overtake one that is routed again.
            let refuses = !fx.output.unproposed.is_empty() || !host.protocol().takes_proposals(now_ns);
            match step {
                Step::Request(Request::Propose { id, command }) if refuses => {
                    fx.output.unproposed.push((id, command));
                    fx.output.replies.push(Reply::Refused { id, why: Refusal::NotLeader { leader: None } });
                }
                step => host.step(step, fx),
            }
        }
    }

    /// To the rest of the node, a held proposal is an entry that has not committed yet.
    #[inline]
    pub(crate) fn adjust(&self, view: View) -> View {
        match self.state {
            Activity::Awake => view,
            _ => View { paused: self.held.len() >= HELD_MAX, last: view.last + self.held_proposals, ..view },
        }
    }
}
