//! Conditions: the ways in which a cluster can be unhealthy.

use std::fmt::Display;

use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::wording::counted;
use serde::Serialize;

use super::{Case, Cause, Fields, KeyspaceLayout, Kind, Message, Runbook, Severity};

/// The most runs of partition numbers that a [`Summary`] spells out.
const RUNS_MAX: usize = 8;

/// What the assessment has found, before it is worded.
#[derive(Clone, Debug)]
pub(super) struct Verdict {
    pub(super) case: Case,
    /// The node at fault.
    pub(super) node: Option<u64>,
    pub(super) fields: Fields,
}

impl Verdict {
    pub(super) fn new(case: Case, fields: Fields) -> Verdict {
        Verdict { case, node: None, fields }
    }

    pub(super) fn at(node: u64, case: Case, fields: Fields) -> Verdict {
        Verdict { case, node: Some(node), fields }
    }
}

/// The data that a verdict is about.
pub(super) enum Subject<'a> {
    Cluster,
    Keyspace(&'a str),
    /// The partition at this position.
    Partition(&'a KeyspaceLayout, usize),
}

impl Subject<'_> {
    pub(super) fn keyspace(&self) -> Option<&str> {
        match self {
            Subject::Cluster => None,
            Subject::Keyspace(name) => Some(name),
            Subject::Partition(keyspace, _) => Some(&keyspace.name),
        }
    }

    pub(super) fn partition_number(&self) -> Option<u32> {
        let Subject::Partition(keyspace, at) = self else { return None };
        keyspace.number(*at)
    }

    pub(super) fn partition_name(&self) -> Option<String> {
        let Subject::Partition(keyspace, at) = self else { return None };
        Some(keyspace.partition_name(*at))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Condition {
    pub kind: Kind,
    pub severity: Severity,
    pub node: Option<u64>,
    /// `catalog` for the catalog, which has no partition number.
    pub keyspace: Option<String>,
    pub partition: Option<u32>,
    /// All of `parts` in one line.
    pub message: String,
    #[serde(flatten)]
    pub parts: Message,
    /// The Unix time at which a node first saw it, if one has yet.
    pub since_ms: Option<u64>,
    #[serde(flatten)]
    pub fields: Fields,
}

/// Conditions that differ only in their partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Summary {
    pub kind: Kind,
    pub severity: Severity,
    pub node: Option<u64>,
    pub keyspace: Option<String>,
    pub partitions: Vec<u32>,
    /// The first partition's message, with the numbers of the others.
    pub message: String,
    #[serde(flatten)]
    pub parts: Message,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Health {
    /// All counts include the catalog and the system keyspaces.
    pub partitions: usize,
    /// Partitions that take no writes.
    pub unavailable_partitions: usize,
    /// Partitions that are available, with fewer current replicas than they should have.
    pub under_replicated_partitions: usize,
    /// Ordered by kind, so the worst come first.
    pub conditions: Vec<Condition>,
    /// The same conditions, grouped for people.
    #[serde(skip)]
    pub causes: Vec<Cause>,
}

impl Health {
    /// Whether there is nothing worse than warnings.
    pub fn is_healthy(&self) -> bool {
        self.conditions.iter().all(|condition| condition.severity == Severity::Warning)
    }

    /// The conditions for people, to whom a failed node should not mean a thousand lines.
    pub fn summaries(&self) -> Vec<Summary> {
        summarize(self.conditions.iter())
    }

    /// One for each kind of cause.
    pub fn runbooks(&self) -> Vec<&'static Runbook> {
        let kinds: SortedSet<Kind> = self.causes.iter().map(|cause| cause.kind).collect();
        kinds.into_iter().map(Kind::runbook).collect()
    }
}

pub(super) fn summarize<'a>(conditions: impl Iterator<Item = &'a Condition>) -> Vec<Summary> {
    let mut summaries = Vec::new();
    let mut positions = SortedMap::new();
    for Condition { kind, severity, node, keyspace, partition, parts, .. } in conditions {
        let next = summaries.len();
        let at = partition.map_or(next, |_| *positions.entry((kind, node, keyspace)).or_insert(next));
        if at == next {
            summaries.push(Summary {
                kind: *kind,
                severity: *severity,
                node: *node,
                keyspace: keyspace.clone(),
                partitions: Vec::new(),
                message: String::new(),
                parts: parts.clone(),
            });
        }
        summaries[at].partitions.extend(partition);
    }
    for Summary { partitions, message, parts, .. } in &mut summaries {
        match partitions.get(1..).unwrap_or_default() {
            [] => {}
            [other] => parts.append(&format!(" (also partition {other})")),
            others => {
                let count = counted(others.len(), "more partition");
                parts.append(&format!(" (also {count}: {})", runs(others)));
            }
        }
        *message = parts.to_string();
    }
    summaries
}

/// Ascending numbers as `1-4, 7`.
pub(super) fn runs<N: Copy + Into<u64> + Display>(numbers: &[N]) -> String {
    let runs = numbers.chunk_by(|a, b| (*a).into() + 1 == (*b).into()).enumerate().take(RUNS_MAX + 1);
    let texts = runs.map(|(at, run)| match run {
        _ if at == RUNS_MAX => "...".to_owned(),
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    texts.collect::<Vec<_>>().join(", ")
}
