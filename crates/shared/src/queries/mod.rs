//! What the queries at all replicas of a node have in common: the answers that wait to be sent, and the sweep that ends abandoned ones.
//!
//! A part of a query can be abandoned in many ways and at any stage, so nobody tells its replica. The node instead asks the router about
//! each unanswered part at short intervals (`data_plane/queries.rs`).

pub mod cursors;

use keypact_protocol::GroupId;
use keypact_search::Account;
use keypact_support::sorted::SortedSet;
use keypact_support::units::MS;

use crate::timers::{TimerKey, Timers};

const SWEEP_NS: u64 = 25 * MS;
/// The interval while answers are being sent, because their memory should be free soon afterwards.
const FAST_SWEEP_NS: u64 = 2 * MS;
/// A smaller answer to another node is left to the peers' share.
const LARGE_ANSWER_BYTES: usize = 256 << 10;

#[derive(Default)]
pub struct Queries {
    /// Includes each group whose replica has an unanswered part.
    watched: SortedSet<GroupId>,
    /// The accounts of answers that may wait to be sent, each with the id of its inbound stream.
    unsent: Vec<(u64, Account)>,
    /// How much the indexes have grown since the node began to lack memory for them.
    excess_index_bytes: u64,
}

impl Queries {
    /// Notes that an index has changed its size. Returns how much all have grown since the node last had memory for that.
    pub fn note_index_size(&mut self, old_bytes: u64, new_bytes: u64, lacks_memory: bool) -> u64 {
        let excess = (self.excess_index_bytes + new_bytes).saturating_sub(old_bytes);
        self.excess_index_bytes = if lacks_memory { excess } else { 0 };
        self.excess_index_bytes
    }

    /// Has the next sweep visit a group.
    pub fn watch(&mut self, group: GroupId, timers: &mut Timers, now_ns: u64) {
        self.watched.insert(group);
        timers.set_no_later(TimerKey::SweepQueries, now_ns + SWEEP_NS);
    }

    pub fn take_watched(&mut self) -> SortedSet<GroupId> {
        core::mem::take(&mut self.watched)
    }

    /// Keeps an answer charged until it has left the node, since workers can produce answers faster than the network takes them.
    pub fn hold_until_sent(&mut self, stream: u64, account: Account, timers: &mut Timers, now_ns: u64) {
        if account.bytes() >= LARGE_ANSWER_BYTES {
            self.unsent.push((stream, account));
            timers.set_no_later(TimerKey::SweepQueries, now_ns + FAST_SWEEP_NS);
        }
    }

    pub fn release_sent(&mut self, is_sending: impl Fn(u64) -> bool, timers: &mut Timers, now_ns: u64) {
        self.unsent.retain(|(stream, _)| is_sending(*stream));
        if !self.unsent.is_empty() {
            timers.set_no_later(TimerKey::SweepQueries, now_ns + FAST_SWEEP_NS);
        }
    }
}
