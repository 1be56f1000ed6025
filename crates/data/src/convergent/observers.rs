//! What a store reports to its node: keyspace events, and elements for blocked clients.

use std::borrow::Cow;

use bytes::Bytes;
use keypact_ordering::clock::{Dot, ReplicaId};

use super::item::{Cell, Section};
use super::{Settings, Store};
use crate::KeyEvent;
use crate::events::Class;

/// Deadlines examined in one call: more than one sweep removes.
const ANNOUNCED_MAX: usize = 2 * super::edit::SWEEP_ITEMS;

impl Settings {
    pub(super) fn notifies(&self, class: Class) -> bool {
        self.classes.has(class) && (self.classes.keyspace() || self.classes.keyevent())
    }

    /// Whether `expired` events are wanted.
    pub fn notifies_expiry(&self) -> bool {
        self.notifies(Class::Expired)
    }
}

#[doc(hidden)]
impl Store {
    /// The value of a string key, whatever its deadline. The lookup does not count as an access.
    pub fn peek_string(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.items.value(Cell::string(key))
    }

    /// Whether [`Store::take_events`] has any.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// The events of this replica's own commands, evictions and announcements, in order.
    pub fn take_events(&mut self) -> Vec<KeyEvent> {
        std::mem::take(&mut self.events)
    }

    /// Records `expired` for a bounded number of the deadlines between `cursor` and `now_ms`. Every replica hides and deletes an
    /// expired key, so only the one that `speaks_for` the author of its latest deadline reports it.
    ///
    /// Returns the time of the next deadline.
    pub fn announce_expired(
        &mut self,
        cursor: &mut (u64, Option<Dot>),
        now_ms: u64,
        speaks_for: &dyn Fn(ReplicaId) -> bool,
    ) -> Option<u64> {
        let items = &self.items;
        let start = items.deadlines().rank(|entry| (entry.order.0, Some(entry.item.dot)) <= *cursor);
        for (examined, due) in items.deadlines().iter_from(start).enumerate() {
            let (key, at_ms, dot) = (due.item.key(), due.order.0, due.item.dot);
            if at_ms >= now_ms || examined == ANNOUNCED_MAX {
                return Some(at_ms);
            }
            *cursor = (at_ms, Some(dot));
            let rivals =
                items.of_key(key, Section::Deadline).map_while(|it| Some((it.deadline()?.at_ms, it.dot)));
            if speaks_for(dot.replica)
                && rivals.max() == Some((at_ms, dot))
                && items.expires_at(key).is_some()
            {
                self.events.push(KeyEvent { name: "expired", key: Bytes::copy_from_slice(key) });
            }
        }
        None
    }

    /// Ends what `Supplier::take_changes` has started.
    pub fn stop_tracking_ready_keys(&mut self) {
        self.items.ready_keys.set_enabled(false);
    }
}
