//! No-wait key locks. A transaction acquires all of its locks at once or none, so there are no wait queues
//! and no deadlocks.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;

use super::message::{Lock, Mode, TransactionId};

/// The transactions that hold the lock on one key.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Holder {
    /// The holders of a shared lock: non-empty, sorted and distinct.
    Shared(Vec<TransactionId>),
    /// The holder of an exclusive lock.
    Exclusive(TransactionId),
}

/// The no-wait lock table of a participant's leader.
///
/// Invariant: `held` lists, for each transaction, exactly the keys in `keys` that it holds.
#[derive(Clone, Default, Debug)]
pub struct Locks {
    /// The holders of each locked key.
    keys: BTreeMap<Bytes, Holder>,
    /// The keys that each transaction holds.
    held: BTreeMap<TransactionId, Vec<Bytes>>,
}

impl Locks {
    /// A transaction other than `owner` whose lock on `key` conflicts with `mode`, if there is one. O(log
    /// keys).
    #[must_use]
    pub fn conflict(&self, owner: Option<TransactionId>, key: &[u8], mode: Mode) -> Option<TransactionId> {
        match (self.keys.get(key)?, mode) {
            (Holder::Exclusive(holder), _) => (Some(*holder) != owner).then_some(*holder),
            (Holder::Shared(_), Mode::Shared) => None,
            (Holder::Shared(holders), Mode::Exclusive) => {
                holders.iter().copied().find(|holder| Some(*holder) != owner)
            }
        }
    }

    /// Acquires all of `locks` for `owner`, or none of them. It keeps the locks that it already holds, and
    /// may upgrade a shared lock that it holds alone. O(locks log keys).
    ///
    /// # Errors
    /// The holder of the first conflicting lock. Nothing has changed.
    pub fn take(&mut self, owner: TransactionId, locks: &[Lock]) -> Result<(), TransactionId> {
        self.take_over(owner, locks, |_, _| false)
    }

    /// Like [`Locks::take`], but skips the conflicting locks for which `ignores` returns `true`. Only an
    /// injected bug skips any.
    pub(super) fn take_over(
        &mut self,
        owner: TransactionId,
        locks: &[Lock],
        ignores: impl Fn(&Lock, TransactionId) -> bool,
    ) -> Result<(), TransactionId> {
        for lock in locks {
            if let Some(holder) = self.conflict(Some(owner), &lock.key, lock.mode)
                && !ignores(lock, holder)
            {
                return Err(holder);
            }
        }
        for lock in locks {
            if self.conflict(Some(owner), &lock.key, lock.mode).is_none() {
                self.take_one(owner, lock);
            }
        }
        Ok(())
    }

    /// Acquires or upgrades one lock that is known not to conflict.
    fn take_one(&mut self, owner: TransactionId, lock: &Lock) {
        let held = self.held.entry(owner).or_default();
        match self.keys.get_mut(&lock.key) {
            None => {
                let holder = match lock.mode {
                    Mode::Shared => Holder::Shared(alloc::vec![owner]),
                    Mode::Exclusive => Holder::Exclusive(owner),
                };
                self.keys.insert(lock.key.clone(), holder);
                held.push(lock.key.clone());
            }
            Some(Holder::Exclusive(holder)) => assert!(*holder == owner, "conflicts were ruled out"),
            Some(Holder::Shared(holders)) if lock.mode == Mode::Shared => {
                if let Err(place) = holders.binary_search(&owner) {
                    holders.insert(place, owner);
                    held.push(lock.key.clone());
                }
            }
            Some(holder @ Holder::Shared(_)) => {
                assert!(
                    *holder == Holder::Shared(alloc::vec![owner]),
                    "only a sole holder upgrades a shared lock"
                );
                *holder = Holder::Exclusive(owner);
            }
        }
    }

    /// Releases all locks of `owner`, if it has any. O(its locks log keys).
    pub fn release(&mut self, owner: TransactionId) {
        let before = self.keys.len();
        for key in self.held.remove(&owner).unwrap_or_default() {
            match self.keys.get_mut(&key).expect("a held key is in the table") {
                Holder::Shared(holders) if holders.len() > 1 => {
                    let place = holders.binary_search(&owner).expect("the owner is a holder");
                    let removed = holders.remove(place);
                    assert!(removed == owner, "only the holder releases");
                }
                Holder::Shared(holders) => {
                    assert!(holders[0] == owner, "the owner is the last holder");
                    self.keys.remove(&key);
                }
                Holder::Exclusive(holder) => {
                    assert!(*holder == owner, "only the holder releases");
                    self.keys.remove(&key);
                }
            }
        }
        assert!(self.keys.len() <= before, "releasing acquires nothing");
        debug_assert!(!self.held.contains_key(&owner), "the owner holds no locks");
    }

    /// The number of locked keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether nothing is locked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The number of transactions that hold at least one lock.
    #[must_use]
    pub fn holders(&self) -> usize {
        self.held.len()
    }

    /// Panics if the per-key and per-transaction indexes disagree. O(locks), so it is meant for tests.
    pub fn assert_whole(&self) {
        let by_key: usize = self
            .keys
            .values()
            .map(|holder| match holder {
                Holder::Shared(holders) => {
                    assert!(!holders.is_empty(), "a shared lock has holders");
                    assert!(holders.windows(2).all(|two| two[0] < two[1]), "sorted and distinct");
                    holders.len()
                }
                Holder::Exclusive(_) => 1,
            })
            .sum();
        let by_owner: usize = self.held.values().map(Vec::len).sum();
        assert!(by_key == by_owner, "both indexes list the same locks");
    }
}
