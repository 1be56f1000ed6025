//! JSON documents, with the commands and both path dialects of Redis 8. They need cluster version 4.
//!
//! A document is the only item of a collection, in the binary form of [`node`]. [`parse`] and [`mod@print`] convert between that and text. A
//! [`path`] is evaluated by [`select`], and [`edit`] builds the next version of a document from changes to the selected nodes.
//!
//! Invariant: replicas of all releases must agree on every result, so neither parsing nor printing depends on a JSON library.

mod assign;
mod cbor;
pub(crate) mod commands;
mod edit;
pub(crate) mod node;
mod parse;
pub(crate) mod path;
mod precision;
pub(crate) mod print;
pub(crate) mod rdb;
mod reads;
mod regex;
mod select;
mod sequence;
mod writes;

use self::node::Node;
pub use self::select::Nodes;
use super::Kind;
use super::spec::{Commands, Description, Index, Layout, Newer, Shape, TypeSpec, Waiters};
use crate::command::allowance::Allowance;
use crate::events::Class;
use crate::store::feed::Operation;
use crate::store::slot::Slot;
use crate::values::collection::Collection;

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: rdb::MODULE_NAME,
    encoding: |_, _| "raw",
    events: Class::Module,
    may_spill: true,
    runs: None,
    waiters: Waiters::None,
    layout: Layout::unpacked(Index::Unused),
    commands: Commands { length: "JSON.OBJLEN", add: "JSON.SET", shape: Shape::Document },
    description: Description::Items(|edit, _| {
        let text = print::compact(Node::root(edit.after.at(0).unwrap_or_default().1));
        edit.add(Operation::SetJson, [&b"$"[..], &text]);
    }),
    describe_times: |_| true,
    rdb: rdb::RDB,
    newer_record: |record| {
        let newer = Newer { cluster_version: 4, words: ["key ", " is a JSON document"] };
        (record.paged_kind() == Some(Kind::Json)).then_some(newer)
    },
    gossip: Err("is a JSON document"),
    assert_invariants: |slot| assert!(slot.item_count() == 1, "a document is one item"),
};

/// What paths select and writes do. A logged command keeps the rules under which it first ran; `docs/decisions/0136` lists the differences.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rules {
    Version4,
    /// These follow the source of Redis 8.8.
    Version5,
}

impl Rules {
    /// Only a command with the version 5 mark has a limited allowance.
    pub(crate) fn of(allowance: Allowance<'_>) -> Rules {
        if allowance.is_limited() { Rules::Version5 } else { Rules::Version4 }
    }
}

/// What a server before Redis 8 leaves of this entry, if a `JSON.DEL` of the path deletes all children of its root.
pub(crate) fn emptied(slot: &Slot, path: &[u8]) -> Option<Slot> {
    let root = (slot.kind() == Kind::Json && !matches!(path, b"$" | b".")).then(|| root(slot))?;
    let empty = root.is_container().then(|| root.value().encode())?;
    Some(Slot::of_collection(slot.key(), collection_of(&empty)).with_deadline(slot.deadline()))
}

/// The document of an entry that has this type and is in memory.
#[inline]
pub fn root(slot: &Slot) -> Node<'_> {
    Node::root(slot.first_paged_item().unwrap_or_default().1)
}

fn collection_of(document: &[u8]) -> Collection<'static> {
    let mut collection = Collection::paged(Kind::Json);
    collection.insert(0, (&[], document));
    collection
}
