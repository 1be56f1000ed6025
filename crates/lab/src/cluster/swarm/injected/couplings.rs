//! Which keyspaces the test has coupled, so that a fault of one may fail a command for another.
//!
//! A transaction keeps its locks while it waits for another keyspace, and it may first wait for its connection's earlier writes. So a
//! connection that may have sent a transaction couples all keyspaces that it has used. A coupling never ends, because a prepared
//! transaction can keep its locks for any time.

use std::collections::{BTreeMap, BTreeSet};

use keypact_data::transaction::names_database;
use keypact_data::{Command, Family};

use super::requests::prefix_of;
use crate::cluster::deliveries::ConnectionId;

/// What one connection has sent.
#[derive(Default)]
struct Usage {
    prefixes: BTreeSet<String>,
    /// Whether it has sent `MULTI`, or a command with several keys.
    may_lock: bool,
    /// Whether it has sent `SELECT`. Its keys then do not show their keyspace.
    has_selected: bool,
}

#[derive(Default)]
pub(in crate::cluster::swarm) struct Couplings {
    connections: BTreeMap<ConnectionId, Usage>,
    /// Whether any keyspace may depend on any other. The connections no longer matter then.
    are_all_coupled: bool,
}

fn may_select(script: &Command) -> bool {
    let is_select = |part: &[u8]| part.eq_ignore_ascii_case(b"select");
    script.arguments().iter().any(|argument| argument.windows("select".len()).any(is_select))
}

/// Whether the command may hold or await keyspaces that its keys do not show.
pub(super) fn reaches_beyond_keys(command: &Command) -> bool {
    let spec = command.spec();
    spec.is_keyspace_wide()
        || spec.name == "swapdb"
        // Backups and feeds choose a cut between the transactions of all their partitions.
        || matches!(spec.container(), Some("backup" | "feed"))
        || spec.family() == Family::Search
        || (spec.family() == Family::Scripting && may_select(command))
        || names_database(command)
        || command.reads_undeclared_keys()
}

impl Couplings {
    pub(in crate::cluster::swarm) fn couple_all(&mut self) {
        self.are_all_coupled = true;
        self.connections.clear();
    }

    pub(super) fn note(&mut self, connection: ConnectionId, command: &Command) {
        if self.are_all_coupled {
            return;
        }
        let name = command.spec().name;
        if name == "once" && command.arguments().len() > 2 {
            let words: Vec<&[u8]> = command.arguments().iter().skip(2).collect();
            match Command::from_parts(&words) {
                Ok(inner) => self.note(connection, &inner),
                // An option follows the token.
                Err(_) => self.couple_all(),
            }
            return;
        }
        let usage = self.connections.entry(connection).or_default();
        usage.prefixes.extend(command.keys().map(prefix_of));
        usage.may_lock |= name == "multi" || command.keys().nth(1).is_some();
        usage.has_selected |= name == "select";
        if (usage.may_lock && usage.has_selected) || reaches_beyond_keys(command) {
            self.couple_all();
        }
    }

    /// Those of the candidates that are coupled only with each other, even through other keyspaces.
    pub(super) fn uncoupled(&self, mut candidates: BTreeSet<String>) -> BTreeSet<String> {
        if self.are_all_coupled {
            return BTreeSet::new();
        }
        let locking = || self.connections.values().filter(|usage| usage.may_lock);
        // Each round removes a candidate.
        while let Some(usage) = locking()
            .find(|usage| !usage.prefixes.is_subset(&candidates) && !usage.prefixes.is_disjoint(&candidates))
        {
            candidates.retain(|name| !usage.prefixes.contains(name));
        }
        candidates
    }
}
