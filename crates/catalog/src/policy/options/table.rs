//! The table of keyspace options, and what is derived from it.
//!
//! One row in `rows.rs` describes an option for the parser, the text of a policy, `KEYSPACE INFO`, the restore of a backup and the
//! command line. The row of `SPLITLOAD`, for example, makes the node accept `SPLITLOAD 500` for range partitions, report it as
//! `splitload`, and gives `keypact keyspace alter` its flag `--split-load`.

use keypact_resp::Value;

pub use super::rows::OPTIONS;
use crate::policy::{Partitioning, Policy, PolicyError};
use crate::version::Feature;

/// A restore names these options first, and then the others in the order of the table.
const RESTORED_FIRST: [&str; 8] =
    ["HOME", "REGIONS", "SURVIVE", "READERS", "MAXSTALENESS", "MAXMEMORY", "ATOMICITY", "EVICTION"];

/// Checks a value and stores it in the policy. The second argument is the option's name, for errors.
type Parse = fn(&mut Policy, &str, &[u8]) -> Result<(), PolicyError>;
/// The name of a field of `KEYSPACE INFO`, and its value.
type InfoField = (&'static str, fn(&Effective<'_>) -> Value);

/// One option of `KEYSPACE CREATE` or `KEYSPACE ALTER`.
pub struct KeyspaceOption {
    /// The keyword, in upper case.
    pub name: &'static str,
    /// What it applies to.
    pub scope: Scope,
    /// Whether a value follows the keyword.
    pub(super) has_value: bool,
    /// Whether it is refused, and left out of all output, unless the keyspace has range partitions.
    pub(super) is_range_only: bool,
    /// What all nodes must support before it is used. A policy uses it if `text` has a value, so a new option has none by default.
    pub(crate) feature: Feature,
    pub(super) parse: Parse,
    /// The value that `parse` reads back, or `None` if a policy's text leaves the option out.
    pub(super) text: fn(&Policy) -> Option<String>,
    pub(super) info: Option<InfoField>,
    pub(super) restore: Restore,
    /// Its flag, if `create` and `alter` describe it alike. The command line declares the others itself.
    pub flag: Option<Flag>,
}

/// What an option applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// A part of the policy that only a copy of the keys can change.
    Structural,
    /// A part of the policy that changes without a copy.
    InPlace,
    /// A part of the policy that concerns regions. It changes without a copy too.
    Regional,
    /// The creation of a keyspace. It is not part of the policy.
    Creation,
    /// The request that names it. It is not part of the policy.
    Request,
}

/// What a restore does with an option of keyspace `default`, which it must alter because it cannot create it.
pub(super) enum Restore {
    /// The cluster keeps its own value.
    Never,
    /// The option is set if the text of the backup's policy has it.
    AsWritten,
    /// The option is set if the policies differ in this value. They must have the same replication, on which its meaning depends.
    IfDifferent(fn(&Policy) -> String),
    /// The option is set to what this returns for the backup's policy and the cluster's.
    With(fn(&Policy, &Policy) -> Option<String>),
}

/// An option's flag on the command line.
pub struct Flag {
    /// The name, without the leading dashes.
    pub long: &'static str,
    /// Another name, which the help does not show.
    pub alias: Option<&'static str>,
    /// What the help calls the value.
    pub value_name: &'static str,
    /// How the value is passed on to the node.
    pub form: Form,
    /// The line in `--help`.
    pub help: &'static str,
}

/// The kind of a flag's value. The command line rewrites sizes and durations in the form that nodes of every release read.
#[derive(Clone, Copy, Debug)]
pub enum Form {
    /// The value is passed on unchanged.
    Text,
    /// The value is a size.
    Size,
    /// The value is a size or this word.
    SizeOr(&'static str),
    /// The value is a duration, by default in milliseconds, or this word.
    MillisecondsOr(&'static str),
}

/// A keyspace as `KEYSPACE INFO` shows it.
pub struct Effective<'a> {
    pub policy: &'a Policy,
    /// The present number of partitions, which splits and merges change.
    pub partitions: usize,
    /// The number of replicas that the least replicated partition has.
    pub replicas: usize,
}

impl KeyspaceOption {
    /// Whether some release has keyspaces but not this option. Such a release cannot decode it, and takes its name for a split point.
    pub(crate) fn is_recent(&self) -> bool {
        self.feature.version() > Feature::Keyspaces.version()
    }

    fn applies_to(&self, policy: &Policy) -> bool {
        !self.is_range_only || policy.partitioning == Partitioning::Range
    }

    /// The option's value in the text of a policy, unless that leaves it out.
    pub(crate) fn text_in(&self, policy: &Policy) -> Option<String> {
        (self.text)(policy).filter(|_| self.applies_to(policy))
    }

    /// The option's field in `KEYSPACE INFO`, if this keyspace has it.
    pub fn info_field(&self, keyspace: &Effective<'_>) -> Option<(&'static str, Value)> {
        let (name, value) = self.info.filter(|_| self.applies_to(keyspace.policy))?;
        Some((name, value(keyspace)))
    }

    fn restored_value(&self, saved: &Policy, existing: &Policy) -> Option<String> {
        if !self.applies_to(saved) || !self.applies_to(existing) {
            return None;
        }
        match self.restore {
            Restore::Never => None,
            Restore::AsWritten => (self.text)(saved),
            Restore::IfDifferent(value) => Some(value(saved))
                .filter(|wanted| saved.replication == existing.replication && *wanted != value(existing)),
            Restore::With(value) => value(saved, existing),
        }
    }
}

/// The option with this keyword, in any case.
pub(super) fn find(word: &[u8]) -> Option<&'static KeyspaceOption> {
    OPTIONS.iter().find(|option| word.eq_ignore_ascii_case(option.name.as_bytes()))
}

/// The options of the `KEYSPACE ALTER` that prepares a keyspace with the `existing` policy for the keys of a backup with the `saved` one.
#[must_use]
pub fn restoring(saved: &Policy, existing: &Policy) -> String {
    let first = RESTORED_FIRST.iter().filter_map(|name| find(name.as_bytes()));
    let others = OPTIONS.iter().filter(|option| !RESTORED_FIRST.contains(&option.name));
    let written = |option: &KeyspaceOption| {
        Some(format!("{} {}", option.name, option.restored_value(saved, existing)?))
    };
    first.chain(others).filter_map(written).collect::<Vec<_>>().join(" ")
}
