//! This module defines the stream type, with its consumer groups and idempotent producers. [`value`] describes the layout.

mod changes;
pub(crate) mod commands;
pub(crate) mod rdb;
mod restore;
pub(crate) mod value;

use super::spec::{Commands, Description, Index, Layout, Newer, Rdb, Shape, TypeSpec, Waiters};
use crate::command::cost::weights::{ITEM, TREE_READ};
use crate::containers::packed;
use crate::containers::tree::runs::Usage;
use crate::events::Class;
use crate::store::snapshot::records::{INDEX, Record};

pub(super) static TYPE: TypeSpec = TypeSpec {
    name: "stream",
    encoding: |_, _| "stream",
    events: Class::Stream,
    // A client that is blocked in `XREADGROUP` gets an error once its stream is gone.
    may_spill: false,
    runs: Some(Usage::Log),
    waiters: Waiters::ElementsOrReplacement,
    layout: Layout { shift_times: Some(value::shift_times), ..Layout::unpacked(Index::State) },
    commands: Commands { length: "XLEN", add: "XADD", shape: Shape::Entries },
    description: Description::Stages(changes::continue_value),
    describe_times: changes::describe_times,
    rdb: Rdb {
        dump: |slot, options| rdb::dump(&slot.collection(), options.clock_offset_ms, options.detail),
        dump_ns: |stream| stream.len() as f64 * 3.0 * ITEM + stream.total_pending() as f64 * TREE_READ,
        restore: restore::begin,
        module: None,
    },
    newer_record,
    gossip: Err("is a stream"),
    assert_invariants: |slot| {
        slot.collection().assert_idle_lists();
        slot.collection().assert_records();
    },
};

/// Earlier releases would not maintain the list of idle entries that `XNACK` and `XREADGROUP CLAIM` give a consumer group.
fn newer_record(record: Record<'_>) -> Option<Newer> {
    let has_idle_list = record.tag == INDEX && packed::Reader(record.value).any(value::idle::is_list_marker);
    has_idle_list.then_some(Newer { cluster_version: 3, words: ["stream ", " uses XNACK or CLAIM"] })
}
