//! The stages of a request at the catalog's leader: decide, commit, wait for the effect, wait for all live nodes and all leases, respond.

use std::collections::VecDeque;

use keypact_catalog::{Change, Feature, KeyspaceState, Replication, Update};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::plant::NodeBug;

use super::admin::{self, Decision, Goal};
use super::calls::{Call, Proposals};
use super::fencing::{self, Fencing};
use super::keyspaces::Keyspaces;
use super::leases::Announcement;
use super::moves::awaits_locations;
use super::relocations::Relocations;
use super::relocations::assessment::{Assessment, Verdict};
use super::transfers::current_leader;
use super::{STRAGGLER_NS, Shared};
use crate::commands::reply::{has_code, refusal};
use crate::controller::{MILLISECOND_NS, RESUME_TIMER};
use crate::message::{Message, Request};
use crate::uplink::requests::{awaited_progress_ns, uncertain};

/// The most requests in progress, and how many are remembered to recognize a duplicated message.
const OPERATIONS_MAX: usize = 4_096;

/// The tasks whose results requests wait for.
type Tasks<'a> = (&'a Keyspaces, &'a Relocations);

#[derive(Debug)]
enum Stage {
    Queued,
    Assessing(Box<Assessment>),
    /// Waits to know that this node still leads.
    Confirming(Call),
    Committing(Proposals, Goal),
    Waiting(Goal),
    Propagating {
        announcement: Announcement,
        revision: u64,
    },
    Done {
        index: u64,
    },
    /// Nothing was applied, and the sender may try again.
    Rejected,
}

#[derive(Debug)]
struct Operation {
    from: NodeId,
    id: u64,
    request: Request,
    /// By then the sender has stopped waiting.
    deadline_ns: u64,
    stage: Stage,
    is_assessed: bool,
    reply: Value,
}

#[derive(Debug, Default)]
pub(super) struct Operations {
    running: Vec<Operation>,
    seen: VecDeque<(NodeId, u64)>,
}

impl Operations {
    pub(super) fn push(&mut self, cx: &mut Services<'_>, from: NodeId, id: u64, request: Request) {
        if self.seen.contains(&(from, id)) {
            return;
        }
        if self.seen.len() == OPERATIONS_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back((from, id));
        // The request is remembered first, so that a duplicate cannot run after its sender was told that nothing was applied.
        if self.running.len() == OPERATIONS_MAX {
            return Message::Rejected { id }.send(cx, from);
        }
        let deadline_ns = cx.now_ns().saturating_add(
            (cx.options().command_timeout_ms + request.extra_ms()).saturating_mul(MILLISECOND_NS),
        );
        self.running.push(Operation {
            from,
            id,
            request,
            deadline_ns,
            stage: Stage::Queued,
            is_assessed: false,
            reply: Value::ok(),
        });
    }

    pub(super) fn is_changing_topology(&self) -> bool {
        self.running.iter().any(Operation::is_changing_topology)
    }

    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared, tasks: Tasks<'_>) {
        if self.running.is_empty() {
            return;
        }
        // Decisions about the topology are made in order, each on the result of the one before.
        let is_overtaken = self.is_overtaken();
        let mut is_blocked = awaits_locations(cx, shared) || is_overtaken;
        let extended_ns = awaited_progress_ns(cx) + cx.options().command_timeout_ms * MILLISECOND_NS;
        // A swap waits until the one before has been answered, by when every node has routed the commands that it held.
        let mut is_swapping = cx.catalog().databases().pending_swap().is_some();
        self.running.retain_mut(|operation| {
            let is_swap = matches!(operation.request, Request::Swap(_));
            if matches!(operation.stage, Stage::Waiting(_)) {
                operation.deadline_ns = operation.deadline_ns.max(extended_ns);
            }
            if matches!(operation.stage, Stage::Queued)
                && !(is_swap && is_swapping)
                && !operation.awaits_trim(cx)
                && (!is_blocked || matches!(operation.request, Request::Records(_) | Request::Confirm))
            {
                operation.start(cx, shared);
            }
            while let Some(stage) = operation.next_stage(cx, shared, tasks) {
                operation.stage = stage;
            }
            // These follow the steps above, so that a request holds up only those behind it, and only while it has to.
            is_blocked |= operation.is_changing_topology();
            is_swapping |= is_swap;
            let id = operation.id;
            match operation.stage {
                Stage::Done { index } => {
                    Message::Response { id, index, value: operation.reply.clone() }.send(cx, operation.from)
                }
                Stage::Rejected => Message::Rejected { id }.send(cx, operation.from),
                _ => return cx.now_ns() < operation.deadline_ns,
            }
            false
        });
        if is_overtaken && !self.is_overtaken() {
            cx.set_timer_no_later(RESUME_TIMER, cx.now_ns() + 1);
        }
    }

    /// Whether a queued request comes before one whose change is being committed. Later requests pass one that is being assessed.
    fn is_overtaken(&self) -> bool {
        let is_queued = |operation: &&Operation| matches!(operation.stage, Stage::Queued);
        self.running.iter().skip_while(|operation| !is_queued(operation)).any(Operation::is_changing_topology)
    }
}

impl Operation {
    fn is_changing_topology(&self) -> bool {
        matches!(self.stage, Stage::Committing(..)) && !matches!(self.request, Request::Records(_))
    }

    /// A keyspace that was just adopted can be dropped once `default` has deleted its copies. That is worth half of the request's time.
    fn awaits_trim(&self, cx: &Services<'_>) -> bool {
        let Request::Command(words) = &self.request else { return false };
        let [subcommand, name] = words.as_slice() else { return false };
        let keyspace =
            cx.catalog().topology().user_keyspace(name).filter(|_| subcommand.eq_ignore_ascii_case(b"drop"));
        keyspace.is_some_and(|keyspace| cx.catalog().topology().has_leftovers_in_default(keyspace.id))
            && cx.now_ns() + cx.options().command_timeout_ms / 2 * MILLISECOND_NS < self.deadline_ns
    }

    fn start(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        let decision = match &self.request {
            Request::Command(words) => {
                admin::decide(cx, shared, &words.iter().map(Vec::as_slice).collect::<Vec<_>>())
            }
            Request::ResumeCreate(words) => Ok(admin::resume_create(cx.catalog(), words)
                .unwrap_or_else(|| Decision::reply(uncertain("the catalog lost its leader")))),
            Request::Database(database) => admin::create_database(cx, shared, *database),
            Request::System(system) => admin::create_system(cx.catalog(), shared, *system),
            Request::Swap(databases) => Ok(admin::swap(cx.catalog(), *databases)),
            Request::Fence(epoch) => Ok(fencing::decide(cx.catalog(), *epoch)),
            Request::Rebuild { group, version } => {
                let change = Change::Rebuild(GroupId(*group), self.from, *version);
                Ok(Decision { changes: vec![change], ..Decision::reply(Value::ok()) })
            }
            Request::Confirm => {
                shared.leases.grant(cx, self.from);
                self.stage = Stage::Confirming(shared.calls.confirm_leadership(cx));
                return;
            }
            // An entry that cannot be decoded would stop every node.
            Request::Records(entry) if Update::decode_records(entry).is_none() => {
                Err("malformed catalog change".to_owned())
            }
            Request::Records(entry) => {
                self.stage =
                    Stage::Committing(Proposals::new(vec![shared.calls.propose(cx, entry)]), Goal::Committed);
                return;
            }
        };
        let Decision { changes, goal, reply, assessment } =
            decision.unwrap_or_else(|reason| Decision::reply(refusal(reason)));
        if let Some(assessment) = assessment.filter(|_| !self.is_assessed) {
            self.stage = Stage::Assessing(assessment);
            return;
        }
        self.reply = reply;
        self.stage = match goal {
            Goal::Committed if changes.is_empty() => Stage::Done { index: cx.catalog().applied_index() },
            goal => Stage::Committing(
                Proposals::new(changes.into_iter().map(|change| shared.calls.change(cx, change)).collect()),
                goal,
            ),
        };
    }

    /// Whether the change may be acknowledged. The leases make that safe. Live nodes also get time to store it and to start its replicas.
    fn has_propagated(
        &self,
        cx: &Services<'_>,
        shared: &Shared,
        announcement: Announcement,
        revision: u64,
    ) -> bool {
        if NodeBug::ChangeIgnoresLeases.is_planted() && matches!(self.request, Request::Records(_)) {
            return true;
        }
        // No client sees the replies to these requests.
        let is_in_force = matches!(self.request, Request::Database(_) | Request::System(_))
            || !cx.catalog().supports(Feature::CatalogLeases)
            || shared.leases.is_in_force(cx, announcement);
        // An edge may have left without notice.
        let is_excused = |node| {
            matches!(self.request, Request::Records(_))
                && node != self.from
                && cx.catalog().locations().is_edge(node)
        };
        let is_stored = shared.nodes.lagging(announcement.index, revision).all(is_excused);
        is_in_force && (is_stored || cx.now_ns() >= announcement.at_ns + STRAGGLER_NS)
    }

    fn next_stage(&mut self, cx: &mut Services<'_>, shared: &mut Shared, tasks: Tasks<'_>) -> Option<Stage> {
        let index = cx.catalog().applied_index();
        let revision = cx.catalog().revision();
        match &mut self.stage {
            Stage::Assessing(assessment) => Some(match assessment.advance(cx, shared)? {
                Verdict::Proceed => {
                    debug_assert!(
                        !self.is_assessed,
                        "a request is assessed once, or it would never leave the queue"
                    );
                    self.is_assessed = true;
                    cx.set_timer_no_later(RESUME_TIMER, cx.now_ns() + 1);
                    Stage::Queued
                }
                Verdict::Reply(reply) => {
                    self.reply = reply;
                    Stage::Done { index }
                }
            }),
            Stage::Confirming(call) => {
                Some(if shared.calls.poll(*call)?.is_ok() { Stage::Done { index } } else { Stage::Rejected })
            }
            Stage::Committing(proposals, goal) => {
                let result = proposals.poll(&mut shared.calls)?;
                if has_code(&result, "NOTLEADER") {
                    return Some(Stage::Rejected);
                }
                if !result.is_ok() {
                    self.reply = result;
                    return Some(Stage::Done { index });
                }
                Some(Stage::Waiting(goal.clone()))
            }
            Stage::Waiting(goal) => {
                if let Err(reason) = progress(cx, shared, tasks, goal)? {
                    self.reply = refusal(reason);
                } else if let Goal::Fenced(destination, _) = goal {
                    self.reply = fencing::reply(cx.catalog(), *destination);
                }
                Some(Stage::Propagating { announcement: Announcement::now(cx), revision })
            }
            &mut Stage::Propagating { announcement, revision } => self
                .has_propagated(cx, shared, announcement, revision)
                .then_some(Stage::Done { index: announcement.index }),
            Stage::Queued | Stage::Done { .. } | Stage::Rejected => None,
        }
    }
}

/// `None` while the goal is neither reached nor out of reach.
fn progress(
    cx: &mut Services<'_>,
    shared: &mut Shared,
    (keyspaces, relocations): Tasks<'_>,
    goal: &mut Goal,
) -> Option<Result<(), String>> {
    let catalog = cx.catalog();
    match goal {
        Goal::Committed => Some(Ok(())),
        Goal::Active { name, failure } => {
            // A refusal is given only once the keyspace is gone again, so that it has changed nothing.
            let Some(keyspace) = catalog.topology().keyspace_named(name) else {
                let reason = failure.as_deref().unwrap_or("it was dropped meanwhile");
                return Some(Err(format!("keyspace '{name}' was not created: {reason}")));
            };
            *failure = failure.take().or_else(|| keyspaces.failure(keyspace.id).cloned());
            (keyspace.state == KeyspaceState::Active).then_some(Ok(()))
        }
        Goal::Altered(keyspace) => {
            let ids = catalog.keyspace(*keyspace).into_iter().flat_map(|keyspace| &keyspace.groups);
            let mut groups = ids.filter_map(|id| catalog.group(*id));
            groups.all(|group| !shared.roles.is_changing_acks(group)).then_some(Ok(()))
        }
        Goal::Swapped(swap) if catalog.databases().pending_swap() == Some(*swap) => None,
        Goal::Swapped(swap) if catalog.databases().last_finished_swap() == Some(*swap) => Some(Ok(())),
        Goal::Swapped(_) => Some(Err(
            "the databases were not swapped: one of their partitions is unavailable, or busy with a long command".to_owned(),
        )),
        Goal::Fenced(destination, fencing) => {
            fencing.get_or_insert_with(|| Fencing::new(cx, *destination)).advance(cx, shared).then_some(Ok(()))
        }
        Goal::Relocated(awaited) => awaited.progress(cx, relocations),
        Goal::Dropped(keyspace) => catalog.keyspace(*keyspace).is_none().then_some(Ok(())),
        Goal::Split(source) => {
            catalog.topology().split().is_none_or(|split| split.source != *source).then_some(Ok(()))
        }
        Goal::Failover(groups) => {
            while let Some((group, to)) = groups.last_mut() {
                if let Err(reason) = failover_progress(cx, shared, *group, to)? {
                    return Some(Err(reason));
                }
                groups.pop();
            }
            Some(Ok(()))
        }
    }
}

/// `to` is the leader to wait for; a leader-follower controller names it once it has chosen.
fn failover_progress(
    cx: &mut Services<'_>,
    shared: &mut Shared,
    group: GroupId,
    to: &mut Option<NodeId>,
) -> Option<Result<(), String>> {
    if to.is_none() {
        match shared.roles.with(cx, group, |controller, _| controller.failover_result()).flatten()? {
            Ok(leader) => *to = Some(leader),
            Err(reason) => return Some(Err(reason)),
        }
    }
    let descriptor = cx.catalog().group(group)?;
    if current_leader(&shared.nodes, descriptor) == *to {
        return Some(Ok(()));
    }
    let is_abandoned =
        descriptor.policy.replication == Replication::Raft && shared.transfers.target(group).is_none();
    is_abandoned
        .then(|| Err("the chosen replica did not take over: it is down or has not caught up".to_owned()))
}
