//! `OBJECT FREQ` and `OBJECT IDLETIME`. A replica knows only the reads that it has served, and any replica may have served some.
//!
//! So these commands first wait for a *survey* of their groups' replicas. They then run as ordinary reads, which decide whether the key
//! exists and whether the policy keeps that figure. A number in the reply is replaced if another replica's shows more use.

use keypact_catalog::Feature;
use keypact_data::Command;
use keypact_data::internal::AccessFigure;
use keypact_protocol::{GroupId, NodeId};
use keypact_replica::Groups;
use keypact_shared::api::io::Traffic;
use keypact_shared::env::{Env, Shared};
use keypact_shared::wire::Frame;
use keypact_shared::wire::accesses::{FigureRequest, Message, SurveyId};
use keypact_support::blob::Blob;
use keypact_support::sorted::SortedSet;
use keypact_support::units::MS;

use super::Connection;
use super::queue::{Recipient, Request};
use crate::router::Scope;

/// One survey covers at most so many consecutive commands, with so many bytes of keys. A longer key is not surveyed.
const COMMANDS_MAX: usize = 256;
const KEY_BYTES_MAX: usize = 64 << 10;
/// A replica that has not answered by then is left out. Distant ones get longer.
const PATIENCE_MS: u64 = 500;

/// A command that waits for the survey.
struct Member {
    order: u64,
    figure: AccessFigure,
    hottest: Option<i64>,
}

pub(super) struct Survey {
    id: SurveyId,
    members: Vec<Member>,
    awaited: SortedSet<NodeId>,
    deadline_ns: u64,
}

impl Survey {
    pub(super) fn record(&mut self, from: NodeId, id: SurveyId, figures: &[Option<i64>]) {
        if id != self.id || !self.awaited.remove(&from) {
            return;
        }
        for (member, reported) in self.members.iter_mut().zip(figures) {
            let figure = member.figure;
            member.hottest = member.hottest.into_iter().chain(*reported).reduce(|a, b| figure.hotter(a, b));
        }
    }
}

/// The group of a client's command, if its replicas have yet to be surveyed.
#[cold]
pub(super) fn group_to_survey(Request { header, command }: &Request, shared: &Shared) -> Option<GroupId> {
    let catalog = &shared.catalog;
    if header.recipient != Recipient::Client || !catalog.supports(Feature::AccessSurveys) {
        return None;
    }
    let key = command.argument(2).filter(|key| key.len() <= KEY_BYTES_MAX)?;
    let group = catalog.group(catalog.resolve(header.database, key)?)?;
    group.copies().nth(1).map(|_| group.id)
}

/// The figures of this node's replicas.
pub(crate) fn local_figures(requests: &[FigureRequest], groups: &Groups, env: &Env<'_>) -> Vec<Option<i64>> {
    let answer = |request: &FigureRequest| {
        let name: &[u8] = if request.wants_frequency { b"freq" } else { b"idletime" };
        let command = Command::from_parts(&[b"object", name, &request.key.0]).ok()?;
        groups.get(GroupId(request.group))?.core.access_figure(&command, env.context)
    };
    requests.iter().map(answer).collect()
}

impl Connection {
    /// Begins or continues the survey for the first unrouted command. Returns whether that may be routed now.
    pub(super) fn advance_survey(&mut self, scope: &mut Scope<'_, '_>) -> bool {
        // The connection's earlier reads must count.
        if self.queue.routed > 0 {
            return false;
        }
        let first_order = self.queue.unrouted[0].request.header.order;
        // The commands of another survey have timed out.
        let running = self.survey.take().filter(|survey| survey.id.order == first_order);
        let mut survey = running.unwrap_or_else(|| Box::new(self.begin_survey(first_order, scope)));
        let peers = &scope.env.shared.peers;
        survey.awaited.retain(|node| peers.is_alive(*node));
        let now_ns = scope.env.now_ns();
        if !survey.awaited.is_empty() && now_ns < survey.deadline_ns {
            scope.sweep_within(survey.deadline_ns - now_ns);
            self.survey = Some(survey);
            return false;
        }
        for (queued, member) in self.queue.unrouted.iter_mut().zip(survey.members) {
            assert!(queued.request.header.order == member.order, "commands leave the queue from its front");
            queued.request.header.recipient = Recipient::SurveyClient;
            self.queue
                .surveyed
                .extend(member.hottest.map(|hottest| (member.order, (member.figure, hottest))));
        }
        true
    }

    fn begin_survey(&self, order: u64, scope: &mut Scope<'_, '_>) -> Survey {
        let shared = &*scope.env.shared;
        let mut members = Vec::new();
        let mut figure_requests = Vec::new();
        let mut nodes = SortedSet::new();
        let mut key_bytes = 0;
        for request in self.queue.unrouted.iter().take(COMMANDS_MAX).map(|queued| &queued.request) {
            let Some(figure) = AccessFigure::asked_by(&request.command) else { break };
            let Some(group) = group_to_survey(request, shared) else { break };
            let key = request.command.arguments().slice(2);
            key_bytes += key.len();
            if key_bytes > KEY_BYTES_MAX {
                break;
            }
            let copies = shared.catalog.group(group).into_iter().flat_map(|group| group.copies());
            nodes.extend(copies.map(|copy| copy.node));
            members.push(Member { order: request.header.order, figure, hottest: None });
            let wants_frequency = figure == AccessFigure::Frequency;
            figure_requests.push(FigureRequest { group: group.0, key: Blob(key), wants_frequency });
        }
        let own = scope.env.id();
        nodes.retain(|node| *node == own || shared.peers.is_alive(*node));
        let distance_ms = nodes.iter().map(|node| shared.peers.distance_ms(*node)).max().unwrap_or(0);
        let deadline_ns = scope.env.now_ns() + (PATIENCE_MS + distance_ms) * MS;
        let id = SurveyId { boot_id: shared.boot_id, session: self.queue.session.0, order };
        for node in nodes.iter().filter(|node| **node != own) {
            scope.env.send(
                *node,
                Traffic::Control,
                Frame::Accesses(Message::Ask(id, figure_requests.clone())),
            );
        }
        let mut survey = Survey { id, members, awaited: nodes, deadline_ns };
        survey.record(own, id, &local_figures(&figure_requests, scope.groups, scope.env));
        survey
    }
}
