//! `SORT`. Keys end in small numbers, so a pattern leads from an element to one of the client's strings or hashes.

use super::*;

/// Sometimes draws `BY` or `GET` with a pattern, and returns the part from its `*` on.
fn pattern(model: &mut Model, option: &'static str) -> Option<&'static str> {
    if model.placement != Placement::Unpartitioned {
        return None;
    }
    if !model.flag(option) {
        return None;
    }
    let pattern = model.random.pick(&["*", "*->1"]);
    let stem = model.names[0].trim_end_matches('0');
    model.word(format!("{stem}{pattern}"));
    Some(pattern)
}

fn look_up(model: &Model, pattern: Option<&str>, element: &str) -> Option<Text> {
    let Some(pattern) = pattern else { return Some(element.into()) };
    let key = element.parse().ok().filter(|key: &Key| key.to_string() == element)?;
    match (model.store.content(key)?, pattern.strip_prefix("*->")) {
        (Content::Text(value), None) => Some(value.clone()),
        (Content::Hash(hash), Some(field)) => Some(hash.get(field)?.0.clone().into()),
        _ => None,
    }
}

pub(super) fn sort(model: &mut Model) -> Outcome {
    only_if(!model.may_use_gossip())?;
    let (command, key) = model.command(&["SORT", "SORT", "SORT_RO"]);
    let order = model.keyword(&["", "", "ALPHA", "ALPHA", "BY nosort"]);
    let by = if order.is_empty() { pattern(model, "BY") } else { None };
    let (offset, count) = limit(model);
    let get = pattern(model, "GET");
    let is_descending = model.keyword(&["", "ASC", "DESC", "DESC"]) == "DESC";
    let stores = command == "SORT" && get.is_none() && model.flag("STORE");
    let target = stores.then(|| model.key());
    let mut elements: List = match model.store.content(key).cloned() {
        Some(Content::Set(_)) if order == "BY nosort" => return Err(Failure::Unsuitable),
        Some(Content::Set(set)) => set.into_iter().collect(),
        Some(Content::SortedSet(set)) => {
            sorted_sets::ranked(set).into_iter().map(|(member, _)| member).collect()
        }
        _ => model.store.read(key)?,
    };
    if order != "BY nosort" {
        elements.sort();
    }
    if order.is_empty() {
        let mut weighted = Vec::new();
        for element in elements {
            let weight = match look_up(model, by, &element) {
                Some(stored) => strings::float(&stored)?,
                None => 0.0,
            };
            // The addition turns -0 into 0, which `total_cmp` would tell apart.
            weighted.push((weight + 0.0, element));
        }
        weighted.sort_by(|left, right| left.0.total_cmp(&right.0));
        elements = weighted.into_iter().map(|(_, element)| element).collect();
    }
    if is_descending {
        elements.reverse();
    }
    let selected = elements.into_iter().skip(offset).take(count);
    Ok(match target {
        Some(target) => model.store.write_result(target, selected.collect::<List>()),
        None => array(selected.map(|element| text_or_null(look_up(model, get, &element)))),
    })
}
