//! The commands of one transaction at the target.

use keypact_data::{Command, describe};
use keypact_resp::Value;

use super::layout::Layout;
use super::moves::{Halves, is_divisible};
use super::task::Key;
use crate::link::{Pipeline, number};

/// A batch is committed when it reaches one of these. A transaction of the source is divided only at several times as much.
const FULL: Size =
    Size { commands: 16_384, keys: 32_768, moves: 256, repeats: 4_096, divided: 0, bytes: 2 << 20 };
/// Within the limits of a transaction across partitions.
const LARGEST: Size =
    Size { commands: 1 << 19, keys: 131_000, moves: 1_000, repeats: 65_536, divided: 0, bytes: 12 << 20 };

#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    commands: usize,
    keys: usize,
    /// Commands that may carry data from one partition to another.
    pub(super) moves: usize,
    /// The target evaluates a transaction in one round for each move, and each round repeats the writes before it.
    repeats: usize,
    /// Moves that are sent as two commands, and need no round. Their limit varies.
    pub(super) divided: usize,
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
        let divided = usize::from(is_move && is_divisible(command));
        let moves = usize::from(is_move) - divided;
        Size { commands: 1 + divided, keys, moves, repeats: 0, divided, bytes: command.encoded_len() }
    }

    /// `other` comes later.
    pub(super) fn plus(self, other: Size) -> Size {
        Size {
            commands: self.commands + other.commands,
            keys: self.keys + other.keys,
            moves: self.moves + other.moves,
            repeats: self.repeats + other.repeats + other.moves * (self.commands + self.bytes / 1_024),
            divided: self.divided + other.divided,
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

    pub(super) fn is_full_of_moves(self) -> bool {
        self.moves > FULL.moves || self.repeats > FULL.repeats
    }

    pub(super) fn spare_bytes(self, layout: &Layout) -> usize {
        capacity(layout).1.saturating_sub(self.bytes)
    }

    pub(super) fn is_too_large(self, layout: &Layout) -> bool {
        self.exceeds(Size { bytes: capacity(layout).1, ..LARGEST })
    }
}

/// How many keys and bytes one transaction may have.
pub(crate) fn capacity(layout: &Layout) -> (usize, usize) {
    (LARGEST.keys, LARGEST.bytes.min(layout.max_argument_bytes / 4 * 3))
}

/// Whether each key's result is independent of the other keys.
pub(super) fn is_key_by_key(command: &Command) -> bool {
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

pub(super) fn written_keys(database: u64, command: &Command) -> impl Iterator<Item = Key> {
    let written = keys(database, command).filter(|(_, _, is_written)| *is_written);
    written.map(|(database, key, _)| (database, key.to_vec()))
}

pub(super) enum Entry {
    Select,
    /// A command of the source, in this database.
    Replay(u64, Command),
    /// The same for a move between partitions. It is sent whole unless it has been given halves.
    Move(u64, Command, Option<Box<Halves>>),
    /// A part of a key's fresh copy.
    Copy(u64, Command),
    /// Asks whether the key exists. It fails if the key does not.
    Probe(Key),
    /// Not sent, so it has no reply. These keys are copied instead.
    Skip(Vec<Key>),
}

impl Entry {
    /// The source's command that the entry applies, with its database.
    pub(super) fn replayed(&self) -> Option<(u64, &Command)> {
        match self {
            Entry::Replay(database, command) | Entry::Move(database, command, _) => {
                Some((*database, command))
            }
            _ => None,
        }
    }

    pub(super) fn replies(&self) -> usize {
        match self {
            Entry::Skip(_) => 0,
            Entry::Move(_, _, Some(_)) => 2,
            _ => 1,
        }
    }

    /// The first reply, if any other makes the entry's keys dirty.
    pub(super) fn expected_reply(&self) -> Option<&Value> {
        match self {
            Entry::Move(_, _, Some(halves)) => Some(&halves.expected),
            Entry::Probe(_) => Some(const { &Value::Integer(1) }),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) entries: Vec<Entry>,
    pub(super) size: Size,
}

impl Batch {
    pub(super) fn push(&mut self, entry: Entry, size: Size) {
        self.entries.push(entry);
        self.size = self.size.plus(size);
    }

    pub(super) fn skip(&mut self, keys: Vec<Key>) {
        let size = Size { commands: 1, keys: keys.len(), ..Size::default() };
        self.push(Entry::Skip(keys), size);
    }
}

/// A batch as it is sent.
pub(super) struct Encoded {
    pub(super) commands: Pipeline,
    /// In the order of their replies.
    pub(super) entries: Vec<Entry>,
    selected: u64,
}

impl Encoded {
    /// The commands start and end in the database `home`.
    pub(super) fn new(entries: Vec<Entry>, home: u64) -> Encoded {
        let mut encoded = Encoded { commands: Pipeline::default(), entries: Vec::new(), selected: home };
        for entry in entries {
            match &entry {
                Entry::Move(database, _, Some(halves)) => {
                    let commands = encoded.select(*database);
                    halves.commands.iter().for_each(|half| commands.push_all(half.iter()));
                }
                Entry::Replay(database, command)
                | Entry::Move(database, command, None)
                | Entry::Copy(database, command) => {
                    encoded.select(*database).push_all(command.arguments().iter())
                }
                Entry::Probe((database, key)) => encoded.select(*database).push(&[b"EXISTS", key]),
                Entry::Skip(_) => {}
                Entry::Select => unreachable!("only encoding selects databases"),
            }
            encoded.entries.push(entry);
        }
        encoded.select(home);
        encoded
    }

    fn select(&mut self, database: u64) -> &mut Pipeline {
        if std::mem::replace(&mut self.selected, database) != database {
            self.commands.push(&[b"SELECT", database.to_string().as_bytes()]);
            self.entries.push(Entry::Select);
        }
        &mut self.commands
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::import::recopy::for_each_command;

    /// Commands of database 0, separated by semicolons. All moves cross partitions.
    pub(in crate::import) fn entries(commands: &str) -> Vec<Entry> {
        let entry = |text: &str| {
            let parts: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
            let command = Command::from_parts(&parts).expect("a valid command");
            if is_divisible(&command) { Entry::Move(0, command, None) } else { Entry::Replay(0, command) }
        };
        commands.split(';').map(entry).collect()
    }

    /// What the target would get, in the same notation.
    pub(in crate::import) fn sent(entries: Vec<Entry>) -> String {
        let mut commands = Vec::new();
        for_each_command(Encoded::new(entries, 0).commands.bytes, None, |command| {
            commands.push(command.iter().map(String::from_utf8_lossy).collect::<Vec<_>>().join(" "));
        });
        commands.join(";")
    }
}
