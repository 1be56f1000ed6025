//! The locks of cross-partition transactions at one replica, and who waits for them.
//!
//! A leader first *reserves* a transaction's keys in memory. Once the transaction is prepared, the partition itself holds the locks, on
//! every replica. Ordinary commands take no locks: they wait for conflicting ones before they start, and a reservation waits until the
//! commands already in the log are applied. A transaction never overtakes an earlier waiter that it conflicts with, so nothing starves.
//!
//! Invariant: between a transaction's evaluation and its outcome, no entry changes its keys.

use std::collections::VecDeque;

use keypact_catalog::Feature;
use keypact_coordination::two_phase_commit::{Lock, Locks, Mode, TransactionId};
use keypact_data::transaction::{conflicts, locks_of, partition_lock};
use keypact_data::{Command, Partition};
use keypact_log::Kind;
use keypact_protocol::{Bug, GroupId, RequestId};
use keypact_shared::env::Env;
use keypact_shared::env::completion::{Origin, Resume};
use keypact_shared::env::notices::{Module, Notice};
use keypact_support::table::Table;

use crate::protocols::readers::staleness::Staleness;
use crate::replica::{Core, Freshness};

enum Waiter {
    /// With its number in the order of arrival.
    Stream(Origin, u64),
    Transaction(TransactionId, Vec<Lock>),
}

/// What a reservation waits for before it can be used. Later commands respect it, so only earlier ones matter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drain {
    /// The next flush examines what precedes it.
    New,
    /// This write, and those before it, wait behind scripts and have no index yet.
    HeldWrite(RequestId),
    /// This index must be applied.
    Index(u64),
}

impl Drain {
    fn has_index(self) -> bool {
        matches!(self, Drain::Index(_))
    }

    fn advance(self, held: Option<HeldWrites>, last_command: u64) -> Drain {
        match (self, held) {
            (Drain::New, Some(held)) => Drain::HeldWrite(held.last),
            (Drain::HeldWrite(id), Some(held)) if id >= held.first => self,
            (Drain::New | Drain::HeldWrite(_), _) => Drain::Index(last_command),
            (Drain::Index(_), _) => self,
        }
    }
}

/// The two ends of the queue of scripts and of the writes behind them. Its ids increase.
#[derive(Clone, Copy)]
pub(crate) struct HeldWrites {
    pub(crate) first: RequestId,
    pub(crate) last: RequestId,
}

/// The union of the waiters' locks.
#[derive(Default)]
struct Wanted(Table<bytes::Bytes, Mode>);

impl Wanted {
    fn add(&mut self, locks: &[Lock]) {
        for lock in locks {
            let mode = self.0.entry(lock.key.clone()).or_insert(lock.mode);
            *mode = lock.mode.max(*mode);
        }
    }

    fn conflicts(&self, locks: &[Lock]) -> bool {
        let whole = partition_lock().key;
        let is_wanted =
            |lock: &Lock| self.0.get(&lock.key).is_some_and(|mode| lock.mode.max(*mode) == Mode::Exclusive);
        !self.0.is_empty()
            && (self.0.contains_key(&whole) || locks.iter().any(|lock| lock.key == whole || is_wanted(lock)))
    }
}

#[derive(Default)]
pub struct LockQueue {
    /// The term in which this replica leads.
    term: Option<u64>,
    /// Changes whenever all reservations are dropped.
    generation: u64,
    /// Until this index is applied, the log may hold prepares that this leader does not know of.
    recovery_index: Option<u64>,
    /// The index of the last entry that may change keys without locking them.
    last_command: u64,
    reserved: Locks,
    /// The reservations that cannot be used yet, oldest first.
    draining: VecDeque<(TransactionId, Drain)>,
    granted: Vec<TransactionId>,
    waiting: VecDeque<Waiter>,
    /// What the first command of each waiting stream needs.
    streams: Table<Origin, Vec<Lock>>,
    /// Counts the streams that have begun to wait.
    arrivals: u64,
    wanted: Wanted,
    /// The applied index when the waiters were last examined; `None` if they must be examined again.
    examined_at: Option<u64>,
}

impl LockQueue {
    /// Notes that the log may change keys without locks up to its present end.
    #[inline]
    pub(crate) fn note_command(&mut self, core: &Core) {
        self.last_command = core.view.last;
    }

    /// The number of the stream that has waited longest. It stays in the queue until the locks are free, even if its command times out.
    pub(crate) fn oldest_stream(&self) -> Option<u64> {
        self.waiting.iter().find_map(|waiter| match waiter {
            Waiter::Stream(_, number) => Some(*number),
            Waiter::Transaction(..) => None,
        })
    }

    /// Has the next flush examine the waiters.
    pub(crate) fn reexamine(&mut self) {
        self.examined_at = None;
    }

    pub(crate) fn assert_invariants(&self) {
        let mut streams = 0;
        for waiter in &self.waiting {
            match waiter {
                Waiter::Stream(origin, _) => {
                    assert!(self.streams.contains_key(origin), "the locks of a waiting stream are known");
                    streams += 1;
                }
                Waiter::Transaction(..) => assert!(self.term.is_some(), "transactions wait only at a leader"),
            }
        }
        assert!(streams == self.streams.len(), "each waiting stream is in the queue once");
        assert!(
            self.term.is_some() || self.recovery_index.is_none(),
            "only a leader recovers the locks of its predecessor"
        );
        assert!(
            self.reserved.is_empty() || (self.term.is_some() && self.recovery_index.is_none()),
            "only a leader that knows all prepared transactions has reservations"
        );
        assert!(
            self.draining.iter().map(|(_, drain)| !drain.has_index()).is_sorted(),
            "reservations learn their index in order"
        );
    }

    #[inline]
    pub(crate) fn has_locks(&self, core: &Core) -> bool {
        !self.reserved.is_empty()
            || core.partition().is_some_and(|partition| !partition.prepared_locks().is_empty())
    }

    /// Unlike [`LockQueue::has_locks`], this ignores the placeholders of early commits.
    #[inline]
    pub fn has_key_locks(&self, core: &Core) -> bool {
        !self.reserved.is_empty() || core.partition().is_some_and(locks_keys)
    }

    /// Whether a command can start as far as locks go. If not, its stream is resumed later.
    #[inline(never)]
    pub(crate) fn admits(
        &mut self,
        origin: Origin,
        command: &Command,
        freshness: Freshness,
        core: &Core,
        staleness: &Staleness,
        env: &Env<'_>,
    ) -> bool {
        let is_write = command.spec().is_write();
        if !Feature::Transactions.is_in(env.shared.options.highest_version)
            || (!is_write && (staleness.is_relaxed(freshness, core) || Bug::ReadIgnoresLocks.is_planted()))
        {
            return true;
        }
        let locks = locks_of(command);
        // Other reads are checked again when they are confirmed.
        let awaits_recovery = self.is_recovering()
            && if is_write {
                !self.may_write_early(core, env)
            } else {
                core.needs_tick(command, freshness, env)
            };
        if !awaits_recovery && !self.is_locked(&locks, core) {
            return true;
        }
        self.wanted.add(&locks);
        if self.streams.insert(origin, locks).is_none() {
            self.arrivals += 1;
            self.waiting.push_back(Waiter::Stream(origin, self.arrivals));
        }
        false
    }

    /// Whether a new leader has applied all but the empty entry of its term, and so knows every prepare. That entry's commit is worth
    /// overlapping with a write only between distant nodes.
    fn may_write_early(&self, core: &Core, env: &Env<'_>) -> bool {
        let is_empty = |index| {
            let slot = core.adapter.tail().and_then(|tail| tail.slot(index));
            slot.is_some_and(|slot| slot.entry.header().kind == Kind::Noop)
        };
        env.shared.peers.durable_distance_ms() > 0
            && self.recovery_index.is_some_and(|index| index == core.applied_index() + 1 && is_empty(index))
    }

    pub(crate) fn is_locked(&self, locks: &[Lock], core: &Core) -> bool {
        (core.is_lent() && !Bug::LockWhileLent.is_planted())
            || conflicts(&self.reserved, locks)
            || core.partition().is_some_and(|partition| conflicts(partition.prepared_locks(), locks))
    }

    /// Whether this leader has yet to apply entries that may hold prepares unknown to it.
    pub fn is_recovering(&self) -> bool {
        self.recovery_index.is_some()
    }

    #[inline]
    pub(crate) fn follow_leadership(&mut self, core: &Core) {
        let term = (core.leads() && core.partition.exists()).then_some(core.view.term);
        if core::mem::replace(&mut self.term, term) != term {
            self.drop_reservations(core);
        }
    }

    /// Identifies the current set of reservations. Returns `None` unless this replica leads.
    pub fn generation(&mut self, core: &Core) -> Option<u64> {
        self.follow_leadership(core);
        self.term.map(|_| self.generation)
    }

    /// Starts over as a new leader does.
    pub fn drop_reservations(&mut self, core: &Core) {
        self.generation += 1;
        self.recovery_index = self.term.map(|_| core.view.last);
        self.reserved = Default::default();
        self.draining = Default::default();
        self.granted = Default::default();
        self.last_command = Default::default();
        self.examined_at = Default::default();
        self.waiting.retain(|waiter| matches!(waiter, Waiter::Stream(..)));
    }

    /// Asks for locks, which [`LockQueue::take_granted`] reports. Returns `false` if they are taken and the caller may not wait.
    pub fn reserve(&mut self, owner: TransactionId, locks: &[Lock], may_wait: bool, core: &Core) -> bool {
        assert!(self.term.is_some(), "only a leader reserves");
        if self.try_reserve(owner, locks, core) {
            return true;
        }
        if may_wait {
            self.wanted.add(locks);
            self.waiting.push_back(Waiter::Transaction(owner, locks.to_vec()));
        }
        may_wait
    }

    fn try_reserve(&mut self, owner: TransactionId, locks: &[Lock], core: &Core) -> bool {
        if self.is_recovering() || self.wanted.conflicts(locks) || self.is_locked(locks, core) {
            return false;
        }
        self.reserved.take(owner, locks).expect("the locks were just found free");
        self.draining.push_back((owner, Drain::New));
        true
    }

    /// Ends a reservation, or the wait for one.
    pub fn release(&mut self, owner: TransactionId) {
        let holders = self.reserved.holders();
        self.reserved.release(owner);
        if self.reserved.holders() == holders {
            self.waiting.retain(|waiter| !matches!(waiter, Waiter::Transaction(other, _) if *other == owner));
        }
        self.examined_at = None;
    }

    /// The reservations that have become usable. Some may have been released since.
    pub fn take_granted(&mut self) -> Vec<TransactionId> {
        core::mem::take(&mut self.granted)
    }

    /// Lets waiters proceed. Returns whether it must be called again after the resumed streams have run.
    #[inline]
    pub(crate) fn advance(&mut self, core: &Core, held: Option<HeldWrites>, env: &mut Env<'_>) -> bool {
        self.follow_leadership(core);
        if !self.is_recovering()
            && self.waiting.is_empty()
            && self.draining.is_empty()
            && self.wanted.0.is_empty()
        {
            self.examined_at = Some(core.applied_index());
            return false;
        }
        self.advance_waiters(core, held, env)
    }

    #[inline(never)]
    fn advance_waiters(&mut self, core: &Core, held: Option<HeldWrites>, env: &mut Env<'_>) -> bool {
        let applied = core.applied_index();
        let mut has_news = false;
        if let Some(index) = self.recovery_index {
            // A paused leader may still be completing its log.
            let index = if core.view.paused { core.view.last } else { index.min(core.view.last) };
            self.recovery_index = Some(index).filter(|index| core.view.paused || applied < *index);
            if self.is_recovering() {
                return false;
            }
            self.examined_at = None;
            has_news = true;
        }
        let has_resumed =
            self.examined_at.replace(applied) != Some(applied) && self.examine_waiters(core, env);
        let last_command = if Bug::LockSkipsLog.is_planted() { 0 } else { self.last_command };
        for (_, drain) in self.draining.iter_mut().rev().take_while(|(_, drain)| !drain.has_index()) {
            *drain = drain.advance(held, last_command);
        }
        // A proposal that waited for a lease had an index too, but may have been refused. Then the log ends before that index.
        let is_drained =
            |drain: Drain| matches!(drain, Drain::Index(index) if index.min(core.view.last) <= applied);
        while let Some((owner, _)) = self.draining.pop_front_if(|(_, drain)| is_drained(*drain)) {
            self.granted.push(owner);
            has_news = true;
        }
        if has_news {
            env.notify(Module::Transactions, Notice::LocksReady { group: core.group });
        }
        has_resumed
    }

    /// Takes O(the waiters' locks). Returns whether a stream was resumed.
    fn examine_waiters(&mut self, core: &Core, env: &mut Env<'_>) -> bool {
        assert!(self.streams.len() <= self.waiting.len(), "each waiting stream is in the queue");
        let mut has_resumed = false;
        self.wanted = Wanted::default();
        for waiter in core::mem::take(&mut self.waiting) {
            match &waiter {
                Waiter::Transaction(owner, locks) if self.try_reserve(*owner, locks, core) => continue,
                Waiter::Transaction(_, locks) => self.wanted.add(locks),
                Waiter::Stream(origin, _) => {
                    // A resumed command keeps its place until it has had its turn.
                    self.wanted.add(&self.streams[origin]);
                    if !self.is_locked(&self.streams[origin], core) {
                        self.streams.remove(origin);
                        env.shared.resumes.push_back(Resume::Stream(core.group, *origin));
                        self.examined_at = None;
                        has_resumed = true;
                        continue;
                    }
                }
            }
            self.waiting.push_back(waiter);
        }
        has_resumed
    }

    /// After a change of leader, waiting commands may belong elsewhere.
    pub(crate) fn resume_waiters(&self, group: GroupId, env: &mut Env<'_>) {
        for waiter in &self.waiting {
            if let Waiter::Stream(origin, _) = waiter {
                env.shared.resumes.push_back(Resume::Stream(group, *origin));
            }
        }
    }
}

/// Whether a prepared transaction has yet to be executed. A single busy client always has a placeholder, which locks no key.
#[inline]
pub(crate) fn locks_keys(partition: &Partition) -> bool {
    partition.prepared_count() > 0
        && partition.participant_table().prepared().any(|it| !it.is_committed_early())
}
