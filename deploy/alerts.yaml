# Prometheus alert rules, for the scrape jobs keypact (nodes) and keypact-gateway (gateways).
groups:
  - name: keypact
    rules:
      # These three cover every kind of condition in docs/operate/monitoring.md. Their value is the number of partitions affected.
      # A gateway that is cut off reports all nodes as down, so its view is left out.
      - alert: KeypactCommandsRefused
        expr: >-
          count without (partition) (max by (job, kind, node_id, keyspace, partition) (
          keypact_health_conditions{severity="critical"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            Commands are refused: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }}
            in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do.
      - alert: KeypactRedundancyReduced
        expr: >-
          count without (partition) (max by (job, kind, node_id, keyspace, partition) (
          keypact_health_conditions{severity="degraded"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            Redundancy is reduced: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }}
            in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do.
      - alert: KeypactHealthWarning
        expr: >-
          count without (partition) (max by (job, kind, node_id, keyspace, partition) (
          keypact_health_conditions{severity="warning"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The cluster needs attention: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }}
            in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do.
      - alert: KeypactNodeDown
        expr: up{job="keypact", edge!="true"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
      - alert: KeypactNodeNotReady
        expr: keypact_ready == 0 unless on (job, instance) keypact_gateway == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready. Its /ready route gives the reason."
      - alert: KeypactGatewayDown
        expr: up{job="keypact-gateway"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} has stopped or cannot join the cluster, so its application is not served."
      - alert: KeypactGatewayNotReady
        expr: keypact_ready == 0 and on (job, instance) keypact_gateway == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} is not ready. Its /ready route gives the reason."
      - alert: KeypactNoLeader
        expr: count without (group) (keypact_group_leader == 0) > 0 unless on (job, instance) keypact_gateway == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader for {{ $value }} groups."
      - alert: KeypactFrequentElections
        expr: max without (group) (changes(keypact_group_term[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees repeated elections. Check CPU, disk and network."
      - alert: KeypactReplicaLagging
        expr: max without (group) (keypact_group_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a replica {{ $value }} entries behind."
      - alert: KeypactDiskFull
        expr: keypact_disk_full == 1
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} stores no new writes until disk space is freed."
      - alert: KeypactDiskFilling
        expr: predict_linear(keypact_disk_available_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will fill its disk within four hours."
      - alert: KeypactSlowDisk
        expr: histogram_quantile(0.99, rate(keypact_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes over 100 ms to sync its log."
      # An archive that is seldom read misses most of the time, and that does no harm.
      - alert: KeypactDiskKeyspaceMisses
        expr: rate(keypact_storage_misses_total[5m]) > rate(keypact_storage_hits_total[5m]) and rate(keypact_storage_misses_total[5m]) > 100
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Most commands for keyspace {{ $labels.keyspace }} at {{ $labels.instance }} wait for the disk. Raise maxmemory."
      - alert: KeypactDiskKeyspaceSlow
        expr: histogram_quantile(0.99, rate(keypact_storage_miss_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes over 100 ms to load the values of disk keyspaces."
      - alert: KeypactOutOfMemory
        expr: rate(keypact_errors_total{code="OOM"}[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses writes at a memory limit."
      - alert: KeypactUncertainWrites
        expr: rate(keypact_errors_total{code="UNCERTAIN"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps answering writes with UNCERTAIN."
      - alert: KeypactTransactionsInDoubt
        expr: keypact_transaction_oldest_in_doubt_seconds > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has undecided transactions, whose keys are locked. See TXN LIST."
      # Every node reports every named reader.
      - alert: KeypactFeedReaderGap
        expr: max by (job, reader, keyspaces) (keypact_feed_reader_gap) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Reader {{ $labels.reader }} of {{ $labels.keyspaces }} has missed changes, and must start from a copy."
      - alert: KeypactFeedReaderLagging
        expr: max by (job, reader, keyspaces) (keypact_feed_reader_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Reader {{ $labels.reader }} of {{ $labels.keyspaces }} is over a minute behind. See `keypact feed --readers`."
      # docs/operate/troubleshooting.md has an entry for each alert about search.
      - alert: KeypactIndexBuildSlow
        expr: keypact_search_indexes_building > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been building search indexes for 15 minutes. Check its memory."
      - alert: KeypactIndexLeavesOutDocuments
        expr: max by (job) (keypact_search_indexing_failures) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Queries miss documents that could not be indexed. FT.INFO names a key and the reason."
      - alert: KeypactQueryMemoryHigh
        expr: avg_over_time(keypact_search_query_bytes[5m]) > 0.7 * keypact_search_query_limit_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Queries at {{ $labels.instance }} use most of their memory, so further ones may get OOM."
      - alert: KeypactClockSkew
        expr: abs(keypact_clock_ahead_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a clock that differs from the majority's by over a second."
      - alert: KeypactCertificateExpiring
        expr: keypact_tls_certificate_expiry_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a TLS certificate that expires within 14 days."
