//! The target of a relocation: runs the records of one source as this replica's own writes.
//!
//! Nothing expires here, because a later record may extend a deadline that has passed. The limit on a collection's elements does
//! not apply: the source has checked it, and a patch may add before it removes.

use std::collections::VecDeque;

use keypact_resp::ErrorReply;

use super::edit::{Edit, ITEM_BYTES};
use super::item::{Cell, Section};
use crate::Command;
use crate::integer::integer;
use crate::relocation::stream::{COMMAND, DELETE, MALFORMED, Reader, parse_command};

/// A delta ends at this size. Every element repeats its key, so a delta can be far larger than its records.
const DELTA_BYTES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };

const WRONG_TYPE: ErrorReply = ErrorReply::fixed("RESTART", "a record does not fit the type of its key");
const TOO_LARGE: ErrorReply = ErrorReply::fixed("RESTART", "a record exceeds the limit of a gossip keyspace");

/// What has arrived from one source and has not been applied.
#[derive(Debug, Default)]
pub(super) struct Import {
    reader: Reader,
    records: VecDeque<Command>,
    /// The applied elements of the first record.
    applied: usize,
    pub(super) inherited: super::history::Inherited,
}

/// Whether the delta takes so many more bytes. An empty one takes all that a client could write.
fn has_room(edit: &Edit<'_>, bytes: usize) -> Result<bool, ErrorReply> {
    match edit.delta_bytes() {
        0 => edit.check_room(bytes).map(|()| true).map_err(|_| TOO_LARGE),
        used => Ok(used + bytes <= DELTA_BYTES),
    }
}

impl Import {
    /// Takes the next bytes of the stream.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<(), ErrorReply> {
        self.reader.read(bytes, &mut |records| {
            for record in records {
                if record.tag == super::history::DELTA {
                    self.inherited.push(record.value)?;
                    continue;
                }
                self.records.push_back(match record.tag {
                    DELETE => Command::from_parts(&[b"DEL", record.key]).map_err(|_| MALFORMED)?,
                    COMMAND => parse_command(record.value)?,
                    _ => return Err(MALFORMED),
                });
            }
            Ok(())
        })
    }

    pub(super) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    pub(super) fn is_at_boundary(&self) -> bool {
        self.reader.is_at_boundary()
    }

    /// Applies as many records as one delta takes.
    pub(super) fn apply(&mut self, edit: &mut Edit<'_>) -> Result<(), ErrorReply> {
        while let Some(record) = self.records.front()
            && edit.delta_bytes() < DELTA_BYTES
            && apply_record(edit, record, &mut self.applied)?
        {
            self.records.pop_front();
            self.applied = 0;
        }
        Ok(())
    }
}

/// Returns whether the record is complete.
fn apply_record(edit: &mut Edit<'_>, record: &Command, applied: &mut usize) -> Result<bool, ErrorReply> {
    let arguments: Vec<&[u8]> = record.arguments().iter().skip(1).collect();
    match (record.spec().name, &arguments[..]) {
        ("del", [key]) => _ = edit.delete_key(key),
        ("set", [key, value]) => {
            edit.delete_key(key);
            if !has_room(edit, key.len() + value.len() + ITEM_BYTES)? {
                return Ok(false);
            }
            edit.put(Cell::string(key), value);
        }
        ("pexpireat", [key, at_ms]) => {
            let at_ms = integer(at_ms).ok_or(MALFORMED)?;
            if edit.items().kind(key).is_some() {
                edit.set_deadline(key, at_ms.try_into().unwrap_or(0));
            }
        }
        ("persist", [key]) => _ = edit.delete_cell(Cell::new(key, Section::Deadline, b"")),
        (name @ ("hset" | "hdel" | "sadd" | "srem"), [key, rest @ ..]) => {
            let section = if name.starts_with('h') { Section::Hash } else { Section::Set };
            let width = if name == "hset" { 2 } else { 1 };
            if !rest.len().is_multiple_of(width) {
                return Err(MALFORMED);
            } else if edit.items().kind(key).is_some_and(|kind| kind != section) {
                return Err(WRONG_TYPE);
            }
            return edit.update(key, section, |edit| {
                for element in rest.chunks(width).skip(*applied) {
                    let (cell, value) =
                        (Cell::new(key, section, element[0]), *element.get(1).unwrap_or(&&[][..]));
                    if !has_room(edit, key.len() + cell.field.len() + value.len() + ITEM_BYTES)? {
                        return Ok(false);
                    }
                    edit.delete_cell(cell);
                    if matches!(name, "hset" | "sadd") {
                        edit.put(cell, value);
                    }
                    *applied += 1;
                }
                Ok(true)
            });
        }
        _ => return Err(MALFORMED),
    }
    Ok(true)
}
