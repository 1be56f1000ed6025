//! At an edge, after a relocation with history has switched: merges the local replicas of its sources into those of its targets.
//!
//! That needs no network, and repeating it changes nothing, so its progress is not stored. Anti-entropy then spreads the writes that
//! only this edge had, and the catalog drops its sources. See `docs/decisions/0066-gossip-across-regions.md`.

use keypact_catalog::{Phase, Relocation, Route};
use keypact_crdt::clock::{Dot, DotContext};
use keypact_data::convergent::Store;
use keypact_data::convergent::history::Renaming;
use keypact_protocol::{GroupId, Lsn, NodeId, Wire};
use keypact_router::Services;
use keypact_router::replica::HandoverState;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::{SortedMap, SortedSet};

use super::REPORT_NS;
use super::report::{Finding, Report};
use crate::controller::{MILLISECOND_NS, RESUME_TIMER};
use crate::message::Message;

/// The size of one step through a source.
const PART_BYTES: usize = 128 << 10;

/// The merge of one source, whose parts go to all its targets in step.
struct Merge {
    renaming: Renaming,
    snapshot: Store,
    /// The snapshot's version, renamed.
    events: DotContext,
    /// The targets that lack some of it, in ascending order.
    targets: Vec<GroupId>,
    /// The next part, and where it starts.
    index: u32,
    cursor: Option<Dot>,
}

struct Handover {
    relocation: Relocation,
    route: Route,
    /// The sources whose merge has not begun.
    waiting: Vec<GroupId>,
    merge: Option<Merge>,
    /// For each target, the events that it must get, and the end of its log at the last step.
    targets: SortedMap<GroupId, (DotContext, Lsn)>,
    is_merged: bool,
}

/// This node's handovers, by the id of their relocation.
#[derive(Default)]
pub(super) struct Handovers {
    owed: SortedMap<u64, Handover>,
    next_report: Retry,
}

/// An edge loses a target before its handover only along with its data directory, and then has no writes for it.
fn is_placed(cx: &Services<'_>, group: GroupId) -> bool {
    cx.catalog().group(group).is_some_and(|group| group.placement(cx.id()).is_some())
}

impl Handovers {
    pub(super) fn follow_catalog(&mut self, cx: &Services<'_>) {
        let catalog = cx.catalog();
        let mut before = core::mem::take(&mut self.owed);
        for relocation in catalog.topology().relocations().with_history() {
            let exists = relocation.targets.iter().all(|target| catalog.group(*target).is_some());
            if exists && relocation.is_switched() && relocation.edges.contains(&cx.id()) {
                let handover = before.remove(&relocation.id).unwrap_or_else(|| Handover {
                    relocation: relocation.clone(),
                    route: Route::new(
                        relocation.keyspace,
                        &relocation.policy,
                        &relocation.targets,
                        catalog.topology(),
                    ),
                    waiting: relocation.sources.clone(),
                    merge: None,
                    targets: SortedMap::new(),
                    is_merged: false,
                });
                self.owed.insert(relocation.id, handover);
            }
        }
    }

    /// The targets of one change of a keyspace are the sources of the next, so its handovers merge and end in order.
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, leader: Option<NodeId>) {
        let mut seen = SortedSet::new();
        let mut merging = SortedSet::new();
        let is_due = self.next_report.poll(cx.now_ns(), REPORT_NS);
        for handover in self.owed.values_mut() {
            let keyspace = handover.relocation.keyspace;
            if !handover.is_merged && !merging.contains(&keyspace) {
                merging.insert(keyspace);
                handover.is_merged = handover.merge(cx).is_some();
                cx.set_timer_no_later(RESUME_TIMER, cx.now_ns() + MILLISECOND_NS);
            }
            let is_oldest = seen.insert(keyspace);
            if is_oldest && let Some(leader) = leader.filter(|_| is_due && handover.has_spread(cx)) {
                let attempt = handover.relocation.attempt();
                let group = handover.relocation.targets[0];
                Message::Relocating(vec![Report { attempt, group, finding: Finding::HandedOver }])
                    .send(cx, leader);
            }
        }
    }
}

impl Handover {
    /// Merges at most one part. `None` until the local targets have everything.
    fn merge(&mut self, cx: &mut Services<'_>) -> Option<()> {
        // Once the switch is stored, the sources take no write even after a restart.
        if !matches!(self.relocation.phase, Phase::Switched(at) if cx.persisted_revision() >= at) {
            return None;
        }
        loop {
            if let Some(merge) = &mut self.merge {
                merge.targets.retain(|id| {
                    is_placed(cx, *id) && !state_of(cx, *id).is_some_and(|it| it.has(&merge.events))
                });
                if !merge.targets.is_empty() {
                    self.send_part(cx);
                    return None;
                }
            }
            self.merge = None;
            let Some(&source) = self.waiting.last() else { break };
            self.begin(cx, source)?;
            self.waiting.pop();
        }
        for target in &self.relocation.targets {
            if is_placed(cx, *target) {
                self.targets.entry(*target).or_default().1 = state_of(cx, *target)?.last_lsn;
                if let Some(replica) = cx.activate(*target) {
                    replica.ownership.end_handover();
                }
            }
        }
        Some(())
    }

    /// `None` until the source's local replica is at rest.
    fn begin(&mut self, cx: &Services<'_>, source: GroupId) -> Option<()> {
        let catalog = cx.catalog();
        let Some(group) = catalog.group(source).filter(|_| is_placed(cx, source)) else {
            return Some(());
        };
        state_of(cx, source).filter(|state| state.is_settled())?;
        let renaming = Renaming(source.0);
        let snapshot = cx.replica(source)?.core.adapter.convergent_store()?.clone();
        let events = renaming.events(snapshot.version().spans());
        let mut targets = self.relocation.targets.clone();
        targets.retain(|id| catalog.group(*id).is_some_and(|target| group.may_share_keys(target)));
        targets.iter().for_each(|target| self.targets.entry(*target).or_default().0.merge(&events));
        debug_assert!(
            self.merge.is_none(),
            "the sources are merged one at a time, since a target numbers the parts of one"
        );
        self.merge = Some(Merge { renaming, snapshot, events, targets, index: 0, cursor: None });
        Some(())
    }

    /// `None` while a target is busy, or its disk is behind.
    fn send_part(&mut self, cx: &mut Services<'_>) -> Option<()> {
        let merge = self.merge.as_mut()?;
        for target in &merge.targets {
            let state = state_of(cx, *target).filter(|state| state.has_synced(self.targets[target].1))?;
            if state.next_part()? != merge.index {
                merge.index = 0;
                merge.cursor = None;
            }
        }
        let (part, cursor) = merge.snapshot.repair_part(&DotContext::new(), merge.cursor, PART_BYTES);
        let target_of =
            |key: &[u8]| merge.targets.binary_search(&self.relocation.targets[self.route.position(key)]).ok();
        for (target, part) in
            merge.targets.iter().zip(merge.renaming.divide(&part, merge.targets.len(), target_of))
        {
            let mut bytes = Vec::new();
            part.encode(&mut bytes);
            cx.take_handover_part(*target, (merge.index, cursor.is_none()), bytes.into());
            self.targets.entry(*target).or_default().1 = state_of(cx, *target)?.last_lsn;
        }
        merge.index += 1;
        merge.cursor = cursor;
        Some(())
    }

    /// Whether the events are on this disk, and on those of the targets' running replicas other than edges.
    fn has_spread(&self, cx: &Services<'_>) -> bool {
        let is_awaited = |node: &NodeId| {
            *node != cx.id() && cx.peers().is_alive(*node) && !cx.catalog().locations().is_edge(*node)
        };
        self.is_merged
            && self.targets.iter().filter(|(target, _)| is_placed(cx, **target)).all(
                |(target, (events, lsn))| {
                    state_of(cx, *target).zip(cx.catalog().group(*target)).is_some_and(|(state, group)| {
                        let mut peers = group.staying().map(|placement| placement.node).filter(is_awaited);
                        state.has_synced(*lsn) && peers.all(|peer| state.peer_has(peer, events))
                    })
                },
            )
    }
}

fn state_of<'a>(cx: &'a Services<'_>, group: GroupId) -> Option<HandoverState<'a>> {
    cx.replica(group)?.core.handover_state()
}
