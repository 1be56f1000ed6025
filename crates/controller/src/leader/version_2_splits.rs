//! Splits range partitions in a cluster that is still at version 2, and finishes a split that began there. Later ones are relocations.
//!
//! ```text
//! BeginSplit ─▶ the target answers ─▶ the source stops serving the upper half ─▶ copy ─▶ SwitchSplit ─▶ the source deletes it ─▶ FinishSplit
//! ```
//! At no time do two groups serve a key. Every step is idempotent, so a new leader resumes from the last catalog entry.
//!
//! An asynchronous failover can undo steps. Such a split switches only once all running replicas have the copy, starts over with an empty
//! target if the source may have taken writes again, and each later leader of either half is told its range once more.

use bytes::Bytes;
use keypact_catalog::{
    Catalog, Change, DEFAULT_KEYSPACE, Feature, GroupDescriptor, KeyspaceId, KeyspaceState, Span, Split,
};
use keypact_data::{Command, entry};
use keypact_partitioning::Position;
use keypact_partitioning::range::RangeKey;
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::SortedMap;

use super::calls::Call;
use super::keyspaces::default_has_fences;
use super::{RETRY_NS, Shared};
use crate::commands::reply::has_code;
use crate::controller::SECOND_NS;

/// Bytes of an import command reserved for everything but the page.
const IMPORT_HEADER_BYTES: usize = 1 << 10;

/// Time for replicas to sync the copy under `DURABILITY everysec`.
const SYNC_NS: u64 = SECOND_NS / 2;

#[derive(Debug)]
enum Step {
    Commit(Change),
    PrepareTarget,
    /// The prefixes that a new partition of `default` has yet to fence.
    Fence(Vec<String>),
    NarrowSource,
    Export(Bytes),
    /// A page, and how much of it the target has.
    Import(Bytes, usize),
    Trim,
    /// Outside a split: narrows a group that has a new leader in this term, then trims it.
    RestoreRange(GroupId, u64),
    RestoreKeys(GroupId, u64),
}

#[derive(Debug, Default)]
pub(super) struct Splits {
    split: Option<Split>,
    step: Option<Step>,
    call: Option<Call>,
    retry: Retry,
    has_advanced: bool,
    /// Since when all running replicas have had the copy.
    copied_ns: Option<u64>,
    /// The term in which each asynchronous partition's range was last restored.
    restored: SortedMap<GroupId, u64>,
}

pub(super) fn is_splitting(catalog: &Catalog, keyspace: KeyspaceId) -> bool {
    catalog
        .topology()
        .split()
        .and_then(|split| catalog.group(split.source))
        .is_some_and(|group| group.keyspace == keyspace)
}

/// The command that gives a range partition the span of its descriptor.
pub(super) fn set_range(group: &GroupDescriptor) -> Option<Command> {
    let Span::Range { end, .. } = &group.span else { return None };
    set_range_end(group, end.as_ref())
}

fn set_range_end(group: &GroupDescriptor, end: Option<&RangeKey>) -> Option<Command> {
    let Span::Range { start, .. } = &group.span else { return None };
    Some(entry::set_range(
        group.policy.order.into(),
        Some(start).filter(|start| **start != RangeKey::first()),
        end,
    ))
}

impl Splits {
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        let split = cx.catalog().topology().split();
        let is_inherited = !self.has_advanced;
        self.has_advanced = true;
        if split != self.split {
            self.follow(cx, shared, split, is_inherited);
        }
        if let Some(call) = self.call {
            let Some(reply) = shared.calls.poll(call) else { return };
            self.call = None;
            self.step = self.step.take().and_then(|step| self.after(cx, shared, step, reply));
        }
        if !self.retry.is_due(cx.now_ns()) {
            return;
        }
        let is_held =
            cx.catalog().routes().restoring().is_cluster || cx.now_ns() < cx.holds().splits_until_ns;
        if self.step.is_none() && split.is_none() && !is_held && !cx.catalog().supports(Feature::Relocations)
        {
            self.step = self.next_to_restore(cx, shared);
        }
        self.call = match &self.step {
            Some(Step::Commit(change)) => Some(shared.calls.change(cx, change.clone())),
            Some(step) => command(cx, step).map(|(group, command)| shared.calls.submit(cx, group, command)),
            None => None,
        };
        if self.call.is_none() {
            self.step.take_if(|_| split.is_none());
            self.retry = Retry::at(cx.now_ns() + SECOND_NS / 2);
        }
    }

    fn follow(
        &mut self,
        cx: &mut Services<'_>,
        shared: &mut Shared,
        split: Option<Split>,
        is_inherited: bool,
    ) {
        self.split = split;
        self.step = None;
        self.call = None;
        self.retry = Retry::default();
        self.copied_ns = None;
        let Some(Split { source, target, switched }) = split else { return };
        self.step = Some(match switched {
            true => Step::Trim,
            // Narrowing the source again could hide that it has taken writes since the copy began.
            false if is_inherited && is_asynchronous(cx.catalog(), source) => {
                Step::Commit(Change::RestartSplit(target))
            }
            false => Step::PrepareTarget,
        });
        let message = match switched {
            true => format!("{} was split off", cx.partition_name(target)),
            false => "a new partition is being split off".to_owned(),
        };
        cx.log(LogLevel::Info, "split", Some(source), message);
        shared.transfers.restore(cx, &shared.nodes, target);
    }

    /// The step after one that ended with `reply`.
    fn after(&mut self, cx: &Services<'_>, shared: &Shared, step: Step, reply: Value) -> Option<Step> {
        if matches!(reply, Value::Error(_)) {
            self.retry = Retry::at(cx.now_ns() + RETRY_NS);
            // A split that is in the catalog must be finished. Anything else is chosen afresh.
            let target = self.split?.target;
            // The source's range no longer ends at the split point.
            return Some(match step {
                Step::Export(_) if has_code(&reply, "ERR") => Step::Commit(Change::RestartSplit(target)),
                Step::Trim if has_code(&reply, "ERR") => Step::NarrowSource,
                step => step,
            });
        }
        if let (Step::RestoreKeys(group, term), Value::Integer(0)) = (&step, &reply) {
            self.restored.insert(*group, *term);
            return None;
        }
        let next = next_step(cx.catalog(), step, reply)?;
        if let Step::Commit(Change::SwitchSplit(target)) = next
            && is_asynchronous(cx.catalog(), target)
        {
            self.copied_ns =
                shared.nodes.have_copied(cx, target).then(|| self.copied_ns.unwrap_or(cx.now_ns()));
            if self.copied_ns.is_none_or(|since_ns| cx.now_ns() < since_ns + SYNC_NS) {
                // Another round finds out whether either leader has lost a step meanwhile.
                self.retry = Retry::at(cx.now_ns() + 2 * RETRY_NS);
                return Some(Step::Export(Bytes::new()));
            }
        }
        Some(next)
    }

    fn next_to_restore(&mut self, cx: &Services<'_>, shared: &Shared) -> Option<Step> {
        self.restored.retain(|group, _| cx.catalog().group(*group).is_some());
        let bounded =
            cx.catalog().groups().filter(|group| matches!(group.span, Span::Range { end: Some(_), .. }));
        bounded.filter(|group| group.policy.can_split() && !group.policy.is_synchronous()).find_map(|group| {
            let term = shared
                .nodes
                .sample(group.id)
                .filter(|sample| cx.now_ns() < sample.at_ns + 2 * SECOND_NS)?
                .status
                .term;
            (self.restored.get(&group.id) != Some(&term)).then_some(Step::RestoreRange(group.id, term))
        })
    }
}

fn is_asynchronous(catalog: &Catalog, group: GroupId) -> bool {
    catalog.group(group).is_some_and(|group| !group.policy.is_synchronous())
}

fn command(cx: &Services<'_>, step: &Step) -> Option<(GroupId, Command)> {
    let catalog = cx.catalog();
    match *step {
        Step::RestoreRange(group, _) => return Some((group, set_range(catalog.group(group)?)?)),
        Step::RestoreKeys(group, _) => {
            let Span::Range { end, .. } = &catalog.group(group)?.span else { return None };
            return Some((group, entry::trim(end.as_ref()?)));
        }
        _ => {}
    }
    let Split { source, target, .. } = catalog.topology().split()?;
    let Span::Range { start: point, .. } = &catalog.group(target)?.span else { return None };
    Some(match step {
        Step::PrepareTarget => (target, set_range(catalog.group(target)?)?),
        Step::Fence(prefixes) => (target, entry::fence(prefixes.last()?.as_bytes(), catalog.revision())),
        Step::NarrowSource => (source, set_range_end(catalog.group(source)?, Some(point))?),
        Step::Export(cursor) => (source, entry::export(point, cursor)),
        Step::Import(page, offset) => {
            let max_bytes = cx.options().config.command_limit_bytes() - IMPORT_HEADER_BYTES;
            (target, entry::import_part(page, *offset, max_bytes))
        }
        Step::Trim => (source, entry::trim(point)),
        Step::Commit(_) | Step::RestoreRange(..) | Step::RestoreKeys(..) => return None,
    })
}

/// The step after one that succeeded with `reply`.
fn next_step(catalog: &Catalog, step: Step, reply: Value) -> Option<Step> {
    let target = catalog.topology().split().map(|split| split.target);
    let fence =
        |prefixes: Vec<String>| if prefixes.is_empty() { Step::NarrowSource } else { Step::Fence(prefixes) };
    Some(match (step, reply) {
        (Step::Commit(_), _) => return None,
        (Step::PrepareTarget, _)
            if is_splitting(catalog, DEFAULT_KEYSPACE) && default_has_fences(catalog) =>
        {
            let active =
                catalog.topology().keyspaces().filter(|keyspace| keyspace.state == KeyspaceState::Active);
            fence(active.filter_map(|keyspace| keyspace.prefix()).collect())
        }
        (Step::PrepareTarget, _) => Step::NarrowSource,
        (Step::Fence(mut prefixes), _) => {
            prefixes.pop();
            fence(prefixes)
        }
        (Step::RestoreRange(group, term) | Step::RestoreKeys(group, term), _) => {
            Step::RestoreKeys(group, term)
        }
        (Step::NarrowSource, _) if catalog.topology().split()?.switched => Step::Trim,
        (Step::Export(_), Value::Bulk(page)) => Step::Import(page, 0),
        (Step::Import(page, _), Value::Integer(offset)) => Step::Import(page, offset as usize),
        (Step::Import(..), Value::Bulk(cursor)) => Step::Export(cursor),
        (Step::Import(..), Value::Null) => Step::Commit(Change::SwitchSplit(target?)),
        (Step::NarrowSource | Step::Export(_) | Step::Import(..), _) => Step::Export(Bytes::new()),
        (Step::Trim, Value::Integer(0)) => Step::Commit(Change::FinishSplit(target?)),
        (Step::Trim, _) => Step::Trim,
    })
}
