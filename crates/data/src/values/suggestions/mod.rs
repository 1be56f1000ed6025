//! Dictionaries of completions, for the `FT.SUG*` commands. They need cluster version 5.
//!
//! A dictionary is a paged collection whose items are sorted by their texts, exactly as those were given:
//!
//! ```text
//! key     the text, in UTF-8
//! value   weight f32, payload
//! ```
//! [`matching`] finds the texts that complete a prefix, and [`ranking`] chooses the best of them.

pub(super) mod commands;
mod matching;
mod ranking;
pub(crate) mod rdb;

use super::Kind;
use super::collection::Collection;
use super::spec::{Commands, Description, Index, Layout, Newer, Shape, TypeSpec, Waiters};
use crate::containers::{Item, join, tail};
use crate::events::Class;
use crate::float;
use crate::store::feed::Operation;
use crate::store::feed::effects::Edit;

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: rdb::MODULE_NAME,
    encoding: |_, _| "raw",
    events: Class::Module,
    may_spill: true,
    runs: None,
    waiters: Waiters::None,
    layout: Layout::unpacked(Index::Unused),
    commands: Commands { length: "FT.SUGLEN", add: "FT.SUGADD", shape: Shape::Suggestions },
    description: Description::Items(|edit, ranks| {
        edit.after.range(ranks, false).for_each(|item| Suggestion::of(item).describe(edit));
    }),
    describe_times: |_| true,
    rdb: rdb::RDB,
    newer_record: |record| {
        let newer = Newer { cluster_version: 5, words: ["key ", " is a dictionary of suggestions"] };
        (record.paged_kind() == Some(Kind::Suggestions)).then_some(newer)
    },
    gossip: Err("is a dictionary of suggestions"),
    assert_invariants: |slot| {
        assert!(slot.collection().iter().is_sorted_by(|a, b| a.0 < b.0), "the texts ascend");
    },
};

/// One entry of a dictionary.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Suggestion<'a> {
    /// The completion.
    pub text: &'a [u8],
    /// The score that it was added with.
    pub weight: f32,
    /// It is empty if there is none.
    pub payload: &'a [u8],
}

impl<'a> Suggestion<'a> {
    #[inline]
    fn of((text, value): Item<'a>) -> Suggestion<'a> {
        let weight = value.first_chunk().map_or(0.0, |bytes| f32::from_be_bytes(*bytes));
        Suggestion { text, weight, payload: tail(value, size_of::<f32>()) }
    }

    fn value(&self) -> crate::containers::Joined {
        join(&[&self.weight.to_be_bytes(), self.payload])
    }

    /// Passes on the arguments after the key of each `FT.SUGADD` that is needed to recreate it.
    pub fn additions<E>(&self, mut add: impl FnMut(&[&[u8]]) -> Result<(), E>) -> Result<(), E> {
        // The command ignores a weight of 0, which only an increment can reach.
        let is_zero = self.weight == 0.0;
        let weight = float::format_shortest(if is_zero { 1.0 } else { self.weight.into() });
        let words = [self.text, weight.as_bytes(), b"PAYLOAD", self.payload];
        add(if self.payload.is_empty() { &words[..2] } else { &words })?;
        if is_zero { add(&[self.text, b"-1", b"INCR"]) } else { Ok(()) }
    }

    fn describe(&self, edit: &mut Edit<'_>) {
        let Ok(()) = self.additions::<core::convert::Infallible>(|words| {
            edit.add(Operation::AddSuggestion, words);
            Ok(())
        });
    }
}

/// The rank that a text has or would have, and its entry.
fn find<'a>(dictionary: &'a Collection<'_>, text: &[u8]) -> (usize, Option<Suggestion<'a>>) {
    let rank = dictionary.rank_of(text);
    (rank, dictionary.at(rank).filter(|item| item.0 == text).map(Suggestion::of))
}

/// Returns `None` unless the bytes are UTF-8 without a zero.
fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

/// Redis has these limits.
fn has_valid_length(text: &str) -> bool {
    (1..=512).contains(&text.len()) && text.chars().count() < 256
}
