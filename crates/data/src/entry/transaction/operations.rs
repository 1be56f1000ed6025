//! The operations of a prepared transaction, which its commit replays.
//!
//! ```text
//! operations   valid until u64, Unix time of the evaluation u64, one packed effects entry per round
//! ```

use bytes::Bytes;

use crate::Command;
use crate::command::context::Write;
use crate::containers::{packed, tail, u64_at};
use crate::store::Store;

pub(crate) const HEADER_BYTES: usize = 16;

pub(crate) fn valid_until_ms(operations: &[u8]) -> u64 {
    u64_at(operations, 0)
}

/// The Unix time at which prepared operations were evaluated.
pub fn evaluated_at_ms(operations: &[u8]) -> u64 {
    u64_at(operations, 8)
}

/// The encoded effects entries of prepared operations.
pub(crate) fn rounds_of(operations: &Bytes) -> impl Iterator<Item = Bytes> {
    packed::Reader(tail(operations, HEADER_BYTES)).map(|(_, effects)| operations.slice_ref(effects))
}

pub(super) fn commit(store: &mut Store, index: u64, operations: &Bytes) {
    for effects in rounds_of(operations) {
        replay(store, index, &Command::decode(effects).expect("a leader encoded it"));
    }
}

pub(crate) fn replay(store: &mut Store, index: u64, effects: &Command) {
    // A script's effects are refused after any change to the partition. These are protected by locks instead.
    let changed_index = store.changed_index.take();
    let stamp_ms = store.now_ms;
    let reply = Write::new(store, index, stamp_ms, 0).execute(effects);
    assert!(reply.is_ok(), "evaluated writes can be replayed: {reply:?}");
    (store.changed_index, store.now_ms) = (changed_index, stamp_ms);
}
