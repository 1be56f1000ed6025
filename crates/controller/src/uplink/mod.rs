//! A node's link to the catalog's leader: heartbeats and reports go up; orders and, without a vote, catalog entries come down.

pub(crate) mod requests;

use bytes::Bytes;
use keypact_catalog::{
    CATALOG, Catalog, Feature, GroupDescriptor, Location, OwnPort, Partitioning, Phase, Replication, Span,
};
use keypact_data::Partition;
use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::peers::inquiry::Retry;
use keypact_support::sorted::{SortedMap, SortedSet};

use crate::controller::{MILLISECOND_NS, SECOND_NS, heartbeat_interval_ns, silence_limit_ns};
use crate::membership::reconfigure;
use crate::message::{Envelope, Heartbeat, LedGroup, Message, send_batched, send_round_trips};

/// How often the statistics of range partitions are sent: they decide splits.
const RANGE_STATISTICS_NS: u64 = SECOND_NS;
/// The statistics of all other groups go with every so many of those.
const ROUNDS_PER_FULL_REPORT: u64 = 5;

/// The catalog's leader and its term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CatalogLeader {
    pub(crate) node: NodeId,
    pub(crate) term: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Uplink {
    leader: Option<CatalogLeader>,
    /// The last announcement, and when it came.
    announced: Option<(CatalogLeader, u64)>,
    reports: Vec<Envelope>,
    /// Groups to include in the next heartbeat, if this node leads them.
    changed: SortedSet<GroupId>,
    /// Catalog index and started revision of the last heartbeat.
    acknowledged: (u64, u64),
    next_heartbeat: Retry,
    next_statistics: Retry,
    round: u64,
    /// The index and the chunks so far of an incoming catalog.
    snapshot: (u64, SortedMap<u32, Bytes>),
    /// The local halves of a split that have done their part, each with the split's target. A lent partition keeps its last status.
    copied_halves: SortedSet<(GroupId, GroupId)>,
}

impl Uplink {
    pub(crate) fn leader(&self) -> Option<CatalogLeader> {
        self.leader
    }

    pub(crate) fn announced_term(&self) -> u64 {
        self.announced.map_or(0, |(leader, _)| leader.term)
    }

    pub(crate) fn announce(&mut self, cx: &Services<'_>, leader: CatalogLeader) {
        if self.announced.is_none_or(|(known, _)| known.term <= leader.term) {
            self.announced = Some((leader, cx.now_ns()));
        }
    }

    /// Looks up who leads the catalog now.
    pub(crate) fn refresh(&mut self, cx: &Services<'_>) {
        let elected =
            cx.view(CATALOG).and_then(|view| Some(CatalogLeader { node: view.leader?, term: view.term }));
        let announced = self.announced.filter(|(leader, at_ns)| {
            cx.now_ns() < at_ns + silence_limit_ns(cx) + cx.peers().patience_ms(leader.node) * MILLISECOND_NS
        });
        let leader =
            elected.into_iter().chain(announced.map(|(leader, _)| leader)).max_by_key(|leader| leader.term);
        let leader = leader.filter(|leader| leader.node == cx.id() || cx.peers().is_reachable(leader.node));
        if leader != self.leader {
            self.leader = leader;
            self.next_heartbeat = Retry::default();
            self.next_statistics = Retry::default();
            self.round = 0;
        }
    }

    pub(crate) fn group_changed(&mut self, group: GroupId) {
        self.changed.insert(group);
        self.copied_halves.retain(|(half, _)| *half != group);
    }

    /// Looks at the local halves of the current split. Returns its target if they have all done their part.
    pub(crate) fn observe_split(&mut self, cx: &Services<'_>) -> Option<GroupId> {
        let before = core::mem::take(&mut self.copied_halves);
        let split = cx.catalog().topology().split()?;
        let source = cx.catalog().group(split.source)?;
        let target = cx.catalog().group(split.target)?;
        let Span::Range { start, .. } = &target.span else { return None };
        let has_new_end = |partition: &Partition| partition.ends_at(Some(start)) && !partition.ends_at(None);
        for half in [source, target] {
            let is_done = |partition: &Partition| {
                if half.id == source.id { has_new_end(partition) } else { partition.has_imported() }
            };
            let was_done = cx.is_lent(half.id) && before.contains(&(half.id, target.id));
            if half.placement(cx.id()).is_none() || cx.partition(half.id).map_or(was_done, is_done) {
                self.copied_halves.insert((half.id, target.id));
            }
        }
        (self.copied_halves.len() == 2).then_some(target.id)
    }

    pub(crate) fn report(&mut self, cx: &Services<'_>, group: GroupId, bytes: Bytes) {
        let generation = cx.replica(group).map(|replica| replica.core.generation());
        self.reports.extend(generation.map(|generation| Envelope { group, generation, bytes }));
    }

    /// Whether the leader has yet to hear how far this node has followed the catalog.
    pub(crate) fn owes_acknowledgement(&self, cx: &Services<'_>) -> bool {
        self.acknowledged != self.acknowledgement(cx)
    }

    /// The catalog's index and revision to report. The sources of a relocation are dropped once all nodes have reported its switch, and only
    /// they know the outcome of a write whose reply was lost. So a switch is reported only after the last command to its sources has ended.
    fn acknowledgement(&self, cx: &Services<'_>) -> (u64, u64) {
        let awaited = cx.catalog().topology().relocations().iter().filter_map(|it| match it.phase {
            Phase::Switched(revision) if revision > self.acknowledged.1 && !it.is_trimming() => {
                cx.connections().may_resend_to(&it.sources).then(|| revision - 1)
            }
            _ => None,
        });
        (cx.catalog().applied_index(), awaited.fold(cx.persisted_revision(), u64::min))
    }

    pub(crate) fn flush(&mut self, cx: &mut Services<'_>) {
        let reports = core::mem::take(&mut self.reports);
        let mut groups = core::mem::take(&mut self.changed);
        let is_due = self.owes_acknowledgement(cx) || self.next_heartbeat.is_due(cx.now_ns());
        self.acknowledged = self.acknowledgement(cx);
        let Some(leader) = self.leader else { return };
        send_batched(cx, leader.node, reports, Message::Reports);
        if is_due && self.next_statistics.poll(cx.now_ns(), RANGE_STATISTICS_NS) {
            let is_full = self.round.is_multiple_of(ROUNDS_PER_FULL_REPORT);
            let is_wanted = |group: &&GroupDescriptor| {
                is_full || group.is_moving() || group.policy.partitioning == Partitioning::Range
            };
            groups.extend(cx.catalog().groups().filter(is_wanted).map(|group| group.id));
            self.round += 1;
        }
        let led: Vec<LedGroup> = groups.into_iter().filter_map(|group| led_group(cx, group)).collect();
        if !is_due && led.is_empty() {
            return;
        }
        self.next_heartbeat = Retry::at(cx.now_ns() + heartbeat_interval_ns(cx));
        let (catalog_index, started_revision) = self.acknowledged;
        let incarnation = cx.options().config.incarnation.0;
        let location = reported_location(cx);
        Message::Heartbeat(Heartbeat {
            incarnation,
            location,
            is_leaving: cx.is_leaving(),
            catalog_index,
            started_revision,
            copied_split: self.observe_split(cx),
            led,
        })
        .send(cx, leader.node);
        send_round_trips(cx, leader.node);
    }

    pub(crate) fn take_snapshot_chunk(
        &mut self,
        cx: &mut Services<'_>,
        index: u64,
        (chunk, count): (u32, u32),
        bytes: Bytes,
    ) {
        if index <= cx.catalog().applied_index() || chunk >= count {
            return;
        }
        if self.snapshot.0 != index {
            self.snapshot = (index, SortedMap::new());
        }
        self.snapshot.1.insert(chunk, bytes);
        if self.snapshot.1.len() == count as usize {
            let chunks: Vec<Bytes> = core::mem::take(&mut self.snapshot.1).into_values().collect();
            match Catalog::from_chunk(&chunks.concat()) {
                Ok(catalog) => cx.catalog_mut().adopt(catalog),
                Err(error) => cx.log(LogLevel::Error, "catalog", None, format!("snapshot {index}: {error}")),
            }
        }
    }
}

/// Without the region, the core and the own port, until every member can store them.
fn reported_location(cx: &Services<'_>) -> Location {
    let location = &cx.options().location;
    let version =
        if cx.catalog().is_founded() { cx.catalog().version() } else { cx.peers().directory_version() };
    if Feature::Shares.is_in(version) {
        location.clone()
    } else if Feature::Cores.is_in(version) {
        location.clone().with_own_port(OwnPort::Unset)
    } else if Feature::Regions.is_in(version) {
        location.clone().with_own_port(OwnPort::Unset).with_core(None)
    } else {
        Location::new(location.zone(), location.host())
    }
}

/// Applies entries that continue the local catalog. After a gap, the leader resends from the next heartbeat's index.
pub(crate) fn apply_entries(cx: &mut Services<'_>, first_index: u64, entries: &[Bytes]) {
    if first_index > cx.catalog().applied_index() + 1 {
        return;
    }
    for (index, entry) in (first_index..).zip(entries) {
        if let Err(error) = cx.catalog_mut().apply_entry(index, entry) {
            return cx.log(LogLevel::Error, "catalog", None, format!("entry {index}: {error}"));
        }
    }
}

pub(crate) fn deliver_orders(cx: &mut Services<'_>, from: NodeId, orders: Vec<Envelope>) {
    // An order can appoint a leader, whose timestamps need another clock to bound them. The controller repeats lost orders.
    if from != cx.id() && cx.peers().with_known_clocks().next().is_none() {
        return;
    }
    for Envelope { group, generation, bytes } in orders {
        if cx.replica(group).map(|replica| replica.core.generation()) == Some(generation) {
            cx.order(group, bytes);
        }
    }
}

fn led_group(cx: &Services<'_>, group: GroupId) -> Option<LedGroup> {
    let view = cx.view(group).filter(|view| view.leader == Some(cx.id()))?;
    let descriptor = cx.catalog().group(group)?;
    let report = cx.report(group)?;
    let is_settled = descriptor.policy.replication == Replication::Raft && reconfigure::is_settled(cx, group);
    Some(LedGroup {
        group,
        term: view.term,
        keys: report.keys,
        bytes: report.bytes,
        operations: report.operations,
        settled_version: is_settled.then_some(descriptor.version),
    })
}
