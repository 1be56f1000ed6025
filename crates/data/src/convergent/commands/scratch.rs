//! Commands that compute over whole values. They run on a temporary [`Store`], so each has one implementation.

use std::collections::BTreeSet;

use keypact_resp::{ErrorReply, Value};
use smallvec::SmallVec;

use super::super::edit::{Edit, ITEM_BYTES};
use super::{Call, Reply, unsupported};
use crate::account::meter;
use crate::key_log::Extent;
use crate::store::Store;
use crate::store::slot::Slot;
use crate::values::spec::Shape;
use crate::{Command, Limits};

fn apply(scratch: &mut Store, now_ms: u64, seed: u64, command: &Command) -> Reply {
    match scratch.apply(scratch.applied_index + 1, now_ms, seed, command) {
        Value::Error(error) => Err(error),
        reply => Ok(reply),
    }
}

/// Copies the values of the command's keys, in time proportional to their size. Of a key that is `unread`, one element shows that it exists.
fn load(call: &mut Call<'_, '_>, unread: Option<&[u8]>) -> Result<Store, ErrorReply> {
    let seed = call.random_below(usize::MAX) as u64;
    let (items, now_ms) = (call.edit.items(), call.now_ms());
    let mut scratch = Store::new(u128::from(seed).to_le_bytes(), Limits::default());
    for key in call.command.keys().collect::<BTreeSet<_>>() {
        let Some(section) = items.kind(key) else { continue };
        let limit = if unread == Some(key) { 1 } else { usize::MAX };
        for cell in items.fields(key, section, 0).take(limit).map(|entry| entry.item.cell()) {
            let value = items.value(cell).unwrap_or_default();
            call.charge_copies(cell.field.len() + value.len(), 1)?;
            let commands = section.commands();
            let head = [commands.add.as_bytes(), key];
            let parts: SmallVec<[_; 4]> =
                head.into_iter().chain(commands.element(cell.field, &value)).collect();
            apply(&mut scratch, now_ms, seed, &Command::from_parts(&parts)?)?;
        }
        // Here a key still exists at its deadline, and in a partition it does not.
        if let Some(at_ms) = items.expires_at(key) {
            scratch.set_deadline(scratch.locate(key), key, Some(at_ms.max(now_ms + 1)));
        }
    }
    Ok(scratch)
}

pub(crate) fn read(call: &mut Call<'_, '_>) -> Reply {
    let scratch = load(call, None)?;
    meter::command(|| scratch.read(call.now_ms(), call.command))
}

/// Replaces each key that the command changes by its whole new value, as `DEL` and a new write would. The argument at `destination`
/// names the key that the command writes.
pub(crate) fn write(call: &mut Call<'_, '_>, destination: usize) -> Reply {
    write_then(call, call.argument(destination), |_, _| ())
}

/// `RENAME` and `COPY`.
pub(crate) fn copy(call: &mut Call<'_, '_>) -> Reply {
    let (source, destination) = (call.argument(1), call.argument(2));
    if let Some(section) = call.edit.items().kind(source).filter(|_| source != destination) {
        // This refuses most values that are too large without loading them.
        call.edit.check_capacity(
            call.edit.items().section_len(source, section) * (destination.len() + ITEM_BYTES),
        )?;
    }
    write(call, 2)
}

pub(crate) fn restore(call: &mut Call<'_, '_>) -> Reply {
    write_then(call, call.argument(1), |call, scratch| {
        let is_absolute = call.arguments(4).any(|option| option.eq_ignore_ascii_case(b"absttl"));
        let key = call.argument(1);
        if let Some(at_ms) = scratch.find(key).and_then(Slot::deadline).filter(|_| !is_absolute) {
            scratch.set_deadline(scratch.locate(key), key, Some(call.relative_deadline(at_ms)));
        }
    })
}

/// Like [`write`], but `adjust` may change the command's result before it is stored.
fn write_then(call: &mut Call<'_, '_>, destination: &[u8], adjust: fn(&Call<'_, '_>, &mut Store)) -> Reply {
    let is_read = call.command.keys().filter(|key| *key == destination).count() > 1;
    let mut scratch = load(call, (!is_read).then_some(destination))?;
    scratch.local.set_notifications(call.edit.origin.settings.classes);
    scratch.local.changed_keys.set_enabled(true);
    // If the meter ends the command, only the temporary store is left half changed.
    let reply = meter::command(|| apply(&mut scratch, call.now_ms(), 0, call.command))??;
    adjust(call, &mut scratch);
    let log = scratch.local.changed_keys.take();
    let is_changed = |key: &&[u8]| log.extent != Extent::Listed || log.keys.iter().any(|(_, it)| it == key);
    let changed: BTreeSet<&[u8]> = call.command.keys().filter(is_changed).collect();
    let view = scratch.view(call.now_ms());
    let values: Vec<&Slot> = changed.iter().filter_map(|key| view.peek(key)).collect();
    call.edit.check_capacity(values.iter().map(|slot| written_bytes(call, slot)).sum::<Result<_, _>>()?)?;
    call.edit.check_deletion(changed.iter().copied())?;
    changed.iter().for_each(|key| _ = call.edit.delete_key(key));
    // An empty result deletes the destination, also one that only looks missing.
    if call.name().ends_with("store") {
        call.edit.replace_hidden(destination);
    }
    values.into_iter().for_each(|slot| put(call.edit, slot));
    call.edit.publish(scratch.local.events);
    Ok(reply)
}

/// The budgeted size of a value; an error if a gossip keyspace cannot hold it.
fn written_bytes(call: &Call<'_, '_>, slot: &Slot) -> Result<usize, ErrorReply> {
    let key = slot.key();
    let obstacle = slot.kind().spec().gossip.as_ref().err().copied();
    if let Some(obstacle) = obstacle.or(slot.expiring_hash().map(|_| "has fields that expire")) {
        return Err(unsupported(call.name(), &format!("The value {obstacle}.")));
    }
    let count = if slot.is_string() { 1 } else { slot.collection().len() };
    let each_bytes = match slot.kind().commands().shape {
        Shape::Sequence => call.edit.insertion_bytes(key, 0),
        _ => key.len() + ITEM_BYTES,
    };
    let value_bytes = if slot.is_string() { slot.text().len() } else { slot.collection().bytes_in(0..count) };
    Ok(count * each_bytes + value_bytes + slot.deadline().map_or(0, |_| key.len()))
}

fn put(edit: &mut Edit<'_>, slot: &Slot) {
    let form = slot.kind().spec().gossip.as_ref().expect("measuring the value has checked its type");
    (form.write)(edit, slot);
    if let Some(at_ms) = slot.deadline() {
        edit.set_deadline(slot.key(), at_ms);
    }
}
