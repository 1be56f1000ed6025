//! Bitmaps and bit fields, computed one bit at a time.

use super::*;

pub(super) const RULES: &[Rule] =
    &[fill, single, count, position, combine, fields, fields, strings::get_range];

fn bit(bytes: &[u8], offset: usize) -> bool {
    bytes.get(offset / 8).is_some_and(|byte| (byte >> (7 - offset % 8)) & 1 == 1)
}

fn set_bit(bytes: &mut Text, offset: usize, is_set: bool) {
    bytes.resize(bytes.len().max(offset / 8 + 1), 0);
    if bit(bytes, offset) != is_set {
        bytes[offset / 8] ^= 1 << (7 - offset % 8);
    }
}

fn fill(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["SET"]);
    let filler = model.random.pick(&[0, 0xff, 0x5a]);
    let length = model.random.pick(&[1, 2, 3, 3, 9, 17, 70, 1_100]);
    let mut bytes = vec![filler; length];
    for _ in 0..model.random.below(3) {
        let at = model.random.index(bytes.len());
        bytes[at] = model.random.bits() as u8;
    }
    model.bytes(&bytes);
    model.store.write(key, bytes, Expiry::Clear);
    Ok(OK)
}

fn single(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["SETBIT", "GETBIT"]);
    let offset = model.offset(8 * model.store.size(key));
    model.word(offset);
    if command == "GETBIT" {
        return Ok(number(bit(&model.store.read::<Text>(key)?, offset)));
    }
    only_if(!model.may_use_gossip())?;
    let is_set = model.one_of(&[0, 1]) == 1;
    model.store.edit(key, |bytes: &mut Text| {
        let old = bit(bytes, offset);
        set_bit(bytes, offset, is_set);
        Ok(number(old))
    })
}

/// Draws up to two bounds and their unit. Returns the bounds, and the bits between them.
fn range(model: &mut Model, key: Key, given: usize) -> ([i64; 2], Range<usize>) {
    let unit = if given == 2 { model.random.pick(&["", "BYTE", "BIT", "BIT"]) } else { "" };
    let width = if unit == "BIT" { 1 } else { 8 };
    let size = model.store.size(key) * 8 / width;
    let mut bounds = [0, -1];
    bounds[..given].fill_with(|| model.index_in(size));
    model.phrase(unit);
    let units = string_span(bounds, size);
    (bounds, units.start * width..units.end * width)
}

fn count(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["BITCOUNT"]);
    let given = model.random.pick(&[0, 2, 2, 2]);
    let ([start, stop], offsets) = range(model, key, given);
    let bytes: Text = model.store.read(key)?;
    if stop < start && start < 0 {
        return Ok(Reply::Integer(0));
    }
    Ok(number(offsets.filter(|offset| bit(&bytes, *offset)).count()))
}

fn position(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["BITPOS"]);
    let wanted = model.one_of(&[0, 1]);
    let given = model.random.pick(&[0, 1, 2, 2]);
    let (_, mut offsets) = range(model, key, given);
    let Some(bytes) = model.store.find::<Text>(key)? else { return Ok(Reply::Integer(-wanted)) };
    // Without an end, the search includes the clear bit behind the string.
    if given < 2 && !offsets.is_empty() {
        offsets.end += 1;
    }
    let found = offsets.find(|offset| bit(&bytes, *offset) == (wanted == 1));
    Ok(found.map_or(Reply::Integer(-1), number))
}

fn combine(model: &mut Model) -> Outcome {
    model.word("BITOP");
    let (operation, target) = model.command(&["AND", "OR", "XOR", "NOT", "DIFF", "DIFF1", "ANDOR", "ONE"]);
    let keys = model.several(Model::key);
    let takes_so_many = match operation {
        "NOT" => keys.len() == 1,
        "DIFF" | "DIFF1" | "ANDOR" => keys.len() > 1,
        _ => true,
    };
    ensure(takes_so_many)?;
    let sources = model.store.read_all::<Text>(&keys)?;
    let mut result = Text::new();
    for offset in 0..8 * sources.iter().map(Vec::len).max().unwrap_or(0) {
        let first = bit(&sources[0], offset);
        let ones = sources.iter().filter(|source| bit(source, offset)).count();
        let is_set = match operation {
            "AND" => ones == sources.len(),
            "OR" => ones > 0,
            "XOR" => ones % 2 == 1,
            "NOT" => !first,
            "DIFF" => first && ones == 1,
            "DIFF1" => !first && ones > 0,
            "ANDOR" => first && ones > 1,
            _ => ones == 1,
        };
        set_bit(&mut result, offset, is_set);
    }
    if result.is_empty() {
        model.store.remove(target);
        return Ok(Reply::Integer(0));
    }
    Ok(model.store.write_result(target, result))
}

fn fields(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["BITFIELD", "BITFIELD", "BITFIELD", "BITFIELD_RO"]);
    only_if(command == "BITFIELD_RO" || !model.may_use_gossip())?;
    let mut bytes: Text = model.store.read(key).unwrap_or_default();
    let mut overflow = "WRAP";
    let replies = model.several(|model| {
        if command == "BITFIELD_RO" {
            return field(model, &mut bytes, &["GET"], overflow);
        }
        overflow = model.option("OVERFLOW", &["WRAP", "SAT", "FAIL"]).unwrap_or(overflow);
        field(model, &mut bytes, &["GET", "SET", "INCRBY", "INCRBY"], overflow)
    });
    if model.store.read::<Text>(key)? != bytes {
        model.store.write(key, bytes, Expiry::Keep);
    }
    Ok(array(replies))
}

/// Draws and applies one operation of `BITFIELD`.
fn field(model: &mut Model, bytes: &mut Text, operations: &[&'static str], overflow: &str) -> Reply {
    let operation = model.keyword(operations);
    let (sign, width) = model.random.pick(&[
        ('u', 1),
        ('u', 2),
        ('i', 2),
        ('i', 3),
        ('u', 8),
        ('i', 13),
        ('u', 63),
        ('i', 64),
    ]);
    let index = model.random.index(10);
    let (prefix, start) = model.random.pick(&[("", index), ("#", index * width)]);
    model.phrase(&format!("{sign}{width} {prefix}{index}"));
    let modulus = 1_i128 << width;
    let low = if sign == 'i' { -modulus / 2 } else { 0 };
    let wrap = |value: i128| (value - low).rem_euclid(modulus) + low;
    let unsigned = (start..start + width).fold(0, |value, offset| 2 * value + i128::from(bit(bytes, offset)));
    let old = wrap(unsigned);
    let wanted = match operation {
        "GET" => return Reply::Integer(old as i64),
        "SET" => model.one_of(&[low, 1, 3, 4, 255, 256, 5_000]),
        _ => old + model.one_of(&[-5_000, -2, -1, 1, 2, 255, i64::MAX.into()]),
    };
    let new = match overflow {
        "SAT" => Some(wanted.clamp(low, low + modulus - 1)),
        "FAIL" if wrap(wanted) != wanted => None,
        _ => Some(wrap(wanted)),
    };
    // The string grows even if the operation fails.
    for (shift, offset) in (start..start + width).rev().enumerate() {
        set_bit(bytes, offset, (new.unwrap_or(old) >> shift) & 1 == 1);
    }
    match new {
        None => Reply::Null,
        Some(_) if operation == "SET" => Reply::Integer(old as i64),
        Some(new) => Reply::Integer(new as i64),
    }
}
