//! Takes each client command to the replica that can execute it, and brings the reply back.
//!
//! | file | job |
//! |---|---|
//! | `connection/mod.rs` | finds the group of a command's database and keys; barriers |
//! | `connection/consistency.rs`, `connection/sync_wait.rs` | `READONLY`, `SESSION` and `WAIT`; `WAITAOF` |
//! | `connection/milestones.rs` | tells when earlier commands are answered |
//! | `fan_out/mod.rs` | commands over several groups |
//! | `stream/mod.rs` | one connection's commands for one group |
//! | `stream/leaders.rs` | finds the node that serves a group |
//! | `inbound.rs` | the streams that other nodes forward |
//!
//! A connection's commands take effect in order within a partition. Commands over several partitions are barriers: they wait for all
//! earlier commands, and later ones wait for them. Consecutive ones may be merged into one transaction.

use keypact_catalog::{Attachment, Catalog};
use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::Groups;
use keypact_resp::Value;
use keypact_shared::api::job::JobId;
use keypact_shared::env::completion::{Completion, Ending, Origin, Resume};
use keypact_shared::env::{Env, Shared};
use keypact_shared::ids::SessionId;
use keypact_shared::jobs::{Jobs, Output};
use keypact_shared::timers::TimerKey;
use keypact_shared::wire::accesses::SurveyId;
use keypact_shared::wire::message::{ForwardReply, Resolution};
use keypact_shared::wire::script_messages::Slice;
use keypact_shared::wire::{Inquiry, StreamStatus, Token};
use keypact_support::units::MS;

use crate::connection::Connection;
pub(crate) use crate::connection::milestones::Milestone;
pub(crate) use crate::connection::queue::Recipient;
use crate::connection::table::Connections;
use crate::reporters::Reporters;
use crate::stream::leaders::Leaders;

/// How often waiting commands are retried and checked against their deadlines.
pub(crate) const SWEEP_NS: u64 = 50 * MS;
/// The same while commands wait for something that gives no notice when it ends.
pub(crate) const FAST_SWEEP_NS: u64 = 5 * MS;

/// What all connections share.
#[derive(Default)]
pub(crate) struct Common {
    pub(crate) leaders: Leaders,
    pub(crate) reporters: Reporters,
    /// The last generation given to a forwarded stream.
    pub(crate) generation: u64,
    /// The streams that have got an id.
    pub(crate) stream_count: u64,
    /// Groups whose writers wait for room. New writes queue behind them until the next sweep.
    pub(crate) backpressured: Vec<GroupId>,
    /// Connections whose transaction starts at the end of the batch, so that the rest of its pipeline can join it.
    pub(crate) gathering: Vec<SessionId>,
    sweep_at_ns: Option<u64>,
}

/// The environment of a connection.
pub(crate) struct Scope<'a, 'b> {
    pub(crate) common: &'a mut Common,
    pub(crate) groups: &'a mut Groups,
    pub(crate) env: &'a mut Env<'b>,
}

impl Scope<'_, '_> {
    #[inline]
    pub(crate) fn sweep_within(&mut self, delay_ns: u64) {
        let at_ns = self.env.now_ns() + delay_ns;
        if self.common.sweep_at_ns.is_none_or(|due_ns| due_ns > at_ns) {
            self.common.sweep_at_ns = Some(at_ns);
            self.env.shared.timers.set(TimerKey::Sweep, at_ns);
        }
    }

    pub(crate) fn has_passed(&self, since_ns: u64, limit_ms: u64) -> bool {
        self.env.now_ns().saturating_sub(since_ns) > limit_ms * MS
    }

    pub(crate) fn is_past_deadline(&self, arrived_ns: u64) -> bool {
        self.has_passed(arrived_ns, self.env.shared.options.command_timeout_ms)
    }
}

/// How a client's command is routed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Routing {
    pub database: u8,
    /// `None` routes by keys. A module gets `WRONGPARTITION` from that group as the reply; a client's command is routed again.
    pub group: Option<GroupId>,
    /// The reply comes as `Notice::ClientReply` instead of going to the client.
    pub capture: bool,
}

/// An input to one connection, other than a command or its completion.
pub(crate) enum Input {
    AccessFigures {
        from: NodeId,
        survey: SurveyId,
        figures: Vec<Option<i64>>,
    },
    /// Start what can start of the stream for this group.
    ResumeStream(GroupId),
    Resume,
    Copies {
        group: GroupId,
        token: Token,
        count: u64,
    },
    Synced {
        from: NodeId,
        group: GroupId,
        token: Token,
        leads: bool,
    },
    Status {
        from: NodeId,
        inquiry: Inquiry,
        status: StreamStatus,
    },
}

/// Frees the reply to a command that has timed out, or whose client has left.
#[cold]
pub(crate) fn discard_ending(ending: Ending, env: &mut Env<'_>) {
    if let Ending::Reply(value, _) = ending {
        env.shared.discard_reply(value);
    }
}

/// The same for a forwarded command.
#[cold]
pub(crate) fn discard_forwarded(reply: ForwardReply, env: &mut Env<'_>) {
    if let Resolution::Value(value) = reply.resolution {
        env.shared.discard_reply(value);
    }
}

#[derive(Default)]
pub struct Router {
    connections: Connections,
    common: Common,
}

impl Router {
    #[inline]
    pub(crate) fn connections(&self) -> &Connections {
        &self.connections
    }

    pub(crate) fn reporters(&self) -> &Reporters {
        &self.common.reporters
    }

    pub(crate) fn reporters_mut(&mut self) -> &mut Reporters {
        &mut self.common.reporters
    }

    #[inline]
    pub(crate) fn execute(
        &mut self,
        (session, seq): (SessionId, u64),
        command: Command,
        routing: Routing,
        recipient: Recipient,
        groups: &mut Groups,
        env: &mut Env<'_>,
    ) {
        let connection =
            self.connections.by_session.entry(session).or_insert_with(|| Connection::new(session));
        connection.accept(
            seq,
            command,
            routing,
            recipient,
            &mut Scope { common: &mut self.common, groups, env },
        );
        connection.join_if_busy(&mut self.connections.busy);
    }

    /// [`Router::execute`] for a client's command in a [burst](keypact_shared::env::burst), whose database and group are known. The burst ends unless the
    /// command takes the short path.
    #[inline(always)]
    pub fn execute_in_burst(
        &mut self,
        (session, seq): (SessionId, u64),
        command: Command,
        place: (u8, GroupId),
        groups: &mut Groups,
        env: &mut Env<'_>,
    ) {
        let connection =
            self.connections.by_session.entry(session).or_insert_with(|| Connection::new(session));
        connection.accept_in_burst(seq, command, place, &mut Scope { common: &mut self.common, groups, env });
        connection.join_if_busy(&mut self.connections.busy);
    }

    /// Takes the reply to a forwarded command.
    #[inline]
    pub(crate) fn on_reply(
        &mut self,
        (from, group): (NodeId, GroupId),
        token: Option<Token>,
        reply: ForwardReply,
        groups: &mut Groups,
        env: &mut Env<'_>,
    ) {
        match self.connections.get_mut(&SessionId(reply.session)).filter(|_| reply.life == env.shared.boot_id)
        {
            Some(connection) => connection.on_reply(
                from,
                group,
                token,
                reply,
                &mut Scope { common: &mut self.common, groups, env },
            ),
            None => discard_forwarded(reply, env),
        }
    }

    #[inline]
    pub(crate) fn step(&mut self, session: SessionId, input: Input, groups: &mut Groups, env: &mut Env<'_>) {
        if let Some(connection) = self.connections.get_mut(&session) {
            connection.step(input, &mut Scope { common: &mut self.common, groups, env })
        }
    }

    /// Takes completions from the front of the queue for as long as they are this connection's. Those of a pipeline share one lookup.
    #[inline]
    pub(crate) fn deliver_completions(&mut self, session: SessionId, groups: &mut Groups, env: &mut Env<'_>) {
        let mut connection = self.connections.get_mut(&session);
        let scope = &mut Scope { common: &mut self.common, groups, env };
        while let Some(Completion { group, ticket, ending }) =
            scope.env.shared.completions.pop_front_if(|next| next.ticket.origin == Origin::Local(session))
        {
            match &mut connection {
                Some(connection) => connection.on_completed(group, ticket.number, ending, scope),
                None => discard_ending(ending, scope.env),
            }
        }
    }

    pub fn on_job_done(
        &mut self,
        session: SessionId,
        job: JobId,
        output: Output,
        groups: &mut Groups,
        env: &mut Env<'_>,
    ) {
        match self.connections.get_mut(&session).filter(|connection| connection.awaits(job)) {
            Some(connection) => {
                connection.on_job_done(output, &mut Scope { common: &mut self.common, groups, env })
            }
            None => env.shared.jobs.discard(output),
        }
    }

    pub fn close(&mut self, session: SessionId, jobs: &mut Jobs) {
        let closed = self.connections.by_session.remove(&session);
        if let Some(connection) = closed.filter(|connection| connection.holds_large_fan_out(jobs)) {
            jobs.discard(connection);
        }
    }

    /// Tells the other nodes that work on the query of a closed connection.
    pub fn abandon_query(&mut self, session: SessionId, env: &mut Env<'_>) {
        if let Some(connection) = self.connections.get_mut(&session) {
            connection.abandon_query(env);
        }
    }

    /// Whether a connection still waits for the local replica of `group` to answer the command with this order.
    pub(crate) fn awaits(&self, session: SessionId, group: GroupId, order: u64) -> bool {
        self.connections.get(&session).is_some_and(|connection| connection.awaits_part(group, order))
    }

    pub(crate) fn reset(&mut self, session: SessionId) {
        if let Some(connection) = self.connections.get_mut(&session) {
            connection.reset();
        }
    }

    pub(crate) fn attach(&mut self, session: SessionId, attachment: Attachment) {
        if let Some(connection) = self.connections.get_mut(&session) {
            connection.attach(attachment);
        }
    }

    /// Whether the connection's next read has nothing to wait for, and must see what its keyspace's policy promises.
    #[inline]
    pub fn is_plain(&self, session: SessionId) -> bool {
        self.connections.get(&session).is_none_or(Connection::is_plain)
    }

    pub fn mark_own_port(&mut self, session: SessionId) {
        self.connections
            .by_session
            .entry(session)
            .or_insert_with(|| Connection::new(session))
            .mark_own_port();
    }

    /// Whether the connection has sent `SESSION SET LATEST`.
    pub fn reads_latest(&self, session: SessionId) -> bool {
        self.connections.get(&session).is_some_and(Connection::reads_latest)
    }

    pub fn allows_stale_reads(&self, session: SessionId) -> bool {
        self.connections.get(&session).is_some_and(Connection::allows_stale_reads)
    }

    pub(crate) fn add_milestone(&mut self, session: SessionId) -> Milestone {
        self.connections.get_mut(&session).map(Connection::add_milestone).unwrap_or_default()
    }

    pub(crate) fn take_messages(&mut self, session: SessionId, env: &mut Env<'_>) -> Option<(Slice, bool)> {
        self.connections.get_mut(&session)?.take_messages(env)
    }

    /// The position of the connection's last write to a group.
    pub(crate) fn last_write(&mut self, session: SessionId, group: GroupId) -> Option<Token> {
        self.connections.get_mut(&session)?.stream(group).token
    }

    /// The same for every group that it has written to.
    pub fn last_writes(&self, session: SessionId) -> impl Iterator<Item = (GroupId, Token)> {
        self.connections.get(&session).into_iter().flat_map(Connection::last_writes)
    }

    /// Records a write that a module made for the connection, for `WAIT` and session tokens.
    pub(crate) fn note_write(
        &mut self,
        session: SessionId,
        group: GroupId,
        position: Option<Token>,
        catalog: &Catalog,
    ) {
        if let Some(connection) = self.connections.get_mut(&session).filter(|_| position.is_some()) {
            connection.stream(group).set_token(position, catalog);
        }
    }

    /// The command that a module runs for the connection showed progress, so those behind it may wait longer.
    pub(crate) fn note_progress(&mut self, session: SessionId, at_ns: u64) {
        if let Some(connection) = self.connections.get_mut(&session) {
            connection.note_progress(at_ns);
        }
    }

    /// A module answers the command that the connection is waiting for.
    pub(crate) fn admin_reply(&mut self, session: SessionId, seq: u64, value: Value, env: &mut Env<'_>) {
        if let Some(connection) = self.connections.get_mut(&session) {
            connection.admin_reply(seq, value, env);
        }
    }

    /// The best guess at the node that takes the group's writes.
    pub fn leader_of(&self, group: GroupId, groups: &Groups, shared: &Shared) -> Option<NodeId> {
        self.common.leaders.leader(group, groups, shared).map(|(node, _)| node)
    }

    pub(crate) fn redirected(
        &mut self,
        group: GroupId,
        from: NodeId,
        leader: Option<NodeId>,
        shared: &Shared,
    ) {
        self.common.leaders.redirected(group, from, leader, shared);
    }

    #[inline]
    pub fn is_gathering(&self) -> bool {
        !self.common.gathering.is_empty()
    }

    /// Resumes the connections that have waited for the end of the batch.
    #[inline]
    pub fn end_gathering(&mut self, shared: &mut Shared) {
        while let Some(session) = self.common.gathering.pop() {
            shared.resumes.push_front(Resume::Connection(session));
        }
    }

    /// Retries waiting commands and enforces deadlines. O(connections that were busy since the last sweep).
    pub fn sweep(&mut self, groups: &mut Groups, env: &mut Env<'_>) {
        self.common.sweep_at_ns = None;
        self.common.backpressured.clear();
        self.for_each_busy(groups, env, &|connection, scope| {
            connection.sweep(scope);
            scope.sweep_within(SWEEP_NS);
        });
    }

    /// A leader, a peer or the partition map changed.
    pub fn on_routes_changed(&mut self, groups: &mut Groups, env: &mut Env<'_>) {
        self.common.leaders.follow_catalog(env.shared);
        self.for_each_busy(groups, env, &|connection, scope| connection.on_routes_changed(scope));
    }

    /// What was forwarded to this peer will not be answered.
    pub(crate) fn on_peer_lost(&mut self, peer: NodeId, groups: &mut Groups, env: &mut Env<'_>) {
        self.for_each_busy(groups, env, &|connection, scope| connection.on_peer_lost(peer, scope));
    }

    /// O(connections + streams + commands in flight).
    pub fn assert_invariants(&self) {
        let mut busy = self.connections.busy.clone();
        busy.sort_unstable();
        for (session, connection) in &self.connections.by_session {
            connection.assert_invariants(*session, self.common.generation);
            assert!(
                !connection.is_listed || busy.binary_search(session).is_ok(),
                "a listed connection is in the list"
            );
            assert!(
                connection.is_idle() || (connection.is_listed && self.common.sweep_at_ns.is_some()),
                "a sweep will enforce the deadline of every unanswered command"
            );
        }
    }

    /// Visits those that have waited longest first, since there may not be room for all.
    fn for_each_busy(
        &mut self,
        groups: &mut Groups,
        env: &mut Env<'_>,
        visit: &dyn Fn(&mut Connection, &mut Scope<'_, '_>),
    ) {
        let mut busy: Vec<(u64, SessionId)> = Vec::new();
        self.connections.busy.retain(|session| {
            let Some(connection) = self.connections.by_session.get_mut(session) else { return false };
            connection.is_listed = !connection.is_idle();
            if connection.is_listed {
                busy.push((connection.waiting_since_ns(), *session));
            }
            connection.is_listed
        });
        busy.sort_unstable();
        // A driver may reuse the id of a closed connection.
        busy.dedup();
        let mut scope = Scope { common: &mut self.common, groups, env };
        for (_, session) in busy {
            visit(self.connections.by_session.get_mut(&session).expect("it was just listed"), &mut scope);
        }
    }
}
