//! Policies, routing, generations and snapshots.

use keypact_partitioning::hash::Slot;

use super::*;
use crate::testing::member;
use crate::{CatalogLoader, CatalogWriter, DEFAULT, EntryId, Refusal, Remedy, Replication, Span};

fn on_node_1(options: &str) -> Layout {
    let policy: Policy = options.parse().expect("a legal policy");
    Layout { nodes: vec![vec![NodeId(1)]; policy.partitions as usize], policy }
}

#[test]
fn options_take_sizes_and_durations_as_people_type_them() {
    let parse = |text: &str| text.parse::<Policy>().expect("a legal policy");
    assert_eq!(
        parse("MAXMEMORY 1.5gb FEED 0.5Mi MAXSTALENESS 1m30s"),
        parse("MAXMEMORY 1536mb FEED 512kb MAXSTALENESS 90000")
    );
}

#[test]
fn illegal_policies_are_refused_with_the_reason() {
    let cases = [
        ("REPLICATION paxos", "must be one of raft"),
        ("REPLICATION", "needs a value"),
        ("COLOUR red", "unknown option 'COLOUR'"),
        ("REPLICAS 1 replicas 2", "given twice"),
        ("REPLICATION gossip PARTITIONING range", "gossip cannot use range"),
        ("REPLICATION chain DURABILITY none", "requires DURABILITY always"),
        ("ACKS 0", "fixed quorum"),
        ("REPLICATION leader-follower REPLICAS 2 ACKS 2", "less than REPLICAS"),
        ("READS tail", "READS for raft"),
        ("PARTITIONS 0", "between 1 and 1024"),
        ("PARTITIONS 99999999999999999999", "between 1 and 1024"),
        ("REPLICAS 8", "between 1 and 7"),
        ("MAXMEMORY 99999999999gb", "must be a size"),
        ("MAXMEMORY -1", "must be a size"),
        ("MAXMEMORY 9000000tb", "too large"),
        ("FEED 1,500mb", "write 1500 or 1.500"),
        ("MAXSTALENESS 6M", "minutes or months"),
        ("SPLIT a", "needs PARTITIONING range"),
        ("PARTITIONING range SPLIT a b a", "given twice"),
        ("PARTITIONING range PARTITIONS 4", "exactly 3 SPLIT points"),
        ("PARTITIONING range ORDER integer SPLIT ten", "must be an integer"),
    ];
    for (options, reason) in cases {
        let error = options.parse::<Policy>().expect_err(options).to_string();
        assert!(error.contains(reason), "{options}: {error}");
    }
}

#[test]
fn a_policy_survives_its_text_form() {
    let cases = [
        "",
        "MAXMEMORY 1mb",
        "EVICTION noeviction",
        "replication Master-Slave reads any durability none maxmemory 2gb eviction lru",
        "REPLICATION peer-to-peer PARTITIONING consistent-hashing PARTITIONS 8 ACKS 1",
        r"PARTITIONING range SPLIT acks b\x20c \xff\x5cx41 SPLITSIZE 0 REPLICAS 2",
    ];
    for options in cases {
        let policy: Policy = options.parse().expect(options);
        assert_eq!(policy.to_string().parse(), Ok(policy));
    }
}

#[test]
fn a_key_goes_to_the_keyspace_of_its_prefix_or_database() {
    let mut catalog = Catalog::of_nodes(1);
    let cart = catalog.add_keyspace("cart", 0, on_node_1("")).groups[0];
    let jobs = catalog.add_keyspace("jobs", 3, on_node_1("")).groups[0];
    for (key, group) in [
        ("cart:1", cart),
        ("cart:", cart),
        ("cart", DEFAULT),
        ("carts:1", DEFAULT),
        ("jobs:1", DEFAULT),
        ("", DEFAULT),
    ] {
        assert_eq!(catalog.resolve(0, key.as_bytes()), Some(group), "{key}");
    }
    assert_eq!([3, 4, 200].map(|database| catalog.resolve(database, b"cart:1")), [Some(jobs), None, None]);
}

#[test]
fn routes_agree_with_slot_spans() {
    for partitions in [3, 7, 1000] {
        let mut catalog = Catalog::of_nodes(1);
        catalog.add_keyspace("k", 1, on_node_1(&format!("PARTITIONS {partitions}")));
        for key in (0..=u16::MAX).map(u16::to_le_bytes) {
            let group = catalog
                .resolve(1, &key)
                .and_then(|group| catalog.group(group))
                .expect("every key has a group");
            assert!(
                matches!(group.span, Span::Slots { start, end } if (start..end).contains(&Slot::of(&key).number()))
            );
        }
    }
}

#[test]
fn a_split_point_belongs_to_the_upper_range() {
    let cases = [
        ("SPLIT t k:g", ["k:", "k:fz", "k:g", "k:s", "k:t"]),
        ("ORDER integer SPLIT 100 -5", ["k:word", "k:-6", "k:-5", "k:99", "k:100"]),
    ];
    for (options, keys) in cases {
        let mut catalog = Catalog::of_nodes(1);
        let groups = catalog.add_keyspace("k", 0, on_node_1(&format!("PARTITIONING range {options}"))).groups;
        assert_eq!(
            keys.map(|key| catalog.resolve(0, key.as_bytes())),
            [0, 0, 1, 1, 2].map(|index| Some(groups[index]))
        );
    }
}

#[test]
fn a_returning_replica_gets_a_generation_that_no_older_catalog_retires() {
    let mut catalog = Catalog::of_nodes(2);
    let other = catalog.add_keyspace("k", 0, on_node_1("")).groups[0];
    let node = NodeId(1);
    for (group, incarnation) in [(DEFAULT, 2), (other, 3)] {
        let generation = |catalog: &Catalog| {
            catalog.group(group).and_then(|group| group.placement(node)).expect("it is placed").generation
        };
        let first = generation(&catalog);
        catalog.complete_move(group, vec![NodeId(2)]);
        let stale = catalog.clone();
        catalog.complete_move(group, vec![node]);
        let second = generation(&catalog);
        catalog.commit(&CatalogCommand::Admit { member: member(1, incarnation) }.encode());
        let all = [first, second, generation(&catalog)];
        assert!(all[0] < all[1] && all[1] < all[2]);
        assert_eq!(
            all.map(|generation| stale.topology().is_retired(group, node, generation)),
            [true, false, false]
        );
        assert_eq!(
            all.map(|generation| catalog.topology().is_retired(group, node, generation)),
            [true, true, false]
        );
    }
}

#[test]
fn a_large_catalog_takes_several_chunks() {
    let mut catalog = Catalog::of_nodes(12);
    catalog.add_keyspace("k", 0, on_node_1("PARTITIONING range SPLIT a b"));
    let small = catalog.to_chunk();
    assert!((0..small.len()).all(|length| Catalog::from_chunk(&small[..length]).is_err()));
    let put =
        RecordChange::Put { table: Table::Scripts, key: "digest".into(), value: vec![7; 600 << 10].into() };
    catalog.commit(&Update::Records(vec![put]).encode());
    let chunks = CatalogWriter::new(&catalog).collect::<Vec<_>>();
    let mut loader = CatalogLoader::default();
    assert_eq!(chunks.len(), 3);
    chunks.iter().for_each(|chunk| loader.chunk(chunk).expect("within the limit"));
    assert!(loader.finish() == Ok(catalog));
}

#[test]
fn an_upgrade_is_void_if_a_node_joined_meanwhile() {
    let mut catalog = Catalog::default();
    catalog.commit(
        &CatalogCommand::Found {
            cluster: "test".to_owned(),
            nodes: vec![member(1, 1)],
            keyspaces: Vec::new(),
        }
        .encode(),
    );
    catalog.commit(&CatalogCommand::Admit { member: member(2, 1) }.encode());
    catalog.commit(&Update::Upgrade { nodes: vec![member(1, 1)] }.encode());
    assert_eq!(catalog.version(), 1);
    catalog.commit(&Update::Upgrade { nodes: catalog.nodes().to_vec() }.encode());
    assert_eq!((catalog.version(), catalog.resolve(0, b"key")), (2, Some(DEFAULT)));
    assert!(catalog.apply_entry(9, b"\x7f\x7f").is_err(), "an unknown entry is never skipped");
}

#[test]
fn a_failed_expectation_undoes_the_whole_change() {
    let mut catalog = Catalog::of_nodes(1);
    let table = Table::Functions;
    for value in ["first", "second"] {
        let put = RecordChange::Put { table, key: "key".into(), value: value.into() };
        let result =
            catalog.commit(&Update::Records(vec![put, RecordChange::Expect { table, revision: 0 }]).encode());
        assert_eq!(result.is_ok(), value == "first");
        assert_eq!(catalog.tables().get(table, b"key"), Some(&Bytes::from("first")));
    }
}

/// A leader that has yet to apply a switch derives such a change from the old policy.
#[test]
fn an_alter_in_place_cannot_replace_the_replication() {
    let mut catalog = Catalog::of_nodes(1);
    let keyspace = catalog.add_keyspace("k", 0, on_node_1("REPLICATION chain")).id;
    for (options, is_accepted) in [("REPLICAS 1", false), ("REPLICATION chain REPLICAS 1", true)] {
        let change = Change::Alter { keyspace, policy: on_node_1(options).policy, sets_reads: false };
        assert_eq!(catalog.commit(&Update::Topology(change).encode()).is_ok(), is_accepted, "{options}");
        assert_eq!(catalog.keyspace(keyspace).expect("it exists").policy.replication, Replication::Chain);
    }
}

/// Only a bug leads to a refusal, so no release's stored fixtures have one. These are the bytes of cluster version 5.
#[test]
fn a_refusal_keeps_its_released_encoding() {
    let delivery = keypact_protocol::Delivery {
        index: 3,
        stamp_ms: 1_000,
        seed: 9,
        command: Bytes::new(),
        request: None,
    };
    let refusal = Refusal { entry: EntryId::of(&delivery), remedy: Remedy::Skip };
    let released = [0, 11, 5, 7, 3, 0xe8, 0x07, 9, 0];
    assert_eq!(postcard::to_vec(&refusal.put(GroupId(7))).unwrap(), released);

    let change: RecordChange = postcard::from_bytes(&released).unwrap();
    let mut catalog = Catalog::of_nodes(1);
    assert!(catalog.commit(&Update::Records(vec![change]).encode()).is_ok());
    assert_eq!(Refusal::all(catalog.tables()).collect::<Vec<_>>(), [(GroupId(7), refusal)]);

    // Replicas may have skipped the entry in the released way, so its row stays.
    let other = Refusal { remedy: Remedy::SkipWithResends, ..refusal };
    let changes = vec![other.expect_absent(GroupId(7)), other.put(GroupId(7))];
    assert!(!catalog.commit(&Update::Records(changes).encode()).is_ok());
}
