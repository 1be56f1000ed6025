//! For tests: the two ends of a connection on loopback.

use std::io;
use std::net::TcpStream;

use tokio::runtime::{Builder, Runtime};

/// A runtime for the node's ends of connections.
pub(crate) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// The node's end, which can be written to, and the other's.
pub(crate) fn ends(runtime: &Runtime) -> io::Result<(tokio::net::TcpStream, TcpStream)> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let theirs = TcpStream::connect(listener.local_addr()?)?;
    let (ours, _) = listener.accept()?;
    ours.set_nonblocking(true)?;
    let ours = runtime.block_on(async {
        let ours = tokio::net::TcpStream::from_std(ours)?;
        ours.writable().await?;
        Ok::<_, io::Error>(ours)
    })?;
    Ok((ours, theirs))
}

/// A small peer message.
pub(crate) fn message(number: u64) -> keypact_node::PeerFrame {
    keypact_node::PeerMessage::Heartbeats { wall_ms: number, lines: Vec::new() }.into()
}
