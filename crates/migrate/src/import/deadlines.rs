//! Keeps the target from expiring keys and fields while it follows.
//!
//! The target applies each command later than the source did. A key that expired in between would miss its `PERSIST`, or restart its
//! counter at 1. So, as on a replica, only the source's deletions remove keys: deadlines are stored 1,585 years later, and are
//! restored at the end. A postponed deadline is recognizable, so restoring can be repeated.

use std::io;

use keypact_resp::{Arguments, Value};
use serde::{Deserialize, Serialize};

use crate::link::{Link, Pipeline, bytes, error_in, integer, item, items, number, permanent};

/// The sum stays below the largest deadline of a hash field, 2^46 ms.
const SHIFT_MS: i64 = 50_000_000_000_000;
/// The year 2286. Later deadlines are left as they are.
const HORIZON_MS: i64 = 10_000_000_000_000;
const HASHES_PER_PIPELINE: usize = 128;

fn postpone(deadline_ms: i64) -> i64 {
    match deadline_ms {
        1..HORIZON_MS => deadline_ms + SHIFT_MS,
        // It would be taken for a postponed one.
        _ if original(deadline_ms).is_some() => SHIFT_MS + HORIZON_MS,
        _ => deadline_ms,
    }
}

/// `None` if the deadline is not a postponed one.
pub fn original(deadline_ms: i64) -> Option<i64> {
    (SHIFT_MS..SHIFT_MS + HORIZON_MS).contains(&deadline_ms).then(|| deadline_ms - SHIFT_MS)
}

/// A change of the deadlines that the target holds. Either can be repeated.
#[derive(Clone, Copy)]
pub(crate) enum Shift {
    Restore,
    Postpone,
}

impl Shift {
    /// `None` if the deadline stays.
    fn apply(self, deadline_ms: i64) -> Option<i64> {
        match self {
            Shift::Restore => original(deadline_ms),
            Shift::Postpone => (1..HORIZON_MS).contains(&deadline_ms).then(|| postpone(deadline_ms)),
        }
    }

    /// The option of `PEXPIREAT` that holds for a deadline that nobody else has changed.
    fn condition(self) -> &'static [u8] {
        match self {
            Shift::Restore => b"LT",
            Shift::Postpone => b"GT",
        }
    }
}

/// Named after the options of `SET`.
#[derive(Clone, Copy, PartialEq)]
enum Unit {
    Ex,
    Px,
    Exat,
    Pxat,
}

/// The index and unit of a command's deadline.
fn find_deadline(name: &str, command: &Arguments) -> Option<(usize, Unit)> {
    const OPTIONS: [(&str, Unit); 4] =
        [("PXAT", Unit::Pxat), ("EXAT", Unit::Exat), ("PX", Unit::Px), ("EX", Unit::Ex)];
    let is =
        |at, word: &str| command.get(at).is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes()));
    let count = |at| command.get(at).and_then(number::<usize>).filter(|count| *count < command.len());
    let mut at = match name {
        "pexpireat" | "hpexpireat" => return Some((2, Unit::Pxat)),
        "expireat" | "hexpireat" => return Some((2, Unit::Exat)),
        "restore" if (4..command.len()).any(|at| is(at, "ABSTTL")) => return Some((2, Unit::Pxat)),
        "pexpire" | "psetex" | "restore" => return Some((2, Unit::Px)),
        "expire" | "setex" => return Some((2, Unit::Ex)),
        "set" => 3,
        "getex" | "hgetex" | "hsetex" => 2,
        "msetex" => 2 + 2 * count(1)?,
        _ => return None,
    };
    while at < command.len() {
        if let Some((_, unit)) = OPTIONS.iter().find(|(word, _)| is(at, word)) {
            return Some((at + 1, *unit));
        }
        at += if is(at, "FIELDS") {
            // Redis also takes options after the fields.
            2 + count(at + 1)? * if name == "hsetex" { 2 } else { 1 }
        } else {
            1 + usize::from(["IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|word| is(at, word)))
        };
    }
    None
}

/// Whether the command has a time to live instead of a deadline. Only servers before Redis 7.0 replicate such commands.
pub(super) fn has_duration(name: &str, command: &Arguments) -> bool {
    let is_unlimited = name == "restore" && command.get(2) == Some(b"0");
    matches!(find_deadline(name, command), Some((_, Unit::Ex | Unit::Px))) && !is_unlimited
}

/// Which kinds of deadline the target may hold postponed.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Postponed {
    pub(super) keys: bool,
    pub(crate) fields: bool,
}

impl Postponed {
    pub(super) const ALL: Postponed = Postponed { keys: true, fields: true };

    pub(crate) fn is_any(self) -> bool {
        self.keys || self.fields
    }

    /// The command with an absolute and postponed deadline in milliseconds, or `None` if it has no deadline.
    /// It must have [no duration](has_duration).
    pub(crate) fn rewrite(&mut self, name: &str, command: &Arguments) -> Option<Arguments> {
        self.rewrite_at(name, command, 0)
    }

    /// The same for any command. As on a replica, a duration counts from now, which is `source_ms` on the source's clock.
    pub(super) fn rewrite_at(
        &mut self,
        name: &str,
        command: &Arguments,
        source_ms: i64,
    ) -> Option<Arguments> {
        let (at, unit) = find_deadline(name, command)?;
        let given = number::<i64>(command.get(at)?).filter(|given| *given != 0 || name != "restore")?;
        let start_ms = if matches!(unit, Unit::Ex | Unit::Px) { source_ms } else { 0 };
        let unit_ms = if matches!(unit, Unit::Ex | Unit::Exat) { 1_000 } else { 1 };
        let deadline = postpone(given.checked_mul(unit_ms)?.checked_add(start_ms)?).to_string();
        *if name.starts_with('h') { &mut self.fields } else { &mut self.keys } = true;
        let mut parts: Vec<&[u8]> = command.iter().collect();
        parts[at] = deadline.as_bytes();
        match name {
            // The source has checked the condition.
            "expire" | "pexpire" | "expireat" | "pexpireat" => parts = vec![b"PEXPIREAT", parts[1], parts[2]],
            "hexpireat" | "hpexpireat" => parts[0] = b"HPEXPIREAT",
            "setex" | "psetex" => parts = vec![b"SET", parts[1], command.get(3)?, b"PXAT", parts[2]],
            "restore" if unit == Unit::Px => parts.push(b"ABSTTL"),
            "restore" => {}
            _ => parts[at - 1] = b"PXAT",
        }
        Some(Arguments::from_parts(&parts))
    }

    /// Moves the deadlines of these keys and their fields.
    pub(crate) fn shift(
        self,
        shift: Shift,
        target: &mut Link,
        database: u64,
        keys: &[Vec<u8>],
    ) -> io::Result<()> {
        let ask = |target: &mut Link, name: &[u8]| {
            let mut commands = Pipeline::default();
            keys.iter().for_each(|key| commands.push(&[name, key]));
            target.require_all(database, &commands)
        };
        if self.fields {
            let types = ask(target, b"TYPE")?;
            let hashes = keys.iter().zip(&types).filter(|(_, kind)| bytes(kind) == b"hash");
            let hashes: Vec<_> = hashes.map(|(key, _)| (&key[..], b"0".to_vec())).collect();
            hashes
                .chunks(HASHES_PER_PIPELINE)
                .try_for_each(|part| shift_fields(shift, target, part.to_vec()))?;
        }
        if !self.keys {
            return Ok(());
        }
        let deadlines = ask(target, b"PEXPIRETIME")?;
        let shifted = keys
            .iter()
            .zip(&deadlines)
            .filter_map(|(key, at)| Some((key, shift.apply(integer(at)?)?.to_string())));
        let shifted: Vec<_> = shifted.collect();
        let (mut conditional, mut plain) = (Pipeline::default(), Pipeline::default());
        // The conditions spare a key that the application has just overwritten. Gossip keyspaces refuse them.
        shifted.iter().for_each(|(key, at)| {
            conditional.push(&[b"PEXPIREAT", key, at.as_bytes(), b"XX", shift.condition()])
        });
        for ((key, at), reply) in shifted.iter().zip(target.exchange(&conditional)?) {
            if error_in(&reply).is_some() {
                plain.push(&[b"PEXPIREAT", key, at.as_bytes()]);
            }
        }
        target.require_all(database, &plain).map(drop)
    }
}

/// `hashes` has keys and their cursors. A hash that refuses these commands has no field deadlines.
fn shift_fields(shift: Shift, target: &mut Link, mut hashes: Vec<(&[u8], Vec<u8>)>) -> io::Result<()> {
    while !hashes.is_empty() {
        let (mut scans, mut reads, mut writes) = <(Pipeline, Pipeline, Pipeline)>::default();
        hashes
            .iter()
            .for_each(|(key, cursor)| scans.push(&[b"HSCAN", key, cursor, b"COUNT", b"200", b"NOVALUES"]));
        let pages = target.exchange(&scans)?;
        let names = |page| items(item(page, 1)).iter().map(bytes).collect::<Vec<_>>();
        for ((key, _), page) in hashes.iter().zip(&pages) {
            let count = names(page).len().to_string();
            reads.push(&[&[b"HPEXPIRETIME", *key, b"FIELDS", count.as_bytes()], &names(page)[..]].concat());
        }
        for (((key, _), page), deadlines) in hashes.iter().zip(&pages).zip(target.exchange(&reads)?) {
            for (name, at) in names(page).into_iter().zip(items(&deadlines)) {
                if let Some(at) = integer(at).and_then(|at| shift.apply(at)) {
                    writes.push(&[
                        b"HPEXPIREAT",
                        key,
                        at.to_string().as_bytes(),
                        b"XX",
                        b"FIELDS",
                        b"1",
                        name,
                    ]);
                }
            }
        }
        if let Some(error) = error_in(&Value::Array(target.exchange(&writes)?)) {
            return Err(permanent(format!("cannot change a field's expiry time: {error}")));
        }
        let next = hashes.iter().zip(&pages).map(|((key, _), page)| (*key, bytes(item(page, 0)).to_vec()));
        hashes = next.filter(|(_, cursor)| !matches!(&cursor[..], b"0" | b"")).collect();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deadlines_are_postponed() {
        for (command, expected) in [
            ("SET k v PXAT 7", Some("SET k v PXAT 50000000000007")),
            ("SET PXAT PXAT", None),
            ("SET k v IFEQ PXAT", None),
            ("SET k v KEEPTTL", None),
            ("PEXPIREAT k 7 GT", Some("PEXPIREAT k 50000000000007")),
            ("PEXPIREAT k 32503680000000", Some("PEXPIREAT k 32503680000000")),
            ("MSETEX 1 EXAT 5 XX exat 7", Some("MSETEX 1 EXAT 5 XX PXAT 50000000007000")),
            ("HPEXPIREAT k 7 GT FIELDS 1 f", Some("HPEXPIREAT k 50000000000007 GT FIELDS 1 f")),
            ("HSETEX k FNX PXAT 7 FIELDS 1 f v", Some("HSETEX k FNX PXAT 50000000000007 FIELDS 1 f v")),
            ("HSETEX k KEEPTTL FIELDS 1 PXAT 7", None),
            ("HSETEX k FIELDS 1 EX 5 PXAT 7", Some("HSETEX k FIELDS 1 EX 5 PXAT 50000000000007")),
            ("RESTORE k 7 payload ABSTTL", Some("RESTORE k 50000000000007 payload ABSTTL")),
            ("RESTORE k 0 payload ABSTTL", None),
            ("SETEX k 30000000000000000 v", None),
        ] {
            let parse =
                |text: &str| Arguments::from_parts(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            let name = command.split(' ').next().expect("a name").to_lowercase();
            assert_eq!(
                Postponed::default().rewrite(&name, &parse(command)),
                expected.map(parse),
                "{command}"
            );
        }
        assert_eq!([postpone(7), 7, -1].map(original), [Some(7), None, None]);
    }

    #[test]
    fn durations_count_from_the_time_of_the_source() {
        for (command, expected) in [
            ("setex k 9 v", "SET k v PXAT #"),
            ("set k v NX px 9000", "set k v NX PXAT #"),
            ("expire k 9", "PEXPIREAT k #"),
            ("restore k 9000 payload", "restore k # payload ABSTTL"),
        ] {
            let words: Vec<_> = command.split(' ').collect();
            let parts = Arguments::from_parts(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
            assert!(has_duration(words[0], &parts));
            let found = Postponed::default().rewrite_at(words[0], &parts, 500).expect("a deadline");
            let is_deadline = |at_ms| at_ms == 9_500;
            let mask =
                |word| if number(word).and_then(original).is_some_and(is_deadline) { b"#" } else { word };
            assert_eq!(found.iter().map(mask).collect::<Vec<&[u8]>>().join(&b' '), expected.as_bytes());
        }
    }
}
