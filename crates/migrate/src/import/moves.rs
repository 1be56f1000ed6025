//! Divides a move between partitions into a removal and an insertion, which the target evaluates in the same round.
//!
//! `SMOVE` names its element. That of `LMOVE` is predicted: the ends of the lists are read from the target, and the batch's commands
//! are applied to them here. The removal's reply confirms the prediction, and a wrong one only makes both keys dirty.

use std::collections::{BTreeMap, VecDeque};

use keypact_data::Command;
use keypact_resp::{Arguments, Value};

use super::batch::{Entry, written_keys};
use super::task::Key;
use crate::link::{bytes, integer, items, number};

/// A batch sends this many moves whole if their elements are unknown. The keys of further ones are copied.
const MAX_WHOLE_MOVES: usize = 16;
/// How much of a pop's count is read ahead.
const MAX_POPPED: usize = 128;
/// The number of moves in a batch adapts to keep their elements near this size.
const WINDOW_BYTES: usize = 2 << 20;
const MAX_WINDOW_MOVES: usize = 8_192;

/// The two commands that stand for a move.
pub(super) struct Halves {
    pub(super) commands: [Arguments; 2],
    /// The first one's reply, if the prediction holds.
    pub(super) expected: Value,
}

#[derive(Clone, Copy, PartialEq)]
enum End {
    Left,
    Right,
}

/// The ends of the source and of the destination, if the command moves an element between lists.
fn ends(command: &Command) -> Option<(End, End)> {
    let end =
        |at| Some(if command.argument(at)?.eq_ignore_ascii_case(b"LEFT") { End::Left } else { End::Right });
    match command.spec().name {
        "rpoplpush" => Some((End::Right, End::Left)),
        "lmove" => end(3).zip(end(4)),
        _ => None,
    }
}

pub(super) fn is_divisible(command: &Command) -> bool {
    command.spec().name == "smove" || ends(command).is_some()
}

fn key_at(database: u64, command: &Command, at: usize) -> Key {
    (database, command.argument(at).unwrap_or_default().to_vec())
}

fn pop_count(command: &Command) -> usize {
    command.argument(2).and_then(number).unwrap_or(1)
}

/// How many elements a batch takes from each end of a list.
#[derive(Clone, Copy, Default)]
pub(super) struct Demand {
    pub(super) left: usize,
    pub(super) right: usize,
}

/// The lists from which the entries move elements. Empty unless one of these moves is to be divided.
pub(super) fn demands(entries: &[Entry]) -> BTreeMap<Key, Demand> {
    if !entries.iter().any(|entry| matches!(entry, Entry::Move(_, command, _) if ends(command).is_some())) {
        return BTreeMap::new();
    }
    let commands = || entries.iter().filter_map(Entry::replayed);
    let moves = commands().filter(|(_, command)| ends(command).is_some());
    let mut demands: BTreeMap<Key, Demand> =
        moves.map(|(database, command)| (key_at(database, command, 1), Demand::default())).collect();
    for (database, command) in commands() {
        let (left, right) = match (command.spec().name, ends(command)) {
            (_, Some((End::Left, _))) => (1, 0),
            (_, Some((End::Right, _))) => (0, 1),
            ("lpop", _) => (pop_count(command).min(MAX_POPPED), 0),
            ("rpop", _) => (0, pop_count(command).min(MAX_POPPED)),
            ("lrem", _) => (1, 1),
            _ => continue,
        };
        if let Some(demand) = demands.get_mut(&key_at(database, command, 1)) {
            (demand.left, demand.right) = (demand.left + left, demand.right + right);
        }
    }
    demands
}

/// What is known of a list. `None` stands for any number of unknown elements.
pub(super) struct List(VecDeque<Option<Vec<u8>>>);

impl List {
    fn unknown() -> List {
        List([None].into())
    }

    /// From the replies to `LLEN`, and to `LRANGE` for each end.
    pub(super) fn of(length: &Value, left: &Value, right: &Value) -> List {
        let Some(length) = integer(length).map(|length| length as usize) else { return List::unknown() };
        let (left, right) = (items(left), items(right));
        let (known, element) = (left.len() + right.len(), |item| Some(bytes(item).to_vec()));
        let gap = (known < length).then_some(None);
        let right = right.iter().skip(known.saturating_sub(length));
        List(left.iter().map(element).chain(gap).chain(right.map(element)).collect())
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.iter().flatten().map(Vec::len).sum()
    }

    fn push(&mut self, end: End, element: Vec<u8>) {
        if end == End::Left { self.0.push_front(Some(element)) } else { self.0.push_back(Some(element)) }
    }

    fn pop(&mut self, end: End) -> Option<Vec<u8>> {
        let element = if end == End::Left { self.0.pop_front() } else { self.0.pop_back() }?;
        if element.is_none() {
            *self = List::unknown();
        }
        element
    }

    /// As `LREM`, assuming that no unknown element is equal.
    fn remove(&mut self, count: i64, element: &[u8]) {
        let is_equal = |found: &Option<Vec<u8>>| found.as_deref() == Some(element);
        if count == 0 {
            self.0.retain(|found| !is_equal(found));
        }
        for _ in 0..count.unsigned_abs() {
            let mut elements = self.0.iter();
            let found = if count < 0 { elements.rposition(is_equal) } else { elements.position(is_equal) };
            let Some(at) = found else { return };
            self.0.remove(at);
        }
    }
}

/// The lists that a batch has [`demands`] on.
#[derive(Default)]
pub(super) struct Lists(pub(super) BTreeMap<Key, List>);

impl Lists {
    /// Returns the element that the command moves, if it is known.
    fn apply(&mut self, database: u64, command: &Command) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }
        let (name, first) = (command.spec().name, key_at(database, command, 1));
        let end = if name.starts_with('l') { End::Left } else { End::Right };
        match (name, ends(command)) {
            (_, Some((from, to))) => {
                let element = self.0.get_mut(&first).and_then(|list| list.pop(from));
                match (self.0.get_mut(&key_at(database, command, 2)), &element) {
                    (Some(list), Some(element)) => list.push(to, element.clone()),
                    (Some(list), None) => *list = List::unknown(),
                    (None, _) => {}
                }
                return element;
            }
            ("lpush" | "rpush" | "lpushx" | "rpushx", _) => {
                let list = self.0.get_mut(&first)?;
                command.arguments().iter().skip(2).for_each(|element| list.push(end, element.to_vec()));
            }
            ("lpop" | "rpop", _) => {
                let list = self.0.get_mut(&first)?;
                (0..pop_count(command)).map_while(|_| list.pop(end)).for_each(drop);
            }
            ("lrem", _) => {
                self.0.get_mut(&first)?.remove(number(command.argument(2)?)?, command.argument(3)?)
            }
            ("pexpireat" | "persist", _) => {}
            ("flushall" | "flushdb", _) => self.0.values_mut().for_each(|list| *list = List::unknown()),
            _ => {
                for key in written_keys(database, command) {
                    self.0.entry(key).and_modify(|list| *list = List::unknown());
                }
            }
        }
        None
    }

    /// Gives each move its halves, as long as their elements fit in `spare_bytes`.
    pub(super) fn divide(mut self, entries: &mut [Entry], mut spare_bytes: usize) {
        let mut whole = 0;
        for entry in entries {
            let element = entry.replayed().and_then(|(database, command)| self.apply(database, command));
            let Entry::Move(database, command, halves) = entry else { continue };
            let element = element.filter(|element| element.len() <= spare_bytes);
            spare_bytes -= element.as_ref().map_or(0, Vec::len);
            *halves = halves_of(command, element).map(Box::new);
            whole += usize::from(halves.is_none());
            if halves.is_none() && whole > MAX_WHOLE_MOVES {
                *entry = Entry::Skip(written_keys(*database, command).collect());
            }
        }
    }
}

fn halves_of(command: &Command, element: Option<Vec<u8>>) -> Option<Halves> {
    let (source, destination) = command.argument(1).zip(command.argument(2))?;
    let Some((from, to)) = ends(command) else {
        let member = command.argument(3)?;
        let commands = [[b"SREM", source, member], [b"SADD", destination, member]];
        return Some(Halves {
            commands: commands.map(|parts: [&[u8]; 3]| Arguments::from_parts(&parts)),
            expected: Value::Integer(1),
        });
    };
    let element = element?;
    let pop: [&[u8]; 2] = [if from == End::Left { b"LPOP" } else { b"RPOP" }, source];
    let push: [&[u8]; 3] = [if to == End::Left { b"LPUSH" } else { b"RPUSH" }, destination, &element];
    let commands = [Arguments::from_parts(&pop), Arguments::from_parts(&push)];
    Some(Halves { commands, expected: Value::bulk(element) })
}

/// How many moves a batch may divide, which bounds what is read ahead for them.
pub(super) struct Window(usize);

impl Window {
    pub(super) fn new() -> Window {
        Window(16)
    }

    pub(super) fn moves(&self) -> usize {
        self.0
    }

    pub(super) fn adapt(&mut self, moves: usize, bytes_read: usize) {
        let fitting = WINDOW_BYTES * moves / bytes_read.max(1);
        self.0 =
            if bytes_read == 0 { 2 * self.0 } else { fitting.min(2 * self.0) }.clamp(1, MAX_WINDOW_MOVES);
    }
}

#[cfg(test)]
mod tests {
    use super::super::batch::tests::{entries, sent};
    use super::*;

    /// Divides the moves, with `q` holding `a b c d e` at the target.
    fn divided(commands: &str, spare_bytes: usize) -> String {
        let mut entries = entries(commands);
        let read = |(key, Demand { left, right }): (Key, Demand)| {
            let all = if key.1 == b"q" { &b"abcde"[..] } else { b"" };
            let array =
                |part: &[u8]| Value::Array(part.iter().map(|byte| Value::bulk(vec![*byte])).collect());
            let (left, right) = (&all[..left.min(all.len())], &all[all.len().saturating_sub(right)..]);
            (key, List::of(&Value::Integer(all.len() as i64), &array(left), &array(right)))
        };
        Lists(demands(&entries).into_iter().map(read).collect()).divide(&mut entries, spare_bytes);
        sent(entries)
    }

    #[test]
    fn a_move_is_divided_if_its_element_can_be_predicted() {
        for (commands, expected) in [
            ("SMOVE s t m", "SREM s m;SADD t m"),
            ("RPOPLPUSH q w;LMOVE q w left RIGHT", "RPOP q;LPUSH w e;LPOP q;RPUSH w a"),
            ("RPOP q 2;RPOPLPUSH q w", "RPOP q 2;RPOP q;LPUSH w c"),
            ("LPOP q 4;RPOP q;LPUSH q x y;RPOPLPUSH q w", "LPOP q 4;RPOP q;LPUSH q x y;RPOP q;LPUSH w x"),
            ("RPOPLPUSH q w;RPOPLPUSH w q", "RPOP q;LPUSH w e;RPOP w;LPUSH q e"),
            ("LREM q -1 e;RPOPLPUSH q w", "LREM q -1 e;RPOP q;LPUSH w d"),
            ("LTRIM q 0 1;RPOPLPUSH q w", "LTRIM q 0 1;RPOPLPUSH q w"),
            ("DEL q;RPUSH q x;RPOPLPUSH q w", "DEL q;RPUSH q x;RPOP q;LPUSH w x"),
        ] {
            assert_eq!(divided(commands, 100), expected);
        }
    }

    #[test]
    fn moves_beyond_the_limits_are_sent_whole_and_then_copied() {
        let expected = format!("RPOP q;LPUSH w e{}", ";RPOPLPUSH q w".repeat(MAX_WHOLE_MOVES));
        assert_eq!(divided(&["RPOPLPUSH q w"; 40].join(";"), 1), expected);
    }
}
