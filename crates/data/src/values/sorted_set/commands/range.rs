//! These commands work on a range of a sorted set. Every kind of bound is first turned into ranks. For example, with the
//! scores 1, 2, 2 and 5, the bounds `(1` and `2` select the ranks `1..3`.

use core::ops::Range;

use super::*;
use crate::containers::packed;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    Rank,
    Score,
    Member,
}

/// A sorted set in which bounds can be found.
pub(crate) trait Ranked {
    fn member_count(&self) -> usize;
    /// The number of members with a score below `score`, or also equal to it.
    fn below_score(&self, score: f64, or_equal: bool) -> usize;
    /// The number of members that sort below the given member, or also equal to it.
    fn below_member(&self, member: &[u8], or_equal: bool) -> usize;
}

impl Ranked for Collection<'_> {
    fn member_count(&self) -> usize {
        self.len()
    }

    fn below_score(&self, score: f64, or_equal: bool) -> usize {
        self.count_below_score(score, or_equal)
    }

    fn below_member(&self, member: &[u8], or_equal: bool) -> usize {
        self.count_below_member(member, or_equal)
    }
}

/// A place between two members. The flag puts it after those that equal the value.
pub(crate) enum Cut<'a> {
    Start,
    End,
    Score(f64, bool),
    Member(&'a [u8], bool),
}

impl<'a> Cut<'a> {
    fn parse(by: By, text: &'a [u8], is_max: bool) -> Result<Cut<'a>, ErrorReply> {
        let after = text.starts_with(b"(") != is_max;
        match (by, text) {
            (By::Score, [b'(', score @ ..] | score) => float::parse_lenient(score)
                .map(|score| Cut::Score(score, after))
                .ok_or(error("min or max is not a float")),
            (_, b"-") => Ok(Cut::Start),
            (_, b"+") => Ok(Cut::End),
            (_, [b'(' | b'[', member @ ..]) => Ok(Cut::Member(member, after)),
            _ => Err(BAD_LEX_RANGE),
        }
    }

    fn rank(&self, set: &impl Ranked) -> usize {
        match *self {
            Cut::Start => 0,
            Cut::End => set.member_count(),
            Cut::Score(score, after) => set.below_score(score, after),
            Cut::Member(member, after) => set.below_member(member, after),
        }
    }
}

pub(crate) enum Bounds<'a> {
    Ranks(i64, i64),
    Cuts(Cut<'a>, Cut<'a>),
}

impl<'a> Bounds<'a> {
    pub(crate) fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Bounds<'a>, ErrorReply> {
        Ok(match by {
            By::Rank => Bounds::Ranks(integer_or_error(min)?, integer_or_error(max)?),
            _ => Bounds::Cuts(Cut::parse(by, min, false)?, Cut::parse(by, max, true)?),
        })
    }

    pub(crate) fn ranks(&self, set: &impl Ranked) -> Range<usize> {
        match self {
            Bounds::Ranks(start, stop) => rank_range(*start, *stop, set.member_count()),
            Bounds::Cuts(min, max) => {
                let start = min.rank(set);
                start..max.rank(set).max(start)
            }
        }
    }
}

pub(crate) struct Query<'a> {
    bounds: Bounds<'a>,
    pub(crate) descending: bool,
    pub(crate) with_scores: bool,
    offset: i64,
    count: i64,
}

impl<'a> Query<'a> {
    /// `fixed` is what an older command's name implies; it then refuses `BYSCORE`, `BYLEX` and `REV`.
    pub(crate) fn parse(
        mut words: Words<'a>,
        fixed: Option<(By, bool)>,
        stores: bool,
    ) -> Result<Query<'a>, ErrorReply> {
        let (first, second) = (words.value()?, words.value()?);
        let ((mut by, mut descending), mut with_scores, mut offset, mut count) =
            (fixed.unzip(), false, 0, -1);
        while !words.is_empty() {
            if !stores && words.flag("withscores") {
                with_scores = true;
            } else if words.keyword("limit", 2) {
                (offset, count) = (words.integer()?, words.integer()?);
            } else if descending.is_none() && words.flag("rev") {
                descending = Some(true);
            } else if by.is_none() {
                by = Some(if either(words.value()?, ["byscore", "bylex"])? { By::Member } else { By::Score });
            } else {
                return Err(SYNTAX);
            }
        }
        let (by, descending) = (by.unwrap_or(By::Rank), descending.unwrap_or(false));
        require(
            count == -1 || by != By::Rank,
            "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        )?;
        require(
            !with_scores || by != By::Member,
            "syntax error, WITHSCORES not supported in combination with BYLEX",
        )?;
        let (min, max) = if descending && by != By::Rank { (second, first) } else { (first, second) };
        Ok(Query { bounds: Bounds::parse(by, min, max)?, descending, with_scores, offset, count })
    }

    pub(crate) fn ranks(&self, set: &impl Ranked) -> Range<usize> {
        let ranks = self.bounds.ranks(set);
        let (within, skip, take) = match self.bounds {
            Bounds::Ranks(..) => (0..set.member_count(), ranks.start, ranks.len()),
            Bounds::Cuts(..) => {
                // A negative offset selects nothing, a negative count everything.
                let [offset, count] =
                    [self.offset, self.count].map(|given| usize::try_from(given).unwrap_or(usize::MAX));
                let skip = offset.min(ranks.len());
                (ranks.clone(), skip, count.min(ranks.len() - skip))
            }
        };
        let start = if self.descending { within.end - skip - take } else { within.start + skip };
        start..start + take
    }
}

pub(super) fn list(view: &View<'_>, arguments: &Arguments, fixed: Option<(By, bool)>) -> Reply {
    let (query, set) = (Query::parse(Words::new(arguments, 2), fixed, false)?, sorted_set(view, arguments)?);
    let ranks = query.ranks(&set);
    view.check_range(&set, ranks.clone())?;
    Ok(members_reply(view, set.scored(ranks, query.descending), query.with_scores))
}

pub(super) fn store(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let query = Query::parse(Words::new(arguments, 3), None, true)?;
    let result = write
        .view()
        .collection(argument(arguments, 2), Kind::SortedSet)
        .map(|set| Collection::of_members(set.scored(query.ranks(&set), false).collect()))?;
    Ok(write.store_result(argument(arguments, 1), "zrangestore", result))
}

pub(super) fn count(view: &View<'_>, arguments: &Arguments, by: By) -> Reply {
    let bounds = Bounds::parse(by, argument(arguments, 2), argument(arguments, 3))?;
    Ok(number(bounds.ranks(&sorted_set(view, arguments)?).len()))
}

pub(super) fn remove(write: &mut Write<'_>, arguments: &Arguments, by: By, event: &'static str) -> Reply {
    let bounds = Bounds::parse(by, argument(arguments, 2), argument(arguments, 3))?;
    write.charge_recorded(|view| {
        sorted_set(view, arguments).map_or(0, |set| set.bytes_in(bounds.ranks(&set)))
    });
    let is_recording = write.store.is_recording();
    let remove = |set: &mut Collection<'_>| {
        let (ranks, mut members) = (bounds.ranks(set), Vec::new());
        if is_recording {
            set.scored(ranks.clone(), false)
                .for_each(|(member, _)| packed::push(&mut members, (member, &[])));
        }
        set.remove_members(ranks.clone());
        Ok((ranks.len(), members))
    };
    let describe = |edit: &mut Edit<'_>, (_, members): &(usize, Vec<u8>)| {
        edit.add_many(Operation::RemoveScored, packed::Reader(members).map(|(member, _)| member))
    };
    Ok(number(write.edit_described(argument(arguments, 1), Kind::SortedSet, event, remove, describe)?.0))
}

pub(super) fn list_cost(meter: &Meter<'_>, fixed: Option<(By, bool)>) -> Estimate {
    let query = Query::parse(Words::new(meter.arguments, 2), fixed, false)?;
    if usize::try_from(query.count).is_ok_and(|count| meter.is_few(count)) {
        return Ok(0.0);
    }
    let set = meter.first(Kind::SortedSet)?;
    Ok(cost::range_ns(&set, query.ranks(&set), if query.with_scores { ITEM + SCORE } else { ITEM }))
}

pub(super) fn store_cost(meter: &Meter<'_>) -> Estimate {
    let query = Query::parse(Words::new(meter.arguments, 3), None, true)?;
    let set = meter.collection(meter.argument(2), Kind::SortedSet)?;
    Ok(cost::range_ns(&set, query.ranks(&set), SORTED_ITEM))
}

/// Removing most members rebuilds the index from the others.
pub(super) fn remove_cost(meter: &Meter<'_>, by: By) -> Estimate {
    let (bounds, set) =
        (Bounds::parse(by, meter.argument(2), meter.argument(3))?, meter.first(Kind::SortedSet)?);
    let ranks = bounds.ranks(&set);
    let changed = ranks.len().min(set.len() - ranks.len());
    let recorded_ns = if meter.store.has_feed() { cost::range_ns(&set, ranks.clone(), ITEM) } else { 0.0 };
    // Each removal can rewrite a run of the index.
    let disk_ns = (2.0 * cost::disk_ns(&set, set.len())).min(ranks.len() as f64 * RUN_ON_DISK);
    Ok(changed as f64 * TREE_WRITE + recorded_ns + disk_ns + set.bytes_in(ranks) as f64 * 3.0 * FREED_BYTE)
}
