//! These commands support `XADD IDMP`. `XCFGSET` sets how long and how many messages a stream remembers, and `XIDMPRECORD`
//! records a message for an entry that already exists.

use super::*;
use crate::values::stream::value::producers::Message;

/// Each setting's name, greatest value and unit.
const SETTINGS: [(&str, i64, &str); 2] =
    [("IDMP-DURATION", 86_400, "seconds"), ("IDMP-MAXSIZE", 10_000, "entries")];

fn parse_settings(arguments: &Arguments) -> Result<[Option<u64>; 2], ErrorReply> {
    let (mut words, mut values) = (Words::new(arguments, 2), [None; 2]);
    require(!words.is_empty(), "At least one parameter must be specified")?;
    while !words.is_empty() {
        let index = SETTINGS.iter().position(|(name, ..)| words.keyword(name, 1)).ok_or(SYNTAX)?;
        let (name, max, unit) = SETTINGS[index];
        if values[index].is_some() {
            return Err(ErrorReply::err(format!("{name} specified multiple times")));
        }
        let value = words.integer()?;
        if !(1..=max).contains(&value) {
            return Err(ErrorReply::err(format!("{name} must be between 1 and {max} {unit}")));
        }
        values[index] = Some(value as u64);
    }
    Ok(values)
}

/// A change of either setting forgets all messages.
pub(super) fn xcfgset(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.edit_stream(argument(arguments, 1), None, "", |stream| {
        if !stream.exists() {
            return Err(NO_SUCH_KEY);
        }
        let ([duration_s, max_size], old) =
            (parse_settings(arguments)?, stream.deduplication().unwrap_or_default());
        let new = (duration_s.unwrap_or(old.duration_s), max_size.unwrap_or(old.max_size));
        if new != (old.duration_s, old.max_size) {
            stream.forget_all_messages();
        }
        stream.update_deduplication(|state| (state.duration_s, state.max_size) = new);
        Ok(Value::ok())
    })
}

pub(super) fn xcfgset_cost(meter: &Meter<'_>) -> Estimate {
    Ok(meter.first(Kind::Stream)?.record_count() as f64 * 3.0 * SCANNED_ITEM)
}

pub(super) fn xidmprecord(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (producer, name, id) =
        (argument(arguments, 2), argument(arguments, 3), strict_id(argument(arguments, 4))?);
    require(!producer.is_empty(), "producer ID must be non-empty")?;
    require(!name.is_empty(), "idempotent ID must be non-empty")?;
    let (message, unix_ms) = (Message::named(producer, name), write.view().unix_ms(write.stamp_ms));
    write.edit_stream(argument(arguments, 1), None, "", |stream| {
        if !stream.exists() {
            return Err(NO_SUCH_KEY);
        }
        require(stream.entry_rank(id).is_some(), "No such message in stream")?;
        match stream.recorded_id(message, unix_ms) {
            None => stream.record_message(message, id, unix_ms),
            Some(recorded) => {
                require(recorded == id, "IID already exists for this producer with a different stream ID")?
            }
        }
        Ok(Value::ok())
    })
}
