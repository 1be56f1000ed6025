//! The queues of blocked clients at the local leaders.

use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::{Groups, Replica, refuse_waiter};
use keypact_shared::env::Env;
use keypact_shared::wire::session::{Message, Position, Ticket};

use super::Services;

pub struct LocalWaiters<'a, 'b> {
    groups: &'a mut Groups,
    env: &'a mut Env<'b>,
}

impl<'b> Services<'b> {
    pub fn waiters(&mut self) -> LocalWaiters<'_, 'b> {
        LocalWaiters { groups: &mut self.plane.groups, env: &mut self.env }
    }
}

impl LocalWaiters<'_, '_> {
    /// Delivers a waiter's message to the local replica.
    pub fn deliver(self, group: GroupId, message: Message, command: Option<Command>) {
        let Some(replica) = self.groups.activate(group, self.env.shared) else {
            return refuse_waiter(&message, self.env);
        };
        let has_backlog = replica.has_backlog();
        let Replica { waiters, core, locks, .. } = replica;
        waiters.receive(message, command, core, locks, has_backlog, self.env);
        replica.stop_if_in_doubt(self.env);
    }

    /// The position of a new command, if it can make its first attempt without asking a leader by a message.
    pub fn arrive_alone(self, group: GroupId, ticket: Ticket) -> Option<Position> {
        // A queued call may be an older waiter's registration.
        let replica = self.groups.get_mut(group).filter(|_| self.env.shared.calls.is_empty())?;
        replica.waiters.arrive_alone(ticket, &replica.core, self.env.now_ns())
    }

    /// Wakes the group's waiters now, instead of at the end of the batch.
    pub fn serve(self, group: GroupId) {
        if let Some(replica) = self.groups.activate(group, self.env.shared) {
            replica.waiters.serve(&mut replica.core, self.env);
        }
    }

    /// Ends a node's registrations at all local leaders.
    pub fn lose(self, node: NodeId) {
        let has_waiters = |replica: &Replica| replica.waiters.has_any();
        self.groups.for_each(self.env, &has_waiters, &mut |replica, _| replica.waiters.lose(node));
    }
}
