//! What a restricted user may do with an index, and may learn of its definition (`docs/decisions/0151-indexes-rights-and-flushes.md`).

use keypact_data::acl::Permissions;
use keypact_data::internal::handlers::*;
use keypact_data::{Command, glob};

use crate::definition::Definition;
use crate::words::Fallible;

/// It stands for a text that the user may not see. It is no valid `FILTER`, so a tool that copies it gets an error.
const HIDDEN: &str = "<hidden>";
/// The commands that can delete a key of any type.
const DELETING_COMMANDS: [&str; 7] = ["del", "unlink", "delex", "expire", "pexpire", "expireat", "pexpireat"];

impl Definition {
    /// Refuses a command that changes the index, unless its user may read all keys of the index, and with `deletes_keys` also write them.
    pub fn check_access(&self, command: &Command, deletes_keys: bool) -> Fallible<()> {
        let Some(permissions) = command.caller_permissions() else { return Ok(()) };
        let mut prefixes = self.prefixes().iter();
        let Some(prefix) = prefixes.find(|it| !permissions.covers_prefix(command, it, deletes_keys)) else {
            return Ok(());
        };
        // Only the creator of an index is sure to know its prefixes.
        let keys = match command.spec().name {
            "ft.create" => format!("that begin with '{}'", quoted(prefix)),
            _ => "of the index".to_owned(),
        };
        Err(ErrorReply::new("NOPERM", format!("this needs access to all keys {keys}")))
    }

    /// Refuses the `FT.CREATE` of a temporary index, unless its user could delete all documents by other commands.
    pub fn check_expiry_right(&self, create: &Command) -> Fallible<()> {
        let permissions = self.temporary_seconds.and_then(|_| create.caller_permissions());
        let Some(permissions) = permissions else { return Ok(()) };
        let Some(prefix) = self.prefixes().iter().find(|it| !self.may_delete(&permissions, it)) else {
            return Ok(());
        };
        let message = format!(
            "a temporary index deletes its documents, so this needs a command such as DEL on all keys that begin with '{}'",
            quoted(prefix)
        );
        Err(ErrorReply::new("NOPERM", message))
    }

    fn may_delete(&self, permissions: &Permissions, prefix: &[u8]) -> bool {
        let of_type: &[&str] = if self.is_on_hashes() { &["hdel"] } else { &["json.del", "json.forget"] };
        let drop = Command::from_parts(&[b"ft.dropindex", self.name(), b"dd"]);
        let flush = Command::from_parts(&[b"flushdb"]);
        DELETING_COMMANDS.iter().chain(of_type).any(|name| permissions.changes_prefix(name, prefix))
            || drop.is_ok_and(|drop| permissions.covers_prefix(&drop, prefix, true))
            || flush.is_ok_and(|flush| permissions.check(&flush, b"").is_ok())
    }

    /// The patterns of the keys that the command may read, unless it may read all keys of the index.
    pub(crate) fn restriction(&self, command: &Command) -> Option<Vec<Vec<u8>>> {
        self.check_access(command, false).err()?;
        command.caller_permissions()?.readable_patterns(command)
    }
}

/// Decides which texts of a definition a user sees. They can name keys and values that the user may not read.
pub(crate) struct Disclosure {
    /// See [`Definition::restriction`].
    patterns: Option<Vec<Vec<u8>>>,
    has_paths: bool,
    /// A user who may read some documents needs the schema for its queries.
    pub(crate) shows_schema: bool,
}

impl Disclosure {
    pub(crate) fn new(definition: &Definition, command: &Command) -> Disclosure {
        let mut disclosure = Disclosure {
            patterns: definition.restriction(command),
            has_paths: !definition.is_on_hashes(),
            shows_schema: false,
        };
        disclosure.shows_schema = definition.prefixes().iter().any(|prefix| disclosure.reaches(prefix));
        disclosure
    }

    /// Whether the user may read some key with this prefix.
    fn reaches(&self, prefix: &[u8]) -> bool {
        self.patterns.as_ref().is_none_or(|patterns| patterns.iter().any(|it| can_begin_with(it, prefix)))
    }

    pub(crate) fn prefixes(&self, prefixes: &[Vec<u8>]) -> Value {
        let mut shown: Vec<Value> =
            prefixes.iter().filter(|it| self.reaches(it)).map(|it| copied(it)).collect();
        if shown.len() < prefixes.len() {
            shown.push(Value::bulk(HIDDEN));
        }
        Value::Array(shown)
    }

    /// The name or path of a field. A path with a condition compares values, as a `FILTER` does.
    pub(crate) fn field(&self, text: &[u8]) -> Value {
        match text {
            _ if !self.shows_schema => Value::bulk(HIDDEN),
            _ if self.has_paths && text.contains(&b'?') => self.values(text),
            _ => copied(text),
        }
    }

    /// A text that can quote the values of any document.
    pub(crate) fn values(&self, text: &[u8]) -> Value {
        if self.patterns.is_none() { copied(text) } else { Value::bulk(HIDDEN) }
    }

    pub(crate) fn stop_words<'a>(&self, words: impl Iterator<Item = &'a [u8]>) -> Value {
        let count = if self.patterns.is_none() { usize::MAX } else { 1 };
        array(words.take(count).map(|word| self.values(word)))
    }
}

/// Whether some key that matches the pattern begins with the prefix. Then a beginning of the pattern matches the prefix.
fn can_begin_with(pattern: &[u8], prefix: &[u8]) -> bool {
    (0..=pattern.len()).any(|length| glob::matches(&pattern[..length], prefix))
}

#[cfg(test)]
mod tests {
    use super::can_begin_with;

    #[test]
    fn a_pattern_reaches_the_prefixes_of_its_keys() {
        for pattern in ["staff:*", "staff:ada", "st*", "*:public", "?taff:1", "[rs]taff:?"] {
            assert!(can_begin_with(pattern.as_bytes(), b"staff:"), "{pattern}");
            assert!(can_begin_with(pattern.as_bytes(), b""), "{pattern}");
        }
        for pattern in ["orders:*", "staff", "staffs*", "?:*", "[ab]taff:*"] {
            assert!(!can_begin_with(pattern.as_bytes(), b"staff:"), "{pattern}");
        }
    }
}
