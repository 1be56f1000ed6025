//! The values of metrics that have labels or buckets.

use keypact_node::internal::health::Kind;
use keypact_node::internal::sorted::SortedMap;
use keypact_node::internal::{ChangeStatus, MISS_BOUNDS_US, PurposeFigures, ResidencyFigures};
use keypact_node::{CATALOG, GroupStatus, ReplicaReport, Role, Status};

use super::feeds::ReaderFigures;
use super::readings::Readings;
use super::row::Value;

/// Error codes with a series of their own.
const ERRORS: [&str; 11] = [
    "ERR",
    "WRONGTYPE",
    "NOAUTH",
    "WRONGPASS",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "UNCERTAIN",
    "OOM",
    "UNSUPPORTED",
    "NOPERM",
    "DISKFULL",
];

const ROLES: [(&str, Role); 3] =
    [("leader", Role::Leader), ("follower", Role::Follower), ("candidate", Role::Candidate)];

/// One series for each value of a label.
pub(super) fn by(label: &'static str, rows: impl IntoIterator<Item = (impl Into<String>, u64)>) -> Value {
    Value::Counts(rows.into_iter().map(|(name, count)| (vec![(label, name.into())], count)).collect())
}

pub(super) fn by_purpose(r: &Readings<'_>, count: fn(&PurposeFigures) -> u64) -> Value {
    by("purpose", r.account.purposes.iter().map(|purpose| (purpose.name, count(purpose))))
}

pub(super) fn by_group(r: &Readings<'_>, count: fn(&GroupStatus) -> u64) -> Value {
    by("group", r.full.groups().map(|group| (group.label, count(group.status))))
}

pub(super) fn by_keyspace(r: &Readings<'_>, count: fn(&ReplicaReport) -> u64) -> Value {
    let mut totals: SortedMap<&str, u64> = SortedMap::new();
    for replica in r.full.replicas.iter().filter(|it| it.copy.is_none() && it.group != CATALOG.0) {
        *totals.entry(&replica.keyspace).or_default() += count(replica);
    }
    by("keyspace", totals)
}

pub(super) fn by_disk_keyspace(r: &Readings<'_>, count: fn(&ResidencyFigures) -> u64) -> Value {
    by("keyspace", r.residency.keyspaces.iter().map(|(name, figures)| (name, count(figures))))
}

pub(super) fn by_change(r: &Readings<'_>, count: fn(&ChangeStatus) -> u64) -> Value {
    by_change_if_known(r, |change| Some(count(change)))
}

/// `None` leaves the keyspace's series out.
pub(super) fn by_change_if_known(r: &Readings<'_>, count: impl Fn(&ChangeStatus) -> Option<u64>) -> Value {
    // A range keyspace can have several splits at once.
    let mut slowest: SortedMap<&str, &ChangeStatus> = SortedMap::new();
    for change in &r.full.changes {
        let known = slowest.entry(&change.keyspace).or_insert(change);
        if change.percent < known.percent {
            *known = change;
        }
    }
    by("keyspace", slowest.into_iter().filter_map(|(keyspace, change)| Some((keyspace, count(change)?))))
}

/// `None` leaves the reader's series out.
pub(super) fn by_reader(r: &Readings<'_>, number: fn(&ReaderFigures) -> Option<f64>) -> Value {
    let series = r.feeds.readers.iter().filter_map(|it| {
        Some((vec![("reader", it.name.clone()), ("keyspaces", it.keyspaces.clone())], number(it)?))
    });
    Value::Reals(series.collect())
}

fn label(number: Option<impl ToString>) -> String {
    number.map_or(String::new(), |number| number.to_string())
}

pub(super) fn conditions(r: &Readings<'_>) -> Value {
    // Every kind has a series without a subject, so that queries see 0 instead of no data.
    let mut counts: SortedMap<_, u64> = Kind::ALL.iter().map(|kind| ((*kind, None, None, None), 0)).collect();
    for condition in &r.health.conditions {
        let key = (condition.kind, condition.node, condition.keyspace.as_deref(), condition.partition);
        *counts.entry(key).or_default() += 1;
    }
    let series = counts.into_iter().map(|((kind, node, keyspace, partition), count)| {
        let labels = vec![
            ("kind", kind.name().to_owned()),
            ("severity", kind.severity().name().to_owned()),
            ("node_id", label(node)),
            ("keyspace", label(keyspace)),
            ("partition", label(partition)),
        ];
        (labels, count)
    });
    Value::Counts(series.collect())
}

pub(super) fn group_info(r: &Readings<'_>) -> Value {
    let series = r.full.groups().map(|group| {
        let ReplicaReport { keyspace, partition, .. } = group.replica;
        (vec![("group", group.label), ("keyspace", keyspace.clone()), ("partition", label(*partition))], 1)
    });
    Value::Counts(series.collect())
}

pub(super) fn own_role(status: &Status) -> Option<&'static str> {
    let own = status.nodes.iter().find(|node| node.id == status.node)?;
    ROLES.into_iter().find(|(_, role)| *role == own.role).map(|(name, _)| name)
}

pub(super) fn roles(r: &Readings<'_>) -> Value {
    by("role", ROLES.map(|(name, _)| (name, u64::from(own_role(&r.full.status) == Some(name)))))
}

pub(super) fn miss_latency(r: &Readings<'_>) -> Value {
    let latency = r.residency.latency;
    let bounds = MISS_BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
    let buckets = bounds.zip(latency.counts).collect();
    Value::Histogram { sum: latency.total_us as f64 / 1e6, count: latency.counts.iter().sum(), buckets }
}

pub(super) fn errors(r: &Readings<'_>) -> Value {
    let codes = ERRORS.map(|code| (code, *r.counters.errors.get(code).unwrap_or(&0)));
    let other = r.counters.error_replies - codes.iter().map(|(_, count)| count).sum::<u64>();
    by("code", codes.into_iter().chain([("other", other)]))
}

pub(super) fn round_trips(r: &Readings<'_>) -> Value {
    let series = crate::regions::peer_round_trips(r.node).map(|(peer, time)| {
        let region = r.node.members().region_of(peer).to_owned();
        (vec![("peer", peer.0.to_string()), ("peer_region", region)], time.as_secs_f64())
    });
    Value::Reals(series.collect())
}

pub(super) fn staleness(r: &Readings<'_>) -> Value {
    let series = r.full.groups().filter(|group| group.replica.role == "reader").map(|group| {
        (vec![("group", group.label)], group.replica.staleness_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1e3))
    });
    Value::Reals(series.collect())
}

pub(super) fn dropped_messages(r: &Readings<'_>) -> Value {
    let links = &r.driver.links;
    let counts = [
        ("unconnected", links.dropped_unconnected),
        ("queue-full", links.dropped_full),
        ("too-long", links.dropped_long),
    ];
    by("reason", counts)
}
