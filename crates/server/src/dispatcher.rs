//! The addresses of a host, which its supervisor holds. Each connection goes to a core that responds.
//!
//! Invariant: at most one accepted client is in this process. The others wait in a listener's backlog or in a core's queue.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::http::standby::Standby;
use crate::platform::{descriptors, random};
use crate::runtime::listeners::listen_at;
use crate::runtime::{ACCEPT_PAUSE, system};
use crate::service::{Accepted, CoreLink, HEARTBEAT_INTERVAL, Notice, SettingsFiles, Startup};
use crate::tls::Tls;
use crate::unix_socket::{SocketFile, UnixSocket};
use crate::{Identity, Options, ServeError, Settings};

const FIRST_CORE: u8 = 1;
/// The clients that one turn passes on, so that a burst does not keep the supervisor from its other work.
const CLIENTS_PER_TURN: usize = 256;
/// How soon full queues are tried again.
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(1);
/// After this silence of the first core, the supervisor answers at the admin port. A probe waits as long for a busy node.
const STANDBY_AFTER: Duration = Duration::from_secs(2);

struct ClientListeners {
    tcp: TcpListener,
    unix: Option<UnixListener>,
    /// The listeners take turns, so that a flood at one does not starve the other.
    prefers_unix: bool,
}

impl ClientListeners {
    fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        [self.tcp.as_fd()].into_iter().chain(self.unix.as_ref().map(AsFd::as_fd))
    }

    fn accept(&mut self) -> io::Result<Accepted> {
        self.prefers_unix = !self.prefers_unix;
        match self.accept_from(self.prefers_unix) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.accept_from(!self.prefers_unix),
            result => result,
        }
    }

    fn accept_from(&self, is_unix: bool) -> io::Result<Accepted> {
        match &self.unix {
            Some(unix) if is_unix => Ok(Accepted::Unix(unix.accept()?.0.into())),
            None if is_unix => Err(ErrorKind::WouldBlock.into()),
            _ => Ok(Accepted::Tcp(self.tcp.accept()?.0.into())),
        }
    }
}

/// Listens at a host's addresses, and keeps the connections to its cores.
pub struct Dispatcher {
    /// It is `None` once a stopping service takes no more clients.
    listeners: Option<ClientListeners>,
    /// This follows `listeners`, because the file is removed only if nothing listens on it.
    _socket_file: Option<SocketFile>,
    admin: TcpListener,
    standby: Standby,
    tls: Option<Arc<Tls>>,
    startup: Startup,
    cores: BTreeMap<u8, CoreLink>,
    /// The cores that have yet to get a client in this round.
    round: Vec<u8>,
    /// A client for which no core had room.
    waiting: Option<Accepted>,
    accept_at: Instant,
    last_turn: Instant,
    is_stopping: bool,
}

impl Dispatcher {
    /// Takes the settings of the whole service, and the identity of its first core.
    ///
    /// # Errors
    /// An address is in use or wrong, or the certificates are.
    pub fn bind(
        settings: &Settings,
        options: &Options,
        first: &Identity,
        files: SettingsFiles,
    ) -> Result<Dispatcher, ServeError> {
        // The system counts the sockets in the queues against this limit.
        descriptors::raise_limit(0);
        let tcp = listen_at(settings.bind.resp.as_ref().unwrap_or(&first.me().resp), "clients")?;
        let admin = listen_at(settings.bind.http.as_ref().unwrap_or(&first.me().http), "admin HTTP")?;
        let tls = options.tls.as_ref().map(|files| Tls::start(files, first));
        let tls = tls.transpose().map_err(system("set up TLS"))?;
        let standby = Standby::spawn(&admin, tls.clone()).map_err(system("start the admin HTTP server"))?;
        let (unix, socket_file) = options.unix_socket.as_ref().map(UnixSocket::listen).transpose()?.unzip();
        if let Ok(address) = tcp.local_addr() {
            tracing::info!(%address, "listening on the shared client port");
        }
        let startup = Startup {
            files: files.into_iter().map(|(path, text)| (path.into_os_string().into_vec(), text)).collect(),
            certificates: tls.as_ref().map(|tls| (*tls.configs().contents).clone()),
        };
        Ok(Dispatcher {
            listeners: Some(ClientListeners { tcp, unix, prefers_unix: false }),
            _socket_file: socket_file,
            admin,
            standby,
            tls,
            startup,
            cores: BTreeMap::new(),
            round: Vec::new(),
            waiting: None,
            accept_at: Instant::now(),
            last_turn: Instant::now(),
            is_stopping: false,
        })
    }

    /// Returns the standard input for a new process of this core.
    ///
    /// # Errors
    /// The system's.
    pub fn connect(&mut self, number: u8) -> io::Result<OwnedFd> {
        let link = match self.cores.entry(number) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(CoreLink::new()?),
        };
        link.connect(&self.startup, (number == FIRST_CORE).then_some(&self.admin))
    }

    /// For how long this core has sent no heartbeat, without the time in which this process did not run either.
    #[must_use]
    pub fn silence(&self, number: u8) -> Duration {
        self.cores.get(&number).map_or(Duration::ZERO, CoreLink::silence)
    }

    /// Whether a core has accepted a client's `SHUTDOWN`, which ends the whole service.
    #[must_use]
    pub fn has_shutdown(&self) -> bool {
        self.cores.values().any(CoreLink::has_shutdown)
    }

    /// The listeners close as soon as no core takes clients. A stopping core still does while it sends its clients elsewhere.
    pub fn begin_stop(&mut self) {
        self.is_stopping = true;
    }

    /// Lets the stopping cores end that have answered their clients. After [`Dispatcher::begin_stop`], a turn does that once all have.
    pub fn release_drained_cores(&mut self) {
        self.cores.values_mut().for_each(CoreLink::release_if_drained);
    }

    /// Waits at most `timeout` for a client or a heartbeat, and handles what has arrived.
    pub fn turn(&mut self, timeout: Duration) {
        self.wait(timeout);
        // A longer gap means that this process was paused, and probably the cores with it.
        let elapsed = self.last_turn.elapsed().min(HEARTBEAT_INTERVAL);
        self.last_turn = Instant::now();
        self.follow_certificates();
        self.cores.values_mut().for_each(|core| core.exchange(elapsed));
        if self.is_stopping && !self.cores.values().any(CoreLink::has_clients) {
            self.release_drained_cores();
        }

        let first = self.cores.get(&FIRST_CORE);
        let first_answers = first.is_some_and(|it| it.is_in_event_loop() && it.silence() < STANDBY_AFTER);
        self.standby.set_active(!first_answers);
        if self.has_taker() {
            self.pass_clients_on();
        } else if self.is_stopping || self.has_shutdown() {
            self.listeners = None;
        }
    }

    fn has_taker(&self) -> bool {
        self.cores.values().any(CoreLink::takes_clients)
    }

    fn wait(&self, mut timeout: Duration) {
        let mut interests: Vec<PollFd<'_>> = self.cores.values().filter_map(CoreLink::interest).collect();
        if self.has_taker() && self.waiting.is_some() {
            timeout = timeout.min(FULL_QUEUE_PAUSE);
        } else if self.has_taker() && Instant::now() >= self.accept_at {
            let listeners = self.listeners.iter().flat_map(ClientListeners::descriptors);
            interests.extend(listeners.map(|listener| PollFd::from_borrowed_fd(listener, PollFlags::IN)));
        }
        let timeout = Timespec::try_from(timeout).expect("the timeout is short");
        // A signal ends the wait early, which does no harm.
        let _ = poll(&mut interests, Some(&timeout));
    }

    /// Only certificates that this process has accepted reach the cores, so a restarted core has the same as the others.
    fn follow_certificates(&mut self) {
        let Some(contents) = self.tls.as_ref().map(|tls| tls.configs().contents) else { return };
        if self.startup.certificates.as_ref() != Some(&contents) {
            let notice = Notice::Certificates((*contents).clone());
            self.cores.values_mut().for_each(|core| core.send(&notice));
            self.startup.certificates = Some((*contents).clone());
        }
    }

    fn pass_clients_on(&mut self) {
        for _ in 0..CLIENTS_PER_TURN {
            let Some(client) = self.next_client() else { return };
            if !self.offer(&client) {
                self.waiting = Some(client);
                return;
            }
        }
    }

    /// Those that have waited longest come first.
    fn next_client(&mut self) -> Option<Accepted> {
        let older = self.waiting.take().or_else(|| self.cores.values().find_map(CoreLink::take_back));
        if older.is_some() || Instant::now() < self.accept_at {
            return older;
        }
        match self.listeners.as_mut()?.accept() {
            Ok(client) => Some(client),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionAborted) => {
                None
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client");
                self.accept_at = Instant::now() + ACCEPT_PAUSE;
                None
            }
        }
    }

    /// Each core gets one client in each round. The order is random, or an application that opens a busy and an idle connection in
    /// turn would give all the busy ones to one of two cores.
    fn offer(&mut self, client: &Accepted) -> bool {
        if self.offer_in_round(client) {
            return true;
        }
        self.round = self.cores.keys().copied().collect();
        self.round.sort_by_cached_key(|_| random::number());
        self.offer_in_round(client)
    }

    fn offer_in_round(&mut self, client: &Accepted) -> bool {
        let needs_last_resort = !self.cores.values().any(CoreLink::is_preferred);
        while let Some(number) = self.round.pop() {
            let core = &self.cores[&number];
            if (core.is_preferred() || needs_last_resort) && core.offer(client) {
                return true;
            }
        }
        false
    }
}
