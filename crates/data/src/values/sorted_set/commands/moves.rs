//! This module implements `ZMOVE`. The change feed and keyspace notifications show it as a `ZREM` followed by a `ZADD`.

use core::ops::Range;

use super::range::{Bounds, Ranked};
use super::*;

/// `source destination <MIN | MAX | BYSCORE min max> [COUNT count]`
pub(crate) struct ScoredMove<'a> {
    /// Without `BYSCORE`, all members are candidates.
    scores: Option<Bounds<'a>>,
    /// The highest members move, and the reply begins with the highest.
    pub(crate) descending: bool,
    count: usize,
}

impl<'a> ScoredMove<'a> {
    pub(crate) fn parse(arguments: &'a Arguments) -> Result<ScoredMove<'a>, ErrorReply> {
        let mut words = Words::new(arguments, 3);
        let mut call = if words.keyword("byscore", 2) {
            let scores = Some(Bounds::parse(By::Score, words.value()?, words.value()?)?);
            ScoredMove { scores, descending: false, count: usize::MAX }
        } else {
            ScoredMove { scores: None, descending: either(words.value()?, ["min", "max"])?, count: 1 }
        };
        if let Some(text) = words.option("count") {
            call.count = at_least(text, 1, "count should be greater than 0")?;
        }
        words.finish().map(|()| call)
    }

    /// The ranks that leave the source.
    pub(crate) fn ranks(&self, source: &impl Ranked) -> Range<usize> {
        let all = self.scores.as_ref().map_or(0..source.member_count(), |scores| scores.ranks(source));
        let count = self.count.min(all.len());
        if self.descending { all.end - count..all.end } else { all.start..all.start + count }
    }

    /// The arguments after the key of a `ZRANGE` that lists the same members with their scores.
    pub(crate) fn as_range(&self, arguments: &Arguments) -> Vec<Vec<u8>> {
        let count = i64::try_from(self.count).unwrap_or(i64::MAX);
        let (last, count) = ((count - 1).to_string(), count.to_string());
        let words: &[&[u8]] = match self.scores {
            Some(_) => &[
                argument(arguments, 4),
                argument(arguments, 5),
                b"byscore",
                b"limit",
                b"0",
                count.as_bytes(),
            ],
            None if self.descending => &[b"0", last.as_bytes(), b"rev"],
            None => &[b"0", last.as_bytes()],
        };
        words.iter().map(|word| word.to_vec()).chain([b"withscores".to_vec()]).collect()
    }
}

pub(super) fn zmove(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (call, view) = (ScoredMove::parse(arguments)?, write.view());
    let (source, destination, set) =
        (argument(arguments, 1), argument(arguments, 2), sorted_set(&view, arguments)?);
    if !set.is_empty() {
        view.collection(destination, Kind::SortedSet)?;
    }
    let ranks = call.ranks(&set);
    if ranks.is_empty() || source == destination {
        return Ok(Value::NullArray);
    }
    view.check_taken(&set, ranks.clone())?;
    write.charge_recorded(|_| set.bytes_in(ranks.clone()));
    let format = ScoreFormat::of(&view);
    let moved: Vec<(Value, f64)> =
        set.scored(ranks.clone(), call.descending).map(|(member, score)| (copied(member), score)).collect();
    drop(set);
    let members: Vec<Scored<'_>> =
        moved.iter().filter_map(|(member, score)| Some((member.as_bytes()?, *score))).collect();
    let remove = |set: &mut Collection<'_>| {
        set.remove_members(ranks);
        Ok(())
    };
    write.edit_described(source, Kind::SortedSet, "zrem", remove, |edit, ()| {
        edit.add_many(Operation::RemoveScored, members.iter().map(|(member, _)| *member))
    })?;
    add_members(write, destination, &members, AddOptions::default())?;
    Ok(pairs(true, moved.into_iter().map(|(member, score)| [member, format.reply(score)])))
}

pub(super) fn cost(meter: &Meter<'_>) -> Estimate {
    let call = ScoredMove::parse(meter.arguments)?;
    if meter.is_few(call.count) {
        return Ok(0.0);
    }
    let set = meter.first(Kind::SortedSet)?;
    let ranks = call.ranks(&set);
    meter.share(cost::range_ns(&set, ranks.clone(), ITEM + SCORE));
    Ok(2.0 * cost::range_ns(&set, ranks, ITEM + SCORE + TREE_WRITE))
}
