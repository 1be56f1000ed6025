//! What operators see of relocations, at any node.

use keypact_catalog::{
    Cancellation, Catalog, GroupDescriptor, KeyspaceDescriptor, Phase, Purpose, Relocation,
};
use keypact_protocol::NodeId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_router::replica::Holds;
use keypact_shared::peers::Peers;
use serde::Serialize;

use super::progress::Board;
use crate::commands::reply::{integer, map, optional, text};

/// The state from which a change's status is derived. A node also provides it between events, when there is no [`Services`].
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    pub id: NodeId,
    pub catalog: &'a Catalog,
    pub peers: &'a Peers,
    pub holds: Holds,
    pub now_ns: u64,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn of(cx: &'a Services<'_>) -> ClusterView<'a> {
        ClusterView {
            id: cx.id(),
            catalog: cx.catalog(),
            peers: cx.peers(),
            holds: cx.holds(),
            now_ns: cx.now_ns(),
        }
    }
}

/// A running change of a keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct ChangeStatus {
    /// Stays the same until the change ends, and is never used again.
    pub id: u64,
    /// The keyspace that the operator named.
    pub keyspace: String,
    /// `alter`, `adopt`, `keep`, `split` or `merge`.
    pub kind: &'static str,
    /// Whether the cluster began it by itself.
    #[serde(rename = "automatic")]
    pub is_automatic: bool,
    /// `preparing`, `copying`, `catching-up`, `switching` or `cleaning-up`.
    pub phase: &'static str,
    /// 100 exactly from the switch on.
    pub percent: u32,
    /// The keys of the first pass so far.
    pub keys_copied: u64,
    /// The encoded bytes that the new partitions have committed, later writes included.
    pub bytes_copied: u64,
    /// An estimate of the writes that wait to be copied.
    pub backlog_bytes: u64,
    /// Whether writers are slowed so that the copy can catch up.
    #[serde(rename = "writers_slowed")]
    pub slows_writers: bool,
    /// How often the copy has started over.
    pub restarts: u32,
    /// The policy of the new partitions, as options of `KEYSPACE CREATE`.
    pub policy: String,
    /// Why it cannot finish now.
    pub obstacle: Option<String>,
    /// An estimate of the time until the copy has caught up. It is `None` in other phases, and while no rate is known.
    pub remaining_seconds: Option<u64>,
}

impl ChangeStatus {
    pub(crate) fn new(view: ClusterView<'_>, board: &Board, relocation: &Relocation) -> ChangeStatus {
        let total = board.total(relocation);
        let phase = match relocation.phase {
            Phase::Preparing => "preparing",
            Phase::Copying if total.permille < 1_000 => "copying",
            Phase::Copying => "catching-up",
            Phase::Fenced => "switching",
            Phase::Switched(_) => "cleaning-up",
        };
        let is_switched = relocation.is_switched();
        let obstacle = obstacle(view, relocation);
        let is_copying = relocation.phase == Phase::Copying && obstacle.is_none();
        ChangeStatus {
            id: relocation.id,
            keyspace: relocation.subject.clone(),
            kind: relocation.purpose.name(),
            is_automatic: relocation.purpose.is_automatic(),
            phase,
            percent: if is_switched { 100 } else { (total.permille / 10).min(99) },
            keys_copied: total.keys,
            bytes_copied: total.imported_bytes,
            backlog_bytes: if is_switched { 0 } else { total.backlog_bytes },
            slows_writers: total.is_slowing && !is_switched,
            restarts: relocation.restarts,
            policy: relocation.policy.to_string(),
            obstacle,
            remaining_seconds: board.remaining_seconds(relocation, view.now_ns).filter(|_| is_copying),
        }
    }

    /// The fields that `KEYSPACE MOVES`, `INFO` and `LIST` share.
    pub(crate) fn fields(self) -> Vec<(&'static str, Value)> {
        vec![
            ("kind", text(self.kind)),
            ("id", integer(self.id)),
            ("automatic", Value::Boolean(self.is_automatic)),
            ("phase", text(self.phase)),
            ("percent", integer(self.percent)),
            ("keys_copied", integer(self.keys_copied)),
            ("bytes_copied", integer(self.bytes_copied)),
            ("backlog_bytes", integer(self.backlog_bytes)),
            ("writers_slowed", Value::Boolean(self.slows_writers)),
            ("restarts", integer(self.restarts)),
            ("policy", text(self.policy)),
            ("obstacle", self.obstacle.map_or(Value::Null, text)),
            ("remaining_seconds", optional(self.remaining_seconds)),
        ]
    }
}

pub(crate) fn all(view: ClusterView<'_>, board: &Board) -> Vec<ChangeStatus> {
    let shown = view.catalog.topology().relocations().iter().filter(|each| !only_lingers(view, each));
    shown.map(|relocation| ChangeStatus::new(view, board, relocation)).collect()
}

/// As far as this node can tell which others run.
fn obstacle(view: ClusterView<'_>, relocation: &Relocation) -> Option<String> {
    if relocation.is_switched() {
        return None;
    }
    let down = |group: &GroupDescriptor| -> Vec<u64> {
        let nodes = group.staying().map(|placement| placement.node);
        nodes.filter(|node| *node != view.id && !view.peers.is_alive(*node)).map(|node| node.0).collect()
    };
    // The catalog's leader goes on without an absent edge, or cancels the change.
    let is_needed = |node: &u64| !view.catalog.locations().is_edge(NodeId(*node));
    let of_source = |source: &GroupDescriptor| match down(source).into_iter().find(is_needed) {
        Some(node) if source.keeps_own_state() => {
            Some(format!("node {node} is down, and may have gossip writes that no other has"))
        }
        _ => None,
    };
    let of_any = |group: &GroupDescriptor| {
        let down = down(group);
        let replicas = group.staying().count();
        let nodes = down.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        (replicas - down.len() < group.policy.writable_replicas(replicas))
            .then(|| format!("a partition cannot accept writes while these nodes are down: {nodes}"))
    };
    let sources = || relocation.sources.iter().filter_map(|id| view.catalog.group(*id));
    let targets = relocation.targets.iter().filter_map(|id| view.catalog.group(*id));
    sources().find_map(of_source).or_else(|| sources().chain(targets).find_map(of_any))
}

/// The relocation that changes a keyspace: one that an operator began rather than an automatic one, and the latest.
fn running<'a>(catalog: &'a Catalog, keyspace: &KeyspaceDescriptor) -> Option<&'a Relocation> {
    let own = catalog.topology().relocations().iter().filter(|relocation| {
        relocation.keyspace == keyspace.id || relocation.purpose == Purpose::Return(keyspace.id)
    });
    own.max_by_key(|relocation| {
        (!relocation.is_switched(), !relocation.purpose.is_automatic(), relocation.id)
    })
}

/// A keyspace's running change, and its last one if that was cancelled.
pub(crate) fn keyspace_fields(
    cx: &Services<'_>,
    board: &Board,
    keyspace: &KeyspaceDescriptor,
) -> [(&'static str, Value); 3] {
    let change =
        running(cx.catalog(), keyspace).filter(|relocation| !only_lingers(ClusterView::of(cx), relocation));
    let change = change.map(|relocation| {
        let mut fields = vec![("keyspace", text(&relocation.subject))];
        fields.extend(ChangeStatus::new(ClusterView::of(cx), board, relocation).fields());
        map(fields)
    });
    let cancelled = cancellation(cx.catalog(), keyspace.name.as_bytes());
    [
        ("change", change.unwrap_or(Value::Null)),
        ("cancelled", cancelled.map_or(Value::Null, |each| text(&each.reason))),
        ("cancelled_id", optional(cancelled.map(|each| each.id))),
    ]
}

/// The last change of the keyspace with this name, if it was cancelled.
pub(crate) fn cancellation<'a>(catalog: &'a Catalog, name: &[u8]) -> Option<&'a Cancellation> {
    let own = catalog.topology().relocations().cancellations().filter(|each| each.subject.as_bytes() == name);
    own.last()
}

/// Whether it is complete, except that a backup keeps its retired sources.
pub(crate) fn only_lingers(view: ClusterView<'_>, relocation: &Relocation) -> bool {
    relocation.is_switched()
        && !relocation.is_trimming()
        && view.holds.keeps_sources(view.catalog, relocation, view.now_ns)
}
