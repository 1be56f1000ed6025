//! The supervisor's end of the connection to one core. Nothing here waits for the core.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustix::event::{PollFd, PollFlags};
use serde::Serialize;

use super::{Accepted, Notice, SHUTDOWN, Stage, Startup, passing};

/// A core that has sent no heartbeat for this long gets no clients.
const SILENCE_MAX: Duration = Duration::from_secs(1);

pub(crate) struct CoreLink {
    /// The queue of accepted sockets. It outlasts the core's processes.
    queue_input: UnixDatagram,
    /// The supervisor keeps this end too, so that it can take back what a hung or dead core has left.
    queue_output: UnixDatagram,
    /// It is `None` while the core has no process.
    stream: Option<UnixStream>,
    unsent: BytesMut,
    stage: Stage,
    silence: Duration,
    has_shutdown: bool,
    /// Whether its present process has been sent [`Notice::Release`].
    is_released: bool,
}

impl CoreLink {
    pub(crate) fn new() -> io::Result<CoreLink> {
        let (queue_input, queue_output) = UnixDatagram::pair()?;
        queue_input.set_nonblocking(true)?;
        queue_output.set_nonblocking(true)?;
        Ok(CoreLink {
            queue_input,
            queue_output,
            stream: None,
            unsent: BytesMut::new(),
            stage: Stage::OutsideEventLoop,
            silence: Duration::ZERO,
            has_shutdown: false,
            is_released: false,
        })
    }

    /// Returns the standard input for a new process of the core.
    pub(crate) fn connect(&mut self, startup: &Startup, admin: Option<&TcpListener>) -> io::Result<OwnedFd> {
        self.disconnect();
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut descriptors = vec![self.queue_output.as_fd()];
        descriptors.extend(admin.map(AsFd::as_fd));
        passing::send(&ours, 0, &descriptors)?;
        self.stream = Some(ours);
        self.silence = Duration::ZERO;
        self.send(startup);
        Ok(theirs.into())
    }

    fn disconnect(&mut self) {
        self.stream = None;
        self.unsent = BytesMut::new();
        self.stage = Stage::OutsideEventLoop;
        self.is_released = false;
    }

    pub(crate) fn send(&mut self, message: &impl Serialize) {
        if self.stream.is_some() {
            let bytes = postcard::to_vec(message).expect("a vector takes any message");
            self.unsent.extend_from_slice(&bytes.len().to_ne_bytes());
            self.unsent.extend_from_slice(&bytes);
        }
    }

    /// What [`CoreLink::exchange`] waits for.
    pub(crate) fn interest(&self) -> Option<PollFd<'_>> {
        let flags = if self.unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        Some(PollFd::new(self.stream.as_ref()?, flags))
    }

    /// Reads the heartbeats, and writes what the socket takes. `elapsed` is the time since the last call.
    pub(crate) fn exchange(&mut self, elapsed: Duration) {
        self.silence += elapsed;
        let is_broken = |result: io::Result<()>| {
            result.is_err_and(|error| !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted))
        };
        if is_broken(self.read_heartbeats()) || is_broken(self.write_unsent()) {
            self.disconnect();
        }
    }

    fn read_heartbeats(&mut self) -> io::Result<()> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        let mut heartbeats = [0; 512];
        let count = stream.read(&mut heartbeats)?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        for byte in &heartbeats[..count] {
            match *byte {
                SHUTDOWN => self.has_shutdown = true,
                stage => self.stage = Stage::from_byte(stage),
            }
        }
        self.silence = Duration::ZERO;
        Ok(())
    }

    fn write_unsent(&mut self) -> io::Result<()> {
        if let Some(stream) = self.stream.as_mut().filter(|_| !self.unsent.is_empty()) {
            let written = stream.write(&self.unsent)?;
            self.unsent.advance(written);
        }
        Ok(())
    }

    pub(crate) fn silence(&self) -> Duration {
        self.silence
    }

    pub(crate) fn has_shutdown(&self) -> bool {
        self.has_shutdown
    }

    pub(crate) fn is_in_event_loop(&self) -> bool {
        self.stage != Stage::OutsideEventLoop
    }

    /// Whether it may have commands of its own clients in flight.
    pub(crate) fn has_clients(&self) -> bool {
        matches!(self.stage, Stage::Running | Stage::TakingClients | Stage::LastResort)
    }

    /// Lets the core end, if it waits for that.
    pub(crate) fn release_if_drained(&mut self) {
        if self.stage == Stage::Drained && !self.is_released {
            self.is_released = true;
            self.send(&Notice::Release);
        }
    }

    pub(crate) fn takes_clients(&self) -> bool {
        matches!(self.stage, Stage::TakingClients | Stage::LastResort) && self.silence < SILENCE_MAX
    }

    /// Whether it takes clients, and not only as a last resort.
    pub(crate) fn is_preferred(&self) -> bool {
        self.takes_clients() && self.stage != Stage::LastResort
    }

    /// Returns whether the core takes clients, and its queue had room for this one.
    pub(crate) fn offer(&self, client: &Accepted) -> bool {
        self.takes_clients() && client.enqueue(&self.queue_input).is_ok()
    }

    /// A client that was passed to this core, if the core is no longer going to take it.
    pub(crate) fn take_back(&self) -> Option<Accepted> {
        if self.takes_clients() { None } else { Accepted::dequeue(&self.queue_output).ok() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also returns the core's end of the stream.
    fn taking_clients() -> (CoreLink, UnixStream) {
        let mut link = CoreLink::new().unwrap();
        let startup = Startup { files: Vec::new(), certificates: None };
        let mut core = UnixStream::from(link.connect(&startup, None).unwrap());
        assert!(!link.takes_clients());
        core.write_all(&[Stage::Running as u8, Stage::TakingClients as u8]).unwrap();
        link.exchange(Duration::ZERO);
        (link, core)
    }

    fn client() -> Accepted {
        Accepted::Unix(UnixStream::pair().unwrap().0.into())
    }

    #[test]
    fn a_silent_core_returns_its_clients_until_its_next_heartbeat() {
        let (mut link, mut core) = taking_clients();
        assert!(link.offer(&client()) && link.take_back().is_none());
        link.exchange(SILENCE_MAX);
        assert!(!link.offer(&client()));
        assert!(link.take_back().is_some() && link.take_back().is_none());
        core.write_all(&[Stage::TakingClients as u8]).unwrap();
        link.exchange(SILENCE_MAX);
        assert!(link.offer(&client()));
    }

    #[test]
    fn a_last_resort_takes_clients_but_is_not_preferred() {
        let (mut link, mut core) = taking_clients();
        assert!(link.is_preferred());
        core.write_all(&[Stage::LastResort as u8]).unwrap();
        link.exchange(Duration::ZERO);
        assert!(!link.is_preferred());
        assert!(link.offer(&client()) && link.take_back().is_none());
    }

    #[test]
    fn a_full_queue_refuses_and_a_dead_core_loses_none_of_it() {
        let (mut link, core) = taking_clients();
        let client = client();
        let queued = (0..100_000).take_while(|_| link.offer(&client)).count();
        assert!((1..100_000).contains(&queued), "{queued}");
        drop(core);
        link.exchange(Duration::ZERO);
        assert_eq!(std::iter::from_fn(|| link.take_back()).count(), queued);
    }
}
