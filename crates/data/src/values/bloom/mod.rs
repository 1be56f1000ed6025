//! Bloom filters: sets that answer "certainly not added" or "probably added", in a few bits for each item. They need cluster version 4.
//!
//! [`sizing`] derives a filter's layers from its parameters, [`filter`] sets and tests their bits, and [`chunks`] copies a whole filter
//! for `BF.SCANDUMP`, `DUMP` and feeds. The commands and replies are those of Redis, but the hash function and the format are Keypact's
//! own. See `docs/decisions/0092-bloom-filters.md`.

mod chunks;
pub(super) mod commands;
mod filter;
mod sizing;

use super::Kind;
use super::spec::{Chunks, Commands, Description, Index, Layout, Newer, Shape, TypeSpec, Waiters};
use crate::events::Class;

pub(super) static TYPE: TypeSpec = TypeSpec {
    // Clients recognize the type by the name of Redis's module.
    name: "MBbloom--",
    encoding: |_, _| "raw",
    events: Class::Generic,
    may_spill: false,
    runs: None,
    waiters: Waiters::None,
    layout: Layout::unpacked(Index::State),
    commands: Commands {
        length: "BF.CARD",
        add: "BF.LOADCHUNK",
        shape: Shape::Chunks(Chunks { scan: "BF.SCANDUMP", summary: "BF.INFO" }),
    },
    description: Description::Stages(chunks::describe),
    describe_times: |_| true,
    rdb: chunks::RDB,
    newer_record: |record| {
        let newer = Newer { cluster_version: 4, words: ["key ", " is a Bloom filter"] };
        (record.paged_kind() == Some(Kind::Bloom)).then_some(newer)
    },
    gossip: Err("is a Bloom filter"),
    assert_invariants: |slot| filter::assert_invariants(&slot.collection()),
};
