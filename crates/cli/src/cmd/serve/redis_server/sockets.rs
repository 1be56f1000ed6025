//! The listening sockets for `bind`, `port` and `tls-port`.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use keypact_server::internal::{ClientListener, listen_in_one_family};
use rustix::io::Errno;

use crate::failure::Failure;
use crate::redis_config::Startup;

/// `has_certificate` tells whether the node has one. Without a `tls-port`, it can only be meant for `port`.
pub(super) fn listen(startup: &Startup, has_certificate: bool) -> Result<Vec<ClientListener>, Failure> {
    let ports = [(startup.port, has_certificate && startup.tls_port == 0), (startup.tls_port, true)];
    let mut listeners = Vec::new();
    for (port, uses_tls) in ports.into_iter().filter(|(port, _)| *port != 0) {
        for written in &startup.hosts {
            let optional_host = written.strip_prefix('-');
            let host = optional_host.unwrap_or(written);
            match bind(host, port) {
                Ok(socket) => listeners.push(ClientListener { socket, uses_tls }),
                Err(error) if is_absent(&error, optional_host.is_some()) => {}
                // Fixtures look for these words.
                Err(error) => {
                    return Err(Failure::wrong(format!(
                        "Warning: Could not create server TCP listening socket {host}:{port}: bind: {error}\n\
                         Failed listening on port {port} ({}), aborting.",
                        if uses_tls { "tls" } else { "tcp" }
                    )));
                }
            }
        }
    }
    Ok(listeners)
}

fn bind(host: &str, port: u16) -> io::Result<TcpListener> {
    let address = match host {
        "*" => (Ipv4Addr::UNSPECIFIED, port).into(),
        "::*" => (Ipv6Addr::UNSPECIFIED, port).into(),
        _ => {
            let address = (host, port).to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
            address.ok_or(Errno::ADDRNOTAVAIL)?
        }
    };
    listen_in_one_family(address)
}

/// Whether the system lacks the address's family, or lacks an address that is optional.
fn is_absent(error: &io::Error, is_optional: bool) -> bool {
    match Errno::from_io_error(error) {
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT) => true,
        Some(Errno::ADDRNOTAVAIL) => is_optional,
        _ => false,
    }
}
