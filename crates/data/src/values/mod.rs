//! The value types. Each has a directory with its storage, its commands and its [`TypeSpec`].
//!
//! The engines for snapshots, feeds, relocations, backups and RDB files distinguish only the two forms of storage, a string and a
//! collection. They ask the `TypeSpec` for everything else. A feed, for example, describes any collection by calling
//! `slot.kind().spec().description`. The struct has no defaults, so a new type does not compile until it has answered every question.

mod bloom;
pub(crate) mod collection;
pub(crate) mod hash;
pub(crate) mod json;
pub(crate) mod list;
#[doc(hidden)]
pub(crate) mod rdb;
pub(crate) mod set;
pub(crate) mod sorted_set;
pub(crate) mod spec;
pub(crate) mod stream;
pub(crate) mod string;
pub(crate) mod suggestions;

use crate::Spec;
use crate::store::slot::INLINE_KINDS;
use spec::{Commands, TypeSpec};

/// The rows of the commands on values, in the order of the command table.
pub(crate) const ROWS: &[&[Spec]] = &[
    string::commands::ROWS,
    crate::commands::keys::ROWS,
    hash::commands::ROWS,
    hash::commands::expiry::ROWS,
    list::commands::ROWS,
    set::commands::ROWS,
    sorted_set::commands::ROWS,
    stream::commands::ROWS,
    string::bitmap::ROWS,
    string::hyperloglog::ROWS,
    sorted_set::geo::ROWS,
    bloom::commands::ROWS,
    json::commands::ROWS,
    suggestions::commands::ROWS,
];

/// The type of a value. The numbers appear in snapshots, which have four bits for them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Kind {
    /// Also bitmaps and HyperLogLogs.
    String = 0,
    /// A list.
    List = 1,
    /// A set.
    Set = 2,
    /// A hash.
    Hash = 3,
    /// Also geospatial indexes.
    SortedSet = 4,
    /// A stream.
    Stream = 5,
    /// A Bloom filter.
    Bloom = 6,
    /// A JSON document.
    Json = 7,
    /// A dictionary of suggestions.
    Suggestions = 8,
}

impl Kind {
    /// All types, by number.
    pub(crate) const ALL: [Kind; 9] = [
        Kind::String,
        Kind::List,
        Kind::Set,
        Kind::Hash,
        Kind::SortedSet,
        Kind::Stream,
        Kind::Bloom,
        Kind::Json,
        Kind::Suggestions,
    ];

    #[inline]
    pub(crate) const fn spec(self) -> &'static TypeSpec {
        match self {
            Kind::String => &string::TYPE,
            Kind::List => &list::TYPE,
            Kind::Set => &set::TYPE,
            Kind::Hash => &hash::TYPE,
            Kind::SortedSet => &sorted_set::TYPE,
            Kind::Stream => &stream::TYPE,
            Kind::Bloom => &bloom::TYPE,
            Kind::Json => &json::TYPE,
            Kind::Suggestions => &suggestions::TYPE,
        }
    }

    #[inline]
    pub(crate) fn from_number(number: u8) -> Option<Kind> {
        Kind::ALL.get(usize::from(number)).copied()
    }

    /// The type for which `TYPE` replies `name`.
    pub fn from_name(name: &[u8]) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.name().as_bytes() == name)
    }

    /// The reply of `TYPE`.
    pub fn name(self) -> &'static str {
        self.spec().name
    }

    /// The commands with which a tool reads and rebuilds a value.
    pub fn commands(self) -> &'static Commands {
        &self.spec().commands
    }
}

const _: () = {
    let mut number = 0;
    while number < Kind::ALL.len() {
        let kind = Kind::ALL[number];
        assert!(kind as usize == number && number < 16, "the types are listed by their number in snapshots");
        let is_always_paged = kind.spec().layout.packed_bytes_max == 0;
        assert!(is_always_paged || number < INLINE_KINDS, "a slot's own bits can name only the first types");
        assert!(is_always_paged || kind.spec().gossip.is_ok(), "only paged values are checked for gossip");
        number += 1;
    }
};
