//! Replies to clients, and the routing of commands.

use keypact_catalog::Attachment;
use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_shared::api::invalidation::Invalidation;
use keypact_shared::env::Env;
use keypact_shared::env::notices::Module;
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::Token;
use keypact_shared::wire::script_messages::Slice;

use super::{Milestone, Routing, Services};
use crate::connection::table::Connections;
use crate::router::{Recipient, Router};

/// One client connection.
pub struct Client<'a, 'b> {
    session: SessionId,
    router: &'a mut Router,
    env: &'a mut Env<'b>,
}

impl Client<'_, '_> {
    pub fn push(self, value: Value) {
        self.env.io.push(self.session, value);
    }

    pub fn invalidate(self, invalidation: Invalidation) {
        self.env.io.invalidate(self.session, invalidation);
    }

    /// Sends an error and closes the connection.
    pub fn disconnect(self, error: Value) {
        self.env.io.disconnect(self.session, error);
    }

    /// Sets a milestone behind the commands that the router has. Unless it is reached already, a
    /// [`Notice::Milestone`](keypact_shared::env::notices::Notice::Milestone) follows once it is.
    pub fn add_milestone(self) -> Milestone {
        self.router.add_milestone(self.session)
    }

    /// Binds the connection to a follower's epoch. The module must be answering its command.
    pub fn attach(self, attachment: Attachment) {
        self.router.attach(self.session, attachment);
    }

    /// The next messages of a script that are due, and whether it has more. Call it after each
    /// [`Notice::Milestone`](keypact_shared::env::notices::Notice::Milestone) until it returns `None`, because that also answers the scripts.
    pub fn take_messages(self) -> Option<(Slice, bool)> {
        self.router.take_messages(self.session, self.env)
    }

    /// Ends `READONLY`, and forgets the session token and the epoch.
    pub fn reset(self) {
        self.router.reset(self.session);
    }

    /// Records a write made for the connection, for `WAIT` and session tokens.
    pub fn note_write(self, group: GroupId, position: Option<Token>) {
        self.router.note_write(self.session, group, position, &self.env.shared.catalog);
    }

    /// Extends the deadlines of the connection's commands that wait behind the one that this module runs.
    pub fn note_progress(self, at_ns: u64) {
        self.router.note_progress(self.session, at_ns);
    }
}

impl<'b> Services<'b> {
    #[inline]
    pub fn client(&mut self, session: SessionId) -> Client<'_, 'b> {
        Client { session, router: &mut self.plane.router, env: &mut self.env }
    }

    #[inline]
    pub fn connections(&self) -> &Connections {
        self.plane.router.connections()
    }

    #[inline]
    pub fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        match self.module {
            Module::Session => self.env.io.reply(session, seq, value),
            _ => self.plane.router.admin_reply(session, seq, value, &mut self.env),
        }
    }

    /// Gives a client's command to the router.
    #[inline]
    pub fn execute(&mut self, session: SessionId, seq: u64, command: Command, routing: Routing) {
        let recipient = if routing.capture { Recipient::Session } else { Recipient::Client };
        self.plane.router.execute(
            (session, seq),
            command,
            routing,
            recipient,
            &mut self.plane.groups,
            &mut self.env,
        );
    }

    /// Executes a command in a group, wherever that is served. Commands for one group keep their order.
    pub fn submit(&mut self, group: GroupId, tag: u64, command: Command) {
        let session = self.module.session();
        let recipient = Recipient::Module(self.module);
        let routing = Routing { group: Some(group), ..Routing::default() };
        self.plane.router.execute(
            (session, tag),
            command,
            routing,
            recipient,
            &mut self.plane.groups,
            &mut self.env,
        );
    }

    /// The node that takes the group's writes. Without a local replica it is a guess, which every routed command improves.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        self.plane.router.leader_of(group, &self.plane.groups, self.env.shared)
    }

    /// Improves the guess at a group's leader: `from` refused a request and named `leader`.
    pub fn learn_leader(&mut self, group: GroupId, from: NodeId, leader: Option<NodeId>) {
        self.plane.router.redirected(group, from, leader, self.env.shared);
    }

    /// The log position of the last write that this module submitted to the group.
    pub fn last_submitted_write(&mut self, group: GroupId) -> Option<Token> {
        self.plane.router.last_write(self.module.session(), group)
    }

    /// Counts a command that found no leader, and returns its error.
    pub fn no_leader_error(&mut self, group: GroupId) -> Value {
        errors::no_leader(self.env.shared, group)
    }

    /// Counts a write whose outcome was unknown at its deadline, and returns its error.
    pub fn write_timeout_error(&mut self) -> Value {
        errors::write_timed_out(self.env.shared)
    }
}
