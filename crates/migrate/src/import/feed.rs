//! The replica's side of `PSYNC`, on a thread that never waits for the target.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Buf, BytesMut};

use super::queue::{Chunk, Store};
use super::state::Position;
use super::task::{Complaints, Task};
use crate::host::Instant;
use crate::host::channel::{Receiver, Sender, channel};
use crate::host::thread::{self, JoinHandle};
use crate::link::{Link, info_field, integer, is_permanent, item, number, text};
use crate::peer::{Peer, unexpected};

/// Received bytes are passed on after this time at the latest.
const READ_TIMEOUT: Duration = Duration::from_millis(10);
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(15);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 256 << 10;
const MAX_LINE_BYTES: usize = 4 << 10;
/// The length of the random text that ends a diskless transfer.
const MARK_BYTES: usize = 40;
const NO_PORT: &[u8] = b"65536";

pub(super) enum Message {
    /// A whole RDB file, and where the stream continues after it.
    Snapshot {
        epoch: u64,
        position: Position,
        chunks: Vec<Chunk>,
    },
    /// The stream continues under this replication ID, which a failover of the source changes.
    Continued(String),
    Stream(Chunk),
    /// The source does not accept replicas.
    Refused(String),
    Failed(io::Error),
}

/// Dropping it ends the thread.
pub(super) struct Feed {
    pub(super) messages: Receiver<Message>,
    is_dropped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Feed {
    pub(super) fn start(task: &Arc<Task>, position: Option<&Position>) -> Feed {
        let ((sender, messages), is_dropped) = (channel(), Arc::default());
        let replica = Replica {
            control: task.source().with_timeout(SAMPLE_TIMEOUT),
            task: Arc::clone(task),
            sender,
            is_dropped: Arc::clone(&is_dropped),
            received: position.map(|position| (position.id.clone(), position.offset)),
            store: Store::default(),
            input: BytesMut::new(),
            read_at: Instant::now(),
            complaints: Complaints::default(),
        };
        Feed { messages, is_dropped, thread: Some(thread::spawn(move || replica.run())) }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.is_dropped.store(true, Relaxed);
        // It shares the shard's progress with the next feed.
        self.thread.take().map(JoinHandle::join);
    }
}

struct Replica {
    task: Arc<Task>,
    control: Link,
    sender: Sender<Message>,
    is_dropped: Arc<AtomicBool>,
    /// The replication ID, and the offset of the last byte that was passed on.
    received: Option<(String, u64)>,
    store: Store,
    input: BytesMut,
    read_at: Instant,
    complaints: Complaints,
}

impl Replica {
    fn run(mut self) {
        while !self.is_dropped.load(Relaxed) {
            let ended = self.connect();
            self.task.progress().is_connected = false;
            match ended {
                Ok(refusal) => return self.send(Message::Refused(refusal)),
                Err(error) if is_permanent(&error) => return self.send(Message::Failed(error)),
                Err(_) if self.is_dropped.load(Relaxed) => {}
                Err(error) => self.complaints.pause("source", &error),
            }
        }
    }

    fn send(&self, message: Message) {
        // Without a receiver, `is_dropped` is set.
        let _ = self.sender.send(message);
    }

    /// A restricted user may be allowed only one of the two commands.
    fn has_sentinels(&mut self) -> io::Result<bool> {
        let subscribers = self.control.call(&[b"PUBSUB", b"NUMSUB", b"__sentinel__:hello"])?;
        match integer(item(&subscribers, 1)) {
            Some(count) => Ok(count > 0),
            None => Ok(text(&self.control.call(&[b"CLIENT", b"LIST", b"TYPE", b"pubsub"])?)
                .contains(" name=sentinel-")),
        }
    }

    /// Follows until the connection fails, or returns the source's refusal.
    fn connect(&mut self) -> io::Result<String> {
        self.control.disconnect();
        let server = self.control.info("server")?;
        let mut peer = self.control.dial()?;
        drop(peer.call(&[b"CLIENT", b"SETNAME", b"keypact-import"])?);
        drop(peer.call(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"])?);
        // A Sentinel would list this connection as a replica that is down, unless its port is invalid. Clients that discover
        // replicas by themselves may fail at such a port, so only a source that may have Sentinels gets it.
        if self.has_sentinels()? {
            drop(peer.call(&[b"REPLCONF", b"listening-port", NO_PORT])?);
        }
        // Otherwise Valkey writes an older RDB version, which cannot hold field expiry.
        if let Some(version) = info_field(&server, "valkey_version") {
            drop(peer.call(&[b"REPLCONF", b"version", version.as_bytes()])?);
        }
        let (id, next) = self.received.as_ref().map_or(("?", -1), |(id, offset)| (id, *offset as i64 + 1));
        peer.send(&[b"PSYNC", id.as_bytes(), next.to_string().as_bytes()])?;
        peer.set_timeout(READ_TIMEOUT)?;
        (self.input, self.read_at) = (BytesMut::new(), Instant::now());
        let line = self.line(&mut peer)?;
        match (&line.split(' ').collect::<Vec<_>>()[..], &mut self.received) {
            (["+FULLRESYNC", id, offset], _) => {
                let offset = offset.parse().map_err(|_| unexpected())?;
                self.receive_snapshot(&mut peer, Position { id: (*id).to_owned(), offset, database: 0 })?;
            }
            (["+CONTINUE", new @ ..], Some((id, _))) => {
                new.iter().for_each(|new| *id = (*new).to_owned());
                let message = Message::Continued(id.clone());
                self.send(message);
            }
            (["-NOMASTERLINK" | "-LOADING" | "-BUSY" | "-MASTERDOWN" | "-TRYAGAIN", ..], _) => {
                return Err(io::Error::other(line[1..].to_owned()));
            }
            _ => return line.strip_prefix('-').map(str::to_owned).ok_or_else(unexpected),
        }
        self.complaints = Complaints::default();
        self.task.progress().is_connected = true;
        self.stream(&mut peer)
    }

    fn read(&mut self, peer: &mut Peer) -> io::Result<()> {
        if peer.read_into(&mut self.input)? {
            self.read_at = Instant::now();
            self.task.progress().heard_at = Some(self.read_at);
        } else if self.read_at.elapsed() > SILENCE_LIMIT {
            return Err(io::Error::other("the server does not answer"));
        }
        if self.is_dropped.load(Relaxed) { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }

    /// The source sends empty lines while it prepares a snapshot.
    fn line(&mut self, peer: &mut Peer) -> io::Result<String> {
        loop {
            match self.input.iter().position(|byte| *byte == b'\n') {
                Some(0) => self.input.advance(1),
                Some(end) => {
                    let line = self.input.split_to(end + 1);
                    return Ok(String::from_utf8_lossy(&line).trim_end().replace(char::is_control, " "));
                }
                None if self.input.len() > MAX_LINE_BYTES => return Err(unexpected()),
                None => self.read(peer)?,
            }
        }
    }

    fn receive_snapshot(&mut self, peer: &mut Peer, position: Position) -> io::Result<()> {
        self.received = None;
        let epoch = self.task.progress().begin_epoch();
        let header = self.line(peer)?;
        let mark = header.strip_prefix("$EOF:").map(str::as_bytes).filter(|mark| mark.len() == MARK_BYTES);
        let mut remaining = match mark {
            Some(_) => usize::MAX,
            None => header.strip_prefix('$').and_then(|length| length.parse().ok()).ok_or_else(unexpected)?,
        };
        let mut chunks = Vec::new();
        while remaining > 0 {
            // After a diskless transfer the source sends nothing until it is acknowledged.
            if mark.is_some_and(|mark| self.input.ends_with(mark)) {
                self.input.truncate(self.input.len() - MARK_BYTES);
                remaining = self.input.len();
            }
            let length = remaining.min(CHUNK_BYTES);
            if self.input.len() < remaining.min(CHUNK_BYTES + MARK_BYTES) {
                self.read(peer)?;
                continue;
            }
            let bytes = self.input.split_to(length);
            chunks.push(self.store.keep(&bytes)?);
            remaining -= length;
        }
        self.received = Some((position.id.clone(), position.offset));
        self.send(Message::Snapshot { epoch, position, chunks });
        Ok(())
    }

    /// Ends only with an error.
    fn stream(&mut self, peer: &mut Peer) -> io::Result<String> {
        let (mut passed_at, mut sampled_at) = (Instant::now(), None::<Instant>);
        loop {
            let read = self.read(peer);
            let is_due =
                self.input.len() >= CHUNK_BYTES || passed_at.elapsed() >= READ_TIMEOUT || read.is_err();
            if is_due && !self.input.is_empty() {
                let chunk = self.store.keep(&self.input)?;
                self.send(Message::Stream(chunk));
                self.received.iter_mut().for_each(|(_, offset)| *offset += self.input.len() as u64);
                self.input.clear();
                passed_at = Instant::now();
            }
            read?;
            if sampled_at.is_none_or(|at| at.elapsed() >= SAMPLE_INTERVAL) {
                let is_stopping = self
                    .control
                    .info("server")
                    .is_ok_and(|info| info.contains("\nshutdown_in_milliseconds:"));
                let offset = acknowledgement(self.task.progress().applied(), is_stopping);
                peer.send(&[b"REPLCONF", b"ACK", offset.to_string().as_bytes()])?;
                self.sample();
                sampled_at = Some(Instant::now());
            }
        }
    }

    fn sample(&mut self) {
        let (asked_at, info) = (Instant::now(), self.control.info("replication").unwrap_or_default());
        let Some(((id, offset), (own_id, own_offset))) =
            replication_offset(&info).zip(self.received.as_ref())
        else {
            return;
        };
        if id == own_id {
            self.task.progress().record_sample(asked_at, offset);
            if offset <= *own_offset {
                self.read_at = Instant::now();
            }
        }
    }
}

/// The offset to acknowledge, given the one up to which the target has committed.
///
/// `FAILOVER` hands the primary's role to the first replica whose offset equals the primary's, so this one stays a byte behind, and never
/// says 0. `WAIT` still counts it, since `WAIT` adds a request to the stream. Only `SHUTDOWN` needs the exact offset, or it waits
/// ten seconds.
fn acknowledgement(applied: u64, is_source_stopping: bool) -> u64 {
    if is_source_stopping { applied } else { applied.saturating_sub(1).max(1) }
}

/// The replication ID and offset in the reply to `INFO`.
pub(super) fn replication_offset(info: &str) -> Option<(&str, u64)> {
    info_field(info, "master_replid").zip(number(info_field(info, "master_repl_offset")?.as_bytes()))
}
