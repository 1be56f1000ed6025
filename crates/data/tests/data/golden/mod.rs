//! Golden bytes: every type of value in every format that leaves a partition, as release `5076ae5` writes it.
//!
//! Each format is compared with its file, and is then decoded and compared with the value. `UPDATE=1` rewrites the files. The tests
//! of this module fail for a type, a family of commands or an operation of feeds that has no [case](cases).

mod cases;
mod file;
mod gossip;
mod logged;

use std::collections::BTreeSet;

use keypact_data::internal::feed;
use keypact_data::{Flags, Partition, Place, Spec, table};

use self::cases::Case;
use crate::feed::contents;
use crate::replica::Replica;

/// The size of the steps in which a format is produced.
const STEP_BYTES: usize = 1 << 20;

#[track_caller]
fn assert_value(copy: &Partition, value: &BTreeSet<String>, case: &Case, format: &str) {
    copy.assert_invariants();
    let found = contents(copy);
    let difference: Vec<_> =
        value.symmetric_difference(&found).map(|line| format!("{line:.200}")).take(4).collect();
    assert!(difference.is_empty(), "the {format} of {}: {difference:#?}", case.name);
}

/// Whether a record with this tag can start a key. Two zero bytes are an empty packed collection.
fn starts_key(tag: u8) -> bool {
    [&[][..], &[0, 0]].into_iter().any(|value: &[u8]| {
        let record =
            [&[tag][..], &1u32.to_le_bytes(), &(value.len() as u32).to_le_bytes(), &[0; 8], b"k", value];
        let mut target = Replica::new();
        target.apply(&logged::load_entry(&record.concat()));
        !target.partition.is_empty()
    })
}

#[test]
fn every_type_has_a_case_in_each_encoding() {
    let first_tag = |case: &Case| logged::backup_of(&mut logged::holding(case).partition)[0];
    let pinned: BTreeSet<u8> = cases::all().iter().map(first_tag).collect();
    assert_eq!(pinned, (0..=u8::MAX).filter(|tag| starts_key(*tag)).collect());
}

/// The families that can create a value, among these commands.
fn creating_families<'a>(specs: impl Iterator<Item = &'a Spec>) -> BTreeSet<String> {
    let creates = |spec: &&Spec| spec.place() == Place::Partition && spec.flags.contains(Flags::DENYOOM);
    // `COPY`, `RESTORE` and `SORT` have no type of their own.
    specs
        .filter(creates)
        .map(|spec| format!("{:?}", spec.family()))
        .filter(|name| name != "Generic")
        .collect()
}

#[test]
fn every_family_of_commands_has_a_case() {
    let used =
        |cases: Vec<Case>| creating_families(cases.iter().flat_map(Case::commands).map(|it| it.spec()));
    assert_eq!(used(cases::all()), creating_families(table::TABLE.iter()));
    let supported = table::TABLE.iter().filter(|spec| gossip::is_supported(spec));
    assert_eq!(used(gossip::all_cases().collect()), creating_families(supported));
}

#[test]
fn every_operation_of_feeds_has_a_case() {
    let names =
        |changes: &[u8]| feed::changes(changes).map(|change| change.operation.name()).collect::<Vec<_>>();
    let mut pinned = BTreeSet::new();
    for bytes in logged::all_feeds() {
        pinned.extend(feed::records(&bytes, 0).flat_map(|record| names(&record.changes)));
    }
    assert_eq!(pinned, (0..=u8::MAX).flat_map(|code| names(&[code, 0, 0])).collect());
}
