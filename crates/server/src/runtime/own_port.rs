//! The second client port of a node with one core, at which cluster clients list its share of the keys.
//!
//! It is opened only once the cluster needs it. The node serves without it if that fails, and `CLUSTER` then names its client address.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use keypact_front::dispatch::Port;
use keypact_node::Node;
use keypact_node::internal::{CORE_PORT_STRIDE, OwnPort, core_address};
use tokio::net::TcpListener;

use super::engine::Engine;
use crate::platform;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Where the own port would be, for a node that listens for clients at `clients`.
fn address_for(node: &Node, clients: SocketAddr) -> Result<SocketAddr, String> {
    let options = node.options();
    let member = options.config.members.iter().find(|member| member.node_id() == node.id());
    let member = node.roster().node(node.id()).or(member).ok_or("the node is no member")?;
    let port =
        clients.port().checked_add(CORE_PORT_STRIDE).filter(|_| core_address(&member.resp, 1).is_some());
    let port = port.ok_or_else(|| format!("there is no port {CORE_PORT_STRIDE} above the client port"))?;
    let is_mapped = !member.resp.ends_with(&format!(":{}", clients.port()));
    if is_mapped && !options.location.own_port().is_wanted() {
        return Err("the client port is mapped to another; map this one too, and set own_ports".to_owned());
    }
    Ok(SocketAddr::new(clients.ip(), port))
}

/// The client port has the same host, so it has been checked for a password.
fn listen(address: SocketAddr) -> Result<TcpListener, String> {
    let listener = platform::listen::listen(address).and_then(|listener| {
        platform::prepare_listener(&listener)?;
        TcpListener::from_std(listener)
    });
    listener.map_err(|error| format!("cannot listen on {address}: {error}"))
}

impl Engine {
    /// Whether this node has one core, and its settings allow a second client port.
    pub(super) fn may_open_own_port(&self) -> bool {
        let options = &self.core.borrow().setup.options;
        let is_excluded =
            options.gateway || options.standalone || options.local_scans || options.stand_in.is_some();
        !is_excluded && options.location.core().is_none() && options.location.own_port() != OwnPort::Refused
    }

    pub(super) async fn accept_on_own_port(self: Rc<Self>, clients: SocketAddr) {
        while !self.core.borrow().front.host.node.needs_own_port() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let address = address_for(&self.core.borrow().front.host.node, clients);
        match address.and_then(|address| Ok((address, listen(address)?))) {
            Ok((address, listener)) => {
                tracing::info!(%address, "listening for cluster clients");
                self.core.borrow_mut().front.host.node.announce_own_port();
                self.accept_clients(listener, Port::Own).await;
            }
            Err(reason) => tracing::warn!(reason, "no own port, so cluster clients may list keys twice"),
        }
    }
}
