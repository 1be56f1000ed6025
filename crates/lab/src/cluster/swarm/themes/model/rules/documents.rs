//! JSON documents, with paths of names, indexes, wildcards, a slice and a filter.

use serde_json::json;

use super::*;

pub(super) const RULES: &[Rule] =
    &[fill, set, set, get, delete, measure, edit_scalar, edit_array, edit_array];

fn value(model: &mut Model) -> Document {
    let values = [
        json!(1),
        json!(2),
        json!(-300),
        json!(true),
        json!(null),
        json!("é\"\n"),
        json!([2, 1, 2]),
        json!({"a": null, "n": 4}),
        json!({"b": {"n": 0}}),
    ];
    let at = model.random.index(values.len());
    model.word(values[at].clone())
}

/// The names or indexes of the children that one step of a path selects.
fn children(node: &Document, step: &str) -> Vec<String> {
    match node {
        Document::Object(members) => {
            let is_selected = |name: &str, child| {
                step == "[*]" || step.strip_prefix('.') == Some(name) || passes(child, step)
            };
            members
                .iter()
                .filter(|(name, child)| is_selected(name, *child))
                .map(|(name, _)| name.clone())
                .collect()
        }
        Document::Array(items) => {
            let is_selected = |at: &usize| match step {
                "[*]" => true,
                "[0]" => *at == 0,
                "[-1]" => at + 1 == items.len(),
                "[1:3]" => (1..3).contains(at),
                _ => passes(&items[*at], step),
            };
            (0..items.len()).filter(is_selected).map(|at| at.to_string()).collect()
        }
        _ => Vec::new(),
    }
}

fn passes(node: &Document, step: &str) -> bool {
    let Some(value) = node.as_i64() else { return false };
    match step {
        "[?(@>1)]" => value > 1,
        "[?(@<=2)]" => value <= 2,
        _ => false,
    }
}

/// The JSON pointers of a path's matches.
fn select(document: &Document, steps: &[&str]) -> Vec<String> {
    steps.iter().fold(vec![String::new()], |parents, step| {
        let below = |parent: String| {
            children(node(document, &parent), step).into_iter().map(move |child| format!("{parent}/{child}"))
        };
        parents.into_iter().flat_map(below).collect()
    })
}

fn node<'a>(document: &'a Document, pointer: &str) -> &'a Document {
    document.pointer(pointer).expect("a match exists")
}

fn node_mut<'a>(document: &'a mut Document, pointer: &str) -> &'a mut Document {
    document.pointer_mut(pointer).expect("a match exists")
}

fn path(model: &mut Model) -> Vec<&'static str> {
    let mut steps = vec![model.random.pick(&[".a", ".a", ".b", ".n", "[*]", "[*]"])];
    if model.chance(40) {
        steps.push(model.random.pick(&[".a", ".n", "[*]", "[0]", "[-1]", "[1:3]", "[?(@>1)]", "[?(@<=2)]"]));
    }
    model.word(format!("${}", steps.concat()));
    steps
}

/// Applies a change to each match, and returns their replies.
fn for_each(
    model: &mut Model,
    key: Key,
    steps: &[&str],
    change: impl Fn(&mut Document) -> Outcome,
) -> Outcome {
    ensure(model.store.has(key))?;
    model.store.edit(key, |document: &mut Document| {
        let mut replies = Vec::new();
        for pointer in select(document, steps) {
            let reply = change(node_mut(document, &pointer))?;
            replies.push(reply);
        }
        Ok(Reply::Array(replies))
    })
}

fn fill(model: &mut Model) -> Outcome {
    let (_, key) = model.command(&["JSON.SET", "JSON.MSET"]);
    model.word("$");
    let new =
        model.word(json!({"n": 3, "a": [1, 2, "x", 2], "b": {"a": [3], "n": false}, "s": "y", "t": true}));
    // The command fails on a key of another type.
    model.store.find::<Document>(key)?;
    model.store.write(key, new, Expiry::Keep);
    Ok(OK)
}

/// Applies a patch of RFC 7396.
fn merge(target: &mut Document, patch: &Document) {
    let Document::Object(changes) = patch else { return target.clone_from(patch) };
    let mut members = target.as_object().cloned().unwrap_or_default();
    for (name, change) in changes {
        if change.is_null() {
            members.swap_remove(name);
        } else {
            merge(members.entry(name).or_insert(Document::Null), change);
        }
    }
    *target = Document::Object(members);
}

fn set(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["JSON.SET", "JSON.SET", "JSON.MERGE"]);
    let steps = path(model);
    let new = value(model);
    let condition = if command == "JSON.SET" { model.keyword(&["", "NX", "XX"]) } else { "" };
    let Some(mut document) = model.store.find::<Document>(key)? else {
        ensure(condition == "XX")?;
        return Ok(Reply::Null);
    };
    let matches = select(&document, &steps);
    let is_top_member = steps.len() == 1 && steps[0].starts_with('.');
    only_if(command == "JSON.SET" || !(matches.is_empty() || new.is_null()))?;
    only_if(is_top_member || !(matches.is_empty() || condition == "NX"))?;
    let unmet_condition = if matches.is_empty() { "XX" } else { "NX" };
    if condition == unmet_condition {
        return Ok(Reply::Null);
    }
    for pointer in &matches {
        match command {
            "JSON.SET" => node_mut(&mut document, pointer).clone_from(&new),
            _ => merge(node_mut(&mut document, pointer), &new),
        }
    }
    if matches.is_empty() {
        document[&steps[0][1..]] = new;
    }
    model.store.write(key, document, Expiry::Keep);
    Ok(OK)
}

fn get(model: &mut Model) -> Outcome {
    let is_single = model.keyword(&["JSON.GET", "JSON.MGET"]) == "JSON.GET";
    let keys = if is_single { vec![model.key()] } else { model.several(Model::key) };
    let steps = path(model);
    let print = |document: Document| {
        let pointers = select(&document, &steps);
        let matches: Document = pointers.iter().map(|pointer| node(&document, pointer).clone()).collect();
        matches.to_string()
    };
    let read = |key| model.store.find(key).map(|document| text_or_null(document.map(print)));
    if is_single {
        read(keys[0])
    } else {
        Ok(array(keys.into_iter().map(|key| read(key).unwrap_or(Reply::Null))))
    }
}

fn delete(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["JSON.DEL", "JSON.FORGET", "JSON.CLEAR"]);
    let steps = path(model);
    if command == "JSON.CLEAR" {
        let changes = for_each(model, key, &steps, |node| {
            let old = node.clone();
            match node {
                Document::Array(items) => items.clear(),
                Document::Object(members) => members.clear(),
                Document::Number(value) => *value = 0.into(),
                _ => {}
            }
            Ok(number(*node != old))
        })?;
        return Ok(number(changes.items().iter().filter(|change| **change == number(true)).count()));
    }
    let mut document = model.store.find(key)?.unwrap_or(json!({}));
    let matches = select(&document, &steps);
    // Redis deletes elements from the last to the first, and members in the order of their names.
    let mut places: Vec<_> = matches.iter().rev().filter_map(|pointer| pointer.rsplit_once('/')).collect();
    places.sort_by_key(|(_, child)| child.parse::<usize>().is_err().then_some(*child));
    for (parent, child) in places {
        match node_mut(&mut document, parent) {
            Document::Object(members) => {
                members.swap_remove(child);
            }
            Document::Array(items) => {
                let at = child.parse().expect("it is an index");
                items.remove(at);
            }
            _ => unreachable!("only containers have children"),
        }
    }
    if document == json!({}) {
        model.store.remove(key);
    } else {
        model.store.write(key, document, Expiry::Keep);
    }
    Ok(number(matches.len()))
}

fn measure(model: &mut Model) -> Outcome {
    let (command, key) =
        model.command(&["JSON.STRLEN", "JSON.ARRLEN", "JSON.OBJLEN", "JSON.OBJKEYS", "JSON.ARRINDEX"]);
    let steps = path(model);
    let wanted = (command == "JSON.ARRINDEX").then(|| value(model));
    for_each(model, key, &steps, |node| {
        Ok(match (command, node) {
            ("JSON.STRLEN", Document::String(value)) => number(value.len()),
            ("JSON.ARRLEN", Document::Array(items)) => number(items.len()),
            ("JSON.OBJLEN", Document::Object(members)) => number(members.len()),
            ("JSON.OBJKEYS", Document::Object(members)) => array(members.keys().map(text)),
            ("JSON.ARRINDEX", Document::Array(items)) => {
                items.iter().position(|item| Some(item) == wanted.as_ref()).map_or(Reply::Integer(-1), number)
            }
            _ => Reply::Null,
        })
    })
}

fn edit_scalar(model: &mut Model) -> Outcome {
    let (command, operand) = model.random.pick(&[
        ("JSON.TOGGLE", ""),
        ("JSON.STRAPPEND", "\"z\""),
        ("JSON.NUMINCRBY", "-2"),
        ("JSON.NUMMULTBY", "3"),
    ]);
    // RESP2 has the numbers as JSON text.
    only_if(model.dialect.is_resp3 || !command.ends_with("BY"))?;
    let (_, key) = model.command(&[command]);
    let steps = path(model);
    model.phrase(operand);
    for_each(model, key, &steps, |node| {
        let (new, reply) = match (command, &*node, node.as_i64()) {
            ("JSON.TOGGLE", Document::Bool(old), _) => (json!(!old), number(!old)),
            ("JSON.STRAPPEND", Document::String(old), _) => (json!(format!("{old}z")), number(old.len() + 1)),
            ("JSON.NUMINCRBY", _, Some(old)) => (json!(old - 2), Reply::Integer(old - 2)),
            ("JSON.NUMMULTBY", _, Some(old)) => (json!(old * 3), Reply::Integer(old * 3)),
            _ => return Ok(Reply::Null),
        };
        *node = new;
        Ok(reply)
    })
}

fn edit_array(model: &mut Model) -> Outcome {
    let (command, key) = model.command(&["JSON.ARRAPPEND", "JSON.ARRINSERT", "JSON.ARRPOP", "JSON.ARRTRIM"]);
    let steps = path(model);
    let index = if command == "JSON.ARRAPPEND" { 0 } else { model.index_in(4) };
    let stop = if command == "JSON.ARRTRIM" { model.index_in(4) } else { 0 };
    let added = if matches!(command, "JSON.ARRAPPEND" | "JSON.ARRINSERT") {
        model.several(value)
    } else {
        Vec::new()
    };
    for_each(model, key, &steps, |node| {
        let Document::Array(items) = node else { return Ok(Reply::Null) };
        let at = non_negative(from_start(index, items.len()));
        match command {
            "JSON.ARRAPPEND" => items.extend_from_slice(&added),
            "JSON.ARRINSERT" => {
                let (before, after) = items.split_at_checked(at?).ok_or(ERR)?;
                *items = [before, &added, after].concat();
            }
            "JSON.ARRTRIM" => *items = items[string_span([index, stop], items.len())].to_vec(),
            _ if items.is_empty() => return Ok(Reply::Null),
            _ => {
                let popped = items.remove(at.unwrap_or(0).min(items.len() - 1));
                return Ok(text(popped.to_string()));
            }
        }
        Ok(number(items.len()))
    })
}
