//! Turns values into batches of ordinary commands, which every kind of keyspace accepts at any size.
//!
//! Invariant: a batch may be sent again after any part of it was applied. A key's first command resets it. A list
//! that continues from the previous batch is trimmed first, and a stream continues in a transaction.
//!
//! Every deadline is passed on as it is, and the target decides what has expired.

use std::io;

use bytes::BytesMut;
use keypact_data::internal::values::{Kind, Shape, Suggestion};
use keypact_data::rdb::{Detail, MAX_PAYLOAD_BYTES};
use keypact_node::internal::NodeBug;
use keypact_resp::{encode_bulk, encode_command};

use super::ledger::Check;
use super::meter::Meter;
use crate::host;
use crate::host::channel::Sender;
use crate::unsupported::Unsupported;

const BATCH_STEPS: usize = 16_384;
const BATCH_BYTES: usize = 2 << 20;
/// A collection's items are sent in commands of about this size.
const CHUNK_BYTES: usize = 32 << 10;
/// Keypact closes a connection whose command is larger than these.
const MAX_ARGUMENTS: usize = 1 << 20;
const MAX_KEY_BYTES: usize = 16 << 20;
const COMMAND_SLACK_BYTES: usize = 64 << 10;

/// Whether a target with this limit could have a key with a name this long. It closes the connection at a longer one.
pub(super) fn can_name(key: &[u8], limit: usize) -> bool {
    key.len() <= limit.min(MAX_KEY_BYTES)
}

/// Whether a target with this limit takes a command with arguments of these sizes.
pub(super) fn fits(mut sizes: impl Iterator<Item = usize> + Clone, limit: usize) -> bool {
    sizes.clone().sum::<usize>() <= limit + COMMAND_SLACK_BYTES && sizes.all(|size| size <= limit)
}

pub(super) const LONG_NAME: &str = "its name is too long for the target";

/// The reason for a key with a command that does not [fit](fits).
pub(super) fn too_large(limit: usize) -> String {
    format!("a part of it exceeds the target's limit of {limit} bytes")
}

/// What a command's reply must be.
#[derive(Clone, Copy)]
pub(super) enum Expect {
    Success,
    /// For commands that advance a stream: success, or the error of an `XADD` that is repeated.
    Entry,
    Length(u64),
    /// For the final [`Check`] of a key.
    Intact(u64),
}

pub(super) enum Step {
    Reply(Expect),
    /// The commands of a key have ended. If it failed and `is_multipart`, a part of it may have been written.
    Key {
        key: Vec<u8>,
        error: Option<String>,
        is_multipart: bool,
        /// Otherwise its name is too long for any command.
        is_deletable: bool,
        expires_ms: Option<i64>,
        check: Check,
        /// Why a target may be unable to hold it.
        unsupported: Option<Unsupported>,
    },
    Library {
        code: Vec<u8>,
    },
    Expired,
    Omitted {
        what: String,
        reason: String,
    },
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) database: u64,
    pub(super) commands: BytesMut,
    pub(super) steps: Vec<Step>,
    /// How much of the source had been read at its end.
    pub(super) percent: Option<u64>,
}

/// The key being written.
#[derive(Default)]
struct Current {
    key: Vec<u8>,
    /// Unix milliseconds.
    expiry: Option<i64>,
    has_sent_expiry: bool,
    check: Check,
    is_expired: bool,
    error: Option<String>,
    commands: u64,
    kind: Option<Kind>,
    items_sent: u64,
    items_in_chunk: usize,
    /// The deadlines and names of the chunk's expiring fields.
    deadlines: Vec<(u64, Vec<u8>)>,
    expiring_fields: u64,
    last_deadline_ms: u64,
    unsupported: Option<Unsupported>,
}

#[derive(Default)]
pub(super) struct Writer {
    batches: Option<Sender<Batch>>,
    max_argument_bytes: usize,
    replace: bool,
    only_database: Option<u64>,
    stream_detail: Detail,
    /// The limit for `RESTORE`, if it is higher than `max_argument_bytes`.
    max_payload_bytes: usize,
    in_transaction: bool,
    overwrites: bool,
    meter: Meter,
    batch: Batch,
    current: Current,
    /// Encoded items that wait for their command.
    chunk: BytesMut,
}

impl Writer {
    pub(super) fn new(batches: Sender<Batch>, max_argument_bytes: usize, replace: bool) -> Writer {
        Writer { batches: Some(batches), max_argument_bytes, replace, ..Writer::default() }
    }

    /// Makes [`Writer::enter`] refuse all other databases.
    pub(super) fn restricted_to(self, only_database: Option<u64>) -> Writer {
        Writer { only_database, ..self }
    }

    /// Limits streams to the state that the target can store. Every server that stores all of it also takes large payloads.
    pub(super) fn with_stream_detail(self, stream_detail: Detail) -> Writer {
        let max_payload_bytes = if stream_detail == Detail::All { MAX_PAYLOAD_BYTES } else { 0 };
        Writer { stream_detail, max_payload_bytes, ..self }
    }

    /// The source's reader reports to it, and each batch carries its percentage.
    pub(super) fn meter(&self) -> Meter {
        self.meter.clone()
    }

    pub(super) fn stream_detail(&self) -> Detail {
        self.stream_detail
    }

    /// For checking a file.
    pub(super) fn discarding() -> Writer {
        Writer::default()
    }

    /// For a target whose keys are in use. No batch ends within a key, and a key that has vanished at the source is deleted.
    pub(super) fn overwrite_in_place(&mut self) {
        self.overwrites = true;
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.set_transaction(false);
        let next = Batch { database: self.batch.database, ..Batch::default() };
        let batch = Batch { percent: self.meter.percent(), ..std::mem::replace(&mut self.batch, next) };
        let sent = self.batches.as_ref().map_or(Ok(()), |batches| batches.send(batch));
        sent.map_err(|_| io::Error::other("the target has failed"))
    }

    fn set_transaction(&mut self, is_open: bool) {
        if std::mem::replace(&mut self.in_transaction, is_open) != is_open {
            encode_command(&[if is_open { &b"MULTI"[..] } else { b"EXEC" }], &mut self.batch.commands);
            self.batch.steps.push(Step::Reply(Expect::Entry));
        }
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        let is_full = self.batch.steps.len() >= BATCH_STEPS || self.batch.commands.len() >= BATCH_BYTES;
        let splits_key = self.overwrites && self.current.commands > 0;
        if is_full && !splits_key { self.flush() } else { Ok(()) }
    }

    pub(super) fn select(&mut self, database: u64) -> io::Result<()> {
        self.flush().map(|()| self.batch.database = database)
    }

    pub(super) fn only_database(&self) -> Option<u64> {
        self.only_database
    }

    pub(super) fn can_name(&self, key: &[u8]) -> bool {
        can_name(key, self.max_argument_bytes)
    }

    pub(super) fn copies(&self, database: u64) -> bool {
        self.only_database.is_none_or(|only| only == database)
    }

    /// Selects the database of the next keys, if that is another. Returns false if its keys are not to be copied.
    pub(super) fn enter(&mut self, database: u64) -> io::Result<bool> {
        let is_copied = self.copies(database);
        if is_copied && database != self.batch.database {
            self.select(database)?;
        }
        Ok(is_copied)
    }

    /// Reports something other than a key that is not copied.
    pub(super) fn omit(&mut self, what: &str, reason: &str) {
        self.batch.steps.push(Step::Omitted { what: what.to_owned(), reason: reason.to_owned() });
    }

    pub(super) fn library(&mut self, code: &[u8]) -> io::Result<()> {
        let words: &[&[u8]] = if self.replace {
            &[b"FUNCTION", b"LOAD", b"REPLACE", code]
        } else {
            &[b"FUNCTION", b"LOAD", code]
        };
        if code.len() > self.max_argument_bytes {
            self.omit("a function library", "it is too large for the target");
        } else {
            encode_command(words, &mut self.batch.commands);
            self.batch.steps.extend([Step::Reply(Expect::Success), Step::Library { code: code.to_vec() }]);
        }
        self.flush()
    }

    pub(super) fn begin(&mut self, key: Vec<u8>, expiry: Option<i64>) {
        // A missing key has such a deadline, and `SET` would refuse it.
        let past_ms =
            if NodeBug::ToolTrustsOwnClock.is_planted() { host::wall_ms().cast_signed() } else { 0 };
        let is_expired = expiry.is_some_and(|at_ms| at_ms <= past_ms);
        self.current = Current { key, expiry, is_expired, ..Current::default() };
        self.chunk.clear();
    }

    /// Gives up the current key. The rest of its value is ignored.
    pub(super) fn fail(&mut self, reason: impl ToString) {
        if self.current.error.is_none() {
            let reason = self.current.error.insert(reason.to_string());
            self.current.unsupported = Unsupported::of_refusal(reason);
        }
    }

    pub(super) fn is_ignoring(&self) -> bool {
        self.batches.is_none() || self.current.is_expired || self.current.error.is_some()
    }

    fn accepts(&mut self, arguments: &[&[u8]], limit: usize) -> bool {
        let sizes = arguments.iter().map(|argument| argument.len()).chain([self.current.key.len()]);
        let has_long_name = !self.can_name(&self.current.key);
        if !self.is_ignoring()
            && (has_long_name || !fits(sizes, limit) || arguments.len() + 2 > MAX_ARGUMENTS)
        {
            self.fail(if has_long_name { LONG_NAME.to_owned() } else { too_large(limit) });
            self.current.unsupported = Some(Unsupported::TooLarge);
        }
        !self.is_ignoring()
    }

    /// Starts `name key`, which `count` arguments will follow.
    fn start_command(&mut self, name: &str, count: usize, expect: Expect) {
        self.batch.commands.extend_from_slice(format!("*{}\r\n", count + 2).as_bytes());
        encode_bulk(name.as_bytes(), &mut self.batch.commands);
        encode_bulk(&self.current.key, &mut self.batch.commands);
        self.batch.steps.push(Step::Reply(expect));
        self.current.commands += 1;
    }

    /// Adds `name key arguments`.
    pub(super) fn command(&mut self, name: &str, arguments: &[&[u8]], expect: Expect) -> io::Result<()> {
        self.flush_if_full()?;
        let payload_bytes = if name == "RESTORE" { self.max_payload_bytes } else { 0 };
        if self.accepts(arguments, self.max_argument_bytes.max(payload_bytes)) {
            // A lost entry cannot be added once a later one has raised the stream's last ID.
            let continues = self.in_transaction || self.batch.steps.is_empty();
            self.set_transaction(continues && matches!(expect, Expect::Entry));
            self.start_command(name, arguments.len(), expect);
            arguments.iter().for_each(|argument| encode_bulk(argument, &mut self.batch.commands));
        }
        Ok(())
    }

    /// Sets the reply that `command` must give for the current key once the copy has ended.
    pub(super) fn expect_length(&mut self, command: &'static str, length: u64) {
        // A missing key has length 0 too.
        if length > 0 {
            self.current.check = Check { command, reply: length };
        }
    }

    pub(super) fn string(&mut self, value: &[u8]) -> io::Result<()> {
        self.current.has_sent_expiry = true;
        match self.current.expiry {
            Some(at_ms) => {
                self.command("SET", &[value, b"PXAT", at_ms.to_string().as_bytes()], Expect::Success)
            }
            None => self.command("SET", &[value], Expect::Success),
        }
    }

    /// Adds an element of a collection. Its name or its value is empty if the type has none.
    pub(super) fn item(&mut self, kind: Kind, name: &[u8], value: &[u8]) -> io::Result<()> {
        if self.accepts(&[name, value], self.max_argument_bytes) {
            if self.chunk.len() + name.len() + value.len() > CHUNK_BYTES {
                self.send_chunk()?;
            }
            kind.commands().element(name, value).for_each(|part| encode_bulk(part, &mut self.chunk));
            self.current.kind = Some(kind);
            self.current.items_in_chunk += 1;
        }
        Ok(())
    }

    /// Adds a chunk of a value that has Keypact's own format. Loading a chunk can be repeated, and fails if the key has vanished.
    pub(super) fn chunk(&mut self, kind: Kind, cursor: u64, bytes: &[u8]) -> io::Result<()> {
        if self.current.commands == 0 {
            self.current.unsupported = (kind == Kind::Bloom).then_some(Unsupported::Bloom);
            self.command("UNLINK", &[], Expect::Success)?;
        }
        self.command(kind.commands().add, &[cursor.to_string().as_bytes(), bytes], Expect::Success)
    }

    /// Writes a whole JSON document.
    pub(super) fn document(&mut self, text: &[u8]) -> io::Result<()> {
        self.current.unsupported = Some(Unsupported::Json);
        self.command("UNLINK", &[], Expect::Success)?;
        self.command(Kind::Json.commands().add, &[b"$", text], Expect::Success)
    }

    /// Adds an entry of a dictionary of suggestions.
    pub(super) fn suggestion(&mut self, suggestion: Suggestion<'_>) -> io::Result<()> {
        let commands = Kind::Suggestions.commands();
        if self.current.commands == 0 {
            self.current.unsupported = Some(Unsupported::Suggestions);
            self.command("UNLINK", &[], Expect::Success)?;
        }
        self.current.items_sent += 1;
        self.expect_length(commands.length, self.current.items_sent);
        suggestion.additions(|words| self.command(commands.add, words, Expect::Success))
    }

    /// Adds a hash field. Its deadline is in Unix milliseconds.
    pub(super) fn field(&mut self, name: &[u8], value: &[u8], deadline_ms: Option<u64>) -> io::Result<()> {
        self.item(Kind::Hash, name, value)?;
        self.current.deadlines.extend(deadline_ms.map(|at_ms| (at_ms, name.to_vec())));
        Ok(())
    }

    /// Follows the `HSET` of a chunk.
    fn send_deadlines(&mut self) -> io::Result<()> {
        let mut deadlines = std::mem::take(&mut self.current.deadlines);
        deadlines.sort_unstable();
        for equal in deadlines.chunk_by(|first, second| first.0 == second.0) {
            let (at_ms, count) = (equal[0].0.to_string(), equal.len().to_string());
            let mut arguments = vec![at_ms.as_bytes(), b"FIELDS", count.as_bytes()];
            arguments.extend(equal.iter().map(|(_, name)| &name[..]));
            self.command("HPEXPIREAT", &arguments, Expect::Success)?;
            self.current.last_deadline_ms = self.current.last_deadline_ms.max(equal[0].0);
        }
        self.current.expiring_fields += deadlines.len() as u64;
        Ok(())
    }

    fn send_chunk(&mut self) -> io::Result<()> {
        let Some(kind) = self.current.kind.filter(|_| !self.is_ignoring()) else { return Ok(()) };
        let (commands, is_sequence) = (kind.commands(), kind.commands().shape == Shape::Sequence);
        match (self.current.items_sent, is_sequence) {
            (0, _) => self.command("UNLINK", &[], Expect::Success)?,
            // In the same batch as the `RPUSH`, whose earlier try it undoes.
            (sent, true) => {
                self.command("LTRIM", &[b"0", (sent - 1).to_string().as_bytes()], Expect::Success)?
            }
            _ => self.flush_if_full()?,
        }
        let items = std::mem::take(&mut self.current.items_in_chunk);
        self.current.items_sent += items as u64;
        let expect = if is_sequence { Expect::Length(self.current.items_sent) } else { Expect::Success };
        self.start_command(commands.add, items * commands.width(), expect);
        self.batch.commands.extend_from_slice(&self.chunk);
        self.chunk.clear();
        self.send_deadlines()?;
        // Only the fields without a deadline must still exist at the end.
        self.expect_length(commands.length, self.current.items_sent - self.current.expiring_fields);
        Ok(())
    }

    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.set_transaction(false);
        self.send_chunk()?;
        if self.overwrites && self.current.commands == 0 && self.current.error.is_none() {
            self.start_command("UNLINK", 0, Expect::Success);
            (self.current.is_expired, self.current.has_sent_expiry) = (true, true);
        }
        if let Some(at_ms) =
            self.current.expiry.filter(|_| self.current.commands > 0 && !self.current.has_sent_expiry)
        {
            self.command("PEXPIREAT", &[at_ms.to_string().as_bytes()], Expect::Success)?;
        }
        let Current { expiring_fields, items_sent, last_deadline_ms, .. } = self.current;
        let Current { key, expiry, check, is_expired, error, commands, unsupported, .. } =
            std::mem::take(&mut self.current);
        // A hash also expires with its last field.
        let emptied_ms =
            (expiring_fields > 0 && expiring_fields == items_sent).then_some(last_deadline_ms as i64);
        let expires_ms = expiry.into_iter().chain(emptied_ms).min();
        let is_multipart = commands + u64::from(error.is_some()) > 1;
        let is_deletable = self.can_name(&key);
        let is_gone = is_expired || (commands == 0 && error.is_none());
        self.batch.steps.push(if is_gone {
            Step::Expired
        } else {
            Step::Key { key, error, is_multipart, is_deletable, expires_ms, check, unsupported }
        });
        self.flush_if_full()
    }
}
