//! What the commands that follow change feeds share: a connection that outlives its node, the offer to turn feeds on, and
//! periodic copies of the keyspaces that have none.

pub(crate) mod copier;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use keypact_client::feed::{Batch, FeedError};
use keypact_client::internal::CatchUp;
use keypact_resp::{ErrorReply, Value};

use crate::connect::Connect;
use crate::failure::Failure;
use crate::input::{duration, size};
use crate::migrate::Server;
use crate::migrate::link::{Link, bytes, field, integer, is_permanent, items, text};
use crate::output::note;

const DEFAULT_SIZE: &str = "64mb";
/// What happens to the keys of a keyspace without a feed.
const CONSEQUENCE: &str = "only copied periodically";
const MIN_SIZE_BYTES: u64 = 4 << 10;
/// A node that is silent for this long counts as failed, so `BLOCK` must be well below it.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// How long the offer waits for the catalog, and for a feed to appear.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) enum Error {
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

/// A row of `FEED INFO`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Keyspace {
    pub(crate) name: String,
    pub(crate) database: u64,
    /// 0 without a feed.
    pub(crate) feed_bytes: u64,
}

impl Keyspace {
    pub(crate) fn has_feed(&self) -> bool {
        self.feed_bytes > 0
    }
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
}

impl Source {
    /// Fails unless one of the given nodes answers.
    pub(crate) fn open(connect: &Connect) -> Result<Source, Failure> {
        let mut source = Source::new(&Server::new(connect.addresses(), connect.credentials()?, None));
        source.greet()?;
        Ok(source)
    }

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
        Source { link: Link::new(server, None).with_timeout(REPLY_TIMEOUT), discovered_at: None }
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
                Err(Error::Unavailable(_)) if started.elapsed() < PATIENCE => std::thread::sleep(RETRY_PAUSE),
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
        self.list_keyspaces(&[b"FEED", b"INFO", b"LATEST"])
    }

    /// The latest keyspaces, and a cursor that follows every write to the selected ones that was acknowledged before the call.
    pub(crate) fn barrier(&mut self, selection: &str) -> Result<(Vec<Keyspace>, String), Error> {
        let keyspaces = self.latest_keyspaces()?;
        let words = ["FEED", "READ", selection].into_iter().chain(CatchUp::BARRIER_ARGUMENTS);
        let batch: Batch = self.fetch(&words.map(str::as_bytes).collect::<Vec<_>>())?;
        Ok((keyspaces, batch.cursor))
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
        let describe = |row| Keyspace {
            name: text(field(row, "keyspace")),
            database: number(row, "database"),
            feed_bytes: number(row, "size"),
        };
        let mut keyspaces: Vec<Keyspace> = items(&reply).iter().map(describe).collect();
        keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(keyspaces)
    }

    /// Empty if the user may not list keyspaces.
    fn gossip_keyspaces(&mut self) -> Result<Vec<String>, Error> {
        let list = match self.call(&[b"KEYSPACE", b"LIST"]) {
            Err(Error::Refused(_)) => return Ok(Vec::new()),
            result => result?,
        };
        let rows = items(&list).iter().filter(|row| bytes(field(row, "replication")) == b"gossip");
        Ok(rows.map(|row| text(field(row, "name"))).collect())
    }

    /// Returns once the node that answers lists the feed.
    fn enable_feed(&mut self, name: &str, size: &str) -> Result<(), Error> {
        let alter = [b"KEYSPACE", b"ALTER".as_slice(), name.as_bytes(), b"FEED", size.as_bytes()];
        self.patiently(|source| source.call(&alter))?;
        self.patiently(|source| {
            let is_listed = source.keyspaces()?.iter().any(|row| row.name == name && row.has_feed());
            is_listed.then_some(()).ok_or(Error::Unavailable(io::Error::other("the feed has not started")))
        })
    }
}

// The flags of a command that has `--follow`.
#[derive(clap::Args, Clone)]
pub(crate) struct FeedOffer {
    /// With --follow, turn on missing feeds without asking; each partition keeps SIZE of changes in memory [default: 64mb]
    #[arg(long, value_name = "SIZE", requires = "follow", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = DEFAULT_SIZE, value_parser = size)]
    enable_feed: Option<String>,
    /// With --follow, copy the keyspaces without a feed this often, but at most a tenth of the time; 0 for only the start and the end
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration::parse, requires = "follow")]
    pub(crate) copy_every: Duration,
}

fn size(text: &str) -> Result<String, String> {
    let bytes = Some(size::parse(text)?).filter(|bytes| *bytes >= MIN_SIZE_BYTES);
    bytes.map(size::for_node).ok_or_else(|| "expected a size of at least 4kb, such as 64mb".into())
}

impl FeedOffer {
    /// Names the `wanted` keyspaces that have no feed, and turns it on if the flag or the user says so.
    /// Returns the wanted keyspaces as they are afterwards.
    ///
    /// Call this before watching for signals, so that Ctrl-C ends the prompt.
    pub(crate) fn make(
        &self,
        source: &mut Source,
        wanted: impl Fn(&Keyspace) -> bool,
    ) -> Result<Vec<Keyspace>, Failure> {
        let list = |source: &mut Source| {
            source.patiently(Source::keyspaces).map(|all| all.into_iter().filter(&wanted).collect::<Vec<_>>())
        };
        let keyspaces = list(source)?;
        if keyspaces.iter().all(Keyspace::has_feed) {
            return Ok(keyspaces);
        }
        let gossip = source.patiently(Source::gossip_keyspaces)?;
        let without_feed = keyspaces.iter().filter(|row| !row.has_feed()).map(|row| &row.name);
        let (unable, able): (Vec<&String>, Vec<&String>) =
            without_feed.partition(|name| gossip.contains(name));
        for name in unable {
            note(format!(
                "warning: keyspace {name} uses gossip, which cannot have a feed, so its keys are {CONSEQUENCE}"
            ));
        }
        let accepted = match &self.enable_feed {
            Some(size) => Some(size.as_str()),
            None => ask(&able)?.then_some(DEFAULT_SIZE),
        };
        for name in able {
            let Some(size) = accepted else {
                note(format!(
                    "warning: keyspace {name} has no feed, so its keys are {CONSEQUENCE}. \
                     To turn it on, pass --enable-feed, or run: KEYSPACE ALTER {name} FEED {DEFAULT_SIZE}"
                ));
                continue;
            };
            let failed = |error| Failure::cannot(format!("cannot turn on the feed of {name}: {error}"));
            source.enable_feed(name, size).map_err(failed)?;
            note(format!("turned on the feed of {name}, with {size} per partition"));
        }
        Ok(list(source)?)
    }

    /// `known` are the keyspaces that [`FeedOffer::make`] has returned.
    pub(crate) fn extend(&self, known: &[Keyspace]) -> StandingOffer {
        StandingOffer {
            size: self.enable_feed.clone(),
            known: known.iter().map(|row| row.name.clone()).collect(),
        }
    }
}

/// Applies `--enable-feed` to keyspaces that appear later. The cluster does that itself only for a named reader of all keyspaces.
pub(crate) struct StandingOffer {
    size: Option<String>,
    /// A feed that an operator turns off in one of these stays off.
    known: BTreeSet<String>,
}

impl StandingOffer {
    /// Call this before a new copy of all keys. A keyspace that gets no feed is named, and then copied periodically.
    pub(crate) fn make(
        &mut self,
        source: &mut Source,
        wanted: impl Fn(&Keyspace) -> bool,
    ) -> Result<(), Error> {
        let keyspaces: Vec<Keyspace> = source.keyspaces()?.into_iter().filter(wanted).collect();
        for Keyspace { name, .. } in
            keyspaces.iter().filter(|row| !row.has_feed() && !self.known.contains(&row.name))
        {
            let warning = format!("warning: keyspace {name} has no feed, so its keys are {CONSEQUENCE}");
            match &self.size {
                Some(size) if !source.gossip_keyspaces()?.contains(name) => {
                    match source.enable_feed(name, size) {
                        Ok(()) => note(format!("turned on the feed of {name}, with {size} per partition")),
                        Err(error) => note(format!("{warning}. It cannot be turned on: {error}")),
                    }
                }
                _ => note(warning),
            }
        }
        self.known = keyspaces.into_iter().map(|row| row.name).collect();
        Ok(())
    }
}

/// `false` without a terminal.
fn ask(names: &[&String]) -> Result<bool, Failure> {
    if names.is_empty() || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(false);
    }
    let names: Vec<&str> = names.iter().map(|name| name.as_str()).collect();
    note(format!("These keyspaces have no feed, so their keys would be {CONSEQUENCE}: {}", names.join(", ")));
    note(format!(
        "Turn their feeds on? Each partition then keeps {DEFAULT_SIZE} of changes in memory. [y/N]"
    ));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(Failure::cannot)?;
    Ok(["yes", "y"].iter().any(|word| answer.trim().eq_ignore_ascii_case(word)))
}
