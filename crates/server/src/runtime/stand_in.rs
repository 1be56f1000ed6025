//! The tasks of a node that stands in for `redis-server`.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;

use keypact_front::dispatch::Port;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use super::{ACCEPT_PAUSE, Engine};
use crate::stand_in::{ClientListener, StandIn};
use crate::{ServeError, platform};

/// The operator's `AUTH` is shorter.
const LOGIN_BYTES_MAX: usize = 256;
const HAS_PEERS: &str =
    "this data directory belongs to a cluster of several nodes; run it with `keypact serve`";

impl Engine {
    /// Starts to accept the program's connections at `own`, and those of the clients once the program has opened their ports.
    pub(super) fn start_standing_in(
        self: &Rc<Self>,
        stand_in: &Arc<StandIn>,
        own: TcpListener,
    ) -> io::Result<Vec<AbortHandle>> {
        if self.core.borrow().front.host.node.roster().nodes().len() > 1 {
            self.fail(ServeError::System {
                operation: "stand in for Redis",
                source: io::Error::other(HAS_PEERS),
            });
        }
        self.spawn("dumps", self.clone().connect_dumps(stand_in.clone()));
        let mut tasks = vec![self.spawn("clients", self.clone().accept_program(own))];
        for ClientListener { socket, uses_tls } in stand_in.take_listeners() {
            platform::prepare_listener(&socket)?;
            let listener = TcpListener::from_std(socket)?;
            let tls = self.core.borrow().setup.tls.clone().filter(|_| uses_tls);
            let engine = self.clone();
            tasks.push(self.spawn("clients", async move {
                engine.opening().await;
                engine.accept_with(listener, Port::Client, tls).await;
            }));
        }
        Ok(tasks)
    }

    /// Waits until clients may connect. For any other node that is at once.
    pub(super) async fn opening(&self) {
        let stand_in = self.core.borrow().setup.options.stand_in.clone();
        if let Some(stand_in) = stand_in {
            stand_in.opening.asked().await;
        }
    }

    async fn accept_program(self: Rc<Self>, listener: TcpListener) {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.opening() => return,
            };
            let Ok((socket, _)) = accepted else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let engine = self.clone();
            self.spawn("client", async move {
                // The program reports a connection that has failed.
                tokio::select! {
                    _ = engine.admit_program(socket) => {}
                    () = engine.opening() => {}
                }
            });
        }
    }

    /// Any local user can reach the port, and the configured users do not exist yet. So a connection must begin with the
    /// operator's password.
    async fn admit_program(self: &Rc<Self>, socket: TcpStream) -> io::Result<()> {
        let mut start = [0; LOGIN_BYTES_MAX];
        let length = socket.peek(&mut start).await?;
        let password = self.core.borrow().setup.identity.operator_password();
        if password.is_some_and(|password| String::from_utf8_lossy(&start[..length]).contains(&password)) {
            socket.set_nodelay(true)?;
            self.add_local_client(socket)?;
        }
        Ok(())
    }

    async fn connect_dumps(self: Rc<Self>, stand_in: Arc<StandIn>) {
        loop {
            stand_in.dump_wanted.notified().await;
            stand_in.start_dump(self.connect_locally());
        }
    }

    fn connect_locally(self: &Rc<Self>) -> io::Result<UnixStream> {
        let (for_program, for_node) = UnixStream::pair()?;
        for_node.set_nonblocking(true)?;
        self.add_local_client(TcpStream::from_std(OwnedFd::from(for_node).into())?)?;
        Ok(for_program)
    }
}
