//! `DUMP` and `RESTORE`.

use super::*;
use crate::command::allowance::COPIES;
use crate::values::rdb;

/// A value of this many times its payload's size needs no headroom.
const USUAL_EXPANSION: usize = 8;
/// If a payload fails although it may expand this much, it is taken to be damaged.
const HIGH_EXPANSION: usize = 1024;

pub(super) fn dump(view: &View<'_>, arguments: &Arguments) -> Reply {
    let slot = view.slot(argument(arguments, 1)).filter(|slot| view.charge(slot.payload_bytes() as usize));
    let detail = if view.revised { rdb::Detail::Features } else { rdb::Detail::Portable };
    Ok(slot.map_or(Value::Null, |slot| Value::bulk(rdb::dump(slot, view.store, view.at_ms, detail))))
}

#[derive(Default)]
struct Options {
    replace: bool,
    absolute: bool,
    idle_seconds: Option<u64>,
    frequency: Option<u8>,
}

fn parse_options(mut words: Words<'_>) -> Result<Options, ErrorReply> {
    let mut options = Options::default();
    while !words.is_empty() {
        if options.frequency.is_none() && words.keyword("idletime", 1) {
            options.idle_seconds = words.integer()?.try_into().ok();
            require(options.idle_seconds.is_some(), "Invalid IDLETIME value, must be >= 0")?;
        } else if options.idle_seconds.is_none() && words.keyword("freq", 1) {
            options.frequency = words.integer()?.try_into().ok();
            require(options.frequency.is_some(), "Invalid FREQ value, must be >= 0 and <= 255")?;
        } else if either(words.value()?, ["replace", "absttl"])? {
            options.absolute = true;
        } else {
            options.replace = true;
        }
    }
    Ok(options)
}

pub(super) fn restore(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (key, options) = (argument(arguments, 1), parse_options(Words::new(arguments, 4))?);
    if !options.replace && write.exists(key) {
        return Err(ErrorReply::fixed("BUSYKEY", "Target key name already exists."));
    }
    let ttl_ms =
        u64::try_from(integer_at(arguments, 2)?).map_err(|_| error("Invalid TTL value, must be >= 0"))?;
    let edition = match (write.extended, write.revised) {
        (true, _) => rdb::Edition::WithModules,
        (false, true) => rdb::Edition::Revised,
        (false, false) => rdb::Edition::Original,
    };
    let mut payload = rdb::Payload::verify(argument(arguments, 3), edition)
        .ok_or(error("DUMP payload version or checksum are wrong"))?;
    let payload_bytes = argument(arguments, 3).len();
    let spare_bytes = USUAL_EXPANSION * payload_bytes + write.allowance.bytes_left() / COPIES;
    // The size of the value is known only once it is built.
    crate::account::meter::require_up_to(spare_bytes.min(HIGH_EXPANSION * payload_bytes));
    let failure = match spare_bytes < payload.max_bytes.min(HIGH_EXPANSION * payload_bytes) {
        true => crate::command::refusal::TOO_EXPANDED,
        false => error("Bad data format"),
    };
    payload.max_bytes = payload.max_bytes.min(spare_bytes);
    payload.json_rules = crate::values::json::Rules::of(write.allowance);
    // Earlier releases have logged payloads of suggestions, and refused them.
    let is_known = |slot: &Slot| slot.kind() != Kind::Suggestions || write.view().is_version_5();
    let slot = payload.restore(key, write.store).filter(is_known).ok_or(failure)?;
    let base_ms = if options.absolute { write.store.clock_offset_ms } else { write.stamp_ms };
    let slot = slot.with_deadline((ttl_ms > 0).then(|| ttl_ms.saturating_add(base_ms).min(i64::MAX as u64)));
    if let Some(deadline_ms) = slot.deadline().filter(|_| !options.absolute) {
        write.store.note_relative_deadline(deadline_ms);
    }
    if slot.is_visible(write.stamp_ms) {
        write.store.replace(write.store.locate(key), key, Some(slot));
        write.store.restore_access(key, options.idle_seconds, options.frequency);
        write.store.notify(Class::Generic, "restore", key);
    } else {
        write.delete(key);
    }
    Ok(Value::ok())
}

/// Encoding or decoding a byte of a payload, with its checksum.
const PAYLOAD_BYTE: f64 = 3.0;

pub(super) fn dump_cost(meter: &Meter<'_>) -> Estimate {
    Ok(meter.each_key(1..2, |slot| {
        if slot.is_string() {
            return slot.payload_bytes() as f64 * PAYLOAD_BYTE;
        }
        let value = slot.collection();
        meter.expired_fields_ns(slot)
            + (slot.kind().spec().rdb.dump_ns)(&value)
            + value.bytes_in(0..value.len()) as f64 * PAYLOAD_BYTE
    }))
}

/// The payload's size bounds the number of items. Redis compresses strings and listpacks, up to 88 times.
pub(super) fn restore_cost(meter: &Meter<'_>) -> Estimate {
    const COMPRESSED: u8 = 0xc3;
    let payload = meter.argument(3);
    let each_ns = match payload {
        [rdb::tag::STRING, COMPRESSED, ..] => 30.0 * PAYLOAD_BYTE,
        [rdb::tag::STRING, ..] => PAYLOAD_BYTE,
        [tag, ..] if *tag <= rdb::tag::SORTED_SET => 15.0 * PAYLOAD_BYTE,
        _ => 100.0 * PAYLOAD_BYTE,
    };
    Ok(payload.len() as f64 * each_ns + cost::drops_keys(meter)?)
}
