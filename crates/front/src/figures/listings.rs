//! The fields of `INFO` whose names or number vary.

use keypact_node::GroupStatus;
use keypact_node::internal::AccountRequest;
use keypact_node::internal::sorted::SortedMap;

use super::readings::Readings;
use super::row::InfoText;

/// Libraries look for these names and versions before they use documents, search or Bloom filters.
pub(super) const MODULES: [&str; 3] = ["ReJSON", "search", "bf"];
pub(super) const MODULE_VERSION: i64 = 80_000;

pub(super) fn memory_shares(r: &Readings<'_>, info: &mut InfoText) {
    for share in r.memory.shares() {
        info.put(&format!("memory_budget_{}", share.name), &share.budget_bytes);
        info.put(&format!("memory_budget_{}_used", share.name), &share.used_bytes);
    }
}

pub(super) fn memory_uses(r: &Readings<'_>, info: &mut InfoText) {
    for (name, bytes) in r.memory_uses().by_name() {
        info.put_bytes(&format!("memory_used_{name}"), bytes);
    }
}

pub(super) fn account_purposes(r: &Readings<'_>, info: &mut InfoText) {
    for purpose in &r.account.purposes {
        info.put(&format!("memory_account_used_{}", purpose.name), &purpose.held_bytes);
    }
}

pub(super) fn account_requests(r: &Readings<'_>, info: &mut InfoText) {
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

pub(super) fn saves(r: &Readings<'_>, info: &mut InfoText) {
    for (name, value) in r.sources.saves.fields(r.host.context.now_ns) {
        info.put(name, &value);
    }
}

pub(super) fn replication(r: &Readings<'_>, info: &mut InfoText) {
    for (name, value) in r.sources.sentinel.info_replication(r.host, r.offset()) {
        info.put(&name, &value);
    }
}

pub(super) fn sentinel(r: &Readings<'_>, info: &mut InfoText) {
    for (name, value) in r.sources.sentinel.info_sentinel(r.host) {
        info.put(&name, &value);
    }
}

pub(super) fn modules(_: &Readings<'_>, info: &mut InfoText) {
    for name in MODULES {
        info.put(
            "module",
            &format_args!("name={name},ver={MODULE_VERSION},api=1,filters=0,usedby=[],using=[],options=[]"),
        );
    }
}

pub(super) fn command_stats(r: &Readings<'_>, info: &mut InfoText) {
    for (spec, counts) in r.clients.statistics.commands() {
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

pub(super) fn error_stats(r: &Readings<'_>, info: &mut InfoText) {
    for (code, count) in &r.counters.errors {
        info.put(&format!("errorstat_{code}"), &format_args!("count={count}"));
    }
}

pub(super) fn latency_stats(r: &Readings<'_>, info: &mut InfoText) {
    for (spec, counts) in r.clients.statistics.commands().filter(|(_, c)| c.latency_us.count() > 0) {
        let [p50, p99, p999] = [500, 990, 999].map(|permille| counts.latency_us.quantile_bound(permille));
        let line = format!("p50={p50}.000,p99={p99}.000,p99.9={p999}.000");
        info.put(&format!("latency_percentiles_usec_{}", spec.name), &line);
    }
}

#[derive(Default)]
struct Database {
    keys: u64,
    expires: u64,
    ttl_sum_ms: u128,
    expiring_hashes: u64,
}

pub(super) fn keyspace(r: &Readings<'_>, info: &mut InfoText) {
    let mut databases: SortedMap<u8, Database> = SortedMap::new();
    let replicas = r.node.replica_reports(r.host.context).into_iter();
    for replica in replicas.filter(|replica| replica.keys > 0 && replica.copy.is_none()) {
        let figures = r.partitions.get(&replica.group).copied().unwrap_or_default();
        let database = databases.entry(replica.database).or_default();
        database.keys += replica.keys;
        database.expires += replica.expires;
        database.ttl_sum_ms += u128::from(replica.expires) * u128::from(figures.average_ttl_ms);
        database.expiring_hashes += figures.expiring_hashes;
    }
    for (number, &Database { keys, expires, ttl_sum_ms, expiring_hashes }) in
        databases.range(..super::DATABASES)
    {
        let average = ttl_sum_ms / u128::from(expires.max(1));
        let line = format!("keys={keys},expires={expires},avg_ttl={average},subexpiry={expiring_hashes}");
        info.put(&format!("db{number}"), &line);
    }
}

pub(super) fn feeds(r: &Readings<'_>, info: &mut InfoText) {
    for (index, (keyspace, bytes)) in r.feeds.bytes.iter().enumerate() {
        info.put(&format!("feed{index}"), &format_args!("keyspace={keyspace},bytes={bytes}"));
    }
}

pub(super) fn feed_readers(r: &Readings<'_>, info: &mut InfoText) {
    for (index, reader) in r.feeds.readers.iter().enumerate() {
        let lag = reader.lag.map(|lag| format!(",lag_bytes={},lag_ms={}", lag.bytes, lag.ms));
        // Commas separate the fields.
        let line = format!(
            "name={},keyspaces={},saved_ms={},gap={}{}",
            reader.name,
            reader.keyspaces.replace(',', "|"),
            reader.saved_ms,
            u8::from(reader.has_gap),
            lag.unwrap_or_default()
        );
        info.put(&format!("feed_reader{index}"), &line);
    }
}

pub(super) fn groups(r: &Readings<'_>, info: &mut InfoText) {
    for group in r.full.groups() {
        let GroupStatus { term, leader, commit, applied, lag, .. } = group.status;
        let line =
            format!("term={term},leader={},commit={commit},applied={applied},lag={lag}", leader.unwrap_or(0));
        info.put(&format!("group_{}", group.label), &line);
    }
}

pub(super) fn changes(r: &Readings<'_>, info: &mut InfoText) {
    for (index, change) in r.full.changes.iter().enumerate() {
        let line = format!(
            "keyspace={},kind={},phase={},percent={},keys_copied={},bytes_copied={},blocked={}",
            change.keyspace,
            change.kind,
            change.phase,
            change.percent,
            change.keys_copied,
            change.bytes_copied,
            u8::from(change.obstacle.is_some())
        );
        info.put(&format!("change{index}"), &line);
    }
}
