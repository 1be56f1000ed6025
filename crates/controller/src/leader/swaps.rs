//! Finishes a `SWAPDB`.
//!
//! ```text
//! Begin ─▶ live nodes store it and drain ─▶ an entry in each group ─▶ Finish
//!                   └──────────── too slow ────────────┴────────────▶ Cancel
//! ```
//! No command is in flight when the numbers change, so the swap is atomic. A node that is down or cut off cannot drain, and may return with
//! the old numbers. So each entry names a catalog revision that has the swap, and from then on the partition's replicas refuse commands that
//! were routed by an earlier one, whatever their own catalog says. A node that has that revision holds its commands until the swap ends.
//!
//! Below cluster version 4 the entries are empty. They only keep such a node from leading, and a leader refuses its commands once it has
//! applied `Finish` (`Catalog::is_renumbered_since`).
//!
//! Only the swap itself is in the catalog, so a new leader starts from the first step.

use keypact_catalog::{Catalog, Change, Feature, Member, Swap, SwapStep};
use keypact_data::{Command, entry, relocation};
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedSet;

use super::calls::Call;
use super::leases::Announcement;
use super::{RETRY_NS, Shared};
use crate::controller::{MILLISECOND_NS, heartbeat_interval_ns};

/// The most entries in flight.
const CALLS_MAX: usize = 256;

#[derive(Debug)]
struct Task {
    swap: Swap,
    /// A revision that has the swap.
    revision: u64,
    /// Set if one of the databases is unused, so that nodes may hold leases on it.
    announcement: Option<Announcement>,
    cancel_at_ns: u64,
    /// From then on, a gateway that has not drained is treated like a node that is cut off.
    gateways_due_ns: u64,
    drained: SortedSet<NodeId>,
    /// The groups that lack their entry, each with its call or the time for the next.
    groups: Vec<(GroupId, Option<Call>, Retry)>,
    commit: Vec<Call>,
    commit_retry: Retry,
}

#[derive(Debug, Default)]
pub(super) struct Swaps(Option<Task>);

impl Swaps {
    fn task(&mut self, cx: &Services<'_>) -> Option<&mut Task> {
        let catalog = cx.catalog();
        self.0.take_if(|task| Some(task.swap) != catalog.databases().pending_swap());
        let swap = catalog.databases().pending_swap()?;
        Some(self.0.get_or_insert_with(|| {
            let groups = swap.databases.into_iter().flat_map(|database| catalog.routes().groups(database));
            let logged =
                groups.filter(|group| !catalog.group(**group).is_some_and(|group| group.keeps_own_state()));
            Task {
                swap,
                revision: catalog.revision(),
                announcement: swap
                    .databases
                    .iter()
                    .any(|database| catalog.routes().groups(*database).is_empty())
                    .then(|| Announcement::now(cx)),
                // Early enough that the commands which it holds do not time out.
                cancel_at_ns: cx.now_ns() + cx.options().command_timeout_ms / 2 * MILLISECOND_NS,
                gateways_due_ns: cx.now_ns() + heartbeat_interval_ns(cx),
                drained: SortedSet::new(),
                groups: logged.map(|group| (*group, None, Retry::default())).collect(),
                commit: Vec::new(),
                commit_retry: Retry::default(),
            }
        }))
    }

    pub(super) fn drained(&mut self, cx: &Services<'_>, node: NodeId, swap: Swap) {
        if let Some(task) = self.task(cx).filter(|task| task.swap == swap) {
            task.drained.insert(node);
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        let Some(task) = self.task(cx) else { return };
        if shared.calls.any_running(&mut task.commit) || !task.commit_retry.is_due(cx.now_ns()) {
            return;
        }
        // Checked again after the entries, in case a node has returned meanwhile.
        let members = cx.peers().roster().nodes().iter().map(Member::node_id);
        let members = members
            .filter(|node| cx.now_ns() < task.gateways_due_ns || !cx.catalog().topology().is_gateway(*node));
        let mut live = members.filter(|node| shared.nodes.is_alive(*node) || cx.peers().is_alive(*node));
        let is_drained = live.all(|node| task.drained.contains(&node))
            && shared.nodes.have_reached(0, task.revision)
            && task.announcement.is_none_or(|it| shared.leases.is_in_force(cx, it));
        if is_drained {
            task.write_entries(cx, shared);
        }
        let [a, b] = task.swap.databases;
        // A swap that is complete finishes even after its deadline, since nothing is left to wait for.
        let (step, outcome) = match is_drained && task.groups.is_empty() {
            true => (SwapStep::Finish(task.swap), "are swapped"),
            false if cx.now_ns() < task.cancel_at_ns => return,
            false if is_drained => {
                (SwapStep::Cancel(task.swap), "are not swapped: a partition takes no writes")
            }
            false => (SwapStep::Cancel(task.swap), "are not swapped: a node still has commands in flight"),
        };
        cx.log(LogLevel::Info, "keyspace", None, format!("databases {a} and {b} {outcome}"));
        let call = shared.calls.change(cx, Change::Swap(step));
        task.commit.push(call);
        task.commit_retry = Retry::at(cx.now_ns() + RETRY_NS);
    }
}

impl Task {
    fn write_entries(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        self.groups.retain_mut(|(group, call, retry)| {
            let reply = call.and_then(|call| shared.calls.poll(call));
            if reply.is_some() {
                *call = None;
                *retry = Retry::at(cx.now_ns() + RETRY_NS);
            }
            cx.catalog().group(*group).is_some() && !reply.is_some_and(|reply| reply.is_ok())
        });
        debug_assert!(
            self.groups.iter().skip(CALLS_MAX).all(|(_, call, _)| call.is_none()),
            "the groups keep their order, so only the first ones have an entry in flight"
        );
        for (group, call, retry) in self.groups.iter_mut().take(CALLS_MAX) {
            if call.is_none() && retry.is_due(cx.now_ns()) {
                let entry = fence(self.revision, cx.catalog());
                *call = Some(shared.calls.submit(cx, *group, entry));
            }
        }
    }
}

/// The entry that each group gets.
fn fence(revision: u64, catalog: &Catalog) -> Command {
    match catalog.supports(Feature::SwapFences) && !NodeBug::SwapMissed.is_planted() {
        true => relocation::require_revision(revision),
        // It changes nothing: no watch has this id.
        false => entry::unwatch(0),
    }
}
