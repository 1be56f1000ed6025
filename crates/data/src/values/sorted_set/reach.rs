//! The [reach](crate::command::reach) of the sorted set commands. It has two steps: a member's score is in the index, and decides where its
//! item is.

use core::ops::Range;

use super::commands::parse_add;
use super::commands::range::{Bounds, By};
use super::value::{SINGLE_REMOVALS, item_key};
use crate::command::reach::Target;
use crate::table::prelude::*;
use crate::values::collection::map::hashed;

/// Touches a member's entry in the index and its item, and the place of its new item if `new_score` gives it one.
fn touch_member(
    target: &Target<'_>,
    member: &[u8],
    new_score: impl FnOnce(Option<f64>) -> Option<f64>,
) -> bool {
    if !target.collection.index.touch_key(&hashed(member)) {
        return false;
    }
    let old = target.collection.score(member);
    old.into_iter().chain(new_score(old)).all(|score| target.items().touch_key(&item_key(member, score)))
}

/// `ZADD`, or `ZINCRBY` if `increment` is set.
pub(super) fn add(target: &Target<'_>, increment: bool) -> bool {
    if !target.has_few_arguments() {
        return false;
    }
    let Ok((options, members)) = parse_add(target.arguments(), increment) else { return true };
    members.iter().all(|&(member, given)| {
        touch_member(target, member, |old| {
            Some(old.filter(|_| options.incr).map_or(given, |old| old + given))
        })
    })
}

pub(super) fn zrem(target: &Target<'_>) -> bool {
    target.has_few_arguments()
        && target.arguments().iter().skip(2).all(|member| touch_member(target, member, |_| None))
}

/// The commands that take members from one end. `count_at` is the index of the count, if the command has one.
pub(super) fn pop(target: &Target<'_>, count_at: Option<usize>, highest: bool) -> bool {
    let set = target.collection;
    let count =
        count_at.and_then(|index| target.arguments().get(index)).map_or(Ok(1), non_negative).unwrap_or(0);
    count <= SINGLE_REMOVALS
        && target.touch_end(count, highest)
        && touch_names(target, set.end(count, highest))
}

/// The commands that remove a range.
pub(super) fn remove_range(target: &Target<'_>, by: By) -> bool {
    let Ok(bounds) = Bounds::parse(by, argument(target.arguments(), 2), argument(target.arguments(), 3))
    else {
        return true;
    };
    let ranks = bounds.ranks(target.collection);
    if target.has_feed {
        // The feed records every member that is removed.
        target.collection.require_room_for(ranks.clone());
    }
    ranks.len() <= SINGLE_REMOVALS
        && target.items().touch(ranks.start.saturating_sub(1)..ranks.end + 1)
        && touch_names(target, ranks)
}

/// Touches the index at the members with these ranks.
fn touch_names(target: &Target<'_>, ranks: Range<usize>) -> bool {
    let set = target.collection;
    set.scored(ranks, false).all(|(member, _)| set.index.touch_key(&hashed(member)))
}
