//! A core's part in its service: when it takes clients of the shared port, its heartbeats, and its retirement.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use keypact_front::dispatch::Port;
use keypact_node::CATALOG;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UnixDatagram};

use super::ACCEPT_PAUSE;
use super::engine::Engine;
use super::listeners::listen_on_shared_port;
use crate::ServeError;
use crate::platform::clock;
use crate::service::{Accepted, HEARTBEAT_INTERVAL, SupervisorLink};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Engine {
    /// Accepts clients from when this core can serve them until it is removed from the cluster. The first core does at once, so
    /// that a service without a quorum still answers, and can be joined. Until a core has met its siblings, the supervisor prefers them.
    pub(super) async fn accept_on_shared_port(self: Rc<Self>, address: SocketAddr) {
        while !self.takes_shared_clients() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let supervisor = self.core.borrow().setup.options.supervisor.clone();
        let accept = async {
            match &supervisor {
                Some(link) => {
                    self.receive_clients(link, address).await.map_err(super::system("receive clients"))
                }
                None => self.listen_with_siblings(address).await,
            }
        };
        tokio::select! {
            Err(error) = accept => self.fail(error),
            () = self.announce_siblings_met(supervisor.as_ref()) => {}
            () = self.removal() => {}
        }
    }

    /// Tells the supervisor once this core has met its siblings. Before that, its `INFO` would lack the host's counters and `run_id`.
    /// It never returns, because that would withdraw the announcement.
    async fn announce_siblings_met(&self, supervisor: Option<&SupervisorLink>) {
        while !self.has_met_siblings() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let _announcement = supervisor.map(SupervisorLink::announce_siblings_met);
        std::future::pending::<()>().await;
    }

    fn has_met_siblings(&self) -> bool {
        let front = &self.core.borrow().front;
        front.cores.has_met_siblings(&front.host)
    }

    /// Takes the sockets that the supervisor has accepted.
    async fn receive_clients(self: &Rc<Self>, link: &SupervisorLink, address: SocketAddr) -> io::Result<()> {
        let queue = UnixDatagram::from_std(link.queue()?.into())?;
        let _announcement = link.ask_for_clients();
        tracing::info!(%address, "taking clients of the shared port");
        loop {
            match queue.async_io(Interest::READABLE, || Accepted::dequeue(&queue)).await {
                Ok(client) => {
                    if let Err(error) = self.adopt_client(client, address) {
                        tracing::debug!(%error, "cannot set up a client connection");
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a client");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
            // A flood of connections must not keep the other tasks from running.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn adopt_client(self: &Rc<Self>, client: Accepted, shared_address: SocketAddr) -> io::Result<()> {
        let (Accepted::Tcp(socket) | Accepted::Unix(socket)) = &client;
        rustix::io::ioctl_fionbio(socket, true)?;
        match client {
            Accepted::Unix(socket) => self.admit_unix_client(socket, shared_address),
            Accepted::Tcp(socket) => {
                let socket = TcpStream::from_std(socket.into())?;
                let address = socket.peer_addr()?;
                self.take_client(socket, address, Port::Client);
                Ok(())
            }
        }
    }

    /// Without a supervisor that passes clients on, the system spreads them over the cores that listen.
    async fn listen_with_siblings(self: &Rc<Self>, address: SocketAddr) -> Result<(), ServeError> {
        let listener = listen_on_shared_port(address)?;
        let listener = TcpListener::from_std(listener).map_err(super::system("watch the client socket"))?;
        tracing::info!(%address, "listening on the shared client port");
        self.clone().accept_clients(listener, Port::Client).await;
        Ok(())
    }

    /// The heartbeats come from a task of the event loop, so they end if that hangs.
    pub(super) fn start_heartbeats(self: &Rc<Self>) {
        let Some(link) = self.core.borrow().setup.options.supervisor.clone() else { return };
        self.spawn("heartbeats", async move {
            let _announcement = link.enter_event_loop();
            loop {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                link.beat();
            }
        });
    }

    fn takes_shared_clients(&self) -> bool {
        let front = &self.core.borrow().front;
        let node = &front.host.node;
        node.members().core_of(node.id()).is_some_and(|core| core.is_first())
            || (node.readiness(clock::context()).is_ok() && front.cores.knows_siblings(&front.host))
    }

    async fn removal(&self) {
        while !self.core.borrow().front.host.node.is_gone() {
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
    }

    /// Waits until the cluster has removed this surplus core, and it has dropped all its data. One that an operator has removed
    /// before that may still be needed.
    pub(super) async fn retirement(&self) {
        loop {
            self.removal().await;
            let replicas = self.core.borrow().front.host.node.replica_reports(clock::context());
            if replicas.iter().all(|replica| replica.group == CATALOG.0) {
                return;
            }
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
    }
}
