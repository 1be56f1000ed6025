//! Tasks that dial, accept and probe peer connections.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use keypact_front::disk::Refusal;
use keypact_node::{Event, Traffic};
use keypact_protocol::NodeId;
use keypact_storage::{Fence, PeerPosition};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::io_threads::{Decoder, Socket};
use crate::peer::handshake::{self, Failed, Hello};
use crate::peer::link::CLASSES;
use crate::peer::resolver::Resolver;
use crate::peer::transport::Transport;
use crate::platform::{self, random};
use crate::runtime::{ACCEPT_PAUSE, Engine, Parts};
use crate::wire::Cut;
use crate::wire::frame_reader::FrameReader;

const BACKOFF_BASE_MS: u64 = 20;
/// Below the election timeout, so that a witness reaches a restarted node before that node can vote.
const BACKOFF_MAX_MS: u64 = 200;
/// An unreachable peer is logged after this many attempts, and whenever their number has doubled.
const LOGGED_ATTEMPTS: u32 = 16;
/// Independent of `peer_silence_ms`, which may differ between nodes.
const PROBE_INTERVAL_MS: u64 = 250;
/// Added to the backoff between an edge node and a peer that it has not reached for a while. An edge has no vote to guard.
const ABSENCE_PAUSE: Duration = Duration::from_secs(1);
/// A node with a region allows a handshake this multiple of `handshake_ms`. With TLS it takes four round trips, and more after a loss.
const REGION_HANDSHAKE_FACTOR: u32 = 3;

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
        let core = &mut *self.core.borrow_mut();
        let Parts { node, io, .. } = core.parts();
        self.credentials.roster.replace(node.roster().clone());
        self.credentials.needed.replace(node.needed());
        io.has_new_roster = false;
        io.links.add(node.roster().nodes());
        io.links.keep(node.roster().nodes(), &self.credentials.needed.borrow());
        for (peer, number) in io.links.take_undialled(if node.is_gone() { NodeId(0) } else { node.id() }) {
            self.spawn("dialler", self.clone().keep_dialling(peer, number));
        }
    }

    async fn probe_peers(self: Rc<Self>) {
        let limit_ms = self.core.borrow().setup.options.peer_silence_ms;
        loop {
            sleep(Duration::from_millis(PROBE_INTERVAL_MS)).await;
            let core = &mut *self.core.borrow_mut();
            let Parts { node, io, inbox, setup, .. } = core.parts();
            io.links.compress_between_regions(node, &setup.options);
            for id in io.links.tick(PROBE_INTERVAL_MS, limit_ms) {
                io.links.fail(id, &format_args!("silent for {limit_ms} ms"), inbox);
            }
            for (peer, silence_ms) in io.links.bulk_silences() {
                node.set_bulk_silence(peer, silence_ms);
            }
            self.touch();
        }
    }

    async fn keep_dialling(self: Rc<Self>, peer: NodeId, number: u64) {
        let (mut resolver, mut attempt) = (Resolver::new(), 0u32);
        while let Some(address) = self.address(peer, number) {
            if peer < self.credentials.node && self.core.borrow().io().links.has(peer, Traffic::Control) {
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
                Err(Failed::Cut(cut)) => self.core.borrow_mut().io_mut().links.cut(&address, cut, None),
                Err(Failed::Tls(error)) => {
                    self.core.borrow_mut().io_mut().links.cut(&address, Cut::Tls, Some(&error))
                }
                Err(Failed::Io(error)) if attempt >= LOGGED_ATTEMPTS && self.may_be_absent(peer) => {
                    if attempt == LOGGED_ATTEMPTS {
                        tracing::info!(%peer, address, %error, "an edge or gateway link is down; still trying");
                    }
                    sleep(ABSENCE_PAUSE).await;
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

    fn may_be_absent(&self, peer: NodeId) -> bool {
        let node = &self.core.borrow().front.host.node;
        node.members().may_be_absent(peer) || node.members().is_edge(node.id())
    }

    /// Where to dial a peer; `None` once it is removed and not needed.
    fn address(&self, peer: NodeId, number: u64) -> Option<String> {
        let core = &mut *self.core.borrow_mut();
        let Parts { node, io, .. } = core.parts();
        if node.roster().node(peer).is_none() {
            self.credentials.needed.replace(node.needed());
            io.links.keep(node.roster().nodes(), &self.credentials.needed.borrow());
        }
        io.links.address(peer, number)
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
        let limit = self.connect_limit();
        let stream = timeout(limit, TcpStream::connect(address)).await.map_err(io::Error::from)??;
        platform::prepare_peer(&stream, self.core.borrow().setup.options.peer_silence_ms)?;
        let tls = self.core.borrow().setup.tls.clone();
        let exchange = async {
            let mut transport = Transport::dial(stream, tls.as_deref(), name).await.map_err(Failed::Tls)?;
            let (binding, mut stream) = (transport.binding()?, transport.stream());
            self.credentials.cluster_version.set(self.core.borrow().front.host.node.cluster_version());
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
        timeout(self.handshake_limit(), exchange).await.map_err(|_| Failed::Cut(Cut::Silent))?
    }

    fn handshake_limit(&self) -> Duration {
        let has_region = !self.core.borrow().setup.options.location.region().is_empty();
        self.connect_limit().saturating_mul(if has_region { REGION_HANDSHAKE_FACTOR } else { 1 })
    }

    fn connect_limit(&self) -> Duration {
        Duration::from_millis(self.core.borrow().setup.limits.handshake_ms)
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
            if handshakes.get() >= self.core.borrow().setup.limits.handshakes {
                self.core.borrow_mut().io_mut().links.cut(&address.to_string(), Cut::Busy, None);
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
                engine.core.borrow_mut().io_mut().links.cut(&address.to_string(), cut, error.as_ref());
            });
        }
    }

    async fn accept(&self, stream: TcpStream) -> Result<Established, Failed> {
        platform::prepare_peer(&stream, self.core.borrow().setup.options.peer_silence_ms)?;
        let tls = self.core.borrow().setup.tls.clone();
        let mut transport = Transport::accept(stream, tls.as_deref()).await?;
        let (binding, mut stream) = (transport.binding()?, transport.stream());
        let needed = self.core.borrow().front.host.node.needed();
        self.core.borrow_mut().io_mut().links.expect(&needed);
        self.credentials.needed.replace(needed);
        self.credentials.cluster_version.set(self.core.borrow().front.host.node.cluster_version());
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

    /// Takes a connection to a node of the same process, without a handshake. This node then dials no peer.
    pub(crate) fn add_local_link(self: &Rc<Self>, peer: &Engine, traffic: Traffic, socket: TcpStream) {
        self.core.borrow_mut().io_mut().links.take_undialled(NodeId(0));
        let greeting = peer.core.borrow().witness.greeting(self.credentials.node);
        let position = self.admit(peer.credentials.node, &greeting).ok();
        assert!(position.is_some(), "new nodes accept each other's log positions");
        let hello = peer.credentials.hello(traffic, [0; 32]);
        drop(self.install(Established { hello, transport: Transport::Plain(socket), position }));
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
        let Parts { node, io, inbox, setup, .. } = core.parts();
        if io.links.has(peer, traffic) {
            io.links.disconnect(peer, &"it has connected again", inbox);
        }
        // Only the main thread knows the peer's region, on which a simulated delay depends.
        let (socket, read) = if io.io_threads.count() == 0 || setup.options.simulated_rtt_ms > 0 {
            let (read, write) = stream.into_split();
            (Socket::Main(Rc::new(write)), Some(read))
        } else {
            let Ok(stream) = stream.into_std() else { return closed };
            (Socket::Threaded(io.io_threads.channel(stream)), None)
        };
        let links = &mut io.links;
        let Some(id) = links.connect(peer, traffic, socket, position.is_some()) else { return closed };
        let (engine, link) = (self.clone(), links.link(id).expect("it was just connected"));
        (link.position, link.on_close) = (position, Some(open));
        link.told_refusal = hello.has_disk_state().then_some(Refusal::Nothing);
        match link.socket.channel() {
            Some(channel) => {
                channel.start(Decoder::Peer(id, FrameReader::new(setup.limits.frame_bytes)), tls)
            }
            None => link.tls = tls,
        }
        link.reader = read.map(|read| {
            self.spawn("link", async move {
                let reason = engine.read_link(id, read, is_encrypted).await;
                let core = &mut *engine.core.borrow_mut();
                let Parts { io, inbox, .. } = core.parts();
                io.links.fail(id, &reason, inbox);
                engine.touch();
            })
        });
        if CLASSES.into_iter().all(|traffic| links.has(peer, traffic)) {
            tracing::info!(%peer, "connected");
            inbox.push(Event::Reachable(peer));
            io.links.compress_between_regions(node, &setup.options);
        }
        self.touch();
        closed
    }

    /// Starts the tasks that the last batch asked for.
    pub(crate) fn spawn_link_tasks(self: &Rc<Self>) {
        let core = &mut *self.core.borrow_mut();
        let links = &mut core.io_mut().links;
        while let Some(id) = links.newly_full.pop() {
            let Some(link) = links.link(id) else { continue };
            let (engine, Some(socket)) = (self.clone(), link.socket.on_main().cloned()) else { continue };
            link.waiter = Some(self.spawn("link", async move {
                // The next write reports any error.
                let _ = socket.writable().await;
                engine.core.borrow_mut().io_mut().links.mark_writable(id);
                engine.touch();
            }));
        }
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
