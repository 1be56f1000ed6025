//! The target of a relocation: runs the records of one source as this replica's own writes.
//!
//! Nothing expires here, because a later record may extend a deadline that has passed. The limit on a collection's elements does
//! not apply: the source has checked it, and a patch may add before it removes.

use std::collections::VecDeque;

use keypact_resp::ErrorReply;

use super::edit::{Edit, ITEM_BYTES};
use super::item::{Cell, Section};
use crate::Command;
use crate::entry::relocation::stream::{
    COMMAND, DELETE, ListSplice, MALFORMED, Reader, SPLICE_LIST, parse_command,
};
use crate::integer::integer;

/// A delta ends at this size. Every element repeats its key, so a delta can be far larger than its records.
const DELTA_BYTES: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };

const WRONG_TYPE: ErrorReply = ErrorReply::fixed("RESTART", "a record does not fit the type of its key");
const TOO_LARGE: ErrorReply = ErrorReply::fixed("RESTART", "a record exceeds the limit of a gossip keyspace");

#[derive(Debug)]
enum Pending {
    Command(Command),
    /// With its key.
    Splice(Vec<u8>, ListSplice),
}

/// What has arrived from one source and has not been applied.
#[derive(Debug, Default)]
pub(super) struct Import {
    reader: Reader,
    records: VecDeque<Pending>,
    /// The applied elements of the first record.
    applied: usize,
    pub(super) inherited: super::history::Inherited,
}

/// Whether the delta has capacity for `bytes` more. An empty one has capacity for all that a client could write.
fn has_capacity(edit: &Edit<'_>, bytes: usize) -> Result<bool, ErrorReply> {
    match edit.delta_bytes() {
        0 => edit.check_capacity(bytes).map(|()| true).map_err(|_| TOO_LARGE),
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
                    DELETE => {
                        Pending::Command(Command::from_parts(&[b"DEL", record.key]).map_err(|_| MALFORMED)?)
                    }
                    COMMAND => Pending::Command(parse_command(record.value)?),
                    SPLICE_LIST => {
                        Pending::Splice(record.key.to_vec(), ListSplice::decode(record).ok_or(MALFORMED)?)
                    }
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
        while let Some(record) = self.records.front_mut()
            && edit.delta_bytes() < DELTA_BYTES
            && match record {
                Pending::Command(command) => apply_record(edit, command, &mut self.applied)?,
                Pending::Splice(key, splice) => apply_splice(edit, key, splice, &mut self.applied)?,
            }
        {
            self.records.pop_front();
            self.applied = 0;
        }
        Ok(())
    }
}

/// Returns whether the splice is complete.
fn apply_splice(
    edit: &mut Edit<'_>,
    key: &[u8],
    splice: &mut ListSplice,
    applied: &mut usize,
) -> Result<bool, ErrorReply> {
    let list = edit.items().ranking(key, Section::List);
    let ranks =
        splice.ranks(list.len()).filter(|ranks| ranks.end + *applied <= list.len()).ok_or(MALFORMED)?;
    if edit.items().kind(key).is_some_and(|kind| kind != Section::List) {
        return Err(WRONG_TYPE);
    }
    let removed: Vec<_> = list.range(ranks, false).cloned().collect();
    splice.removed = 0;
    edit.update(key, Section::List, |edit| {
        edit.delete_elements(&removed);
        let (rank, mut bytes, mut elements) = (splice.rank + *applied, 0, Vec::new());
        let each_bytes = edit.insertion_bytes(key, rank);
        for element in &splice.elements[*applied..] {
            bytes += each_bytes + element.len();
            if (bytes > DELTA_BYTES && !elements.is_empty()) || !has_capacity(edit, bytes)? {
                break;
            }
            elements.push(&element[..]);
        }
        edit.insert_elements(key, rank, &elements);
        *applied += elements.len();
        Ok(*applied == splice.elements.len())
    })
}

/// Returns whether the record is complete.
fn apply_record(edit: &mut Edit<'_>, record: &Command, applied: &mut usize) -> Result<bool, ErrorReply> {
    let arguments: Vec<&[u8]> = record.arguments().iter().skip(1).collect();
    match (record.spec().name, &arguments[..]) {
        ("del", [key]) => _ = edit.delete_key(key),
        ("set", [key, value]) => {
            edit.delete_key(key);
            if !has_capacity(edit, key.len() + value.len() + ITEM_BYTES)? {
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
        (name @ ("hset" | "hdel" | "sadd" | "srem" | "zadd" | "zrem"), [key, rest @ ..]) => {
            let section = match name {
                "hset" | "hdel" => Section::Hash,
                "sadd" | "srem" => Section::Set,
                _ => Section::SortedSet,
            };
            let width = if matches!(name, "hset" | "zadd") { 2 } else { 1 };
            if !rest.len().is_multiple_of(width) {
                return Err(MALFORMED);
            } else if edit.items().kind(key).is_some_and(|kind| kind != section) {
                return Err(WRONG_TYPE);
            }
            return edit.update(key, section, |edit| {
                for element in rest.chunks(width).skip(*applied) {
                    let (field, value) = match *element {
                        [score, member] if name == "zadd" => (member, score),
                        [field, value] => (field, value),
                        _ => (element[0], &[][..]),
                    };
                    let cell = Cell::new(key, section, field);
                    if !has_capacity(edit, key.len() + cell.field.len() + value.len() + ITEM_BYTES)? {
                        return Ok(false);
                    }
                    edit.delete_cell(cell);
                    if matches!(name, "hset" | "sadd") {
                        edit.put(cell, value);
                    } else if name == "zadd" {
                        edit.assign_score(cell, crate::float::parse(value).ok_or(MALFORMED)?);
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
