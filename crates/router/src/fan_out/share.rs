//! Listings at a node's own port, which cover only its [`Share`] of the slots.
//!
//! The slot of a key decides, and not its partition. So a key keeps its share through every move, split and change of its keyspace.

use std::ops::Range;

use keypact_catalog::{Catalog, Share};
use keypact_data::Command;
use keypact_partitioning::hash::SLOTS;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_shared::wire::resp_value::elements;

use super::{Progress, integer};

/// If a partition that is divided among several shares has at most this many keys, `DBSIZE` looks at them. Otherwise it divides their
/// number by the slots.
const COUNTED_KEYS_MAX: u64 = 1_000;

/// Whether the command's result depends on the port.
pub(crate) fn is_listing(command: &Command) -> bool {
    matches!(command.spec().name, "scan" | "keys" | "dbsize" | "randomkey")
}

/// Whether it is a listing, other than a later call of a scan.
pub(crate) fn begins_listing(command: &Command) -> bool {
    let cursor = command.argument(1).filter(|_| command.spec().name == "scan").and_then(super::number);
    is_listing(command) && cursor.is_none_or(|cursor| cursor == 0)
}

pub(super) fn slots_of(group: GroupId, catalog: &Catalog) -> Range<u16> {
    catalog.group(group).map_or(0..SLOTS, |group| group.span.slots())
}

/// The keys of a list that are in the share.
pub(super) fn select(share: &Share, keys: Value) -> Vec<Value> {
    let is_own = |key: &Value| key.as_bytes().is_some_and(|key| share.contains(key));
    elements(keys).into_iter().filter(is_own).collect()
}

/// `DBSIZE`. It asks the partitions for their sizes, and then those that are small and divided for their keys.
#[derive(Default)]
pub(super) struct ShareCount {
    /// The partitions whose sizes are awaited, with their slots. It is empty in the second round.
    asked: Vec<(GroupId, Range<u16>)>,
    total: u64,
}

impl ShareCount {
    /// Without replies, it starts over.
    pub(super) fn advance(
        &mut self,
        (dbsize, share): (&Command, &Share),
        replies: Vec<Value>,
        partitions: Vec<(GroupId, Range<u16>)>,
    ) -> Progress {
        let mut parts = Vec::new();
        if replies.is_empty() {
            parts.extend(partitions.iter().map(|(group, _)| (*group, dbsize.clone())));
            *self = ShareCount { asked: partitions, total: 0 };
        } else if self.asked.is_empty() {
            self.total += replies.into_iter().map(|keys| select(share, keys).len() as u64).sum::<u64>();
        } else {
            for ((group, slots), reply) in self.asked.drain(..).zip(&replies) {
                let size = integer(reply).cast_unsigned();
                if share.covers(&slots) || !(1..=COUNTED_KEYS_MAX).contains(&size) {
                    self.total += share.portion(size, &slots);
                } else {
                    let mut keys = Command::from_parts(&[b"KEYS", b"*"]).expect("it has its pattern");
                    keys.inherit_from(dbsize);
                    parts.push((group, keys));
                }
            }
        }
        if parts.is_empty() {
            Progress::Done(Value::Integer(self.total.cast_signed()))
        } else {
            Progress::Send(parts)
        }
    }
}
