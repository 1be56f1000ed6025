//! A set is stored as a [map](crate::values::collection::map) whose values are empty.

pub(crate) mod commands;
pub(crate) mod gossip;

use super::Kind;
use super::spec::{
    Commands, Description, GossipForm, Index, Named, Rdb, Shape, TypeSpec, ValuePosition, Waiters,
};
use crate::containers::tree::runs::Usage;
use crate::events::Class;
use crate::integer::integer;
use crate::store::feed::Operation;
use crate::store::slot::Slot;
use crate::values::collection::map;
use crate::values::rdb::decode::Part;
use crate::values::rdb::{self, Batch, Items, put_string, tag};

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: "set",
    encoding,
    events: Class::Set,
    may_spill: true,
    runs: Some(Usage::Map),
    waiters: Waiters::None,
    layout: map::layout(Index::Unused),
    commands: Commands {
        length: "SCARD",
        add: "SADD",
        shape: Shape::Named(Named { scan: "SSCAN", remove: "SREM", value: ValuePosition::None }),
    },
    description: Description::Items(|edit, ranks| {
        edit.add(Operation::AddMembers, edit.after.fields_at(ranks).map(|(member, _)| member));
    }),
    describe_times: |_| true,
    rdb: RDB,
    newer_record: |_| None,
    gossip: Ok(GossipForm::plain(gossip::write_value)),
    assert_invariants: |_| {},
};

const RDB: Rdb = Rdb {
    dump: |slot, _| {
        let set = slot.collection();
        rdb::dump_items(tag::SET, &set, |out| set.fields().for_each(|(member, _)| put_string(out, member)))
    },
    dump_ns: rdb::scan_ns,
    restore: |part| {
        let add = |batch: &mut Batch, part: &Part<'_>, max_bytes| {
            let Part::Member(member) = *part else { return None };
            batch.push((member, &[]), max_bytes)
        };
        matches!(part, Part::Member(_)).then(|| Items::boxed(Batch::of_map(Kind::Set), add))
    },
    module: None,
};

fn encoding(slot: &Slot, revised: bool) -> &'static str {
    match slot.paged() {
        None if slot.collection().iter().all(|(member, _)| integer(member).is_some()) => "intset",
        None if revised => "listpack",
        _ => "hashtable",
    }
}
