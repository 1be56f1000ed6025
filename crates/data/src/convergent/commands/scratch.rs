//! Reads that compute over whole values. They run on a temporary [`Partition`], so each has one implementation.

use std::collections::BTreeSet;

use keypact_resp::Value;

use super::super::item::Section;
use super::{Call, Reply};
use crate::{Command, Partition};

/// Takes time proportional to the size of the command's keys.
pub(super) fn read(call: &mut Call<'_, '_>) -> Reply {
    let seed = call.random_below(usize::MAX) as u64;
    let (items, now_ms) = (call.edit.items(), call.now_ms());
    let mut scratch = Partition::new(u128::from(seed).to_le_bytes());
    for key in call.command.keys().collect::<BTreeSet<_>>() {
        let Some(section) = items.kind(key) else { continue };
        for cell in items.fields(key, section, 0).map(|entry| entry.item.cell()) {
            let value = items.value(cell).unwrap_or_default();
            call.charge(cell.field.len() + value.len())?;
            let write = match section {
                Section::Hash => Command::from_parts(&[b"hset", key, cell.field, &value]),
                Section::Set => Command::from_parts(&[b"sadd", key, cell.field]),
                Section::SortedSet => Command::from_parts(&[b"zadd", key, &value, cell.field]),
                Section::List => Command::from_parts(&[b"rpush", key, &value]),
                _ => Command::from_parts(&[b"set", key, &value]),
            };
            if let Value::Error(error) = scratch.apply(scratch.applied_index() + 1, now_ms, seed, &write?) {
                return Err(error);
            }
        }
    }
    Ok(scratch.read(now_ms, call.command))
}
