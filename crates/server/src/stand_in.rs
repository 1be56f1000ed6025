//! What a node that stands in for `redis-server` shares with the program that runs it.
//!
//! Such a node has no peers. Its own client port serves only that program, which prepares the node and then opens the listeners
//! that users have asked for.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::Shutdown;

/// A port for clients.
#[derive(Debug)]
pub struct ClientListener {
    /// It is bound and listens already.
    pub socket: TcpListener,
    /// Whether its clients use TLS.
    pub uses_tls: bool,
}

/// The handle of both sides.
#[derive(Debug)]
pub struct StandIn {
    /// The values of the directives that describe the process, for `CONFIG GET`.
    pub(crate) parameters: BTreeMap<String, String>,
    pub(crate) is_persistent: bool,
    pub(crate) serves_http: bool,
    pub(crate) addresses: Vec<SocketAddr>,
    /// Requested once clients may connect.
    pub(crate) opening: Shutdown,
    /// Notified when a save wants an RDB file.
    pub(crate) dump_wanted: Notify,
    dump_connected: Condvar,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    listeners: Vec<ClientListener>,
    /// The number of the latest request for an RDB file.
    wanted_dump: u64,
    /// The connection from which to write the file, with the number of its request.
    next_dump: Option<(u64, UnixStream)>,
    /// The result for the latest request.
    dump_result: Option<Result<(), String>>,
    declines_save: bool,
    /// The sockets of the clients that have sent `SHUTDOWN`. They take its closing for the end of the process.
    awaiting_exit: Vec<OwnedFd>,
}

impl StandIn {
    /// `is_persistent` tells whether the data directory outlives the process. Without `serves_http`, the admin port is closed.
    #[must_use]
    pub fn new(
        listeners: Vec<ClientListener>,
        parameters: BTreeMap<String, String>,
        is_persistent: bool,
        serves_http: bool,
    ) -> Arc<StandIn> {
        Arc::new(StandIn {
            parameters,
            is_persistent,
            serves_http,
            addresses: listeners.iter().flat_map(|listener| listener.socket.local_addr()).collect(),
            opening: Shutdown::new(),
            dump_wanted: Notify::new(),
            dump_connected: Condvar::new(),
            state: Mutex::new(State { listeners, ..State::default() }),
        })
    }

    /// Lets the clients in, and closes the node's own client port.
    pub fn open(&self) {
        self.opening.stop();
    }

    /// Waits until a save wants an RDB file, and calls `write` with a new connection to the node. The save ends with its result.
    pub fn serve_dump(&self, write: impl FnOnce(UnixStream) -> io::Result<()>) {
        let waited = self.dump_connected.wait_while(self.state(), |state| state.next_dump.is_none());
        let next_dump = waited.unwrap_or_else(PoisonError::into_inner).next_dump.take();
        let (number, connection) = next_dump.expect("the wait has ended");
        let result = write(connection);
        self.finish_dump(number, result);
    }

    /// Whether `SHUTDOWN NOSAVE` has stopped the node, with the persistence that it was started with.
    #[must_use]
    pub fn declines_save(&self) -> bool {
        self.state().declines_save
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn take_listeners(&self) -> Vec<ClientListener> {
        std::mem::take(&mut self.state().listeners)
    }

    /// A file that is being written may lack the latest changes, so its result no longer counts.
    pub(crate) fn want_dump(&self) {
        let mut state = self.state();
        state.wanted_dump += 1;
        state.dump_result = None;
        self.dump_wanted.notify_one();
    }

    /// Gives the program the connection for the latest request.
    pub(crate) fn start_dump(&self, connection: io::Result<UnixStream>) {
        let number = self.state().wanted_dump;
        match connection {
            Ok(connection) => self.state().next_dump = Some((number, connection)),
            Err(error) => self.finish_dump(number, Err(error)),
        }
        self.dump_connected.notify_one();
    }

    fn finish_dump(&self, number: u64, result: io::Result<()>) {
        let mut state = self.state();
        if number == state.wanted_dump {
            state.dump_result = Some(result.map_err(|error| error.to_string()));
        }
    }

    /// `None` while the file is being written.
    pub(crate) fn dump_result(&self) -> Option<Result<(), String>> {
        self.state().dump_result.clone()
    }

    pub(crate) fn record_stop(&self, declines_save: bool, awaiting_exit: Vec<OwnedFd>) {
        let mut state = self.state();
        state.declines_save = declines_save;
        state.awaiting_exit = awaiting_exit;
    }
}
