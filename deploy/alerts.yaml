# Prometheus alert rules, for the scrape jobs keypact (nodes) and keypact-gateway (gateways).
# `keypact runbook --alerts` prints this file. With --page-url, its links lead to your own copy of the runbooks.
#
# The first rules cover every kind of condition, and their value is the number of partitions affected.
# A gateway that is cut off reports all nodes as down, so its view is left out.
groups:
  - name: keypact
    rules:
      - alert: KeypactCommandsRefused
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{severity="critical", kind!~"partition_stalled"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Commands are refused: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactCommandsRefused
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{kind="partition_stalled"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 0m
        labels: {severity: critical, kind: partition_stalled}
        annotations:
          summary: "Commands are refused: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactRedundancyReduced
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{severity="degraded"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Redundancy is reduced: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactHealthWarning
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{severity="warning", kind!~"memory_low|certificate_expiring|clock_skew|transaction_in_doubt|follower_missing"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster needs attention: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactHealthWarning
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{kind="memory_low"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 1m
        labels: {severity: warning, kind: memory_low}
        annotations:
          summary: "The cluster needs attention: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactHealthWarning
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{kind="certificate_expiring"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 60m
        labels: {severity: warning, kind: certificate_expiring}
        annotations:
          summary: "The cluster needs attention: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactHealthWarning
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{kind="clock_skew"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 5m
        labels: {severity: warning, kind: clock_skew}
        annotations:
          summary: "The cluster needs attention: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactHealthWarning
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{kind="transaction_in_doubt"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 2m
        labels: {severity: warning, kind: transaction_in_doubt}
        annotations:
          summary: "The cluster needs attention: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactHealthWarning
        expr: count without (partition) (max by (job, kind, node_id, keyspace, partition) (keypact_health_conditions{kind="follower_missing"} unless on (job, instance) keypact_gateway == 1) > 0)
        for: 5m
        labels: {severity: warning, kind: follower_missing}
        annotations:
          summary: "The cluster needs attention: {{ $labels.kind }}{{ with $labels.node_id }} on node {{ . }}{{ end }}{{ with $labels.keyspace }} in keyspace {{ . }}{{ end }}. `keypact status` names the partitions and says what to do."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#{{ $labels.kind }}"
      - alert: KeypactNodeDown
        expr: up{job="keypact", edge!="true"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#node_down"
      - alert: KeypactNodeNotReady
        expr: keypact_ready == 0 unless on (job, instance) keypact_gateway == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready. Its /ready route gives the reason."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#node_not_ready"
      - alert: KeypactGatewayDown
        expr: up{job="keypact-gateway"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} has stopped or cannot join the cluster, so its application is not served."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactgatewaydown"
      - alert: KeypactGatewayNotReady
        expr: keypact_ready == 0 and on (job, instance) keypact_gateway == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} is not ready. Its /ready route gives the reason."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactgatewaynotready"
      - alert: KeypactNoLeader
        expr: count without (group) (keypact_group_leader == 0) > 0 unless on (job, instance) keypact_gateway == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader for {{ $value }} groups."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#no_leader"
      - alert: KeypactFrequentElections
        expr: max without (group) (changes(keypact_group_term[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees repeated elections. Check CPU, disk and network."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactfrequentelections"
      - alert: KeypactReplicaLagging
        expr: max without (group) (keypact_group_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a replica {{ $value }} entries behind."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#replica_lagging"
      - alert: KeypactDiskFull
        expr: keypact_disk_full == 1
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} stores no new writes until disk space is freed."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#disk_full"
      - alert: KeypactDiskFilling
        expr: predict_linear(keypact_disk_available_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will fill its disk within four hours."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#disk_low"
      - alert: KeypactSlowDisk
        expr: histogram_quantile(0.99, rate(keypact_log_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes over 100 ms to sync its log."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactslowdisk"
      - alert: KeypactDiskKeyspaceMisses
        expr: rate(keypact_storage_misses_total[5m]) > rate(keypact_storage_hits_total[5m]) and rate(keypact_storage_misses_total[5m]) > 100
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Most commands for keyspace {{ $labels.keyspace }} at {{ $labels.instance }} wait for the disk. Raise maxmemory."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactdiskkeyspacemisses"
      - alert: KeypactDiskKeyspaceSlow
        expr: histogram_quantile(0.99, rate(keypact_storage_miss_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes over 100 ms to load the values of disk keyspaces."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactdiskkeyspaceslow"
      - alert: KeypactOutOfMemory
        expr: rate(keypact_errors_total{code="OOM"}[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses writes at a memory limit."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#memory_full"
      - alert: KeypactUncertainWrites
        expr: rate(keypact_errors_total{code="UNCERTAIN"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps answering writes with UNCERTAIN."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactuncertainwrites"
      - alert: KeypactTransactionsInDoubt
        expr: keypact_transaction_oldest_in_doubt_seconds > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has undecided transactions, whose keys are locked. See TXN LIST."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#transaction_in_doubt"
      - alert: KeypactFeedReaderGap
        expr: max by (job, reader, keyspaces) (keypact_feed_reader_gap) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Reader {{ $labels.reader }} of {{ $labels.keyspaces }} has missed changes, and must start from a copy."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactfeedreadergap"
      - alert: KeypactFeedReaderLagging
        expr: max by (job, reader, keyspaces) (keypact_feed_reader_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Reader {{ $labels.reader }} of {{ $labels.keyspaces }} is over a minute behind. See `keypact feed --readers`."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactfeedreaderlagging"
      - alert: KeypactIndexBuildSlow
        expr: keypact_search_indexes_building > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been building search indexes for 15 minutes. Check its memory."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactindexbuildslow"
      - alert: KeypactIndexLeavesOutDocuments
        expr: max by (job) (keypact_search_indexing_failures) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Queries miss documents that could not be indexed. FT.INFO names a key and the reason."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactindexleavesoutdocuments"
      - alert: KeypactQueryMemoryHigh
        expr: avg_over_time(keypact_search_query_bytes[5m]) > 0.7 * keypact_search_query_limit_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Queries at {{ $labels.instance }} use most of their memory, so further ones may get OOM."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#keypactquerymemoryhigh"
      - alert: KeypactClockSkew
        expr: abs(keypact_clock_ahead_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a clock that differs from the majority's by over a second."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#clock_skew"
      - alert: KeypactCertificateExpiring
        expr: keypact_tls_certificate_expiry_seconds - time() < 14 * 86400
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a TLS certificate that expires within 14 days."
          runbook_url: "file:///usr/share/doc/keypact/docs/operate/runbooks.md#certificate_expiring"
