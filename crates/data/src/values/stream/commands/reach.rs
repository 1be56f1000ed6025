//! The [reach](crate::command::reach) of the stream commands. Consumer groups are always in memory, so only entries count.

use super::parse::{self, ReadOptions, strict_id};
use crate::arguments::argument;
use crate::command::reach::Target;
use crate::values::stream::value::Id;

/// A reach runs on the main thread, so it gives up after so many pending entries.
pub(super) const VISITED_MAX: usize = 1_024;

/// For commands that change only the header or the groups.
pub(super) fn groups(_: &Target<'_>) -> bool {
    true
}

/// Touches what it takes to know whether these entries exist. For most runs, that is nothing.
pub(super) fn touch_ids(target: &Target<'_>, ids: impl IntoIterator<Item = Id>) {
    let mut exists = target.collection.entry_tester();
    ids.into_iter().for_each(|id| _ = exists(id));
}

/// Touches what it takes to delete these entries. A feed finds the deleted ones by bisection, which can lead anywhere.
pub(super) fn touch_deleted(target: &Target<'_>, ids: impl IntoIterator<Item = Id>) -> bool {
    let mut locate = target.collection.entry_locator();
    for rank in ids.into_iter().filter_map(|id| locate(id).ok()) {
        if target.has_feed {
            return false;
        }
        target.items().touch_removal(rank..rank + 1);
    }
    true
}

/// Only the delivery of new entries has a reach.
pub(super) fn xreadgroup(target: &Target<'_>) -> bool {
    let Ok(options) = ReadOptions::parse(target.arguments(), true, target.command.is_revised()) else {
        return true;
    };
    let mut ids = options.streams.iter().filter(|(key, _)| *key == target.key).map(|(_, id)| *id);
    if options.min_idle_ms.is_some() || ids.next() != Some(b">") || ids.next().is_some() {
        return false;
    }
    let stream = target.collection;
    let Some(group) = options.group.and_then(|(name, _)| stream.group(name)) else { return true };
    let unread = stream.ranks_after(group.last);
    let end = unread.start + unread.len().min(options.count);
    stream.require_room_for(unread.start..end);
    let is_known = target.items().touch(unread.start..end);
    target.items().read_ahead(end..unread.end, false);
    is_known
}

pub(super) fn xdel(target: &Target<'_>) -> bool {
    let ids = || parse::ids_at(target.arguments(), 2..target.arguments().len()).unwrap_or_default();
    target.has_few_arguments() && touch_deleted(target, ids())
}

pub(super) fn xidmprecord(target: &Target<'_>) -> bool {
    touch_ids(target, strict_id(argument(target.arguments(), 4)).ok());
    true
}
