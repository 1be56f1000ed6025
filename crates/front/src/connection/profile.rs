//! What a client has set for its connection.

use std::sync::Arc;

use bytes::Bytes;
use keypact_data::acl::DEFAULT_USER;
use keypact_resp::Version;

use super::rdb_transfer::SyncOptions;
use super::sentinel_port::Subscriptions;
use crate::traffic::recorder::Trail;
use crate::users::Account;

/// What a client has set for its connection. `RESET` restores the defaults.
#[derive(Default, Debug)]
pub struct Profile {
    pub(crate) name: Bytes,
    pub(crate) version: Version,
    /// `None` until the client has authenticated.
    pub(crate) account: Option<Arc<Account>>,
    /// Whether it has the account from a login, and not because `default` is open.
    pub(crate) has_logged_in: bool,
    /// Whether its commands must be checked.
    pub(crate) is_restricted: bool,
    pub(crate) database: u8,
    /// The last `SELECT` failed, so the client may believe that it uses another database.
    pub(crate) is_select_refused: bool,
    pub(crate) is_subscribed: bool,
    pub(crate) is_monitor: bool,
    pub(crate) sync_options: SyncOptions,
    /// The connection that should get this one's invalidations was found closed.
    pub(crate) is_redirect_broken: bool,
    pub(crate) no_evict: bool,
    pub(crate) no_touch: bool,
    /// Its `SHUTDOWN` was accepted. The socket stays open until the node has stopped, which is how the client learns of that.
    pub awaits_exit: bool,
    /// `CLIENT CAPA REDIRECT`, which is only shown: a node never redirects.
    pub(crate) takes_redirects: bool,
    /// `CLIENT MAINT_NOTIFICATIONS ON`.
    pub(crate) handover: Option<HandoverRequest>,
    pub(crate) reply_mode: ReplyMode,
    pub(crate) trail: Trail,
    /// Present if, and only if, it came through the Sentinel port, which has no `RESET`.
    pub(crate) sentinel: Option<Box<Subscriptions>>,
}

impl Profile {
    /// Whose permissions apply to the reports that the connection asks for.
    pub(crate) fn viewer(&self) -> Arc<Account> {
        self.account.clone().unwrap_or_else(Account::nobody)
    }

    pub(crate) fn user_name(&self) -> &[u8] {
        self.account.as_ref().map_or(DEFAULT_USER, |account| &account.name)
    }
}

/// `CLIENT REPLY`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum ReplyMode {
    #[default]
    On,
    Off,
    /// The current command, `CLIENT REPLY SKIP`, and the next one get no reply.
    SkipTwo,
    SkipOne,
}

/// What a connection has asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandoverRequest {
    pub(crate) endpoint: Endpoint,
    /// The database that it had selected by then.
    pub(crate) database: u8,
}

/// The kind of address that a client wants. Clients derive it from the address that they have dialled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Endpoint {
    Internal,
    External,
    /// None: it connects to its configured address again, such as a load balancer's.
    Configured,
}
