//! Collects the current status of replicas from the nodes that host them. Needs no catalog quorum.

use keypact_catalog::Feature;
use keypact_data::Command;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_router::replica::StoppedEntry;
use keypact_shared::ids::SessionId;
use keypact_shared::peers::inquiry::{Inquiry, Outstanding};
use keypact_shared::resources::capacity::spills::ResidencyFigures;
use keypact_support::sorted::SortedMap;

use crate::controller::silence_limit_ns;
use crate::message::{Message, ReplicaStatus};
use crate::stops::lasting_stop;

/// The replicas that answered, by group and node.
#[derive(Debug, Default)]
pub(crate) struct Statuses {
    replicas: SortedMap<GroupId, SortedMap<NodeId, ReplicaStatus>>,
    residency: SortedMap<(GroupId, NodeId), ResidencyFigures>,
    stops: SortedMap<(GroupId, NodeId), StoppedEntry>,
}

impl Statuses {
    fn insert(&mut self, node: NodeId, replicas: Vec<ReplicaStatus>, residency: &[(u64, ResidencyFigures)]) {
        self.residency.extend(residency.iter().map(|(group, figures)| ((GroupId(*group), node), *figures)));
        for status in replicas {
            self.replicas.entry(status.group).or_default().insert(node, status);
        }
    }

    /// The entry at which a replica waits for an operator.
    pub(crate) fn stop(&self, group: GroupId, node: NodeId) -> Option<&StoppedEntry> {
        self.stops.get(&(group, node))
    }

    /// The sizes at the group's leader, and the commands of all its replicas.
    pub(crate) fn residency(&self, group: GroupId) -> Option<ResidencyFigures> {
        let all = self.residency.range((group, NodeId(0))..=(group, NodeId(u64::MAX)));
        let ResidencyFigures { hits, misses, miss_us, .. } = all.map(|(_, figures)| *figures).sum();
        Some(ResidencyFigures {
            hits,
            misses,
            miss_us,
            ..*self.residency.get(&(group, self.leader(group)?))?
        })
    }

    pub(crate) fn replica(&self, group: GroupId, node: NodeId) -> Option<&ReplicaStatus> {
        self.replicas.get(&group)?.get(&node)
    }

    /// The replica that leads in the latest term.
    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leaders = self.replicas.get(&group)?.iter().filter(|(_, status)| status.leads);
        leaders.max_by_key(|(_, status)| status.term).map(|(node, _)| *node)
    }

    /// The number of events that a gossip replica lacks and another one has.
    pub(crate) fn missing_events(&self, group: GroupId, node: NodeId) -> Option<u64> {
        let own = &self.replica(group, node)?.events;
        let mut missing: SortedMap<u64, u64> = SortedMap::new();
        for (writer, count) in self.replicas.get(&group)?.values().flat_map(|status| &status.events) {
            let most = missing.entry(*writer).or_default();
            *most = count.saturating_sub(own.get(writer).copied().unwrap_or(0)).max(*most);
        }
        Some(missing.values().sum())
    }

    /// Whether another replica of the group has reported a later term than this one.
    pub(crate) fn is_outdated(&self, group: GroupId, status: &ReplicaStatus) -> bool {
        self.replicas.get(&group).is_some_and(|all| all.values().any(|other| other.term > status.term))
    }

    /// The leader's status, or else that of the most advanced replica.
    pub(crate) fn freshest(&self, group: GroupId) -> Option<&ReplicaStatus> {
        self.replicas.get(&group)?.values().max_by_key(|status| (status.leads, status.term, status.applied))
    }
}

/// A client's command that waits for a survey.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) session: SessionId,
    pub(crate) seq: u64,
    pub(crate) command: Command,
}

#[derive(Debug)]
struct Survey {
    query: Query,
    inquiry: Inquiry,
    statuses: Statuses,
}

/// At most one survey runs per client connection.
#[derive(Debug)]
pub(crate) struct Surveys {
    running: Outstanding<Survey>,
}

impl Surveys {
    pub(crate) fn new(seed: u64) -> Surveys {
        Surveys { running: Outstanding::after(seed) }
    }

    pub(crate) fn begin(&mut self, cx: &mut Services<'_>, query: Query, groups: &[GroupId]) {
        let mut hosted: SortedMap<NodeId, Vec<GroupId>> = SortedMap::new();
        for group in groups.iter().filter_map(|group| cx.catalog().group(*group)) {
            for placement in group
                .copies()
                .filter(|placement| placement.node != cx.id() && !is_absent_edge(cx, placement.node))
            {
                hosted.entry(placement.node).or_default().push(group.id);
            }
        }
        let mut statuses = Statuses::default();
        statuses.insert(cx.id(), local_statuses(cx, groups), &local_residency(cx, groups));
        let inquiry = Inquiry::new(hosted.keys().copied().collect(), cx.now_ns() + silence_limit_ns(cx));
        let id = self.running.begin(Survey { query, inquiry, statuses });
        self.take_stops(cx.id(), id, local_stops(cx, groups));
        for (node, groups) in hosted {
            Message::Survey { id, groups }.send(cx, node);
        }
    }

    pub(crate) fn take_reply(
        &mut self,
        from: NodeId,
        id: u64,
        replicas: Vec<ReplicaStatus>,
        residency: &[(u64, ResidencyFigures)],
    ) {
        if let Some(survey) = self.running.get_mut(id) {
            survey.inquiry.accept(from);
            survey.statuses.insert(from, replicas, residency);
        }
    }

    pub(crate) fn take_stops(&mut self, from: NodeId, id: u64, stops: Vec<StoppedEntry>) {
        if let Some(survey) = self.running.get_mut(id) {
            survey
                .statuses
                .stops
                .extend(stops.into_iter().map(|entry| ((GroupId(entry.group), from), entry)));
        }
    }

    /// Removes the surveys that no reachable node has yet to answer, and those that are overdue.
    pub(crate) fn take_finished(&mut self, cx: &Services<'_>) -> Vec<(Query, Statuses)> {
        let finished = self.running.end_if(|Survey { inquiry, .. }| {
            inquiry.is_overdue(cx.now_ns())
                || !inquiry.awaited().iter().any(|node| cx.peers().is_reachable(*node))
        });
        finished.map(|survey| (survey.query, survey.statuses)).collect()
    }
}

fn is_absent_edge(cx: &Services<'_>, node: NodeId) -> bool {
    cx.catalog().locations().is_edge(node) && !cx.peers().is_alive(node)
}

pub(crate) fn local_statuses(cx: &Services<'_>, groups: &[GroupId]) -> Vec<ReplicaStatus> {
    let reports = groups.iter().filter_map(|group| Some((cx.report(*group)?, cx.replica(*group)?.core)));
    let statuses = reports.map(|(report, core)| ReplicaStatus {
        group: GroupId(report.group),
        role: report.role.to_owned(),
        leads: report.leader == Some(cx.id().0),
        term: report.term,
        applied: report.applied,
        staleness_ms: report.staleness_ms,
        chain_position: core.adapter.chain_position(),
        events: core.adapter.gossip().map(|gossip| gossip.event_counts()).unwrap_or_default(),
        keys: report.keys,
        bytes: report.bytes,
    });
    statuses.collect()
}

fn local_residency(cx: &Services<'_>, groups: &[GroupId]) -> Vec<(u64, ResidencyFigures)> {
    groups.iter().filter_map(|group| Some((group.0, cx.residency(*group)?))).collect()
}

fn local_stops(cx: &Services<'_>, groups: &[GroupId]) -> Vec<StoppedEntry> {
    groups.iter().filter_map(|group| lasting_stop(cx, *group).cloned()).collect()
}

/// A disk keyspace exists only once all nodes know the longer reply.
pub(crate) fn answer(cx: &mut Services<'_>, to: NodeId, id: u64, groups: &[GroupId]) {
    let replicas = local_statuses(cx, groups);
    let residency = local_residency(cx, groups);
    let stops = local_stops(cx, groups);
    if stops.iter().any(|entry| entry.expiry.is_some()) && cx.catalog().supports(Feature::Remedies) {
        let stops = stops.iter().map(|entry| (entry.clone(), entry.expiry)).collect();
        return Message::SurveyReplyWithExpiries { id, replicas, residency, stops }.send(cx, to);
    }
    if !stops.is_empty() && cx.catalog().supports(Feature::Refusals) {
        return Message::SurveyReplyWithStops { id, replicas, residency, stops }.send(cx, to);
    }
    match residency.is_empty() {
        true => Message::SurveyReply { id, replicas }.send(cx, to),
        false => Message::SurveyReplyWithResidency { id, replicas, residency }.send(cx, to),
    }
}
