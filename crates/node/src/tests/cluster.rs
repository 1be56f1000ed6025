//! The driver: nodes, the messages between them, their logs and checkpoints, all in memory and under the story's control.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use keypact_catalog::{DEFAULT, Member, Reads, Roster};
use keypact_coordination::raft::{self, Raft};
use keypact_data::Command;
use keypact_protocol::{Context, GroupId, Incarnation, Lsn, NodeId, SnapshotChunk, Wire};
use keypact_resp::{Arguments, Value, Version};
use keypact_shared::api::config::NodeConfig;
use keypact_shared::api::feed_files::{FeedFileEvent, FeedFileRequest};
use keypact_shared::api::io::{LogEvent, NodeIo, Traffic};
use keypact_shared::api::job::Job;
use keypact_shared::api::options::NodeOptions;
use keypact_shared::api::stored::StoredState;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::PeerFrame;
use keypact_shared::wire::message::PeerMessage;

use super::sizes::scale;
use super::wan::Wan;
use crate::{Event, Node, NodeInput, NodeRecovery, Outside, StartError};

/// A checkpoint: its meta and its chunks.
type Checkpoint = (Bytes, Vec<Bytes>);

/// One node's folder and what it said in the present batch.
#[derive(Default)]
pub(super) struct World {
    pub(super) log: Vec<(GroupId, Bytes)>,
    pub(super) durable: u64,
    /// How often the log was synced.
    pub(super) syncs: usize,
    pub(super) dropped_before: Lsn,
    /// The last record that the running purge will erase.
    pub(super) purging: Option<u64>,
    /// A running node cannot read its log until it has purged it.
    pub(super) is_log_damaged: bool,
    pub(super) checkpoints: BTreeMap<GroupId, Checkpoint>,
    /// The labels and bodies of each feed file. An empty body stands for a damaged one.
    pub(super) feed_files: BTreeMap<u64, Vec<(Bytes, Bytes)>>,
    writing: BTreeMap<GroupId, Checkpoint>,
    incoming: BTreeMap<GroupId, Checkpoint>,
    sends: Vec<(NodeId, PeerMessage)>,
    replies: Vec<(SessionId, u64, Value)>,
    answers: VecDeque<Event>,
    frames: Vec<(NodeId, PeerFrame)>,
    /// Otherwise the messages of a batch travel, and are lost, one by one.
    pub(super) keeps_batches: bool,
    pub(super) pushes: Vec<(SessionId, Value)>,
    pub(super) logged: Vec<LogEvent>,
    /// The version that the directory was raised to.
    pub(super) format: u32,
    /// What the node last said of who belongs to the cluster.
    pub(super) roster: Roster,
    wake_at_ns: Option<u64>,
    /// How far the node's monotonic clock is behind, because it has stood still.
    pub(super) missed_ns: u64,
    /// The node's batches so far, and the one after which its invariants are checked next.
    batches: usize,
    next_check: usize,
    /// The disk answers nothing while this is set.
    pub(super) disk_hangs: bool,
    /// Answers about snapshots wait while this is set.
    pub(super) checkpoints_hang: bool,
    /// The jobs that have started and not run, oldest first. With `None`, jobs run at once.
    pub(super) held_jobs: Option<VecDeque<Job>>,
}

impl World {
    /// Answers about checkpoints and snapshots that the disk has yet to give.
    pub(super) fn owed_answers(&self) -> usize {
        self.answers.len()
    }

    /// A check takes time in proportion to the node's state, so the intervals grow with its keys and with the length of the script.
    fn check_invariants(&mut self, node: &Node) {
        self.batches += 1;
        if self.batches > self.next_check {
            node.assert_invariants();
            let keys: usize = node.partitions().map(|(_, partition)| partition.len()).sum();
            self.next_check = self.batches + self.batches / scale(8, 32) + keys / scale(4, 16);
        }
    }
}

/// A copy of a node's files, for the job that reloads a replica.
struct Files {
    checkpoints: BTreeMap<GroupId, Checkpoint>,
    /// `None` if it is damaged.
    log: Option<Vec<(GroupId, Bytes)>>,
    dropped_before: Lsn,
}

impl StoredState for Files {
    fn checkpoint(&self, group: GroupId, visit: &mut dyn FnMut(Bytes)) -> Result<(), String> {
        if let Some((meta, chunks)) = self.checkpoints.get(&group) {
            [meta].into_iter().chain(chunks).cloned().for_each(visit);
        }
        Ok(())
    }

    fn records(&self, _: Lsn, visit: &mut dyn FnMut(Lsn, GroupId, Bytes)) -> Result<(), String> {
        let records = self.log.as_ref().ok_or("the log is damaged")?.iter().zip((1..).map(Lsn));
        for ((group, body), lsn) in records.filter(|(_, lsn)| *lsn >= self.dropped_before) {
            visit(lsn, *group, body.clone());
        }
        Ok(())
    }
}

impl Outside for World {
    fn append(&mut self, group: GroupId, record: &raft::Record) -> Lsn {
        self.log.push((group, encoded(record)));
        Lsn(self.log.len() as u64)
    }

    fn send(&mut self, to: NodeId, _: Traffic, message: PeerMessage) {
        self.sends.push((to, message));
    }

    fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        self.replies.push((session, seq, value));
    }

    fn wake_at(&mut self, at_ns: u64) {
        self.wake_at_ns = Some(at_ns.saturating_add(self.missed_ns));
    }

    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes) {
        let before = self.writing.insert(group, (meta, Vec::new()));
        assert!(before.is_none(), "one checkpoint of a group at a time");
        self.answers.push_back(Event::CheckpointChunkWanted(group));
    }

    fn checkpoint_chunk(&mut self, group: GroupId, chunk: Bytes) {
        assert!(chunk.len() <= 256 * 1024, "chunks have a limit");
        self.writing.get_mut(&group).expect("it was begun").1.push(chunk);
        self.answers.push_back(Event::CheckpointChunkWanted(group));
    }

    fn checkpoint_finish(&mut self, group: GroupId) {
        let written = self.writing.remove(&group).expect("it was begun");
        self.checkpoints.insert(group, written);
        self.answers.push_back(Event::Checkpointed(group));
    }

    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32) {
        let chunk = self.checkpoints.get(&group).and_then(|(meta, chunks)| {
            let bytes = chunks.get(chunk as usize)?.clone();
            let last = chunk as usize + 1 == chunks.len();
            Some(SnapshotChunk { meta: meta.clone(), chunk, bytes, last })
        });
        self.answers.push_back(Event::CheckpointRead { group, to, chunk });
    }

    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk) {
        if chunk.chunk == 0 {
            self.incoming.insert(group, (chunk.meta.clone(), Vec::new()));
        }
        let (_, chunks) = self.incoming.get_mut(&group).expect("chunk 0 came first");
        assert!(chunks.len() == chunk.chunk as usize, "chunks come in order");
        chunks.push(chunk.bytes);
        if chunk.last {
            let whole = self.incoming.remove(&group).expect("just written to");
            self.checkpoints.insert(group, whole);
        }
        self.answers.push_back(Event::IncomingTaken { group, chunk: chunk.chunk });
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        assert!(lsn >= self.dropped_before, "the log only gets shorter");
        self.dropped_before = lsn;
    }

    fn roster_changed(&mut self, roster: &Roster) {
        self.roster = roster.clone();
    }
}

impl NodeIo for World {
    fn append_raft(&mut self, group: GroupId, record: &raft::Record) -> Lsn {
        Outside::append(self, group, record)
    }

    fn append(&mut self, group: GroupId, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        let mut record = Vec::new();
        encode(&mut record);
        self.log.push((group, record.into()));
        Lsn(self.log.len() as u64)
    }

    fn send(&mut self, to: NodeId, _: Traffic, frame: PeerFrame) {
        use keypact_shared::wire::Frame;

        match frame.0 {
            Frame::Timed(time, inner) => {
                let first = self.frames.len();
                keypact_shared::api::io::NodeIo::send(self, to, Traffic::Bulk, *inner);
                for (_, frame) in self.frames.iter_mut().skip(first) {
                    *frame = PeerFrame(Frame::Timed(time, Box::new(frame.clone())));
                }
            }
            Frame::EncodedBatch(batch) if !self.keeps_batches => {
                self.frames.extend(batch.into_frames().into_iter().map(|frame| (to, frame)))
            }
            _ => self.frames.push((to, frame)),
        }
    }

    fn push(&mut self, session: SessionId, value: Value) {
        self.pushes.push((session, value));
    }

    fn checkpoint_delete(&mut self, group: GroupId) {
        for files in [&mut self.checkpoints, &mut self.writing, &mut self.incoming] {
            files.remove(&group);
        }
        self.answers.push_back(Event::CheckpointDeleted(group));
    }

    fn begin_purge(&mut self) {
        self.purging = Some(self.durable);
        self.answers.push_back(Event::PurgeBegun(Some(Lsn(self.durable))));
    }

    fn finish_purge(&mut self) {
        let last = self.purging.take().expect("it has begun");
        assert!(Lsn(last) < self.dropped_before, "no group needs the records");
        self.log[..last as usize].iter_mut().for_each(|(_, record)| record.clear());
        self.is_log_damaged = false;
        self.answers.push_back(Event::PurgeFinished);
    }

    fn stored_state(&mut self) -> Option<Box<dyn StoredState>> {
        Some(Box::new(Files {
            checkpoints: self.checkpoints.clone(),
            log: (!self.is_log_damaged).then(|| self.log[..self.durable as usize].to_vec()),
            dropped_before: self.dropped_before,
        }))
    }

    fn feed_files(&mut self, request: FeedFileRequest) {
        let files = &mut self.feed_files;
        self.answers.push_back(Event::FeedFiles(match request {
            FeedFileRequest::Scan { file } => {
                FeedFileEvent::Scanned { file, labels: files[&file].iter().map(|it| it.0.clone()).collect() }
            }
            FeedFileRequest::Append { address: (file, index), label, body } => {
                assert_eq!(files.entry(file).or_default().len(), index, "blocks come in order");
                files.entry(file).or_default().push((label, body.read().unwrap()));
                FeedFileEvent::Appended { file, result: Ok(()) }
            }
            FeedFileRequest::Read { id, addresses } => {
                let read = |(file, index): (u64, usize)| {
                    Some(files[&file][index].1.clone()).filter(|it| !it.is_empty())
                };
                let bodies: Option<_> = addresses.into_iter().map(read).collect();
                FeedFileEvent::Read { id, result: bodies.ok_or_else(|| "damaged".to_owned()) }
            }
            FeedFileRequest::Delete { file } => {
                assert!(files.remove(&file).is_some(), "a file is deleted once");
                FeedFileEvent::Deleted { file, result: Ok(()) }
            }
        }));
    }

    fn raise_format(&mut self, version: u32) {
        self.format = version;
        self.answers.push_back(Event::FormatRaised(version));
    }

    fn spawn(&mut self, job: Job) -> Option<Job> {
        let Some(held) = &mut self.held_jobs else { return Some(job) };
        held.push_back(job);
        None
    }

    fn log(&mut self, event: LogEvent) {
        self.logged.push(event);
    }

    fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        Outside::reply(self, session, seq, value);
    }

    fn wake_at(&mut self, at_ns: u64) {
        Outside::wake_at(self, at_ns);
    }

    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes) {
        Outside::checkpoint_begin(self, group, meta);
    }

    fn checkpoint_chunk(&mut self, group: GroupId, chunk: Bytes) {
        Outside::checkpoint_chunk(self, group, chunk);
    }

    fn checkpoint_finish(&mut self, group: GroupId) {
        Outside::checkpoint_finish(self, group);
    }

    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32) {
        Outside::checkpoint_read(self, group, to, chunk);
    }

    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk) {
        Outside::incoming_chunk(self, group, chunk);
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        Outside::drop_log_before(self, lsn);
    }

    fn roster_changed(&mut self, roster: &Roster) {
        Outside::roster_changed(self, roster);
    }
}

pub(super) fn encoded(message: &impl Wire) -> Bytes {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes.into()
}

/// A command that was asked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Asked {
    node: u64,
    session: u64,
    seq: u64,
}

/// What becomes of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    Arrives,
    Lost,
    Waits,
    Twice,
}

/// A message on its way.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) message: PeerMessage,
}

type FrameRule = Box<dyn FnMut(u64, u64, &PeerFrame) -> bool>;
type Rule = Box<dyn FnMut(&Packet) -> Fate>;

/// One to three nodes and all between them.
pub(super) struct Cluster {
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) worlds: BTreeMap<u64, World>,
    pub(super) configs: BTreeMap<u64, NodeConfig>,
    /// Nodes listed here use the current API and exchange frames. The others use that of version 1, and their messages are packets.
    pub(super) options: BTreeMap<u64, NodeOptions>,
    frames: VecDeque<(u64, u64, Bytes)>,
    /// Whether a frame from one node to another is lost.
    pub(super) loses: FrameRule,
    /// Delays the frames; without it they arrive at once.
    pub(super) wan: Option<Wan>,
    /// Sees each node after the inputs of a batch and before its end, as a command in that batch does.
    pub(super) within_batch: fn(&Node),
    pub(super) sent_bytes: usize,
    pub(super) now_ns: u64,
    pub(super) wall_ms: u64,
    packets: VecDeque<Packet>,
    pub(super) waiting: Vec<Packet>,
    rule: Rule,
    answers: BTreeMap<Asked, Value>,
    next_seq: u64,
    lives: u64,
    /// Nodes whose clocks stand still and that hear nothing.
    pub(super) paused: BTreeSet<u64>,
    /// How far nodes' wall clocks are off, milliseconds; those not named are right.
    pub(super) skews_ms: BTreeMap<u64, i64>,
}

pub(super) fn command(text: &str) -> Command {
    let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
    Command::parse(Arguments::from_parts(&parts)).expect("stories use commands that exist")
}

pub(super) fn members(count: u64) -> Vec<Member> {
    (1..=count)
        .map(|id| Member {
            id,
            incarnation: 1,
            resp: format!("127.0.0.1:{}", 7000 + id),
            peer: format!("127.0.0.1:{}", 7100 + id),
            http: format!("127.0.0.1:{}", 7200 + id),
        })
        .collect()
}

impl Cluster {
    /// Nodes 1 to `count`, started, with a leader that has committed something.
    pub(super) fn new(count: u64, reads: Reads) -> Cluster {
        Cluster::with(count, |config| config.reads = reads)
    }

    /// The same with other settings.
    pub(super) fn with(count: u64, set: impl Fn(&mut NodeConfig)) -> Cluster {
        let mut cluster = Cluster::asleep(count, set);
        for id in 1..=count {
            cluster.start(id);
        }
        cluster.until(|cluster| {
            let leader = cluster.leader();
            leader.is_some_and(|leader| {
                let raft = cluster.raft(leader);
                raft.term_start().is_some_and(|start| raft.commit_index() >= start)
                    && cluster.nodes.keys().all(|id| cluster.raft(*id).leader() == Some(NodeId(leader)))
            })
        });
        cluster
    }

    /// A new cluster at the current version, with all nodes ready.
    pub(super) fn current(count: u64, set: impl Fn(&mut NodeOptions)) -> Cluster {
        let mut cluster = Cluster::asleep(count, |_| ());
        for id in 1..=count {
            set(cluster.options.entry(id).or_insert(NodeOptions::new(cluster.configs[&id].clone())));
            cluster.start(id);
        }
        cluster.until_ready();
        cluster
    }

    /// A new cluster that stays at this version.
    pub(super) fn at_version(count: u64, version: u32) -> Cluster {
        Cluster::current(count, |options| (options.format, options.highest_version) = (version, version))
    }

    pub(super) fn until_ready(&mut self) {
        self.until(|cluster| cluster.nodes.values().all(|node| node.readiness(cluster.context()).is_ok()));
    }

    /// Asks, and lets time pass until the reply comes.
    pub(super) fn call(&mut self, node: u64, session: u64, text: &str) -> Value {
        let asked = self.ask(node, session, text);
        self.until(|cluster| cluster.answers.contains_key(&asked));
        self.answers[&asked].clone()
    }

    /// Nodes that are not started.
    pub(super) fn asleep(count: u64, set: impl Fn(&mut NodeConfig)) -> Cluster {
        let configs = (1..=count).map(|id| {
            let mut config = NodeConfig::new(NodeId(id), members(count));
            config.incarnation = Incarnation(1);
            set(&mut config);
            (id, config)
        });
        Cluster {
            nodes: BTreeMap::new(),
            worlds: (1..=count).map(|id| (id, World::default())).collect(),
            configs: configs.collect(),
            options: BTreeMap::new(),
            frames: VecDeque::new(),
            loses: Box::new(|_, _, _| false),
            wan: None,
            within_batch: |_| (),
            sent_bytes: 0,
            now_ns: 1_000_000_000,
            wall_ms: 1_700_000_000_000,
            packets: VecDeque::new(),
            waiting: Vec::new(),
            rule: Box::new(|_| Fate::Arrives),
            answers: BTreeMap::new(),
            next_seq: 0,
            lives: 0,
            paused: BTreeSet::new(),
            skews_ms: BTreeMap::new(),
        }
    }

    pub(super) fn context(&self) -> Context {
        Context { now_ns: self.now_ns, wall_ms: self.wall_ms }
    }

    /// Recovers a node from its folder.
    pub(super) fn recover(&mut self, id: u64) -> Result<Node, StartError> {
        self.lives += 1;
        let seed = self.lives * 1_000 + id;
        let world = &self.worlds[&id];
        let mut recovery = match self.options.get(&id).cloned() {
            Some(mut options) => {
                options.format = options.format.max(world.format);
                NodeRecovery::begin_with(options, seed)?
            }
            None => NodeRecovery::begin(self.configs[&id].clone(), seed)?,
        };
        for (group, (meta, chunks)) in &world.checkpoints {
            recovery.checkpoint(*group, meta.clone())?;
            for chunk in chunks {
                recovery.checkpoint_chunk(*group, chunk.clone())?;
            }
            recovery.checkpoint_end(*group)?;
        }
        for (at, (group, body)) in world.log.iter().enumerate() {
            let lsn = Lsn(at as u64 + 1);
            if lsn >= world.dropped_before {
                recovery.replay(lsn, *group, body.clone())?;
            }
        }
        recovery.finish(Lsn(world.log.len() as u64))
    }

    pub(super) fn start(&mut self, id: u64) {
        let node = self.recover(id).expect("what a node wrote it can read");
        self.nodes.insert(id, node);
        let files: Vec<u64> = self.worlds[&id].feed_files.keys().copied().collect();
        let found = (!files.is_empty()).then_some(Event::FeedFiles(FeedFileEvent::Found { files }));
        self.batch(id, [Event::Start].into_iter().chain(found).collect());
    }

    /// Power goes: what is not durable is gone, and every peer's connection to it breaks if `noticed`.
    pub(super) fn crash(&mut self, id: u64, noticed: bool) {
        self.nodes.remove(&id).expect("it was running");
        let world = self.worlds.get_mut(&id).expect("every node has a folder");
        world.log.truncate(usize::try_from(world.durable).expect("logs of stories are short"));
        let World { log, durable, dropped_before, checkpoints, feed_files, format, .. } =
            core::mem::take(world);
        *world = World { log, durable, dropped_before, checkpoints, feed_files, format, ..World::default() };
        self.packets.retain(|packet| packet.from != id && packet.to != id);
        self.frames.retain(|(from, to, _)| *from != id && *to != id);
        if noticed {
            for other in self.nodes.keys().copied().collect::<Vec<_>>() {
                self.input(other, NodeInput::Unreachable(NodeId(id)));
            }
        }
    }

    /// What becomes of each message from now on.
    pub(super) fn network(&mut self, rule: impl FnMut(&Packet) -> Fate + 'static) {
        self.rule = Box::new(rule);
    }

    /// All arrives from now on, and what waited too.
    pub(super) fn network_heals(&mut self) {
        self.rule = Box::new(|_| Fate::Arrives);
        self.packets.extend(self.waiting.drain(..));
    }

    pub(super) fn input(&mut self, id: u64, input: impl Into<Event>) {
        self.batch(id, vec![input.into()]);
    }

    /// One batch.
    pub(super) fn inputs(&mut self, id: u64, inputs: Vec<NodeInput>) {
        self.batch(id, inputs.into_iter().map(Event::from).collect());
    }

    pub(super) fn batch(&mut self, id: u64, inputs: Vec<Event>) {
        let mut context = self.context();
        context.wall_ms = context.wall_ms.saturating_add_signed(self.skews_ms.get(&id).copied().unwrap_or(0));
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let world = self.worlds.get_mut(&id).expect("every node has a folder");
        context.now_ns -= world.missed_ns;
        for input in inputs {
            node.step(input, context, world);
        }
        (self.within_batch)(node);
        node.end_batch(context, world);
        world.check_invariants(node);
        for (to, frame) in world.frames.drain(..) {
            if !self.options.contains_key(&id) {
                world.sends.push((to, frame.into_message().expect("version 1 has only messages")));
            } else if !(self.loses)(id, to.0, without_time(&frame)) {
                let bytes = encoded(&frame);
                self.sent_bytes += bytes.len();
                match &mut self.wan {
                    Some(wan) => wan.send((id, to.0, bytes), self.now_ns),
                    None => self.frames.push_back((id, to.0, bytes)),
                }
            }
        }
        for (session, seq, value) in world.replies.drain(..) {
            let asked = Asked { node: id, session: session.0, seq };
            let before = self.answers.insert(asked, value);
            assert!(before.is_none(), "{asked:?} is answered twice");
        }
        let sends = core::mem::take(&mut world.sends);
        for (to, message) in sends {
            let packet = Packet { from: id, to: to.0, message };
            match (self.rule)(&packet) {
                Fate::Arrives => self.packets.push_back(packet),
                Fate::Lost => {}
                Fate::Waits => self.waiting.push(packet),
                Fate::Twice => self.packets.extend([packet.clone(), packet]),
            }
        }
    }

    /// Asks a command on a connection, without letting anything else happen.
    pub(super) fn ask(&mut self, node: u64, session: u64, text: &str) -> Asked {
        let seq = self.next_seq;
        self.next_seq += 1;
        let input = NodeInput::Command { session: SessionId(session), seq, command: command(text) };
        self.input(node, input);
        Asked { node, session, seq }
    }

    /// Gives a node several commands of one connection in one turn.
    pub(super) fn ask_together(&mut self, node: u64, session: u64, commands: Vec<Command>) -> Vec<Asked> {
        self.ask_in_one_turn(node, commands.into_iter().map(|command| (session, command)))
    }

    /// The same for commands that each name their connection.
    pub(super) fn ask_in_one_turn(
        &mut self,
        node: u64,
        commands: impl Iterator<Item = (u64, Command)>,
    ) -> Vec<Asked> {
        let mut asked = Vec::new();
        let mut events = Vec::new();
        for (session, command) in commands {
            let seq = self.next_seq;
            self.next_seq += 1;
            asked.push(Asked { node, session, seq });
            events.push(Event::Command { session: SessionId(session), seq, command });
        }
        self.batch(node, events);
        asked
    }

    /// Asks and lets everything happen that needs no time.
    pub(super) fn run(&mut self, node: u64, session: u64, text: &str) -> String {
        let asked = self.ask(node, session, text);
        self.settle();
        self.told(asked)
    }

    /// The answer as RESP3 text; "-" and the code alone for errors; "nothing" if there is none yet.
    pub(super) fn told(&self, asked: Asked) -> String {
        match self.answers.get(&asked) {
            None => String::from("nothing"),
            Some(Value::Error(error)) => format!("-{}", error.code),
            Some(value) => {
                let mut text = bytes::BytesMut::new();
                value.encode(Version::Resp3, &mut text);
                let text = String::from_utf8_lossy(&text).into_owned();
                text.trim_end().rsplit("\r\n").next().unwrap_or_default().to_owned()
            }
        }
    }

    pub(super) fn answer(&self, asked: Asked) -> Option<&Value> {
        self.answers.get(&asked)
    }

    /// How many keys an answer lists; `None` if it is no list, or not there yet.
    pub(super) fn keys_told(&self, asked: Asked) -> Option<usize> {
        match self.answers.get(&asked) {
            Some(Value::Bulks(keys)) => Some(keys.len()),
            _ => None,
        }
    }

    /// Delivers a message now.
    pub(super) fn deliver(&mut self, packet: Packet) {
        // Over the wire, as the server does.
        let message = PeerMessage::decode(encoded(&packet.message)).expect("nodes say what they understand");
        self.input(packet.to, NodeInput::Peer { from: NodeId(packet.from), message });
    }

    /// Lets disks and messages do their work until nothing more happens without time.
    pub(super) fn settle(&mut self) {
        for _ in 0..1_000_000 {
            if !self.settle_step() {
                return;
            }
        }
        panic!("the nodes never come to rest");
    }

    pub(super) fn settle_step(&mut self) -> bool {
        if let Some(wan) = &mut self.wan {
            self.frames.extend(wan.take_arrived(self.now_ns));
        }
        if let Some(at) = self.frames.iter().position(|(_, to, _)| !self.paused.contains(to)) {
            let (from, to, bytes) = self.frames.remove(at).expect("its position was just found");
            let frame = match self.options.contains_key(&to) {
                true => PeerFrame::decode(bytes),
                false => PeerMessage::decode(bytes).map(PeerFrame::from),
            };
            let mut frame = frame.expect("the receiver understands it");
            // Only a command in a batch can take the receiver's short path, as nearly all do in a server.
            if matches!(frame.0, keypact_shared::wire::Frame::Forward { .. })
                && keypact_shared::wire::batch::may_join(&frame.0)
            {
                frame = PeerFrame(keypact_shared::wire::Frame::Batch(vec![frame]));
            }
            self.input(to, Event::Peer { from: NodeId(from), frame });
            return true;
        }
        if let Some(at) = self.packets.iter().position(|packet| !self.paused.contains(&packet.to)) {
            let packet = self.packets.remove(at).expect("its position was just found");
            self.deliver(packet);
            return true;
        }
        for (&id, world) in &mut self.worlds {
            let written = world.log.len() as u64;
            let can_sync = !world.disk_hangs && world.durable < written;
            let can_answer = !world.checkpoints_hang && !world.answers.is_empty();
            if !(can_sync || can_answer) || !self.nodes.contains_key(&id) || self.paused.contains(&id) {
                continue;
            }
            if can_sync {
                (world.durable, world.syncs) = (written, world.syncs + 1);
                self.input(id, NodeInput::Durable(Lsn(written)));
            } else {
                self.answer_one(id);
            }
            return true;
        }
        false
    }

    /// Gives a node one answer about checkpoints, though they hang; whether there was one.
    pub(super) fn answer_one(&mut self, id: u64) -> bool {
        let answer = self.worlds.get_mut(&id).expect("every node has a folder").answers.pop_front();
        answer.is_some_and(|answer| {
            self.input(id, answer);
            true
        })
    }

    /// Lets time pass, waking nodes when they asked for it.
    pub(super) fn advance(&mut self, ms: u64) {
        let end_ns = self.now_ns + ms * 1_000_000;
        self.settle();
        loop {
            let due = self.first_wake_until(end_ns);
            let until_ns = due.map_or(end_ns, |(at_ns, _)| at_ns);
            if let Some(at_ns) =
                self.wan.as_ref().and_then(Wan::next_arrival_ns).filter(|at_ns| *at_ns <= until_ns)
            {
                self.pass_to(at_ns.max(self.now_ns));
                self.settle();
                continue;
            }
            let Some((at_ns, id)) = due else { break };
            self.pass_to(at_ns.max(self.now_ns));
            self.worlds.get_mut(&id).expect("every node has a folder").wake_at_ns = None;
            self.input(id, NodeInput::Wake);
            self.settle();
        }
        self.pass_to(end_ns);
        self.settle();
    }

    /// When a running node next wants to wake, and which one, unless that is after `end_ns`.
    fn first_wake_until(&self, end_ns: u64) -> Option<(u64, u64)> {
        let mut first = None;
        for (id, world) in &self.worlds {
            if let Some(at_ns) = world.wake_at_ns
                && at_ns <= end_ns
                && first.is_none_or(|(first_ns, _)| at_ns < first_ns)
                && self.nodes.contains_key(id)
                && !self.paused.contains(id)
            {
                first = Some((at_ns, *id));
            }
        }
        first
    }

    /// Lets time pass until the next node wakes, and does nothing else.
    pub(super) fn wake_next(&mut self) {
        let wakes = self.nodes.keys().filter_map(|id| Some((self.worlds[id].wake_at_ns?, *id)));
        let (at_ns, id) = wakes.min().expect("a node has a timer");
        self.pass_to(at_ns.max(self.now_ns));
        self.worlds.get_mut(&id).expect("every node has a data directory").wake_at_ns = None;
        self.input(id, NodeInput::Wake);
    }

    fn pass_to(&mut self, now_ns: u64) {
        let before_ms = self.now_ns / 1_000_000;
        self.now_ns = now_ns;
        self.wall_ms += now_ns / 1_000_000 - before_ms;
    }

    /// Lets time pass until something holds.
    pub(super) fn until(&mut self, holds: impl Fn(&Cluster) -> bool) {
        for _ in 0..2_000 {
            self.settle();
            if holds(self) {
                return;
            }
            self.advance(10);
        }
        panic!("what a story waits for does not come");
    }

    /// Lets time pass until these are answered.
    pub(super) fn until_told(&mut self, asked: &[Asked]) -> Vec<String> {
        self.until(|cluster| asked.iter().all(|one| cluster.answers.contains_key(one)));
        asked.iter().map(|one| self.told(*one)).collect()
    }

    pub(super) fn raft(&self, id: u64) -> &Raft {
        self.nodes[&id].raft(DEFAULT).expect("every node has the group")
    }

    /// Who leads `default` in the newest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.keys().filter(|id| self.raft(**id).role() == raft::Role::Leader);
        leaders.max_by_key(|id| self.raft(**id).term()).copied()
    }

    /// A leader, and a node that is none.
    pub(super) fn pair(&self) -> (u64, u64) {
        let leader = self.leader().expect("someone leads");
        let other = self.nodes.keys().copied().find(|id| *id != leader).expect("more than one node runs");
        (leader, other)
    }
}

/// The message as a forwarded command, if it is one.
pub(super) fn is_forward(packet: &Packet) -> bool {
    matches!(packet.message, PeerMessage::Forward(_))
}

/// The message as the answer to one.
pub(super) fn is_forward_reply(packet: &Packet) -> bool {
    matches!(packet.message, PeerMessage::ForwardReply(_))
}

fn without_time(frame: &PeerFrame) -> &PeerFrame {
    if let keypact_shared::wire::Frame::Timed(_, inner) = &frame.0 { inner } else { frame }
}
