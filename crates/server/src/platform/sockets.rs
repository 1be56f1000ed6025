//! Non-blocking reads and writes on many sockets: one system call for all where `io_uring` is available, else one each.

use std::io;
use std::os::fd::BorrowedFd;

use bytes::{BufMut, BytesMut};
use rustix::net::{RecvFlags, SendFlags, recv, send};

/// No result yet: neither a length nor a negated error number.
const NONE: i32 = i32::MIN;

#[cfg(target_os = "linux")]
const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);
/// Not every system has `MSG_NOSIGNAL`; Rust programs ignore `SIGPIPE`.
#[cfg(not(target_os = "linux"))]
const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT;

/// What is to be done with one socket.
#[derive(Debug)]
pub(crate) enum Call<'a> {
    /// Send as much of it as the socket takes.
    Send(BorrowedFd<'a>, &'a [u8]),
    /// Receive as much as there is room for without growing.
    Receive(BorrowedFd<'a>, &'a mut BytesMut),
}

/// Makes the socket calls of the thread that created it.
#[derive(Default)]
pub(crate) struct Sockets {
    #[cfg(target_os = "linux")]
    ring: super::ring::Ring,
    results: Vec<i32>,
}

impl Sockets {
    pub(crate) fn new() -> Sockets {
        Sockets {
            #[cfg(target_os = "linux")]
            ring: super::ring::Ring::new(),
            results: Vec::new(),
        }
    }

    /// Makes all calls and returns their results in order.
    pub(crate) fn make<'r>(
        &'r mut self,
        calls: &mut [Call<'_>],
    ) -> impl Iterator<Item = io::Result<usize>> + use<'r> {
        self.results.clear();
        self.results.resize(calls.len(), NONE);
        #[cfg(target_os = "linux")]
        self.ring.make(calls, &mut self.results);
        for (call, result) in calls.iter_mut().zip(&mut self.results).filter(|(_, result)| **result == NONE) {
            *result = make_one(call).unwrap_or_else(|error| -error.raw_os_error());
        }
        self.results.iter().map(|&result| match usize::try_from(result) {
            Ok(bytes) => Ok(bytes),
            Err(_) => Err(io::Error::from_raw_os_error(-result)),
        })
    }
}

#[allow(unsafe_code, reason = "receives into uninitialized capacity")]
fn make_one(call: &mut Call<'_>) -> rustix::io::Result<i32> {
    let bytes = match call {
        Call::Send(socket, bytes) => send(*socket, bytes, SEND_FLAGS)?,
        Call::Receive(socket, into) => {
            let ((received, _), _) = recv(*socket, into.spare_capacity_mut(), RecvFlags::DONTWAIT)?;
            let bytes = received.len();
            // SAFETY: so many bytes were written there.
            unsafe { into.advance_mut(bytes) };
            bytes
        }
    };
    Ok(i32::try_from(bytes).expect("the system sends and receives less than 2 GiB at once"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Both ways must do the same.
    fn rings() -> [Sockets; 2] {
        [Sockets::new(), Sockets::default()]
    }

    #[test]
    fn each_call_has_its_own_result() {
        for mut ring in rings() {
            // More than are handed over at a time.
            let mut pairs: Vec<_> = (0..300).map(|_| UnixStream::pair().unwrap()).collect();
            let texts: Vec<String> = (0..pairs.len()).map(|at| "x".repeat(at + 1)).collect();
            let mut sends: Vec<_> = pairs
                .iter()
                .zip(&texts)
                .map(|((a, _), text)| Call::Send(a.as_fd(), text.as_bytes()))
                .collect();
            for (at, result) in ring.make(&mut sends).enumerate() {
                assert_eq!(result.unwrap(), at + 1, "{at}");
            }
            // The last one has nothing to be read, and the one before it is closed.
            let mut rest = [0; 300];
            pairs[299].1.read_exact(&mut rest).unwrap();
            pairs[298].1.read_exact(&mut rest[..299]).unwrap();
            pairs[298].0.shutdown(std::net::Shutdown::Both).unwrap();
            let mut buffers: Vec<_> = pairs.iter().map(|_| BytesMut::from(&b"before"[..])).collect();
            buffers.iter_mut().for_each(|buffer| buffer.reserve(1_000));
            let mut receives: Vec<_> = pairs
                .iter()
                .zip(&mut buffers)
                .map(|((_, b), buffer)| Call::Receive(b.as_fd(), buffer))
                .collect();
            let results: Vec<_> = ring.make(&mut receives).collect();
            for (at, result) in results.iter().take(298).enumerate() {
                assert_eq!(*result.as_ref().unwrap(), at + 1);
                assert_eq!(buffers[at], format!("before{}", texts[at]));
            }
            assert_eq!(*results[298].as_ref().unwrap(), 0);
            assert_eq!(results[299].as_ref().unwrap_err().kind(), io::ErrorKind::WouldBlock);
            assert_eq!(buffers[299], "before");
        }
    }

    #[test]
    fn a_full_socket_takes_a_part_and_then_nothing() {
        for mut ring in rings() {
            let (a, b) = UnixStream::pair().unwrap();
            let (mut c, d) = UnixStream::pair().unwrap();
            c.write_all(b"12").unwrap();
            let much = vec![0; 64 << 20];
            let mut little = BytesMut::with_capacity(1);
            let mut calls = [Call::Send(a.as_fd(), &much), Call::Receive(d.as_fd(), &mut little)];
            let results: Vec<_> = ring.make(&mut calls).map(Result::unwrap).collect();
            assert!((1..much.len()).contains(&results[0]), "{results:?}");
            assert_eq!((results[1], &little[..]), (1, &b"1"[..]), "no more than there is room for");
            let mut calls = [Call::Send(a.as_fd(), &much), Call::Send(b.as_fd(), b"")];
            let results: Vec<_> = ring.make(&mut calls).collect();
            assert_eq!(results[0].as_ref().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
    }
}
