//! The fields of a condition, and the report in which a node sends them.

use serde::{Deserialize, Serialize};

use super::Case;

/// What is known about a condition besides its node and partition. Each case uses a few of these.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Fields {
    /// The measured figure: a count, bytes or milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<u64>,
    /// The figure that `value` is compared with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Other nodes that the operator must look at. The message names their hosts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<u64>,
    /// The node that relays between two others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<u64>,
    /// A user's text, like the next two. It is escaped, and never becomes a label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The name of a feed's reader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reader: Option<String>,
    /// The name of a log entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entry: Option<String>,
    /// A value for a setting that would end the condition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proposal: Option<String>,
    /// An error or a phrase of the node's own, without any user's text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

impl Fields {
    pub fn detail(text: impl Into<String>) -> Fields {
        Fields { detail: Some(text.into()), ..Fields::default() }
    }

    pub fn measured(value: u64, limit: u64) -> Fields {
        Fields { value: Some(value), limit: Some(limit), ..Fields::default() }
    }

    pub fn nodes(nodes: impl IntoIterator<Item = u64>) -> Fields {
        Fields { nodes: nodes.into_iter().collect(), ..Fields::default() }
    }
}

/// A condition that a node has found in itself, in a keyspace, or in one of its partitions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The name of a [`Case`]. It is text, so that a receiver can skip a case of a later release.
    case: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    #[serde(default)]
    pub fields: Fields,
}

impl Report {
    pub fn of_node(case: Case, fields: Fields) -> Report {
        Report { case: case.name().to_owned(), group: None, keyspace: None, fields }
    }

    pub fn of_keyspace(case: Case, keyspace: &str, fields: Fields) -> Report {
        Report { keyspace: Some(keyspace.to_owned()), ..Report::of_node(case, fields) }
    }

    pub fn of_partition(case: Case, group: u64, fields: Fields) -> Report {
        Report { group: Some(group), ..Report::of_node(case, fields) }
    }

    pub fn case(&self) -> Option<Case> {
        Case::from_name(&self.case)
    }
}

/// When a node first saw the conditions of one kind, node and keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Start {
    pub kind: String,
    pub node: Option<u64>,
    pub keyspace: Option<String>,
    /// Unix time by the node's clock.
    pub since_ms: u64,
}
