//! The end of a client's connection. Closing a socket with unread input would reset it, and destroy the replies on their way. So the
//! socket is half-closed first, and its input is discarded until the client has closed its side or is quiet.

use std::io;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{RecvFlags, Shutdown};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::clients::clear_readiness;
use crate::platform;

/// A half-closed connection is closed after this long without input.
const QUIET: Duration = Duration::from_millis(500);
/// A stopping node looks this often whether a silent client has received everything.
const DELIVERY_POLL: Duration = Duration::from_millis(10);

/// Returns when the socket may be closed. The pools of clients do not notice that an idle connection has ended. So a node that
/// `is_stopping` waits for a silent client only until that client's system has acknowledged all replies.
pub(super) async fn linger(socket: &TcpStream, is_stopping: bool) -> io::Result<()> {
    rustix::net::shutdown(socket, Shutdown::Write)?;
    if is_stopping && is_delivered_in_silence(socket).await? {
        return Ok(());
    }
    while discard_input(socket).await? != Input::Ended {
        timeout(QUIET, socket.readable()).await??;
    }
    Ok(())
}

/// Waits until the client's system has all output. Returns false if the client sends more, because it may be writing a pipeline.
async fn is_delivered_in_silence(socket: &TcpStream) -> io::Result<bool> {
    let began = Instant::now();
    while discard_input(socket).await? == Input::None {
        // The end of the stream counts as one byte, and its acknowledgement is often delayed.
        let is_delivered = platform::unacknowledged_bytes(socket).is_some_and(|bytes| bytes <= 1);
        let quiet = began.elapsed();
        if quiet >= QUIET || (is_delivered && quiet >= DELIVERY_POLL) {
            return Ok(true);
        }
        // Input ends this wait early, and the next read reports any error.
        let _ = timeout(DELIVERY_POLL, socket.readable()).await;
    }
    Ok(false)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    None,
    Discarded,
    Ended,
}

/// Reads all that has arrived.
async fn discard_input(socket: &TcpStream) -> io::Result<Input> {
    let mut input = Input::None;
    loop {
        clear_readiness(socket);
        let received = rustix::net::recv(socket, &mut [0; 64 << 10], RecvFlags::DONTWAIT);
        match received {
            Ok((0, _)) => return Ok(Input::Ended),
            Ok(_) => input = Input::Discarded,
            Err(Errno::INTR) => {}
            Err(Errno::WOULDBLOCK) => return Ok(input),
            Err(error) => return Err(error.into()),
        }
        tokio::task::yield_now().await;
    }
}
