//! What a search index gets from its partition: the keys that have changed, and the state that a query must see.

use keypact_partitioning::range::KeyOrder;

use crate::entry::relocation::Selection;
use crate::store::slot::Slot;
use crate::store::spill::PinnedFiles;
use crate::store::trackers::Note;
use crate::values::Kind;
use crate::{Command, Partition};

/// What a partition needs to know about an index.
pub trait Schema {
    /// It differs between any two definitions.
    fn id(&self) -> u64;

    /// The type of the indexed keys.
    fn kind(&self) -> Kind;

    /// Each indexed key begins with one of these.
    fn prefixes(&self) -> &[Vec<u8>];

    /// The estimated time to apply a change.
    fn cost_ns(&self, change: &Change) -> u64;
}

/// What has happened to one key.
pub enum Change {
    /// It has this value now.
    Written(Slot),
    /// The value is the same, but has another place in memory or on disk.
    Moved(Slot),
    /// It is gone, or has another type.
    Removed(Box<[u8]>),
}

/// Changes for an index, with all that is needed to apply them.
#[derive(Default)]
#[non_exhaustive]
pub struct Update {
    /// Whether the index must first be emptied.
    pub is_reset: bool,
    /// The changed keys, followed by the scanned ones.
    pub changes: Vec<Change>,
    /// The files of the values that are on disk.
    pub files: PinnedFiles,
    /// The sum of the changes' estimates.
    pub cost_ns: u64,
    /// Whether only a job may apply it.
    pub reads_disk: bool,
    /// How many removals it and all earlier updates have taken from the backlog.
    pub removals: u64,
}

impl Update {
    /// Takes noted keys, and continues the first scan over up to `scanned_keys`. Each of the two ends once it is estimated to take `limit_ns`
    /// to apply. The first call for an index begins its scan.
    pub fn take(
        partition: &mut Partition,
        schema: &dyn Schema,
        scanned_keys: usize,
        limit_ns: u64,
    ) -> Update {
        let store = &mut partition.store;
        assert!(!store.is_evaluating(), "an index must not see evaluated writes");
        let kind = schema.kind();
        let tracker = store.trackers.of(schema.id(), schema.prefixes());
        let mut update = Update { is_reset: core::mem::take(&mut tracker.is_reset), ..Update::default() };
        while update.cost_ns < limit_ns
            && let Some((key, note)) = tracker.pop()
        {
            let slot = store.contents.find(store.hasher.locate(&key), &key);
            let change = match slot.filter(|slot| slot.kind() == kind).cloned() {
                Some(slot) if note == Note::Moved => Change::Moved(slot),
                Some(slot) => Change::Written(slot),
                None => Change::Removed(key),
            };
            update.push(schema, change);
        }
        let limit_ns = update.cost_ns.saturating_add(limit_ns);
        let unscanned = tracker.scan.take().into_iter().flat_map(|start| store.contents.iter_from(start));
        let mut previous = None;
        for (count, (at, slot)) in unscanned.enumerate() {
            // The scan resumes at a location, so it must not stop between keys that share one.
            if previous.replace(at) != Some(at) && (count >= scanned_keys || update.cost_ns >= limit_ns) {
                tracker.scan = Some(at);
                break;
            } else if slot.kind() == kind && tracker.covers(slot.key()) {
                update.push(schema, Change::Written(slot.clone()));
            }
        }
        update.removals = tracker.taken_removals;
        tracker.copied_bytes = 0;
        if update.reads_disk {
            update.files = store.pin_files();
        }
        update
    }

    fn push(&mut self, schema: &dyn Schema, change: Change) {
        self.cost_ns += schema.cost_ns(&change);
        self.reads_disk |= matches!(&change, Change::Written(slot) if slot.may_need_disk());
        self.changes.push(change);
    }
}

/// The state of a partition when a query arrived.
pub struct Moment {
    /// The time that decides what has expired.
    pub at_ms: u64,
    /// Whether it has fields that have expired but are not yet removed.
    pub has_expired_fields: bool,
    /// The progress of the index's first scan, as its backlog gives it.
    pub scanned: Option<f64>,
    has_expired_keys: bool,
    leftovers: Option<(Selection, Option<KeyOrder>)>,
    /// The files of the values that are on disk.
    pub files: PinnedFiles,
}

impl Moment {
    /// Returns `None` if the partition is giving keys away.
    pub fn of(partition: &Partition, index: u64, wall_ms: u64, part: &Command) -> Option<Moment> {
        let view = partition.store.read_view(wall_ms);
        let store = view.store;
        let leftovers = store.scope.source.leftovers.as_ref();
        view.owns(part).then(|| Moment {
            at_ms: view.at_ms,
            scanned: store.trackers.backlog(index).scanned,
            has_expired_keys: store.contents.deadlines.first_until(view.at_ms).is_some(),
            has_expired_fields: store.contents.field_deadlines.first_until(view.at_ms).is_some(),
            leftovers: leftovers.map(|leftovers| (leftovers.selection.clone(), store.scope.order)),
            files: store.pin_files(),
        })
    }

    /// Whether the partition may store keys that a query must not see.
    #[inline]
    pub fn hides_keys(&self) -> bool {
        self.has_expired_keys || self.has_expired_fields || self.leftovers.is_some()
    }

    /// Whether the partition has given the key to another one, but not yet deleted it.
    #[inline]
    pub fn is_leftover(&self, key: &[u8]) -> bool {
        self.leftovers.as_ref().is_some_and(|(selection, order)| selection.contains(*order, key))
    }
}
