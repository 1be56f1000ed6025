//! Keeps the target's evictions from leaving partial values.
//!
//! A command that is replayed on an evicted key creates the key anew, without its other elements or its count. The stream does not tell
//! whether the source had the key. So a batch first asks whether each key that the target may evict exists, and a missing one is copied.

use std::io;

use keypact_data::Command;
use keypact_node::internal::sorted::{SortedMap, SortedSet};
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::batch::{Entry, keys};
use super::layout::DATABASES;
use crate::link::{Link, bytes, field, info_field, integer, is_permanent, items, number, text};
use crate::server::Server;

/// The databases and prefixes of the keys that the target may evict.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Evictable(SortedSet<(u64, Vec<u8>)>);

impl Evictable {
    pub(super) fn read(target: &mut Link, only: Option<u64>) -> io::Result<Evictable> {
        let list = target.call(&[b"KEYSPACE", b"LIST"])?;
        let database = |policy| integer(field(policy, "database")).unwrap_or(0) as u64;
        let chosen = items(&list).iter().filter(|policy| evicts(bytes(field(policy, "eviction"))));
        let mut prefixes: SortedSet<_> =
            chosen.map(|policy| (database(policy), bytes(field(policy, "prefix")).to_vec())).collect();
        // A keyspace that follows the nodes' policy is listed with `noeviction`. A database without keyspaces reports that policy.
        let unused = (0..DATABASES).rev().find(|at| items(&list).iter().all(|it| database(it) != *at));
        let is_unlisted = unused.is_none() || items(&list).is_empty();
        // A user who may not list the keyspaces cannot know that none of them evicts.
        let is_hidden = matches!(&list, Value::Error(error) if error.code == "NOPERM");
        for asked in unused.into_iter().chain(is_unlisted.then_some(only.unwrap_or(0))) {
            if is_hidden || has_eviction_policy(target, asked)? {
                prefixes.extend((0..DATABASES).map(|database| (database, Vec::new())));
            }
        }
        prefixes.retain(|(database, _)| only.is_none_or(|only| only == *database));
        Ok(Evictable(prefixes))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn covers(&self, database: u64, key: &[u8]) -> bool {
        self.0.iter().any(|(at, prefix)| *at == database && key.starts_with(prefix))
    }

    pub(super) fn includes(&self, other: &Evictable) -> bool {
        other.0.iter().all(|(database, prefix)| self.covers(*database, prefix))
    }

    /// Puts a probe before the first use of each key, unless that overwrites it. No key is evicted within a transaction.
    pub(super) fn with_probes(&self, entries: Vec<Entry>) -> Vec<Entry> {
        if self.is_empty() {
            return entries;
        }
        let (mut used, mut probed) = (SortedSet::new(), Vec::with_capacity(entries.len()));
        for entry in entries {
            if let Some((database, command)) = entry.replayed() {
                for (nth, (database, key, _)) in keys(database, command).enumerate() {
                    if self.covers(database, key)
                        && used.insert((database, key.to_vec()))
                        && !overwrites(command, nth)
                    {
                        probed.push(Entry::Probe((database, key.to_vec())));
                    }
                }
            }
            probed.push(entry);
        }
        probed
    }
}

fn evicts(policy: &[u8]) -> bool {
    !matches!(policy, b"" | b"noeviction")
}

fn has_eviction_policy(target: &mut Link, database: u64) -> io::Result<bool> {
    match target.select(database).and_then(|()| target.info("memory")) {
        Ok(info) => Ok(evicts(info_field(&info, "maxmemory_policy").unwrap_or_default().as_bytes())),
        // The user may not select that database.
        Err(error) if is_permanent(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether the command leaves its `nth` key in a state that does not depend on the earlier one.
fn overwrites(command: &Command, nth: usize) -> bool {
    match command.spec().name {
        "del" | "unlink" | "mset" | "setnx" | "restore" => true,
        "set" => {
            let is_plain = |word: &[u8]| {
                number::<i64>(word).is_some()
                    || ["PXAT", "NX", "GET"].iter().any(|plain| word.eq_ignore_ascii_case(plain.as_bytes()))
            };
            command.arguments().iter().skip(3).all(is_plain)
        }
        "rename" => nth == 1,
        _ => false,
    }
}

/// How many keys each process of the target has evicted, by its `run_id`.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Evictions(SortedMap<String, u64>);

impl Evictions {
    /// Leaves out the nodes that do not answer. Every replica counts its partition's evictions.
    pub(super) fn read(target: &Server) -> io::Result<Evictions> {
        let mut link = Link::new(target, None);
        link.discover_nodes()?;
        let server = link.server().clone();
        let count = |address: &String| {
            let ask_directly = || Link::new(&server.at(address), None).call(&[b"INFO"]).ok();
            let info = text(&link.relay(address, &[b"INFO"]).or_else(ask_directly)?);
            Some((info_field(&info, "run_id")?.to_owned(), info_field(&info, "evicted_keys")?.parse().ok()?))
        };
        Ok(Evictions(server.addresses.iter().filter_map(count).collect()))
    }

    /// A lower bound of the keys that were evicted after `before` was read.
    pub(super) fn since(&self, before: &Evictions) -> u64 {
        // `CONFIG RESETSTAT` starts a count again.
        let added =
            |(id, now): (&String, &u64)| now - before.0.get(id).filter(|was| *was <= now).unwrap_or(&0);
        self.0.iter().map(added).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::super::batch::tests::{entries, sent};
    use super::*;

    #[test]
    fn an_evictable_key_is_probed_before_a_command_depends_on_it() {
        let evictable = Evictable([(0, b"c:".to_vec())].into());
        for (commands, expected) in [
            ("HSET c:a f v;HSET c:a g v;INCR other", "EXISTS c:a;HSET c:a f v;HSET c:a g v;INCR other"),
            ("SET c:a 1 PXAT 7;INCR c:a;DEL c:b", "SET c:a 1 PXAT 7;INCR c:a;DEL c:b"),
            ("SET c:a 1 KEEPTTL", "EXISTS c:a;SET c:a 1 KEEPTTL"),
            ("SUNIONSTORE other c:a", "EXISTS c:a;SUNIONSTORE other c:a"),
            ("RENAME c:a c:b", "EXISTS c:a;RENAME c:a c:b"),
        ] {
            assert_eq!(sent(evictable.with_probes(entries(commands))), expected);
        }
        let everything = Evictable([(0, Vec::new())].into());
        assert!(everything.includes(&evictable) && !evictable.includes(&everything));
    }

    #[test]
    fn evictions_count_from_the_baseline_of_their_process() {
        let of = |id: &str, count| Evictions([(id.to_owned(), count)].into());
        let found = [of("a", 5), of("a", 7), of("a", 3), of("b", 6)].map(|now| now.since(&of("a", 5)));
        assert_eq!(found, [0, 2, 3, 6]);
    }
}
