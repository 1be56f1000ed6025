//! Merges the parts of a repair in jobs, and keeps a large repair from holding the partition twice.
//!
//! A repair builds a staged copy of the store, while the old store serves. Once the new values exceed the memory for that, further parts
//! only remove values from the copy, and wait in a spill file. With the last part, one job frees the old store and merges those parts.
//! That job needs no peer, so a repair still takes effect as a whole or not at all. Commands queue behind it, as behind any long change.

use bytes::Bytes;
use keypact_data::convergent::{Delta, Store};
use keypact_data::internal::spill::Spool;
use keypact_protocol::Wire;
use keypact_shared::api::io::LogLevel;
use keypact_support::plant::NodeBug;

use super::GossipAdapter;
use super::state::GossipState;
use crate::protocols::adapter::Effects;

/// The estimated time to replace a byte of the store.
const BYTE_NS: u64 = 20;

/// What a replica reports about its store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Summary {
    pub(super) keys: u64,
    pub(super) expires: u64,
    pub(super) bytes: u64,
    pub(super) state_hash: u64,
}

impl Summary {
    pub(super) fn of(store: &Store) -> Summary {
        Summary {
            keys: store.key_count() as u64,
            expires: store.deadline_count() as u64,
            bytes: store.memory_bytes() as u64,
            state_hash: store.state_hash(),
        }
    }
}

fn inserted_bytes(store: &Store) -> u64 {
    store.memory_bytes() as u64 + store.removed_bytes()
}

/// A part that the disk refuses is merged in memory.
fn merge_or_spool(GossipState(store, spool): &mut GossipState, part: &Bytes, delta: &Delta) {
    match spool.as_mut().is_some_and(|spool| spool.push(part)) {
        true if NodeBug::SpooledPartCountsAsMerged.is_planted() => {
            store.apply(&Delta::without_items(delta));
        }
        true => store.apply_removals(delta),
        false => store.apply(delta),
    }
}

/// After a failed read the store is incomplete, but the node then stops before it takes the result of any job.
fn merge_spooled(GossipState(store, spool): &mut GossipState, last: &Delta) {
    store.apply(last);
    drop(store.take_discarded());
    for part in spool.take().into_iter().flat_map(Spool::into_records) {
        store.apply(&Delta::decode(part).expect("the part was decoded before it was spooled"));
    }
}

impl GossipAdapter {
    /// See [`Core::staged_repair_bytes`](crate::replica::Core::staged_repair_bytes).
    pub(crate) fn staged_bytes(&self) -> Option<u64> {
        match self.host.protocol().staged() {
            None => Some(0),
            Some(_) if self.work.is_changing() => None,
            Some(GossipState(store, _)) => Some(store.memory_bytes() as u64),
        }
    }

    /// Merges the part of a repair that was left for a job, if there is one.
    pub(super) fn merge_in_job(&mut self, fx: &mut Effects<'_>) {
        if self.work.is_changing() || !self.host.protocol().is_being_repaired() {
            return;
        }
        let is_spooled = self.spool_if_large(fx);
        let Some(part) = self.host.protocol().merging_part() else { return };
        let summary = self.summary();
        let mut cost_ns = self.store().delta_cost_ns(&part);
        let protocol = self.host.protocol_mut();
        let old = (is_spooled && protocol.make_repair_irrevocable()).then(|| {
            self.replaced = Some(summary);
            cost_ns += summary.bytes * BYTE_NS;
            protocol.maintain(|state| state.0.take_items())
        });
        self.change_in_job(cost_ns, fx, move |copy| {
            copy.merge_with(part.clone(), |staged, delta| match old {
                None => merge_or_spool(staged, &part, &delta),
                Some(old) => {
                    drop(old);
                    merge_spooled(staged, &delta);
                }
            });
            Box::new(|adapter, copy, fx| {
                adapter.host.with(fx, |protocol, now, sink| protocol.attach_part(copy, now, sink));
                adapter.replaced = None;
                adapter.merge_in_job(fx);
            })
        });
    }

    /// Returns whether the remaining parts go to disk.
    fn spool_if_large(&mut self, fx: &mut Effects<'_>) -> bool {
        let own_bytes = self.summary().bytes;
        let inserted = inserted_bytes(self.store());
        let Some(GossipState(staged, spool)) = self.host.protocol_mut().staged_mut() else { return false };
        // The values that the new ones replace may be named only by a later part.
        let duplicated = inserted_bytes(staged).saturating_sub(inserted).min(own_bytes);
        if spool.is_none()
            && (duplicated > fx.shared.memory.repair_bytes()
                || fx.shared.options.spooled_part_bytes.is_some())
            && let Some(area) = &fx.shared.options.spill_area
        {
            *spool = Some(Spool::new(area));
            let message =
                "a repair does not fit in memory beside the old data, so the rest of it goes to disk first";
            fx.log(LogLevel::Info, "spool", message.to_owned());
        }
        spool.is_some()
    }
}
