//! The costs of internal entries. An entry that carries commands costs the sum of theirs.

use bytes::Bytes;
use keypact_coordination::two_phase_commit::{ParticipantBody, Work};

use super::sampling::Sample;
use super::*;
use crate::containers::{tail, u128_at};
use crate::entry::{MALFORMED, range, transaction};
use crate::store::snapshot::records::{self, Record};
use crate::table::keys::Movable;

const KEY_CLASSES: usize = 64;
/// A command with more arguments is long whatever it is, and is not decoded.
const MAX_DECODED_ARGUMENTS: usize = 20_000;
/// Likewise for transaction records.
const MAX_DECODED_RECORD_BYTES: f64 = 1024.0 * 1024.0;
/// Entries carry each other only this deep.
pub(crate) const MAX_DEPTH: usize = 8;

/// Bounds what the commands so far add to each key, as the time to traverse it. Nothing takes much longer to traverse
/// than it took to write, except what [`Meter::share`] reports. Keys with equal hashes share a bound.
pub(super) struct Written {
    by_class: [Added; KEY_CLASSES],
    most_copy_ns: f64,
}

#[derive(Clone, Copy, Default)]
struct Added {
    traverse_ns: f64,
    /// The part whose removal no command has paid for. Nothing is removed twice.
    remove_ns: f64,
    /// The part that is due to bytes, which alone bounds a single element.
    copy_ns: f64,
}

fn class_of(key: &[u8]) -> usize {
    xxhash_rust::xxh3::xxh3_64(key) as usize % KEY_CLASSES
}

/// Whether the work of a command is proportional to what it removes from its only key.
fn removes(spec: &Spec) -> bool {
    spec.name == "xadd" || (spec.last_key == spec.first_key && spec.key_flags.last() == Some(&"delete"))
}

impl Written {
    /// What a command of this row may spend on the additions to `key`.
    pub(super) fn of(&self, key: &[u8], spec: &Spec) -> f64 {
        let added = self.by_class[class_of(key)];
        match spec.cost {
            Cost::Elements(..) => added.copy_ns,
            _ if removes(spec) => added.remove_ns,
            _ => added.traverse_ns,
        }
    }

    pub(super) fn most_copy_ns(&self) -> f64 {
        self.most_copy_ns
    }

    fn add(&mut self, command: &Command, ns: f64, copy_ns: f64) {
        let mut classes = 0u64;
        let removes = removes(command.spec());
        for class in command.keys().map(class_of) {
            if classes & 1 << class == 0 {
                classes |= 1 << class;
                let added = &mut self.by_class[class];
                added.traverse_ns += ns;
                added.remove_ns = if removes { ns } else { added.remove_ns + ns };
                added.copy_ns += copy_ns;
                self.most_copy_ns = self.most_copy_ns.max(added.copy_ns);
            }
        }
    }
}

/// Adds up the commands of one entry, in the order in which they run.
struct Sequence<'a> {
    meter: &'a Meter<'a>,
    written: Option<Written>,
    total_ns: f64,
}

impl<'a> Sequence<'a> {
    fn new(meter: &'a Meter<'a>) -> Sequence<'a> {
        Sequence { meter, written: None, total_ns: 0.0 }
    }

    /// Adds an encoded command. `is_last` says that no other follows it in the entry.
    fn add(&mut self, encoded: Bytes, stores_reply: bool, is_last: bool, depth: usize) {
        let count = Command::argument_count(&encoded);
        if count > MAX_DECODED_ARGUMENTS {
            self.total_ns += count as f64 * TREE_WRITE;
        } else if let Ok(command) = Command::decode(encoded) {
            match command.carried() {
                Some(parts) if depth < MAX_DEPTH => {
                    self.add_parts(&command, parts, stores_reply, is_last, depth + 1)
                }
                Some(_) => {}
                None => self.add_command(&command, stores_reply, is_last),
            }
        }
    }

    fn add_parts(
        &mut self,
        carrier: &Command,
        parts: Range<usize>,
        stores_reply: bool,
        is_last: bool,
        depth: usize,
    ) {
        let arguments = carrier.arguments();
        let stores_reply = stores_reply || crate::entry::once::is_wrapped(carrier);
        self.total_ns += watch_ns(self.meter.store, carrier);
        let mut sample = Sample::default();
        for index in parts.clone() {
            if let Some(rest_ns) = sample.extrapolate(parts.end - index) {
                self.total_ns += rest_ns;
                return;
            }
            let before_ns = self.total_ns;
            self.add(arguments.slice(index), stores_reply, is_last && index + 1 == parts.end, depth);
            sample.add(self.total_ns - before_ns);
        }
    }

    fn add_command(&mut self, command: &Command, stores_reply: bool, is_last: bool) {
        // Records carry commands too, but no entry carries records.
        if command.id() == crate::commands::txn::RECORDS {
            return;
        }
        let fresh = Meter::new(self.meter.store, self.meter.at_ms, command);
        let meter = Meter { written: self.written.as_ref(), stores_reply, ..fresh };
        let ns = meter.total();
        self.total_ns += ns;
        if is_last || !command.spec().is_write() {
            return;
        }
        // A key keeps what it was given before. Only a command with several keys can pass that on to another.
        let passes_on =
            matches!(command.spec().cost, Cost::Data(..)) && command.key_indices().nth(1).is_some();
        let own_ns = ns - meter.unseen_ns.get();
        let shared_ns = meter.shared_ns.get();
        let (added_ns, copy_ns) = match passes_on {
            true => (ns, ns),
            false => (own_ns, argument_bytes(command.arguments()) * BYTE),
        };
        let empty = || Written { by_class: [Added::default(); KEY_CLASSES], most_copy_ns: 0.0 };
        self.written.get_or_insert_with(empty).add(command, added_ns + shared_ns, copy_ns + shared_ns);
    }

    fn add_work(&mut self, work: &Work) {
        self.total_ns += work.locks.len() as f64 * KEY;
        match transaction::staged::referent(&work.operations) {
            Some((_, bytes)) => self.total_ns += bytes as f64 * LOADED_BYTE,
            None => transaction::rounds_of(&work.operations)
                .for_each(|effects| self.add(effects, false, false, 1)),
        }
    }
}

impl Command {
    /// The indices of the arguments that are encoded commands, if it carries any.
    pub(crate) fn carried(&self) -> Option<Range<usize>> {
        use crate::commands::{internal::*, txn::PROBE};
        let count = self.arguments().len();
        match self.id() {
            BATCH | GROWING_BATCH | EFFECTS => Some(Movable::Counted(2).indices(self.arguments()).end..count),
            ONCE | GROWING_ONCE | PROBE => Some(count - 1..count),
            _ => None,
        }
    }
}

/// A batch, the effects of scripts, or a probe.
pub(crate) fn carrier(meter: &Meter<'_>) -> Estimate {
    let parts = meter.command.carried().ok_or(MALFORMED)?;
    if let Some(ns) = by_sizes(meter, parts.clone()) {
        return Ok(ns + watch_ns(meter.store, meter.command));
    }
    let mut sequence = Sequence::new(meter);
    sequence.add_parts(meter.command, parts, meter.stores_reply, true, 0);
    Ok(sequence.total_ns)
}

/// The cost of the carried commands, if their sizes alone determine it. Most entries are like that, and need not be decoded.
fn by_sizes(meter: &Meter<'_>, parts: Range<usize>) -> Option<f64> {
    // Otherwise one command could write a large element that another copies.
    if argument_bytes(meter.arguments) >= LARGE_ELEMENT_BYTES as f64 {
        return None;
    }
    let mut total_ns = 0.0;
    for index in parts {
        let encoded = meter.argument(index);
        let count = Command::argument_count(encoded);
        let each_ns = match crate::table::by_id(Command::encoded_id(encoded)?)?.cost {
            Cost::Arguments(each_ns) => each_ns,
            Cost::Elements(each_ns, _) if meter.is_few(count) => each_ns,
            _ => return None,
        };
        total_ns += COMMAND + f64::from(count as u32) * each_ns + f64::from(encoded.len() as u32) * BYTE;
    }
    Some(total_ns)
}

/// Ending the `WATCH` registration of a batch.
fn watch_ns(store: &Store, carrier: &Command) -> f64 {
    match crate::entry::is_batch(carrier) {
        true => registration_ns(store, carrier.argument(1).unwrap_or_default()),
        false => 0.0,
    }
}

/// A `ONCE` envelope. A repeat decodes the stored reply instead of running the command.
pub(crate) fn once(meter: &Meter<'_>) -> Estimate {
    let first_ns = carrier(meter)?;
    let negligible_bytes = (first_ns / LOADED_BYTE) as usize;
    let stored =
        crate::entry::once::stored_reply_bytes(meter.store, meter.at_ms, meter.argument(1), negligible_bytes);
    Ok(first_ns.max(stored as f64 * LOADED_BYTE))
}

/// Two-phase commit records. A commit applies the operations that were prepared.
pub(crate) fn transaction_records(meter: &Meter<'_>) -> Estimate {
    if transaction::staged::is_part(meter.arguments) {
        return Ok(KEY);
    }
    let mut sequence = Sequence::new(meter);
    let is_decoded = visit_work(meter.store, meter.command, &mut |work, is_applied| match is_applied {
        true => sequence.add_work(work),
        false => sequence.total_ns += work.locks.len() as f64 * KEY,
    });
    Ok(if is_decoded { sequence.total_ns } else { argument_bytes(meter.arguments) * LOADED_BYTE })
}

/// Passes on the work that an entry of such records locks, unlocks or applies, and whether it applies it. Returns false if the entry is too
/// large to be decoded for that.
pub(crate) fn visit_work(store: &Store, entry: &Command, visit: &mut dyn FnMut(&Work, bool)) -> bool {
    if transaction::staged::is_part(entry.arguments()) {
        return true;
    }
    if argument_bytes(entry.arguments()) > MAX_DECODED_RECORD_BYTES {
        return false;
    }
    let mut prepared = Vec::new();
    for record in transaction::records_of(entry) {
        let transaction::Record::Participant(record) = record else { continue };
        match record.body {
            ParticipantBody::Prepare { attempt, work, .. } => {
                visit(&work, false);
                prepared.push((attempt.transaction, work));
            }
            // An early commit executes what is prepared.
            ParticipantBody::Once { attempt, work } => {
                visit(store.transactions.prepared_work(attempt).unwrap_or(&work), true)
            }
            ParticipantBody::Finish { attempt, commit, .. } => {
                let here = prepared.iter().find(|(id, _)| *id == attempt.transaction).map(|(_, work)| work);
                if let Some(work) = here.or_else(|| store.transactions.prepared_work(attempt)) {
                    visit(work, commit);
                }
            }
            _ => {}
        }
    }
    true
}

/// Ending the `WATCH` registration with this id, if there is one.
fn registration_ns(store: &Store, id: &[u8]) -> f64 {
    if id.is_empty() { 0.0 } else { store.watches.key_count(u128_at(id, 0)) as f64 * TREE_WRITE }
}

pub(crate) fn unwatch(meter: &Meter<'_>) -> Estimate {
    Ok(registration_ns(meter.store, meter.argument(1)))
}

/// For entries that check every watched key: flushes, and those that narrow the scope.
pub(crate) fn checks_watches(meter: &Meter<'_>) -> Estimate {
    Ok(meter.watches_ns())
}

pub(crate) fn fence(meter: &Meter<'_>) -> Estimate {
    let prefix = meter.argument(1);
    let store = meter.store;
    if store.scope.fences.contains(prefix) {
        return Ok(0.0);
    }
    let scanned = if store.contents.may_have_prefix(prefix) { store.contents.len() } else { 0 };
    Ok(scanned as f64 * SCANNED_KEY + meter.watches_ns())
}

pub(crate) fn evict(meter: &Meter<'_>) -> Estimate {
    if meter.store.scope.source.leftovers.is_some() {
        return Ok(crate::entry::relocation::source::deletion_ns(meter.store));
    }
    Ok(meter.each_key(3..meter.arguments.len(), free_ns))
}

pub(crate) fn expire_replies(meter: &Meter<'_>) -> Estimate {
    let store = meter.store;
    Ok(store.streams.replies.memory_bytes() as f64 * FREED_BYTE + store.sequences.len() as f64 * KEY)
}

pub(crate) fn keep_reads(meter: &Meter<'_>) -> Estimate {
    Ok(crate::entry::sequence::reads_ns(meter.argument(2).len()))
}

/// A page of a split. It ends with the first record that does not fit, however large.
pub(crate) fn export_page(meter: &Meter<'_>) -> Estimate {
    let store = meter.store;
    let page = (store.contents.memory_bytes() + store.tokens.bytes).min(range::PAGE_BYTES as u64);
    let largest = store.contents.large_element_bytes().min(store.limits.max_value_bytes.into());
    Ok(page as f64 * LOADED_BYTE + largest as f64 * 2.0 * BYTE)
}

pub(crate) fn import_page(meter: &Meter<'_>) -> Estimate {
    Ok((meter.argument(1).len() + meter.store.scope.import_parts.len()) as f64 * LOADED_BYTE)
}

pub(crate) fn trim_range(meter: &Meter<'_>) -> Estimate {
    let keys = range::leaving(meter.store).len().min(range::TRIMMED_PER_ENTRY);
    let average = (meter.store.contents.memory_bytes() / meter.store.contents.len().max(1) as u64) as f64;
    Ok(keys as f64 * (KEY + TREE_WRITE + average * FREED_BYTE))
}

/// One value on its way to another partition.
pub(crate) fn export_key(meter: &Meter<'_>) -> Estimate {
    let limit = transaction::staged::STAGED_BYTES_MAX as u64;
    Ok(meter.each_key(1..2, |slot| {
        meter.expired_fields_ns(slot)
            + slot.payload_bytes().min(limit) as f64 * if slot.is_string() { BYTE } else { 4.0 * BYTE }
    }))
}

pub(crate) fn put_key(meter: &Meter<'_>) -> Estimate {
    let records = tail(meter.argument(2), 8);
    let is_string = Record::parse(records).is_some_and(|record| record.tag == records::STRING);
    Ok(drops_keys(meter)? + if is_string { 0.0 } else { records.len() as f64 * LOADED_BYTE })
}

pub(crate) fn put_fields(meter: &Meter<'_>) -> Estimate {
    Ok(crate::containers::packed::count(meter.argument(2)).unwrap_or(0) as f64 * FIELD_DEADLINE)
}

pub(crate) fn restore_check(meter: &Meter<'_>) -> Estimate {
    Ok(meter.expiry_backlog() as f64 * SCANNED_KEY)
}

pub(crate) fn restore_clear(meter: &Meter<'_>) -> Estimate {
    Ok(meter.watches_ns() + meter.store.tokens.bytes as f64 * FREED_BYTE)
}

pub(crate) fn restore_load(meter: &Meter<'_>) -> Estimate {
    let incomplete = meter.store.restore.incomplete_bytes();
    Ok(meter.argument(2).len() as f64 * LOADED_BYTE + incomplete as f64 * BYTE)
}
