//! The [reach](crate::command::reach) of the stream commands. Consumer groups are always in memory, so only entries count.

use super::parse::{self, ReadOptions};
use crate::command::reach::Target;

/// For commands that change only the groups. A feed compares the ends of the stream before and after each command.
pub(super) fn groups(target: &Target<'_>) -> bool {
    !target.has_feed || target.touch_both_ends()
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
    is_known && groups(target)
}

/// A feed finds the deleted entries by bisection, which can lead anywhere.
pub(super) fn xdel(target: &Target<'_>) -> bool {
    if target.has_feed || !target.has_few_arguments() {
        return false;
    }
    let ids = parse::ids_at(target.arguments(), 2..target.arguments().len()).unwrap_or_default();
    ids.into_iter().all(|id| target.items().touch_key(&id.to_be_bytes()))
}
