//! The position in each log from which on some named consumer has yet to read it.

use keypact_catalog::Table;
use keypact_protocol::GroupId;
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use crate::feed::SECOND_NS;
use crate::feed::consumers::{self, FeedReader};
use crate::feed::cursor::{Cursor, Text};
use crate::feed::plan::{Beginning, Plan};
use crate::feed::request::Selection;

/// A cursor that has had a gap for this long needs nothing any more. A shorter gap may end when a node returns.
const GAP_PATIENCE_NS: u64 = 30 * SECOND_NS;
/// While consumers only save their cursors, the positions are computed at most once in this time for each consumer.
const PAUSE_PER_CONSUMER_NS: u64 = 500_000;

#[derive(Default)]
pub(super) struct Needs {
    positions: SortedMap<GroupId, u64>,
    /// The catalog's applied index when they were computed.
    applied_index: u64,
    /// Its revision and its number of consumers then. With others, the positions could lack a log.
    shape: Option<(u64, usize)>,
    pause_until_ns: u64,
    /// The stored cursors that have a gap, and since when.
    gaps: SortedMap<String, u64>,
    /// After a restart the catalog may lack a consumer, for which the files were written.
    awaits_catalog: bool,
}

impl Needs {
    /// Takes everything as needed until the catalog has been confirmed.
    pub(super) fn await_catalog(&mut self) {
        self.awaits_catalog = true;
    }

    pub(super) fn observe(&mut self, surveyed: &[FeedReader], now_ns: u64) {
        let earlier = core::mem::take(&mut self.gaps);
        for consumer in surveyed.iter().filter(|consumer| consumer.error.is_some()) {
            let since_ns = earlier.get(&consumer.cursor).copied().or(consumer.has_gap().then_some(now_ns));
            self.gaps.extend(since_ns.map(|since_ns| (consumer.cursor.clone(), since_ns)));
        }
        if !earlier.is_empty() {
            self.shape = None;
        }
    }

    /// Call this before [`Needs::position`]. Returns whether the positions are known.
    pub(super) fn refresh(&mut self, cx: &mut Services<'_>) -> bool {
        self.awaits_catalog &= cx.leases().catalog_confirmed_ns().is_none();
        if self.awaits_catalog {
            cx.confirm_catalog();
            return false;
        }
        let catalog = cx.catalog();
        if self.shape.is_none() || self.applied_index != catalog.applied_index() {
            let shape = Some((catalog.revision(), catalog.tables().rows(Table::FeedReaders).count()));
            let has_new_shape = self.shape != shape;
            self.shape = shape;
            if has_new_shape || cx.now_ns() >= self.pause_until_ns {
                self.compute(cx);
            }
        }
        true
    }

    fn compute(&mut self, cx: &Services<'_>) {
        self.positions.clear();
        self.applied_index = cx.catalog().applied_index();
        self.pause_until_ns = cx.now_ns();
        for FeedReader { keyspaces, cursor, .. } in consumers::stored(cx) {
            self.pause_until_ns += PAUSE_PER_CONSUMER_NS;
            if self.gaps.get(&cursor).is_some_and(|since_ns| cx.now_ns() >= since_ns + GAP_PATIENCE_NS) {
                continue;
            }
            let plan = Selection::parse(keyspaces.as_bytes())
                .ok()
                .zip(Cursor::from_text(cx, cursor.as_bytes()))
                .and_then(|(selection, cursor)| {
                    Plan::new(cx.catalog(), &selection, Beginning::At(&cursor)).ok()
                });
            for lane in plan.iter().flat_map(|plan| &plan.lanes) {
                let lowest = self.positions.entry(lane.group).or_insert(lane.position());
                *lowest = lane.position().min(*lowest);
            }
        }
    }

    /// The position from which on the log is needed. It is 0 where that is not known yet, and `u64::MAX` without a consumer.
    ///
    /// A segment that ends exactly there is needed too, because it may have the fence at which the log ends.
    pub(super) fn position(&self, cx: &Services<'_>, log: GroupId) -> u64 {
        // A relocation's target may take writes before this node knows of the switch.
        if self.awaits_catalog || cx.catalog().topology().may_activate(log) {
            return 0;
        }
        self.positions.get(&log).copied().unwrap_or(u64::MAX)
    }
}
