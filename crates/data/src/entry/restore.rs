//! The log entries of a restore.
//!
//! Entries are numbered within an attempt. A repeated one is ignored, so it may be resent after an uncertain result. A gap,
//! which an asynchronous failover can leave, is an error, and so is an entry of a superseded attempt.

use bytes::BytesMut;
use keypact_resp::{Arguments, ErrorReply, Value};

use crate::Command;
use crate::arguments::{Reply, argument};
use crate::command::context::{WRONG_PARTITION, Write};
use crate::command::revision::EXTENDED_VERSION;
use crate::commands::backup::{RESTORE_CHECK, RESTORE_CLEAR, RESTORE_LOAD};
use crate::containers::{packed, u64_at};
use crate::store::backup::{COMMAND, MALFORMED, Reader, parse_command};
use crate::store::snapshot::records::{Record, SECTION};

/// The number of the snapshot section that holds a [`Progress`].
pub(crate) const SNAPSHOT_SECTION: u64 = 7;

/// What an entry of a restore does.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Operation<'a> {
    /// Fails with `NOTEMPTY` if the partition holds a key.
    Check,
    /// Deletes all keys and tokens.
    Clear,
    /// Loads the next bytes of the partition's records, cut anywhere.
    Load(&'a [u8]),
}

/// Entry `number`, from 0, of one partition. A later attempt has a higher number than all before it.
pub fn entry(attempt: u64, number: u64, operation: Operation<'_>) -> Command {
    let (id, bytes) = match operation {
        Operation::Check => (RESTORE_CHECK, &[][..]),
        Operation::Clear => (RESTORE_CLEAR, &[][..]),
        Operation::Load(bytes) => (RESTORE_LOAD, bytes),
    };
    Command::internal(id, &[[attempt, number].map(u64::to_be_bytes).as_flattened(), bytes])
}

/// Replicated: how far the latest attempt has come.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) attempt: u64,
    pub(crate) next: u64,
    reader: Reader,
}

impl Progress {
    /// The bytes so far of a record that a later entry completes.
    pub(crate) fn incomplete_bytes(&self) -> usize {
        self.reader.rest.len()
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        if self.attempt > 0 {
            let position = [self.attempt, self.next].map(u64::to_be_bytes);
            let mut value = Vec::new();
            packed::push(&mut value, (position.as_flattened(), &self.reader.rest));
            Record { tag: SECTION, key: &[], value: &value, number: SNAPSHOT_SECTION }.encode(out);
        }
    }

    pub(crate) fn decode(section: &[u8]) -> Option<Progress> {
        let (position, rest) = packed::Reader(section).next()?;
        let reader = Reader { rest: rest.into() };
        Some(Progress { attempt: u64_at(position, 0), next: u64_at(position, 8), reader })
    }
}

/// Runs `apply` if the entry is the next one.
fn in_sequence(
    write: &mut Write<'_>,
    arguments: &Arguments,
    apply: fn(&mut Write<'_>, &[u8]) -> Result<(), ErrorReply>,
) -> Reply {
    let [attempt, number] = [0, 8].map(|offset| u64_at(argument(arguments, 1), offset));
    let progress = &mut write.store.restore;
    if attempt > progress.attempt {
        *progress = Progress { attempt, ..Progress::default() };
    }
    if attempt < progress.attempt {
        return Err(ErrorReply::fixed("ERR", "another restore has taken over"));
    }
    if number > progress.next {
        return Err(ErrorReply::fixed("ERR", "a failover lost part of the restored data"));
    }
    if number == progress.next {
        // Subscribers must not learn of keys that cannot be read yet.
        let classes = core::mem::take(&mut write.store.local.classes);
        let result = apply(write, argument(arguments, 2));
        (write.store.local.classes, write.store.changed) = (classes, true);
        result?;
        write.store.restore.next += 1;
    }
    Ok(Value::ok())
}

pub(crate) fn apply_check(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    in_sequence(write, arguments, |write, _| {
        let has_keys = write.store.contents.iter().any(|slot| slot.is_visible(write.stamp_ms));
        if has_keys { Err(ErrorReply::fixed("NOTEMPTY", "the partition holds keys")) } else { Ok(()) }
    })
}

pub(crate) fn apply_clear(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    in_sequence(write, arguments, |write, _| {
        write.store.clear();
        write.store.abort_copy();
        write.store.tokens =
            crate::entry::once::table::Tokens::new(crate::store::KeyHasher::new(write.store.hash_key));
        Ok(())
    })
}

pub(crate) fn apply_load(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    in_sequence(write, arguments, |write, bytes| {
        let mut reader = core::mem::take(&mut write.store.restore.reader);
        reader.visit(bytes, &mut |record, _| {
            // Only an entry with the version 5 mark may load the types of that version.
            let is_refused = version_of(record) > EXTENDED_VERSION && !write.view().is_version_5();
            if is_refused { Err(MALFORMED) } else { load(write, record) }
        })?;
        write.store.restore.reader = reader;
        Ok(())
    })
}

/// The cluster version that has introduced the type of the value which a record begins.
fn version_of(record: Record<'_>) -> u32 {
    let newer = record.paged_kind().and_then(|kind| (kind.spec().newer_record)(record));
    newer.map_or(1, |newer| newer.cluster_version)
}

pub(crate) fn load(write: &mut Write<'_>, mut record: Record<'_>) -> Result<(), ErrorReply> {
    if record.tag == COMMAND {
        // Executing the command replaces the entry's mark, which the following records need.
        let extended = write.extended;
        let reply = write.execute(&parse_command(record.value)?);
        write.extended = extended;
        return if let Value::Error(error) = reply { Err(error) } else { Ok(()) };
    }
    if !write.store.scope.owns(record.key) {
        return Err(WRONG_PARTITION);
    }
    if record.tag == crate::store::snapshot::records::STRING {
        write.check_length(record.value.len())?;
    }
    // An earlier release may have logged the record, and has then refused it.
    if !write.extended && version_of(record) >= EXTENDED_VERSION {
        return Err(MALFORMED);
    }
    let has_expired = if record.is_continuation() {
        write.store.find(record.key).is_none()
    } else if record.number > 0 {
        record.number = record.number.saturating_add(write.store.clock_offset_ms);
        record.number <= write.stamp_ms
    } else {
        false
    };
    let offset_ms = write.store.clock_offset_ms.cast_signed();
    if has_expired || record.with_shifted_fields(offset_ms, |record| record.load(write.store)) {
        Ok(())
    } else {
        Err(MALFORMED)
    }
}
