//! Copies single keys with `DUMP`.

use std::fmt;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::BytesMut;
use keypact_data::internal::values::Kind;
use keypact_data::rdb::Detail;
use keypact_node::internal::NodeBug;
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::{Arguments, CommandParser, Value};

use super::deadlines::Postponed;
use super::feed::replication_offset;
use super::task::{Key, Task};
use crate::clock::unknown_time;
use crate::host::channel::sync_channel;
use crate::host::{Instant, thread};
use crate::ledger::Check;
use crate::link::{LIMITS, Link, Pipeline, bytes, error_in, integer, items, text};
use crate::rdb;
use crate::target::{concerns_one_key, denies_key, quoted};
use crate::unsupported::Unsupported;
use crate::writer::{Batch, Expect, Step, Writer, can_name};

/// The source buffers the payloads of one pipeline.
pub(super) const KEYS_PER_PIPELINE: usize = 512;
/// How often a key is written, if the target keeps losing a part of it.
pub(super) const ATTEMPTS: usize = 3;
pub(super) const EVICTED_PART: &str =
    "the target evicts it while it is being written; raise its memory limit";
/// A replica that serves stale reads gets this long to show a key's length.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const SETTLE_PAUSE: Duration = Duration::from_millis(20);

/// One key as the source had it.
pub(super) struct Dump {
    pub(super) key: Key,
    deadline_ms: Option<i64>,
    /// The reply to `DUMP`, which is null if the key did not exist and may be an error, or an array of a list's elements.
    payload: Value,
}

impl Dump {
    pub(super) fn of_list(key: Key, deadline_ms: Option<i64>, elements: Vec<Value>) -> Dump {
        Dump { key, deadline_ms, payload: Value::Array(elements) }
    }
}

/// What gives the target's keys the values of some dumps. Each item has the index of its dump.
#[derive(Default)]
pub(super) struct Copies {
    pub(super) commands: Vec<(usize, Arguments)>,
    /// For the keys that several commands fill, between which the target may evict them.
    checks: Vec<(usize, Check)>,
    pub(super) refusals: Refusals,
}

/// Why some dumps could not be copied, by their index.
pub(super) type Refusals = SortedMap<usize, Refusal>;

/// Why a key could not be copied.
#[derive(Clone, Debug)]
pub(super) struct Refusal {
    key: Key,
    cause: Unsupported,
    reason: String,
}

impl Refusal {
    pub(super) fn new(key: &Key, reason: &str) -> Refusal {
        let cause = Unsupported::of_refusal(reason).unwrap_or(Unsupported::Refused);
        Refusal { key: key.clone(), cause, reason: reason.to_owned() }
    }

    pub(super) fn too_large(key: &Key, reason: &str) -> Refusal {
        Refusal { cause: Unsupported::TooLarge, ..Refusal::new(key, reason) }
    }

    /// Deletes what the target has of the key, and lists it. Fails if the other keys would be refused too.
    pub(super) fn leave_out(
        &self,
        task: &Task,
        target: &mut Link,
        max_argument_bytes: usize,
    ) -> io::Result<()> {
        let Refusal { key, cause, reason } = self;
        if !concerns_one_key(reason) || NodeBug::ImportStopsAtRefusedKey.is_planted() {
            return Err(self.clone().into());
        }
        if can_name(&key.1, max_argument_bytes) {
            let reply =
                task.retry(|| target.select(key.0).and_then(|()| target.call(&[b"UNLINK", &key.1])))?;
            if let Some(error) = error_in(&reply).filter(|error| !denies_key(error)) {
                return Err(cannot_copy(key, &error));
            }
        }
        task.leave_out(key, *cause, reason);
        Ok(())
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (database, key) = &self.key;
        write!(formatter, "cannot copy key {} of database {database}: {}", quoted(key), self.reason)
    }
}

impl std::error::Error for Refusal {}

/// The error is permanent, unless a caller takes the refusal out of it and goes on with other keys.
impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> io::Error {
        io::Error::new(io::ErrorKind::Unsupported, refusal)
    }
}

pub(super) fn cannot_copy(key: &Key, reason: &str) -> io::Error {
    Refusal::new(key, reason).into()
}

/// Ends the copy of some dumps: each key is now either copied or left out.
pub(super) fn settle(
    task: &Task,
    target: &mut Link,
    dumps: &[Dump],
    refusals: &Refusals,
    max_argument_bytes: usize,
) -> io::Result<()> {
    for (index, dump) in dumps.iter().enumerate() {
        match refusals.get(&index) {
            Some(refusal) => refusal.leave_out(task, target, max_argument_bytes)?,
            None => task.record_copy(&dump.key),
        }
    }
    Ok(())
}

/// The command that asks for a key's deadline, and the time that its reply counts from.
fn deadline_command(source: &mut Link) -> io::Result<(&'static str, i64)> {
    Ok(if source.has_absolute_deadlines()? {
        ("PEXPIRETIME", 0)
    } else {
        ("PTTL", source.now_ms()?.ok_or_else(unknown_time)?)
    })
}

/// The key's database must be selected. A missing key has a deadline that has passed.
pub(super) fn deadline_of(source: &mut Link, key: &Key) -> io::Result<Option<i64>> {
    let (name, start_ms) = deadline_command(source)?;
    Ok(match integer(&source.require(&[name.as_bytes(), &key.1])?) {
        None | Some(-1) => None,
        Some(..0) => Some(1),
        Some(at_ms) => Some(at_ms.saturating_add(start_ms)),
    })
}

/// Returns the time that the deadlines in the replies count from.
fn request(source: &mut Link, keys: &[Key], commands: &mut Pipeline) -> io::Result<i64> {
    let (name, start_ms) = deadline_command(source)?;
    for (_, key) in keys {
        commands.push(&[name.as_bytes(), key]);
        commands.push(&[b"DUMP", key]);
    }
    Ok(start_ms)
}

fn dumps(keys: &[Key], replies: &[Value], start_ms: i64) -> Vec<Dump> {
    let dump = |(key, pair): (&Key, &[Value; 2])| {
        let payload = pair.iter().find(|reply| matches!(reply, Value::Error(_))).unwrap_or(&pair[1]);
        let deadline_ms = integer(&pair[0]).filter(|at| *at >= 0).map(|at| at.saturating_add(start_ms));
        Dump { key: key.clone(), deadline_ms, payload: payload.clone() }
    };
    keys.iter().zip(replies.as_chunks::<2>().0).map(dump).collect()
}

/// The keys are of one database.
pub(super) fn read(source: &mut Link, keys: &[Key]) -> io::Result<Vec<Dump>> {
    let mut commands = Pipeline::default();
    let start_ms = request(source, keys, &mut commands)?;
    source.select(keys[0].0)?;
    Ok(dumps(keys, &source.exchange(&commands)?, start_ms))
}

/// Reads keys of one database and slot at one instant, and returns them with its replication ID and offset.
pub(super) fn read_atomically(source: &mut Link, keys: &[Key]) -> io::Result<(String, u64, Vec<Dump>)> {
    let mut allowed = keys.to_vec();
    let mut denied = Vec::new();
    loop {
        let mut commands = Pipeline::default();
        commands.push(&[b"MULTI"]);
        let start_ms = request(source, &allowed, &mut commands)?;
        commands.push(&[b"INFO", b"replication"]);
        commands.push(&[b"EXEC"]);
        source.select(keys[0].0)?;
        let queued = source.exchange(&commands)?;
        let replies = queued.last().map_or(&[][..], items);
        let info = replies.last().map(text).unwrap_or_default();
        if let Some((id, offset)) = replication_offset(&info) {
            denied.extend(dumps(&allowed, replies, start_ms));
            return Ok((id.to_owned(), offset, denied));
        }
        // A key that the user may not read aborts the whole transaction.
        let is_denied = |dump: &Dump| error_in(&dump.payload).is_some_and(|error| denies_key(&error));
        let (refused, others): (Vec<Dump>, Vec<Dump>) =
            dumps(&allowed, &queued[1..], start_ms).into_iter().partition(is_denied);
        if refused.is_empty() {
            let reason = queued.iter().find_map(error_in).unwrap_or("INFO has no offset".to_owned());
            return Err(cannot_copy(&keys[0], &reason));
        }
        denied.extend(refused);
        allowed = others.into_iter().map(|dump| dump.key).collect();
    }
}

/// Passes each of a [`Writer`]'s commands to `visit`, with its deadline postponed.
pub(super) fn for_each_command(
    mut commands: BytesMut,
    mut postponed: Option<&mut Postponed>,
    mut visit: impl FnMut(Arguments),
) {
    let mut parser = CommandParser::new(LIMITS);
    while let Some(command) = parser.next(&mut commands).expect("the writer's commands are well formed") {
        let name = command.get(0).and_then(keypact_data::table::find).map_or("", |spec| spec.name);
        visit(postponed.as_mut().and_then(|postponed| postponed.rewrite(name, &command)).unwrap_or(command));
    }
}

pub(super) fn commands(
    dumps: &[Dump],
    max_argument_bytes: usize,
    mut postponed: Option<&mut Postponed>,
) -> io::Result<Copies> {
    let (sender, batches) = sync_channel::<Batch>(1);
    let mut writer = Writer::new(sender, max_argument_bytes, true).with_stream_detail(Detail::All);
    let (written, batches) = thread::scope(|scope| {
        let encoder = scope.spawn(move || {
            dumps.iter().try_for_each(|dump| encode(dump, &mut writer)).and_then(|()| writer.flush())
        });
        let batches: Vec<Batch> = batches.collect();
        (encoder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), batches)
    });
    written?;
    let (mut copies, mut index, mut checks) = (Copies::default(), 0, Vec::new());
    for batch in batches {
        let mut owners = Vec::new();
        for step in batch.steps {
            match step {
                Step::Reply(_) => owners.push(index),
                Step::Key { error: Some(reason), unsupported, .. } => {
                    let refusal = match unsupported {
                        Some(Unsupported::TooLarge) => Refusal::too_large(&dumps[index].key, &reason),
                        _ => Refusal::new(&dumps[index].key, &reason),
                    };
                    copies.refusals.insert(index, refusal);
                    index += 1;
                }
                Step::Key { check, .. } => {
                    checks.push((index, check));
                    index += 1;
                }
                Step::Expired => index += 1,
                _ => {}
            }
        }
        let mut owners = owners.into_iter();
        for_each_command(batch.commands, postponed.as_deref_mut(), |command| {
            copies.commands.push((owners.next().expect("every command has a reply"), command));
        });
    }
    copies.commands.retain(|(index, _)| !copies.refusals.contains_key(index));
    let mut fills = vec![0; dumps.len()];
    for (index, command) in &copies.commands {
        fills[*index] +=
            usize::from(matches!(command.get(0), Some(b"RPUSH" | b"SADD" | b"HSET" | b"ZADD" | b"XADD")));
    }
    copies.checks =
        checks.into_iter().filter(|(index, check)| fills[*index] > 1 && check.command != "EXISTS").collect();
    Ok(copies)
}

fn encode(dump: &Dump, writer: &mut Writer) -> io::Result<()> {
    match (&dump.payload, dump.payload.as_bytes()) {
        (Value::Array(elements), _) => {
            writer.begin(dump.key.1.clone(), dump.deadline_ms);
            elements.iter().try_for_each(|element| writer.item(Kind::List, &[], bytes(element)))?;
        }
        (Value::Error(_), _) => {
            writer.begin(dump.key.1.clone(), None);
            writer.fail(error_in(&dump.payload).unwrap_or_default());
        }
        (_, Some(mut payload)) => {
            writer.begin(dump.key.1.clone(), dump.deadline_ms);
            rdb::read_payload(&mut payload, writer).unwrap_or_else(|error| writer.fail(error));
        }
        _ => {
            writer.begin(dump.key.1.clone(), None);
            if writer.can_name(&dump.key.1) {
                writer.command("UNLINK", &[], Expect::Success)?;
            }
        }
    }
    writer.finish()
}

/// How a collection's length at the target compares with the expected one.
pub(super) enum Length {
    Whole,
    Missing,
    Wrong,
}

pub(super) fn await_length(
    target: &mut Link,
    key: &Key,
    command: &str,
    expected: &RangeInclusive<u64>,
) -> io::Result<Length> {
    let started = Instant::now();
    loop {
        target.select(key.0)?;
        match integer(&target.call(&[command.as_bytes(), &key.1])?).map(i64::unsigned_abs) {
            Some(length) if expected.contains(&length) => return Ok(Length::Whole),
            Some(0) => return Ok(Length::Missing),
            _ if started.elapsed() >= SETTLE_TIME => return Ok(Length::Wrong),
            _ => thread::sleep(SETTLE_PAUSE),
        }
    }
}

/// The indexes of the dumps of which the target holds only a part, once their commands have been sent.
pub(super) fn partial(
    task: &Task,
    target: &mut Link,
    dumps: &[Dump],
    copies: &Copies,
) -> io::Result<Vec<usize>> {
    let mut partial = Vec::new();
    let checks = copies.checks.iter().filter(|(index, _)| !copies.refusals.contains_key(index));
    for (index, Check { command, reply }) in checks {
        let length =
            task.retry(|| await_length(target, &dumps[*index].key, command, &(*reply..=u64::MAX)))?;
        partial.extend(matches!(length, Length::Wrong).then_some(*index));
    }
    Ok(partial)
}

/// Writes keys of one database outside a transaction. Each is whole, missing or among the refusals afterwards.
pub(super) fn write(task: &Task, target: &mut Link, dumps: &[Dump], copies: &mut Copies) -> io::Result<()> {
    let mut due: Vec<usize> = (0..dumps.len()).collect();
    for _ in 0..ATTEMPTS {
        let commands = copies.commands.iter().filter(|(index, _)| due.binary_search(index).is_ok());
        let refusals = send(task, target, dumps, &commands.collect::<Vec<_>>())?;
        copies.refusals.extend(refusals);
        due = partial(task, target, dumps, copies)?;
        if due.is_empty() {
            return Ok(());
        }
    }
    copies
        .refusals
        .extend(due.into_iter().map(|index| (index, Refusal::new(&dumps[index].key, EVICTED_PART))));
    Ok(())
}

/// Each key's first command resets it, so all can be resent.
fn send(
    task: &Task,
    target: &mut Link,
    dumps: &[Dump],
    commands: &[&(usize, Arguments)],
) -> io::Result<Refusals> {
    const COMMANDS_PER_PIPELINE: usize = 8_192;
    task.retry(|| {
        let mut refusals = Refusals::new();
        for part in commands.chunks(COMMANDS_PER_PIPELINE) {
            let mut pipeline = Pipeline::default();
            part.iter().for_each(|(_, command)| pipeline.push_all(command.iter()));
            target.select(dumps[0].key.0)?;
            for ((index, _), reply) in part.iter().zip(target.exchange(&pipeline)?) {
                // `EXEC` only repeats that an earlier command was refused.
                if let Some(error) = error_in(&reply).filter(|_| !refusals.contains_key(index)) {
                    refusals.insert(*index, Refusal::new(&dumps[*index].key, &error));
                }
            }
        }
        Ok(refusals)
    })
}

/// Divides sorted keys into parts that [`read`] takes.
pub(super) fn parts(keys: &[Key]) -> impl Iterator<Item = &[Key]> {
    keys.chunk_by(|a, b| a.0 == b.0).flat_map(|keys| keys.chunks(KEYS_PER_PIPELINE))
}
