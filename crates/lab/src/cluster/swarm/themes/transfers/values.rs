//! A model of one large value. It draws edits that change a small part of the value, and predicts their replies.

use std::collections::BTreeMap;

use keypact_simulator::Random;

use super::exchange::Exchange;
use crate::node::disk::WALL_START_MS;

const DAY_MS: u64 = 86_400_000;
/// The length of an element's name.
const ELEMENT_BYTES: usize = 80;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A string that is edited in place, so that the store divides it into pages.
    PagedString,
    /// A string that is only replaced.
    FlatString,
    List,
    Hash,
    Set,
    SortedSet,
}

impl Kind {
    pub(super) const ALL: [Kind; 6] =
        [Kind::PagedString, Kind::FlatString, Kind::List, Kind::Hash, Kind::Set, Kind::SortedSet];
}

pub(super) struct LargeValue {
    kind: Kind,
    key: String,
    /// `RENAME` alternates between the two keys. This one does not exist.
    spare_key: String,
    /// The number of elements with which it is created. A string gets as many bytes as they would have.
    initial_elements: usize,
    /// The contents. Only the field for its kind is used.
    text: String,
    list: Vec<String>,
    /// Each name has a field's value or a member's score. A set ignores that number.
    named: BTreeMap<String, u64>,
    deadline_ms: Option<u64>,
}

/// A random word of this length. Its period is odd, so a page that is written at the wrong offset differs.
fn draw_word(length: usize, random: &mut Random) -> String {
    let mut word = format!("{:016x}-", random.bits()).repeat(length.div_ceil(17));
    word.truncate(length);
    word
}

fn draw_elements(count: usize, random: &mut Random) -> Vec<String> {
    (0..count).map(|_| draw_word(ELEMENT_BYTES, random)).collect()
}

impl LargeValue {
    pub(super) fn new(kind: Kind, [key, spare_key]: [String; 2], initial_elements: usize) -> LargeValue {
        LargeValue {
            kind,
            key,
            spare_key,
            initial_elements,
            text: String::new(),
            list: Vec::new(),
            named: BTreeMap::new(),
            deadline_ms: None,
        }
    }

    fn len(&self) -> usize {
        self.text.len() + self.list.len() + self.named.len()
    }

    pub(super) fn exists(&self) -> bool {
        self.len() > 0
    }

    /// Draws a write and applies it. With `is_convergent`, it is one that gossip serves.
    pub(super) fn edit(&mut self, is_convergent: bool, random: &mut Random) -> Exchange {
        if !self.exists() {
            return self.create(random);
        }
        match (random.below(100), self.kind) {
            (0, _) => self.delete(),
            (1..10, _) if !is_convergent => self.rename(),
            (10..20, _) => self.change_deadline(random),
            (20..70, Kind::PagedString) if !is_convergent => self.write_range(random),
            (70..95, Kind::PagedString) if !is_convergent => self.append(random),
            (95.., Kind::PagedString | Kind::FlatString) => self.create(random),
            (_, Kind::PagedString | Kind::FlatString) => self.change_deadline(random),
            (_, Kind::List) => self.edit_list(random),
            (..50, _) => self.remove_named(random),
            (50..75, _) => {
                let names = self.pick_names(random);
                self.put_named(names, random)
            }
            _ => self.put_named(draw_elements(random.pick(&[1, 3, 30]), random), random),
        }
    }

    /// Creates the value, or replaces a string.
    pub(super) fn create(&mut self, random: &mut Random) -> Exchange {
        let count = self.initial_elements + random.index(self.initial_elements);
        self.deadline_ms = None;
        match self.kind {
            Kind::PagedString | Kind::FlatString => {
                self.text = draw_word(count * ELEMENT_BYTES, random);
                Exchange::new(format!("SET {} {}", self.key, self.text), ["OK"])
            }
            Kind::List => self.push(draw_elements(count, random)),
            Kind::Hash | Kind::Set | Kind::SortedSet => self.put_named(draw_elements(count, random), random),
        }
    }

    fn delete(&mut self) -> Exchange {
        self.text.clear();
        self.list.clear();
        self.named.clear();
        self.deadline_ms = None;
        Exchange::new(format!("DEL {}", self.key), [1])
    }

    fn rename(&mut self) -> Exchange {
        std::mem::swap(&mut self.key, &mut self.spare_key);
        Exchange::new(format!("RENAME {} {}", self.spare_key, self.key), ["OK"])
    }

    /// No deadline passes during a run.
    fn change_deadline(&mut self, random: &mut Random) -> Exchange {
        if self.deadline_ms.take().is_some() && random.chance(500_000) {
            return Exchange::new(format!("PERSIST {}", self.key), [1]);
        }
        let deadline_ms = WALL_START_MS + random.between(DAY_MS, 2 * DAY_MS);
        self.deadline_ms = Some(deadline_ms);
        Exchange::new(format!("PEXPIREAT {} {deadline_ms}", self.key), [1])
    }

    /// Some writes begin behind the end, and so leave a gap of zero bytes.
    fn write_range(&mut self, random: &mut Random) -> Exchange {
        let offset = random.index(self.text.len() + self.text.len() / 8);
        let word = draw_word(random.pick(&[1, 300, 3_000]), random);
        let end = offset + word.len();
        self.text.push_str(&"\0".repeat(end.saturating_sub(self.text.len())));
        self.text.replace_range(offset..end, &word);
        Exchange::new(format!("SETRANGE {} {offset} {word}", self.key), [self.len()])
    }

    /// A relocation leaves out zero bytes, unless they set the length.
    fn append(&mut self, random: &mut Random) -> Exchange {
        let length = random.pick(&[1, 300, 1_000]);
        let word = if random.chance(300_000) { "\0".repeat(length) } else { draw_word(length, random) };
        self.text.push_str(&word);
        Exchange::new(format!("APPEND {} {word}", self.key), [self.len()])
    }

    fn push(&mut self, elements: Vec<String>) -> Exchange {
        let command = format!("RPUSH {} {}", self.key, elements.join(" "));
        self.list.extend(elements);
        Exchange::new(command, [self.len()])
    }

    fn edit_list(&mut self, random: &mut Random) -> Exchange {
        let key = &self.key;
        let at = random.index(self.list.len());
        let count = random.pick(&[1, 3, 30]);
        let element = draw_word(ELEMENT_BYTES, random);
        match random.below(5) {
            0 if count < self.list.len() => {
                Exchange::new(format!("LPOP {key} {count}"), self.list.drain(..count))
            }
            1 if self.list.len() > 1 => Exchange::new(format!("LREM {key} 1 {}", self.list.remove(at)), [1]),
            2 => {
                let command = format!("LSET {key} {at} {element}");
                self.list[at] = element;
                Exchange::new(command, ["OK"])
            }
            3 => {
                let command = format!("LINSERT {key} BEFORE {} {element}", self.list[at]);
                self.list.insert(at, element);
                Exchange::new(command, [self.len()])
            }
            _ => self.push(draw_elements(count, random)),
        }
    }

    /// Some of the existing names.
    fn pick_names(&self, random: &mut Random) -> Vec<String> {
        let first = random.index(self.named.len());
        self.named.keys().skip(first).take(random.pick(&[1, 3, 30])).cloned().collect()
    }

    fn put_named(&mut self, names: Vec<String>, random: &mut Random) -> Exchange {
        let before = self.len();
        let mut words = Vec::new();
        for name in names {
            let number = random.below(1_000);
            words.push(match self.kind {
                Kind::Hash => format!("{name} {number}"),
                Kind::SortedSet => format!("{number} {name}"),
                _ => name.clone(),
            });
            self.named.insert(name, number);
        }
        let [add, ..] = self.commands();
        Exchange::new(format!("{add} {} {}", self.key, words.join(" ")), [self.len() - before])
    }

    fn remove_named(&mut self, random: &mut Random) -> Exchange {
        let names = self.pick_names(random);
        for name in &names {
            self.named.remove(name);
        }
        if !self.exists() {
            self.deadline_ms = None;
        }
        let [_, remove, _] = self.commands();
        Exchange::new(format!("{remove} {} {}", self.key, names.join(" ")), [names.len()])
    }

    /// The commands that add to it, remove from it, and return its length.
    fn commands(&self) -> [&'static str; 3] {
        match self.kind {
            Kind::PagedString | Kind::FlatString => ["APPEND", "DEL", "STRLEN"],
            Kind::List => ["RPUSH", "LREM", "LLEN"],
            Kind::Hash => ["HSET", "HDEL", "HLEN"],
            Kind::Set => ["SADD", "SREM", "SCARD"],
            Kind::SortedSet => ["ZADD", "ZREM", "ZCARD"],
        }
    }

    pub(super) fn read_length(&self) -> Exchange {
        let [.., length] = self.commands();
        Exchange::new(format!("{length} {}", self.key), [self.len()])
    }

    fn read_contents(&self) -> Exchange {
        let key = &self.key;
        let pair = |(name, number): (&String, &u64)| [name.clone(), number.to_string()];
        match self.kind {
            Kind::PagedString | Kind::FlatString => {
                Exchange::new(format!("GET {key}"), self.exists().then_some(&self.text))
            }
            Kind::List => Exchange::new(format!("LRANGE {key} 0 -1"), &self.list),
            Kind::Hash => Exchange::new(format!("HGETALL {key}"), self.named.iter().flat_map(pair)),
            Kind::Set => Exchange::new(format!("SMEMBERS {key}"), self.named.keys()),
            Kind::SortedSet => {
                let mut members: Vec<_> = self.named.iter().collect();
                members.sort_by_key(|(_, score)| **score);
                Exchange::new(format!("ZRANGE {key} 0 -1 WITHSCORES"), members.into_iter().flat_map(pair))
            }
        }
    }

    /// Reads all that the model knows.
    pub(super) fn read_all(&self) -> [Exchange; 3] {
        let deadline_ms = if self.exists() { self.deadline_ms.map_or(-1, u64::cast_signed) } else { -2 };
        [
            self.read_contents(),
            Exchange::new(format!("PEXPIRETIME {}", self.key), [deadline_ms]),
            Exchange::new(format!("EXISTS {}", self.spare_key), [0]),
        ]
    }
}
