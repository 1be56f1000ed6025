//! Sends batches, resends them across failovers, and accounts for every key.

use std::io;
use std::time::Duration;

use keypact_client::recovery::SECOND_NS;
use keypact_client::recovery::retry::{Failure, Policy};
use keypact_data::rdb::Detail;
use keypact_node::internal::sorted::SortedMap;
use serde::Serialize;

use super::ledger::{Entry, Ledger, warn_unchecked};
use super::meter::{Pace, lead};
use super::peer::{Head, Peer, unexpected};
use super::writer::{Batch, Expect, Step};
use crate::clock::Clock;
use crate::host::channel::Receiver;
use crate::host::{self, Instant, thread};
use crate::link::{self, is_permanent, value_limit_in};
use crate::output::{counted, grouped, note};
use crate::registration::{Registration, Role};
use crate::server::Server;
use crate::unsupported::Unsupported;

const RETRY_FOR_NS: u64 = 30 * SECOND_NS;
const MAX_LISTED_PROBLEMS: usize = 1_000;
const MAX_NAME_BYTES: usize = 256;
/// Keypact's largest argument, assumed if the target does not report its own.
const DEFAULT_ARGUMENT_BYTES: usize = 16 << 20;
const TRANSIENT: [&str; 5] = ["UNCERTAIN", "TRYAGAIN", "CLUSTERDOWN", "LOADING", "BUSY"];
/// Errors that every later key would get too.
const FATAL: [&str; 5] = ["OOM", "READONLY", "MISCONF", "DISKFULL", "MOVED"];
const CHECKS_PER_BATCH: usize = 8_192;
/// A replica that serves stale reads gets this long to catch up, before a key counts as lost.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);
/// A key that is gone this close to its expiry time may have expired by the clock of another of the target's nodes.
const CLOCK_SKEW_MS: i64 = 1_000;
const LOST: &str = "the target no longer holds all of it: it was evicted, or a client changed it";
/// Starts the error for a list or stream that is shorter or longer than what was sent.
const OTHER_LENGTH: &str = "the target has";
const NO_FIELD_EXPIRY: &str = "some of its fields expire, which the target does not support (it needs Redis 7.4 or Valkey 9); \
                               upgrade the target, or HPERSIST the fields";

#[derive(Default, Serialize)]
#[doc(hidden)]
pub struct Report {
    pub keys: u64,
    pub libraries: u64,
    /// Keys that had expired, or were deleted during the scan.
    pub expired: u64,
    pub failed: u64,
    /// Whether nothing has failed.
    pub complete: bool,
    /// The keys that the target cannot hold. They count as failed too, unless their type may be left out.
    pub skipped: SortedMap<Unsupported, u64>,
    /// The failed keys that the target acknowledged, and no longer held at the end.
    pub lost: u64,
    /// The partly evicted keys that were deleted.
    #[serde(skip)]
    pub(super) dropped: u64,
    /// The skipped keys with their databases, if they were [asked for](Target::listing_skipped_keys).
    #[serde(skip)]
    pub(super) skipped_keys: Vec<((u64, Vec<u8>), Unsupported)>,
    pub seconds: f64,
    /// The first failures. Standard error has them all.
    problems: Vec<Problem>,
}

#[derive(Serialize)]
struct Problem {
    what: String,
    reason: String,
}

pub(super) struct Target {
    server: Server,
    /// The connection, and the database that it is known to have selected.
    connection: Option<(Peer, Option<u64>)>,
    /// The first error of the key in progress, which can span batches.
    error: Option<String>,
    ledger: Ledger,
    accepts_evictions: bool,
    lists_skipped_keys: bool,
    is_keypact: bool,
    allowed_missing: Vec<Unsupported>,
    pub(super) clock: Option<Clock>,
    report: Report,
}

fn has_code(error: &str, codes: &[&str]) -> bool {
    codes.contains(&error.split(' ').next().unwrap_or_default())
}

/// Versions differ in how they quote the name.
fn lacks_field_expiry(error: &str) -> bool {
    error.strip_prefix("ERR unknown command ").is_some_and(|rest| rest.get(1..11) == Some("HPEXPIREAT"))
}

pub(super) fn is_fatal(error: &str) -> bool {
    has_code(error, &FATAL)
}

/// Whether the user may run the command, but not on its key.
pub(super) fn denies_key(error: &str) -> bool {
    has_code(error, &["NOPERM"]) && error.contains("to access") && error.contains("key")
}

/// Whether this error of either side belongs to its key, and not to the server, the user or the database.
pub(super) fn concerns_one_key(error: &str) -> bool {
    let is_denied = has_code(error, &["NOPERM"]) && !denies_key(error);
    let lacks_dump = error.starts_with("ERR unknown command") && error.to_ascii_uppercase().contains("DUMP");
    let is_of_server = is_fatal(error) || has_code(error, &link::TRANSIENT) || lacks_dump;
    !is_of_server && !is_denied && !error.contains("DB index")
}

pub(super) fn quoted(name: &[u8]) -> String {
    let (shown, rest) = name.split_at(name.len().min(MAX_NAME_BYTES));
    format!("\"{}\"{}", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

impl Target {
    pub(super) fn open(server: Server, replace: bool) -> io::Result<Target> {
        let mut peer = server.connect()?;
        let is_copied = |database: &u64| server.database.is_none_or(|only| only == *database);
        if !replace && let Some(database) = peer.key_counts(server.database)?.into_keys().find(is_copied) {
            return Err(io::Error::other(format!(
                "database {database} of the target holds keys; pass --replace to overwrite those with the same names"
            )));
        }
        Ok(Target {
            clock: Clock::read(&mut peer)?,
            is_keypact: peer.knows("KEYSPACE")?,
            allowed_missing: Vec::new(),
            server,
            connection: Some((peer, None)),
            error: None,
            ledger: Ledger::new(),
            accepts_evictions: false,
            lists_skipped_keys: false,
            report: Report::default(),
        })
    }

    /// Fences the writes of earlier copies. The next batch gets a connection of the new epoch.
    pub(super) fn register(&mut self) -> io::Result<()> {
        self.server.registration =
            Registration::make(&self.server, self.server.database, Role::Copy, || Ok(()))?;
        self.connection.take_if(|_| self.server.registration.is_some());
        Ok(())
    }

    /// For a mirror, which no client writes to: a key that is not whole is deleted, and is no failure.
    pub(super) fn accepting_evictions(self, accepts_evictions: bool) -> Target {
        Target { accepts_evictions, ..self }
    }

    pub(super) fn listing_skipped_keys(self) -> Target {
        Target { lists_skipped_keys: true, ..self }
    }

    /// Keys of these types are no failure if the target cannot hold them.
    pub(super) fn allow_missing(&mut self, types: &[Unsupported]) {
        self.allowed_missing = types.to_vec();
    }

    pub(super) fn max_argument_bytes(&mut self) -> io::Result<usize> {
        let (peer, _) = self.connection.as_mut().expect("a new target is connected");
        let Ok(reply) = peer.call(&[b"CONFIG", b"GET", b"proto-max-bulk-len"])? else {
            let info = peer.call(&[b"INFO", b"server"])?.unwrap_or_default().concat();
            return Ok(value_limit_in(&String::from_utf8_lossy(&info)).unwrap_or(DEFAULT_ARGUMENT_BYTES));
        };
        let limit = reply.last().and_then(|text| String::from_utf8_lossy(text).parse::<u32>().ok());
        Ok(limit.map_or(DEFAULT_ARGUMENT_BYTES, |limit| limit as usize))
    }

    /// A server without `XNACK` refuses the stream types of Redis 8.8.
    pub(super) fn stream_detail(&mut self) -> io::Result<Detail> {
        let (peer, _) = self.connection.as_mut().expect("a new target is connected");
        let is_unknown = peer.call(&[b"COMMAND", b"INFO", b"XNACK"])?.is_ok_and(|info| info.is_empty());
        Ok(if is_unknown { Detail::Portable } else { Detail::All })
    }

    pub(super) fn run(mut self, batches: Receiver<Batch>) -> io::Result<Report> {
        let (mut pace, mut sent_bytes) = (Pace::new(), 0);
        for batch in batches {
            let (errors, percent) = (self.send(&batch)?, batch.percent);
            sent_bytes += batch.commands.len() as u64;
            let cleanup = self.account(batch, errors)?;
            self.send(&cleanup)?;
            if pace.is_due() {
                let keys = counted(self.report.keys, "key");
                note(format!("{}{keys} copied, {} MiB sent", lead(percent), grouped(sent_bytes >> 20)));
            }
        }
        self.check_copied_keys()?;
        Ok(Report { complete: self.report.failed == 0, ..self.report })
    }

    /// Reports the copied keys that are gone or incomplete. Except in a mirror it deletes none, since a client may have made the change.
    fn check_copied_keys(&mut self) -> io::Result<()> {
        let (mut entries, mut has_settled) = (self.ledger.drain()?.peekable(), false);
        while let Some(first) = entries.next() {
            let mut part = vec![first?];
            let database = part[0].database;
            while part.len() < CHECKS_PER_BATCH
                && let Some(entry) =
                    entries.next_if(|entry| entry.as_ref().is_ok_and(|e| e.database == database))
            {
                part.push(entry?);
            }
            let mut checks = Batch { database, ..Batch::default() };
            for Entry { command, key, reply, .. } in &part {
                keypact_resp::encode_command(&[command, key], &mut checks.commands);
                checks.steps.push(Step::Reply(Expect::Intact(*reply)));
            }
            let mut errors = self.send(&checks)?;
            let is_unexplained = |(entry, error): (&Entry, &Option<String>)| {
                error.is_some() && !self.has_passed(entry.expires_ms)
            };
            if !has_settled && part.iter().zip(&errors).any(is_unexplained) {
                thread::sleep(SETTLE_PAUSE);
                (errors, has_settled) = (self.send(&checks)?, true);
            }
            let mut cleanup = Batch { database, ..Batch::default() };
            for (entry, error) in part.into_iter().zip(errors) {
                match error {
                    None => {}
                    Some(error) if error == LOST && self.accepts_evictions => {
                        self.report.dropped += 1;
                        unlink(&entry.key, &mut cleanup)
                    }
                    Some(error) if error == LOST => self.lose(&entry),
                    Some(error) => {
                        warn_unchecked(error);
                        return Ok(());
                    }
                }
            }
            self.send(&cleanup)?;
        }
        Ok(())
    }

    /// Whether the target is known to have reached this Unix time.
    fn has_passed(&self, unix_ms: i64) -> bool {
        self.clock.is_some_and(|clock| unix_ms <= clock.now_ms())
    }

    fn lose(&mut self, entry: &Entry) {
        self.report.keys -= 1;
        if self.has_passed(entry.expires_ms.saturating_sub(CLOCK_SKEW_MS)) {
            self.report.expired += 1;
        } else {
            self.report.lost += 1;
            self.problem(
                format!("key {} of database {}", quoted(&entry.key), entry.database),
                LOST.to_owned(),
            );
        }
    }

    /// Returns each command's error, if it had one.
    fn send(&mut self, batch: &Batch) -> io::Result<Vec<Option<String>>> {
        let expected = batch
            .steps
            .iter()
            .filter_map(|step| if let Step::Reply(expect) = step { Some(*expect) } else { None });
        let expected: Vec<Expect> = expected.collect();
        if expected.is_empty() {
            return Ok(Vec::new());
        }
        let policy = Policy {
            max_ns: SECOND_NS,
            retries_max: u32::MAX,
            deadline_ns: Some(RETRY_FOR_NS),
            ..Policy::default()
        };
        let (mut retry, mut failed_at) = (policy.begin(true, 0), None);
        loop {
            let error = match self.try_send(batch, &expected) {
                Ok(errors) => return Ok(errors),
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => error,
            };
            let failed_at = failed_at.get_or_insert_with(|| {
                note(format!("retrying: {error}"));
                Instant::now()
            });
            let elapsed_ns = failed_at.elapsed().as_nanos() as u64;
            let wait_ns =
                retry.failed(Failure::Uncertain, None, elapsed_ns, host::random()?).map_err(|_| error)?;
            thread::sleep(Duration::from_nanos(wait_ns));
            self.server.addresses.rotate_left(1);
        }
    }

    fn try_send(&mut self, batch: &Batch, expected: &[Expect]) -> io::Result<Vec<Option<String>>> {
        let (mut peer, selected) = match self.connection.take() {
            Some(connection) => connection,
            None => (self.server.connect()?, None),
        };
        if selected != Some(batch.database)
            && let Err(error) = peer.call(&[b"SELECT", batch.database.to_string().as_bytes()])?
        {
            if has_code(&error, &TRANSIENT) {
                return Err(io::Error::other(error));
            }
            return Ok(vec![Some(error); expected.len()]);
        }
        // All replies are read first, so that no command of this try is still running during the next.
        let errors: Vec<_> = peer
            .send_encoded(&batch.commands)
            .and_then(|()| expected.iter().map(|expect| check_reply(&mut peer, *expect)).collect())
            .inspect_err(|_| self.server.note_unknown_outcome())?;
        if errors.iter().flatten().any(|error| has_code(error, &["UNCERTAIN"])) {
            self.server.note_unknown_outcome();
        }
        if let Some(error) = errors.iter().flatten().find(|error| has_code(error, &TRANSIENT)) {
            return Err(io::Error::other(error.clone()));
        }
        self.connection = Some((peer, Some(batch.database)));
        Ok(errors)
    }

    /// Returns the commands that delete the failed keys, so that neither a part nor an earlier value passes for the copy.
    fn account(&mut self, batch: Batch, errors: Vec<Option<String>>) -> io::Result<Batch> {
        let (mut errors, mut cleanup) =
            (errors.into_iter(), Batch { database: batch.database, ..Batch::default() });
        for step in batch.steps {
            match step {
                Step::Reply(_) => match errors.next().expect("every command has a reply") {
                    Some(error) if has_code(&error, &FATAL) => return Err(io::Error::other(error)),
                    error => self.error = self.error.take().or(error),
                },
                Step::Key { key, error, is_multipart, is_deletable, expires_ms, check, unsupported } => {
                    match error.or(self.error.take()) {
                        None => {
                            self.report.keys += 1;
                            self.ledger.push(batch.database, &key, expires_ms, check);
                        }
                        Some(reason) if self.accepts_evictions && reason.starts_with(OTHER_LENGTH) => {
                            self.report.dropped += 1;
                            unlink(&key, &mut cleanup)
                        }
                        Some(reason) => {
                            // If the source's value cannot be read, the target's may be one that its user has rebuilt.
                            let is_unread = denies_key(&reason) || Unsupported::of_refusal(&reason).is_some();
                            if is_deletable && (is_multipart || (concerns_one_key(&reason) && !is_unread)) {
                                unlink(&key, &mut cleanup);
                            }
                            self.fail_key((batch.database, key), reason, unsupported);
                        }
                    }
                }
                Step::Library { code } => match self.error.take() {
                    None => self.report.libraries += 1,
                    // An earlier try may have loaded it.
                    Some(reason) if reason.contains("already exists") && self.has_library(&code) => {
                        self.report.libraries += 1
                    }
                    Some(reason) => {
                        let header = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
                        self.problem(format!("function library {}", quoted(header)), reason);
                    }
                },
                Step::Expired => self.report.expired += 1,
                Step::Omitted { what, reason } => self.problem(what, reason),
            }
        }
        Ok(cleanup)
    }

    /// Whether the target is known to hold a library with exactly this code.
    fn has_library(&mut self, code: &[u8]) -> bool {
        let Some((mut peer, selected)) = self.connection.take() else { return false };
        let Ok(reply) = peer.call(&[b"FUNCTION", b"LIST", b"WITHCODE"]) else { return false };
        self.connection = Some((peer, selected));
        reply.is_ok_and(|fields| fields.iter().any(|field| field == code))
    }

    /// `suspected` is why the target may be unable to hold the key.
    fn fail_key(&mut self, key: (u64, Vec<u8>), reason: String, suspected: Option<Unsupported>) {
        let what = format!("key {} of database {}", quoted(&key.1), key.0);
        let lacks_type = reason.starts_with("ERR unknown command") || has_code(&reason, &["UNSUPPORTED"]);
        let unsupported = match suspected {
            _ if reason == NO_FIELD_EXPIRY => Some(Unsupported::FieldExpiry),
            _ if Unsupported::of_refusal(&reason).is_some() => suspected,
            Some(Unsupported::Json | Unsupported::Suggestions) => suspected.filter(|_| lacks_type),
            // Redis has the command, but refuses Keypact's format.
            Some(Unsupported::Bloom) => {
                suspected.filter(|_| lacks_type || (!self.is_keypact && has_code(&reason, &["ERR"])))
            }
            _ => suspected,
        };
        if let Some(unsupported) = unsupported.or(concerns_one_key(&reason).then_some(Unsupported::Refused)) {
            *self.report.skipped.entry(unsupported).or_default() += 1;
            self.report.skipped_keys.extend(self.lists_skipped_keys.then_some((key, unsupported)));
            if self.allowed_missing.contains(&unsupported) {
                return note(format!("left out: {what}: {reason}"));
            }
        }
        self.problem(what, reason);
    }

    fn problem(&mut self, what: String, reason: String) {
        note(format!("not copied: {what}: {reason}"));
        self.report.failed += 1;
        if self.report.problems.len() < MAX_LISTED_PROBLEMS {
            self.report.problems.push(Problem { what, reason });
        }
    }
}

fn unlink(key: &[u8], batch: &mut Batch) {
    keypact_resp::encode_command(&[b"UNLINK", key], &mut batch.commands);
    batch.steps.push(Step::Reply(Expect::Success));
}

fn check_reply(peer: &mut Peer, expect: Expect) -> io::Result<Option<String>> {
    match peer.head()? {
        Head::Array(count) => {
            (0..count).try_fold(None, |error, _| Ok(error.or(check_item(peer.head()?, peer, expect)?)))
        }
        head => check_item(head, peer, expect),
    }
}

fn check_item(head: Head, peer: &mut Peer, expect: Expect) -> io::Result<Option<String>> {
    Ok(match (head, expect) {
        (Head::Error(error), Expect::Entry) if error.contains("equal or smaller") => None,
        (Head::Error(error), Expect::Intact(_)) if has_code(&error, &["WRONGTYPE"]) => Some(LOST.to_owned()),
        (Head::Error(error), _) if lacks_field_expiry(&error) => Some(NO_FIELD_EXPIRY.to_owned()),
        (Head::Error(error), _) => Some(error),
        (Head::Integer(found), Expect::Length(length)) if found as u64 != length => {
            Some(format!("{OTHER_LENGTH} {} instead of {length}", counted(found, "element")))
        }
        (Head::Integer(found), Expect::Intact(least)) if (found as u64) < least => Some(LOST.to_owned()),
        (Head::Bulk(length), _) => peer.end_bulk(length).map(|()| None)?,
        (Head::Array(_), _) => return Err(unexpected()),
        _ => None,
    })
}
