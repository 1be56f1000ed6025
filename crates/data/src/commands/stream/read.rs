//! `XREAD` and `XREADGROUP`.

use super::parse::ReadOptions;
use super::*;

const NEW_WITHOUT_GROUP: ErrorReply = error(
    "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
);
const LAST_WITH_GROUP: ErrorReply = error(
    "The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
     specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
);

fn streams_reply(resp3: bool, streams: Vec<(Value, Value)>) -> Value {
    match resp3 {
        _ if streams.is_empty() => Value::NullArray,
        true => Value::Map(streams),
        false => pairs(true, streams.into_iter().map(<[Value; 2]>::from)),
    }
}

pub(super) fn xread(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (options, mut found) = (ReadOptions::parse(arguments, false)?, Vec::new());
    for (key, id) in options.streams {
        let stream = view.collection(key, Kind::Stream)?;
        let ranks = match id {
            b"$" => continue,
            b">" => return Err(NEW_WITHOUT_GROUP),
            id => stream.ranks_after(strict_id(id)?),
        };
        if !ranks.is_empty() {
            let entries = || stream.entries(ranks.clone(), false).take(options.count);
            view.check_room(reply_lengths(entries().map(|(_, fields)| fields)))?;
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
}

impl Delivery {
    /// The entries with their fields, unless they were deleted.
    fn entries<'s>(&self, stream: &'s Collection<'_>) -> impl Iterator<Item = (Id, Option<&'s [u8]>)> {
        let mut find = stream.entry_finder();
        self.ids.iter().map(move |&(id, _)| (id, find(id)))
    }
}

fn plan(
    stream: &Collection<'_>,
    (key, id): (&[u8], &[u8]),
    options: &ReadOptions<'_>,
) -> Result<Delivery, ErrorReply> {
    let (name, consumer) = options.group.unwrap_or_default();
    let group =
        stream.group(name).ok_or_else(|| no_key_or_group(key, name, " in XREADGROUP with GROUP option"))?;
    let first = match id {
        b"$" => return Err(LAST_WITH_GROUP),
        b">" => None,
        id => strict_id(id)?.checked_add(1),
    };
    let ids = match (first, stream.consumer(group, consumer)) {
        (None, _) => stream
            .entries(stream.ranks_after(group.last), false)
            .take(options.count)
            .map(|(id, _)| (id, 0))
            .collect(),
        (Some(first), Some(consumer)) => {
            let pending = stream.pending_between(group, Some(consumer.number), first, Id::MAX);
            pending.take(options.count).map(|pending| (pending.id, pending.deliveries)).collect()
        }
        (Some(_), None) => Vec::new(),
    };
    Ok(Delivery { group, is_new: first.is_none(), ids })
}

pub(super) fn xreadgroup(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let options = ReadOptions::parse(arguments, true)?;
    // Check every stream, and the size of the reply, before the first change.
    let (view, mut reply_bytes) = (write.view(), 0);
    for &source in &options.streams {
        let stream = view.collection(source.0, Kind::Stream)?;
        let delivery = plan(&stream, source, &options)?;
        let entries = delivery.entries(&stream).map(|(_, fields)| fields.unwrap_or(&[0, 0]));
        reply_bytes = view.check_room(reply_lengths(entries).chain([reply_bytes]))?;
    }
    let mut found = Vec::new();
    for &source @ (key, _) in &options.streams {
        let view = write.view();
        let stream = view.collection(key, Kind::Stream)?;
        let delivery = plan(&stream, source, &options)?;
        if delivery.is_new && delivery.ids.is_empty() {
            continue;
        }
        let entry = |(id, fields)| match fields {
            Some(fields) => entry_reply(&view, (id, fields)),
            None => array([id_reply(id), Value::NullArray]),
        };
        found.push((copied(key), array(delivery.entries(&stream).map(entry))));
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
    let (Delivery { mut group, is_new, ids }, (name, consumer)) =
        (delivery, options.group.unwrap_or_default());
    let (consumer, delivered_ms) = (see_consumer(write, key, group, consumer)?, write.stamp_ms);
    write.edit(key, Kind::Stream, "", |stream| {
        if is_new {
            stream.advance_group(&mut group, ids.iter().map(|(id, _)| *id));
        }
        let mut find = stream.entry_finder();
        let recorded =
            ids.into_iter().filter(move |(id, _)| if is_new { !options.no_ack } else { find(*id).is_some() });
        let pending = |(id, before): (Id, u64)| Pending {
            id,
            delivered_ms,
            deliveries: before.wrapping_add(1),
            consumer,
        };
        let entries: Vec<Pending> = recorded.map(pending).collect();
        stream.set_all_pending(group, &entries);
        stream.set_group(name, group);
        Ok(())
    })
}

pub(super) fn xread_cost(meter: &Meter<'_>) -> Estimate {
    let (options, mut ns) = (ReadOptions::parse(meter.arguments, false)?, 0.0);
    for (key, id) in options.streams.into_iter().filter(|(_, id)| *id != b"$") {
        let (Ok(stream), Ok(id)) = (meter.collection(key, Kind::Stream), strict_id(id)) else { break };
        ns += slice_ns(&stream, stream.ranks_after(id), options.count, false);
    }
    Ok(ns)
}

pub(super) fn xreadgroup_cost(meter: &Meter<'_>) -> Estimate {
    let (options, mut ns) = (ReadOptions::parse(meter.arguments, true)?, 0.0);
    let (name, consumer) = options.group.unwrap_or_default();
    for (key, id) in options.streams {
        let Ok(stream) = meter.collection(key, Kind::Stream) else { break };
        // An earlier command of the entry may create the group, or move it back.
        let group = stream.group(name).filter(|_| meter.written_ns(key) == 0.0);
        ns += match (group, strict_id(id)) {
            (Some(group), Ok(after)) if after < Id::MAX => {
                let owner = stream.consumer(group, consumer).map(|consumer| consumer.number);
                let pending =
                    owner.map_or(0, |_| stream.pending_ranks(group, owner, after + 1, Id::MAX).len());
                let count = pending.min(options.count);
                count as f64 * DELIVERY + scattered_ns(&stream, count)
            }
            _ => {
                let ranks = stream.ranks_after(group.map_or(0, |group| group.last));
                ranks.len().min(options.count) as f64 * DELIVERY
                    + slice_ns(&stream, ranks, options.count, false)
            }
        };
    }
    Ok(ns)
}
