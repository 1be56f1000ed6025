//! A partition's time while its leader does not know the cluster's. Needs cluster version 5.
//!
//! The stamps of such a leader may be hours behind, and will leap forward. From [`begin`] on, the partition's time follows the stamps
//! but skips their leaps, and the partition notes the deadlines that it counts from that time. [`end`] makes up the skipped time, and
//! moves those deadlines by as much. See `docs/decisions/0126-one-cluster-time.md`.
//!
//! Invariant: only [`end`] advances a provisional time by more than [`LEAP_MS`], whichever leader has stamped an entry.

use std::collections::BTreeSet;

use keypact_resp::{Arguments, Value};

use super::Store;
use super::slot::Slot;
use crate::Command;
use crate::arguments::Reply;
use crate::command::context::Write;
use crate::command::cost::weights::{KEY, LOADED_BYTE};
use crate::command::cost::{Estimate, Meter};
use crate::commands::internal::{BEGIN_PROVISIONAL, END_PROVISIONAL};
use crate::entry::once::table::records;
use crate::values::Kind;
use crate::values::collection::Collection;

/// The most that one entry advances a provisional time. The leader must log entries more often than this.
pub const LEAP_MS: u64 = 400;
const INTERVALS_MAX: usize = 4_096;

/// A bounded superset of some times. A deadline that it includes by mistake ends late, but never early.
#[derive(Default)]
struct TimeSet {
    /// Each interval is 2^scale milliseconds long.
    scale: u32,
    intervals: BTreeSet<u64>,
}

impl TimeSet {
    fn insert(&mut self, at_ms: u64) {
        self.intervals.insert(at_ms >> self.scale);
        while self.intervals.len() > INTERVALS_MAX {
            self.scale += 1;
            self.intervals = self.intervals.iter().map(|interval| interval >> 1).collect();
        }
    }

    fn contains(&self, at_ms: u64) -> bool {
        self.intervals.contains(&(at_ms >> self.scale))
    }

    fn remove_before(&mut self, at_ms: u64) {
        while self.intervals.first().is_some_and(|first| *first < at_ms >> self.scale) {
            self.intervals.pop_first();
        }
    }
}

/// The replicated state of a provisional time.
#[derive(Default)]
pub struct ProvisionalTime {
    /// The last entry's stamp minus the partition's time.
    skipped_ms: u64,
    deadlines: TimeSet,
}

impl ProvisionalTime {
    /// The time that the partition would have after an entry with this stamp, if it has `applied_ms` now.
    #[cold]
    #[must_use]
    pub fn time_at(&self, stamp_ms: u64, applied_ms: u64) -> u64 {
        stamp_ms.saturating_sub(self.skipped_ms).clamp(applied_ms, applied_ms.saturating_add(LEAP_MS))
    }

    /// Whether [`end`] may still move a deadline.
    #[must_use]
    pub fn has_deadlines(&self) -> bool {
        !self.deadlines.intervals.is_empty()
    }

    /// Takes the next entry's stamp, and returns the partition's new time.
    #[cold]
    pub(crate) fn advance(&mut self, stamp_ms: u64, applied_ms: u64) -> u64 {
        let time_ms = self.time_at(stamp_ms, applied_ms);
        self.skipped_ms = self.skipped_ms.max(stamp_ms.saturating_sub(time_ms));
        self.deadlines.remove_before(time_ms);
        time_ms
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let TimeSet { scale, intervals } = &self.deadlines;
        let head = [self.skipped_ms, u64::from(*scale)];
        head.iter().chain(intervals).flat_map(|number| number.to_be_bytes()).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<ProvisionalTime> {
        let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes);
        let skipped_ms = numbers.next()?;
        let scale = u32::try_from(numbers.next()?).ok().filter(|scale| *scale < u64::BITS)?;
        let deadlines = TimeSet { scale, intervals: numbers.collect() };
        bytes.len().is_multiple_of(8).then_some(ProvisionalTime { skipped_ms, deadlines })
    }
}

impl Store {
    /// Notes that a write has counted this deadline from the partition's time. An evaluated write does so when its entry is applied.
    #[inline]
    pub(crate) fn note_relative_deadline(&mut self, deadline_ms: u64) {
        if !self.is_evaluating()
            && let Some(provisional) = &mut self.provisional
        {
            provisional.deadlines.insert(deadline_ms);
        }
    }
}

/// Makes the partition's time provisional, unless it is already.
#[must_use]
pub fn begin() -> Command {
    Command::internal(BEGIN_PROVISIONAL, &[])
}

/// Declares that this entry's stamp is confirmed. No transaction may hold locks.
#[must_use]
pub fn end() -> Command {
    Command::internal(END_PROVISIONAL, &[])
}

pub(crate) fn apply_begin(write: &mut Write<'_>, _: &Arguments) -> Reply {
    write.store.provisional.get_or_insert_default();
    Ok(Value::ok())
}

pub(crate) fn apply_end(write: &mut Write<'_>, _: &Arguments) -> Reply {
    let Some(provisional) = write.store.provisional.take() else { return Ok(Value::ok()) };
    // Scripts that were evaluated by the old time must run again.
    write.store.changed = true;
    if provisional.skipped_ms > 0 && provisional.has_deadlines() {
        let deadlines = &provisional.deadlines;
        let now_ms = write.stamp_ms;
        // The partition has taken the beginning of a leap for time that passed.
        let shift_ms = provisional.skipped_ms.saturating_add(LEAP_MS);
        let moved = |at_ms: u64| {
            let is_provisional = at_ms > now_ms && deadlines.contains(at_ms);
            is_provisional.then(|| at_ms.saturating_add(shift_ms).min(i64::MAX.unsigned_abs()))
        };
        move_keys(write, &moved);
        move_tokens(write.store, &moved);
    }
    write.store.applied_stamp_ms += provisional.skipped_ms;
    Ok(Value::ok())
}

/// Gives the new time of a deadline that moves.
type Moved<'a> = &'a dyn Fn(u64) -> Option<u64>;

fn move_keys(write: &mut Write<'_>, moved: Moved<'_>) {
    // Buckets keep their keys in an order that all replicas share.
    for bucket in 0..super::BUCKETS {
        let slots = write.store.contents.bucket(bucket).iter_from(0);
        let keys: Vec<(Vec<u8>, Option<u64>, bool)> = slots
            .filter(|slot| slot.is_visible(write.stamp_ms) && write.store.scope.holds(slot.key()))
            .filter_map(|slot| {
                let deadline = slot.deadline().and_then(moved);
                let has_fields = slot.first_field_deadline().is_some();
                (deadline.is_some() || has_fields).then(|| (slot.key().to_vec(), deadline, has_fields))
            })
            .collect();
        for (key, deadline, has_fields) in keys {
            if deadline.is_some() {
                write.store.set_deadline(write.store.locate(&key), &key, deadline);
            }
            // A failed read stops the node.
            if has_fields
                && matches!(write.store.or_give_up(&key, |store| store.load_key(&key)), Some(Ok(())))
            {
                move_fields(write, &key, moved);
            }
        }
        write.store.end_record();
    }
}

fn move_fields(write: &mut Write<'_>, key: &[u8], moved: Moved<'_>) {
    let Some(hash) = write.store.find(key).and_then(Slot::expiring_hash) else { return };
    let fields: Vec<(Vec<u8>, u64)> = hash
        .expiring_after(write.stamp_ms)
        .filter_map(|(field, at_ms)| moved(at_ms).map(|at_ms| (field.to_vec(), at_ms)))
        .collect();
    if fields.is_empty() {
        return;
    }
    let change = |hash: &mut Collection<'_>| {
        for (field, at_ms) in &fields {
            hash.set_field_deadline(field, *at_ms);
        }
        Ok(Value::ok())
    };
    let names = fields.iter().map(|(field, _)| &field[..]);
    let reply = write.edit_described(key, Kind::Hash, "", change, |edit, _| edit.field_deadlines(names));
    assert!(reply.is_ok(), "a hash takes new deadlines for its fields");
}

/// Of several records of a token, the one with the latest deadline counts.
fn move_tokens(store: &mut Store, moved: Moved<'_>) {
    let segments: Vec<_> = store.tokens.shared_segments().collect();
    for (_, record) in segments.iter().flat_map(|segment| records(segment)) {
        if let Some(record) = moved(record.deadline_ms).map(|at_ms| record.with_deadline(at_ms)) {
            store.record_token_for_copy(record);
            store.tokens.insert(record);
        }
    }
}

/// No total counts the deadlines of fields, so any byte may belong to one.
pub(crate) fn end_cost(meter: &Meter<'_>) -> Estimate {
    let Store { contents, tokens, provisional, .. } = meter.store;
    let count = contents.len() as f64 + tokens.records as f64;
    let ns = count * KEY + contents.memory_bytes() as f64 * LOADED_BYTE;
    Ok(if provisional.as_deref().is_some_and(ProvisionalTime::has_deadlines) { ns } else { 0.0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_set_keeps_every_time_and_survives_its_encoding() {
        let times_ms = || (0..20_000).map(|number| 1_000_000 + number * 7);
        let mut provisional = ProvisionalTime::default();
        assert_eq!(provisional.advance(9_000, 1_000), 1_000 + LEAP_MS);
        times_ms().for_each(|at_ms| provisional.deadlines.insert(at_ms));

        let decoded = ProvisionalTime::decode(&provisional.encode()).unwrap();
        assert_eq!(decoded.time_at(9_010, 1_000 + LEAP_MS), 1_010 + LEAP_MS);
        let deadlines = decoded.deadlines;
        assert!(deadlines.intervals.len() <= INTERVALS_MAX);
        assert!(times_ms().all(|at_ms| deadlines.contains(at_ms)));
        assert!(!deadlines.contains(999_000) && !deadlines.contains(1_141_000));
    }
}
