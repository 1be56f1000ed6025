//! Socket calls batched by `io_uring`.

#![allow(unsafe_code, reason = "the kernel gets addresses, which stay borrowed until all results are there")]

use std::io;
use std::os::fd::AsRawFd;

use bytes::BufMut;
use io_uring::{IoUring, opcode, squeue, types};
use rustix::net::{RecvFlags, SendFlags};

use super::sockets::Call;

/// Calls submitted at a time.
const ENTRIES: u32 = 256;

/// One thread's ring, unless it is unavailable.
#[derive(Default)]
pub(super) struct Ring(Option<IoUring>);

impl Ring {
    pub(super) fn new() -> Ring {
        if super::is_portable() {
            return Ring(None);
        }
        // Both flags need Linux 6.1.
        let ring = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(ENTRIES);
        if let Err(error) = &ring {
            tracing::info!(%error, "io_uring is unavailable: using one system call per socket");
        }
        Ring(ring.ok())
    }

    /// Makes as many of the calls as it can, and leaves the results of the others unchanged.
    pub(super) fn make(&mut self, calls: &mut [Call<'_>], results: &mut [i32]) {
        // A single call is cheaper without the ring.
        let Some(ring) = self.0.as_mut().filter(|_| calls.len() > 1) else { return };
        let mut portions = calls.chunks_mut(ENTRIES as usize).zip(results.chunks_mut(ENTRIES as usize));
        if let Err(error) = portions.try_for_each(|(calls, results)| make_together(ring, calls, results)) {
            tracing::warn!(%error, "io_uring failed: using one system call per socket from now on");
            self.0 = None;
        }
    }
}

/// Hands all calls over at once. After an error those without a result were not made.
fn make_together(ring: &mut IoUring, calls: &mut [Call<'_>], results: &mut [i32]) -> io::Result<()> {
    assert!(
        calls.len() <= ENTRIES as usize && calls.len() == results.len(),
        "they fit, each with its result"
    );
    let mut queue = ring.submission();
    for (at, call) in calls.iter_mut().enumerate() {
        let entry = entry(call).user_data(at as u64);
        // SAFETY: the addresses stay good until `make_together` returns. Then all results are there, or the ring failed and is dropped,
        // which ends what it still has: a call that may not wait is over when it was handed over.
        unsafe { queue.push(&entry).expect("the queue was empty and has room for all") };
    }
    drop(queue);
    let mut missing = calls.len();
    while missing > 0 {
        let submitted = ring.submit_and_wait(missing);
        for completion in ring.completion() {
            let at = usize::try_from(completion.user_data()).expect("it was a place in a slice");
            results[at] = completion.result();
            missing -= 1;
            if let (Call::Receive(_, into), Ok(bytes)) = (&mut calls[at], usize::try_from(results[at])) {
                // SAFETY: so many bytes were written there.
                unsafe { into.advance_mut(bytes) };
            }
        }
        match submitted {
            Err(error) if error.kind() != io::ErrorKind::Interrupted && missing > 0 => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn entry(call: &mut Call<'_>) -> squeue::Entry {
    // The system does less than 2 GiB at once in any case.
    let length = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX).min(i32::MAX as u32);
    match call {
        Call::Send(socket, bytes) => {
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            opcode::Send::new(types::Fd(socket.as_raw_fd()), bytes.as_ptr(), length(bytes.len()))
                .flags(flags.bits().cast_signed())
                .build()
        }
        Call::Receive(socket, into) => {
            let room = into.spare_capacity_mut();
            opcode::Recv::new(types::Fd(socket.as_raw_fd()), room.as_mut_ptr().cast(), length(room.len()))
                .flags(RecvFlags::DONTWAIT.bits().cast_signed())
                .build()
        }
    }
}
