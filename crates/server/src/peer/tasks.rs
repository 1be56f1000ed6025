//! Tasks that dial, accept, read and probe peer connections.

use std::cell::Cell;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use keypact_node::{Event, Traffic};
use keypact_protocol::NodeId;
use keypact_storage::{Fence, PeerPosition};
use tokio::io::AsyncReadExt;
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::frame::{self, Frame};
use super::handshake::{self, Cut, Failed, Hello};
use super::link::{CLASSES, LinkId};
use super::resolver::Resolver;
use super::transport::Transport;
use crate::disk::space::Refusal;
use crate::platform::{self, random};
use crate::runtime::{ACCEPT_PAUSE, Core, Engine};

const BACKOFF_BASE_MS: u64 = 20;
/// Below the election timeout, so that a witness reaches a restarted node before that node can vote.
const BACKOFF_MAX_MS: u64 = 200;
/// An unreachable peer is logged after this many attempts, and whenever their number has doubled.
const LOGGED_ATTEMPTS: u32 = 16;
/// Independent of `peer_silence_ms`, which may differ between nodes.
const PROBE_INTERVAL_MS: u64 = 250;
/// The read buffer grows by this much.
const READ_BYTES: usize = 64 << 10;
/// Less spare capacity than this is not worth a read.
const READ_BYTES_MIN: usize = 8 << 10;
/// A reader lets other tasks run after this many bytes.
const READ_TURN_BYTES: usize = 2 << 20;
/// A frame counts as this many bytes more, for the time that the node takes to handle it.
const FRAME_WEIGHT_BYTES: usize = 1 << 10;

/// Exponential, less a random half, so that nodes do not dial in step.
fn backoff(attempt: u32, random: u64) -> Duration {
    let most = BACKOFF_BASE_MS.saturating_mul(1 << attempt.min(16)).min(BACKOFF_MAX_MS);
    Duration::from_millis(most / 2 + random % (most / 2 + 1))
}

/// A connection that has passed the handshake.
struct Established {
    hello: Hello,
    transport: Transport,
    /// Where its probes are recorded; `None` if it sends none.
    position: Option<PeerPosition>,
}

impl Engine {
    /// Starts the tasks that keep this node connected to all others.
    pub(crate) fn start_links(self: &Rc<Self>, listener: TcpListener) {
        self.spawn("peers", self.clone().accept_peers(listener));
        self.spawn("probes", self.clone().probe_peers());
        self.follow_roster();
    }

    /// Applies a change of membership. A removed node dials all others: a group may need its vote, and later members do not know
    /// its address.
    pub(crate) fn follow_roster(self: &Rc<Self>) {
        let Core { node, world, .. } = &mut *self.core.borrow_mut();
        self.credentials.roster.replace(node.roster().clone());
        self.credentials.needed.replace(node.needed());
        world.has_new_roster = false;
        world.links.add(node.roster().nodes());
        world.links.keep(node.roster().nodes(), &self.credentials.needed.borrow());
        for (peer, number) in world.links.take_undialled(if node.is_gone() { NodeId(0) } else { node.id() }) {
            self.spawn("dialler", self.clone().keep_dialling(peer, number));
        }
    }

    async fn probe_peers(self: Rc<Self>) {
        let limit_ms = self.core.borrow().options.peer_silence_ms;
        loop {
            sleep(Duration::from_millis(PROBE_INTERVAL_MS)).await;
            let core = &mut *self.core.borrow_mut();
            for id in core.world.links.tick(PROBE_INTERVAL_MS, limit_ms) {
                core.link_failed(id, &format_args!("silent for {limit_ms} ms"));
            }
            self.touch();
        }
    }

    async fn keep_dialling(self: Rc<Self>, peer: NodeId, number: u64) {
        let (mut resolver, mut attempt) = (Resolver::new(), 0u32);
        while let Some(address) = self.address(peer, number) {
            if peer < self.credentials.node && self.core.borrow().world.links.has(peer, Traffic::Control) {
                // It knows this node, and dials by itself.
                sleep(Duration::from_millis(BACKOFF_MAX_MS)).await;
                continue;
            }
            match self.dial_pair(peer, &address, &mut resolver).await {
                Ok(pair) => {
                    attempt = 0;
                    let [closed, _] = pair.map(|connection| self.install(connection));
                    let _ = closed.await;
                }
                Err(Failed::Cut(cut)) => self.core.borrow_mut().world.links.cut(&address, cut, None),
                Err(Failed::Tls(error)) => {
                    self.core.borrow_mut().world.links.cut(&address, Cut::Tls, Some(&error))
                }
                Err(Failed::Io(error)) if attempt >= LOGGED_ATTEMPTS && attempt.is_power_of_two() => {
                    tracing::warn!(%peer, address, %error, attempt, "cannot reach a peer; still trying");
                }
                Err(Failed::Io(_)) => {}
            }
            sleep(backoff(attempt, random::number())).await;
            attempt = attempt.saturating_add(1);
        }
    }

    /// Where to dial a peer; `None` once it is removed and not needed.
    fn address(&self, peer: NodeId, number: u64) -> Option<String> {
        let Core { node, world, .. } = &mut *self.core.borrow_mut();
        if node.roster().node(peer).is_none() {
            self.credentials.needed.replace(node.needed());
            world.links.keep(node.roster().nodes(), &self.credentials.needed.borrow());
        }
        world.links.address(peer, number)
    }

    /// Makes both connections or neither, trying each address of the name.
    async fn dial_pair(
        &self,
        peer: NodeId,
        name: &str,
        resolver: &mut Resolver,
    ) -> Result<[Established; 2], Failed> {
        let mut failure = Failed::Io(io::Error::other("the name has no address"));
        for address in resolver.resolve(name).await? {
            match self.dial(peer, name, address, Traffic::Control).await {
                Ok(control) => return Ok([control, self.dial(peer, name, address, Traffic::Bulk).await?]),
                Err(error) if matches!(failure, Failed::Io(_)) => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    async fn dial(
        &self,
        peer: NodeId,
        name: &str,
        address: SocketAddr,
        traffic: Traffic,
    ) -> Result<Established, Failed> {
        let limit = self.handshake_limit();
        let stream = timeout(limit, TcpStream::connect(address)).await.map_err(io::Error::from)??;
        platform::prepare_peer(&stream, self.core.borrow().options.peer_silence_ms)?;
        let tls = self.core.borrow().tls.clone();
        let exchange = async {
            let mut transport = Transport::dial(stream, tls.as_deref(), name).await.map_err(Failed::Tls)?;
            let (binding, mut stream) = (transport.binding()?, transport.stream());
            self.credentials.cluster_version.set(self.core.borrow().node.cluster_version());
            let hello =
                handshake::dial(&mut stream, &self.credentials, (peer, traffic), random::bytes(), &binding)
                    .await?;
            let mut position = None;
            if hello.has_probes() {
                let ours = self.core.borrow().witness.greeting(peer);
                handshake::write_frame(&mut stream, &ours).await?;
                position = Some(self.admit(peer, &handshake::read_greeting(&mut stream).await?)?);
            }
            Ok(Established { hello, transport, position })
        };
        timeout(limit, exchange).await.map_err(|_| Failed::Cut(Cut::Silent))?
    }

    fn handshake_limit(&self) -> Duration {
        Duration::from_millis(self.core.borrow().limits.handshake_ms)
    }

    /// Compares log positions. If this node's directory was rolled back, the node stops before it can vote.
    fn admit(&self, peer: NodeId, greeting: &[u8]) -> Result<PeerPosition, Failed> {
        self.core.borrow().witness.admit(peer, greeting).map_err(|fence| match fence {
            Fence::Own(error) => {
                self.fail(error.into());
                Failed::Cut(Cut::Refused)
            }
            Fence::Malformed => Failed::Cut(Cut::BadMessage),
            _ => Failed::Cut(Cut::Fenced),
        })
    }

    async fn accept_peers(self: Rc<Self>, listener: TcpListener) {
        let handshakes = Rc::new(Cell::new(0));
        loop {
            let (stream, address) = match listener.accept().await {
                Ok((stream, address)) => (stream, crate::platform::listen::canonical(address)),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a peer");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            if handshakes.get() >= self.core.borrow().limits.handshakes {
                self.core.borrow_mut().world.links.cut(&address.to_string(), Cut::Busy, None);
                continue;
            }
            handshakes.set(handshakes.get() + 1);
            let (engine, handshakes) = (self.clone(), handshakes.clone());
            self.spawn("handshake", async move {
                let result = timeout(engine.handshake_limit(), engine.accept(stream)).await;
                handshakes.set(handshakes.get() - 1);
                let (cut, error) = match result {
                    Ok(Ok(connection)) => return drop(engine.install(connection)),
                    Ok(Err(Failed::Cut(cut))) => (cut, None),
                    Ok(Err(Failed::Tls(error))) => (Cut::Tls, Some(error)),
                    Ok(Err(Failed::Io(_))) | Err(_) => (Cut::Silent, None),
                };
                engine.core.borrow_mut().world.links.cut(&address.to_string(), cut, error.as_ref());
            });
        }
    }

    async fn accept(&self, stream: TcpStream) -> Result<Established, Failed> {
        platform::prepare_peer(&stream, self.core.borrow().options.peer_silence_ms)?;
        let tls = self.core.borrow().tls.clone();
        let mut transport = Transport::accept(stream, tls.as_deref()).await?;
        let (binding, mut stream) = (transport.binding()?, transport.stream());
        let needed = self.core.borrow().node.needed();
        self.core.borrow_mut().world.links.expect(&needed);
        self.credentials.needed.replace(needed);
        self.credentials.cluster_version.set(self.core.borrow().node.cluster_version());
        let hello = handshake::accept(&mut stream, &self.credentials, random::bytes(), &binding).await?;
        let mut position = None;
        if hello.has_probes() {
            // The acceptor writes last, so it has both connections before the dialler uses either.
            let ours = self.core.borrow().witness.greeting(hello.node);
            let theirs = handshake::read_greeting(&mut stream).await?;
            handshake::write_frame(&mut stream, &ours).await?;
            position = Some(self.admit(hello.node, &theirs)?);
        }
        Ok(Established { hello, transport, position })
    }

    /// Puts a connection to use. The result resolves when it is closed.
    fn install(
        self: &Rc<Self>,
        Established { hello, transport, position }: Established,
    ) -> oneshot::Receiver<()> {
        let (peer, traffic, (stream, tls)) = (hello.node, hello.traffic, transport.into_parts());
        let is_encrypted = tls.is_some();
        let (open, closed) = oneshot::channel();
        let core = &mut *self.core.borrow_mut();
        if core.world.links.has(peer, traffic) {
            core.reset_peer(peer, &"it has connected again");
        }
        let (read, write) = stream.into_split();
        let links = &mut core.world.links;
        let Some(id) = links.connect(peer, traffic, Rc::new(write), position.is_some()) else {
            return closed;
        };
        let engine = self.clone();
        let reader = self.spawn("link", async move {
            let reason = engine.read_link(id, read, is_encrypted, position).await;
            engine.core.borrow_mut().link_failed(id, &reason);
            engine.touch();
            drop(open);
        });
        let link = links.link(id).expect("it was just connected");
        (link.reader, link.tls, link.told_refusal) =
            (Some(reader), tls, hello.has_disk_state().then_some(Refusal::Nothing));
        if CLASSES.into_iter().all(|traffic| links.has(peer, traffic)) {
            tracing::info!(%peer, "connected");
            core.inbox.push(Event::Reachable(peer));
        }
        self.touch();
        closed
    }

    /// Reads frames until the connection ends, and returns why it did.
    async fn read_link(
        &self,
        id: LinkId,
        mut read: OwnedReadHalf,
        is_encrypted: bool,
        position: Option<PeerPosition>,
    ) -> String {
        let (mut input, mut bytes, mut turn_bytes) = (BytesMut::new(), 0, 0);
        let mut records = BytesMut::with_capacity(if is_encrypted { READ_BYTES } else { 0 });
        // Frames come first, because some may have arrived with the TLS handshake.
        loop {
            if is_encrypted && let Err(error) = self.core.borrow_mut().decrypt(id, &mut records, &mut input) {
                return error.to_string();
            }
            let queued = self.core.borrow().inbox.len();
            let taken = self.core.borrow_mut().take_frames(id, &mut input, bytes, position.as_ref());
            if let Err(cut) = taken {
                self.core.borrow_mut().world.links.cut(&id.peer.to_string(), cut, None);
                return cut.to_string();
            }
            if !self.core.borrow().inbox.is_empty() {
                self.touch();
            }
            turn_bytes += bytes + FRAME_WEIGHT_BYTES * (self.core.borrow().inbox.len() - queued);
            if turn_bytes >= READ_TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
            // Growing would move a large frame whose last bytes still fit.
            let spare = input.capacity() - input.len();
            if spare == 0 || (spare < READ_BYTES_MIN && input.len() < READ_BYTES) {
                input.reserve(READ_BYTES);
            }
            bytes = match read.read_buf(if is_encrypted { &mut records } else { &mut input }).await {
                Ok(0) => return "closed by the peer".to_owned(),
                Ok(bytes) => bytes,
                Err(error) => return error.to_string(),
            };
        }
    }

    /// Starts the tasks that the last batch asked for.
    pub(crate) fn spawn_link_tasks(self: &Rc<Self>) {
        let links = &mut self.core.borrow_mut().world.links;
        while let Some(id) = links.newly_full.pop() {
            let Some(link) = links.link(id) else { continue };
            let (engine, socket) = (self.clone(), link.socket.clone());
            link.waiter = Some(self.spawn("link", async move {
                // The next write reports any error.
                let _ = socket.writable().await;
                engine.core.borrow_mut().world.links.mark_writable(id);
                engine.touch();
            }));
        }
    }
}

impl Core {
    fn decrypt(&mut self, id: LinkId, records: &mut BytesMut, input: &mut BytesMut) -> io::Result<()> {
        let session = self.world.links.link(id).and_then(|link| link.tls.as_mut());
        session.ok_or(io::ErrorKind::NotConnected)?.decrypt(records, input).map(|()| records.clear())
    }

    fn take_frames(
        &mut self,
        id: LinkId,
        input: &mut BytesMut,
        new_bytes: usize,
        position: Option<&PeerPosition>,
    ) -> Result<(), Cut> {
        let links = &mut self.world.links;
        links.figures.bytes_in += new_bytes as u64;
        if let Some(link) = links.link(id) {
            link.silent_ms = 0;
        }
        while let Some(frame) = frame::next(input, self.limits.frame_bytes)? {
            match frame {
                Frame::Probe(synced) => position.ok_or(Cut::BadMessage)?.announce(synced),
                Frame::DiskFull(refusal) => links.set_peer_refusal(id, refusal),
                Frame::Message(message) => {
                    links.figures.messages_in += 1;
                    self.inbox.push(Event::Peer { from: id.peer, frame: message });
                }
            }
        }
        Ok(())
    }

    pub(crate) fn write_links(&mut self) {
        for (id, error) in self.world.links.write() {
            self.link_failed(id, &error);
        }
    }

    fn link_failed(&mut self, id: LinkId, reason: &dyn Display) {
        if self.world.links.link(id).is_some() {
            self.reset_peer(id.peer, &format_args!("{:?} connection: {reason}", id.traffic));
        }
    }

    fn reset_peer(&mut self, peer: NodeId, reason: &dyn Display) {
        if self.world.links.reset(peer) == CLASSES.len() {
            tracing::info!(%peer, "disconnected ({reason})");
        }
        self.inbox.push(Event::Unreachable(peer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_and_is_bounded() {
        for random in [0, 1, 499, u64::MAX] {
            for attempt in 0..100 {
                let wait = backoff(attempt, random);
                assert!(wait >= Duration::from_millis(BACKOFF_BASE_MS / 2));
                assert!(wait <= Duration::from_millis(BACKOFF_MAX_MS));
            }
        }
        assert!(backoff(9, 0) > backoff(0, 0));
    }
}
