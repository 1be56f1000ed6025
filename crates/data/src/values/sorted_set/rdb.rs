//! In RDB, each member of a sorted set is followed by its score as a little-endian double.

use crate::containers::{packed, u64_at};
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::values::collection::map::distinct_order;
use crate::values::rdb::decode::Part;
use crate::values::rdb::{self, Batch, DumpOptions, Items, put_string, tag};
use crate::values::spec::Rdb;

pub(super) const FORMAT: Rdb = Rdb {
    dump,
    dump_ns: rdb::scan_ns,
    restore: |part| {
        matches!(part, Part::Scored { .. }).then(|| Items::boxed(Batch::new(Kind::SortedSet, insert), add))
    },
    module: None,
};

fn dump(slot: &Slot, _: DumpOptions) -> Vec<u8> {
    let set = slot.collection();
    rdb::dump_items(tag::SORTED_SET, &set, |out| {
        for (member, score) in set.scored(0..set.len(), false) {
            put_string(out, member);
            out.extend(score.to_le_bytes());
        }
    })
}

fn add(batch: &mut Batch, part: &Part<'_>, max_bytes: usize) -> Option<()> {
    let Part::Scored { member, score } = *part else { return None };
    batch.push((member, &score.to_be_bytes()), max_bytes)
}

/// A repeated member leaves the set empty, which the caller detects by its length.
fn insert(set: &mut Collection<'static>, items: packed::Reader<'_>, count: usize) {
    let mut members = Vec::with_capacity(count);
    members.extend(items.map(|(member, score)| (member, f64::from_bits(u64_at(score, 0)))));
    if distinct_order(0..count, |position| members[position].0).len() == count {
        *set = Collection::of_members(members);
    }
}
