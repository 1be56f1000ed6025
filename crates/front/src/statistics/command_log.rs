//! `COMMANDLOG`, and `SLOWLOG` as its log of slow commands. A command's duration runs from its dispatch to its reply, so it includes replication.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};

use crate::connection::address::Address;
use crate::text::{Reply, SYNTAX, copy, integer, keyword, number, unsupported};

pub const ARGUMENTS_MAX: usize = 32;
pub const ARGUMENT_BYTES_MAX: usize = 128;
/// The entries that `GET` shows without a count.
const SHOWN_DEFAULT: i64 = 10;

struct Entry {
    id: u64,
    unix_seconds: u64,
    /// Microseconds or bytes.
    measure: u64,
    /// The shortened command in RESP: one allocation, because a slow disk makes every write slow.
    text: BytesMut,
    address: Address,
    name: Bytes,
}

/// The names of the logs, in the order of [`Measures`].
const NAMES: [&str; 3] = ["slow", "large-request", "large-reply"];
pub(crate) const SLOW: usize = 0;
pub(crate) const LARGE_REQUEST: usize = 1;
pub(crate) const LARGE_REPLY: usize = 2;

/// A command's duration in microseconds, and the bytes of its request and of its reply.
pub(crate) type Measures = [u64; 3];

pub(crate) struct Log {
    /// Negative turns the log off.
    pub(crate) threshold: i64,
    pub(crate) capacity: usize,
    next_id: u64,
    /// Newest first.
    entries: VecDeque<Entry>,
}

pub(crate) struct CommandLogs(pub(crate) [Log; 3]);

impl Default for CommandLogs {
    fn default() -> CommandLogs {
        let log = |threshold| Log { threshold, capacity: 128, next_id: 0, entries: VecDeque::new() };
        let slow_us = 10_000;
        let large_bytes = 1 << 20;
        CommandLogs([log(slow_us), log(large_bytes), log(large_bytes)])
    }
}

/// The number of arguments of a command that the parser has accepted, and the arguments. Does not read past those that are taken.
fn split(mut text: &[u8]) -> (usize, impl Iterator<Item = &[u8]>) {
    fn header(text: &mut &[u8]) -> Option<usize> {
        let end = text.iter().position(|byte| *byte == b'\r')?;
        let line = text.split_off(..end + 2)?;
        number(line.get(1..end)?)
    }
    let count = header(&mut text).unwrap_or(0);
    let arguments = std::iter::from_fn(move || {
        let length = header(&mut text)?;
        text.split_off(..length + 2)?.get(..length)
    });
    (count, arguments)
}

fn shorten(text: &[u8]) -> BytesMut {
    if text.len() <= ARGUMENT_BYTES_MAX {
        return text.into();
    }
    let (count, arguments) = split(text);
    let shown = if count > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { count };
    let mut short = BytesMut::with_capacity(4 * ARGUMENT_BYTES_MAX);
    short.extend_from_slice(format!("*{}\r\n", count.min(ARGUMENTS_MAX)).as_bytes());
    for argument in arguments.take(shown) {
        match argument.split_at(argument.len().min(ARGUMENT_BYTES_MAX)) {
            (whole, []) => keypact_resp::encode_bulk(whole, &mut short),
            (start, rest) => {
                let note = format!("... ({} more bytes)", rest.len());
                keypact_resp::encode_bulk(&[start, note.as_bytes()].concat(), &mut short);
            }
        }
    }
    if shown < count {
        keypact_resp::encode_bulk(format!("... ({} more arguments)", count - shown).as_bytes(), &mut short);
    }
    short
}

impl CommandLogs {
    /// Whether a command with these measures belongs in any log.
    #[inline]
    pub(crate) fn wants(&self, measures: Measures) -> bool {
        self.0.iter().zip(measures).any(|(log, measure)| log.wants(measure))
    }

    /// Adds a command, given in RESP, to the logs that want it.
    #[cold]
    pub(crate) fn record(
        &mut self,
        text: &[u8],
        measures: Measures,
        address: &Address,
        name: &Bytes,
        wall: Duration,
    ) {
        for (log, measure) in self.0.iter_mut().zip(measures).filter(|(log, measure)| log.wants(*measure)) {
            log.entries.push_front(Entry {
                id: log.next_id,
                unix_seconds: wall.as_secs(),
                measure,
                text: shorten(text),
                address: address.clone(),
                name: name.clone(),
            });
            log.entries.truncate(log.capacity);
            log.next_id += 1;
        }
    }

    pub(crate) fn execute(&mut self, subcommand: &str, command: &Command) -> Reply {
        let is_slow_log = command.spec().container() == Some("slowlog");
        let length = command.arguments().len();
        if is_slow_log && length > 3 {
            return Err(SYNTAX);
        }
        let count = match command.argument(2) {
            Some(text) if subcommand == "get" => number::<i64>(text),
            _ => Some(SHOWN_DEFAULT),
        };
        let count = count
            .filter(|count| *count >= -1)
            .ok_or(ErrorReply::fixed("ERR", "count should be greater than or equal to -1"))?;
        let name = keyword(command, length - 1);
        let index = if is_slow_log { Some(SLOW) } else { NAMES.iter().position(|known| *known == name) };
        let unknown =
            ErrorReply::fixed("ERR", "type should be one of the following: slow, large-request, large-reply");
        let log = &mut self.0[index.ok_or(unknown)?];
        log.entries.truncate(log.capacity);
        match subcommand {
            "len" => Ok(integer(log.entries.len() as u64)),
            "reset" => {
                log.entries = VecDeque::new();
                Ok(Value::ok())
            }
            "get" => {
                let entries = log.entries.iter().take(usize::try_from(count).unwrap_or(usize::MAX));
                Ok(Value::Array(entries.map(Entry::to_value).collect()))
            }
            _ => Err(unsupported(command)),
        }
    }
}

impl Log {
    #[inline]
    fn wants(&self, measure: u64) -> bool {
        u64::try_from(self.threshold).is_ok_and(|threshold| measure >= threshold)
    }
}

impl Entry {
    fn to_value(&self) -> Value {
        Value::Array(vec![
            integer(self.id),
            integer(self.unix_seconds),
            integer(self.measure),
            Value::Array(split(&self.text).1.map(copy).collect()),
            Value::bulk(self.address.to_string()),
            Value::Bulk(self.name.clone()),
        ])
    }
}
