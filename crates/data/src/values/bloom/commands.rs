//! The `BF.*` commands: ids 2100 to 2119. Their replies and errors are those of Redis 8.

use super::chunks::{self, CHUNK_BYTES, EXISTS, NOT_FOUND};
use super::filter::{self, Full, GROUP_HASHES, Layers};
use super::sizing::{CAPACITY_MAX, ERROR_RATE_MAX, EXPANSION_MAX, Header};
use crate::float;
use crate::table::prelude::*;

const NOT_MERGED: &str = "Bloom filters are not merged.";
const OWN_FORMAT: &str = "The chunks have Keypact's own format, so they cannot be exchanged with Redis.";

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    row!(2100 "bf.reserve" -4, GROW_FAST, ONE INSERT, Bloom "8.0.0" "O(1)",
        "Creates an empty Bloom filter.", "key error_rate capacity [EXPANSION expansion] [NONSCALING]",
        &[], Mutate(reserve), CONSTANT).not_in_gossip(NOT_MERGED),
    row!(2101 "bf.add" 3, GROW, ONE INSERT, Bloom "8.0.0" "O(log N) per layer",
        "Adds an item to a Bloom filter, and creates the filter if needed.", "key item",
        &[], Mutate(add), Data(WORD, add_cost)).not_in_gossip(NOT_MERGED),
    row!(2102 "bf.madd" -3, GROW, ONE INSERT, Bloom "8.0.0" "O(log N) per item and layer",
        "Adds items to a Bloom filter, and creates the filter if needed.", "key item [item ...]",
        &[], Mutate(madd), Data(WORD, add_cost)).not_in_gossip(NOT_MERGED).changed_in_version_5(),
    row!(2103 "bf.insert" -4, GROW, ONE INSERT, Bloom "8.0.0" "O(log N) per item and layer",
        "Adds items to a Bloom filter, and creates the filter with these parameters if needed.",
        "key [CAPACITY capacity] [ERROR error] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item [item ...]",
        &[], Mutate(insert), Data(WORD, insert_cost)).not_in_gossip(NOT_MERGED).changed_in_version_5(),
    row!(2104 "bf.exists" 3, READ_FAST, ONE LOOK, Bloom "8.0.0" "O(log N) per layer",
        "Tests whether an item may have been added to a Bloom filter.", "key item",
        &[], Read(|view, arguments| Ok(test(view, arguments).swap_remove(0))), Data(WORD, test_cost))
        .not_in_gossip(NOT_MERGED),
    row!(2105 "bf.mexists" -3, READ_FAST, ONE LOOK, Bloom "8.0.0" "O(log N) per item and layer",
        "Tests whether items may have been added to a Bloom filter.", "key item [item ...]",
        &[], Read(|view, arguments| Ok(Value::Array(test(view, arguments)))), Data(WORD, test_cost))
        .not_in_gossip(NOT_MERGED),
    row!(2106 "bf.card" 2, READ_FAST, ONE META, Bloom "8.0.0" "O(1)",
        "Counts the items that were added to a Bloom filter.", "key", &[], Read(card), CONSTANT)
        .not_in_gossip(NOT_MERGED),
    row!(2107 "bf.info" -2, READ_FAST, ONE META, Bloom "8.0.0" "O(1)",
        "Returns the properties of a Bloom filter.", "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
        &[], Read(info), CONSTANT).not_in_gossip(NOT_MERGED)
        .differs("`Size` is that of all bits, whose memory is allocated only as the filter fills."),
    row!(2108 "bf.debug" 2, READ_FAST, ONE META, Bloom "8.0.0" "O(1) per layer",
        "Describes the layers of a Bloom filter.", "key", &[], Read(debug), Data(WORD, debug_cost))
        .not_in_gossip(NOT_MERGED).differs("The layers have other sizes than in Redis."),
    row!(2109 "bf.scandump" 3, READ_FAST, ONE LOOK, Bloom "8.0.0" "O(log N)",
        "Returns the next chunk of a Bloom filter, for BF.LOADCHUNK.", "key iterator",
        &[], Read(scandump), Cost::Arguments(CHUNK_BYTES as f64 * BYTE)).not_in_gossip(NOT_MERGED).differs(OWN_FORMAT),
    row!(2110 "bf.loadchunk" 4, GROW, ONE CHANGE, Bloom "8.0.0" "O(M log N)",
        "Loads a chunk that BF.SCANDUMP returned.", "key iterator data",
        &[], Mutate(loadchunk), Data(WORD, |meter| Ok(meter.argument(3).len() as f64 * LOADED_BYTE)))
        .not_in_gossip(NOT_MERGED).differs(OWN_FORMAT),
];

/// The parameters of a filter that `BF.ADD` creates. They are Redis's defaults.
const DEFAULT: Header = Header { error_rate: 0.01, capacity: 100, expansion: 2, items: 0 };
/// A memory limit is checked only before a command, so one command may allocate only this much.
const GROWTH_BYTES_MAX: u64 = 512 << 20;
/// Even with the most hashes, this many items stay far below that.
const FEW_ITEMS: u64 = 1_000;
/// Likewise for a command's headroom.
const FEW_ITEMS_IN_HEADROOM: u64 = 100;
const TOO_MANY_ITEMS: ErrorReply =
    error("the filter could grow by more than 512 MiB; add fewer items at a time");
const TOO_LARGE: ErrorReply = error("Insufficient memory to create filter");

fn boolean(value: bool, resp3: bool) -> Value {
    if resp3 { Value::Boolean(value) } else { number(value) }
}

/// Redis sends some errors without a code, so that their first word takes its place.
const fn uncoded(first_word: &'static str, rest: &'static str) -> ErrorReply {
    ErrorReply::fixed(first_word, rest)
}

/// An error rate that lies between 0 and 1, lowered to the highest that is used.
fn valid_rate(rate: f64) -> Option<f64> {
    (rate > 0.0 && rate < 1.0).then(|| rate.min(ERROR_RATE_MAX))
}

fn within(number: i64, min: u64, max: u64) -> Option<u64> {
    u64::try_from(number).ok().filter(|number| (min..=max).contains(number))
}

fn parse_reserve(arguments: &Arguments) -> Result<Header, ErrorReply> {
    if arguments.len() > 7 {
        return Err(wrong_arity("bf.reserve"));
    }
    let rate = float::parse(argument(arguments, 2)).ok_or(error("bad error rate"))?;
    let error_rate = valid_rate(rate).ok_or(error("error rate must be in the range (0.000000, 1.000000)"))?;
    let capacity = integer(argument(arguments, 3)).ok_or(error("bad capacity"))?;
    let capacity =
        within(capacity, 1, CAPACITY_MAX).ok_or(error("capacity must be in the range [1, 1073741824]"))?;
    let (mut words, mut expansion, mut is_fixed) = (Words::new(arguments, 4), None, false);
    while !words.is_empty() {
        if words.flag("expansion") {
            let text = words.next().ok_or(error("no expansion"))?;
            expansion = Some(integer(text).ok_or(error("bad expansion"))?);
        } else if words.flag("nonscaling") {
            is_fixed = true;
        } else {
            return Err(SYNTAX);
        }
    }
    let expansion = match expansion {
        None if is_fixed => 0,
        None => DEFAULT.expansion,
        Some(given) if is_fixed && given != 0 => return Err(uncoded("Nonscaling", "filters cannot expand")),
        Some(given) => {
            within(given, 0, EXPANSION_MAX).ok_or(error("expansion must be in the range [0, 32768]"))?
        }
    };
    Ok(Header { error_rate, capacity, expansion, items: 0 })
}

fn describe_creation(edit: &mut Edit<'_>, header: &Header) {
    let mut values = vec![float::format_shortest(header.error_rate), header.capacity.to_string()];
    match header.expansion {
        0 => values.push("NONSCALING".to_owned()),
        expansion => values.extend(["EXPANSION".to_owned(), expansion.to_string()]),
    }
    edit.add(Operation::ReserveFilter, values);
}

fn reserve(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let header = parse_reserve(arguments)?;
    let create = |filter: &mut Collection<'_>| {
        if filter.exists() {
            return Err(EXISTS);
        }
        header.is_feasible().then_some(()).ok_or(TOO_LARGE)?;
        filter::set_header(filter, &header);
        Ok(Value::ok())
    };
    let describe = |edit: &mut Edit<'_>, _: &Value| describe_creation(edit, &header);
    write.edit_described(argument(arguments, 1), Kind::Bloom, "bf.reserve", create, describe)
}

/// What an insertion does if its key is missing, and where its items begin.
struct Insertion {
    /// `None` with `NOCREATE`.
    new_filter: Option<Header>,
    first_item: usize,
}

impl Insertion {
    const PLAIN: Insertion = Insertion { new_filter: Some(DEFAULT), first_item: 2 };

    fn parse(arguments: &Arguments) -> Result<Insertion, ErrorReply> {
        let (mut words, mut header) = (Words::new(arguments, 2), DEFAULT);
        let (mut creates, mut is_fixed) = (true, false);
        let value =
            |words: &mut Words<'_>| words.next().map(<[u8]>::to_vec).ok_or_else(|| wrong_arity("bf.insert"));
        while !words.keyword("items", 1) {
            match &value(&mut words)?.to_ascii_lowercase()[..] {
                b"error" => {
                    let rate = float::parse(&value(&mut words)?).and_then(valid_rate);
                    header.error_rate = rate.ok_or(uncoded("Bad", "error rate"))?;
                }
                b"capacity" => {
                    let capacity = integer(&value(&mut words)?).and_then(|it| within(it, 1, CAPACITY_MAX));
                    header.capacity = capacity.ok_or(uncoded("Bad", "capacity"))?;
                }
                b"expansion" => {
                    let expansion = integer(&value(&mut words)?).and_then(|it| within(it, 0, EXPANSION_MAX));
                    header.expansion = expansion.ok_or(uncoded("Bad", "expansion"))?;
                }
                b"nocreate" => creates = false,
                b"nonscaling" => is_fixed = true,
                b"items" => return Err(wrong_arity("bf.insert")),
                _ => return Err(uncoded("Unknown", "argument received")),
            }
        }
        header.expansion = if is_fixed { 0 } else { header.expansion };
        Ok(Insertion { new_filter: creates.then_some(header), first_item: words.index })
    }

    /// Returns one reply for each item, up to the error for the first that does not fit.
    fn run(&self, write: &mut Write<'_>, arguments: &Arguments) -> Result<Vec<Value>, ErrorReply> {
        let (items, resp3) = (|| arguments.iter().skip(self.first_item), write.resp3);
        let allowance = write.allowance;
        let few_items = if write.view().is_version_5() { FEW_ITEMS_IN_HEADROOM } else { FEW_ITEMS };
        let add = |filter: &mut Collection<'_>| {
            let existing = filter::header(filter);
            let header = existing.or(self.new_filter).ok_or(NOT_FOUND)?;
            (existing.is_some() || header.is_feasible()).then_some(()).ok_or(TOO_LARGE)?;
            let count = (arguments.len() - self.first_item) as u64;
            let growth_bytes =
                if count > few_items { filter::growth_bytes_max(filter, &header, count) } else { 0 };
            if growth_bytes > GROWTH_BYTES_MAX {
                return Err(TOO_MANY_ITEMS);
            }
            allowance.require_bytes(growth_bytes as usize)?;
            let (mut layers, mut replies) = (Layers::new(header), Vec::new());
            for item in items() {
                match layers.add(filter, item) {
                    Ok(is_new) => replies.push(boolean(is_new, resp3)),
                    Err(Full) => {
                        let is_fixed = header.expansion == 0;
                        let reason = if is_fixed {
                            "non scaling filter is full"
                        } else {
                            "problem inserting into filter"
                        };
                        replies.push(error(reason).into());
                        break;
                    }
                }
            }
            if existing != Some(layers.header) {
                filter::set_header(filter, &layers.header);
            }
            Ok((existing.is_none().then_some(header), replies))
        };
        // The items that changed nothing are left out, so a copy that repeats the rest sets the same bits.
        let describe = |edit: &mut Edit<'_>, (created, replies): &(Option<Header>, Vec<Value>)| {
            created.iter().for_each(|header| describe_creation(edit, header));
            let added = items().zip(replies).filter(|(_, reply)| **reply == boolean(true, resp3));
            edit.add_many(Operation::AddToFilter, added.map(|(item, _)| item));
        };
        Ok(write.edit_described(argument(arguments, 1), Kind::Bloom, "bf.add", add, describe)?.1)
    }

    /// Every item may search each layer that the filter has afterwards, and writes each of its groups in the last.
    fn cost(&self, meter: &Meter<'_>) -> Estimate {
        let header = filter::header(&meter.first(Kind::Bloom)?).or(self.new_filter).ok_or(NOT_FOUND)?;
        let count = (meter.arguments.len() - self.first_item) as u64;
        let layers = Header { items: header.items.saturating_add(count), ..header }.layers();
        let (searches, hashes) = layers.fold((0.0, 0), |(searches, _), layer| (searches + 1.0, layer.hashes));
        Ok(count as f64 * (searches * TREE_READ + f64::from(hashes.div_ceil(GROUP_HASHES)) * TREE_WRITE))
    }
}

fn add(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    match Insertion::PLAIN.run(write, arguments)?.swap_remove(0) {
        Value::Error(error) => Err(error),
        reply => Ok(reply),
    }
}

fn madd(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    Insertion::PLAIN.run(write, arguments).map(Value::Array)
}

fn insert(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    Insertion::parse(arguments)?.run(write, arguments).map(Value::Array)
}

fn add_cost(meter: &Meter<'_>) -> Estimate {
    Insertion::PLAIN.cost(meter)
}

fn insert_cost(meter: &Meter<'_>) -> Estimate {
    Insertion::parse(meter.arguments)?.cost(meter)
}

/// As in Redis, a key of another type contains nothing, like a missing one.
fn test(view: &View<'_>, arguments: &Arguments) -> Vec<Value> {
    let filter = view.collection(argument(arguments, 1), Kind::Bloom).ok();
    let filter = filter.and_then(|filter| Some((Layers::new(filter::header(&filter)?), filter)));
    let contains = |item| filter.as_ref().is_some_and(|(layers, filter)| layers.contains(filter, item));
    arguments.iter().skip(2).map(|item| boolean(contains(item), view.resp3)).collect()
}

fn test_cost(meter: &Meter<'_>) -> Estimate {
    let layers = filter::header(&meter.first(Kind::Bloom)?).ok_or(NOT_FOUND)?.layers();
    let searches: u32 =
        layers.map(|layer| if layer.number == 0 { layer.hashes.div_ceil(GROUP_HASHES) } else { 1 }).sum();
    Ok((meter.arguments.len() - 2) as f64 * f64::from(searches) * TREE_READ)
}

fn header(view: &View<'_>, arguments: &Arguments) -> Result<Option<Header>, ErrorReply> {
    Ok(filter::header(&view.collection(argument(arguments, 1), Kind::Bloom)?))
}

fn card(view: &View<'_>, arguments: &Arguments) -> Reply {
    Ok(unsigned(header(view, arguments)?.map_or(0, |header| header.items)))
}

fn info(view: &View<'_>, arguments: &Arguments) -> Reply {
    if arguments.len() > 3 {
        return Err(wrong_arity("bf.info"));
    }
    let header = header(view, arguments)?.ok_or(NOT_FOUND)?;
    let expansion = if header.expansion == 0 { Value::Null } else { unsigned(header.expansion) };
    let properties = [
        ("capacity", "Capacity", unsigned(header.layers().map(|layer| layer.capacity).sum())),
        ("size", "Size", unsigned(header.layers().map(|layer| layer.bytes()).sum())),
        ("filters", "Number of filters", number(header.layers().count())),
        ("items", "Number of items inserted", unsigned(header.items)),
        ("expansion", "Expansion rate", expansion),
    ];
    let Some(wanted) = arguments.get(2) else {
        return Ok(Value::Map(properties.map(|(_, name, value)| (Value::Simple(name), value)).into()));
    };
    let found = properties.into_iter().find(|(option, ..)| is(wanted, option));
    let (_, name, value) = found.ok_or(uncoded("Invalid", "information value"))?;
    Ok(if view.resp3 { Value::Map(vec![(Value::Simple(name), value)]) } else { array([value]) })
}

fn debug(view: &View<'_>, arguments: &Arguments) -> Reply {
    let header = header(view, arguments)?.ok_or(NOT_FOUND)?;
    let layers = header.layers().map(|layer| {
        let (bytes, hashes, capacity) = (layer.bytes(), layer.hashes, layer.capacity);
        let (bits, size) = (8 * bytes, capacity.min(header.items - layer.items_before));
        let ratio = float::format_shortest(libm::scalbn(1.0, -hashes.cast_signed()));
        format!("bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:64 capacity:{capacity} size:{size} ratio:{ratio}")
    });
    Ok(array([format!("size:{}", header.items)].into_iter().chain(layers).map(Value::bulk)))
}

fn debug_cost(meter: &Meter<'_>) -> Estimate {
    let layers = filter::header(&meter.first(Kind::Bloom)?).ok_or(NOT_FOUND)?.layers();
    Ok(layers.count() as f64 * (2.0 * SCORE + ITEM))
}

fn scandump(view: &View<'_>, arguments: &Arguments) -> Reply {
    let filter = view.collection(argument(arguments, 1), Kind::Bloom)?;
    filter::header(&filter).ok_or(NOT_FOUND)?;
    let cursor = integer(argument(arguments, 2)).ok_or(uncoded("Second", "argument must be numeric"))?;
    let (cursor, chunk) = chunks::next(&filter, cursor.cast_unsigned()).unwrap_or_default();
    Ok(array([unsigned(cursor), view.bulk(&chunk)]))
}

fn loadchunk(write: &mut Write<'_>, arguments: &Arguments) -> Reply {
    let cursor = integer(argument(arguments, 2)).ok_or(error("Second argument must be numeric"))?;
    let load = |filter: &mut Collection<'_>| {
        chunks::load(filter, cursor.try_into().unwrap_or(0), argument(arguments, 3)).map(|()| Value::ok())
    };
    let describe = as_given(Operation::LoadFilterChunk, arguments);
    write.edit_described(argument(arguments, 1), Kind::Bloom, "bf.loadchunk", load, describe)
}
