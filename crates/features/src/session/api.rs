//! The state of client sessions as a driver sees it. `node::sessions` in `keypact_node` has the public methods.

use bytes::Bytes;
use keypact_catalog::Catalog;
use keypact_data::{Command, EventClasses};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::ids::SessionId;

use super::transaction::Transaction;
use super::{Sessions, TrackingOptions, TrackingStats};

/// One connection, for `CLIENT LIST` and subscribed mode.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct ClientState {
    /// The selected database.
    pub database: u8,
    /// Subscribed channels.
    pub channels: usize,
    /// Subscribed patterns.
    pub patterns: usize,
    /// Subscribed shard channels.
    pub shard_channels: usize,
    /// Commands queued since `MULTI`.
    pub queued: Option<usize>,
    /// Whether a blocking command is unanswered.
    pub blocked: bool,
    /// Keys that it watches.
    pub watched: usize,
}

/// This node's counts, for `INFO`.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct SessionStats {
    /// Connections that wait in a blocking command.
    pub blocked_clients: usize,
    /// Connections that watch a key.
    pub watching_clients: usize,
    /// The keys that they watch, each once per connection.
    pub watched_keys: usize,
    /// Channels with a subscriber.
    pub pubsub_channels: usize,
    /// Patterns with a subscriber.
    pub pubsub_patterns: usize,
    /// Shard channels with a subscriber.
    pub pubsub_shard_channels: usize,
    /// Scripts that `EVALSHA` finds.
    pub cached_scripts: usize,
    /// Functions that `FCALL` finds.
    pub functions: usize,
    /// Function libraries.
    pub libraries: usize,
}

impl Sessions {
    pub fn client_state(&self, session: SessionId) -> ClientState {
        let Some(client) = self.clients.get(&session) else { return ClientState::default() };
        let [channels, patterns, shard_channels] = self.pubsub.subscriptions().counts_of(session);
        let queued = client.transaction.as_ref().map(Transaction::len);
        let blocked = self.blocking.id_of(session).is_some();
        ClientState {
            database: client.database,
            channels,
            patterns,
            shard_channels,
            queued,
            blocked,
            watched: self.watches.key_count(session),
        }
    }

    pub fn subscriptions_of(&self, session: SessionId) -> impl Iterator<Item = (&[u8], bool)> {
        self.pubsub.subscriptions().names_of(session)
    }

    pub fn subscribed_names(&self) -> [impl Iterator<Item = &[u8]>; 3] {
        self.pubsub.subscriptions().all_names()
    }

    pub fn publish_locally(
        &self,
        cx: &mut Services<'_>,
        channel: &Bytes,
        payload: &Bytes,
        to_catch_alls: bool,
    ) {
        self.pubsub.publish_locally(cx, channel, payload, to_catch_alls);
    }

    pub fn stats(&self, catalog: &Catalog) -> SessionStats {
        let [pubsub_channels, pubsub_patterns, pubsub_shard_channels] = self.pubsub.subscriptions().counts();
        let (libraries, functions) = self.scripts.functions().counts();
        let (watching_clients, watched_keys) = self.watches.counts();
        SessionStats {
            watching_clients,
            watched_keys,
            blocked_clients: self.blocking.blocked_count(),
            pubsub_channels,
            pubsub_patterns,
            pubsub_shard_channels,
            cached_scripts: self.scripts.count(catalog),
            functions,
            libraries,
        }
    }

    /// Returns whether the connection had a blocking command.
    pub fn unblock(&mut self, cx: &mut Services<'_>, session: SessionId, error: Option<ErrorReply>) -> bool {
        let reply = error.map_or(Value::NullArray, Value::Error);
        let Some(id) = self.blocking.id_of(session) else { return false };
        let done = self.blocking.cancel(cx, id, reply);
        self.complete(cx, done);
        true
    }

    pub fn set_tracking(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        options: Option<TrackingOptions>,
    ) -> Result<bool, ErrorReply> {
        let Some(options) = options else {
            self.tracking.disable(session);
            return Ok(false);
        };
        self.check_growth(cx, session, options.prefix_bytes())?;
        self.tracking.enable(cx, session, options)
    }

    pub fn tracking_bytes(&self) -> usize {
        self.tracking.table_bytes()
    }

    pub fn tracking_of(&self, session: SessionId) -> Option<(&TrackingOptions, bool)> {
        self.tracking.options_of(session)
    }

    pub fn invalidate_cache(&mut self, cx: &mut Services<'_>, session: SessionId) {
        self.tracking.flush_cache(cx, session);
    }

    pub fn tracking_stats(&self) -> TrackingStats {
        self.tracking.stats()
    }

    pub fn set_tracking_keys_max(&mut self, keys_max: usize) {
        self.tracking.set_keys_max(keys_max);
    }

    pub fn is_read_only_script(&self, catalog: &Catalog, command: &Command) -> bool {
        self.scripts.is_read_only(catalog, command)
    }

    pub fn notification_classes(&self) -> EventClasses {
        self.notifications.classes()
    }

    pub fn set_notifications(
        &mut self,
        cx: &mut Services<'_>,
        classes: EventClasses,
    ) -> Result<(), ErrorReply> {
        crate::command::require_upgrade(cx).map(|()| self.notifications.set(cx, classes))
    }
}
