//! Every node's part in relocations: it copies the sources that it is the sender of, and reports on its replicas.
//!
//! The decisions are made at the catalog's leader (`leader/relocations`). Reports are repeated, so any may be lost.

mod copy;
mod credit;
mod handover;
pub(crate) mod headroom;
pub(crate) mod progress;
pub(crate) mod report;
pub(crate) mod status;
mod throttle;
mod window;

use copy::{Copy, Targets};
use handover::Handovers;
use keypact_catalog::{Durability, GroupDescriptor, Member, Phase, Relocation, Sender};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::peers::inquiry::{Outstanding, Retry};
use keypact_shared::resources::budgets::Work;
use keypact_support::sorted::{CompactSort, SortedMap};
use progress::Board;
use report::{Finding, Report, encode_version};
pub(crate) use throttle::PAUSE_NS_MAX;
use window::Sent;

use crate::controller::{MILLISECOND_NS, RESUME_TIMER};
use crate::message::Message;

/// Marks the tags of imports. Those of the catalog's leader begin with its term.
const TAG: u64 = 1 << 62;
/// The most sources of one relocation whose first pass runs at a time. The others track no changes yet.
const FIRST_PASSES_MAX: usize = 2;
/// The most that one turn copies while it yields to clients. The sender reads and encodes that in about 0.15 ms.
const YIELDING_TURN_BYTES: usize = 32 << 10;
/// How often a source is asked for new changes, and during a fence.
const POLL_NS: u64 = 5 * MILLISECOND_NS;
const FENCED_POLL_NS: u64 = MILLISECOND_NS;
/// How often reports are repeated, and during a fence.
const REPORT_NS: u64 = 250 * MILLISECOND_NS;
const FENCED_REPORT_NS: u64 = 50 * MILLISECOND_NS;

/// Whether a group can lose acknowledged writes, or has no log.
pub(crate) fn is_lossy(group: &GroupDescriptor) -> bool {
    !group.policy.is_synchronous() || group.keeps_own_state()
}

/// The local work for one attempt.
struct Attempt {
    targets: Targets,
    copies: SortedMap<GroupId, Copy>,
    /// What was last sent about each local replica other than a copy's progress.
    findings: SortedMap<GroupId, Finding>,
    next_report: Retry,
    /// The fence that the findings belong to.
    fence: Option<u64>,
}

#[derive(Default)]
pub(crate) struct Copier {
    attempts: SortedMap<u64, Attempt>,
    /// The attempt, source and target of each import in flight.
    imports: Outstanding<(u64, GroupId, usize, Sent)>,
    /// The source that had the last turn.
    last_source: u64,
    next_turn_ns: u64,
    /// When the allowance for background work admits the next turn.
    resume_ns: u64,
    /// The relocations as of this catalog revision, once they are past their preparation.
    relocations: (u64, Vec<Relocation>),
    handovers: Handovers,
    pub(crate) board: Board,
}

impl Copier {
    /// Whether a reply with this tag is that of an import.
    pub(crate) fn owns_tag(tag: u64) -> bool {
        tag >> 62 == TAG >> 62
    }

    pub(crate) fn on_reply(&mut self, cx: &Services<'_>, tag: u64, reply: &Value) {
        if let Some((attempt, source, target, sent)) = self.imports.end(tag & !TAG)
            && let Some(copy) = self.attempts.get_mut(&attempt).and_then(|each| each.copies.get_mut(&source))
        {
            copy.on_reply(cx, target, sent, reply);
        }
    }

    pub(crate) fn on_reports(&mut self, cx: &Services<'_>, from: NodeId, reports: &[Report]) {
        self.board.record(cx, reports);
        for report in reports {
            if let Finding::Settled { epoch, version } = &report.finding
                && let Some(attempt) = self.attempts.get_mut(&report.attempt)
                && let Some(copy) = attempt.copies.get_mut(&report.group)
            {
                copy.on_replica_held(from, *epoch, version);
            }
        }
    }

    /// O(1) while no relocation runs.
    pub(crate) fn advance(&mut self, cx: &mut Services<'_>, leader: Option<NodeId>) {
        if self.relocations.0 != cx.catalog().revision() {
            self.follow_catalog(cx);
        }
        self.handovers.advance(cx, leader);
        if self.attempts.is_empty() {
            return;
        }
        let is_paused = cx.now_ns() < self.next_turn_ns;
        let has_more = is_paused || self.copy(cx);
        if has_more && !is_paused {
            self.next_turn_ns = cx.now_ns() + cx.options().copy_pause_ns;
        }
        let mut poll_ns = if has_more { (self.next_turn_ns - cx.now_ns()).max(1) } else { REPORT_NS };
        if self.resume_ns > cx.now_ns() {
            poll_ns = poll_ns.min(self.resume_ns - cx.now_ns());
        }
        for relocation in &self.relocations.1 {
            let attempt = self.attempts.get_mut(&relocation.attempt()).expect("each relocation has one");
            for (source, copy) in &mut attempt.copies {
                copy.send(cx, &mut |cx, target, sent, command| {
                    let id = self.imports.begin((relocation.attempt(), *source, target, sent));
                    cx.submit(relocation.targets[target], TAG | id, command);
                });
                copy.throttle(cx, relocation.fence().is_some());
                poll_ns = poll_ns.min(POLL_NS);
            }
            attempt.report(cx, relocation, leader);
            if relocation.fence().is_some() {
                poll_ns = poll_ns.min(FENCED_POLL_NS);
            }
        }
        cx.set_timer_no_later(RESUME_TIMER, cx.now_ns() + poll_ns);
    }

    fn follow_catalog(&mut self, cx: &mut Services<'_>) {
        let all = cx.catalog().topology().relocations().iter();
        let copying = all.filter(|relocation| matches!(relocation.phase, Phase::Copying | Phase::Fenced));
        self.relocations = (cx.catalog().revision(), copying.cloned().collect());
        self.board.forget_ended(cx);
        self.handovers.follow_catalog(cx);
        let is_over = |id: &u64, _: &mut Attempt| self.relocations.1.iter().all(|each| each.attempt() != *id);
        for (id, attempt) in self.attempts.extract_if(.., is_over) {
            for source in attempt.copies.into_keys() {
                if let Some(replica) = cx.activate(source) {
                    replica.core.end_copy(id);
                }
            }
        }
        for relocation in &self.relocations.1 {
            self.attempts.entry(relocation.attempt()).or_insert_with(|| Attempt::new(cx, relocation));
        }
    }

    /// Gives the sources their turns, in rotation. Returns whether one has more to copy at once.
    fn copy(&mut self, cx: &mut Services<'_>) -> bool {
        let mut turns: Vec<(GroupId, &Relocation)> = Vec::new();
        for relocation in &self.relocations.1 {
            let sources = self.attempts[&relocation.attempt()].copies.keys();
            turns.extend(sources.map(|source| (*source, relocation)));
        }
        turns.compact_sort_by_key(|(source, _)| (source.0 <= self.last_source, *source));
        let most = if cx.background().is_yielding() { YIELDING_TURN_BYTES } else { usize::MAX };
        let mut budget = cx.options().copy_turn_bytes.min(most);
        let mut has_more = false;
        let mut drawn = 0;
        for (source, relocation) in turns {
            let Attempt { targets, copies, .. } =
                self.attempts.get_mut(&relocation.attempt()).expect("it was just listed");
            let first_passes =
                || copies.values().filter(|copy| copy.is_in_first_pass()).take(FIRST_PASSES_MAX);
            let may_begin = copies[&source].is_waiting() && first_passes().count() < FIRST_PASSES_MAX;
            let copy = copies.get_mut(&source).expect("it was just listed");
            if may_begin {
                copy.begin(cx, relocation);
            }
            let is_exempt = copy.is_exempt(relocation, budget);
            if !is_exempt && cx.now_ns() < self.resume_ns {
                copy.note_yield();
                continue;
            }
            let (spent, is_unfinished) = copy.step(cx, relocation, targets, budget);
            drawn += if is_exempt { 0 } else { spent };
            budget = budget.saturating_sub(spent);
            has_more = has_more || is_unfinished;
            if budget == 0 {
                self.last_source = source.0;
                has_more = true;
                break;
            }
        }
        if drawn > 0 {
            self.resume_ns = cx.charge_background(Work::Copy(drawn));
        }
        has_more
    }
}

impl Attempt {
    fn new(cx: &Services<'_>, relocation: &Relocation) -> Attempt {
        let senders = relocation.sources.iter().zip(&relocation.senders);
        let own: Vec<_> = senders.filter(|(_, sender)| sender.node == cx.id()).collect();
        let targets =
            if own.is_empty() { Targets::default() } else { Targets::new(cx.catalog(), relocation) };
        let copy = |(source, sender): (&GroupId, &Sender)| {
            // An earlier process may have copied a part, and its changed keys are unknown.
            (*source, Copy::new(cx.catalog(), relocation, *source, sender.boot_id != cx.boot_id()))
        };
        let copies = own.into_iter().map(copy).collect();
        Attempt { targets, copies, findings: SortedMap::new(), next_report: Retry::default(), fence: None }
    }

    fn report(&mut self, cx: &mut Services<'_>, relocation: &Relocation, leader: Option<NodeId>) {
        let attempt = relocation.attempt();
        let is_due = self.next_report.is_due(cx.now_ns()) || self.fence != relocation.fence();
        if is_due {
            self.fence = relocation.fence();
            let interval_ns = if self.fence.is_some() { FENCED_REPORT_NS } else { REPORT_NS };
            self.next_report = Retry::at(cx.now_ns() + interval_ns);
            self.findings.clear();
        }
        let mut progress = Vec::new();
        for (group, copy) in &mut self.copies {
            if copy.take_news() || is_due {
                progress.push(Report { attempt, group: *group, finding: Finding::Copied(copy.progress()) });
            }
        }
        let members: Vec<NodeId> = cx.peers().roster().nodes().iter().map(Member::node_id).collect();
        for node in members.into_iter().filter(|_| !progress.is_empty()) {
            if node == cx.id() || cx.peers().is_alive(node) {
                Message::Relocating(progress.clone()).send(cx, node);
            }
        }
        let outcomes =
            self.copies.iter().filter_map(|(group, copy)| Some((*group, copy.outcome(self.fence)?)));
        // Once the sources are fenced, the switch frees their memory as soon as a cancel would free that of the targets.
        let exhaustion = headroom::exhaustion(cx, relocation).filter(|_| self.fence.is_none());
        let exhaustion = exhaustion.map(|reason| (relocation.targets[0], Finding::Failed(Some(reason))));
        let for_leader = outcomes.chain(filled_targets(cx, relocation)).chain(exhaustion);
        let mut found: Vec<_> =
            for_leader.filter_map(|(group, finding)| Some((leader?, group, finding))).collect();
        found.retain(|(_, group, finding)| {
            let reported = self.findings.insert(*group, finding.clone());
            reported.as_ref() != Some(finding)
        });
        // A sender learns of its own replica directly, so the two kinds of finding never share a group.
        for (sender, group, finding) in held_gossip_sources(cx, relocation) {
            let reported = self.findings.insert(group, finding.clone());
            if reported.as_ref() != Some(&finding) {
                found.push((sender, group, finding));
            }
        }
        let mut messages: SortedMap<NodeId, Vec<Report>> = SortedMap::new();
        for (to, group, finding) in found {
            messages.entry(to).or_default().push(Report { attempt, group, finding });
        }
        messages.into_iter().for_each(|(to, reports)| Message::Relocating(reports).send(cx, to));
    }
}

/// During a fence, what the local replicas of lossy targets have on disk.
fn filled_targets(cx: &Services<'_>, relocation: &Relocation) -> Vec<(GroupId, Finding)> {
    let Some(epoch) = relocation.fence() else { return Vec::new() };
    let finding = |group: &GroupDescriptor| {
        if group.keeps_own_state() {
            return Some(encode_version(&cx.replica(group.id)?.core.settled_gossip_version()?));
        }
        let is_synced = group.policy.durability == Durability::None
            || cx.replica(group.id).is_some_and(|it| it.core.has_synced(it.core.position()));
        (is_synced && cx.partition(group.id)?.target().sealed_epoch() == epoch).then(Vec::new)
    };
    let lossy = relocation.targets.iter().filter_map(|id| cx.catalog().group(*id)).filter(|it| is_lossy(it));
    lossy.filter_map(|group| Some((group.id, Finding::Settled { epoch, version: finding(group)? }))).collect()
}

/// During a fence, the last writes of the local replicas of gossip sources, each with the other node that reads that source.
fn held_gossip_sources(cx: &Services<'_>, relocation: &Relocation) -> Vec<(NodeId, GroupId, Finding)> {
    // Once the fence is stored, the replica takes no write even after a restart.
    let Some(epoch) = relocation.fence().filter(|epoch| cx.persisted_revision() >= *epoch) else {
        return Vec::new();
    };
    let others =
        relocation.sources.iter().zip(&relocation.senders).filter(|(_, sender)| sender.node != cx.id());
    let held = others.filter_map(|(group, sender)| {
        let version = encode_version(&cx.replica(*group)?.core.settled_gossip_version()?);
        Some((sender.node, *group, Finding::Settled { epoch, version }))
    });
    held.collect()
}
