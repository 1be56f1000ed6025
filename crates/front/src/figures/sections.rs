//! The sections of `INFO`. Each field states how its value for a host follows from those of the cores.

use keypact_data::describe::REDIS_VERSION;

use super::listings;
use super::readings::Readings;
use super::row::Row::{self, Listing, MergedListing};
use super::row::{Value, field};
use super::series::own_role;
use super::table::METRICS;
use crate::commands::config;
use crate::cores::sheet::Merge::{Maximum, Minimum, Peak, Same, Sum, Total};
use crate::text::public_cluster_id;

#[rustfmt::skip]
pub(super) const SERVER: &[Row] = &[
    field("redis_version", Same, &|_| REDIS_VERSION),
    // What a Redis built from a release archive reports.
    field("redis_git_sha1", Same, &|_| "00000000"),
    field("redis_git_dirty", Same, &|_| false),
    field("keypact_version", Same, &|_| env!("CARGO_PKG_VERSION")),
    field("keypact_cluster_id", Same, &|r| public_cluster_id(r.sources.setup.options.cluster_id)),
    // For tools whose user may not run `CONFIG GET`.
    field("keypact_value_limit_bytes", Same, &|r| r.node.replicas().value_limit_bytes()),
    field("redis_mode", Same, &|r| if r.is_for_sentinel() { "sentinel" } else { "standalone" }),
    field("os", Same, &|_| std::env::consts::OS),
    field("arch_bits", Same, &|_| usize::BITS),
    field("process_id", Same, &|r| r.process_id()),
    field("keypact_core", Same, &|r| r.node.options().location.core().map(|core| core.number.to_string())),
    field("keypact_cores", Same, &|r| r.node.options().location.core().map(|core| core.count.to_string())),
    field("run_id", Same, &|r| r.run_id().to_owned()),
    field("tcp_port", Same, &|r| r.caller.and_then(|id| r.clients.get(id)).map_or(0, |it| it.local_address.port())),
    field("server_time_usec", Same, &|r| r.host.platform.wall().as_micros().to_string()),
    field("uptime_in_seconds", Same, &|r| r.uptime_seconds()),
    field("uptime_in_days", Same, &|r| r.uptime_seconds() / 86_400),
    field("io_threads", Same, &|r| r.sources.setup.options.shown.io_threads),
    field("io_threads_active", Same, &|r| r.sources.setup.options.shown.io_threads > 0),
    field("availability_zone", Same, &|r| r.node.options().location.zone().to_owned()),
];

#[rustfmt::skip]
pub(super) const CLIENTS: &[Row] = &[
    shared("connected_clients"),
    field("maxclients", Same, &|r| r.sources.setup.max_clients(r.host)),
    field("client_recent_max_input_buffer", Maximum, &|r| r.buffers.largest_input_bytes),
    field("client_recent_max_output_buffer", Maximum, &|r| r.buffers.largest_output_bytes),
    field("blocked_clients", Sum, &|r| r.sessions.blocked_clients + r.clients.iter().filter(|it| r.clients.is_paused(it, r.node)).count()),
    shared("tracking_clients"),
    field("watching_clients", Sum, &|r| r.sessions.watching_clients),
    field("total_watched_keys", Sum, &|r| r.sessions.watched_keys),
    field("pubsub_clients", Sum, &|r| r.clients.iter().filter(|it| it.profile.is_subscribed).count()),
    field("paused_actions", Same, &|r| r.clients.pause.map_or("none", |pause| if pause.is_total { "all" } else { "write" })),
    field("paused_timeout_milliseconds", Same,
        &|r| r.clients.paused_until_ns().map_or(0, |until_ns| until_ns.saturating_sub(r.host.context.now_ns) / 1_000_000)),
];

#[rustfmt::skip]
pub(super) const MEMORY: &[Row] = &[
    field("used_memory", Sum, &|r| Value::Bytes(r.used_bytes())),
    field("used_memory_peak", Peak, &|r| Value::Bytes(r.peak_bytes())),
    field("used_memory_peak_perc", Same, &|r| percentage(used_bytes(r), r.shown("used_memory_peak", r.peak_bytes()))),
    shared("used_memory_rss"),
    field("total_system_memory", Same, &|r| Some(r.sources.cores.memory_limit_bytes()).filter(|bytes| *bytes > 0).map(Value::Bytes)),
    field("mem_fragmentation_ratio", Same,
        &|r| r.resident_and_accounted().map(|(resident, accounted)| format!("{:.2}", resident as f64 / accounted.max(1) as f64))),
    field("mem_fragmentation_bytes", Same,
        &|r| r.resident_and_accounted().map(|(resident, accounted)| resident.saturating_sub(accounted))),
    field("used_memory_dataset", Sum, &|r| r.node.used_memory()),
    field("used_memory_dataset_perc", Same, &|r| percentage(r.shown("used_memory_dataset", r.node.used_memory()), used_bytes(r))),
    field("used_memory_overhead", Sum, &|r| r.used_bytes() - r.node.used_memory()),
    field("active_defrag_running", Maximum, &|r| r.driver.is_defragmenting),
    field("active_defrag_passes", Total, &|r| r.driver.defragmentation_passes),
    shared("storage_resident_bytes"),
    shared("storage_stored_bytes"),
    shared("storage_cold_keys"),
    shared("storage_file_bytes"),
    shared("storage_cache_bytes"),
    shared("storage_hits"),
    shared("storage_misses"),
    field("storage_hit_rate", Same, &|r| format!("{:.4}", r.storage_hit_rate())),
    field("storage_miss_latency_us", Maximum, &|r| r.total_residency().miss_latency_us().unwrap_or(0)),
    field("maxmemory", Same, &|r| Value::Bytes(r.maxmemory_bytes())),
    field("maxmemory_policy", Same, &|r| r.caller.map(|id| config::eviction(r.host, id).to_string())),
    field("mem_not_counted_for_evict", Sum, &|r| r.used_bytes() - r.node.counted_memory()),
    field("mem_clients_normal", Sum, &|r| r.buffers.total_bytes),
    // These three are as in `MEMORY STATS`. Peers are not clients.
    field("mem_clients_slaves", Same, &|_| 0_u64),
    field("mem_replication_backlog", Sum, &|r| r.memory.logs.used_bytes),
    field("mem_cluster_links", Sum, &|r| r.memory.peers.used_bytes),
    field("number_of_cached_scripts", Maximum, &|r| r.sessions.cached_scripts),
    field("number_of_functions", Same, &|r| r.sessions.functions),
    field("number_of_libraries", Same, &|r| r.sessions.libraries),
    shared("once_tokens"),
    shared("once_bytes"),
    field("log_tail_bytes", Sum, &|r| r.tail_bytes()),
    shared("memory_limit"),
    shared("memory_budget"),
    field("memory_budget_used", Sum, &|r| Value::Bytes(r.memory.used_bytes())),
    MergedListing(listings::memory_shares),
    shared("memory_budget_pacing"),
    MergedListing(listings::memory_uses),
    shared("memory_account_request_limit"),
    shared("memory_account_capacity"),
    shared("memory_account_used"),
    MergedListing(listings::account_purposes),
    shared("memory_account_waiting"),
    shared("memory_account_wanted"),
    shared("memory_account_longest_wait_usec"),
    shared("memory_account_waits"),
    shared("memory_account_retries"),
    shared("memory_account_refusals"),
    Listing(listings::account_requests),
    shared("memory_cursors"),
];

pub(super) const PERSISTENCE: &[Row] = &[
    // A node answers only after recovery, always writes its log, and stops when a write fails.
    field("loading", Same, &|_| false),
    field("async_loading", Same, &|_| false),
    field("rdb_changes_since_last_save", Sum, &|r| r.total(|it| it.changes)),
    field("rdb_last_save_time", Minimum, &|r| r.sources.saves.last_saved_seconds),
    MergedListing(listings::saves),
    field("aof_rewrite_scheduled", Same, &|_| false),
    field("aof_enabled", Same, &|_| true),
    field("aof_last_write_status", Same, &|_| "ok"),
    shared("aof_current_size"),
    shared("checkpoints"),
];

#[rustfmt::skip]
pub(super) const STATS: &[Row] = &[
    shared("total_connections_received"),
    field("total_commands_processed", Total, &|r| r.counters.commands),
    field("instantaneous_ops_per_sec", Sum, &|r| r.clients.statistics.rates.commands.round() as u64),
    shared("total_net_input_bytes"),
    shared("total_net_output_bytes"),
    MergedListing(listings::network_rates),
    shared("rejected_connections"),
    shared("evicted_clients"),
    shared("keyspace_hits"),
    shared("keyspace_misses"),
    shared("expired_keys"),
    shared("evicted_keys"),
    shared("expired_subkeys"),
    // Valkey's name for the same count.
    field("expired_fields", Total, &|r| r.total(|it| it.expired_fields)),
    MergedListing(listings::subscribed_names),
    // A node never forks.
    field("latest_fork_usec", Same, &|_| 0_u64),
    field("total_forks", Same, &|_| 0_u64),
    shared("tracking_total_keys"),
    field("tracking_total_items", Sum, &|r| r.figures.tracking.items),
    field("tracking_total_prefixes", Sum, &|r| r.figures.tracking.prefixes),
    shared("tracking_total_flushes"),
    field("io_threaded_reads_processed", Total, &|r| r.counters.threaded_reads),
    field("total_error_replies", Total, &|r| r.counters.error_replies),
    field("client_query_buffer_limit_disconnections", Total, &|r| r.counters.input_limit_disconnections),
    field("client_output_buffer_limit_disconnections", Total, &|r| r.counters.output_limit_disconnections),
    shared("acl_access_denied_auth"),
    field("acl_access_denied_cmd", Total,
        &|r| r.counters.denied_commands - r.counters.denied_keys - r.counters.denied_channels - r.counters.denied_databases),
    field("acl_access_denied_key", Total, &|r| r.counters.denied_keys),
    field("acl_access_denied_channel", Total, &|r| r.counters.denied_channels),
    field("acl_access_denied_db", Total, &|r| r.counters.denied_databases),
    shared("eventloop_cycles"),
    field("eventloop_duration_sum", Total, &|r| r.counters.batch_us.sum()),
    shared("log_syncs"),
    shared("peer_bytes_sent"),
    shared("peer_bytes_received"),
    shared("longest_turn_usec"),
    shared("longest_turn_cpu_usec"),
    shared("jobs_running"),
    shared("jobs_waiting"),
    shared("jobs_started"),
];

pub(super) const REPLICATION: &[Row] = &[
    Listing(listings::replication),
    field("master_repl_offset", Peak, &|r| r.offset()),
    field("keypact_role", Same, &|r| own_role(&r.status).unwrap_or("follower")),
];

pub(super) const CPU: &[Row] = &[
    MergedListing(listings::cpu),
    field("used_cpu_sys_children", Same, &|r| r.usage.map(|_| "0.000000")),
    field("used_cpu_user_children", Same, &|r| r.usage.map(|_| "0.000000")),
];

pub(super) const CLUSTER: &[Row] = &[
    // Some cluster clients refuse a server that says 0, and some plain clients one that says 1.
    field("cluster_enabled", Same, &super::key_counts::lists_part),
];

/// It describes one node, also at the address of a host.
pub(super) const KEYPACT: &[Row] = &[
    field("cluster", Same, &|r| r.full.status.cluster.escape_debug().to_string()),
    shared("cluster_version"),
    field("node", Same, &|r| r.node.id().0),
    field("region", Same, &|r| r.node.options().location.region().to_owned()),
    shared("edge"),
    field("gateway", Same, &|r| r.node.options().gateway),
    field("members", Same, &|r| r.full.status.nodes.len()),
    shared("connected_peers"),
    shared("ready"),
    field("platform", Same, &|r| if r.driver.is_portable { "portable" } else { "linux" }),
    shared("log_durable_lsn"),
    Listing(listings::groups),
    shared("keyspace_changes"),
    Listing(listings::changes),
];

pub(super) const FEEDS: &[Row] = &[
    field("feed_bytes", Sum, &|r| Value::Bytes(r.feeds.bytes.values().sum())),
    MergedListing(listings::feeds),
    shared("feed_disk_bytes"),
    shared("feed_disk_read_bytes"),
    field("feed_readers", Same, &|r| r.feeds.readers.len()),
    MergedListing(listings::feed_readers),
];

pub(super) const SEARCH: &[Row] = &[
    shared("search_number_of_indexes"),
    shared("search_used_memory_indexes"),
    shared("search_indexes_building"),
    shared("search_used_memory_queries"),
    shared("search_query_memory_limit"),
    shared("search_indexing_failures"),
];

fn used_bytes(r: &Readings<'_>) -> u64 {
    r.shown("used_memory", r.used_bytes())
}

fn percentage(part: u64, whole: u64) -> String {
    format!("{:.2}%", 100.0 * part as f64 / whole.max(1) as f64)
}

/// The metric that has this `INFO` field. A constant that names an unknown field does not compile.
const fn shared(field: &'static str) -> Row {
    let mut index = 0;
    while index < METRICS.len() {
        match METRICS[index].info_field {
            Some(name) if name.eq_ignore_ascii_case(field) => {
                return Row::Field { name, merge: METRICS[index].merge, read: METRICS[index].read };
            }
            _ => index += 1,
        }
    }
    panic!("no metric has this INFO field")
}
