//! Decides whether a script may commit although a disk is full.
//!
//! A worker's script takes a job and notes that, for example in a lock and an event. A producer's script only adds. Their commands do not
//! tell them apart in advance, so the script is evaluated, and judged by what it has done. Any other than these is undone, and runs again
//! with each write refused, so that it can catch that error as in Redis.
//!
//! | The script | It commits |
//! |---|---|
//! | has called a write that adds no data, or no write, and the data has not grown | always |
//! | has called no write that adds data | while the [`DiskCredit`] lasts |
//! | has taken elements from a queue, and the data has grown a little for each | while the [`DiskCredit`] lasts |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use keypact_resp::Value;

use super::host::Host;
use crate::acl::DISK_FULL;
use crate::partition::evaluation::Savepoint;
use crate::table::Growth;
use crate::{Command, Family, Partition};

/// What the data may grow by for each element that a script takes. A hash or set that outgrows its packed form alone takes 5 KiB.
const GROWTH_PER_ELEMENT_BYTES: u64 = 8 << 10;
/// Scripts may grow the data by this fraction of the free space. Each byte is also logged, and written to two checkpoints.
const GROWTH_DIVISOR: u64 = 8;

/// The growth that a node's scripts have caused while a disk is full. Clones share it.
///
/// Only the measured size of the data repays it, since a script that frees space may yet be undone with its transaction.
#[derive(Clone, Debug, Default)]
pub struct DiskDebt(Arc<AtomicU64>);

impl DiskDebt {
    /// Its size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Forgives what exceeds `bytes`.
    pub fn limit_to(&self, bytes: u64) {
        self.0.fetch_min(bytes, Ordering::Relaxed);
    }

    /// Returns false, with no change, if a growth would take it beyond `limit_bytes`.
    fn add(&self, growth_bytes: u64, limit_bytes: u64) -> bool {
        let added = |bytes: u64| {
            let sum = bytes.saturating_add(growth_bytes);
            (growth_bytes == 0 || sum <= limit_bytes).then_some(sum)
        };
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, added).is_ok()
    }
}

/// What requests may take of a full disk's reserve.
#[derive(Clone, Debug)]
pub struct DiskCredit {
    /// The least free space among the full disks.
    pub available_bytes: u64,
    /// What this node's scripts have taken already.
    pub debt: DiskDebt,
}

impl DiskCredit {
    /// Whether a request of this size can be logged. A write that fails would stop the node.
    #[must_use]
    pub fn can_log(&self, bytes: usize) -> bool {
        bytes as u64 <= self.available_bytes / 2
    }
}

/// What one script has done so far.
pub(super) struct Drain {
    savepoint: Savepoint,
    /// The numbers of the batch's messages, calls and denials when the script began.
    messages: usize,
    called: usize,
    denials: usize,
    /// The sizes of the data and of the batch's writes when the script began.
    data_bytes: u64,
    effects_bytes: usize,
    /// The seed of `math.random` when the script began.
    seed: u64,
    has_added: bool,
    has_tried_removal: bool,
    taken_elements: u64,
}

impl Drain {
    pub(super) fn begin(host: &mut Host<'_>) -> Drain {
        Drain {
            savepoint: host.partition.savepoint(),
            messages: host.messages.len(),
            called: host.called.len(),
            denials: host.denials.len(),
            data_bytes: host.partition.memory_bytes(),
            effects_bytes: host.partition.effects_bytes(),
            seed: host.seed,
            has_added: false,
            has_tried_removal: false,
            taken_elements: 0,
        }
    }

    /// Notes a command that the script has run. `has_shrunk` means that the data is smaller than before it.
    fn note(&mut self, command: &Command, reply: &Value, has_shrunk: bool) {
        if command.growth() == Growth::Data {
            self.has_added = true;
        } else if command.spec().is_write() {
            self.has_tried_removal = true;
            if matches!(
                command.spec().family(),
                Family::List | Family::Set | Family::SortedSet | Family::Stream
            ) {
                // A move does not shrink the data, and `LTRIM` does not say what it has removed.
                self.taken_elements += elements_in(reply).max(has_shrunk.into());
            }
        }
    }

    /// Whether the script may commit. If so, its growth is charged. A leader that knows of no full disk has no `credit` to check.
    fn admit(&self, partition: &Partition, credit: Option<&DiskCredit>) -> bool {
        let growth_bytes = partition.memory_bytes().saturating_sub(self.data_bytes);
        let earned_bytes = self.taken_elements.saturating_mul(GROWTH_PER_ELEMENT_BYTES);
        let is_little = growth_bytes <= earned_bytes;
        if self.has_added && !(self.has_tried_removal && is_little) {
            return false;
        }
        let Some(credit) = credit else { return true };
        let logged_bytes = partition.effects_bytes().saturating_sub(self.effects_bytes);
        let limit_bytes = credit.available_bytes / GROWTH_DIVISOR;
        credit.can_log(logged_bytes) && credit.debt.add(growth_bytes, limit_bytes)
    }
}

/// What follows the end of a script.
#[derive(PartialEq, Eq)]
pub(super) enum Verdict {
    /// It commits, unless its whole request is discarded.
    Final,
    /// It was undone.
    RepeatWithoutWrites,
}

impl Host<'_> {
    #[cold]
    pub(super) fn evaluate_in_drain(&mut self, command: &Command) -> Value {
        let bytes_before = self.partition.memory_bytes();
        let reply = self.evaluate(command, false);
        if let Some(drain) = &mut self.drain {
            drain.note(command, &reply, self.partition.memory_bytes() < bytes_before);
        }
        reply
    }

    /// Judges a script that has ended while a disk is full.
    #[cold]
    pub(super) fn end_drain(&mut self) -> Verdict {
        let drain = self.drain.take().expect("the script began with a full disk");
        // One that was stopped only to continue in another database keeps its writes here.
        let is_stopped = self.budget.failure().is_some() && !self.budget.is_suspended();
        let is_discarded = is_stopped || self.violation.is_some();
        if is_discarded || drain.admit(self.partition, self.environment.disk_credit()) {
            return Verdict::Final;
        }
        if let Some(segment) = &mut self.segment {
            if !segment.restart() {
                self.violation = Some(DISK_FULL);
                return Verdict::Final;
            }
            // Later segments take this seed from the transcript.
            self.seed = drain.seed;
            self.budget.end_suspension();
        }
        self.partition.roll_back_to(drain.savepoint);
        self.messages.truncate(drain.messages);
        self.called.truncate(drain.called);
        self.denials.truncate(drain.denials);
        Verdict::RepeatWithoutWrites
    }
}

/// About how many elements a removal or a move has concerned.
fn elements_in(reply: &Value) -> u64 {
    match reply {
        Value::Integer(count) => u64::try_from(*count).unwrap_or(0),
        Value::Array(items) | Value::Set(items) => items.len() as u64,
        Value::Bulks(items) => items.len() as u64,
        Value::Map(items) => items.len() as u64,
        Value::Bulk(_) => 1,
        _ => 0,
    }
}
