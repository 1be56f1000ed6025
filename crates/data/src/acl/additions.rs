//! Commands that were added to a category after a release had them outside of it.
//!
//! Users are stored and sent as rules, so such an addition would change the rights of stored users, and nodes of different releases
//! would disagree on them. In a stored rule, a category therefore never includes its additions. Rules are translated when they are
//! encoded and decoded, by naming a command wherever its category would make a difference:
//!
//! | as clients write and see them | as they are stored |
//! |---|---|
//! | `+@all -@dangerous` | `+@all -@dangerous -ft.dropindex` |
//! | `+@all -@dangerous +ft.dropindex` | `+@all -@dangerous` |

use crate::acl::categories::categories;
use crate::table::{self, Spec};

/// Decides what a category means in a list of rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Dialect {
    /// It has the commands that `ACL CAT` lists.
    Client,
    /// It lacks its [`ADDITIONS`].
    Stored,
}

pub(super) struct Addition {
    /// It has no subcommands, is not one itself, and appears in only one addition.
    command: &'static str,
    category: &'static str,
    allowing_rule: &'static str,
    forbidding_rule: &'static str,
}

macro_rules! addition {
    ($command:literal, $category:literal) => {
        Addition {
            command: $command,
            category: $category,
            allowing_rule: concat!("+", $command),
            forbidding_rule: concat!("-", $command),
        }
    };
}

pub(super) const ADDITIONS: &[Addition] = &[
    addition!("ft.dropindex", "@dangerous"),
    addition!("ft._list", "@admin"),
    addition!("wait", "@blocking"),
    addition!("waitaof", "@blocking"),
];

/// Whether the command was added to this category, whose name begins with `@`.
pub(crate) fn was_added(spec: &Spec, category: &str) -> bool {
    ADDITIONS.iter().any(|addition| addition.command == spec.name && addition.category == category)
}

/// What a list of rules allows of one command.
#[derive(PartialEq, Eq)]
pub(super) struct Access<'a> {
    pub(super) is_allowed: bool,
    /// The rules in effect that allow it with a certain first argument.
    pub(super) argument_rules: Vec<&'a str>,
}

impl Addition {
    pub(super) fn spec(&self) -> &'static Spec {
        table::find(self.command.as_bytes()).expect("an addition names a command of the table")
    }

    fn is_named_by(&self, rule: &str) -> bool {
        rule[1..].split('|').next() == Some(self.command)
    }

    fn access<'a>(&self, starts_full: bool, rules: &[&'a str], dialect: Dialect) -> Access<'a> {
        let mut access = Access { is_allowed: starts_full, argument_rules: Vec::new() };
        for &rule in rules {
            let is_covered = match &rule[1..] {
                name if name == self.category => dialect == Dialect::Client,
                name if name.starts_with('@') => categories(self.spec()).any(|own| own == name),
                name => name == self.command,
            };
            if is_covered {
                access.is_allowed = rule.starts_with('+');
                access.argument_rules.clear();
            } else if rule.starts_with('+') && self.is_named_by(rule) {
                access.argument_rules.push(rule);
            }
        }
        access
    }

    /// Changes rules of the other dialect so that they allow the same in `target`. Returns what that is, unless they needed no change.
    pub(super) fn translate<'a>(
        &self,
        starts_full: bool,
        rules: &mut Vec<&'a str>,
        target: Dialect,
    ) -> Option<Access<'a>> {
        if !rules.iter().any(|rule| &rule[1..] == self.category) {
            return None;
        }
        let source = if target == Dialect::Client { Dialect::Stored } else { Dialect::Client };
        let wanted = self.access(starts_full, rules, source);
        let others: Vec<&str> = rules.iter().copied().filter(|rule| !self.is_named_by(rule)).collect();
        let implied = self.access(starts_full, &others, target);
        if implied == self.access(starts_full, &others, source)
            && wanted == self.access(starts_full, rules, target)
        {
            return None;
        }
        *rules = others;
        if implied.is_allowed != wanted.is_allowed {
            rules.push(if wanted.is_allowed { self.allowing_rule } else { self.forbidding_rule });
        }
        rules.extend(&wanted.argument_rules);
        Some(wanted)
    }
}
