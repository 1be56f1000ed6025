//! The scripted cluster: processes, links and disks that advance only on command.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes};
use keypact_protocol::{
    Context, Draft, Gate, Input, NodeId, Protocol, ReadLevel, Recover, Request, RequestId, SnapshotChunk,
    SnapshotInput, SnapshotRead,
};

use super::outlet::{DiskRequest, InFlight, ScriptOutlet, TracingSink};
use super::{Settings, Story};
use crate::clock::Clock;
use crate::trace::catch;
use crate::{Checkpoint, Disk, Loss, Origin, Random, RecordDisk};

/// The step limit of `stabilize`, `tick` and a node's local inputs. Reaching it indicates a livelock.
const STEPS_LIMIT: usize = 10_000;
/// The initial wall time, chosen small so that timestamps are easy to read.
const WALL_START_MS: u64 = 1_000_000;

/// One scripted node: its protocol instance while it runs, and its disk, clock and host state.
pub(super) struct Node<P: Protocol> {
    pub(super) id: NodeId,
    instance: Option<(P, Gate<P>)>,
    incarnation: u64,
    losses: u64,
    pub(super) disk: RecordDisk<P>,
    pub(super) clock: Clock,
    timers: Vec<(P::Timer, u64)>,
    applied: Vec<(u64, Bytes)>,
    pub(super) hung: bool,
    paused: bool,
    inbox: VecDeque<Input<P>>,
    incoming: Vec<u8>,
}

/// All state of a running script.
pub(super) struct Cluster<S: Story> {
    story: S,
    settings: Settings,
    pub(super) nodes: Vec<Node<S::Protocol>>,
    now_ns: u64,
    pub(super) in_flight: Vec<InFlight<S::Protocol>>,
    /// The links on which delivery is suspended.
    pub(super) held_links: Vec<(NodeId, NodeId)>,
    pub(super) cuts: Vec<(NodeId, NodeId)>,
    /// The messages that `delay` set aside, until `arrive`.
    pub(super) delayed: Vec<InFlight<S::Protocol>>,
    requests: u64,
    lines: Vec<String>,
    pub(super) panics_expected: bool,
}

impl<S: Story> Cluster<S> {
    pub(super) fn new(story: S) -> Cluster<S> {
        Cluster {
            story,
            settings: Settings::default(),
            nodes: Vec::new(),
            now_ns: 0,
            in_flight: Vec::new(),
            held_links: Vec::new(),
            cuts: Vec::new(),
            delayed: Vec::new(),
            requests: 0,
            lines: Vec::new(),
            panics_expected: false,
        }
    }

    /// Returns the output since the last call.
    pub(super) fn take_lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines)
    }

    pub(super) fn line(&mut self, line: String) {
        self.lines.push(line);
    }

    /// Removes the output from line `from` on, except deliveries, replies and panics.
    pub(super) fn retain_results(&mut self, from: usize) {
        let is_result = |line: &String| {
            let what = line.split(' ').nth(1).unwrap_or("");
            matches!(what, "deliver" | "reply" | "panics:") && !line.contains("(held until ")
        };
        let mut at = 0;
        self.lines.retain(|line| {
            at += 1;
            at <= from || is_result(line)
        });
    }

    pub(super) fn has_panicked_since(&self, from: usize) -> bool {
        self.lines[from..].iter().any(|line| line.split(' ').nth(1) == Some("panics:"))
    }

    pub(super) fn lines_len(&self) -> usize {
        self.lines.len()
    }

    pub(super) fn begin(&mut self, count: u64, settings: Settings) -> Result<(), String> {
        if count == 0 || count > 9 {
            return Err("between 1 and 9 nodes".into());
        }
        self.settings = settings;
        self.nodes = (1..=count)
            .map(|id| Node {
                id: NodeId(id),
                instance: None,
                incarnation: 0,
                losses: 0,
                disk: RecordDisk::default(),
                clock: Clock::new(0, WALL_START_MS),
                timers: Vec::new(),
                applied: Vec::new(),
                hung: false,
                paused: false,
                inbox: VecDeque::new(),
                incoming: Vec::new(),
            })
            .collect();
        self.in_flight.clear();
        self.held_links.clear();
        self.cuts.clear();
        self.delayed.clear();
        self.now_ns = 0;
        for index in 0..self.nodes.len() {
            self.start(index)?;
        }
        Ok(())
    }

    pub(super) fn index_of(&self, id: NodeId) -> Result<usize, String> {
        self.nodes.iter().position(|node| node.id == id).ok_or_else(|| format!("there is no {id}"))
    }

    /// Starts a new incarnation of a node by recovering from its disk.
    pub(super) fn start(&mut self, index: usize) -> Result<(), String> {
        let members: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let node = &mut self.nodes[index];
        if node.instance.is_some() {
            return Err(format!("{} is alive", node.id));
        }
        node.incarnation += 1;
        node.timers.clear();
        node.inbox.clear();
        node.incoming.clear();
        node.hung = false;
        node.paused = false;
        let mut config = self.story.config(node.id, &members, &self.settings)?;
        if node.losses > 0 {
            self.story.reborn(&mut config, node.losses);
        }
        let checkpoint = node.disk.checkpoint();
        node.applied = checkpoint.map_or_else(Vec::new, |kept| decode_applied(kept.state.clone()));
        let meta = checkpoint.map(|kept| kept.meta.clone());
        let seed = node.id.0 * 1_000 + node.incarnation;
        let mut recovery =
            <S::Protocol as Protocol>::begin(config, meta, seed).map_err(|error| error.to_string())?;
        for (lsn, record) in node.disk.records() {
            recovery.replay(lsn, record.clone()).map_err(|error| error.to_string())?;
        }
        node.instance = Some((recovery.finish(), Gate::new(node.disk.durable())));
        self.input(index, Input::Start)
    }

    pub(super) fn lose_disk(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.losses += 1;
        node.disk = RecordDisk::default();
    }

    pub(super) fn crash(&mut self, index: usize, loss: Loss) -> Result<(), String> {
        let node = &mut self.nodes[index];
        if node.instance.take().is_none() {
            return Err(format!("{} is not alive", node.id));
        }
        // A fixed seed keeps scripts deterministic. They lose either all unsynced records or none.
        node.disk.crash(loss, &mut Random::new(0));
        node.timers.clear();
        node.inbox.clear();
        Ok(())
    }

    /// Handles `input` as its own batch. It is queued if the node is paused, and dropped if the node is down.
    pub(super) fn input(&mut self, index: usize, input: Input<S::Protocol>) -> Result<(), String> {
        let node = &mut self.nodes[index];
        if node.instance.is_none() {
            return Ok(());
        }
        node.inbox.push_back(input);
        if node.paused { Ok(()) } else { self.take_batch(index) }
    }

    /// Handles the queued inputs as one batch, then any local inputs that result, until none is left.
    fn take_batch(&mut self, index: usize) -> Result<(), String> {
        for _ in 0..STEPS_LIMIT {
            let node = &mut self.nodes[index];
            if node.inbox.is_empty() || node.instance.is_none() {
                return Ok(());
            }
            let batch = std::mem::take(&mut node.inbox);
            let context = node.clock.sample(self.now_ns);
            let mut disk_requests = Vec::new();
            let result = self.with_node(index, &mut disk_requests, |protocol, out| {
                for input in batch {
                    protocol.handle(input, context, out);
                }
                protocol.flush(context, out);
                protocol.assert_invariants();
            });
            if let Err(panic) = result {
                return self.died(index, &panic);
            }
            for request in disk_requests {
                self.execute_disk_request(index, request);
            }
        }
        Err("a process keeps producing inputs for itself".into())
    }

    fn died(&mut self, index: usize, panic: &str) -> Result<(), String> {
        let node = &mut self.nodes[index];
        node.instance = None;
        node.inbox.clear();
        // Omit the source location, which changes with every edit.
        let what = panic.rsplit_once(", ").map_or(panic, |(what, _)| what);
        let line = format!("{} panics: {what}", node.id);
        self.lines.push(line);
        if self.panics_expected { Ok(()) } else { Err(format!("{} panics: {panic}", self.nodes[index].id)) }
    }

    fn with_node<T>(
        &mut self,
        index: usize,
        disk_requests: &mut Vec<DiskRequest>,
        body: impl FnOnce(&mut S::Protocol, &mut TracingSink<'_, '_, S>) -> T,
    ) -> Result<T, String> {
        let nodes = self.nodes.len() as u64;
        let node = &mut self.nodes[index];
        let (protocol, gate) = node.instance.as_mut().expect("only running nodes receive inputs");
        let mut outlet = ScriptOutlet {
            story: &self.story,
            id: node.id,
            nodes,
            show_timers: self.settings.text("timers") == Some("on"),
            lines: &mut self.lines,
            sent: &mut self.in_flight,
            cuts: &self.cuts,
            disk: &mut node.disk,
            timers: &mut node.timers,
            applied: &mut node.applied,
            disk_requests,
        };
        catch(|| body(protocol, &mut TracingSink { gate, outlet: &mut outlet }))
    }

    fn execute_disk_request(&mut self, index: usize, request: DiskRequest) {
        let chunk_bytes = self.settings.number("chunk_bytes").ok().flatten().unwrap_or(64).max(1) as usize;
        let node = &mut self.nodes[index];
        match request {
            DiskRequest::Checkpoint(meta) => {
                let applied = node.applied.last().map_or(0, |(index, _)| *index);
                let state = encode_applied(&node.applied);
                node.disk.write_checkpoint(Origin::Own, Checkpoint { meta, applied, state });
            }
            DiskRequest::Read(SnapshotRead { to, chunk }) => {
                let found = node.disk.checkpoint().and_then(|kept| chunk_of(kept, chunk, chunk_bytes));
                let answer = match found {
                    Some(chunk) => SnapshotInput::Read { to, chunk },
                    None => SnapshotInput::ReadFailed { to },
                };
                node.inbox.push_back(Input::Snapshot(answer));
            }
            DiskRequest::Chunk(chunk) => {
                if chunk.chunk == 0 {
                    node.incoming.clear();
                }
                node.incoming.extend_from_slice(&chunk.bytes);
                if chunk.last {
                    let state = Bytes::from(std::mem::take(&mut node.incoming));
                    let applied = decode_applied(state.clone()).last().map_or(0, |(index, _)| *index);
                    let checkpoint = Checkpoint { meta: chunk.meta, applied, state };
                    node.disk.write_checkpoint(Origin::Peer, checkpoint);
                } else {
                    node.inbox.push_back(Input::Snapshot(SnapshotInput::Taken { chunk: chunk.chunk }));
                }
            }
        }
    }

    /// Completes all pending disk writes of a node. Returns whether there were any.
    pub(super) fn durable(&mut self, index: usize) -> Result<bool, String> {
        let node = &mut self.nodes[index];
        if node.instance.is_none() {
            return Ok(false);
        }
        if node.hung {
            return Err(format!("the disk of {} hangs", node.id));
        }
        let mut progressed = false;
        if node.disk.durable() < node.disk.last() {
            progressed = true;
            let lsn = node.disk.last();
            node.disk.synced(lsn);
            let mut disk_requests = Vec::new();
            let release =
                |_: &mut S::Protocol, out: &mut TracingSink<'_, '_, S>| out.gate.release(lsn, out.outlet);
            if let Err(panic) = self.with_node(index, &mut disk_requests, release) {
                return self.died(index, &panic).map(|()| true);
            }
            assert!(disk_requests.is_empty(), "the gate holds no disk requests");
            self.input(index, Input::Durable(lsn))?;
        }
        if self.nodes[index].disk.writing(Origin::Own).is_some() {
            progressed = true;
            let meta = self.nodes[index].disk.checkpoint_written(Origin::Own).meta;
            self.input(index, Input::Snapshot(SnapshotInput::Checkpointed { meta }))?;
        }
        if self.nodes[index].disk.writing(Origin::Peer).is_some() {
            progressed = true;
            let node = &mut self.nodes[index];
            let written = node.disk.checkpoint_written(Origin::Peer);
            node.applied = decode_applied(written.state);
            let line = format!("{} has the state up to {}", node.id, written.applied);
            self.lines.push(line);
            self.input(index, Input::Snapshot(SnapshotInput::Installed { meta: written.meta }))?;
        }
        Ok(progressed)
    }

    pub(super) fn propose(&mut self, index: usize, text: &str) -> Result<(), String> {
        self.requests += 1;
        let id = RequestId(self.requests);
        let command = Draft::copy_of(text.as_bytes());
        self.input(index, Input::Request(Request::Propose { id, command }))
    }

    pub(super) fn read(&mut self, index: usize, level: ReadLevel, key: Option<u64>) -> Result<(), String> {
        self.requests += 1;
        let id = RequestId(self.requests);
        let request = match key {
            Some(key) => Request::ReadKey { id, level, key },
            None => Request::Read { id, level },
        };
        self.input(index, Input::Request(request))
    }

    /// Delivers a message, or drops it if its link is blocked.
    pub(super) fn deliver(&mut self, message: InFlight<S::Protocol>) -> Result<(), String> {
        let InFlight { from, to, message } = message;
        if self.cuts.contains(&(from, to)) {
            let line = format!("{from} x {to} {}", self.story.message(&message));
            self.lines.push(line);
            return Ok(());
        }
        let index = self.index_of(to)?;
        self.input(index, Input::Message { from, message })
    }

    /// Delivers a message from an external node.
    pub(super) fn say(&mut self, from: NodeId, to: NodeId, text: &str) -> Result<(), String> {
        let message = self.story.said(text)?;
        let index = self.index_of(to)?;
        self.input(index, Input::Message { from, message })
    }

    pub(super) fn message_text(&self, message: &InFlight<S::Protocol>) -> String {
        format!("{} > {} {}", message.from, message.to, self.story.message(&message.message))
    }

    /// Delivers messages and completes disk writes until nothing is pending, except on held links and hung
    /// disks. Fails if that takes more than `STEPS_LIMIT` rounds.
    pub(super) fn stabilize(&mut self) -> Result<(), String> {
        for _ in 0..STEPS_LIMIT {
            let mut progressed = false;
            let waiting = std::mem::take(&mut self.in_flight);
            for message in waiting {
                if self.held_links.contains(&(message.from, message.to)) {
                    self.in_flight.push(message);
                } else {
                    progressed = true;
                    self.deliver(message)?;
                }
            }
            for index in 0..self.nodes.len() {
                if !self.nodes[index].hung {
                    progressed |= self.durable(index)?;
                }
            }
            if !progressed {
                return Ok(());
            }
        }
        Err("the cluster does not become quiescent".into())
    }

    /// Fires the named timer, first advancing time to its deadline if that is later.
    pub(super) fn fire(&mut self, index: usize, name: &str) -> Result<(), String> {
        let node = &mut self.nodes[index];
        let found = node.timers.iter().position(|(timer, _)| self.story.timer(*timer) == name);
        let Some(found) = found else {
            let set: Vec<String> = node.timers.iter().map(|(timer, _)| self.story.timer(*timer)).collect();
            return Err(format!("{} has no timer {name}; set are: {}", node.id, set.join(", ")));
        };
        let (timer, at_ns) = node.timers.remove(found);
        self.now_ns = node.clock.true_ns(at_ns, self.now_ns);
        self.input(index, Input::Timer(timer))
    }

    /// Advances time by `by_ns`, firing timers as they come due. With `settles`, stabilizes first and after
    /// each timer.
    pub(super) fn tick(&mut self, by_ns: u64, settles: bool) -> Result<(), String> {
        if settles {
            self.stabilize()?;
        }
        let end_ns = self.now_ns + by_ns;
        for _ in 0..STEPS_LIMIT {
            let mut next: Option<(u64, usize)> = None;
            for (index, node) in self.nodes.iter().enumerate() {
                if node.instance.is_none() || node.paused {
                    continue;
                }
                let earliest = node.timers.iter().map(|(_, at_ns)| *at_ns).min();
                let Some(local_ns) = earliest else { continue };
                let at_ns = node.clock.true_ns(local_ns, self.now_ns);
                if at_ns <= end_ns && next.is_none_or(|(earlier, _)| at_ns < earlier) {
                    next = Some((at_ns, index));
                }
            }
            let Some((at_ns, index)) = next else {
                self.now_ns = end_ns;
                return Ok(());
            };
            self.now_ns = at_ns;
            self.fire_earliest(index)?;
            if settles {
                self.stabilize()?;
            }
        }
        Err("timers keep firing without end".into())
    }

    fn fire_earliest(&mut self, index: usize) -> Result<(), String> {
        let timers = &mut self.nodes[index].timers;
        let least = timers.iter().map(|(timer, at_ns)| (*at_ns, *timer)).min();
        let (_, timer) = least.expect("a timer is due");
        timers.retain(|(set, _)| *set != timer);
        let name = self.story.timer(timer);
        let line = format!("{} timer {name} fires at {} ms", self.nodes[index].id, self.now_ns / 1_000_000);
        self.lines.push(line);
        self.input(index, Input::Timer(timer))
    }

    pub(super) fn pause(&mut self, index: usize) {
        self.nodes[index].paused = true;
    }

    /// Resumes a paused node. Its queued inputs and overdue timers form one batch.
    pub(super) fn resume(&mut self, index: usize) -> Result<(), String> {
        let node = &mut self.nodes[index];
        node.paused = false;
        let local_ns = node.clock.local_ns(self.now_ns);
        let mut due: Vec<_> = node.timers.extract_if(.., |(_, at_ns)| *at_ns <= local_ns).collect();
        due.sort_by_key(|(timer, at_ns)| (*at_ns, *timer));
        node.inbox.extend(due.into_iter().map(|(timer, _)| Input::Timer(timer)));
        self.take_batch(index)
    }

    pub(super) fn drift(&mut self, index: usize, ppm: i64) {
        self.nodes[index].clock.drift(self.now_ns, ppm);
    }

    pub(super) fn show_state(&mut self, index: usize) {
        let node = &self.nodes[index];
        let text = node
            .instance
            .as_ref()
            .map_or_else(|| "is dead".into(), |(protocol, _)| self.story.state(protocol));
        let line = format!("{} {text}", node.id);
        self.lines.push(line);
    }

    pub(super) fn show_log(&mut self, index: usize) {
        let node = &self.nodes[index];
        if let Some(kept) = node.disk.checkpoint() {
            self.lines.push(format!("{} checkpoint up to {}", node.id, kept.applied));
        }
        for (lsn, record) in node.disk.records() {
            let mark = if lsn <= node.disk.durable() { "" } else { " (not durable)" };
            let text = self.story.record(record);
            self.lines.push(format!("{} {lsn} {text}{mark}", node.id));
        }
    }

    pub(super) fn context(&self, index: usize) -> Context {
        self.nodes[index].clock.sample(self.now_ns)
    }
}

/// Encodes a scripted node's state machine, which is the list of applied commands with their indexes.
fn encode_applied(applied: &[(u64, Bytes)]) -> Bytes {
    let mut out = Vec::new();
    for (index, command) in applied {
        out.put_u64_le(*index);
        out.put_u32_le(command.len() as u32);
        out.put_slice(command);
    }
    Bytes::from(out)
}

fn decode_applied(mut bytes: Bytes) -> Vec<(u64, Bytes)> {
    let mut applied = Vec::new();
    while bytes.has_remaining() {
        let index = bytes.get_u64_le();
        let len = bytes.get_u32_le() as usize;
        applied.push((index, bytes.split_to(len)));
    }
    applied
}

fn chunk_of(kept: &Checkpoint, chunk: u32, chunk_bytes: usize) -> Option<SnapshotChunk> {
    let from = chunk as usize * chunk_bytes;
    let len = kept.state.len();
    if from > len || (from == len && chunk > 0) {
        return None;
    }
    let to = (from + chunk_bytes).min(len);
    Some(SnapshotChunk { meta: kept.meta.clone(), chunk, bytes: kept.state.slice(from..to), last: to == len })
}
