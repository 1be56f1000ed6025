//! The [reach](crate::command::reach) of the list commands.

use super::commands::ENDS;
use crate::command::reach::Target;
use crate::commands::pop::MultiPop;
use crate::table::prelude::*;

pub(super) fn push(target: &Target<'_>, right: bool) -> bool {
    target.items().touch(target.collection.end(1, right))
}

/// `LPOP` and `RPOP`.
pub(super) fn pop(target: &Target<'_>, right: bool) -> bool {
    let count = target.arguments().get(2).map_or(Ok(1), non_negative);
    target.touch_end(count.unwrap_or(0), right)
}

/// `LMPOP` and `BLMPOP`, whose `numkeys` is at this index.
pub(super) fn multi_pop(target: &Target<'_>, numkeys_at: usize) -> bool {
    let pop = MultiPop::counted(target.arguments(), numkeys_at, ENDS, target.command.is_revised());
    pop.ok().is_none_or(|pop| target.touch_end(pop.count, pop.from_tail))
}

/// The commands that move one element, from the given end.
pub(super) fn move_element(target: &Target<'_>, from_right: bool) -> bool {
    let is_source = target.key == argument(target.arguments(), 1);
    target.touch_both_ends() && (!is_source || target.touch_end(1, from_right))
}

/// `LMOVE` and `BLMOVE`.
pub(super) fn lmove(target: &Target<'_>) -> bool {
    move_element(target, is(argument(target.arguments(), 3), ENDS[1]))
}

pub(super) fn lset(target: &Target<'_>) -> bool {
    let index = integer_at(target.arguments(), 2).unwrap_or(0);
    target.items().touch(rank_range(index, index, target.collection.len()))
}

/// Only the runs at the borders of the kept range are changed.
pub(super) fn ltrim(target: &Target<'_>) -> bool {
    let (Ok(start), Ok(stop)) = (integer_at(target.arguments(), 2), integer_at(target.arguments(), 3)) else {
        return true;
    };
    let kept = rank_range(start, stop, target.collection.len());
    [kept.start, kept.end]
        .into_iter()
        .all(|border| target.items().touch(border.saturating_sub(1)..border + 1))
}
