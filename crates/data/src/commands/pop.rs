//! What the list and sorted set commands that pop from one of several keys have in common.

use core::ops::Range;

use super::*;
use crate::command::context::typed;
use crate::commands::blocking::parse_timeout;

/// The keys of `BLPOP` or `BZPOPMIN`, or the arguments of `LMPOP`, `ZMPOP` or their blocking forms.
pub(crate) struct MultiPop {
    keys: Range<usize>,
    pub(crate) from_tail: bool,
    pub(crate) count: usize,
}

impl MultiPop {
    /// `key ... timeout`
    pub(crate) fn single(
        arguments: &Arguments,
        from_tail: bool,
        revised: bool,
    ) -> Result<MultiPop, ErrorReply> {
        parse_timeout(argument(arguments, arguments.len() - 1), revised)?;
        Ok(MultiPop { keys: 1..arguments.len() - 1, from_tail, count: 1 })
    }

    /// `[timeout] numkeys key ... end [COUNT count]`, with `numkeys` at index `at`.
    pub(crate) fn counted(
        arguments: &Arguments,
        at: usize,
        ends: [&str; 2],
        revised: bool,
    ) -> Result<MultiPop, ErrorReply> {
        let keys = at + 1..at + 1 + at_least(argument(arguments, at), 1, "numkeys should be greater than 0")?;
        let mut words = Words::new(arguments, keys.end);
        let from_tail = either(words.value()?, ends)?;
        let count = words
            .option("count")
            .map_or(Ok(1), |text| at_least(text, 1, "count should be greater than 0"))?;
        words.finish()?;
        if at > 1 {
            parse_timeout(argument(arguments, 1), revised)?;
        }
        Ok(MultiPop { keys, from_tail, count })
    }

    /// The first key that exists, which must be of this kind.
    pub(crate) fn source<'a>(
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

/// Taking `count` elements from one end.
fn take_ns(collection: &Collection<'_>, count: usize, from_tail: bool) -> f64 {
    let each_ns = if collection.kind() == Kind::SortedSet { 2.0 * ITEM + SCORE + TREE_READ } else { ITEM };
    cost::range_ns(collection, collection.end(count, from_tail), each_ns)
}

/// `key [count]`
pub(crate) fn cost(meter: &Meter<'_>, kind: Kind, from_tail: bool) -> Estimate {
    let count = meter.arguments.get(2).map_or(Ok(1), non_negative)?;
    Ok(if meter.is_few(count) { 0.0 } else { take_ns(&meter.first(kind)?, count, from_tail) })
}

/// The most that it costs to take from one of `keys`. Earlier commands of the entry may empty the first that exists.
fn source_ns(
    meter: &Meter<'_>,
    keys: impl Iterator<Item = usize>,
    take: impl Fn(&Collection<'_>) -> f64,
) -> f64 {
    let mut most_ns = 0.0f64;
    for key in keys.map(|index| meter.argument(index)) {
        let Some(slot) = meter.slot(key).filter(|slot| !slot.is_string()) else { continue };
        most_ns = most_ns.max(take(&slot.collection()));
        if meter.written_ns(key) == 0.0 {
            break;
        }
    }
    most_ns
}

/// For commands that take or move one element from either end.
pub(crate) fn end_cost(meter: &Meter<'_>) -> Estimate {
    let ends = |source: &Collection<'_>| take_ns(source, 1, false) + take_ns(source, 1, true);
    Ok(2.0 * source_ns(meter, meter.command.key_indices(), ends))
}

/// `LMPOP`, `ZMPOP` and their blocking forms.
pub(crate) fn multi_cost(meter: &Meter<'_>, at: usize, ends: [&str; 2]) -> Estimate {
    let MultiPop { keys, from_tail, count } = MultiPop::counted(meter.arguments, at, ends, false)?;
    Ok(if meter.is_few(count) {
        0.0
    } else {
        source_ns(meter, keys, |source| take_ns(source, count, from_tail))
    })
}
