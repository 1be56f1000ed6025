//! The server's part of access control: it checks each command of a connection that has logged in, and gives scripts and readers of feeds
//! the rules that apply inside them. Passwords are not simulated.

use std::collections::BTreeMap;

use keypact_data::acl::{Caller, User};
use keypact_data::{Command, Family, once};
use keypact_node::{Node, SessionId};
use keypact_resp::Value;

/// The user of each connection that has logged in. The others may do anything.
#[derive(Default)]
pub(crate) struct Logins(BTreeMap<SessionId, User>);

impl Logins {
    /// A number for the connection's user and the user's rate, if it has one.
    pub(crate) fn quota(&self, session: SessionId) -> Option<(u64, u32)> {
        self.0.get(&session).filter(|user| user.rate() > 0).map(|user| (user.generation(), user.rate()))
    }

    /// Returns the reply to a command that the node must not see.
    pub(crate) fn admit(&mut self, node: &Node, session: SessionId, command: &mut Command) -> Option<Value> {
        if command.spec().name == "auth" {
            let Some((_, user)) = node.users().find(|(name, _)| Some(*name) == command.argument(1)) else {
                return Some(Value::error("WRONGPASS", "there is no such user"));
            };
            self.0.insert(session, user);
            return Some(Value::ok());
        }
        let (permissions, inner) = (self.0.get(&session)?.permissions(), once::inner(command));
        let effective = inner.as_ref().unwrap_or(command);
        if let Err(denial) = permissions.check(command, b"").and_then(|()| permissions.check(effective, b""))
        {
            return Some(denial.error().into());
        }
        if matches!(effective.spec().family(), Family::Scripting | Family::Search)
            || matches!(command.spec().name, "feed|read" | "feed|scan")
        {
            command.set_caller(Caller::new((node.id().0, session.0), permissions, false));
        }
        None
    }
}
