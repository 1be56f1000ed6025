//! Copies single keys with `DUMP`.

use std::io;
use std::sync::mpsc::sync_channel;

use bytes::BytesMut;
use keypact_data::rdb::Detail;
use keypact_resp::{Arguments, CommandParser, Value};

use super::deadlines::Postponed;
use super::feed::replication_offset;
use super::task::{Key, Task};
use crate::migrate::link::{LIMITS, Link, Pipeline, error_in, integer, items, permanent, text};
use crate::migrate::rdb;
use crate::migrate::target::quoted;
use crate::migrate::writer::{Batch, Expect, Step, Writer, now_ms};

/// The source buffers the payloads of one pipeline.
pub(super) const KEYS_PER_PIPELINE: usize = 512;

/// One key as the source had it.
pub(super) struct Dump {
    pub(super) key: Key,
    deadline_ms: Option<i64>,
    /// Null if the key did not exist.
    payload: Value,
}

pub(super) fn cannot_copy(key: &Key, reason: &str) -> io::Error {
    permanent(format!("cannot copy key {} of database {}: {reason}", quoted(&key.1), key.0))
}

/// Returns the time that the deadlines in the replies count from.
fn request(source: &mut Link, keys: &[Key], commands: &mut Pipeline) -> io::Result<i64> {
    let (name, start_ms) =
        if source.has_absolute_deadlines()? { ("PEXPIRETIME", 0) } else { ("PTTL", now_ms()) };
    for (_, key) in keys {
        commands.push(&[name.as_bytes(), key]);
        commands.push(&[b"DUMP", key]);
    }
    Ok(start_ms)
}

fn dumps(keys: &[Key], replies: &[Value], start_ms: i64) -> io::Result<Vec<Dump>> {
    let dump = |(key, pair): (&Key, &[Value])| match pair.iter().find_map(error_in) {
        Some(error) => Err(cannot_copy(key, &error)),
        None => {
            let deadline_ms = integer(&pair[0]).filter(|at| *at >= 0).map(|at| at.saturating_add(start_ms));
            Ok(Dump { key: key.clone(), deadline_ms, payload: pair[1].clone() })
        }
    };
    keys.iter().zip(replies.chunks_exact(2)).map(dump).collect()
}

/// The keys are of one database.
pub(super) fn read(source: &mut Link, keys: &[Key]) -> io::Result<Vec<Dump>> {
    let mut commands = Pipeline::default();
    let start_ms = request(source, keys, &mut commands)?;
    source.select(keys[0].0)?;
    dumps(keys, &source.exchange(&commands)?, start_ms)
}

/// Reads keys of one database and slot at one instant, and returns them with its replication ID and offset.
pub(super) fn read_atomically(source: &mut Link, keys: &[Key]) -> io::Result<(String, u64, Vec<Dump>)> {
    let mut commands = Pipeline::default();
    commands.push(&[b"MULTI"]);
    let start_ms = request(source, keys, &mut commands)?;
    commands.push(&[b"INFO", b"replication"]);
    commands.push(&[b"EXEC"]);
    source.select(keys[0].0)?;
    let queued = source.exchange(&commands)?;
    let replies = queued.last().map_or(&[][..], items);
    let info = replies.last().map(text).unwrap_or_default();
    let (id, offset) = replication_offset(&info).ok_or_else(|| {
        cannot_copy(&keys[0], &queued.iter().find_map(error_in).unwrap_or("INFO has no offset".to_owned()))
    })?;
    Ok((id.to_owned(), offset, dumps(keys, replies, start_ms)?))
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

/// The commands that give the target's keys these values, each with the index of its key.
pub(super) fn commands(
    dumps: &[Dump],
    max_argument_bytes: usize,
    mut postponed: Option<&mut Postponed>,
) -> io::Result<Vec<(usize, Arguments)>> {
    let (sender, batches) = sync_channel::<Batch>(1);
    let mut writer = Writer::new(sender, max_argument_bytes, true).with_stream_detail(Detail::All);
    let keeps_expired = postponed.is_some();
    writer.keep_expired(keeps_expired);
    let (written, batches) = std::thread::scope(|scope| {
        let encoder = scope.spawn(move || {
            dumps
                .iter()
                .try_for_each(|dump| encode(dump, keeps_expired, &mut writer))
                .and_then(|()| writer.flush())
        });
        let batches: Vec<Batch> = batches.iter().collect();
        (encoder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), batches)
    });
    written?;
    let (mut commands, mut index) = (Vec::new(), 0);
    for batch in batches {
        let mut owners = Vec::new();
        for step in batch.steps {
            match step {
                Step::Reply(_) => owners.push(index),
                Step::Key { error: Some(reason), .. } => return Err(cannot_copy(&dumps[index].key, &reason)),
                Step::Key { .. } | Step::Expired => index += 1,
                _ => {}
            }
        }
        let mut owners = owners.into_iter();
        for_each_command(batch.commands, postponed.as_deref_mut(), |command| {
            commands.push((owners.next().expect("every command has a reply"), command));
        });
    }
    Ok(commands)
}

fn encode(dump: &Dump, keeps_expired: bool, writer: &mut Writer) -> io::Result<()> {
    let is_live = keeps_expired || dump.deadline_ms.is_none_or(|at| at > now_ms());
    match dump.payload.as_bytes().filter(|_| is_live) {
        Some(mut payload) => {
            writer.begin(dump.key.1.clone(), dump.deadline_ms);
            rdb::read_payload(&mut payload, writer).unwrap_or_else(|error| writer.fail(error));
        }
        None => {
            writer.begin(dump.key.1.clone(), None);
            writer.command("UNLINK", &[], Expect::Success)?;
        }
    }
    writer.finish()
}

/// Sends the [`commands`] of keys of one database, outside a transaction. Each key's first command resets it, so all can be resent.
pub(super) fn write(
    task: &Task,
    target: &mut Link,
    dumps: &[Dump],
    commands: &[(usize, Arguments)],
) -> io::Result<()> {
    const COMMANDS_PER_PIPELINE: usize = 8_192;
    task.retry(|| {
        for part in commands.chunks(COMMANDS_PER_PIPELINE) {
            let mut pipeline = Pipeline::default();
            part.iter().for_each(|(_, command)| pipeline.push_all(command.iter()));
            target.select(dumps[0].key.0)?;
            for ((index, _), reply) in part.iter().zip(target.exchange(&pipeline)?) {
                error_in(&reply).map_or(Ok(()), |error| Err(cannot_copy(&dumps[*index].key, &error)))?;
            }
        }
        Ok(())
    })
}

/// Divides sorted keys into parts that [`read`] takes.
pub(super) fn parts(keys: &[Key]) -> impl Iterator<Item = &[Key]> {
    keys.chunk_by(|a, b| a.0 == b.0).flat_map(|keys| keys.chunks(KEYS_PER_PIPELINE))
}
