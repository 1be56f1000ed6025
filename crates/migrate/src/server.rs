//! The servers that a tool connects to.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use keypact_client::{ClientError, Connection, Timeouts};
use rustls::ClientConfig;

use crate::host::{Instant, Reachability, thread};
use crate::link::Link;
use crate::registration::Registration;

/// The longest time for which a connection is tried again while the nodes cannot judge its login.
pub const LOGIN_PATIENCE: Duration = Duration::from_secs(10);
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);
const LOGIN_PAUSE: Duration = Duration::from_millis(100);

/// A Redis server, or the nodes of a Keypact cluster.
#[derive(Clone)]
pub struct Server {
    pub(crate) addresses: Vec<String>,
    pub(crate) credentials: Credentials,
    /// The only database to copy.
    pub database: Option<u64>,
    /// Once it is known, an address at which another cluster answers counts as unreachable.
    pub(crate) cluster_id: Option<String>,
    /// The name that each connection gets, if the user may set one.
    pub(crate) client_name: Option<String>,
    /// Each connection attaches to its current epoch.
    pub(crate) registration: Option<Arc<Registration>>,
    /// What is known of the addresses that the nodes advertise.
    pub(crate) reachability: Reachability,
}

impl Server {
    pub fn new(addresses: Vec<String>, credentials: Credentials, database: Option<u64>) -> Server {
        Server {
            addresses,
            credentials,
            database,
            cluster_id: None,
            client_name: None,
            registration: None,
            reachability: Reachability::default(),
        }
    }

    /// If some advertised addresses are silent or lead to other servers, returns the given ones and the remaining advertised ones.
    pub fn usable_addresses(&self) -> Option<Vec<String>> {
        let mut link = Link::new(self, None).with_timeout(DISCOVERY_TIMEOUT);
        link.discover_nodes().ok()?;
        let all = link.server().addresses.iter().cloned();
        let (usable, avoided): (Vec<_>, Vec<_>) =
            all.partition(|address| link.server().avoids(address).is_none());
        (!avoided.is_empty()).then_some(usable)
    }

    /// Call this before reconnecting, if a command has got no reply or `UNCERTAIN`.
    pub(crate) fn note_unknown_outcome(&self) {
        if let Some(registration) = &self.registration {
            registration.doubt();
        }
    }

    /// The same, at this address only.
    pub(crate) fn at(&self, address: &str) -> Server {
        Server { addresses: vec![address.to_owned()], ..self.clone() }
    }
}

/// What it takes to connect to any node of one cluster.
#[derive(Clone, Default)]
pub struct Credentials {
    pub user: Option<String>,
    pub password: Option<String>,
    pub tls: Option<Arc<ClientConfig>>,
}

impl Credentials {
    /// Opens a real connection, for a command that the simulator does not run.
    pub fn open(&self, address: &str, timeouts: Timeouts) -> Result<Connection, ClientError> {
        until_judged(timeouts.answer.min(LOGIN_PATIENCE), || self.open_once(address, timeouts))
    }

    /// The same without a second try, for a caller that has other addresses to try first.
    #[allow(clippy::disallowed_methods, reason = "no follower calls this")]
    pub fn open_once(&self, address: &str, timeouts: Timeouts) -> Result<Connection, ClientError> {
        let mut connection = match &self.tls {
            Some(config) => Connection::open_tls(address, timeouts, Arc::clone(config))?,
            None => Connection::open(address, timeouts)?,
        };
        let user = self.user.as_deref().filter(|user| !user.is_empty());
        let mut authenticate = |password: &str| match user {
            Some(user) => connection.auth_user(user, password),
            None if password.is_empty() => Ok(()),
            None => connection.auth(password),
        };
        let given = self.password.as_deref().unwrap_or_default();
        match authenticate(trim_secret(given)) {
            // The line ending may be part of the password.
            Err(ClientError::Refused(reply)) if reply.code != "LOADING" && trim_secret(given) != given => {
                authenticate(given)?;
            }
            result => result?,
        }
        Ok(connection)
    }
}

/// Repeats an attempt to connect for up to `patience`, as long as a node answers that it cannot judge a login yet.
pub fn until_judged<T, E: Display>(
    patience: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let mut refused_at = None;
    loop {
        match attempt() {
            // Redis says `LOADING` too, while it reads its files, which can take far longer.
            Err(error)
                if error.to_string().contains("LOADING this node")
                    && refused_at.get_or_insert_with(Instant::now).elapsed() < patience =>
            {
                thread::sleep(LOGIN_PAUSE);
            }
            result => return result,
        }
    }
}

/// A password from a file or a variable, without the byte order mark and line ending that tools add.
pub fn trim_secret(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}
