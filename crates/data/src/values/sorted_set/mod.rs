//! This module defines the sorted set type, which also stores geospatial indexes. [`value`] describes the layout.

pub(crate) mod commands;
pub(crate) mod geo;
pub(crate) mod geohash;
pub(crate) mod gossip;
mod rdb;
mod reach;
pub(crate) mod value;

use super::spec::{
    Commands, Description, GossipForm, Index, Layout, Named, Shape, TypeSpec, ValuePosition, Waiters,
};
use crate::containers::Item;
use crate::containers::tree::Tree;
use crate::containers::tree::runs::Usage;
use crate::events::Class;
use crate::float;
use crate::store::feed::Operation;
use crate::store::feed::effects::Edit;
use crate::values::collection::MAX_PACKED_SEQUENCE_BYTES;
use crate::values::collection::map::hashed;

/// The length of the encoded score with which an item's key begins.
const SCORE_BYTES: usize = 8;

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: "zset",
    encoding: |slot, _| if slot.paged().is_none() { "listpack" } else { "skiplist" },
    events: Class::SortedSet,
    may_spill: true,
    runs: Some(Usage::Map),
    waiters: Waiters::Elements,
    layout: Layout {
        packed_bytes_max: MAX_PACKED_SEQUENCE_BYTES,
        page_item,
        index: Index::Names,
        shift_times: None,
    },
    commands: Commands {
        length: "ZCARD",
        add: "ZADD",
        shape: Shape::Named(Named { scan: "ZSCAN", remove: "ZREM", value: ValuePosition::BeforeName }),
    },
    description: Description::Items(|edit, ranks| edit.scores(edit.after.scored(ranks, false))),
    describe_times: |_| true,
    rdb: rdb::FORMAT,
    newer_record: |_| None,
    gossip: Ok(GossipForm {
        write: gossip::write_value,
        split_packed: |(key, _)| (&key[SCORE_BYTES..], &key[..SCORE_BYTES]),
        value_argument: |score| float::format_shortest(value::decode(score)).into_bytes().into(),
    }),
    assert_invariants: |_| {},
};

fn page_item([items, index]: [&mut Tree; 2], item: Item<'_>) {
    items.push(item);
    if let Some((score, member)) = item.0.split_at_checked(SCORE_BYTES) {
        index.put(&hashed(member), score);
    }
}

impl Edit<'_> {
    /// Adds one change that gives members of a sorted set their scores.
    pub(crate) fn scores<'m>(&mut self, members: impl Iterator<Item = (&'m [u8], f64)>) {
        let mut change = self.out.add(Operation::SetScores, self.key);
        members.for_each(|(member, score)| _ = change.bytes(float::format_shortest(score)).bytes(member));
    }
}
