//! Derives the model's inputs from the status of nodes whose release does not supply them, so that an upgrade can be checked from its start.

use keypact_node::CATALOG;
use keypact_node::internal::health::{
    Fault, Finding, KeyspaceLayout, Layout, Observation, PartitionLayout, Quorum, Snapshot,
    is_rebuilding_role,
};
use keypact_node::internal::sorted::SortedMap;
use serde_json::Value as Json;

use super::{Answers, is_running, with_layout};
use crate::cmd::keyspace::render::{items, to_json};
use crate::probe::{Answer, Asking, Group};

/// One status cannot show for how long a replica has been behind. Under load, one that keeps up lacks fewer entries than this.
const LAG_ENTRIES_MAX: u64 = 1_000;

pub(super) fn observation(answer: &Answer, answers: &Answers) -> Observation {
    let unreachable: Vec<u64> = answer.nodes.iter().filter(|node| !node.alive).map(|node| node.id).collect();
    let is_up = |node: u64| !unreachable.contains(&node) && is_running(answers, node);
    let mut findings = Vec::new();
    for (at, (id, group)) in answer.groups_by_id().enumerate() {
        let mut report = |holds: bool, node: u64, fault: Fault| {
            findings.extend(holds.then_some(Finding { group: id, node, fault }));
        };
        let replica = answer.replicas.get(at);
        let is_gossip = replica.is_some_and(|replica| replica.replication == "gossip");
        report(!is_gossip && !group.leader.is_some_and(is_up), answer.node, Fault::NoLeader);
        report(
            replica.is_some_and(|replica| is_rebuilding_role(&replica.role)),
            answer.node,
            Fault::Rebuilding,
        );
        report(group.commit.saturating_sub(group.applied) > LAG_ENTRIES_MAX, answer.node, Fault::Lagging);
        for peer in replica.iter().flat_map(|replica| &replica.peers) {
            report(peer.voter && (peer.stalled || peer.lag > LAG_ENTRIES_MAX), peer.node, Fault::Lagging);
            report(!peer.voter && !is_gossip, peer.node, Fault::Rebuilding);
        }
    }
    Observation {
        not_ready: answer.not_ready.clone(),
        is_restoring: answer.restoring,
        is_disk_full: answer.disk_full,
        unreachable,
        findings,
        ..Observation::default()
    }
}

/// The replies to `KEYSPACE INFO`; none if the release or the user's permissions do not allow it.
pub(super) fn keyspaces(asking: &Asking, answers: &Answers) -> Vec<Json> {
    let ask = |answer: &Answer| {
        let mut connection = asking.open(&answer.address).ok()?;
        let mut call = |words: &[&[u8]]| connection.call(words).ok().map(|reply| to_json(&reply));
        call(&[b"HELLO", b"3"])?;
        let list = call(&[b"KEYSPACE", b"LIST"])?;
        let active = list.as_array()?.iter().filter(|keyspace| keyspace["state"] == "active");
        active.map(|keyspace| call(&[b"KEYSPACE", b"INFO", keyspace["name"].as_str()?.as_bytes()])).collect()
    };
    answers.values().flatten().find_map(ask).unwrap_or_default()
}

/// Groups that `keyspaces` does not describe, such as the catalog, are taken from their members' answers.
pub(crate) fn snapshot(answers: &Answers, keyspaces: &[Json]) -> Snapshot {
    let described: Vec<KeyspaceLayout> = keyspaces.iter().filter_map(described_keyspace).collect();
    let mut views: SortedMap<u64, (&Group, &str)> = SortedMap::new();
    for answer in answers.values().flatten() {
        for (at, (id, group)) in answer.groups_by_id().enumerate() {
            let rank = |group: &Group| (group.term, group.commit);
            if views.get(&id).is_none_or(|(known, _)| rank(known) < rank(group)) {
                views.insert(
                    id,
                    (group, answer.replicas.get(at).map_or("raft", |replica| &replica.replication)),
                );
            }
        }
    }
    let mut layout = Layout { nodes: answers.keys().copied().collect(), ..Layout::default() };
    for (id, (group, replication)) in views {
        if described.iter().any(|keyspace| keyspace.name == group.name) {
            continue;
        }
        let mut partition = reported_partition(id, group, replication);
        if partition.quorum == Quorum::External {
            partition.active.clone_from(&layout.nodes);
        }
        match layout.keyspaces.iter_mut().find(|keyspace| keyspace.name == group.name && id != CATALOG.0) {
            Some(keyspace) => keyspace.partitions.push(partition),
            None => layout.keyspaces.push(KeyspaceLayout {
                name: group.name.clone(),
                replicas: 0,
                partitions: vec![partition],
                unmet: None,
                max_staleness_ms: None,
            }),
        }
    }
    layout.keyspaces.extend(described);
    with_layout(layout, answers)
}

fn reported_partition(id: u64, group: &Group, replication: &str) -> PartitionLayout {
    let nodes = |seats: &[&str]| -> Vec<u64> {
        group
            .members
            .iter()
            .filter(|member| seats.contains(&member.seat.as_str()))
            .map(|member| member.node)
            .collect()
    };
    let (active, joining) = (nodes(&["voter"]), nodes(&["learner", "joining"]));
    let wanted = active.len() + joining.len();
    // The status does not give ACKS. Assuming a majority errs towards refusing to stop a node.
    let quorum = Quorum::of(replication, wanted / 2, wanted);
    PartitionLayout {
        group: id,
        quorum,
        wanted,
        active,
        joining,
        leaving: nodes(&["leaving"]),
        voters: Vec::new(),
        edges: Vec::new(),
        crowded: None,
    }
}

fn described_keyspace(info: &Json) -> Option<KeyspaceLayout> {
    let number = |field: &str| info[field].as_u64().unwrap_or(0) as usize;
    let partition = |row: &Json| {
        let nodes = |state: &str| -> Vec<u64> {
            let replicas = items(&row["replicas"]).iter().filter(|replica| replica["state"] == state);
            replicas.filter_map(|replica| replica["node"].as_u64()).collect()
        };
        let (active, joining) = (nodes("active"), nodes("joining"));
        let staying = active.len() + joining.len();
        Some(PartitionLayout {
            group: row["group"].as_u64()?,
            quorum: Quorum::of(info["replication"].as_str()?, number("acks"), staying),
            wanted: number("replicas").max(staying),
            active,
            joining,
            leaving: nodes("leaving"),
            voters: Vec::new(),
            edges: Vec::new(),
            crowded: None,
        })
    };
    Some(KeyspaceLayout {
        name: info["name"].as_str()?.to_owned(),
        replicas: number("replicas"),
        partitions: items(&info["layout"]).iter().map(partition).collect::<Option<_>>()?,
        unmet: None,
        max_staleness_ms: info["maxstaleness"].as_u64(),
    })
}
