//! This module implements `XGROUP`, which manages consumer groups and their consumers, and `XACK` and `XPENDING`, which
//! acknowledge and list a group's pending entries.

use super::*;
use crate::store::feed::Operation;

const KEY_REQUIRED: &str = "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use \
     the MKSTREAM option to create an empty stream automatically.";

/// Returns whether `MKSTREAM` was given, and `ENTRIESREAD`.
fn parse_options(arguments: &Arguments, creates: bool) -> Result<(bool, Option<u64>), ErrorReply> {
    let (mut words, mut make_stream, mut read) = (Words::new(arguments, 5), false, -1);
    while !words.is_empty() {
        if creates && words.flag("mkstream") {
            make_stream = true;
        } else if words.keyword("entriesread", 1) {
            read = words.integer()?;
            require(read >= -1, "value for ENTRIESREAD must be positive or -1")?;
        } else {
            return Err(subcommand_syntax(arguments, "XGROUP"));
        }
    }
    Ok((make_stream, u64::try_from(read).ok()))
}

/// Since Redis 8, a group cannot have read more entries than were added.
fn limit_read(stream: &Collection<'_>, read: Option<u64>, revised: bool) -> Option<u64> {
    read.map(|read| if revised { read.min(stream.header().added) } else { read })
}

fn existing_group(stream: &Collection<'_>, arguments: &Arguments) -> Result<Group, ErrorReply> {
    require(stream.exists(), KEY_REQUIRED)?;
    subcommand_group(stream, arguments)
}

pub(super) fn create(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let ((make_stream, read), revised) = (parse_options(arguments, true)?, write.revised);
    let (name, id) = (argument(arguments, 3), argument(arguments, 4));
    write.edit_stream(argument(arguments, 2), None, "xgroup-create", |stream| {
        require(make_stream || stream.exists(), KEY_REQUIRED)?;
        let last = if id == b"$" { stream.header().last } else { strict_id(id)? };
        if stream.group(name).is_some() {
            return Err(ErrorReply::fixed("BUSYGROUP", "Consumer Group name already exists"));
        }
        stream.set_header(stream.header());
        let number = stream.next_number();
        stream.set_group(name, Group { number, last, read: limit_read(stream, read, revised) });
        Ok(Value::ok())
    })
}

pub(super) fn setid(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let ((_, read), id, revised) = (parse_options(arguments, false)?, argument(arguments, 4), write.revised);
    write.store.local.has_stream_reset = true;
    write.edit_stream(argument(arguments, 2), None, "xgroup-setid", |stream| {
        let group = existing_group(stream, arguments)?;
        let last = if id == b"$" { stream.header().last } else { any_id(id, 0)? };
        let read = limit_read(stream, read, revised);
        stream.set_group(argument(arguments, 3), Group { last, read, ..group });
        Ok(Value::ok())
    })
}

pub(super) fn destroy(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.store.local.has_stream_reset = true;
    let (key, name) = (argument(arguments, 2), argument(arguments, 3));
    let remove = |stream: &mut Collection<'_>| {
        require(stream.exists(), KEY_REQUIRED)?;
        Ok(number(stream.remove_group(name)))
    };
    // Comparing the versions would visit every pending entry of the group.
    write.edit_described(key, Kind::Stream, "xgroup-destroy", remove, |edit, _| {
        edit.add(Operation::DestroyGroup, [name])
    })
}

pub(super) fn create_consumer(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let (key, name) = (argument(arguments, 2), argument(arguments, 4));
    let stream = write.view().collection(key, Kind::Stream)?;
    let group = existing_group(&stream, arguments)?;
    let is_new = stream.consumer(group, name).is_none();
    drop(stream);
    if is_new {
        see_consumer(write, key, (argument(arguments, 3), group), name, false)?;
    }
    Ok(number(is_new))
}

pub(super) fn delete_consumer(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.edit_stream(argument(arguments, 2), Some(argument(arguments, 3)), "xgroup-delconsumer", |stream| {
        Ok(number(stream.remove_consumer(existing_group(stream, arguments)?, argument(arguments, 4))))
    })
}

pub(super) fn xack(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    write.edit_stream(argument(arguments, 1), Some(argument(arguments, 2)), "", |stream| {
        let Some(group) = stream.group(argument(arguments, 2)) else { return Ok(Value::Integer(0)) };
        let ids = parse::ids_at(arguments, 3..arguments.len())?;
        Ok(number(stream.acknowledge_all(group, ids)))
    })
}

pub(super) fn xpending(view: &View<'_>, arguments: &Arguments) -> Reply {
    let mut words = Words::new(arguments, 3);
    match words.left() {
        0 => return pending_summary(view, arguments),
        3..=6 => {}
        _ => return Err(SYNTAX),
    }
    let min_idle_ms = words.option("idle").map_or(Ok(0), integer_or_error)?.max(0) as u64;
    let (first, last, count) = (words.value()?, words.value()?, words.integer()?.max(0) as usize);
    let (first, last, group) = (start_id(first)?, end_id(last)?, named_group(view, arguments)?);
    let stream = view.collection(argument(arguments, 1), Kind::Stream)?;
    let consumer = match words.next().map(|name| stream.consumer(group, name)) {
        Some(None) => return Ok(array([])),
        found => found.flatten().map(|consumer| consumer.number),
    };
    // A released entry has been idle for ever, which is shown as -1.
    let idle_ms = |pending: &Pending| match pending.consumer {
        NO_CONSUMER => u64::MAX,
        _ => view.now_ms.saturating_sub(pending.delivered_ms),
    };
    let idle = stream
        .pending_between(group, consumer, first, last)
        .filter(|pending| idle_ms(pending) >= min_idle_ms);
    let mut name_of = stream.name_finder(group);
    Ok(array(idle.take(count).map(|pending| {
        let name = view.bulk(name_of(pending.consumer));
        array([id_reply(pending.id), name, unsigned(idle_ms(&pending)), unsigned(pending.deliveries)])
    })))
}

fn pending_summary(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (group, stream) =
        (named_group(view, arguments)?, view.collection(argument(arguments, 1), Kind::Stream)?);
    let Some((total, [first, last])) = stream.pending_extent(group) else {
        return Ok(array([Value::Integer(0), Value::Null, Value::Null, Value::NullArray]));
    };
    let consumers = stream.consumers(group).filter_map(|(name, consumer)| {
        let count = stream.pending_count(group, Some(consumer.number));
        (count > 0).then(|| [view.bulk(name), Value::bulk(count.to_string())])
    });
    Ok(array([number(total), id_reply(first), id_reply(last), pairs(true, consumers)]))
}

pub(super) fn destroy_cost(meter: &Meter<'_>) -> Estimate {
    let stream = meter.collection(meter.argument(2), Kind::Stream)?;
    let count = |group| stream.pending_count(group, None) + stream.consumer_count(Some(group));
    Ok(stream.group(meter.argument(3)).map_or(0, count) as f64 * SCANNED_ITEM)
}

pub(super) fn delete_consumer_cost(meter: &Meter<'_>) -> Estimate {
    let stream = meter.collection(meter.argument(2), Kind::Stream)?;
    let Some(group) = stream.group(meter.argument(3)) else { return Ok(0.0) };
    let consumer = stream.consumer(group, meter.argument(4));
    let count = consumer.map_or(0, |consumer| stream.pending_count(group, Some(consumer.number)));
    Ok(count as f64 * delivery_ns(&stream, group))
}

/// With `IDLE`, every pending entry in the range may be inspected.
pub(super) fn xpending_cost(meter: &Meter<'_>) -> Estimate {
    let (stream, mut words) = (meter.first(Kind::Stream)?, Words::new(meter.arguments, 3));
    if words.is_empty() {
        return Ok(stream.max_consumers(meter.argument(2)) as f64 * 2.0 * TREE_READ);
    }
    let Some(group) = stream.group(meter.argument(2)) else { return Ok(0.0) };
    let filters = words.option("idle").map_or(Ok(0), integer_or_error)? > 0;
    let (first, last, count) = (start_id(words.value()?)?, end_id(words.value()?)?, words.integer()?.max(0));
    let consumer = words.next().and_then(|name| stream.consumer(group, name)).map(|consumer| consumer.number);
    let pending = stream.pending_ranks(group, consumer, first, last).len();
    let listed = pending.min(count as usize);
    Ok(if filters { pending } else { listed } as f64 * TREE_READ + listed as f64 * (TREE_READ + 4.0 * ITEM))
}
