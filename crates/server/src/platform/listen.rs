//! Listening sockets.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::sockopt::{set_ipv6_v6only, set_socket_reuseaddr};
use rustix::net::{AddressFamily, SocketType};

/// As [`TcpListener::bind`], but `[::]` means all interfaces of both families whatever the system's default, and all IPv4
/// interfaces on a system without IPv6.
///
/// # Errors
/// The system's.
pub fn listen(address: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let addresses: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    match addresses[..] {
        [all] if all.ip() == Ipv6Addr::UNSPECIFIED => match dual_stack(all) {
            Err(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ADDRNOTAVAIL) => {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, all.port()))
            }
            result => Ok(result?),
        },
        _ => TcpListener::bind(&addresses[..]),
    }
}

fn dual_stack(address: SocketAddr) -> rustix::io::Result<TcpListener> {
    let socket = rustix::net::socket(AddressFamily::INET6, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    set_socket_reuseaddr(&socket, true)?;
    set_ipv6_v6only(&socket, false)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, super::LISTEN_BACKLOG)?;
    Ok(socket.into())
}

/// A dual-stack socket reports an IPv4 address as `::ffff:a.b.c.d`; this gives `a.b.c.d`.
pub(crate) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}
