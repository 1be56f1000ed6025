//! Reading arguments, with Redis's error messages.

use core::ops::Range;

use keypact_resp::{Arguments, ErrorReply, Value};

use crate::integer::{integer, integer_or_error};

pub(crate) const SYNTAX: ErrorReply = error("syntax error");
/// The reply to an internal command that cannot be decoded.
pub const MALFORMED: ErrorReply = ErrorReply::fixed("ERR", "malformed internal entry");
pub(crate) const WRONG_TYPE: ErrorReply =
    ErrorReply::fixed("WRONGTYPE", "Operation against a key holding the wrong kind of value");
pub(crate) const NO_SUCH_KEY: ErrorReply = error("no such key");
pub(crate) const NOT_A_FLOAT: ErrorReply = error("value is not a valid float");
pub(crate) const NOT_FINITE: ErrorReply = error("increment would produce NaN or Infinity");
pub(crate) const OVERFLOW: ErrorReply = error("increment or decrement would overflow");
pub(crate) const BAD_LEX_RANGE: ErrorReply = error("min or max not valid string range item");

/// An error with the code `ERR`.
#[inline]
pub const fn error(message: &'static str) -> ErrorReply {
    ErrorReply::fixed("ERR", message)
}

/// Fails with `message` unless `condition` holds.
#[inline]
pub fn require(condition: bool, message: &'static str) -> Result<(), ErrorReply> {
    if condition { Ok(()) } else { Err(error(message)) }
}

#[cold]
pub(crate) fn wrong_arity(name: &str) -> ErrorReply {
    ErrorReply::err(format!("wrong number of arguments for '{name}' command"))
}

/// Client text as it is quoted in an error.
pub fn quoted(text: &[u8]) -> String {
    crate::arguments::printed(text, 1024)
}

/// Compares a word with a keyword, in any case.
#[inline]
pub fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// False for the first of two keywords, true for the second.
pub fn either(word: &[u8], names: [&str; 2]) -> Result<bool, ErrorReply> {
    names.iter().position(|name| is(word, name)).map(|index| index == 1).ok_or(SYNTAX)
}

pub(crate) fn integer_at(arguments: &Arguments, index: usize) -> Result<i64, ErrorReply> {
    integer_or_error(arguments.get(index).ok_or(SYNTAX)?)
}

/// An integer of at least `min`; anything else fails with `message`.
pub fn at_least(text: &[u8], min: usize, message: &'static str) -> Result<usize, ErrorReply> {
    integer(text)
        .and_then(|number| usize::try_from(number).ok())
        .filter(|number| *number >= min)
        .ok_or(error(message))
}

pub(crate) fn non_negative(text: &[u8]) -> Result<usize, ErrorReply> {
    at_least(text, 0, "value is out of range, must be positive")
}

/// A limit for which 0 means none.
pub(crate) fn zero_is_all(limit: usize) -> usize {
    if limit == 0 { usize::MAX } else { limit }
}

/// An integer that can be negated.
pub(crate) fn symmetric(text: &[u8]) -> Result<i64, ErrorReply> {
    negatable(integer_or_error(text)?)
}

pub(crate) fn negatable(number: i64) -> Result<i64, ErrorReply> {
    require(
        number != i64::MIN,
        "value is out of range, value must between -9223372036854775807 and 9223372036854775807",
    )?;
    Ok(number)
}

/// The ranks from `start` to `stop`, both included; negative ones count from the end.
pub(crate) fn rank_range(start: i64, stop: i64, len: usize) -> Range<usize> {
    let absolute = |rank: i64| if rank < 0 { rank + len as i64 } else { rank };
    let start = absolute(start).max(0);
    let stop = absolute(stop).min(len as i64 - 1);
    if start > stop { 0..0 } else { start as usize..stop as usize + 1 }
}

/// A cursor over the arguments that are left.
pub struct Words<'a> {
    arguments: &'a Arguments,
    pub(crate) index: usize,
}

impl<'a> Words<'a> {
    /// Begins at the argument with this index.
    pub fn new(arguments: &'a Arguments, index: usize) -> Words<'a> {
        Words { arguments, index }
    }

    /// The number of words that have not been taken.
    pub fn left(&self) -> usize {
        self.arguments.len().saturating_sub(self.index)
    }

    /// Whether all words have been taken.
    pub fn is_empty(&self) -> bool {
        self.left() == 0
    }

    /// Takes the next word, which must exist.
    pub fn value(&mut self) -> Result<&'a [u8], ErrorReply> {
        self.next().ok_or(SYNTAX)
    }

    /// Takes the next word as an integer.
    pub fn integer(&mut self) -> Result<i64, ErrorReply> {
        integer_or_error(self.value()?)
    }

    /// Takes the keyword `name` if it is next and at least `values` words follow it.
    pub(crate) fn keyword(&mut self, name: &str, values: usize) -> bool {
        let found = self.left() > values && self.arguments.get(self.index).is_some_and(|word| is(word, name));
        self.index += usize::from(found);
        found
    }

    /// Takes the next word if it is this keyword.
    pub fn flag(&mut self, name: &str) -> bool {
        self.keyword(name, 0)
    }

    /// Takes the keyword `name` and returns its value, if both are next.
    pub fn option(&mut self, name: &str) -> Option<&'a [u8]> {
        if self.keyword(name, 1) { self.next() } else { None }
    }

    /// Takes any run of these flags, and returns which were given.
    #[inline]
    pub fn flags<const N: usize>(&mut self, names: [&str; N]) -> [bool; N] {
        let mut given = [false; N];
        while let Some(word) = self.arguments.get(self.index)
            && let Some(index) = names.iter().position(|name| is(word, name))
        {
            (given[index], self.index) = (true, self.index + 1);
        }
        given
    }

    pub(crate) fn pair(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        self.next().zip(self.next())
    }

    /// Fails if a word is left.
    pub fn finish(&self) -> Result<(), ErrorReply> {
        if self.is_empty() { Ok(()) } else { Err(SYNTAX) }
    }
}

impl<'a> Iterator for Words<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        self.arguments.get(self.index).inspect(|_| self.index += 1)
    }
}

/// At most `limit` bytes of client text, up to a zero byte, where C strings end.
pub(crate) fn printed(text: &[u8], limit: usize) -> String {
    let end = text.iter().take(limit).position(|&byte| byte == 0).unwrap_or(text.len().min(limit));
    String::from_utf8_lossy(&text[..end]).into_owned()
}

/// What handlers return. An error changes nothing.
pub type Reply = Result<Value, ErrorReply>;

/// A command's arguments by index: [`crate::Command`] has checked how many there are.
#[inline]
pub fn argument(arguments: &Arguments, index: usize) -> &[u8] {
    arguments.get(index).expect("the table's arity holds for every Command")
}
