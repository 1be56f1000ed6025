//! Decides whether this node can judge a login (`docs/decisions/0150-logins-and-secrets.md`).
//!
//! Invariant: a login is denied only by users that include every acknowledged change. Clients take a denial as final.

use keypact_data::Command;
use keypact_data::acl::DEFAULT_USER;
use keypact_node::Node;
use keypact_node::internal::CatalogCheck;
use keypact_resp::ErrorReply;

use crate::text::argument;
use crate::users::{Knowledge, OPERATOR, Users};

/// The last reply to a connection that the node cannot set up yet. The commands behind it would run as another user or in another state.
pub const UNDECIDED: ErrorReply = ErrorReply::fixed(
    "LOADING",
    "this node cannot confirm its users yet; nothing was applied; connect again",
);

/// What the node's last known users would make of a login. A later variant depends more on their being current.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Login {
    /// It names the built-in operator, with any password. It does not depend on the catalog.
    Operator,
    /// It gives `default` the password of the node's settings, which is accepted.
    Configured,
    /// A user of the catalog accepts it, or one without a password.
    Accepted,
    Denied,
}

impl Login {
    /// `None` if the command is no login.
    pub(crate) fn of(users: &Users, command: &Command) -> Option<Login> {
        match (command.spec().name, command.arguments().len()) {
            ("auth", 2) if users.anonymous().is_some() => Some(Login::Denied),
            ("auth", 2) => Some(Login::with(users, DEFAULT_USER, argument(command, 1))),
            ("auth", 3) => Some(Login::with(users, argument(command, 1), argument(command, 2))),
            ("hello", _) => Login::of_hello(users, command),
            _ => None,
        }
    }

    /// `HELLO` takes the option `AUTH` any number of times.
    fn of_hello(users: &Users, hello: &Command) -> Option<Login> {
        let mut login = None;
        let mut at = 2;
        while let Some(option) = hello.argument(at) {
            match hello.argument(at + 2) {
                Some(password) if option.eq_ignore_ascii_case(b"AUTH") => {
                    login = login.max(Some(Login::with(users, argument(hello, at + 1), password)));
                    at += 3;
                }
                _ => at += 2,
            }
        }
        login
    }

    fn with(users: &Users, name: &[u8], password: &[u8]) -> Login {
        match users.authenticate(name, password) {
            _ if name == OPERATOR.as_bytes() && users.has_operator() => Login::Operator,
            Some(_) if name == DEFAULT_USER && users.is_configured(password) => Login::Configured,
            Some(_) => Login::Accepted,
            None => Login::Denied,
        }
    }
}

/// Whether a denial by this node's users is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Certainty {
    Final,
    /// The node has no lease on the catalog, and may get one soon.
    Awaited,
    /// The node does not know the users, or has been without a lease for long.
    Lacking,
}

impl Certainty {
    /// For a login that had arrived by `arrived_ns`.
    pub(crate) fn of(node: &Node, users: &Users, arrived_ns: u64) -> Certainty {
        let check = CatalogCheck(node);
        if users.knowledge != Knowledge::Known || check.is_offline_edge() {
            Certainty::Lacking
        } else if check.passes_all(arrived_ns) {
            Certainty::Final
        } else if check.has_stopped_waiting(arrived_ns) {
            Certainty::Lacking
        } else {
            Certainty::Awaited
        }
    }
}
