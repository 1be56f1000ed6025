//! What a rule works with: the model's keys, and methods that draw an argument, append it to the command and return it.

use std::fmt::Display;

use bytes::Bytes;
use keypact_simulator::Random;

use super::reply::{Dialect, Reply};
use super::rules::{FAMILIES, MIXED_FAMILIES};
use super::store::{Deadline, Expiry, Failure, Key, Store, TIME_ERROR_MS};
use crate::node::disk::WALL_START_MS;

pub(super) type Outcome = Result<Reply, Failure>;
/// A rule that needs the reply to the previous command, such as the payload of `DUMP`.
pub(super) type Sequel = Box<dyn FnOnce(&mut Model, &Reply) -> Outcome>;

pub(super) const KEYS_PER_FAMILY: usize = 3;
pub(super) const KEYS: usize = FAMILIES.len() * KEYS_PER_FAMILY;
pub(super) const HOUR_MS: i64 = 3_600_000;
/// A large collection has the numbers from this one on.
const FIRST_FILLER: usize = 100;
/// With [`Scale::Large`], collections draw from so many numbers. Most of them make a hash or set too large for its packed encoding.
const FILLERS: usize = 640;
const ELEMENTS: [&str; 10] = ["0", "1", "2", "3", "4", "-7", "a", "ab", "b", ""];
/// Integers at the bounds of each width in which one can be stored, and texts that only look like integers.
const ODD_ELEMENTS: [&str; 12] = [
    "127",
    "128",
    "-129",
    "4096",
    "-4097",
    "32768",
    "8388608",
    "2147483648",
    "9223372036854775807",
    "-9223372036854775808",
    "01",
    "1.5",
];

/// Where a client's keys are, which decides the commands that it can use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Placement {
    /// They are in a keyspace that has only one partition.
    Unpartitioned,
    /// A tag keeps them in one partition.
    #[default]
    Together,
    /// They are in several partitions and keyspaces.
    Spread,
    /// They are in one partition, which may use gossip.
    Convergent,
}

/// The sizes of a client's values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scale {
    /// They have all types, and most have a few elements.
    Small,
    /// They are collections that can leave memory in runs, and commands change any share of them.
    Large,
}

/// How commands are sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    Plain,
    Transaction,
    Script,
}

/// The unit of a time in a command.
#[derive(Clone, Copy)]
pub(super) enum Unit {
    Seconds,
    Milliseconds,
}

impl Unit {
    fn ms(self) -> i64 {
        match self {
            Unit::Seconds => 1_000,
            Unit::Milliseconds => 1,
        }
    }
}

/// A command and the reply that it must get.
pub(super) struct Step {
    pub(super) words: Vec<Bytes>,
    pub(super) expected: Reply,
}

pub(super) struct Model {
    pub(super) store: Store,
    pub(super) random: Random,
    pub(super) names: Vec<String>,
    pub(super) placement: Placement,
    pub(super) scale: Scale,
    /// Whether the current rule gives a key its first elements.
    pub(super) is_refilling: bool,
    pub(super) has_second_database: bool,
    /// Whether keyspaces may change during this run.
    pub(super) may_relocate: bool,
    pub(super) mode: Mode,
    pub(super) dialect: Dialect,
    pub(super) now_ms: i64,
    /// The index of the family whose keys are drawn.
    pub(super) family: usize,
    /// The key that the next command must begin with.
    pub(super) next_key: Option<Key>,
    /// The keys of the latest rule.
    pub(super) used_keys: Vec<Key>,
    pub(super) steps: Vec<Step>,
    /// It ends the pipeline, and begins the next one.
    pub(super) sequel: Option<Sequel>,
    /// What a sequel has found wrong with its reply.
    pub(super) mismatch: Option<String>,
    words: Vec<Bytes>,
    /// The hours of the latest relative deadline.
    lifetime_hours: i64,
}

impl Model {
    pub(super) fn new(names: Vec<String>, placement: Placement, scale: Scale, random: Random) -> Model {
        Model {
            store: Store::default(),
            random,
            names,
            placement,
            scale,
            is_refilling: false,
            has_second_database: false,
            may_relocate: false,
            mode: Mode::Plain,
            dialect: Dialect::default(),
            now_ms: 0,
            family: 0,
            next_key: None,
            used_keys: Vec::new(),
            steps: Vec::new(),
            sequel: None,
            mismatch: None,
            words: Vec::new(),
            lifetime_hours: 0,
        }
    }

    /// Adds the command of a rule to the steps.
    pub(super) fn run(&mut self, rule: impl FnOnce(&mut Model) -> Outcome) {
        self.used_keys.clear();
        match rule(self) {
            Ok(reply) => self.expect(reply),
            Err(Failure::Error(code)) => self.expect(Reply::Error(code.to_owned())),
            Err(Failure::Unsuitable) => self.words.clear(),
        }
    }

    /// Ends a command. A rule calls this only if it has several.
    pub(super) fn expect(&mut self, expected: Reply) {
        let words = std::mem::take(&mut self.words);
        self.steps.push(Step { words, expected });
    }

    pub(super) fn then(&mut self, sequel: impl FnOnce(&mut Model, &Reply) -> Outcome + 'static) {
        self.sequel = Some(Box::new(sequel));
    }

    pub(super) fn may_use_gossip(&self) -> bool {
        self.placement == Placement::Convergent
    }

    pub(super) fn is_large(&self) -> bool {
        self.scale == Scale::Large
    }

    pub(super) fn chance(&mut self, percent: u32) -> bool {
        self.random.chance(percent * 10_000)
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.words.push(Bytes::copy_from_slice(bytes));
    }

    pub(super) fn word<T: Display>(&mut self, word: T) -> T {
        self.words.push(word.to_string().into());
        word
    }

    /// Appends words that are separated by spaces.
    pub(super) fn phrase(&mut self, phrase: &str) {
        for word in phrase.split_whitespace() {
            self.bytes(word.as_bytes());
        }
    }

    /// Appends a command's name and a given key.
    pub(super) fn begin(&mut self, command: &str, key: Key) {
        self.phrase(&format!("{command} {}", self.names[key]));
    }

    /// An empty choice appends nothing.
    pub(super) fn keyword(&mut self, choices: &[&'static str]) -> &'static str {
        let choice = self.random.pick(choices);
        self.phrase(choice);
        choice
    }

    /// One of several commands, and its first key.
    pub(super) fn command(&mut self, names: &[&'static str]) -> (&'static str, Key) {
        let name = self.keyword(names);
        let key = self.key();
        (name, key)
    }

    pub(super) fn one_of<T: Display + Copy>(&mut self, choices: &[T]) -> T {
        let choice = self.random.pick(choices);
        self.word(choice)
    }

    /// Appends the name two times out of five, and returns whether it did.
    pub(super) fn flag(&mut self, name: &'static str) -> bool {
        let choice = self.keyword(&[name, name, "", "", ""]);
        !choice.is_empty()
    }

    /// Sometimes appends a name, which may be empty, and a value.
    pub(super) fn option<T: Display + Copy>(&mut self, name: &str, choices: &[T]) -> Option<T> {
        if !self.chance(50) {
            return None;
        }
        self.phrase(name);
        Some(self.one_of(choices))
    }

    /// The choices for a number of elements. For large collections, half of them are any share of the command's latest key.
    pub(super) fn counts<T: Copy + From<u16>>(&mut self, usual: &[T]) -> Vec<T> {
        let mut counts = usual.to_vec();
        if self.is_large() {
            let share = 1 + self.random.index(self.size() + 1);
            counts.resize(2 * usual.len(), u16::try_from(share).unwrap_or(u16::MAX).into());
        }
        counts
    }

    /// Draws one to three times.
    pub(super) fn several<T>(&mut self, mut draw: impl FnMut(&mut Model) -> T) -> Vec<T> {
        let count = self.random.between(1, 3);
        (0..count).map(|_| draw(self)).collect()
    }

    /// The same, after the number of times.
    pub(super) fn counted<T>(&mut self, mut draw: impl FnMut(&mut Model) -> T) -> Vec<T> {
        let count = self.one_of(&[1, 2, 2, 3]);
        (0..count).map(|_| draw(self)).collect()
    }

    /// Mostly a key of the current family, and sometimes one that has another type.
    pub(super) fn key(&mut self) -> Key {
        let key = match self.next_key.take() {
            Some(key) => key,
            None if self.family < MIXED_FAMILIES && self.chance(6) => {
                self.random.index(MIXED_FAMILIES * KEYS_PER_FAMILY)
            }
            None => self.family * KEYS_PER_FAMILY + self.random.index(KEYS_PER_FAMILY),
        };
        self.begin("", key);
        self.used_keys.push(key);
        key
    }

    /// The size of the command's latest key.
    fn size(&self) -> usize {
        self.used_keys.last().map_or(0, |key| self.store.size(*key))
    }

    /// An offset in a value of this size, often near one of its ends.
    pub(super) fn offset(&mut self, size: usize) -> usize {
        let near_start = self.random.index(2);
        let near_end = (size + self.random.index(3)).saturating_sub(1);
        let anywhere = self.random.index(size + 1);
        self.random.pick(&[near_start, near_end, anywhere])
    }

    /// An index that counts from either end.
    pub(super) fn index_in(&mut self, size: usize) -> i64 {
        let offset = self.offset(size) as i64;
        self.one_of(&[offset, -1 - offset])
    }

    pub(super) fn index(&mut self) -> i64 {
        self.index_in(self.size())
    }

    /// The indexes of a range. In a large collection, half of the ranges leave some elements at both ends.
    pub(super) fn range(&mut self) -> [i64; 2] {
        if self.is_large() && self.chance(50) {
            let half = self.size() as u64 / 2;
            let start = self.random.between(0, half).cast_signed();
            let stop = -1 - self.random.between(0, half).cast_signed();
            return [self.word(start), self.word(stop)];
        }
        [self.index(), self.index()]
    }

    /// An element that the command's latest key is likely to have. It is not appended.
    pub(super) fn pick_element(&mut self) -> String {
        let size = self.size();
        match self.random.below(40) {
            0 => "x".repeat(self.random.pick(&[63, 64, 127, 128, 600])),
            1..=3 => self.random.pick(&ODD_ELEMENTS).to_owned(),
            4..=30 if self.is_large() => self.pick_filler(),
            4..=24 if size > 2 * ELEMENTS.len() => (FIRST_FILLER + self.random.index(size)).to_string(),
            _ => self.random.pick(&ELEMENTS).to_owned(),
        }
    }

    /// An element that a large collection has, or has had. It is not appended.
    pub(super) fn pick_filler(&mut self) -> String {
        (FIRST_FILLER + self.random.index(FILLERS)).to_string()
    }

    pub(super) fn element(&mut self) -> String {
        let element = self.pick_element();
        self.word(element)
    }

    /// The elements for one insertion or removal, which are not appended. Sometimes they are enough for another encoding.
    pub(super) fn pick_batch(&mut self) -> Vec<String> {
        if self.is_large() && (self.is_refilling || self.chance(40)) {
            return self.pick_large_batch();
        }
        let size = self.random.between(1, 8);
        match self.random.below(16) {
            0 => {
                let count = self.random.pick(&[30, 70, 140, 511, 530]);
                let mut batch: Vec<String> =
                    (FIRST_FILLER..FIRST_FILLER + count).map(|filler| filler.to_string()).collect();
                // One element occurs twice.
                batch.push(FIRST_FILLER.to_string());
                self.random.shuffle(&mut batch);
                batch
            }
            1..=4 => (0..size).map(|_| self.random.below(6).to_string()).collect(),
            _ => (0..size).map(|_| self.pick_element()).collect(),
        }
    }

    /// Neighbouring or scattered numbers. Among them, one element occurs many times.
    fn pick_large_batch(&mut self) -> Vec<String> {
        let count =
            if self.is_refilling { FILLERS - self.random.index(80) } else { self.random.index(FILLERS) };
        let mut fillers: Vec<usize> = (FIRST_FILLER..FIRST_FILLER + FILLERS).collect();
        fillers.rotate_left(self.random.index(FILLERS));
        if self.chance(50) {
            self.random.shuffle(&mut fillers);
        }
        let mut batch: Vec<String> = fillers[..count].iter().map(usize::to_string).collect();
        let repeated = self.random.pick(&ELEMENTS);
        for _ in 0..=count / 6 {
            batch.insert(self.random.index(batch.len() + 1), repeated.to_owned());
        }
        batch
    }

    pub(super) fn batch(&mut self) -> Vec<String> {
        self.pick_batch().into_iter().map(|element| self.word(element)).collect()
    }

    /// A Unix time that has passed, or is far beyond the end of the run. Such times often tie.
    pub(super) fn unix_deadline(&mut self, unit: Unit) -> Deadline {
        let hours = self.random.pick(&[3_000, 6_000]);
        let odd_ms = self.random.pick(&[0, 0, 0, 1, 499, 500]);
        let future_ms = WALL_START_MS.cast_signed() + hours * HOUR_MS + odd_ms;
        let unix_ms = if self.chance(12) { Deadline::PAST.unix_ms } else { future_ms };
        let units = self.word(unix_ms / unit.ms());
        Deadline { unix_ms: units * unit.ms(), error_ms: 0 }
    }

    /// A lifetime that ends far beyond the end of the run. Such deadlines never tie.
    pub(super) fn relative_deadline(&mut self, unit: Unit) -> Deadline {
        // The modulus is prime, so the hours do not repeat within a run.
        self.lifetime_hours = (self.lifetime_hours + 3_821) % 10_007;
        let lifetime_ms = self.lifetime_hours * HOUR_MS + HOUR_MS / 2;
        self.word(lifetime_ms / unit.ms());
        Deadline { unix_ms: self.now_ms + lifetime_ms, error_ms: TIME_ERROR_MS }
    }

    /// The time that follows a command or an option such as `PEXPIRE` or `EXAT`, whose name tells its unit and its origin.
    fn deadline_after(&mut self, name: &str) -> Deadline {
        let is_in_ms = name.starts_with('P') || name.starts_with("HP");
        let unit = if is_in_ms { Unit::Milliseconds } else { Unit::Seconds };
        if name.ends_with("AT") { self.unix_deadline(unit) } else { self.relative_deadline(unit) }
    }

    /// The time of a command such as `PEXPIREAT`, for which a lifetime of zero is valid.
    pub(super) fn deadline_for(&mut self, command: &str) -> Deadline {
        if self.chance(5) {
            self.word(0);
            return Deadline::PAST;
        }
        self.deadline_after(command)
    }

    /// The expiry option of a command that does `default` without one.
    pub(super) fn expiry(&mut self, default: Expiry) -> Expiry {
        let opposite = if matches!(default, Expiry::Keep) { "PERSIST" } else { "KEEPTTL" };
        match self.keyword(&["", "", opposite, opposite, "EX", "PX", "EXAT", "PXAT"]) {
            "" => default,
            "PERSIST" => Expiry::Clear,
            "KEEPTTL" => Expiry::Keep,
            option => Expiry::At(self.deadline_after(option)),
        }
    }

    /// Appends the timeout if the command blocks. Across partitions, such a command is served only in a transaction.
    pub(super) fn timeout(&mut self, command: &str) -> Result<(), Failure> {
        if command.starts_with('B') {
            if self.placement == Placement::Spread && self.mode == Mode::Plain {
                return Err(Failure::Unsuitable);
            }
            self.word("0.002");
        }
        Ok(())
    }
}
