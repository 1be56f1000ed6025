//! The table of figures. Figures about data describe this node's replicas, and what is not measured is left out.
//!
//! [`METRICS`] is in the order of `/metrics`, and a row there names its `INFO` field if it has one. The sections of `INFO` follow.
//! They give those rows their places, and add the figures that are not metrics.

use keypact_data::containment::contained_count;
use keypact_data::describe::REDIS_VERSION;
use sha2::{Digest, Sha256};

use super::listings;
use super::row::Row::{self, Listing};
use super::row::{Metric, Value, counter, field, gauge, histogram};
use super::series::{
    self, by, by_change, by_disk_keyspace, by_group, by_keyspace, by_purpose, by_reader, own_role,
};
use crate::commands::config;
use crate::disk::Level;
use crate::text::hex;

#[rustfmt::skip]
pub(super) const METRICS: &[Metric] = &[
    // Node
    counter("writes_applied", "Clients' writes applied", &|r| r.node.counters().writes_applied),
    counter("reads_answered", "Reads answered", &|r| r.node.counters().reads_answered),
    counter("forwarded", "Commands forwarded to another node", &|r| r.node.counters().forwarded),
    counter("forwards_taken", "Forwarded commands received", &|r| r.node.counters().forwards_taken),
    counter("redirects", "Forwarded commands redirected to another node", &|r| r.node.counters().redirects),
    counter("resent", "Commands sent again because their leader was lost", &|r| r.figures.resent_commands),
    counter("uncertain", "Commands answered with UNCERTAIN", &|r| r.node.counters().uncertain),
    counter("no_quorum", "Commands refused because no leader was found in time", &|r| r.node.counters().no_quorum),
    counter("idle_ticks", "Empty entries proposed to remove expired keys", &|r| r.node.counters().idle_ticks),
    counter("overloaded", "Commands refused because of overload", &|r| r.node.counters().overloaded),
    counter("waits_for_room", "Times that a command waited for a checkpoint to free log capacity",
        &|r| r.node.counters().waits_for_room),
    counter("checkpoints", "Checkpoints begun", &|r| r.node.counters().checkpoints).info("checkpoints"),
    counter("snapshots_installed", "Snapshots of peers installed", &|r| r.node.counters().snapshots_installed),
    gauge("clock_ahead_seconds", "How far this node's wall clock is ahead of the cluster's time",
        &|r| r.node.clock_ahead_ms(r.host.platform.context()) as f64 / 1e3),
    gauge("time_confirmed", "1 once this node knows the cluster's time", &|r| r.node.members().is_time_confirmed()),
    gauge("ready", "1 if /ready succeeds", &|r| r.full.not_ready.is_none()).info("ready"),
    gauge("cluster_version", "The cluster version in effect", &|r| r.node.cluster_version()).info("cluster_version"),
    gauge("resident_bytes", "Resident memory of the process",
        &|r| r.usage.map(|usage| Value::Bytes(usage.resident_bytes))).info("used_memory_rss"),
    counter("cpu_seconds", "CPU time of the process", &|r| r.usage.map(|usage| usage.user_seconds + usage.system_seconds)),
    gauge("keys", "Keys in keyspace default, as applied here", &|r| r.full.status.keys),
    gauge("data_bytes", "Bytes of keys and values, as applied here", &|r| r.full.status.memory_bytes),

    // Health
    gauge("healthy", "1 if this node knows of no condition worse than a warning", &|r| r.health.is_healthy()),
    gauge("partitions_unavailable", "Partitions of the cluster that take no writes", &|r| r.health.unavailable_partitions),
    gauge("partitions_under_replicated", "Available partitions of the cluster with too few current replicas",
        &|r| r.health.under_replicated_partitions),
    gauge("health_conditions", "Conditions of the whole cluster, as this node sees it", &series::conditions),

    // Replicas
    gauge("group_info", "1 for each local replica; gives the keyspace and partition that a group label stands for",
        &series::group_info),
    counter("contained_panics", "Bugs that failed a command or stopped a replica, but not the node", &|_| contained_count()),
    gauge("group_term", "Term", &|r| by_group(r, |group| group.term)),
    gauge("group_leader", "Node id of the leader, 0 if none is known", &|r| by_group(r, |group| group.leader.unwrap_or(0))),
    gauge("group_commit_index", "Index up to which the group's log is committed", &|r| by_group(r, |group| group.commit)),
    gauge("group_applied_index", "Index up to which it is applied here", &|r| by_group(r, |group| group.applied)),
    gauge("group_lag_entries", "Entries that the slowest member lacks, or that are not applied here",
        &|r| by_group(r, |group| group.lag)),
    gauge("group_tail_bytes", "Bytes of the log held in memory", &|r| by_group(r, |group| group.tail_bytes)),
    gauge("role", "1 for this node's role in group default", &series::roles),

    // Keys
    gauge("keyspace_keys", "Keys in the local replicas", &|r| by_keyspace(r, |it| it.keys)),
    gauge("keyspace_expiring_keys", "Keys with an expiry time in the local replicas", &|r| by_keyspace(r, |it| it.expires)),
    gauge("keyspace_bytes", "Memory used by the data of the local replicas", &|r| by_keyspace(r, |it| it.bytes)),
    gauge("once_tokens", "ONCE tokens in the local replicas", &|r| r.total(|it| it.tokens)).info("once_tokens"),
    gauge("once_bytes", "Memory used by those tokens and their replies", &|r| r.total(|it| it.token_bytes)).info("once_bytes"),
    counter("key_hits", "Reads that found their key", &|r| r.total(|it| it.hits)).info("keyspace_hits"),
    counter("key_misses", "Reads that did not find their key", &|r| r.total(|it| it.misses)).info("keyspace_misses"),
    counter("keys_expired", "Keys removed because they expired", &|r| r.total(|it| it.expired)).info("expired_keys"),
    counter("fields_expired", "Hash fields removed because they expired",
        &|r| r.total(|it| it.expired_fields)).info("expired_subkeys"),
    counter("keys_evicted", "Keys removed to free memory", &|r| r.total(|it| it.evicted)).info("evicted_keys"),

    // Changes of keyspaces
    gauge("changes_running", "Changes of keyspaces in the cluster, splits and merges included",
        &|r| r.full.changes.len()).info("keyspace_changes"),
    gauge("changes_blocked", "Those that wait for a node that is down",
        &|r| r.full.changes.iter().filter(|change| change.obstacle.is_some()).count()),
    gauge("change_memory_bytes", "Memory of their second copies here",
        &|r| r.full.replicas.iter().filter(|it| it.copy.is_some()).map(|it| it.bytes).sum::<u64>()),
    gauge("change_percent", "Progress of the keyspace's least advanced change", &|r| by_change(r, |it| it.percent.into())),
    gauge("change_copied_bytes", "Bytes that it has copied", &|r| by_change(r, |it| it.bytes_copied)),
    gauge("change_backlog_bytes", "Writes that it has yet to copy", &|r| by_change(r, |it| it.backlog_bytes)),
    gauge("change_slows_writers", "1 while it slows writers to catch up", &|r| by_change(r, |it| it.slows_writers.into())),
    gauge("change_restarts", "Times that its copy has started over", &|r| by_change(r, |it| it.restarts.into())),

    // Change feeds
    gauge("feed_bytes", "Changes that the feeds of the local replicas hold", &|r| by("keyspace", r.feeds.bytes.clone())),
    gauge("feed_disk_bytes", "Changes that this node keeps on disk for named readers",
        &|r| Value::Bytes(r.feeds.disk_bytes)).info("feed_disk_bytes"),
    counter("feed_disk_read_bytes", "Changes that it has read from there",
        &|r| r.feeds.disk_read_bytes).info("feed_disk_read_bytes"),
    gauge("feed_reader_lag_bytes", "Changes after a named reader's stored cursor",
        &|r| by_reader(r, |it| Some(it.lag?.bytes as f64))),
    gauge("feed_reader_lag_seconds", "Age of the oldest of those changes", &|r| by_reader(r, |it| Some(it.lag?.ms as f64 / 1e3))),
    gauge("feed_reader_gap", "1 if the reader must start again from a copy", &|r| by_reader(r, |it| Some(it.has_gap.into()))),
    gauge("feed_reader_saved_timestamp_seconds", "Unix time at which its cursor was stored",
        &|r| by_reader(r, |it| Some(it.saved_ms as f64 / 1e3))),

    // Scrubs, disk keyspaces and search
    counter("scrub_passes", "Completed checks of all data files", &|r| r.driver.scrubs.passes),
    counter("scrub_bytes", "Bytes that those checks have counted against their rate", &|r| r.driver.scrubs.bytes),
    gauge("files_damaged", "Damaged files that are not yet replaced", &|r| r.driver.scrubs.damaged.len()),
    counter("files_repaired", "Damaged files that were replaced", &|r| r.driver.scrubs.repaired),
    gauge("storage_resident_bytes", "Memory of a disk keyspace's local replicas",
        &|r| by_disk_keyspace(r, |it| it.resident_bytes)).info("storage_resident_bytes"),
    gauge("storage_stored_bytes", "Their data, in memory or on disk",
        &|r| by_disk_keyspace(r, |it| it.stored_bytes)).info("storage_stored_bytes"),
    gauge("storage_cold_keys", "Their keys whose values are on disk, whole or in part",
        &|r| by_disk_keyspace(r, |it| it.cold_keys)).info("storage_cold_keys"),
    counter("storage_hits", "Their commands that needed no value from disk",
        &|r| by_disk_keyspace(r, |it| it.hits)).info("storage_hits"),
    counter("storage_misses", "Their commands that waited for a value from disk",
        &|r| by_disk_keyspace(r, |it| it.misses)).info("storage_misses"),
    histogram("storage_miss_seconds", "How long those commands waited", &series::miss_latency),
    gauge("spill_file_bytes", "Size of the files that hold the values on disk",
        &|r| r.residency.files.file_bytes).info("storage_file_bytes"),
    gauge("spill_cache_bytes", "Memory of the parts of large collections that were read from those files and are kept",
        &|r| r.residency.files.cache_bytes).info("storage_cache_bytes"),
    counter("spill_written_bytes", "Bytes written to those files", &|r| r.residency.files.written_bytes),
    counter("spill_read_bytes", "Bytes read from those files, also for checkpoints and backups",
        &|r| r.residency.files.read_bytes),
    gauge("search_index_bytes", "Memory of the local replicas' search indexes",
        &|r| r.search.bytes).info("search_used_memory_indexes"),
    gauge("search_indexes_building", "Those of them that are being built",
        &|r| r.search.building).info("search_indexes_building"),
    gauge("search_unscanned_keys", "Keys that those builds have yet to visit", &|r| r.search.unscanned_keys),
    gauge("search_waiting_queries", "Parts of queries that wait for an index", &|r| r.search.waiting_queries),
    gauge("search_indexing_failures", "Documents that the local indexes leave out because of an error",
        &|r| r.search.failures).info("search_indexing_failures"),
    gauge("search_indexes", "Search indexes in the cluster", &|r| r.search.defined).info("search_number_of_indexes"),
    gauge("search_query_bytes", "Memory that queries and their cursors hold",
        &|r| r.search.query_bytes).info("search_used_memory_queries"),
    gauge("search_query_limit_bytes", "Memory that one query may hold",
        &|r| r.search.query_limit_bytes).info("search_query_memory_limit"),

    // Transactions
    counter("transactions_committed", "Cross-partition transactions committed", &|r| r.transactions.committed),
    counter("transactions_aborted", "Cross-partition transactions aborted", &|r| r.transactions.aborted),
    counter("transactions_uncertain", "Transactions answered with UNCERTAIN", &|r| r.transactions.uncertain),
    counter("transaction_retries", "Attempts restarted after a conflict or failure", &|r| r.transactions.retries),
    gauge("transactions_active", "Cross-partition transactions in progress", &|r| r.transactions.active),
    gauge("transactions_in_doubt", "Prepared transactions that await their outcome", &|r| r.transactions.in_doubt),
    gauge("transaction_oldest_in_doubt_seconds", "Age of the oldest transaction in doubt",
        &|r| r.transactions.oldest_in_doubt_ms as f64 / 1e3),

    // Clients
    gauge("connections", "Client connections", &|r| r.clients.len()).info("connected_clients"),
    gauge("in_flight_bytes", "Bytes of commands in flight", &|r| r.clients.in_flight_bytes),
    gauge("connections_waiting", "Connections that wait for their share or quota", &|r| r.clients.scheduler.figures().waiting),
    counter("share_waits", "Times that a connection waited for its fair share", &|r| r.clients.scheduler.figures().share_waits),
    counter("quota_waits", "Times that a connection waited for a quota", &|r| r.clients.scheduler.figures().quota_waits),
    counter("commands_shed", "Commands refused because too many connections waited", &|r| r.clients.scheduler.figures().shed),
    gauge("tracking_clients", "Connections with CLIENT TRACKING on", &|r| r.figures.tracking.clients).info("tracking_clients"),
    gauge("tracking_keys", "Keys in the table of client-side caches", &|r| r.figures.tracking.keys).info("tracking_total_keys"),
    gauge("tls_certificate_expiry_seconds", "Unix time at which the node's certificate expires",
        &|r| r.driver.certificate_expiry),
    counter("connections_accepted", "Client connections accepted",
        &|r| r.counters.connections).info("total_connections_received"),
    counter("connections_refused", "Client connections refused because of their number",
        &|r| r.counters.rejected_connections).info("rejected_connections"),
    counter("connections_over_limit", "Client connections closed at a buffer limit",
        &|r| r.counters.input_limit_disconnections + r.counters.output_limit_disconnections),
    counter("protocol_errors", "Client connections closed after a protocol error", &|r| r.counters.protocol_errors),
    counter("tls_handshake_failures", "Failed TLS handshakes on the client port", &|r| r.counters.failed_handshakes),
    counter("auth_failures", "Failed AUTH and HELLO commands", &|r| r.counters.failed_logins).info("acl_access_denied_auth"),
    counter("acl_denials", "Commands that their user may not run", &|r| r.counters.denied_commands),
    counter("tracking_flushes", "Invalidations of a client's whole cache",
        &|r| r.figures.tracking.flushes).info("tracking_total_flushes"),
    counter("client_received_bytes", "Bytes from clients", &|r| r.counters.input_bytes).info("total_net_input_bytes"),
    counter("client_sent_bytes", "Bytes sent to clients", &|r| r.counters.output_bytes).info("total_net_output_bytes"),
    counter("commands", "Commands received, by name",
        &|r| by("command", r.clients.statistics.commands().map(|(spec, counts)| (spec.name, counts.calls)))),
    counter("errors", "Error replies, by code", &series::errors),
    histogram("command_seconds", "From a data command's dispatch to its reply",
        &|r| Value::histogram(&r.data_latency_us(), 1e-6)),
    histogram("batch_seconds", "Duration of one turn of the event loop",
        &|r| Value::histogram(&r.counters.batch_us, 1e-6)).info("eventloop_cycles"),
    histogram("batch_inputs", "Inputs per batch", &|r| Value::histogram(&r.counters.batch_inputs, 1.0)),

    // Memory
    gauge("memory_limit_bytes", "The cgroup's memory limit or physical memory, 0 if unknown",
        &|r| Value::Bytes(r.node.options().memory_limit_bytes)).info("memory_limit"),
    gauge("memory_budget_bytes", "Memory that the node may use besides its data",
        &|r| Value::Bytes(r.memory.node.budget.total)).info("memory_budget"),
    gauge("memory_used_bytes", "The memory of the process, by what it holds", &|r| by("use", r.memory_uses().by_name())),
    gauge("memory_share_bytes", "Shares of the memory budget",
        &|r| by("share", r.memory.shares().map(|share| (share.name, share.budget_bytes)))),
    gauge("memory_share_used_bytes", "Memory in use for each share",
        &|r| by("share", r.memory.shares().map(|share| (share.name, share.used_bytes)))),
    gauge("memory_pacing", "1 while writes wait to keep the logs or feeds within their share",
        &|r| r.memory.node.is_pacing).info("memory_budget_pacing"),
    gauge("memory_account_request_limit_bytes", "Memory that one request may take when it is alone",
        &|r| Value::Bytes(r.account.request_limit_bytes)).info("memory_account_request_limit"),
    gauge("memory_account_capacity_bytes", "Memory that all requests may take together now",
        &|r| Value::Bytes(r.account.capacity_bytes)).info("memory_account_capacity"),
    gauge("memory_account_used_bytes", "Memory that requests hold",
        &|r| by_purpose(r, |it| it.held_bytes)).info("memory_account_used"),
    gauge("memory_account_largest_holder_bytes", "The most that one of them holds",
        &|r| r.account.holders.first().map_or(0, |it| it.bytes)),
    gauge("memory_account_waiting", "Requests that wait for memory",
        &|r| by_purpose(r, |it| it.waiting)).info("memory_account_waiting"),
    gauge("memory_account_wanted_bytes", "Memory that they wait for",
        &|r| by_purpose(r, |it| it.wanted_bytes)).info("memory_account_wanted"),
    gauge("memory_account_longest_wait_seconds", "The longest of their waits so far",
        &|r| Value::Nanoseconds(r.account.longest_wait_ms * 1_000_000)).info("memory_account_longest_wait_usec"),
    counter("memory_account_waits", "Times that a request waited for memory", &|r| r.account.waits).info("memory_account_waits"),
    counter("memory_account_retries", "Times that a request was undone because others held the memory",
        &|r| r.account.retries).info("memory_account_retries"),
    counter("memory_account_refusals", "Requests refused because they do not fit alone",
        &|r| r.account.refusals).info("memory_account_refusals"),
    gauge("memory_cursor_bytes", "Memory of open search cursors, which requests cannot take",
        &|r| r.account.cursor_bytes).info("memory_cursors"),
    counter("memory_checkpoints", "Checkpoints requested to keep the memory budget", &|r| r.memory.node.forced_checkpoints),
    counter("snapshots_reloaded", "Snapshots loaded from disk after the old data was dropped", &|r| r.memory.node.reloads),
    counter("connections_evicted", "Client connections closed to keep the memory budget",
        &|r| r.counters.evicted_clients).info("evicted_clients"),

    // Threads
    gauge("longest_turn_seconds", "The main thread's longest time between two polls for I/O",
        &|r| Value::Nanoseconds(r.driver.longest_turn.wall_ns)).info("longest_turn_usec"),
    gauge("longest_turn_cpu_seconds", "The most CPU time that it used between two polls",
        &|r| Value::Nanoseconds(r.driver.longest_turn.cpu_ns)).info("longest_turn_cpu_usec"),
    gauge("background_allowance_percent", "Share of one thread's time that background work may use; 100 while nothing limits it",
        &|r| r.figures.background.allowance_percent),
    counter("background_pauses", "Times that background work waited for its allowance", &|r| r.figures.background.pauses),
    gauge("jobs_running", "Jobs on worker threads", &|r| r.figures.jobs.running).info("jobs_running"),
    gauge("jobs_waiting", "Jobs that wait for a worker thread", &|r| r.figures.jobs.waiting).info("jobs_waiting"),
    counter("jobs_started", "Jobs given to worker threads", &|r| r.figures.jobs.started).info("jobs_started"),

    // Disk
    gauge("disk_available_bytes", "Free space of the data directory's file system",
        &|r| r.sources.space.usage.map(|usage| usage.available_bytes)),
    gauge("disk_total_bytes", "Size of that file system", &|r| r.sources.space.usage.map(|usage| usage.total_bytes)),
    gauge("disk_reserve_bytes", "Free space below which the disk counts as full",
        &|r| r.sources.space.usage.map(|_| r.sources.space.reserve_bytes)),
    gauge("disk_low", "1 if less than twice the reserve is free", &|r| r.sources.space.level >= Level::Low),
    gauge("disk_full", "1 if this node's disk is below its reserve", &|r| r.sources.space.level == Level::Full),
    gauge("log_durable_lsn", "Log sequence number up to which the log is on disk",
        &|r| r.driver.durable_lsn).info("log_durable_lsn"),
    gauge("log_bytes", "Bytes of log segments that hold records", &|r| r.driver.log.bytes).info("aof_current_size"),
    histogram("log_batch_bytes", "Bytes per write to the log", &|r| Value::histogram(&r.driver.log.batch_bytes, 1.0)),
    histogram("log_sync_seconds", "Write and sync of a frame of the log",
        &|r| Value::histogram(&r.driver.log.sync_us, 1e-6)).info("log_syncs"),

    // Regions and peers
    gauge("edge", "1 if this is an edge node", &|r| r.node.options().location.is_edge()).info("edge"),
    gauge("gateway", "1 if this is a gateway", &|r| r.full.gateways.iter().any(|it| it.id == r.node.id().0)),
    gauge("live_gateways", "Gateways that this node reaches, including itself",
        &|r| r.full.gateways.iter().filter(|gateway| gateway.alive).count()),
    counter("peer_compression_input_bytes", "Bytes for other regions, before compression",
        &|r| r.driver.links.compression_input_bytes),
    counter("peer_compression_output_bytes", "The same bytes after compression", &|r| r.driver.links.compression_output_bytes),
    gauge("peer_round_trip_seconds", "Estimated round trip to each live peer", &series::round_trips),
    gauge("reader_staleness_seconds", "How old the data of each local reader may be; +Inf if that is not known",
        &series::staleness),
    gauge("peers_connected", "Peers to which both connections are up", &|r| r.driver.connected_peers).info("connected_peers"),
    gauge("peers_relayed", "Peers that are reached only through other nodes", &|r| r.node.members().relayed_peers().len()),
    counter("peer_messages_sent", "Messages sent to peers", &|r| r.driver.links.messages_out),
    counter("peer_sent_bytes", "Bytes sent to peers", &|r| r.driver.links.bytes_out).info("peer_bytes_sent"),
    counter("peer_messages_received", "Messages from peers", &|r| r.driver.links.messages_in),
    counter("peer_received_bytes", "Bytes from peers", &|r| r.driver.links.bytes_in).info("peer_bytes_received"),
    counter("peer_messages_relayed", "Messages passed on between other nodes", &|r| r.figures.relayed_frames),
    counter("peer_connects", "Connections made to peers", &|r| r.driver.links.connects),
    counter("peer_disconnects", "Connections to peers that broke", &|r| r.driver.links.disconnects),
    counter("peer_messages_dropped", "Messages to peers not sent, by reason", &series::dropped_messages),
    counter("peer_cuts", "Peer connections rejected, by reason", &|r| by("reason", r.driver.links.cuts.clone())),
];

#[rustfmt::skip]
pub(super) const SERVER: &[Row] = &[
    field("redis_version", &|_| REDIS_VERSION),
    // What a Redis built from a release archive reports.
    field("redis_git_sha1", &|_| "00000000"),
    field("redis_git_dirty", &|_| false),
    field("keypact_version", &|_| env!("CARGO_PKG_VERSION")),
    // A hash, since a peer's handshake uses the id itself.
    field("keypact_cluster_id", &|r| hex(&Sha256::digest(r.sources.setup.options.cluster_id)[..16])),
    // For tools whose user may not run `CONFIG GET`.
    field("keypact_value_limit_bytes", &|r| r.node.replicas().value_limit_bytes()),
    field("redis_mode", &|r| if r.is_for_sentinel() { "sentinel" } else { "standalone" }),
    field("os", &|_| std::env::consts::OS),
    field("arch_bits", &|_| usize::BITS),
    field("process_id", &|r| r.driver.process_id),
    field("keypact_core", &|r| r.node.options().location.core().map(|core| core.number.to_string())),
    field("keypact_cores", &|r| r.node.options().location.core().map(|core| core.count.to_string())),
    field("run_id", &|r| r.sources.setup.run_id.to_string()),
    field("tcp_port", &|r| r.caller.and_then(|id| r.clients.get(id)).map_or(0, |it| it.local_address.port())),
    field("server_time_usec", &|r| r.host.platform.wall().as_micros().to_string()),
    field("uptime_in_seconds", &|r| r.uptime_seconds()),
    field("uptime_in_days", &|r| r.uptime_seconds() / 86_400),
    field("io_threads", &|r| r.sources.setup.options.shown.io_threads),
    field("io_threads_active", &|r| r.sources.setup.options.shown.io_threads > 0),
];

#[rustfmt::skip]
pub(super) const CLIENTS: &[Row] = &[
    shared("connected_clients"),
    field("maxclients", &|r| r.sources.setup.max_clients(r.host)),
    field("client_recent_max_input_buffer", &|r| r.buffers.largest_input_bytes),
    field("client_recent_max_output_buffer", &|r| r.buffers.largest_output_bytes),
    field("blocked_clients", &|r| r.sessions.blocked_clients + r.clients.iter().filter(|it| r.clients.is_paused(it)).count()),
    shared("tracking_clients"),
    field("watching_clients", &|r| r.sessions.watching_clients),
    field("total_watched_keys", &|r| r.sessions.watched_keys),
    field("pubsub_clients", &|r| r.clients.iter().filter(|it| it.profile.is_subscribed).count()),
];

pub(super) const MEMORY: &[Row] = &[
    field("used_memory", &|r| Value::Bytes(r.used_bytes())),
    field("used_memory_peak", &|r| Value::Bytes(r.counters.peak_memory_bytes.max(r.used_bytes()))),
    shared("used_memory_rss"),
    field("mem_fragmentation_ratio", &|r| r.fragmentation().map(|ratio| format!("{ratio:.2}"))),
    field("used_memory_dataset", &|r| r.node.used_memory()),
    field("active_defrag_running", &|r| r.driver.is_defragmenting),
    field("active_defrag_passes", &|r| r.driver.defragmentation_passes),
    shared("storage_resident_bytes"),
    shared("storage_stored_bytes"),
    shared("storage_cold_keys"),
    shared("storage_file_bytes"),
    shared("storage_cache_bytes"),
    shared("storage_hits"),
    shared("storage_misses"),
    field("storage_hit_rate", &|r| format!("{:.4}", r.total_residency().hit_rate().unwrap_or(1.0))),
    field("storage_miss_latency_us", &|r| r.total_residency().miss_latency_us().unwrap_or(0)),
    field("maxmemory", &|r| Value::Bytes(r.node.options().maxmemory_bytes)),
    field("maxmemory_policy", &|r| r.caller.map(|id| config::eviction(r.host, id).to_string())),
    field("mem_not_counted_for_evict", &|r| r.used_bytes() - r.node.counted_memory()),
    field("mem_clients_normal", &|r| r.buffers.total_bytes),
    field("number_of_cached_scripts", &|r| r.sessions.cached_scripts),
    field("number_of_functions", &|r| r.sessions.functions),
    field("number_of_libraries", &|r| r.sessions.libraries),
    shared("once_tokens"),
    shared("once_bytes"),
    field("log_tail_bytes", &|r| r.tail_bytes()),
    shared("memory_limit"),
    shared("memory_budget"),
    field("memory_budget_used", &|r| Value::Bytes(r.memory.used_bytes())),
    Listing(listings::memory_shares),
    shared("memory_budget_pacing"),
    Listing(listings::memory_uses),
    shared("memory_account_request_limit"),
    shared("memory_account_capacity"),
    shared("memory_account_used"),
    Listing(listings::account_purposes),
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
    field("loading", &|_| false),
    field("async_loading", &|_| false),
    field("rdb_changes_since_last_save", &|r| r.total(|it| it.changes)),
    field("rdb_last_save_time", &|r| r.sources.saves.last_saved_seconds),
    Listing(listings::saves),
    field("aof_rewrite_scheduled", &|_| false),
    field("aof_enabled", &|_| true),
    field("aof_last_write_status", &|_| "ok"),
    shared("aof_current_size"),
    shared("checkpoints"),
];

#[rustfmt::skip]
pub(super) const STATS: &[Row] = &[
    shared("total_connections_received"),
    field("total_commands_processed", &|r| r.counters.commands),
    field("instantaneous_ops_per_sec", &|r| r.clients.statistics.rates.commands.round()),
    shared("total_net_input_bytes"),
    shared("total_net_output_bytes"),
    field("instantaneous_input_kbps", &|r| format!("{:.2}", r.clients.statistics.rates.input_bytes / 1024.0)),
    field("instantaneous_output_kbps", &|r| format!("{:.2}", r.clients.statistics.rates.output_bytes / 1024.0)),
    shared("rejected_connections"),
    shared("evicted_clients"),
    shared("keyspace_hits"),
    shared("keyspace_misses"),
    shared("expired_keys"),
    shared("evicted_keys"),
    shared("expired_subkeys"),
    field("pubsub_channels", &|r| r.sessions.pubsub_channels),
    field("pubsub_patterns", &|r| r.sessions.pubsub_patterns),
    field("pubsubshard_channels", &|r| r.sessions.pubsub_shard_channels),
    shared("tracking_total_keys"),
    field("tracking_total_items", &|r| r.figures.tracking.items),
    field("tracking_total_prefixes", &|r| r.figures.tracking.prefixes),
    shared("tracking_total_flushes"),
    field("io_threaded_reads_processed", &|r| r.counters.threaded_reads),
    field("total_error_replies", &|r| r.counters.error_replies),
    field("client_query_buffer_limit_disconnections", &|r| r.counters.input_limit_disconnections),
    field("client_output_buffer_limit_disconnections", &|r| r.counters.output_limit_disconnections),
    shared("acl_access_denied_auth"),
    field("acl_access_denied_cmd",
        &|r| r.counters.denied_commands - r.counters.denied_keys - r.counters.denied_channels - r.counters.denied_databases),
    field("acl_access_denied_key", &|r| r.counters.denied_keys),
    field("acl_access_denied_channel", &|r| r.counters.denied_channels),
    field("acl_access_denied_db", &|r| r.counters.denied_databases),
    shared("eventloop_cycles"),
    field("eventloop_duration_sum", &|r| r.counters.batch_us.sum()),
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
    field("master_repl_offset", &|r| r.offset()),
    field("keypact_role", &|r| own_role(&r.status).unwrap_or("follower")),
];

pub(super) const CPU: &[Row] = &[
    field("used_cpu_sys", &|r| r.usage.map(|usage| format!("{:.6}", usage.system_seconds))),
    field("used_cpu_user", &|r| r.usage.map(|usage| format!("{:.6}", usage.user_seconds))),
];

pub(super) const CLUSTER: &[Row] = &[
    // Some cluster clients refuse a server that says 0, and some plain clients one that says 1.
    field("cluster_enabled", &|r| r.node.options().local_scans),
];

pub(super) const KEYPACT: &[Row] = &[
    field("cluster", &|r| r.full.status.cluster.escape_debug().to_string()),
    shared("cluster_version"),
    field("node", &|r| r.node.id().0),
    field("region", &|r| r.node.options().location.region().to_owned()),
    shared("edge"),
    field("gateway", &|r| r.node.options().gateway),
    field("members", &|r| r.full.status.nodes.len()),
    shared("connected_peers"),
    shared("ready"),
    field("platform", &|r| if r.driver.is_portable { "portable" } else { "linux" }),
    shared("log_durable_lsn"),
    Listing(listings::groups),
    shared("keyspace_changes"),
    Listing(listings::changes),
];

pub(super) const FEEDS: &[Row] = &[
    field("feed_bytes", &|r| Value::Bytes(r.feeds.bytes.values().sum())),
    Listing(listings::feeds),
    shared("feed_disk_bytes"),
    shared("feed_disk_read_bytes"),
    field("feed_readers", &|r| r.feeds.readers.len()),
    Listing(listings::feed_readers),
];

pub(super) const SEARCH: &[Row] = &[
    shared("search_number_of_indexes"),
    shared("search_used_memory_indexes"),
    shared("search_indexes_building"),
    shared("search_used_memory_queries"),
    shared("search_query_memory_limit"),
    shared("search_indexing_failures"),
];

/// The metric that has this `INFO` field. A constant that names an unknown field does not compile.
const fn shared(field: &'static str) -> Row {
    let mut index = 0;
    while index < METRICS.len() {
        match METRICS[index].info_field {
            Some(name) if name.eq_ignore_ascii_case(field) => {
                return Row::Field { name, read: METRICS[index].read };
            }
            _ => index += 1,
        }
    }
    panic!("no metric has this INFO field")
}
