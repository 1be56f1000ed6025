//! Estimates of how long a command takes, from which the node decides to run it inline or on a worker.
//!
//! Every row of the command table has a [`Cost`]. An estimate is in nanoseconds on an optimized build, and includes
//! building the reply. Where the time depends on what a command will find, the estimate assumes the worst case.
//! Estimating reads no clock and changes nothing. Estimates are local: replicas need not agree on them.

pub(crate) mod entries;
mod growth;
mod sampling;
pub(crate) mod weights;

use core::cell::Cell;
use core::ops::Range;

use keypact_resp::{Arguments, ErrorReply};

use crate::command::context::typed;
use crate::commands::internal::{EFFECTS, STAGE, STAGED_EFFECTS};
use crate::containers::text::PAGE_BYTES;
use crate::containers::tree::runs::access;
use crate::entry::apply::{EXPIRED_PER_APPLY, EXPIRED_PER_SKIP};
use crate::store::Store;
use crate::store::contents::LARGE_ELEMENT_BYTES;
use crate::store::deadlines::Deadlines;
use crate::store::eviction::Cohort;
use crate::store::garbage::MIN_DEFERRED_BYTES;
use crate::store::slot::Slot;
use crate::values::Kind;
use crate::values::collection::Collection;
use crate::{Command, Spec};
pub(crate) use sampling::sum;
use weights::*;

/// From here on a command is long by any standard, so estimating stops or extrapolates.
pub(crate) const LONG_NS: f64 = 10_000_000.0;
/// No estimate is higher, even for a count that the command will refuse.
const MAX_NS: f64 = 600e9;
/// Copying this many elements is short unless one of them is large.
const FEW: usize = 8;
/// How long after a deadline an idle leader may take to log a tick.
const TICK_LAG_MS: u64 = 2_000;
/// Removing up to this many expired fields fits in one turn of the main thread.
const MANY_FIELDS: usize = 1024;
/// How many elements an estimate inspects to learn whether a search ends early.
pub(crate) const PROBED: usize = 256;

/// Nanoseconds. An error means that the command fails before it does any work.
pub(crate) type Estimate = Result<f64, ErrorReply>;
type Estimator = fn(&Meter<'_>) -> Estimate;

/// What a command costs. The number is the time for each argument; copying the arguments' bytes is always added.
#[derive(Clone, Copy)]
pub(crate) enum Cost {
    /// The node executes the command itself.
    Node,
    /// Nothing more.
    Arguments(f64),
    /// Also copies or frees about one stored element for each argument. The estimator, which looks them up, runs only
    /// if there are many arguments or the partition holds a large element.
    Elements(f64, Estimator),
    /// Also does work that depends on the stored data.
    Data(f64, Estimator),
}

/// What can make a command long.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CostClass {
    /// No partition executes it.
    Node,
    /// Only its own size: the number of its arguments, or their bytes.
    Arguments,
    /// Its own size, or the size of single strings and elements that it returns or replaces.
    Elements,
    /// The number of stored keys or elements, or a count among its arguments.
    Data,
}

/// What can make the commands of a row long.
pub fn cost_class(spec: &Spec) -> CostClass {
    match spec.cost {
        Cost::Node => CostClass::Node,
        Cost::Arguments(_) => CostClass::Arguments,
        Cost::Elements(..) => CostClass::Elements,
        Cost::Data(..) => CostClass::Data,
    }
}

/// Estimates time and memory from a partition's current state.
pub struct Estimates<'a> {
    pub(crate) store: &'a Store,
}

impl Estimates<'_> {
    /// The estimated time, in nanoseconds, to execute `command` on the current state and build its reply. For a script
    /// call it covers only the arguments.
    #[inline]
    pub fn cost_ns(&self, command: &Command) -> u64 {
        if command.sequence.is_none_or(|sequence| !sequence.is_resend() && command.reads().is_none())
            && let (ns, None) = Meter::new(self.store, self.store.applied_stamp_ms, command).by_arguments()
        {
            // The conversion to a signed number is much cheaper.
            return (ns.min(MAX_NS) as i64).cast_unsigned();
        }
        self.metered_ns(command)
    }

    /// [`Estimates::cost_ns`] for any command. Most need neither an estimator nor the cost of a trailer.
    #[inline(never)]
    fn metered_ns(&self, command: &Command) -> u64 {
        let mut meter = Meter::new(self.store, self.store.applied_stamp_ms, command);
        meter.stores_reply = command.sequence.is_some();
        let ns = meter.total();
        command.sequence.as_ref().map_or(ns, |sequence| meter.with_trailer(ns, sequence)).min(MAX_NS) as u64
    }

    /// The estimated time, in nanoseconds, that an entry at `stamp_ms` spends on removing expired fields. A tick has no command.
    #[inline]
    pub fn expiry_cost_ns(&self, stamp_ms: u64, command: Option<&Command>) -> u64 {
        let limit = match command.map(Command::id) {
            Some(STAGE) => 0,
            None | Some(EFFECTS | STAGED_EFFECTS) => EXPIRED_PER_SKIP,
            Some(_) => EXPIRED_PER_APPLY,
        };
        self.store.fields_to_remove(stamp_ms, limit) as u64 * FIELD_DEADLINE as u64
    }

    /// [`Estimates::cost_ns`], or the greatest cost if the command may read the disk.
    #[inline]
    pub(crate) fn inline_cost_ns(&self, command: &Command) -> u64 {
        if self.store.storage().needs_disk(command) { u64::MAX } else { self.cost_ns(command) }
    }

    /// What the policy could evict at `wall_ms`, estimated from a sample of constant size.
    pub fn eviction_cohorts(&self, wall_ms: u64) -> Vec<Cohort> {
        self.store.local.observe_time(wall_ms);
        self.store.cohorts()
    }

    /// About the size of the keys that have an expiry time. Unlike the cohorts, this leaves the eviction's random numbers alone.
    pub fn expiring_bytes(&self) -> u64 {
        self.store.expiring_bytes()
    }

    /// The largest of the first `count` keys in the table, and its size in memory.
    pub fn largest_key(&self, count: usize) -> Option<(&[u8], u64)> {
        self.store.largest_key(count)
    }
}

/// The state of one estimate. Its lookups count neither as hits nor as accesses.
pub(crate) struct Meter<'a> {
    pub(crate) store: &'a Store,
    pub(crate) at_ms: u64,
    pub(crate) command: &'a Command,
    pub(crate) arguments: &'a Arguments,
    /// What earlier commands of the same entry write, which the store does not show yet.
    written: Option<&'a entries::Written>,
    /// The reply is also encoded and stored, so sharing a string with it saves nothing.
    stores_reply: bool,
    /// The time to traverse what earlier commands write to the keys that were looked up.
    unseen_ns: Cell<f64>,
    /// The time to traverse what the command creates for free, by sharing pages or leaving them empty.
    shared_ns: Cell<f64>,
}

/// The bytes of all arguments, including any framing between them. O(1).
#[inline]
fn argument_bytes(arguments: &Arguments) -> f64 {
    let ends = arguments.spans.get(1).zip(arguments.spans.last());
    ends.map_or(0, |(first, last)| last.0.saturating_add(last.1).saturating_sub(first.0)).into()
}

impl<'a> Meter<'a> {
    #[inline]
    fn new(store: &'a Store, at_ms: u64, command: &'a Command) -> Meter<'a> {
        let (unseen_ns, shared_ns) = Default::default();
        let arguments = command.arguments();
        Meter { store, at_ms, command, arguments, written: None, stores_reply: false, unseen_ns, shared_ns }
    }

    /// The time to execute a read for the entry in progress, and to store its reply.
    pub(crate) fn of_stored_reply(store: &Store, read: &Command) -> f64 {
        Meter { stores_reply: true, ..Meter::new(store, store.now_ms, read) }.total()
    }

    /// Adds the reads in the command's trailer. A resend may decode the kept reply instead of running.
    #[inline]
    fn with_trailer(&self, own_ns: f64, sequence: &crate::entry::sequence::Sequence) -> f64 {
        let kept_bytes = if sequence.is_resend() { self.store.sequences.reply_bytes(sequence) } else { 0 };
        let reads_ns =
            self.command.reads().map_or(0.0, |reads| crate::entry::sequence::reads_ns(reads.len()));
        (own_ns + reads_ns).max(kept_bytes as f64 * LOADED_BYTE)
    }

    /// The time that the arguments alone determine, and the estimator for the rest.
    #[inline(always)]
    fn by_arguments(&self) -> (f64, Option<Estimator>) {
        let count = self.arguments.len().saturating_sub(1);
        let (each_ns, estimator) = match self.command.spec().cost {
            Cost::Node => (0.0, None),
            Cost::Arguments(each_ns) => (each_ns, None),
            Cost::Elements(each_ns, _) if self.is_few(count) => (each_ns, None),
            Cost::Elements(each_ns, estimator) | Cost::Data(each_ns, estimator) => (each_ns, Some(estimator)),
        };
        (COMMAND + f64::from(count as u32) * each_ns + argument_bytes(self.arguments) * BYTE, estimator)
    }

    #[inline]
    fn total(&self) -> f64 {
        let (own_ns, estimator) = self.by_arguments();
        match estimator {
            Some(estimator) if own_ns < LONG_NS => {
                // A command whose estimate panics is left to a job.
                let estimate =
                    || crate::containment::contain(|| estimator(self).unwrap_or(0.0)).unwrap_or(LONG_NS);
                let estimate_ns = match self.store.has_cold() {
                    true => access::estimate(estimate).unwrap_or(LONG_NS),
                    false => estimate(),
                };
                let ns = own_ns + estimate_ns + self.unseen_ns.get();
                // A feed describes the values that a command only shares.
                ns + if self.store.has_feed() { self.shared_ns.get() } else { 0.0 }
            }
            _ => own_ns,
        }
    }

    /// Whether handling `count` elements is short, whichever they are.
    #[inline]
    pub(crate) fn is_few(&self, count: usize) -> bool {
        count <= FEW
            && self.store.contents.large_element_bytes() == 0
            && self.written.is_none_or(|written| written.most_copy_ns() < LARGE_ELEMENT_BYTES as f64 * BYTE)
    }

    pub(crate) fn argument(&self, index: usize) -> &'a [u8] {
        self.arguments.get(index).unwrap_or_default()
    }

    /// The time to traverse what earlier commands of the entry write to `key`.
    pub(crate) fn written_ns(&self, key: &[u8]) -> f64 {
        self.written.map_or(0.0, |written| written.of(key, self.command.spec()))
    }

    /// A value on disk counts as missing. Its command is estimated again once it is loaded, or runs in a job.
    pub(crate) fn slot(&self, key: &[u8]) -> Option<&'a Slot> {
        self.unseen_ns.update(|unseen_ns| unseen_ns + self.written_ns(key));
        self.store.visible(self.store.locate(key), key, self.at_ms).filter(|slot| !slot.is_cold())
    }

    /// A collection; empty if the key is missing.
    pub(crate) fn collection(&self, key: &[u8], kind: Kind) -> Result<Collection<'a>, ErrorReply> {
        Ok(typed(self.slot(key), kind)?.map_or_else(|| Collection::new(kind), Slot::collection))
    }

    /// The collection that the first argument names.
    pub(crate) fn first(&self, kind: Kind) -> Result<Collection<'a>, ErrorReply> {
        self.collection(self.argument(1), kind)
    }

    /// The length of a string; 0 for anything else.
    pub(crate) fn text_len(&self, key: &[u8]) -> usize {
        self.slot(key).filter(|slot| slot.is_string()).map_or(0, |slot| slot.text().len())
    }

    /// Notes that the command gives a key contents that take `ns` to traverse, without spending that time.
    pub(crate) fn share(&self, ns: f64) {
        self.shared_ns.update(|shared_ns| shared_ns + ns);
    }

    /// The sum of `cost` over the existing keys among the arguments at `indices`.
    pub(crate) fn each_key(
        &self,
        indices: impl Iterator<Item = usize>,
        mut cost: impl FnMut(&'a Slot) -> f64,
    ) -> f64 {
        sum(indices.map(|index| self.slot(self.argument(index)).map_or(0.0, &mut cost)))
    }

    /// About how many keys have expired, or have fields that have, but are not yet removed.
    pub(crate) fn expiry_backlog(&self) -> usize {
        self.backlog(&self.store.contents.deadlines) + self.backlog(&self.store.contents.field_deadlines)
    }

    /// About how many entries of an index are due.
    pub(crate) fn backlog(&self, deadlines: &Deadlines) -> usize {
        Some(deadlines.count_until(self.at_ms, PROBED))
            .filter(|count| *count < PROBED)
            .unwrap_or(deadlines.len())
    }

    /// Removing a hash's expired fields from a copy of it. A command in an entry runs later than the applied stamp, so
    /// the next fields to expire count too if they are many.
    pub(crate) fn expired_fields_ns(&self, slot: &Slot) -> f64 {
        let Some(hash) = slot.expiring_hash() else { return 0.0 };
        let next_ms = hash.deadline_after(self.at_ms).unwrap_or(self.at_ms);
        let next = Some(hash.expired_count(next_ms.saturating_add(TICK_LAG_MS)))
            .filter(|count| *count > MANY_FIELDS);
        next.unwrap_or_else(|| hash.expired_count(self.at_ms)) as f64 * FIELD_DEADLINE
    }

    /// Checking every watched key.
    pub(crate) fn watches_ns(&self) -> f64 {
        self.store.watches.0.len() as f64 * TREE_WRITE
    }

    /// Putting `bytes` of a string into the reply.
    pub(crate) fn reply_text_ns(&self, slot: &Slot, bytes: usize) -> f64 {
        if slot.paged().is_some() || self.stores_reply { bytes as f64 * BYTE } else { 0.0 }
    }
}

/// Copying the items at `ranks`, with `each_ns` more for each.
pub(crate) fn range_ns(collection: &Collection<'_>, ranks: Range<usize>, each_ns: f64) -> f64 {
    ranks.len() as f64 * each_ns + collection.bytes_in(ranks) as f64 * BYTE
}

/// The same for all items.
pub(crate) fn whole_ns(collection: &Collection<'_>, each_ns: f64) -> f64 {
    range_ns(collection, 0..collection.len(), each_ns)
}

/// The same for `count` items that are not known yet: average ones, and the largest.
pub(crate) fn sample_ns(collection: &Collection<'_>, count: usize, each_ns: f64) -> f64 {
    let average = collection.bytes_in(0..collection.len()) / collection.len().max(1);
    count as f64 * (each_ns + average as f64 * BYTE) + collection.largest_item_bytes() as f64 * BYTE
}

/// Reading the share of a collection's runs that `count` of its items have. Only commands that may scan all of it need to count that.
pub(crate) fn disk_ns(collection: &Collection<'_>, count: usize) -> f64 {
    match collection.has_runs() {
        true => collection.sealed_bytes() as f64 * count as f64 / collection.len().max(1) as f64 * DISK_BYTE,
        false => 0.0,
    }
}

/// Matching `count` texts with `bytes` in all. After a `*`, the rest of the pattern may be tried at every byte.
pub(crate) fn glob_ns(pattern: &[u8], count: usize, bytes: f64) -> f64 {
    let retried = pattern.iter().take(PROBED).skip_while(|byte| **byte != b'*').count()
        + pattern.len().saturating_sub(PROBED);
    (count as f64 * pattern.len() as f64 + bytes * retried as f64) * GLOB_STEP
}

/// Dropping a value. A large collection is freed later.
pub(crate) fn free_ns(slot: &Slot) -> f64 {
    let bytes = slot.payload_bytes();
    let is_deferred = !slot.is_string() && bytes > 2 * MIN_DEFERRED_BYTES as u64;
    if is_deferred { 0.0 } else { bytes as f64 * FREED_BYTE }
}

/// For commands that return the strings at their keys.
pub(crate) fn reads_strings(meter: &Meter<'_>) -> Estimate {
    Ok(meter.each_key(meter.command.key_indices(), |slot| meter.reply_text_ns(slot, slot.text().len())))
}

/// For commands that delete or overwrite their keys.
pub(crate) fn drops_keys(meter: &Meter<'_>) -> Estimate {
    Ok(meter.each_key(meter.command.key_indices(), free_ns))
}

/// For commands that return a string and may replace it.
pub(crate) fn swaps_string(meter: &Meter<'_>) -> Estimate {
    Ok(reads_strings(meter)? + drops_keys(meter)?)
}

/// For commands that change part of a string. The first such change copies it into pages.
pub(crate) fn edits_string(meter: &Meter<'_>) -> Estimate {
    let flat = meter.slot(meter.argument(1)).map_or(0, |slot| slot.inline_value().len());
    Ok(flat as f64 * BYTE)
}

/// The same for a change that ends at byte `end`. The pages before it are created empty.
pub(crate) fn extends_string(meter: &Meter<'_>, end: usize) -> Estimate {
    let end = end.min(meter.store.limits.string_bytes(true));
    let key = meter.argument(1);
    let store = meter.store;
    let slot = store.find(key).filter(|slot| slot.is_string());
    let (len, flat) = slot.map_or((0, 0), |slot| (slot.text().len(), slot.inline_value().len()));
    let added_ns = (end.saturating_sub(len) as f64 * BYTE - meter.written_ns(key)).max(0.0);
    meter.share(added_ns);
    Ok(added_ns / BYTE / PAGE_BYTES as f64 * ITEM + if flat > PAGE_BYTES { flat as f64 * BYTE } else { 0.0 })
}
