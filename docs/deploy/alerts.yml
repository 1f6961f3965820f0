# Prometheus alert rules, generated from the problems of `everwrite status`.
# Use one job per cluster, with a name that starts with "everwrite".
groups:
  - name: everwrite
    rules:
      - alert: EverwriteQuorumLost
        expr: 'everwrite_region_replicas_alive < ignoring (level) everwrite_region_replicas_required{level="LOCAL_QUORUM"}'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches too few nodes of its region for a quorum."
          description: "everwrite status gives the cause and the next step (problem quorum)"
      - alert: EverwriteNoLeader
        expr: 'everwrite_partitions_without_leader > 0'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader for {{ $value }} partitions."
          description: "everwrite status gives the cause and the next step (problem no-leader)"
      - alert: EverwriteWritesRefused
        expr: 'everwrite_read_only == 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk or those of its replicas are full, or it is out of file descriptors."
          description: "everwrite status gives the cause and the next step (problem disk-full)"
      - alert: EverwriteClockAhead
        expr: 'everwrite_clock_refuses_writes == 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes because its clock is ahead."
          description: "everwrite status gives the cause and the next step (problem clock-ahead)"
      - alert: EverwriteNodeDown
        expr: 'up{job=~"everwrite.*"} == 0'
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped."
          description: "everwrite status gives the cause and the next step (problem node-down)"
      - alert: EverwriteNotReady
        expr: 'everwrite_problem{problem="not-ready"} == 1'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a node runs, but fails its readiness check."
          description: "everwrite status gives the cause and the next step (problem not-ready)"
      - alert: EverwriteMarginLost
        expr: 'everwrite_problem{problem="margin"} == 1'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a failure has left a region, or the cluster, with a bare majority."
          description: "everwrite status gives the cause and the next step (problem margin)"
      - alert: EverwriteWitnessLost
        expr: 'everwrite_problem{problem="witness"} == 1'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a data node does not reach the witness, or its certificate expires."
          description: "everwrite status gives the cause and the next step (problem witness)"
      - alert: EverwriteRegionUnhealthy
        expr: 'quantile by (job, region) (0.5, everwrite_region_state) == 3'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Most nodes see region {{ $labels.region }} as unhealthy."
          description: "everwrite status gives the cause and the next step (problem region)"
      - alert: EverwriteReplicationLag
        expr: 'min by (job, instance, region) (everwrite_replication_lag_seconds) > 30'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes of {{ $labels.instance }} have not reached {{ $labels.region }} for {{ $value | humanizeDuration }}."
          description: "everwrite status gives the cause and the next step (problem lag)"
      - alert: EverwriteLogRunningOut
        expr: 'everwrite_problem{problem="log-retention"} == 1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a region or replica lacks 50% of the retained log."
          description: "everwrite status gives the cause and the next step (problem log-retention)"
      - alert: EverwriteWritesMissing
        expr: 'everwrite_problem{problem="missing-writes"} == 1'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: in a sharded or restricted cluster, a node lacks writes that no log will bring."
          description: "everwrite status gives the cause and the next step (problem missing-writes)"
      - alert: EverwriteClockSkew
        expr: 'everwrite_problem{problem="clock"} == 1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a clock has stepped, or two differ by 50% of `max_clock_drift_ms`."
          description: "everwrite status gives the cause and the next step (problem clock)"
      - alert: EverwriteClockDrift
        expr: 'sum by (job, instance) (increase(everwrite_replication_errors_total{cause="clock_drift"}[5m])) > 0'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clocks of {{ $labels.instance }} and a peer differ too much to replicate."
          description: "everwrite status gives the cause and the next step (problem clock)"
      - alert: EverwriteStorageDamaged
        expr: 'everwrite_storage_damaged == 1'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has unrepaired damage."
          description: "everwrite status gives the cause and the next step (problem damage)"
      - alert: EverwriteWritesLost
        expr: 'everwrite_lost_keys > 0'
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost committed writes to {{ $value }} keys."
          description: "everwrite status gives the cause and the next step (problem lost-writes)"
      - alert: EverwriteBackupOld
        expr: 'time() - max by (job) (everwrite_backup_timestamp_seconds) > min by (job) (everwrite_backup_max_age_seconds > 0)'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          description: "everwrite status gives the cause and the next step (problem backup)"
      - alert: EverwriteBackupMissing
        expr: 'min by (job) (everwrite_backup_max_age_seconds > 0) unless max by (job) (everwrite_backup_timestamp_seconds)'
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no recorded backup."
          description: "everwrite status gives the cause and the next step (problem backup)"
      - alert: EverwriteConfigurationStuck
        expr: 'max by (job) (everwrite_configuration_changeable) == 0'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The configuration of {{ $labels.job }} cannot be changed."
          description: "everwrite status gives the cause and the next step (problem configuration)"
      - alert: EverwriteResidencyPending
        expr: 'everwrite_problem{problem="residency"} == 1'
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: the residency rules do not hold yet."
          description: "everwrite status gives the cause and the next step (problem residency)"
      - alert: EverwriteErasurePending
        expr: 'everwrite_problem{problem="erasure"} == 1'
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: an erasure is not complete."
          description: "everwrite status gives the cause and the next step (problem erasure)"
      - alert: EverwriteTransferAbandoned
        expr: 'everwrite_problem{problem="transfer"} == 1'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: an import, export or restore was stopped or killed before its end."
          description: "everwrite status gives the cause and the next step (problem transfer)"
      - alert: EverwriteFailoverImpossible
        expr: 'everwrite_problem{problem="failover"} == 1'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a home has too few voters or no region to fail over to, or is unconfirmed after a restart."
          description: "everwrite status gives the cause and the next step (problem failover)"
      - alert: EverwriteTakeoverPending
        expr: 'everwrite_problem{problem="takeover"} == 1'
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a region or database is taken over, a former home has unreplicated writes, or keys need an expelled region."
          description: "everwrite status gives the cause and the next step (problem takeover)"
      - alert: EverwriteDiskLow
        expr: '(everwrite_disk_free_bytes < 20000000000) / everwrite_disk_capacity_bytes < 0.1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk free."
          description: "everwrite status gives the cause and the next step (problem disk-space)"
      - alert: EverwriteDiskFilling
        expr: 'everwrite_disk_headroom_bytes / (-deriv(everwrite_disk_headroom_bytes[1h]) > 0) < 6 * 3600'
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At this rate, the disk of {{ $labels.instance }} is full in {{ $value | humanizeDuration }}."
          description: "everwrite status gives the cause and the next step (problem disk-space)"
      - alert: EverwriteExpiredDataRetained
        expr: 'everwrite_problem{problem="expired-data"} == 1'
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: expired keys cannot be removed while a node is away."
          description: "everwrite status gives the cause and the next step (problem expired-data)"
      - alert: EverwriteTombstonesRetained
        expr: 'everwrite_collection_lacking > 0'
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "An absent node blocks garbage collection at {{ $labels.instance }}."
          description: "everwrite status gives the cause and the next step (problem tombstones)"
      - alert: EverwriteMemoryHigh
        expr: 'everwrite_memory_bytes / everwrite_memory_limit_bytes > 0.9'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit."
          description: "everwrite status gives the cause and the next step (problem memory)"
      - alert: EverwriteIndexBuilding
        expr: 'everwrite_problem{problem="index-building"} == 1'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a node builds search indexes, and their queries wait."
          description: "everwrite status gives the cause and the next step (problem index-building)"
      - alert: EverwriteIndexFailed
        expr: 'everwrite_problem{problem="index-failed"} == 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports: a node has unloaded a search index, or cannot update it."
          description: "everwrite status gives the cause and the next step (problem index-failed)"
      - alert: EverwriteIndexMemoryHigh
        expr: 'everwrite_problem{problem="index-memory"} == 1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a node's search indexes take 80% of `index_bytes`."
          description: "everwrite status gives the cause and the next step (problem index-memory)"
      - alert: EverwriteCpuSaturated
        expr: 'everwrite_problem{problem="cpu"} == 1'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a node's event loop was running, or waiting for a CPU, for 90% of a minute."
          description: "everwrite status gives the cause and the next step (problem cpu)"
      - alert: EverwriteDescriptorsLow
        expr: 'everwrite_problem{problem="descriptors"} == 1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: a node has opened 90% of the files that it may."
          description: "everwrite status gives the cause and the next step (problem descriptors)"
      - alert: EverwriteCertificateExpires
        expr: 'everwrite_certificate_expiry_timestamp_seconds - time() < 30 * 86400'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days."
          description: "everwrite status gives the cause and the next step (problem certificate)"
      - alert: EverwriteTlsCertificateExpires
        expr: 'everwrite_problem{problem="tls-certificate"} == 1'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: the certificate of the client ports expires within 30 days."
          description: "everwrite status gives the cause and the next step (problem tls-certificate)"
      - alert: EverwriteClientErrors
        expr: '(increase(everwrite_client_errors_total{code!~"NOSCRIPT|BUSYGROUP"}[5m]) >= 50) / ignoring (code) group_left increase(everwrite_client_replies_total[5m]) > 0.01'
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of its requests with {{ $labels.code }}."
          description: "everwrite status gives the cause and the next step (problem errors)"
      - alert: EverwriteWriteTimeouts
        expr: 'rate(everwrite_redis_write_timeouts_total[5m]) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes at {{ $labels.instance }} time out, with an unknown outcome."
          description: "everwrite status gives the cause and the next step (problem write-timeouts)"
      - alert: EverwriteOverloaded
        expr: 'rate(everwrite_requests_refused_total[5m]) + rate(everwrite_commands_overdue_total[5m]) > 1'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is shedding load."
          description: "everwrite status gives the cause and the next step (problem overload)"
      - alert: EverwriteLeasesLost
        expr: 'increase(everwrite_leases_lost_total[15m]) > 2'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps losing leadership: it is paused, overloaded or cut off."
          description: "everwrite status gives the cause and the next step (problem leases)"
      - alert: EverwriteTooManyClients
        expr: 'everwrite_redis_clients / everwrite_redis_clients_max > 0.9'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its client connections."
          description: "everwrite status gives the cause and the next step (problem connections)"
      - alert: EverwriteClientsRefused
        expr: 'everwrite_problem{problem="overuse"} == 1'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: in the last minute, a shared resource refused 10 requests, or 10 logins failed."
          description: "everwrite status gives the cause and the next step (problem overuse)"
      - alert: EverwriteClientsPaused
        expr: 'everwrite_problem{problem="paused"} == 1'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports: `CLIENT PAUSE` is in effect."
          description: "everwrite status gives the cause and the next step (problem paused)"
