//! Keyspace notifications. Pub/Sub spans the cluster, so one replica publishes each event: the one that executed the command, or for
//! `expired`, the one that wrote the deadline. While that is unreachable, the first reachable member stands in.

use keypact_crdt::clock::ReplicaId;
use keypact_data::convergent::Store;
use keypact_data::{EventClasses, KeyEvent};
use keypact_shared::timers::{ReplicaTimer, TimerKey};
use keypact_support::units::MS;

use super::GossipAdapter;
use crate::protocols::adapter::Effects;

/// A later deadline is checked again after this long, because the wall clock may be set.
const HORIZON_MS: u64 = 60_000;

impl GossipAdapter {
    pub fn set_notifications(&mut self, classes: EventClasses) {
        self.settings.classes = classes;
    }

    pub fn take_events(&mut self) -> Vec<KeyEvent> {
        self.host.protocol_mut().maintain(|state| Store::take_events(&mut state.0))
    }

    /// Records the events of deadlines that have passed. Called before anything that may delete their keys.
    pub(super) fn announce_expired(&mut self, fx: &mut Effects<'_>) {
        if !self.settings.notifies_expiry() || !super::relocation::is_routed(fx) {
            self.announced = None;
            return;
        } else if self.is_being_replaced() {
            return;
        }
        let protocol = self.host.protocol();
        let now = fx.context;
        let members = protocol.view().members.clone();
        let own = protocol.replica();
        let node = protocol.config().id;
        let reachable =
            || members.iter().filter(|row| row.node == node || fx.shared.peers.is_alive(row.node));
        let speaks_for = |author: ReplicaId| {
            let speaker = reachable().find(|row| row.replica == author).or_else(|| reachable().next());
            speaker.is_some_and(|row| Some(row.replica) == own)
        };
        // The wall clock may step back.
        self.announced.take_if(|(at_ms, _)| *at_ms > now.wall_ms);
        let cursor = self.announced.get_or_insert((now.wall_ms, None));
        let next_ms = self
            .host
            .protocol_mut()
            .maintain(|state| state.0.announce_expired(cursor, now.wall_ms, &speaks_for));
        if let Some(next_ms) = next_ms {
            let wait_ms = next_ms.saturating_sub(now.wall_ms).min(HORIZON_MS) + 1;
            fx.shared
                .timers
                .set_no_later(TimerKey::Replica(fx.group, ReplicaTimer::Expiry), now.now_ns + wait_ms * MS);
        }
    }
}
