//! The fields of `INFO` whose names or number vary.

use std::hash::BuildHasher;

use keypact_node::GroupStatus;
use keypact_node::internal::AccountRequest;
use keypact_node::internal::sorted::SortedMap;

use super::readings::Readings;
use super::row::{InfoText, Scope, Value};
use crate::commands::save::Record;
use crate::cores::sheet::Key;
use crate::cores::sheet::Merge::{LastingTotal, Maximum, Sum};

/// Libraries look for these names and versions before they use documents, search or Bloom filters.
pub(super) const MODULES: [&str; 3] = ["ReJSON", "search", "bf"];
pub(super) const MODULE_VERSION: i64 = 80_000;
/// A core with more channels or patterns sends only their number. Those that it shares with a sibling then count twice.
const HASHED_NAMES_MAX: usize = 1_024;
/// The start of the names under which the feeds of the keyspaces are merged.
const FEED_PREFIX: &str = "feed of ";

pub(super) fn memory_shares(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for share in r.memory.shares() {
        info.put_merged(&format!("memory_budget_{}", share.name), Sum, share.budget_bytes.into());
        info.put_merged(&format!("memory_budget_{}_used", share.name), Sum, share.used_bytes.into());
    }
}

pub(super) fn memory_uses(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for (name, bytes) in r.memory_uses().by_name() {
        info.put_merged(&format!("memory_used_{name}"), Sum, Value::Bytes(bytes));
    }
}

pub(super) fn account_purposes(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for purpose in &r.account.purposes {
        info.put_merged(&format!("memory_account_used_{}", purpose.name), Sum, purpose.held_bytes.into());
    }
}

pub(super) fn account_requests(r: &Readings<'_>, info: &mut InfoText<'_>) {
    let describe = |request: &AccountRequest| {
        let keyspace = request.keyspace.as_deref().unwrap_or_default();
        format!("purpose={},keyspace={keyspace},bytes={}", request.purpose, request.bytes)
    };
    for (index, holder) in r.account.holders.iter().enumerate() {
        info.put(&format!("memory_account_holder{index}"), &describe(holder));
    }
    for (index, waiter) in r.account.waiters.iter().enumerate() {
        let line = format!("{},waited_ms={}", describe(waiter), waiter.waited_ms);
        info.put(&format!("memory_account_waiter{index}"), &line);
    }
}

pub(super) fn saves(r: &Readings<'_>, info: &mut InfoText<'_>) {
    #[rustfmt::skip]
    const SAVES: [&str; 5] = [
        "rdb_bgsave_in_progress", "rdb_last_bgsave_status", "rdb_last_bgsave_time_sec", "rdb_current_bgsave_time_sec", "rdb_saves",
    ];
    #[rustfmt::skip]
    const REWRITES: [&str; 5] = [
        "aof_rewrite_in_progress", "aof_last_bgrewrite_status", "aof_last_rewrite_time_sec", "aof_current_rewrite_time_sec",
        "aof_rewrites",
    ];
    let now_ns = r.host.context.now_ns;
    put_save_record(info, SAVES, &r.sources.saves.saves, now_ns);
    put_save_record(info, REWRITES, &r.sources.saves.rewrites, now_ns);
}

fn put_save_record(info: &mut InfoText<'_>, names: [&str; 5], record: &Record, now_ns: u64) {
    let [in_progress, status, last_duration, current_duration, count] = names;
    info.put_merged(in_progress, Maximum, record.began_ns.is_some().into());
    let has_failed = info.merge(status, Maximum, record.has_failed.into()) > 0;
    info.put(status, &if has_failed { "err" } else { "ok" });
    let current_seconds = record.began_ns.map(|began_ns| (now_ns - began_ns) / 1_000_000_000);
    for (name, seconds) in [(last_duration, record.last_seconds), (current_duration, current_seconds)] {
        // `INFO` has -1 for no duration, so the merged number is higher by one.
        let shifted = info.merge(name, Maximum, seconds.map_or(0, |seconds| seconds + 1));
        info.put(name, &(shifted.cast_signed() - 1));
    }
    // One command makes every core save.
    info.put_merged(count, Maximum, record.count.into());
}

pub(super) fn network_rates(r: &Readings<'_>, info: &mut InfoText<'_>) {
    let rates = r.clients.statistics.rates;
    for (name, bytes) in
        [("instantaneous_input_kbps", rates.input_bytes), ("instantaneous_output_kbps", rates.output_bytes)]
    {
        let bytes = info.merge(name, Sum, bytes.round() as u64);
        info.put(name, &format_args!("{:.2}", bytes as f64 / 1024.0));
    }
}

pub(super) fn subscribed_names(r: &Readings<'_>, info: &mut InfoText<'_>) {
    let counts = [
        ("pubsub_channels", r.sessions.pubsub_channels),
        ("pubsub_patterns", r.sessions.pubsub_patterns),
        ("pubsubshard_channels", r.sessions.pubsub_shard_channels),
    ];
    let hasher = foldhash::quality::FixedState::default();
    for ((field, count), names) in counts.into_iter().zip(r.node.subscribed_names()) {
        match &mut info.scope {
            Scope::Recorded(sheet) if count <= HASHED_NAMES_MAX => {
                sheet.record_names(field, names.map(|name| hasher.hash_one(name)).collect());
            }
            _ => info.put_merged(field, Sum, count.into()),
        }
    }
}

pub(super) fn cpu(r: &Readings<'_>, info: &mut InfoText<'_>) {
    let Some(usage) = *r.usage else { return };
    for (name, seconds) in [("used_cpu_sys", usage.system_seconds), ("used_cpu_user", usage.user_seconds)] {
        let microseconds = info.merge(name, LastingTotal, (seconds * 1e6).round() as u64);
        info.put(name, &format_args!("{:.6}", microseconds as f64 / 1e6));
    }
}

pub(super) fn replication(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for (name, value) in
        r.sources.sentinel.info_replication(r.host, r.shown("master_repl_offset", r.offset()))
    {
        info.put(&name, &value);
    }
}

pub(super) fn sentinel(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for (name, value) in r.sources.sentinel.info_sentinel(r.host) {
        info.put(&name, &value);
    }
}

pub(super) fn modules(_: &Readings<'_>, info: &mut InfoText<'_>) {
    for name in MODULES {
        info.put(
            "module",
            &format_args!("name={name},ver={MODULE_VERSION},api=1,filters=0,usedby=[],using=[],options=[]"),
        );
    }
}

pub(super) fn command_stats(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for (spec, counts) in r.commands() {
        let calls = counts.calls;
        let usec = counts.nanoseconds / 1_000;
        let line = format!(
            "calls={calls},usec={usec},usec_per_call={:.2},rejected_calls={},failed_calls={}",
            usec as f64 / calls.max(1) as f64,
            counts.rejected,
            counts.failed
        );
        info.put(&format!("cmdstat_{}", spec.name), &line);
    }
}

pub(super) fn error_stats(r: &Readings<'_>, info: &mut InfoText<'_>) {
    let mut put =
        |code: &str, count: u64| info.put(&format!("errorstat_{code}"), &format_args!("count={count}"));
    let Some(figures) = r.host_figures else {
        return r.counters.errors.iter().for_each(|(code, count)| put(code, *count));
    };
    for (key, count) in figures.totals.iter() {
        if let Key::Error(code) = key {
            put(code, count);
        }
    }
}

pub(super) fn latency_stats(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for (spec, counts) in r.commands().iter().filter(|(_, c)| c.latency_us.count() > 0) {
        let [p50, p99, p999] = [500, 990, 999].map(|permille| counts.latency_us.quantile_bound(permille));
        let line = format!("p50={p50}.000,p99={p99}.000,p99.9={p999}.000");
        info.put(&format!("latency_percentiles_usec_{}", spec.name), &line);
    }
}

pub(super) fn feeds(r: &Readings<'_>, info: &mut InfoText<'_>) {
    let mut feeds = SortedMap::new();
    for (keyspace, bytes) in &r.feeds.bytes {
        feeds.insert(keyspace.as_str(), info.merge(&format!("{FEED_PREFIX}{keyspace}"), Sum, *bytes));
    }
    // A keyspace may have its replicas only at other cores.
    let merged = r.host_figures.into_iter().flat_map(|figures| &figures.gauges);
    feeds.extend(merged.filter_map(|(name, bytes)| Some((name.strip_prefix(FEED_PREFIX)?, *bytes))));
    for (index, (keyspace, bytes)) in feeds.into_iter().enumerate() {
        info.put(&format!("feed{index}"), &format_args!("keyspace={keyspace},bytes={bytes}"));
    }
}

pub(super) fn feed_readers(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for (index, reader) in r.feeds.readers.iter().enumerate() {
        let mut merge =
            |figure: &str, merge, own| info.merge(&format!("{figure} of {}", reader.name), merge, own);
        let gap = merge("gap", Maximum, reader.has_gap.into());
        let has_lag = merge("lag", Maximum, reader.lag.is_some().into()) > 0;
        let lag_bytes = merge("lag_bytes", Sum, reader.lag.map_or(0, |lag| lag.bytes));
        let lag_ms = merge("lag_ms", Maximum, reader.lag.map_or(0, |lag| lag.ms));
        let lag = if has_lag { format!(",lag_bytes={lag_bytes},lag_ms={lag_ms}") } else { String::new() };
        // Commas separate the fields.
        let keyspaces = reader.keyspaces.replace(',', "|");
        let line =
            format!("name={},keyspaces={keyspaces},saved_ms={},gap={gap}{lag}", reader.name, reader.saved_ms);
        info.put(&format!("feed_reader{index}"), &line);
    }
}

pub(super) fn groups(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for group in r.full.groups() {
        let GroupStatus { term, leader, commit, applied, lag, .. } = group.status;
        let line =
            format!("term={term},leader={},commit={commit},applied={applied},lag={lag}", leader.unwrap_or(0));
        info.put(&format!("group_{}", group.label), &line);
    }
}

pub(super) fn changes(r: &Readings<'_>, info: &mut InfoText<'_>) {
    for (index, change) in r.full.changes.iter().enumerate() {
        let mut line = format!(
            "keyspace={},kind={},phase={},percent={},keys_copied={},bytes_copied={},blocked={}",
            change.keyspace,
            change.kind,
            change.phase,
            change.percent,
            change.keys_copied,
            change.bytes_copied,
            u8::from(change.obstacle.is_some())
        );
        if let Some(seconds) = change.remaining_seconds {
            line += &format!(",remaining_seconds={seconds}");
        }
        info.put(&format!("change{index}"), &line);
    }
}
