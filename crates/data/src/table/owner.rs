//! Which module of the node answers a command that no partition executes.

use super::{MAX_IDS, Place, Spec};
use crate::commands::OWNERS;

/// A module of the node that answers commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    /// Keyspaces and the cluster's topology.
    Controller,
    /// Transactions across partitions.
    Transactions,
    /// Backup and restore.
    Backup,
    /// Users.
    Acl,
    /// Change feeds.
    Feed,
    /// The server around the node.
    Server,
}

static BY_ID: [Option<Owner>; MAX_IDS] = {
    let (mut by_id, mut owners) = ([None; MAX_IDS], OWNERS);
    while let [(owner, rows), other_owners @ ..] = owners {
        let mut rows = *rows;
        while let [row, other_rows @ ..] = rows {
            by_id[row.id.0 as usize] = Some(*owner);
            rows = other_rows;
        }
        owners = other_owners;
    }
    by_id
};

impl Spec {
    /// The module that answers the command. `None` if a partition, the connection's session or the router itself answers it.
    #[doc(hidden)]
    #[must_use]
    pub fn owner(&self) -> Option<Owner> {
        BY_ID[usize::from(self.id.0)].filter(|_| self.place() == Place::Node)
    }
}

#[cfg(test)]
mod tests {
    use super::Owner;

    #[test]
    fn administrative_commands_have_an_owner_and_no_others() {
        for row in &crate::table::ROWS {
            let expected = match row.container().unwrap_or(row.name) {
                "keyspace" if row.name.ends_with("profile") => Some(Owner::Server),
                "keyspace" | "cluster" | "follower" => Some(Owner::Controller),
                "txn" | "entry-transaction" => Some(Owner::Transactions),
                "backup" => Some(Owner::Backup),
                "feed" => Some(Owner::Feed),
                "acl" => Some(Owner::Acl),
                "client" if row.name == "client|caching" => None,
                "memory" if matches!(row.name, "memory" | "memory|usage" | "memory|help") => None,
                "ping" | "echo" | "quit" | "reset" | "hello" | "auth" | "info" | "time" | "role"
                | "monitor" | "sync" | "replconf" | "client" | "command" | "config" | "slowlog"
                | "commandlog" | "latency" | "memory" | "metrics" | "keypact" | "save" | "bgsave"
                | "bgrewriteaof" | "lastsave" | "shutdown" | "sentinel" | "hotkeys" | "module" => {
                    Some(Owner::Server)
                }
                _ => None,
            };
            assert_eq!(row.owner(), expected, "{}", row.name);
        }
    }
}
