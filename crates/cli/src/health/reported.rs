//! The health of the cluster as one node has judged it. That node has the observations of peers that the command line cannot ask.

use keypact_client::Value;
use keypact_node::internal::sorted::SortedSet;
use serde::Deserialize;
use serde_json::Value as Json;

use crate::output::note;
use crate::probe::{Answer, Asking};

/// The node may run another release, so kinds and severities stay text.
#[derive(Debug, PartialEq, Eq, Deserialize)]
struct Condition {
    kind: String,
    severity: String,
    node: Option<u64>,
    keyspace: Option<String>,
    partition: Option<u32>,
    message: String,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Reported {
    unavailable_partitions: usize,
    under_replicated_partitions: usize,
    conditions: Vec<Condition>,
    /// All of it, as the node has sent it.
    #[serde(skip)]
    pub(crate) json: Json,
}

impl Reported {
    /// Absent if the node no longer answers, or if its release judges nothing.
    pub(crate) fn by(asking: &Asking, first: &Answer) -> Option<Reported> {
        let reply = asking.open(&first.address).ok()?.call(&[b"KEYPACT", b"STATUS"]).ok()?;
        let Value::Bulk(text) = reply else { return None };
        let status: Json = serde_json::from_slice(&text).ok()?;
        let json = status.get("health")?.clone();
        let reported = Reported::deserialize(&json).ok()?;
        Some(Reported { json, ..reported })
    }

    /// Of the conditions that differ only in their partition, the first.
    fn distinct(&self) -> impl Iterator<Item = &Condition> {
        let mut seen = SortedSet::new();
        let conditions = self.conditions.iter();
        conditions.filter(move |it| it.partition.is_none() || seen.insert((&it.kind, it.node, &it.keyspace)))
    }

    /// The messages of what is worse than a warning.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.distinct().filter(|it| it.severity != "warning").map(|it| it.message.clone()).collect()
    }

    pub(crate) fn is_ready(&self, node: u64) -> bool {
        !self.conditions.iter().any(|it| it.kind == "node_not_ready" && it.node == Some(node))
    }

    pub(crate) fn lacks_leader(&self, keyspace: &str) -> bool {
        let is_outage = |it: &&Condition| matches!(it.kind.as_str(), "no_quorum" | "no_leader");
        self.conditions.iter().filter(is_outage).any(|it| it.keyspace.as_deref() == Some(keyspace))
    }

    pub(crate) fn say(&self) {
        super::say_verdict(
            self.problems().is_empty(),
            self.unavailable_partitions,
            self.under_replicated_partitions,
        );
        for condition in self.distinct() {
            note(format!("{}: {}", condition.severity, condition.message));
        }
    }
}
