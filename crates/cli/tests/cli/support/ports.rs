//! Ports for test clusters.

use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::net::{Shutdown, shutdown};

/// A listener whose port is free as soon as it is dropped.
///
/// Closing is not enough: a process that another test is starting holds a copy of the socket until it calls `exec`.
pub(crate) struct TakenPort(TcpListener);

impl TakenPort {
    pub(crate) fn bind(address: impl ToSocketAddrs) -> io::Result<TakenPort> {
        TcpListener::bind(address).map(TakenPort)
    }
}

impl Drop for TakenPort {
    fn drop(&mut self) {
        // Linux stops listening on every copy. Other systems may refuse, which leaves the plain close.
        let _ = shutdown(&self.0, Shutdown::Both);
    }
}

/// The first port for a cluster of up to five nodes: below the ephemeral ports, above those that `demo` chooses.
pub(crate) fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = (std::process::id() % 150) as u16;
    for _ in 0..160 {
        // Fourteen clusters per 300 ports, so that no cluster's client ports are another's peer or HTTP ports.
        let slot = (start + NEXT.fetch_add(1, Ordering::Relaxed)) % 56;
        let port = 31_300 + slot / 14 * 300 + slot % 14 * 7;
        let mut needed = (0..5).flat_map(|node| [port + node, port + 100 + node, port + 200 + node]);
        if needed.all(|port| TakenPort::bind(("127.0.0.1", port)).is_ok()) {
            return port;
        }
    }
    panic!("no free ports");
}

#[test]
fn a_released_port_is_free_while_a_copy_of_its_socket_is_open() {
    let address = ("127.0.0.1", free_port());
    let taken = TakenPort::bind(address).unwrap();
    let _inherited = taken.0.try_clone().unwrap();
    assert!(TakenPort::bind(address).is_err());
    drop(taken);
    TakenPort::bind(address).expect("the port is free");
}
