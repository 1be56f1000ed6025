//! The rows of the `JSON.*` commands, ids 2300 to 2339, and their costs.

use super::select::work_limit;
use super::{assign, reads, writes};
use crate::command::allowance::SHARED_NS;
use crate::table::prelude::*;

const TRIPLES: Keys = (1, -1, 3, Movable::None);
const BEFORE_PATH: Keys = (1, -2, 1, Movable::None);

/// The time to parse or print one byte of a document that consists of numbers.
pub(super) const TEXT_BYTE: f64 = 8.0;
/// A regular expression may take long however small its input is.
const REGEX: f64 = 5_000_000.0;
/// Its time for a byte of text, if it has a few hundred states.
const REGEX_BYTE: f64 = 2_000.0;
/// Longer paths are taken to be of the slowest kind.
const INSPECTED_PATH_BYTES: usize = 1024;

/// Writes a row whose path, if it has one, follows its only key.
macro_rules! json {
    ($id:literal $name:literal $arity:literal, $flags:expr, $key_flags:expr, $summary:literal, $syntax:literal, $handler:expr) => {
        json!($id $name $arity, $flags, ONE $key_flags, $summary, $syntax, $handler, |meter| Ok(cost(meter, 1, 2, usize::MAX)))
    };
    ($id:literal $name:literal $arity:literal, $flags:expr, $keys:ident $key_flags:expr, $summary:literal, $syntax:literal,
        $handler:expr, $cost:expr) => {
        Spec {
            grows_strings: $flags.contains(Flags::WRITE),
            is_changed_in_version_5: true,
            ..row!($id $name $arity, $flags, $keys $key_flags, Json "8.0.0" "O(N) in the document's size", $summary, $syntax,
                &[], $handler, Data(WORD, $cost)).not_in_gossip("JSON documents are not merged.")
        }
    };
}

#[rustfmt::skip]
pub(crate) const ROWS: &[Spec] = &[
    json!(2300 "json.set" -4, GROW, CHANGE, "Sets the values at a path, or creates a document.",
        "key path value [NX | XX] [FPHA type]", Mutate(assign::set)).differs("`FPHA` rounds the numbers, but they still take 64 bits."),
    json!(2301 "json.get" -2, Flags::READONLY, ONE LOOK, "Returns the values at paths as JSON text.",
        "key [INDENT indent] [NEWLINE newline] [SPACE space] [path [path ...]]", Read(reads::get), get_cost),
    json!(2302 "json.mset" -4, GROW, TRIPLES CHANGE, "Sets values in several documents atomically.",
        "key path value [key path value ...]", Mutate(assign::mset), mset_cost).across(Across::SetIfValid),
    json!(2303 "json.mget" -3, Flags::READONLY, BEFORE_PATH LOOK, "Returns the values at a path in several documents.",
        "key [key ...] path", Read(reads::mget), mget_cost).across(Across::ByPartition),
    json!(2304 "json.merge" 4, GROW, CHANGE, "Applies a merge patch to the values at a path.", "key path value", Mutate(assign::merge)),
    json!(2305 "json.del" -2, Flags::WRITE, DELETE, "Deletes the values at a path.", "key [path]", Mutate(writes::del)),
    json!(2306 "json.forget" -2, Flags::WRITE, DELETE, "Is another name for JSON.DEL.", "key [path]", Mutate(writes::del)),
    json!(2307 "json.clear" -2, Flags::WRITE, CHANGE, "Empties containers, and sets numbers to 0.", "key [path]", Mutate(writes::clear)),
    json!(2308 "json.type" -2, Flags::READONLY, LOOK, "Returns the types of the values at a path.", "key [path]", Read(reads::type_of)),
    json!(2309 "json.toggle" 3, Flags::WRITE, STEP, "Inverts Boolean values.", "key path", Mutate(writes::toggle)),
    json!(2310 "json.numincrby" 4, GROW, STEP, "Adds to numbers.", "key path value", Mutate(writes::numincrby)),
    json!(2311 "json.nummultby" 4, GROW, STEP, "Multiplies numbers.", "key path value", Mutate(writes::nummultby)),
    json!(2312 "json.numpowby" 4, GROW, STEP, "Raises numbers to a power.", "key path value", Mutate(writes::numpowby)),
    json!(2313 "json.strappend" -3, GROW, STEP, "Appends to strings.", "key [path] value", Mutate(writes::strappend)),
    json!(2314 "json.strlen" -2, Flags::READONLY, LOOK, "Returns the lengths of strings, in bytes.", "key [path]", Read(reads::strlen)),
    json!(2315 "json.arrappend" -4, GROW, STEP, "Appends values to arrays.", "key path value [value ...]", Mutate(writes::arrappend)),
    json!(2316 "json.arrinsert" -5, GROW, STEP, "Inserts values into arrays.", "key path index value [value ...]",
        Mutate(writes::arrinsert)),
    json!(2317 "json.arrindex" -4, Flags::READONLY, LOOK, "Finds a value in arrays.", "key path value [start [stop]]",
        Read(reads::arrindex)),
    json!(2318 "json.arrlen" -2, Flags::READONLY, LOOK, "Returns the lengths of arrays.", "key [path]", Read(reads::arrlen)),
    json!(2319 "json.arrpop" -2, Flags::WRITE, TAKE, "Removes and returns an element of each array.", "key [path [index]]",
        Mutate(writes::arrpop)),
    json!(2320 "json.arrtrim" 5, Flags::WRITE, TAKE, "Keeps a range of each array.", "key path start stop", Mutate(writes::arrtrim)),
    json!(2321 "json.objkeys" -2, Flags::READONLY, LOOK, "Returns the names in objects.", "key [path]", Read(reads::objkeys)),
    json!(2322 "json.objlen" -2, Flags::READONLY, LOOK, "Counts the members of objects.", "key [path]", Read(reads::objlen)),
    json!(2323 "json.resp" -2, Flags::READONLY, LOOK, "Returns the values at a path as nested replies.", "key [path]", Read(reads::resp))
        .differs("A value with more than 28 levels is refused."),
    row!(2324 "json.debug" -2, Flags::CONTAINER, NONE &[], Json "8.0.0" "as its subcommands", "Inspects documents.", "", &[], Node),
    json!(2325 "json.debug|memory" -3, Flags::READONLY, SECOND LOOK, "Returns the stored sizes of the values at a path.", "key [path]",
        Read(reads::memory), |meter| Ok(cost(meter, 2, 3, 0))).differs("The sizes are those of Keypact's format."),
    row!(2326 "json.debug|help" 2, ALWAYS, NONE &[], Json "8.0.0" "O(1)", "Lists the subcommands of JSON.DEBUG.", "", &[], Node),
];

/// The size of a document, including what earlier commands of the entry may add.
fn document_bytes(meter: &Meter<'_>, key_at: usize) -> usize {
    let key = meter.argument(key_at);
    meter.slot(key).map_or(0, Slot::value_bytes) as usize + (meter.written_ns(key) / TEXT_BYTE) as usize
}

/// Whether the path surely selects at most one value.
pub(crate) fn has_one_match(path: &[u8]) -> bool {
    let branches = |pair: &[u8]| pair == b".." || matches!(pair[1], b'*' | b'?' | b',' | b':');
    path.len() <= INSPECTED_PATH_BYTES && !path.starts_with(b"*") && !path.windows(2).any(branches)
}

/// The time for one key and one path, which up to `values` arguments follow.
fn cost(meter: &Meter<'_>, key_at: usize, path_at: usize, values: usize) -> f64 {
    let inputs = (path_at + 1..meter.arguments.len()).take(values);
    let input = inputs.map(|at| meter.argument(at).len()).sum();
    let path = meter.argument(path_at);
    let bytes = document_bytes(meter, key_at);
    let may_overlap = meter.command.spec().is_write() && !has_one_match(path);
    path_ns(path, bytes, input) + if may_overlap { sequence_ns(path, bytes, input) } else { 0.0 }
}

/// How often the lists of a path, such as `[0,0]`, can repeat a match.
fn repeats(path: &[u8]) -> usize {
    let items = |step: &[u8]| step.split(|byte| *byte == b',').count();
    path.split(|byte| *byte == b']').map(items).fold(1, usize::saturating_mul)
}

/// The further time of a write whose matches repeat or contain each other, so that it rebuilds the document for each.
fn sequence_ns(path: &[u8], bytes: usize, input: usize) -> f64 {
    const NEGLIGIBLE_NS: usize = 100_000;
    if path.len() > INSPECTED_PATH_BYTES || !path.windows(2).any(|pair| pair == b".." || pair[1] == b',') {
        return 0.0;
    }
    let matches = repeats(path).saturating_mul(bytes / 4);
    let final_bytes = matches.saturating_mul(input).saturating_add(bytes);
    matches.saturating_mul(final_bytes).saturating_sub(NEGLIGIBLE_NS).min(SHARED_NS) as f64
}

/// The time for a path in a document of so many `bytes`, and for `input` bytes of values.
fn path_ns(path: &[u8], bytes: usize, input: usize) -> f64 {
    if has_one_match(path) {
        return KEY + (bytes + path.len() + input) as f64 * TEXT_BYTE;
    } else if path.len() > INSPECTED_PATH_BYTES {
        return SHARED_NS as f64 + (bytes + input) as f64 * TEXT_BYTE;
    }
    // Each match can get its own copy of the input.
    let copied = bytes.saturating_mul(repeats(path).saturating_add(input / 2)) as f64 * TEXT_BYTE;
    let regexes = path.windows(2).filter(|pair| pair == b"=~").count() as f64;
    let searched = regexes * (REGEX + bytes as f64 * REGEX_BYTE);
    (work_limit(bytes, path.len()) + input) as f64 * TEXT_BYTE + (copied + searched).min(SHARED_NS as f64)
}

/// Options count as paths, and can be repeated for each value.
fn get_cost(meter: &Meter<'_>) -> Estimate {
    let is_layout =
        |at: &usize| ["indent", "newline", "space"].iter().any(|name| is(meter.argument(at - 1), name));
    let layout_bytes: usize =
        (3..meter.arguments.len()).filter(is_layout).map(|at| meter.argument(at).len()).sum();
    Ok(cost::sum((2..meter.arguments.len().max(3)).map(|at| cost(meter, 1, at, 0)))
        * (1 + layout_bytes) as f64)
}

fn mget_cost(meter: &Meter<'_>) -> Estimate {
    Ok(cost::sum(meter.command.key_indices().map(|at| cost(meter, at, meter.arguments.len() - 1, 0))))
}

/// A path below the root copies its document, which may consist of all earlier values and their copies.
fn mset_cost(meter: &Meter<'_>) -> Estimate {
    let mut earlier_bytes = 0;
    Ok(cost::sum(meter.command.key_indices().map(|at| {
        let path = meter.argument(at + 1);
        let input = meter.argument(at + 2).len();
        if has_one_match(path) {
            earlier_bytes += path.len() + input;
            return cost(meter, at, at + 1, 1)
                + if path.len() > 1 { earlier_bytes as f64 * BYTE } else { 0.0 };
        }
        let bytes = document_bytes(meter, at) + earlier_bytes;
        earlier_bytes = bytes.saturating_mul(input).min(super::node::BYTES_MAX);
        path_ns(path, bytes, input)
    })))
}
