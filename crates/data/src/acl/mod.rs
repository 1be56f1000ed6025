//! Access control lists with the rules of Redis 7.0 and Valkey's databases: users, their rules, and the check of a command against them.
//!
//! The client's node checks each command before it runs. A script is checked again at every `redis.call`, against
//! the [`Caller`] that travels with it.

mod absent;
pub(crate) mod additions;
mod caller;
pub(crate) mod categories;
mod command_set;
mod databases;
mod selector;
#[cfg(test)]
mod tests;
mod user;

use keypact_resp::ErrorReply;

use self::additions::Dialect;
use self::databases::Databases;
use crate::Command;
use crate::arguments::printed;
pub use crate::command::parts::Caller;
pub use caller::{DISK_FULL, Origin};
pub(crate) use caller::{DiskRule, Restrictions};
pub use command_set::CATEGORIES;
pub use selector::Selector;
pub use user::{DEFAULT_USER, PasswordHash, RATE_MAX, User, parse_rate};

#[doc(hidden)]
pub use databases::DatabaseSet;

/// As much of a key or channel as a [`Denial`] keeps.
const OBJECT_BYTES_MAX: usize = 1_024;
const NO_DATABASE: &str = "No permissions to access database";

/// What a user lacks. Of several selectors' reasons, the greatest other than [`Reason::Database`] is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Reason {
    /// The command.
    Command,
    /// One of its keys.
    Key,
    /// One of its channels.
    Channel,
    /// Read access to all keys, which `SORT` needs for `BY` and `GET`.
    SortPattern,
    /// A database that it uses or names.
    Database,
}

impl Reason {
    /// The name in `ACL LOG`.
    pub fn name(self) -> &'static str {
        match self {
            Reason::Command => "command",
            Reason::Key | Reason::SortPattern => "key",
            Reason::Channel => "channel",
            Reason::Database => "database",
        }
    }
}

/// Why a command may not run.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Denial {
    /// What is lacking.
    pub reason: Reason,
    /// The command, key, channel, database number or `SORT` option.
    pub object: Vec<u8>,
}

impl Denial {
    fn new(reason: Reason, object: &[u8]) -> Denial {
        Denial { reason, object: object[..object.len().min(OBJECT_BYTES_MAX)].to_vec() }
    }

    /// For sending to another node.
    pub fn encode(&self) -> Vec<u8> {
        [&[self.reason as u8], &self.object[..]].concat()
    }

    /// Reads what [`Denial::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Option<Denial> {
        let (reason, object) = bytes.split_first()?;
        let reasons = [Reason::Command, Reason::Key, Reason::Channel, Reason::SortPattern, Reason::Database];
        Some(Denial::new(*reasons.get(usize::from(*reason))?, object))
    }

    /// The reply to a client.
    pub fn error(&self) -> ErrorReply {
        let object = printed(&self.object, OBJECT_BYTES_MAX);
        let what = match self.reason {
            Reason::Command => format!("run the '{object}' command"),
            Reason::Key | Reason::Channel => {
                format!("access one of the {}s used as arguments", self.reason.name())
            }
            Reason::Database => return ErrorReply::fixed("NOPERM", NO_DATABASE),
            Reason::SortPattern => {
                return ErrorReply::err(format!(
                    "{object} option of SORT denied due to insufficient ACL permissions."
                ));
            }
        };
        ErrorReply::new("NOPERM", format!("this user has no permissions to {what}"))
    }

    /// The result of a `redis.call`.
    pub(crate) fn script_error(&self) -> ErrorReply {
        let what = match self.reason {
            Reason::Command => "run this command or subcommand",
            Reason::Key => "access at least one of the keys mentioned in the command arguments",
            Reason::Channel => "publish to the channel mentioned in the command",
            Reason::SortPattern => return self.error(),
            Reason::Database => return ErrorReply::err(format!("ACL failure in script: {NO_DATABASE}")),
        };
        ErrorReply::err(format!("The user executing the script can't {what}"))
    }
}

/// What a user may do: whatever one of its selectors allows in full.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Permissions {
    root: Selector,
    others: Vec<Selector>,
}

impl Permissions {
    /// The root selector, then those given in parentheses.
    pub fn selectors(&self) -> impl Iterator<Item = &Selector> {
        core::iter::once(&self.root).chain(&self.others)
    }

    /// Whether [`Permissions::check`] passes for every command.
    pub fn is_unrestricted(&self) -> bool {
        self.selectors().any(Selector::is_unrestricted)
    }

    /// Checks a command, but not one that it wraps. For `KEYRANGE`, `range_prefix` is what all keys of the named
    /// keyspace start with; empty requires access to all keys. A command that uses a database requires access to all of
    /// them. O(keys x patterns).
    ///
    /// # Errors
    /// What the selector that came closest lacks.
    pub fn check(&self, command: &Command, range_prefix: &[u8]) -> Result<(), Denial> {
        self.check_in(DatabaseSet::ALL, command, range_prefix)
    }

    /// The same if it is known which databases are `used`: the selected one, or those of the command's
    /// [named keyspaces](Command::named_keyspaces).
    ///
    /// # Errors
    /// What the selector that came closest lacks.
    #[doc(hidden)]
    pub fn check_in(&self, used: DatabaseSet, command: &Command, range_prefix: &[u8]) -> Result<(), Denial> {
        let Err(mut closest) = self.root.check(used, command, range_prefix) else { return Ok(()) };
        let closeness = |denial: &Denial| Some(denial.reason).filter(|reason| *reason != Reason::Database);
        for selector in &self.others {
            let Err(denial) = selector.check(used, command, range_prefix) else { return Ok(()) };
            if closeness(&denial) > closeness(&closest) {
                closest = denial;
            }
        }
        Err(closest)
    }

    fn selectors_for(&self, databases: DatabaseSet) -> impl Iterator<Item = &Selector> {
        self.selectors().filter(move |selector| selector.databases.allows(databases))
    }

    /// What is allowed in all of these databases, for code that knows nothing of databases.
    #[doc(hidden)]
    #[must_use]
    pub fn within(&self, databases: DatabaseSet) -> Permissions {
        let mut selectors = self.selectors_for(databases).cloned().map(|mut selector| {
            selector.databases = Databases::default();
            selector
        });
        Permissions { root: selectors.next().unwrap_or_default(), others: selectors.collect() }
    }

    /// Whether some command could read this key, in whichever database it is.
    #[doc(hidden)]
    pub fn allows_reading(&self, key: &[u8]) -> bool {
        self.allows_reading_in(DatabaseSet::ALL, key)
    }

    /// Whether some command could read this key in these databases.
    #[doc(hidden)]
    pub fn allows_reading_in(&self, databases: DatabaseSet, key: &[u8]) -> bool {
        self.selectors_for(databases).any(|selector| selector.allows_reading(key))
    }

    /// The patterns of the keys that a command without key arguments, such as `FEED READ`, may return from any database. `None` stands
    /// for all keys.
    #[doc(hidden)]
    pub fn readable_patterns(&self, command: &Command) -> Option<Vec<Vec<u8>>> {
        let patterns =
            self.selectors_for(DatabaseSet::ALL).flat_map(|selector| selector.readable_patterns(command));
        patterns.map(|pattern| (pattern != b"*").then(|| pattern.to_vec())).collect()
    }

    /// Whether a command without key arguments may read every key that begins with `prefix`, and with `writes` also change it.
    #[doc(hidden)]
    pub fn covers_prefix(&self, command: &Command, prefix: &[u8], writes: bool) -> bool {
        self.selectors_for(DatabaseSet::ALL).any(|selector| selector.covers_prefix(command, prefix, writes))
    }

    /// Whether the command with this name may change every key that begins with `prefix`, in any database.
    #[doc(hidden)]
    pub fn changes_prefix(&self, name: &str, prefix: &[u8]) -> bool {
        crate::table::find(name.as_bytes()).is_some_and(|spec| {
            self.selectors_for(DatabaseSet::ALL).any(|selector| selector.changes_prefix(spec.id, prefix))
        })
    }

    /// Whether a subscription to this channel or pattern may continue.
    pub fn allows_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.selectors().any(|selector| selector.allows_channel(channel, is_pattern))
    }

    /// One line of rules for each selector. Rules are stored instead of command ids, so that a category also covers
    /// the commands of later versions.
    fn encode(&self) -> Vec<u8> {
        self.selectors().map(|selector| selector.describe(Dialect::Stored)).collect::<Vec<_>>().join(&b'\n')
    }

    fn decode(text: &[u8]) -> Option<Permissions> {
        let mut selectors = text.split(|byte| *byte == b'\n').map(|line| Selector::parse(line).ok());
        let mut permissions =
            Permissions { root: selectors.next()??, others: selectors.collect::<Option<_>>()? };
        permissions.translate(Dialect::Client);
        Some(permissions)
    }

    /// Takes the rules to be of the other dialect, and rewrites them in this one.
    fn translate(&mut self, target: Dialect) {
        for selector in core::iter::once(&mut self.root).chain(&mut self.others) {
            selector.commands.translate(target);
        }
    }
}

/// Why a rule is refused, in Redis's words.
type RuleError = &'static str;
const SYNTAX: RuleError = "Syntax error";

fn has_space(text: &[u8]) -> bool {
    text.iter().any(|byte| matches!(byte, 0 | b'\t'..=b'\r' | b' '))
}
