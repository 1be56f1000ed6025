//! The keyspaces and keys that a reader asks for.

use std::fmt;

use keypact_checker::internal::Mirror;
use keypact_simulator::Random;

use super::facts::{CACHE, Facts, Flushes, NAMES, owner};

/// A `MATCH` option, and the same as a function.
#[derive(Clone, Copy, Debug)]
struct Pattern {
    option: &'static str,
    matches: fn(&str) -> bool,
}

const EVERY_KEY: Pattern = Pattern { option: "", matches: |_| true };
const PATTERNS: [Pattern; 3] = [
    Pattern { option: " MATCH *[aq]", matches: |key| key.ends_with(['a', 'q']) },
    Pattern { option: " MATCH *[cmw]", matches: |key| key.ends_with(['c', 'm', 'w']) },
    Pattern { option: " MATCH *:k0*", matches: |key| key.contains(":k0") },
];

#[derive(Clone, Copy, Debug)]
pub(super) struct Scope {
    /// Their indices.
    pub(super) keyspaces: &'static [usize],
    /// It asks for `*` instead of naming them.
    pub(super) is_wildcard: bool,
    pattern: Pattern,
}

impl Scope {
    pub(super) const ALL: Scope = Scope { keyspaces: &[0, 1, 2, 3], is_wildcard: false, pattern: EVERY_KEY };
    pub(super) const CACHE: Scope = Scope { keyspaces: &[CACHE], ..Scope::ALL };

    pub(super) fn draw(random: &mut Random) -> Scope {
        let pattern = if random.chance(300_000) { random.pick(&PATTERNS) } else { EVERY_KEY };
        let lists: [&[usize]; 8] = [&[0, 1, 2], &[2, 0, 1], &[0, 1, 2], &[1, 2], &[0, 3], &[0], &[1], &[3]];
        match random.below(3) {
            0 => Scope { is_wildcard: true, pattern, ..Scope::ALL },
            _ => Scope { keyspaces: random.pick(&lists), is_wildcard: false, pattern },
        }
    }

    /// The keyspaces as a command names them.
    pub(super) fn selection(&self) -> String {
        let names: Vec<&str> = self.keyspaces.iter().map(|at| NAMES[*at]).collect();
        if self.is_wildcard { "*".to_owned() } else { names.join(",") }
    }

    pub(super) fn command(&self, subcommand: &str, cursor: &str) -> String {
        format!("FEED {subcommand} {} {cursor}{}", self.selection(), self.pattern.option)
    }

    pub(super) fn any(&self, holds: impl Fn(usize) -> bool) -> bool {
        self.keyspaces.iter().copied().any(holds)
    }

    /// Whether a change of this key, or a flush, may be delivered.
    pub(super) fn allows(&self, keyspace: &str, key: Option<&str>) -> bool {
        self.any(|at| NAMES[at] == keyspace) && key.is_none_or(self.pattern.matches)
    }

    /// Whether every change of this key must be delivered. `*` leaves out a keyspace while it has no feed.
    pub(super) fn covers(&self, key: &str, facts: &Facts) -> bool {
        let at = owner(key);
        let may_be_absent = facts.may_have_left(at) || self.is_wildcard && facts.feeds[at].was_off;
        self.allows(NAMES[at], Some(key)) && !may_be_absent
    }

    /// Whether it sees the whole bank, and that keeps its total.
    pub(super) fn covers_bank(&self, facts: &Facts) -> bool {
        let sees =
            |at: usize| self.keyspaces.contains(&at) && !(self.is_wildcard && facts.may_have_restarted(at));
        facts.flushes != Flushes::Plain && (0..CACHE).all(sees) && (self.pattern.matches)("k3a")
    }

    pub(super) fn select(&self, store: &Mirror) -> Mirror {
        let mut selected = store.clone();
        selected.keys.retain(|(keyspace, key), _| self.allows(keyspace, Some(key)));
        selected
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.command("READ", "..."))
    }
}
