//! The commands of one transaction at the target, and the keys that become dirty if some of them fail.

use std::collections::BTreeSet;

use keypact_data::{Command, describe};

use super::layout::Layout;
use super::task::{Key, Task};
use crate::migrate::link::{Pipeline, number};

/// A batch is committed when it reaches one of these. A transaction of the source is divided only at several times as much.
const FULL: Size = Size { commands: 16_384, keys: 32_768, moves: 256, repeats: 4_096, bytes: 2 << 20 };
/// Within the limits of a transaction across partitions.
const LARGEST: Size =
    Size { commands: 1 << 19, keys: 131_000, moves: 1_000, repeats: 65_536, bytes: 12 << 20 };

#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    commands: usize,
    keys: usize,
    /// Commands that may carry data from one partition to another.
    moves: usize,
    /// The target evaluates a transaction in one round for each move, and each round repeats the writes before it.
    repeats: usize,
    bytes: usize,
}

impl Size {
    pub(super) fn of(database: u64, command: &Command, layout: &Layout) -> Size {
        let keys = command.key_indices().count();
        let is_apart = |(first, second)| layout.may_separate(database, first, second);
        let is_move = other_database(command).is_some()
            || (keys > 1
                && !is_key_by_key(command)
                && command.keys().zip(command.keys().skip(1)).any(is_apart));
        Size { commands: 1, keys, moves: is_move.into(), repeats: 0, bytes: command.encoded_len() }
    }

    /// `other` comes later.
    pub(super) fn plus(self, other: Size) -> Size {
        Size {
            commands: self.commands + other.commands,
            keys: self.keys + other.keys,
            moves: self.moves + other.moves,
            repeats: self.repeats + other.repeats + other.moves * (self.commands + self.bytes / 1_024),
            bytes: self.bytes + other.bytes,
        }
    }

    fn exceeds(self, limit: Size) -> bool {
        self.commands > limit.commands
            || self.keys > limit.keys
            || self.moves > limit.moves
            || self.repeats > limit.repeats
            || self.bytes > limit.bytes
    }

    pub(super) fn is_full(self) -> bool {
        self.exceeds(FULL)
    }

    pub(super) fn is_too_large(self, layout: &Layout) -> bool {
        self.exceeds(Size { bytes: capacity(layout).1, ..LARGEST })
    }
}

/// How many keys and bytes one transaction may have.
pub(in crate::migrate) fn capacity(layout: &Layout) -> (usize, usize) {
    (LARGEST.keys, LARGEST.bytes.min(layout.max_argument_bytes / 4 * 3))
}

/// Whether each key's result is independent of the other keys.
fn is_key_by_key(command: &Command) -> bool {
    matches!(command.spec().name, "del" | "unlink" | "mset")
}

/// The destination's database, if the command names one.
fn other_database(command: &Command) -> Option<u64> {
    let at = match command.spec().name {
        "move" => 2,
        "copy" => command.arguments().iter().skip(3).position(|word| word.eq_ignore_ascii_case(b"DB"))? + 4,
        _ => return None,
    };
    number(command.argument(at)?)
}

/// Each key with its database, and whether it is written.
pub(super) fn keys(database: u64, command: &Command) -> impl Iterator<Item = (u64, &[u8], bool)> {
    let (other, is_move) = (other_database(command), command.spec().name == "move");
    let named = command.keys().chain(command.keys().filter(move |_| is_move)).enumerate();
    named.map(move |(nth, key)| {
        // The first key of `SORT` and `GEORADIUS` is only read.
        let is_written = nth > 0 && matches!(command.spec().name, "sort" | "georadius" | "georadiusbymember")
            || !describe::key_flags(command, nth).contains(&"RO");
        (other.filter(|_| nth > 0).unwrap_or(database), key, is_written)
    })
}

pub(super) enum Entry {
    Select,
    /// A command of the source, in this database.
    Replay(u64, Command),
    /// A part of a key's fresh copy.
    Copy(Command),
    /// Not sent, so it has no reply. These keys are copied instead.
    Skip(Vec<Key>),
}

pub(super) struct Batch {
    pub(super) commands: Pipeline,
    pub(super) entries: Vec<Entry>,
    pub(super) size: Size,
    selected: u64,
}

impl Batch {
    pub(super) fn new(database: u64) -> Batch {
        Batch {
            commands: Pipeline::default(),
            entries: Vec::new(),
            size: Size::default(),
            selected: database,
        }
    }

    pub(super) fn select(&mut self, database: u64) {
        if std::mem::replace(&mut self.selected, database) != database {
            self.commands.push(&[b"SELECT", database.to_string().as_bytes()]);
            self.entries.push(Entry::Select);
        }
    }

    pub(super) fn push(&mut self, database: u64, entry: Entry, size: Size) {
        if let Entry::Replay(_, command) | Entry::Copy(command) = &entry {
            self.select(database);
            self.commands.push_all(command.arguments().iter());
        }
        self.entries.push(entry);
        self.size = self.size.plus(size);
    }

    pub(super) fn skip(&mut self, keys: Vec<Key>) {
        self.size = self.size.plus(Size { commands: 1, keys: keys.len(), ..Size::default() });
        self.entries.push(Entry::Skip(keys));
    }
}

/// The keys that may differ from the source's, and wait for a fresh copy.
#[derive(Clone, Default)]
pub(super) struct Dirty {
    /// Commands are replayed on these, so a copy must be written at its exact place in the stream.
    pub(super) ordered: BTreeSet<Key>,
    /// In keyspaces without transactions. They are only ever copied.
    pub(super) unordered: BTreeSet<Key>,
    /// They passed their state to another key, which could pass it back. They stay dirty until both are copied together.
    retained: BTreeSet<Key>,
}

impl Dirty {
    pub(super) fn len(&self) -> usize {
        self.ordered.len() + self.unordered.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Key> {
        self.ordered.iter().chain(&self.unordered)
    }

    /// Returns whether the key was clean.
    pub(super) fn mark(&mut self, layout: &Layout, key: Key) -> bool {
        if layout.is_transactional(key.0, &key.1) { &mut self.ordered } else { &mut self.unordered }
            .insert(key)
    }

    /// All keys must be transactional.
    pub(super) fn swap(&mut self, first: u64, second: u64) {
        assert!(self.unordered.is_empty(), "a swap would change their keyspaces");
        let swap =
            |database| if [first, second].contains(&database) { first + second - database } else { database };
        for keys in [&mut self.ordered, &mut self.retained] {
            *keys = std::mem::take(keys).into_iter().map(|(database, key)| (swap(database), key)).collect();
        }
    }

    pub(super) fn mark_copied(&mut self, key: &Key) {
        if !self.retained.remove(key) {
            self.ordered.remove(key);
        }
    }

    /// Marks what an entry wrote, if it failed or may have read a dirty key.
    pub(super) fn account(&mut self, task: &Task, layout: &Layout, entry: &Entry, has_failed: bool) {
        let (database, command) = match entry {
            Entry::Replay(database, command) if has_failed || !self.ordered.is_empty() => {
                (*database, command)
            }
            Entry::Skip(keys) => {
                return keys
                    .iter()
                    .filter(|key| task.follows(key.0))
                    .for_each(|key| _ = self.mark(layout, key.clone()));
            }
            _ => return,
        };
        let is_dirty =
            |(database, key, _): (u64, &[u8], bool)| self.ordered.contains(&(database, key.to_vec()));
        let spreads = !is_key_by_key(command)
            && keys(database, command).nth(1).is_some()
            && keys(database, command).any(is_dirty);
        if has_failed || spreads {
            let written = keys(database, command).filter(|(_, _, is_written)| *is_written);
            let written: Vec<Key> = written.map(|(database, key, _)| (database, key.to_vec())).collect();
            let (was_dirty, is_new): (Vec<Key>, Vec<Key>) =
                written.into_iter().partition(|key| !self.mark(layout, key.clone()));
            if spreads && !is_new.is_empty() {
                self.retained.extend(was_dirty);
            }
        }
    }
}
