//! Listening sockets.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::os::fd::OwnedFd;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::sockopt::{set_ipv6_v6only, set_socket_reuseaddr, set_socket_reuseport};
use rustix::net::{AddressFamily, SocketType};

/// As [`TcpListener::bind`], but `[::]` means all interfaces of both families whatever the system's default, and all IPv4
/// interfaces on a system without IPv6.
///
/// # Errors
/// The system's.
pub fn listen(address: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let addresses: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    match addresses[..] {
        [all] if all.ip() == Ipv6Addr::UNSPECIFIED => start_listening(bind(all, false)?),
        _ => TcpListener::bind(&addresses[..]),
    }
}

/// As [`listen`], on a port that other processes of the same user may listen on too. Linux spreads new connections over them. Other
/// systems give all to one.
pub(crate) fn listen_shared(address: SocketAddr) -> io::Result<TcpListener> {
    start_listening(bind(address, true)?)
}

/// Whether [`listen`] would succeed. No client can connect meanwhile, only to be reset.
///
/// # Errors
/// As [`listen`].
pub fn check_free(address: impl ToSocketAddrs) -> io::Result<()> {
    let mut error = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    for address in address.to_socket_addrs()? {
        match bind(address, false) {
            Ok(_) => return Ok(()),
            Err(refusal) => error = refusal.into(),
        }
    }
    Err(error)
}

fn start_listening(socket: OwnedFd) -> io::Result<TcpListener> {
    rustix::net::listen(&socket, super::LISTEN_BACKLOG)?;
    Ok(socket.into())
}

fn bind(address: SocketAddr, is_shared: bool) -> rustix::io::Result<OwnedFd> {
    match bind_exactly(address, is_shared) {
        Err(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ADDRNOTAVAIL)
            if address.ip() == Ipv6Addr::UNSPECIFIED =>
        {
            bind_exactly((Ipv4Addr::UNSPECIFIED, address.port()).into(), is_shared)
        }
        result => result,
    }
}

fn bind_exactly(address: SocketAddr, is_shared: bool) -> rustix::io::Result<OwnedFd> {
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket = rustix::net::socket(family, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    set_socket_reuseaddr(&socket, true)?;
    if is_shared {
        set_socket_reuseport(&socket, true)?;
    }
    if address.is_ipv6() {
        set_ipv6_v6only(&socket, false)?;
    }
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

/// As [`TcpListener::bind`], but an IPv6 socket never takes IPv4 clients, so that `0.0.0.0` and `[::]` can have the same port.
///
/// # Errors
/// The system's.
pub fn listen_in_one_family(address: SocketAddr) -> io::Result<TcpListener> {
    if address.is_ipv4() {
        return TcpListener::bind(address);
    }
    let socket = rustix::net::socket(AddressFamily::INET6, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    set_socket_reuseaddr(&socket, true)?;
    set_ipv6_v6only(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, super::LISTEN_BACKLOG)?;
    Ok(socket.into())
}

/// A dual-stack socket reports an IPv4 address as `::ffff:a.b.c.d`; this gives `a.b.c.d`.
pub(crate) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}
