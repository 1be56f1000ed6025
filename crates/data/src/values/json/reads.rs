//! The commands that read documents.

use std::collections::BTreeSet;

use super::node::{Json, Node};
use super::path::{PARSED_BYTES, Path};
use super::print::Printer;
use super::select::clamp;
use super::{parse, root};
use crate::command::context::{REPLY_TOO_LARGE, typed};
use crate::table::prelude::*;

pub(super) const NO_KEY: ErrorReply = error("could not perform this operation on a key that doesn't exist");
/// A reply can have 32 levels, of which `EXEC` and the list of matches need some.
const RESP_HEIGHT_MAX: u8 = 28;

pub(super) fn document<'a>(view: &View<'a>, key: &[u8]) -> Result<Option<Node<'a>>, ErrorReply> {
    Ok(typed(view.slot(key), Kind::Json)?.map(root))
}

/// A path that is left out is the legacy root.
pub(super) fn path_at(arguments: &Arguments, index: usize) -> &[u8] {
    arguments.get(index).unwrap_or(b".")
}

pub(super) fn at_most(arguments: &Arguments, count: usize, name: &str) -> Result<(), ErrorReply> {
    if arguments.len() > count { Err(wrong_arity(name)) } else { Ok(()) }
}

fn no_path(path: &[u8]) -> ErrorReply {
    ErrorReply::err(format!("Path '{}' does not exist", quoted(path)))
}

pub(super) fn wrong_value(expected: &str, found: Node<'_>) -> ErrorReply {
    let found = found.value().type_name();
    ErrorReply::new("WRONGTYPE", format!("wrong type of path value - expected {expected} but found {found}"))
}

fn print_matches(
    view: &View<'_>,
    printer: &mut Printer<'_>,
    root: Node<'_>,
    (text, path): &(&[u8], Path),
    is_legacy: bool,
) -> Result<(), ErrorReply> {
    let nodes = path.select_within(root, view.allowance)?;
    nodes.first().inspect(|first| printer.reserve_for(**first));
    match is_legacy {
        true => printer.node(*nodes.first().ok_or_else(|| no_path(text))?),
        false => printer.list(&nodes),
    }
    Ok(())
}

fn finish(view: &View<'_>, printer: Printer<'_>) -> Reply {
    if view.charge(printer.out.len()) { Ok(Value::bulk(printer.out)) } else { Err(REPLY_TOO_LARGE) }
}

pub(super) fn get(view: &View<'_>, arguments: &Arguments) -> Reply {
    let (mut words, mut printer) = (Words::new(arguments, 2), Printer::for_reply(view));
    let mut paths = smallvec::SmallVec::<[_; 1]>::new();
    while let Some(word) = words.next() {
        match word {
            _ if is(word, "indent") => printer.indent = words.value()?,
            _ if is(word, "newline") => printer.newline = words.value()?,
            _ if is(word, "space") => printer.space = words.value()?,
            _ if is(word, "noescape") => {}
            _ if is(word, "format") && !words.is_empty() => {
                require(words.flag("string"), "only FORMAT STRING is supported")?
            }
            _ => {
                paths.push((word, Path::parse_within(word, view.allowance)?));
                view.allowance.spend_bytes(word.len() * PARSED_BYTES)?;
            }
        }
    }
    if paths.is_empty() {
        paths.push((b".", Path::parse_within(b".", view.allowance)?));
    }
    let Some(root) = document(view, argument(arguments, 1))? else { return Ok(Value::Null) };
    let is_legacy = paths.iter().all(|(_, path)| path.is_legacy);
    if let [path] = &paths[..] {
        return print_matches(view, &mut printer, root, path, is_legacy).and_then(|()| finish(view, printer));
    }
    let (mut seen, mut result) = (BTreeSet::new(), Ok(()));
    printer.container(*b"{}", paths.iter().filter(|(text, _)| seen.insert(*text)), |printer, path| {
        if result.is_ok() {
            printer.name(path.0);
            result = print_matches(view, printer, root, path, is_legacy);
        }
    });
    result.and_then(|()| finish(view, printer))
}

pub(super) fn mget(view: &View<'_>, arguments: &Arguments) -> Reply {
    let path = Path::parse_within(argument(arguments, arguments.len() - 1), view.allowance)?;
    let read = |index| {
        let Ok(Some(root)) = document(view, argument(arguments, index)) else { return Ok(Value::Null) };
        let mut printer = Printer::for_reply(view);
        match &path.select_within(root, view.allowance)?[..] {
            nodes if !path.is_legacy => printer.list(nodes),
            [first, ..] => printer.node(*first),
            [] => return Ok(Value::Null),
        }
        finish(view, printer)
    };
    (1..arguments.len() - 1).map(read).collect::<Result<_, _>>().map(Value::Array)
}

/// How a command that reports on each match deals with what is missing.
struct Inspection {
    /// The index of the key, which the path follows.
    key_at: usize,
    /// The replies for a missing key: to a legacy path, and to a JSONPath.
    without_key: [Reply; 2],
    /// Whether a legacy path without a match gets an error, and not null.
    needs_match: bool,
}

impl Inspection {
    const STRICT: Inspection =
        Inspection { key_at: 1, without_key: [Ok(Value::Null), Err(NO_KEY)], needs_match: true };
    const LENIENT: Inspection =
        Inspection { key_at: 1, without_key: [Ok(Value::Null), Err(NO_KEY)], needs_match: false };

    /// With a JSONPath, a match for which `report` gives `WRONGTYPE` becomes null.
    fn run(self, view: &View<'_>, arguments: &Arguments, report: impl Fn(Node<'_>) -> Reply) -> Reply {
        let text = path_at(arguments, self.key_at + 1);
        let path = Path::parse_within(text, view.allowance)?;
        let Some(root) = document(view, argument(arguments, self.key_at))? else {
            return self.without_key[usize::from(!path.is_legacy)].clone();
        };
        let each = |node: &Node<'_>| match report(*node) {
            _ if !view.charge(0) => Err(REPLY_TOO_LARGE),
            Err(error) if error.code == "WRONGTYPE" => Ok(Value::Null),
            reply => reply,
        };
        match &path.select_within(root, view.allowance)?[..] {
            nodes if !path.is_legacy => nodes.iter().map(each).collect::<Result<_, _>>().map(Value::Array),
            [first, ..] => report(*first),
            [] if self.needs_match => Err(no_path(text)),
            [] => Ok(Value::Null),
        }
    }
}

fn container<'a>(node: Node<'a>, kind: Json<'_>) -> Result<Node<'a>, ErrorReply> {
    if node.value() == kind { Ok(node) } else { Err(wrong_value(kind.type_name(), node)) }
}

pub(super) fn type_of(view: &View<'_>, arguments: &Arguments) -> Reply {
    let inspection = Inspection { without_key: [Ok(Value::Null), Ok(Value::Null)], ..Inspection::LENIENT };
    let reply = inspection.run(view, arguments, |node| Ok(Value::bulk(node.value().type_name())))?;
    Ok(if view.resp3 { array([reply]) } else { reply })
}

pub(super) fn strlen(view: &View<'_>, arguments: &Arguments) -> Reply {
    Inspection::STRICT.run(view, arguments, |node| match node.value() {
        Json::String(text) => Ok(number(text.len())),
        _ => Err(wrong_value("string", node)),
    })
}

pub(super) fn arrlen(view: &View<'_>, arguments: &Arguments) -> Reply {
    Inspection::STRICT.run(view, arguments, |node| Ok(number(container(node, Json::Array)?.count())))
}

pub(super) fn objlen(view: &View<'_>, arguments: &Arguments) -> Reply {
    Inspection::LENIENT.run(view, arguments, |node| Ok(number(container(node, Json::Object)?.count())))
}

pub(super) fn objkeys(view: &View<'_>, arguments: &Arguments) -> Reply {
    Inspection::LENIENT.run(view, arguments, |node| {
        Ok(array(container(node, Json::Object)?.members().map(|(name, _)| view.bulk(name))))
    })
}

pub(super) fn arrindex(view: &View<'_>, arguments: &Arguments) -> Reply {
    at_most(arguments, 6, "json.arrindex")?;
    let wanted = parse::document(argument(arguments, 3))?;
    let bound = |index| arguments.get(index).map_or(Ok(0), integer_or_error);
    let (wanted, start, end) = (Node::root(&wanted), bound(4)?, bound(5)?);
    // Unlike a filter, this command tells 1 from 1.0.
    let is_wanted = |node: Node<'_>| match view.is_version_5() {
        true => node.equals_by(wanted, |a, b| a == b),
        false => node.value().type_name() == wanted.value().type_name() && node.equals(wanted),
    };
    Inspection { without_key: [Err(NO_KEY), Err(NO_KEY)], ..Inspection::STRICT }.run(
        view,
        arguments,
        |node| {
            let count = container(node, Json::Array)?.count();
            let (start, end) = (
                clamp(start, count).min(count.saturating_sub(1)),
                if end == 0 { count } else { clamp(end, count) },
            );
            let found = node.children().take(end).skip(start).position(is_wanted);
            Ok(found.map_or(Value::Integer(-1), |index| number(start + index)))
        },
    )
}

pub(super) fn memory(view: &View<'_>, arguments: &Arguments) -> Reply {
    let inspection =
        Inspection { key_at: 2, without_key: [Ok(Value::Integer(0)), Ok(array([]))], needs_match: true };
    inspection.run(view, arguments, |node| Ok(number(node.bytes.len())))
}

pub(super) fn resp(view: &View<'_>, arguments: &Arguments) -> Reply {
    Inspection { without_key: [Ok(Value::Null), Ok(Value::Null)], ..Inspection::STRICT }.run(
        view,
        arguments,
        |node| {
            require(node.height() <= RESP_HEIGHT_MAX, "JSON.RESP can return 28 levels; use JSON.GET")?;
            Ok(as_resp(view, node))
        },
    )
}

pub(super) fn number_reply(value: Json<'_>) -> Value {
    match value {
        Json::Integer(number) if let Ok(number) = i64::try_from(number) => Value::Integer(number),
        _ => value.number().map_or(Value::Null, Value::Double),
    }
}

fn as_resp(view: &View<'_>, node: Node<'_>) -> Value {
    match node.value() {
        Json::Boolean(value) => Value::Simple(if value { "true" } else { "false" }),
        Json::String(text) => view.bulk(text),
        Json::Array | Json::Object => {
            let mut items = vec![Value::Simple(if node.is_array() { "[" } else { "{" })];
            for (name, child) in node.members().take_while(|_| view.charge(0)) {
                items.extend(node.is_object().then(|| view.bulk(name)));
                items.push(as_resp(view, child));
            }
            Value::Array(items)
        }
        other => number_reply(other),
    }
}
