//! This module parses the arguments of the commands that list fields after `FIELDS`. Its error messages are those of Redis.

use super::*;
use crate::commands::expire::{Clock, invalid_time};
use crate::values::hash::deadlines::MAX_FIELD_DEADLINE_MS;

const REPEATED_FIELDS: &str = "FIELDS keyword specified multiple times";
const MISSING_FIELDS: ErrorReply = error("missing FIELDS argument");
const BAD_COUNT: &str = "Number of fields must be a positive integer";
const BAD_NUM_FIELDS: &str = "Parameter `numFields` should be greater than 0";

/// The fields that a command names. Each is followed by its value if `width` is 2.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a> {
    arguments: &'a Arguments,
    first: usize,
    width: usize,
    pub(super) count: usize,
}

impl<'a> Fields<'a> {
    /// Reads `FIELDS numfields field ...`, which are all the arguments after the key.
    pub(super) fn parse_all(arguments: &'a Arguments) -> Result<Fields<'a>, ErrorReply> {
        require(
            is(argument(arguments, 2), "fields"),
            "Mandatory argument FIELDS is missing or not at the right position",
        )?;
        let count = at_least(argument(arguments, 3), 1, BAD_COUNT)?;
        require(
            count == arguments.len() - 4,
            "The `numfields` parameter must match the number of arguments",
        )?;
        Ok(Fields { arguments, first: 4, width: 1, count })
    }

    /// Takes the count and the fields that follow the keyword.
    pub(super) fn take(
        words: &mut Words<'_>,
        arguments: &'a Arguments,
        width: usize,
        bad_count: &'static str,
    ) -> Result<Fields<'a>, ErrorReply> {
        let count = at_least(words.next().unwrap_or_default(), 1, bad_count)?;
        require(i32::try_from(count).is_ok(), bad_count)?;
        require(count * width <= words.left(), "wrong number of arguments")?;
        let first = words.index;
        words.index += count * width;
        Ok(Fields { arguments, first, width, count })
    }

    pub(super) fn names(self) -> impl Iterator<Item = &'a [u8]> + Clone {
        (0..self.count).map(move |index| argument(self.arguments, self.first + index * self.width))
    }

    pub(super) fn pair(self, index: usize) -> (&'a [u8], &'a [u8]) {
        let at = self.first + index * self.width;
        (argument(self.arguments, at), argument(self.arguments, at + 1))
    }
}

#[cold]
fn unknown(word: &[u8]) -> ErrorReply {
    ErrorReply::err(format!("unknown argument: {}", quoted(word)))
}

/// Reads a time as a deadline in stamp time.
fn deadline(write: &mut Write<'_>, clock: Clock, text: &[u8], name: &str) -> Result<u64, ErrorReply> {
    let number = integer_or_error(text)?;
    require(number >= 0, "invalid expire time, must be >= 0")?;
    let view = write.view();
    let unix_ms = clock.milliseconds(number, view.unix_ms(view.at_ms)).map(i64::unsigned_abs);
    let unix_ms = unix_ms.filter(|at| *at <= MAX_FIELD_DEADLINE_MS).ok_or_else(|| invalid_time(name))?;
    let deadline_ms = unix_ms.saturating_add(view.store.clock_offset_ms);
    if clock.relative {
        write.store.note_relative_deadline(deadline_ms);
    }
    Ok(deadline_ms)
}

/// The arguments of `HEXPIRE` and its variants.
pub(super) struct Expire<'a> {
    pub(super) deadline_ms: u64,
    pub(super) conditions: expire::Conditions,
    pub(super) fields: Fields<'a>,
}

impl<'a> Expire<'a> {
    pub(super) fn parse(
        write: &mut Write<'_>,
        arguments: &'a Arguments,
        clock: Clock,
        name: &str,
    ) -> Result<Expire<'a>, ErrorReply> {
        let deadline_ms = deadline(write, clock, argument(arguments, 2), name)?;
        let (mut words, mut fields, mut given) = (Words::new(arguments, 3), None, [false; 4]);
        while let Some(word) = words.next() {
            if is(word, "fields") {
                require(fields.is_none(), REPEATED_FIELDS)?;
                require(words.left() >= 2, "FIELDS requires at least numfields and one field argument")?;
                fields = Some(Fields::take(&mut words, arguments, 1, BAD_NUM_FIELDS)?);
            } else {
                let known = ["nx", "xx", "gt", "lt"].iter().position(|name| is(word, name));
                given[known.ok_or_else(|| unknown(word))?] = true;
            }
        }
        let (fields, [missing, present, greater, less]) = (fields.ok_or(MISSING_FIELDS)?, given);
        // Valkey lets `XX` accompany `GT` or `LT`, as `EXPIRE` does.
        let conflicts = (missing && (present || greater || less)) || (greater && less);
        require(!conflicts, "Multiple condition flags specified")?;
        Ok(Expire { deadline_ms, conditions: expire::Conditions { missing, present, greater, less }, fields })
    }
}

/// What `HGETEX` or `HSETEX` does to deadlines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    Keep,
    Clear,
    Until(u64),
}

/// The arguments of `HGETEX` and `HSETEX`.
pub(super) struct Access<'a> {
    pub(super) lifetime: Lifetime,
    /// `XX` or `NX`: whether the key must exist.
    pub(super) key_exists: Option<bool>,
    /// `FXX` or `FNX`: whether all fields must exist, or none.
    pub(super) fields_exist: Option<bool>,
    pub(super) fields: Fields<'a>,
}

impl<'a> Access<'a> {
    pub(super) fn parse(
        write: &mut Write<'_>,
        arguments: &'a Arguments,
        sets: bool,
    ) -> Result<Access<'a>, ErrorReply> {
        let (name, flag, flagged, default) = match sets {
            true => ("hsetex", "KEEPTTL", Lifetime::Keep, Lifetime::Clear),
            false => ("hgetex", "PERSIST", Lifetime::Clear, Lifetime::Keep),
        };
        let (mut lifetime, mut key_exists, mut fields_exist, mut fields) = (None, None, None, None);
        let mut words = Words::new(arguments, 2);
        while let Some(word) = words.next() {
            let clock = Clock::of_option(word);
            if is(word, "fields") {
                require(fields.is_none(), REPEATED_FIELDS)?;
                if words.is_empty() {
                    return Err(wrong_arity(name));
                }
                let width = 1 + usize::from(sets);
                fields = Some(Fields::take(&mut words, arguments, width, "invalid number of fields")?);
            } else if clock.is_some() || is(word, flag) {
                if lifetime.is_some() {
                    let text = format!("Only one of EX, PX, EXAT, PXAT or {flag} arguments can be specified");
                    return Err(ErrorReply::err(text));
                }
                lifetime = Some(match clock {
                    None => flagged,
                    Some(clock) => {
                        let time = words.next().ok_or(error("missing expire time"))?;
                        Lifetime::Until(deadline(write, clock, time, name)?)
                    }
                });
            } else if sets && let Ok(exist) = either(word, ["fnx", "fxx"]) {
                let is_first = fields_exist.replace(exist).is_none();
                require(is_first, "Only one of FXX or FNX arguments can be specified")?;
            } else if sets && let Ok(exists) = either(word, ["nx", "xx"]) {
                if key_exists.replace(exists) == Some(!exists) {
                    return Err(SYNTAX);
                }
            } else {
                return Err(unknown(word));
            }
        }
        let (lifetime, fields) = (lifetime.unwrap_or(default), fields.ok_or(MISSING_FIELDS)?);
        Ok(Access { lifetime, key_exists, fields_exist, fields })
    }
}
