//! What the node offers to each [`Module`].
//!
//! No module is ever called from inside a service. Results come later, usually in the same batch, as [`Notice`]s.

use bytes::Bytes;
use keypact_coordination::raft::{Body, ChangeRefusal, Raft};
use keypact_data::{Command, Partition};
use keypact_protocol::{Draft, GroupId, Incarnation, NodeId, RequestId};
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use crate::catalog::Feature;
use crate::data_plane::DataPlane;
use crate::env::Env;
use crate::replica::adapter::{Step, View};
use crate::replica::{self, Replica};
use crate::router::Recipient;
use crate::timers::TimerKey;
use crate::wire::Frame;
use crate::{
    CATALOG, Catalog, Counters, LogLevel, Member, NodeOptions, ReplicaReport, Roster, SessionId, Traffic,
};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Module {
    Session,
    Controller,
    Backup,
    Acl,
    Transactions,
}

impl Module {
    /// The router's connection for the commands that the module submits.
    pub(crate) fn session(self) -> SessionId {
        SessionId(u64::MAX - self as u64)
    }
}

/// How a proposal or read barrier ended.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Applied(Value),
    NotApplied,
    Uncertain,
}

/// An input to a module.
#[derive(Clone, Debug)]
pub(crate) enum Notice {
    Start,
    Timer(u64),
    /// From the same module on another node.
    Message {
        from: NodeId,
        bytes: Bytes,
    },
    /// The peer disconnected, restarted or was removed.
    Unreachable(NodeId),
    /// The catalog's applied index changed.
    CatalogChanged,
    /// A local replica's leader or term changed, or it was created, dropped, or replaced by a snapshot.
    Leadership {
        group: GroupId,
    },
    /// The reply to [`Services::submit`] or [`Services::change_catalog`].
    Reply {
        tag: u64,
        value: Value,
    },
    /// The end of a proposal or read barrier.
    Done {
        group: GroupId,
        tag: u64,
        outcome: Outcome,
    },
    /// Controller: a message from a local replica.
    Report {
        group: GroupId,
        bytes: Bytes,
    },
    /// Controller: a peer's view of the members.
    Roster {
        from: NodeId,
        roster: Roster,
        joins: Option<Member>,
    },
    /// Controller: a module called [`Services::change_catalog`].
    CatalogRequest {
        module: Module,
        tag: u64,
        bytes: Bytes,
    },
    /// Session: the connection closed.
    Closed(SessionId),
    /// Session: the reply to a command with [`Routing::capture`].
    ClientReply {
        session: SessionId,
        seq: u64,
        value: Value,
    },
    /// Session: see [`Services::notify_when_idle`].
    Idle(SessionId),
    /// Session: a script in a committed cross-partition transaction published this.
    Publish(Command),
    /// Session: the connection's next reply comes from a `ONCE` token, and nothing was executed.
    Repeated(SessionId),
    /// Session: a group applied entries, and is observed or has keyspace events. Transactions: locks were granted, or a new leader caught up.
    Applied {
        group: GroupId,
    },
    /// Session: a write that this leader holds back. It must be ended by `finish`, `resume` or `give_back`; until then all later writes
    /// to the group are intercepted too.
    Intercepted {
        group: GroupId,
        id: RequestId,
        command: Command,
    },
}

/// How a client's command is routed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Routing {
    pub(crate) database: u8,
    /// `None` routes by keys. With a group, `WRONGPARTITION` is the reply rather than a reason to route again.
    pub(crate) group: Option<GroupId>,
    /// The reply comes as [`Notice::ClientReply`] instead of going to the client.
    pub(crate) capture: bool,
}

pub(crate) struct Services<'a> {
    module: Module,
    pub(crate) plane: &'a mut DataPlane,
    pub(crate) env: Env<'a>,
}

/// The node and its peers.
impl<'a> Services<'a> {
    pub(crate) fn new(module: Module, plane: &'a mut DataPlane, env: Env<'a>) -> Services<'a> {
        Services { module, plane, env }
    }

    /// The same services, with timers and results going to another module.
    pub(crate) fn on_behalf_of(&mut self, module: Module) -> Services<'_> {
        Services::new(
            module,
            self.plane,
            Env { shared: self.env.shared, io: self.env.io, context: self.env.context },
        )
    }

    pub(crate) fn id(&self) -> NodeId {
        self.env.id()
    }

    /// Extends the failure-detection timeouts, here and at the peers, as a payload of this size does.
    pub(crate) fn announce_load(&mut self, bytes: usize) {
        self.env.shared.note_payload(bytes);
        self.plane.announce_large_payload(&mut self.env);
    }

    pub(crate) fn boot_id(&self) -> u64 {
        self.env.shared.boot_id
    }

    pub(crate) fn now_ns(&self) -> u64 {
        self.env.now_ns()
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.env.context.wall_ms
    }

    pub(crate) fn options(&self) -> &NodeOptions {
        &self.env.shared.options
    }

    pub(crate) fn counters(&mut self) -> &mut Counters {
        &mut self.env.shared.counters
    }

    /// Whether the node is shutting down, and should not be made a leader.
    pub(crate) fn is_leaving(&self) -> bool {
        self.env.shared.is_leaving
    }

    /// The highest version that all members' data directories are known to have.
    pub(crate) fn lowest_directory_version(&self) -> u32 {
        self.env.shared.peers.lowest_directory_version()
    }

    pub(crate) fn roster(&self) -> &Roster {
        self.env.shared.peers.roster()
    }

    /// Call [`Services::roster_changed`] after a change.
    pub(crate) fn roster_mut(&mut self) -> &mut Roster {
        self.env.shared.peers.roster_mut()
    }

    /// Tells the driver and all peers.
    pub(crate) fn roster_changed(&mut self) {
        for removed in self.env.shared.peers.announce_roster(self.env.io) {
            self.env.notify_all(Notice::Unreachable(removed));
        }
        let ids: Vec<String> = self.roster().nodes().iter().map(|member| member.id.to_string()).collect();
        self.log(
            LogLevel::Info,
            "membership",
            None,
            format!("the cluster's nodes are now {}", ids.join(", ")),
        );
        if self.is_removed() {
            let message = "this node was removed from the cluster; stop it and delete its data directory";
            self.log(LogLevel::Warn, "removal", None, message.to_owned());
        }
    }

    /// Whether this node knows that it is no longer a member of the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.roster().is_gone(self.id(), self.env.config().incarnation)
    }

    /// Sends the roster to one peer or to all. `joins` asks for this node to be admitted.
    pub(crate) fn send_roster(&mut self, to: Option<NodeId>, joins: Option<Member>) {
        self.env.shared.peers.send_roster(to, joins.as_ref(), self.env.io);
    }

    /// Whether the peer was heard since its connections last closed. False for this node itself.
    pub(crate) fn is_reachable(&self, peer: NodeId) -> bool {
        self.env.shared.peers.is_reachable(peer)
    }

    /// Sends to the same module on a node, which may be this one. Dropped unless the peer is known to understand version 2.
    pub(crate) fn send(&mut self, to: NodeId, traffic: Traffic, bytes: Bytes) {
        if to == self.id() {
            self.env.notify(self.module, Notice::Message { from: to, bytes });
        } else if self.catalog().supports(Feature::PeerFrames) || self.env.shared.peers.boot_id(to).is_some()
        {
            self.env.send(to, traffic, Frame::Module { module: self.module, bytes });
        }
    }

    pub(crate) fn notify(&mut self, module: Module, notice: Notice) {
        self.env.notify(module, notice);
    }

    /// Replaces the earlier setting of this tag.
    pub(crate) fn set_timer(&mut self, tag: u64, at_ns: u64) {
        self.env.shared.timers.set(TimerKey::Module(self.module, tag), at_ns);
    }

    pub(crate) fn cancel_timer(&mut self, tag: u64) {
        self.env.shared.timers.cancel(TimerKey::Module(self.module, tag));
    }

    pub(crate) fn partition_name(&self, group: GroupId) -> String {
        self.env.shared.partition_name(group)
    }

    pub(crate) fn log(
        &mut self,
        level: LogLevel,
        kind: &'static str,
        group: Option<GroupId>,
        message: String,
    ) {
        self.env.log(level, kind, group, message);
    }
}

/// Clients and routing.
impl Services<'_> {
    pub(crate) fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        match self.module {
            Module::Session => self.env.io.reply(session, seq, value),
            _ => self.plane.router.admin_reply(session, seq, value, &mut self.env),
        }
    }

    pub(crate) fn push(&mut self, session: SessionId, value: Value) {
        self.env.io.push(session, value);
    }

    /// Gives a client's command to the router.
    #[inline]
    pub(crate) fn execute(&mut self, session: SessionId, seq: u64, command: Command, routing: Routing) {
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
    pub(crate) fn submit(&mut self, group: GroupId, tag: u64, command: Command) {
        let (session, recipient) = (self.module.session(), Recipient::Module(self.module));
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

    /// Whether the router has answered all of the connection's commands.
    pub(crate) fn is_idle(&self, session: SessionId) -> bool {
        self.plane.router.is_idle(session)
    }

    /// Asks for one [`Notice::Idle`].
    pub(crate) fn notify_when_idle(&mut self, session: SessionId) {
        self.plane.router.notify_when_idle(session, &mut self.env);
    }

    /// Ends `READONLY` and forgets the session token.
    pub(crate) fn reset_connection(&mut self, session: SessionId) {
        self.plane.router.reset(session);
    }

    /// `None` if the database does not exist yet.
    pub(crate) fn locate(&self, database: u8, key: &[u8]) -> Option<GroupId> {
        self.catalog().resolve(database, key)
    }

    /// The node that takes the group's writes. Without a local replica it is a guess, which every routed command improves.
    pub(crate) fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        self.plane.router.leader_of(group, &self.plane.groups, self.env.shared)
    }
}

/// The catalog.
impl Services<'_> {
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.env.shared.catalog
    }

    pub(crate) fn catalog_mut(&mut self) -> &mut Catalog {
        &mut self.env.shared.catalog
    }

    /// The revision that this node has stored and created its replicas for.
    pub(crate) fn persisted_revision(&self) -> u64 {
        self.plane.lifecycle.persisted_revision()
    }

    /// Proposes an entry, at the catalog's leader.
    pub(crate) fn propose_catalog(&mut self, tag: u64, entry: &[u8]) {
        self.request(CATALOG, tag, Some(Draft::copy_of(entry)));
    }

    /// Has the controller take an entry to the catalog's leader.
    pub(crate) fn change_catalog(&mut self, tag: u64, bytes: Bytes) {
        self.env.notify(Module::Controller, Notice::CatalogRequest { module: self.module, tag, bytes });
    }
}

/// Local replicas.
impl Services<'_> {
    fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.plane.groups.get(group)
    }

    /// Including the catalog's, by id.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.plane.groups.ids().collect()
    }

    /// See [`Node::needed`](crate::Node::needed).
    pub(crate) fn needed(&self) -> Vec<(NodeId, Incarnation)> {
        self.plane.groups.removed_members(self.roster())
    }

    pub(crate) fn generation(&self, group: GroupId) -> Option<Incarnation> {
        self.replica(group).map(Replica::generation)
    }

    pub(crate) fn view(&self, group: GroupId) -> Option<View> {
        self.replica(group).map(Replica::view)
    }

    pub(crate) fn report(&self, group: GroupId) -> Option<ReplicaReport> {
        Some(self.replica(group)?.report(self.env.shared, self.now_ns()))
    }

    pub(crate) fn raft(&self, group: GroupId) -> Option<&Raft> {
        self.replica(group)?.raft()
    }

    pub(crate) fn partition(&self, group: GroupId) -> Option<&Partition> {
        self.replica(group)?.partition()
    }

    pub(crate) fn partition_mut(&mut self, group: GroupId) -> Option<&mut Partition> {
        self.plane.groups.get_mut(group)?.partition_mut()
    }

    pub(crate) fn partition_and_catalog(&mut self, group: GroupId) -> Option<(&mut Partition, &Catalog)> {
        Some((self.plane.groups.get_mut(group)?.partition_mut()?, &self.env.shared.catalog))
    }

    /// The stamp that the group's next entry would get.
    pub(crate) fn group_wall_ms(&self, group: GroupId) -> u64 {
        let wall_ms =
            self.replica(group).map_or(self.wall_ms(), |replica| replica.context(self.env.context).wall_ms);
        wall_ms.max(self.partition(group).map_or(0, Partition::applied_stamp_ms))
    }

    pub(crate) fn is_out_of_memory(&self, group: GroupId) -> bool {
        self.replica(group).is_some_and(|replica| replica.is_out_of_memory(self.env.shared))
    }

    /// The keyspace's own `EVICTION`, or else this node's `maxmemory_policy`.
    pub(crate) fn eviction_of(&self, keyspace: &crate::catalog::KeyspaceDescriptor) -> crate::Eviction {
        self.env.shared.configured_eviction(keyspace)
    }

    /// Whether the node is this one or a live peer, and has a full disk. Its replicas then fall behind.
    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        crate::capacity::is_supported(self.catalog())
            && self.env.shared.disk_space(node) != crate::capacity::disks::DiskSpace::Ample
    }

    /// Turns [`Notice::Applied`] on or off.
    pub(crate) fn observe(&mut self, group: GroupId, is_observed: bool) {
        if let Some(replica) = self.plane.groups.get_mut(group) {
            replica.observe(is_observed);
        }
    }

    /// Delivers a controller's message to the local replica.
    pub(crate) fn order(&mut self, group: GroupId, bytes: Bytes) {
        self.plane.with_replica(group, &mut self.env, |replica, env| replica.step(Step::Order(bytes), env));
    }

    /// Requests a membership change or a leadership transfer.
    pub(crate) fn ask_raft(&mut self, group: GroupId, body: Body) -> Result<(), ChangeRefusal> {
        let answer =
            self.plane.with_replica(group, &mut self.env, |replica, env| replica.ask_raft(body, env));
        answer.flatten().unwrap_or(Err(ChangeRefusal::NotLeader { leader: 0 }))
    }

    /// Proposes at the local replica, ahead of intercepted writes.
    pub(crate) fn propose(&mut self, group: GroupId, tag: u64, command: &Command) {
        let draft = replica::draft(command, &mut self.env);
        self.request(group, tag, Some(draft));
    }

    /// Confirms that the local replica's state is current.
    pub(crate) fn read_barrier(&mut self, group: GroupId, tag: u64) {
        self.request(group, tag, None);
    }

    /// Proposes an encoded entry; without one, passes a read barrier.
    pub(crate) fn request(&mut self, group: GroupId, tag: u64, draft: Option<Draft>) {
        let replica = self.plane.groups.activate(group, self.env.shared);
        match (replica.filter(|replica| replica.adapter().own_state().is_none()), draft) {
            (Some(replica), Some(draft)) => replica.propose_for(self.module, tag, draft, &mut self.env),
            (Some(replica), None) => replica.read_barrier_for(self.module, tag, &mut self.env),
            (None, _) => {
                self.env.notify(self.module, Notice::Done { group, tag, outcome: Outcome::NotApplied })
            }
        }
    }

    /// Whether reads of the same connection wait for this intercepted write.
    pub(crate) fn has_reads_behind(&mut self, group: GroupId, id: RequestId) -> bool {
        self.plane.groups.get_mut(group).is_some_and(|replica| replica.has_reads_behind(id))
    }

    /// Answers an intercepted write.
    pub(crate) fn finish(&mut self, group: GroupId, id: RequestId, value: Value) {
        self.plane.with_replica(group, &mut self.env, |replica, env| replica.finish(id, value, env));
    }

    /// Proposes an intercepted write, or a replacement for it.
    pub(crate) fn resume(&mut self, group: GroupId, id: RequestId, command: &Command) {
        self.plane.with_replica(group, &mut self.env, |replica, env| replica.resume(id, command, env));
    }

    /// Ends an intercepted write that the partition refused with `WRONGPARTITION`.
    pub(crate) fn reroute(&mut self, group: GroupId, id: RequestId, command: Command) {
        self.plane.with_replica(group, &mut self.env, |replica, env| replica.reroute(id, command, env));
    }

    /// Has an intercepted write routed again. Unless the partition does not own its keys, all later ones must be given back too.
    pub(crate) fn give_back(&mut self, group: GroupId, id: RequestId, command: Command) {
        self.plane.with_replica(group, &mut self.env, |replica, env| replica.give_back(id, command, env));
    }
}
