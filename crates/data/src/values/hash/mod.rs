//! A hash is stored as a [map](crate::values::collection::map), and its index holds the [deadlines] of its fields.

mod changes;
pub(crate) mod commands;
pub(crate) mod deadlines;
pub(crate) mod gossip;
mod rdb;

use super::spec::{
    Commands, Description, GossipForm, Index, Layout, Named, Newer, Shape, TypeSpec, ValuePosition, Waiters,
};
use crate::containers::tree::runs::Usage;
use crate::events::Class;
use crate::store::snapshot::records::FIELD_DEADLINES;
use crate::values::collection::map;

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: "hash",
    encoding: |slot, _| if slot.collection().is_packed() { "listpack" } else { "hashtable" },
    events: Class::Hash,
    may_spill: true,
    runs: Some(Usage::Map),
    waiters: Waiters::None,
    layout: Layout { shift_times: Some(deadlines::shift_deadlines), ..map::layout(Index::Deadlines) },
    commands: Commands {
        length: "HLEN",
        add: "HSET",
        shape: Shape::Named(Named { scan: "HSCAN", remove: "HDEL", value: ValuePosition::AfterName }),
    },
    description: Description::Items(changes::describe_fields),
    describe_times: changes::describe_times,
    rdb: rdb::FORMAT,
    newer_record: |record| {
        (record.tag == FIELD_DEADLINES)
            .then_some(Newer { cluster_version: 3, words: ["fields of ", " have an expiry"] })
    },
    gossip: Ok(GossipForm::plain(gossip::write_value)),
    assert_invariants: |slot| slot.expiring_hash().into_iter().for_each(|hash| hash.assert_deadlines()),
};
