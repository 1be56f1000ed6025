//! The target of an export: who may write to it, and the transactions that do.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_resp::{Arguments, CommandParser, Value};

use super::keyspaces::Keyspaces;
use super::skipped::Overflow;
use super::state::{ExportState, STATE_KEY, Stage};
use super::{FinishRequest, Stop};
use crate::host::channel::{Receiver, sync_channel};
use crate::host::{self, thread};
use crate::import::batch::capacity;
use crate::import::layout::Layout;
use crate::import::task::Complaints;
use crate::journal::{Journal, Outcome, refused};
use crate::link::{LIMITS, Link, Pipeline, error_in, info_field, is_permanent, number, permanent};
use crate::output::note;
use crate::registration::{Registration, Role};
use crate::seen::Seen;
use crate::server::Server;
use crate::target::{denies_key, quoted};
use crate::topology::{scan_all, scan_matching};
use crate::unsupported::Unsupported;

/// How long finishing waits for a target that does not answer.
const PATIENCE: Duration = Duration::from_secs(30);
/// Commands and bytes. Redis closes a connection that has queued 1 GiB, with about 100 bytes added to each command.
const REDIS_CAPACITY: (usize, usize) = (1 << 22, 384 << 20);
/// Commands and bytes at which a copy commits. Each commit waits for two round trips, and blocks the target while it runs.
const COPY_BATCH: (usize, usize) = (50_000, 4 << 20);
/// For each such time in the target's round trip, a copy puts one more of those into a commit, up to the limit.
const ROUND_TRIP_PER_BATCH: Duration = Duration::from_millis(10);
const BATCHES_MAX: usize = 8;
const QUEUED_PAGES: usize = 64;

/// Some keys of the target, with their database. `None` follows the last.
pub(super) type Page = io::Result<Option<(u64, Vec<Vec<u8>>)>>;

/// The commands of the next transaction.
#[derive(Default)]
pub(super) struct Batch {
    commands: Pipeline,
    /// `None` for the journal's database.
    selected: Option<u64>,
    /// The keys that the source's changes name.
    pub(super) keys: Vec<(u64, Bytes)>,
    /// Whether a full batch is committed in parts. Otherwise [`Standby::push`] fails.
    pub(super) is_divisible: bool,
}

pub(super) struct Standby {
    /// It has a cluster id if it is Keypact.
    pub(super) server: Server,
    pub(super) layout: Layout,
    journal: Journal,
    /// What the next commit stores.
    pub(super) state: ExportState,
    /// The part of the last committed state that only this process knows.
    overflow: Overflow,
    pub(super) batch: Batch,
    /// Set while a copy overwrites an earlier one in place.
    pub(super) seen: Option<Seen>,
    /// The skipped keys that this process has named.
    pub(super) named: Seen,
    pub(super) allowed_missing: Vec<Unsupported>,
    /// Set by a flush, with which Redis drops its indexes.
    pub(super) may_lack_indexes: bool,
    /// The databases that the target is known to have.
    databases: SortedSet<u64>,
    /// The source's cluster id.
    source: String,
    pub(super) replace: bool,
    /// This process, once it has tried to claim the target.
    owner: Option<(u64, u64)>,
    request: FinishRequest,
}

/// Repeats a request to the target until it succeeds or fails permanently, or until finishing has waited too long.
fn retry<T>(request: &FinishRequest, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let (mut first_failure, mut complaints) = (None, Complaints::default());
    loop {
        match attempt() {
            Err(error) if !is_permanent(&error) && !request.has_waited(&mut first_failure, PATIENCE) => {
                complaints.pause("target", &error)
            }
            result => return result,
        }
    }
}

impl Standby {
    /// Changes nothing.
    pub(super) fn open(server: &Server, request: FinishRequest) -> io::Result<Standby> {
        let (mut link, home) = (Link::new(server, None), server.database.unwrap_or(0));
        if info_field(&link.info("server")?, "keypact_version").is_some() {
            link.discover_nodes()?;
        } else if link.info("cluster")?.contains("cluster_enabled:1") {
            return Err(permanent(
                "the target is a Redis Cluster, which has no transactions across slots; follow into a standalone server or Keypact",
            ));
        } else if !link.has_absolute_deadlines()? {
            return Err(permanent("the target is older than Redis 7.0"));
        } else if info_field(&link.info("replication")?, "role") == Some("slave") {
            return Err(permanent("the target is a replica; name its primary"));
        }
        link.select(home)?;
        Ok(Standby {
            server: link.server().clone(),
            layout: Layout::read(&mut link, home)?,
            journal: Journal::new(link, home, STATE_KEY.into(), true),
            state: ExportState::default(),
            overflow: Overflow::default(),
            batch: Batch::default(),
            seen: None,
            named: Seen::default(),
            allowed_missing: Vec::new(),
            may_lack_indexes: false,
            databases: SortedSet::from([home]),
            source: String::new(),
            replace: false,
            owner: None,
            request,
        })
    }

    /// Runs `attempt` on a new connection, and again after each transient error.
    pub(super) fn ask<T>(&self, mut attempt: impl FnMut(&mut Link) -> io::Result<T>) -> io::Result<T> {
        let mut link = Link::new(&self.server, None);
        retry(&self.request, || attempt(&mut link))
    }

    pub(super) fn is_state_key(&self, database: u64, key: &[u8]) -> bool {
        database == self.journal.database && key == STATE_KEY.as_bytes()
    }

    pub(super) fn stored_state(&mut self) -> io::Result<Option<ExportState>> {
        self.journal.link.select(self.journal.database)?;
        ExportState::parse(&self.journal.link.require(&[b"GET", STATE_KEY.as_bytes()])?)
    }

    /// Fails if the cluster with this id may not be exported to the target. Changes nothing there.
    pub(super) fn check(&mut self, source: &str, replace: bool) -> io::Result<()> {
        if self.server.cluster_id.as_deref() == Some(source) {
            return Err(permanent("the target is a node of the source"));
        }
        (self.source, self.replace) = (source.to_owned(), replace);
        self.require_transactions(self.journal.database, STATE_KEY)?;
        let stored = self.stored_state()?;
        self.admit(stored).map(drop)
    }

    /// Fails if keys that begin with `prefix` cannot be written together with the cursor.
    pub(super) fn require_transactions(&self, database: u64, prefix: &str) -> io::Result<()> {
        if self.layout.is_transactional(database, prefix.as_bytes()) {
            return Ok(());
        }
        Err(permanent(format!(
            "the target's keyspace for {prefix}* in database {database} takes no part in transactions; \
             give it raft, chain or synchronous leader-follower replication"
        )))
    }

    /// The state from which to continue.
    fn admit(&self, stored: Option<ExportState>) -> io::Result<ExportState> {
        let (source, database) = (self.source.clone(), self.server.database);
        let Some(state) = stored else {
            if !self.replace {
                self.require_empty()?;
            }
            return Ok(ExportState { source, database, ..ExportState::default() });
        };
        let obstacle = match state.stage {
            Stage::Promoted => {
                return Err(permanent(format!(
                    "the target was promoted; to overwrite it, delete its key {STATE_KEY} and pass --replace"
                )));
            }
            _ if self.owner.is_some_and(|own| own < state.owner) => {
                return Err(permanent("another export has taken over the target"));
            }
            _ if state.source != source => {
                "the target holds a copy of another cluster, which may have writes that a recovered or restored one lacks"
            }
            _ if state.database != database => "the target holds a copy of other databases",
            Stage::Diverged => "the target differs from the source, since a change failed there",
            Stage::Following | Stage::Finished(_) => return Ok(state),
        };
        let is_same_source = (&state.source, state.database) == (&source, database);
        let keyspaces = if is_same_source { state.keyspaces.clone() } else { Keyspaces::default() };
        match self.replace {
            true => Ok(ExportState {
                source,
                database,
                stage: Stage::Following,
                cursor: None,
                keyspaces,
                ..state
            }),
            false => Err(needs_replace(obstacle)),
        }
    }

    fn require_empty(&self) -> io::Result<()> {
        scan_all(&self.server, self.server.database, |_, database, keys| match keys.is_empty() {
            true => Ok(()),
            false => Err(needs_replace(&format!("database {database} of the target holds keys"))),
        })
    }

    /// Reads the target's state and makes this process its owner. An earlier owner stops at its next commit.
    pub(super) fn claim(&mut self) -> io::Result<()> {
        self.rewrite_state(|standby, stored| {
            let mut state = standby.admit(stored)?;
            state.allowed_missing.clone_from(&standby.allowed_missing);
            state.owner = *standby.owner.get_or_insert((state.owner.0 + 1, host::random()? >> 1));
            Ok(state)
        })?;
        self.register()
    }

    /// Fences what earlier runs write outside the journal: periodic copies, deadlines, libraries and indexes. The journal fences itself.
    pub(super) fn register(&mut self) -> io::Result<()> {
        if self.server.cluster_id.is_some() && self.server.registration.is_none() {
            let mut check = || match self.journal.watch()?.as_bytes() == Some(&self.journal.stored[..]) {
                true => Ok(()),
                false => Err(permanent("another export has taken over the target")),
            };
            let register =
                || Registration::make(&self.server, self.server.database, Role::Follower, &mut check);
            self.server.registration = retry(&self.request, register)?;
        }
        Ok(())
    }

    /// Replaces the target's state with the result of `change`, even if another export stored it.
    pub(super) fn rewrite_state(
        &mut self,
        mut change: impl FnMut(&mut Standby, Option<ExportState>) -> io::Result<ExportState>,
    ) -> io::Result<()> {
        (self.batch, self.seen) = (Batch::default(), None);
        self.state = retry(&self.request.clone(), || {
            let stored = ExportState::parse(&self.journal.watch()?)?;
            let state = ExportState { serial: host::random()? >> 1, ..change(self, stored)? };
            self.journal.overwrite(&state.encode()).map(|()| state)
        })?;
        self.overflow = Overflow::default();
        Ok(())
    }

    /// Forgets the batch, a copy in progress, and the changes to the state since the last commit.
    pub(super) fn discard(&mut self) {
        (self.batch, self.seen) = (Batch::default(), None);
        self.state = serde_json::from_slice(&self.journal.stored).expect("this process has encoded it");
        self.state.skipped.overflow.clone_from(&self.overflow);
    }

    /// Adds a command to the batch.
    pub(super) fn push(&mut self, database: u64, command: &[&[u8]]) -> Result<(), Stop> {
        let limit = self.layout.max_argument_bytes;
        if command.iter().any(|argument| argument.len() > limit) {
            let what = describe(command.iter().copied());
            return Err(permanent(format!(
                "{what} has an argument over the target's limit of {limit} bytes"
            ))
            .into());
        }
        if !self.databases.contains(&database) {
            // Inside a transaction, the commands after a failed `SELECT` would run in the wrong database.
            let missing = |error| permanent(format!("cannot use database {database} of the target: {error}"));
            self.ask(|link| link.select(database)).map_err(missing)?;
            self.databases.insert(database);
        }
        self.make_room(command.iter().map(|argument| argument.len()).sum())?;
        self.select(database);
        self.batch.commands.push(command);
        Ok(())
    }

    /// The most commands and bytes in one transaction of the target.
    fn capacity(&self) -> (usize, usize) {
        if self.server.cluster_id.is_some() { capacity(&self.layout) } else { REDIS_CAPACITY }
    }

    /// Whether a copy should commit the batch. A distant target gets larger ones, so that the copy does not mostly wait.
    pub(super) fn has_large_batch(&self) -> bool {
        let further =
            self.journal.round_trip.unwrap_or_default().div_duration_f64(ROUND_TRIP_PER_BATCH) as usize;
        // The other half of the capacity is for the rest of the last key.
        let limit = |usual: usize, capacity: usize| {
            (usual * (1 + further).min(BATCHES_MAX)).min(capacity / 2).max(usual)
        };
        let (queued, (max_commands, max_bytes)) = (&self.batch.commands, self.capacity());
        queued.count >= limit(COPY_BATCH.0, max_commands)
            || queued.bytes.len() >= limit(COPY_BATCH.1, max_bytes)
    }

    fn make_room(&mut self, bytes: usize) -> Result<(), Stop> {
        let (max_commands, max_bytes) = self.capacity();
        let queued = &self.batch.commands;
        if queued.count == 0 || (queued.count < max_commands && queued.bytes.len() + bytes <= max_bytes) {
            return Ok(());
        }
        if !self.batch.is_divisible {
            return Err(Stop::BatchFull);
        }
        if self.state.cursor.take().is_some() {
            note("warning: a transaction is too large for the target, and is applied in parts");
        }
        self.commit()
    }

    fn select(&mut self, database: u64) {
        if self.batch.selected.replace(database).unwrap_or(self.journal.database) != database {
            self.batch.commands.push(&[b"SELECT", database.to_string().as_bytes()]);
        }
    }

    /// Applies the batch and stores the state, both exactly once or neither.
    pub(super) fn commit(&mut self) -> Result<(), Stop> {
        self.select(self.journal.database);
        let next_batch = Batch { is_divisible: self.batch.is_divisible, ..Batch::default() };
        let mut commands = std::mem::replace(&mut self.batch, next_batch).commands;
        loop {
            self.state.serial += 1;
            let next = self.state.encode();
            let outcome = retry(&self.request, || self.journal.try_commit(&commands, &next))?;
            let replies = match outcome.ok_or(Stop::StateChanged)? {
                Outcome::Refused(reason) => {
                    commands = self.without_denied_keys(commands).ok_or_else(|| refused(&reason))?;
                    continue;
                }
                Outcome::RepliesLost => Vec::new(),
                Outcome::Replies(replies) => replies,
            };
            self.overflow.clone_from(&self.state.skipped.overflow);
            return self.account(commands, &replies);
        }
    }

    /// The commands of a batch, each with its database.
    fn parse(&self, mut commands: Pipeline) -> Vec<(u64, Arguments)> {
        let mut parser = CommandParser::new(LIMITS);
        let mut database = self.journal.database;
        let mut parsed = Vec::new();
        while let Ok(Some(command)) = parser.next(&mut commands.bytes) {
            if command.get(0) == Some(b"SELECT") {
                database = command.get(1).and_then(number).unwrap_or(database);
            }
            parsed.push((database, command));
        }
        parsed
    }

    /// Skips the keys that the user may not write, and returns the other commands. `None` if the batch was refused for another reason.
    fn without_denied_keys(&mut self, commands: Pipeline) -> Option<Pipeline> {
        let rejections = std::mem::take(&mut self.journal.rejections);
        if rejections.is_empty() || !rejections.iter().all(|(_, error)| denies_key(error)) {
            return None;
        }
        let mut allowed = Pipeline::default();
        for (index, (database, command)) in self.parse(commands).iter().enumerate() {
            match rejections.binary_search_by_key(&index, |(index, _)| *index) {
                Ok(at) => {
                    let key = key_of(command.iter());
                    self.list_as_skipped(*database, key, Unsupported::Refused, &rejections[at].1);
                }
                Err(_) => allowed.push_all(command.iter()),
            }
        }
        Some(allowed)
    }

    /// Skips the keys that have outgrown the target. Any other error shows that the target is not what this export has written.
    fn account(&mut self, commands: Pipeline, replies: &[Value]) -> Result<(), Stop> {
        if replies.iter().find_map(error_in).is_none() {
            return Ok(());
        }
        let parsed = self.parse(commands);
        let mut outgrown = SortedMap::new();
        for ((database, command), reply) in parsed.iter().zip(replies) {
            let key = (*database, key_of(command.iter()));
            match error_in(reply) {
                Some(error) if is_about_size(&error) => _ = outgrown.insert(key, error),
                Some(error) if !outgrown.contains_key(&key) => {
                    (self.state.stage, self.state.cursor) = (Stage::Diverged, None);
                    self.commit()?;
                    let what = describe(command.iter());
                    return Err(needs_replace(&format!(
                        "{what} failed at the target, which another client may have written ({error})"
                    ))
                    .into());
                }
                _ => {}
            }
        }
        for ((database, key), error) in outgrown {
            self.skip(database, key, Unsupported::Refused, &error)?;
        }
        self.commit()
    }

    /// Lists the target's keys on a thread, which starts over after a transient error, and ends once the receiver is dropped.
    pub(super) fn list_keys(&self) -> Receiver<Page> {
        let (server, request, (pages, receiver)) =
            (self.server.clone(), self.request.clone(), sync_channel(QUEUED_PAGES));
        thread::spawn(move || {
            let send = |page: Page| pages.send(page).map_err(|_| permanent("the scan was stopped"));
            let scan =
                || scan_all(&server, server.database, |_, database, keys| send(Ok(Some((database, keys)))));
            send(retry(&request, scan).map(|()| None)).ok();
        });
        receiver
    }

    /// Passes the target's keys to `visit`, a page at a time, and starts over after a transient error.
    pub(super) fn for_each_page(
        &mut self,
        database: Option<u64>,
        prefix: &str,
        mut visit: impl FnMut(&mut Standby, &mut Link, u64, Vec<Vec<u8>>) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        // The names of keyspaces have no special characters of patterns.
        let (server, pattern, mut stop) = (self.server.clone(), format!("{prefix}*"), None);
        let scanned = retry(&self.request.clone(), || {
            scan_matching(&server, database, pattern.as_bytes(), |link, database, mut keys| {
                keys.retain(|key| !self.is_state_key(database, key));
                visit(self, link, database, keys).map_err(|reason| match reason {
                    Stop::Failed(error) => error,
                    reason => {
                        stop = Some(reason);
                        permanent("the scan was stopped")
                    }
                })
            })
        });
        stop.map_or(scanned.map_err(Stop::Failed), Err)
    }
}

pub(super) fn needs_replace(obstacle: &str) -> io::Error {
    permanent(format!("{obstacle}; pass --replace to delete its keys and copy the source"))
}

/// Whether the error is that of a limit which the target has not told.
fn is_about_size(error: &str) -> bool {
    ["exceeds", "larger than", "too large", "too long", "too big"].iter().any(|words| error.contains(words))
}

fn key_of<'a>(mut command: impl Iterator<Item = &'a [u8]>) -> &'a [u8] {
    let has_subcommand = command.next().is_some_and(|name| name.eq_ignore_ascii_case(b"XGROUP"));
    command.nth(usize::from(has_subcommand)).unwrap_or_default()
}

/// A command's name and key.
fn describe<'a>(command: impl Iterator<Item = &'a [u8]>) -> String {
    let mut command = command.peekable();
    let name = command.peek().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
    format!("{} of key {}", name.escape_ascii(), quoted(key_of(command)))
}
