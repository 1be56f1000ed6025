//! Settles the Raft log of a node that has lost its vote in the catalog.
//!
//! Raft sends nothing to a removed member, so its last entries never commit. They would keep all later segments of the node's
//! write-ahead log on disk. Dropping them is unsafe, because the member could then elect a leader under the old configuration.
//!
//! The node installs a snapshot instead. As a subscriber it has the data, so the leader sends only the metadata, and the node
//! builds the messages that the leader could have sent.

use std::collections::VecDeque;

use bytes::Bytes;
use keypact_catalog::{CATALOG, CatalogWriter, Feature};
use keypact_coordination::raft::{self, Body};
use keypact_log::CheckpointMeta;
use keypact_protocol::{Incarnation, NodeId, SnapshotChunk};
use keypact_router::Services;
use keypact_shared::peers::inquiry::Retry;
use serde::{Deserialize, Serialize};

use crate::controller::SECOND_NS;
use crate::message::Message;

/// A snapshot of the catalog's leader, without its chunks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    term: u64,
    incarnation: u64,
    meta: Vec<u8>,
}

/// At the leader, answers a node that Raft no longer serves.
pub(crate) fn answer(cx: &mut Services<'_>, to: NodeId) {
    let Some(raft) = cx.raft(CATALOG).filter(|raft| raft.leader() == Some(cx.id())) else { return };
    if raft.membership().member(to).is_none() && raft.membership_index() <= raft.commit_index() {
        let term = raft.term();
        let incarnation = raft.config().incarnation.0;
        let meta = raft.delivered_meta().into();
        Message::SnapshotHead(SnapshotHead { term, incarnation, meta }).send(cx, to);
    }
}

#[derive(Debug, Default)]
pub(crate) struct FormerVoter {
    retry: Retry,
    /// One is delivered in each tick, because Raft buffers only a few chunks.
    messages: VecDeque<(NodeId, raft::Message)>,
}

impl FormerVoter {
    pub(crate) fn tick(&mut self, cx: &mut Services<'_>, leader: Option<NodeId>) {
        if let Some((from, message)) = self.messages.pop_front() {
            cx.receive_raft(CATALOG, from, message);
        } else if let Some(leader) = leader
            && cx.catalog().supports(Feature::FormerVoters)
            && !cx.catalog().is_voter(cx.id())
            && cx
                .raft(CATALOG)
                .is_some_and(|raft| raft.last().index > raft.commit_index() || raft.seat().is_some())
            && self.retry.poll(cx.now_ns(), SECOND_NS)
        {
            Message::AskSnapshotHead.send(cx, leader);
        }
    }

    /// Ignores a head for another index than the local catalog's. The request is then repeated.
    pub(crate) fn take_head(&mut self, cx: &Services<'_>, from: NodeId, head: SnapshotHead) {
        let term = head.term;
        let incarnation = Incarnation(head.incarnation);
        let meta = Bytes::from(head.meta);
        if CheckpointMeta::decode(&meta)
            .is_none_or(|meta| meta.position.index != cx.catalog().applied_index())
        {
            return;
        }
        let chunks: Vec<Bytes> = CatalogWriter::new(cx.catalog()).collect();
        let count = chunks.len() as u32;
        let message = |(chunk, bytes)| {
            let chunk = SnapshotChunk { meta: meta.clone(), chunk, bytes, last: chunk + 1 == count };
            (from, raft::Message { term, incarnation, body: Body::Snapshot { chunk } })
        };
        self.messages = (0..).zip(chunks).map(message).collect();
    }
}
