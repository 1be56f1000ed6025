//! Removes secrets and users' data from the nodes' replies.
//!
//! Invariant: text is kept only if a list here names its place. So what a later release adds stays out until it is listed.

use keypact_data::table;
use serde_json::{Value as Json, json};

use crate::cmd::keyspace::render::items;

const OMITTED: &str = "(omitted)";

/// The fields whose text Keypact makes of its own words, addresses, and the names of clusters, regions and keyspaces.
const TEXT_FIELDS: &str = "address advice atomicity catalog cluster cluster_id copy detail durability entry eviction from \
    home host http keyspace kind message name next_command next_host not_ready obstacle partitioning peer phase prefix \
    problem proposal reader readers reads region regions removal_obstacle replication resp role seat severity \
    shared_address state survive to zone";
/// The fields that derive from keys or values, even where they are numbers.
const DATA_FIELDS: &str = "start end state_hash";
/// The settings whose values are more than figures or a switch.
const TEXT_SETTINGS: &str = "acl-pubsub-default appendfsync client-output-buffer-limit dir keypact-cluster \
    keypact-rdb-format keypact-reads keypact-region keypact-zone maxmemory-policy notify-keyspace-events";
/// A secret may look like a figure, so a setting with one of these in its name is never kept.
const SECRET_WORDS: &str = "auth pass secret token user";
/// The lines of `INFO` whose values are more than figures.
const TEXT_INFO: &str = "aof_last_bgrewrite_status aof_last_write_status cluster keypact_cluster_id keypact_role \
    keypact_version master0 master_host master_link_status maxmemory_policy module os platform \
    paused_actions rdb_last_bgsave_status redis_mode redis_version region role run_id \
    availability_zone used_memory_dataset_perc used_memory_peak_perc";
/// The labels of metrics. A `code` is one of a fixed list, unlike those in `INFO`, which scripts can make up.
const LABELS: &str = "code command group keyspace keyspaces kind le node_id partition peer peer_region purpose reader \
    reason role severity share use";
/// The events whose messages are about nodes, logs and replicas only.
const PLAIN_EVENTS: &str = "catalog clock disk election failover gossip job membership move peer purge removal replica \
    snapshot topic version";
/// The events whose messages may go on with a policy, or with a reason that quotes a key.
const HEADED_EVENTS: &str = "backup keyspace split";

fn lists(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

fn pretty(json: &Json) -> String {
    format!("{json:#}\n")
}

/// A policy's text ends with its split points, which are keys.
fn policy(text: &str) -> String {
    text.split_once(" SPLIT ").map_or_else(|| text.to_owned(), |(rest, _)| format!("{rest} SPLIT {OMITTED}"))
}

/// In an earlier release, the condition of a stopped replica goes on with the entry's keys.
fn condition(text: &str) -> String {
    const STOPPED: &str = " stopped at entry ";
    text.split_once(STOPPED)
        .map_or_else(|| text.to_owned(), |(start, _)| format!("{start}{STOPPED}{OMITTED}"))
}

/// The items of a list count as values of its field.
fn field(name: &str, value: &Json) -> Json {
    match value {
        Json::Null => Json::Null,
        _ if lists(DATA_FIELDS, name) => OMITTED.into(),
        Json::Object(fields) => {
            fields.iter().map(|(name, value)| (name.clone(), field(name, value))).collect()
        }
        Json::Array(values) => values.iter().map(|value| field(name, value)).collect(),
        Json::String(text) if name == "policy" => policy(text).into(),
        Json::String(text) if name == "message" => condition(text).into(),
        Json::String(_) if !lists(TEXT_FIELDS, name) => OMITTED.into(),
        Json::String(_) | Json::Number(_) | Json::Bool(_) => value.clone(),
    }
}

/// A reply whose maps have fixed field names.
pub(super) fn document(reply: &Json) -> String {
    pretty(&field("", reply))
}

/// Whether it is empty or a number, which may have a unit as in `1.5M`.
fn is_figure(text: &str) -> bool {
    let digits = text.strip_suffix(['B', 'K', 'M', 'G', 'T', '%']).unwrap_or(text);
    text.is_empty() || digits.parse::<f64>().is_ok()
}

pub(super) fn settings(reply: &Json) -> String {
    let setting = |(name, value): (&String, &Json)| {
        let text = value.as_str().unwrap_or_default();
        let is_plain = is_figure(text) || matches!(text, "yes" | "no") || lists(TEXT_SETTINGS, name);
        let is_secret = SECRET_WORDS.split(' ').any(|word| name.contains(word));
        (name.clone(), Json::from(if is_plain && !is_secret { text } else { OMITTED }))
    };
    pretty(&reply.as_object().into_iter().flatten().map(setting).collect())
}

pub(super) fn info(reply: &Json) -> String {
    let has_only_figures = |value: &str| {
        value.split(',').all(|item| is_figure(item.split_once('=').map_or(item, |(_, figure)| figure)))
    };
    let lines = reply.as_str().unwrap_or_default().lines().filter(|line| !line.starts_with("errorstat_"));
    let line = |line: &str| match line.split_once(':') {
        Some((name, value)) if !has_only_figures(value) && !lists(TEXT_INFO, name) => {
            format!("{name}:{OMITTED}\n")
        }
        _ => format!("{line}\n"),
    };
    lines.map(line).collect()
}

/// Leaves out the samples that have an unknown label.
pub(super) fn metrics(reply: &Json) -> String {
    let has_known_labels = |line: &&str| {
        let mut before_values = line.match_indices("=\"").map(|(at, _)| &line[..at]);
        line.starts_with('#')
            || before_values.all(|text| lists(LABELS, text.rsplit(['{', ',']).next().unwrap_or_default()))
    };
    reply
        .as_str()
        .unwrap_or_default()
        .lines()
        .filter(has_known_labels)
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// The name comes from the command table, and never from what a client sent.
fn command_name(words: &[Json]) -> Option<&'static str> {
    let word = |at: usize| words.get(at).and_then(Json::as_str).map(str::as_bytes);
    let command = table::find(word(0)?)?;
    Some(word(1).and_then(|word| table::find_subcommand(command.name, word)).unwrap_or(command).name)
}

pub(super) fn slow_log(reply: &Json) -> String {
    let entry = |entry: &Json| {
        json!({
            "id": entry[0].as_u64(),
            "time_s": entry[1].as_u64(),
            "duration_us": entry[2].as_u64(),
            "command": command_name(items(&entry[3])),
        })
    };
    pretty(&items(reply).iter().map(entry).collect())
}

/// A message up to its reason or policy, and the policy without its split points.
fn headed(message: &str, has_group: bool) -> String {
    // The message of a partition's event begins with its name and a colon.
    let start = message.find(": ").filter(|_| has_group).map_or(0, |at| at + 2);
    let ends = [": ", ", to "].map(|mark| message[start..].find(mark).map(|at| start + at + mark.len()));
    match ends.into_iter().flatten().min().map(|end| message.split_at(end)) {
        Some((head, rest)) if rest.starts_with("REPLICATION ") => format!("{head}{}", policy(rest)),
        Some((head, _)) => format!("{head}{OMITTED}"),
        None => message.to_owned(),
    }
}

pub(super) fn events(entries: &Json) -> String {
    let event = |entry: &Json| {
        let data = &entry["data"];
        let [kind, message] = ["kind", "message"].map(|name| data[name].as_str().unwrap_or_default());
        let message = match kind {
            _ if lists(PLAIN_EVENTS, kind) => message.to_owned(),
            _ if lists(HEADED_EVENTS, kind) => headed(message, !data["group"].is_null()),
            _ => OMITTED.to_owned(),
        };
        json!({
            "time_ms": entry["time_ms"].as_u64(),
            "kind": kind,
            "warning": data["warning"].as_bool(),
            "group": data["group"].as_u64(),
            "message": message,
        })
    };
    pretty(&items(entries).iter().map(event).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Today's nodes send none of these; the end-to-end tests cover what they do send.
    #[test]
    fn what_a_later_release_adds_stays_out() {
        let event = |kind: &str| json!([{ "data": { "kind": kind, "message": "kept: marker" } }]);
        let redacted = [
            document(&json!({ "role": "kept", "new": ["marker"], "inner": { "end": 7777 } })),
            settings(&json!({ "dir": "kept", "new": "redis://u:marker@h", "requirepass": "7777" })),
            info(&json!("os:kept\r\nnew:marker\r\nnewer:keys=1,first=marker\r\n")),
            metrics(&json!("kept{le=\"1\"} 1\nhot{le=\"1\",key=\"marker\"} 1\n")),
            events(&event("keyspace")) + &events(&event("new")),
        ];
        for text in redacted {
            assert!(text.contains("kept") && !text.contains("marker") && !text.contains("7777"), "{text}");
        }
    }
}
