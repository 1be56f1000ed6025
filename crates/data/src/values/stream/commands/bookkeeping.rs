//! What the stream commands add to the [bookkeeping](crate::command::bookkeeping) of their groups.

use super::parse::ReadOptions;
use super::*;
use crate::Command;
use crate::command::bookkeeping::{Addition, HELD_BYTES_MAX};

/// About the memory of a pending entry. Its place in the list of idle entries takes as much again.
const PENDING_BYTES: usize = 112;
/// About the memory of a consumer, besides two copies of its name.
const CONSUMER_BYTES: usize = 80;

fn with_group<'a>(view: &View<'a>, key: &[u8], name: &[u8]) -> Option<(Collection<'a>, Group)> {
    let stream = view.peek(key).filter(|slot| slot.kind() == Kind::Stream)?.collection();
    let group = stream.group(name)?;
    Some((stream, group))
}

fn deliveries(stream: &Collection<'_>, group: Group, count: usize) -> Addition {
    Addition::new(count * PENDING_BYTES, stream.pending_count(group, None) * PENDING_BYTES)
}

/// Those of the entries that are not pending yet, and may be after the command.
fn forced(stream: &Collection<'_>, group: Group, ids: Vec<Id>) -> Addition {
    let mut find = stream.pending_finder(group);
    let inspected = ids.iter().take(cost::PROBED);
    let pending = inspected.filter(|id| find(**id).is_some()).count();
    deliveries(stream, group, ids.len() - pending)
}

/// A new consumer counts only in a group that has many, so that one can always come and claim what others have left.
fn consumer(stream: &Collection<'_>, group: Group, name: &[u8]) -> Addition {
    let bytes = CONSUMER_BYTES + 2 * name.len();
    let held_bytes = stream.consumer_count(Some(group)) * bytes;
    let counts = held_bytes >= HELD_BYTES_MAX && stream.consumer(group, name).is_none();
    Addition::new(if counts { bytes } else { 0 }, held_bytes)
}

/// A group builds this list once, and it is the way out for one that holds much.
fn idle_list(stream: &Collection<'_>, group: Group) -> Addition {
    let listed = if stream.has_idle_list(group) { 0 } else { stream.pending_count(group, None) };
    Addition::new(listed * PENDING_BYTES, 0)
}

fn read_of_stream(view: &View<'_>, options: &ReadOptions<'_>, key: &[u8], id: &[u8]) -> Addition {
    let (name, consumer_name) = options.group.unwrap_or_default();
    let Some((stream, group)) = with_group(view, key, name) else { return Addition::default() };
    let mut added = consumer(&stream, group, consumer_name);
    if id != b">" {
        return added;
    }
    let mut count = if options.no_ack { 0 } else { options.count };
    if let Some(min_idle_ms) = options.min_idle_ms {
        added = added.and(idle_list(&stream, group));
        count = count.saturating_sub(stream.idle_count(group, view.now_ms.saturating_sub(min_idle_ms)));
    }
    added.and(deliveries(&stream, group, count.min(stream.count_after(group.last))))
}

pub(super) fn xreadgroup(view: &View<'_>, command: &Command) -> Addition {
    let Ok(options) = ReadOptions::parse(command.arguments(), true, command.is_revised()) else {
        return Addition::default();
    };
    let additions = options.streams.iter().map(|(key, id)| read_of_stream(view, &options, key, id));
    additions.fold(Addition::default(), Addition::and)
}

/// Applies `estimate` to the group of a command that starts with `key group`.
fn of_named_group(
    view: &View<'_>,
    arguments: &Arguments,
    estimate: impl FnOnce(&Collection<'_>, Group) -> Addition,
) -> Addition {
    let found = with_group(view, argument(arguments, 1), argument(arguments, 2));
    found.map_or_else(Addition::default, |(stream, group)| estimate(&stream, group))
}

pub(super) fn xclaim(view: &View<'_>, command: &Command) -> Addition {
    let arguments = command.arguments();
    let ids = if claim::has_flag(arguments, "force") { claim::claimed_ids(arguments) } else { Vec::new() };
    of_named_group(view, arguments, |stream, group| {
        consumer(stream, group, argument(arguments, 3)).and(forced(stream, group, ids))
    })
}

pub(super) fn xautoclaim(view: &View<'_>, command: &Command) -> Addition {
    let arguments = command.arguments();
    of_named_group(view, arguments, |stream, group| consumer(stream, group, argument(arguments, 3)))
}

pub(super) fn xnack(view: &View<'_>, command: &Command) -> Addition {
    let arguments = command.arguments();
    of_named_group(view, arguments, |stream, group| {
        idle_list(stream, group).and(forced(stream, group, nack::forced_ids(arguments)))
    })
}
