//! The model's keys. A rule reads a copy of a value and writes it back, so a command that fails halfway has no effect.

use std::collections::{BTreeMap, BTreeSet};

use super::reply::Reply;
use super::rules::{Filter, Sketch, Stream};
use crate::node::disk::WALL_START_MS;

/// An index into the names of a client's keys.
pub(super) type Key = usize;
pub(super) type Text = Vec<u8>;
pub(super) type Hash = BTreeMap<String, (String, Option<Deadline>)>;
pub(super) type List = Vec<String>;
pub(super) type Set = BTreeSet<String>;
pub(super) type SortedSet = BTreeMap<String, f64>;
pub(super) type Document = serde_json::Value;

/// Why a rule has no ordinary reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum Failure {
    /// The command must get an error with this code.
    Error(&'static str),
    /// The command does not suit the keyspace or the value, and is not sent.
    Unsuitable,
}

pub(super) const ERR: Failure = Failure::Error("ERR");
pub(super) const WRONG_TYPE: Failure = Failure::Error("WRONGTYPE");

/// The model does not know when a command runs. This exceeds a call's timeout and an outage together.
pub(super) const TIME_ERROR_MS: i64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    pub(super) unix_ms: i64,
    /// It is zero for a deadline that was given as a Unix time.
    pub(super) error_ms: i64,
}

impl Deadline {
    pub(super) const PAST: Deadline = Deadline { unix_ms: 1_000, error_ms: 0 };

    pub(super) fn is_past(self) -> bool {
        self.unix_ms < WALL_START_MS.cast_signed()
    }

    /// Whether it may replace `old` under a condition of `EXPIRE`.
    pub(super) fn may_replace(self, old: Option<Deadline>, condition: &str) -> bool {
        match condition {
            "NX" => old.is_none(),
            "XX" => old.is_some(),
            "GT" => old.is_some_and(|old| self.unix_ms > old.unix_ms),
            "LT" => old.is_none_or(|old| self.unix_ms < old.unix_ms),
            _ => true,
        }
    }

    /// The reply to a command such as `TTL` or `HPEXPIRETIME`. Seconds are rounded up for a field, and to the nearest for a key.
    pub(super) fn reply(self, command: &str, now_ms: i64) -> Reply {
        let (time_ms, error_ms) = if command.ends_with("TTL") {
            (self.unix_ms - now_ms, TIME_ERROR_MS)
        } else {
            (self.unix_ms, self.error_ms)
        };
        let convert = |ms: i64| match command {
            "TTL" | "EXPIRETIME" => (ms + 500) / 1_000,
            "HTTL" | "HEXPIRETIME" => (ms + 999) / 1_000,
            _ => ms,
        };
        Reply::Between(convert(time_ms - error_ms), convert(time_ms + error_ms))
    }
}

/// What a write does to a deadline.
#[derive(Clone, Copy)]
pub(super) enum Expiry {
    Keep,
    Clear,
    At(Deadline),
}

impl Expiry {
    pub(super) fn apply(self, old: Option<Deadline>) -> Option<Deadline> {
        match self {
            Expiry::Keep => old,
            Expiry::Clear => None,
            Expiry::At(deadline) => Some(deadline),
        }
    }
}

/// The value of one variant of [`Content`].
pub(super) trait Typed: Clone + Default {
    fn of(content: &Content) -> Option<&Self>;
    fn into_content(self) -> Content;
}

macro_rules! contents {
    ($($kind:ident $name:literal,)*) => {
        #[derive(Clone, Debug)]
        pub(super) enum Content {
            $($kind($kind),)*
        }

        impl Content {
            pub(super) fn type_name(&self) -> &'static str {
                match self {
                    $(Content::$kind(_) => $name,)*
                }
            }
        }

        $(impl Typed for $kind {
            fn of(content: &Content) -> Option<&Self> {
                if let Content::$kind(value) = content { Some(value) } else { None }
            }

            fn into_content(self) -> Content {
                Content::$kind(self)
            }
        })*
    };
}

contents! {
    Text "string",
    Hash "hash",
    List "list",
    Set "set",
    SortedSet "zset",
    Stream "stream",
    Document "ReJSON-RL",
    Filter "MBbloom--",
    Sketch "string",
}

impl Content {
    /// The number of elements, for the types whose key is deleted with the last one.
    fn elements(&self) -> Option<usize> {
        match self {
            Content::Hash(hash) => Some(hash.len()),
            Content::List(list) => Some(list.len()),
            Content::Set(set) => Some(set.len()),
            Content::SortedSet(set) => Some(set.len()),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct Store {
    entries: BTreeMap<Key, (Content, Option<Deadline>)>,
}

impl Store {
    pub(super) fn has(&self, key: Key) -> bool {
        self.entries.contains_key(&key)
    }

    pub(super) fn content(&self, key: Key) -> Option<&Content> {
        self.entries.get(&key).map(|(content, _)| content)
    }

    pub(super) fn deadline(&self, key: Key) -> Option<Deadline> {
        self.entries.get(&key)?.1
    }

    pub(super) fn type_name(&self, key: Key) -> &'static str {
        self.content(key).map_or("none", Content::type_name)
    }

    /// The number of bytes or elements that an index can name.
    pub(super) fn size(&self, key: Key) -> usize {
        match self.content(key) {
            Some(Content::Text(text)) => text.len(),
            content => content.and_then(Content::elements).unwrap_or(0),
        }
    }

    pub(super) fn find<T: Typed>(&self, key: Key) -> Result<Option<T>, Failure> {
        self.content(key).map(|content| T::of(content).cloned().ok_or(WRONG_TYPE)).transpose()
    }

    /// A missing key counts as empty.
    pub(super) fn read<T: Typed>(&self, key: Key) -> Result<T, Failure> {
        self.find(key).map(Option::unwrap_or_default)
    }

    pub(super) fn read_all<T: Typed>(&self, keys: &[Key]) -> Result<Vec<T>, Failure> {
        keys.iter().map(|key| self.read(*key)).collect()
    }

    /// An empty collection or a past deadline deletes the key.
    pub(super) fn insert(&mut self, key: Key, content: Content, deadline: Option<Deadline>) {
        if content.elements() == Some(0) || deadline.is_some_and(Deadline::is_past) {
            self.remove(key);
        } else {
            self.entries.insert(key, (content, deadline));
        }
    }

    pub(super) fn write(&mut self, key: Key, value: impl Typed, expiry: Expiry) {
        self.insert(key, value.into_content(), expiry.apply(self.deadline(key)));
    }

    /// Changes or creates a value, and keeps its deadline.
    pub(super) fn edit<T: Typed, R>(
        &mut self,
        key: Key,
        change: impl FnOnce(&mut T) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        let mut value = self.read(key)?;
        let result = change(&mut value)?;
        self.write(key, value, Expiry::Keep);
        Ok(result)
    }

    /// Stores the result of a command such as `SUNIONSTORE`, and replies with its size.
    pub(super) fn write_result(&mut self, key: Key, value: impl Typed) -> Reply {
        self.write(key, value, Expiry::Clear);
        Reply::Integer(self.size(key) as i64)
    }

    pub(super) fn expire(&mut self, key: Key, expiry: Expiry) {
        if let Some((content, old)) = self.entries.remove(&key) {
            self.insert(key, content, expiry.apply(old));
        }
    }

    pub(super) fn remove(&mut self, key: Key) -> bool {
        self.entries.remove(&key).is_some()
    }
}
