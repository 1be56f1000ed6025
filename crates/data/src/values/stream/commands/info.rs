//! This module implements `XINFO`, which reports on a stream, its groups and their consumers. Where Redis counts its storage
//! nodes, the reply derives the count from the number of entries.

use super::*;

const DEFAULT_COUNT: usize = 10;
const NEVER: Value = Value::Integer(-1);

fn existing<'a>(view: &View<'a>, arguments: &Arguments) -> Result<Collection<'a>, ErrorReply> {
    Some(view.collection(argument(arguments, 2), Kind::Stream)?).filter(Collection::exists).ok_or(NO_SUCH_KEY)
}

fn progress(view: &View<'_>, stream: &Collection<'_>, group: Group) -> [(&'static str, Value); 3] {
    [
        ("last-delivered-id", id_reply(group.last)),
        ("entries-read", group.read.map_or(Value::Null, unsigned)),
        ("lag", stream.lag(group, view.revised).map_or(Value::Null, Value::Integer)),
    ]
}

pub(super) fn groups(view: &View<'_>, arguments: &Arguments) -> Reply {
    let stream = existing(view, arguments)?;
    Ok(array(stream.groups().map(|(name, group)| {
        let counts = [
            ("name", view.bulk(name)),
            ("consumers", number(stream.consumer_count(Some(group)))),
            ("pending", number(stream.pending_count(group, None))),
        ];
        named(counts.into_iter().chain(progress(view, &stream, group)))
    })))
}

pub(super) fn consumers(view: &View<'_>, arguments: &Arguments) -> Reply {
    let stream = existing(view, arguments)?;
    let group = subcommand_group(&stream, arguments)?;
    Ok(array(stream.consumers(group).map(|(name, consumer)| {
        let since = |at_ms| unsigned(view.now_ms.saturating_sub(at_ms));
        let inactive = view.revised.then(|| ("inactive", consumer.active_ms.map_or(NEVER, since)));
        let fields = [
            ("name", view.bulk(name)),
            ("pending", number(stream.pending_count(group, Some(consumer.number)))),
            ("idle", since(consumer.seen_ms)),
        ];
        named(fields.into_iter().chain(inactive))
    })))
}

/// Whether `FULL` was given, and its count.
fn parse_full(arguments: &Arguments) -> Result<(bool, usize), ErrorReply> {
    let mut words = Words::new(arguments, 3);
    let full = words.flag("full");
    let count = if full { words.option("count") } else { None };
    words.finish().map_err(|_| subcommand_syntax(arguments, "XINFO"))?;
    let count = usize::try_from(count.map_or(Ok(-1), integer_or_error)?).map_or(DEFAULT_COUNT, zero_is_all);
    Ok((full, count))
}

pub(super) fn stream_info(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (stream, (full, count)) = (existing(view, arguments)?, parse_full(arguments)?);
    let (header, blocks) = (stream.header(), stream.len().div_ceil(super::add::TRIM_UNIT));
    let mut fields = vec![
        ("length", number(stream.len())),
        ("radix-tree-keys", number(blocks)),
        ("radix-tree-nodes", number(blocks + 1)),
        ("last-generated-id", id_reply(header.last)),
        ("max-deleted-entry-id", id_reply(header.max_deleted)),
        ("entries-added", unsigned(header.added)),
        ("recorded-first-entry-id", id_reply(stream.first_id())),
    ];
    if let Some(state) = stream.deduplication() {
        let (producers, messages) = stream.tracked_counts(view.unix_ms(view.now_ms));
        fields.extend([
            ("idmp-duration", unsigned(state.duration_s)),
            ("idmp-maxsize", unsigned(state.max_size)),
            ("pids-tracked", number(producers)),
            ("iids-tracked", number(messages)),
            ("iids-added", unsigned(state.added)),
            ("iids-duplicates", unsigned(state.duplicates)),
        ]);
    }
    let entries = |reverse| stream.entries(0..stream.len(), reverse).map(|entry| entry_reply(view, entry));
    if full {
        fields.push(("entries", array(entries(false).take(count))));
        fields.push(("groups", array(stream.groups().map(|group| full_group(view, &stream, group, count)))));
    } else {
        fields.push(("groups", number(stream.group_count())));
        fields.push(("first-entry", entries(false).next().unwrap_or(Value::Null)));
        fields.push(("last-entry", entries(true).next().unwrap_or(Value::Null)));
    }
    Ok(named(fields))
}

fn full_group(
    view: &View<'_>,
    stream: &Collection<'_>,
    (name, group): (&[u8], Group),
    count: usize,
) -> Value {
    let pending_of = |consumer: Option<u64>| {
        let (ranks, mut name_of) =
            (stream.pending_ranks(group, consumer, 0, Id::MAX), stream.name_finder(group));
        let total = ranks.len();
        let listed = stream.pending_at(group, consumer, ranks).take(count).map(|pending| {
            let owner = consumer.is_none().then(|| view.bulk(name_of(pending.consumer)));
            let delivery = [view.unix_ms(pending.delivered_ms), pending.deliveries].map(unsigned);
            array([id_reply(pending.id)].into_iter().chain(owner).chain(delivery))
        });
        [("pel-count", number(total)), ("pending", array(listed))]
    };
    let consumers = stream.consumers(group).map(|(name, consumer)| {
        let head = [("name", view.bulk(name)), ("seen-time", unsigned(view.unix_ms(consumer.seen_ms)))];
        let active = consumer.active_ms.map_or(NEVER, |at_ms| unsigned(view.unix_ms(at_ms)));
        let active = view.revised.then_some(("active-time", active));
        named(head.into_iter().chain(active).chain(pending_of(Some(consumer.number))))
    });
    let head = [("name", view.bulk(name))].into_iter().chain(progress(view, stream, group));
    let ([total, listed], released) = (pending_of(None), stream.released_count(group));
    let released = (released > 0).then(|| ("nacked-count", number(released)));
    named(head.chain([total]).chain(released).chain([listed, ("consumers", array(consumers))]))
}

/// The time to describe one group or consumer.
const DESCRIPTION: f64 = 5.0 * TREE_READ;

pub(super) fn groups_cost(meter: &Meter<'_>) -> Estimate {
    Ok(meter.collection(meter.argument(2), Kind::Stream)?.group_count() as f64 * DESCRIPTION)
}

pub(super) fn consumers_cost(meter: &Meter<'_>) -> Estimate {
    let stream = meter.collection(meter.argument(2), Kind::Stream)?;
    Ok(stream.max_consumers(meter.argument(3)) as f64 * DESCRIPTION)
}

pub(super) fn stream_cost(meter: &Meter<'_>) -> Estimate {
    let (stream, (full, count)) =
        (meter.collection(meter.argument(2), Kind::Stream)?, parse_full(meter.arguments)?);
    let entries = |count, reverse| slice_ns(&stream, 0..stream.len(), count, reverse);
    if !full {
        return Ok(entries(1, false) + entries(1, true));
    }
    // A pending entry is listed under its group and under its consumer.
    let lists = stream.group_count() + stream.consumer_count(None);
    let listed = lists.saturating_mul(count).min(2 * stream.total_pending());
    Ok(entries(count, false) + lists as f64 * DESCRIPTION + listed as f64 * (TREE_READ + 4.0 * ITEM))
}
