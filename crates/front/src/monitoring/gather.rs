//! Puts one [`Question`] to every node, and names those whose report is missing.

use keypact_node::internal::Feature;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::Monitoring;
use super::reports::{self, Question};
use crate::host::Host;
use crate::host::messages::MessageKind;

/// A node that has not answered after this long is left out.
const PATIENCE_NS: u64 = 1_500_000_000;
const PENDING_MAX: usize = 256;

/// Variants are encoded by position: only append.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    Ask {
        id: u64,
        question: Question,
    },
    /// In JSON, so that a report can gain fields.
    Answer {
        id: u64,
        report: String,
    },
}

#[derive(Serialize)]
pub struct Missing {
    pub node: u64,
    /// `down`, `absent` (an edge node), `silent` or `upgrading`.
    pub reason: &'static str,
}

pub struct Gathered {
    /// By node.
    pub reports: SortedMap<u64, String>,
    pub missing: Vec<Missing>,
}

struct Pending {
    answer: Box<dyn FnOnce(Gathered)>,
    reports: SortedMap<u64, String>,
    awaited: SortedSet<NodeId>,
    deadline_ns: u64,
    feature: Feature,
}

#[derive(Default)]
pub(crate) struct Gathering(SortedMap<u64, Pending>);

pub fn start(
    host: &mut Host,
    monitoring: &mut Monitoring,
    question: &Question,
    answer: Box<dyn FnOnce(Gathered)>,
) {
    if monitoring.gathering.0.len() >= PENDING_MAX {
        return;
    }
    let feature = question.feature();
    let awaited = host.peers_supporting(feature);
    // Random, so that an answer to an earlier process matches nothing.
    let id = host.platform.random_number();
    for &peer in &awaited {
        host.send(peer, MessageKind::Reports, &Message::Ask { id, question: question.clone() });
    }
    let own = reports::answer(host, monitoring, question);
    let reports = [(host.node.id().0, own)].into();
    let deadline_ns = host.platform.now_ns() + PATIENCE_NS;
    let pending = Pending { answer, reports, awaited, feature, deadline_ns };
    monitoring.gathering.0.insert(id, pending);
    monitoring.gathering.finish(host);
}

pub(crate) fn receive(host: &mut Host, monitoring: &mut Monitoring, from: NodeId, message: Message) {
    match message {
        Message::Ask { id, question } => {
            let report = reports::answer(host, monitoring, &question);
            host.send(from, MessageKind::Reports, &Message::Answer { id, report });
        }
        Message::Answer { id, report } => {
            let Some(pending) = monitoring.gathering.0.get_mut(&id) else { return };
            let was_awaited = pending.awaited.remove(&from);
            if was_awaited {
                pending.reports.insert(from.0, report);
                monitoring.gathering.finish(host);
            }
        }
    }
}

impl Gathering {
    /// Answers the questions that wait for no node any more.
    pub(crate) fn finish(&mut self, host: &Host) {
        let node = &host.node;
        let now_ns = host.platform.now_ns();
        let is_done = |_: &u64, pending: &mut Pending| {
            now_ns >= pending.deadline_ns
                || !pending.awaited.iter().any(|peer| node.members().is_alive(*peer))
        };
        let reason = |peer: NodeId, feature| match node.members().is_alive(peer) {
            true if node.supports(feature) => "silent",
            true => "upgrading",
            false if node.members().may_be_absent(peer) => "absent",
            false => "down",
        };
        for (_, Pending { answer, reports, feature, .. }) in self.0.extract_if(.., is_done) {
            let members = node.roster().nodes().iter().filter(|member| !reports.contains_key(&member.id));
            let missing = members
                .map(|member| Missing { node: member.id, reason: reason(member.node_id(), feature) })
                .collect();
            answer(Gathered { reports, missing });
        }
    }
}
