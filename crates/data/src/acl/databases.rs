//! The rules `db=`, `alldbs` and `resetdbs` of Valkey 9.1, and the databases that each command needs.

use std::collections::BTreeSet;

use super::{Denial, Reason, RuleError, SYNTAX};
use crate::arguments::is;
use crate::integer::database_index;
use crate::{Command, Flags};

/// The first cluster version whose nodes can parse a restriction to databases.
const DATABASES_VERSION: u32 = 4;
const OUT_OF_RANGE: RuleError = "The provided database ID is out of range";

/// A set of database numbers, with one bit for each.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DatabaseSet(u64);

impl DatabaseSet {
    /// No database.
    pub const NONE: DatabaseSet = DatabaseSet(0);
    /// What only `alldbs` grants. It also stands for a database that is not known.
    pub const ALL: DatabaseSet = DatabaseSet(u64::MAX);

    /// One database.
    pub fn of(database: u8) -> DatabaseSet {
        1_u64.checked_shl(database.into()).map_or(DatabaseSet::ALL, DatabaseSet)
    }

    /// The databases of both sets.
    #[must_use]
    pub fn and(self, other: DatabaseSet) -> DatabaseSet {
        DatabaseSet(self.0 | other.0)
    }

    fn contains(self, other: DatabaseSet) -> bool {
        other.0 & !self.0 == 0
    }
}

/// The databases of a selector. The default allows all of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Databases {
    allowed: DatabaseSet,
    /// The rule in its normal form; `None` for `alldbs`. It keeps numbers that only another server has, so that its ACL file loads.
    rule: Option<String>,
}

impl Default for Databases {
    fn default() -> Databases {
        Databases { allowed: DatabaseSet::ALL, rule: None }
    }
}

impl Databases {
    /// `resetdbs`.
    pub(super) fn none() -> Databases {
        Databases { allowed: DatabaseSet::NONE, rule: Some("resetdbs".to_owned()) }
    }

    /// From the numbers after `db=`, which commas separate.
    pub(super) fn parse(list: &[u8]) -> Result<Databases, RuleError> {
        let number = |text: &[u8]| {
            let number: i64 = str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(SYNTAX)?;
            i32::try_from(number).ok().filter(|number| *number >= 0).ok_or(OUT_OF_RANGE)
        };
        let numbers: BTreeSet<i32> =
            list.split(|byte| *byte == b',').map(number).collect::<Result<_, _>>()?;
        let texts: Vec<String> = numbers.iter().map(i32::to_string).collect();
        let existing = texts.iter().filter_map(|text| database_index(text.as_bytes()).ok());
        let allowed = existing.map(DatabaseSet::of).fold(DatabaseSet::NONE, DatabaseSet::and);
        Ok(Databases { allowed, rule: Some(format!("db={}", texts.join(","))) })
    }

    pub(super) fn rule(&self) -> Option<&str> {
        self.rule.as_deref()
    }

    pub(super) fn rule_unknown_to(&self, version: u32) -> Option<(&str, u32)> {
        self.rule().filter(|_| version < DATABASES_VERSION).map(|rule| (rule, DATABASES_VERSION))
    }

    pub(super) fn allows(&self, databases: DatabaseSet) -> bool {
        self.allowed.contains(databases)
    }

    /// `used` has the selected database, or those of the keyspaces that the command [names](Command::named_keyspaces).
    pub(super) fn check(&self, command: &Command, used: DatabaseSet) -> Result<(), Denial> {
        if self.rule.is_none() {
            return Ok(());
        }
        if !self.allows(implied_databases(command, used)) {
            return Err(Denial::new(Reason::Database, command.spec().name.as_bytes()));
        }
        // The command itself refuses a number that is not valid.
        let is_denied = |text: &&[u8]| database_index(text).is_ok_and(|at| !self.allows(DatabaseSet::of(at)));
        let denied = database_arguments(command).into_iter().find(is_denied);
        denied.map_or(Ok(()), |number| Err(Denial::new(Reason::Database, number)))
    }
}

/// The databases that a command uses without giving their numbers.
fn implied_databases(command: &Command, used: DatabaseSet) -> DatabaseSet {
    let spec = command.spec();
    match (spec.name, spec.container()) {
        _ if command.named_keyspaces().is_some() => used,
        // These show only names and figures, or state their databases.
        ("swapdb" | "backup|info" | "backup|help", _) | (_, Some("feed")) => DatabaseSet::NONE,
        // A new keyspace takes over existing keys. The others change or show the keys of every database.
        ("keyspace|create" | "flushall" | "sync" | "monitor", _)
        | ("slowlog|get" | "commandlog|get" | "txn|info", _)
        | (_, Some("backup")) => DatabaseSet::ALL,
        (_, Some("follower")) if matches!(command.argument(2), Some(b"*")) => DatabaseSet::ALL,
        ("client|tracking", _) if command.arguments().iter().skip(3).any(|word| is(word, "bcast")) => {
            DatabaseSet::ALL
        }
        ("cluster|countkeysinslot" | "cluster|getkeysinslot" | "cluster|slot-stats", _) => used,
        // The keys of sharded Pub/Sub are channels.
        _ if spec.flags.contains(Flags::PUBSUB) => DatabaseSet::NONE,
        _ if spec.has_keys() || spec.is_write() || spec.flags.contains(Flags::READONLY) => used,
        _ => DatabaseSet::NONE,
    }
}

/// The arguments that are numbers of databases.
fn database_arguments(command: &Command) -> Vec<&[u8]> {
    let from = |index| command.arguments().iter().skip(index);
    match command.spec().name {
        "select" | "swapdb" => from(1).collect(),
        "move" => from(2).collect(),
        "follower|attach" | "follower|fence" => from(2).take(1).collect(),
        "copy" => from(3).zip(from(4)).filter(|(name, _)| is(name, "db")).map(|(_, number)| number).collect(),
        _ => Vec::new(),
    }
}

impl Command {
    /// If the command reaches or changes keyspaces by name, whichever database is selected, the argument that names them. That of
    /// `FEED` is a list with commas, or `*`.
    #[doc(hidden)]
    pub fn named_keyspaces(&self) -> Option<&[u8]> {
        match self.spec().name {
            "keyrange" => self.argument(1),
            "feed|read" | "feed|scan" | "feed|lag" | "feed|save" | "feed|forget" | "keyspace|losses"
            | "keyspace|alter" | "keyspace|drop" | "keyspace|split" | "keyspace|merge"
            | "keyspace|failover" | "keyspace|move" | "keyspace|refuse" => self.argument(2),
            _ => None,
        }
    }
}
