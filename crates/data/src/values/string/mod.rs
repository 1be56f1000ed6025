//! This module defines the string type, which also stores counters, bitmaps and HyperLogLogs.
//!
//! A string is the one type that is not a collection. Its slot holds the bytes, or the pages of a [`Text`](crate::containers::text::Text).

pub(crate) mod bitmap;
pub(crate) mod commands;
pub(crate) mod gossip;
pub(crate) mod gossip_sketch;
pub(crate) mod hyperloglog;
mod rdb;
pub(crate) mod sketch;

use super::spec::{Commands, Description, GossipForm, Index, Layout, Shape, TypeSpec, Waiters};
use crate::events::Class;
use crate::integer::integer;
use crate::store::slot::Slot;

/// Redis stores a string of up to this length together with its header.
const EMBEDDED_BYTES_MAX: usize = 44;

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: "string",
    encoding,
    events: Class::String,
    may_spill: true,
    runs: None,
    waiters: Waiters::None,
    layout: Layout::unpacked(Index::Unused),
    commands: Commands { length: "STRLEN", add: "SET", shape: Shape::String },
    description: Description::String,
    describe_times: |_| true,
    rdb: rdb::FORMAT,
    newer_record: |_| None,
    gossip: Ok(GossipForm::plain(gossip::write_value)),
    assert_invariants: |_| {},
};

fn encoding(slot: &Slot, _revised: bool) -> &'static str {
    match slot.inline_value() {
        _ if slot.paged().is_some() => "raw",
        value if integer(value).is_some() => "int",
        value if value.len() <= EMBEDDED_BYTES_MAX => "embstr",
        _ => "raw",
    }
}
