//! What all clients know together: the keyspaces, what has been done to their feeds, and the writes that readers must account for.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use keypact_checker::internal::Mirror;
use keypact_protocol::NodeId;
use keypact_simulator::{Counters, Random, Violation};

use super::commands::Generation;
use super::switches::Switches;
use crate::cluster::keyspace::{Keyspace, Replication};
use crate::cluster::transactions::workload::{SCRATCH, Transactions};

pub(super) const NAMES: [&str; 4] = ["default", "s1", "s2", "s3"];
/// The index of the keyspace that the bank does not use.
pub(super) const CACHE: usize = SCRATCH;

/// The index of the keyspace that owns a key, unless it has given its keys to `default`.
pub(super) fn owner(key: &str) -> usize {
    NAMES.iter().position(|name| key.starts_with(name)).expect("every key begins with a keyspace's name")
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Flushes {
    #[default]
    None,
    /// Inside `MULTI`.
    Atomic,
    /// They may reach the keyspaces one by one, and so change the bank's total.
    Plain,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Feed {
    /// It may drop changes that a reader still needs.
    pub(super) is_small: bool,
    /// `FEED off` has been requested.
    pub(super) was_off: bool,
}

impl Feed {
    pub(super) fn draw_size(self, random: &mut Random) -> &'static str {
        random.pick(if self.is_small { &["4kb", "4kb", "12kb"] } else { &["8mb", "64mb"] })
    }
}

/// A transaction that sets its keys to its own index among the markers.
#[derive(Debug, Default)]
pub(super) struct Marker {
    pub(super) keys: Vec<String>,
    pub(super) sent_ns: u64,
    pub(super) acknowledged_ns: Option<u64>,
    pub(super) is_refused: bool,
    pub(super) is_delivered: bool,
}

impl Marker {
    pub(super) fn check(&self) -> Result<(), Violation> {
        if self.is_refused && self.is_delivered {
            return Err(Violation::new(
                "only-committed",
                format!("a refused write is in the feed: {self:?}"),
            ));
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) keyspaces: Vec<Keyspace>,
    pub(super) feeds: [Feed; NAMES.len()],
    pub(super) flushes: Flushes,
    /// The seed has no faults.
    pub(super) is_calm: bool,
    /// A drain was requested, which may take the replica of a scan.
    pub(super) has_drained: bool,
    /// Every keyspace has had a feed, so that writes can begin.
    pub(super) is_ready: bool,
    pub(super) is_healed: bool,
    /// The node that leads the asynchronous cache, and when it is cut off.
    pub(super) isolation: Option<(NodeId, Range<u64>)>,
    pub(super) bank: Transactions,
    pub(super) generation: Generation,
    pub(super) markers: Vec<Marker>,
    pub(super) finished_writers: usize,
    /// All keys as ordinary commands showed them after the last write, and when they had been read.
    pub(super) store: Option<(Mirror, u64)>,
    pub(super) switches: Rc<Cell<Switches>>,
    pub(super) counters: Counters,
    /// It counts only if the clocks turn out to have behaved.
    pub(super) time_violation: Option<Violation>,
}

impl Facts {
    /// Gives each keyspace a feed. In two seeds of three, all are ample.
    pub(super) fn draw(
        mut keyspaces: Vec<Keyspace>,
        switches: Rc<Cell<Switches>>,
        random: &mut Random,
    ) -> Facts {
        let small_ppm = random.pick(&[0, 0, 600_000]);
        let feeds = NAMES.map(|_| Feed { is_small: random.chance(small_ppm), was_off: false });
        for (keyspace, feed) in keyspaces.iter_mut().zip(feeds) {
            keyspace.options += &format!(" FEED {}", feed.draw_size(random));
        }
        Facts { keyspaces, feeds, switches, ..Facts::default() }
    }

    /// Whether it may have been dropped, so that keys with its prefix have been in `default`.
    pub(super) fn may_have_left(&self, at: usize) -> bool {
        self.keyspaces[at].may_be_in_default || self.keyspaces[at].dropped_ns != u64::MAX
    }

    /// Whether its feed may have started again.
    pub(super) fn may_have_restarted(&self, at: usize) -> bool {
        let mut others = if at == 0 { 1..NAMES.len() } else { at..at + 1 };
        self.feeds[at].was_off || others.any(|each| self.may_have_left(each))
    }

    pub(super) fn may_lose_writes(&self, at: usize) -> bool {
        self.keyspaces[at].contract.may_have_been(Replication::Asynchronous)
    }

    /// Whether cursor `0` may lie after its first change. If a failover has lost a part of the log before a switch, the only start
    /// without a gap is that switch.
    pub(super) fn may_lack_oldest(&self, at: usize) -> bool {
        let may_lack_source = self.may_lose_writes(at) && self.switches.get().is_any();
        self.feeds[at].is_small || self.may_have_restarted(at) || may_lack_source
    }

    /// The node that is about to be cut off, or has been for less than half of that time.
    pub(super) fn isolated_node(&self, now_ns: u64) -> Option<NodeId> {
        let (node, period) = self.isolation.as_ref()?;
        (now_ns < period.start.midpoint(period.end)).then_some(*node)
    }
}
