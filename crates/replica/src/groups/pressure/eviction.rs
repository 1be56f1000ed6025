//! Divides a limit's surplus among the partitions under it, so that the coldest keys go first wherever they are.
//!
//! Each partition describes its keys as a few cohorts of similar age. The surplus is taken from the oldest cohorts of all partitions.
//! A partition's leader then chooses the keys by its own policy.
//!
//! The node's limit also counts search indexes. An evicted key then frees its share of them too, but only with their next update.

use core::cmp::Reverse;

use keypact_catalog::Eviction;
use keypact_protocol::{GroupId, NodeId};
use keypact_shared::env::Env;
use keypact_shared::resources::capacity;
use keypact_shared::resources::capacity::limits::Scope;
use keypact_shared::resources::capacity::usage::Sample;
use keypact_shared::timers::TimerKey;
use keypact_shared::wire::capacity::Message;
use keypact_support::units::MS;

use super::{limits, send};
use crate::groups::Groups;

/// Partitions that evict at once. Each entry costs its leader about a millisecond.
const EVICTING_MAX: usize = 8;
/// A partition is sampled again after evicting a sixteenth of its data, or this much if that is more.
const STEP_BYTES_MIN: u64 = 256 << 10;
/// Plans are this far apart for each partition beyond the first [`EVICTING_MAX`], which bounds their share of the time.
const PLAN_NS_PER_GROUP: u64 = 20_000;
/// Access times are kept in whole seconds, and samples are a little old. Among keys that are this close in age, those of the
/// larger partition count as older, so that a small one is not emptied by chance.
const AGE_RESOLUTION_MS: u64 = 1_500;

/// A partition that could evict.
#[derive(Debug)]
struct Candidate {
    group: GroupId,
    policy: Eviction,
    bytes: u64,
    sample: Sample,
    /// `None` for this node.
    leader: Option<NodeId>,
    /// What it is evicting already.
    pending_bytes: u64,
    /// The memory of its indexes, if the limit counts that.
    index_bytes: u64,
}

impl Candidate {
    /// About how much evicting so much of its data frees.
    fn freed_by(&self, data_bytes: u64) -> u64 {
        scale(data_bytes, self.bytes + self.index_bytes, self.bytes)
    }

    /// The inverse of [`Candidate::freed_by`].
    fn data_to_free(&self, freed_bytes: u64) -> u64 {
        scale(freed_bytes, self.bytes, self.bytes + self.index_bytes)
    }
}

fn scale(bytes: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(bytes) * u128::from(numerator)).div_ceil(denominator.into()).try_into().unwrap_or(u64::MAX)
}

/// The partitions under one limit.
#[derive(Debug, Default)]
struct Survey {
    candidates: Vec<Candidate>,
    /// Includes partitions that cannot evict at the moment.
    evictable_bytes: u64,
    /// The size of the evicting partitions whose leaders have sent no sample.
    unknown_bytes: u64,
    /// What indexes are about to free for keys that are already gone.
    releasing_bytes: u64,
    awaits_sample: bool,
}

fn total(sample: &Sample) -> u64 {
    sample.cohorts.iter().fold(0, |sum, cohort| sum.saturating_add(cohort.bytes))
}

#[inline]
pub(super) fn plan_if_due(groups: &mut Groups, env: &mut Env<'_>) {
    let limits = &mut env.shared.limits;
    if !core::mem::take(&mut limits.is_plan_due) {
        return;
    }
    if env.context.now_ns < limits.next_plan_ns {
        return env.shared.timers.set_no_later(TimerKey::Eviction, limits.next_plan_ns);
    }
    let exceeded = limits.iter().map(|(scope, limit)| (scope, limit.surplus_bytes()));
    let exceeded: Vec<(Scope, u64)> = exceeded.filter(|(_, surplus_bytes)| *surplus_bytes > 0).collect();
    let mut surveyed = 0;
    for (scope, surplus_bytes) in exceeded {
        let members = members(scope, groups, env);
        surveyed += members.len();
        plan(scope, surplus_bytes, survey(scope, &members, groups, env), groups, env);
    }
    env.shared.limits.next_plan_ns =
        env.now_ns() + surveyed.saturating_sub(EVICTING_MAX) as u64 * PLAN_NS_PER_GROUP;
}

/// The groups under a limit, with their sizes.
fn members(scope: Scope, groups: &Groups, env: &Env<'_>) -> Vec<(GroupId, u64)> {
    let Scope::Keyspace(id) = scope else {
        // Evictions would not reach a replica that has fallen behind.
        let current = groups.iter().filter(|replica| {
            replica.core.is_current()
                && !replica.evictions.is_second_copy()
                && !replica.residency.is_on_disk()
        });
        return current.map(|replica| (replica.group(), replica.core.memory_bytes())).collect();
    };
    let Some(keyspace) = env.shared.catalog.keyspace(id) else { return Vec::new() };
    let bytes = |group| match groups.get(group).filter(|replica| replica.core.is_current()) {
        Some(replica) => replica.core.memory_bytes(),
        None => limits::remote_bytes(group, keyspace, &groups.usage, env.shared),
    };
    limits::counted_groups(keyspace, env.shared).map(|group| (group, bytes(group))).collect()
}

fn survey(scope: Scope, members: &[(GroupId, u64)], groups: &mut Groups, env: &mut Env<'_>) -> Survey {
    let mut survey = Survey::default();
    let now_ns = env.now_ns();
    for &(group, bytes) in members {
        let policy = env.shared.eviction_of_group(group);
        let local = groups.get(group).filter(|_| scope == Scope::Node && policy != Eviction::NoEviction);
        let indexes = local.map(|replica| replica.executor.searches.memory()).unwrap_or_default();
        survey.releasing_bytes += indexes.releasing_bytes;
        if policy == Eviction::NoEviction || bytes == 0 {
            continue;
        }
        let index_bytes = indexes.evictable_bytes;
        let is_ready;
        let candidate = if let Some(replica) = groups.get_mut(group).filter(|replica| replica.core.leads()) {
            let sample = replica.evictions.sample(&replica.core, env).clone();
            let pending_bytes = replica.evictions.evicting_bytes();
            is_ready = replica.evictions.can_evict(&replica.core, env);
            Candidate { group, policy, bytes, sample, leader: None, pending_bytes, index_bytes }
        } else if let Some((sample, leader)) = groups.usage.sample(group, now_ns) {
            let sample = sample.clone();
            let leader = Some(*leader);
            let pending_bytes = groups.usage.requested_bytes(group);
            is_ready = true;
            Candidate { group, policy, bytes, sample, leader, pending_bytes, index_bytes }
        } else {
            survey.unknown_bytes = survey.unknown_bytes.saturating_add(bytes);
            survey.awaits_sample |=
                capacity::is_supported(&env.shared.catalog) && groups.usage.awaits_sample(group, now_ns);
            continue;
        };
        survey.evictable_bytes =
            survey.evictable_bytes.saturating_add(candidate.freed_by(total(&candidate.sample)));
        if is_ready {
            survey.candidates.push(candidate);
        }
    }
    survey
}

fn plan(scope: Scope, mut surplus_bytes: u64, survey: Survey, groups: &mut Groups, env: &mut Env<'_>) {
    let Survey { candidates, evictable_bytes, unknown_bytes, releasing_bytes, awaits_sample } = survey;
    surplus_bytes = surplus_bytes.saturating_sub(releasing_bytes);
    let has_reports = capacity::is_supported(&env.shared.catalog);
    if let Some(limit) = env.shared.limits.get_mut(scope) {
        let expected_bytes = if awaits_sample { unknown_bytes } else { 0 };
        limit.set_evictable(evictable_bytes.saturating_add(expected_bytes).saturating_add(releasing_bytes));
    }
    if awaits_sample || candidates.is_empty() {
        return;
    }
    if !has_reports {
        // The other leaders evict their own shares.
        let all_bytes = u128::from(evictable_bytes) + u128::from(unknown_bytes);
        surplus_bytes =
            (u128::from(surplus_bytes) * u128::from(evictable_bytes)).div_ceil(all_bytes.max(1)) as u64;
    }
    for (index, bytes) in divide(surplus_bytes, &candidates, env.now_ns()) {
        let Candidate { group, leader, bytes: size, .. } = candidates[index];
        let target_bytes = size.saturating_sub(bytes);
        match leader {
            None => {
                let replica = groups.activate(group, env.shared).expect("it leads");
                replica.evictions.evict_down_to(target_bytes, &replica.core, env)
            }
            Some(leader) => {
                groups.usage.note_request(group, bytes, env.context.now_ns);
                send(leader, Message::Evict { group: group.0, target_bytes }, env);
            }
        }
    }
}

/// One cohort of one candidate, on a scale common to all.
#[derive(Clone, Copy, Debug)]
struct Ranked {
    candidate: usize,
    bytes: u64,
    age_ms: u64,
    ttl_ms: u64,
}

/// All cohorts, in the order in which they are to be evicted.
fn rank(candidates: &[Candidate], now_ns: u64) -> Vec<Ranked> {
    let largest = candidates.iter().map(|candidate| candidate.bytes).max().unwrap_or(0).max(1);
    let mut ranked = Vec::new();
    for (index, Candidate { policy, bytes, sample, .. }) in candidates.iter().enumerate() {
        let elapsed_ms = now_ns.saturating_sub(sample.at_ns) / MS;
        let for_size_ms = (u128::from(AGE_RESOLUTION_MS) * u128::from(*bytes) / u128::from(largest)) as u64;
        // Under LFU the age stands for an access counter, which these corrections would distort.
        let is_lfu = matches!(policy, Eviction::AllKeysLfu | Eviction::VolatileLfu);
        ranked.extend(sample.cohorts.iter().map(|cohort| Ranked {
            candidate: index,
            bytes: candidates[index].freed_by(cohort.bytes),
            age_ms: cohort.age_ms.saturating_add(if is_lfu { 0 } else { elapsed_ms + for_size_ms }),
            ttl_ms: cohort.ttl_ms.saturating_sub(elapsed_ms),
        }));
    }
    ranked.sort_by_key(|cohort| Reverse((cohort.age_ms, candidates[cohort.candidate].bytes)));
    // Age decides how much `volatile-ttl` partitions give up together, and expiry which of them does.
    let is_by_ttl = |cohort: &Ranked| candidates[cohort.candidate].policy == Eviction::VolatileTtl;
    let mut by_ttl: Vec<Ranked> = ranked.iter().copied().filter(is_by_ttl).collect();
    by_ttl.sort_by_key(|cohort| cohort.ttl_ms);
    ranked
        .iter_mut()
        .filter(|cohort| is_by_ttl(cohort))
        .zip(by_ttl)
        .for_each(|(place, cohort)| *place = cohort);
    ranked
}

/// The candidates that are to start evicting, with their amounts. One that is still evicting keeps its share for later.
fn divide(surplus_bytes: u64, candidates: &[Candidate], now_ns: u64) -> Vec<(usize, u64)> {
    let mut left = candidates
        .iter()
        .fold(surplus_bytes, |left, each| left.saturating_sub(each.freed_by(each.pending_bytes)));
    let mut shares = vec![0_u64; candidates.len()];
    let mut order = Vec::new();
    for cohort in rank(candidates, now_ns) {
        let bytes = cohort.bytes.min(left);
        if bytes > 0 && shares[cohort.candidate] == 0 {
            order.push(cohort.candidate);
        }
        shares[cohort.candidate] += bytes;
        left -= bytes;
    }
    let evicting = candidates.iter().filter(|each| each.pending_bytes > 0 && each.leader.is_none()).count();
    let mut free = EVICTING_MAX.saturating_sub(evicting);
    order.retain(|index| {
        let Candidate { pending_bytes, leader, .. } = candidates[*index];
        let starts = pending_bytes == 0 && (leader.is_some() || free > 0);
        free -= usize::from(starts && leader.is_none());
        starts
    });
    let step = |index: usize| {
        candidates[index].data_to_free(shares[index]).min(STEP_BYTES_MIN.max(candidates[index].bytes / 16))
    };
    order.into_iter().map(|index| (index, step(index))).collect()
}
