//! One entry for each database, each keyspace's prefix and the busiest other prefixes.
//!
//! Entries belong to keys, not to keyspaces: `default` is the sum of those that no keyspace claims. So a prefix keeps its history when it
//! becomes a keyspace or stops being one.
//!
//! A prefix without an entry counts in entry [`REST`], and marks its commands in one of a few shared sets. If it gets an entry later, that
//! set tells what it may have used before.

use hashbrown::HashTable;
use keypact_data::internal::usage::prefix;

use super::samples::{Heaviest, Sampler, Sizes, hash};
use super::scope::{DATABASES, Scope, Scopes};
use super::usage::{Usage, Use, UseSet};

/// The entry of home 0: the keys of `default` whose prefix has no entry.
pub(crate) const REST: usize = 0;
/// Entries for prefixes that are no keyspaces.
pub(super) const PREFIXES_MAX: usize = 256;
const SHARED_SETS: usize = 256;
const TALLY_BITS: u32 = 10;
/// How often a prefix must be sampled before it may replace another. One sample says nothing about a rate.
const ADMISSION_SAMPLES: u32 = 4;
/// Counts halve after this many seconds, and the recent activity that decides admission after that many.
pub(super) const HALF_LIFE_TICKS: u64 = 600;
const ACTIVITY_HALF_LIFE_TICKS: u64 = 8;

/// Which profile a query is about.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) enum Subject {
    Default,
    /// A home other than 0.
    Database(u8),
    Prefix(Vec<u8>),
}

#[derive(Default)]
pub(crate) struct Entry {
    /// The prefix, or the name of a database's keyspace.
    pub(super) name: Vec<u8>,
    /// Whether its keys are outside `default`.
    pub(super) is_claimed: bool,
    /// An operator has asked for it, so no busier prefix replaces it.
    is_pinned: bool,
    activity: u64,
    pub(super) usage: Usage,
    /// Requests that another entry of `default` has counted too.
    pub(super) repeated: Usage,
    /// What may have been used without being counted.
    pub(super) possible: UseSet,
    sampler: Sampler,
    pub(super) hot_keys: Heaviest<64>,
    pub(super) sizes: Sizes,
    /// When the counting began, and when it would have to have begun for the decayed counts to give the right rates.
    pub(super) started_ns: u64,
    pub(super) window_start_ns: u64,
}

impl Entry {
    /// Halves the counts and their window, which keeps the rates.
    fn halve(&mut self, now_ns: u64) {
        self.usage.halve();
        self.repeated.halve();
        self.hot_keys.halve();
        self.sizes.halve();
        self.window_start_ns += now_ns.saturating_sub(self.window_start_ns) / 2;
    }

    fn clear(&mut self, now_ns: u64) {
        let Entry { name, is_claimed, is_pinned, activity, .. } = std::mem::take(self);
        let started_ns = now_ns;
        let window_start_ns = now_ns;
        *self =
            Entry { name, is_claimed, is_pinned, activity, started_ns, window_start_ns, ..Entry::default() };
    }
}

/// Counts equal commands in one scope until they are added to its entry. Finding it takes no search.
#[derive(Clone, Copy, Default)]
struct Tally {
    scope: u64,
    /// See [`Use::signature`]. No command has 0.
    signature: u64,
    entry: usize,
    used: Use,
}

impl Tally {
    #[inline(always)]
    fn index(scope: Scope, signature: u64) -> usize {
        ((scope.0.rotate_left(32) ^ signature).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - TALLY_BITS))
            as usize
    }

    fn flush(&mut self, entries: &mut [Entry]) {
        if self.used.count > 0 {
            entries[self.entry].activity += self.used.count;
            entries[self.entry].usage.count(self.used);
            self.used.count = 0;
        }
    }
}

pub(crate) struct Table {
    tallies: Box<[Tally; 1 << TALLY_BITS]>,
    scopes: Scopes,
    now_ns: u64,
    ticks: u64,
    homes: [u8; DATABASES],
    /// The homes, then the prefixes.
    pub(crate) entries: Vec<Entry>,
    index: HashTable<(Scope, usize)>,
    unclaimed: usize,
    shared_sets: Vec<UseSet>,
    /// What was used with more prefixes than were looked at, and has not been added to all sets yet.
    anywhere: UseSet,
    /// The busiest prefixes without an entry.
    candidates: Heaviest<64>,
}

impl Table {
    pub(super) fn new(seed: u64, now_ns: u64) -> Table {
        let home = |home| Entry { is_claimed: home != REST, ..Entry::default() };
        let mut table = Table {
            tallies: Box::new([Tally::default(); 1 << TALLY_BITS]),
            scopes: Scopes::new(seed),
            now_ns,
            ticks: 0,
            homes: std::array::from_fn(|database| database as u8),
            entries: (0..DATABASES).map(home).collect(),
            index: HashTable::new(),
            unclaimed: 0,
            shared_sets: vec![UseSet::default(); SHARED_SETS],
            anywhere: UseSet::default(),
            candidates: Heaviest::default(),
        };
        table.reset(None, now_ns);
        table
    }

    #[inline]
    pub(super) fn hash(&self, bytes: &[u8]) -> u64 {
        hash(self.scopes.seed, bytes)
    }

    #[inline]
    fn scope_of(&self, prefix: &[u8]) -> Scope {
        Scope::of_prefix(self.scopes.seed, prefix)
    }

    #[inline]
    fn find(&self, scope: Scope) -> Option<usize> {
        if scope.0 < DATABASES as u64 {
            return Some(scope.0 as usize);
        }
        self.index.find(scope.0, |(known, _)| *known == scope).map(|(_, at)| *at)
    }

    #[inline(always)]
    pub(super) fn scope_of_key(&mut self, database: u8, key: &[u8]) -> Scope {
        match self.homes[usize::from(database) % DATABASES] {
            0 => self.scopes.of_key(key),
            home => Scope(home.into()),
        }
    }

    /// The entry of a key with this scope. A new prefix gets one while there is capacity.
    #[inline]
    pub(super) fn entry_of(&mut self, scope: Scope, key: &[u8]) -> Option<usize> {
        match self.find(scope) {
            None if self.unclaimed < PREFIXES_MAX => Some(self.admit(prefix(key))),
            found => found,
        }
    }

    /// The scope of a key, and its entry.
    pub(super) fn resolve_key(&mut self, database: u8, key: &[u8]) -> (Scope, Option<usize>) {
        let scope = self.scope_of_key(database, key);
        (scope, self.entry_of(scope, key))
    }

    /// The scope of the keyspace with this name, if this node knows of one.
    pub(super) fn keyspace_scope(&self, name: &[u8]) -> Option<Scope> {
        Some(match self.subject_of_keyspace(name)? {
            Subject::Default => Scope(0),
            Subject::Database(home) => Scope(home.into()),
            Subject::Prefix(prefix) => self.scope_of(&prefix),
        })
    }

    pub(crate) fn subject_of_keyspace(&self, name: &[u8]) -> Option<Subject> {
        if name == b"default" {
            return Some(Subject::Default);
        }
        let home = self.entries[..DATABASES].iter().position(|it| !name.is_empty() && it.name == name);
        if let Some(home) = home {
            return Some(Subject::Database(home as u8));
        }
        let entry = self.prefix_entry(name)?;
        entry.is_claimed.then(|| Subject::Prefix(name.to_vec()))
    }

    pub(super) fn prefix_entry(&self, prefix: &[u8]) -> Option<&Entry> {
        Some(&self.entries[self.find(self.scope_of(prefix))?])
    }

    pub(super) fn database_entry(&self, home: u8) -> &Entry {
        &self.entries[usize::from(home) % DATABASES]
    }

    /// What a prefix without an entry may have used.
    pub(super) fn shared_set(&self, prefix: &[u8]) -> &UseSet {
        &self.shared_sets[self.scope_of(prefix).0 as usize % SHARED_SETS]
    }

    /// Counts a request if an equal one has a tally in this scope, and if it is no sample. Returns whether it did.
    #[inline(always)]
    pub(super) fn count_again(&mut self, scope: Scope, signature: u64) -> bool {
        let tally = &mut self.tallies[Tally::index(scope, signature)];
        let is_counted = tally.scope == scope.0
            && tally.signature == signature
            && self.entries[tally.entry].sampler.skip();
        tally.used.count += u64::from(is_counted);
        is_counted
    }

    #[inline]
    pub(super) fn count(&mut self, (scope, entry): (Scope, Option<usize>), used: Use, is_repeat: bool) {
        if entry.is_none() {
            self.shared_sets[scope.0 as usize % SHARED_SETS].insert(used.id, used.features);
        }
        let (scope, entry) = entry.map_or((Scope(0), REST), |entry| (scope, entry));
        if is_repeat {
            self.entries[entry].activity += used.count;
            return self.entries[entry].repeated.count(used);
        }
        let signature = used.signature();
        let tally = &mut self.tallies[Tally::index(scope, signature)];
        if tally.scope == scope.0 && tally.signature == signature {
            tally.used.count += used.count;
        } else {
            tally.flush(&mut self.entries);
            *tally = Tally { scope: scope.0, signature, entry, used };
        }
    }

    fn flush(&mut self) {
        for tally in self.tallies.iter_mut() {
            tally.flush(&mut self.entries);
        }
    }

    /// Counts one command in several scopes, but once in the sum of `default`.
    pub(super) fn count_all(&mut self, scopes: &[Scope], used: Use) {
        let mut is_in_default = false;
        for &scope in scopes {
            let entry = self.find(scope);
            let is_claimed = entry.is_some_and(|at| self.entries[at].is_claimed);
            let is_repeat = !is_claimed && is_in_default;
            is_in_default |= !is_claimed;
            self.count((scope, entry), used, is_repeat);
        }
    }

    /// The command may have been used with any keys.
    pub(super) fn count_anywhere(&mut self, used: Use) {
        self.anywhere.insert(used.id, used.features);
    }

    /// See [`Sampler::next`].
    #[inline(always)]
    pub(super) fn next_sample(&mut self, entry: Option<usize>) -> Option<u64> {
        self.entries[entry.unwrap_or(REST)].sampler.next()
    }

    pub(super) fn sample_key(&mut self, database: u8, key: &[u8], weight: u64) {
        let (_, entry) = self.resolve_key(database, key);
        self.entries[entry.unwrap_or(REST)].hot_keys.add(key, weight);
        if entry.is_none() {
            self.consider(prefix(key), weight);
        }
    }

    pub(super) fn sample_size(&mut self, scope: Scope, bytes: usize, weight: u64) {
        let at = self.find(scope).unwrap_or(REST);
        self.entries[at].sizes.record(bytes as u64, weight);
    }

    /// Gives a prefix the entry of one that is less than half as busy.
    fn consider(&mut self, prefix: &[u8], weight: u64) {
        let candidate = self.candidates.add(prefix, weight);
        let samples = candidate.samples;
        let activity = candidate.weight;
        if !samples.is_multiple_of(ADMISSION_SAMPLES) {
            return;
        }
        self.flush();
        if let Some(victim) = self.least_busy()
            && !self.entries[victim].is_pinned
            && 2 * self.entries[victim].activity < activity
        {
            self.evict(victim);
            let at = self.admit(prefix);
            // It has had no time to show its rate.
            self.entries[at].activity = activity;
        }
    }

    /// O(entries).
    fn least_busy(&self) -> Option<usize> {
        let unclaimed =
            self.entries.iter().enumerate().skip(DATABASES).filter(|(_, entry)| !entry.is_claimed);
        unclaimed.min_by_key(|(_, entry)| (entry.is_pinned, entry.activity)).map(|(at, _)| at)
    }

    #[cold]
    fn admit(&mut self, prefix: &[u8]) -> usize {
        let scope = self.scope_of(prefix);
        let at = self.entries.len();
        let rest = &self.entries[REST];
        let possible = self.shared_set(prefix).clone();
        // A prefix that cannot have been used has been observed all along.
        let window_start_ns = if possible == UseSet::default() { rest.window_start_ns } else { self.now_ns };
        let started_ns = rest.started_ns;
        self.entries.push(Entry {
            name: prefix.to_vec(),
            possible,
            started_ns,
            window_start_ns,
            ..Entry::default()
        });
        self.index.insert_unique(scope.0, (scope, at), |(scope, _)| scope.0);
        self.unclaimed += 1;
        at
    }

    fn evict(&mut self, at: usize) {
        assert!(at >= DATABASES && !self.entries[at].is_claimed, "keyspaces keep their entries");
        self.flush();
        let entry = self.entries.swap_remove(at);
        self.reindex();
        let scope = self.scope_of(&entry.name);
        let set = &mut self.shared_sets[scope.0 as usize % SHARED_SETS];
        set.add(&entry.possible);
        set.add_usage(&entry.usage);
        set.add_usage(&entry.repeated);
        let rest = &mut self.entries[REST];
        rest.usage.add(&entry.usage);
        rest.repeated.add(&entry.repeated);
        rest.sizes.add(&entry.sizes);
    }

    /// Follows a change of the entries' positions. O(entries).
    fn reindex(&mut self) {
        assert!(
            self.tallies.iter().all(|tally| tally.used.count == 0),
            "tallies are flushed before their entries move"
        );
        self.tallies.fill(Tally::default());
        self.index.clear();
        for (at, entry) in self.entries.iter().enumerate().skip(DATABASES) {
            let scope = Scope::of_prefix(self.scopes.seed, &entry.name);
            self.index.insert_unique(scope.0, (scope, at), |(scope, _)| scope.0);
        }
        self.unclaimed = self.entries[DATABASES..].iter().filter(|entry| !entry.is_claimed).count();
    }

    fn trim(&mut self, unclaimed_max: usize) {
        while self.unclaimed > unclaimed_max
            && let Some(victim) = self.least_busy()
        {
            self.evict(victim);
        }
    }

    /// Takes the home of each database, and the name and home of each keyspace but `default`. O(keyspaces).
    pub(super) fn set_claims(&mut self, homes: [u8; DATABASES], keyspaces: &[(String, u8)]) {
        self.homes = homes;
        for entry in &mut self.entries[..DATABASES] {
            entry.name.clear();
        }
        for entry in &mut self.entries[DATABASES..] {
            entry.is_claimed = false;
        }
        for (name, home) in keyspaces {
            let at = match usize::from(*home) {
                REST => {
                    self.find(self.scope_of(name.as_bytes())).unwrap_or_else(|| self.admit(name.as_bytes()))
                }
                home => home,
            };
            name.as_bytes().clone_into(&mut self.entries[at].name);
            self.entries[at].is_claimed = true;
        }
        self.unclaimed = self.entries[DATABASES..].iter().filter(|entry| !entry.is_claimed).count();
        self.trim(PREFIXES_MAX);
    }

    /// Call it before reading the counts or the sets of possible uses. O(entries).
    pub(super) fn settle(&mut self) {
        self.flush();
        let anywhere = std::mem::take(&mut self.anywhere);
        if anywhere != UseSet::default() {
            let sets = self.entries.iter_mut().map(|entry| &mut entry.possible);
            for set in sets.chain(&mut self.shared_sets) {
                set.add(&anywhere);
            }
        }
    }

    /// Runs once a second. O(entries).
    pub(super) fn tick(&mut self, now_ns: u64) {
        self.now_ns = now_ns;
        self.ticks += 1;
        self.flush();
        for entry in &mut self.entries {
            entry.sampler.tick();
        }
        if self.ticks.is_multiple_of(ACTIVITY_HALF_LIFE_TICKS) {
            for entry in &mut self.entries {
                entry.activity /= 2;
            }
            self.candidates.halve();
        }
        // Spread over the ticks, a sum of entries would mix different windows.
        if self.ticks.is_multiple_of(HALF_LIFE_TICKS) {
            for entry in &mut self.entries {
                entry.halve(now_ns);
            }
        }
    }

    /// Forgets one profile, or all. A prefix that is named keeps an entry from then on.
    pub(crate) fn reset(&mut self, subject: Option<&Subject>, now_ns: u64) {
        self.settle();
        self.now_ns = now_ns;
        match subject {
            Some(Subject::Database(home)) => self.entries[usize::from(*home) % DATABASES].clear(now_ns),
            Some(Subject::Prefix(prefix)) => {
                let at = self.find(self.scope_of(prefix)).unwrap_or_else(|| {
                    self.trim(PREFIXES_MAX - 1);
                    self.admit(prefix)
                });
                self.entries[at].clear(now_ns);
                self.entries[at].is_pinned = true;
            }
            Some(Subject::Default) | None => {
                let prefixes = self.entries.split_off(DATABASES);
                let is_kept = |entry: &Entry| entry.is_claimed || (entry.is_pinned && subject.is_some());
                self.entries.extend(prefixes.into_iter().filter(is_kept));
                self.reindex();
                for entry in &mut self.entries {
                    if subject.is_none() || !entry.is_claimed {
                        entry.clear(now_ns);
                    }
                }
                self.shared_sets.fill(UseSet::default());
                self.candidates = Heaviest::default();
            }
        }
    }
}
