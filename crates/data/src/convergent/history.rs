//! Moves items from one gossip group to another with their causal history, so that a replica which missed the move can merge later.
//!
//! A target's state is the join of its sources' states, restricted to its keys. Joins commute and repeat freely, so any replica of a
//! source may contribute its state at any time. Groups number their events independently, so each source's writers get new IDs.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use keypact_crdt::protocol::Wire;
use keypact_ordering::clock::{Dot, DotContext, ReplicaId, Span};
use keypact_resp::ErrorReply;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::export::VISIT_BYTES;
use super::item::{Item, Payload};
use super::{Delta, Store};
use crate::entry::relocation::CopyStatus;
use crate::entry::relocation::stream::{MALFORMED, Record};
use crate::sort::CompactSort;

/// The tag of a relocation's record whose value is a delta.
pub(super) const DELTA: u8 = 0x60;
/// The bits of a replica ID that stay, so that ties between writers break as before.
const KEPT_BITS: u32 = 24;
/// What a changed item counts in the backlog besides its key, field and value.
const CHANGE_BYTES: u64 = 64;

/// Receives a record with its key, or with `None` if every target needs it.
pub type Emit<'a> = dyn FnMut(Option<&[u8]>, &[u8]) + 'a;

/// The names that the events of the source group with this ID have in its targets.
#[derive(Clone, Copy, Debug)]
pub struct Renaming(pub u64);

impl Renaming {
    fn replica(self, ReplicaId(id): ReplicaId) -> ReplicaId {
        let prefix = xxh3_64_with_seed(&(id >> KEPT_BITS).to_le_bytes(), self.0);
        ReplicaId(1 << 63 | prefix << KEPT_BITS | (id % (1 << KEPT_BITS)))
    }

    fn dot(self, dot: Dot) -> Dot {
        Dot::new(self.replica(dot.replica), dot.counter)
    }

    /// Renames events.
    pub fn events(self, spans: impl IntoIterator<Item = Span>) -> DotContext {
        spans.into_iter().map(|span| Span { replica: self.replica(span.replica), ..span }).collect()
    }

    fn item(self, item: &Item) -> Arc<Item> {
        let mut payload = item.payload.clone();
        match &mut payload {
            Payload::Register(_) | Payload::Member | Payload::Sketch(_) => {}
            Payload::Count(count) | Payload::Reset(count) => count.dot = self.dot(count.dot),
            Payload::Deadline(deadline) => {
                for (replica, counter) in std::mem::take(&mut deadline.observed).iter() {
                    deadline.observed.observe(self.dot(Dot::new(replica, counter)));
                }
                deadline.counts.iter_mut().for_each(|count| count.dot = self.dot(count.dot));
            }
        }
        Item::new(self.dot(item.dot), item.cell(), payload, item.value())
    }

    /// Turns a part of the source's [repair](Store::repair_part) into one for each of `count` targets. `target_of` numbers a key's.
    pub fn divide(
        self,
        part: &Delta,
        count: usize,
        target_of: impl Fn(&[u8]) -> Option<usize>,
    ) -> Vec<Delta> {
        let (events, removed) = (self.events(part.events.spans()), self.events(part.removed.spans()));
        let mut parts = vec![Delta { events, removed, items: Vec::new() }; count];
        for item in &part.items {
            if let Some(target) = target_of(item.key()) {
                parts[target].items.push(self.item(item));
            }
        }
        parts.iter_mut().for_each(|part| part.items.compact_sort_by_key(|item| item.dot));
        parts
    }
}

/// A snapshot, and the ranks by dot that are left to compare in the previous one and in it.
#[derive(Debug)]
struct Round {
    store: Store,
    old: Range<usize>,
    new: Range<usize>,
}

/// Copies a store's items, and then their changes, by comparing successive snapshots in the order of dots.
#[derive(Debug)]
pub struct HistoryCopier {
    renaming: Renaming,
    /// What the targets have, apart from the current round.
    sent: Store,
    round: Option<Round>,
    status: CopyStatus,
}

impl HistoryCopier {
    /// A copy for empty targets.
    #[must_use]
    pub fn new(renaming: Renaming) -> HistoryCopier {
        HistoryCopier { renaming, sent: Store::default(), round: None, status: CopyStatus::default() }
    }

    /// Emits about `max_bytes` of records, or does as much other work. Also returns a snapshot to free, if one is no longer needed.
    pub fn step(
        &mut self,
        store: &Store,
        max_bytes: usize,
        emit: &mut Emit<'_>,
    ) -> (CopyStatus, Option<Store>) {
        if self.round.is_none() && self.sent.version != store.version {
            let (old, new) = (0..self.sent.items.by_dot().len(), 0..store.items.by_dot().len());
            self.round = Some(Round { store: store.clone(), old, new });
        }
        let (mut spent, mut obsolete) = (0, None);
        while let Some(round) = self.round.as_mut().filter(|_| spent < max_bytes.max(1)) {
            spent += VISIT_BYTES + round.advance(&self.sent, self.renaming, emit);
            if let Some(Round { store, .. }) = self.round.take_if(|it| it.old.is_empty() && it.new.is_empty())
            {
                let events = self.renaming.events(store.version.spans());
                let removed = self.renaming.events(store.removed_early.iter_from(0).copied());
                spent += put(None, &Delta { events, removed, items: Vec::new() }, emit);
                obsolete = Some(std::mem::replace(&mut self.sent, store));
            }
        }
        self.update_status(store, spent);
        (self.status, obsolete)
    }

    fn update_status(&mut self, store: &Store, spent: usize) {
        let (status, items) = (&mut self.status, |store: &Store| store.items.by_dot().len());
        if status.walked_permille < 1_000 {
            let walked =
                self.round.as_ref().map_or(1_000, |it| it.new.start * 999 / it.new.end.max(1)) as u64;
            (status.walked_permille, status.keys) =
                (walked as u32, store.key_count() as u64 * walked / 1_000);
            status.bytes += spent as u64;
        }
        let unsent = store.version.difference(&self.sent.version);
        let added: usize = unsent.spans().map(|span| store.items.span_ranks(span).len()).sum();
        let removed = (items(&self.sent) + added).saturating_sub(items(store));
        let item_bytes = store.items.payload_bytes() / items(store).max(1);
        status.backlog_bytes = (added * item_bytes) as u64 + (added + removed) as u64 * CHANGE_BYTES;
        status.is_drained = self.round.is_none() && unsent.is_empty();
    }
}

impl Round {
    /// Skips common items, or emits one difference. Returns the bytes emitted.
    fn advance(&mut self, sent: &Store, renaming: Renaming, emit: &mut Emit<'_>) -> usize {
        let (old, new) = (sent.items.by_dot(), self.store.items.by_dot());
        match (old.get(self.old.start), new.get(self.new.start)) {
            (Some(was), Some(is)) if was.order == is.order => {
                let common = old.common_len(self.old.start, new, self.new.start, |a, b| a.order == b.order);
                assert!(common > 0, "the first entries are equal");
                (self.old.start, self.new.start) = (self.old.start + common, self.new.start + common);
                0
            }
            (Some(was), is) if is.is_none_or(|is| was.order < is.order) => {
                self.old.start += 1;
                let removed = renaming.events([Span::of(was.item.dot)]);
                put(Some(was.item.key()), &Delta { removed, ..Delta::default() }, emit)
            }
            (_, Some(is)) => {
                self.new.start += 1;
                // The target has its items among the span's earlier events. Claiming those keeps its version compact.
                let span = self.store.version.spans().find(|span| span.contains(is.item.dot));
                let span = Span { last: is.item.dot.counter, ..span.expect("an item is an event") };
                let (events, items) = (renaming.events([span]), vec![renaming.item(&is.item)]);
                put(Some(is.item.key()), &Delta { events, items, ..Delta::default() }, emit)
            }
            (_, None) => 0,
        }
    }
}

fn put(key: Option<&[u8]>, delta: &Delta, emit: &mut Emit<'_>) -> usize {
    let (mut value, mut record) = (Vec::new(), BytesMut::new());
    delta.encode(&mut value);
    Record { tag: DELTA, key: &[], value: &value, number: 0 }.encode(&mut record);
    emit(key, &record);
    record.len()
}

/// The [`DELTA`] records that a target has read and not applied.
#[derive(Debug, Default)]
pub(super) struct Inherited(Vec<Delta>);

impl Inherited {
    pub(super) fn push(&mut self, value: &[u8]) -> Result<(), ErrorReply> {
        self.0.push(Delta::decode(Bytes::copy_from_slice(value)).map_err(|_| MALFORMED)?);
        Ok(())
    }

    /// Applies the records and adds them to `delta`.
    ///
    /// Peers may get deltas in any order. So this one claims only new events, says which of them are dead, and has an event of
    /// `writer` by which a digest shows that it is missing.
    pub(super) fn apply(&mut self, store: &mut Store, writer: ReplicaId, delta: &mut Delta) {
        if self.0.is_empty() {
            return;
        }
        let claimed: DotContext = self.0.iter().flat_map(|record| record.events.spans()).collect();
        let mut events = claimed.difference(&store.version);
        let mut removed: DotContext = self.0.iter().flat_map(|record| record.removed.spans()).collect();
        let mut items: Vec<_> = self.0.drain(..).flat_map(|record| record.items).collect();
        items.retain(|item| events.contains(item.dot) && !removed.contains(item.dot));
        items.compact_sort_by_key(|item| item.dot);
        items.dedup_by_key(|item| item.dot);
        removed.merge(&events.difference(&items.iter().map(|item| item.dot).collect()));
        events.insert(store.version.next(writer));
        let inherited = Delta { events, removed, items };
        store.apply(&inherited);
        keypact_crdt::Delta::join(delta, inherited);
    }
}

#[cfg(test)]
mod tests;
