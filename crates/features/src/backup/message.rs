//! Messages between the node that coordinates a backup or restore and the nodes that hold replicas. Any may be lost.

use bytes::Bytes;
use keypact_catalog::Span;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::api::io::Traffic;
use keypact_support::repr;
use serde::{Deserialize, Serialize};

/// Pairs an answer with its question.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Subject {
    pub(super) job: u64,
    pub(super) round: u64,
    #[serde(with = "repr")]
    pub(super) group: GroupId,
}

/// What a backup holds back. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) enum Hold {
    Moves,
    Splits,
    Transactions,
}

/// A replica that is not ready stays silent, and is asked again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Question {
    Position,
    /// Starts an export, once no transaction is prepared and a gossip replica has reached `version`.
    Open {
        span: Span,
        revision: u64,
        version: Vec<u8>,
    },
    /// Whether a transaction was prepared, or the partition split, since the export started.
    Check,
    /// The next page, or the previous one again if the round is the same.
    Read,
    /// Whether the replica has applied a restore: up to `position` in a log, or `version` under gossip.
    Restored {
        position: (u64, u64),
        version: Vec<u8>,
    },
    /// Whether the replica refuses data commands, under the marker of this table revision or a later one.
    Closed {
        revision: u64,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Position {
        leads: bool,
        catalog_index: u64,
        version: Vec<u8>,
    },
    Opened {
        keys: u64,
    },
    Confirmed,
    Changed,
    /// The replica, its leadership or its export is gone.
    Lost,
    /// The bytes follow the message.
    Page {
        keys: u64,
        is_last: bool,
    },
    /// `Opened`, for a partition with a feed.
    OpenedAt {
        keys: u64,
        cut: Cut,
    },
    /// The partition has provisional deadlines, which a restore would take for passed. They exist from cluster version 5 on.
    AwaitsTime,
    /// The snapshot needs a damaged value, which the text names. Only a node of cluster version 6 can have one.
    Damaged(String),
}

/// Where a snapshot ends in its partition's feed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Cut {
    pub(super) position: u64,
    pub(super) tag: u32,
    /// No change in the snapshot has a later Unix time.
    pub(super) time_ms: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// Starts or renews a backup's lease.
    Lease {
        job: u64,
        hold: Hold,
    },
    Release {
        job: u64,
    },
    Ask(Subject, Question),
    Answer(Subject, Answer),
}

impl Message {
    pub(super) fn decode(bytes: &Bytes) -> Option<(Message, Bytes)> {
        postcard::take_from_bytes(bytes).ok().map(|(message, rest)| (message, bytes.slice_ref(rest)))
    }

    pub(super) fn send(&self, cx: &mut Services<'_>, to: NodeId) {
        self.send_with(cx, to, &[]);
    }

    pub(super) fn send_with(&self, cx: &mut Services<'_>, to: NodeId, page: &[u8]) {
        let mut bytes = postcard::to_vec(self).expect("a vector takes any length");
        bytes.extend_from_slice(page);
        cx.send(to, if page.is_empty() { Traffic::Control } else { Traffic::Bulk }, bytes.into());
    }

    pub(super) fn broadcast(&self, cx: &mut Services<'_>) {
        let nodes: Vec<NodeId> = cx.peers().roster().nodes().iter().map(|member| member.node_id()).collect();
        nodes.into_iter().for_each(|node| self.send(cx, node));
    }
}

impl Question {
    /// Whether it must wait while the partition is lent. `Open` and `Check` wait for their read barrier instead.
    pub(super) fn needs_partition(&self) -> bool {
        matches!(self, Question::Restored { .. } | Question::Read | Question::Closed { .. })
    }
}
