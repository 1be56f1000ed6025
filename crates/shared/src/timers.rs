//! All timers of a node: one slot per group and kind, and one of its own.

use std::collections::BTreeSet;

use keypact_protocol::GroupId;
use keypact_support::table::Table;

use crate::ids::Module;

/// Whose timer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TimerKey {
    Replica(GroupId, ReplicaTimer),
    /// A timer of the session module or the controller, with its tag.
    Module(Module, u64),
    /// Deadlines and retries of client commands.
    Sweep,
    /// Removal of idle inbound streams.
    SweepInbound,
    /// The inbound stream with this id tries again to start a write that has found no room.
    ResumeInbound(u64),
    /// The search for abandoned queries.
    SweepQueries,
    /// The next look at which groups are working.
    Progress,
    /// Node-level heartbeats.
    Ping,
    /// Its lateness shows whether the process is throttled.
    StallProbe,
    /// Records of keyspaces with relaxed durability are due for a sync.
    LazySync,
    /// The next snapshot chunk of a move is due.
    MoveThrottle,
    /// Eviction may be planned again.
    Eviction,
    /// The next part of a large frame may be sent.
    LargeFrames,
    /// The next step of a purge of the log.
    Purge,
    /// The next part of a dropped partition may be freed.
    RetiredTables,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ReplicaTimer {
    /// The earliest of the protocol's timers.
    Protocol,
    /// The adapter's own timer.
    Adapter,
    /// A key's expiry time.
    Expiry,
    /// Incremental work: listing, hashing, freeing, and a checkpoint that yields to clients.
    Background,
    /// Work on blocked clients, which the flush does.
    Waiters,
    /// Commands that a relocation holds must be looked at, which the flush does.
    Hold,
    /// The job that has the partition is overdue.
    Loan,
    /// Data for a reader, or a probe of staleness, is due. The flush sends it.
    Readers,
}

/// Timers that are set. Setting one replaces its earlier setting. O(log n) each.
#[derive(Debug, Default)]
pub struct Timers {
    at_ns: Table<TimerKey, u64>,
    order: BTreeSet<(u64, TimerKey)>,
    /// The wake-up that the driver was asked for.
    asked_ns: Option<u64>,
}

impl Timers {
    pub fn set(&mut self, key: TimerKey, at_ns: u64) {
        if let Some(earlier_ns) = self.at_ns.insert(key, at_ns) {
            self.order.remove(&(earlier_ns, key));
        }
        self.order.insert((at_ns, key));
        assert!(self.order.len() == self.at_ns.len(), "each timer has one place");
    }

    /// Sets the timer unless it is already due sooner.
    pub fn set_no_later(&mut self, key: TimerKey, at_ns: u64) {
        if self.at_ns.get(&key).is_none_or(|due_ns| *due_ns > at_ns) {
            self.set(key, at_ns);
        }
    }

    pub fn cancel(&mut self, key: TimerKey) {
        if let Some(at_ns) = self.at_ns.remove(&key) {
            self.order.remove(&(at_ns, key));
        }
    }

    /// How many are set.
    pub fn len(&self) -> usize {
        self.at_ns.len()
    }

    /// Takes off the earliest timer that is due.
    pub fn pop_due(&mut self, now_ns: u64) -> Option<TimerKey> {
        let &(at_ns, key) = self.order.first()?;
        if at_ns > now_ns {
            return None;
        }
        self.order.pop_first();
        self.at_ns.remove(&key);
        Some(key)
    }

    /// A wake-up came, so the next wish must be spoken anew.
    pub fn woken(&mut self) {
        self.asked_ns = None;
    }

    /// The wake-up to ask for, if it differs from what was asked before.
    pub fn next_wish(&mut self) -> Option<u64> {
        let &(at_ns, _) = self.order.first()?;
        // A wake-up that comes too early does no harm, and most timers only ever move later: asking each time would cost more.
        if self.asked_ns.is_some_and(|asked_ns| asked_ns <= at_ns) {
            return None;
        }
        self.asked_ns = Some(at_ns);
        Some(at_ns)
    }
}
