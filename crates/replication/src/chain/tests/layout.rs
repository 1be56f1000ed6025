//! The complete state transition table, and layouts under scripted and random events.

use super::super::{Event, Layout, transition};
use super::*;

use MemberState::{LastServer, Offline, Serving, Syncing, Waiting};

/// One row per state and one column per event, in the order of [`Event::ALL`]. In `a|b`, `a` applies while
/// other members serve and `b` when none does.
const TABLE: &str = "
             Missed   Returned Restarted Replaced Synced Turn Orphaned Overtaken
    serving  off|last serv     wait|serv serv      serv  serv serv     serv
    syncing  off      sync     wait      sync      serv  sync wait     sync
    waiting  off      wait     wait      wait      wait  sync wait     wait
    last     last     serv     serv      last      last  last last     off
    offline  off      wait     wait      wait      off   off  off      off
";

fn state(word: &str) -> MemberState {
    match word {
        "serv" => Serving,
        "sync" => Syncing,
        "wait" => Waiting,
        "last" => LastServer,
        "off" => Offline,
        other => panic!("unknown state {other}"),
    }
}

#[test]
fn every_state_and_every_event() {
    let mut rows = TABLE.trim().lines();
    let events: Vec<&str> = rows.next().expect("a header row").split_whitespace().collect();
    let names: Vec<_> = Event::ALL.iter().map(|event| alloc::format!("{event:?}")).collect();
    assert_eq!(events, names, "the table has all events");
    let mut looked_at = 0;
    for (before, row) in MemberState::ALL.into_iter().zip(rows) {
        for (event, cell) in Event::ALL.into_iter().zip(row.split_whitespace().skip(1)) {
            let (among_others, alone) = cell.split_once('|').unwrap_or((cell, cell));
            assert_eq!(transition(before, event, false), state(among_others), "{before:?} {event:?}");
            assert_eq!(transition(before, event, true), state(alone), "{before:?} {event:?}, alone");
            looked_at += 1;
        }
    }
    assert_eq!(looked_at, MemberState::ALL.len() * Event::ALL.len(), "the table is complete");
}

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn row(layout: &Layout) -> Vec<(u64, MemberState)> {
    layout.members.iter().map(|member| (member.node.0, member.state)).collect()
}

/// A chain of three serving members, each in its first process lifetime.
fn serving_chain() -> Layout {
    let mut layout = Layout::new(&NODES);
    for node in NODES {
        layout.heard(node, life(node.0, 1));
    }
    for node in [2, 3] {
        let by = layout.serving().next_back().expect("one serves").node;
        assert!(layout.synced(by, layout.epoch, NodeId(node), life(node, 1)));
    }
    assert_eq!(row(&layout), [(1, Serving), (2, Serving), (3, Serving)]);
    layout
}

#[test]
fn any_last_server_restarts_the_chain() {
    let mut layout = serving_chain();
    assert!(layout.missed(&[NodeId(2)]));
    assert!(layout.missed(&[NodeId(1), NodeId(3)]));
    assert_eq!(row(&layout), [(1, LastServer), (3, LastServer), (2, Offline)]);
    assert!(layout.heard(NodeId(2), life(2, 2)), "the member waits");
    assert_eq!(row(&layout), [(2, Waiting), (1, LastServer), (3, LastServer)]);
    assert!(!layout.heard(NodeId(1), life(9, 1)), "a replaced disk does not restart the chain");
    assert_eq!(
        layout.member(NodeId(1)).map(|member| member.life),
        Some(life(1, 1)),
        "the original data directory is remembered"
    );
    assert!(layout.heard(NodeId(3), life(3, 2)));
    assert_eq!(row(&layout), [(3, Serving), (2, Syncing), (1, Offline)]);
}

/// A data directory is replaced, and then a delayed renewal from the old one arrives. The current one may
/// hold a lease, so the layout must not change.
#[test]
fn a_delayed_renewal_from_a_replaced_disk_changes_nothing() {
    let mut layout = serving_chain();
    assert!(layout.missed(&[NodeId(2)]));
    assert!(layout.heard(NodeId(2), life(20, 1)), "a new data directory joins after the old lease expires");
    assert_eq!(row(&layout), [(1, Serving), (3, Serving), (2, Syncing)]);
    for expected in [Syncing, Serving] {
        let before = layout.clone();
        assert_eq!(before.member(NodeId(2)).map(|member| member.state), Some(expected));
        assert!(!layout.heard(NodeId(2), life(2, 1)), "the delayed renewal is ignored");
        assert_eq!(layout, before, "the layout is unchanged");
        layout.synced(NodeId(3), layout.epoch, NodeId(2), life(20, 1));
    }
    // The same holds for the only serving member: its data must not be replaced by a possibly older copy.
    assert!(layout.missed(&[NodeId(1), NodeId(3)]));
    assert!(!layout.heard(NodeId(2), life(2, 1)));
    assert_eq!(layout.member(NodeId(2)).map(|m| (m.life, m.state)), Some((life(20, 1), Serving)));
    // The disk is really lost: the recorded data directory is silent until its lease expires.
    assert!(layout.missed(&[NodeId(2)]));
    assert!(!layout.heard(NodeId(2), life(21, 1)), "the chain waits for its last server");
}

#[test]
fn all_restart_within_their_leases() {
    let mut layout = serving_chain();
    for node in [1, 2] {
        assert!(layout.heard(NodeId(node), life(node, 2)));
    }
    assert_eq!(row(&layout), [(3, Serving), (1, Syncing), (2, Waiting)]);
    assert!(layout.heard(NodeId(3), life(3, 2)), "the last member keeps serving after a restart");
    assert_eq!(layout.members[0], Member { node: NodeId(3), life: life(3, 2), state: Serving });
    assert!(!layout.heard(NodeId(3), life(3, 1)), "a delayed message from an earlier process is ignored");
}

#[test]
fn only_the_current_tail_can_report_a_member_synced() {
    let mut layout = serving_chain();
    layout.heard(NodeId(1), life(1, 2));
    assert_eq!(row(&layout), [(2, Serving), (3, Serving), (1, Syncing)]);
    let epoch = layout.epoch;
    for (by, epoch, start) in [(2, epoch, 2), (3, epoch - 1, 2), (3, epoch, 1)] {
        assert!(!layout.synced(NodeId(by), epoch, NodeId(1), life(1, start)));
    }
    assert!(layout.synced(NodeId(3), epoch, NodeId(1), life(1, 2)));
    assert_eq!(row(&layout), [(2, Serving), (3, Serving), (1, Serving)]);
}

mod laws {
    use proptest::prelude::*;

    use super::*;

    /// An event at the catalog: a bit mask of members timed out; a member reported from its current process,
    /// a restart or a new disk; or a member synced.
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Missed(u8),
        Heard(u8, u8),
        Synced(u8),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (1..16_u8).prop_map(Step::Missed),
            (0..4_u8, 0..3_u8).prop_map(|(node, which)| Step::Heard(node, which)),
            (0..4_u8).prop_map(Step::Synced),
        ]
    }

    proptest! {
        /// Every epoch keeps a serving member or last server of the previous epoch, with the same data
        /// directory, so acknowledged writes are never dropped. The epoch increases by one with each change,
        /// and only then.
        #[test]
        fn a_member_with_all_acknowledged_writes_is_always_kept(steps in proptest::collection::vec(step(), 1..200)) {
            let nodes: Vec<NodeId> = (1..=4).map(NodeId).collect();
            let mut layout = Layout::new(&nodes);
            let mut lives: Vec<Life> = (1..=4).map(|copy| life(copy, 1)).collect();
            let mut next_copy = 10;
            for step in steps {
                let before = layout.clone();
                let changed = match step {
                    Step::Missed(mask) => {
                        let gone: Vec<NodeId> =
                            nodes.iter().enumerate().filter(|(at, _)| mask & (1 << at) != 0).map(|(_, n)| *n).collect();
                        layout.missed(&gone)
                    }
                    Step::Heard(at, which) => {
                        let at = usize::from(at);
                        match which {
                            1 => lives[at].start += 1,
                            2 => {
                                next_copy += 1;
                                lives[at] = life(next_copy, 1);
                            }
                            _ => {}
                        }
                        layout.heard(nodes[at], lives[at])
                    }
                    Step::Synced(at) => match before.serving().next_back() {
                        Some(tail) => layout.synced(tail.node, before.epoch, nodes[usize::from(at)], lives[usize::from(at)]),
                        None => false,
                    },
                };
                layout.assert_invariants();
                prop_assert_eq!(layout.epoch, before.epoch + u64::from(changed));
                prop_assert!(changed || layout == before);
                let holds = |member: &Member| matches!(member.state, Serving | LastServer);
                let kept = layout.members.iter().filter(|member| holds(member)).any(|member| {
                    before.member(member.node).is_some_and(|was| {
                        holds(was) && (was.life.copy == 0 || was.life.copy == member.life.copy)
                    })
                });
                prop_assert!(kept, "{before:?} {step:?} {layout:?}");
            }
        }
    }
}
