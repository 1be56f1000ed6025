//! Limits the replies of a request to each value that it names, and a part of its [headroom](super::allowance) for repetitions.
//!
//! Handlers enforce [`MAX_REPLY_BYTES`], so they enforce a lower limit if their count begins higher.

use std::collections::BTreeMap;

use keypact_resp::Value;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_128;

use super::allowance::{COPIES, Context, find};
use super::context::{MAX_REPLY_BYTES, REPLY_TOO_LARGE, View, counted_bytes};
use crate::command::refusal::TOO_LARGE;
use crate::commands::txn::PROBE;
use crate::entry::once;
use crate::store::slot::Slot;
use crate::table::keys::key_flags;
use crate::values::Kind;
use crate::{Command, Flags};

type Attempt<'a> = &'a mut dyn FnMut(&mut dyn Context) -> Value;

impl Command {
    /// Whether a partition's reply to it can hold stored values. In a transaction, which can repeat it, it needs the version 5 mark.
    #[doc(hidden)]
    pub fn returns_values(&self) -> bool {
        let spec = self.spec();
        match spec.name {
            "set" => self.arguments().len() > 3 && key_flags(self, 0).contains(&"access"),
            "getex" | "getdel" | "getset" | "hgetex" | "hgetdel" | "xclaim" | "xautoclaim" => true,
            // It counts what it stores as a reply.
            "sort" => true,
            _ => spec.flags.contains(Flags::READONLY) || once::takes_elements(spec) || spec.id == PROBE,
        }
    }
}

/// The most that a reply counts for one copy of the value.
pub(crate) fn whole_reply_bytes(slot: &Slot) -> u64 {
    match slot.kind() {
        Kind::String => slot.value_bytes(),
        // Each field of an entry is an element of the reply.
        Kind::Stream => 16 * slot.value_bytes(),
        _ => 2 * slot.value_bytes() + 112 * slot.item_count() as u64,
    }
}

#[derive(Default)]
pub(super) struct Replies {
    used_bytes: u64,
    /// The sum of `values`.
    named_bytes: u64,
    /// By the hash of each named key, the size of a reply with its largest value so far.
    values: BTreeMap<u128, u64>,
}

impl Replies {
    /// Few reads come near the limit, so their values are looked up only after a refusal, and the read is then repeated.
    pub(super) fn limit_read(
        &mut self,
        context: &mut dyn Context,
        command: &Command,
        own_bytes: usize,
        is_alone: bool,
        attempt: Attempt<'_>,
    ) -> Value {
        // The second round adds no keys, so it is the last.
        loop {
            let left_bytes = self.left_bytes(command);
            let (reply, bytes) = run_within(left_bytes + own_bytes as u64, context, attempt);
            if reply.is_none() && self.add_keys(&context.state(), command) {
                continue;
            }
            if !is_alone && bytes > own_bytes as u64 {
                self.add_keys(&context.state(), command);
                self.used_bytes += (bytes - own_bytes as u64).min(left_bytes);
            }
            return reply.unwrap_or(TOO_LARGE.into());
        }
    }

    /// A write may remove its values, so they are looked up first.
    pub(super) fn limit_write(
        &mut self,
        context: &mut dyn Context,
        command: &Command,
        own_bytes: usize,
        attempt: Attempt<'_>,
    ) -> Value {
        self.add_keys(&context.state(), command);
        // Other replicas may repeat the write alone, so it must not depend on the values that earlier commands have named.
        let left_bytes = self.left_bytes(command).min(limit_alone(&context.state(), command));
        let (reply, bytes) = run_within(left_bytes + own_bytes as u64, context, attempt);
        let reply = reply.unwrap_or(TOO_LARGE.into());
        self.used_bytes += bytes.max(counted_bytes(&reply)).saturating_sub(own_bytes as u64).min(left_bytes);
        reply
    }

    fn left_bytes(&self, command: &Command) -> u64 {
        (repetition_bytes(command) + self.named_bytes).saturating_sub(self.used_bytes)
    }

    /// Returns whether that has raised the limit.
    fn add_keys(&mut self, view: &View<'_>, command: &Command) -> bool {
        /// Stands for the list of all keys.
        const KEYSPACE: u128 = 0;
        let before = self.named_bytes;
        let mut add = |key, bytes: u64| {
            let known_bytes = self.values.entry(key).or_default();
            self.named_bytes += bytes.saturating_sub(*known_bytes);
            *known_bytes = bytes.max(*known_bytes);
        };
        if command.spec().is_keyspace_wide() {
            add(KEYSPACE, view.store.contents.key_bytes() + 64 * view.store.contents.len() as u64);
        }
        for slot in command.keys().filter_map(|key| find(view, key)) {
            add(xxh3_128(slot.key()), whole_reply_bytes(slot));
        }
        self.named_bytes > before
    }
}

pub(crate) fn repetition_bytes(command: &Command) -> u64 {
    (command.headroom_bytes() / COPIES) as u64
}

/// The limit of a command that is a request of its own.
fn limit_alone(view: &View<'_>, command: &Command) -> u64 {
    let mut keys: SmallVec<[&[u8]; 4]> = command.keys().collect();
    keys.sort_unstable();
    keys.dedup();
    repetition_bytes(command)
        + keys.iter().filter_map(|key| find(view, key)).map(whole_reply_bytes).sum::<u64>()
}

/// Returns the reply unless it would exceed the limit, and the bytes that its handler has counted.
fn run_within(limit_bytes: u64, context: &mut dyn Context, attempt: Attempt<'_>) -> (Option<Value>, u64) {
    let earlier_bytes = context.state().store.local.reply_bytes.get();
    let start_bytes = MAX_REPLY_BYTES.saturating_sub(limit_bytes).max(earlier_bytes);
    context.state().store.local.reply_bytes.set(start_bytes);
    let reply = attempt(context);
    let count = &context.state().store.local.reply_bytes;
    let bytes = count.get() - start_bytes;
    let is_too_large = matches!(&reply, Value::Error(error) if *error == REPLY_TOO_LARGE);
    let is_refused = is_too_large && start_bytes > earlier_bytes;
    count.set(earlier_bytes + if is_refused { 0 } else { bytes });
    ((!is_refused).then_some(reply), bytes)
}
