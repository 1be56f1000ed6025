//! `SLOWLOG`. A command's duration runs from its dispatch to its reply, so it includes replication.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use keypact_data::Command;
use keypact_resp::{ErrorReply, Value};

use super::{Reply, SYNTAX, copy, integer, number, unsupported};
use crate::client::Connection;
use crate::platform::clock;

const ARGUMENTS_MAX: usize = 32;
const ARGUMENT_BYTES_MAX: usize = 128;

struct Entry {
    id: u64,
    unix_seconds: u64,
    microseconds: u64,
    /// The shortened command in RESP: one allocation, because a slow disk makes every write slow.
    text: BytesMut,
    address: SocketAddr,
    name: Bytes,
}

pub(crate) struct SlowLog {
    /// Negative turns the log off.
    pub(super) threshold_us: i64,
    pub(super) capacity: usize,
    next_id: u64,
    /// Newest first.
    entries: VecDeque<Entry>,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog { threshold_us: 10_000, capacity: 128, next_id: 0, entries: VecDeque::new() }
    }
}

/// The number of arguments of a command that the parser has accepted, and the arguments. Does not read past those that are taken.
fn split(mut text: &[u8]) -> (usize, impl Iterator<Item = &[u8]>) {
    fn header(text: &mut &[u8]) -> Option<usize> {
        let end = text.iter().position(|byte| *byte == b'\r')?;
        number(text.split_off(..end + 2)?.get(1..end)?)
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

impl SlowLog {
    /// Adds a command, given in RESP.
    #[cold]
    pub(crate) fn record(&mut self, text: &[u8], elapsed_ns: u64, connection: &Connection) {
        self.entries.push_front(Entry {
            id: self.next_id,
            unix_seconds: clock::wall().as_secs(),
            microseconds: elapsed_ns / 1_000,
            text: shorten(text),
            address: connection.address,
            name: connection.profile.name.clone(),
        });
        self.entries.truncate(self.capacity);
        self.next_id += 1;
    }

    pub(super) fn execute(&mut self, subcommand: &str, command: &Command) -> Reply {
        self.entries.truncate(self.capacity);
        match subcommand {
            "len" => Ok(integer(self.entries.len() as u64)),
            "reset" => {
                self.entries = VecDeque::new();
                Ok(Value::ok())
            }
            "get" if command.arguments().len() > 3 => Err(SYNTAX),
            "get" => {
                let count = command.argument(2).map_or(Some(10), number::<i64>).filter(|count| *count >= -1);
                let count =
                    count.ok_or(ErrorReply::fixed("ERR", "count should be greater than or equal to -1"))?;
                let entries = self.entries.iter().take(usize::try_from(count).unwrap_or(usize::MAX));
                Ok(Value::Array(entries.map(Entry::to_value).collect()))
            }
            _ => Err(unsupported(command)),
        }
    }
}

impl Entry {
    fn to_value(&self) -> Value {
        Value::Array(vec![
            integer(self.id),
            integer(self.unix_seconds),
            integer(self.microseconds),
            Value::Array(split(&self.text).1.map(copy).collect()),
            Value::bulk(self.address.to_string()),
            Value::Bulk(self.name.clone()),
        ])
    }
}
