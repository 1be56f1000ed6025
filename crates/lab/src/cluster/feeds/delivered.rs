//! What one reader has received since it started, and the checks of each further transaction.
//!
//! | property | must hold |
//! |---|---|
//! | `feed-in-order` | a counter rises by one in each change |
//! | `feed-once` | no transaction id or marker comes twice |
//! | `feed-whole` | a marker's keys come in one transaction, whose changes have one id and one time |
//! | `feed-after-causes` | a copy of a counter follows the change that it has read |
//! | `constant-total` | the bank in the mirror sums to zero after each transaction, and after a scan |
//! | `feed-complete` | an empty reply follows every marker that was acknowledged before the call |
//! | `feed-from-now` | `$` gives no marker that was acknowledged before the call |
//! | `only-committed` | no refused marker comes |
//! | `feed-times` | no change is older than its key's previous one, or than the change that it has read |

use std::collections::{BTreeMap, BTreeSet};

use keypact_checker::internal::{Content, Mirror, Text};
use keypact_simulator::Violation;

use super::change::Change;
use super::facts::{Facts, Flushes, NAMES, owner};
use super::scope::Scope;
use crate::clients::require;

/// A keyspace and a key.
type Name = (String, String);

#[derive(Clone, Debug, Default)]
pub(super) struct Delivered {
    /// Only if the reader started from a scan, or before the first write.
    pub(super) mirror: Option<Mirror>,
    /// Every marker that was sent from then on must come.
    pub(super) complete_from_ns: u64,
    /// No marker may come that was acknowledged earlier.
    pub(super) absent_before_ns: u64,
    counters: BTreeMap<Name, u64>,
    times_ms: BTreeMap<Name, u64>,
    transactions: BTreeSet<Text>,
    markers: BTreeSet<usize>,
}

impl Delivered {
    pub(super) fn with_mirror() -> Delivered {
        Delivered { mirror: Some(Mirror::default()), ..Delivered::default() }
    }

    /// `None` if the reader cannot know its value.
    fn counter(&self, name: &Name) -> Option<u64> {
        self.counters.get(name).copied().or(self.mirror.is_some().then_some(0))
    }

    /// Takes a change of a scan or a transaction, without regard to the order.
    pub(super) fn apply(&mut self, change: &Change, scope: &Scope) -> Result<(), Violation> {
        let Change { keyspace, operation, values, .. } = change;
        let key = change.key.as_deref();
        require(scope.allows(keyspace, key) && change.database == 0, "feed-in-scope", || {
            format!("it did not ask for {change:?}")
        })?;
        if let Some(mirror) = &mut self.mirror
            && let Err(error) = mirror.apply(keyspace, key, operation, values)
        {
            return Err(Violation::new("mirror-accepts", format!("{change:?} is refused, because {error}")));
        }
        match key {
            // A change without a key is a flush.
            None => {
                for (_, value) in self.counters.iter_mut().filter(|((owner, _), _)| owner == keyspace) {
                    *value = 0;
                }
            }
            Some(key) if key.ends_with('c') => {
                self.counters.insert((keyspace.clone(), key.to_owned()), change.number('c').unwrap_or(0));
            }
            Some(_) => self.markers.extend(change.number('m').map(|index| index as usize)),
        }
        Ok(())
    }

    pub(super) fn take_transaction(
        &mut self,
        changes: &[Change],
        scope: &Scope,
        facts: &mut Facts,
    ) -> Result<(), Violation> {
        let describe = || format!("{changes:?}");
        let Some(Change { transaction: Some(id), time_ms, keyspace, .. }) = changes.first() else {
            return Err(Violation::new(
                "expected-reply",
                format!("a transaction without an id: {changes:?}"),
            ));
        };
        let is_uniform =
            |change: &Change| change.transaction.as_ref() == Some(id) && change.time_ms == *time_ms;
        require(changes.iter().all(is_uniform), "feed-whole", describe)?;
        let is_new = self.transactions.insert(id.clone());
        require(is_new, "feed-once", || format!("a repeated id: {changes:?}"))?;
        if let Some(index) = changes.iter().find_map(|change| change.number('m')) {
            self.check_marker(index as usize, changes, scope, facts)?;
        }
        for change in changes {
            self.check_order(change, facts)?;
            self.check_dependency(change, scope, facts)?;
            self.apply(change, scope)?;
            facts.counters.add(counter_of(change), 1);
        }
        let spans_keyspaces = changes.iter().any(|change| change.keyspace != *keyspace);
        facts.counters.add("cross-partition-delivered", spans_keyspaces.into());
        let touches_bank = |change: &Change| change.key.as_ref().is_none_or(|key| key.ends_with(['a', 'q']));
        if changes.iter().any(touches_bank) { self.check_total(scope, facts, describe) } else { Ok(()) }
    }

    fn check_marker(
        &self,
        index: usize,
        changes: &[Change],
        scope: &Scope,
        facts: &mut Facts,
    ) -> Result<(), Violation> {
        facts.markers[index].is_delivered = true;
        let marker = &facts.markers[index];
        let describe = || format!("{marker:?} came as {changes:?}");
        marker.check()?;
        require(!self.markers.contains(&index), "feed-once", describe)?;
        let is_new = marker.acknowledged_ns.is_none_or(|at_ns| at_ns >= self.absent_before_ns);
        require(is_new, "feed-from-now", describe)?;
        let has_come = |key: &String| changes.iter().any(|change| change.key.as_ref() == Some(key));
        require(
            marker.keys.iter().filter(|key| scope.covers(key, facts)).all(has_come),
            "feed-whole",
            describe,
        )
    }

    fn check_order(&mut self, change: &Change, facts: &mut Facts) -> Result<(), Violation> {
        let Some(key) = &change.key else { return Ok(()) };
        let name = (change.keyspace.clone(), key.clone());
        if let (Some(after), Some(before)) = (change.number('c'), self.counter(&name)) {
            require(after == before + 1, "feed-in-order", || {
                format!("{change:?} follows the value {before}")
            })?;
        }
        let previous_ms = self.times_ms.insert(name, change.time_ms);
        check_time(change, previous_ms, facts);
        Ok(())
    }

    fn check_dependency(&self, change: &Change, scope: &Scope, facts: &mut Facts) -> Result<(), Violation> {
        let Some(read) = change.number('w') else { return Ok(()) };
        let source = change.key.as_ref().and_then(|key| key.strip_suffix('w')?.split_once('='));
        let (_, key) = source.expect("the name of a copy has that of its counter");
        let name = (NAMES[owner(key)].to_owned(), key.to_owned());
        // A flush may come between the counter and its copy.
        let is_checked = facts.flushes == Flushes::None && scope.covers(key, facts);
        let Some(delivered) = self.counter(&name).filter(|_| is_checked) else { return Ok(()) };
        facts.counters.add("dependency-checked", 1);
        check_time(change, self.times_ms.get(&name).copied().filter(|_| delivered == read), facts);
        require(delivered >= read, "feed-after-causes", || {
            format!("{change:?} came while {key} was {delivered}")
        })
    }

    pub(super) fn check_total(
        &self,
        scope: &Scope,
        facts: &mut Facts,
        describe_cause: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        let Some(mirror) = self.mirror.as_ref().filter(|_| scope.covers_bank(facts)) else { return Ok(()) };
        let amounts = mirror.keys.iter().filter_map(|((_, key), (content, _))| match content {
            Content::String(balance) if key.ends_with('a') => balance.parse::<i64>(),
            Content::List(coins) if key.ends_with('q') => Some(coins.len() as i64),
            _ => None,
        });
        let total: i64 = amounts.sum();
        facts.counters.add("total-checked", 1);
        require(total == 0, "constant-total", || format!("the total is {total} after {}", describe_cause()))
    }

    /// The reader has been told that it has everything that was acknowledged before `until_ns`.
    pub(super) fn check_complete(
        &self,
        until_ns: u64,
        scope: &Scope,
        facts: &mut Facts,
    ) -> Result<(), Violation> {
        for (index, marker) in facts.markers.iter().enumerate() {
            let is_missing = marker.sent_ns >= self.complete_from_ns
                && marker.acknowledged_ns.is_some_and(|at_ns| at_ns < until_ns)
                && !self.markers.contains(&index)
                && marker.keys.iter().any(|key| scope.covers(key, facts));
            require(!is_missing, "feed-complete", || {
                format!("told that nothing is left, but no marker {index}: {marker:?}")
            })?;
        }
        facts.counters.add("completeness-checked", 1);
        Ok(())
    }
}

fn check_time(change: &Change, earlier_ms: Option<u64>, facts: &mut Facts) {
    if let Some(earlier_ms) = earlier_ms.filter(|earlier_ms| *earlier_ms > change.time_ms) {
        let detail = format!("{change:?} depends on a change at {earlier_ms}");
        facts.time_violation.get_or_insert(Violation::new("feed-times", detail));
    }
}

fn counter_of(change: &Change) -> &'static str {
    match (&*change.cause, &*change.operation) {
        ("expired", "hdel") => "field-expiry-delivered",
        ("expired", _) => "expiry-delivered",
        ("evicted", _) => "eviction-delivered",
        (_, "flush") => "flush-delivered",
        (_, "xclaim" | "xnack") => "pending-entry-delivered",
        _ => "write-delivered",
    }
}
