//! Where the keyspaces have their replicas, as an operator would look it up before taking nodes away.

use keypact_protocol::NodeId;
use keypact_resp::Value;

use super::stage::Stage;
use crate::cluster::feeds::change::{each, parse};
use crate::cluster::history::{field, items};
use crate::cluster::keyspace::Replication;

/// The roles of replicas that do not count towards a quorum.
const UNREADY_ROLES: [&str; 6] = ["unreachable", "joining", "syncing", "waiting", "learner", "candidate"];
/// The number of replicas with `REPLICAS auto`.
const REPLICAS: usize = 3;

/// One keyspace whose replicas all serve.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) name: String,
    pub(super) database: u8,
    pub(super) replication: Replication,
    pub(super) has_memory_limit: bool,
    acks: usize,
    /// Whether some replica lacks entries that another has applied.
    has_lag: bool,
    /// The nodes of each partition.
    partitions: Vec<Vec<NodeId>>,
}

/// The commands whose replies [`read_redundant`] takes.
pub(super) fn questions(stage: &Stage) -> Vec<String> {
    let infos = stage.keyspaces.iter().map(|keyspace| format!("KEYSPACE INFO {}", keyspace.name));
    ["KEYSPACE MOVES".to_owned()].into_iter().chain(infos).collect()
}

/// Returns the layouts if nothing moves or is being dropped, and every partition has at least three serving replicas. The error is the
/// reply that says otherwise.
pub(super) fn read_redundant(replies: &[Value]) -> Result<Vec<Layout>, &Value> {
    let (moves, infos) = replies.split_first().expect("a call has a command");
    if items(moves).is_none_or(|rows| !rows.is_empty()) {
        return Err(moves);
    }
    let exists =
        |info: &&Value| !matches!(info, Value::Error(it) if it.message.starts_with("no such keyspace"));
    infos.iter().filter(exists).map(|info| Layout::decode(info).ok_or(info)).collect()
}

fn serving_node(replica: &Value) -> Option<NodeId> {
    let role: String = parse(field(replica, "role")?)?;
    parse(field(replica, "node")?).map(NodeId).filter(|_| !UNREADY_ROLES.contains(&&*role))
}

/// A node that has just resumed still reports the role that it had in an earlier epoch.
fn has_two_leaders(replicas: &[Value]) -> bool {
    let leads = |replica: &&Value| {
        matches!(field(replica, "role").and_then(Value::as_bytes), Some(b"leader" | b"head"))
    };
    replicas.iter().filter(leads).count() > 1
}

fn lags(replica: &Value) -> bool {
    matches!(field(replica, "lag"), Some(Value::Integer(1..)))
}

impl Layout {
    fn decode(info: &Value) -> Option<Layout> {
        // A drop can outlast its client's timeout. While it waits for named readers, the replicas look healthy but serve no key.
        if field(info, "state")?.as_bytes()? == b"dropping" {
            return None;
        }
        let acks = field(info, "acks").and_then(parse).unwrap_or(0);
        let replication = match field(info, "replication")?.as_bytes()? {
            b"raft" => Replication::Raft,
            b"chain" => Replication::Chain,
            b"gossip" => Replication::Gossip,
            _ if acks == 0 => Replication::Asynchronous,
            _ => Replication::Synchronous,
        };
        let partitions = each(field(info, "layout")?, |partition| {
            let replicas = field(partition, "replicas")?;
            let nodes: Vec<NodeId> = each(replicas, serving_node)?;
            let is_contested = replication != Replication::Gossip && has_two_leaders(items(replicas)?);
            (nodes.len() >= REPLICAS && !is_contested).then_some(nodes)
        })?;
        let replicas = items(field(info, "layout")?)?.iter().filter_map(|it| items(field(it, "replicas")?));
        let has_lag = replicas.flatten().any(lags);
        Some(Layout {
            name: parse(field(info, "name")?)?,
            database: parse(field(info, "database")?)?,
            replication,
            has_memory_limit: *field(info, "maxmemory")? != Value::Integer(0),
            acks,
            has_lag,
            partitions,
        })
    }

    /// Whether a failover may take several leases. Without acknowledgements, it waits for a better candidate if all followers
    /// that answer have yet to catch up with the leader's epoch.
    pub(super) fn may_fail_over_slowly(&self) -> bool {
        self.replication == Replication::Asynchronous && self.has_lag
    }

    /// Whether each partition has all its replicas in one lane.
    pub(super) fn keeps_lanes(&self, lane: fn(NodeId) -> u64) -> bool {
        self.partitions.iter().all(|nodes| nodes.iter().all(|node| lane(*node) == lane(nodes[0])))
    }

    /// Whether the keyspace's contract promises service without these nodes, as long as the catalog has its quorum.
    pub(super) fn survives(&self, absent: &[NodeId]) -> bool {
        self.partitions.iter().all(|nodes| {
            let needed = match self.replication {
                Replication::Raft => nodes.len() / 2 + 1,
                Replication::Chain | Replication::Asynchronous => 1,
                Replication::Synchronous => (nodes.len() - self.acks).max(self.acks + 1),
                Replication::Gossip => self.acks + 1,
            };
            nodes.iter().filter(|node| !absent.contains(node)).count() >= needed
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map<const N: usize>(fields: [(&'static str, Value); N]) -> Value {
        Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
    }

    fn replies(state: &'static str) -> [Value; 2] {
        replies_with(state, "raft", ("follower", 0))
    }

    /// `third` has the role and the lag of the last replica.
    fn replies_with(
        state: &'static str,
        replication: &'static str,
        third: (&'static str, i64),
    ) -> [Value; 2] {
        let replicas = [(1, ("leader", 0)), (2, ("follower", 0)), (3, third)].map(|(node, (role, lag))| {
            map([("node", Value::Integer(node)), ("role", Value::bulk(role)), ("lag", Value::Integer(lag))])
        });
        let partition = map([("replicas", Value::Array(replicas.into()))]);
        let info = map([
            ("name", Value::bulk("orders")),
            ("state", Value::bulk(state)),
            ("database", Value::Integer(0)),
            ("replication", Value::bulk(replication)),
            ("maxmemory", Value::Integer(0)),
            ("layout", Value::Array(vec![partition])),
        ]);
        [Value::Array(Vec::new()), info]
    }

    #[test]
    fn a_keyspace_that_is_being_dropped_is_not_ready_for_a_fault() {
        assert!(read_redundant(&replies("active")).is_ok());
        assert!(read_redundant(&replies("dropping")).is_err());
    }

    #[test]
    fn a_partition_with_a_deposed_leader_is_not_ready_for_a_fault() {
        assert!(read_redundant(&replies_with("active", "raft", ("leader", 13))).is_err());
    }

    #[test]
    fn only_an_asynchronous_follower_that_lags_delays_a_failover() {
        for (replication, lag, expected) in
            [("leader-follower", 2, true), ("leader-follower", 0, false), ("raft", 2, false)]
        {
            let layouts = read_redundant(&replies_with("active", replication, ("follower", lag))).unwrap();
            assert_eq!(layouts[0].may_fail_over_slowly(), expected, "{replication}, {lag}");
        }
    }
}
