//! `COMMANDLOG`, and `SLOWLOG` as its log of slow commands. A command's duration runs from its dispatch to its reply, so it includes replication.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use keypact_data::Command;
use keypact_node::internal::sorted::CompactSort;
use keypact_resp::{ErrorReply, Value};
use serde::{Deserialize, Serialize};

use crate::address::Address;
use crate::text::{Reply, SYNTAX, copy, integer, keyword, number, unsupported};

pub const ARGUMENTS_MAX: usize = 32;
pub const ARGUMENT_BYTES_MAX: usize = 128;
/// The entries that `GET` shows without a count.
const SHOWN_DEFAULT: i64 = 10;

struct Entry {
    unix_us: u64,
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
                unix_us: wall.as_micros() as u64,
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
        let request = Request::parse(subcommand, command)?;
        let excerpt = self.take_excerpt(request);
        Ok(request.reply(vec![excerpt]))
    }

    /// Copies what the reply to a request needs. A reset takes effect here.
    pub(crate) fn take_excerpt(&mut self, request: Request) -> Excerpt {
        let log = &mut self.0[request.log];
        log.entries.truncate(log.capacity);
        let count = match request.action {
            Action::Get(count) => count,
            Action::Length => 0,
            Action::Reset => {
                log.entries = VecDeque::new();
                0
            }
        };
        let newest = log.entries.iter().take(count).map(Entry::copy).collect();
        Excerpt { logged: log.next_id, length: log.entries.len(), capacity: log.capacity, newest }
    }
}

#[derive(Clone, Copy)]
enum Action {
    /// At most this many entries.
    Get(usize),
    Length,
    Reset,
}

/// A valid `SLOWLOG` or `COMMANDLOG`.
#[derive(Clone, Copy)]
pub(crate) struct Request {
    log: usize,
    action: Action,
}

/// The part of one node's log that a [`Request`] needs.
#[derive(Serialize, Deserialize)]
pub(crate) struct Excerpt {
    /// The number of entries that the log has ever had.
    logged: u64,
    length: usize,
    capacity: usize,
    /// Newest first.
    newest: Vec<CopiedEntry>,
}

#[derive(Serialize, Deserialize)]
struct CopiedEntry {
    unix_us: u64,
    measure: u64,
    text: Vec<u8>,
    address: String,
    name: Vec<u8>,
}

impl Request {
    pub(crate) fn parse(subcommand: &str, command: &Command) -> Result<Request, ErrorReply> {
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
        let log = index.ok_or(unknown)?;
        let action = match subcommand {
            "get" => Action::Get(usize::try_from(count).unwrap_or(usize::MAX)),
            "len" => Action::Length,
            "reset" => Action::Reset,
            _ => return Err(unsupported(command)),
        };
        Ok(Request { log, action })
    }

    /// The reply of one log that has received the entries of all of these.
    pub(crate) fn reply(self, excerpts: Vec<Excerpt>) -> Value {
        let capacity = excerpts.iter().map(|excerpt| excerpt.capacity).max().unwrap_or(0);
        let length = excerpts.iter().map(|excerpt| excerpt.length).sum::<usize>().min(capacity);
        let count = match self.action {
            Action::Get(count) => count.min(length),
            Action::Length => return integer(length as u64),
            Action::Reset => return Value::ok(),
        };
        let logged: u64 = excerpts.iter().map(|excerpt| excerpt.logged).sum();
        let is_merged = excerpts.len() > 1;
        let mut entries: Vec<CopiedEntry> = excerpts.into_iter().flat_map(|excerpt| excerpt.newest).collect();
        if is_merged {
            entries.compact_sort_by_key(|entry| Reverse(entry.unix_us));
        }
        // An entry's id is the number of entries before it.
        let numbered = entries.into_iter().take(count).zip((0..logged).rev());
        Value::Array(numbered.map(|(entry, id)| entry.into_value(id)).collect())
    }
}

impl Log {
    #[inline]
    fn wants(&self, measure: u64) -> bool {
        u64::try_from(self.threshold).is_ok_and(|threshold| measure >= threshold)
    }
}

impl Entry {
    fn copy(&self) -> CopiedEntry {
        CopiedEntry {
            unix_us: self.unix_us,
            measure: self.measure,
            text: self.text.to_vec(),
            address: self.address.to_string(),
            name: self.name.to_vec(),
        }
    }
}

impl CopiedEntry {
    fn into_value(self, id: u64) -> Value {
        Value::Array(vec![
            integer(id),
            integer(self.unix_us / 1_000_000),
            integer(self.measure),
            Value::Array(split(&self.text).1.map(copy).collect()),
            Value::bulk(self.address),
            Value::bulk(self.name),
        ])
    }
}
