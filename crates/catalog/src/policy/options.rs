//! Reads the options of `KEYSPACE CREATE` and `KEYSPACE ALTER`, and turns them into a policy.
//!
//! [`table`] describes each option. This module holds the grammar, and the rules that involve several options: in
//! `REPLICATION chain PARTITIONS 4`, for example, the choice of `chain` also changes the default of `READS`.

mod rows;
pub mod table;
mod text;
mod values;

use keypact_support::wording::{agreeing, counted};

use self::table::{KeyspaceOption, OPTIONS, Scope};
pub(crate) use self::values::named;
pub use self::values::{number, quoted};
use super::{
    DEFAULT_ACKS, Durability, KeyOrdering, PARTITIONS_MAX, Partitioning, Policy, PolicyError, Replication,
};
use crate::catalog::DATABASES;
use crate::keyspaces::descriptor::Span;

/// The options of one command with their values, in the order given. The values have not been checked yet.
pub struct Options<'a>(Vec<(&'static KeyspaceOption, &'a [u8])>);

impl<'a> Options<'a> {
    pub fn parse(words: &[&'a [u8]]) -> Result<Options<'a>, PolicyError> {
        let mut options = Options(Vec::new());
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            if options.0.len() > 2 * PARTITIONS_MAX as usize {
                return Err(PolicyError(format!("a keyspace has at most {PARTITIONS_MAX} partitions")));
            }
            let points = options.0.last().map(|(last, _)| *last).filter(|last| last.name == "SPLIT");
            let pair = match (table::find(word), points) {
                // Unless it is in upper case, this is an ordinary word, which may well be a split point.
                (Some(option), Some(split)) if option.is_recent() && word != option.name.as_bytes() => {
                    Ok((split, word))
                }
                (Some(option), _) if option.name != "SPLIT" && options.has(option.name) => {
                    Err(format!("{} is given twice", option.name))
                }
                (Some(option), _) if !option.has_value => Ok((option, word)),
                (Some(option), _) => {
                    words.next().map(|value| (option, value)).ok_or(format!("{} needs a value", option.name))
                }
                (None, Some(split)) => Ok((split, word)),
                (None, None) => Err(format!("unknown option {}; see KEYSPACE HELP", quoted(word))),
            };
            options.0.push(pair.map_err(PolicyError)?);
        }
        Ok(options)
    }

    pub fn has(&self, name: &str) -> bool {
        self.value(name).is_some()
    }

    fn value(&self, name: &str) -> Option<&'a [u8]> {
        self.0.iter().find(|(option, _)| option.name == name).map(|(_, value)| *value)
    }

    /// Refuses the first option in the table that was given and `is_wrong`. The error is its name, followed by `reason`.
    fn refuse(&self, is_wrong: fn(&KeyspaceOption) -> bool, reason: &str) -> Result<(), PolicyError> {
        let wrong = OPTIONS.iter().find(|option| is_wrong(option) && self.has(option.name));
        wrong.map_or(Ok(()), |option| Err(PolicyError(format!("{} {reason}", option.name))))
    }

    /// The database that the keyspace is to be; 0 if it is to own a prefix.
    pub fn database(&self) -> Result<u8, PolicyError> {
        let Some(value) = self.value("DATABASE") else {
            return Ok(0);
        };
        Ok(number("DATABASE", value, 1, DATABASES as u64 - 1)? as u8)
    }

    /// The policy of a new keyspace.
    pub fn create(&self) -> Result<Policy, PolicyError> {
        let mut policy = Policy::default();
        self.choose_replication(&mut policy)?;
        self.apply(&mut policy)?;
        choose_default_acks(&mut policy);
        policy.validate()?;
        self.count_ranges(&mut policy)?;
        Ok(policy)
    }

    /// An existing keyspace's policy with these options changed. The others keep their value if the new policy allows it.
    pub fn alter(&self, current: &Policy) -> Result<Policy, PolicyError> {
        self.refuse(|option| option.scope == Scope::Creation, "is an option of KEYSPACE CREATE only")?;
        let mut policy = current.clone();
        self.choose_replication(&mut policy)?;
        self.apply(&mut policy)?;
        if policy.replication != current.replication {
            choose_default_acks(&mut policy);
        }
        if policy.partitioning != Partitioning::Range {
            policy.order = KeyOrdering::Bytes;
        }
        policy.validate()?;
        let shape = |policy: &Policy| (policy.partitioning, policy.order, policy.partitions);
        if self.has("SPLIT") || shape(&policy) != shape(current) {
            self.count_ranges(&mut policy)?;
        }
        Ok(policy)
    }

    fn choose_replication(&self, policy: &mut Policy) -> Result<(), PolicyError> {
        let Some(value) = self.value("REPLICATION") else {
            return Ok(());
        };
        policy.replication = named("REPLICATION", value, Replication::from_name, Replication::NAMES)?;
        if !policy.replication.read_policies().contains(&policy.reads) {
            policy.reads = policy.replication.read_policies()[0];
        }
        if !policy.replication.is_tunable() {
            policy.acks = 0;
            policy.durability = Durability::Always;
            policy.set(DEFAULT_ACKS, true);
        }
        Ok(())
    }

    /// Range partitions follow from their boundaries.
    fn count_ranges(&self, policy: &mut Policy) -> Result<(), PolicyError> {
        if policy.partitioning != Partitioning::Range {
            return Ok(());
        }
        let partitions = policy.split_points.len() as u32 + 1;
        if self.has("PARTITIONS") && policy.partitions != partitions {
            let wanted = counted(policy.partitions, "range partition");
            let need = agreeing(policy.partitions, "needs", "need");
            let points = counted(policy.partitions - 1, "SPLIT point");
            return Err(PolicyError(format!("{wanted} {need} exactly {points}")));
        }
        policy.partitions = partitions;
        policy.validate()?;
        Span::initial(policy, b"").map(|_| ())
    }

    fn apply(&self, policy: &mut Policy) -> Result<(), PolicyError> {
        for &(option, value) in &self.0 {
            (option.parse)(policy, option.name, value)?;
        }
        if policy.partitioning == Partitioning::Range {
            return Ok(());
        }
        self.refuse(|option| option.is_range_only, "needs PARTITIONING range")
    }
}

fn choose_default_acks(policy: &mut Policy) {
    if policy.has(DEFAULT_ACKS) {
        policy.acks =
            u8::from(policy.replication == Replication::LeaderFollower && policy.replicas != Some(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_option() {
        let rows: [(&[u8], &[&str]); 2] = [(b"create", &[]), (b"alter", &["DATABASE", "ADOPT"])];
        for (subcommand, refused) in rows {
            let syntax = keypact_data::table::find_subcommand("keyspace", subcommand).unwrap().syntax;
            let words: Vec<&str> = syntax.split([' ', '[', ']']).collect();
            for option in OPTIONS.iter().map(|option| option.name) {
                assert_eq!(words.contains(&option), !refused.contains(&option), "{option} in {syntax}");
            }
        }
    }

    /// Otherwise, a cluster could create no keyspace during an upgrade.
    #[test]
    fn no_recent_option_is_used_by_default() {
        for text in [
            "",
            "PARTITIONING range",
            "REPLICATION chain",
            "REPLICATION leader-follower",
            "REPLICATION gossip",
        ] {
            let policy: Policy = text.parse().unwrap();
            for option in OPTIONS.iter().filter(|option| option.is_recent()) {
                assert_eq!(option.text_in(&policy), None, "{} in {text}", option.name);
            }
        }
    }

    #[test]
    fn a_restore_sets_what_can_change_in_place() {
        let ranges = "PARTITIONING range REPLICAS 3 FEED 4096 HOME us SPLITSIZE 0 SPLITLOAD 5 EVICTION lru READS stale";
        let rows = [
            ("", "", "MAXMEMORY 0 ATOMICITY global"),
            ("REPLICATION chain REPLICAS 3", "", "MAXMEMORY 0 ATOMICITY global"),
            ("", "REPLICAS 3", "MAXMEMORY 0 ATOMICITY global REPLICAS auto"),
            (
                ranges,
                "PARTITIONING range",
                "HOME us MAXMEMORY 0 ATOMICITY global EVICTION noeviction REPLICAS 3 READS stale FEED 4096 SPLITSIZE 0 SPLITLOAD 5",
            ),
        ];
        for (saved, existing, expected) in rows {
            let [saved, existing]: [Policy; 2] = [saved, existing].map(|text| text.parse().unwrap());
            assert_eq!(table::restoring(&saved, &existing), expected);
        }
    }
}
