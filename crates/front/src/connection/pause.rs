//! `CLIENT PAUSE`.

use keypact_data::{Command, table};
use keypact_node::Node;

use super::Connection;
use super::classes::may_write;

/// Which commands are held back, and until when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pause {
    pub(crate) until_ns: u64,
    /// Reads too, not only writes.
    pub(crate) is_total: bool,
}

impl Pause {
    /// A second pause never shortens or weakens the first.
    pub(crate) fn merge(self, other: Option<Pause>) -> Pause {
        let Some(other) = other else { return self };
        Pause { until_ns: self.until_ns.max(other.until_ns), is_total: self.is_total || other.is_total }
    }

    /// Whether it holds the command back.
    pub(crate) fn holds(self, connection: &Connection, command: &Command, node: &Node) -> bool {
        match command.spec().name {
            // Operators can always inspect the node and end the pause.
            "keypact" | "auth" | "client|unpause" => false,
            _ if connection.profile.sentinel.is_some() => false,
            // `SYNC` stays the held command until its file is sent, but it has begun before the pause.
            _ if connection.rdb_transfer.is_some() => false,
            _ if self.is_total => true,
            "exec" => connection.transaction.as_ref().is_some_and(|transaction| transaction.has_writes),
            _ => may_write(command, node),
        }
    }

    /// Whether it is certain to hold the large write that is arriving. Only the name is known, and a script may turn out to only read.
    pub(crate) fn will_hold(self, connection: &Connection) -> bool {
        let Some((name, _)) = connection.input.announced() else { return false };
        connection.profile.sentinel.is_none()
            && (self.is_total || table::find(name).is_some_and(|spec| spec.is_write()))
    }
}

#[cfg(test)]
mod tests;
