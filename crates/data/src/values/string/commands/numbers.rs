//! These commands treat a string as a number and add to it. They keep the key's deadline.

use crate::command::context::typed;
use crate::extended::Extended;
use crate::table::prelude::*;

const DECREMENT_OVERFLOW: ErrorReply = error("decrement would overflow");

pub(crate) fn incr(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    add(write, arguments, 1)
}

pub(crate) fn decr(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    add(write, arguments, -1)
}

pub(crate) fn incrby(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let increment = integer_or_error(argument(arguments, 2))?;
    add(write, arguments, increment)
}

pub(crate) fn decrby(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let decrement = integer_or_error(argument(arguments, 2))?;
    add(write, arguments, decrement.checked_neg().ok_or(DECREMENT_OVERFLOW)?)
}

fn add(write: &mut Write<'_>, arguments: &Arguments, increment: i64) -> Reply {
    let key = argument(arguments, 1);
    let at = write.store.locate(key);
    let before = typed(write.store.visible(at, key, write.stamp_ms), Kind::String)?;
    let number = match before {
        Some(slot) => integer_or_error(&slot.text().whole())?,
        None => 0,
    };
    let sum = number.checked_add(increment).ok_or(OVERFLOW)?;
    let mut text = itoa::Buffer::new();
    let deadline = before.and_then(Slot::deadline);
    write.store.set(at, key, text.format(sum).as_bytes(), deadline);
    write.store.notify(Class::String, "incrby", key);
    Ok(Value::Integer(sum))
}

/// Adds as Redis does on x86-64, in 80-bit floating point, and writes 17 decimals without trailing zeros.
pub(crate) fn incrbyfloat(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let key = argument(arguments, 1);
    let at = write.store.locate(key);
    let before = typed(write.store.visible(at, key, write.stamp_ms), Kind::String)?;
    let number = match before {
        Some(slot) => Extended::parse(&slot.text().whole()).ok_or(NOT_A_FLOAT)?,
        None => Extended::ZERO,
    };
    let increment = Extended::parse(argument(arguments, 2)).ok_or(NOT_A_FLOAT)?;
    let sum = number.add(increment).ok_or(NOT_FINITE)?;
    let text = sum.to_text();
    let deadline = before.and_then(Slot::deadline);
    write.store.set(at, key, text.as_bytes(), deadline);
    write.store.notify(Class::String, "incrbyfloat", key);
    Ok(Value::bulk(text))
}
