//! Keyspace notifications. A partition's leader publishes the events of the entries it applies.
//!
//! The setting is cluster-wide. A change goes straight to the other nodes, so that it precedes the client's next
//! write, and into the catalog, which settles concurrent changes and informs nodes that were away.

use keypact_data::{Command, EventClasses};
use keypact_protocol::GroupId;
use keypact_resp::Value;

use super::{PubSub, peers};
use crate::catalog::{Table, Update};
use crate::services::Services;
use crate::session::{leads, put, tag};
use crate::wire::session::Message;

const SETTING: &[u8] = b"notify-keyspace-events";
const RETRY_NS: u64 = 1_000_000_000;

#[derive(Default)]
pub(crate) struct Notifications {
    classes: EventClasses,
    /// Of the catalog's settings when they were last read.
    revision: u64,
    /// The value on its way into the catalog.
    saving: Option<u16>,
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
    }

    pub(crate) fn publish(&self, cx: &mut Services<'_>, group: GroupId, pubsub: &PubSub) {
        let Some(partition) = cx.partition_mut(group).filter(|partition| partition.has_events()) else {
            return;
        };
        let events = partition.take_events();
        let keyspace =
            cx.catalog().group(group).and_then(|descriptor| cx.catalog().keyspace(descriptor.keyspace));
        let database = keyspace.map_or(0, |keyspace| keyspace.database);
        let mut send = |kind: &str, subject: &[u8], message: &[u8]| {
            let channel = [format!("__{kind}@{database}__:").as_bytes(), subject].concat();
            pubsub.broadcast(
                cx,
                &Command::from_parts(&[b"publish", &channel, message]).expect("PUBLISH takes two arguments"),
            );
        };
        for event in events {
            if self.classes.keyspace() {
                send("keyspace", &event.key, event.name.as_bytes());
            }
            if self.classes.keyevent() {
                send("keyevent", event.name.as_bytes(), &event.key);
            }
        }
    }
}
