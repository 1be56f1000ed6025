//! This module parses the options of `SET`, `MSETEX` and `GETEX`. The commands share one parser, and [`Accepts`] selects
//! what it allows.

use keypact_resp::{Arguments, ErrorReply};

use super::compare::Comparison;
use crate::arguments::{SYNTAX, argument};
use crate::commands::expire::{Clock, Expiry};

/// The command whose options are parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accepts {
    /// `SET` as in Redis 7.0.
    Set,
    /// `SET` with `IFEQ` and the other comparisons.
    RevisedSet,
    MSetEx,
    GetEx,
}

impl Accepts {
    pub(crate) fn set(revised: bool) -> Accepts {
        if revised { Accepts::RevisedSet } else { Accepts::Set }
    }
}

/// Whether a `SET` has `IFEQ` or another comparison.
pub(crate) fn compares(arguments: &Arguments) -> bool {
    (3..arguments.len()).any(|index| Comparison::of_option(argument(arguments, index)).is_some())
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Always,
    Missing,
    Present,
    /// A comparison with the argument at this index.
    Compare(Comparison, usize),
}

pub(crate) struct Options {
    pub(crate) condition: Condition,
    pub(crate) get: bool,
    pub(crate) keep_ttl: bool,
    pub(crate) expiry: Expiry,
}

impl Options {
    /// Reads the arguments from `from` on. Options that exclude each other are a syntax error; the same one twice is
    /// not, and the last counts.
    pub(crate) fn parse(arguments: &Arguments, from: usize, accepts: Accepts) -> Result<Options, ErrorReply> {
        let mut options =
            Options { condition: Condition::Always, get: false, keep_ttl: false, expiry: Expiry::Untouched };
        let mut index = from;
        while index < arguments.len() {
            let option = argument(arguments, index);
            if accepts != Accepts::GetEx && options.take_of_set(option, accepts)? {
                index += 1;
            } else if accepts == Accepts::RevisedSet
                && index + 1 < arguments.len()
                && let Some(comparison) = Comparison::of_option(option)
            {
                options.condition = options.condition.or(Condition::Compare(comparison, index + 1))?;
                index += 2;
            } else if accepts == Accepts::GetEx && option.eq_ignore_ascii_case(b"persist") {
                if matches!(options.expiry, Expiry::At(..)) {
                    return Err(SYNTAX);
                }
                options.expiry = Expiry::Persist;
                index += 1;
            } else {
                options.take_expiry(option, index + 1, arguments.len())?;
                index += 2;
            }
        }
        Ok(options)
    }

    /// Takes one of the options that `GETEX` lacks. Returns whether the word was such an option.
    fn take_of_set(&mut self, option: &[u8], accepts: Accepts) -> Result<bool, ErrorReply> {
        if option.eq_ignore_ascii_case(b"nx") {
            self.condition = self.condition.or(Condition::Missing)?;
        } else if option.eq_ignore_ascii_case(b"xx") {
            self.condition = self.condition.or(Condition::Present)?;
        } else if accepts != Accepts::MSetEx && option.eq_ignore_ascii_case(b"get") {
            self.get = true;
        } else if option.eq_ignore_ascii_case(b"keepttl") {
            if self.expiry != Expiry::Untouched {
                return Err(SYNTAX);
            }
            self.keep_ttl = true;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Takes an expiry, whose number is at `value`.
    fn take_expiry(&mut self, option: &[u8], value: usize, count: usize) -> Result<(), ErrorReply> {
        let clock = Clock::of_option(option).filter(|_| value < count && !self.keep_ttl).ok_or(SYNTAX)?;
        match self.expiry {
            Expiry::Persist => return Err(SYNTAX),
            Expiry::At(before, _) if before != clock => return Err(SYNTAX),
            Expiry::At(..) | Expiry::Untouched => self.expiry = Expiry::At(clock, value),
        }
        Ok(())
    }
}

impl Condition {
    fn or(self, other: Condition) -> Result<Condition, ErrorReply> {
        match (self, other) {
            (Condition::Compare(before, _), Condition::Compare(after, _)) if before == after => Ok(other),
            _ if self == Condition::Always || self == other => Ok(other),
            _ => Err(SYNTAX),
        }
    }
}
