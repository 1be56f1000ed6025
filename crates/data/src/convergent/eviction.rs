//! Eviction. A replica chooses keys by the accesses that it has seen, and deletes them everywhere.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use keypact_resp::Value;

use super::edit::{Edit, SWEEP_ITEMS};
use super::item::{Item, Section};
use super::items::{Entry, ITEM_OVERHEAD, Items};
use super::{Delta, Origin, Store};
use crate::commands::keys::object::AccessFigure;
use crate::events::Class;
use crate::store::eviction::{self, COHORT_SAMPLES, Cohort, SAMPLES_PER_VICTIM};
use crate::{Command, EvictionPolicy};

/// Choosing this many takes about as long as deleting them.
const VICTIMS_MAX: usize = 128;
/// The size of a key is estimated from this many of its items.
const MEASURED_ITEMS: usize = 4;

/// Local access information, in the format of the other keyspaces; 0 if there is none. That of a key is kept in its first value.
#[derive(Debug, Default)]
pub(super) struct Access(AtomicU32);

/// It is no part of the replicated state.
impl PartialEq for Access {
    fn eq(&self, _: &Access) -> bool {
        true
    }
}

impl Eq for Access {}

/// The keys of one eviction, best first.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Victims {
    /// An item of each.
    keys: Vec<Arc<Item>>,
    items: usize,
}

impl Victims {
    /// The time that [`Store::evict`] takes; 0 if there are no keys.
    pub fn cost_ns(&self) -> u64 {
        self.items as u64 * super::cost::ITEM_NS
    }
}

struct Candidate<'a> {
    entry: &'a Entry,
    items: usize,
    figures: Cohort,
}

impl Items {
    /// A key that this replica has not used counts as last used when it was written.
    pub(super) fn access(&self, key: &[u8], policy: EvictionPolicy, now_ms: u64) -> Option<u32> {
        let first = self.values(key).next()?;
        Some(match first.access.0.load(Relaxed) {
            0 => eviction::accessed(None, policy, first.written_ms().min(now_ms), |_| 0),
            access => access,
        })
    }

    pub(super) fn set_access(&self, key: &[u8], access: u32) {
        if let Some(first) = self.values(key).next() {
            first.access.0.store(access, Relaxed);
        }
    }

    /// Counts another replica's write as a recent use. Under LFU it raises the frequency only to about that of a new key.
    pub(super) fn record_merged(&self, item: &Item, (policy, now_ms): (EvictionPolicy, u64)) {
        // Only an assigned string tells when its key was last written.
        let is_dated = item.section == Section::String && item.stamp().is_some();
        if policy != EvictionPolicy::NoEviction
            && item.section.is_value()
            && !is_dated
            && let Some(first) = self.values(item.key()).next()
        {
            let before = Some(first.access.0.load(Relaxed)).filter(|access| *access != 0);
            first.access.0.store(eviction::accessed(before, policy, now_ms, |odds| odds - 1), Relaxed);
        }
    }

    fn candidate<'a>(&self, entry: &'a Entry, policy: EvictionPolicy, now_ms: u64) -> Option<Candidate<'a>> {
        let key = entry.item.key();
        let ttl_ms = match self.deadline(key) {
            Some(deadline) if !policy.is_volatile() || self.expires_at(key).is_some() => {
                self.stopwatches.resolve(deadline.at_ms, now_ms).saturating_sub(now_ms)
            }
            _ if policy.is_volatile() => return None,
            _ => u64::MAX,
        };
        let age_ms = eviction::age_ms(self.access(key, policy, now_ms)?, policy, now_ms);
        let measured = self.of_key(key, Section::Deadline).take(MEASURED_ITEMS);
        let (count, bytes) =
            measured.fold((0, 0), |(count, bytes), it| (count + 1, bytes + ITEM_OVERHEAD + it.bytes.len()));
        let items = if count < MEASURED_ITEMS { count } else { self.key_len(key, count) };
        let age_ms = if ttl_ms == 0 { u32::MAX.into() } else { age_ms };
        Some(Candidate {
            entry,
            items,
            figures: Cohort { bytes: (bytes * items / count) as u64, age_ms, ttl_ms },
        })
    }

    /// Up to `count` evictable keys. Keys are in hash order, so those from any `hand` on are a random sample. Advances the hand.
    fn sample(
        &self,
        policy: EvictionPolicy,
        count: usize,
        hand: &mut u64,
        now_ms: u64,
    ) -> Vec<Candidate<'_>> {
        let (candidate, visits_max) =
            (|entry| self.candidate(entry, policy, now_ms), 32 * count.max(COHORT_SAMPLES));
        if policy == EvictionPolicy::NoEviction {
            return Vec::new();
        }
        if policy == EvictionPolicy::VolatileTtl
            || (policy.is_volatile() && self.deadlines().len() * 8 < self.keys())
        {
            let mut seen = BTreeSet::new();
            let expiring =
                self.deadlines().range(0..visits_max).filter(|entry| seen.insert(entry.item.key()));
            return expiring.filter_map(candidate).take(count).collect();
        }
        let start = self.by_key().rank(|entry| entry.order.0 < *hand);
        let keys = [start..self.by_key().len(), 0..start].into_iter().flat_map(|mut ranks| {
            std::iter::from_fn(move || {
                let entry = self.by_key().range(ranks.clone()).next()?;
                ranks.start = self.rank_after_key(ranks.start, entry);
                Some(entry)
            })
        });
        keys.take(visits_max)
            .inspect(|entry| *hand = entry.order.0 + 1)
            .filter_map(candidate)
            .take(count)
            .collect()
    }
}

#[doc(hidden)]
impl Store {
    /// Sets the policy and the time with which the following merges record their accesses.
    pub fn set_merge_clock(&mut self, policy: EvictionPolicy, now_ms: u64) {
        self.merge_clock = (policy, now_ms);
    }

    /// This replica's reply to `OBJECT IDLETIME` or `OBJECT FREQ`; null for any other command.
    pub fn access_figure(&self, command: &Command, policy: EvictionPolicy, now_ms: u64) -> Value {
        let key = command.argument(2).filter(|key| self.items.kind_at(key, now_ms).is_some());
        let access = key.and_then(|key| self.items.access(key, policy, now_ms));
        match AccessFigure::asked_by(command).zip(access) {
            Some((figure, access)) => figure.of(access, policy, now_ms).unwrap_or_else(Value::Error),
            None => Value::Null,
        }
    }

    /// Estimates what the policy could evict, best candidates first.
    pub fn eviction_cohorts(&self, policy: EvictionPolicy, mut hand: u64, now_ms: u64) -> Vec<Cohort> {
        let sample = self.items.sample(policy, COHORT_SAMPLES, &mut hand, now_ms);
        let sampled_bytes: u64 = sample.iter().map(|key| key.figures.bytes).sum();
        let keys = if policy.is_volatile() { self.deadline_count() as u64 } else { u64::MAX };
        let all_bytes =
            (sampled_bytes / sample.len().max(1) as u64).saturating_mul(keys).min(self.memory_bytes() as u64);
        let scaled = |Candidate { figures, .. }| Cohort {
            bytes: (u128::from(all_bytes) * u128::from(figures.bytes)).div_ceil(sampled_bytes.into()) as u64,
            ..figures
        };
        eviction::into_cohorts(sample.into_iter().map(scaled).collect(), policy)
    }

    /// Chooses a bounded number of keys towards freeing `bytes`, among those that follow `hand`.
    pub fn victims(&self, policy: EvictionPolicy, mut bytes: u64, hand: &mut u64, now_ms: u64) -> Victims {
        let average_bytes = (self.memory_bytes() / self.key_count().max(1)).max(1);
        let wanted = VICTIMS_MAX.min(bytes as usize / average_bytes + 1);
        let is_by_age = !matches!(
            policy,
            EvictionPolicy::VolatileTtl | EvictionPolicy::VolatileRandom | EvictionPolicy::AllKeysRandom
        );
        let mut sample = self.items.sample(
            policy,
            if is_by_age { wanted * SAMPLES_PER_VICTIM } else { wanted },
            hand,
            now_ms,
        );
        if is_by_age {
            sample.sort_by_key(|key| !key.figures.age_ms);
        }
        let mut victims = Victims::default();
        for Candidate { entry, items, figures } in sample.into_iter().take(wanted) {
            if bytes == 0 || victims.items >= SWEEP_ITEMS {
                break;
            }
            bytes = bytes.saturating_sub(figures.bytes);
            victims.keys.push(entry.item.clone());
            victims.items += items;
        }
        victims
    }

    /// Deletes the keys. Returns their number.
    pub fn evict(&mut self, victims: &Victims, origin: Origin) -> (u64, Delta) {
        let (mut edit, mut evicted) = (Edit::new(self, origin), 0);
        // A reset is as large as its count, and stays while the count's writer is away.
        edit.leaves_resets = false;
        for key in victims.keys.iter().map(|item| item.key()) {
            if edit.check_deletion([key]).is_err() {
                continue;
            }
            if let Some(deadline) = edit.items().passed_deadline(key, origin.now_ms) {
                edit.expire(key, &deadline);
            } else if edit.delete_key(key) {
                edit.notify(Class::Evicted, "evicted", key);
                evicted += 1;
            }
        }
        (evicted, edit.finish())
    }
}
