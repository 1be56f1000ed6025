//! Decides when range partitions split and merge, from their leaders' samples.

use keypact_catalog::{
    Blueprint, Catalog, Change, Feature, GroupDescriptor, Partitioning, RelocationStep, SPLIT_POINT_BYTES_MAX,
};
use keypact_data::entry;
use keypact_partitioning::range::{KeyOrder, SplitPolicy, SplitReason};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_support::sorted::SortedMap;

use super::Shared;
use super::calls::Call;
use super::nodes::Sample;
use super::relocations::blueprints;
use crate::controller::SECOND_NS;

/// A partition splits when so many samples in a row exceed a limit: one may predate its last split, or show a burst.
const SAMPLES_OVER_LIMIT: u32 = 2;
/// Load stops causing splits at this many partitions per node: more would add no capacity.
const LOAD_PARTITIONS_PER_NODE: usize = 2;
/// Nor does it split a partition with fewer keys, whose load is due to hot keys.
const LOAD_KEYS_MIN: u64 = 64;
/// Two partitions merge when each has stayed below this fraction of both limits for this long.
const MERGE_DIVISOR: u64 = 4;
const MERGE_AFTER_NS: u64 = 10 * SECOND_NS;
/// The most automatic splits and merges at a time.
const RELOCATIONS_MAX: usize = 4;

#[derive(Debug)]
struct History {
    sample: Sample,
    /// How many samples in a row were over a limit.
    over_limit: u32,
    small_since_ns: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Ranges {
    history: SortedMap<GroupId, History>,
    /// The partition that is asked for its median key.
    asking: Option<(GroupId, Call)>,
    commit: Vec<Call>,
    not_before_ns: u64,
}

impl Ranges {
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, shared: &mut Shared) {
        if let Some((group, call)) = self.asking {
            let Some(reply) = shared.calls.poll(call) else { return };
            self.asking = None;
            let change = split_at(cx.catalog(), shared, group, &reply);
            self.commit.extend(change.map(|change| shared.calls.change(cx, change)));
        }
        if shared.calls.any_running(&mut self.commit) || cx.now_ns() < self.not_before_ns {
            return;
        }
        self.not_before_ns = cx.now_ns() + SECOND_NS / 4;
        self.observe(cx.catalog(), shared);
        self.history.retain(|group, _| !cx.catalog().restores(*group));
        let topology = cx.catalog().topology();
        let running =
            topology.relocations().iter().filter(|each| each.purpose.is_automatic() && !each.is_switched());
        let is_held = cx.now_ns() < cx.holds().splits_until_ns;
        if is_held || topology.split().is_some() || running.count() >= RELOCATIONS_MAX {
            return;
        }
        if let Some(group) = self.next_to_split(cx.catalog(), shared) {
            self.history.remove(&group);
            self.asking = Some((group, shared.calls.submit(cx, group, entry::split_point())));
        } else if let Some(blueprint) = self.next_merge(cx.catalog(), shared) {
            self.commit.push(shared.calls.change(cx, begin(blueprint)));
        }
    }

    fn observe(&mut self, catalog: &Catalog, shared: &Shared) {
        // The samples of a relocation's groups predate it.
        self.history.retain(|group, _| catalog.group(*group).is_some() && is_at_rest(catalog, *group));
        let ranges = catalog.groups().filter(|group| group.policy.partitioning == Partitioning::Range);
        for group in ranges.filter(|group| group.policy.can_split() && is_at_rest(catalog, group.id)) {
            let Some(&sample) = shared.nodes.sample(group.id) else { continue };
            let history = self.history.entry(group.id).or_insert(History {
                sample,
                over_limit: 0,
                small_since_ns: None,
            });
            if sample.at_ns < history.sample.at_ns + SECOND_NS / 2 {
                continue;
            }
            let load = requests_per_second(&history.sample, &sample);
            history.over_limit = if is_over_limit(catalog, group, &sample, load) {
                history.over_limit.saturating_add(1)
            } else {
                0
            };
            history.small_since_ns = is_small_and_idle(group, &sample, load)
                .then(|| history.small_since_ns.unwrap_or(sample.at_ns));
            history.sample = sample;
        }
    }

    /// The partition that has been over a limit the longest.
    fn next_to_split(&self, catalog: &Catalog, shared: &Shared) -> Option<GroupId> {
        let may_split = |id: GroupId| match catalog.supports(Feature::Relocations) {
            true => catalog.group(id).is_some_and(|group| shared.can_write(group) && !group.is_moving()),
            false => catalog.topology().check_split(id).is_ok_and(|group| shared.has_all_replicas(group)),
        };
        let due =
            self.history.iter().filter(|(id, each)| each.over_limit >= SAMPLES_OVER_LIMIT && may_split(**id));
        due.max_by_key(|(_, each)| each.over_limit).map(|(id, _)| *id)
    }

    /// Boundaries that an operator has chosen stay.
    fn next_merge(&self, catalog: &Catalog, shared: &Shared) -> Option<Blueprint> {
        let is_due = |group: &GroupDescriptor| {
            let history =
                self.history.get(&group.id).filter(|_| shared.has_all_replicas(group) && !group.is_moving());
            history.is_some_and(|each| {
                each.small_since_ns.is_some_and(|ns| each.sample.at_ns >= ns + MERGE_AFTER_NS)
            })
        };
        let pairs = catalog.topology().keyspaces().flat_map(|keyspace| keyspace.groups.windows(2));
        let automatic = pairs.filter(|pair| catalog.topology().relocations().has_automatic_start(pair[1]));
        let described = automatic.filter_map(|pair| Some([catalog.group(pair[0])?, catalog.group(pair[1])?]));
        let mut due = described.filter(|pair| pair.iter().all(|group| is_due(group)));
        due.find_map(|pair| blueprints::merge(catalog, shared, pair, true).ok())
    }
}

fn begin(blueprint: Blueprint) -> Change {
    Change::Relocate(RelocationStep::Begin(Box::new(blueprint)))
}

fn is_at_rest(catalog: &Catalog, group: GroupId) -> bool {
    let topology = catalog.topology();
    topology.relocations().of_source(group).next().is_none()
        && !topology.relocations().is_filling(group)
        && topology.split().is_none_or(|split| split.source != group)
}

fn split_at(catalog: &Catalog, shared: &Shared, group: GroupId, median: &Value) -> Option<Change> {
    let (Value::Bulk(key), source) = (median, catalog.group(group)?) else { return None };
    let at = KeyOrder::from(source.policy.order).split_point(&key[..key.len().min(SPLIT_POINT_BYTES_MAX)]);
    if !catalog.supports(Feature::Relocations) {
        return Some(Change::BeginSplit(group, at));
    }
    let blueprint = blueprints::split(catalog, shared, source, at, true).ok()?;
    catalog.topology().check_relocation(&blueprint).ok().map(|_| begin(blueprint))
}

fn requests_per_second(previous: &Sample, sample: &Sample) -> u64 {
    let requests = sample.status.operations.saturating_sub(previous.status.operations);
    let requests = if sample.leader == previous.leader { requests } else { 0 };
    requests.saturating_mul(SECOND_NS) / (sample.at_ns - previous.at_ns)
}

fn is_over_limit(catalog: &Catalog, group: &GroupDescriptor, sample: &Sample, load: u64) -> bool {
    let limit = |value: u64| if value == 0 { u64::MAX } else { value };
    let limits = SplitPolicy {
        bytes_max: limit(group.policy.split_bytes),
        requests_per_s_max: limit(group.policy.split_load),
        ..SplitPolicy::default()
    };
    match limits.reason(sample.status.bytes, load) {
        Some(SplitReason::Size) => sample.status.keys > 1,
        Some(SplitReason::Load) => {
            sample.status.keys >= LOAD_KEYS_MIN
                && (group.policy.partitions as usize)
                    < LOAD_PARTITIONS_PER_NODE * catalog.data_nodes().count()
        }
        None => false,
    }
}

/// Where a limit is off, its default stands in.
fn is_small_and_idle(group: &GroupDescriptor, sample: &Sample, load: u64) -> bool {
    let limit = |value: u64, default| if value == 0 { default } else { value };
    let default = SplitPolicy::default();
    sample.status.bytes <= limit(group.policy.split_bytes, default.bytes_max) / MERGE_DIVISOR
        && load <= limit(group.policy.split_load, default.requests_per_s_max) / MERGE_DIVISOR
}
