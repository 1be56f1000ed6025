//! Operator commands, and their replies in RESP2 or RESP3. The keyspace under test is called `lab`.

use keypact_resp::Value;

use super::{Cluster, Error, MS, Result, SECOND, ensure};

const WAIT_LIMIT_NS: u64 = 60 * SECOND;

pub(crate) fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) => items,
        _ => &[],
    }
}

/// A field of a map, or null.
pub(crate) fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let found = match value {
        Value::Map(fields) => fields.iter().find(|(key, _)| text(key) == name).map(|(_, value)| value),
        _ => items(value).chunks(2).find(|pair| text(&pair[0]) == name).and_then(|pair| pair.get(1)),
    };
    found.unwrap_or(&Value::Null)
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_bytes().and_then(|bytes| str::from_utf8(bytes).ok()).unwrap_or_default()
}

/// A count in any encoding. Null, as for a missing counter, is 0.
pub(crate) fn number(value: &Value) -> u64 {
    match value {
        Value::Integer(number) => number.unsigned_abs(),
        Value::Boolean(flag) => u64::from(*flag),
        _ => text(value).parse().unwrap_or(0),
    }
}

/// The elements of an array of single-line strings.
pub(crate) fn strings(value: &Value) -> Vec<String> {
    match value {
        Value::Bulks(bulks) => {
            String::from_utf8_lossy(bulks.text()).lines().skip(1).step_by(2).map(str::to_owned).collect()
        }
        _ => items(value).iter().map(|item| text(item).to_owned()).collect(),
    }
}

/// Sends a command that must succeed.
pub(crate) fn run(cluster: &mut dyn Cluster, node: u64, command: &str) -> Result<Value> {
    match cluster.call(node, command)? {
        Value::Error(error) => Err(Error::new(format!("{command:.80} failed: {error}"))),
        reply => Ok(reply),
    }
}

/// Polls until `holds`, at intervals that grow with the time waited. Returns that time.
pub(crate) fn wait_until(
    cluster: &mut dyn Cluster,
    what: &str,
    holds: &mut dyn FnMut(&mut dyn Cluster) -> Result<bool>,
) -> Result<u64> {
    let began_ns = cluster.now_ns();
    while !holds(cluster)? {
        let waited_ns = cluster.now_ns() - began_ns;
        ensure(waited_ns < WAIT_LIMIT_NS, &format!("{what} within {} s", WAIT_LIMIT_NS / SECOND))?;
        cluster.run_for(10 * MS + waited_ns / 20)?;
    }
    Ok(cluster.now_ns() - began_ns)
}

pub(crate) fn wait_for_nodes(cluster: &mut dyn Cluster) -> Result<u64> {
    wait_until(cluster, "all nodes are up", &mut |cluster| {
        let nodes = cluster.call(1, "KEYSPACE NODES")?;
        Ok(!items(&nodes).is_empty() && items(&nodes).iter().all(|node| number(field(node, "alive")) == 1))
    })
}

#[derive(Clone, Debug)]
pub(crate) struct Partition {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// Each replica's node and role.
    pub(crate) replicas: Vec<(u64, String)>,
}

impl Partition {
    pub(crate) fn role_of(&self, node: u64) -> Option<&str> {
        let (_, role) = self.replicas.iter().find(|(host, _)| *host == node)?;
        Some(role)
    }

    pub(crate) fn takes_writes_at(&self, node: u64) -> bool {
        matches!(self.role_of(node), Some("leader" | "head" | "peer"))
    }

    fn is_healthy(&self) -> bool {
        let serving = ["leader", "follower", "head", "middle", "tail", "peer"];
        self.replicas.iter().all(|(_, role)| serving.contains(&role.as_str()))
            && self.replicas.iter().any(|(node, _)| self.takes_writes_at(*node))
    }
}

/// The partitions, as the replicas that `node` can reach report them.
pub(crate) fn layout(cluster: &mut dyn Cluster, node: u64) -> Result<Vec<Partition>> {
    let replica = |row: &Value| (number(field(row, "node")), text(field(row, "role")).to_owned());
    let partition = |row: &Value| Partition {
        keys: number(field(row, "keys")),
        bytes: number(field(row, "bytes")),
        replicas: items(field(row, "replicas")).iter().map(replica).collect(),
    };
    let info = run(cluster, node, "KEYSPACE INFO lab")?;
    let partitions: Vec<_> = items(field(&info, "layout")).iter().map(partition).collect();
    ensure(!partitions.is_empty(), "KEYSPACE INFO lists partitions")?;
    Ok(partitions)
}

fn wait_for_moves(cluster: &mut dyn Cluster) -> Result<u64> {
    wait_until(cluster, "all moves end", &mut |cluster| {
        Ok(cluster.call(1, "KEYSPACE MOVES")? == Value::Array(Vec::new()))
    })
}

/// Waits until nothing moves and every replica serves.
pub(crate) fn settle(cluster: &mut dyn Cluster) -> Result<Vec<Partition>> {
    wait_for_moves(cluster)?;
    let mut partitions = Vec::new();
    wait_until(cluster, "all replicas serve", &mut |cluster| {
        partitions = layout(cluster, 1)?;
        Ok(partitions.iter().all(Partition::is_healthy))
    })?;
    Ok(partitions)
}

pub(crate) fn create(cluster: &mut dyn Cluster, options: &str) -> Result<Vec<Partition>> {
    wait_for_nodes(cluster)?;
    // Over long distances the reply can time out while the creation continues.
    if let Value::Error(error) = cluster.call(1, &format!("KEYSPACE CREATE lab {options}"))? {
        ensure(error.code == "UNCERTAIN", &format!("the keyspace is created, but got {error}"))?;
        wait_until(cluster, "the keyspace is active", &mut |cluster| {
            let info = cluster.call(1, "KEYSPACE INFO lab")?;
            Ok(text(field(&info, "state")) == "active")
        })?;
    }
    settle(cluster)
}

/// Checks that a fault hit: `witness` no longer reaches the replicas on `victim`, and there are some.
pub(crate) fn confirm_unreachable(cluster: &mut dyn Cluster, witness: u64, victim: u64) -> Result<()> {
    let partitions = layout(cluster, witness)?;
    let roles: Vec<&str> = partitions.iter().filter_map(|partition| partition.role_of(victim)).collect();
    ensure(!roles.is_empty() && roles.iter().all(|role| *role == "unreachable"), "the fault hit its target")
}

/// Keeps a node empty until [`join`].
pub(crate) fn reserve(cluster: &mut dyn Cluster, node: u64) -> Result<()> {
    wait_for_nodes(cluster)?;
    run(cluster, 1, &format!("KEYSPACE DRAIN {node}"))?;
    wait_for_moves(cluster).map(drop)
}

/// What a rebalance onto an empty node copied.
pub(crate) struct Joined {
    /// As a share of all copies of all keys.
    pub(crate) moved_percent: f64,
    pub(crate) moved_bytes: u64,
    pub(crate) duration_ms: f64,
}

pub(crate) fn join(cluster: &mut dyn Cluster, node: u64) -> Result<Joined> {
    let before = settle(cluster)?;
    ensure(before.iter().all(|partition| partition.role_of(node).is_none()), "the joining node is empty")?;
    run(cluster, 1, &format!("KEYSPACE DRAIN {node} CANCEL"))?;
    let began_ns = cluster.now_ns();
    run(cluster, 1, "KEYSPACE REBALANCE")?;
    let after = settle(cluster)?;
    let duration_ms = (cluster.now_ns() - began_ns) as f64 / MS as f64;
    ensure(
        after.iter().any(|partition| partition.role_of(node).is_some()),
        "the joining node gets replicas",
    )?;
    ensure(before.len() == after.len(), "no partition splits during the join")?;
    let mut moved_keys = 0;
    let mut moved_bytes = 0;
    let mut copies = 0;
    for (old, new) in before.iter().zip(&after) {
        let added = new.replicas.iter().filter(|(node, _)| old.role_of(*node).is_none()).count() as u64;
        moved_keys += added * old.keys;
        moved_bytes += added * old.bytes;
        copies += old.replicas.len() as u64 * old.keys;
    }
    Ok(Joined { moved_percent: 100.0 * moved_keys as f64 / copies as f64, moved_bytes, duration_ms })
}
