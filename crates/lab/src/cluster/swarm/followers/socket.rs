//! A connection that a follower has opened.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use keypact_migrate::host::{Event, Simulation, Socket};

#[derive(Default)]
struct Buffers {
    requests: BytesMut,
    replies: BytesMut,
    /// By the follower.
    is_closed: bool,
    /// By the server or the network.
    is_reset: bool,
}

/// The bytes between a follower and the simulator, which plays the network and the server.
pub(super) struct Pipe {
    pub(super) address: String,
    buffers: Mutex<Buffers>,
    readable: Event,
}

impl Pipe {
    pub(super) fn new(address: &str) -> Pipe {
        Pipe { address: address.to_owned(), buffers: Mutex::default(), readable: Event::default() }
    }

    fn buffers(&self) -> MutexGuard<'_, Buffers> {
        self.buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.buffers().requests.is_empty()
    }

    pub(super) fn requests_contain(&self, word: &[u8]) -> bool {
        self.buffers().requests.windows(word.len()).any(|found| found == word)
    }

    pub(super) fn take_requests(&self) -> BytesMut {
        self.buffers().requests.split()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.buffers().is_closed
    }

    pub(super) fn reply(&self, bytes: &[u8]) {
        self.buffers().replies.extend_from_slice(bytes);
        self.readable.signal();
    }

    pub(super) fn reset(&self) {
        self.buffers().is_reset = true;
        self.readable.signal();
    }
}

/// The follower's end of a pipe.
pub(super) struct SimulatedSocket {
    pipe: Arc<Pipe>,
    process: Arc<dyn Simulation>,
    timeout: Cell<Option<Duration>>,
}

impl SimulatedSocket {
    pub(super) fn new(pipe: Arc<Pipe>, process: Arc<dyn Simulation>) -> SimulatedSocket {
        SimulatedSocket { pipe, process, timeout: Cell::new(None) }
    }
}

impl Read for SimulatedSocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let deadline = self.timeout.get().map(|timeout| self.process.now() + timeout);
        loop {
            let mut buffers = self.pipe.buffers();
            if !buffers.replies.is_empty() {
                let length = into.len().min(buffers.replies.len());
                buffers.replies.copy_to_slice(&mut into[..length]);
                return Ok(length);
            } else if buffers.is_reset {
                return Err(io::ErrorKind::ConnectionReset.into());
            } else if deadline.is_some_and(|deadline| deadline <= self.process.now()) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            drop(buffers);
            self.process.wait(Some(&self.pipe.readable), deadline);
        }
    }
}

impl Write for SimulatedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut buffers = self.pipe.buffers();
        if buffers.is_reset {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        buffers.requests.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Socket for SimulatedSocket {
    fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.timeout.set(Some(timeout));
        Ok(())
    }
}

impl Drop for SimulatedSocket {
    fn drop(&mut self) {
        self.pipe.buffers().is_closed = true;
    }
}
