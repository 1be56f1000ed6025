//! Tasks that wait for client sockets. The batch does the reading and writing.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use keypact_front::address::Address;
use keypact_front::dispatch::Port;
use keypact_front::setup::stand_in::PROTECTED_MODE_REFUSAL;
use keypact_node::SessionId;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::linger::linger;
use super::listeners::OptionalPorts;
use crate::client::socket::ClientSocket;
use crate::io_threads::{Decoder, Socket};
use crate::platform;
use crate::platform::listen::canonical;
use crate::platform::sockets::Call;
use crate::runtime::{ACCEPT_PAUSE, Core, Engine, Parts};
use crate::tls::{Session, Tls};

/// A half-closed connection is closed after this long in any case.
const LINGER_MAX: Duration = Duration::from_secs(5);
/// Half-closed connections beyond this number count towards the limit on clients.
const LINGERING_FREE: usize = 32;
/// TLS handshakes beyond the limit on clients, whose clients are then told of that limit.
const EXTRA_HANDSHAKES: usize = 8;
/// How long an evicted subscriber has to read the reason.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(60);
const TOO_MANY_CLIENTS: &[u8] = b"-ERR max number of clients reached\r\n";

async fn write_all(socket: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        socket.writable().await?;
        match socket.try_write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Makes the runtime wait for new input. Read afterwards, or input that is already there goes unnoticed.
pub(super) fn clear_readiness(socket: &TcpStream) {
    let _ = socket.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
}

fn is_full(core: &Core) -> bool {
    let lingering = core.io().clients.lingering.saturating_sub(LINGERING_FREE);
    core.front.host.world.clients.len() + lingering >= core.front.setup.max_clients(&core.front.host)
}

/// Redis's protected mode: while the default user needs no password, only clients of this host are served.
fn is_protected_from(core: &Core, client: SocketAddr) -> bool {
    core.front.setup.options.shown.stand_in.as_ref().is_some_and(|parameters| parameters.is_protected())
        && !canonical(client).ip().is_loopback()
        && core.front.access.users.anonymous().is_some()
}

/// Tells a client that the node has too many.
fn refuse(core: &mut Core, socket: &TcpStream, tls: Option<Session>) -> io::Result<()> {
    let text = tls.map_or_else(|| TOO_MANY_CLIENTS.to_vec(), |tls| tls.finish(TOO_MANY_CLIENTS));
    let refusal = Call::Send(socket.as_fd(), &text);
    core.front.host.world.clients.statistics.counters.rejected_connections += 1;
    core.io_mut().sockets.make(&mut [refusal]).try_for_each(|result| result.map(drop))
}

impl Engine {
    /// Starts the tasks that accept connections on the client port, and on each of the optional ones.
    pub(super) fn start_accepting(
        self: &Rc<Self>,
        clients: TcpListener,
        OptionalPorts { sentinel, shared, unix }: OptionalPorts,
    ) -> io::Result<Vec<AbortHandle>> {
        let stand_in = self.core.borrow().setup.options.stand_in.clone();
        let stand_in_address = stand_in.as_ref().and_then(|it| it.addresses.first().copied());
        let tcp_address = shared.or(stand_in_address).unwrap_or(clients.local_addr()?);
        let is_core = self.core.borrow().setup.options.location.core().is_some();
        let port = if is_core { Port::Own } else { Port::Client };
        let address = clients.local_addr()?;
        let mut tasks = match &stand_in {
            Some(stand_in) => self.start_standing_in(stand_in, clients)?,
            None => vec![self.spawn("clients", self.clone().accept_clients(clients, port))],
        };
        if self.may_open_own_port() {
            tasks.push(self.spawn("clients", self.clone().accept_on_own_port(address)));
        }
        tasks
            .extend(shared.map(|address| self.spawn("clients", self.clone().accept_on_shared_port(address))));
        if let Some(listener) = unix {
            let task = self.clone().accept_unix_clients(UnixListener::from_std(listener)?, tcp_address);
            tasks.push(self.spawn("clients", task));
        }
        if let Some(listener) = sentinel {
            let (core, address) = (&mut *self.core.borrow_mut(), listener.local_addr()?);
            let configured = core.setup.options.sentinel.address.as_deref().unwrap_or_default();
            core.front.sentinel.set_address(configured, address);
            tracing::info!(%address, "listening for Sentinel clients");
            let task = self.clone().accept_clients(TcpListener::from_std(listener)?, Port::Sentinel);
            tasks.push(self.spawn("clients", task));
        }
        Ok(tasks)
    }

    pub(super) async fn accept_clients(self: Rc<Self>, listener: TcpListener, port: Port) {
        let tls = self.core.borrow().setup.tls.clone();
        self.accept_with(listener, port, tls).await;
    }

    pub(super) async fn accept_with(
        self: Rc<Self>,
        listener: TcpListener,
        port: Port,
        tls: Option<Arc<Tls>>,
    ) {
        loop {
            match listener.accept().await {
                Ok((socket, address)) => self.take_client_with(socket, address, port, tls.clone()),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a client");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    pub(super) fn take_client(self: &Rc<Self>, socket: TcpStream, address: SocketAddr, port: Port) {
        let tls = self.core.borrow().setup.tls.clone();
        self.take_client_with(socket, address, port, tls);
    }

    fn take_client_with(
        self: &Rc<Self>,
        socket: TcpStream,
        address: SocketAddr,
        port: Port,
        tls: Option<Arc<Tls>>,
    ) {
        if let Some(tls) = tls {
            self.start_handshake(tls, socket, address, port);
        } else if let Err(error) = self.admit_client(socket, address, port, None) {
            tracing::debug!(client = %address, %error, "cannot set up a client connection");
        }
    }

    async fn accept_unix_clients(self: Rc<Self>, listener: UnixListener, tcp_address: SocketAddr) {
        self.opening().await;
        loop {
            match listener.accept().await.and_then(|(socket, _)| socket.into_std()) {
                Ok(socket) => {
                    if let Err(error) = self.admit_unix_client(socket.into(), tcp_address) {
                        tracing::debug!(%error, "cannot set up a connection to the Unix socket");
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a client");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// `tcp_address` is where the same server takes other clients.
    pub(super) fn admit_unix_client(
        self: &Rc<Self>,
        socket: OwnedFd,
        tcp_address: SocketAddr,
    ) -> io::Result<()> {
        // From here on, only calls that every stream socket supports are made, so one type serves both kinds.
        let socket = TcpStream::from_std(socket.into())?;
        let core = &mut *self.core.borrow_mut();
        if is_full(core) {
            return refuse(core, &socket, None);
        }
        let address = Address::Unix(core.front.setup.options.shown.unix_socket.as_str().into());
        self.add_client(core, socket, (address, tcp_address), Port::Client, None)
    }

    fn start_handshake(self: &Rc<Self>, tls: Arc<Tls>, socket: TcpStream, address: SocketAddr, port: Port) {
        let core = &mut *self.core.borrow_mut();
        let limit = core.front.setup.max_clients(&core.front.host) + EXTRA_HANDSHAKES;
        let Parts { clients, io, .. } = core.parts();
        if clients.len() + io.clients.handshakes + io.clients.lingering.saturating_sub(LINGERING_FREE)
            >= limit
        {
            clients.statistics.counters.rejected_connections += 1;
            return;
        }
        io.clients.handshakes += 1;
        let engine = self.clone();
        self.spawn("handshake", async move {
            let accepted = tls.accept_client(socket).await;
            let admitted = accepted
                .and_then(|(socket, session)| engine.admit_client(socket, address, port, Some(session)));
            let core = &mut *engine.core.borrow_mut();
            let Parts { clients, io, .. } = core.parts();
            io.clients.handshakes -= 1;
            if let Err(error) = admitted {
                let count = &mut clients.statistics.counters.failed_handshakes;
                *count += 1;
                if *count <= 10 || count.is_power_of_two() {
                    tracing::warn!(client = %address, %error, count, "TLS handshake failed");
                }
            }
        });
    }

    fn admit_client(
        self: &Rc<Self>,
        socket: TcpStream,
        address: SocketAddr,
        port: Port,
        tls: Option<Session>,
    ) -> io::Result<()> {
        let core = &mut *self.core.borrow_mut();
        if is_full(core) {
            return refuse(core, &socket, tls);
        }
        if is_protected_from(core, address) {
            let text = format!("-{PROTECTED_MODE_REFUSAL}\r\n").into_bytes();
            let refusal = tls.map_or_else(|| text.clone(), |tls| tls.finish(&text));
            core.front.host.world.clients.statistics.counters.rejected_connections += 1;
            core.io_mut().clients.to_linger.push((Rc::new(socket), refusal));
            self.touch();
            return Ok(());
        }
        socket.set_nodelay(true)?;
        if core.front.setup.tunables.keepalive_seconds > 0 {
            platform::set_keepalive(
                &socket,
                Duration::from_secs(core.front.setup.tunables.keepalive_seconds),
            )?;
        }
        let addresses = (canonical(address).into(), canonical(socket.local_addr()?));
        self.add_client(core, socket, addresses, port, tls)
    }

    /// Serves a client of the same process, whose socket has no address.
    pub(crate) fn add_local_client(self: &Rc<Self>, socket: TcpStream) -> io::Result<()> {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        self.add_client(&mut self.core.borrow_mut(), socket, (address.into(), address), Port::Client, None)
    }

    fn add_client(
        self: &Rc<Self>,
        core: &mut Core,
        socket: TcpStream,
        addresses: (Address, SocketAddr),
        port: Port,
        tls: Option<Session>,
    ) -> io::Result<()> {
        let socket = match core.io().io_threads.count() {
            0 => Socket::Main(Rc::new(socket)),
            _ => Socket::Threaded(core.io_mut().io_threads.channel(socket.into_std()?)),
        };
        let id = core.front.connect(Box::new(ClientSocket::new(socket)), addresses, port);
        let Parts { clients, io, .. } = core.parts();
        let client = ClientSocket::of_mut(&mut *clients.current(id).transport);
        match &client.socket {
            Socket::Threaded(channel) => {
                channel.start(Decoder::Client(id, BytesMut::new()), tls);
                io.io_threads.flush();
            }
            Socket::Main(socket) => {
                client.watcher = Some(self.spawn("client", self.clone().watch_client(id, socket.clone())));
                // The first commands may have arrived with the end of the handshake.
                if tls.is_some() {
                    client.tls = tls;
                    clients.on_readable(id, false);
                    self.touch();
                }
            }
        }
        Ok(())
    }

    /// Schedules a connection whenever its socket has input.
    async fn watch_client(self: Rc<Self>, id: SessionId, socket: Rc<TcpStream>) {
        let mut has_hung_up = false;
        while !has_hung_up {
            has_hung_up = socket.ready(Interest::READABLE).await.map_or(true, |ready| ready.is_read_closed());
            clear_readiness(&socket);
            self.core.borrow_mut().front.host.world.clients.on_readable(id, has_hung_up);
            self.touch();
        }
    }

    /// Starts the tasks that the last batch asked for.
    pub(crate) fn spawn_client_tasks(self: &Rc<Self>) {
        let core = &mut *self.core.borrow_mut();
        let Parts { clients, io, .. } = core.parts();
        while let Some(id) = io.clients.newly_full.pop() {
            let Some(connection) = clients.get_mut(id) else { continue };
            let client = ClientSocket::of_mut(&mut *connection.transport);
            let Some(socket) = client.socket.on_main() else { continue };
            let task = self.clone().wait_until_writable(id, socket.clone());
            client.waiter = Some(self.spawn("client", task));
        }
        while let Some((socket, last_output)) = io.clients.to_linger.pop() {
            io.clients.lingering += 1;
            let engine = self.clone();
            self.spawn("linger", async move {
                // The socket is closed whatever the result.
                let _ = timeout(LAST_OUTPUT_TIMEOUT, write_all(&socket, &last_output)).await;
                let is_stopping = engine.core.borrow().front.stopping.has_begun;
                let _ = timeout(LINGER_MAX, linger(&socket, is_stopping)).await;
                engine.core.borrow_mut().io_mut().clients.lingering -= 1;
            });
        }
    }

    async fn wait_until_writable(self: Rc<Self>, id: SessionId, socket: Rc<TcpStream>) {
        // The next write reports any error.
        let _ = socket.writable().await;
        self.core.borrow_mut().front.host.world.clients.on_writable(id, false);
        self.touch();
    }
}
