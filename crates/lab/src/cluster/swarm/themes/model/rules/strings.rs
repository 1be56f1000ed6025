//! Strings and counters.

use super::*;

pub(super) const RULES: &[Rule] = &[
    set_plain,
    set,
    set,
    set,
    set_many,
    get,
    get,
    get_many,
    get_range,
    patch,
    patch,
    increment,
    increment,
    increment_bounded,
    delete_if,
    common_length,
];

pub(super) const INCREMENTS: &[i64] = &[-3, -1, 0, 1, 2, 1_000, i64::MAX, i64::MIN];
pub(super) const FRACTIONS: &[f64] = &[-1.5, 0.0, 0.25, 0.5, 2.0];

/// Redis reads only the canonical form of an integer. A missing value counts as zero.
fn integer(stored: Option<&[u8]>) -> Result<i64, Failure> {
    let digits = String::from_utf8_lossy(stored.unwrap_or(b"0"));
    digits.parse().ok().filter(|value: &i64| value.to_string() == digits).ok_or(ERR)
}

pub(super) fn add_integer(stored: Option<&[u8]>, increment: i64) -> Result<(String, Reply), Failure> {
    let sum = integer(stored)?.checked_add(increment).ok_or(ERR)?;
    Ok((sum.to_string(), Reply::Integer(sum)))
}

/// Reads a number that is exact in any precision, or a word that is no number in any notation.
pub(super) fn float(stored: &[u8]) -> Result<f64, Failure> {
    ensure(!matches!(stored, [b'a' | b'b' | b'x', ..]))?;
    let is_exact = |value: &f64| value.abs() < 1e12 && (value * 4.0).fract() == 0.0 && stored.len() < 15;
    String::from_utf8_lossy(stored).parse().ok().filter(is_exact).ok_or(Failure::Unsuitable)
}

pub(super) fn add_float(stored: Option<&[u8]>, increment: f64) -> Result<(String, Reply), Failure> {
    let sum = (stored.map_or(Ok(0.0), float)? + increment).to_string();
    Ok((sum.clone(), text(sum)))
}

/// Mostly an element, and sometimes letters of a length at which the encoding changes.
fn value(model: &mut Model) -> Text {
    if model.chance(92) {
        return model.element().into_bytes();
    }
    let length = model.random.pick(&[20, 20, 255, 511, 1_023, 16_383]);
    let letters: Text = (b'a'..=b'w').cycle().take(length).collect();
    model.bytes(&letters);
    letters
}

/// Draws the operand of a comparison, and returns whether the key has that value.
fn compare(model: &mut Model, key: Key) -> bool {
    let stored = model.store.find::<Text>(key).ok().flatten();
    match stored {
        Some(stored) if model.chance(50) => {
            model.bytes(&stored);
            true
        }
        _ => Some(value(model)) == stored,
    }
}

fn set_plain(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["SET", "SET", "SETEX", "PSETEX", "GETSET", "SETNX"]);
    let expiry = match command {
        "SETEX" => Expiry::At(model.relative_deadline(Unit::Seconds)),
        "PSETEX" => Expiry::At(model.relative_deadline(Unit::Milliseconds)),
        _ => Expiry::Clear,
    };
    let value = value(model);
    let reply = match command {
        "GETSET" => text_or_null(model.store.find::<Text>(key)?),
        "SETNX" if model.may_use_gossip() => return Err(Failure::Unsuitable),
        "SETNX" if model.store.has(key) => return Ok(number(false)),
        "SETNX" => number(true),
        _ => OK,
    };
    model.store.write(key, value, expiry);
    Ok(reply)
}

fn set(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["SET"]);
    let value = value(model);
    let condition =
        if model.may_use_gossip() { "" } else { model.keyword(&["", "", "NX", "XX", "IFEQ", "IFNE"]) };
    let applies = match condition {
        "" => true,
        "NX" | "XX" => model.store.has(key) == (condition == "XX"),
        _ => compare(model, key) == (condition == "IFEQ"),
    };
    let returns_old = model.flag("GET");
    if model.chance(5) {
        model.keyword(&["EX 0", "PX -1", "EX 9223372036854775807", "EX 5 KEEPTTL", "EX 5 PX 5", "PXAT 0"]);
        return Err(ERR);
    }
    let expiry = model.expiry(Expiry::Clear);
    let old = if returns_old || condition.starts_with("IF") { model.store.find::<Text>(key)? } else { None };
    if applies {
        model.store.write(key, value, expiry);
    }
    Ok(if returns_old {
        text_or_null(old)
    } else if applies {
        OK
    } else {
        Reply::Null
    })
}

fn set_many(model: &mut Model) -> Outcome {
    let command = model.keyword(&["MSET", "MSETNX", "MSETEX"]);
    let pair = |model: &mut Model| (model.key(), value(model));
    let (pairs, condition, expiry) = match command {
        "MSETEX" => (model.counted(pair), model.keyword(&["", "NX", "XX"]), model.expiry(Expiry::Clear)),
        _ => (model.several(pair), command.trim_start_matches("MSET"), Expiry::Clear),
    };
    if !condition.is_empty() {
        only_if(!model.may_use_gossip())?;
        if pairs.iter().any(|(key, _)| model.store.has(*key) != (condition == "XX")) {
            return Ok(number(false));
        }
    }
    for (key, value) in pairs {
        model.store.write(key, value, expiry);
    }
    Ok(if command == "MSET" { OK } else { number(true) })
}

fn get(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["GET", "GETEX", "GETEX", "GETDEL", "STRLEN"]);
    let expiry = match command {
        "STRLEN" => return Ok(number(model.store.read::<Text>(key)?.len())),
        "GETEX" => model.expiry(Expiry::Keep),
        "GETDEL" => Expiry::At(Deadline::PAST),
        _ => Expiry::Keep,
    };
    let value = model.store.find::<Text>(key)?;
    model.store.expire(key, expiry);
    Ok(text_or_null(value))
}

fn get_many(model: &mut Model) -> Outcome {
    model.word("MGET");
    let keys = model.several(Model::key);
    Ok(array(keys.into_iter().map(|key| text_or_null(model.store.find::<Text>(key).ok().flatten()))))
}

pub(super) fn get_range(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["GETRANGE", "SUBSTR"]);
    let bounds @ [start, stop] = [model.index(), model.index()];
    let value: Text = model.store.read(key)?;
    Ok(if stop < start && start < 0 { text("") } else { text(&value[string_span(bounds, value.len())]) })
}

fn patch(model: &mut Model) -> Outcome {
    only_if(!model.may_use_gossip())?;
    let (command, key) = model.command(&["APPEND", "SETRANGE"]);
    let mut offset = model.store.size(key);
    if command == "SETRANGE" {
        offset = model.offset(offset);
        model.word(offset);
    }
    let part = value(model);
    if command == "SETRANGE" && part.is_empty() {
        return Ok(number(model.store.read::<Text>(key)?.len()));
    }
    model.store.edit(key, |value: &mut Text| {
        value.resize(value.len().max(offset + part.len()), 0);
        value[offset..offset + part.len()].copy_from_slice(&part);
        Ok(number(value.len()))
    })
}

fn increment(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["INCR", "DECR", "INCRBY", "DECRBY", "INCRBYFLOAT"]);
    let stored = model.store.find::<Text>(key);
    let (sum, reply) = if command == "INCRBYFLOAT" {
        let increment = model.one_of(FRACTIONS);
        add_float(stored?.as_deref(), increment)?
    } else {
        let amount = if command.ends_with("BY") { model.one_of(INCREMENTS) } else { 1 };
        let increment = if command.starts_with("DECR") { amount.checked_neg().ok_or(ERR)? } else { amount };
        add_integer(stored?.as_deref(), increment)?
    };
    model.store.write(key, sum.into_bytes(), Expiry::Keep);
    Ok(reply)
}

fn increment_bounded(model: &mut Model) -> Outcome {
    only_if(!model.may_use_gossip())?;
    let (_, key) = model.command(&["INCREX"]);
    let increment = model.option("BYINT", &[-3, -1, 2]).unwrap_or(1);
    let saturates = model.flag("SATURATE");
    let low = model.option("LBOUND", &[-1, 0, 2]).unwrap_or(i64::MIN);
    let high = model.option("UBOUND", &[2, 3]).unwrap_or(i64::MAX);
    let mut expiry = model.expiry(Expiry::Keep);
    if matches!(expiry, Expiry::At(_)) && model.flag("ENX") && model.store.deadline(key).is_some() {
        expiry = Expiry::Keep;
    }
    let old = integer(model.store.find::<Text>(key)?.as_deref())?;
    if !saturates && old.checked_add(increment).is_none_or(|sum| sum < low || sum > high) {
        return Ok(array([old, 0].map(Reply::Integer)));
    }
    let new = old.saturating_add(increment).clamp(low, high);
    let added = new.checked_sub(old).ok_or(ERR)?;
    model.store.write(key, new.to_string().into_bytes(), expiry);
    Ok(array([new, added].map(Reply::Integer)))
}

fn delete_if(model: &mut Model) -> Outcome {
    only_if(!model.may_use_gossip())?;
    let (command, key) = model.command(&["DELEX", "DELEX", "DELIFEQ"]);
    let wants_equal = command == "DELIFEQ" || model.keyword(&["IFEQ", "IFNE"]) == "IFEQ";
    let applies = compare(model, key) == wants_equal;
    model.store.find::<Text>(key).map_err(|error| if command == "DELEX" { ERR } else { error })?;
    let is_deleted = applies && model.store.remove(key);
    Ok(number(is_deleted))
}

fn common_length(model: &mut Model) -> Outcome {
    model.word("LCS");
    let keys = [model.key(), model.key()];
    model.word("LEN");
    let texts = model.store.read_all::<Text>(&keys).map_err(|_| ERR)?;
    only_if(texts[0].len() * texts[1].len() < 10_000)?;
    let mut row = vec![0_usize; texts[1].len() + 1];
    for left in &texts[0] {
        let above = row.clone();
        for (at, right) in texts[1].iter().enumerate() {
            row[at + 1] = if left == right { above[at] + 1 } else { row[at].max(above[at + 1]) };
        }
    }
    Ok(number(row[texts[1].len()]))
}
