//! What a driver can ask about, and do to, client sessions.

use keypact_data::script::Called;
use keypact_data::{Command, EventClasses};
use keypact_features::{ClientState, OpenTransaction, Remainder, SessionStats};
use keypact_protocol::Context;
use keypact_resp::ErrorReply;
use keypact_router::Services;
use keypact_shared::api::io::NodeIo;
use keypact_shared::env::Env;
use keypact_shared::env::notices::Module;
use keypact_shared::ids::SessionId;

use super::Node;

impl Node {
    /// The state of a connection. O(log connections).
    pub fn client_state(&self, session: SessionId) -> ClientState {
        let mut state = self.sessions.client_state(session);
        state.blocked = state.blocked || self.feeds.is_blocked(session);
        state
    }

    /// The memory of a connection's transaction, watched keys, subscriptions and tracked prefixes. O(log connections).
    #[doc(hidden)]
    #[inline]
    pub fn session_bytes(&self, session: SessionId) -> usize {
        self.sessions.held_bytes(session)
    }

    /// A connection's channels and patterns, each with whether it is a pattern.
    pub fn subscriptions(&self, session: SessionId) -> impl Iterator<Item = (&[u8], bool)> {
        self.sessions.subscriptions_of(session)
    }

    /// The channels, the patterns and the shard channels that have a subscriber at this node.
    #[doc(hidden)]
    pub fn subscribed_names(&self) -> [impl Iterator<Item = &[u8]>; 3] {
        self.sessions.subscribed_names()
    }

    /// A connection's transaction. The caller must not have submitted the command that ends it. O(log connections).
    #[doc(hidden)]
    #[inline]
    pub fn open_transaction(&mut self, session: SessionId) -> Option<OpenTransaction<'_>> {
        self.sessions.open_transaction(session)
    }

    /// Takes what the front end has yet to run of the transaction whose `EXEC` the node has just answered.
    #[doc(hidden)]
    pub fn take_exec_remainder(&mut self, session: SessionId) -> Remainder {
        self.sessions.take_remainder(session)
    }

    /// Whether a `PUBLISH` goes to an ordered topic.
    pub fn publishes_to_topic(&self, publish: &Command) -> bool {
        keypact_features::is_to_topic(self.catalog(), publish)
    }

    /// Counts over all connections. O(scripts).
    pub fn session_stats(&self) -> SessionStats {
        let mut stats = self.sessions.stats(self.catalog());
        stats.blocked_clients += self.feeds.blocked_count();
        stats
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
        let error = with_error.then(|| ErrorReply::fixed("UNBLOCKED", "client unblocked via CLIENT UNBLOCK"));
        self.unblock_with(session, error, context, io)
    }

    /// The same with any error, or with none for a timeout.
    #[doc(hidden)]
    pub fn unblock_with(
        &mut self,
        session: SessionId,
        error: Option<ErrorReply>,
        context: Context,
        io: &mut dyn NodeIo,
    ) -> bool {
        let env = Env { shared: &mut self.shared, io, context };
        let cx = &mut Services::new(Module::Feed, &mut self.plane, env);
        let was_reading = self.feeds.unblock(cx, session, error.clone());
        self.with_sessions(context, io, |sessions, cx| was_reading || sessions.unblock(cx, session, error))
    }

    /// Whether the command calls a script or function with the `no-writes` flag.
    pub fn is_read_only_script(&self, command: &Command) -> bool {
        self.sessions.is_read_only_script(self.catalog(), command)
    }

    /// The commands that committed scripts ran on this node since the last call, for statistics and `MONITOR`. In a transaction
    /// across partitions, they count once their partition prepares.
    /// Collection starts with the first call, and includes arguments while `is_monitored`.
    pub fn take_script_commands(&mut self, is_monitored: bool) -> Vec<Called> {
        let mut called = self.take_all_script_commands(is_monitored);
        called.retain(|call| !call.usage.is_tentative);
        called
    }

    /// Also the commands of scripts in transactions across partitions that did not get as far as that.
    #[doc(hidden)]
    pub fn take_all_script_commands(&mut self, is_monitored: bool) -> Vec<Called> {
        self.shared.interpreters.take_called(is_monitored)
    }

    /// The value of `notify-keyspace-events`.
    pub fn notifications(&self) -> String {
        self.sessions.notification_classes().to_string()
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
        self.with_sessions(context, io, |sessions, cx| sessions.set_notifications(cx, classes))
    }
}
