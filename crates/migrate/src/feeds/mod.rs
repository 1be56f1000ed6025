//! What the commands that follow change feeds share: a connection that outlives its node, the offer to turn feeds on, and
//! periodic copies of the keyspaces that have none.

pub(crate) mod copier;
mod offer;

use std::fmt;
use std::io;
use std::time::Duration;

use keypact_client::feed::{Batch, FeedError};
use keypact_client::internal::CatchUp;
use keypact_node::internal::sorted::CompactSort;
use keypact_resp::{ErrorReply, Value};

pub use self::offer::{DEFAULT_SIZE, FeedOffer};
pub(crate) use self::offer::{StandingOffer, gossip_keyspaces};
use crate::failure::Failure;
use crate::host::{Instant, thread};
use crate::link::{Link, field, integer, is_permanent, items, text};
use crate::output::note;
use crate::server::Server;

/// A node that is silent for this long counts as failed, so `BLOCK` must be well below it.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// How long the offer waits for the catalog.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub enum Error {
    /// The node failed, or answered `TRYAGAIN`, `CLUSTERDOWN` or the like. A repeat goes to the next node.
    Unavailable(io::Error),
    /// The credentials are not accepted.
    Denied(io::Error),
    Refused(ErrorReply),
    Malformed(FeedError),
}

impl Error {
    pub(crate) fn has_code(&self, code: &str) -> bool {
        matches!(self, Error::Refused(reply) if reply.code == code)
    }

    /// Whether changes were missed, so that only a new copy can continue.
    pub(crate) fn is_gap(&self) -> bool {
        self.has_code("FEEDGAP") || self.has_code("FEEDLOST")
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Unavailable(error) | Error::Denied(error) => error.fmt(f),
            Error::Malformed(error) => write!(f, "{error}; use the same release as the cluster"),
            Error::Refused(reply) if reply.message.starts_with("unknown command") => {
                f.write_str("the server has no change feeds: it is an older release, or not Keypact")
            }
            Error::Refused(reply) => f.write_str(&reply.to_string().replace(char::is_control, " ")),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::cannot(error)
    }
}

/// The named reader that a follower has during a copy of all keys, so that the cluster keeps the changes since its start.
///
/// The follower's own reader cannot do that: its lag would be 0 although the keys are still missing.
pub(crate) fn copy_reader_name(own_name: &str) -> String {
    format!("copy-{own_name}")
}

/// Whether [`copy_reader_name`] has made this name for a backup or an export.
pub(crate) fn is_copy_reader(name: &str) -> bool {
    name.starts_with("copy-backup-") || name.starts_with("copy-export-")
}

/// A row of `FEED INFO`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Keyspace {
    pub(crate) name: String,
    /// Only `FEED INFO LATEST` has it, and not that of a release.
    pub(crate) id: Option<i64>,
    pub(crate) database: u64,
    /// 0 without a feed.
    pub(crate) feed_bytes: u64,
}

impl Keyspace {
    pub(crate) fn has_feed(&self) -> bool {
        self.feed_bytes > 0
    }
}

/// What `FEED INFO` says about the definitions of indexes.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct IndexRevision {
    /// `None` while there is no index.
    pub(crate) number: Option<i64>,
    /// Whether the node is of an earlier release, which shows none.
    pub(crate) is_hidden: bool,
}

/// The reply to `FEED LAG`.
#[derive(Clone, Copy)]
pub(crate) struct Lag {
    pub(crate) bytes: u64,
    /// 0 only if `bytes` is.
    pub(crate) age_ms: u64,
    pub(crate) complete_ms: u64,
}

/// A blocking RESP2 connection to any node of a cluster, for replies of any size. It learns the other nodes' addresses,
/// and stays with the cluster that it reached first.
pub(crate) struct Source {
    link: Link,
    discovered_at: Option<Instant>,
    index_revision: IndexRevision,
}

impl Source {
    /// Fails unless one of the nodes answers. Warns if the user may not learn of the others.
    pub(crate) fn greet(&mut self) -> Result<(), Error> {
        if !self.discover()? {
            note(
                "warning: the user lacks +cluster|nodes, so the command uses only the nodes that it was given",
            );
        }
        Ok(())
    }

    /// Connects at the first call.
    pub(crate) fn new(server: &Server) -> Source {
        Source {
            link: Link::new(server, None).with_timeout(REPLY_TIMEOUT),
            discovered_at: None,
            index_revision: IndexRevision::default(),
        }
    }

    /// Another connection to the same cluster.
    pub(crate) fn duplicate(&self) -> Source {
        Source::new(self.server())
    }

    /// Empty before the first reply, and if the user may not run `INFO`.
    pub(crate) fn cluster_id(&self) -> &str {
        self.server().cluster_id.as_deref().unwrap_or_default()
    }

    /// All nodes that are known so far, with the credentials.
    pub(crate) fn server(&self) -> &Server {
        self.link.server()
    }

    /// Sends the command once.
    pub(crate) fn call(&mut self, command: &[&[u8]]) -> Result<Value, Error> {
        if self.discovered_at.is_none_or(|time| time.elapsed() >= DISCOVERY_INTERVAL) {
            self.discover()?;
        }
        match self.link.call(command).map_err(|error| self.on_failure(error))? {
            Value::Error(reply) => Err(Error::Refused(reply)),
            value => Ok(value),
        }
    }

    /// Runs requests that select databases, on a connection of their own.
    pub(crate) fn with_link<T>(&mut self, run: impl FnOnce(&mut Link) -> io::Result<T>) -> Result<T, Error> {
        run(&mut self.duplicate().link).map_err(|error| {
            self.move_to_next_node();
            self.on_failure(error)
        })
    }

    /// As of the last listing of keyspaces.
    pub(crate) fn index_revision(&self) -> IndexRevision {
        self.index_revision
    }

    /// Returns whether the user may list the nodes.
    fn discover(&mut self) -> Result<bool, Error> {
        let is_allowed = self.link.discover_nodes().map_err(|error| self.on_failure(error))?;
        self.discovered_at = Some(Instant::now());
        Ok(is_allowed)
    }

    fn on_failure(&mut self, error: io::Error) -> Error {
        self.discovered_at = None;
        if is_permanent(&error) { Error::Denied(error) } else { Error::Unavailable(error) }
    }

    /// For a failure that another connection has met at the current node.
    pub(crate) fn move_to_next_node(&mut self) {
        self.link.move_to_next_address();
    }

    /// As [`Source::call`], for the reply to `FEED READ` or `FEED SCAN`.
    pub(crate) fn fetch<T: TryFrom<Value, Error = FeedError>>(
        &mut self,
        command: &[&[u8]],
    ) -> Result<T, Error> {
        T::try_from(self.call(command)?).map_err(Error::Malformed)
    }

    /// Repeats `attempt` while the cluster is unavailable, for 30 s at most.
    pub(crate) fn patiently<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Source) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        loop {
            match attempt(self) {
                Err(Error::Unavailable(_)) if started.elapsed() < PATIENCE => thread::sleep(RETRY_PAUSE),
                result => return result,
            }
        }
    }

    /// All keyspaces that the node knows, ordered by name.
    pub(crate) fn keyspaces(&mut self) -> Result<Vec<Keyspace>, Error> {
        self.list_keyspaces(&[b"FEED", b"INFO"])
    }

    /// The same with every change that preceded the call. It needs the catalog's quorum.
    pub(crate) fn latest_keyspaces(&mut self) -> Result<Vec<Keyspace>, Error> {
        let keyspaces = self.list_keyspaces(&[b"FEED", b"INFO", b"LATEST"])?;
        self.index_revision.is_hidden = keyspaces.iter().any(|row| row.id.is_none());
        Ok(keyspaces)
    }

    /// The latest keyspaces, and a cursor that follows every write to the selected ones that was acknowledged before the call.
    pub(crate) fn barrier(&mut self, selection: &str) -> Result<(Vec<Keyspace>, String), Error> {
        let keyspaces = self.latest_keyspaces()?;
        let words = ["FEED", "READ", selection].into_iter().chain(CatchUp::BARRIER_ARGUMENTS);
        let batch: Batch = self.fetch(&words.map(str::as_bytes).collect::<Vec<_>>())?;
        Ok((keyspaces, batch.cursor))
    }

    /// Stores the cursor of a named reader.
    pub(crate) fn save(&mut self, selection: &str, name: &str, cursor: &str) -> Result<(), Error> {
        self.call(&["FEED", "SAVE", selection, name, cursor].map(str::as_bytes)).map(drop)
    }

    /// Deletes a named reader, if it exists.
    pub(crate) fn forget(&mut self, selection: &str, name: &str) -> Result<(), Error> {
        self.call(&["FEED", "FORGET", selection, name].map(str::as_bytes)).map(drop)
    }

    pub(crate) fn lag(&mut self, selection: &str, cursor: &str) -> Result<Lag, Error> {
        let reply = self.call(&[b"FEED", b"LAG", selection.as_bytes(), cursor.as_bytes()])?;
        let number = |name| {
            let number = integer(field(&reply, name)).map(i64::unsigned_abs);
            number.ok_or(Error::Malformed(FeedError::Malformed(name)))
        };
        let (bytes, age_ms) = (number("lag_bytes")?, number("lag_ms")?);
        // Earlier releases report 0 ms if the node's clock is behind.
        Ok(Lag { bytes, age_ms: age_ms.max(u64::from(bytes > 0)), complete_ms: number("complete_ms")? })
    }

    fn list_keyspaces(&mut self, command: &[&[u8]]) -> Result<Vec<Keyspace>, Error> {
        let number = |row, name| integer(field(row, name)).unwrap_or(0).unsigned_abs();
        let reply = self.call(command)?;
        self.index_revision.number =
            items(&reply).iter().find_map(|row| integer(field(row, "index_revision")));
        let describe = |row| Keyspace {
            name: text(field(row, "keyspace")),
            id: integer(field(row, "id")),
            database: number(row, "database"),
            feed_bytes: number(row, "size"),
        };
        let mut keyspaces: Vec<Keyspace> = items(&reply).iter().map(describe).collect();
        keyspaces.compact_sort_by(|a, b| a.name.cmp(&b.name));
        Ok(keyspaces)
    }
}
