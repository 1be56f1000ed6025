//! Estimates the memory of a command: what a write may add to the data beyond its arguments, and how large a reply may be.

use crate::Command;
use crate::arguments::non_negative;
use crate::command::allowance::{argument_bytes, find};
use crate::command::cost::entries::visit_work;
use crate::command::cost::{Cost, Estimates};
use crate::commands::internal::{GROWING_BATCH, GROWING_ONCE};
use crate::commands::txn::RECORDS;
use crate::entry::refusals::stated_bytes;
use crate::entry::transaction::rounds_of;
use crate::entry::transaction::staged::referent;
use crate::table::prelude::*;
use crate::values::json::commands::has_one_match;

/// A write in flight may create or replace a key. So a document is taken to have at least this many values, and a missing source this size.
const UNSEEN_VALUES: usize = 8 << 10;
const UNSEEN_SOURCE_BYTES: usize = 256 << 10;
/// The blocks that an item allocates in an empty Bloom filter with a low error rate.
const FILTER_ITEM_BYTES: usize = 1 << 10;
const COMPRESSION_MAX: usize = 88;
/// No command takes memory faster than this, as the limits count it.
const WORKING_BYTES_PER_NS: usize = 4;
/// Looking at more commands of a transaction would hold up the main thread.
const INSPECTED_PARTS_MAX: usize = 1_024;

impl Command {
    /// Whether [`Estimates::growth_bytes`] can be more than 0.
    #[doc(hidden)]
    #[inline(always)]
    pub fn may_outgrow_arguments(&self) -> bool {
        self.is_version_5() || matches!(self.id(), GROWING_BATCH | GROWING_ONCE)
    }
}

/// Whether an encoded command without the version 5 mark may outgrow its arguments, because it carries others or adds bookkeeping.
fn may_grow_unmarked(encoded: &[u8]) -> bool {
    let spec = Command::encoded_id(encoded).and_then(crate::table::by_id);
    spec.is_some_and(|spec| spec.family() == Family::Internal || spec.bookkeeping.is_some())
}

fn growth_bytes(view: &View<'_>, command: &Command) -> usize {
    let arguments = command.arguments();
    let word = |at: usize| arguments.get(at).unwrap_or_default();
    let stored = |at: usize| find(view, word(at)).map(|slot| slot.value_bytes() as usize);
    let padding = |end: usize| end.saturating_sub(stored(1).unwrap_or(0));
    let keys = command.key_indices().take(cost::PROBED);
    match (command.spec().family(), command.spec().name) {
        (Family::Json, _) => {
            let documents = keys.filter(|at| !has_one_match(word(at + 1)));
            let values = documents.map(|at| stored(at).unwrap_or(0).max(UNSEEN_VALUES)).max();
            values.map_or(0, |values| values * argument_bytes(command))
        }
        (Family::Bloom, _) => arguments.len() * FILTER_ITEM_BYTES,
        (_, "restore") => word(3).len() * COMPRESSION_MAX,
        (_, "setrange") => padding(non_negative(word(2)).unwrap_or(0)),
        (_, "setbit") => padding(non_negative(word(2)).unwrap_or(0) / 8),
        (_, "bitfield") => padding(crate::values::string::bitmap::written_end(arguments).unwrap_or(0)),
        _ if crate::entry::once::takes_elements(command.spec()) => 0,
        // Without a destination, `SORT` and `GEORADIUS` store nothing.
        _ if command.key_indices().nth(1).is_none() => 0,
        _ if command.reads_undeclared_keys() => usize::MAX,
        _ => keys.map(|at| stored(at).unwrap_or(UNSEEN_SOURCE_BYTES)).sum(),
    }
}

impl Estimates<'_> {
    /// About the most that a client's write or transaction adds beyond its arguments. Replicas need not agree on it.
    pub fn growth_bytes(&self, command: &Command) -> usize {
        let arguments = command.arguments();
        let Some(parts) = command.carried() else {
            let grows = command.is_version_5() && command.spec().flags.contains(Flags::DENYOOM);
            return if grows {
                growth_bytes(&self.store.view(0), command).min(command.headroom_bytes())
            } else {
                self.store.added_bookkeeping_bytes(command)
            };
        };
        let is_once = command.id() == GROWING_ONCE;
        let may_grow =
            |part: &[u8]| Command::is_encoded_version_5(part) || (is_once && may_grow_unmarked(part));
        let marked = parts.take(cost::PROBED).filter(|at| may_grow(argument(arguments, *at)));
        marked.flat_map(|at| Command::decode(arguments.slice(at))).map(|part| self.growth_bytes(&part)).sum()
    }

    /// About the size of the strings that a read of several keys returns, if all are like the first. O(1).
    pub fn shared_reply_bytes(&self, read: &Command) -> usize {
        let is_candidate = read.sole_key().is_none() && read.spec().family() == Family::String;
        let first = read.keys().next().filter(|_| is_candidate).and_then(|key| self.store.find(key));
        first.map_or(0, |slot| slot.value_bytes() as usize * (read.arguments().len() - 1))
    }

    /// The most memory that a round states of the transactions which this entry commits.
    pub fn stated_commit_bytes(&self, entry: &Command) -> usize {
        let mut most_bytes = 0;
        if entry.id() == RECORDS {
            visit_work(self.store, entry, &mut |work, is_applied| {
                if is_applied && referent(&work.operations).is_none() {
                    let rounds = rounds_of(&work.operations);
                    most_bytes = rounds.map(|effects| stated_bytes(&effects)).fold(most_bytes, usize::max);
                }
            });
        }
        most_bytes
    }

    /// About the most that a write moves from a collection into its reply, if it can take any number of elements.
    #[inline]
    pub fn taken_bytes(&self, command: &Command) -> usize {
        let spec = command.spec();
        match matches!(spec.cost, Cost::Data(..)) && crate::entry::once::takes_elements(spec) {
            true => (self.cost_ns(command) as usize).saturating_mul(WORKING_BYTES_PER_NS),
            false => 0,
        }
    }

    /// The size of the strings that a command names, with repetitions. A reply shares those, so its estimated time does not show them.
    fn named_string_bytes(&self, command: &Command) -> usize {
        let strings = command.keys().filter_map(|key| self.store.find(key)).filter(|slot| slot.is_string());
        strings.map(|slot| slot.value_bytes() as usize).sum()
    }

    /// About the most memory that a client's write or transaction takes beyond its arguments, as far as its commands have
    /// [limits](crate::command::allowance) that a job could lift. Replicas need not agree on it.
    pub fn limited_bytes(&self, command: &Command) -> usize {
        let Some(parts) = command.carried() else {
            if !command.is_version_5() {
                return 0;
            }
            let reply_bytes = if command.returns_values() { self.named_string_bytes(command) } else { 0 };
            let working_bytes = (self.cost_ns(command) as usize).saturating_mul(WORKING_BYTES_PER_NS);
            return working_bytes.saturating_add(reply_bytes).saturating_add(self.growth_bytes(command));
        };
        if parts.len() > INSPECTED_PARTS_MAX {
            let is_marked = |at| Command::is_encoded_version_5(argument(command.arguments(), at));
            return if parts.into_iter().any(is_marked) { usize::MAX } else { 0 };
        }
        let is_once = crate::entry::once::is_wrapped(command);
        let marked =
            parts.filter(|at| is_once || Command::is_encoded_version_5(argument(command.arguments(), *at)));
        let decoded = marked.flat_map(|at| Command::decode(command.arguments().slice(at)));
        decoded.map(|part| self.limited_bytes(&part)).fold(0, usize::saturating_add)
    }
}
