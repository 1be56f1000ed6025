//! Choosing keys to evict. Access information is local, so the leader chooses and logs the keys.

use super::contents::entry_bytes;
use super::local::Local;
use super::slot::{ACCESS_BITS, Slot};
use super::{BUCKETS, Location, Store};

const MAX_VICTIMS: usize = 1024;
/// The total length of the keys after which an eviction entry takes no more.
const MAX_VICTIM_KEY_BYTES: usize = 256 * 1024;
pub(crate) const SAMPLES_PER_VICTIM: usize = 10;
const ACCESS_MASK: u32 = (1 << ACCESS_BITS) - 1;
/// The logarithmic access counter of a new key, and its growth factor: Redis's defaults.
const INITIAL_FREQUENCY: u32 = 5;
const FREQUENCY_FACTOR: u32 = 10;

/// The keys sampled for [`Store::cohorts`].
pub(crate) const COHORT_SAMPLES: usize = 64;
/// The age that stands for a new key's access counter. It halves with each step of the counter.
const INITIAL_FREQUENCY_AGE_MS: u64 = 30_000;

/// Evictable keys of similar age, by which partitions are compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cohort {
    /// Their estimated size.
    pub bytes: u64,
    /// The time since the last access to the youngest of them. Under LFU, it is derived from the access counter.
    pub age_ms: u64,
    /// The time until the last of them expires; `u64::MAX` if one never does.
    pub ttl_ms: u64,
}

/// Which keys a full keyspace evicts, as Redis's `maxmemory-policy`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum EvictionPolicy {
    /// None: writes that need memory are refused.
    #[default]
    NoEviction,
    /// The least recently used.
    AllKeysLru,
    /// The least frequently used.
    AllKeysLfu,
    /// Any.
    AllKeysRandom,
    /// The least recently used with an expiry.
    VolatileLru,
    /// The least frequently used with an expiry.
    VolatileLfu,
    /// Any with an expiry.
    VolatileRandom,
    /// Those that expire first.
    VolatileTtl,
}

use EvictionPolicy::*;

/// In the order of the variants, followed by aliases.
const NAMES: [(&str, EvictionPolicy); 11] = [
    ("noeviction", NoEviction),
    ("allkeys-lru", AllKeysLru),
    ("allkeys-lfu", AllKeysLfu),
    ("allkeys-random", AllKeysRandom),
    ("volatile-lru", VolatileLru),
    ("volatile-lfu", VolatileLfu),
    ("volatile-random", VolatileRandom),
    ("volatile-ttl", VolatileTtl),
    ("lru", AllKeysLru),
    ("lfu", AllKeysLfu),
    ("ttl", VolatileTtl),
];

impl EvictionPolicy {
    /// Reads Redis's name of a policy, or `lru`, `lfu` or `ttl`, in any case.
    pub fn parse(name: &[u8]) -> Option<EvictionPolicy> {
        NAMES.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())).map(|(_, policy)| *policy)
    }

    /// Redis's name of the policy.
    pub fn name(self) -> &'static str {
        NAMES[self as usize].0
    }

    pub(crate) fn is_volatile(self) -> bool {
        matches!(self, VolatileLru | VolatileLfu | VolatileRandom | VolatileTtl)
    }

    #[inline]
    pub(crate) fn is_lfu(self) -> bool {
        matches!(self, AllKeysLfu | VolatileLfu)
    }
}

/// Seconds since the last access, modulo 48 days.
pub(crate) fn idle_seconds(access: u32, now_ms: u64) -> u32 {
    ((now_ms / 1000) as u32).wrapping_sub(access) & ACCESS_MASK
}

/// Under LFU the access information is a minute and an 8-bit counter, which loses one for every idle minute.
pub(crate) fn frequency(access: u32, now_ms: u64) -> u32 {
    (access & 0xff).saturating_sub(idle_minutes(access, now_ms))
}

fn idle_minutes(access: u32, now_ms: u64) -> u32 {
    ((now_ms / 60_000) as u32).wrapping_sub(access >> 8) & (ACCESS_MASK >> 8)
}

/// How long ago a key was used, on one scale for all policies. Under LFU the order is that of the counters.
pub(crate) fn age_ms(access: u32, policy: EvictionPolicy, now_ms: u64) -> u64 {
    if !policy.is_lfu() {
        return u64::from(idle_seconds(access, now_ms)) * 1000 + now_ms % 1000;
    }
    let at_zero_ms = INITIAL_FREQUENCY_AGE_MS << INITIAL_FREQUENCY;
    match frequency(access, now_ms) {
        0 => at_zero_ms.max(u64::from(idle_minutes(access, now_ms)) * 60_000),
        count => at_zero_ms.checked_shr(count).unwrap_or(0),
    }
}

/// The access information of a key that is used now. `draw` returns a random number below its argument.
#[inline]
pub(crate) fn accessed(
    previous: Option<u32>,
    policy: EvictionPolicy,
    now_ms: u64,
    draw: impl FnOnce(usize) -> usize,
) -> u32 {
    if !policy.is_lfu() {
        return (now_ms / 1000) as u32;
    }
    let count = previous.map_or(INITIAL_FREQUENCY, |previous| {
        let count = frequency(previous, now_ms);
        let odds = count.saturating_sub(INITIAL_FREQUENCY) * FREQUENCY_FACTOR + 1;
        count + u32::from(count < 0xff && draw(odds as usize) == 0)
    });
    ((now_ms / 60_000) as u32) << 8 | count
}

/// Groups sampled keys, best candidates first. Cohorts double in size, since the first ones decide.
pub(crate) fn into_cohorts(mut keys: Vec<Cohort>, policy: EvictionPolicy) -> Vec<Cohort> {
    if policy != VolatileTtl {
        keys.sort_by_key(|key| !key.age_ms);
    }
    let (mut cohorts, mut start) = (Vec::new(), 0);
    while start < keys.len() {
        let end = (2 * start).clamp(1, keys.len());
        cohorts.extend(keys[start..end].iter().copied().reduce(|sum, key| Cohort {
            bytes: sum.bytes + key.bytes,
            age_ms: sum.age_ms.min(key.age_ms),
            ttl_ms: sum.ttl_ms.max(key.ttl_ms),
        }));
        start = end;
    }
    cohorts
}

impl Local {
    /// Records an access to `slot`, which continues the history of `previous`.
    #[inline]
    pub(crate) fn touch(&self, slot: &Slot, previous: Option<&Slot>) {
        let draw = |odds| self.sampling.draw(odds);
        slot.set_access(accessed(previous.map(Slot::access), self.policy, self.access_ms.get(), draw));
    }

    /// Moves the access clock forward. It never goes back, or a recent access would look 48 days old.
    #[inline]
    pub(crate) fn observe_time(&self, now_ms: u64) {
        self.access_ms.set(self.access_ms.get().max(now_ms));
    }
}

impl Store {
    /// Sets whichever of a key's idle time and access counter the policy tracks.
    pub(crate) fn restore_access(&self, key: &[u8], idle_seconds: Option<u64>, frequency: Option<u8>) {
        let Some(slot) = self.find(key) else { return };
        match (self.local.policy.is_lfu(), idle_seconds, frequency) {
            (true, _, Some(count)) => slot.set_access(slot.access() & !0xff | u32::from(count)),
            // Half the clock's range, so that the key does not soon look new again.
            (false, Some(idle), _) => {
                slot.set_access(slot.access().wrapping_sub(idle.min((ACCESS_MASK / 2).into()) as u32))
            }
            _ => {}
        }
    }

    /// The best candidates for freeing `excess` bytes, the very best first.
    pub(crate) fn victims(&self, excess: u64) -> Vec<&[u8]> {
        let average = self.contents.memory_bytes() / self.contents.len().max(1) as u64;
        // A few spare victims cover the writes that are applied before the entry.
        let wanted = MAX_VICTIMS.min((excess / average.max(1)) as usize + 4);
        let mut sample = self.sample(wanted * SAMPLES_PER_VICTIM);
        let now_ms = self.local.access_ms.get();
        match self.local.policy {
            AllKeysLru | VolatileLru => sample.sort_by_key(|slot| !idle_seconds(slot.access(), now_ms)),
            AllKeysLfu | VolatileLfu => {
                sample.sort_by_key(|slot| (frequency(slot.access(), now_ms), !entry_bytes(slot)))
            }
            _ => {}
        }
        let mut key_bytes = 0;
        let fits = |key: &&[u8]| {
            key_bytes += key.len();
            key_bytes == key.len() || key_bytes <= MAX_VICTIM_KEY_BYTES
        };
        sample
            .into_iter()
            .map(Slot::key)
            .filter(|key| self.scope.owns(key))
            .take(wanted)
            .take_while(fits)
            .collect()
    }

    /// Estimates what the policy could evict, best candidates first.
    pub(crate) fn cohorts(&self) -> Vec<Cohort> {
        let (policy, now_ms) = (self.local.policy, self.local.access_ms.get());
        let sample = self.sample(COHORT_SAMPLES);
        let sampled_bytes: u64 = sample.iter().map(|slot| entry_bytes(slot)).sum();
        let all_bytes = match policy.is_volatile() {
            true => sampled_bytes / sample.len().max(1) as u64 * self.contents.deadlines.len() as u64,
            false => u64::MAX,
        }
        .min(self.contents.memory_bytes());
        let cohort = |slot: &Slot| Cohort {
            bytes: (u128::from(all_bytes) * u128::from(entry_bytes(slot))).div_ceil(sampled_bytes.into())
                as u64,
            age_ms: age_ms(slot.access(), policy, now_ms),
            ttl_ms: slot.deadline().map_or(u64::MAX, |deadline_ms| deadline_ms.saturating_sub(now_ms)),
        };
        let keys: Vec<Cohort> =
            sample.into_iter().filter(|slot| self.scope.owns(slot.key())).map(cohort).collect();
        into_cohorts(keys, policy)
    }

    pub(crate) fn expiring_bytes(&self) -> u64 {
        let contents = &self.contents;
        let sample = contents.deadlines.iter().take(COHORT_SAMPLES);
        let sampled_bytes: u64 =
            sample.map(|(deadline, at)| entry_bytes(contents.expiring(deadline, at))).sum();
        let count = contents.deadlines.len();
        sampled_bytes / count.clamp(1, COHORT_SAMPLES) as u64 * count as u64
    }

    pub(crate) fn largest_key(&self, count: usize) -> Option<(&[u8], u64)> {
        let sizes = self.contents.iter().take(count).map(|slot| (slot.key(), entry_bytes(slot)));
        sizes.max_by_key(|(_, bytes)| *bytes)
    }

    fn sample(&self, count: usize) -> Vec<&Slot> {
        let contents = &self.contents;
        // Keys are in hash order, so a run from a random location is a random sample.
        let start = Location::of_rank(self.local.sampling.draw(BUCKETS << 32) as u64);
        let run = contents.iter_from(start).map(|(_, slot)| slot).chain(contents.iter()).take(contents.len());
        match self.local.policy {
            NoEviction => Vec::new(),
            _ if self.target.is_importing => Vec::new(),
            AllKeysLru | AllKeysLfu | AllKeysRandom => run.take(count).collect(),
            // Where few keys expire, the run would be long; those that expire first are the sample.
            policy if policy == VolatileTtl || contents.deadlines.len() * 32 < contents.len() => contents
                .deadlines
                .iter()
                .take(count)
                .map(|(deadline, at)| contents.expiring(deadline, at))
                .collect(),
            _ => run.filter(|slot| slot.deadline().is_some()).take(count).collect(),
        }
    }
}
