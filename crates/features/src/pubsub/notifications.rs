//! Keyspace notifications. A partition's leader publishes the events of the entries it applies, and a gossip replica those of its
//! own commands.
//!
//! The setting is cluster-wide. A change goes straight to the other nodes, so that it precedes the client's next
//! write, and into the catalog, which settles concurrent changes and informs nodes that were away.
//!
//! A channel's name has the number of a database. A leader may apply a command that was routed after a `SWAPDB` before its own catalog has
//! the new numbers, so such events wait for the catalog.

use std::collections::VecDeque;

use keypact_catalog::{Catalog, KeyspaceId, RecordChange, Table, Update};
use keypact_data::{Command, EventClasses, KeyEvent};
use keypact_protocol::GroupId;
use keypact_resp::Value;
use keypact_router::Services;
use keypact_shared::wire::session::Message;

use super::{PubSub, peers};
use crate::command::tag;
use crate::session::message::send_message;

const SETTING: &[u8] = b"notify-keyspace-events";
const RETRY_NS: u64 = 1_000_000_000;
/// More events than this from one batch of entries are published over several turns.
const EVENTS_AT_ONCE_MAX: usize = 4_096;
const SLICE_EVENTS: usize = 1_024;
const SLICE_GAP_NS: u64 = 100_000;
/// While this many events wait for the catalog, further ones are lost.
const UNNUMBERED_EVENTS_MAX: usize = 65_536;

/// The events of one batch of a partition's entries.
struct Batch {
    keyspace: KeyspaceId,
    /// Its commands were routed by this catalog revision, or by a later one.
    routed_since: u64,
    events: Vec<KeyEvent>,
}

impl Batch {
    /// Whether its commands may have been routed by numbers that this catalog does not have yet.
    fn awaits(&self, catalog: &Catalog) -> bool {
        let is_swapped = |it| catalog.databases().is_being_swapped(catalog.databases().number_of(it));
        catalog.revision() < self.routed_since
            || (catalog.databases().pending_swap().is_some_and(|swap| swap.id < self.routed_since)
                && catalog.keyspace(self.keyspace).is_some_and(is_swapped))
    }
}

#[derive(Default)]
pub(crate) struct Notifications {
    classes: EventClasses,
    /// Of the catalog's settings when they were last read.
    revision: u64,
    /// The value on its way into the catalog.
    saving: Option<u16>,
    /// Events in order, with their database.
    unpublished: VecDeque<(u8, std::vec::IntoIter<KeyEvent>)>,
    /// The batches that wait for the catalog, in order, and the number of their events.
    unnumbered: Vec<Batch>,
    unnumbered_events: usize,
    /// The catalog revision that all of them wait beyond.
    released_revision: u64,
}

impl Notifications {
    pub(crate) fn classes(&self) -> EventClasses {
        self.classes
    }

    pub(crate) fn set(&mut self, cx: &mut Services<'_>, classes: EventClasses) {
        self.adopt(cx, classes.bits());
        send_message(cx, &Message::Notifications { classes: classes.bits() }, &peers(cx), None);
        if self.saving.is_none() {
            self.save(cx);
        }
    }

    pub(crate) fn save(&mut self, cx: &mut Services<'_>) {
        self.saving = Some(self.classes.bits());
        let change = RecordChange::put(Table::Settings, SETTING, self.classes.to_string().as_bytes());
        cx.change_catalog(tag::NOTIFICATIONS, Update::Records(vec![change]).encode());
    }

    pub(crate) fn saved(&mut self, cx: &mut Services<'_>, outcome: &Value) {
        if matches!(outcome, Value::Error(_)) {
            return cx.set_timer(tag::NOTIFICATIONS, cx.now_ns() + RETRY_NS);
        }
        let saved = self.saving.take();
        if saved == Some(self.classes.bits()) {
            self.catalog_changed(cx);
        } else {
            self.save(cx);
        }
    }

    pub(crate) fn catalog_changed(&mut self, cx: &mut Services<'_>) {
        let revision = cx.catalog().tables().revision(Table::Settings);
        // A revision that arrives during a save stays unseen, so that it is read once the save has ended.
        if self.saving.is_some() || self.revision == revision {
            return;
        }
        self.revision = revision;
        if let Some(classes) =
            cx.catalog().tables().get(Table::Settings, SETTING).and_then(|text| EventClasses::parse(text))
        {
            self.adopt(cx, classes.bits());
        }
    }

    pub(crate) fn adopt(&mut self, cx: &mut Services<'_>, classes: u16) {
        self.classes = EventClasses::from_bits(classes);
        for group in cx.groups() {
            self.configure(cx, group);
        }
    }

    pub(crate) fn configure(&self, cx: &mut Services<'_>, group: GroupId) {
        let classes = if cx.leads(group) { self.classes } else { EventClasses::default() };
        if let Some(replica) = cx.replica_mut(group) {
            replica.core.partition.adjust(move |partition| partition.set_notifications(classes));
        }
        if cx.replica(group).is_some_and(|replica| replica.core.adapter.gossip().is_some())
            && let Some(gossip) = cx.activate(group).and_then(|replica| replica.core.adapter.gossip_mut())
        {
            gossip.set_notifications(self.classes);
        }
    }

    /// Takes the events of the entries that a partition has applied.
    pub(crate) fn collect(&mut self, cx: &mut Services<'_>, group: GroupId, pubsub: &PubSub) {
        let logged = cx
            .replica_mut(group)
            .and_then(|replica| replica.core.partition_mut())
            .map(|partition| partition.take_events());
        let Some(events) = logged
            .or_else(|| Some(cx.replica_mut(group)?.core.adapter.gossip_mut()?.take_events()))
            .filter(|events| !events.is_empty())
        else {
            return;
        };
        let Some(keyspace) = cx.catalog().group(group).map(|descriptor| descriptor.keyspace) else {
            // Before cluster version 2, the catalog describes no groups.
            return self.enqueue(cx, pubsub, 0, events);
        };
        self.release(cx, pubsub);
        let routed_since = cx.partition(group).map_or(0, |partition| partition.source().routed_since());
        let batch = Batch { keyspace, routed_since, events };
        if !batch.awaits(cx.catalog()) {
            self.number(cx, pubsub, batch);
        } else if self.unnumbered_events < UNNUMBERED_EVENTS_MAX {
            self.unnumbered_events += batch.events.len();
            self.unnumbered.push(batch);
        }
    }

    /// Publishes the events that no longer wait for the catalog.
    pub(crate) fn release(&mut self, cx: &mut Services<'_>, pubsub: &PubSub) {
        let revision = cx.catalog().revision();
        if self.released_revision == revision {
            return;
        }
        self.released_revision = revision;
        let ready: Vec<Batch> = self.unnumbered.extract_if(.., |batch| !batch.awaits(cx.catalog())).collect();
        for batch in ready {
            self.unnumbered_events -= batch.events.len();
            self.number(cx, pubsub, batch);
        }
    }

    fn number(&mut self, cx: &mut Services<'_>, pubsub: &PubSub, batch: Batch) {
        if let Some(database) =
            cx.catalog().keyspace(batch.keyspace).map(|it| cx.catalog().databases().number_of(it))
        {
            self.enqueue(cx, pubsub, database, batch.events);
        }
    }

    fn enqueue(&mut self, cx: &mut Services<'_>, pubsub: &PubSub, database: u8, events: Vec<KeyEvent>) {
        let count = events.len();
        self.unpublished.push_back((database, events.into_iter()));
        // Ordinary writes pay for their own events, so a backlog can only shrink.
        self.publish(cx, pubsub, if count > EVENTS_AT_ONCE_MAX { SLICE_EVENTS } else { count });
    }

    /// Publishes the next slice of a long command's events.
    pub(crate) fn publish_slice(&mut self, cx: &mut Services<'_>, pubsub: &PubSub) {
        self.publish(cx, pubsub, SLICE_EVENTS);
    }

    fn publish(&mut self, cx: &mut Services<'_>, pubsub: &PubSub, mut count: usize) {
        while let Some((database, events)) = self.unpublished.front_mut().filter(|_| count > 0) {
            let mut send = |kind: &str, subject: &[u8], message: &[u8]| {
                let channel = [format!("__{kind}@{database}__:").as_bytes(), subject].concat();
                let publish = Command::from_parts(&[b"publish", &channel, message]);
                pubsub.broadcast(cx, &publish.expect("PUBLISH takes two arguments"));
            };
            for event in events.by_ref().take(count) {
                if self.classes.keyspace() {
                    send("keyspace", &event.key, event.name.as_bytes());
                }
                if self.classes.keyevent() {
                    send("keyevent", event.name.as_bytes(), &event.key);
                }
                count -= 1;
            }
            self.unpublished.pop_front_if(|(_, events)| events.len() == 0);
        }
        if !self.unpublished.is_empty() {
            cx.set_timer(tag::EVENTS, cx.now_ns() + SLICE_GAP_NS);
        }
    }
}
