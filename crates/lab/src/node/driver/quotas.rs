//! Passes the commands of users with a quota through the node's scheduler, as the server does with all commands.
//!
//! The simulator has no cost of a turn and only light loads, so the scheduler would let every other command run at once.

use std::collections::{BTreeMap, VecDeque};

use keypact_data::Command;
use keypact_node::SessionId;
use keypact_node::internal::scheduler::{Demand, Scheduler};
use keypact_protocol::Context;
use keypact_simulator::MILLISECOND_NS;

use super::NodeDriver;

#[derive(Default)]
pub(super) struct Quotas {
    scheduler: Scheduler,
    /// The commands that have not started, each with its place.
    unstarted: BTreeMap<SessionId, VecDeque<(u64, Command)>>,
    /// The connections among those that are in none of the scheduler's queues.
    readable: Vec<SessionId>,
}

impl Quotas {
    pub(super) fn push(&mut self, session: SessionId, place: u64, command: Command) {
        let commands = self.unstarted.entry(session).or_default();
        self.readable.extend(commands.is_empty().then_some(session));
        commands.push_back((place, command));
    }

    pub(super) fn close(&mut self, session: SessionId) {
        self.unstarted.remove(&session);
    }

    /// A little later than needed, because a drifting clock may not show the exact time of a wake-up.
    pub(super) fn wake_at_ns(&self) -> u64 {
        self.scheduler.next_turn_ns().saturating_add(MILLISECOND_NS)
    }
}

impl NodeDriver {
    /// Starts the commands that their quotas allow.
    pub(super) fn admit_within_quotas(&mut self, context: Context) {
        if self.quotas.readable.is_empty() && !self.quotas.scheduler.has_waiting() {
            return;
        }
        self.quotas.scheduler.begin_turn(context.now_ns);
        while let Some(session) = self.quotas.scheduler.resume(context.now_ns) {
            self.start_commands(session, context);
        }
        for session in core::mem::take(&mut self.quotas.readable) {
            self.start_commands(session, context);
        }
    }

    fn start_commands(&mut self, session: SessionId, context: Context) {
        let (Some(mut commands), Some((user, rate))) =
            (self.quotas.unstarted.remove(&session), self.logins.quota(session))
        else {
            return;
        };
        while let Some((seq, command)) = commands.pop_front_if(|(_, command)| {
            self.node.catalog().demand(0, command, user, rate).is_none_or(|demand| {
                self.quotas.scheduler.admit(session, &Demand { weight: 0, ..demand }, context.now_ns).is_ok()
            })
        }) {
            self.start_command(session, seq, command, context);
        }
        if !commands.is_empty() {
            self.quotas.unstarted.insert(session, commands);
        }
    }
}
