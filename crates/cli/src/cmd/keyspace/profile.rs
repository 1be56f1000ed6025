//! `keypact keyspace profile`: how clients use a keyspace or a prefix.

use clap::Args;
use keypact_node::internal::sorted::CompactSort;
use serde_json::{Value as Json, json};

use super::render::{items, rows, size};
use crate::cmd::node::Target;
use crate::failure::Failure;
use crate::output::{counted, grouped, say, say_json};

pub(super) const AFTER: &str = "\
Examples:
  keypact keyspace profile
  keypact keyspace profile cart --json
  keypact keyspace profile cart --reset";

/// The reply's counters of what requests do beyond running a command.
const FEATURES: &str = "multi_key cross_tag_multi_key cross_prefix_multi_key scripts cross_tag_scripts cross_prefix_scripts \
    undeclared_keys undeclared_tags undeclared_prefixes transactions cross_tag_transactions cross_prefix_transactions \
    watches blocking deadlines conditional_writes once";

#[derive(Args)]
pub(super) struct Profile {
    /// A keyspace, or a key prefix of `default` such as cart or 'cart:*' [default: list the busiest]
    name: Option<String>,
    /// Clear the profile on all nodes; without a name, all profiles
    #[arg(long)]
    reset: bool,
    #[command(flatten)]
    target: Target,
}

impl Profile {
    pub(super) fn run(self) -> Result<(), Failure> {
        let subcommand = if self.reset { "RESETPROFILE" } else { "PROFILE" };
        let words: Vec<&str> = [subcommand].into_iter().chain(self.name.as_deref()).collect();
        let reply = self.target.keyspace(&words)?;
        match (self.reset, self.target.json) {
            (true, true) => return say_json(&json!({ "keyspace": self.name, "result": reply })),
            (false, true) => return say_json(&reply),
            (true, false) => say(reply.as_str().unwrap_or_default().replacen("OK", "profile cleared", 1)),
            (false, false) => {
                let sections = if self.name.is_some() { profile(&reply) } else { list(&reply) };
                say(sections.into_iter().chain(nodes(&reply)).flatten().collect::<Vec<_>>().join("\n\n"));
            }
        }
        Ok(())
    }
}

fn percent(share: &Json) -> String {
    format!("{:.1} %", 100.0 * share.as_f64().unwrap_or(0.0))
}

fn per_second(row: &Json) -> u64 {
    row["requests_per_second"].as_f64().unwrap_or(0.0).round() as u64
}

fn words(list: &Json) -> Vec<&str> {
    items(list).iter().filter_map(Json::as_str).collect()
}

/// `None` without rows.
fn table(columns: &[&str], lines: impl Iterator<Item = Vec<Json>>) -> Option<String> {
    let object = |cells: Vec<Json>| columns.iter().map(|name| (*name).to_owned()).zip(cells).collect();
    let lines: Vec<Json> = lines.map(object).collect();
    (!lines.is_empty()).then(|| rows(columns, &lines))
}

fn list(reply: &Json) -> Vec<Option<String>> {
    let loads = |field: &str, heading, suffix| {
        let line = |row: &Json| {
            let name = format!("{}{suffix}", row["name"].as_str().unwrap_or_default());
            vec![
                name.into(),
                row["requests"].clone(),
                per_second(row).into(),
                percent(&row["read_share"]).into(),
            ]
        };
        table(&[heading, "requests", "per second", "reads"], items(&reply[field]).iter().map(line))
    };
    vec![loads("keyspaces", "keyspace", ""), loads("prefixes", "prefix in default", ":*")]
}

fn profile(reply: &Json) -> Vec<Option<String>> {
    let number = |value: &Json| value.as_u64().unwrap_or(0);
    let names = |field: &str| reply[field].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let mut head = vec![format!(
        "{} {}: {} in {} s, {} a second, {} reads",
        reply["kind"].as_str().unwrap_or_default(),
        reply["name"].as_str().unwrap_or_default().escape_debug(),
        counted(number(&reply["requests"]), "request"),
        grouped(number(&reply["window_ms"]).div_ceil(1_000)),
        grouped(per_second(reply)),
        percent(&reply["read_share"]),
    )];
    head.extend(
        names("types").next().map(|_| format!("types: {}", names("types").collect::<Vec<_>>().join(", "))),
    );
    let indexes: Vec<&str> = items(&reply["indexes"]).iter().filter_map(|it| it["name"].as_str()).collect();
    if !indexes.is_empty() {
        head.push(format!("indexes: {}", indexes.join(", ").escape_debug()));
    }
    if number(&reply["value_bytes"]["samples"]) > 0 {
        let sizes = ["p50", "p90", "p99", "max"]
            .map(|at| format!("{at} {}", size(number(&reply["value_bytes"][at]))));
        head.push(format!("value sizes: {}", sizes.join(", ")));
    }
    let mut commands: Vec<&str> = names("commands").collect();
    commands.extend(names("script_commands").filter(|name| reply["commands"][name].is_null()));
    commands.compact_sort_by_key(|name| std::cmp::Reverse(number(&reply["commands"][name])));
    let command = |name: &&str| {
        let options = words(&reply["options"][name]).join(" ");
        vec![
            name.replace('|', " ").into(),
            options.into(),
            reply["commands"][name].clone(),
            reply["script_commands"][name].clone(),
        ]
    };
    let possible = [words(&reply["possible_commands"]), words(&reply["possible_features"])].concat();
    let features = FEATURES.split_whitespace().filter(|name| number(&reply[name]) > 0);
    let hot_key =
        |row: &Json| vec![row["key"].clone(), row["requests"].clone(), percent(&row["share"]).into()];
    let hidden = number(&reply["hidden_hot_keys"]);
    vec![
        Some(head.join("\n")),
        table(&["command", "options", "by clients", "by scripts"], commands.iter().map(command)),
        (!possible.is_empty()).then(|| format!("possibly also: {}", possible.join(", "))),
        table(
            &["feature", "uses"],
            features.map(|name| vec![name.replace('_', " ").into(), reply[name].clone()]),
        ),
        table(&["hot key", "requests", "share"], items(&reply["hot_keys"]).iter().map(hot_key)),
        (hidden > 0).then(|| format!("hot keys hidden by your permissions: {hidden}")),
    ]
}

fn nodes(reply: &Json) -> [Option<String>; 3] {
    let answered = items(&reply["nodes"]).iter().filter(|node| node["answered"] == 1);
    let line = |node: &Json| {
        vec![node["id"].clone(), node["zone"].clone(), node["requests"].clone(), per_second(node).into()]
    };
    let missing: Vec<String> = items(&reply["missing_nodes"]).iter().map(Json::to_string).collect();
    [
        table(&["clients of node", "zone", "requests", "per second"], answered.map(line)),
        reply["round_trip_us"].as_f64().map(|us| format!("round trip between nodes: {:.2} ms", us / 1e3)),
        (!missing.is_empty())
            .then(|| format!("without the clients of node {}, which did not answer", missing.join(", "))),
    ]
}
