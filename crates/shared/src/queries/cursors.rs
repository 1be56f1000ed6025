//! The open cursors of `FT.AGGREGATE`. They belong to the node, so any of its connections can read one, and a restart ends them.
//!
//! A cursor can be idle for minutes, so nobody may wait for its memory. It is therefore not in the node's account, but lowers that one's limits.
//!
//! Invariant: a cursor moves only in [`Cursors::commit`], which makes the reply, and only from the position at which that read began.

use std::sync::Arc;

use keypact_data::Command;
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_search::Cursor;
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use crate::timers::{TimerKey, Timers};

const CURSORS_MAX: usize = 16_384;
/// The least time between two sweeps.
const SWEEP_NS: u64 = 25 * MS;
/// An id is this bit, a number of 32 bits, and the low bits of its node's id. So it is exact as a double, which JavaScript needs.
const ID_MARK: u64 = 1 << 52;
const NODE_BITS: u32 = 20;
const NODE_MASK: u64 = (1 << NODE_BITS) - 1;
/// The error for a new cursor that does not fit.
pub const CURSORS_FULL: ErrorReply = ErrorReply::fixed(
    "OOM",
    "the node has no capacity for this cursor; close others with FT.CURSOR DEL, ask for fewer rows, or raise 'maxmemory'",
);

/// The position at which a read began. The cursor does not expire while this exists.
pub struct Bookmark {
    id: u64,
    pub cursor: Arc<Cursor>,
}

/// A page that has yet to be committed.
pub struct Page {
    /// The rows, and 0 in place of the cursor's id.
    pub reply: Value,
    /// It is `None` for a first page.
    pub from: Option<Bookmark>,
    /// It is `None` for a last page.
    pub to: Option<Cursor>,
}

struct Entry {
    database: u8,
    cursor: Arc<Cursor>,
    expiry_ns: u64,
}

pub struct Cursors {
    node: u64,
    /// It starts elsewhere in each boot, so that an old id is most unlikely to find a new cursor.
    last_number: u32,
    entries: SortedMap<u64, Entry>,
    bytes: usize,
    next_sweep_ns: u64,
}

fn id_in(command: &Command) -> Result<u64, ErrorReply> {
    let id = command.argument(3).and_then(|text| str::from_utf8(text).ok()?.parse().ok());
    id.ok_or(ErrorReply::fixed("Bad", "cursor ID"))
}

/// Whether a cursor with this id was opened at that node.
#[must_use]
pub fn is_cursor_of(node: NodeId, id: u64) -> bool {
    id / ID_MARK == 1 && id & NODE_MASK == node.0 & NODE_MASK
}

/// Whether this is the reply of a node that has no capacity for another cursor.
#[must_use]
pub fn is_cursor_refusal(reply: &Value) -> bool {
    matches!(reply, Value::Error(error) if *error == CURSORS_FULL)
}

fn not_found(id: u64, reason: &str) -> ErrorReply {
    ErrorReply::new("Cursor", format!("not found, id: {id}{reason}"))
}

impl Cursors {
    pub(crate) fn new(node: NodeId, boot_id: u64) -> Cursors {
        Cursors {
            node: node.0 & NODE_MASK,
            last_number: (boot_id.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as u32,
            entries: SortedMap::new(),
            bytes: 0,
            next_sweep_ns: u64::MAX,
        }
    }

    /// What the open cursors hold.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// The cursor that an `FT.CURSOR` names. One that its user must not read looks like one that does not exist.
    pub fn find(&self, database: u8, command: &Command) -> Result<Bookmark, ErrorReply> {
        let id = id_in(command)?;
        match self.entries.get(&id) {
            Some(entry) if entry.database == database && entry.cursor.is_open_to(command) => {
                Ok(Bookmark { id, cursor: Arc::clone(&entry.cursor) })
            }
            None if id / ID_MARK == 1 && id & NODE_MASK != self.node => Err(not_found(
                id,
                &format!("; it was opened at node {}, and only that can read it", id & NODE_MASK),
            )),
            _ => Err(not_found(id, "")),
        }
    }

    /// `FT.CURSOR DEL`
    pub fn delete(&mut self, database: u8, command: &Command) -> Result<(), ErrorReply> {
        id_in(command)?;
        let bookmark =
            self.find(database, command).map_err(|_| ErrorReply::fixed("Cursor", "does not exist"))?;
        self.close(&bookmark);
        Ok(())
    }

    /// Returns whether the cursor was still at this position.
    pub fn close(&mut self, Bookmark { id, cursor }: &Bookmark) -> bool {
        let is_current = self.entries.get(id).is_some_and(|entry| Arc::ptr_eq(&entry.cursor, cursor));
        if is_current {
            self.entries.remove(id);
            self.bytes -= cursor.memory_bytes();
        }
        is_current
    }

    /// Opens, moves or closes a cursor, and returns the reply. A new one is refused if all would take more than `bytes_max`.
    pub fn commit(
        &mut self,
        Page { mut reply, from, to }: Page,
        database: u8,
        bytes_max: usize,
        now_ns: u64,
    ) -> Result<Value, (ErrorReply, Value)> {
        if let Some(from) = from.as_ref().filter(|from| !self.close(from)) {
            return Err((not_found(from.id, "; another connection has read or closed it meanwhile"), reply));
        }
        let Some(cursor) = to else { return Ok(reply) };
        let id = match from {
            Some(from) => from.id,
            None if self.entries.len() >= CURSORS_MAX || self.bytes + cursor.memory_bytes() > bytes_max => {
                return Err((CURSORS_FULL, reply));
            }
            None => self.unused_id(),
        };
        let expiry_ns = now_ns + cursor.idle_ms() * MS;
        self.next_sweep_ns = self.next_sweep_ns.min(expiry_ns.max(now_ns + SWEEP_NS));
        self.bytes += cursor.memory_bytes();
        self.entries.insert(id, Entry { database, cursor: Arc::new(cursor), expiry_ns });
        if let Value::Array(parts) = &mut reply {
            parts[1] = Value::Integer(id as i64);
        }
        Ok(reply)
    }

    fn unused_id(&mut self) -> u64 {
        loop {
            self.last_number = self.last_number.wrapping_add(1);
            let id = ID_MARK | (u64::from(self.last_number) << NODE_BITS) | self.node;
            if !self.entries.contains_key(&id) {
                return id;
            }
        }
    }

    /// Closes the cursors that have been idle for too long, if a sweep is due, and sets the timer for the next one. Returns their number.
    pub fn sweep(&mut self, timers: &mut Timers, now_ns: u64) -> usize {
        let before = self.entries.len();
        if self.next_sweep_ns <= now_ns {
            self.entries.retain(|_, entry| {
                if Arc::strong_count(&entry.cursor) > 1 {
                    entry.expiry_ns = now_ns + entry.cursor.idle_ms() * MS;
                }
                now_ns < entry.expiry_ns
            });
            self.bytes = self.entries.values().map(|entry| entry.cursor.memory_bytes()).sum();
            let first_ns = self.entries.values().map(|entry| entry.expiry_ns).min();
            self.next_sweep_ns = first_ns.unwrap_or(u64::MAX).max(now_ns + SWEEP_NS);
        }
        if !self.entries.is_empty() {
            timers.set_no_later(TimerKey::SweepQueries, self.next_sweep_ns);
        }
        before - self.entries.len()
    }
}
