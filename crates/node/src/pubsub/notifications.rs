//! Keyspace notifications. A partition's leader publishes the events of the entries it applies, and a gossip replica those of its
//! own commands.
//!
//! The setting is cluster-wide. A change goes straight to the other nodes, so that it precedes the client's next
//! write, and into the catalog, which settles concurrent changes and informs nodes that were away.

use std::collections::VecDeque;

use keypact_data::{Command, EventClasses, KeyEvent};
use keypact_protocol::GroupId;
use keypact_resp::Value;

use super::{PubSub, peers};
use crate::catalog::{Table, Update};
use crate::services::Services;
use crate::session::{leads, put, tag};
use crate::wire::session::Message;

const SETTING: &[u8] = b"notify-keyspace-events";
const RETRY_NS: u64 = 1_000_000_000;
/// More events than this from one batch of entries are published over several turns.
const EVENTS_AT_ONCE_MAX: usize = 4_096;
const SLICE_EVENTS: usize = 1_024;
const SLICE_GAP_NS: u64 = 100_000;

#[derive(Default)]
pub(crate) struct Notifications {
    classes: EventClasses,
    /// Of the catalog's settings when they were last read.
    revision: u64,
    /// The value on its way into the catalog.
    saving: Option<u16>,
    /// Events in order, with their database.
    unpublished: VecDeque<(u8, std::vec::IntoIter<KeyEvent>)>,
}

impl Notifications {
    pub(crate) fn classes(&self) -> EventClasses {
        self.classes
    }

    pub(crate) fn set(&mut self, cx: &mut Services<'_>, classes: EventClasses) {
        self.adopt(cx, classes.bits());
        Message::Notifications { classes: classes.bits() }.send(cx, &peers(cx), None);
        if self.saving.is_none() {
            self.save(cx);
        }
    }

    pub(crate) fn save(&mut self, cx: &mut Services<'_>) {
        self.saving = Some(self.classes.bits());
        let change = put(Table::Settings, SETTING, self.classes.to_string().as_bytes());
        cx.change_catalog(tag::NOTIFICATIONS, Update::Records(vec![change]).encode());
    }

    pub(crate) fn saved(&mut self, cx: &mut Services<'_>, outcome: &Value) {
        if matches!(outcome, Value::Error(_)) {
            cx.set_timer(tag::NOTIFICATIONS, cx.now_ns() + RETRY_NS);
        } else if self.saving.take() == Some(self.classes.bits()) {
            self.catalog_changed(cx);
        } else {
            self.save(cx);
        }
    }

    pub(crate) fn catalog_changed(&mut self, cx: &mut Services<'_>) {
        let revision = cx.catalog().table_revision(Table::Settings);
        if self.saving.is_none()
            && std::mem::replace(&mut self.revision, revision) != revision
            && let Some(classes) =
                cx.catalog().record(Table::Settings, SETTING).and_then(|text| EventClasses::parse(text))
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
        let classes = if leads(cx, group) { self.classes } else { EventClasses::default() };
        cx.adjust(group, move |partition| partition.set_notifications(classes));
        cx.set_gossip_notifications(group, self.classes);
    }

    /// Takes the events of the entries that a partition has applied.
    pub(crate) fn collect(&mut self, cx: &mut Services<'_>, group: GroupId, pubsub: &PubSub) {
        let logged = cx.partition_mut(group).map(|partition| partition.take_events());
        let Some(events) =
            logged.or_else(|| cx.take_gossip_events(group)).filter(|events| !events.is_empty())
        else {
            return;
        };
        let keyspace =
            cx.catalog().group(group).and_then(|descriptor| cx.catalog().keyspace(descriptor.keyspace));
        let count = events.len();
        self.unpublished.push_back((
            keyspace.map_or(0, |keyspace| cx.catalog().database_of(keyspace)),
            events.into_iter(),
        ));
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
