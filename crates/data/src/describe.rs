//! The `COMMAND` family: the table, told to clients in Redis 7.0's shapes.

mod syntax;

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_resp::{Arguments, ErrorReply, Value};

pub use crate::acl::categories::categories;
use crate::arguments::{error, require};
use crate::command::Command;
use crate::command::context::counted_bytes;
use crate::commands::reply::{array, copied, named as fields, number};
use crate::glob;
use crate::table::keys::Movable;
pub use crate::table::keys::key_flags;
use crate::table::{self, Family, Flags, Spec, TABLE};

/// What the descriptions in one reply may count. Each is far longer than its name, and those of all commands take about 1 MiB.
const DESCRIPTIONS_BYTES_MAX: u64 = 64 << 20;
const TOO_MANY_DESCRIPTIONS: ErrorReply =
    error("the descriptions would take over 64 MiB; name fewer commands");

/// Answers `COMMAND` and its subcommands, and the `HELP` of every container. The arguments are those of a [`Command`] whose row is one of these.
///
/// # Panics
/// If `command` is none of the family.
pub fn answer(command: &Command) -> Value {
    let arguments = command.arguments();
    match command.spec().name {
        "command" => all(),
        "command|count" => count(),
        "command|info" if are_too_large(arguments, row) => TOO_MANY_DESCRIPTIONS.into(),
        "command|info" => info(arguments),
        "command|docs" if are_too_large(arguments, doc) => TOO_MANY_DESCRIPTIONS.into(),
        "command|docs" => docs(arguments),
        "command|list" => list(arguments),
        "command|getkeys" => keys(arguments),
        "command|getkeysandflags" => table::reply(find_keys(arguments, true)),
        other => match other.strip_suffix("|help") {
            Some(container) => help(container),
            None => panic!("{other} is not of the COMMAND family"),
        },
    }
}

/// It builds the description of each command only once, however often that is named.
fn are_too_large(arguments: &Arguments, describe: fn(&'static Spec) -> Value) -> bool {
    let mut sizes = BTreeMap::new();
    let size =
        |spec: &'static Spec| *sizes.entry(spec.name).or_insert_with(|| counted_bytes(&describe(spec)));
    arguments.iter().skip(2).filter_map(named).map(size).sum::<u64>() > DESCRIPTIONS_BYTES_MAX
}

/// `COMMAND`: every command.
pub fn all() -> Value {
    Value::Array(commands().map(row).collect())
}

/// `COMMAND COUNT`
pub fn count() -> Value {
    Value::Integer(commands().count() as i64)
}

/// `COMMAND INFO [name ...]`; a name that is not known gives a null.
pub fn info(arguments: &Arguments) -> Value {
    if arguments.len() == 2 {
        return all();
    }
    Value::Array(arguments.iter().skip(2).map(|name| named(name).map_or(Value::Null, row)).collect())
}

/// `COMMAND DOCS [name ...]`; names that are not known are left out.
pub fn docs(arguments: &Arguments) -> Value {
    let entry = |spec: &'static Spec| (Value::bulk(spec.name), doc(spec));
    if arguments.len() == 2 {
        return Value::Map(commands().map(entry).collect());
    }
    Value::Map(arguments.iter().skip(2).filter_map(named).map(entry).collect())
}

/// `COMMAND LIST [FILTERBY ...]`, subcommands included.
pub fn list(arguments: &Arguments) -> Value {
    let names = |wanted: &dyn Fn(&&Spec) -> bool| {
        Value::Array(TABLE.iter().filter(wanted).map(|spec| Value::bulk(spec.name)).collect())
    };
    let (Some(filter), Some(value)) = (arguments.get(3), arguments.get(4)) else {
        return if arguments.len() == 2 { names(&|_| true) } else { Value::Error(crate::arguments::SYNTAX) };
    };
    if !arguments.get(2).unwrap_or_default().eq_ignore_ascii_case(b"filterby") || arguments.len() != 5 {
        return Value::Error(crate::arguments::SYNTAX);
    }
    if filter.eq_ignore_ascii_case(b"pattern") {
        let pattern = value.to_ascii_lowercase();
        names(&|spec| glob::matches(&pattern, spec.name.as_bytes()))
    } else if filter.eq_ignore_ascii_case(b"aclcat") {
        names(&|spec| categories(spec).any(|category| category.as_bytes()[1..].eq_ignore_ascii_case(value)))
    } else if filter.eq_ignore_ascii_case(b"module") {
        names(&|_| false)
    } else {
        Value::Error(crate::arguments::SYNTAX)
    }
}

/// `COMMAND GETKEYS command [arg ...]`
pub fn keys(arguments: &Arguments) -> Value {
    table::reply(find_keys(arguments, false))
}

fn find_keys(arguments: &Arguments, with_flags: bool) -> Result<Value, ErrorReply> {
    let parts: Vec<&[u8]> = arguments.iter().skip(2).collect();
    let spec = parts.first().and_then(|name| table::find(name)).and_then(|spec| match parts.get(1) {
        Some(name) if spec.flags.contains(Flags::CONTAINER) => table::find_subcommand(spec.name, name),
        _ => Some(spec),
    });
    let spec = spec.ok_or(error("Invalid command specified"))?;
    require(spec.has_keys() || spec.name == "once", "The command has no key arguments")?;
    let command = Command::from_parts(&parts)
        .map_err(|_| error("Invalid number of arguments specified for command"))?;
    let command = crate::entry::once::inner(&command).unwrap_or(command);
    require(
        command.keys().next().is_some() || spec.flags.contains(Flags::NO_MANDATORY_KEYS),
        "Invalid arguments specified for command",
    )?;
    let flags = |nth| flag_set(key_flags(&command, nth));
    let key = |(nth, key)| if with_flags { array([copied(key), flags(nth)]) } else { copied(key) };
    Ok(array(command.keys().enumerate().map(key)))
}

fn flag_set(flags: &[&'static str]) -> Value {
    Value::Set(flags.iter().map(|flag| Value::Simple(flag)).collect())
}

/// `CLIENT HELP` and the like: the subcommands of a container, made of the table.
///
/// # Panics
/// If there is no such container.
pub fn help(container: &str) -> Value {
    let spec = table::find(container.as_bytes()).expect("a container of the table");
    let title = container.to_ascii_uppercase();
    let mut lines = vec![format!("{title} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
    for sub in spec.subcommands() {
        let name = sub.name.split_once('|').map_or("", |(_, name)| name).to_ascii_uppercase();
        lines.push(format!("{name} {}", sub.syntax).trim_end().to_owned());
        lines.push(format!("    {}", sub.summary));
    }
    Value::Array(lines.into_iter().map(|line| Value::Status(Bytes::from(line))).collect())
}

/// Rows that are no subcommands.
fn commands() -> impl Iterator<Item = &'static Spec> {
    TABLE.iter().filter(|spec| spec.container().is_none())
}

fn named(name: &[u8]) -> Option<&'static Spec> {
    match name.iter().position(|&byte| byte == b'|') {
        Some(bar) => table::find_subcommand(table::find(&name[..bar])?.name, &name[bar + 1..]),
        None => table::find(name),
    }
}

/// The ten elements of `COMMAND INFO`.
fn row(spec: &'static Spec) -> Value {
    let statuses = |names: Vec<&'static str>| Value::Set(names.into_iter().map(Value::Simple).collect());
    Value::Array(vec![
        Value::bulk(spec.name),
        Value::Integer(spec.arity.into()),
        statuses(flag_names(spec)),
        Value::Integer(spec.first_key.into()),
        Value::Integer(spec.last_key.into()),
        Value::Integer(spec.key_step.into()),
        statuses(categories(spec).collect()),
        Value::Set(spec.tips.iter().map(|&tip| Value::bulk(tip)).collect()),
        Value::Set(key_specifications(spec)),
        Value::Set(spec.subcommands().map(row).collect()),
    ])
}

fn flag_names(spec: &Spec) -> Vec<&'static str> {
    let names = [
        (Flags::WRITE, "write"),
        (Flags::READONLY, "readonly"),
        (Flags::DENYOOM, "denyoom"),
        (Flags::ADMIN, "admin"),
        (Flags::PUBSUB, "pubsub"),
        (Flags::NOSCRIPT, "noscript"),
        (Flags::BLOCKING, "blocking"),
        (Flags::LOADING, "loading"),
        (Flags::STALE, "stale"),
        (Flags::SKIP_MONITOR, "skip_monitor"),
        (Flags::SKIP_SLOWLOG, "skip_slowlog"),
        (Flags::FAST, "fast"),
        (Flags::NO_AUTH, "no_auth"),
        (Flags::NO_MANDATORY_KEYS, "no_mandatory_keys"),
        (Flags::NO_MULTI, "no_multi"),
        (Flags::ALLOW_BUSY, "allow_busy"),
    ];
    let movable =
        (spec.movable != Movable::None || spec.has_patterns || spec.name == "once").then_some("movablekeys");
    names
        .into_iter()
        .filter(|&(flag, _)| spec.flags.contains(flag))
        .map(|(_, name)| name)
        .chain(movable)
        .collect()
}

/// The version of Redis whose commands are all served. `script/sandbox.lua` repeats it.
#[doc(hidden)]
pub const REDIS_VERSION: &str = "7.4.0";

/// Where the keys are and what happens to them.
fn key_specifications(spec: &Spec) -> Vec<Value> {
    let step = |kind: &'static str, inner| fields([("type", Value::bulk(kind)), ("spec", inner)]);
    let numbers = |pairs: &[(&'static str, i16)]| {
        fields(pairs.iter().map(|&(name, value)| (name, Value::Integer(value.into()))))
    };
    let index = |at| step("index", numbers(&[("index", at)]));
    let keyword = |word: &'static str, from: usize| {
        step("keyword", fields([("keyword", Value::bulk(word)), ("startfrom", number(from))]))
    };
    let range = |last, limit| {
        step("range", numbers(&[("lastkey", last), ("keystep", spec.key_step.max(1)), ("limit", limit)]))
    };
    // A range's end is counted from its first key, or from the last argument.
    let fixed_from = |first| {
        (index(first), range(if spec.last_key < 0 { spec.last_key } else { spec.last_key - first }, 0))
    };
    let keynum = |each| step("keynum", numbers(&[("keynumidx", 0), ("firstkey", 1), ("keystep", each)]));
    let unknown = || (step("unknown", fields([])), step("unknown", fields([])));
    let other_flags = if spec.other_key_flags.is_empty() { spec.key_flags } else { spec.other_key_flags };
    let mut all = Vec::new();
    let mut add = |flags, (begin, find)| {
        all.push(fields([("flags", flag_set(flags)), ("begin_search", begin), ("find_keys", find)]))
    };
    if spec.movable == Movable::None && !spec.other_key_flags.is_empty() {
        add(spec.key_flags, (index(spec.first_key), range(0, 0)));
        add(other_flags, fixed_from(spec.first_key + 1));
    } else if spec.first_key != 0 {
        add(spec.key_flags, fixed_from(spec.first_key));
    }
    if spec.has_patterns {
        add(spec.key_flags, unknown());
    }
    match spec.movable {
        Movable::None => {}
        Movable::Counted(at) => add(other_flags, (index(at as i16), keynum(1))),
        Movable::CountedPairs => add(other_flags, (index(1), keynum(2))),
        Movable::Streams => {
            add(other_flags, (keyword("STREAMS", if spec.is_write() { 4 } else { 1 }), range(-1, 2)))
        }
        Movable::Store(from) if spec.family == Family::Geo => {
            for word in ["STORE", "STOREDIST"] {
                add(other_flags, (keyword(word, from), range(0, 0)));
            }
        }
        Movable::Store(_) => add(other_flags, unknown()),
    }
    all
}

fn doc(spec: &'static Spec) -> Value {
    let text = |name: &'static str, value: &'static str| (Value::bulk(name), Value::bulk(value));
    let mut fields = vec![
        text("summary", spec.summary),
        text("since", spec.since),
        text("group", spec.family.name()),
        text("complexity", spec.complexity),
    ];
    let arguments = syntax::arguments(spec.syntax);
    if !arguments.is_empty() {
        fields.push((Value::bulk("arguments"), Value::Array(arguments)));
    }
    let subcommands: Vec<_> = spec.subcommands().map(|sub| (Value::bulk(sub.name), doc(sub))).collect();
    if !subcommands.is_empty() {
        fields.push((Value::bulk("subcommands"), Value::Map(subcommands)));
    }
    Value::Map(fields)
}

#[cfg(test)]
mod tests;
