//! Total order (atomic) broadcast: all members deliver the same messages in the same order.
//!
//! # Guarantees
//!
//! No message is delivered twice, or without having been broadcast. Each sender's messages are delivered in
//! the order in which it sent them, even across its crashes. If one member delivers a message, all do. A
//! message from a member that stays up is delivered as soon as the log makes progress.
//!
//! # Items
//!
//! - To run a member: [`Sequenced`] over the built-in [`sequencer`], or [`Total`] over your own
//!   [`ReplicatedLog`]; and [`Config`]. Deliveries carry an [`Envelope`](crate::Envelope).
//! - For senders that hold no replica of the log: [`Submitter`] and [`SenderTable`].
//! - Plumbing that a driver only passes along: [`Message`], [`Item`], [`Timer`] and [`Recovering`].
//! - For simulators: [`invariants`].
//!
//! # Protocol
//!
//! The order comes from a replicated log, such as Raft or the [`sequencer`]. A member resubmits its messages
//! to the log's leader until they are delivered, so the log can hold a message several times, or before an
//! earlier one of the same sender. A *session table* filters these out. It is a deterministic function of the
//! log, and records each node's open session and the number of its messages delivered. Only the next message
//! of an open session is delivered.
//!
//! Each process lifetime of a sender opens a session through the log, which closes its earlier ones. A sender
//! therefore needs no storage of its own, and messages that were in flight before a restart cannot arrive
//! late.
//!
//! ```text
//!  a message:   queued ──session open──▶ submitted ──next of its sender in the log──▶ delivered, answered
//!                 ▲                          │
//!                 └── new leader, timeout, or out of order in the log
//!  a session:   closed ──its Open names the current session──▶ open ──a later session's Open──▶ closed
//! ```
//!
//! # References
//!
//! Chandra & Toueg (1996), section 7, for the equivalence of total order broadcast and consensus. Hadzilacos
//! & Toueg (1994), for the names of the properties. Kaashoek & Tanenbaum (1991), for detecting duplicates by
//! a per-sender count. `docs/internals/patterns/total.md` lists the differences.
//!
//! # Source layout
//!
//! `log`, `config` and `message` define the interface and data. This file dispatches inputs to `sender`,
//! `admission` (at the leader) and `ordering` (between the log and the host). `sessions` is the table,
//! `recovery` rebuilds a member, and `status` exposes its state.

mod admission;
mod config;
pub mod invariants;
mod log;
mod message;
mod ordering;
mod recovery;
mod remote;
mod sender;
pub mod sequencer;
mod sessions;
mod status;

#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::marker::PhantomData;

use bytes::Bytes;
use keypact_protocol::{
    Context, Draft, HEADROOM_BYTES, Input, NodeId, Protocol, RecoveryError, Refusal, Reply, Request,
    RequestId, Sink, Wire,
};

use admission::{Admission, Admitted};
use config::SENDERS_MAX as SENDERS_LIMIT;
use ordering::{LogSink, OWN_REQUESTS, Ordering};

pub use config::{Config, ConfigError, SENDERS_MAX};
pub use invariants::{TotalInvariants, Violation};
pub use log::{BySequencer, ReplicatedLog};
pub use message::{ITEM_BYTES_MAX, Item, Message};
pub use recovery::Recovering;
pub use remote::{Progress, SenderTable, Submitter};
pub use status::Counters;

/// A timer of this layer or of the underlying log, whose timer type is `T`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer<T> {
    /// A timer of the underlying log.
    Log(T),
    /// Resubmits this member's undelivered messages if none was delivered since the timer was set.
    Resend,
}

/// One member of a total order broadcast group over the log `L`.
///
/// Its deliveries keep the log's indexes. An entry that yields no message, such as a duplicate or a session
/// opening, is delivered with an empty command. Request IDs must be below 2^63.
#[derive(Debug)]
pub struct Total<L: ReplicatedLog> {
    config: Config<()>,
    /// The underlying replicated log.
    core: L::Core,
    ordering: Ordering,
    admission: Admission,
    /// The number of proposals made to the log, from which their request IDs are derived.
    proposals: u64,
    timer_set: bool,
}

/// Total order broadcast over the built-in [`sequencer`] log.
pub type Sequenced = Total<BySequencer>;

impl<L: ReplicatedLog> Protocol for Total<L> {
    type Config = Config<<L::Core as Protocol>::Config>;
    type Message = Message<<L::Core as Protocol>::Message>;
    type Record = <L::Core as Protocol>::Record;
    type Timer = Timer<<L::Core as Protocol>::Timer>;
    type Recovery = Recovering<L>;

    fn begin(
        config: Self::Config,
        checkpoint: Option<Bytes>,
        seed: u64,
    ) -> Result<Recovering<L>, RecoveryError> {
        Recovering::begin(config, checkpoint, seed)
    }

    fn handle(&mut self, input: Input<Self>, context: Context, out: &mut impl Sink<Self>) {
        let input = match input {
            Input::Request(Request::Propose { id, command }) => return self.broadcast(id, command, out),
            Input::Message { from, message: Message::Submit { items } } => {
                return self.on_submit(from, items, context, out);
            }
            Input::Timer(Timer::Resend) => {
                self.timer_set = false;
                self.ordering.sender.overdue();
                return;
            }
            Input::Snapshot(input) => {
                let (input, passed_over) = self.ordering.translate(input);
                for id in passed_over {
                    // The snapshot skipped their deliveries, so this member cannot report their results.
                    out.reply(Reply::Uncertain { id });
                }
                Input::Snapshot(input)
            }
            Input::Start => Input::Start,
            Input::Message { from, message: Message::Log(message) } => Input::Message { from, message },
            Input::Timer(Timer::Log(timer)) => Input::Timer(timer),
            Input::Request(Request::Read { id, level }) => Input::Request(Request::Read { id, level }),
            Input::Request(Request::ReadKey { id, level, key }) => {
                Input::Request(Request::ReadKey { id, level, key })
            }
            Input::Durable(lsn) => Input::Durable(lsn),
            Input::Unreachable(peer) => Input::Unreachable(peer),
            Input::Compact => Input::Compact,
        };
        self.step_log(input, context, out);
    }

    fn flush(&mut self, context: Context, out: &mut impl Sink<Self>) {
        self.submit(context, out);
        let (core, ordering) = (&mut self.core, &mut self.ordering);
        core.flush(context, &mut LogSink::<L, _> { ordering, out, log: PhantomData });
        self.answer_log(context, out);
    }

    fn assert_invariants(&self) {
        self.core.assert_invariants();
        self.ordering.sender.assert_invariants(self.config.window);
        assert!(self.ordering.sessions.len() <= SENDERS_LIMIT, "the session table is bounded");
        assert!(self.ordering.answers.is_empty(), "the log received all its answers");
        assert!(self.timer_set || self.ordering.sender.waiting() == 0, "queued messages have a resend timer");
    }
}

impl<L: ReplicatedLog> Total<L> {
    /// Passes an input to the underlying log, and filters its effects through the session table.
    fn step_log(&mut self, input: Input<L::Core>, context: Context, out: &mut impl Sink<Self>) {
        let (core, ordering) = (&mut self.core, &mut self.ordering);
        core.handle(input, context, &mut LogSink::<L, _> { ordering, out, log: PhantomData });
        self.answer_log(context, out);
        assert!(self.ordering.answers.is_empty(), "the log received all its answers");
        if core::mem::take(&mut self.ordering.lost) {
            self.admission.clear();
        }
    }

    /// Gives the log the snapshot inputs that this layer produces in place of the host. Each one advances a
    /// transfer by one chunk, so the loop terminates.
    fn answer_log(&mut self, context: Context, out: &mut impl Sink<Self>) {
        while let Some(answer) = self.ordering.answers.pop_front() {
            let (core, ordering) = (&mut self.core, &mut self.ordering);
            let mut sink = LogSink::<L, _> { ordering, out, log: PhantomData };
            core.handle(Input::Snapshot(answer), context, &mut sink);
        }
    }

    fn broadcast(&mut self, id: RequestId, command: Draft, out: &mut impl Sink<Self>) {
        assert!(id.0 < OWN_REQUESTS, "the host's request IDs are below 2^63");
        let why = if command.command_len() > self.config.max_body_bytes {
            Some(Refusal::TooLarge)
        } else if self.ordering.sender.waiting() >= self.config.window {
            Some(Refusal::Overloaded)
        } else {
            None
        };
        if let Some(why) = why {
            self.ordering.counters.refused += 1;
            // Early: a refusal states that nothing was submitted, which remains true after a crash.
            return out.reply_early(Reply::Refused { id, why });
        }
        self.ordering.sender.push(id, command.seal(|_| ()).slice(HEADROOM_BYTES..));
        assert!(self.ordering.sender.waiting() <= self.config.window, "queued messages are bounded");
    }

    /// Submits the queued messages to the log's leader.
    fn submit(&mut self, context: Context, out: &mut impl Sink<Self>) {
        if self.ordering.sender.waiting() > 0 && !self.timer_set {
            self.timer_set = true;
            let resend_ns = self.config.resend_ms.saturating_mul(1_000_000);
            out.set_timer(Timer::Resend, context.now_ns.saturating_add(resend_ns));
        }
        let node = self.config.id;
        let leader = L::leader(&self.core);
        if leader != Some(node) {
            self.admission.clear();
        }
        let Some(leader) = leader else { return };
        let present = self.ordering.sessions.get(node).map_or(0, |session| session.session);
        for items in self.ordering.sender.due(leader, present, self.config.max_batch_bytes) {
            self.ordering.counters.submitted += items.len() as u64;
            if leader == node {
                self.propose(node, items, context, out);
            } else {
                // Early: an item makes no claim about this disk, and a restart closes its session.
                out.send_early(leader, Message::Submit { items });
            }
        }
    }

    fn on_submit(&mut self, from: NodeId, items: Vec<Bytes>, context: Context, out: &mut impl Sink<Self>) {
        if !self.config.members.contains(&from) {
            self.ordering.counters.refused_strangers += 1;
        } else if L::leader(&self.core) != Some(self.config.id) {
            // The sender learns of the new leader from the log, and resubmits.
            self.ordering.counters.misdirected += 1;
            self.admission.clear();
        } else {
            self.propose(from, items, context, out);
        }
    }

    /// Proposes a sender's items to the log. Refusals are not reported, because senders resubmit until they
    /// see the delivery.
    fn propose(&mut self, from: NodeId, items: Vec<Bytes>, context: Context, out: &mut impl Sink<Self>) {
        for item in items {
            let too_long = item.len() > self.config.max_body_bytes.saturating_add(ITEM_BYTES_MAX);
            match Item::decode(item.clone()) {
                Ok(Item::Open { node, session, after }) if node == from && !too_long => {
                    if self.admission.admits_open(node, session, after)
                        && self.propose_one(&item, context, out)
                    {
                        self.admission.opening(node, session, after);
                    }
                }
                Ok(Item::Message { node, session, counter, .. }) if node == from && !too_long => {
                    self.propose_message((node, session, counter), item, context, out);
                }
                _ => self.ordering.counters.malformed += 1,
            }
        }
    }

    /// Proposes a message if it is its sender's next, followed by any buffered messages that it unblocks.
    fn propose_message(
        &mut self,
        (node, session, counter): (NodeId, u64, u64),
        item: Bytes,
        context: Context,
        out: &mut impl Sink<Self>,
    ) {
        let mut next = match self.admission.judge(&self.ordering.sessions, (node, session, counter), &item) {
            Admitted::Next => Some((counter, item)),
            Admitted::Early => {
                self.ordering.counters.early += 1;
                None
            }
            Admitted::Dropped => {
                self.ordering.counters.again += 1;
                None
            }
        };
        while let Some((counter, item)) = next {
            if !self.propose_one(&item, context, out) {
                return;
            }
            if self.admission.is_behind(&self.ordering.sessions, node, session, counter) {
                self.admission.proposed(node, session, counter);
            }
            next = self.admission.take_next(&self.ordering.sessions, node, session);
        }
    }

    /// Proposes one item, and returns false if the log refused it immediately.
    fn propose_one(&mut self, item: &Bytes, context: Context, out: &mut impl Sink<Self>) -> bool {
        self.proposals = (self.proposals + 1) % OWN_REQUESTS;
        let id = RequestId(OWN_REQUESTS | self.proposals);
        assert!(
            id.0 >= OWN_REQUESTS && !item.is_empty(),
            "an item has an internal request ID and is not empty"
        );
        self.ordering.refused = None;
        self.ordering.counters.proposed += 1;
        let command = Draft::copy_of(item);
        self.step_log(Input::Request(Request::Propose { id, command }), context, out);
        self.ordering.refused != Some(id)
    }
}
