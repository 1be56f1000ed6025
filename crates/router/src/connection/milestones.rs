//! Tells when all of a connection's commands up to some point are answered, while later ones are already running.

use std::collections::VecDeque;

/// A point among a connection's commands. It is reached once all commands before it are answered.
#[derive(Clone, Copy, Debug, Default)]
pub struct Milestone {
    /// The order of the last command before it.
    order: u64,
}

/// Counts the unanswered commands between the milestones. Invariant: the first milestone has some before it.
#[derive(Debug, Default)]
pub(crate) struct Milestones {
    /// Those that are not reached, each with the unanswered commands since its predecessor.
    ahead: VecDeque<(Milestone, usize)>,
    /// The unanswered commands behind the last of them.
    rest: usize,
    /// The order of the latest milestone that is waited for. Reaching a later one is no news.
    awaited: u64,
}

impl Milestones {
    #[inline]
    pub(crate) fn on_accepted(&mut self) {
        self.rest += 1;
    }

    /// Sets a milestone behind the latest command, which has this order.
    pub(crate) fn add(&mut self, order: u64) -> Milestone {
        self.prepare(order);
        self.await_prepared(order)
    }

    /// Sets such a milestone in case it will be needed.
    pub(crate) fn prepare(&mut self, order: u64) {
        if self.rest > 0 {
            self.ahead.push_back((Milestone { order }, core::mem::take(&mut self.rest)));
        }
    }

    pub(crate) fn await_prepared(&mut self, order: u64) -> Milestone {
        self.awaited = self.awaited.max(order);
        Milestone { order }
    }

    pub(crate) fn is_reached(&self, milestone: Milestone) -> bool {
        self.ahead.front().is_none_or(|(first, _)| first.order > milestone.order)
    }

    /// Returns whether an awaited milestone may be reached by the answer to the command with this order.
    #[inline]
    pub(crate) fn on_answered(&mut self, order: u64) -> bool {
        if self.ahead.back().is_none_or(|(last, _)| last.order < order) {
            self.rest = self.rest.checked_sub(1).expect("each command is answered once");
            return false;
        }
        self.on_answered_before_last(order)
    }

    #[inline(never)]
    fn on_answered_before_last(&mut self, order: u64) -> bool {
        let at = self.ahead.partition_point(|(milestone, _)| milestone.order < order);
        self.ahead[at].1 -= 1;
        let before = self.ahead.len();
        while self.ahead.pop_front_if(|(_, unanswered)| *unanswered == 0).is_some() {}
        self.ahead.len() < before && order <= self.awaited
    }

    pub(crate) fn are_all_answered(&self) -> bool {
        self.ahead.is_empty() && self.rest == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_milestone_waits_for_all_earlier_commands_and_no_later_one() {
        let mut milestones = Milestones::default();
        let start = milestones.add(0);
        let [first, second, third] = [1, 2, 3].map(|order| {
            milestones.on_accepted();
            milestones.add(order)
        });
        milestones.on_accepted();
        // The order of the answered command, whether that is news, and the number of milestones reached.
        for (order, is_news, reached) in [(2, false, 1), (1, true, 3), (4, false, 3), (3, true, 4)] {
            assert!(!milestones.are_all_answered());
            assert_eq!(milestones.on_answered(order), is_news, "{order}");
            let states = [start, first, second, third].map(|milestone| milestones.is_reached(milestone));
            assert_eq!(states, [0, 1, 2, 3].map(|at| at < reached), "{order}");
        }
        assert!(milestones.are_all_answered());
    }
}
