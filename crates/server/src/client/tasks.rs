//! Tasks that wait for client sockets. The batch does the reading and writing.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::Duration;

use keypact_node::SessionId;
use rustix::io::Errno;
use rustix::net::{RecvFlags, Shutdown};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::connection::Connection;
use super::input::Input;
use crate::platform::sockets::Call;
use crate::platform::{self, clock};
use crate::runtime::{ACCEPT_PAUSE, Engine};

/// A half-closed connection is closed after this long without input,
const LINGER_QUIET: Duration = Duration::from_millis(500);
/// and after this long in any case.
const LINGER_MAX: Duration = Duration::from_secs(5);
/// Half-closed connections beyond this number count towards the limit on clients.
const LINGERING_FREE: usize = 32;

/// Makes the runtime wait for new input. Read afterwards, or input that is already there goes unnoticed.
fn clear_readiness(socket: &TcpStream) {
    let _ = socket.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
}

/// Half-closes a socket and discards its input. Closing it with unread input would reset it and destroy replies on their way.
async fn linger(socket: &TcpStream) -> io::Result<()> {
    rustix::net::shutdown(socket, Shutdown::Write)?;
    loop {
        clear_readiness(socket);
        let received = rustix::net::recv(socket, &mut [0; 64 << 10], RecvFlags::DONTWAIT);
        match received {
            Ok((0, _)) => return Ok(()),
            Ok(_) | Err(Errno::INTR) => tokio::task::yield_now().await,
            Err(Errno::WOULDBLOCK) => timeout(LINGER_QUIET, socket.readable()).await??,
            Err(error) => return Err(error.into()),
        }
    }
}

impl Engine {
    pub(crate) async fn accept_clients(self: Rc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((socket, address)) => {
                    if let Err(error) = self.admit_client(socket, address) {
                        tracing::debug!(client = %address, %error, "cannot set up a client connection");
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a client");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn admit_client(self: &Rc<Self>, socket: TcpStream, address: SocketAddr) -> io::Result<()> {
        let core = &mut *self.core.borrow_mut();
        let clients = &core.world.clients;
        if clients.len() + clients.lingering.saturating_sub(LINGERING_FREE) >= core.max_clients() {
            let refusal = Call::Send(socket.as_fd(), b"-ERR max number of clients reached\r\n");
            core.world.clients.statistics.counters.rejected_connections += 1;
            return core.world.sockets.make(&mut [refusal]).try_for_each(|result| result.map(drop));
        }
        socket.set_nodelay(true)?;
        if core.tunables.keepalive_seconds > 0 {
            platform::set_keepalive(&socket, Duration::from_secs(core.tunables.keepalive_seconds))?;
        }
        let is_authenticated = core.password.is_none();
        let input = Input::new(core.resp_limits(is_authenticated));
        let mut connection = Connection::new(socket, address, input, clock::now_ns())?;
        connection.profile.is_authenticated = is_authenticated;
        let socket = connection.socket.clone();
        let id = core.world.clients.insert(connection);
        core.world.clients.statistics.counters.connections += 1;
        core.world.clients.current(id).watcher =
            Some(self.spawn("client", self.clone().watch_client(id, socket)));
        Ok(())
    }

    /// Schedules a connection whenever its socket has input.
    async fn watch_client(self: Rc<Self>, id: SessionId, socket: Rc<TcpStream>) {
        let mut has_hung_up = false;
        while !has_hung_up {
            has_hung_up = socket.ready(Interest::READABLE).await.map_or(true, |ready| ready.is_read_closed());
            clear_readiness(&socket);
            let clients = &mut self.core.borrow_mut().world.clients;
            let Some(connection) = clients.get_mut(id) else { return };
            (connection.is_readable, connection.has_hung_up) = (true, has_hung_up);
            clients.schedule(id);
            self.touch();
        }
    }

    /// Starts the tasks that the last batch asked for.
    pub(crate) fn spawn_client_tasks(self: &Rc<Self>) {
        let clients = &mut self.core.borrow_mut().world.clients;
        while let Some(id) = clients.newly_full.pop() {
            let Some(connection) = clients.get_mut(id) else { continue };
            let task = self.clone().wait_until_writable(id, connection.socket.clone());
            connection.waiter = Some(self.spawn("client", task));
        }
        while let Some(socket) = clients.to_linger.pop() {
            clients.lingering += 1;
            let engine = self.clone();
            self.spawn("linger", async move {
                // The socket is closed whatever the result.
                let _ = timeout(LINGER_MAX, linger(&socket)).await;
                engine.core.borrow_mut().world.clients.lingering -= 1;
            });
        }
    }

    async fn wait_until_writable(self: Rc<Self>, id: SessionId, socket: Rc<TcpStream>) {
        // The next write reports any error.
        let _ = socket.writable().await;
        let clients = &mut self.core.borrow_mut().world.clients;
        let Some(connection) = clients.get_mut(id) else { return };
        connection.is_full = false;
        clients.touch(id);
        self.touch();
    }
}
