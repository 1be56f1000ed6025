//! Passes open descriptors to another process, with `SCM_RIGHTS`.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

/// Enough for the descriptors of any message.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(2));
const TCP: u8 = 0;
const UNIX: u8 = 1;

/// Sends one byte, with at most two descriptors.
pub(super) fn send(channel: impl AsFd, byte: u8, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let fits = control.push(SendAncillaryMessage::ScmRights(descriptors));
    assert!(fits, "a message has at most two descriptors");
    retry_on_intr(|| sendmsg(&channel, &[IoSlice::new(&[byte])], &mut control, SendFlags::empty()))?;
    Ok(())
}

/// Receives what [`send`] has sent. Child processes do not inherit the descriptors.
pub(super) fn receive(channel: impl AsFd) -> io::Result<(u8, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    retry_on_intr(|| recvmsg(&channel, &mut [IoSliceMut::new(&mut byte)], &mut control, RecvFlags::empty()))?;
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    descriptors.iter().try_for_each(|descriptor| fcntl_setfd(descriptor, FdFlags::CLOEXEC))?;
    Ok((byte[0], descriptors))
}

/// A client's socket, from which nothing has been read.
#[derive(Debug)]
pub(crate) enum Accepted {
    Tcp(OwnedFd),
    Unix(OwnedFd),
}

impl Accepted {
    /// Appends a copy of the socket to a queue. It fails if that is full.
    pub(super) fn enqueue(&self, queue: &UnixDatagram) -> io::Result<()> {
        match self {
            Accepted::Tcp(socket) => send(queue, TCP, &[socket.as_fd()]),
            Accepted::Unix(socket) => send(queue, UNIX, &[socket.as_fd()]),
        }
    }

    /// Takes the oldest socket from a queue. If several processes read the queue, exactly one of them gets it.
    pub(crate) fn dequeue(queue: impl AsFd) -> io::Result<Accepted> {
        // The system closes a socket for which this process has no free descriptor. After this failure it stays in the queue.
        drop(queue.as_fd().try_clone_to_owned()?);
        match receive(queue).map(|(kind, mut sockets)| (kind, sockets.pop()))? {
            (UNIX, Some(socket)) => Ok(Accepted::Unix(socket)),
            (_, Some(socket)) => Ok(Accepted::Tcp(socket)),
            (_, None) => Err(io::Error::new(ErrorKind::QuotaExceeded, "too many open files")),
        }
    }
}
