//! Keeps the target from expiring keys and fields while it follows.
//!
//! The target applies each command later than the source did. A key that expired in between would miss its `PERSIST`, or restart its
//! counter at 1. So, as on a replica, only the source's deletions remove keys: deadlines are stored about 1,600 years later, and are
//! restored at the end. A postponed deadline is recognizable, so restoring can be repeated.

use std::io;

use keypact_resp::{Arguments, Value};
use serde::{Deserialize, Serialize};

use crate::migrate::link::{Link, Pipeline, bytes, error_in, integer, item, items, number, permanent};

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
pub(in crate::migrate) fn original(deadline_ms: i64) -> Option<i64> {
    (SHIFT_MS..SHIFT_MS + HORIZON_MS).contains(&deadline_ms).then(|| deadline_ms - SHIFT_MS)
}

/// Which kinds of deadline the target may hold postponed.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Postponed {
    pub(super) keys: bool,
    pub(super) fields: bool,
}

impl Postponed {
    pub(super) const ALL: Postponed = Postponed { keys: true, fields: true };

    /// The command with its deadline postponed, or `None` if it has none. A primary sends only absolute deadlines.
    pub(super) fn rewrite(&mut self, name: &str, command: &Arguments) -> Option<Arguments> {
        let is =
            |at: usize, word: &[u8]| command.get(at).is_some_and(|found| found.eq_ignore_ascii_case(word));
        let option = |from: usize| {
            let mut options = (from..command.len()).take_while(|at| !is(*at, b"FIELDS"));
            let at = options.find(|at| {
                (is(*at, b"PXAT") || is(*at, b"EXAT")) && !is(at - 1, b"IFEQ") && !is(at - 1, b"IFNE")
            })?;
            Some((at + 1, if is(at, b"EXAT") { 1_000 } else { 1 }))
        };
        let (at, unit_ms) = match name {
            "pexpireat" | "hpexpireat" => (2, 1),
            "expireat" | "hexpireat" => (2, 1_000),
            "restore" if (4..command.len()).any(|at| is(at, b"ABSTTL")) => (2, 1),
            "set" => option(3)?,
            "getex" | "hgetex" | "hsetex" => option(2)?,
            "msetex" => option(number::<usize>(command.get(1)?)?.checked_mul(2)?.checked_add(2)?)?,
            _ => return None,
        };
        let deadline =
            (postpone(number::<i64>(command.get(at)?)?.checked_mul(unit_ms)?) / unit_ms).to_string();
        *if name.starts_with('h') { &mut self.fields } else { &mut self.keys } = true;
        let mut parts: Vec<&[u8]> = command.iter().collect();
        parts[at] = deadline.as_bytes();
        if matches!(name, "pexpireat" | "expireat") {
            // The source has checked the condition.
            parts.truncate(3);
        }
        Some(Arguments::from_parts(&parts))
    }

    /// Gives these keys and their fields the source's deadlines.
    pub(super) fn restore(self, target: &mut Link, database: u64, keys: &[Vec<u8>]) -> io::Result<()> {
        let ask = |target: &mut Link, name: &[u8]| {
            let mut commands = Pipeline::default();
            keys.iter().for_each(|key| commands.push(&[name, key]));
            target.require_all(database, &commands)
        };
        if self.fields {
            let types = ask(target, b"TYPE")?;
            let hashes = keys.iter().zip(&types).filter(|(_, kind)| bytes(kind) == b"hash");
            let hashes: Vec<_> = hashes.map(|(key, _)| (&key[..], b"0".to_vec())).collect();
            hashes.chunks(HASHES_PER_PIPELINE).try_for_each(|part| restore_fields(target, part.to_vec()))?;
        }
        if !self.keys {
            return Ok(());
        }
        let deadlines = ask(target, b"PEXPIRETIME")?;
        let postponed = keys
            .iter()
            .zip(&deadlines)
            .filter_map(|(key, at)| Some((key, original(integer(at)?)?.to_string())));
        let postponed: Vec<_> = postponed.collect();
        let (mut conditional, mut plain) = (Pipeline::default(), Pipeline::default());
        // The conditions spare a key that the application has just overwritten. Gossip keyspaces refuse them.
        postponed
            .iter()
            .for_each(|(key, at)| conditional.push(&[b"PEXPIREAT", key, at.as_bytes(), b"XX", b"LT"]));
        for ((key, at), reply) in postponed.iter().zip(target.exchange(&conditional)?) {
            if error_in(&reply).is_some() {
                plain.push(&[b"PEXPIREAT", key, at.as_bytes()]);
            }
        }
        target.require_all(database, &plain).map(drop)
    }
}

/// `hashes` has keys and their cursors. A hash that refuses these commands has no field deadlines.
fn restore_fields(target: &mut Link, mut hashes: Vec<(&[u8], Vec<u8>)>) -> io::Result<()> {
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
                if let Some(at) = integer(at).and_then(original) {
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
            return Err(permanent(format!("cannot restore a field's expiry time: {error}")));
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
            ("MSETEX 1 EXAT 5 XX exat 7", Some("MSETEX 1 EXAT 5 XX exat 50000000007")),
            ("HPEXPIREAT k 7 GT FIELDS 1 f", Some("HPEXPIREAT k 50000000000007 GT FIELDS 1 f")),
            ("HSETEX k FNX PXAT 7 FIELDS 1 f v", Some("HSETEX k FNX PXAT 50000000000007 FIELDS 1 f v")),
            ("HSETEX k KEEPTTL FIELDS 1 PXAT 7", None),
            ("RESTORE k 7 payload ABSTTL", Some("RESTORE k 50000000000007 payload ABSTTL")),
            ("RESTORE k 0 payload ABSTTL", Some("RESTORE k 0 payload ABSTTL")),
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
}
