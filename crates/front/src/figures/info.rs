//! `INFO` and `ROLE`. Figures about data describe this node's replicas; what is not measured is left out.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use keypact_data::Command;
use keypact_data::describe::REDIS_VERSION;
use keypact_node::{GroupStatus, Node, Role, SessionId, Status};
use keypact_resp::Value;
use sha2::{Digest, Sha256};

use super::Sources;
use super::feeds::FeedFigures;
use super::status::FullStatus;
use crate::commands::config;
use crate::statistics::KeyCounters;
use crate::text::{hex, integer};

struct Info<'a> {
    sources: &'a Sources<'a>,
    caller: SessionId,
    status: Status,
    text: String,
}

/// Title, whether it is shown by default, and its writer.
type Section = (&'static str, bool, fn(&mut Info<'_>));

const SECTIONS: [Section; 16] = [
    ("Server", true, server),
    ("Clients", true, clients),
    ("Memory", true, memory),
    ("Persistence", true, persistence),
    ("Stats", true, stats),
    ("Replication", true, replication),
    ("CPU", true, cpu),
    ("Modules", true, modules),
    ("Commandstats", false, command_stats),
    ("Errorstats", true, error_stats),
    ("Latencystats", false, latency_stats),
    ("Cluster", true, cluster),
    ("Keyspace", true, keyspace),
    ("Keypact", true, keypact),
    ("Feeds", true, feeds),
    ("Search", true, search),
];

/// The Sentinel port shows nothing about the data or the other clients. Only it has the section `Sentinel`, because some clients take
/// any server with that section for a Sentinel, and ask it for another address.
const SENTINEL_SECTIONS: [Section; 2] = [("Server", true, server), ("Sentinel", true, sentinel)];

impl Info<'_> {
    fn put(&mut self, name: &str, value: &dyn Display) {
        write!(self.text, "{name}:{value}\r\n").expect("a string grows");
    }

    /// Writes `name` and `name_human`.
    fn put_bytes(&mut self, name: &str, bytes: u64) {
        self.put(name, &bytes);
        let human = match (bytes.max(1).ilog2() / 10).min(4) as usize {
            0 => format!("{bytes}B"),
            power => format!(
                "{:.2}{}",
                bytes as f64 / (1u64 << (10 * power)) as f64,
                ["K", "M", "G", "T"][power - 1]
            ),
        };
        self.put(&format!("{name}_human"), &human);
    }
}

/// Whether an `INFO` command asks for a section.
fn shows(command: &Command, title: &str, is_default: bool) -> bool {
    let names = |name: &str| {
        command.arguments().iter().skip(1).any(|word| word.eq_ignore_ascii_case(name.as_bytes()))
    };
    let wants_default = command.arguments().len() == 1 || names("default");
    names("all") || names("everything") || (is_default && wants_default) || names(title)
}

pub(super) fn shows_keyspace(command: &Command) -> bool {
    shows(command, "Keyspace", true)
}

pub(crate) fn info(sources: &Sources<'_>, caller: SessionId, command: &Command) -> String {
    let mut info = Info { sources, caller, status: sources.host.node.status(), text: String::new() };
    let sections = if sources.host.world.clients.is_on_sentinel_port(caller) {
        &SENTINEL_SECTIONS[..]
    } else {
        &SECTIONS
    };
    for &(title, is_default, section) in sections {
        if shows(command, title, is_default) {
            let separator = if info.text.is_empty() { "" } else { "\r\n" };
            info.text.extend([separator, "# ", title, "\r\n"]);
            section(&mut info);
        }
    }
    info.text
}

pub(crate) fn role(sources: &Sources<'_>, caller: SessionId) -> Value {
    sources.sentinel.role(
        sources.host,
        sources.host.world.clients.is_on_sentinel_port(caller),
        integer(offset(&sources.host.node.status())),
    )
}

/// Entries applied by the local data replicas.
fn offset(status: &Status) -> u64 {
    status.groups.iter().filter(|group| group.name != "catalog").map(|group| group.applied).sum()
}

pub(super) fn key_counters(node: &Node) -> KeyCounters {
    node.replicas().partition_statistics().fold([0; 5], |[hits, misses, expired, evicted, fields], (_, more)| {
        [
            hits + more.hits,
            misses + more.misses,
            expired + more.expired,
            evicted + more.evicted,
            fields + more.expired_fields,
        ]
    })
}

fn server(info: &mut Info<'_>) {
    let sources = info.sources;
    let up_seconds = sources.host.platform.now_ns().saturating_sub(sources.setup.started_ns) / 1_000_000_000;
    info.put("redis_version", &REDIS_VERSION);
    // What a Redis built from a release archive reports.
    info.put("redis_git_sha1", &"00000000");
    info.put("redis_git_dirty", &0);
    info.put("keypact_version", &env!("CARGO_PKG_VERSION"));
    // A hash, since a peer's handshake uses the id itself.
    info.put("keypact_cluster_id", &hex(&Sha256::digest(sources.setup.options.cluster_id)[..16]));
    info.put(
        "redis_mode",
        &if sources.host.world.clients.is_on_sentinel_port(info.caller) { "sentinel" } else { "standalone" },
    );
    info.put("os", &std::env::consts::OS);
    info.put("arch_bits", &usize::BITS);
    info.put("process_id", &sources.driver.process_id);
    info.put("run_id", &sources.setup.run_id);
    info.put("tcp_port", &sources.host.world.clients.get(info.caller).map_or(0, |c| c.local_address.port()));
    info.put("server_time_usec", &sources.host.platform.wall().as_micros());
    info.put("uptime_in_seconds", &up_seconds);
    info.put("uptime_in_days", &(up_seconds / 86_400));
    info.put("io_threads", &sources.setup.options.shown.io_threads);
    info.put("io_threads_active", &u8::from(sources.setup.options.shown.io_threads > 0));
}

fn clients(info: &mut Info<'_>) {
    let sources = info.sources;
    let clients = &info.sources.host.world.clients;
    let paused = clients.iter().filter(|connection| clients.is_paused(connection)).count();
    info.put("connected_clients", &clients.len());
    info.put("maxclients", &sources.setup.max_clients(sources.host));
    info.put("client_recent_max_input_buffer", &clients.iter().map(|c| c.input_bytes().0).max().unwrap_or(0));
    info.put("client_recent_max_output_buffer", &clients.iter().map(|c| c.output_bytes()).max().unwrap_or(0));
    let sessions = sources.host.node.session_stats();
    info.put("blocked_clients", &(sessions.blocked_clients + paused));
    info.put("tracking_clients", &sources.host.node.figures().tracking.clients);
    info.put("watching_clients", &sessions.watching_clients);
    info.put("total_watched_keys", &sessions.watched_keys);
    info.put("pubsub_clients", &clients.iter().filter(|c| c.profile.is_subscribed).count());
}

fn disk_keyspaces(info: &mut Info<'_>) {
    let report = info.sources.host.node.replicas().residency_report();
    let sum: keypact_node::internal::ResidencyFigures = report.keyspaces.into_values().sum();
    info.put("storage_resident_bytes", &sum.resident_bytes);
    info.put("storage_stored_bytes", &sum.stored_bytes);
    info.put("storage_cold_keys", &sum.cold_keys);
    info.put("storage_file_bytes", &report.files.file_bytes);
    info.put("storage_hits", &sum.hits);
    info.put("storage_misses", &sum.misses);
    info.put("storage_hit_rate", &format_args!("{:.4}", sum.hit_rate().unwrap_or(1.0)));
    info.put("storage_miss_latency_us", &sum.miss_latency_us().unwrap_or(0));
}

/// Libraries look for these names and versions before they use documents, search or Bloom filters.
const MODULES: [&str; 3] = ["ReJSON", "search", "bf"];
const MODULE_VERSION: i64 = 80_000;

/// The reply to `MODULE LIST`.
pub(crate) fn module_list() -> Value {
    let module = |name| {
        let fields = [
            ("name", Value::bulk(name)),
            ("ver", Value::Integer(MODULE_VERSION)),
            ("path", Value::bulk("")),
            ("args", Value::Array(Vec::new())),
        ];
        Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
    };
    Value::Array(MODULES.into_iter().map(module).collect())
}

fn modules(info: &mut Info<'_>) {
    for name in MODULES {
        info.put(
            "module",
            &format_args!("name={name},ver={MODULE_VERSION},api=1,filters=0,usedby=[],using=[],options=[]"),
        );
    }
}

fn search(info: &mut Info<'_>) {
    let figures = info.sources.host.node.replicas().search_figures();
    info.put("search_number_of_indexes", &figures.defined);
    info.put("search_used_memory_indexes", &figures.bytes);
    info.put("search_indexes_building", &figures.building);
    info.put("search_used_memory_queries", &figures.query_bytes);
    info.put("search_query_memory_limit", &figures.query_limit_bytes);
}

fn memory(info: &mut Info<'_>) {
    let sources = info.sources;
    let clients = &info.sources.host.world.clients;
    let data = sources.host.node.used_memory();
    let sessions = sources.host.node.session_stats();
    let tails: u64 = info.status.groups.iter().map(|group| group.tail_bytes).sum();
    let buffers: usize =
        clients.iter().map(|c| c.input_bytes().0 + c.input_bytes().1 + c.output_bytes()).sum();
    let used = sources.host.node.counted_memory().max(data);
    info.put_bytes("used_memory", used);
    info.put_bytes("used_memory_peak", clients.statistics.counters.peak_memory_bytes.max(used));
    let usage = sources.host.platform.usage();
    if let Some(usage) = usage {
        info.put_bytes("used_memory_rss", usage.resident_bytes);
        let accounted = (data + tails + buffers as u64).max(1);
        info.put(
            "mem_fragmentation_ratio",
            &format_args!("{:.2}", usage.resident_bytes as f64 / accounted as f64),
        );
    }
    info.put("used_memory_dataset", &data);
    info.put("active_defrag_running", &u8::from(sources.driver.is_defragmenting));
    info.put("active_defrag_passes", &sources.driver.defragmentation_passes);
    disk_keyspaces(info);
    info.put_bytes("maxmemory", sources.host.node.options().maxmemory_bytes);
    info.put("maxmemory_policy", &config::eviction(sources.host, info.caller));
    info.put("mem_not_counted_for_evict", &(used - sources.host.node.counted_memory()));
    info.put("mem_clients_normal", &buffers);
    info.put("number_of_cached_scripts", &sessions.cached_scripts);
    info.put("number_of_functions", &sessions.functions);
    info.put("number_of_libraries", &sessions.libraries);
    let partitions = || sources.host.node.replicas().partition_statistics().map(|(_, figures)| figures);
    info.put("once_tokens", &partitions().map(|figures| figures.tokens).sum::<u64>());
    info.put("once_bytes", &partitions().map(|figures| figures.token_bytes).sum::<u64>());
    info.put("log_tail_bytes", &tails);
    let figures = super::memory::MemoryFigures::of(sources.host);
    info.put_bytes("memory_limit", figures.limit_bytes);
    info.put_bytes("memory_budget", figures.node.budget.total);
    info.put_bytes("memory_budget_used", figures.used_bytes());
    for share in figures.shares {
        info.put(&format!("memory_budget_{}", share.name), &share.budget_bytes);
        info.put(&format!("memory_budget_{}_used", share.name), &share.used_bytes);
    }
    info.put("memory_budget_pacing", &u8::from(figures.node.is_pacing));
    for (name, bytes) in super::memory::MemoryUses::of(sources.host, usage).by_name() {
        info.put_bytes(&format!("memory_used_{name}"), bytes);
    }
}

fn persistence(info: &mut Info<'_>) {
    // A node answers only after recovery, always writes its log, and stops when a write fails.
    info.put("loading", &0);
    info.put("async_loading", &0);
    let changes: u64 =
        info.sources.host.node.replicas().partition_statistics().map(|(_, figures)| figures.changes).sum();
    info.put("rdb_changes_since_last_save", &changes);
    let saves = &info.sources.saves;
    info.put("rdb_last_save_time", &saves.last_saved_seconds);
    saves.fields(info.sources.host.context.now_ns).for_each(|(name, value)| info.put(name, &value));
    info.put("aof_rewrite_scheduled", &0);
    info.put("aof_enabled", &1);
    info.put("aof_last_write_status", &"ok");
    info.put("aof_current_size", &info.sources.driver.log.bytes);
    info.put("checkpoints", &info.sources.host.node.counters().checkpoints);
}

fn stats(info: &mut Info<'_>) {
    let sources = info.sources;
    let statistics = &info.sources.host.world.clients.statistics;
    let counters = &statistics.counters;
    let [operations, input, output] = statistics.rates;
    info.put("total_connections_received", &counters.connections);
    info.put("total_commands_processed", &counters.commands);
    info.put("instantaneous_ops_per_sec", &operations.round());
    info.put("total_net_input_bytes", &counters.input_bytes);
    info.put("total_net_output_bytes", &counters.output_bytes);
    info.put("instantaneous_input_kbps", &format_args!("{:.2}", input / 1024.0));
    info.put("instantaneous_output_kbps", &format_args!("{:.2}", output / 1024.0));
    info.put("rejected_connections", &counters.rejected_connections);
    info.put("evicted_clients", &counters.evicted_clients);
    let names = ["keyspace_hits", "keyspace_misses", "expired_keys", "evicted_keys", "expired_subkeys"];
    for (name, count) in names.into_iter().zip(key_counters(&sources.host.node)) {
        info.put(name, &count);
    }
    let sessions = sources.host.node.session_stats();
    info.put("pubsub_channels", &sessions.pubsub_channels);
    info.put("pubsub_patterns", &sessions.pubsub_patterns);
    info.put("pubsubshard_channels", &sessions.pubsub_shard_channels);
    let tracking = sources.host.node.figures().tracking;
    info.put("tracking_total_keys", &tracking.keys);
    info.put("tracking_total_items", &tracking.items);
    info.put("tracking_total_prefixes", &tracking.prefixes);
    info.put("tracking_total_flushes", &tracking.flushes);
    info.put("io_threaded_reads_processed", &counters.threaded_reads);
    info.put("total_error_replies", &counters.error_replies);
    info.put("client_query_buffer_limit_disconnections", &counters.input_limit_disconnections);
    info.put("client_output_buffer_limit_disconnections", &counters.output_limit_disconnections);
    info.put("acl_access_denied_auth", &counters.failed_logins);
    info.put(
        "acl_access_denied_cmd",
        &(counters.denied_commands
            - counters.denied_keys
            - counters.denied_channels
            - counters.denied_databases),
    );
    info.put("acl_access_denied_key", &counters.denied_keys);
    info.put("acl_access_denied_channel", &counters.denied_channels);
    info.put("acl_access_denied_db", &counters.denied_databases);
    let (cycles_us, cycles, _) = counters.batch_us.buckets(1.0);
    info.put("eventloop_cycles", &cycles);
    info.put("eventloop_duration_sum", &cycles_us);
    info.put("log_syncs", &sources.driver.log.sync_us.count());
    info.put("peer_bytes_sent", &sources.driver.links.bytes_out);
    info.put("peer_bytes_received", &sources.driver.links.bytes_in);
    let turn = sources.driver.longest_turn;
    let jobs = sources.host.node.figures().jobs;
    info.put("longest_turn_usec", &(turn.wall_ns / 1_000));
    info.put("longest_turn_cpu_usec", &(turn.cpu_ns / 1_000));
    info.put("jobs_running", &jobs.running);
    info.put("jobs_waiting", &jobs.waiting);
    info.put("jobs_started", &jobs.started);
}

fn replication(info: &mut Info<'_>) {
    let role = match info.status.nodes.iter().find(|node| node.id == info.status.node).map(|node| node.role) {
        Some(Role::Leader) => "leader",
        Some(Role::Candidate) => "candidate",
        _ => "follower",
    };
    for (name, value) in info.sources.sentinel.info_replication(info.sources.host, offset(&info.status)) {
        info.put(&name, &value);
    }
    info.put("master_repl_offset", &offset(&info.status));
    info.put("keypact_role", &role);
}

fn sentinel(info: &mut Info<'_>) {
    for (name, value) in info.sources.sentinel.info_sentinel(info.sources.host) {
        info.put(&name, &value);
    }
}

fn cpu(info: &mut Info<'_>) {
    if let Some(usage) = info.sources.host.platform.usage() {
        info.put("used_cpu_sys", &format_args!("{:.6}", usage.system_seconds));
        info.put("used_cpu_user", &format_args!("{:.6}", usage.user_seconds));
    }
}

fn command_stats(info: &mut Info<'_>) {
    for (spec, counts) in info.sources.host.world.clients.statistics.commands() {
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

fn error_stats(info: &mut Info<'_>) {
    for (code, count) in &info.sources.host.world.clients.statistics.counters.errors {
        info.put(&format!("errorstat_{code}"), &format_args!("count={count}"));
    }
}

fn latency_stats(info: &mut Info<'_>) {
    for (spec, counts) in
        info.sources.host.world.clients.statistics.commands().filter(|(_, c)| c.latency_us.count() > 0)
    {
        let [p50, p99, p999] = [500, 990, 999].map(|permille| counts.latency_us.quantile_bound(permille));
        let line = format!("p50={p50}.000,p99={p99}.000,p99.9={p999}.000");
        info.put(&format!("latency_percentiles_usec_{}", spec.name), &line);
    }
}

/// Some cluster clients refuse a server that says 0, and some plain clients one that says 1.
fn cluster(info: &mut Info<'_>) {
    info.put("cluster_enabled", &u8::from(info.sources.host.node.options().local_scans));
}

fn keyspace(info: &mut Info<'_>) {
    let node = &info.sources.host.node;
    let statistics: BTreeMap<u64, _> =
        node.replicas().partition_statistics().map(|(group, figures)| (group.0, figures)).collect();
    let mut databases: BTreeMap<u8, (u64, u64, u128, u64)> = BTreeMap::new();
    let replicas = node.replica_reports(info.sources.host.context).into_iter();
    for replica in replicas.filter(|replica| replica.keys > 0 && replica.copy.is_none()) {
        let (keys, expires, ttl_sum, hashes) = databases.entry(replica.database).or_default();
        let figures = statistics.get(&replica.group).copied().unwrap_or_default();
        *keys += replica.keys;
        *expires += replica.expires;
        *ttl_sum += u128::from(replica.expires) * u128::from(figures.average_ttl_ms);
        *hashes += figures.expiring_hashes;
    }
    for (database, (keys, expires, ttl_sum, hashes)) in
        databases.into_iter().filter(|(database, _)| *database < 16)
    {
        let average = ttl_sum / u128::from(expires.max(1));
        let line = format!("keys={keys},expires={expires},avg_ttl={average},subexpiry={hashes}");
        info.put(&format!("db{database}"), &line);
    }
}

fn feeds(info: &mut Info<'_>) {
    let FeedFigures { bytes, disk_bytes, disk_read_bytes, readers } =
        FeedFigures::of(&info.sources.host.node);
    info.put_bytes("feed_bytes", bytes.values().sum());
    for (index, (keyspace, bytes)) in bytes.iter().enumerate() {
        info.put(&format!("feed{index}"), &format_args!("keyspace={keyspace},bytes={bytes}"));
    }
    info.put_bytes("feed_disk_bytes", disk_bytes);
    info.put("feed_disk_read_bytes", &disk_read_bytes);
    info.put("feed_readers", &readers.len());
    for (index, reader) in readers.iter().enumerate() {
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

fn keypact(info: &mut Info<'_>) {
    let sources = info.sources;
    let status = info.status.clone();
    info.put("cluster", &status.cluster.escape_debug());
    info.put("cluster_version", &sources.host.node.cluster_version());
    info.put("node", &status.node);
    info.put("region", &sources.host.node.options().location.region());
    info.put("edge", &u8::from(sources.host.node.options().location.is_edge()));
    info.put("gateway", &u8::from(sources.host.node.options().gateway));
    info.put("members", &status.nodes.len());
    info.put("connected_peers", &sources.driver.connected_peers);
    info.put("ready", &u8::from(sources.health.readiness(&sources.host.node, &sources.vitals).is_ok()));
    info.put("platform", &if sources.driver.is_portable { "portable" } else { "linux" });
    info.put("log_durable_lsn", &sources.driver.durable_lsn);
    for GroupStatus { name, term, leader, commit, applied, lag, .. } in
        FullStatus::of(sources).labelled_groups()
    {
        let line =
            format!("term={term},leader={},commit={commit},applied={applied},lag={lag}", leader.unwrap_or(0));
        info.put(&format!("group_{name}"), &line);
    }
    let changes = sources.host.node.changes(sources.host.context);
    info.put("keyspace_changes", &changes.len());
    for (index, change) in changes.iter().enumerate() {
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
