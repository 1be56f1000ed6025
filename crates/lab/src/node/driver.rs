//! Drives a whole node in the simulator, over the server's own log and checkpoint code on a [`MemoryDisk`].
//!
//! A disk job writes when it begins and syncs when it ends, so a crash between the two meets the log in the middle of a write.

mod direct;
mod disk_queue;
mod feed_files;
pub(crate) mod guards;
mod jobs;
pub(crate) mod power;
mod repairs;
mod spill;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use feed_files::FeedDisk;
use jobs::Alarm;
use keypact_coordination::raft;
use keypact_data::internal::spill::{FoundFiles, LinkedFiles};
use keypact_front::connection::work::Work;
use keypact_node::internal::{CheckpointLinks, FeedFileRequest, Invalidation, InvalidationCause};
use keypact_node::{
    Event, LogEvent, Member, Node, NodeIo, NodeOptions, NodeRecovery, PeerFrame, Roster, SessionId,
};
use keypact_protocol::{Context, GroupId, Lsn, NodeId, SnapshotChunk, Wire};
use keypact_resp::Value;
use keypact_simulator::{ClientId, Counters, DiskWork, Effects, Process, Traffic};
use keypact_storage::checkpoint_jobs::{CheckpointJobs, Received};
use keypact_storage::{Appender, Batch, Checkpoints, MemoryDisk, Wal, WalOptions};
use power::Power;
use spill::Thread;

use self::disk_queue::{CheckpointJob, DiskQueue, Job};
use crate::node::disk::NodeDisk;
use crate::node::process::{NodeReply, NodeRequest};
use crate::node::workers::Workers;

pub(crate) use self::direct::Direct;
pub(super) use self::direct::limit_tracking;

/// The place of a connection's first push; later ones count up from it. A pushed error ends the connection.
pub(crate) const PUSH: u64 = 1 << 63;

/// The place of the reply that stands for a TCP reset. A node sends it for a request on a connection that it has closed, or never had.
/// Its value is the place from which no command has run, or null if that is unknown.
pub(crate) const RESET: u64 = u64::MAX;

/// The kind under which snapshots for readers are also counted.
pub(crate) const READER_SNAPSHOT: &str = "reader-snapshot";

/// The kind under which rebases of a partition's clock are also counted.
pub(crate) const CLOCK_REBASED: &str = "clock-rebased";
/// A group went on without its replica at this node, whose disk is full.
pub(crate) const FULL_DISK_BYPASSED: &str = "full-disk-bypassed";

/// The size of a disk job that writes only metadata.
const METADATA_BYTES: u64 = 4_096;

/// The way in which inputs reach a node: [directly](Direct), or through its [front end](super::front).
pub(crate) trait Engine {
    fn parts(&self) -> (&Node, &World);

    fn parts_mut(&mut self) -> (&mut Node, &mut World);

    /// The node, and where its effects must go.
    fn node_with_io(&mut self) -> (&mut Node, &mut dyn NodeIo);

    /// Gives the node an event, at the latest when the batch ends.
    fn step(&mut self, event: Event, context: Context);

    /// Takes a request, or returns the value of a [`RESET`]. That follows a gap in the connection, which a restart leaves too.
    fn request(&mut self, client: ClientId, request: NodeRequest, context: Context) -> Option<Value>;

    /// Returns when it needs a batch even if the node does not, or `u64::MAX`.
    fn end_batch(&mut self, context: Context) -> u64;

    /// Whether a planned stop is complete.
    fn has_stopped(&self) -> bool {
        false
    }

    fn count(&self, _: &mut Counters) {}
}

/// A node with its storage and client connections.
pub(crate) struct NodeDriver<E: ?Sized = Direct> {
    pub(crate) engine: Box<E>,
    repairs: repairs::Repairs,
}

/// All that is around the node: storage as the server has it, and the effects of the present step.
pub(crate) struct World {
    appender: Appender,
    wal: Wal<MemoryDisk>,
    writing: Option<Batch>,
    checkpoints: CheckpointJobs<MemoryDisk>,
    checkpoint_links: CheckpointLinks,
    power: Arc<Power>,
    feed_files: FeedDisk,
    jobs: DiskQueue,
    /// Peers whose address it knows; as the server, it reaches nobody else.
    links: BTreeSet<NodeId>,
    /// Effects for the simulator.
    sends: Vec<(NodeId, Traffic, PeerFrame)>,
    replies: Vec<(SessionId, u64, Value)>,
    last_push: BTreeMap<SessionId, u64>,
    /// The number of commands that each tracking connection has sent.
    tracked: BTreeMap<SessionId, u64>,
    disk_jobs: Vec<(u64, DiskWork)>,
    /// By token, when the simulator got each disk job that it has not completed.
    disk_jobs_began_ns: BTreeMap<u64, u64>,
    alarm: Alarm,
    workers: Workers,
    /// The jobs of this batch, and the groups whose leader changed in it.
    spawned: Vec<keypact_node::internal::Job>,
    elections: Vec<GroupId>,
    /// What the front end has left to workers in this batch.
    pub(super) front_work: Vec<Work>,
    failed: bool,
    logged: BTreeMap<&'static str, u64>,
    log_lines: Vec<String>,
    /// The node needs no record of the log before this one.
    oldest_needed: Lsn,
}

/// Clients' connections are numbered by client and by the client's own count.
pub(super) fn session_of(client: ClientId, connection: u64) -> SessionId {
    assert!(connection < 1 << 32, "a client's connection number fits in 32 bits");
    SessionId((u64::from(client.0) << 32) | connection)
}

/// The inverse of [`session_of`].
fn client_and_connection(session: SessionId) -> (ClientId, u64) {
    (ClientId((session.0 >> 32) as u32), session.0 & u64::from(u32::MAX))
}

fn to_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Gives `recovery` all checkpoints and records.
fn read_files(
    recovery: &mut NodeRecovery,
    checkpoints: &Checkpoints<MemoryDisk>,
    wal: WalOptions,
    disk: &mut NodeDisk,
) -> Result<keypact_storage::Recovered<MemoryDisk>, String> {
    let groups: Vec<GroupId> = checkpoints.groups().collect();
    let mut loads = Vec::new();
    for group in groups {
        let reader = checkpoints.newest(group).expect("the group has a checkpoint");
        recovery.checkpoint(group, reader.meta()).map_err(to_text)?;
        if let Some(load) = recovery.detach_checkpoint(group) {
            loads.push((load, reader));
            continue;
        }
        for chunk in reader.chunks() {
            let chunk = chunk.map_err(to_text)?;
            recovery.checkpoint_chunk(group, chunk).map_err(to_text)?;
        }
        recovery.checkpoint_end(group).map_err(to_text)?;
    }
    // A server loads these on several threads.
    for (mut load, reader) in loads {
        for chunk in reader.chunks() {
            let chunk = chunk.map_err(to_text)?;
            load.chunk(chunk).map_err(to_text)?;
        }
        recovery.end_detached_checkpoint(load).map_err(to_text)?;
    }
    let mut refused = None;
    let recovered = Wal::recover(disk.memory().clone(), wal, |record| {
        if refused.is_none() {
            refused = recovery.replay(record.lsn, record.group, record.body.clone()).err();
        }
    })
    .map_err(to_text)?;
    if let Some(error) = refused {
        return Err(error.to_string());
    }
    Ok(recovered)
}

/// Recovers a node from a directory of the current release, and returns it unstarted.
pub(crate) fn read_stopped(
    options: NodeOptions,
    wal: WalOptions,
    files: MemoryDisk,
    seed: u64,
) -> Result<Node, String> {
    let mut disk = NodeDisk::current();
    disk.replace_files(files);
    recover(options, wal, &mut disk, seed, 0).map(|(node, _)| node)
}

fn recover(
    mut options: NodeOptions,
    wal: WalOptions,
    disk: &mut NodeDisk,
    seed: u64,
    now_ns: u64,
) -> Result<(Node, World), String> {
    disk.boot(&mut options);
    let power = Arc::new(Power::new(disk.memory().clone(), disk.power_fails_for_ms, seed));
    let found_files =
        spill::configure(&mut options, disk.memory(), Arc::clone(&power), seed).map_err(to_text)?;
    if !disk.keeps_log {
        options.log_segment_bytes = wal.segment_bytes;
    }
    let mut recovery = NodeRecovery::begin_with(options, seed).map_err(to_text)?;
    let checkpoints = Checkpoints::open(disk.memory().clone()).map_err(to_text)?;
    recovery.allow_hints();
    let recovered = loop {
        let recovered = read_files(&mut recovery, &checkpoints, wal, disk)?;
        if !recovery.begin_again() {
            break recovered;
        }
    };
    let durable = recovered.report.last;
    let checkpoint_links = recovery.take_links();
    let node = recovery.finish(durable).map_err(to_text)?;
    found_files.into_iter().for_each(FoundFiles::release);
    // Only a machine with guards has its spill files damaged on purpose.
    if disk.guards.is_none() {
        spill::assert_links_are_intact(&checkpoints, &checkpoint_links);
    }
    let world = World {
        appender: recovered.appender,
        wal: recovered.wal,
        writing: None,
        checkpoints: CheckpointJobs::new(checkpoints),
        checkpoint_links,
        power,
        feed_files: FeedDisk::new(disk.memory().clone()),
        jobs: DiskQueue::default(),
        links: node.roster().nodes().iter().map(Member::node_id).collect(),
        sends: Vec::new(),
        replies: Vec::new(),
        last_push: BTreeMap::new(),
        tracked: BTreeMap::new(),
        disk_jobs: Vec::new(),
        disk_jobs_began_ns: BTreeMap::new(),
        alarm: Alarm::OFF,
        workers: Workers::new(disk.workers, seed, now_ns),
        spawned: Vec::new(),
        elections: Vec::new(),
        front_work: Vec::new(),
        failed: false,
        logged: BTreeMap::new(),
        log_lines: Vec::new(),
        oldest_needed: Lsn::ZERO,
    };
    Ok((node, world))
}

impl<E: Engine + ?Sized> NodeDriver<E> {
    /// Recovers and starts a node. The caller ends the batch.
    pub(crate) fn start(
        options: NodeOptions,
        wal: WalOptions,
        disk: &mut NodeDisk,
        seed: u64,
        context: Context,
        start_engine: impl FnOnce(Node, World, Context) -> Box<E>,
    ) -> Result<Self, String> {
        let (node, world) = recover(options, wal, disk, seed, context.now_ns)?;
        let mut driver =
            NodeDriver { engine: start_engine(node, world, context), repairs: repairs::Repairs::default() };
        if let Some(found) = driver.world_mut().feed_files.found() {
            driver.step(Event::FeedFiles(found), context);
        }
        Ok(driver)
    }

    pub(crate) fn step(&mut self, event: Event, context: Context) {
        Thread::Main.run(|| self.engine.step(event, context));
    }

    pub(crate) fn node(&self) -> &Node {
        self.engine.parts().0
    }

    fn world(&self) -> &World {
        self.engine.parts().1
    }

    fn world_mut(&mut self) -> &mut World {
        self.engine.parts_mut().1
    }

    pub(crate) fn wal(&self) -> &Wal<MemoryDisk> {
        &self.world().wal
    }

    /// The position of the next record that the node appends.
    pub(crate) fn next_lsn(&self) -> Lsn {
        self.world().appender.next_lsn()
    }

    /// How often the node logged each kind of event.
    pub(crate) fn logged(&self, kind: &str) -> u64 {
        self.world().logged.get(kind).copied().unwrap_or(0)
    }

    /// Whether this process started on an older directory, and has seen the cluster reach the newest version.
    pub(crate) fn has_upgraded_to_newest(&self) -> bool {
        let newest = keypact_node::CLUSTER_VERSION;
        self.node().options().format < newest && self.node().cluster_version() == newest
    }

    /// Returns the frame if it comes from a stranger, whom the server would not let in.
    pub(crate) fn receive(&mut self, from: NodeId, frame: PeerFrame, context: Context) -> Option<PeerFrame> {
        if !self.world().links.contains(&from) {
            return Some(frame);
        }
        self.step(Event::Peer { from, frame }, context);
        None
    }

    /// Ends the batch and hands its effects to the simulator. `wrap` makes the process's message of a frame.
    pub(crate) fn end_batch<P: Process<Reply = NodeReply>>(
        &mut self,
        context: Context,
        wrap: fn(PeerFrame) -> P::Message,
        out: &mut Effects<P>,
    ) {
        if let Some(at_ns) = self.end_node_batch(context) {
            out.wake_at(at_ns);
        }
        assert!(
            self.node().fatal().is_none(),
            "the node stopped with a fatal error that no simulated fault explains: {:?}",
            self.node().fatal()
        );
        if self.engine.has_stopped() {
            out.stop("a planned stop");
        }
        let (node, world) = self.engine.parts_mut();
        world.keep_links(node);
        for line in world.log_lines.drain(..) {
            out.log(line);
        }
        for (to, traffic, message) in world.sends.drain(..) {
            out.send(to, traffic, wrap(message));
        }
        for (session, place, value) in world.replies.drain(..) {
            let (client, connection) = client_and_connection(session);
            out.reply(client, NodeReply { connection, place, value });
        }
        for (token, work) in world.disk_jobs.drain(..) {
            world.disk_jobs_began_ns.insert(token, context.now_ns);
            out.disk(token, work);
        }
        if world.failed {
            out.stop("the disk failed");
        }
        world.power.follow_time(context.wall_ms);
        if world.power.failure().is_some() {
            out.stop("the power failed");
        }
    }

    /// A disk job has ended. `None` if the disk failed; the process must stop then, since a failed sync is never retried.
    pub(crate) fn disk_done(
        &mut self,
        token: u64,
        ok: bool,
        disk: &mut NodeDisk,
        context: Context,
    ) -> Option<()> {
        if !ok {
            disk.memory().fail_syncs(1);
        }
        self.world_mut().disk_jobs_began_ns.remove(&token);
        let event = match self.world_mut().jobs.complete(token) {
            Some(Job::Log) => {
                let durable = self.world_mut().finish_write()?;
                disk.note_synced(durable, self.world().wal.provable_end());
                self.step(Event::Durable(durable), context);
                Some(Event::LogSize { bytes: self.world().wal.len_bytes() })
            }
            Some(Job::Checkpoint(job)) => self.world_mut().checkpoint_done(job)?,
            Some(Job::RaiseFormat(version)) => {
                disk.raise_format(version);
                Some(Event::FormatRaised(version))
            }
            Some(Job::BeginPurge) => {
                let begun = self.world_mut().wal.begin_purge().ok()?;
                Some(Event::PurgeBegun(begun))
            }
            Some(Job::FinishPurge) => {
                self.world_mut().wal.finish_purge().ok()?;
                Some(Event::PurgeFinished)
            }
            Some(Job::FeedFiles) => {
                let event = self.world_mut().feed_files.finish_one();
                Some(Event::FeedFiles(event))
            }
            // Its group was deleted.
            None => None,
        };
        if let Some(event) = event {
            self.note_wait(&event);
            self.step(event, context);
        }
        ok.then_some(())
    }
}

impl World {
    /// Forgets the addresses of removed nodes, unless a group still needs them in order to remove them. Such a node itself connects to
    /// the peers that never learned its address.
    fn keep_links(&mut self, node: &Node) {
        self.links.retain(|id| node.roster().node(*id).is_some());
        self.links.extend(node.needed().into_iter().map(|(id, _)| id));
    }

    fn job(&mut self, job: Job, work: DiskWork) {
        let token = self.jobs.push(job);
        self.disk_jobs.push((token, work));
    }

    /// Writes the next frame of the log if none is in flight.
    pub(super) fn start_write(&mut self) {
        if self.failed || self.jobs.is_writing_log() {
            return;
        }
        if self.writing.is_none() && self.appender.is_empty() {
            return;
        }
        let mut batch = self.writing.take().unwrap_or_else(|| self.appender.take());
        let bytes = batch.len_bytes() as u64;
        if self.wal.write(&mut batch).is_err() {
            self.failed = true;
        }
        self.writing = Some(batch);
        self.job(Job::Log, DiskWork::LogSync { bytes });
    }

    fn finish_write(&mut self) -> Option<Lsn> {
        let durable = self.wal.sync().ok()?;
        if let Some(batch) = self.writing.take_if(|batch| batch.is_written()) {
            self.appender.recycle(batch);
        }
        self.wal.prepare_while_busy(256 * 1024).ok()?;
        if self.maintain_log().is_none() {
            self.failed = true;
        }
        Some(durable)
    }

    /// What the log's thread does between writes. `None` if the disk failed.
    fn maintain_log(&mut self) -> Option<()> {
        if self.oldest_needed > Lsn::ZERO {
            self.wal.drop_before(self.oldest_needed);
        }
        if self.writing.is_none() && self.appender.is_empty() {
            self.wal.note_durable().ok()?;
            self.wal.prepare_ahead(256 * 1024).ok()?;
        }
        Some(())
    }

    /// Executes a checkpoint job. `None` if the disk failed; otherwise what to tell the node, if anything.
    fn checkpoint_done(&mut self, job: CheckpointJob) -> Option<Option<Event>> {
        Some(match job {
            CheckpointJob::ChunkWanted(group) => Some(Event::CheckpointChunkWanted(group)),
            CheckpointJob::KeepFiles(group, files) => {
                let files = self.checkpoint_links.prepare(files).ok()?;
                self.metadata_job(CheckpointJob::Finish(group, Some(files)));
                None
            }
            CheckpointJob::Finish(group, files) => {
                self.checkpoints.finish(group).ok()?;
                self.checkpoint_links.on_replaced(group, files);
                Some(Event::Checkpointed(group))
            }
            CheckpointJob::Delete(group) => {
                self.jobs.cancel_checkpoints(group);
                self.checkpoints.delete(group).ok()?;
                self.checkpoint_links.on_replaced(group, None);
                Some(Event::CheckpointDeleted(group))
            }
            CheckpointJob::Read { group, to, chunk } => {
                let chunk = self.read_snapshot_chunk(group, to, chunk);
                Some(Event::CheckpointRead { group, to, chunk })
            }
            CheckpointJob::Incoming { group, chunk } => {
                let received = self.checkpoints.receive(group, &chunk).ok()?;
                let is_written = matches!(received, Received::Written);
                if is_written && chunk.last {
                    self.checkpoint_links.on_replaced(group, None);
                }
                is_written.then_some(Event::IncomingTaken { group, chunk: chunk.chunk })
            }
        })
    }

    fn metadata_job(&mut self, job: CheckpointJob) {
        self.job(Job::Checkpoint(job), DiskWork::Checkpoint { bytes: METADATA_BYTES });
    }

    fn read_snapshot_chunk(&mut self, group: GroupId, to: NodeId, number: u32) -> Option<SnapshotChunk> {
        let checkpoints = &self.checkpoints;
        if self.checkpoint_links.files(group).is_none() {
            return checkpoints.read(group, number).ok()?;
        }
        let source = &mut |index| checkpoints.read_bytes(group, index);
        let (bytes, is_last) = self.checkpoint_links.read(group, to, number, source).ok()??;
        checkpoints.as_snapshot_chunk(group, number, bytes, is_last)
    }
}

impl NodeIo for World {
    fn append(&mut self, group: GroupId, encode: &dyn Fn(&mut Vec<u8>)) -> Lsn {
        self.appender.push_with(group, encode)
    }

    fn push(&mut self, session: SessionId, value: Value) {
        let place = self.last_push.entry(session).and_modify(|place| *place += 1).or_insert(PUSH);
        self.replies.push((session, *place, value));
    }

    /// A front end would hold it back. Without one, it begins with the number of replies that the client must take first.
    fn invalidate(&mut self, session: SessionId, invalidation: Invalidation) {
        // The clients ignore this null, as Lettuce does, and so depend on the keys that follow. After an unnamed loss the server would
        // close such a connection, which empties its cache as the null does here.
        if invalidation.cause == InvalidationCause::Loss {
            return;
        }
        let Value::Push(mut parts) = invalidation.into_push(&[]) else { unreachable!("it is a push") };
        parts.insert(0, Value::Integer(self.tracked[&session].cast_signed()));
        self.push(session, Value::Push(parts));
    }

    fn checkpoint_delete(&mut self, group: GroupId) {
        self.metadata_job(CheckpointJob::Delete(group));
    }

    fn feed_files(&mut self, request: FeedFileRequest) {
        let work = self.feed_files.ask(request);
        self.job(Job::FeedFiles, work);
    }

    fn raise_format(&mut self, version: u32) {
        self.job(Job::RaiseFormat(version), DiskWork::Checkpoint { bytes: METADATA_BYTES });
    }

    fn spawn(&mut self, job: keypact_node::internal::Job) -> Option<keypact_node::internal::Job> {
        self.spawned.push(job);
        None
    }

    fn stored_state(&mut self) -> Option<Box<dyn keypact_node::internal::StoredState>> {
        Some(Box::new(stored::Stored(keypact_storage::live::LiveReader::beside(&self.wal))))
    }

    fn log(&mut self, event: LogEvent) {
        if event.kind == "election" {
            self.elections.extend(event.group);
        }
        *self.logged.entry(event.kind).or_default() += 1;
        if event.kind == "snapshot" && event.message.contains("to the reader") {
            *self.logged.entry(READER_SNAPSHOT).or_default() += 1;
        }
        if event.kind == "disk" && event.message.contains("continues without this node") {
            *self.logged.entry(FULL_DISK_BYPASSED).or_default() += 1;
        }
        if event.kind == "clock" && event.group.is_some() {
            *self.logged.entry(CLOCK_REBASED).or_default() += 1;
        }
        let group = event.group.map(|group| format!(" {group}")).unwrap_or_default();
        self.log_lines.push(format!("{}{group}: {}", event.kind, event.message));
    }

    fn append_raft(&mut self, group: GroupId, record: &raft::Record) -> Lsn {
        match record.hashed() {
            // The leader hashed the entry when it was made; a follower, when it came.
            Some((head, payload, checksum)) => {
                self.appender.push_with_checksum(group, &head, payload, checksum)
            }
            None => self.appender.push_with(group, |buffer| record.encode(buffer)),
        }
    }

    fn send(&mut self, to: NodeId, traffic: keypact_node::Traffic, message: PeerFrame) {
        let traffic = match traffic {
            keypact_node::Traffic::Control => Traffic::Control,
            keypact_node::Traffic::Bulk => Traffic::Bulk,
        };
        if self.links.contains(&to) {
            self.sends.push((to, traffic, message));
        }
    }

    fn reply(&mut self, session: SessionId, seq: u64, value: Value) {
        self.replies.push((session, seq, value));
    }

    fn wake_at(&mut self, at_ns: u64) {
        self.alarm.node_ns = at_ns;
    }

    fn checkpoint_begin(&mut self, group: GroupId, meta: Bytes) {
        match self.checkpoints.begin(group, &meta) {
            Ok(()) => {
                self.job(
                    Job::Checkpoint(CheckpointJob::ChunkWanted(group)),
                    DiskWork::Checkpoint { bytes: 0 },
                );
            }
            Err(_) => self.failed = true,
        }
    }

    fn checkpoint_chunk(&mut self, group: GroupId, chunk: Bytes) {
        if self.checkpoints.write(group, &chunk).is_err() {
            self.failed = true;
        }
        let bytes = chunk.len() as u64;
        self.job(Job::Checkpoint(CheckpointJob::ChunkWanted(group)), DiskWork::Checkpoint { bytes });
    }

    fn checkpoint_finish(&mut self, group: GroupId) {
        self.metadata_job(CheckpointJob::Finish(group, None));
    }

    fn checkpoint_finish_linked(&mut self, group: GroupId, files: LinkedFiles) {
        self.metadata_job(CheckpointJob::KeepFiles(group, files));
    }

    fn checkpoint_read(&mut self, group: GroupId, to: NodeId, chunk: u32) {
        let job = Job::Checkpoint(CheckpointJob::Read { group, to, chunk });
        self.job(job, DiskWork::Read { bytes: 256 * 1024 });
    }

    fn incoming_chunk(&mut self, group: GroupId, chunk: SnapshotChunk) {
        let bytes = chunk.bytes.len() as u64;
        let job = Job::Checkpoint(CheckpointJob::Incoming { group, chunk });
        self.job(job, DiskWork::Checkpoint { bytes });
    }

    fn drop_log_before(&mut self, lsn: Lsn) {
        self.oldest_needed = lsn;
    }

    fn begin_purge(&mut self) {
        self.job(Job::BeginPurge, DiskWork::Checkpoint { bytes: 0 });
    }

    fn finish_purge(&mut self) {
        self.job(Job::FinishPurge, DiskWork::Checkpoint { bytes: 0 });
    }

    fn roster_changed(&mut self, roster: &Roster) {
        self.links.extend(roster.nodes().iter().map(Member::node_id));
    }
}
