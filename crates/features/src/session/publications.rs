//! Lets a connection's data commands pass its `PUBLISH` commands, so that a pipeline of both shares its round trips.
//!
//! A *publication* is a `PUBLISH`, or an `EXEC` that has some. It waits here for a [`Milestone`] of the router, while the connection's later
//! commands start. The entry of such an `EXEC` is routed at once too, and only its messages wait.
//!
//! Invariant: a message is published after all earlier commands of its connection are answered, and after the connection's earlier messages.

use std::collections::VecDeque;

use keypact_data::{Command, Flags, Place, once};
use keypact_resp::Value;
use keypact_router::{Milestone, Services};
use keypact_support::plant::NodeBug;
use keypact_support::sorted::SortedMap;

use super::scripts;
use super::transaction::Execution;
use crate::command::{Caller, Started};
use crate::pubsub::PubSub;

pub(super) enum Publication {
    Publish(Command),
    /// With the reply of its entry, once that is known.
    Exec(Execution, Option<Value>),
}

struct Waiting {
    caller: Caller,
    milestone: Milestone,
    publication: Publication,
}

/// The unanswered publications of one connection.
#[derive(Default)]
pub(super) struct Publications {
    waiting: VecDeque<Waiting>,
    /// Those whose latest message awaits its count of receivers, by command number.
    counting: SortedMap<u64, Option<Execution>>,
    /// The one among those that has further messages, which the waiting ones must follow.
    unfinished: Option<u64>,
}

pub(super) fn is_publish(command: &Command) -> bool {
    matches!(command.spec().name, "publish" | "spublish")
}

/// Whether a command is for a partition, and cannot cause a message that would overtake an earlier one. Any script can, and so can any
/// write while keyspace notifications are on.
pub(super) fn is_silent(command: &Command, has_notifications: bool) -> bool {
    let spec = command.spec();
    match spec.place() {
        Place::Partition => !(has_notifications && spec.is_write()),
        _ => !has_notifications && once::inner(command).is_some_and(|inner| !scripts::is_invocation(&inner)),
    }
}

/// Whether a command outside `MULTI` may start before earlier publications are answered.
pub(super) fn may_pass(command: &Command, has_notifications: bool) -> bool {
    let spec = command.spec();
    spec.name == "multi"
        || is_publish(command)
        || (is_silent(command, has_notifications) && !spec.flags.contains(Flags::BLOCKING))
}

impl Publications {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.counting.is_empty()
    }

    /// Queues a publication behind all that the router has of its connection. [`Publications::advance`] must follow.
    pub(super) fn push(&mut self, cx: &mut Services<'_>, caller: Caller, publication: Publication) {
        let milestone = cx.client(caller.session).add_milestone();
        self.waiting.push_back(Waiting { caller, milestone, publication });
    }

    /// Publishes the messages that are due.
    pub(super) fn advance(&mut self, cx: &mut Services<'_>, pubsub: &mut PubSub) {
        while self.unfinished.is_none()
            && let Some(Waiting { caller, publication, .. }) =
                self.waiting.pop_front_if(|next| next.is_due(cx))
        {
            match publication {
                Publication::Publish(command) => match publish(cx, pubsub, caller, &command) {
                    Some(reply) => cx.reply(caller.session, caller.seq, reply),
                    None => _ = self.counting.insert(caller.seq, None),
                },
                Publication::Exec(execution, reply) => {
                    let reply = reply.expect("an EXEC is due only once its entry is answered");
                    self.continue_exec(cx, pubsub, caller, execution, reply);
                }
            }
        }
    }

    /// Takes the reply to a message or to an entry, and returns it if it belongs to no publication.
    pub(super) fn replied(
        &mut self,
        cx: &mut Services<'_>,
        pubsub: &mut PubSub,
        caller: Caller,
        reply: Value,
    ) -> Option<Value> {
        match self.counting.remove(&caller.seq) {
            Some(None) => cx.reply(caller.session, caller.seq, reply),
            Some(Some(execution)) => {
                self.unfinished.take_if(|seq| *seq == caller.seq);
                self.continue_exec(cx, pubsub, caller, execution, reply);
            }
            None => match self.waiting.iter_mut().find(|waiting| waiting.caller.seq == caller.seq) {
                Some(Waiting { publication: Publication::Exec(_, awaited), .. }) => *awaited = Some(reply),
                _ => return Some(reply),
            },
        }
        None
    }

    fn continue_exec(
        &mut self,
        cx: &mut Services<'_>,
        pubsub: &mut PubSub,
        caller: Caller,
        mut execution: Execution,
        mut reply: Value,
    ) {
        while let Some(command) = execution.advance(reply) {
            let Some(count) = publish(cx, pubsub, caller, &command) else {
                if execution.has_node_commands() {
                    self.unfinished = Some(caller.seq);
                }
                self.counting.insert(caller.seq, Some(execution));
                return;
            };
            reply = count;
        }
        cx.reply(caller.session, caller.seq, execution.into_reply());
    }
}

impl Waiting {
    fn is_due(&self, cx: &Services<'_>) -> bool {
        !matches!(self.publication, Publication::Exec(_, None))
            && (cx.connections().has_reached(self.caller.session, self.milestone)
                || NodeBug::PublishPassesWrite.is_planted())
    }
}

/// Returns the reply, unless a completion follows.
fn publish(cx: &mut Services<'_>, pubsub: &mut PubSub, caller: Caller, command: &Command) -> Option<Value> {
    match pubsub.command(cx, caller, command) {
        Ok(Started::Answered(reply)) => Some(reply),
        Ok(Started::Pending | Started::Routed) => None,
        Err(error) => Some(error.into()),
    }
}
