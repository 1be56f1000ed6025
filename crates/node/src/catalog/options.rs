//! The text form of a policy: the options of `KEYSPACE CREATE` and `KEYSPACE ALTER`.

use core::fmt;
use core::str::FromStr;

use super::descriptor::Span;
use super::policy::{
    Atomicity, DEFAULT_ACKS, Durability, Eviction, KeyOrdering, NEVER_EVICTS, PARTITION_ATOMICITY,
    PARTITIONS_MAX, Partitioning, Policy, PolicyError, REPLICAS_MAX, ReadPolicy, Replication,
};
use super::{DATABASES, geography};
use crate::input;
use crate::wording::{agreeing, counted};

/// The options that only a copy of the keys can change, and `DATABASE`.
const STRUCTURAL: [&str; 7] =
    ["REPLICATION", "PARTITIONING", "PARTITIONS", "DURABILITY", "DATABASE", "ORDER", "SPLIT"];
/// The options without a value.
const FLAGS: [&str; 2] = ["ADOPT", "DRYRUN"];
const ALTERABLE: [&str; 9] =
    ["REPLICAS", "ACKS", "READS", "ATOMICITY", "MAXMEMORY", "EVICTION", "SPLITSIZE", "SPLITLOAD", "FEED"];
const RANGE_ONLY: [&str; 4] = ["ORDER", "SPLIT", "SPLITSIZE", "SPLITLOAD"];
/// Below this, a partition's fixed overhead exceeds its data.
const SPLIT_BYTES_MIN: u64 = 16 << 10;
/// A smaller feed would lose a reader between two calls, so its size probably lacks a unit.
const FEED_BYTES_MIN: u64 = 4 << 10;

/// A client's word as it may appear in an error message: escaped and shortened.
pub(crate) fn quoted(word: &[u8]) -> String {
    let shown = &word[..word.len().min(80)];
    format!("'{}{}'", shown.escape_ascii(), if shown.len() < word.len() { "..." } else { "" })
}

fn keywords() -> impl Iterator<Item = &'static str> {
    STRUCTURAL.into_iter().chain(ALTERABLE).chain(geography::OPTIONS).chain(FLAGS)
}

fn keyword(word: &[u8]) -> Option<&'static str> {
    keywords().find(|option| word.eq_ignore_ascii_case(option.as_bytes()))
}

/// Whether releases without this option took its name for a split point.
fn is_recent(option: &str) -> bool {
    matches!(option, "ADOPT" | "FEED") || geography::OPTIONS.contains(&option)
}

/// Options that have been told apart, but not interpreted.
pub(crate) struct Options<'a>(Vec<(&'static str, &'a [u8])>);

impl<'a> Options<'a> {
    pub(crate) fn parse(words: &[&'a [u8]]) -> Result<Options<'a>, PolicyError> {
        let mut options = Options(Vec::new());
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            if options.0.len() > 2 * PARTITIONS_MAX as usize {
                return Err(PolicyError(format!("a keyspace has at most {PARTITIONS_MAX} partitions")));
            }
            let is_in_points = matches!(options.0.last(), Some(("SPLIT", _)));
            let pair = match keyword(word) {
                // An ordinary word, which may well be a split point.
                Some(option) if is_in_points && is_recent(option) && word != option.as_bytes() => {
                    Ok(("SPLIT", word))
                }
                Some(option) if option != "SPLIT" && options.has(option) => {
                    Err(format!("{option} is given twice"))
                }
                Some(option) if FLAGS.contains(&option) => Ok((option, word)),
                Some(option) => {
                    words.next().map(|value| (option, value)).ok_or(format!("{option} needs a value"))
                }
                None if is_in_points => Ok(("SPLIT", word)),
                None => Err(format!("unknown option {}; see KEYSPACE HELP", quoted(word))),
            };
            options.0.push(pair.map_err(PolicyError)?);
        }
        Ok(options)
    }

    pub(crate) fn has(&self, option: &str) -> bool {
        self.0.iter().any(|(name, _)| *name == option)
    }

    /// The database that the keyspace is to be; 0 if it is to own a prefix.
    pub(crate) fn database(&self) -> Result<u8, PolicyError> {
        let Some((option, value)) = self.0.iter().find(|(option, _)| *option == "DATABASE") else {
            return Ok(0);
        };
        Ok(number(option, value, 1, DATABASES as u64 - 1)? as u8)
    }

    /// The policy of a new keyspace.
    pub(crate) fn create(&self) -> Result<Policy, PolicyError> {
        let mut policy = Policy::default();
        self.choose_replication(&mut policy)?;
        self.apply(&mut policy)?;
        choose_default_acks(&mut policy);
        policy.validate()?;
        self.count_ranges(&mut policy)?;
        Ok(policy)
    }

    /// An existing keyspace's policy with these options changed. The others keep their value if the new policy allows it.
    pub(crate) fn alter(&self, current: &Policy) -> Result<Policy, PolicyError> {
        if let Some(option) = ["DATABASE", "ADOPT"].into_iter().find(|option| self.has(option)) {
            return Err(PolicyError(format!("{option} is an option of KEYSPACE CREATE only")));
        }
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
        let Some((option, value)) = self.0.iter().find(|(option, _)| *option == "REPLICATION") else {
            return Ok(());
        };
        policy.replication = named(option, value, Replication::from_name, Replication::NAMES)?;
        if !policy.replication.read_policies().contains(&policy.reads) {
            policy.reads = policy.replication.read_policies()[0];
        }
        if !policy.replication.is_tunable() {
            (policy.acks, policy.durability) = (0, Durability::Always);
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
            set(policy, option, value)?;
        }
        if policy.partitioning == Partitioning::Range {
            return Ok(());
        }
        match RANGE_ONLY.into_iter().find(|option| self.has(option)) {
            Some(option) => Err(PolicyError(format!("{option} needs PARTITIONING range"))),
            None => Ok(()),
        }
    }
}

fn choose_default_acks(policy: &mut Policy) {
    if policy.has(DEFAULT_ACKS) {
        policy.acks =
            u8::from(policy.replication == Replication::LeaderFollower && policy.replicas != Some(1));
    }
}

fn set(policy: &mut Policy, option: &str, value: &[u8]) -> Result<(), PolicyError> {
    match option {
        "REPLICATION" | "DATABASE" | "ADOPT" | "DRYRUN" => {}
        "PARTITIONING" => {
            policy.partitioning = named(option, value, Partitioning::from_name, Partitioning::NAMES)?
        }
        "PARTITIONS" => policy.partitions = number(option, value, 1, PARTITIONS_MAX.into())? as u32,
        "REPLICAS" if value.eq_ignore_ascii_case(b"auto") => policy.replicas = None,
        "REPLICAS" => policy.replicas = Some(number(option, value, 1, REPLICAS_MAX.into())? as u8),
        "ACKS" => {
            policy.acks = number(option, value, 0, u64::from(REPLICAS_MAX) - 1)? as u8;
            policy.set(DEFAULT_ACKS, false);
        }
        "READS" => policy.reads = reads(policy.replication, value)?,
        "ATOMICITY" => {
            let atomicity = named(option, value, Atomicity::from_name, Atomicity::NAMES)?;
            policy.set(PARTITION_ATOMICITY, atomicity == Atomicity::Partition);
        }
        "DURABILITY" => policy.durability = named(option, value, Durability::from_name, Durability::NAMES)?,
        "ORDER" => policy.order = named(option, value, KeyOrdering::from_name, KeyOrdering::NAMES)?,
        "SPLIT" => policy.split_points.push(value.to_vec()),
        "SPLITSIZE" => {
            policy.split_bytes = size(option, value)?;
            if (1..SPLIT_BYTES_MIN).contains(&policy.split_bytes) {
                return Err(PolicyError(format!(
                    "SPLITSIZE must be 0 (off) or at least {SPLIT_BYTES_MIN} bytes"
                )));
            }
        }
        "SPLITLOAD" => policy.split_load = number(option, value, 0, u32::MAX.into())?,
        "MAXMEMORY" => policy.max_memory = size(option, value)?,
        "FEED" if value.eq_ignore_ascii_case(b"off") => policy.set_feed_bytes(0),
        "FEED" => {
            let bytes = Some(size(option, value)?).filter(|bytes| !(1..FEED_BYTES_MIN).contains(bytes));
            policy.set_feed_bytes(bytes.ok_or_else(|| {
                PolicyError(format!(
                    "FEED must be off, or a size of at least 4kb such as 64mb, not {}",
                    quoted(value)
                ))
            })?);
        }
        "EVICTION" if value.eq_ignore_ascii_case(b"auto") => {
            policy.eviction = Eviction::NoEviction;
            policy.set(NEVER_EVICTS, false);
        }
        "EVICTION" => {
            policy.eviction = named(option, value, Eviction::from_name, Eviction::NAMES)?;
            policy.set(NEVER_EVICTS, policy.eviction == Eviction::NoEviction);
        }
        _ => policy.geography_mut().set(option, value)?,
    }
    Ok(())
}

fn reads(replication: Replication, value: &[u8]) -> Result<ReadPolicy, PolicyError> {
    let supported = replication.read_policies();
    if value.eq_ignore_ascii_case(b"linearizable") && !replication.is_tunable() {
        return Ok(supported[0]);
    }
    if value.eq_ignore_ascii_case(b"any") && replication == Replication::LeaderFollower {
        return Ok(ReadPolicy::Stale);
    }
    let names: Vec<&str> = supported.iter().map(|reads| reads.name()).collect();
    named("READS", value, ReadPolicy::from_name, &names)
}

pub(super) fn named<T>(
    option: &str,
    value: &[u8],
    parse: fn(&str) -> Option<T>,
    names: &[&str],
) -> Result<T, PolicyError> {
    let parsed = str::from_utf8(value).ok().and_then(parse);
    parsed.ok_or_else(|| {
        PolicyError(format!("{option} must be one of {}, not {}", names.join(", "), quoted(value)))
    })
}

/// Parses the decimal value of an option.
pub(crate) fn number(option: &str, value: &[u8], min: u64, max: u64) -> Result<u64, PolicyError> {
    let parsed = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    parsed.filter(|number| (min..=max).contains(number)).ok_or_else(|| {
        PolicyError(format!("{option} must be an integer between {min} and {max}, not {}", quoted(value)))
    })
}

/// Parses a number of bytes that a reply can hold.
fn size(option: &str, value: &[u8]) -> Result<u64, PolicyError> {
    let bytes = input::size::parse(&String::from_utf8_lossy(value));
    let fitting = bytes.and_then(|bytes| i64::try_from(bytes).or(Err(String::from("the size is too large"))));
    fitting
        .map(i64::unsigned_abs)
        .map_err(|cause| PolicyError(format!("{option} must be a size, not {}: {cause}", quoted(value))))
}

impl Policy {
    /// Parses the options of `KEYSPACE CREATE`, one word per element.
    ///
    /// # Errors
    /// [`PolicyError`] for an unknown option, a bad value or an illegal combination.
    pub fn parse(words: &[impl AsRef<[u8]>]) -> Result<Policy, PolicyError> {
        let words: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
        let options = Options::parse(&words)?;
        if let Some(option) = ["DATABASE"].into_iter().chain(FLAGS).find(|option| options.has(option)) {
            return Err(PolicyError(format!("{option} is not part of a policy")));
        }
        options.create()
    }
}

impl FromStr for Policy {
    type Err = PolicyError;

    /// Words are separated by white space. `\xHH` stands for any byte.
    fn from_str(text: &str) -> Result<Policy, PolicyError> {
        Policy::parse(&text.split_whitespace().map(unescape).collect::<Vec<_>>())
    }
}

fn unescape(word: &str) -> Vec<u8> {
    let mut parts = word.split("\\x");
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        match part.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) => bytes.extend([&[byte], &part.as_bytes()[2..]].concat()),
            None => bytes.extend([b"\\x", part.as_bytes()].concat()),
        }
    }
    bytes
}

impl fmt::Display for Policy {
    /// Writes the options that [`Policy::from_str`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "REPLICATION {} PARTITIONING {}", self.replication.name(), self.partitioning.name())?;
        write!(f, " PARTITIONS {}", self.partitions)?;
        if let Some(replicas) = self.replicas {
            write!(f, " REPLICAS {replicas}")?;
        }
        if !self.has(DEFAULT_ACKS) {
            write!(f, " ACKS {}", self.acks)?;
        }
        write!(f, " READS {} DURABILITY {}", self.reads.name(), self.durability.name())?;
        if self.atomicity() == Atomicity::Partition {
            f.write_str(" ATOMICITY partition")?;
        }
        if self.max_memory > 0 || self.eviction != Eviction::NoEviction {
            write!(f, " MAXMEMORY {}", self.max_memory)?;
        }
        if let Some(eviction) = self.chosen_eviction() {
            write!(f, " EVICTION {}", eviction.name())?;
        }
        if self.feed_bytes() > 0 {
            write!(f, " FEED {}", self.feed_bytes())?;
        }
        write!(f, "{}", self.geography())?;
        if self.partitioning == Partitioning::Range {
            write!(
                f,
                " ORDER {} SPLITSIZE {} SPLITLOAD {}",
                self.order.name(),
                self.split_bytes,
                self.split_load
            )?;
        }
        for point in &self.split_points {
            f.write_str(" SPLIT ")?;
            for &byte in point {
                if byte.is_ascii_graphic() && byte != b'\\' {
                    write!(f, "{}", char::from(byte))?;
                } else {
                    write!(f, "\\x{byte:02x}")?;
                }
            }
        }
        Ok(())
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
            for option in keywords() {
                assert_eq!(words.contains(&option), !refused.contains(&option), "{option} in {syntax}");
            }
        }
    }
}
