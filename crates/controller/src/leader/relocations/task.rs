//! Takes one relocation from phase to phase. Everything here can be found out again, so a new leader starts with the current phase.

use keypact_catalog::{
    Catalog, Change, DEFAULT_KEYSPACE, GroupDescriptor, KeyspaceState, Phase, PlacementState, Purpose,
    Relocation, RelocationStep, Replication, Sender, Span, System, Transition,
};
use keypact_data::relocation;
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::peers::builds::BuildState;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::unknown_variant;

use super::blueprints::{has_drained_target, place_again};
use super::edges;
use super::evidence::Evidence;
use super::feeds::FeedCopies;
use super::round::Round;
use crate::commands::reply::has_code;
use crate::controller::{MILLISECOND_NS, SECOND_NS};
use crate::leader::calls::Call;
use crate::leader::keyspaces::is_settled;
use crate::leader::transfers::{current_leader, unreported_leader};
use crate::leader::{RETRY_NS, STRAGGLER_NS, Shared};
use crate::relocation::is_lossy;
use crate::relocation::report::Finding;

/// The first fence is lifted after this long. Each further one may take twice as long as the last, up to the second limit.
const FENCE_NS_MIN: u64 = 500 * MILLISECOND_NS;
const FENCE_NS_MAX: u64 = 8 * SECOND_NS;
/// The first fence gets at least this many round trips to the farthest node: for its entry, the last writes, the seals and the reports.
const FENCE_ROUND_TRIPS: u64 = 6;
/// A change that needs an edge is cancelled once that has been missing for this long.
const EDGE_NS: u64 = 10 * SECOND_NS;
/// After a fence was lifted, clients are served for this multiple of its duration.
const REST_FACTOR: u64 = 4;
/// After so many fences in vain, a sender that no longer leads its source is presumed to lag.
const THAWS_PER_SENDER: u32 = 3;
/// A sender that is silent for this long is replaced, at the price of starting over.
const SENDER_NS: u64 = 3 * SECOND_NS;
/// An attempt that makes no progress for this long starts over, if other nodes could do better.
const STALL_NS: u64 = 15 * SECOND_NS;
/// A fence waits this long at most for the coordinator that transactions will need after the switch.
const COORDINATOR_NS: u64 = 5 * SECOND_NS;
/// A fence waits this long for the targets to report on the keys that they have yet to index,
const BUILD_REPORT_NS: u64 = 150 * MILLISECOND_NS;
/// and this long at most for those to be indexed, since constant writes may never let that happen.
const INDEXING_NS: u64 = 30 * SECOND_NS;
/// The pause before a restart, for each earlier one, and at most.
const RESTART_NS: u64 = 100 * MILLISECOND_NS;
const RESTART_NS_MAX: u64 = 2 * SECOND_NS;
/// Retired sources stay for at least this long, to answer the commands that are on their way and to report long reads.
const RETIRED_NS: u64 = 300 * MILLISECOND_NS;

/// What belongs to one version of the relocation.
#[derive(Debug, Default)]
struct Stage {
    version: u64,
    since_ns: u64,
    /// A figure that changes with any progress, and when it last did.
    progress: (u64, u64),
    checks: Round,
    /// The phase's commands for the targets, and those for the sources.
    opens: Round,
    commands: Option<Round>,
    evidence: Evidence,
    feeds: Option<FeedCopies>,
    /// When the targets were found ready, or a sender silent.
    noticed_ns: Option<u64>,
    /// When the copy first caught up.
    caught_up_ns: Option<u64>,
    must_restart: bool,
    /// Since when an edge is missing that the switch needs.
    edge_missing_ns: Option<u64>,
    refusal: Option<String>,
    commit: Vec<Call>,
    commit_retry: Retry,
}

#[derive(Debug, Default)]
pub(super) struct Task {
    stage: Stage,
    thaws: u32,
    next_fence_ns: u64,
}

fn groups<'a>(catalog: &'a Catalog, ids: &'a [GroupId]) -> impl Iterator<Item = &'a GroupDescriptor> {
    ids.iter().filter_map(|id| catalog.group(*id))
}

impl Task {
    /// Whether the sources' keys were found fit for the targets.
    pub(super) fn is_checked(&self) -> bool {
        self.stage.version > 0 && self.stage.checks.len() == 0 && self.stage.refusal.is_none()
    }

    pub(super) fn record(
        &mut self,
        relocation: &Relocation,
        from: NodeId,
        group: GroupId,
        finding: &Finding,
    ) {
        match (finding, relocation.fence()) {
            _ if self.stage.version != relocation.version => {}
            (Finding::Failed(Some(reason)), _) => self.stage.refusal = Some(reason.clone()),
            (Finding::Failed(None), _) => self.stage.must_restart = true,
            (_, Some(epoch)) => self.stage.evidence.record(epoch, from, group, finding),
            (_, None) => {}
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared, relocation: &Relocation) {
        if self.stage.version != relocation.version {
            self.enter(cx, relocation);
        }
        if shared.calls.any_running(&mut self.stage.commit) || !self.stage.commit_retry.is_due(cx.now_ns()) {
            return;
        }
        let Stage { checks, opens, refusal, .. } = &mut self.stage;
        checks.advance(cx, &mut shared.calls, &mut |_, reply| {
            if let (Value::Error(error), true) = (reply, has_code(reply, "UNSUPPORTED")) {
                *refusal = Some(error.message.to_string());
            }
            !matches!(reply, Value::Error(_))
        });
        opens.advance(cx, &mut shared.calls, &mut |_, reply| reply.is_ok());
        let id = relocation.id;
        let version = relocation.version;
        let step = match self.stage.refusal.clone().filter(|_| !relocation.is_switched()) {
            Some(reason) => RelocationStep::Cancel { id, reason },
            None => match self.next_transition(cx, shared, relocation) {
                Some(transition) => RelocationStep::Advance { id, version, transition },
                None => return,
            },
        };
        log(cx, relocation, &step);
        let call = shared.calls.change(cx, Change::Relocate(step));
        self.stage.commit.push(call);
        self.stage.commit_retry = Retry::at(cx.now_ns() + RETRY_NS);
    }

    fn enter(&mut self, cx: &Services<'_>, relocation: &Relocation) {
        let catalog = cx.catalog();
        let now_ns = cx.now_ns();
        self.stage = Stage {
            version: relocation.version,
            since_ns: now_ns,
            progress: (0, now_ns),
            ..Stage::default()
        };
        if relocation.phase == Phase::Preparing && relocation.policy.replication == Replication::Gossip {
            for source in groups(catalog, &relocation.sources).filter(|source| !source.keeps_own_state()) {
                self.stage.checks.push(source.id, relocation::check(&relocation.purpose.selector()));
            }
        }
        // Only the prefixes of `default` can have changed since the preparation.
        let has_prefixes =
            relocation.keyspace == DEFAULT_KEYSPACE && !relocation.policy.replication.is_tunable();
        if relocation.phase == Phase::Preparing || (relocation.phase == Phase::Fenced && has_prefixes) {
            let claiming = catalog.topology().keyspaces().filter(|keyspace| {
                has_prefixes
                    && keyspace.state == KeyspaceState::Active
                    && relocation.purpose != Purpose::Return(keyspace.id)
            });
            let prefixes: Vec<_> =
                claiming.filter_map(|keyspace| keyspace.prefix()).map(String::into_bytes).collect();
            for target in groups(catalog, &relocation.targets) {
                let end = if let Span::Range { end, .. } = &target.span { end.as_ref() } else { None };
                self.stage.opens.push(target.id, relocation::open(relocation.version, end, &prefixes));
            }
        }
    }

    fn next_transition(
        &mut self,
        cx: &mut Services<'_>,
        shared: &mut Shared,
        relocation: &Relocation,
    ) -> Option<Transition> {
        debug_assert!(
            self.stage.version == relocation.version,
            "a transition rests only on what was found out under the current version"
        );
        match relocation.phase {
            Phase::Preparing => self.prepare(cx, shared, relocation),
            Phase::Copying => self.copy(cx, shared, relocation),
            Phase::Fenced => self.fence(cx, shared, relocation),
            Phase::Switched(revision) => self.clean_up(cx, shared, relocation, revision),
        }
    }

    /// Whether neither `figure` has changed for long, nor one of the groups had jobs.
    fn is_stalled(&mut self, cx: &Services<'_>, relocation: &Relocation, figure: u64) -> bool {
        if figure != self.stage.progress.0 {
            self.stage.progress = (figure, cx.now_ns());
        }
        let mut working = relocation.sources.iter().chain(&relocation.targets);
        cx.now_ns() > self.stage.progress.1 + STALL_NS
            && working.all(|group| cx.now_ns() > cx.progress(*group).leader_jobs_ns + STALL_NS)
    }

    fn restart(&self, cx: &Services<'_>, shared: &Shared, relocation: &Relocation) -> Option<Transition> {
        let pause_ns = (RESTART_NS * u64::from(relocation.restarts)).min(RESTART_NS_MAX);
        let is_due = relocation.phase == Phase::Fenced || cx.now_ns() >= self.stage.since_ns + pause_ns;
        is_due.then(|| place_again(cx.catalog(), shared, relocation))?.map(Transition::Restart)
    }

    fn prepare(
        &mut self,
        cx: &Services<'_>,
        shared: &mut Shared,
        relocation: &Relocation,
    ) -> Option<Transition> {
        if self.stage.opens.len() > 0 {
            let is_stalled = self.is_stalled(cx, relocation, self.stage.opens.len() as u64);
            return is_stalled.then(|| self.restart(cx, shared, relocation))?;
        }
        if self.stage.noticed_ns.is_none() {
            relocation.targets.iter().for_each(|group| shared.transfers.restore(cx, &shared.nodes, *group));
        }
        let noticed_ns = *self.stage.noticed_ns.get_or_insert(cx.now_ns());
        let is_patient = cx.now_ns() < noticed_ns + STRAGGLER_NS;
        let is_ready = shared.nodes.have_reached(0, relocation.version)
            && groups(cx.catalog(), &relocation.targets).all(|target| is_settled(shared, target));
        if (is_patient && !is_ready) || self.stage.checks.len() > 0 {
            return None;
        }
        let senders = groups(cx.catalog(), &relocation.sources).map(|source| sender(cx, shared, source));
        let senders = senders.collect::<Option<_>>()?;
        let edges = edges::deferrable_in(cx.catalog(), relocation);
        // History enlarges the targets' versions, so it is kept only if an edge is missing, or may have caused a restart.
        let is_needed = relocation.restarts > 0
            || edges::missing(cx.catalog(), shared, &relocation.sources, &[]).next().is_some();
        Some(if is_needed && !edges.is_empty() {
            Transition::StartWithHistory(senders, edges)
        } else {
            Transition::Start(senders)
        })
    }

    /// An edge may stay away for weeks. If the switch needs a missing one, the copy starts again with history, or is cancelled.
    fn watch_edges(&mut self, cx: &Services<'_>, shared: &Shared, relocation: &Relocation) {
        let catalog = cx.catalog();
        let stage = &mut self.stage;
        let mut missing = edges::missing(catalog, shared, &relocation.sources, &relocation.edges);
        let Some(edge) = missing.find(|node| catalog.locations().is_edge(*node)) else {
            stage.edge_missing_ns = None;
            return;
        };
        let since_ns = *stage.edge_missing_ns.get_or_insert(cx.now_ns());
        let missing_ns = cx.now_ns() - since_ns;
        if missing_ns > SENDER_NS && edges::deferrable_in(catalog, relocation).contains(&edge) {
            stage.must_restart = true;
        } else if missing_ns > EDGE_NS {
            stage.refusal = Some(edges::describe_missing(catalog, edge));
        }
    }

    fn copy(&mut self, cx: &Services<'_>, shared: &Shared, relocation: &Relocation) -> Option<Transition> {
        self.watch_edges(cx, shared, relocation);
        let total = shared.board.total(relocation);
        let now_ns = cx.now_ns();
        let has_senders = relocation.senders.iter().all(|sender| shared.nodes.is_alive(sender.node));
        if has_senders {
            self.stage.noticed_ns = None;
        } else {
            self.stage.noticed_ns.get_or_insert(now_ns);
        }
        let is_displaced = |(source, own): (&GroupDescriptor, &Sender)| {
            sender(cx, shared, source).is_some_and(|best| best.node != own.node)
        };
        let may_lag = self.thaws > 0
            && self.thaws.is_multiple_of(THAWS_PER_SENDER)
            && groups(cx.catalog(), &relocation.sources).zip(&relocation.senders).any(is_displaced);
        let figure = total.imported_bytes.wrapping_add(total.permille.into());
        let is_writable = groups(cx.catalog(), &relocation.targets).all(|target| shared.can_write(target));
        let has_lost_sender = self.stage.noticed_ns.is_some_and(|since_ns| now_ns > since_ns + SENDER_NS);
        if self.stage.must_restart
            || may_lag
            || has_lost_sender
            || (self.is_stalled(cx, relocation, figure) && !(total.is_caught_up && is_writable))
        {
            let restart = self.restart(cx, shared, relocation);
            if may_lag && restart.is_some() {
                // With the same count, `may_lag` could replace the new senders at once.
                self.thaws += 1;
            }
            return restart;
        }
        // Where no other nodes would do, the replicas move after the switch.
        if has_drained_target(cx.catalog(), relocation)
            && let Some(nodes) = place_again(cx.catalog(), shared, relocation)
            && !nodes.iter().flatten().any(|node| cx.catalog().topology().is_draining(*node))
        {
            return Some(Transition::Restart(nodes));
        }
        // A backup is choosing its moment, or a restore is loading the sources.
        let is_restoring = relocation.sources.iter().any(|source| cx.catalog().restores(*source));
        let is_held = is_restoring || now_ns < cx.holds().transactions_until_ns;
        let is_ready = total.is_caught_up && has_senders && is_writable;
        if !is_ready || is_held || now_ns < self.next_fence_ns {
            return None;
        }
        if self.awaits_indexes(cx, shared, relocation) {
            return None;
        }
        let awaits_coordinator =
            is_creating_coordinator(cx.catalog()) && now_ns < self.stage.since_ns + COORDINATOR_NS;
        if awaits_coordinator || obstacle(cx, shared, relocation).is_some() {
            return None;
        }
        cx.catalog().topology().may_fence(relocation).then_some(Transition::Fence)
    }

    /// Whether queries would wait after the switch. Only the targets' leaders matter, since the other replicas pass queries on to those.
    #[warn(clippy::wildcard_enum_match_arm)]
    fn awaits_indexes(&mut self, cx: &Services<'_>, shared: &Shared, relocation: &Relocation) -> bool {
        let caught_up_ns = *self.stage.caught_up_ns.get_or_insert(cx.now_ns());
        let waited_ns = cx.now_ns() - caught_up_ns;
        groups(cx.catalog(), &relocation.targets).any(|target| {
            match current_leader(&shared.nodes, target).map(|leader| cx.peers().builds.state(target, leader))
            {
                Some(BuildState::Rebuilding) => true,
                Some(BuildState::Building) => waited_ns < INDEXING_NS,
                Some(BuildState::Built) => waited_ns < BUILD_REPORT_NS,
                Some(BuildState::Stalled | BuildState::Loading) | None => false,
                _ => unknown_variant(),
            }
        })
    }

    fn fence(
        &mut self,
        cx: &mut Services<'_>,
        shared: &mut Shared,
        relocation: &Relocation,
    ) -> Option<Transition> {
        let epoch = relocation.fence_epoch;
        let Stage { commands, evidence, .. } = &mut self.stage;
        // A lossy source's next leader could lack the logged fence, so every candidate must hold commands by itself first.
        let is_safe =
            !groups(cx.catalog(), &relocation.sources).any(is_lossy) || shared.nodes.have_reached(0, epoch);
        if commands.is_none() && is_safe {
            let round = commands.insert(Round::default());
            for source in groups(cx.catalog(), &relocation.sources).filter(|source| !source.keeps_own_state())
            {
                round.push(source.id, relocation::fence(epoch, &relocation.purpose.selector()));
            }
        }
        if let Some(round) = commands {
            round.advance(cx, &mut shared.calls, &mut |source, reply| {
                let Value::Integer(mark) = reply else { return false };
                evidence.fence_committed(source, mark.cast_unsigned());
                true
            });
        }
        let is_complete =
            self.stage.opens.len() == 0 && self.stage.evidence.is_complete(cx, &shared.nodes, relocation);
        // A failure outweighs complete evidence, because a target may have lost a part of its copy.
        if self.stage.must_restart {
            return self.restart(cx, shared, relocation).or(Some(Transition::Thaw));
        }
        if is_complete && !relocation.sources.iter().any(|source| cx.catalog().restores(*source)) {
            return Some(Transition::Switch);
        }
        let live = cx
            .peers()
            .others()
            .filter(|node| cx.peers().is_alive(*node) && !cx.catalog().topology().is_gateway(*node));
        let round_trip_ns = live.filter_map(|node| cx.peers().round_trip_ns(node)).max().unwrap_or(0);
        let first_ns = FENCE_NS_MIN.max(FENCE_ROUND_TRIPS * round_trip_ns);
        let taken_ns = cx.now_ns() - self.stage.since_ns;
        let limit_ns = first_ns << self.thaws.min(8);
        let has_senders = relocation.senders.iter().all(|sender| shared.nodes.is_alive(sender.node));
        (!has_senders || taken_ns > limit_ns.min(FENCE_NS_MAX)).then(|| {
            self.thaws += 1;
            self.next_fence_ns = cx.now_ns() + REST_FACTOR * taken_ns;
            Transition::Thaw
        })
    }

    fn clean_up(
        &mut self,
        cx: &mut Services<'_>,
        shared: &mut Shared,
        relocation: &Relocation,
        revision: u64,
    ) -> Option<Transition> {
        let round = self.stage.commands.get_or_insert_with(|| {
            let mut round = Round::default();
            let selector = relocation.purpose.selector();
            for source in groups(cx.catalog(), &relocation.sources).filter(|_| relocation.is_trimming()) {
                let keeps_prefix = !source.policy.replication.is_tunable();
                round.push(
                    source.id,
                    relocation::trim(relocation.fence_epoch, revision, &selector, keeps_prefix),
                );
            }
            round
        });
        round.advance(cx, &mut shared.calls, &mut |_, reply| *reply == Value::Integer(0));
        let now_ns = cx.now_ns();
        let since_ns = self.stage.since_ns;
        // A backup or a long read may still use a retired source.
        let is_in_use = !relocation.is_trimming()
            && (now_ns < since_ns + RETIRED_NS
                || cx.holds().keeps_sources(cx.catalog(), relocation, now_ns)
                || relocation.sources.iter().any(|source| cx.is_recent(cx.progress(*source).leader_jobs_ns)));
        // A node or gateway withholds its report while it may have to resend a write to a source, which lasts until that write's timeout.
        let patience_ns = STRAGGLER_NS.max(cx.options().command_timeout_ms * MILLISECOND_NS);
        let is_known = shared.nodes.have_all_reported(revision) || now_ns > since_ns + patience_ns;
        let feeds = self.stage.feeds.get_or_insert_with(|| FeedCopies::new(cx, relocation));
        let has_feeds = feeds.advance(cx, &mut shared.calls, relocation);
        (round.len() == 0 && is_known && !is_in_use && has_feeds).then_some(Transition::Finish)
    }
}

fn is_creating_coordinator(catalog: &Catalog) -> bool {
    let keyspace = catalog.topology().keyspace_named(System::Transactions.name());
    keyspace.is_some_and(|keyspace| keyspace.state == KeyspaceState::Creating)
}

/// Why a relocation cannot switch until a node returns or is removed.
pub(in crate::leader) fn obstacle(
    cx: &Services<'_>,
    shared: &Shared,
    relocation: &Relocation,
) -> Option<String> {
    (!relocation.is_switched())
        .then(|| edges::obstacle(cx.catalog(), shared, &relocation.sources, &relocation.edges))?
}

/// The process that should copy a source: its leader, or any replica of a gossip group.
fn sender(cx: &Services<'_>, shared: &Shared, source: &GroupDescriptor) -> Option<Sender> {
    let is_fit = |node: &NodeId| shared.nodes.is_alive(*node);
    let node = if source.keeps_own_state() {
        let active = source.replicas.iter().filter(|placement| placement.state == PlacementState::Active);
        active
            .map(|placement| placement.node)
            .filter(is_fit)
            .min_by_key(|node| cx.catalog().locations().is_edge(*node))
    } else {
        current_leader(&shared.nodes, source)
            .or(unreported_leader(cx, &shared.nodes, source.id))
            .filter(is_fit)
    }?;
    Some(Sender { node, boot_id: if node == cx.id() { cx.boot_id() } else { cx.peers().boot_id(node)? } })
}

fn log(cx: &mut Services<'_>, relocation: &Relocation, step: &RelocationStep) {
    let (level, event) = match step {
        RelocationStep::Cancel { reason, .. } => (LogLevel::Warn, format!("is cancelled: {reason}")),
        RelocationStep::Advance { transition, .. } => match transition {
            Transition::Start(_) | Transition::StartWithHistory(..) => {
                (LogLevel::Info, format!("is copying keys, to {}", relocation.policy))
            }
            Transition::Thaw => (LogLevel::Warn, "could not switch in time, and goes on copying".to_owned()),
            Transition::Restart(_) => (LogLevel::Warn, "starts its copy again".to_owned()),
            Transition::Switch => (LogLevel::Info, "switches to the new partitions".to_owned()),
            Transition::Fence | Transition::Finish => return,
        },
        RelocationStep::Begin(_) | RelocationStep::HandedOver { .. } => return,
    };
    let name = &relocation.subject;
    let purpose = relocation.purpose.name();
    let kind = if matches!(relocation.purpose, Purpose::Split { .. }) { "split" } else { "keyspace" };
    cx.log(level, kind, None, format!("the change of keyspace '{name}' ({purpose}) {event}"));
}
