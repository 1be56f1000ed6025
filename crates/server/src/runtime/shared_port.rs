//! The client port that the cores of a service share. The system spreads new connections over those that listen on it.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use keypact_front::dispatch::Port;
use keypact_node::CATALOG;
use tokio::net::TcpListener;

use super::engine::Engine;
use super::listeners::listen_on_shared_port;
use crate::platform::clock;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Engine {
    /// Accepts clients from when this core can serve them until it is removed from the cluster. The first core listens at once, so
    /// that a service without a quorum still answers, and can be joined.
    pub(super) async fn accept_on_shared_port(self: Rc<Self>, address: SocketAddr) {
        while !self.takes_shared_clients() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let watch =
            |listener| TcpListener::from_std(listener).map_err(super::system("watch the client socket"));
        let listener = match listen_on_shared_port(address).and_then(watch) {
            Ok(listener) => listener,
            Err(error) => return self.fail(error),
        };
        tracing::info!(%address, "listening on the shared client port");
        tokio::select! {
            () = self.clone().accept_clients(listener, Port::Client) => {}
            () = self.removal() => {}
        }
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
