//! The roster: which replica IDs it assigns, when members leave, and when dots are forgotten.

use alloc::vec;
use alloc::vec::Vec;

use keypact_ordering::clock::{DotContext, ReplicaId};
use keypact_protocol::{Incarnation, NodeId};

use super::super::{Body, Message, Roster, RosterConfig, View};
use super::{GROUP, nodes, replica_id, upto};

const RETENTION_NS: u64 = 1_000;

fn roster() -> Roster {
    let config =
        RosterConfig { group: GROUP, retention_ns: RETENTION_NS, serving_min: 2, acks: 1, replicas_max: 10 };
    let mut roster = Roster::new(config, View::of_founders(&nodes(4)));
    roster.start(0);
    roster
}

fn report(view: u64, folder: u64, replica: Option<ReplicaId>, version: DotContext) -> Message {
    let folder = Incarnation(folder);
    let body = Body::Report { folder, replica, serving: true, version, spent: Vec::new() };
    Message { group: GROUP, view, body }
}

/// An initial member reports its version in the current view.
fn founder_reports(roster: &mut Roster, node: u64, version: DotContext, now_ns: u64) -> bool {
    let message = report(roster.view().number, 0, Some(replica_id(node, 0)), version);
    roster.hear(NodeId(node), &message, now_ns)
}

#[test]
fn a_replaced_disk_gets_one_new_replica_id() {
    let mut roster = roster();
    let blank = report(0, 1, None, DotContext::new());
    assert!(roster.hear(NodeId(2), &blank, 1));
    let row = *roster.view().row(NodeId(2)).expect("it is wanted");
    assert_eq!((row.replica, row.folder, roster.view().number), (replica_id(2, 1), Incarnation(1), 2));
    // A repeated report changes nothing, and neither does a delayed one from the lost data directory.
    assert!(!roster.hear(NodeId(2), &blank, 2));
    assert!(!roster.hear(NodeId(2), &report(1, 0, Some(replica_id(2, 0)), upto(replica_id(2, 0), 9)), 3));
    assert!(roster.hear(NodeId(2), &report(2, 2, None, DotContext::new()), 4));
    assert_eq!(roster.view().row(NodeId(2)).map(|row| row.replica), Some(replica_id(2, 2)));
    let mut again = Roster::new(
        RosterConfig { group: GROUP, retention_ns: 1, serving_min: 1, acks: 0, replicas_max: 10 },
        View::of_founders(&nodes(4)),
    );
    again.resume(roster.record());
    assert_eq!((again.view(), again.record()), (roster.view(), roster.record()));
}

#[test]
fn silent_members_are_removed_if_enough_others_serve() {
    let mut roster = roster();
    for node in [1, 2] {
        founder_reports(&mut roster, node, DotContext::new(), RETENTION_NS);
    }
    assert!(roster.tick(RETENTION_NS + 1), "n3 and n4 never reported");
    assert_eq!(roster.view().members.len(), 2);
    assert!(roster.view().row(NodeId(3)).is_none() && roster.view().row(NodeId(4)).is_none());
    // Only one member still serves, so the silent one is not removed.
    founder_reports(&mut roster, 1, DotContext::new(), 3 * RETENTION_NS);
    assert!(!roster.tick(3 * RETENTION_NS + 1));
    // A removed member returns with the same data directory but a new replica ID.
    assert!(roster.hear(
        NodeId(3),
        &report(1, 0, Some(replica_id(3, 0)), upto(replica_id(3, 0), 4)),
        3 * RETENTION_NS
    ));
    assert_eq!(roster.view().row(NodeId(3)).map(|row| row.replica), Some(replica_id(3, 1)));
}

#[test]
fn a_drained_member_leaves_once_enough_others_have_what_it_has() {
    let mut roster = roster();
    let own = upto(replica_id(4, 0), 3);
    for node in 1..=3 {
        founder_reports(&mut roster, node, DotContext::new(), 1);
    }
    assert!(roster.drain(NodeId(4)) && !roster.drain(NodeId(4)));
    assert!(roster.view().row(NodeId(4)).is_some_and(|row| row.draining));
    founder_reports(&mut roster, 4, own.clone(), 2);
    founder_reports(&mut roster, 1, own.clone(), 2);
    founder_reports(&mut roster, 2, upto(replica_id(4, 0), 2), 2);
    assert!(roster.view().row(NodeId(4)).is_some(), "acks is 1: two others must have all of it");
    // A report from an older view does not count.
    let stale = report(1, 0, Some(replica_id(3, 0)), own.clone());
    roster.hear(NodeId(3), &stale, 2);
    assert!(roster.view().row(NodeId(4)).is_some());
    assert!(founder_reports(&mut roster, 2, own, 3));
    assert!(roster.view().row(NodeId(4)).is_none());
    // The node is no longer wanted, so it is admitted only after `join`.
    assert!(!roster.hear(NodeId(4), &report(3, 0, None, DotContext::new()), 4));
    roster.join(NodeId(4));
    assert!(roster.hear(NodeId(4), &report(3, 0, None, DotContext::new()), 5));
    assert_eq!(roster.view().row(NodeId(4)).map(|row| row.replica), Some(replica_id(4, 1)));
}

/// While n3 and n4 are wanted but silent, only n1 serves and n2 must stay. Once they are drained too, n1 is
/// enough.
#[test]
fn a_drained_member_stays_while_too_few_others_serve() {
    let mut roster = roster();
    assert!(roster.drain(NodeId(2)));
    founder_reports(&mut roster, 1, DotContext::new(), 1);
    assert!(!founder_reports(&mut roster, 2, DotContext::new(), 1));
    assert!(roster.drain(NodeId(3)));
    for node in [1, 2] {
        assert!(!founder_reports(&mut roster, node, DotContext::new(), 2));
    }
    assert!(roster.drain(NodeId(4)));
    founder_reports(&mut roster, 1, DotContext::new(), 3);
    assert!(founder_reports(&mut roster, 2, DotContext::new(), 3));
    assert!(roster.view().row(NodeId(2)).is_none());
}

/// The replica IDs that are forgotten after these reports.
fn forgets(known: [(u64, bool); 3], in_view: [bool; 3]) -> Vec<ReplicaId> {
    let roster = after_reports(known, in_view);
    roster.view().forgets.iter().map(|forget| forget.events.replica).collect()
}

/// A roster that removed n4. For each other member, `known` is how many events of n4 it has and whether it
/// reports n4 as spent, and `in_view` is whether its report is from the current view.
fn after_reports(known: [(u64, bool); 3], in_view: [bool; 3]) -> Roster {
    let mut roster = roster();
    for node in 1..=3 {
        founder_reports(&mut roster, node, DotContext::new(), RETENTION_NS);
    }
    assert!(roster.tick(RETENTION_NS + 1), "n4 is out");
    let view = roster.view().number;
    for (node, ((last, is_spent), present)) in (1..).zip(known.into_iter().zip(in_view)) {
        let version = if last == 0 { DotContext::new() } else { upto(replica_id(4, 0), last) };
        let spent = if is_spent { vec![replica_id(4, 0)] } else { Vec::new() };
        let body = Body::Report {
            folder: Incarnation(0),
            replica: Some(replica_id(node, 0)),
            serving: true,
            version,
            spent,
        };
        let view = if present { view } else { view - 1 };
        roster.hear(NodeId(node), &Message { group: GROUP, view, body }, RETENTION_NS + 2);
    }
    roster
}

/// Sessions that saw the forgotten events rely on this.
#[test]
fn views_keep_listing_forgotten_events() {
    let mut roster = after_reports([(5, true); 3], [true; 3]);
    for node in 1..=3 {
        founder_reports(&mut roster, node, DotContext::new(), RETENTION_NS + 3);
    }
    assert!(roster.drain(NodeId(3)));
    assert!(roster.view().has_forgotten(&upto(replica_id(4, 0), 5)));
    assert!(!roster.view().has_forgotten(&upto(replica_id(4, 0), 6)));
}

#[test]
fn dots_are_forgotten_once_all_members_agree() {
    let all = [true; 3];
    assert_eq!(forgets([(5, true); 3], all), [replica_id(4, 0)]);
    // Nothing is forgotten if a member lacks an event, has a live dot, has no event at all, or reported in an
    // older view.
    assert_eq!(forgets([(5, true), (4, true), (5, true)], all), []);
    assert_eq!(forgets([(5, true), (5, true), (5, false)], all), []);
    assert_eq!(forgets([(5, true), (0, false), (5, true)], all), []);
    assert_eq!(forgets([(5, true); 3], [true, true, false]), []);
}
