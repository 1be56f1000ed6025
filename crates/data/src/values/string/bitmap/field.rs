//! This module implements `BITFIELD`. A field spans at most nine bytes, so it is read and computed in 128 bits.

use super::*;

const BAD_TYPE: ErrorReply =
    error("Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.");

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

struct Operation {
    signed: bool,
    width: usize,
    offset: usize,
    action: Action,
    overflow: Overflow,
}

fn parse(max_bytes: usize, arguments: &Arguments) -> Result<Vec<Operation>, ErrorReply> {
    let (mut words, mut operations, mut overflow) = (Words::new(arguments, 2), Vec::new(), Overflow::Wrap);
    while !words.is_empty() {
        if let Some(word) = words.option("overflow") {
            let modes = [("wrap", Overflow::Wrap), ("sat", Overflow::Saturate), ("fail", Overflow::Fail)];
            overflow = modes
                .iter()
                .find(|(name, _)| is(word, name))
                .ok_or(error("Invalid OVERFLOW type specified"))?
                .1;
            continue;
        }
        let (name, _) = [("get", 2), ("set", 3), ("incrby", 3)]
            .into_iter()
            .find(|(name, values)| words.keyword(name, *values))
            .ok_or(SYNTAX)?;
        let (signed, width) = match words.value()?.split_first().map(|(sign, width)| (sign, integer(width))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width as usize),
            Some((b'u', Some(width @ 1..=63))) => (false, width as usize),
            _ => return Err(BAD_TYPE),
        };
        let offset = match words.value()? {
            [b'#', index @ ..] => bit_offset(max_bytes, index, width)?,
            text => bit_offset(max_bytes, text, 1)?,
        };
        let action = match name {
            "get" => Action::Get,
            "set" => Action::Set(words.integer()?),
            _ => Action::Add(words.integer()?),
        };
        operations.push(Operation { signed, width, offset, action, overflow });
    }
    Ok(operations)
}

impl Operation {
    fn bytes(&self) -> Range<usize> {
        self.offset / 8..(self.offset + self.width).div_ceil(8)
    }

    /// The field's bytes, at the top of a big-endian number.
    fn window(&self, text: Text<'_>) -> i128 {
        let (mut window, bytes) = ([0; 16], text.read(self.bytes()));
        window[..bytes.len()].copy_from_slice(&bytes);
        i128::from_be_bytes(window)
    }

    fn shift(&self) -> usize {
        128 - self.offset % 8 - self.width
    }

    fn mask(&self) -> i128 {
        (1 << self.width) - 1
    }

    fn min(&self) -> i128 {
        if self.signed { -1 << (self.width - 1) } else { 0 }
    }

    fn wrap(&self, value: i128) -> i128 {
        ((value - self.min()) & self.mask()) + self.min()
    }

    fn get(&self, window: i128) -> i128 {
        self.wrap(window >> self.shift())
    }

    /// The value to store; `None` if it overflows under `FAIL`.
    fn apply(&self, old: i128) -> Option<i128> {
        let exact = match self.action {
            Action::Get => old,
            Action::Set(value) if self.signed => value.into(),
            Action::Set(value) => value.cast_unsigned().into(),
            Action::Add(increment) => old + i128::from(increment),
        };
        match self.overflow {
            Overflow::Wrap => Some(self.wrap(exact)),
            Overflow::Saturate => Some(exact.clamp(self.min(), self.min() + self.mask())),
            Overflow::Fail => (self.wrap(exact) == exact).then_some(exact),
        }
    }
}

pub(super) fn bitfield_ro(view: &View<'_>, arguments: &Arguments) -> Reply {
    let operations = parse(view.store.limits.string_bytes(true), arguments)?;
    require(
        operations.iter().all(|field| field.action == Action::Get),
        "BITFIELD_RO only supports the GET subcommand",
    )?;
    let text = view.text(argument(arguments, 1))?;
    Ok(array(operations.iter().map(|field| Value::Integer(field.get(field.window(text)) as i64))))
}

pub(super) fn bitfield(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (key, operations) =
        (argument(arguments, 1), parse(write.store.limits.string_bytes(write.extended), arguments)?);
    let end = operations
        .iter()
        .filter(|field| field.action != Action::Get)
        .map(|field| field.bytes().end)
        .max()
        .unwrap_or(0);
    let limit = *write.store.change_count() + 1;
    // Growing first means that no later step can fail.
    let grows = end > write.view().text(key)?.len();
    if grows {
        write.patch(key, end, &[])?;
    }
    let (mut replies, mut changed) = (Vec::new(), false);
    for field in operations {
        let window = field.window(write.view().text(key)?);
        let old = field.get(window);
        let Some(new) = field.apply(old) else {
            replies.push(Value::Null);
            continue;
        };
        if new != old {
            let window = window ^ ((old ^ new) & field.mask()) << field.shift();
            write.patch(key, field.bytes().start, &window.to_be_bytes()[..field.bytes().len()])?;
        }
        changed |= new != old || (grows && field.action != Action::Get);
        replies.push(Value::Integer(if matches!(field.action, Action::Set(_)) { old } else { new } as i64));
    }
    // However many steps it took, the key changed once.
    let changes = write.store.change_count();
    *changes = limit.min(*changes);
    if changed {
        write.store.notify(Class::String, "setbit", key);
    }
    Ok(array(replies))
}

/// About the last byte that a `BITFIELD` writes. An offset in fields counts as if they had the greatest width.
pub(crate) fn written_end(arguments: &Arguments) -> Option<usize> {
    let is_write = |index: &usize| is_any(argument(arguments, *index), &["set", "incrby"]);
    let ends = (2..arguments.len()).filter(is_write).filter_map(|index| match arguments.get(index + 2)? {
        [b'#', field @ ..] => Some(non_negative(field).ok()?.saturating_mul(8)),
        bits => Some(non_negative(bits).ok()? / 8),
    });
    ends.max()
}

/// Each operation may fill or copy a page.
pub(super) fn cost(meter: &Meter<'_>) -> Estimate {
    let Some(end) = written_end(meter.arguments) else { return Ok(0.0) };
    let touched_bytes = end.min(meter.arguments.len() / 4 * PAGE_BYTES);
    Ok(cost::extends_string(meter, end)? + touched_bytes.saturating_sub(PAGE_BYTES) as f64 * BYTE)
}
