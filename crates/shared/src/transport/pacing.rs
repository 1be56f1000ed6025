//! Has the Raft groups that this node leads share their messages and syncs, while many of them are busy.
//!
//! All groups then take their quorums from the same followers, and the others get their entries together, once in a period. The fastest
//! followers are preferred. One that forwards writes counts as twice as fast: it is awake and syncing anyway, and its appends travel with
//! the replies to its commands. The ratings change only between periods, so that the groups of one batch agree.

use keypact_coordination::raft::Raft;
use keypact_protocol::{GroupId, NodeId};
use keypact_support::table::Table;
use smallvec::SmallVec;

use crate::api::raft_config::SPARE_US;

const PERIOD_NS: u64 = SPARE_US * 1_000;
/// Pacing is shared in a period if this many groups had entries to send in the one before. Fewer gain little, and commit sooner alone.
const BUSY_GROUPS: usize = 4;

/// How long a follower takes to acknowledge an append.
#[derive(Debug, Default)]
struct Follower {
    /// The sum and the number of the times measured in this period.
    sum_ns: u64,
    count: u64,
    /// The moving average over the earlier periods. It starts at 0, so that every follower is tried.
    average_ns: u64,
    has_forwarded: bool,
}

impl Follower {
    fn end_period(&mut self, has_forwarded: bool) {
        if let Some(mean_ns) = self.sum_ns.checked_div(self.count) {
            self.average_ns = self.average_ns - self.average_ns / 4 + mean_ns / 4;
        }
        self.sum_ns = 0;
        self.count = 0;
        self.has_forwarded = has_forwarded;
    }

    fn rating(&self) -> u32 {
        let time_us = self.average_ns / 1_000 + 1;
        let cost_us = if self.has_forwarded { time_us / 2 } else { time_us };
        u32::MAX - u32::try_from(cost_us).unwrap_or(u32::MAX)
    }
}

#[derive(Debug, Default)]
pub struct Pacing {
    /// An operator has turned off the waits of writes for those of other clients.
    pub is_gathering_off: bool,
    period_end_ns: u64,
    /// The first groups that have had entries to send in this period.
    busy: SmallVec<[GroupId; BUSY_GROUPS]>,
    is_shared: bool,
    /// The nodes that have forwarded a write in this period, by [`sender_bit`].
    senders: u128,
    /// It is empty unless pacing is shared.
    followers: Table<NodeId, Follower>,
}

/// Two nodes may have the same bit, which at worst makes a slower follower part of the quorum.
fn sender_bit(node: NodeId) -> u128 {
    1 << (node.0 % u64::from(u128::BITS))
}

impl Pacing {
    #[inline]
    pub fn note_forwarded_write(&mut self, sender: NodeId) {
        self.senders |= sender_bit(sender);
    }

    /// Chooses the pacing for the next flush of a leader that has entries to send.
    pub fn apply(&mut self, group: GroupId, raft: &mut Raft, now_ns: u64) {
        raft.set_group_commit(!self.is_gathering_off);
        if self.count_busy(group, now_ns) {
            raft.share_pacing(|node, acknowledgement_ns| self.rate(node, acknowledgement_ns));
        } else {
            raft.pace_alone();
        }
    }

    /// Returns whether pacing is shared.
    fn count_busy(&mut self, group: GroupId, now_ns: u64) -> bool {
        if now_ns >= self.period_end_ns {
            self.begin_period(now_ns);
        }
        if self.busy.len() < BUSY_GROUPS && !self.busy.contains(&group) {
            self.busy.push(group);
        }
        self.is_shared
    }

    fn begin_period(&mut self, now_ns: u64) {
        self.is_shared = self.busy.len() == BUSY_GROUPS && now_ns < self.period_end_ns + PERIOD_NS;
        self.period_end_ns = (now_ns / PERIOD_NS + 1) * PERIOD_NS;
        self.busy.clear();
        let senders = core::mem::take(&mut self.senders);
        if !self.is_shared {
            self.followers.clear();
        }
        for (node, follower) in &mut self.followers {
            follower.end_period(senders & sender_bit(*node) != 0);
        }
    }

    fn rate(&mut self, node: NodeId, acknowledgement_ns: Option<u64>) -> u32 {
        let follower = self.followers.entry(node).or_default();
        if let Some(time_ns) = acknowledgement_ns {
            follower.sum_ns = follower.sum_ns.saturating_add(time_ns);
            follower.count += 1;
        }
        follower.rating()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has that many groups flush in the period with this number, and returns whether their pacing is shared.
    fn run_period(pacing: &mut Pacing, period: u64, groups: u64) -> bool {
        let flushes = (0..groups).chain(0..groups);
        let answers: Vec<bool> =
            flushes.map(|group| pacing.count_busy(GroupId(group), period * PERIOD_NS + group)).collect();
        assert!(answers.iter().all(|answer| *answer == answers[0]), "the groups of a period agree");
        answers[0]
    }

    #[test]
    fn pacing_is_shared_directly_after_a_period_with_many_busy_groups() {
        let mut pacing = Pacing::default();
        for (period, groups, is_shared) in
            [(1, 3, false), (2, 4, false), (3, 9, true), (4, 3, true), (5, 4, false), (7, 4, false)]
        {
            assert_eq!(run_period(&mut pacing, period, groups), is_shared, "period {period}");
        }
    }

    #[test]
    fn the_sender_is_preferred_unless_it_takes_twice_as_long() {
        let sender = NodeId(2);
        let other = NodeId(3);
        for (sender_ns, forwards, is_preferred) in
            [(400_000, false, true), (900_000, false, false), (900_000, true, true), (1_100_000, true, false)]
        {
            let mut pacing = Pacing::default();
            for period in 1..20 {
                run_period(&mut pacing, period, 4);
                let ratings = (pacing.rate(sender, Some(sender_ns)), pacing.rate(other, Some(500_000)));
                assert_eq!((pacing.rate(sender, None), pacing.rate(other, None)), ratings);
                if forwards {
                    pacing.note_forwarded_write(sender);
                }
            }
            assert_eq!(pacing.rate(sender, None) > pacing.rate(other, None), is_preferred, "{sender_ns} ns");
        }
    }
}
