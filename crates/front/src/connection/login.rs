//! Gives a connection its user. The user decides whether its commands need a check of permissions, and how large they may be.

use std::sync::Arc;

use keypact_node::Node;
use keypact_node::internal::NodeBug;
use keypact_resp::Limits as RespLimits;

use super::Connection;
use crate::users::Account;

/// The most arguments of a command on the Sentinel port, after authentication. rueidis sends all its tracking prefixes there.
const SENTINEL_ARGUMENTS_MAX: usize = 1_024;

/// The bounds on a connection's commands.
pub fn resp_limits(node: &Node, is_authenticated: bool) -> RespLimits {
    if !is_authenticated {
        return RespLimits::before_authentication();
    }
    let max_bulk_bytes = node.config().value_limit_bytes.max(node.options().large_value_bytes);
    let usual = RespLimits::default();
    // One value of the largest size fits, with its key and options.
    let max_command_bytes = usual.max_command_bytes.max(max_bulk_bytes + (1 << 20));
    RespLimits { max_bulk_bytes, max_command_bytes, ..usual }
}

impl Connection {
    /// While the node `is_joining` its cluster, every command on the client port is checked.
    pub(crate) fn set_account(&mut self, account: Option<Arc<Account>>, node: &Node, is_joining: bool) {
        let is_on_client_port = self.profile.sentinel.is_none();
        let mut limits = resp_limits(node, account.is_some() && is_on_client_port);
        if account.is_some() && !is_on_client_port {
            // The sizes stay small, because that port may have no password.
            limits.max_arguments = SENTINEL_ARGUMENTS_MAX;
            limits.authenticated = true;
        }
        let old = self.profile.account.as_ref().map(|account| account.user.permissions());
        let new = account.as_ref().map(|account| account.user.permissions());
        let is_limited = new.is_some_and(|permissions| !permissions.is_unrestricted());
        if let Some(transaction) = &mut self.transaction {
            transaction.has_stale_permissions |=
                is_limited && old != new && !NodeBug::ExecKeepsOldPermissions.is_planted();
        }
        self.profile.is_restricted = is_limited || (is_joining && is_on_client_port);
        self.profile.account = account;
        self.input.set_limits(limits);
    }
}
