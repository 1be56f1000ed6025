use keypact_node::Policy;

use super::*;
use crate::testbed::{Testbed, admin};

#[test]
fn requirements_conflict_exactly_when_no_policy_meets_them() {
    for reads in [None, Some(Reads::Linearizable), Some(Reads::Session), Some(Reads::Eventual)] {
        for loss in [None, Some(Loss::None), Some(Loss::Some)] {
            for bits in 0..32 {
                let [writable_when_partitioned, range_queries, transactions] =
                    [1, 2, 4].map(|bit| bits & bit != 0);
                let nodes = [2, 3, 8, 128][bits / 8];
                let wanted = Requirements {
                    reads,
                    loss,
                    writable_when_partitioned,
                    range_queries,
                    transactions,
                    nodes,
                    ..Requirements::default()
                }
                .with_defaults();
                let mut eligible = Candidate::all();
                eligible.retain(|candidate| wanted.objections(candidate).is_empty());
                assert_eq!(wanted.check_conflicts().is_err(), eligible.is_empty(), "{wanted:?}");
                for options in eligible.iter().map(|candidate| wanted.options(candidate, nodes)) {
                    let policy = Policy::parse(&options.split(' ').collect::<Vec<_>>());
                    assert!(
                        policy.and_then(|policy| policy.for_cluster(nodes as usize)).is_ok(),
                        "{options}"
                    );
                }
            }
        }
    }
}

#[test]
fn the_filter_agrees_with_the_contracts_that_nodes_state() {
    let mut bed = Testbed::new(3, 1).unwrap();
    for (index, candidate) in
        Candidate::all().iter().enumerate().filter(|(_, candidate)| !candidate.read_only)
    {
        admin::run(&mut bed, 1, &format!("KEYSPACE CREATE k{index} REPLICATION {}", candidate.options))
            .unwrap();
        let contract = admin::run(&mut bed, 1, &format!("KEYSPACE CONTRACT k{index}")).unwrap();
        for (need, field, promise) in [
            (Need::Reads(Reads::Linearizable), "reads", "linearizable"),
            (Need::NoLoss, "loss", "nothing acknowledged"),
            (Need::WritableWhenPartitioned, "network_partition", "serving reads and writes"),
        ] {
            let stated = admin::text(admin::field(&contract, field)).to_lowercase();
            assert_eq!(
                candidate.objection(need).is_none(),
                stated.contains(promise),
                "{}: {stated}",
                candidate.name()
            );
        }
    }
}

#[test]
fn every_range_keyspace_splits_as_its_note_states() {
    let wanted = Requirements { range_queries: true, ..Requirements::default() };
    for candidate in Candidate::all().iter().filter(|candidate| !candidate.is_gossip()) {
        assert_ne!(candidate.policy.durability.name(), "none", "{} cannot split", candidate.name());
        assert!(wanted.notes(candidate).iter().any(|note| note.contains("splits as it grows")));
    }
}
