//! Publishes the messages of scripts from their clients' nodes, so that all messages of a connection travel the same links.
//!
//! The messages of one partition then arrive from several nodes. So each node briefly holds back those that are early, to restore the order
//! in which the partition has committed them. Pipelines can make the two orders contradict each other, and that of the connection wins.
//!
//! Invariant: a connection's held slices are of one group, and their places ascend in the order in which it has published them.

use keypact_protocol::{GroupId, NodeId};
use keypact_router::Services;
use keypact_shared::env::notices::Notice;
use keypact_shared::ids::SessionId;
use keypact_shared::wire::script_messages::{Place, Slice};
use keypact_shared::wire::session::Message;
use keypact_support::blob::Blob;
use keypact_support::sorted::{SortedMap, SortedSet};
use keypact_support::units::MS;

use super::peers;
use super::subscriptions::Subscriptions;
use crate::command::tag;
use crate::session::message::send_message;

/// How long a slice waits for earlier ones, which may have been lost.
const HOLD_NS: u64 = 100 * MS;
/// Beyond this many held slices or bytes, a new slice does not wait.
const HELD_MAX: usize = 4_096;
const HELD_BYTES_MAX: usize = 1 << 20;
/// The pause between the slices of one script.
const SLICE_GAP_NS: u64 = 100_000;

/// A node and one of its connections.
type Publisher = (NodeId, u64);

struct Held {
    slice: Slice,
    publisher: Publisher,
    until_ns: u64,
}

#[derive(Default)]
pub(super) struct Scripted {
    /// This node's connections that are between two slices of a script.
    paused: SortedSet<SessionId>,
    held: SortedMap<Place, Held>,
    held_bytes: usize,
    /// The last held slice of each publisher.
    last_held: SortedMap<Publisher, Place>,
    /// For each group, the place after the latest slice that was delivered.
    expected: SortedMap<u64, Place>,
}

impl Scripted {
    pub(super) fn notice(&mut self, cx: &mut Services<'_>, subscriptions: &Subscriptions, notice: &Notice) {
        match notice {
            Notice::Milestone(session) if !self.paused.contains(session) => {
                self.publish(cx, subscriptions, *session)
            }
            Notice::Timer(tag::SLICES) => {
                for session in core::mem::take(&mut self.paused) {
                    self.publish(cx, subscriptions, session);
                }
            }
            Notice::Timer(tag::HELD_MESSAGES) => self.release_overdue(cx, subscriptions),
            // A transaction across partitions is about to publish.
            Notice::Publish(_) => self.release_from(cx, subscriptions, cx.id()),
            Notice::CatalogChanged => {
                self.expected.retain(|group, _| cx.catalog().group(GroupId(*group)).is_some())
            }
            _ => {}
        }
    }

    /// Publishes the connection's messages that are due.
    fn publish(&mut self, cx: &mut Services<'_>, subscriptions: &Subscriptions, session: SessionId) {
        while let Some((slice, has_more)) = cx.client(session).take_messages() {
            let copy = Slice { place: slice.place, encoded: Blob(slice.encoded.0.clone()) };
            send_message(cx, &Message::Scripted { session: session.0, slice: copy }, &peers(cx), None);
            self.receive(cx, subscriptions, (cx.id(), session.0), slice);
            if has_more {
                self.paused.insert(session);
                return cx.set_timer_no_later(tag::SLICES, cx.now_ns() + SLICE_GAP_NS);
            }
        }
    }

    pub(super) fn receive(
        &mut self,
        cx: &mut Services<'_>,
        subscriptions: &Subscriptions,
        publisher: Publisher,
        slice: Slice,
    ) {
        let place = slice.place;
        if let Some(&last) =
            self.last_held.get(&publisher).filter(|last| last.group != place.group || **last > place)
        {
            self.release_through(cx, subscriptions, last);
        }
        // A replica that was created again counts from 0, perhaps in the same term.
        if self.held.contains_key(&place) {
            self.release_through(cx, subscriptions, place);
        }
        let until_ns = cx.now_ns() + HOLD_NS;
        self.held_bytes += slice.encoded.0.len();
        self.held.insert(place, Held { slice, publisher, until_ns });
        self.last_held.insert(publisher, place);
        if self.is_due(place) || self.held.len() > HELD_MAX || self.held_bytes > HELD_BYTES_MAX {
            self.release_through(cx, subscriptions, place);
        } else {
            cx.set_timer_no_later(tag::HELD_MESSAGES, until_ns);
        }
    }

    /// Must precede the delivery of any other message from this node, which could be of the same connection.
    pub(super) fn release_from(
        &mut self,
        cx: &mut Services<'_>,
        subscriptions: &Subscriptions,
        node: NodeId,
    ) {
        while let Some((_, &place)) = self.last_held.range((node, 0)..=(node, u64::MAX)).next() {
            self.release_through(cx, subscriptions, place);
        }
    }

    fn release_overdue(&mut self, cx: &mut Services<'_>, subscriptions: &Subscriptions) {
        let overdue = self.held.values().filter(|held| held.until_ns <= cx.now_ns());
        for place in overdue.map(|held| held.slice.place).collect::<Vec<_>>() {
            self.release_through(cx, subscriptions, place);
        }
        if let Some(until_ns) = self.held.values().map(|held| held.until_ns).min() {
            cx.set_timer(tag::HELD_MESSAGES, until_ns);
        }
    }

    fn is_due(&self, place: Place) -> bool {
        place.number == 0 || self.expected.get(&place.group).is_some_and(|expected| place <= *expected)
    }

    /// Delivers the group's slices up to `last`, and those that follow without a gap.
    fn release_through(&mut self, cx: &mut Services<'_>, subscriptions: &Subscriptions, last: Place) {
        while let Some((&place, _)) = self.held.range(Place { term: 0, number: 0, ..last }..).next()
            && place.group == last.group
            && (place <= last || self.is_due(place))
        {
            let Held { slice, publisher, .. } = self.held.remove(&place).expect("it was just found");
            self.held_bytes -= slice.encoded.0.len();
            if self.last_held.get(&publisher) == Some(&place) {
                self.last_held.remove(&publisher);
            }
            let expected = self.expected.entry(place.group).or_insert(place);
            *expected = Place { number: place.number.saturating_add(1), ..place }.max(*expected);
            for message in slice.into_messages() {
                subscriptions.deliver_command(cx, &message);
            }
        }
    }
}
