//! Internal commands into which a command over several partitions is divided.
//!
//! An exported value is its Unix deadline (0 for none), followed by its snapshot records, also in Unix time.

use bytes::{BufMut, BytesMut};
use keypact_resp::{Arguments, ErrorReply, Value};

use super::staged::STAGED_BYTES_MAX;
use crate::arguments::{Reply, argument};
use crate::command::context::{View, Write};
use crate::commands::txn::{EXPORT_KEY, PROBE, PUT_FIELDS, PUT_KEY};
use crate::containers::{tail, u64_at};
use crate::entry::{self, MALFORMED};
use crate::events::Class;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::store::snapshot::records::{Record, emit_record};
use crate::{Command, table};

const TOO_LARGE: ErrorReply = ErrorReply::fixed(
    "ERR",
    "the value is too large to copy between partitions (768 MiB); put the keys in one partition with {tags}",
);
const GENERIC_EVENTS: [&str; 6] = ["del", "rename_from", "rename_to", "move_from", "move_to", "copy_to"];
/// The other events that are not the name of a command.
const STORE_EVENTS: [&str; 2] = ["sortstore", "georadiusstore"];

/// Reads a key's value for [`put`]; null if there is none.
pub(crate) fn export(key: &[u8]) -> Command {
    Command::internal(EXPORT_KEY, &[key])
}

pub(crate) fn read_export(view: &View<'_>, arguments: &Arguments) -> Reply {
    let Some(slot) = view.slot(argument(arguments, 1)) else { return Ok(Value::Null) };
    // The other partition's time may be hours later, so that the key would expire on arrival.
    if view.store.provisional.is_some() && slot.deadline().or(slot.first_field_deadline()).is_some() {
        return Err(ErrorReply::fixed(
            "TRYAGAIN",
            "an expiring key cannot change partitions until the cluster's time is confirmed",
        ));
    }
    export_value(view, slot)
}

pub(crate) fn export_value(view: &View<'_>, slot: &Slot) -> Reply {
    slot.charge_for_copy();
    let mut out = BytesMut::new();
    let mut next = Some(0);
    out.put_u64(slot.deadline().map_or(0, |at| view.unix_ms(at).max(1)));
    // The receiver's clock may be behind, and must not bring expired fields back.
    let slot = match slot.expiring_hash() {
        Some(hash) => Slot::of_collection(slot.key(), hash.into_owned().without_expired(view.at_ms)),
        None => slot.clone().with_deadline(None),
    };
    let offset_ms = view.store.clock_offset_ms.cast_signed();
    while let Some(offset) = next {
        next = emit_record(&slot, offset, &mut |mut record| {
            record.key = &[];
            record.with_shifted_fields(-offset_ms, |record| record.encode(&mut out));
        });
        if out.len() > STAGED_BYTES_MAX {
            return Err(TOO_LARGE);
        }
    }
    view.charge(out.len());
    Ok(Value::Bulk(out.freeze()))
}

/// Replaces a key with an exported value, or deletes it if that is null, and reports `event`.
pub(crate) fn put(key: &[u8], exported: &Value, event: &str) -> Command {
    Command::internal(PUT_KEY, &[key, exported.as_bytes().unwrap_or_default(), event.as_bytes()])
}

pub(crate) fn apply_put(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let ([key, exported, event], store) =
        ([1, 2, 3].map(|index| argument(arguments, index)), &mut *write.store);
    let existed = store.replace_undescribed(store.locate(key), key, None);
    let loaded = store.unrecorded(|store| load_value(store, key, exported));
    store.record(|store, out| out.replacement(key, store.find(key), existed, store.clock_offset_ms));
    loaded?;
    let kind = store.find(key).map(|slot| slot.kind());
    let name = GENERIC_EVENTS.into_iter().chain(STORE_EVENTS).find(|name| name.as_bytes() == event);
    if let Some(name) = name.or_else(|| Some(table::find(event)?.name)).filter(|_| existed || kind.is_some())
    {
        store.notify(
            kind.filter(|_| !GENERIC_EVENTS.contains(&name))
                .map_or(Class::Generic, |kind| kind.spec().events),
            name,
            key,
        );
    }
    Ok(Value::ok())
}

fn load_value(store: &mut Store, key: &[u8], exported: &[u8]) -> Result<(), ErrorReply> {
    let at = store.locate(key);
    let mut records = tail(exported, 8);
    while !records.is_empty() {
        let mut record = Record::parse(records).ok_or(MALFORMED)?;
        records = &records[record.encoded_len()..];
        record.key = key;
        if !record.with_shifted_fields(store.clock_offset_ms.cast_signed(), |record| record.load(store)) {
            return Err(MALFORMED);
        }
    }
    if let unix_ms @ 1.. = u64_at(exported, 0) {
        store.set_deadline(at, key, Some(unix_ms.saturating_add(store.clock_offset_ms)));
    }
    Ok(())
}

/// Replies as `command` would, and changes nothing.
pub(crate) fn probe(command: &Command) -> Command {
    Command::internal(PROBE, &[command.keys().next().unwrap_or_default(), &command.to_bytes()])
}

pub(crate) fn apply_probe(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let command = Command::decode(arguments.slice(2)).ok().filter(entry::can_evaluate).ok_or(MALFORMED)?;
    let had_changed = write.store.changed;
    let depth = write.store.push_frame(None);
    let reply = write.execute(&command);
    write.store.undo(depth);
    write.store.changed = had_changed;
    Ok(reply)
}

/// Whether the command is one of this module's.
pub(crate) fn is_step(command: &Command) -> bool {
    matches!(command.id(), EXPORT_KEY | PUT_KEY | PUT_FIELDS | PROBE)
}
