//! The entry that appends to the [log of ordered topics](crate::topic).

use bytes::Buf;
use keypact_ordering::total::{Progress, SenderTable};
use keypact_protocol::Wire;
use keypact_resp::{Arguments, ErrorReply, Value};

use crate::Command;
use crate::arguments::argument;
use crate::command::context::Write;
use crate::commands::topic::APPEND;
use crate::store::Store;

const BOUNDS_KEY: &[u8] = b"bounds";
const SENDERS_KEY: &[u8] = b"senders";
const RECORD_OVERHEAD_BYTES: u64 = 128;
const TRIMS_PER_ENTRY: usize = 4_096;
const MALFORMED: ErrorReply = ErrorReply::fixed("ERR", "malformed topic entry");

pub(crate) struct Bounds {
    /// Records up to this position are deleted.
    trimmed: u64,
    pub(crate) last: u64,
    /// The size of all records ever appended.
    bytes: u64,
}

impl Bounds {
    pub(crate) fn load(store: &Store) -> Bounds {
        let mut value = store.find(BOUNDS_KEY).map(|slot| slot.value()).unwrap_or_default();
        let [trimmed, last, bytes] = [(); 3].map(|()| value.try_get_u64().unwrap_or(0));
        Bounds { trimmed, last, bytes }
    }
}

/// An entry that applies a submitter's item and trims the log to `limit_bytes`. An empty item only asks for the last position.
#[must_use]
pub fn append(item: &[u8], limit_bytes: u64) -> Command {
    Command::internal(APPEND, &[&limit_bytes.to_be_bytes(), item])
}

/// Decodes the reply to [`append`]: the log's last position and the sender's progress.
#[must_use]
pub fn appended(reply: &Value) -> Option<(u64, Progress)> {
    let mut bytes = reply.as_bytes()?;
    let mut next = || bytes.try_get_u64().ok();
    Some((next()?, (next()?, next()?)))
}

pub(crate) fn apply_append(write: &mut Write<'_>, arguments: &Arguments) -> Result<Value, ErrorReply> {
    let limit_bytes = argument(arguments, 1).try_get_u64().map_err(|_| MALFORMED)?;
    let mut bounds = Bounds::load(write.store);
    let mut progress = Progress::default();
    if !argument(arguments, 2).is_empty() {
        let stored = write.store.find(SENDERS_KEY).map(|slot| SenderTable::decode(slot.value()));
        let mut senders = stored.transpose().map_err(|_| MALFORMED)?.unwrap_or_default();
        let body;
        (progress, body) = senders.apply(arguments.slice(2)).map_err(|_| MALFORMED)?;
        let mut encoded = Vec::new();
        senders.encode(&mut encoded);
        set(write, SENDERS_KEY, &encoded);
        if let Some(body) = body {
            trim(write, &mut bounds, limit_bytes);
            push(write, &mut bounds, &body);
        }
    }
    Ok(Value::bulk([bounds.last, progress.0, progress.1].map(u64::to_be_bytes).concat()))
}

fn push(write: &mut Write<'_>, bounds: &mut Bounds, body: &[u8]) {
    let value = [&bounds.bytes.to_be_bytes(), body].concat();
    bounds.last += 1;
    assert!(bounds.trimmed < bounds.last, "the newest record is retained");
    bounds.bytes += body.len() as u64 + RECORD_OVERHEAD_BYTES;
    set(write, &bounds.last.to_be_bytes(), &value);
    let encoded = [bounds.trimmed, bounds.last, bounds.bytes].map(u64::to_be_bytes);
    set(write, BOUNDS_KEY, encoded.as_flattened());
}

fn trim(write: &mut Write<'_>, bounds: &mut Bounds, limit_bytes: u64) {
    for position in (bounds.trimmed + 1..=bounds.last).take(TRIMS_PER_ENTRY) {
        let key = position.to_be_bytes();
        let start = write.view().peek(&key).and_then(|slot| slot.value().try_get_u64().ok());
        if start.is_some_and(|start| bounds.bytes.saturating_sub(start) <= limit_bytes) {
            return;
        }
        write.delete(&key);
        bounds.trimmed = position;
    }
}

fn set(write: &mut Write<'_>, key: &[u8], value: &[u8]) {
    write.store.set(write.store.locate(key), key, value, None);
}
