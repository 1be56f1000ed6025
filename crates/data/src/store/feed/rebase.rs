//! Repeats a partition's times in its feed after its clock was rebased. Needs cluster version 4.
//!
//! A rebase leaves every key its remaining time to live, and so changes the Unix time at which it expires. The feed states Unix times.
//! If clocks are set back by an hour, a copy that has `pexpireat k 12:00` therefore needs `pexpireat k 11:00`.

use keypact_resp::Arguments;

use super::BUFFER_BYTES;
use super::effects::Edit;
use super::record::Changes;
use crate::arguments::Reply;
use crate::command::context::Write;
use crate::command::cost::weights::{KEY, LOADED_BYTE};
use crate::command::cost::{Estimate, Meter};
use crate::commands::feed::REBASE_CLOCK;
use crate::disk::damage;
use crate::store::slot::{Paged, Slot};
use crate::store::{BUCKETS, Store};
use crate::{Command, entry};

/// Like [`entry::rebase_clock`], and records the new time of every deadline and every delivery to a consumer.
pub fn rebase_clock(wall_ms: u64) -> Command {
    Command::internal(REBASE_CLOCK, &[&wall_ms.to_be_bytes()])
}

pub(crate) fn apply(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let reply = entry::apply_rebase_clock(write, arguments);
    let store = &mut *write.store;
    if !store.is_recording() {
        return reply;
    }
    match damage::catch(|| describe_all(store)) {
        Ok(()) => {}
        // No peer's feed has these records, so it is enough that the readers see a gap.
        Err(_) if store.local.is_only_member => store.break_feed(),
        Err(damage) => damage.raise(),
    }
    reply
}

fn describe_all(store: &mut Store) {
    // Buckets keep their keys in an order that all replicas share.
    for bucket in 0..BUCKETS {
        store.record(|store, out| {
            let slots = store.contents.bucket(bucket).iter_from(0);
            for slot in slots.filter(|slot| store.scope.holds(slot.key())) {
                if slot.first_field_deadline().is_none() {
                    describe_times(slot, store.clock_offset_ms, out);
                } else if let Ok(hash) = store.read_through(slot) {
                    describe_times(&hash.expanded(), store.clock_offset_ms, out);
                }
            }
        });
        if store.feed.changes.bytes.len() >= BUFFER_BYTES {
            store.end_record();
        }
    }
}

/// No total counts the deadlines of fields or the pending entries, so any byte may belong to one.
pub(crate) fn cost(meter: &Meter<'_>) -> Estimate {
    let contents = &meter.store.contents;
    let ns = contents.len() as f64 * KEY + contents.memory_bytes() as f64 * LOADED_BYTE;
    Ok(if meter.store.has_feed() { ns } else { 0.0 })
}

fn describe_times(slot: &Slot, clock_offset_ms: u64, out: &mut Changes) {
    let key = slot.key();
    // Strings and packed collections hold no times.
    if let Some(Paged::Collection(_)) = slot.paged()
        && let after = &slot.collection()
        && !(after.kind().spec().describe_times)(&mut Edit { out: &mut *out, key, after, clock_offset_ms })
    {
        return out.replacement(key, Some(slot), true, clock_offset_ms);
    }
    if slot.deadline().is_some() {
        out.deadline(key, slot.deadline(), clock_offset_ms);
    }
}
