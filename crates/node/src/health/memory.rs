//! Warns before a memory limit refuses writes, and says what fills it.
//!
//! A cache is meant to be full. So what counts towards a warning is only the memory that neither eviction nor a spill can free.

use core::cmp::Reverse;

use keypact_catalog::{CATALOG, Eviction, KeyspaceDescriptor, KeyspaceId};
use keypact_data::internal::escaped;
use keypact_protocol::Context;
use keypact_replica::{Holdings, Replica};
use keypact_shared::resources::capacity::limits::{Limit, Scope};
use keypact_support::sorted::{CompactSort, SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use super::condition::Verdict;
use super::template::size;
use super::{Case, Fault, Fields, Kind, PartitionLayout, Report, ServiceMemory, Snapshot};
use crate::Node;

/// A warning begins at the first percentage of a limit, and ends below the second.
const LOW_PERCENT: u64 = 90;
const CLEARED_PERCENT: u64 = 85;
/// A search for a large key looks at this many keys of one partition.
const SCANNED_KEYS: usize = 2_048;
/// A key is named if its keyspace has at most this multiple of its size.
const LARGE_KEY_DIVISOR: u64 = 5;
/// A core tells its siblings of this many keyspaces.
const HOLDERS_MAX: usize = 16;
const MIB: u64 = 1 << 20;

/// A keyspace's memory that eviction cannot free.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Holder {
    keyspace: String,
    bytes: u64,
    index_bytes: u64,
    /// The size and the escaped name of a large key.
    key: Option<(u64, String)>,
}

/// The memory of one node that counts towards `maxmemory`, and that eviction cannot free. The cores of a service exchange it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FixedMemory {
    bytes: u64,
    /// The part that is in no replica's data.
    other_bytes: u64,
    /// The largest come first.
    holders: Vec<Holder>,
}

impl FixedMemory {
    /// O(local replicas).
    pub fn of(node: &Node, context: Context) -> FixedMemory {
        let shared = &node.shared;
        let mut by_keyspace = SortedMap::<KeyspaceId, Holder>::new();
        let mut other_bytes = shared.counted_memory();
        for replica in node.plane.groups.iter() {
            let Some(keyspace) = shared.keyspace_of_group(replica.group()) else { continue };
            let holdings = Holdings::of(replica, shared, context.wall_ms);
            let holder = by_keyspace.entry(keyspace.id).or_default();
            holder.keyspace.clone_from(&keyspace.name);
            holder.bytes += holdings.counted_bytes - holdings.freeable_bytes;
            holder.index_bytes += holdings.index_bytes;
            other_bytes = other_bytes.saturating_sub(holdings.counted_bytes);
        }
        let mut holders: Vec<(KeyspaceId, Holder)> = by_keyspace.into_iter().collect();
        let bytes = other_bytes + holders.iter().map(|(_, holder)| holder.bytes).sum::<u64>();
        holders.compact_sort_by_key(|(_, holder)| Reverse(holder.bytes));
        if let Some((id, largest)) = holders.first_mut() {
            largest.key = shared.catalog.keyspace(*id).and_then(|keyspace| large_key(node, keyspace));
        }
        let holders = holders.into_iter().take(HOLDERS_MAX).map(|(_, holder)| holder).collect();
        FixedMemory { bytes, other_bytes, holders }
    }

    fn add(&mut self, sibling: &FixedMemory) {
        self.bytes = self.bytes.saturating_add(sibling.bytes);
        self.other_bytes = self.other_bytes.saturating_add(sibling.other_bytes);
        for theirs in &sibling.holders {
            let Some(own) = self.holders.iter_mut().find(|own| own.keyspace == theirs.keyspace) else {
                self.holders.push(theirs.clone());
                continue;
            };
            own.bytes = own.bytes.saturating_add(theirs.bytes);
            own.index_bytes = own.index_bytes.saturating_add(theirs.index_bytes);
            own.key = own.key.take().max(theirs.key.clone());
        }
    }

    /// Says what holds most of it.
    fn fields(&self) -> Fields {
        let largest = self.holders.iter().max_by_key(|holder| holder.bytes);
        let Some(holder) = largest.filter(|holder| holder.bytes >= self.other_bytes) else {
            let size = size(self.other_bytes);
            return Fields::detail(format!("ONCE tokens and the definitions of indexes hold {size}"));
        };
        let mut detail = format!("keyspace {} holds {}", holder.keyspace, size(holder.bytes));
        if holder.index_bytes > 0 {
            detail += &format!(" with search indexes of {}", size(holder.index_bytes));
        }
        Fields { key: name_if_large(holder.key.clone(), holder.bytes), ..Fields::detail(detail) }
    }
}

/// The largest key that a brief look at the keyspace's largest local partition finds, with its size.
fn large_key(node: &Node, keyspace: &KeyspaceDescriptor) -> Option<(u64, String)> {
    let largest = local_replicas(node, keyspace).max_by_key(|replica| replica.core.memory_bytes())?;
    let estimates = largest.core.partition()?.estimates();
    estimates.largest_key(SCANNED_KEYS).map(|(key, bytes)| (bytes, escaped(key)))
}

fn name_if_large(key: Option<(u64, String)>, keyspace_bytes: u64) -> Option<String> {
    key.filter(|(bytes, _)| *bytes >= keyspace_bytes / LARGE_KEY_DIVISOR).map(|(_, name)| name)
}

fn local_replicas<'a>(node: &'a Node, keyspace: &'a KeyspaceDescriptor) -> impl Iterator<Item = &'a Replica> {
    keyspace.groups.iter().filter_map(|group| node.plane.groups.get(*group))
}

fn reaches(bytes: u64, limit_bytes: u64, percent: u64) -> bool {
    limit_bytes > 0 && u128::from(bytes) * 100 >= u128::from(limit_bytes) * u128::from(percent)
}

fn is_low(fixed_bytes: u64, limit_bytes: u64, was_low: bool) -> bool {
    reaches(fixed_bytes, limit_bytes, if was_low { CLEARED_PERCENT } else { LOW_PERCENT })
}

/// A limit under which this use ends the warning, in MiB.
fn proposed_mib(used_bytes: u64, limit_bytes: u64) -> u64 {
    (used_bytes.max(limit_bytes) / 4).saturating_mul(5).div_ceil(MIB).max(1)
}

/// Whether the limit makes one of these replicas refuse its clients' writes.
fn refuses<'a>(node: &Node, limit: &Limit, mut replicas: impl Iterator<Item = &'a Replica>) -> bool {
    replicas.any(|replica| replica.core.leads() && limit.refuses(|| replica.evictions.evicts(&node.shared)))
}

/// The use of a limit, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct LimitUse {
    pub used_bytes: u64,
    /// 0 means no limit.
    pub limit_bytes: u64,
}

impl LimitUse {
    /// For a core, the limit is its present share.
    pub fn of_node(node: &Node) -> LimitUse {
        LimitUse { used_bytes: node.shared.counted_memory(), limit_bytes: node.options().maxmemory_bytes }
    }

    /// The keyspaces that have a limit and a local replica, by name.
    pub fn of_keyspaces(node: &Node) -> impl Iterator<Item = (&str, LimitUse)> {
        node.shared.limits.keyspaces.iter().filter_map(|(id, limit)| {
            let name = node.shared.catalog.keyspace(*id)?.name.as_str();
            Some((name, LimitUse { used_bytes: limit.used_bytes(), limit_bytes: limit.limit_bytes() }))
        })
    }

    /// Whether it is high enough that a warning may be due.
    pub fn is_near(self) -> bool {
        reaches(self.used_bytes, self.limit_bytes, CLEARED_PERCENT)
    }
}

/// The memory of a service, which consists of this node and its siblings.
pub struct ServiceUse<'a> {
    pub memory: ServiceMemory,
    pub total: LimitUse,
    pub siblings: &'a SortedMap<u64, FixedMemory>,
}

/// Remembers which limits have a warning, so that a use that hovers around the threshold does not make it flap.
#[derive(Debug, Default)]
pub struct MemoryWatch {
    is_node_low: bool,
    low_keyspaces: SortedSet<KeyspaceId>,
}

impl MemoryWatch {
    /// Reports each limit that is nearly or fully used. It looks at the replicas only for those.
    pub fn observe(&mut self, node: &Node, service: &ServiceUse<'_>, context: Context) -> Vec<Report> {
        let were_low = core::mem::take(&mut self.low_keyspaces);
        let mut reports = Vec::new();
        for (scope, limit) in node.shared.limits.iter() {
            reports.extend(match scope {
                Scope::Node => self.observe_node(node, limit, service, context),
                Scope::Keyspace(id) => {
                    self.observe_keyspace(node, id, limit, were_low.contains(&id), context)
                }
            });
        }
        reports
    }

    fn observe_node(
        &mut self,
        node: &Node,
        limit: &Limit,
        service: &ServiceUse<'_>,
        context: Context,
    ) -> Option<Report> {
        let was_low = core::mem::take(&mut self.is_node_low);
        if !service.total.is_near() || node.options().gateway {
            return None;
        }
        let LimitUse { used_bytes, limit_bytes } = service.total;
        let mut fixed = FixedMemory::of(node, context);
        service.siblings.values().for_each(|sibling| fixed.add(sibling));
        self.is_node_low = is_low(fixed.bytes, limit_bytes, was_low);
        let is_further_core = node.options().location.core().is_some_and(|core| !core.is_first());
        let data_replicas = node.plane.groups.iter().filter(|it| it.group() != CATALOG);
        let case = if refuses(node, limit, data_replicas) {
            Case::NodeMemoryFull
        } else if self.is_node_low && !is_further_core {
            Case::NodeMemoryLow
        } else {
            return None;
        };
        // A limit that the machine cannot hold would get the node killed.
        let mib = Some(proposed_mib(used_bytes, limit_bytes)).filter(|mib| service.memory.allows_mib(*mib));
        let fields = Fields {
            value: Some(used_bytes),
            limit: Some(limit_bytes),
            proposal: mib.map(|mib| format!("{mib}mb")),
            ..fixed.fields()
        };
        Some(Report::of_node(case, fields))
    }

    fn observe_keyspace(
        &mut self,
        node: &Node,
        id: KeyspaceId,
        limit: &Limit,
        was_low: bool,
        context: Context,
    ) -> Option<Report> {
        let used_bytes = limit.used_bytes();
        let limit_bytes = limit.limit_bytes();
        let keyspace = node.shared.catalog.keyspace(id)?;
        if !reaches(used_bytes, limit_bytes, CLEARED_PERCENT) {
            return None;
        }
        if is_low(unevictable_bytes(node, keyspace, used_bytes, context), limit_bytes, was_low) {
            self.low_keyspaces.insert(id);
        }
        // Beyond the limit, the leaders report that they refuse writes.
        let is_full = limit.refuses(|| evicts(node, keyspace));
        let case = if refuses(node, limit, local_replicas(node, keyspace)) {
            Case::KeyspaceMemoryFull
        } else if self.low_keyspaces.contains(&id) && !is_full && speaks_for(node, keyspace) {
            Case::KeyspaceMemoryLow
        } else {
            return None;
        };
        let fields = Fields {
            key: name_if_large(large_key(node, keyspace), used_bytes),
            proposal: Some(format!("{}mb", proposed_mib(used_bytes, limit_bytes))),
            ..Fields::measured(used_bytes, limit_bytes)
        };
        Some(Report::of_keyspace(case, &keyspace.name, fields))
    }
}

/// The partitions at other nodes are taken to have the same proportion of evictable keys as the local ones.
fn unevictable_bytes(node: &Node, keyspace: &KeyspaceDescriptor, used_bytes: u64, context: Context) -> u64 {
    let mut data_bytes = 0;
    let mut evictable_bytes = 0;
    for replica in local_replicas(node, keyspace) {
        let holdings = Holdings::of(replica, &node.shared, context.wall_ms);
        data_bytes += u128::from(holdings.data_bytes);
        evictable_bytes += u128::from(holdings.evictable_bytes);
    }
    if data_bytes == 0 {
        return if evicts(node, keyspace) { 0 } else { used_bytes };
    }
    (u128::from(used_bytes) * (data_bytes - evictable_bytes) / data_bytes) as u64
}

fn evicts(node: &Node, keyspace: &KeyspaceDescriptor) -> bool {
    node.shared.eviction_of(keyspace) != Eviction::NoEviction
}

/// Every node with a replica knows the keyspace's size. The first of them that is up gives the warning.
fn speaks_for(node: &Node, keyspace: &KeyspaceDescriptor) -> bool {
    let groups = keyspace.groups.iter().filter_map(|group| node.shared.catalog.group(*group));
    let mut holders = groups.flat_map(|group| &group.replicas).map(|placement| placement.node);
    holders.find(|holder| node.members().is_alive(*holder)) == Some(node.id())
}

/// The verdicts on a partition whose leaders refuse writes. A node reports each limit once, however many partitions it stops.
pub(super) fn refusals(snapshot: &Snapshot, keyspace: &str, partition: &PartitionLayout) -> Vec<Verdict> {
    let verdict = |node: u64| {
        let reports = snapshot.observation(node).into_iter().flat_map(|observation| &observation.reports);
        let mut concerning =
            reports.filter(|report| report.keyspace.as_deref().is_none_or(|name| name == keyspace));
        let explained = concerning.find_map(|report| {
            let case = report.case().filter(|case| case.kind() == Kind::MemoryFull)?;
            Some(Verdict::at(node, case, report.fields.clone()))
        });
        // A node of an earlier release does not say which limit it is.
        explained.unwrap_or_else(|| Verdict::at(node, Case::MemoryFull, Fields::default()))
    };
    partition
        .holders()
        .filter(|node| snapshot.has(partition, *node, Fault::MemoryFull))
        .map(verdict)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_begins_at_nine_tenths_and_ends_well_below() {
        let mut was_low = false;
        for (bytes, expected) in
            [(899, false), (900, true), (860, true), (850, true), (849, false), (880, false)]
        {
            was_low = is_low(bytes, 1_000, was_low);
            assert_eq!(was_low, expected, "at {bytes}");
        }
        assert!(!is_low(u64::MAX, 0, true), "0 is no limit");
        assert!(is_low(u64::MAX, u64::MAX, false));
    }

    #[test]
    fn the_proposed_limit_ends_the_warning() {
        for (used_bytes, limit_bytes) in
            [(64, 1), (29 * MIB, 32 * MIB), (900 * MIB, 32 * MIB), (1 << 40, 1 << 40)]
        {
            let proposed_bytes = proposed_mib(used_bytes, limit_bytes) * MIB;
            assert!(proposed_bytes > limit_bytes && !is_low(used_bytes, proposed_bytes, true));
        }
    }

    #[test]
    fn the_holder_is_the_largest_keyspace_of_all_cores() {
        let holder = |keyspace: &str, mib: u64, key_mib: u64| Holder {
            keyspace: keyspace.to_owned(),
            bytes: mib * MIB,
            index_bytes: 0,
            key: Some((key_mib * MIB, format!("{keyspace}:{key_mib}"))),
        };
        let core = |holders: Vec<Holder>| FixedMemory { holders, ..FixedMemory::default() };
        let mut fixed = core(vec![holder("visits", 10, 1), holder("mailer", 8, 1)]);
        assert_eq!(fixed.fields(), Fields::detail("keyspace visits holds 10.0 MiB"));
        fixed.add(&core(vec![holder("mailer", 7, 6)]));
        let expected = Fields::detail("keyspace mailer holds 15.0 MiB");
        assert_eq!(fixed.fields(), Fields { key: Some("mailer:6".to_owned()), ..expected });
    }
}
