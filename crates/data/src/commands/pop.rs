//! What the list and sorted set commands that pop from one of several keys have in common.

use core::ops::Range;

use super::*;
use crate::blocking::parse_timeout;
use crate::partition::context::typed;

/// The keys of `BLPOP` or `BZPOPMIN`, or the arguments of `LMPOP`, `ZMPOP` or their blocking forms.
pub(super) struct MultiPop {
    keys: Range<usize>,
    pub(super) from_tail: bool,
    pub(super) count: usize,
}

impl MultiPop {
    /// `key ... timeout`
    pub(super) fn single(arguments: &Arguments, from_tail: bool) -> Result<MultiPop, ErrorReply> {
        parse_timeout(argument(arguments, arguments.len() - 1))?;
        Ok(MultiPop { keys: 1..arguments.len() - 1, from_tail, count: 1 })
    }

    /// `[timeout] numkeys key ... end [COUNT count]`, with `numkeys` at index `at`.
    pub(super) fn counted(arguments: &Arguments, at: usize, ends: [&str; 2]) -> Result<MultiPop, ErrorReply> {
        let keys = at + 1..at + 1 + at_least(argument(arguments, at), 1, "numkeys should be greater than 0")?;
        let mut words = Words::new(arguments, keys.end);
        let from_tail = either(words.value()?, ends)?;
        let count = words
            .option("count")
            .map_or(Ok(1), |text| at_least(text, 1, "count should be greater than 0"))?;
        words.finish()?;
        if at > 1 {
            parse_timeout(argument(arguments, 1))?;
        }
        Ok(MultiPop { keys, from_tail, count })
    }

    /// The first key that exists, which must be of this kind.
    pub(super) fn source<'a>(
        &self,
        view: &View<'_>,
        arguments: &'a Arguments,
        kind: Kind,
    ) -> Result<Option<&'a [u8]>, ErrorReply> {
        for key in self.keys.clone().map(|index| argument(arguments, index)) {
            if typed(view.peek(key), kind)?.is_some() {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }
}
