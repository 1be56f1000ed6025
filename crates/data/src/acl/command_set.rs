//! The commands that a list of `+` and `-` rules allows.

use std::ops::Range;
use std::sync::LazyLock;

use super::additions::{ADDITIONS, Dialect};
use super::{RuleError, SYNTAX, absent, has_space};
use crate::acl::categories::categories;
use crate::table::{self, FIRST_VERSION_3_ID, FIRST_VERSION_4_ID, MAX_IDS, TABLE};
use crate::{Command, CommandId, Flags};

/// The command categories, in the order of `ACL CAT`.
#[rustfmt::skip]
pub const CATEGORIES: &[&str] = &[
    "keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap", "hyperloglog", "geo",
    "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous", "connection", "transaction", "scripting",
    "bloom", "json", "search",
];
const UNKNOWN: RuleError = "Unknown command or category name in ACL";
/// The ids of the commands that the server answers and that cluster version 2 lacks.
const VERSION_3_SERVER_IDS: Range<u16> = 338..512;

/// The commands of each of [`CATEGORIES`].
static MEMBERS: LazyLock<Vec<Vec<CommandId>>> = LazyLock::new(|| {
    let members = |name: &&str| {
        let rows = TABLE.iter().filter(|spec| categories(spec).any(|of| of[1..] == **name));
        rows.map(|spec| spec.id).collect()
    };
    CATEGORIES.iter().map(members).collect()
});

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct CommandSet {
    /// Whether `rules` follow `+@all` or `-@all`.
    starts_full: bool,
    /// In order, each name once.
    rules: Vec<String>,
    /// One bit for each command id.
    allowed: [u64; MAX_IDS / 64],
    /// Commands that are allowed only with this first argument, as by `+select|1`.
    first_arguments: Vec<(CommandId, String)>,
}

impl Default for CommandSet {
    fn default() -> CommandSet {
        let allowed = [0; MAX_IDS / 64];
        CommandSet { starts_full: false, rules: Vec::new(), allowed, first_arguments: Vec::new() }
    }
}

impl CommandSet {
    pub(super) fn is_full(&self) -> bool {
        self.allowed.iter().all(|word| *word == u64::MAX)
    }

    /// Whether it allows the command with any arguments.
    pub(super) fn contains(&self, id: CommandId) -> bool {
        let index = usize::from(id.0);
        self.allowed[index / 64] >> (index % 64) & 1 == 1
    }

    pub(super) fn allows(&self, command: &Command) -> bool {
        let is_first =
            |word: &str| command.argument(1).is_some_and(|first| first.eq_ignore_ascii_case(word.as_bytes()));
        self.contains(command.id())
            || self.first_arguments.iter().any(|(id, word)| *id == command.id() && is_first(word))
    }

    /// Allows or forbids `@category`, `command` or `command|subcommand`.
    pub(super) fn apply(&mut self, is_allowed: bool, name: &[u8]) -> Result<(), RuleError> {
        let name = str::from_utf8(name).map_err(|_| UNKNOWN)?.to_ascii_lowercase();
        if name == "@all" {
            let allowed = [if is_allowed { u64::MAX } else { 0 }; MAX_IDS / 64];
            *self = CommandSet { starts_full: is_allowed, allowed, ..CommandSet::default() };
            return Ok(());
        }
        if let Some(category) = name.strip_prefix('@') {
            match CATEGORIES.iter().position(|known| *known == category) {
                Some(index) => MEMBERS[index].iter().for_each(|id| self.set(*id, is_allowed)),
                None if absent::is_category(category) => {}
                None => return Err(UNKNOWN),
            }
        } else {
            self.apply_command(is_allowed, &name)?;
        }
        let is_replaced = |rule: &str| {
            rule[1..].strip_prefix(&name).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        };
        self.rules.retain(|rule| !is_replaced(rule));
        // A rule that only restores the initial state need not be listed.
        let opposite = if is_allowed { '-' } else { '+' };
        if is_allowed != self.starts_full || self.rules.iter().any(|rule| rule.starts_with(opposite)) {
            self.rules.push(format!("{}{name}", if is_allowed { '+' } else { '-' }));
        }
        Ok(())
    }

    fn apply_command(&mut self, is_allowed: bool, full_name: &str) -> Result<(), RuleError> {
        let (name, rest) = split_name(full_name);
        let spec = table::find(name.as_bytes());
        let is_container = match spec {
            Some(spec) => spec.flags.contains(Flags::CONTAINER),
            None if absent::is_command(name) => absent::has_subcommands(name),
            None => return Err(UNKNOWN),
        };
        match (rest, is_container) {
            (None, false) => spec.iter().for_each(|spec| self.set(spec.id, is_allowed)),
            (None, true) => {
                let rows = spec.into_iter().flat_map(|spec| spec.subcommands().chain([spec]));
                rows.for_each(|row| self.set(row.id, is_allowed));
            }
            (Some(word), _) if is_allowed && (word.is_empty() || has_space(word.as_bytes())) => {
                return Err(SYNTAX);
            }
            (Some(word), true) if is_allowed && word.contains('|') => {
                return Err("Allowing first-arg of a subcommand is not supported");
            }
            (Some(word), true) => match table::find_subcommand(name, word.as_bytes()) {
                Some(row) => self.set(row.id, is_allowed),
                None if absent::is_command(full_name) => {}
                None => return Err(UNKNOWN),
            },
            (Some(word), false) if is_allowed && !word.contains('|') => {
                self.first_arguments.extend(spec.map(|spec| (spec.id, word.to_owned())))
            }
            // An earlier release may have stored the rule, before the command had a row.
            (Some(_), false) if absent::is_command(full_name) => {}
            (Some(_), false) => return Err(UNKNOWN),
        }
        Ok(())
    }

    /// A rule that nodes of this cluster version cannot parse because they do not know its name, and the version that it needs.
    pub(super) fn rule_unknown_to(&self, version: u32) -> Option<(&str, u32)> {
        let mut rules =
            self.rules_in(Dialect::Stored).into_iter().map(|rule| (rule, first_version_of(&rule[1..])));
        rules.find(|(_, needed)| *needed > version)
    }

    fn set(&mut self, id: CommandId, is_allowed: bool) {
        let (word, bit) = (&mut self.allowed[usize::from(id.0) / 64], id.0 % 64);
        *word = *word & !(1 << bit) | u64::from(is_allowed) << bit;
        self.first_arguments.retain(|(other, _)| *other != id);
    }

    /// Takes the rules to be of the other dialect, and rewrites them in this one.
    pub(super) fn translate(&mut self, target: Dialect) {
        let original = core::mem::take(&mut self.rules);
        let mut rules: Vec<&str> = original.iter().map(String::as_str).collect();
        for addition in ADDITIONS {
            if let Some(access) = addition.translate(self.starts_full, &mut rules, target) {
                let id = addition.spec().id;
                self.set(id, access.is_allowed);
                let arguments = access.argument_rules.iter().filter_map(|rule| split_name(rule).1);
                self.first_arguments.extend(arguments.map(|word| (id, word.to_owned())));
            }
        }
        self.rules =
            if rules == original { original } else { rules.into_iter().map(str::to_owned).collect() };
    }

    fn rules_in(&self, dialect: Dialect) -> Vec<&str> {
        let mut rules = self.rules.iter().map(String::as_str).collect();
        if dialect == Dialect::Stored {
            for addition in ADDITIONS {
                addition.translate(self.starts_full, &mut rules, dialect);
            }
        }
        rules
    }

    pub(super) fn describe(&self, dialect: Dialect) -> String {
        let start = if self.starts_full { "+@all" } else { "-@all" };
        self.rules_in(dialect).into_iter().fold(start.to_owned(), |text, rule| text + " " + rule)
    }
}

/// The command, and its subcommand or first argument.
fn split_name(name: &str) -> (&str, Option<&str>) {
    name.split_once('|').map_or((name, None), |(name, rest)| (name, Some(rest)))
}

/// The first cluster version whose nodes accept this name in a rule. Users exist from version 2 on.
fn first_version_of(full_name: &str) -> u32 {
    if let Some(category) = full_name.strip_prefix('@') {
        return if absent::is_category(category) { 3 } else { 2 };
    }
    let (name, rest) = split_name(full_name);
    let row = table::find(name.as_bytes()).and_then(|spec| match rest {
        Some(word) if spec.flags.contains(Flags::CONTAINER) => table::find_subcommand(name, word.as_bytes()),
        _ => Some(spec),
    });
    // Version 3 accepts all absent names, including those that have a row by now.
    match row.filter(|row| !absent::is_command(row.name)) {
        Some(row) if row.id.0 >= FIRST_VERSION_4_ID => row.min_cluster_version(),
        Some(row) if row.id.0 < FIRST_VERSION_3_ID && !VERSION_3_SERVER_IDS.contains(&row.id.0) => 2,
        _ => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::CommandSet;

    #[test]
    fn a_rule_needs_the_first_version_that_knows_its_name() {
        let cases = [
            ("get", 2),
            ("select|1", 2),
            ("@hash", 2),
            ("@json", 3),
            ("hexpire", 3),
            ("vadd", 3),
            ("client|tracking", 3),
            ("feed|read", 3),
            ("keyspace|refuse", 5),
            ("only-in-tests", 6),
            ("only-in-tests|k", 6),
        ];
        for (name, needed) in cases {
            let (mut set, rule) = (CommandSet::default(), format!("+{name}"));
            set.apply(true, name.as_bytes()).unwrap();
            assert_eq!(set.rule_unknown_to(needed - 1), Some((rule.as_str(), needed)));
            assert_eq!(set.rule_unknown_to(needed), None);
        }
    }
}
