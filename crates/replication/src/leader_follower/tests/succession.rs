//! Which member a failover promotes, and the losses that it computes from last positions alone.

use super::super::{Blocked, Choice, Extent, Succession, SuccessionConfig};
use super::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn group(acks: usize) -> Succession {
    Succession::new(SuccessionConfig { allowance: 100, ..SuccessionConfig::new(vec![A, B, C], acks) })
}

/// Seals the members with the given last positions, and chooses a leader.
fn promote(
    group: &mut Succession,
    reports: &[(NodeId, (u64, u64))],
    choice: Choice,
) -> Result<(NodeId, Position), Blocked> {
    let epoch = group.begin_sealing();
    for (node, (index, term)) in reports {
        group.sealed(*node, epoch, position(*index, *term), 0);
    }
    group.choose(choice).map(|chosen| (chosen.leader, chosen.after))
}

/// (member, last surviving index, count, whether exact) for each loss that is not withdrawn.
fn losses(group: &Succession) -> Vec<(u64, u64, u64, bool)> {
    let stands = group.losses().iter().filter(|loss| !loss.withdrawn);
    stands
        .map(|loss| {
            let known = matches!(loss.extent, Extent::Known { .. });
            (loss.member.0, loss.after, loss.at_most(), known)
        })
        .collect()
}

#[test]
fn the_most_advanced_of_enough_is_promoted() {
    let mut one = group(1);
    let few = Err(Blocked::TooFewSealed { sealed: 1, needed: 2 });
    assert_eq!(promote(&mut one, &[(B, (5, 1))], Choice::Safe), few);
    assert_eq!(promote(&mut one, &[(B, (5, 1)), (C, (7, 1))], Choice::Safe), Ok((C, position(7, 1))));
    // A log that ends in a later epoch wins, however short it is.
    assert_eq!(promote(&mut one, &[(A, (20, 1)), (B, (8, 3))], Choice::Safe), Ok((B, position(8, 3))));
    assert_eq!(
        losses(&one),
        [(1, 7, 13, true)],
        "n1 had 13 more; n3 was allowed no more than its first entry"
    );
    assert!(one.losses().iter().all(|loss| !loss.answered), "with acks, no acknowledged write is lost");
    assert_eq!(one.choose(Choice::Safe), Err(Blocked::NotSealing));
}

#[test]
fn a_silent_leader_is_unknown_until_it_returns() {
    let mut none = group(0);
    assert_eq!(none.renewed(A, 1, 0), Some((100, true)));
    assert_eq!(none.renewed(A, 1, 10), Some((100, false)));
    assert_eq!(none.renewed(A, 1, 60), Some((160, true)));
    assert_eq!(none.renewed(B, 1, 60), None);
    let (lossless, forced) = (Choice::Safe, Choice::Forced);
    assert!(promote(&mut none, &[(B, (8, 1)), (C, (5, 1))], lossless).is_err());
    let epoch = none.sealing().expect("the failover continues").epoch;
    assert_eq!(none.choose(forced).map(|chosen| (chosen.leader, chosen.forced)), Ok((B, true)));
    assert_eq!(losses(&none), [(1, 8, 152, false)], "unknown, at most 152");
    // When the old leader returns, its loss becomes exact, and is listed once it reports the entries.
    assert!(none.sealed(A, epoch, position(20, 1), 20));
    assert_eq!(losses(&none), [(1, 8, 12, true)]);
    let tail: Vec<Entry> = (7..=20).map(|index| entry(index, 1)).collect();
    assert_eq!(none.tail(A, epoch, position(20, 1), &tail), Some(true));
    let Extent::Known { listed, .. } = &none.losses()[0].extent else { panic!("the loss is exact") };
    assert_eq!(listed.iter().map(Entry::index).collect::<Vec<_>>(), (9..=20).collect::<Vec<_>>());
    assert!(!none.sealed(A, epoch, position(20, 1), 20), "a repeated report is the same loss");
    assert_eq!(
        none.tail(A, epoch - 1, position(20, 1), &[]),
        None,
        "a report from an earlier epoch is ignored"
    );
    let mut bytes = Vec::new();
    none.encode(&mut bytes);
    assert_eq!(Succession::decode(Bytes::from(bytes.clone())), Ok(none.clone()));
    for len in 0..bytes.len() {
        assert_ne!(Succession::decode(Bytes::copy_from_slice(&bytes[..len])), Ok(none.clone()));
    }
    let text = alloc::format!("{}", none.losses()[0]);
    assert_eq!(
        text,
        "epoch 2: n1 had 12 entries beyond 8, up to 20 of epoch 1 (clients may have been told that they were applied)"
    );
}

/// n1's suffix was reported lost, and n3 has the same suffix. Only a forced promotion may restore it.
#[test]
fn a_tail_that_was_reported_is_not_promoted() {
    let mut none = group(0);
    assert_eq!(promote(&mut none, &[(B, (8, 1))], Choice::Forced), Ok((B, position(8, 1))));
    none.tail(A, 2, position(20, 1), &[]);
    let mut cut = none.clone();
    assert_eq!(
        promote(&mut cut, &[(C, (20, 1))], Choice::Forced),
        Ok((C, position(8, 1))),
        "the new leader truncates the suffix"
    );
    // If n3 has applied the suffix it cannot truncate it, so only a forced promotion, which withdraws the
    // report, can choose it.
    let epoch = none.begin_sealing();
    none.sealed(C, epoch, position(20, 1), 20);
    none.sealed(A, epoch, position(8, 1), 8);
    none.sealed(B, epoch, position(9, 2), 8);
    assert_eq!(none.clone().choose(Choice::Safe).map(|chosen| chosen.leader), Ok(B));
    let epoch = none.begin_sealing();
    none.sealed(C, epoch, position(20, 1), 20);
    assert!(none.choose(Choice::Safe).is_err());
    assert_eq!(none.choose(Choice::Forced).map(|chosen| chosen.after), Ok(position(20, 1)));
    assert!(none.losses()[0].withdrawn);
}

/// Entry 5 was on n1 and n2. An empty disk at n1 and the log of n3 do not prove that it never existed.
#[test]
fn a_lost_disk_counts_once_it_has_entries_again() {
    let mut one = group(1);
    assert_eq!(one.replaced(A, 7), Some((2, true)));
    assert_eq!(one.replaced(A, 7), Some((2, false)), "a repeated token is not a new replacement");
    assert_eq!(one.replaced(NodeId(9), 7), None);
    one.sealed(A, 2, position(0, 0), 0);
    one.sealed(C, 2, position(4, 1), 4);
    assert_eq!(one.choose(Choice::Safe), Err(Blocked::TooFewSealed { sealed: 1, needed: 2 }));
    one.sealed(B, 2, position(5, 1), 4);
    assert_eq!(one.choose(Choice::Safe).map(|chosen| (chosen.leader, chosen.after)), Ok((B, position(5, 1))));
    let few = Err(Blocked::TooFewSealed { sealed: 1, needed: 2 });
    assert_eq!(promote(&mut one, &[(A, (5, 1)), (C, (4, 1))], Choice::Safe), few);
    assert_eq!(promote(&mut one, &[(A, (6, 2)), (C, (4, 1))], Choice::Safe), Ok((A, position(6, 2))));
    let mut bytes = Vec::new();
    one.encode(&mut bytes);
    assert_eq!(Succession::decode(Bytes::from(bytes)), Ok(one));
}

/// A member lost its disk twice. A delayed report of the first replacement must not count as a third.
#[test]
fn a_delayed_replacement_report_starts_no_failover() {
    let mut one = group(1);
    assert_eq!(one.replaced(A, 7), Some((2, true)));
    assert_eq!(one.replaced(A, 8), Some((3, true)));
    assert_eq!(one.replaced(A, 7), Some((3, false)));
    // Each member's latest replacement is remembered, however many others follow.
    for token in 0..200 {
        assert_eq!(one.replaced(B, token), Some((token + 4, true)));
    }
    assert_eq!(one.replaced(A, 8), Some((203, false)));
    let mut bytes = Vec::new();
    one.encode(&mut bytes);
    assert_eq!(Succession::decode(Bytes::from(bytes)), Ok(one));
}

/// The loss from a leader's lost disk stays an upper bound, even after that member reports again.
#[test]
fn what_a_lost_disk_had_stays_unknown() {
    let mut none = group(0);
    none.renewed(A, 1, 10);
    let (epoch, _) = none.replaced(A, 7).expect("a member");
    none.sealed(A, epoch, position(0, 0), 0);
    none.sealed(B, epoch, position(8, 1), 8);
    assert!(none.clone().choose(Choice::Safe).is_err());
    assert_eq!(none.choose(Choice::Forced).map(|chosen| chosen.leader), Ok(B));
    assert_eq!(losses(&none), [(1, 8, 102, false)]);
    none.sealed(A, epoch, position(9, epoch), 9);
    assert_eq!(losses(&none), [(1, 8, 102, false)]);
}

/// The old leader alone is a safe choice even with `acks` = 0, because it has every committed entry.
#[test]
fn the_old_leader_alone_is_a_safe_choice() {
    let mut none = group(0);
    assert_eq!(promote(&mut none, &[(A, (9, 1))], Choice::Safe), Ok((A, position(9, 1))));
    assert!(!none.current().forced);
    assert!(promote(&mut none, &[(B, (9, 1)), (C, (9, 1))], Choice::Safe).is_err());
}

#[test]
fn a_loss_older_than_the_history_is_unknown() {
    let config = SuccessionConfig { history_max: 2, ..SuccessionConfig::new(vec![A, B, C], 0) };
    let mut short = Succession::new(config);
    for (epoch, index) in [(2, 5), (3, 9), (4, 12)] {
        let last = (index, epoch - 1);
        assert_eq!(promote(&mut short, &[(B, last)], Choice::Forced), Ok((B, position(index, epoch - 1))));
    }
    assert!(short.sealed(A, 4, position(6, 1), 6));
    assert_eq!(
        losses(&short).last(),
        Some(&(1, 0, 6, false)),
        "the loss of a log older than the history is unknown"
    );
    assert_eq!(short.kept(position(6, 1)), 0, "none of that log is known to survive");
    assert!(!short.sealed(A, 4, position(6, 1), 6), "the loss is recorded once");
}

mod laws {
    use alloc::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// A step of the model: the leader appends entries that reach some members; some members are sealed and
    /// one is promoted; or a member reports its log.
    #[derive(Clone, Debug)]
    enum Step {
        Made(u8, u8),
        Promoted(u8),
        Reported(u8),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (1..6_u8, 0..8_u8).prop_map(|(count, reaches)| Step::Made(count, reaches)),
            (1..8_u8).prop_map(Step::Promoted),
            (0..3_u8).prop_map(Step::Reported),
        ]
    }

    /// Complete logs, with each entry represented by its epoch.
    #[derive(Default)]
    struct Model {
        logs: BTreeMap<NodeId, Vec<u64>>,
        leader: Option<NodeId>,
    }

    impl Model {
        fn last(&self, node: NodeId) -> Position {
            let log = &self.logs[&node];
            position(log.len() as u64, log.last().copied().unwrap_or(0))
        }
    }

    proptest! {
        /// Losses computed from last positions equal those from comparing complete logs, and no entry
        /// reported as lost reappears in a later leader's log.
        #[test]
        fn losses_match_a_comparison_of_complete_logs(steps in proptest::collection::vec(step(), 1..60)) {
            let nodes = [A, B, C];
            let mut group = group(0);
            let mut model = Model { leader: Some(A), ..Model::default() };
            for node in nodes {
                model.logs.insert(node, Vec::new());
            }
            let mut lost: Vec<(u64, Vec<u64>)> = Vec::new();
            for step in steps {
                match step {
                    Step::Made(count, reaches) => {
                        let leader = model.leader.expect("there is a leader");
                        let epoch = group.current().epoch;
                        let mut log = model.logs[&leader].clone();
                        log.extend(core::iter::repeat_n(epoch, usize::from(count)));
                        for (at, node) in nodes.into_iter().enumerate() {
                            // A follower accepts the entries only if its log is a prefix of the leader's.
                            let follows = log.starts_with(&model.logs[&node]);
                            if node == leader || (reaches & (1 << at) != 0 && follows) {
                                model.logs.insert(node, log.clone());
                            }
                        }
                    }
                    Step::Promoted(mask) => {
                        let epoch = group.begin_sealing();
                        for (at, node) in nodes.into_iter().enumerate() {
                            if mask & (1 << at) != 0 {
                                group.sealed(node, epoch, model.last(node), 0);
                            }
                        }
                        let chosen = group.choose(Choice::Forced).expect("a member is sealed");
                        let log = model.logs.get_mut(&chosen.leader).expect("a member");
                        prop_assert!(chosen.after.index <= log.len() as u64);
                        log.truncate(chosen.after.index as usize);
                        prop_assert_eq!(model.last(chosen.leader), chosen.after);
                        model.leader = Some(chosen.leader);
                        model.logs.get_mut(&chosen.leader).expect("a member").push(epoch);
                    }
                    Step::Reported(at) => {
                        let node = nodes[usize::from(at)];
                        let (epoch, last) = (group.current().epoch, model.last(node));
                        prop_assert!(group.tail(node, epoch, last, &[]).is_some());
                        let leader = &model.logs[&model.leader.expect("there is a leader")];
                        let own = &model.logs[&node];
                        let kept = own.iter().zip(leader).take_while(|(own, kept)| own == kept).count();
                        let of_tail = |loss: &&crate::leader_follower::Loss| {
                            matches!(loss.extent, Extent::Known { last: lost, .. } if lost == last) && !loss.withdrawn
                        };
                        let loss = group.losses().iter().filter(of_tail).find(|loss| loss.member == node);
                        prop_assert_eq!(loss.map_or(own.len() as u64, |loss| loss.after), kept as u64);
                        prop_assert_eq!(group.kept(last), kept as u64);
                        if kept < own.len() {
                            lost.push((kept as u64, own.clone()));
                            model.logs.get_mut(&node).expect("a member").truncate(kept);
                        }
                    }
                }
                let leader = &model.logs[&model.leader.expect("there is a leader")];
                for (kept, tail) in &lost {
                    let kept = *kept as usize;
                    let back = leader.len() > kept && leader[..=kept] == tail[..=kept];
                    prop_assert!(!back, "{leader:?} has entries that {tail:?} lost after {kept}");
                }
            }
        }
    }
}

#[test]
fn a_loss_stays_reported_when_its_leader_is_removed_and_added_again() {
    let mut group = group(0);
    group.register_first(A, 1);
    group.renewed(A, 1, 5);
    promote(&mut group, &[(B, (5, 1)), (C, (5, 1))], Choice::Forced).unwrap();
    assert_eq!(losses(&group), [(1, 5, 100, false)]);
    for members in [vec![B, C], vec![A, B, C]] {
        let last = position(group.current().after.index + 1, group.current().epoch);
        let epoch = group.begin_sealing();
        group.sealed(B, epoch, last, 0);
        let plan = super::super::succession::Plan { leader: B, members, learners: Vec::new(), acks: 0 };
        group.choose_planned(Choice::Safe, Some(&plan)).unwrap();
    }
    assert!(group.register_first(A, 2));
    group.sealed(A, group.current().epoch, Position::default(), 0);
    assert_eq!(losses(&group), [(1, 5, 100, false)]);
}
