//! The sizes and key ages of partitions that other nodes lead.
//!
//! Only a leader sees a partition's reads, so only it knows which keys are cold. A node polls the leaders while it needs their figures.

use std::collections::BTreeMap;

use keypact_data::internal::Cohort;
use keypact_protocol::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::Message;
use super::limits::Scope;
use crate::catalog::Eviction;
use crate::env::{Env, MS, Shared};
use crate::groups::Groups;
use crate::replica::Replica;

const GROUPS_PER_MESSAGE: usize = 256;
/// Polls are at least this far apart for each group that they cover.
const POLL_NS_PER_GROUP: u64 = MS;
/// A report's ages are used until it is overdue by this long. Eviction waits as long for a partition's first report.
const PATIENCE_NS: u64 = 1_000 * MS;
/// A report that arrives this long after a request to evict includes its effect.
const REQUEST_SETTLES_NS: u64 = 50 * MS;

/// A leader's report on one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct GroupUsage {
    group: u64,
    bytes: u64,
    /// The fields of each [`Cohort`], if they were asked for. Empty if the partition cannot evict.
    cohorts: Option<Vec<[u64; 3]>>,
}

/// What a partition could evict, as of a recent sample.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) cohorts: Vec<Cohort>,
    pub(crate) at_ns: u64,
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
pub(crate) struct Usage {
    groups: BTreeMap<GroupId, Remote>,
    next_poll_ns: u64,
    poll_interval_ns: u64,
}

impl Usage {
    pub(super) fn record(&mut self, from: NodeId, reports: Vec<GroupUsage>, now_ns: u64) {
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
    pub(super) fn bytes(&self, group: GroupId) -> Option<u64> {
        self.groups.get(&group)?.bytes
    }

    /// The group's sample and leader, unless the report is out of date.
    pub(super) fn sample(&self, group: GroupId, now_ns: u64) -> Option<&(Sample, NodeId)> {
        let is_recent = |(sample, _): &&(Sample, NodeId)| now_ns < sample.at_ns + self.patience_ns();
        self.groups.get(&group)?.sample.as_ref().filter(is_recent)
    }

    /// Whether it is still worth waiting for a sample that is missing.
    pub(super) fn awaits_sample(&mut self, group: GroupId, now_ns: u64) -> bool {
        let since_ns = *self.groups.entry(group).or_default().awaited_since_ns.get_or_insert(now_ns);
        now_ns < since_ns + self.patience_ns()
    }

    fn patience_ns(&self) -> u64 {
        self.poll_interval_ns + PATIENCE_NS
    }

    /// What the group's leader was asked to evict and has not reported on.
    pub(super) fn requested_bytes(&self, group: GroupId) -> u64 {
        self.groups.get(&group).and_then(|remote| remote.requested).map_or(0, |(bytes, _)| bytes)
    }

    pub(super) fn note_request(&mut self, group: GroupId, bytes: u64, now_ns: u64) {
        self.groups.entry(group).or_default().requested = Some((bytes, now_ns));
    }
}

/// The groups whose figures this node needs, and for each whether it needs a sample too.
fn needed(groups: &Groups, shared: &Shared) -> BTreeMap<GroupId, bool> {
    let mut needed = BTreeMap::new();
    if shared.disks.is_own_full() {
        needed.extend(groups.iter().filter(|each| each.is_bypassed()).map(|each| (each.group(), false)));
    }
    for (scope, limit) in shared.limits.iter() {
        match scope {
            Scope::Node if limit.is_near() => {
                needed.extend(
                    groups.iter().filter(|each| each.evicts(shared)).map(|each| (each.group(), true)),
                );
            }
            Scope::Node => {}
            Scope::Keyspace(id) => {
                let Some(keyspace) = shared.catalog.keyspace(id) else { continue };
                let wants_sample = limit.is_near() && shared.eviction_of(keyspace) != Eviction::NoEviction;
                for &group in &keyspace.groups {
                    if wants_sample || !groups.get(group).is_some_and(Replica::is_current) {
                        *needed.entry(group).or_default() |= wants_sample;
                    }
                }
            }
        }
    }
    needed.retain(|group, _| !groups.get(*group).is_some_and(Replica::leads));
    needed
}

/// Asks for the figures that this node needs, and forgets the others.
pub(super) fn poll(groups: &Groups, env: &mut Env<'_>) {
    if env.now_ns() < env.shared.usage.next_poll_ns || !super::is_supported(&env.shared.catalog) {
        return;
    }
    let needed = needed(groups, env.shared);
    let Shared { usage, catalog, peers, .. } = &mut *env.shared;
    usage.poll_interval_ns = needed.len() as u64 * POLL_NS_PER_GROUP;
    usage.next_poll_ns = env.context.now_ns + usage.poll_interval_ns;
    usage.groups.retain(|group, _| needed.contains_key(group));
    let mut asked: BTreeMap<(NodeId, bool), Vec<u64>> = BTreeMap::new();
    for (group, wants_cohorts) in needed {
        usage.groups.entry(group).or_default();
        let leader = groups.get(group).and_then(|replica| replica.view().leader);
        let members = catalog.group(group).into_iter().flat_map(|descriptor| &descriptor.replicas);
        for node in members.map(|placement| placement.node) {
            if leader.is_none_or(|leader| leader == node) && peers.is_alive(node) {
                asked.entry((node, wants_cohorts)).or_default().push(group.0);
            }
        }
    }
    for ((node, wants_cohorts), groups) in asked {
        for chunk in groups.chunks(GROUPS_PER_MESSAGE) {
            Message::AskUsage { groups: chunk.to_vec(), wants_cohorts }.send(node, env);
        }
    }
}

pub(super) fn answer(to: NodeId, asked: &[u64], wants_cohorts: bool, groups: &mut Groups, env: &mut Env<'_>) {
    let mut reports = Vec::new();
    for &group in asked.iter().take(GROUPS_PER_MESSAGE) {
        let Some(replica) = groups.get_mut(GroupId(group)).filter(|replica| replica.leads()) else {
            continue;
        };
        let cohorts = wants_cohorts.then(|| match replica.can_evict(env) {
            true => replica
                .sample(env)
                .cohorts
                .iter()
                .map(|each| [each.bytes, each.age_ms, each.ttl_ms])
                .collect(),
            false => Vec::new(),
        });
        reports.push(GroupUsage { group, bytes: replica.memory_bytes(), cohorts });
    }
    if !reports.is_empty() {
        Message::Usage(reports).send(to, env);
    }
}
