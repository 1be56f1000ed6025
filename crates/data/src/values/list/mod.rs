//! A list is stored as a collection in which each item is an element with an empty value. An item's rank is its index in the list.

pub(crate) mod commands;
pub(crate) mod gossip;
pub(crate) mod moves;
mod reach;

use super::Kind;
use super::spec::{Commands, Description, GossipForm, Index, Layout, Rdb, Shape, TypeSpec, Waiters};
use crate::command::context::Write;
use crate::containers::tree::Pages;
use crate::containers::tree::runs::Usage;
use crate::entry::relocation::stream::{ListSplice, MALFORMED};
use crate::events::Class;
use crate::store::feed::Operation;
use crate::store::slot::Slot;
use crate::values::collection::{Collection, MAX_PACKED_SEQUENCE_BYTES};
use crate::values::rdb::decode::Part;
use crate::values::rdb::{self, Restore, Target, put_string, tag};

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: "list",
    encoding: |slot, revised| if revised && slot.paged().is_none() { "listpack" } else { "quicklist" },
    events: Class::List,
    may_spill: true,
    runs: Some(Usage::Sequence),
    waiters: Waiters::Elements,
    layout: Layout {
        packed_bytes_max: MAX_PACKED_SEQUENCE_BYTES,
        page_item: |[items, _], item| items.push(item),
        index: Index::Unused,
        shift_times: None,
    },
    commands: Commands { length: "LLEN", add: "RPUSH", shape: Shape::Sequence },
    description: Description::Items(|edit, ranks| {
        edit.add(Operation::PushRight, edit.after.range(ranks, false).map(|(element, _)| element));
    }),
    describe_times: |_| true,
    rdb: RDB,
    newer_record: |_| None,
    gossip: Ok(GossipForm::plain(gossip::write_value)),
    assert_invariants: |_| {},
};

const RDB: Rdb = Rdb {
    dump: |slot, _| {
        let list = slot.collection();
        rdb::dump_items(tag::LIST, &list, |out| list.iter().for_each(|(element, _)| put_string(out, element)))
    },
    dump_ns: rdb::scan_ns,
    restore: |part| matches!(part, Part::Element(_)).then(|| Box::new(Builder(Pages::default())) as _),
    module: None,
};

struct Builder(Pages);

impl Restore for Builder {
    fn add(&mut self, part: &Part<'_>, target: &Target<'_>) -> Option<()> {
        let Part::Element(element) = part else { return None };
        self.0.push((element, &[]));
        (self.0.min_memory_bytes() <= target.max_bytes).then_some(())
    }

    fn finish(self: Box<Self>, target: &Target<'_>) -> Option<Option<Slot>> {
        target.slot(Collection::of_pages(Kind::List, self.0))
    }
}

impl ListSplice {
    /// Applies a relocation's record to the list at `key`. Returns `None`, with no change, if it does not fit.
    pub(crate) fn apply(&self, write: &mut Write<'_>, key: &[u8]) -> Option<()> {
        let edited = write.edit(key, Kind::List, "linsert", |list| {
            list.remove(self.ranks(list.len()).ok_or(MALFORMED)?);
            self.elements
                .iter()
                .zip(self.rank..)
                .for_each(|(element, rank)| list.insert(rank, (element, &[])));
            Ok(())
        });
        edited.ok()
    }
}
