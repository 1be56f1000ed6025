//! The operating system as the tools see it: clocks, randomness, threads, channels, sockets and the terminal.
//!
//! On a thread that has entered a [`Simulation`], and on the threads that it starts, all of these are simulated. The simulation runs one
//! thread at a time, until that thread waits, so a seed decides everything that the tools do.
//!
//! Invariant: no thread waits for the host while it holds a lock. In a simulation, the next thread to want that lock would hang the run.

pub(crate) mod channel;
mod reachability;
mod system;
pub mod thread;
mod time;

use std::any::Any;
use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustls::ClientConfig;

pub use self::reachability::{Reachability, Unreachable};
pub(crate) use self::system::explain_tls;
pub(crate) use self::time::{Instant, wall_ms};

/// Where a line of output goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stream {
    Output,
    Error,
}

/// A connection. A read that times out fails with [`io::ErrorKind::WouldBlock`].
pub trait Socket: Read + Write + Send {
    fn set_read_timeout(&self, timeout: Duration) -> io::Result<()>;
}

/// Something that a simulated thread can wait for. It counts how often it has happened.
#[derive(Clone, Default)]
pub struct Event(Arc<AtomicU64>);

impl Event {
    pub fn signal(&self) {
        self.0.fetch_add(1, Ordering::Release);
    }

    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }
}

/// One simulated process.
pub trait Simulation: Send + Sync {
    /// The monotonic clock.
    fn now(&self) -> Duration;

    /// The Unix time.
    fn wall_ms(&self) -> u64;

    fn random(&self) -> u64;

    fn print(&self, stream: Stream, line: &str);

    fn connect(self: Arc<Self>, address: &str) -> io::Result<Box<dyn Socket>>;

    /// Lets other threads run until the event happens again, or until the monotonic clock reaches the deadline.
    ///
    /// If the process is killed, this unwinds the thread, or returns at once if that is already unwinding.
    fn wait(&self, event: Option<&Event>, deadline: Option<Duration>);

    /// Returns the number of a thread that is about to start.
    fn add_thread(&self) -> u64;

    /// The first call of that thread. It waits like [`Simulation::wait`], until the thread may run.
    fn begin_thread(&self, thread: u64);

    /// The last call of that thread.
    fn end_thread(&self, thread: u64);

    /// Kills the process, because a thread is unwinding with this payload.
    fn abort(&self, panic: &(dyn Any + Send));
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Simulation>>> = const { RefCell::new(None) };
}

fn simulation() -> Option<Arc<dyn Simulation>> {
    CURRENT.with_borrow(Option::clone)
}

/// Runs `body` on this thread inside the simulation. Unless the simulation has started the thread, its waits return at once.
pub fn within<T>(simulation: Arc<dyn Simulation>, body: impl FnOnce() -> T) -> T {
    struct Restore(Option<Arc<dyn Simulation>>);

    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }

    let _restore = Restore(CURRENT.replace(Some(simulation)));
    body()
}

pub fn random() -> io::Result<u64> {
    simulation().map_or_else(system::random, |simulation| Ok(simulation.random()))
}

pub(crate) fn print(stream: Stream, line: &str) {
    match simulation() {
        Some(simulation) => simulation.print(stream, line),
        None => system::print(stream, line),
    }
}

/// Whether standard error is a terminal.
pub(crate) fn has_terminal() -> bool {
    simulation().is_none() && system::has_terminal()
}

/// Prints the lines and returns the user's answer. Without a terminal it prints nothing, and returns `None`.
pub(crate) fn prompt(lines: &[String]) -> io::Result<Option<String>> {
    if simulation().is_some() { Ok(None) } else { system::prompt(lines) }
}

/// Connects to `host:port`. The TLS handshake is part of the first read or write.
pub(crate) fn connect(address: &str, tls: Option<Arc<ClientConfig>>) -> io::Result<Box<dyn Socket>> {
    match simulation() {
        Some(simulation) => simulation.connect(address),
        None => system::connect(address, tls),
    }
}
