//! Changes this node's roster, and sends it to its peers.

use keypact_catalog::{Member, Roster};
use keypact_protocol::NodeId;
use keypact_shared::env::Env;
use keypact_shared::env::notices::Notice;

use super::Services;

pub struct Membership<'a, 'b> {
    env: &'a mut Env<'b>,
}

impl<'b> Services<'b> {
    pub fn membership(&mut self) -> Membership<'_, 'b> {
        Membership { env: &mut self.env }
    }
}

impl Membership<'_, '_> {
    /// Adds what another roster knows, and returns whether that changed anything. If so, [`Membership::announce`] must follow.
    pub fn merge(self, other: &Roster) -> bool {
        self.env.shared.peers.roster_mut().merge(other)
    }

    /// Tells the driver and all peers of a change.
    pub fn announce(self) {
        let env = self.env;
        for removed in env.shared.peers.announce_roster(env.io) {
            env.notify_all(Notice::Unreachable(removed));
        }
    }

    /// Sends the roster to one peer. `joins` asks for this node to be admitted.
    pub fn send(self, to: NodeId, joins: Option<&Member>) {
        self.env.shared.peers.send_roster(Some(to), joins, self.env.io);
    }
}
