//! What a driver can ask about, and do to, client sessions.

use keypact_data::script::Called;
use keypact_data::{Command, EventClasses};
use keypact_protocol::Context;
use keypact_resp::{ErrorReply, Value};

use super::transaction::Transaction;
use crate::{Node, NodeIo, SessionId};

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
}

/// This node's counts, for `INFO`.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct SessionStats {
    /// Connections that wait in a blocking command.
    pub blocked_clients: usize,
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

impl Node {
    /// The state of a connection. O(log connections).
    pub fn client_state(&self, session: SessionId) -> ClientState {
        let sessions = self.sessions();
        let Some(client) = sessions.clients.get(&session) else { return ClientState::default() };
        let [channels, patterns, shard_channels] = sessions.pubsub.subscriptions().counts_of(session);
        let queued = client.transaction.as_ref().map(Transaction::len);
        let blocked = sessions.blocking.id_of(session).is_some();
        ClientState { database: client.database, channels, patterns, shard_channels, queued, blocked }
    }

    /// A connection's channels and patterns, each with whether it is a pattern.
    pub fn subscriptions(&self, session: SessionId) -> impl Iterator<Item = (&[u8], bool)> {
        self.sessions().pubsub.subscriptions().names_of(session)
    }

    /// Whether a `PUBLISH` goes to an ordered topic.
    pub fn publishes_to_topic(&self, publish: &keypact_data::Command) -> bool {
        crate::pubsub::check_script_publish(self.catalog(), publish).is_err()
    }

    /// Counts over all connections. O(blocked connections + scripts).
    pub fn session_stats(&self) -> SessionStats {
        let sessions = self.sessions();
        let [pubsub_channels, pubsub_patterns, pubsub_shard_channels] =
            sessions.pubsub.subscriptions().counts();
        let (libraries, functions) = sessions.scripts.functions().counts();
        SessionStats {
            blocked_clients: sessions.blocking.blocked_count(),
            pubsub_channels,
            pubsub_patterns,
            pubsub_shard_channels,
            cached_scripts: sessions.scripts.count(self.catalog()),
            functions,
            libraries,
        }
    }

    /// Ends a connection's blocking command as its timeout would, or with an `UNBLOCKED` error. An element that is
    /// already being taken is still delivered. Returns whether there was such a command.
    pub fn unblock(
        &mut self,
        session: SessionId,
        with_error: bool,
        context: Context,
        io: &mut dyn NodeIo,
    ) -> bool {
        let reply = if with_error {
            Value::error("UNBLOCKED", "client unblocked via CLIENT UNBLOCK")
        } else {
            Value::NullArray
        };
        self.with_sessions(context, io, |sessions, cx| {
            let Some(id) = sessions.blocking.id_of(session) else { return false };
            let done = sessions.blocking.cancel(cx, id, reply);
            sessions.complete(cx, done);
            true
        })
    }

    /// Whether the command calls a script or function with the `no-writes` flag.
    pub fn is_read_only_script(&self, command: &Command) -> bool {
        self.sessions().scripts.is_read_only(self.catalog(), command)
    }

    /// The commands that committed scripts ran on this node since the last call, for statistics and `MONITOR`.
    /// Collection starts with the first call, and includes arguments while `is_monitored`.
    pub fn take_script_commands(&mut self, is_monitored: bool) -> Vec<Called> {
        self.sessions_mut().evaluator.take_called(is_monitored)
    }

    /// The value of `notify-keyspace-events`.
    pub fn notifications(&self) -> String {
        self.sessions().notifications.classes().to_string()
    }

    /// Sets `notify-keyspace-events` for the whole cluster.
    ///
    /// # Errors
    /// An unknown event class, or a cluster below version 2. Nothing changes.
    pub fn set_notifications(
        &mut self,
        classes: &str,
        context: Context,
        io: &mut dyn NodeIo,
    ) -> Result<(), ErrorReply> {
        let classes = EventClasses::parse(classes.as_bytes())
            .ok_or(ErrorReply::err("Invalid event class character. Use 'Ag$lshzxeKEtmdn'."))?;
        self.with_sessions(context, io, |sessions, cx| {
            super::require_upgrade(cx).map(|()| sessions.notifications.set(cx, classes))
        })
    }
}
