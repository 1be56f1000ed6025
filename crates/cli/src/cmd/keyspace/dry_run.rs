//! The reply to `DRYRUN` as text for people.

use keypact_node::internal::counted;
use serde_json::{Value as Json, json};

use super::render::{fields, items, rows, size};
use crate::output::grouped;

pub(super) fn render(plan: &Json) -> String {
    let number = |name| plan[name].as_u64().unwrap_or(0);
    let copies = match number("partitions") {
        0 => "nothing; the change takes effect in place".to_owned(),
        sources => format!(
            "{} keys, {}, from {} into {}",
            grouped(number("keys")),
            size(number("bytes")),
            partitions(sources),
            partitions(number("new_partitions"))
        ),
    };
    let mut parts =
        vec![fields(&json!({ "from": plan["current_policy"], "to": plan["policy"], "copies": copies }))];
    parts.extend(commands_in_use(plan));
    if !items(&plan["nodes"]).is_empty() {
        let nodes: Vec<Json> = items(&plan["nodes"]).iter().map(node).collect();
        let table = rows(&["node", "needed", "used", "limit", "free disk", "fits"], &nodes);
        parts.push(format!("Memory needed during the change:\n{table}"));
    }
    parts.push(
        list("Guarantees lost", &plan["guarantees_lost"]).unwrap_or("No guarantee is lost.".to_owned()),
    );
    parts.extend(list("Guarantees gained", &plan["guarantees_gained"]));
    parts.extend(commands("Commands that the new policy does not support", &plan["commands_refused"]));
    parts.extend(commands("Commands that become available", &plan["commands_allowed"]));
    let changed = items(&plan["contract"]).iter().filter(|row| row["after"].is_string());
    let clauses: Json =
        changed.filter_map(|row| Some((row["clause"].as_str()?, row["after"].clone()))).collect();
    if clauses.as_object().is_some_and(|clauses| !clauses.is_empty()) {
        parts.push(format!("What the contract will say instead:\n{}", fields(&clauses)));
    }
    parts.extend(list("Notes", &plan["notes"]));
    parts.push("This was a dry run; nothing has changed.".to_owned());
    parts.join("\n\n")
}

fn partitions(count: u64) -> String {
    format!("{count} partition{}", if count == 1 { "" } else { "s" })
}

fn node(row: &Json) -> Json {
    let amount = |name| row[name].as_u64().map(size);
    json!({
        "node": row["node"],
        "needed": amount("needed_bytes"),
        "used": amount("used_bytes"),
        "limit": amount("limit_bytes"),
        "free disk": amount("free_disk_bytes"),
        "fits": row["fits"],
    })
}

fn list(title: &str, sentences: &Json) -> Option<String> {
    let lines: Vec<String> =
        items(sentences).iter().filter_map(Json::as_str).map(|it| format!(" - {it}")).collect();
    (!lines.is_empty()).then(|| format!("{title}:\n{}", lines.join("\n")))
}

fn commands(title: &str, names: &Json) -> Option<String> {
    let names: Vec<&str> = items(names).iter().filter_map(Json::as_str).collect();
    (!names.is_empty()).then(|| format!("{title}:\n{}", fields(&json!({ "": names.join(" ") }))))
}

/// What the traffic profile says about the change.
fn commands_in_use(plan: &Json) -> Vec<String> {
    let (profile, failing) = (&plan["profile"], items(&plan["commands_failing"]));
    if profile.is_null() {
        return vec![
            "Warning: The commands in use were not checked: the node runs an earlier release.".to_owned(),
        ];
    }
    let section = |title, is_certain: bool| {
        let rows: Vec<&Json> = failing.iter().filter(|row| row["certain"] == is_certain).collect();
        let line = |alike: &[&Json]| {
            let word = |name| alike[0][name].as_str().unwrap_or_default();
            let names: Vec<&str> = alike.iter().filter_map(|row| row["command"].as_str()).collect();
            format!("{} ({}): {}", names.join(", "), word("error"), word("reason"))
        };
        list(title, &rows.chunk_by(|a, b| a["reason"] == b["reason"]).map(line).collect())
    };
    let mut parts = Vec::new();
    parts.extend(section("Commands in use that will start to fail", true));
    parts.extend(section("Commands in use that may start to fail", false));
    let mut basis = Vec::new();
    if let Some(requests) = profile["requests"].as_u64().filter(|requests| *requests > 0) {
        let seconds = grouped(profile["observed_ms"].as_u64().unwrap_or(0).div_ceil(1_000));
        let covered =
            format!("The traffic profile has {} from the last {seconds} s", counted(requests, "request"));
        basis.push(covered + if failing.is_empty() { ", and none of them will start to fail." } else { "." });
    }
    basis.extend(
        items(&profile["warnings"]).iter().filter_map(Json::as_str).map(|text| format!("Warning: {text}")),
    );
    parts.extend((!basis.is_empty()).then(|| basis.join("\n")));
    parts
}
