//! Best-effort frames between members: one TCP connection and thread per peer and direction.
//!
//! A frame is a length (u32), a checksum (u64) and a body. Protocols resend what is lost, so sending never blocks.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::{Buf, Bytes};
use keypact_protocol::NodeId;
use keypact_storage::checksum;

use crate::{Error, Member};

const HEADER_BYTES: usize = 12;
const MAX_FRAME_BYTES: u64 = 512 << 20;
/// Frames for a peer are dropped while this much is queued.
const MAX_QUEUED_BYTES: usize = 64 << 20;
const IO_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) enum Incoming {
    Frame(NodeId, Bytes),
    Closed(NodeId),
    /// Only ends the driver's wait.
    Wake,
}

struct Peer {
    frames: Sender<Vec<u8>>,
    queued_bytes: Arc<AtomicUsize>,
}

pub(crate) struct Transport {
    peers: BTreeMap<NodeId, Peer>,
    /// Dropping the sender stops the thread.
    acceptor: Option<(Sender<()>, JoinHandle<()>)>,
}

/// Opens a connection. It keeps out other programs and members with a different address list order.
fn greeting(from: NodeId, to: NodeId) -> Vec<u8> {
    [*b"KPDRIVE1", from.0.to_le_bytes(), to.0.to_le_bytes()].concat()
}

impl Transport {
    pub(crate) fn start(member: &Member, inbox: SyncSender<Incoming>) -> Result<Transport, Error> {
        let address = &member.addresses[&member.id];
        let failed = |source| Error::Listen(address.clone(), source);
        let listener = TcpListener::bind(address).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let mut peers = BTreeMap::new();
        for (id, address) in member.addresses.clone().into_iter().filter(|(id, _)| *id != member.id) {
            let ((frames, queue), queued_bytes) = (mpsc::channel(), Arc::new(AtomicUsize::new(0)));
            peers.insert(id, Peer { frames, queued_bytes: queued_bytes.clone() });
            let greeting = greeting(member.id, id);
            thread::spawn(move || write_frames(&address, &greeting, &queue, &queued_bytes));
        }
        let ((stop, stopped), member) = (mpsc::channel(), member.clone());
        let acceptor = thread::spawn(move || accept(&listener, &member, &inbox, &stopped));
        Ok(Transport { peers, acceptor: Some((stop, acceptor)) })
    }

    pub(crate) fn has_peer(&self, id: NodeId) -> bool {
        self.peers.contains_key(&id)
    }

    pub(crate) fn send(&self, to: NodeId, kind: u8, encode: impl FnOnce(&mut Vec<u8>)) {
        let has_room = |peer: &&Peer| peer.queued_bytes.load(Ordering::Relaxed) < MAX_QUEUED_BYTES;
        let Some(peer) = self.peers.get(&to).filter(has_room) else { return };
        let mut frame = vec![0; HEADER_BYTES];
        frame.push(kind);
        encode(&mut frame);
        let (header, body) = frame.split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
        header[4..].copy_from_slice(&checksum(body).to_le_bytes());
        peer.queued_bytes.fetch_add(frame.len(), Ordering::Relaxed);
        peer.frames.send(frame).expect("a writer runs until its queue is dropped");
    }
}

impl Drop for Transport {
    /// Frees the port before returning.
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.acceptor.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

fn connect(address: &str, greeting: &[u8]) -> Option<TcpStream> {
    let mut candidates = address.to_socket_addrs().ok()?;
    let mut stream = candidates.find_map(|address| TcpStream::connect_timeout(&address, IO_TIMEOUT).ok())?;
    stream.set_nodelay(true).ok()?;
    stream.set_write_timeout(Some(IO_TIMEOUT)).ok()?;
    stream.write_all(greeting).ok().map(|()| stream)
}

fn write_frames(address: &str, greeting: &[u8], queue: &Receiver<Vec<u8>>, queued_bytes: &AtomicUsize) {
    let mut stream = None;
    for frame in queue {
        stream = stream.or_else(|| connect(address, greeting));
        stream.take_if(|stream| stream.write_all(&frame).is_err());
        // The backlog for an unreachable peer would be stale on arrival.
        let dropped: usize =
            if stream.is_none() { queue.try_iter().map(|frame| frame.len()).sum() } else { 0 };
        queued_bytes.fetch_sub(frame.len() + dropped, Ordering::Relaxed);
    }
}

/// Ends the connection's reader when dropped.
struct Accepted(TcpStream);

impl Drop for Accepted {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

fn accept(listener: &TcpListener, member: &Member, inbox: &SyncSender<Incoming>, stopped: &Receiver<()>) {
    let mut connections = BTreeMap::new();
    while stopped.recv_timeout(ACCEPT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let Ok((stream, _)) = listener.accept() else { continue };
        let (Ok(from), Ok(handle)) = (identify(&stream, member), stream.try_clone()) else { continue };
        connections.insert(from, Accepted(handle));
        let inbox = inbox.clone();
        thread::spawn(move || {
            let stream = Accepted(stream);
            let mut reader = BufReader::new(&stream.0);
            while read_frame(&mut reader).is_some_and(|body| inbox.send(Incoming::Frame(from, body)).is_ok())
            {
            }
            let _ = inbox.send(Incoming::Closed(from));
        });
    }
}

fn identify(mut stream: &TcpStream, member: &Member) -> io::Result<NodeId> {
    let mut received = [0; 24];
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.read_exact(&mut received)?;
    stream.set_read_timeout(None)?;
    let from = member.ids().into_iter().find(|id| *id != member.id && greeting(*id, member.id) == received);
    from.ok_or(io::ErrorKind::InvalidData.into())
}

fn read_frame(reader: &mut impl Read) -> Option<Bytes> {
    let (mut header, mut body) = ([0; HEADER_BYTES], Vec::new());
    reader.read_exact(&mut header).ok()?;
    let mut header = &header[..];
    let length = Some(u64::from(header.get_u32_le())).filter(|length| *length <= MAX_FRAME_BYTES)?;
    reader.take(length).read_to_end(&mut body).ok()?;
    (checksum(&body) == header.get_u64_le()).then(|| body.into())
}
