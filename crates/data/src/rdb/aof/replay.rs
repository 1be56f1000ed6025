//! Replays an append-only file in memory, to find the keys that a server would hold after loading it.
//!
//! Sending the commands to a cluster would be wrong. A retry could apply one twice, `FLUSHALL` would delete other data, and a
//! key would expire before the later command that extends its life.
//!
//! Only the keys that commands name are held. The caller passes every command to [`Replay::preview`], loads the keys that
//! [`Replay::holds`] from the base, and passes every command to [`Replay::apply`]. It copies the other keys from the base itself.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use keypact_resp::{Arguments, ErrorReply, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::idempotence::LoggedAdd;
use crate::command::context::Write;
use crate::integer::integer;
use crate::rdb::read_libraries;
use crate::script::{self, Call, Digest, Engine, Environment};
use crate::store::Store;
use crate::store::slot::Slot;
use crate::values::json;
use crate::values::rdb::decode::{File, Key, Part, invalid};
use crate::values::rdb::restore::Builder;
use crate::values::rdb::{Detail, Edition, dump};
use crate::{Command, Family, Partition, Place};

/// Commands run at this stamp, before every deadline, because no key expires while a server loads the file.
const FROZEN_MS: u64 = 1;
/// The stamp of the Unix epoch. A deadline below it was given as a duration, which counts from the time of loading.
const EPOCH_MS: u64 = 1 << 46;
const MAX_DATABASES: u64 = 1_024;
const MAX_PROBLEMS: usize = 1_000;

struct Database {
    partition: Partition,
    /// The database of the base whose other keys belong here. `None` after a flush.
    base: Option<u64>,
    /// The keys whose value is unknown, and why.
    failed: BTreeMap<Vec<u8>, String>,
}

impl Database {
    fn new(base: Option<u64>) -> Database {
        let mut partition = Partition::new([0; 16]);
        partition.store.clock_offset_ms = EPOCH_MS;
        Database { partition, base, failed: BTreeMap::new() }
    }

    fn put(&mut self, key: &[u8], slot: Option<Slot>) {
        let store = &mut self.partition.store;
        store.replace(store.locate(key), key, slot);
    }

    fn fail(&mut self, key: &[u8], reason: &str) {
        self.failed.entry(key.to_vec()).or_insert_with(|| reason.to_owned());
    }

    fn execute(&mut self, command: &Command, stamp_ms: u64) -> Value {
        // The keys' deadlines are set aside if they have passed, and restored unless the command sets others.
        let store = &mut self.partition.store;
        let passed = |key| Some((key, store.find(key)?.deadline().filter(|at_ms| *at_ms <= stamp_ms)?));
        let passed: Vec<_> = command.keys().filter_map(passed).collect();
        passed.iter().for_each(|(key, _)| store.set_deadline(store.locate(key), key, None));
        let reply = Write::new(store, 0, stamp_ms, 0).execute(command);
        for (key, at_ms) in passed {
            if store.find(key).is_some_and(|slot| slot.deadline().is_none()) {
                store.set_deadline(store.locate(key), key, Some(at_ms));
            }
        }
        store.garbage.free(usize::MAX);
        reply
    }
}

/// A key after the last command.
pub struct Replayed<'a> {
    pub database: u64,
    pub key: &'a [u8],
    /// Unix milliseconds.
    pub expiry_ms: Option<i64>,
    /// As `DUMP` gives it, or the reason why the value is unknown.
    pub payload: Result<Vec<u8>, &'a str>,
}

#[derive(Default)]
pub struct Replay {
    now_ms: u64,
    /// Hashes of the keys that commands name. A collision only makes one more key pass through memory.
    named: BTreeSet<u64>,
    /// Whether some command can touch keys that it does not name.
    holds_all: bool,
    databases: BTreeMap<u64, Database>,
    selected: u64,
    has_flushed_all: bool,
    /// Whether the server deleted a document together with the last child of its root.
    deletes_emptied_documents: bool,
    libraries: BTreeMap<String, Vec<u8>>,
    scripts: BTreeMap<Digest, Vec<u8>>,
    engine: Option<Engine>,
    /// Failures that concern no particular key.
    problems: BTreeSet<String>,
}

fn is_word(argument: Option<&[u8]>, word: &str) -> bool {
    argument.is_some_and(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
}

fn database_number(argument: Option<&[u8]>) -> io::Result<u64> {
    let number = argument.and_then(|text| u64::try_from(integer(text)?).ok());
    number.ok_or_else(|| invalid("a command has an invalid database number"))
}

/// Whether the command stores the current time, or a field's deadline that counts from it.
fn needs_clock(command: &Command) -> bool {
    match command.spec().name {
        "hexpire" | "hpexpire" => true,
        "hsetex" | "hgetex" => {
            let mut options =
                command.arguments().iter().skip(2).map(Some).take_while(|word| !is_word(*word, "fields"));
            options.any(|word| is_word(word, "ex") || is_word(word, "px"))
        }
        name => name.starts_with('x'),
    }
}

impl Replay {
    /// `now_ms` is the Unix time.
    pub fn new(now_ms: u64) -> Replay {
        Replay { now_ms, ..Replay::default() }
    }

    /// Takes the auxiliary fields of the base. A file without one counts as older than Redis 7, which writes one by default.
    pub fn note_server(&mut self, aux: &BTreeMap<Vec<u8>, Vec<u8>>) {
        let major = |version: &Vec<u8>| integer(version.split(|byte| *byte == b'.').next()?);
        self.deletes_emptied_documents = aux.get(&b"redis-ver"[..]).and_then(major) >= Some(8);
    }

    /// Notes which keys a command needs.
    pub fn preview(&mut self, arguments: Arguments) {
        match Command::parse(arguments.clone()) {
            Ok(command) => {
                self.holds_all |= command.reads_undeclared_keys() || command.spec().name.starts_with("eval");
                self.named.extend(command.keys().map(xxh3_64));
            }
            Err(_) => self.named.extend(arguments.get(1).map(xxh3_64)),
        }
    }

    pub fn holds(&self, key: &[u8]) -> bool {
        self.holds_all || self.named.contains(&xxh3_64(key))
    }

    /// Where the keys of a database of the base belong after all commands; `None` if they were flushed.
    pub fn destination(&self, base: u64) -> Option<u64> {
        let moved = self.databases.iter().find(|(_, database)| database.base == Some(base));
        let is_untouched = !self.has_flushed_all && !self.databases.contains_key(&base);
        moved.map(|(number, _)| *number).or(is_untouched.then_some(base))
    }

    fn database(&mut self, number: u64) -> io::Result<&mut Database> {
        if number >= MAX_DATABASES {
            return Err(invalid(format!("database {number} is out of range")));
        }
        let base = (!self.has_flushed_all).then_some(number);
        Ok(self.databases.entry(number).or_insert_with(|| Database::new(base)))
    }

    /// Each file of a manifest starts in database 0.
    pub fn begin_file(&mut self) {
        self.selected = 0;
    }

    /// Reads the value of `key` from the base.
    pub fn load(&mut self, file: &mut File<'_>, key: &Key) -> io::Result<()> {
        let database = self.database(key.database)?;
        let (mut builder, mut failure) =
            (Builder::new(&key.name, &database.partition.store, Edition::WithModules, usize::MAX), None);
        let malformed = "its value is malformed or too large";
        file.value(key, &mut |part| {
            match part {
                _ if failure.is_some() => {}
                Part::Unsupported(reason) => failure = Some(reason.to_owned()),
                part => failure = builder.add(&part).is_none().then(|| malformed.to_owned()),
            }
            Ok(())
        })?;
        let deadline =
            key.expiry_ms.map(|at_ms| EPOCH_MS.saturating_add_signed(at_ms.max(0)).min(i64::MAX as u64));
        match failure.map_or_else(|| builder.finish().ok_or_else(|| malformed.to_owned()), Err) {
            Ok(slot) => database.put(&key.name, slot.map(|slot| slot.with_deadline(deadline))),
            Err(reason) => database.fail(&key.name, &reason),
        }
        Ok(())
    }

    pub fn add_library(&mut self, source: &[u8]) {
        match script::parse_library(source) {
            Ok((name, _)) => drop(self.libraries.insert(name, source.to_vec())),
            Err(error) => self.problem(format!("a function library is invalid: {error}")),
        }
    }

    fn problem(&mut self, reason: String) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.insert(reason);
        }
    }

    /// A server logs only commands that succeeded. If one fails here, the values of its keys are therefore unknown.
    pub fn apply(&mut self, arguments: Arguments) -> io::Result<()> {
        let name = arguments.get(0).unwrap_or_default().to_ascii_uppercase();
        let (first, second) = (arguments.get(1), arguments.get(2));
        match &name[..] {
            b"SELECT" => self.selected = database_number(first)?,
            b"FLUSHALL" => (self.databases, self.has_flushed_all) = (BTreeMap::new(), true),
            b"FLUSHDB" => *self.database(self.selected)? = Database::new(None),
            b"SWAPDB" => self.swap(database_number(first)?, database_number(second)?)?,
            b"MOVE" => self.transfer(first, database_number(second)?, first, true)?,
            b"COPY" if let Some(at) = (3..arguments.len()).find(|at| is_word(arguments.get(*at), "db")) => {
                self.transfer(first, database_number(arguments.get(at + 1))?, second, false)?;
            }
            b"FUNCTION" => self.change_libraries(&arguments),
            b"SCRIPT" => self.scripts.extend(second.map(|source| (script::digest(source), source.to_vec()))),
            b"PING" | b"PUBLISH" | b"SPUBLISH" => {}
            b"XADD" if let Some(add) = LoggedAdd::parse(&arguments) => self.add_idempotently(first, add)?,
            _ => self.apply_to_keys(&name[..name.len().min(64)], arguments)?,
        }
        Ok(())
    }

    fn add_idempotently(&mut self, key: Option<&[u8]>, add: LoggedAdd) -> io::Result<()> {
        if let LoggedAdd::New { plain, .. } = &add {
            self.apply_to_keys(b"XADD", plain.clone())?;
        }
        let (now_ms, store) = (self.now_ms, &mut self.database(self.selected)?.partition.store);
        // If the key is no stream, the `XADD` has marked it as failed.
        _ = Write::new(store, 0, FROZEN_MS, 0).edit_stream(key.unwrap_or_default(), None, "", |stream| {
            match add {
                _ if !stream.exists() => {}
                LoggedAdd::New { message, id, .. } => stream.record_message(message, id, now_ms),
                LoggedAdd::Duplicate => stream.update_deduplication(|state| state.duplicates += 1),
            }
            Ok(())
        });
        Ok(())
    }

    fn apply_to_keys(&mut self, name: &[u8], arguments: Arguments) -> io::Result<()> {
        let name = name.escape_ascii();
        let (keys, reason): (Vec<&[u8]>, _);
        let mut parsed = Command::parse(arguments.clone());
        match &mut parsed {
            Ok(command) if let Some(foreign) = command.spec().foreign_format() => {
                (keys, reason) = (command.keys().collect(), foreign.to_owned());
            }
            Ok(command) if command.spec().place() == Place::Partition || is_script(command) => {
                let Value::Error(error) = self.execute(command)? else { return Ok(()) };
                (keys, reason) = (command.keys().collect(), format!("replaying {name} failed: {error}"));
            }
            _ => {
                (keys, reason) =
                    (Vec::from_iter(arguments.get(1)), format!("the command {name} is not supported"))
            }
        }
        let database = self.database(self.selected)?;
        keys.iter().for_each(|key| database.fail(key, &reason));
        if keys.is_empty() {
            self.problem(reason);
        }
        Ok(())
    }

    fn execute(&mut self, command: &mut Command) -> io::Result<Value> {
        if is_script(command) {
            return self.run_script(command);
        }
        if !command.spec().is_write() {
            return Ok(Value::Null);
        }
        if command.spec().family() == Family::Json {
            return self.edit_document(command);
        }
        let stamp_ms = if needs_clock(command) { EPOCH_MS + self.now_ms } else { FROZEN_MS };
        let database = self.database(self.selected)?;
        if matches!(command.spec().name, "del" | "unlink") {
            command.keys().for_each(|key| drop(database.failed.remove(key)));
        }
        command.revise();
        if command.spec().name == "restore" {
            command.mark_version_5(Some(usize::MAX));
        }
        Ok(database.execute(command, stamp_ms))
    }

    fn edit_document(&mut self, command: &mut Command) -> io::Result<Value> {
        command.mark_version_5(Some(usize::MAX));
        let name = command.spec().name;
        let key = command.argument(1).unwrap_or_default();
        let keeps_key = matches!(name, "json.del" | "json.forget") && !self.deletes_emptied_documents;
        let database = self.database(self.selected)?;
        let path = command.argument(2).filter(|_| keeps_key);
        let emptied = path.and_then(|path| json::emptied(database.partition.store.find(key)?, path));
        let reply = database.execute(command, FROZEN_MS);
        if emptied.is_some() && database.partition.store.find(key).is_none() {
            database.put(key, emptied);
        }
        if name == "json.set" && reply.is_null() {
            return Ok(ErrorReply::err("it has no effect, so the server had another document").into());
        }
        Ok(reply)
    }

    /// Before version 5.0, Redis logged scripts instead of their effects.
    fn run_script(&mut self, command: &Command) -> io::Result<Value> {
        let first = command.argument(1).unwrap_or_default();
        let digest = match command.spec().name {
            "eval" => Some(script::digest(first))
                .inspect(|digest| drop(self.scripts.insert(*digest, first.to_vec()))),
            _ => Digest::try_from(first.to_ascii_lowercase()).ok(),
        };
        let source = digest.and_then(|digest| self.scripts.get_key_value(&digest));
        let source = source.ok_or(ErrorReply::err("the script is not in the file"));
        let call = match source.and_then(|(digest, source)| Call::new(command, digest, source)) {
            Ok(call) => call.to_command(),
            Err(error) => return Ok(error.into()),
        };
        let mut engine = self.engine.take().unwrap_or_else(|| Engine::new(script::Limits::default()));
        let partition = &mut self.database(self.selected)?.partition;
        let mut evaluation = engine.evaluate(partition, &OneDatabase, FROZEN_MS, 0, &mut [&call].into_iter());
        if let Some(effects) = &evaluation.entry {
            partition.apply(partition.store.applied_index + 1, FROZEN_MS, 0, effects);
        }
        self.engine = Some(engine);
        Ok(evaluation.replies.pop().unwrap_or(Value::Null))
    }

    fn swap(&mut self, first: u64, second: u64) -> io::Result<()> {
        let mut taken = std::mem::replace(self.database(first)?, Database::new(None));
        if first != second {
            std::mem::swap(&mut taken, self.database(second)?);
        }
        self.database(first).map(|database| *database = taken)
    }

    /// A `MOVE` or `COPY` to another database.
    fn transfer(
        &mut self,
        from: Option<&[u8]>,
        number: u64,
        to: Option<&[u8]>,
        is_move: bool,
    ) -> io::Result<()> {
        let (from, to, source) =
            (from.unwrap_or_default(), to.unwrap_or_default(), self.database(self.selected)?);
        let (slot, failure) = (
            source.partition.store.find(from).map(|slot| slot.renamed(to)),
            source.failed.get(from).cloned(),
        );
        if is_move {
            source.put(from, None);
            source.failed.remove(from);
        }
        let destination = self.database(number)?;
        match failure {
            Some(reason) => destination.fail(to, &reason),
            None if slot.is_some() => destination.put(to, slot),
            None => {}
        }
        Ok(())
    }

    fn change_libraries(&mut self, arguments: &Arguments) {
        let (subcommand, argument) = (arguments.get(1), arguments.get(2).unwrap_or_default());
        if is_word(subcommand, "flush")
            || (is_word(subcommand, "restore") && is_word(arguments.get(3), "flush"))
        {
            self.libraries.clear();
        }
        if is_word(subcommand, "load") {
            self.add_library(arguments.iter().next_back().unwrap_or_default());
        } else if is_word(subcommand, "delete") {
            self.libraries.remove(&*String::from_utf8_lossy(argument));
        } else if is_word(subcommand, "restore") {
            match read_libraries(argument) {
                Ok(sources) => sources.iter().for_each(|source| self.add_library(source)),
                Err(error) => self.problem(format!("replaying FUNCTION RESTORE failed: {error}")),
            }
        }
    }

    pub fn libraries(&self) -> impl Iterator<Item = &[u8]> {
        self.libraries.values().map(Vec::as_slice)
    }

    pub fn problems(&self) -> impl Iterator<Item = &str> {
        self.problems.iter().map(String::as_str)
    }

    /// The keys in memory, by database. Expired ones are included.
    pub fn keys(&self) -> impl Iterator<Item = Replayed<'_>> {
        self.databases.iter().flat_map(move |(&database, Database { partition, failed, .. })| {
            let known = partition.store.contents.iter().filter(|slot| !failed.contains_key(slot.key()));
            let unknown = failed.iter().map(move |(key, reason)| Replayed {
                database,
                key,
                expiry_ms: None,
                payload: Err(reason),
            });
            known.map(move |slot| self.replayed(database, slot, &partition.store)).chain(unknown)
        })
    }

    fn replayed<'a>(&self, database: u64, slot: &'a Slot, store: &Store) -> Replayed<'a> {
        let unix_ms = |at_ms: u64| {
            at_ms.checked_sub(EPOCH_MS).unwrap_or_else(|| self.now_ms + at_ms - FROZEN_MS) as i64
        };
        Replayed {
            database,
            key: slot.key(),
            expiry_ms: slot.deadline().map(unix_ms),
            payload: Ok(dump(slot, store, FROZEN_MS, Detail::All)),
        }
    }
}

fn is_script(command: &Command) -> bool {
    matches!(command.spec().name, "eval" | "evalsha")
}

struct OneDatabase;

impl Environment for OneDatabase {
    fn is_local(&self, _: &Command) -> bool {
        true
    }

    fn database(&self) -> u8 {
        0
    }

    fn is_out_of_memory(&self) -> bool {
        false
    }

    fn receivers(&self, _: &Command) -> usize {
        0
    }
}
