//! This module implements `XREAD` and `XREADGROUP`. Neither waits here: a read that finds nothing replies with null, and the
//! caller handles `BLOCK`. `XREADGROUP` checks every stream and the size of the reply before it changes anything.

use std::collections::BTreeMap;

use super::parse::ReadOptions;
use super::*;
use crate::command::replies::whole_reply_bytes;

const NEW_WITHOUT_GROUP: ErrorReply = error(
    "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
);
const LAST_WITH_GROUP: ErrorReply = error(
    "The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
     specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
);
const LAST_ENTRY_WITH_GROUP: ErrorReply = error(
    "The + ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
     specifying a proper ID, or use the > ID to get new messages. The + ID would just return an empty result set.",
);

/// Whether an `XREAD` has the id `+`.
pub(super) fn asks_for_last(arguments: &Arguments) -> bool {
    let keys = Movable::Streams.indices(arguments);
    (keys.end..keys.end + keys.len()).any(|index| argument(arguments, index) == b"+")
}

/// Whether an `XREADGROUP` has `CLAIM`.
pub(super) fn has_claim(arguments: &Arguments) -> bool {
    let names = crate::table::keys::options(arguments, 1).map(|(_, name)| name);
    names.take_while(|name| !is(name, "streams")).any(|name| is(name, "claim"))
}

fn streams_reply(resp3: bool, streams: Vec<(Value, Value)>) -> Value {
    match resp3 {
        _ if streams.is_empty() => Value::NullArray,
        true => Value::Map(streams),
        false => pairs(true, streams.into_iter().map(<[Value; 2]>::from)),
    }
}

pub(super) fn xread(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (options, mut found) = (ReadOptions::parse(arguments, false, view.revised)?, Vec::new());
    for (key, id) in options.streams {
        let stream = view.collection(key, Kind::Stream)?;
        let ranks = match id {
            b"$" => continue,
            b"+" if view.revised => stream.end(1, true),
            b">" => return Err(NEW_WITHOUT_GROUP),
            id => stream.ranks_after(strict_id(id)?),
        };
        if !ranks.is_empty() {
            let entries = || stream.entries(ranks.clone(), false).take(options.count);
            view.check_reply_size(reply_lengths(entries().map(|(_, fields)| fields)))?;
            found.push((copied(key), array(entries().map(|entry| entry_reply(view, entry)))));
        }
    }
    Ok(streams_reply(view.resp3, found))
}

/// One stream's part of an `XREADGROUP`.
struct Delivery {
    group: Group,
    /// False if the consumer rereads its pending entries.
    is_new: bool,
    /// The entries, with how often each was delivered before.
    ids: Vec<(Id, u64)>,
    /// The idle entries that `CLAIM` takes. They come before the others.
    claimed: Vec<Pending>,
    /// Idle entries that are no longer in the stream.
    deleted: Vec<Id>,
}

impl Delivery {
    /// The entries with their fields, unless they were deleted.
    fn entries<'s>(&self, stream: &'s Collection<'_>) -> impl Iterator<Item = (Id, Option<&'s [u8]>)> {
        let mut find = stream.entry_finder();
        let claimed = self.claimed.iter().map(|pending| pending.id);
        claimed.chain(self.ids.iter().map(|(id, _)| *id)).map(move |id| (id, find(id)))
    }

    fn claim(&mut self, stream: &Collection<'_>, until_ms: u64, count: usize) {
        let mut exists = stream.entry_tester();
        for id in stream.idle_ids(self.group, until_ms) {
            if self.claimed.len() == count {
                break;
            } else if exists(id) {
                self.claimed.extend(stream.pending(self.group, id));
            } else {
                self.deleted.push(id);
            }
        }
    }

    /// With `CLAIM`, each entry also has its idle time and its earlier deliveries.
    fn reply(&self, view: &View<'_>, stream: &Collection<'_>, has_claim: bool) -> Value {
        let mut history =
            self.claimed.iter().map(|old| [view.now_ms.saturating_sub(old.delivered_ms), old.deliveries]);
        array(self.entries(stream).map(|(id, fields)| {
            let Some(fields) = fields else { return array([id_reply(id), Value::NullArray]) };
            let mut entry = entry_reply(view, (id, fields));
            if let (true, Value::Array(parts)) = (has_claim && self.is_new, &mut entry) {
                parts.extend(history.next().unwrap_or([0, 0]).map(unsigned));
            }
            entry
        }))
    }
}

fn plan(
    stream: &Collection<'_>,
    (key, id): (&[u8], &[u8]),
    options: &ReadOptions<'_>,
    now_ms: u64,
) -> Result<Delivery, ErrorReply> {
    let (name, consumer) = options.group.unwrap_or_default();
    let group =
        stream.group(name).ok_or_else(|| no_key_or_group(key, name, " in XREADGROUP with GROUP option"))?;
    let first = match id {
        b"$" => return Err(LAST_WITH_GROUP),
        b"+" if options.revised => return Err(LAST_ENTRY_WITH_GROUP),
        b">" => None,
        id => strict_id(id)?.checked_add(1),
    };
    let mut delivery = Delivery {
        group,
        is_new: first.is_none(),
        ids: Vec::new(),
        claimed: Vec::new(),
        deleted: Vec::new(),
    };
    if let Some(min_idle_ms) = options.min_idle_ms.filter(|_| delivery.is_new) {
        delivery.claim(stream, now_ms.saturating_sub(min_idle_ms), options.count);
    }
    delivery.ids = match (first, stream.consumer(group, consumer)) {
        (None, _) => stream
            .entries(stream.ranks_after(group.last), false)
            .take(options.count - delivery.claimed.len())
            .map(|(id, _)| (id, 0))
            .collect(),
        (Some(first), Some(consumer)) => {
            let pending = stream.pending_between(group, Some(consumer.number), first, Id::MAX);
            pending.take(options.count).map(|pending| (pending.id, pending.deliveries)).collect()
        }
        (Some(_), None) => Vec::new(),
    };
    Ok(delivery)
}

pub(super) fn xreadgroup(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let options = ReadOptions::parse(arguments, true, write.revised)?;
    // Check every stream, and the size of the reply, before the first change.
    let (view, mut reply_bytes, mut first_plan) = (write.view(), 0, None);
    let mut planned_bytes: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
    for &source in &options.streams {
        let stream = view.collection(source.0, Kind::Stream)?;
        // A repeated stream also returns what the command itself has delivered, which its plan does not show yet.
        let before_bytes = reply_bytes
            + match planned_bytes.get(source.0).map(Vec::as_slice) {
                None => 0,
                Some([first]) => *first,
                Some(_) => view.peek(source.0).map_or(0, whole_reply_bytes) as usize,
            };
        let delivery = plan(&stream, source, &options, view.now_ms)?;
        let entries = delivery.entries(&stream).map(|(_, fields)| fields.unwrap_or(&[0, 0]));
        reply_bytes = view.check_reply_size(reply_lengths(entries).chain([before_bytes]))?;
        if view.is_version_5() && options.streams.len() > 1 {
            planned_bytes.entry(source.0).or_default().push(reply_bytes - before_bytes);
        }
        first_plan.get_or_insert(delivery);
    }
    let mut found = Vec::new();
    for &source @ (key, _) in &options.streams {
        let view = write.view();
        let stream = view.collection(key, Kind::Stream)?;
        // A key may be named twice, so only the first plan is certain to be current.
        let delivery = first_plan.take().map_or_else(|| plan(&stream, source, &options, view.now_ms), Ok)?;
        if !delivery.is_new || delivery.ids.len() + delivery.claimed.len() > 0 {
            found.push((copied(key), delivery.reply(&view, &stream, options.min_idle_ms.is_some())));
        } else if !options.revised {
            // Redis 7.0 neither creates nor sees a consumer that gets nothing.
            continue;
        }
        drop(stream);
        record(write, key, delivery, &options)?;
    }
    Ok(streams_reply(write.resp3, found))
}

fn record(
    write: &mut Write<'_>,
    key: &[u8],
    delivery: Delivery,
    options: &ReadOptions<'_>,
) -> Result<(), ErrorReply> {
    let (Delivery { mut group, is_new, ids, claimed, deleted }, (name, consumer)) =
        (delivery, options.group.unwrap_or_default());
    let is_active = !claimed.is_empty() || (is_new && !options.no_ack && !ids.is_empty());
    let (consumer, delivered_ms) =
        (see_consumer(write, key, (name, group), consumer, is_active)?, write.stamp_ms);
    write.edit_stream(key, Some(name), "", |stream| {
        let pending = |(id, before): (Id, u64)| Pending {
            id,
            delivered_ms,
            deliveries: delivered_again(before, options.revised),
            consumer,
        };
        if is_new && options.min_idle_ms.is_some() {
            stream.ensure_idle_list(group);
            stream.forget_deliveries(group, &deleted);
            claimed.iter().for_each(|old| stream.set_pending(group, pending((old.id, old.deliveries))));
        }
        if is_new {
            stream.advance_group(&mut group, ids.iter().map(|(id, _)| *id), options.revised);
        }
        let mut exists = stream.entry_tester();
        let recorded =
            ids.into_iter().filter(move |(id, _)| if is_new { !options.no_ack } else { exists(*id) });
        let entries: Vec<Pending> = recorded.map(pending).collect();
        stream.set_all_pending(group, &entries);
        stream.set_group(name, group);
        Ok(())
    })
}

pub(super) fn xread_cost(meter: &Meter<'_>) -> Estimate {
    let (options, mut ns) = (ReadOptions::parse(meter.arguments, false, meter.command.is_revised())?, 0.0);
    for (key, id) in options.streams.into_iter().filter(|(_, id)| *id != b"$") {
        let Ok(stream) = meter.collection(key, Kind::Stream) else { break };
        let ranks = strict_id(id).map_or_else(|_| stream.end(1, true), |id| stream.ranks_after(id));
        ns += slice_ns(&stream, ranks, options.count, false);
    }
    Ok(ns)
}

/// The time of the entry is not known yet, so every pending entry may be idle.
fn claim_ns(stream: &Collection<'_>, group: Group, count: usize) -> f64 {
    let idle = stream.idle_count(group, u64::MAX);
    let meets_no_deleted = count <= cost::PROBED
        && stream.has_idle_list(group)
        && stream.idle_ids(group, u64::MAX).take(count).all(stream.entry_tester());
    let visited = if meets_no_deleted { idle.min(count) } else { idle };
    idle_list_ns(stream, group) + visited as f64 * LISTED_DELIVERY + scattered_ns(stream, idle.min(count))
}

pub(super) fn xreadgroup_cost(meter: &Meter<'_>) -> Estimate {
    let (options, mut ns) = (ReadOptions::parse(meter.arguments, true, meter.command.is_revised())?, 0.0);
    let (name, consumer) = options.group.unwrap_or_default();
    for (key, id) in options.streams {
        let Ok(stream) = meter.collection(key, Kind::Stream) else { break };
        // An earlier command of the entry may create the group, or move it back.
        let group = stream.group(name).filter(|_| meter.written_ns(key) == 0.0);
        if let Some(group) = stream.group(name).filter(|_| options.min_idle_ms.is_some()) {
            ns += claim_ns(&stream, group, options.count);
        }
        let each_ns = group.map_or(DELIVERY, |group| delivery_ns(&stream, group));
        ns += match (group, strict_id(id)) {
            (Some(group), Ok(after)) if after < Id::MAX => {
                let owner = stream.consumer(group, consumer).map(|consumer| consumer.number);
                let pending =
                    owner.map_or(0, |_| stream.pending_ranks(group, owner, after + 1, Id::MAX).len());
                let count = pending.min(options.count);
                count as f64 * each_ns + scattered_ns(&stream, count)
            }
            _ => {
                let ranks = stream.ranks_after(group.map_or(0, |group| group.last));
                ranks.len().min(options.count) as f64 * each_ns
                    + slice_ns(&stream, ranks, options.count, false)
            }
        };
    }
    Ok(ns)
}
