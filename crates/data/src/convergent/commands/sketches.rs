//! HyperLogLogs. As in Redis they are strings; the value is the union of a key's sketches.

use keypact_resp::{ErrorReply, Value};

use super::super::edit::ITEM_BYTES;
use super::super::item::{Cell, Section};
use super::super::items::ITEM_OVERHEAD;
use super::{Call, Reply, count};
use crate::commands::hyperloglog::{CORRUPT, NOT_A_SKETCH};
use crate::types::hyperloglog::{self, REGISTERS};

type Registers = Box<[u8; REGISTERS]>;

/// The union of some keys, and whether one is dense.
fn union<'k>(
    call: &Call<'_, '_>,
    keys: impl IntoIterator<Item = &'k [u8]>,
) -> Result<(Registers, bool), ErrorReply> {
    let (mut union, mut has_dense) = (None::<Registers>, false);
    for key in keys {
        let (exists, parts) = (call.has(key, Section::String)?, call.edit.items().parts(Cell::string(key)));
        let is_counter = exists && parts.sketches.is_empty();
        if parts.register.map_or(is_counter, |text| hyperloglog::is_dense(text).is_none()) {
            return Err(NOT_A_SKETCH);
        }
        let (mut registers, is_dense) = parts.union().ok_or(CORRUPT)?;
        if let Some(earlier) = union {
            registers
                .iter_mut()
                .zip(earlier.iter())
                .for_each(|(register, other)| *register = *other.max(register));
        }
        (union, has_dense) = (Some(registers), has_dense || is_dense);
    }
    Ok((union.expect("the arity was checked"), has_dense))
}

/// Adds a sketch of the `raised` registers, which keeps the delta small. Once such sketches take more memory than the whole
/// value, that replaces them.
fn save(
    call: &mut Call<'_, '_>,
    (whole, is_dense): (Registers, bool),
    raised: Option<&[u8; REGISTERS]>,
) -> Result<(), ErrorReply> {
    let key = call.argument(1);
    let mut replaced: Vec<_> =
        call.edit.items().parts(Cell::string(key)).sketches.into_iter().cloned().collect();
    let sizes = || replaced.iter().map(|item| ITEM_OVERHEAD + item.bytes.len());
    let has_room = sizes().sum::<usize>() < 2 * sizes().max().unwrap_or(0);
    let value = match raised.filter(|_| has_room) {
        Some(raised) => {
            replaced.clear();
            hyperloglog::encode(raised, false)
        }
        None => hyperloglog::encode(&whole, is_dense),
    };
    call.edit.check_room(2 * key.len() + value.len() + ITEM_BYTES)?;
    call.edit.change(key, Section::String, "pfadd", |edit| {
        edit.replace_sketches(key, &replaced, &value);
        true
    });
    Ok(())
}

pub(super) fn pfadd(call: &mut Call<'_, '_>) -> Reply {
    let key = call.argument(1);
    let (mut changed, mut raised) = (!call.has(key, Section::String)?, [0; REGISTERS]);
    let (mut whole, is_dense) = union(call, [key])?;
    for (index, least) in call.arguments(2).map(hyperloglog::observe) {
        if whole[index] < least {
            (whole[index], raised[index], changed) = (least, least, true);
        }
    }
    if changed {
        save(call, (whole, is_dense), Some(&raised))?;
    }
    count(changed.into())
}

pub(super) fn pfcount(call: &mut Call<'_, '_>) -> Reply {
    Ok(Value::Integer(hyperloglog::estimate(&union(call, call.arguments(1))?.0)))
}

pub(super) fn pfmerge(call: &mut Call<'_, '_>) -> Reply {
    save(call, union(call, call.arguments(1))?, None).map(|()| Value::ok())
}
