//! A node's figures at one moment, as Prometheus wants them.

mod changes;
mod feeds;
mod health;
pub(super) mod regions;
mod residency;
mod scrubs;
mod shares;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use keypact_node::internal::health::Health;
use keypact_node::internal::{BackgroundReport, JobReport, TrackingStats};
use keypact_node::{Counters, Role, TransactionStats};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::feeds::FeedFigures;
use super::memory::{MemoryFigures, MemoryUses};
use super::status::FullStatus;
use super::{Sources, info};
use crate::connection::classes::is_server_command;
use crate::disk::Level;
use crate::health::space::Space;
use crate::host::Host;
use crate::host::driver_figures::{LinkFigures, LogFigures, LongestTurn, ScrubFigures};
use crate::platform::ProcessUsage;
use crate::statistics::histogram::Log2;
use crate::statistics::{self, KeyCounters};

/// Error codes with a series of their own.
const ERRORS: [&str; 11] = [
    "ERR",
    "WRONGTYPE",
    "NOAUTH",
    "WRONGPASS",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "UNCERTAIN",
    "OOM",
    "UNSUPPORTED",
    "NOPERM",
    "DISKFULL",
];

/// A copy of everything that a node counts.
#[derive(Clone, Debug)]
pub struct Report {
    pub full: FullStatus,
    pub health: Health,
    counters: Counters,
    resent_commands: u64,
    clients: statistics::Counters,
    key_counters: KeyCounters,
    commands: Vec<(&'static str, u64)>,
    latency_us: Log2,
    links: LinkFigures,
    is_edge: bool,
    /// To each peer, by its id and region.
    round_trips: Vec<(u64, String, Duration)>,
    connected_peers: u64,
    relayed_peers: u64,
    relayed_frames: u64,
    log: LogFigures,
    durable_lsn: u64,
    connections: u64,
    in_flight_bytes: u64,
    scheduler: keypact_node::internal::scheduler::Figures,
    clock_ahead_ms: i64,
    space: Space,
    transactions: TransactionStats,
    tracking: TrackingStats,
    once: (u64, u64),
    memory: MemoryFigures,
    memory_uses: MemoryUses,
    feeds: FeedFigures,
    scrubs: ScrubFigures,
    residency: keypact_node::internal::ResidencyReport,
    search: keypact_node::internal::SearchFigures,
    certificate_expiry: Option<u64>,
    jobs: JobReport,
    background: BackgroundReport,
    longest_turn: LongestTurn,
    usage: Option<ProcessUsage>,
}

impl Report {
    /// Copies the server's figures. O(members + groups + commands).
    pub fn of(sources: &Sources<'_>) -> Report {
        let Host { node, world, .. } = sources.host;
        let clients = &world.clients;
        let statistics = &world.clients.statistics;
        let mut latency_us = Log2::default();
        for (_, counts) in statistics.commands().filter(|(spec, _)| !is_server_command(spec)) {
            latency_us.add(&counts.latency_us);
        }
        Report {
            full: FullStatus::of(sources),
            health: sources.health.assess(node, &sources.vitals),
            counters: node.counters(),
            resent_commands: node.figures().resent_commands,
            clients: statistics.counters.clone(),
            key_counters: info::key_counters(node),
            commands: statistics.commands().map(|(spec, counts)| (spec.name, counts.calls)).collect(),
            latency_us,
            memory: MemoryFigures::of(sources.host),
            memory_uses: MemoryUses::of(sources.host, sources.host.platform.usage()),
            feeds: FeedFigures::of(node),
            scrubs: sources.driver.scrubs.clone(),
            residency: node.replicas().residency_report(),
            search: node.replicas().search_figures(),
            once: node.replicas()
                .partition_statistics()
                .fold((0, 0), |sum, (_, each)| (sum.0 + each.tokens, sum.1 + each.token_bytes)),
            transactions: node.transaction_stats(),
            tracking: node.figures().tracking,
            space: sources.space,
            usage: sources.host.platform.usage(),
            jobs: node.figures().jobs,
            background: node.figures().background,
            longest_turn: sources.driver.longest_turn,
            certificate_expiry: sources.driver.certificate_expiry,
            links: sources.driver.links.clone(),
            is_edge: sources.host.node.options().location.is_edge(),
            round_trips: crate::regions::peer_round_trips(node)
                .map(|(peer, time)| (peer.0, node.members().region_of(peer).to_owned(), time))
                .collect(),
            connected_peers: sources.driver.connected_peers as u64,
            relayed_peers: node.members().relayed_peers().len() as u64,
            relayed_frames: node.figures().relayed_frames,
            log: sources.driver.log.clone(),
            durable_lsn: sources.driver.durable_lsn,
            connections: clients.len() as u64,
            in_flight_bytes: clients.in_flight_bytes as u64,
            scheduler: clients.scheduler.figures(),
            clock_ahead_ms: node.clock_ahead_ms(sources.host.platform.context()),
        }
    }

    /// The OpenMetrics text.
    pub fn encode(self: Box<Report>) -> String {
        let mut registry = Registry::with_prefix("keypact");
        registry.register_collector(self);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("a string takes any text");
        text
    }

    fn encode_node(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let c = &self.counters;
        for (name, help, value) in [
            ("writes_applied", "Clients' writes applied", c.writes_applied),
            ("reads_answered", "Reads answered", c.reads_answered),
            ("forwarded", "Commands forwarded to another node", c.forwarded),
            ("forwards_taken", "Forwarded commands received", c.forwards_taken),
            ("redirects", "Forwarded commands redirected to another node", c.redirects),
            ("resent", "Commands sent again because their leader was lost", self.resent_commands),
            ("uncertain", "Commands answered with UNCERTAIN", c.uncertain),
            ("no_quorum", "Commands refused because no leader was found in time", c.no_quorum),
            ("idle_ticks", "Empty entries proposed to remove expired keys", c.idle_ticks),
            ("overloaded", "Commands refused because of overload", c.overloaded),
            (
                "waits_for_room",
                "Times that a command waited for a checkpoint to free log capacity",
                c.waits_for_room,
            ),
            ("checkpoints", "Checkpoints begun", c.checkpoints),
            ("snapshots_installed", "Snapshots of peers installed", c.snapshots_installed),
        ] {
            out.counter(name, help, value)?;
        }
        out.seconds(
            "clock_ahead_seconds",
            "How far this node's wall clock is ahead of the latest time that a majority of the members' clocks have reached",
            self.clock_ahead_ms,
        )?;
        out.gauge("ready", "1 if /ready succeeds", self.full.not_ready.is_none().into())?;
        out.gauge("cluster_version", "The cluster version in effect", self.full.cluster_version.into())?;
        if let Some(usage) = self.usage {
            out.gauge("resident_bytes", "Resident memory of the process", usage.resident_bytes)?;
            let seconds = ConstCounter::new(usage.user_seconds + usage.system_seconds);
            out.metric("cpu_seconds", "CPU time of the process", MetricType::Counter, |encoder| {
                seconds.encode(encoder)
            })?;
        }
        out.gauge("keys", "Keys in keyspace default, as applied here", self.full.status.keys)?;
        out.gauge("data_bytes", "Bytes of keys and values, as applied here", self.full.status.memory_bytes)
    }

    fn encode_groups(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let groups = self.full.labelled_groups();
        type Field = fn(&keypact_node::GroupStatus) -> u64;
        let fields: [(&str, &str, Field); 6] = [
            ("group_term", "Term", |g| g.term),
            ("group_leader", "Node id of the leader, 0 if none is known", |g| g.leader.unwrap_or(0)),
            ("group_commit_index", "Index up to which the group's log is committed", |g| g.commit),
            ("group_applied_index", "Index up to which it is applied here", |g| g.applied),
            (
                "group_lag_entries",
                "Entries that the slowest member lacks, or that are not applied here",
                |g| g.lag,
            ),
            ("group_tail_bytes", "Bytes of the log held in memory", |g| g.tail_bytes),
        ];
        for (name, help, field) in fields {
            let rows = groups.iter().map(|g| (g.name.clone(), field(g)));
            out.gauges(name, help, "group", rows)?;
        }
        let own = self.full.status.nodes.iter().find(|n| n.id == self.full.status.node).map(|n| n.role);
        let rows = [("leader", Role::Leader), ("follower", Role::Follower), ("candidate", Role::Candidate)];
        let rows = rows.map(|(name, role)| (name.to_owned(), u64::from(own == Some(role))));
        out.gauges("role", "1 for this node's role in group default", "role", rows.into_iter())
    }

    fn encode_keyspaces(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let mut totals: BTreeMap<&str, [u64; 3]> = BTreeMap::new();
        let serving = self.full.replicas.iter().filter(|replica| replica.copy.is_none());
        for replica in serving.filter(|replica| replica.group != keypact_node::CATALOG.0) {
            let total = totals.entry(&replica.keyspace).or_default();
            *total = [total[0] + replica.keys, total[1] + replica.expires, total[2] + replica.bytes];
        }
        let gauges = [
            ("keyspace_keys", "Keys in the local replicas"),
            ("keyspace_expiring_keys", "Keys with an expiry time in the local replicas"),
            ("keyspace_bytes", "Memory used by the data of the local replicas"),
        ];
        for (at, (name, help)) in gauges.into_iter().enumerate() {
            out.gauges(
                name,
                help,
                "keyspace",
                totals.iter().map(|(name, total)| ((*name).to_owned(), total[at])),
            )?;
        }
        out.gauge("once_tokens", "ONCE tokens in the local replicas", self.once.0)?;
        out.gauge("once_bytes", "Memory used by those tokens and their replies", self.once.1)?;
        let [hits, misses, expired, evicted, expired_fields] = self.key_counters;
        out.counter("key_hits", "Reads that found their key", hits)?;
        out.counter("key_misses", "Reads that did not find their key", misses)?;
        out.counter("keys_expired", "Keys removed because they expired", expired)?;
        out.counter("fields_expired", "Hash fields removed because they expired", expired_fields)?;
        out.counter("keys_evicted", "Keys removed to free memory", evicted)
    }

    fn encode_memory(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let MemoryFigures { node, limit_bytes, shares } = self.memory;
        out.gauge(
            "memory_limit_bytes",
            "The cgroup's memory limit or physical memory, 0 if unknown",
            limit_bytes,
        )?;
        out.gauge("memory_budget_bytes", "Memory that the node may use besides its data", node.budget.total)?;
        let uses = self.memory_uses.by_name().into_iter().map(|(name, bytes)| (name.to_owned(), bytes));
        out.gauges("memory_used_bytes", "The memory of the process, by what it holds", "use", uses)?;
        let budgets = shares.iter().map(|share| (share.name.to_owned(), share.budget_bytes));
        out.gauges("memory_share_bytes", "Shares of the memory budget", "share", budgets)?;
        let used = shares.iter().map(|share| (share.name.to_owned(), share.used_bytes));
        out.gauges("memory_share_used_bytes", "Memory in use for each share", "share", used)?;
        out.gauge(
            "memory_pacing",
            "1 while writes wait to keep the logs or feeds within their share",
            node.is_pacing.into(),
        )?;
        out.counter(
            "memory_checkpoints",
            "Checkpoints requested to keep the memory budget",
            node.forced_checkpoints,
        )?;
        out.counter(
            "snapshots_reloaded",
            "Snapshots loaded from disk after the old data was dropped",
            node.reloads,
        )?;
        out.counter(
            "connections_evicted",
            "Client connections closed to keep the memory budget",
            self.clients.evicted_clients,
        )
    }

    fn encode_transactions(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let t = &self.transactions;
        out.counter("transactions_committed", "Cross-partition transactions committed", t.committed)?;
        out.counter("transactions_aborted", "Cross-partition transactions aborted", t.aborted)?;
        out.counter("transactions_uncertain", "Transactions answered with UNCERTAIN", t.uncertain)?;
        out.counter("transaction_retries", "Attempts restarted after a conflict or failure", t.retries)?;
        out.gauge("transactions_active", "Cross-partition transactions in progress", t.active)?;
        out.gauge("transactions_in_doubt", "Prepared transactions that await their outcome", t.in_doubt)?;
        let oldest_ms = t.oldest_in_doubt_ms.cast_signed();
        out.seconds(
            "transaction_oldest_in_doubt_seconds",
            "Age of the oldest transaction in doubt",
            oldest_ms,
        )
    }

    fn encode_clients(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let c = &self.clients;
        out.gauge("connections", "Client connections", self.connections)?;
        out.gauge("in_flight_bytes", "Bytes of commands in flight", self.in_flight_bytes)?;
        self.encode_shares(out)?;
        out.gauge("tracking_clients", "Connections with CLIENT TRACKING on", self.tracking.clients as u64)?;
        out.gauge("tracking_keys", "Keys in the table of client-side caches", self.tracking.keys as u64)?;
        if let Some(expiry) = self.certificate_expiry {
            out.gauge(
                "tls_certificate_expiry_seconds",
                "Unix time at which the node's certificate expires",
                expiry,
            )?;
        }
        let over_limit = c.input_limit_disconnections + c.output_limit_disconnections;
        for (name, help, value) in [
            ("connections_accepted", "Client connections accepted", c.connections),
            (
                "connections_refused",
                "Client connections refused because of their number",
                c.rejected_connections,
            ),
            ("connections_over_limit", "Client connections closed at a buffer limit", over_limit),
            ("protocol_errors", "Client connections closed after a protocol error", c.protocol_errors),
            ("tls_handshake_failures", "Failed TLS handshakes on the client port", c.failed_handshakes),
            ("auth_failures", "Failed AUTH and HELLO commands", c.failed_logins),
            ("acl_denials", "Commands that their user may not run", c.denied_commands),
            ("tracking_flushes", "Invalidations of a client's whole cache", self.tracking.flushes),
            ("client_received_bytes", "Bytes from clients", c.input_bytes),
            ("client_sent_bytes", "Bytes sent to clients", c.output_bytes),
        ] {
            out.counter(name, help, value)?;
        }
        let commands = self.commands.iter().map(|(name, count)| ((*name).to_owned(), *count));
        out.counters("commands", "Commands received, by name", "command", commands)?;
        let codes = ERRORS.map(|code| (code.to_owned(), *c.errors.get(code).unwrap_or(&0)));
        let other = ("other".to_owned(), c.error_replies - codes.iter().map(|(_, count)| count).sum::<u64>());
        out.counters("errors", "Error replies, by code", "code", codes.into_iter().chain([other]))?;
        out.histogram(
            "command_seconds",
            "From a data command's dispatch to its reply",
            &self.latency_us,
            1e-6,
        )?;
        out.histogram("batch_seconds", "Duration of one turn of the event loop", &c.batch_us, 1e-6)?;
        out.histogram("batch_inputs", "Inputs per batch", &c.batch_inputs, 1.0)
    }

    fn encode_threads(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let LongestTurn { wall_ns, cpu_ns } = self.longest_turn;
        for (name, help, ns) in [
            ("longest_turn_seconds", "The main thread's longest time between two polls for I/O", wall_ns),
            ("longest_turn_cpu_seconds", "The most CPU time that it used between two polls", cpu_ns),
        ] {
            let seconds = ConstGauge::new(ns as f64 / 1e9);
            out.metric(name, help, MetricType::Gauge, |encoder| seconds.encode(encoder))?;
        }
        let BackgroundReport { allowance_percent, pauses, .. } = self.background;
        let help = "Share of one thread's time that background work may use; 100 while nothing limits it";
        out.gauge("background_allowance_percent", help, allowance_percent)?;
        out.counter("background_pauses", "Times that background work waited for its allowance", pauses)?;
        out.gauge("jobs_running", "Jobs on worker threads", self.jobs.running)?;
        out.gauge("jobs_waiting", "Jobs that wait for a worker thread", self.jobs.waiting)?;
        out.counter("jobs_started", "Jobs given to worker threads", self.jobs.started)
    }

    fn encode_log(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        if let Some(usage) = self.space.usage {
            out.gauge(
                "disk_available_bytes",
                "Free space of the data directory's file system",
                usage.available_bytes,
            )?;
            out.gauge("disk_total_bytes", "Size of that file system", usage.total_bytes)?;
            out.gauge(
                "disk_reserve_bytes",
                "Free space below which the disk counts as full",
                self.space.reserve_bytes,
            )?;
        }
        out.gauge(
            "disk_low",
            "1 if less than twice the reserve is free",
            (self.space.level >= Level::Low).into(),
        )?;
        out.gauge(
            "disk_full",
            "1 if this node's disk is below its reserve",
            (self.space.level == Level::Full).into(),
        )?;
        out.gauge("log_durable_lsn", "Log sequence number up to which the log is on disk", self.durable_lsn)?;
        out.gauge("log_bytes", "Bytes of log segments that hold records", self.log.bytes)?;
        out.histogram("log_batch_bytes", "Bytes per write to the log", &self.log.batch_bytes, 1.0)?;
        out.histogram("log_sync_seconds", "Write and sync of a frame of the log", &self.log.sync_us, 1e-6)
    }

    fn encode_links(&self, out: &mut Out<'_, '_>) -> fmt::Result {
        let l = &self.links;
        out.gauge("peers_connected", "Peers to which both connections are up", self.connected_peers)?;
        out.gauge("peers_relayed", "Peers that are reached only through other nodes", self.relayed_peers)?;
        for (name, help, value) in [
            ("peer_messages_sent", "Messages sent to peers", l.messages_out),
            ("peer_sent_bytes", "Bytes sent to peers", l.bytes_out),
            ("peer_messages_received", "Messages from peers", l.messages_in),
            ("peer_received_bytes", "Bytes from peers", l.bytes_in),
            ("peer_messages_relayed", "Messages passed on between other nodes", self.relayed_frames),
            ("peer_connects", "Connections made to peers", l.connects),
            ("peer_disconnects", "Connections to peers that broke", l.disconnects),
        ] {
            out.counter(name, help, value)?;
        }
        let dropped = [
            ("unconnected", l.dropped_unconnected),
            ("queue-full", l.dropped_full),
            ("too-long", l.dropped_long),
        ];
        let dropped = dropped.map(|(reason, count)| (reason.to_owned(), count));
        out.counters(
            "peer_messages_dropped",
            "Messages to peers not sent, by reason",
            "reason",
            dropped.into_iter(),
        )?;
        let cuts = l.cuts.iter().map(|(reason, count)| ((*reason).to_owned(), *count));
        out.counters("peer_cuts", "Peer connections rejected, by reason", "reason", cuts)
    }
}

impl Collector for Report {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut Out { encoder: &mut encoder };
        self.encode_node(out)?;
        self.encode_health(out)?;
        let panics = keypact_data::containment::contained_count();
        out.counter(
            "contained_panics",
            "Bugs that failed a command or stopped a replica, but not the node",
            panics,
        )?;
        self.encode_groups(out)?;
        self.encode_keyspaces(out)?;
        self.encode_changes(out)?;
        self.encode_feeds(out)?;
        scrubs::encode(&self.scrubs, out)?;
        residency::encode(&self.residency, out)?;
        out.gauge("search_index_bytes", "Memory of the local replicas' search indexes", self.search.bytes)?;
        out.gauge("search_indexes_building", "Those of them that are being built", self.search.building)?;
        self.encode_transactions(out)?;
        self.encode_clients(out)?;
        self.encode_memory(out)?;
        self.encode_threads(out)?;
        self.encode_log(out)?;
        self.encode_regions(out)?;
        self.encode_links(out)
    }
}

struct Out<'a, 'e> {
    encoder: &'a mut DescriptorEncoder<'e>,
}

impl Out<'_, '_> {
    fn metric(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        write: impl FnOnce(MetricEncoder<'_>) -> fmt::Result,
    ) -> fmt::Result {
        write(self.encoder.encode_descriptor(name, help, None, kind)?)
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        self.metric(name, help, MetricType::Counter, |encoder| ConstCounter::new(value).encode(encoder))
    }

    fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        let value = i64::try_from(value).unwrap_or(i64::MAX);
        self.metric(name, help, MetricType::Gauge, |encoder| ConstGauge::new(value).encode(encoder))
    }

    fn seconds(&mut self, name: &str, help: &str, ms: i64) -> fmt::Result {
        let value = ms as f64 / 1e3;
        self.metric(name, help, MetricType::Gauge, |encoder| ConstGauge::new(value).encode(encoder))
    }

    fn counters(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        mut rows: impl Iterator<Item = (String, u64)>,
    ) -> fmt::Result {
        self.metric(name, help, MetricType::Counter, |mut encoder| {
            rows.try_for_each(|(value, count)| {
                ConstCounter::new(count).encode(encoder.encode_family(&[(label, value.as_str())])?)
            })
        })
    }

    fn gauges(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        mut rows: impl Iterator<Item = (String, u64)>,
    ) -> fmt::Result {
        self.metric(name, help, MetricType::Gauge, |mut encoder| {
            rows.try_for_each(|(value, number)| {
                let number = i64::try_from(number).unwrap_or(i64::MAX);
                ConstGauge::new(number).encode(encoder.encode_family(&[(label, value.as_str())])?)
            })
        })
    }

    fn histogram(&mut self, name: &str, help: &str, values: &Log2, unit: f64) -> fmt::Result {
        let (sum, count, buckets) = values.buckets(unit);
        self.metric(name, help, MetricType::Histogram, |mut encoder| {
            encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
        })
    }
}
