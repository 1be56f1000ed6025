//! The alerts that watch metrics instead of conditions: trends, and what only Prometheus can see. Their names are released.

use keypact_node::internal::health::{Kind, Step};

pub(super) struct Alert {
    pub(super) name: &'static str,
    pub(super) expression: &'static str,
    pub(super) delay_minutes: u64,
    /// Its label `severity`.
    pub(super) urgency: &'static str,
    pub(super) summary: &'static str,
    pub(super) remedy: Remedy,
}

#[derive(Clone, Copy)]
pub(super) enum Remedy {
    /// The runbook of this kind applies.
    Condition(Kind),
    Own {
        meaning: &'static str,
        steps: &'static [Step],
    },
}

#[rustfmt::skip]
pub(super) const ALERTS: &[Alert] = &[
    Alert {
        name: "KeypactNodeDown",
        expression: r#"up{job="keypact", edge!="true"} == 0"#,
        delay_minutes: 1,
        urgency: "critical",
        summary: "{{ $labels.instance }} does not answer scrapes.",
        remedy: Remedy::Condition(Kind::NodeDown),
    },
    Alert {
        name: "KeypactNodeNotReady",
        expression: "keypact_ready == 0 unless on (job, instance) keypact_gateway == 1",
        delay_minutes: 2,
        urgency: "critical",
        summary: "{{ $labels.instance }} is not ready. Its /ready route gives the reason.",
        remedy: Remedy::Condition(Kind::NodeNotReady),
    },
    Alert {
        name: "KeypactGatewayDown",
        expression: r#"up{job="keypact-gateway"} == 0"#,
        delay_minutes: 2,
        urgency: "warning",
        summary: "Gateway {{ $labels.instance }} has stopped or cannot join the cluster, so its application is not served.",
        remedy: Remedy::Own {
            meaning: "Prometheus does not reach a gateway. No data depends on it, but its application is not served.",
            steps: &[
                Step::advice("Read the gateway's log. It waits while it cannot [join the cluster](gateways.md#gateways-come-and-go)."),
                Step::advice("Start it, or correct its `join`, its token or its TLS settings."),
            ],
        },
    },
    Alert {
        name: "KeypactGatewayNotReady",
        expression: "keypact_ready == 0 and on (job, instance) keypact_gateway == 1",
        delay_minutes: 2,
        urgency: "warning",
        summary: "Gateway {{ $labels.instance }} is not ready. Its /ready route gives the reason.",
        remedy: Remedy::Own {
            meaning: "A gateway runs, but takes no clients.",
            steps: &[
                Step::command("Ask it for the reason, at its HTTP port.", "curl http://HOST:PORT/ready"),
                Step::command("If the cluster is healthy, repair the network between the gateway and the nodes.", "keypact status --check"),
            ],
        },
    },
    Alert {
        name: "KeypactNoLeader",
        expression: "count without (group) (keypact_group_leader == 0) > 0 unless on (job, instance) keypact_gateway == 1",
        delay_minutes: 1,
        urgency: "critical",
        summary: "{{ $labels.instance }} knows no leader for {{ $value }} groups.",
        remedy: Remedy::Condition(Kind::NoLeader),
    },
    Alert {
        name: "KeypactFrequentElections",
        expression: "max without (group) (changes(keypact_group_term[15m])) > 5",
        delay_minutes: 5,
        urgency: "warning",
        summary: "{{ $labels.instance }} sees repeated elections. Check CPU, disk and network.",
        remedy: Remedy::Own {
            meaning: "A partition has had more than five elections in 15 minutes.",
            steps: &[
                Step::command("Look for `node_slow`, `link_down` and `link_relayed`.", "keypact status"),
                Step::advice("Otherwise, find out [why its leaders miss heartbeats](troubleshooting.md#leaders-keep-changing)."),
            ],
        },
    },
    Alert {
        name: "KeypactReplicaLagging",
        expression: "max without (group) (keypact_group_lag_entries) > 10000",
        delay_minutes: 5,
        urgency: "warning",
        summary: "{{ $labels.instance }} reports a replica {{ $value }} entries behind.",
        remedy: Remedy::Condition(Kind::ReplicaLagging),
    },
    Alert {
        name: "KeypactDiskFull",
        expression: "keypact_disk_full == 1",
        delay_minutes: 0,
        urgency: "critical",
        summary: "{{ $labels.instance }} stores no new writes until disk space is freed.",
        remedy: Remedy::Condition(Kind::DiskFull),
    },
    Alert {
        name: "KeypactDiskFilling",
        expression: "predict_linear(keypact_disk_available_bytes[1h], 4 * 3600) < 0",
        delay_minutes: 15,
        urgency: "warning",
        summary: "{{ $labels.instance }} will fill its disk within four hours.",
        remedy: Remedy::Condition(Kind::DiskLow),
    },
    Alert {
        name: "KeypactSlowDisk",
        expression: "histogram_quantile(0.99, rate(keypact_log_sync_seconds_bucket[5m])) > 0.1",
        delay_minutes: 10,
        urgency: "warning",
        summary: "{{ $labels.instance }} takes over 100 ms to sync its log.",
        remedy: Remedy::Own {
            meaning: "One sync in a hundred takes over 100 ms at a node.",
            steps: &[
                Step::command("On its host, see whether other programs use the disk.", "vmstat 1 5"),
                Step::advice("Move them, or give the node a [faster disk](nodes.md#slow-disks)."),
            ],
        },
    },
    // An archive that is seldom read misses most of the time, and that does no harm.
    Alert {
        name: "KeypactDiskKeyspaceMisses",
        expression: "rate(keypact_storage_misses_total[5m]) > rate(keypact_storage_hits_total[5m]) and rate(keypact_storage_misses_total[5m]) > 100",
        delay_minutes: 15,
        urgency: "warning",
        summary: "Most commands for keyspace {{ $labels.keyspace }} at {{ $labels.instance }} wait for the disk. Raise maxmemory.",
        remedy: Remedy::Own {
            meaning: "Most commands for a disk keyspace wait for the disk, and there are over 100 of them a second.",
            steps: &[
                Step::advice("Raise the node's `maxmemory`, so that the [values in use](disk-keyspaces.md#watch-it) fit in memory."),
            ],
        },
    },
    Alert {
        name: "KeypactDiskKeyspaceSlow",
        expression: "histogram_quantile(0.99, rate(keypact_storage_miss_seconds_bucket[5m])) > 0.1",
        delay_minutes: 10,
        urgency: "warning",
        summary: "{{ $labels.instance }} takes over 100 ms to load the values of disk keyspaces.",
        remedy: Remedy::Own {
            meaning: "One load of a cold value in a hundred takes over 100 ms.",
            steps: &[
                Step::advice("Give the node a faster disk, or [more memory](disk-keyspaces.md#watch-it)."),
            ],
        },
    },
    Alert {
        name: "KeypactOutOfMemory",
        expression: r#"rate(keypact_errors_total{code="OOM"}[5m]) > 0"#,
        delay_minutes: 1,
        urgency: "warning",
        summary: "{{ $labels.instance }} refuses writes at a memory limit.",
        remedy: Remedy::Condition(Kind::MemoryFull),
    },
    Alert {
        name: "KeypactUncertainWrites",
        expression: r#"rate(keypact_errors_total{code="UNCERTAIN"}[5m]) > 0"#,
        delay_minutes: 10,
        urgency: "warning",
        summary: "{{ $labels.instance }} keeps answering writes with UNCERTAIN.",
        remedy: Remedy::Own {
            meaning: "A node has answered writes with `UNCERTAIN` for ten minutes, because no leader answered them in time.",
            steps: &[
                Step::command("Look for a partition that is unavailable, and for slow nodes.", "keypact status"),
                Step::advice("Otherwise, find out [why leaders keep changing](troubleshooting.md#leaders-keep-changing)."),
            ],
        },
    },
    Alert {
        name: "KeypactTransactionsInDoubt",
        expression: "keypact_transaction_oldest_in_doubt_seconds > 10",
        delay_minutes: 2,
        urgency: "warning",
        summary: "{{ $labels.instance }} has undecided transactions, whose keys are locked. See TXN LIST.",
        remedy: Remedy::Condition(Kind::TransactionInDoubt),
    },
    // Every node reports every named reader.
    Alert {
        name: "KeypactFeedReaderGap",
        expression: "max by (job, reader, keyspaces) (keypact_feed_reader_gap) == 1",
        delay_minutes: 1,
        urgency: "critical",
        summary: "Reader {{ $labels.reader }} of {{ $labels.keyspaces }} has missed changes, and must start from a copy.",
        remedy: Remedy::Own {
            meaning: "A named reader's cursor is older than the changes that its feed retains.",
            steps: &[
                Step::command("See the reader's error.", "keypact feed --readers"),
                Step::advice("A continuous backup or standby [takes a new copy by itself](#follower_gap). Any other reader must [start from a copy](../build/change-feeds.md#start-from-a-copy)."),
                Step::advice("The nodes keep a named reader's unread changes on disk. If a log warns that they were dropped, free disk space or raise [`feed_disk_bytes`](../reference/settings.md#limits)."),
                Step::command("Let the feed retain more.", "keypact keyspace alter KEYSPACE --feed SIZE"),
            ],
        },
    },
    Alert {
        name: "KeypactFeedReaderLagging",
        expression: "max by (job, reader, keyspaces) (keypact_feed_reader_lag_seconds) > 60",
        delay_minutes: 5,
        urgency: "warning",
        summary: "Reader {{ $labels.reader }} of {{ $labels.keyspaces }} is over a minute behind. See `keypact feed --readers`.",
        remedy: Remedy::Own {
            meaning: "A named reader is over a minute behind.",
            steps: &[
                Step::command("See how far behind it is, and when it last saved its cursor.", "keypact feed --readers"),
                Step::command("Check that its program runs. If it is retired, delete the reader.", "keypact feed KEYSPACES --forget READER"),
            ],
        },
    },
    Alert {
        name: "KeypactIndexBuildSlow",
        expression: "keypact_search_indexes_building > 0",
        delay_minutes: 15,
        urgency: "warning",
        summary: "{{ $labels.instance }} has been building search indexes for 15 minutes. Check its memory.",
        remedy: Remedy::Own {
            meaning: "A node has been building search indexes for 15 minutes.",
            steps: &[
                Step::advice("Check whether `keypact_search_unscanned_keys` falls. A build pauses above `maxmemory`."),
                Step::advice("If it does not, raise that limit, or drop an index."),
            ],
        },
    },
    Alert {
        name: "KeypactIndexLeavesOutDocuments",
        expression: "max by (job) (keypact_search_indexing_failures) > 0",
        delay_minutes: 15,
        urgency: "warning",
        summary: "Queries miss documents that could not be indexed. FT.INFO names a key and the reason.",
        remedy: Remedy::Own {
            meaning: "Queries miss documents that could not be indexed.",
            steps: &[
                Step::command("Find a key and the reason, under `Index Errors` or on the console's page Indexes.", "redis-cli -h HOST -p PORT FT.INFO INDEX"),
                Step::advice("Correct the value, or exclude such keys by a [`FILTER`](../build/search.md#which-keys)."),
            ],
        },
    },
    Alert {
        name: "KeypactQueryMemoryHigh",
        expression: "avg_over_time(keypact_search_query_bytes[5m]) > 0.7 * keypact_search_query_limit_bytes",
        delay_minutes: 5,
        urgency: "warning",
        summary: "Queries at {{ $labels.instance }} use most of their memory, so further ones may get OOM.",
        remedy: Remedy::Own {
            meaning: "Queries use most of their memory, so further ones may get `OOM`.",
            steps: &[
                Step::command("Look for queries with many results.", "redis-cli -h HOST -p PORT SLOWLOG GET"),
                Step::advice("Ask for fewer rows and fields, close unused cursors, or add memory."),
            ],
        },
    },
    Alert {
        name: "KeypactClockSkew",
        expression: "abs(keypact_clock_ahead_seconds) > 1",
        delay_minutes: 5,
        urgency: "warning",
        summary: "{{ $labels.instance }} has a clock that differs from the majority's by over a second.",
        remedy: Remedy::Condition(Kind::ClockSkew),
    },
    Alert {
        name: "KeypactCertificateExpiring",
        expression: "keypact_tls_certificate_expiry_seconds - time() < 14 * 86400",
        delay_minutes: 60,
        urgency: "warning",
        summary: "{{ $labels.instance }} has a TLS certificate that expires within 14 days.",
        remedy: Remedy::Condition(Kind::CertificateExpiring),
    },
];
