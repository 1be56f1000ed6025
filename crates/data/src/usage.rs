//! What a traffic profile needs to know about a command: the prefixes of its keys, its options, and whether a script declared its keys.

use std::collections::BTreeSet;

pub use keypact_partitioning::hash::{Slot, tag};
use smallvec::SmallVec;

use crate::containers::is_same;
use crate::entry::script::Texts;
use crate::table::keys::Movable;
use crate::{Command, Spec};

/// The longest name of a keyspace.
pub const PREFIX_BYTES_MAX: usize = 64;
/// Of all prefixes in one [`ScriptUsage`].
const PREFIXES_BYTES_MAX: usize = 512;
/// Only `SORT` can repeat an option without limit.
const OPTION_WORDS_MAX: usize = 1_024;
/// More declared keys than this are indexed.
const SCANNED_KEYS_MAX: usize = 16;

/// The text before the first colon, by which a keyspace could claim the key. Empty if there is none, or if it is too long.
#[inline]
pub fn prefix(key: &[u8]) -> &[u8] {
    let head = &key[..key.len().min(PREFIX_BYTES_MAX + 1)];
    &key[..head.iter().position(|byte| *byte == b':').unwrap_or(0)]
}

/// The patterns by which `KEYS`, `SCAN` or `SORT` selects keys, or their beginnings.
pub fn key_patterns(command: &Command) -> Vec<Vec<u8>> {
    let is_match = |at: &usize| command.argument(*at).is_some_and(|word| word.eq_ignore_ascii_case(b"MATCH"));
    let at = match command.spec().name {
        "keys" => Some(1),
        "scan" => (2..command.arguments().len()).step_by(2).rfind(is_match).map(|at| at + 1),
        _ => return command.sort_prefixes(),
    };
    at.and_then(|at| command.argument(at)).map(<[u8]>::to_vec).into_iter().collect()
}

/// Whether argument 1 is the only key of every call.
pub fn has_one_key(spec: &Spec) -> bool {
    (spec.first_key, spec.last_key) == (1, 1) && spec.movable == Movable::None
}

/// The options that decide which policies can serve a command, with the number of values that follow each. The common ones come first.
#[rustfmt::skip]
const OPTIONS: [(&str, usize); 22] = [
    ("EX", 1), ("PX", 1), ("EXAT", 1), ("PXAT", 1),
    ("NX", 0), ("XX", 0), ("GT", 0), ("LT", 0), ("IFEQ", 1), ("IFNE", 1), ("IFDEQ", 1), ("IFDNE", 1),
    ("BYFLOAT", 1), ("LBOUND", 1), ("UBOUND", 1), ("SATURATE", 0), ("ENX", 0),
    ("BLOCK", 1), ("KEEPTTL", 0), ("GET", 0), ("BY", 1), ("STORE", 1),
];
/// Options that are not reported, but whose values must not be taken for options.
const OTHER_OPTIONS: [(&str, usize); 5] =
    [("COUNT", 1), ("GROUP", 2), ("LIMIT", 2), ("BYINT", 1), ("CLAIM", 1)];

/// A set of option keywords, one bit each.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Options(pub u32);

impl Options {
    /// `EX`, `PX`, `EXAT` and `PXAT`.
    pub const DEADLINE: Options = Options(0xf);
    /// From `NX` to `ENX`: those whose effect depends on the current value.
    pub const CONDITION: Options = Options(0x1_fff0);
    /// `BLOCK`.
    pub const BLOCK: Options = Options(1 << 17);

    /// The index of the first argument that can be an option. `None` for commands whose options do not matter.
    #[inline]
    pub fn start(spec: &Spec) -> Option<usize> {
        spec.first_option.map(usize::from)
    }

    /// The options from [`Options::start`] on. O(options).
    #[inline]
    pub fn of(command: &Command, start: usize) -> Options {
        let spec = command.spec();
        let mut at = match spec.movable {
            Movable::CountedPairs => {
                command.key_indices().next().map_or(start, |_| start + 2 * pairs(command))
            }
            _ => start,
        };
        let (mut found, end) = (0, at + OPTION_WORDS_MAX);
        while let Some(word) = command.argument(at).filter(|_| at < end) {
            let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
            at += 1;
            if let Some(bit) = OPTIONS.iter().position(|(option, _)| is(option)) {
                found |= 1 << bit;
                at += OPTIONS[bit].1 + usize::from(is("GET") && spec.has_patterns);
            } else if is("STREAMS") || is("FIELDS") {
                break;
            } else {
                at += OTHER_OPTIONS.iter().find(|(option, _)| is(option)).map_or(0, |(_, values)| *values);
            }
        }
        Options(found)
    }

    /// Whether the two sets have an option in common.
    #[inline]
    pub fn intersects(self, other: Options) -> bool {
        self.0 & other.0 != 0
    }

    /// The keywords, in upper case.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        OPTIONS.iter().zip(0..).filter(move |(_, bit)| self.0 >> bit & 1 == 1).map(|((name, _), _)| *name)
    }
}

/// The `numkeys` of a well-formed `MSETEX`.
fn pairs(command: &Command) -> usize {
    command.argument(1).and_then(crate::integer::integer).map_or(0, |count| count as usize)
}

/// How a command in a script goes beyond the script's declared keys.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Undeclared {
    /// It uses a key that was not declared, or keys that it does not name.
    pub key: bool,
    /// No declared key has that key's hash tag.
    pub tag: bool,
    /// No declared key has that key's prefix.
    pub prefix: bool,
}

impl Undeclared {
    fn add(&mut self, other: Undeclared) {
        (self.key, self.tag, self.prefix) =
            (self.key | other.key, self.tag | other.tag, self.prefix | other.prefix);
    }
}

/// Describes a command that a script ran.
#[derive(Clone, Default, Debug)]
pub struct ScriptUsage {
    /// Distinct, each followed by a colon.
    prefixes: SmallVec<[u8; 16]>,
    /// It has more prefixes than are listed.
    pub is_truncated: bool,
    /// Its options.
    pub options: Options,
    /// What the script did not declare.
    pub undeclared: Undeclared,
    /// It ran for a transaction across partitions, which may yet be retried or aborted.
    pub is_tentative: bool,
}

impl ScriptUsage {
    /// O(keys).
    pub(crate) fn of(command: &Command, declared: &mut Declared<'_>) -> ScriptUsage {
        let (spec, mut usage) = (command.spec(), ScriptUsage::default());
        usage.options = Options::start(spec).map_or(Options(0), |start| Options::of(command, start));
        if spec.place() == crate::Place::Partition {
            for key in command.keys() {
                usage.add_prefix(prefix(key));
                usage.undeclared.add(declared.check(key));
            }
            if spec.is_keyspace_wide() || (usage.options != Options(0) && command.reads_undeclared_keys()) {
                usage.undeclared.add(Undeclared { key: true, tag: true, prefix: false });
                for pattern in key_patterns(command) {
                    usage.add_prefix(prefix(&pattern));
                    usage.undeclared.add(declared.check(&pattern));
                }
            }
        }
        // What the script does outside its keys matters to the keyspace that it runs in.
        if usage.prefixes.is_empty() || usage.undeclared.prefix {
            usage.add_prefix(declared.keys.iter().next().map_or(&[], prefix));
        }
        usage
    }

    /// The prefixes of its keys, and of the script's first key unless it keeps to the script's prefixes. Each ends with its colon.
    pub fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        self.prefixes.split_inclusive(|byte| *byte == b':')
    }

    fn add_prefix(&mut self, prefix: &[u8]) {
        if !self.is_truncated && !self.prefixes().any(|known| known[..known.len() - 1] == *prefix) {
            self.prefixes.extend_from_slice(prefix);
            self.prefixes.push(b':');
            self.is_truncated = self.prefixes.len() >= PREFIXES_BYTES_MAX;
        }
    }

    /// Makes it describe another call of the same command too.
    pub(crate) fn merge(&mut self, other: &ScriptUsage) {
        other.prefixes().for_each(|known| self.add_prefix(&known[..known.len() - 1]));
        self.is_truncated |= other.is_truncated;
        self.options.0 |= other.options.0;
        self.undeclared.add(other.undeclared);
    }
}

/// The keys that a script declared.
pub(crate) struct Declared<'a> {
    keys: Texts<'a>,
    /// Their hash tags, once a command has used another key. Such a script mostly does that in every command.
    tags: Option<Vec<&'a [u8]>>,
    /// It exists if there are many keys.
    index: Option<Box<Index<'a>>>,
}

/// The parts of the declared keys that [`Undeclared`] is about.
struct Index<'a> {
    keys: BTreeSet<&'a [u8]>,
    tags: BTreeSet<&'a [u8]>,
    prefixes: BTreeSet<&'a [u8]>,
}

impl<'a> Declared<'a> {
    pub(crate) fn new(keys: Texts<'a>) -> Declared<'a> {
        let index = || {
            Box::new(Index {
                keys: keys.iter().collect(),
                tags: keys.iter().map(tag).collect(),
                prefixes: keys.iter().map(prefix).collect(),
            })
        };
        Declared { keys, tags: None, index: (keys.iter().len() > SCANNED_KEYS_MAX).then(index) }
    }

    fn check(&mut self, key: &[u8]) -> Undeclared {
        match &self.index {
            Some(index) if index.keys.contains(key) => Undeclared::default(),
            Some(index) => Undeclared {
                key: true,
                tag: !index.tags.contains(tag(key)),
                prefix: !index.prefixes.contains(prefix(key)),
            },
            None if self.keys.iter().any(|declared| is_same(declared, key)) => Undeclared::default(),
            None => {
                let tags = self.tags.get_or_insert_with(|| self.keys.iter().map(tag).collect());
                let own_tag = tag(key);
                let own_prefix = prefix(key);
                Undeclared {
                    key: true,
                    tag: !tags.iter().any(|declared| is_same(declared, own_tag)),
                    prefix: !self.keys.iter().any(|declared| prefix(declared) == own_prefix),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::script::Call;

    #[test]
    fn a_key_is_compared_alike_with_few_and_with_many_declared_keys() {
        for count in [2, SCANNED_KEYS_MAX + 1] {
            let count_text = count.to_string();
            let mut parts = vec![&b"EVAL"[..], b"", count_text.as_bytes(), b"jobs:{a}:wait"];
            parts.resize(3 + count, b"other:key");
            let request = Command::from_parts(&parts).unwrap();
            let mut declared = Declared::new(Call::new(&request, &[0; 40], b"").unwrap().keys);
            for (key, expected) in [
                ("jobs:{a}:wait", [false, false, false]),
                ("jobs:{a}:1", [true, false, false]),
                ("jobs:{b}:1", [true, true, false]),
                ("cache:{a}", [true, false, true]),
                ("cache:{other:key}", [true, false, true]),
                ("cache", [true, true, true]),
            ] {
                let found = declared.check(key.as_bytes());
                assert_eq!([found.key, found.tag, found.prefix], expected, "{key} with {count} keys");
            }
        }
    }
}
