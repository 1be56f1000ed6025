//! What an index shares with its partition, and when it releases that.

use keypact_data::internal::Defragmentation;
use keypact_data::internal::indexing::Change;
use keypact_data::internal::values::{Kind, Slot};
use keypact_search::Update;

use crate::harness::Partitions;

fn take(partitions: &mut Partitions) -> Update {
    Update::take(&mut partitions.all[0].0.partition, partitions.definition.as_ref(), usize::MAX, u64::MAX)
}

/// Where the bulk of a value is.
fn address(slot: &Slot) -> *const u8 {
    match slot.kind() {
        Kind::Json => keypact_data::internal::json::root(slot).bytes.as_ptr(),
        _ => slot.collection().field(b"body").expect("it has a body").as_ptr(),
    }
}

#[test]
fn defragmentation_moves_an_indexed_value_and_tells_the_index() {
    let document = format!(r#"{{"kind":"a","body":"{:02000}"}}"#, 0);
    let cases: [(&str, &[&str]); 3] = [
        ("SCHEMA kind TAG", &["HSET", "k", "kind", "a", "body", &"x".repeat(2_000)]),
        ("SCHEMA kind TAG", &["HSET", "k", "kind", "a", "body", &"x".repeat(20_000)]),
        ("ON JSON SCHEMA $.kind AS kind TAG", &["JSON.SET", "k", "$", &document]),
    ];
    for (schema, write) in cases {
        let mut partitions = Partitions::new(1, schema);
        partitions.write(write);
        let update = take(&mut partitions);
        let [Change::Written(slot)] = &update.changes[..] else { panic!("the scan finds the key") };
        let before = address(slot);
        partitions.all[0].1.apply(update);

        let partition = &mut partitions.all[0].0.partition;
        assert!(Defragmentation::default().step(partition, usize::MAX).is_none());
        let mut steps =
            core::iter::successors(Some(Defragmentation::default()), |it| it.step(partition, 1_000));
        assert!(steps.nth(100).is_some(), "another pass waits for the index");

        let update = take(&mut partitions);
        assert!(matches!(&update.changes[..], [Change::Moved(slot)] if address(slot) != before), "{schema}");
        partitions.all[0].1.apply(update);
        assert_eq!(partitions.search("@kind:{a}", "NOCONTENT"), "1 k");
    }
}

#[test]
fn removed_keys_count_as_released_until_their_update_is_applied() {
    let mut partitions = Partitions::new(1, "SCHEMA kind TAG");
    for key in ["a", "b", "c", "d"] {
        partitions.write(&["HSET", key, "kind", "x"]);
    }
    assert_eq!(partitions.search("*", "LIMIT 0 0"), "4");
    let releasing_bytes = |partitions: &mut Partitions| {
        let (replica, index) = &mut partitions.all[0];
        index
            .footprint()
            .releasing_bytes(replica.partition.trackers().backlog(partitions.definition.id()).removals)
    };
    partitions.write(&["DEL", "a", "b"]);
    partitions.write(&["HSET", "b", "kind", "y"]);
    let update = take(&mut partitions);
    assert_eq!(releasing_bytes(&mut partitions), partitions.all[0].1.memory_bytes() / 4);
    partitions.all[0].1.apply(update);
    assert_eq!(releasing_bytes(&mut partitions), 0);
}

#[test]
fn sortable_values_are_folded_unless_they_are_exempt() {
    let mut partitions = Partitions::new(2, "SCHEMA t TEXT SORTABLE NOINDEX t AS raw TAG SORTABLE UNF");
    for (key, text) in [("a", "Straße"), ("b", "STRASSE"), ("c", "ΟΔΌΣ"), ("d", "οδός"), ("e", "ıI")]
    {
        partitions.write(&["HSET", key, "t", text]);
    }
    let mut groups = |field: &str| {
        partitions.ask("FT.AGGREGATE", "*", &format!("GROUPBY 1 {field} SORTBY 1 {field}"), &[])
    };
    assert_eq!(groups("@t"), "3 t=strasse t=ıi t=οδόσ");
    assert_eq!(groups("@raw"), "5 raw=STRASSE raw=Straße raw=ıI raw=ΟΔΌΣ raw=οδός");
}
