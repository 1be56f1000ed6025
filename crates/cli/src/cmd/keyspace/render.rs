//! Replies of `KEYSPACE` as JSON, and that JSON as text for people.

use comfy_table::{ContentArrangement, Table, presets};
use keypact_client::Value;
use serde_json::Value as Json;

use crate::output::{counted, grouped, table};

const POLICY_COLUMNS: [&str; 11] = [
    "name",
    "database",
    "prefix",
    "replication",
    "partitioning",
    "partitions",
    "replicas",
    "acks",
    "reads",
    "durability",
    "state",
];
/// Shown only where some keyspace sets them.
const OPTIONAL_COLUMNS: [&str; 8] =
    ["storage", "feed", "rate", "home", "regions", "survive", "readers", "maxstaleness"];
/// Prose is wrapped at this column.
const WIDTH: u16 = 100;

/// Bytes that are not UTF-8 are escaped.
fn string(bytes: &[u8]) -> String {
    str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

pub(crate) fn to_json(value: &Value) -> Json {
    match value {
        Value::Integer(number) => Json::from(*number),
        Value::Double(number) => Json::from(*number),
        Value::Boolean(flag) => Json::from(*flag),
        Value::Array(items) => items.iter().map(to_json).collect(),
        Value::Map(fields) => fields
            .iter()
            .map(|(name, value)| (string(name.as_bytes().unwrap_or_default()), to_json(value)))
            .collect(),
        other => other.as_bytes().map(string).into(),
    }
}

pub(crate) fn items(json: &Json) -> &[Json] {
    json.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn size(bytes: u64) -> String {
    let unit = [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(shift, _)| bytes >> shift > 0);
    unit.map_or(format!("{bytes} B"), |(shift, unit)| {
        format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift))
    })
}

/// An estimate in seconds as the end of a line of progress. It is empty if there is none, as from a node of an earlier release.
pub(crate) fn time_remaining(seconds: &Json) -> String {
    match seconds.as_u64() {
        None => String::new(),
        Some(seconds @ ..120) => format!(", about {seconds} s left"),
        Some(seconds @ ..7_200) => format!(", about {} min left", seconds / 60),
        Some(seconds) => format!(", about {} h {} min left", seconds / 3_600, seconds % 3_600 / 60),
    }
}

fn cell(name: &str, value: &Json) -> String {
    match (name, value, value.as_u64()) {
        ("feed" | "rate", _, Some(0)) => "-".to_owned(),
        ("bytes" | "maxmemory" | "feed", _, Some(bytes)) => size(bytes),
        ("keys" | "lag", _, Some(count)) => grouped(count),
        (_, Json::Bool(flag), _) => if *flag { "yes" } else { "no" }.to_owned(),
        // Keys come from users, and must not control the terminal.
        (_, Json::String(text), _) if text.contains(char::is_control) => text.escape_debug().to_string(),
        (_, Json::String(text), _) if !text.is_empty() => text.clone(),
        (_, Json::Array(items), _) if !items.is_empty() => {
            items.iter().map(|item| cell("", item)).collect::<Vec<_>>().join(", ")
        }
        (_, Json::Null | Json::String(_) | Json::Array(_), _) => "-".to_owned(),
        (_, other, _) => other.to_string(),
    }
}

/// A table of these fields of each row.
pub(crate) fn rows(columns: &[&str], rows: &[Json]) -> String {
    let numeric: Vec<&str> =
        columns.iter().copied().filter(|column| rows.iter().any(|row| row[column].is_number())).collect();
    let cells: Vec<Vec<String>> =
        rows.iter().map(|row| columns.iter().map(|column| cell(column, &row[column])).collect()).collect();
    table(columns, &numeric, &cells)
}

/// As [`rows`], with those `optional` columns that are set in some row.
pub(crate) fn rows_with(columns: &[&str], optional: &[&str], list: &[Json]) -> String {
    let is_set = |column: &&&str| list.iter().any(|row| !is_default(column, &row[column]));
    rows(&columns.iter().chain(optional.iter().filter(is_set)).copied().collect::<Vec<_>>(), list)
}

fn is_default(column: &str, value: &Json) -> bool {
    *value == false || cell(column, value) == "-" || (column == "storage" && value == "memory")
}

pub(super) fn keyspaces(list: &Json) -> String {
    // A change that returns keys to `default` is in two rows.
    let named = items(list).iter().filter(|row| row["change"]["keyspace"] == row["name"]);
    let changes: String = named.map(running_change).collect();
    format!(
        "{}{}{changes}",
        rows_with(&POLICY_COLUMNS, &OPTIONAL_COLUMNS, items(list)),
        if changes.is_empty() { "" } else { "\n" }
    )
}

/// A line with its line break in front, or nothing.
fn running_change(keyspace: &Json) -> String {
    let (change, field) = (&keyspace["change"], |name| cell(name, &keyspace["change"][name]));
    if !change.is_object() {
        return String::new();
    }
    let progress = super::change::describe(change);
    format!("\n{} of {}: {progress}\n  to {}", field("kind"), field("keyspace"), field("policy"))
}

pub(super) fn nodes(list: &Json) -> String {
    rows_with(
        &["node", "address", "zone", "host", "alive", "catalog", "drained", "replicas", "leaders"],
        &["core", "region", "edge"],
        items(list),
    )
}

pub(super) fn info(info: &Json) -> String {
    let mut partitions = items(&info["layout"]).to_vec();
    for replicas in partitions.iter_mut().filter_map(|partition| partition.get_mut("replicas")) {
        *replicas = items(replicas).iter().map(replica).collect();
    }
    let field = |name| cell(name, &info[name]);
    let limit = if info["maxmemory"] == 0 {
        String::new()
    } else {
        format!(" of {} ({})", field("maxmemory"), field("eviction"))
    };
    let change = match info["cancelled"] {
        Json::Null => running_change(info),
        _ => format!("\nthe last change was cancelled: {}{}", field("cancelled"), running_change(info)),
    };
    format!(
        "{}\n\n{}\n\n{}, {}{limit}{change}",
        rows_with(&POLICY_COLUMNS, &OPTIONAL_COLUMNS, std::slice::from_ref(info)),
        rows(&["partition", "start", "end", "keys", "bytes", "replicas"], &partitions),
        info["keys"].as_u64().map_or_else(|| format!("{} keys", field("keys")), |keys| counted(keys, "key")),
        field("bytes"),
    )
}

fn replica(replica: &Json) -> String {
    let field = |name| cell(name, &replica[name]);
    let mut text = format!("{} {}", field("node"), field("role"));
    if replica["state"] != "active" {
        text += &format!(" ({})", field("state"));
    }
    if replica["lag"].as_u64().is_some_and(|lag| lag > 0) {
        text += &format!(" (lag {})", field("lag"));
    }
    if let Some(ms) = replica["staleness_ms"].as_u64() {
        text += &format!(" ({} ms old)", grouped(ms));
    }
    text
}

/// One field per line, with long values wrapped.
pub(super) fn fields(object: &Json) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic).set_width(WIDTH);
    for (name, value) in object.as_object().into_iter().flatten() {
        table.add_row([name.replace('_', " "), cell(name, value)]);
    }
    table.trim_fmt()
}

pub(super) fn losses(list: &Json) -> String {
    match items(list) {
        [] => "no losses are recorded".to_owned(),
        losses => losses.iter().map(loss).collect::<Vec<_>>().join("\n\n"),
    }
}

/// An inexact row has only the most that the leader was allowed to write, which a reader would take for the size of the loss.
fn loss(row: &Json) -> String {
    if row["count"] == "exact" {
        return fields(row);
    }
    let mut shown = row.clone();
    if let Some(shown) = shown.as_object_mut() {
        shown.retain(|name, _| !["count", "commands", "note"].contains(&name.as_str()));
        let entries =
            format!("unknown, perhaps none; they are listed if node {} returns with its log", row["node"]);
        shown.insert("entries".to_owned(), entries.into());
    }
    fields(&shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_storage_is_shown_once_a_keyspace_is_on_disk() {
        let [memory, disk] =
            ["memory", "disk"].map(|storage| serde_json::json!({ "name": "k", "storage": storage }));
        assert!(info(&disk).contains("disk") && !info(&memory).contains("storage"));
        let list = keyspaces(&Json::from(vec![memory, disk]));
        assert!(list.contains("memory") && list.contains("disk"), "{list}");
    }

    #[test]
    fn the_time_remaining_is_shown_only_if_it_is_known() {
        let shown = [None, Some(119), Some(150), Some(10_000)].map(|seconds| time_remaining(&seconds.into()));
        assert_eq!(shown, ["", ", about 119 s left", ", about 2 min left", ", about 2 h 46 min left"]);
    }

    #[test]
    fn a_loss_has_a_number_only_if_it_is_exact() {
        let row = |count| serde_json::json!([{ "node": 2, "count": count, "entries": 765, "commands": [] }]);
        assert!(losses(&row("exact")).contains("765"));
        let text = losses(&row("at most"));
        assert!(text.contains("unknown") && text.contains("node 2") && !text.contains("765"), "{text}");
    }

    #[test]
    fn keys_are_shown_as_text_whatever_their_bytes() {
        let row = Value::Map(vec![
            (Value::bulk("start"), Value::bulk("a\x1b[2J\n")),
            (Value::bulk("end"), Value::bulk(&b"\xff"[..])),
        ]);
        let text = rows(&["start", "end"], &[to_json(&row)]);
        assert_eq!(text.split_whitespace().collect::<Vec<_>>(), ["start", "end", r"a\u{1b}[2J\n", r"\xff"]);
    }
}
