//! Decides whether a batch may be evaluated before the batches that precede it in the log are applied.
//!
//! Such a batch sees only the applied state. Its result is still the one that it would have had after them, if applying them changes
//! nothing that it uses. They change the keys of their [`Footprint`], remove what has expired by their stamps, and change watches, tokens
//! and kept replies.

use crate::entry::once;
use crate::store::slot::Slot;
use crate::{Command, Family, Partition, Place};

/// A batch that changes more keys has no footprint, since sorting them would hold up the main thread.
const KEYS_MAX: usize = 4_096;

/// The last entry of a log whose unapplied entries are all batches with a [`Footprint`].
#[derive(Clone, Copy, Debug)]
pub struct LogEnd {
    /// Its index.
    pub index: u64,
    /// Its stamp.
    pub stamp_ms: u64,
}

/// The keys that a batch changes, as their sorted tags. A collision only makes a later batch wait without need.
#[derive(Debug)]
pub struct Footprint(Vec<u32>);

impl Footprint {
    /// That of the open evaluation. `None` if it has flushed the partition, or changed too many keys.
    pub(super) fn of(partition: &Partition) -> Option<Footprint> {
        let mut tags = partition.store.evaluated_tags(KEYS_MAX)?;
        tags.sort_unstable();
        Some(Footprint(tags))
    }
}

/// Whether a command uses no data but that of the keys that it names.
pub(super) fn keeps_to_its_keys(command: &Command) -> bool {
    let spec = command.spec();
    spec.place() == Place::Partition
        && spec.family() != Family::Internal
        && !spec.is_keyspace_wide()
        && !command.reads_undeclared_keys()
        && command.keys().next().is_some()
}

/// Whether the batches up to `end` leave the request's declared keys as they are, and cannot hold an earlier copy of it.
pub(super) fn is_unaffected(
    request: &Command,
    partition: &Partition,
    end: LogEnd,
    footprints: &[&Footprint],
) -> bool {
    let (store, contents) = (&partition.store, &partition.store.contents);
    let removes_any = [&contents.deadlines, &contents.field_deadlines]
        .iter()
        .any(|all| all.first_until(end.stamp_ms).is_some());
    let is_due = |slot: &Slot| {
        [slot.deadline(), slot.first_field_deadline()]
            .into_iter()
            .flatten()
            .any(|at_ms| at_ms <= end.stamp_ms)
    };
    let may_change = |key: &[u8]| {
        let at = store.locate(key);
        footprints.iter().any(|footprint| footprint.0.binary_search(&at.tag).is_ok())
            || (removes_any && contents.find(at, key).is_some_and(is_due))
    };
    !once::is_resend(request) && !request.keys().any(may_change)
}
