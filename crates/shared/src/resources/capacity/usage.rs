//! The sizes and key ages of partitions that other nodes lead.
//!
//! Only a leader sees a partition's reads, so only it knows which keys are cold. A node polls the leaders while it needs their figures.

use keypact_data::internal::Cohort;
use keypact_protocol::{GroupId, NodeId};
use keypact_support::sorted::SortedMap;
use keypact_support::units::MS;

use crate::wire::capacity::GroupUsage;

/// Polls are at least this far apart for each group that they cover.
const POLL_NS_PER_GROUP: u64 = MS;
/// A report's ages are used until it is overdue by this long. Eviction waits as long for a partition's first report.
const PATIENCE_NS: u64 = 1_000 * MS;
/// A report that arrives this long after a request to evict includes its effect.
const REQUEST_SETTLES_NS: u64 = 50 * MS;

/// What a partition could evict, as of a recent sample.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub cohorts: Vec<Cohort>,
    pub at_ns: u64,
}

#[derive(Debug, Default)]
struct Remote {
    bytes: Option<u64>,
    /// The last sample, and the leader that sent it.
    sample: Option<(Sample, NodeId)>,
    /// Since when eviction has been waiting for a sample.
    awaited_since_ns: Option<u64>,
    /// The amount and time of the request to evict that is in progress.
    requested: Option<(u64, u64)>,
}

#[derive(Debug, Default)]
pub struct Usage {
    groups: SortedMap<GroupId, Remote>,
    next_poll_ns: u64,
    poll_interval_ns: u64,
}

impl Usage {
    pub fn is_poll_due(&self, now_ns: u64) -> bool {
        now_ns >= self.next_poll_ns
    }

    /// Tracks exactly the `needed` groups from now on, and schedules the next poll.
    pub fn begin_poll(&mut self, needed: &SortedMap<GroupId, bool>, now_ns: u64) {
        self.poll_interval_ns = needed.len() as u64 * POLL_NS_PER_GROUP;
        self.next_poll_ns = now_ns + self.poll_interval_ns;
        self.groups.retain(|group, _| needed.contains_key(group));
        for group in needed.keys() {
            self.groups.entry(*group).or_default();
        }
    }

    pub fn record(&mut self, from: NodeId, reports: Vec<GroupUsage>, now_ns: u64) {
        for report in reports {
            let Some(remote) = self.groups.get_mut(&GroupId(report.group)) else { continue };
            remote.bytes = Some(report.bytes);
            remote.requested.take_if(|(_, at_ns)| now_ns >= *at_ns + REQUEST_SETTLES_NS);
            if let Some(cohorts) = report.cohorts {
                let cohorts =
                    cohorts.into_iter().map(|[bytes, age_ms, ttl_ms]| Cohort { bytes, age_ms, ttl_ms });
                remote.sample = Some((Sample { cohorts: cohorts.collect(), at_ns: now_ns }, from));
                remote.awaited_since_ns = None;
            }
        }
    }

    /// The last reported size.
    pub fn bytes(&self, group: GroupId) -> Option<u64> {
        self.groups.get(&group)?.bytes
    }

    /// The group's sample and leader, unless the report is out of date.
    pub fn sample(&self, group: GroupId, now_ns: u64) -> Option<&(Sample, NodeId)> {
        let is_recent = |(sample, _): &&(Sample, NodeId)| now_ns < sample.at_ns + self.patience_ns();
        self.groups.get(&group)?.sample.as_ref().filter(is_recent)
    }

    /// Whether it is still worth waiting for a sample that is missing.
    pub fn awaits_sample(&mut self, group: GroupId, now_ns: u64) -> bool {
        let since_ns = *self.groups.entry(group).or_default().awaited_since_ns.get_or_insert(now_ns);
        now_ns < since_ns + self.patience_ns()
    }

    fn patience_ns(&self) -> u64 {
        self.poll_interval_ns + PATIENCE_NS
    }

    /// What the group's leader was asked to evict and has not reported on.
    pub fn requested_bytes(&self, group: GroupId) -> u64 {
        self.groups.get(&group).and_then(|remote| remote.requested).map_or(0, |(bytes, _)| bytes)
    }

    pub fn note_request(&mut self, group: GroupId, bytes: u64, now_ns: u64) {
        self.groups.entry(group).or_default().requested = Some((bytes, now_ns));
    }
}
