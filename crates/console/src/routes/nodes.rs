//! The routes that combine the reports of all nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::Response;
use keypact_data::Command;
use keypact_data::acl::DatabaseSet;
use keypact_front::monitoring::counts::{Calls, Count, Details, per_second};
use keypact_front::monitoring::gather::{Gathered, Missing};
use keypact_front::monitoring::reports::{CountsReport, Question, SlowLog};
use keypact_front::statistics::command_log::{ARGUMENT_BYTES_MAX, ARGUMENTS_MAX};
use keypact_front::text::json;
use keypact_front::users::Account;
use keypact_front::users::permissions::check_permissions;
use keypact_node::internal::sorted::SortedMap;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use super::{Failure, Requests, account_of, ask, checked, parse, respond_json};
use crate::backend::Request;
use crate::viewer::Viewer;

/// A smaller difference between clocks may be just the time that the reports took.
const SKEW_MS_MIN: u64 = 5_000;

/// By node.
async fn gather<T: DeserializeOwned>(
    requests: &Requests,
    question: Question,
) -> Result<(BTreeMap<u64, T>, Vec<Missing>), Failure> {
    let Gathered { reports, mut missing } = ask(requests, |answer| Request::Gather(question, answer)).await?;
    let mut parsed = BTreeMap::new();
    for (node, report) in reports {
        match serde_json::from_str(&report) {
            Ok(report) => _ = parsed.insert(node, report),
            Err(_) => missing.push(Missing { node, reason: "upgrading" }),
        }
    }
    Ok((parsed, missing))
}

/// The viewer's account, if it may run the command that shows the same to a client.
async fn admitted(requests: &Requests, viewer: Viewer, words: &[&[u8]]) -> Result<Arc<Account>, Failure> {
    let account = account_of(viewer)?;
    let command = parse(words)?;
    checked(ask(requests, |answer| Request::Admit(account.clone(), command, answer)).await?)?;
    Ok(account)
}

pub(super) async fn past(
    State(requests): State<Requests>,
    Path(minutes): Path<u64>,
) -> Result<Response, Failure> {
    let (nodes, missing) = gather::<Json>(&requests, Question::Past { minutes }).await?;
    Ok(respond_json(&json!({ "now_ms": wall_ms(), "nodes": nodes, "missing": missing })))
}

/// The reports name keyspaces, as the metrics do, but no keys, commands or clients.
pub(super) async fn account(State(requests): State<Requests>) -> Result<Response, Failure> {
    let (nodes, missing) = gather::<Json>(&requests, Question::Account).await?;
    Ok(respond_json(&json!({ "nodes": nodes, "missing": missing })))
}

pub(super) async fn clients(
    State(requests): State<Requests>,
    Extension(viewer): Extension<Viewer>,
    text: Option<Path<String>>,
) -> Result<Response, Failure> {
    admitted(&requests, viewer, &[b"CLIENT", b"LIST"]).await?;
    let question = Question::Clients(text.map(|text| text.0).unwrap_or_default());
    let (nodes, missing) = gather::<Json>(&requests, question).await?;
    Ok(respond_json(&json!({ "nodes": nodes, "missing": missing })))
}

/// Adds up the nodes' rates. Each node has its own interval.
fn rates<'a, Items: Iterator<Item = (&'a String, u64)>>(
    reports: &'a BTreeMap<u64, CountsReport>,
    pick: impl Fn(&'a Details) -> Items,
) -> BTreeMap<&'a String, f64> {
    let mut rates = BTreeMap::new();
    for recent in reports.values().map(|report| &report.recent) {
        pick(recent)
            .for_each(|(name, count)| *rates.entry(name).or_default() += per_second(count, recent.ns));
    }
    rates
}

fn latencies(commands: &SortedMap<String, Calls>) -> Vec<Json> {
    let row = |(name, Calls { failed, latency_us }): (&String, &Calls)| {
        json!({
            "name": name, "calls": latency_us.count(), "failed": failed, "total_us": latency_us.sum(),
            "p50_us": latency_us.percentile(50), "p99_us": latency_us.percentile(99),
        })
    };
    commands.iter().filter(|(_, calls)| calls.latency_us.count() > 0).map(row).collect()
}

/// What the cluster did in the last seconds and since its nodes started: by command, by keyspace and by prefix.
pub(super) async fn counts(
    State(requests): State<Requests>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let (reports, missing) = gather::<CountsReport>(&requests, Question::Counts).await?;
    let mut recent = Details::default();
    let mut lifetime = Details::default();
    for report in reports.values() {
        recent.add(&report.recent);
        lifetime.add(&report.lifetime);
    }
    let account = viewer.account_or_nobody();
    let mut by_name = rates(&reports, |it| it.requests.iter().map(|(name, count)| (name, *count)));
    by_name.retain(|name, _| {
        name.strip_suffix('*').is_none_or(|prefix| account.may_read(&json::parse_name(prefix)))
    });
    let of_node = |(node, report): (&u64, &CountsReport)| {
        let requests = report.recent.requests.iter().filter(|(name, _)| by_name.contains_key(name));
        let rates = requests.map(|(name, count)| (name.clone(), per_second(*count, report.recent.ns)));
        (*node, rates.collect::<BTreeMap<_, _>>())
    };
    let period = |it: &Details| json!({ "commands": latencies(&it.commands), "keyspaces": it.keyspaces });
    Ok(respond_json(&json!({
        "recent": period(&recent),
        "lifetime": period(&lifetime),
        "per_second": {
            "commands": rates(&reports, |it| it.commands.iter().map(|(name, calls)| (name, calls.latency_us.count()))),
            "evicted": rates(&reports, |it| it.keyspaces.iter().map(|(name, keys)| (name, keys.evicted))),
            "requests": by_name,
            "requests_by_node": reports.iter().map(of_node).collect::<BTreeMap<_, _>>(),
        },
        "missing": missing,
    })))
}

#[derive(Serialize)]
struct SlowCommand {
    node: u64,
    id: u64,
    time_ms: u64,
    duration_us: u64,
    /// `None` for an argument that the viewer may not see.
    words: Vec<Option<String>>,
    address: String,
    client: String,
}

pub(super) async fn slow(
    State(requests): State<Requests>,
    Extension(viewer): Extension<Viewer>,
) -> Result<Response, Failure> {
    let account = admitted(&requests, viewer, &[b"SLOWLOG", b"GET"]).await?;
    let (logs, missing) = gather::<SlowLog>(&requests, Question::SlowLog).await?;
    let thresholds: BTreeMap<u64, i64> = logs.iter().map(|(node, log)| (*node, log.threshold_us)).collect();
    let now_ms = wall_ms();
    let mut commands = Vec::new();
    for (node, log) in logs {
        let skew_ms =
            if now_ms.abs_diff(log.now_ms) < SKEW_MS_MIN { 0 } else { now_ms.wrapping_sub(log.now_ms) };
        commands.extend(log.entries.into_iter().map(|(id, seconds, duration_us, words, address, client)| {
            let time_ms = seconds.saturating_mul(1_000).wrapping_add(skew_ms);
            SlowCommand {
                node,
                id,
                time_ms,
                duration_us,
                words: visible_words(&account, words),
                address,
                client,
            }
        }));
    }
    commands.sort_by_key(|command| Reverse((command.time_ms, command.id)));
    Ok(respond_json(&json!({ "commands": commands, "thresholds_us": thresholds, "missing": missing })))
}

/// A key is shown if the user may read it. Other arguments may be values or name keys, so they are shown only if the user may run the
/// command, and may read all keys that it could concern.
fn visible_words(account: &Account, words: Vec<String>) -> Vec<Option<String>> {
    let permissions = account.user.permissions();
    if permissions.is_unrestricted() {
        return words.into_iter().map(Some).collect();
    }
    let arguments: Vec<Vec<u8>> = words.iter().map(|word| json::parse_name(word)).collect();
    let command = Command::from_parts(&arguments.iter().map(Vec::as_slice).collect::<Vec<_>>()).ok();
    let reads_all = command.as_ref().is_some_and(|command| permissions.readable_patterns(command).is_none());
    // In a command that the log has cut off, keys cannot be told from values.
    let is_whole = words.len() < ARGUMENTS_MAX;
    let keys: Vec<usize> = command.iter().filter(|_| is_whole).flat_map(Command::key_indices).collect();
    let reads = |at: &usize| {
        arguments.get(*at).is_some_and(|key| key.len() <= ARGUMENT_BYTES_MAX && account.may_read(key))
    };
    let shows_all = command
        .as_ref()
        .is_some_and(|command| check_permissions(account, DatabaseSet::ALL, command, b"").is_ok())
        && (reads_all || (!keys.is_empty() && keys.iter().all(reads)));
    let name_words = 1 + usize::from(command.is_some_and(|command| command.spec().container().is_some()));
    let is_shown = |at: usize| shows_all || at < name_words || (keys.contains(&at) && reads(&at));
    words.into_iter().enumerate().map(|(at, word)| is_shown(at).then_some(word)).collect()
}

fn wall_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
