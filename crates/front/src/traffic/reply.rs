//! Adds the nodes' answers up to the replies of `KEYSPACE PROFILE`, without the names that the caller may not see.

use std::cmp::Reverse;

use keypact_data::internal::usage::Options;
use keypact_data::table::{self, CommandId, Spec, TABLE};
use keypact_node::internal::sorted::{CompactSort, SortedMap};
use keypact_resp::Value;
use serde::{Deserialize, Serialize};

use super::recorder::type_name;
use super::samples::{KEY_BYTES_MAX, Sizes, heaviest};
use super::summary::{Row, Summary};
use super::usage::{CommandCount, FEATURES, SPAN_BITS, SPANS, Usage};
use crate::text::integer;
use crate::users::viewer::{Viewer, sees_cut_key};

/// Only the parts that the question asks for are filled.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) summary: Summary,
    pub(crate) rows: Vec<Row>,
    pub(crate) round_trips: Vec<(u64, u64)>,
}

const HOT_KEYS_MAX: usize = 16;
const PREFIXES_MAX: usize = 32;
/// A rate over a shorter window would say nothing.
const WINDOW_MS_MIN: u64 = 1_000;

pub(super) type Fields = Vec<(&'static str, Value)>;

pub(super) fn sees_sampled_key(viewer: &dyn Viewer, key: &[u8]) -> bool {
    sees_cut_key(viewer, key, KEY_BYTES_MAX)
}

pub(crate) fn sees_prefix(viewer: &dyn Viewer, prefix: &[u8]) -> bool {
    viewer.sees_key(&[prefix, b":"].concat())
}

pub(crate) struct Member<'a> {
    pub(crate) id: u64,
    pub(crate) zone: &'a str,
    pub(crate) answer: Option<&'a Answer>,
}

pub(super) fn map(fields: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

fn names(names: impl Iterator<Item = &'static str>) -> Value {
    Value::Array(names.map(Value::bulk).collect())
}

fn rounded(number: f64) -> Value {
    Value::Double((number * 1e4).round() / 1e4)
}

fn share(part: u64, whole: u64) -> Value {
    rounded((part as f64 / whole.max(1) as f64).min(1.0))
}

fn rate(requests: u64, window_ms: u64) -> f64 {
    requests as f64 * 1e3 / window_ms.max(WINDOW_MS_MIN) as f64
}

/// A later release may report commands that this one does not know.
fn known(commands: &[CommandCount]) -> impl Iterator<Item = (&'static Spec, &CommandCount)> {
    commands.iter().filter_map(|command| Some((table::by_id(CommandId(command.id))?, command)))
}

/// The sums by name, largest first.
fn counts(counts: impl Iterator<Item = (&'static str, u64)>) -> Value {
    let mut sums = SortedMap::<&str, u64>::new();
    for (name, count) in counts {
        *sums.entry(name).or_default() += count;
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.compact_sort_by_key(|(_, count)| Reverse(*count));
    map(sums.into_iter().map(|(name, count)| (name, integer(count))))
}

fn command_fields(Summary { usage, possible, .. }: &Summary) -> Fields {
    let all = || known(&usage.commands).chain(known(&usage.script_commands));
    let mut options = SortedMap::<&str, u32>::new();
    for (spec, command) in all().filter(|(_, command)| command.options & !SPAN_BITS != 0) {
        *options.entry(spec.name).or_default() |= command.options;
    }
    let by_name = |commands| counts(known(commands).map(|(spec, command)| (spec.name, command.count)));
    let is_only_possible =
        |spec: &&Spec| possible.contains(spec.id.0) && all().all(|(used, _)| used.id != spec.id);
    let features =
        (0..FEATURES.len()).filter(|at| possible.features >> at & 1 == 1 && usage.feature(*at) == 0);
    vec![
        ("commands", by_name(&usage.commands)),
        ("script_commands", by_name(&usage.script_commands)),
        ("options", map(options.into_iter().map(|(name, options)| (name, names(Options(options).names()))))),
        ("possible_commands", names(TABLE.iter().filter(is_only_possible).map(|spec| spec.name))),
        ("possible_features", names(features.map(|at| FEATURES[at]))),
        ("types", counts(all().filter_map(|(spec, command)| Some((type_name(spec)?, command.count))))),
    ]
}

/// Null unless every node reports spans: a list that left out a node's commands would look complete.
fn span_fields(usage: &Usage, members: &[Member<'_>]) -> Fields {
    let is_known = answers(members).all(|answer| answer.summary.usage.has_spans());
    let by_command = |commands| {
        let spanned = |options: u32| SPANS.into_iter().filter(move |(_, bit)| options & bit != 0);
        let spanning = known(commands).filter(|(_, command)| spanned(command.options).next().is_some());
        let rows = spanning
            .map(|(spec, command)| (spec.name, names(spanned(command.options).map(|(name, _)| name))));
        if is_known { map(rows.collect::<SortedMap<_, _>>()) } else { Value::Null }
    };
    vec![("spans", by_command(&usage.commands)), ("script_spans", by_command(&usage.script_commands))]
}

fn feature_fields(usage: &Usage) -> Fields {
    let once =
        known(&usage.commands).find(|(spec, _)| spec.name == "once").map_or(0, |(_, it)| it.count.max(1));
    let features = FEATURES.iter().enumerate().map(|(at, name)| (*name, integer(usage.feature(at))));
    features.chain([("once", integer(once))]).collect()
}

fn sizes(sizes: &Sizes) -> Value {
    let percentiles = [("p50", 50), ("p90", 90), ("p99", 99), ("max", 100)];
    let percentiles = percentiles.map(|(name, percent)| (name, integer(sizes.percentile(percent))));
    map([("samples", integer(sizes.samples))].into_iter().chain(percentiles))
}

fn hot_key_fields(sum: &Summary, viewer: &dyn Viewer) -> Fields {
    let hottest = heaviest(sum.hot_keys.iter().map(|(key, weight)| (&key[..], *weight)), HOT_KEYS_MAX);
    let requests = sum.usage.requests();
    let top = hottest.first().map_or(0, |(_, weight)| *weight);
    let (shown, hidden): (Vec<_>, Vec<_>) =
        hottest.into_iter().partition(|(key, _)| sees_sampled_key(viewer, key));
    let row = |(key, weight): (Vec<u8>, u64)| {
        map([
            ("key", Value::bulk(key)),
            ("requests", integer(weight.min(requests))),
            ("share", share(weight, requests)),
        ])
    };
    vec![
        ("hot_keys", Value::Array(shown.into_iter().map(row).collect())),
        ("hidden_hot_keys", integer(hidden.len() as u64)),
        ("hottest_share", share(top, requests)),
    ]
}

/// `load` gives a node's requests and their window.
fn cluster_fields(members: &[Member<'_>], load: fn(&Answer) -> (u64, u64)) -> Fields {
    let row = |member: &Member<'_>| {
        let (requests, window_ms) = member.answer.map_or((0, 0), load);
        let trips = member.answer.iter().flat_map(|answer| &answer.round_trips);
        let trips = trips.map(|(node, us)| map([("node", integer(*node)), ("us", integer(*us))]));
        map([
            ("id", integer(member.id)),
            ("zone", Value::bulk(member.zone.to_owned())),
            ("answered", integer(member.answer.is_some().into())),
            ("requests", integer(requests)),
            ("requests_per_second", rounded(rate(requests, window_ms))),
            ("window_ms", integer(window_ms)),
            ("observed_ms", integer(member.answer.map_or(0, |answer| answer.summary.observed_ms))),
            ("round_trips", Value::Array(trips.collect())),
        ])
    };
    let mut trips_us: Vec<u64> = answers(members).flat_map(|it| &it.round_trips).map(|(_, us)| *us).collect();
    trips_us.sort_unstable();
    let median_us = trips_us.get(trips_us.len().saturating_sub(1) / 2);
    vec![
        ("nodes", Value::Array(members.iter().map(row).collect())),
        ("missing_nodes", Value::Array(missing(members).map(integer).collect())),
        ("round_trip_us", median_us.map_or(Value::Null, |us| integer(*us))),
    ]
}

fn answers<'a>(members: &[Member<'a>]) -> impl Iterator<Item = &'a Answer> {
    members.iter().filter_map(|member| member.answer)
}

fn missing(members: &[Member<'_>]) -> impl Iterator<Item = u64> {
    members.iter().filter(|member| member.answer.is_none()).map(|member| member.id)
}

pub(crate) fn profile(name: &[u8], is_keyspace: bool, members: &[Member<'_>], viewer: &dyn Viewer) -> Value {
    let load = |answer: &Answer| (answer.summary.usage.requests(), answer.summary.window_ms);
    let mut sum = Summary::default();
    for answer in answers(members) {
        sum.add(&answer.summary);
    }
    let per_second = answers(members).map(load).map(|(requests, window_ms)| rate(requests, window_ms));
    let usage = &sum.usage;
    let totals = vec![
        ("name", Value::bulk(name.to_vec())),
        ("kind", Value::bulk(if is_keyspace { "keyspace" } else { "prefix" })),
        ("window_ms", integer(sum.window_ms)),
        ("observed_ms", integer(sum.observed_ms)),
        ("requests", integer(usage.requests())),
        ("requests_per_second", rounded(per_second.sum())),
        ("reads", integer(usage.reads)),
        ("writes", integer(usage.writes)),
        ("read_share", share(usage.reads, usage.requests())),
    ];
    let sampled = [vec![("value_bytes", sizes(&sum.sizes))], hot_key_fields(&sum, viewer)].concat();
    let features = [feature_fields(usage), span_fields(usage, members)].concat();
    map([totals, command_fields(&sum), sampled, features, cluster_fields(members, load)].concat())
}

/// The requests of one keyspace or prefix at all nodes.
#[derive(Default)]
struct RowSum {
    requests: u64,
    reads: u64,
    per_second: f64,
}

/// The `count` busiest of the wanted rows, summed over the nodes.
fn busiest_rows(members: &[Member<'_>], is_wanted: &dyn Fn(&Row) -> bool, count: usize) -> Value {
    let mut sums = SortedMap::<&[u8], RowSum>::new();
    for row in answers(members).flat_map(|answer| &answer.rows).filter(|row| is_wanted(row)) {
        let sum = sums.entry(&row.name).or_default();
        let requests = row.reads + row.writes;
        sum.requests += requests;
        sum.reads += row.reads;
        sum.per_second += rate(requests, row.window_ms);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.compact_sort_by_key(|(_, sum)| Reverse(sum.requests));
    let row = |(name, sum): (&[u8], RowSum)| {
        map([
            ("name", Value::bulk(name.to_vec())),
            ("requests", integer(sum.requests)),
            ("requests_per_second", rounded(sum.per_second)),
            ("read_share", share(sum.reads, sum.requests)),
        ])
    };
    Value::Array(sums.into_iter().take(count).map(row).collect())
}

pub(crate) fn list(members: &[Member<'_>], viewer: &dyn Viewer) -> Value {
    let is_visible_prefix = |row: &Row| !row.is_keyspace && sees_prefix(viewer, &row.name);
    let lists = vec![
        ("keyspaces", busiest_rows(members, &|row| row.is_keyspace, usize::MAX)),
        ("prefixes", busiest_rows(members, &is_visible_prefix, PREFIXES_MAX)),
    ];
    let load = |answer: &Answer| {
        let requests = answer.rows.iter().filter(|row| row.is_keyspace).map(|row| row.reads + row.writes);
        (requests.sum(), answer.rows.first().map_or(0, |row| row.window_ms))
    };
    map([lists, cluster_fields(members, load)].concat())
}

pub(crate) fn reset(members: &[Member<'_>]) -> Value {
    let ids: String = missing(members).map(|id| format!(" {id}")).collect();
    if ids.is_empty() { Value::ok() } else { Value::Status(format!("OK except on nodes{ids}").into()) }
}
