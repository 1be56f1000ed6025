//! Commands on expiry, and how their numbers become deadlines.

use super::*;
use crate::store::Location;

/// What `SET` and `GETEX` are to do with a key's deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    Untouched,
    Persist,
    /// To be read with this clock from the argument at this index.
    At(Clock, usize),
}

/// How a client's number means a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Clock {
    seconds: bool,
    pub(crate) relative: bool,
}

impl Clock {
    pub(crate) const SECONDS: Clock = Clock { seconds: true, relative: true };
    pub(crate) const MILLISECONDS: Clock = Clock { seconds: false, relative: true };
    pub(crate) const UNIX_SECONDS: Clock = Clock { seconds: true, relative: false };
    pub(crate) const UNIX_MILLISECONDS: Clock = Clock { seconds: false, relative: false };

    /// The clock of `EX`, `PX`, `EXAT` or `PXAT`.
    pub(crate) fn of_option(option: &[u8]) -> Option<Clock> {
        let clocks = [
            (&b"ex"[..], Clock::SECONDS),
            (b"px", Clock::MILLISECONDS),
            (b"exat", Clock::UNIX_SECONDS),
            (b"pxat", Clock::UNIX_MILLISECONDS),
        ];
        clocks.iter().find(|(name, _)| option.eq_ignore_ascii_case(name)).map(|&(_, clock)| clock)
    }

    /// The Unix time in milliseconds that `number` means at `stamp_ms`, unless it leaves 64 bits.
    pub(crate) fn milliseconds(self, number: i64, stamp_ms: u64) -> Option<i64> {
        let number = if self.seconds { number.checked_mul(1000)? } else { number };
        if self.relative { number.checked_add(i64::try_from(stamp_ms).ok()?) } else { Some(number) }
    }

    /// The deadline where only positive numbers make sense: `SET`, `SETEX`, `PSETEX`, `GETEX`.
    pub(crate) fn positive_deadline(self, text: &[u8], stamp_ms: u64, name: &str) -> Result<u64, ErrorReply> {
        let number = integer_or_error(text)?;
        let deadline = if number > 0 { self.milliseconds(number, stamp_ms) } else { None };
        deadline.and_then(|at| u64::try_from(at).ok()).ok_or_else(|| invalid_time(name))
    }
}

#[cold]
pub(crate) fn invalid_time(name: &str) -> ErrorReply {
    ErrorReply::err(format!("invalid expire time in '{name}' command"))
}

impl Write<'_> {
    /// What to add to a time read with `clock` to get stamp time.
    fn offset_ms(&self, clock: Clock) -> u64 {
        if clock.relative { 0 } else { self.store.clock_offset_ms }
    }

    /// [`Clock::positive_deadline`] in stamp time.
    pub(crate) fn deadline(&mut self, clock: Clock, text: &[u8], name: &str) -> Result<u64, ErrorReply> {
        let deadline = clock.positive_deadline(text, self.stamp_ms, name)?;
        if clock.relative {
            self.store.note_relative_deadline(deadline);
        }
        Ok(deadline.saturating_add(self.offset_ms(clock)))
    }

    /// Sets the deadline of an existing key. A past deadline deletes it.
    pub(crate) fn expire_at(&mut self, at: Location, key: &[u8], deadline: i128) {
        if deadline <= self.stamp_ms.into() {
            self.delete(key);
            return;
        }
        self.store.set_deadline(at, key, Some(u64::try_from(deadline).unwrap_or(u64::MAX)));
        self.store.notify(Class::Generic, "expire", key);
    }

    /// Removes a key's deadline; returns whether it had one.
    pub(crate) fn persist(&mut self, key: &[u8]) -> bool {
        let expires = self.view().peek(key).and_then(Slot::deadline).is_some();
        if expires {
            self.store.set_deadline(self.store.locate(key), key, None);
            self.store.notify(Class::Generic, "persist", key);
        }
        expires
    }
}

/// The conditions after `EXPIRE key seconds`.
#[derive(Default)]
pub(crate) struct Conditions {
    pub(crate) missing: bool,
    pub(crate) present: bool,
    pub(crate) greater: bool,
    pub(crate) less: bool,
}

impl Conditions {
    pub(crate) fn parse(arguments: &Arguments) -> Result<Conditions, ErrorReply> {
        let mut conditions = Conditions::default();
        for option in arguments.iter().skip(3) {
            let known = [
                (&b"nx"[..], &mut conditions.missing),
                (b"xx", &mut conditions.present),
                (b"gt", &mut conditions.greater),
                (b"lt", &mut conditions.less),
            ];
            match known.into_iter().find(|(name, _)| option.eq_ignore_ascii_case(name)) {
                Some((_, condition)) => *condition = true,
                None => return Err(unsupported(option)),
            }
        }
        let Conditions { missing, present, greater, less } = conditions;
        if missing && (present || greater || less) {
            return Err(ErrorReply::err("NX and XX, GT or LT options at the same time are not compatible"));
        }
        if greater && less {
            return Err(ErrorReply::err("GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// Whether a key with deadline `before` may get `after`. A key that lives on counts as one with an infinite deadline.
    pub(crate) fn allow(&self, before: Option<u64>, after: impl Into<i128>) -> bool {
        let after = after.into();
        let greater = before.is_some_and(|before| after > i128::from(before));
        let less = before.is_none_or(|before| after < i128::from(before));
        (!self.missing || before.is_none())
            && (!self.present || before.is_some())
            && (!self.greater || greater)
            && (!self.less || less)
    }
}

#[cold]
fn unsupported(option: &[u8]) -> ErrorReply {
    let end = option.iter().position(|&byte| byte == 0).unwrap_or(option.len());
    ErrorReply::err(format!("Unsupported option {}", String::from_utf8_lossy(&option[..end])))
}

pub(crate) fn expire(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    change(write, arguments, Clock::SECONDS, "expire")
}

pub(crate) fn pexpire(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    change(write, arguments, Clock::MILLISECONDS, "pexpire")
}

pub(crate) fn expireat(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    change(write, arguments, Clock::UNIX_SECONDS, "expireat")
}

pub(crate) fn pexpireat(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    change(write, arguments, Clock::UNIX_MILLISECONDS, "pexpireat")
}

fn change(write: &mut Write<'_>, arguments: &Arguments, clock: Clock, name: &str) -> Reply {
    let conditions = Conditions::parse(arguments)?;
    let number = integer_or_error(argument(arguments, 2))?;
    let deadline = clock.milliseconds(number, write.stamp_ms).ok_or_else(|| invalid_time(name))?;
    let deadline = i128::from(deadline) + i128::from(write.offset_ms(clock));
    let key = argument(arguments, 1);
    let at = write.store.locate(key);
    let Some(before) = write.store.visible(at, key, write.stamp_ms).map(Slot::deadline) else {
        return Ok(Value::Integer(0));
    };
    if !conditions.allow(before, deadline) {
        return Ok(Value::Integer(0));
    }
    if clock.relative {
        write.store.note_relative_deadline(deadline.try_into().unwrap_or(0));
    }
    write.expire_at(at, key, deadline);
    Ok(Value::Integer(1))
}

pub(crate) fn persist(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    Ok(number(write.persist(argument(arguments, 1))))
}

pub(crate) fn ttl(view: &View<'_>, arguments: &Arguments) -> Reply {
    // Rounded to the nearest second.
    Ok(remaining(view, arguments, |deadline| deadline.saturating_sub(view.now_ms).saturating_add(500) / 1000))
}

pub(crate) fn pttl(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(remaining(view, arguments, |deadline| deadline.saturating_sub(view.now_ms)))
}

pub(crate) fn expiretime(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(remaining(view, arguments, |deadline| view.unix_ms(deadline).saturating_add(500) / 1000))
}

pub(crate) fn pexpiretime(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(remaining(view, arguments, |deadline| view.unix_ms(deadline)))
}

/// -2: no such key; -1: it lives on.
fn remaining(view: &View<'_>, arguments: &Arguments, show: impl Fn(u64) -> u64) -> Value {
    let key = argument(arguments, 1);
    let slot = view.peek(key);
    Value::Integer(match slot.map(Slot::deadline) {
        None => -2,
        Some(None) => -1,
        Some(Some(deadline)) => show(deadline) as i64,
    })
}
