# For `promtool test rules`: each alert fires for the series that is at fault, and for no other.
rule_files: [../../docs/deploy/alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="everwrite",instance="bad"}', values: 0+0x400}
      - {series: 'up{job="everwrite",instance="good"}', values: 1+0x400}
      - {series: 'everwrite_region_replicas_alive{job="everwrite",instance="bad"}', values: 1+0x400}
      - {series: 'everwrite_region_replicas_alive{job="everwrite",instance="good"}', values: 2+0x400}
      - {series: 'everwrite_region_replicas_required{job="everwrite",instance="bad",level="LOCAL_QUORUM"}', values: 2+0x400}
      - {series: 'everwrite_region_replicas_required{job="everwrite",instance="good",level="LOCAL_QUORUM"}', values: 2+0x400}
      - {series: 'everwrite_region_replicas_required{job="everwrite",instance="bad",level="ALL"}', values: 3+0x400}
      - {series: 'everwrite_region_replicas_required{job="everwrite",instance="good",level="ALL"}', values: 3+0x400}
      - {series: 'everwrite_partitions_without_leader{job="everwrite",instance="bad"}', values: 4+0x400}
      - {series: 'everwrite_partitions_without_leader{job="everwrite",instance="good"}', values: 0+0x400}
      - {series: 'everwrite_region_state{job="everwrite",instance="bad",region="apac"}', values: 3+0x400}
      - {series: 'everwrite_region_state{job="everwrite",instance="good",region="apac"}', values: 3+0x400}
      - {series: 'everwrite_region_state{job="everwrite",instance="bad",region="eu"}', values: 3+0x400}
      - {series: 'everwrite_region_state{job="everwrite",instance="good",region="eu"}', values: 0+0x400}
      - {series: 'everwrite_replication_lag_seconds{job="everwrite",instance="bad",region="eu",node="eu-0"}', values: 90+0x400}
      - {series: 'everwrite_replication_lag_seconds{job="everwrite",instance="good",region="eu",node="eu-0"}', values: 90+0x400}
      - {series: 'everwrite_replication_lag_seconds{job="everwrite",instance="bad",region="eu",node="eu-1"}', values: 60+0x400}
      - {series: 'everwrite_replication_lag_seconds{job="everwrite",instance="good",region="eu",node="eu-1"}', values: 0+0x400}
      - {series: 'everwrite_read_only{job="everwrite",instance="bad"}', values: 1+0x400}
      - {series: 'everwrite_read_only{job="everwrite",instance="good"}', values: 0+0x400}
      - {series: 'everwrite_clock_refuses_writes{job="everwrite",instance="bad"}', values: 1+0x400}
      - {series: 'everwrite_clock_refuses_writes{job="everwrite",instance="good"}', values: 0+0x400}
      - {series: 'everwrite_replication_errors_total{job="everwrite",instance="bad",cause="clock_drift"}', values: 0+1x400}
      - {series: 'everwrite_replication_errors_total{job="everwrite",instance="good",cause="clock_drift"}', values: 5+0x400}
      - {series: 'everwrite_redis_write_timeouts_total{job="everwrite",instance="bad"}', values: 0+1x400}
      - {series: 'everwrite_redis_write_timeouts_total{job="everwrite",instance="good"}', values: 5+0x400}
      - {series: 'everwrite_requests_refused_total{job="everwrite",instance="bad"}', values: 0+0x400}
      - {series: 'everwrite_requests_refused_total{job="everwrite",instance="good"}', values: 0+1x400}
      - {series: 'everwrite_commands_overdue_total{job="everwrite",instance="bad"}', values: 0+600x400}
      - {series: 'everwrite_commands_overdue_total{job="everwrite",instance="good"}', values: 0+1x400}
      - {series: 'everwrite_redis_clients{job="everwrite",instance="bad"}', values: 95+0x400}
      - {series: 'everwrite_redis_clients{job="everwrite",instance="good"}', values: 50+0x400}
      - {series: 'everwrite_redis_clients_max{job="everwrite",instance="bad"}', values: 100+0x400}
      - {series: 'everwrite_redis_clients_max{job="everwrite",instance="good"}', values: 100+0x400}
      - {series: 'everwrite_leases_lost_total{job="everwrite",instance="bad"}', values: 0+1x400}
      - {series: 'everwrite_leases_lost_total{job="everwrite",instance="good"}', values: 3+0x400}
      - {series: 'everwrite_collection_lacking{job="everwrite",instance="bad"}', values: 1+0x400}
      - {series: 'everwrite_collection_lacking{job="everwrite",instance="good"}', values: 0+0x400}
      - {series: 'everwrite_certificate_expiry_timestamp_seconds{job="everwrite",instance="bad"}', values: 864000+0x400}
      - {series: 'everwrite_certificate_expiry_timestamp_seconds{job="everwrite",instance="good"}', values: 8640000+0x400}
      - {series: 'everwrite_client_replies_total{job="everwrite",instance="bad"}', values: 0+1000x400}
      - {series: 'everwrite_client_replies_total{job="everwrite",instance="good"}', values: 0+10000x400}
      - {series: 'everwrite_client_errors_total{job="everwrite",instance="bad",code="CROSSSLOT"}', values: 0+710x400}
      - {series: 'everwrite_client_errors_total{job="everwrite",instance="good",code="CROSSSLOT"}', values: 0+50x400}
      - {series: 'everwrite_client_errors_total{job="everwrite",instance="bad",code="NOSCRIPT"}', values: 0+0x400}
      - {series: 'everwrite_client_errors_total{job="everwrite",instance="good",code="NOSCRIPT"}', values: 0+5000x400}
      - {series: 'everwrite_disk_free_bytes{job="everwrite",instance="bad"}', values: 4100-10x400}
      - {series: 'everwrite_disk_free_bytes{job="everwrite",instance="good"}', values: 5000+0x400}
      - {series: 'everwrite_disk_headroom_bytes{job="everwrite",instance="bad"}', values: 4050-10x400}
      - {series: 'everwrite_disk_headroom_bytes{job="everwrite",instance="good"}', values: 4000+1x400}
      - {series: 'everwrite_disk_capacity_bytes{job="everwrite",instance="bad"}', values: 10000+0x400}
      - {series: 'everwrite_disk_capacity_bytes{job="everwrite",instance="good"}', values: 10000+0x400}
      - {series: 'everwrite_memory_bytes{job="everwrite",instance="bad"}', values: 95+0x400}
      - {series: 'everwrite_memory_bytes{job="everwrite",instance="good"}', values: 50+0x400}
      - {series: 'everwrite_memory_limit_bytes{job="everwrite",instance="bad"}', values: 100+0x400}
      - {series: 'everwrite_memory_limit_bytes{job="everwrite",instance="good"}', values: 100+0x400}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 390m
        exp_samples:
          - {labels: '{instance="bad"}', value: 17}
          - {labels: '{}', value: 1}
    alert_rule_test:
      - alertname: EverwriteRegionUnhealthy
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: everwrite, region: apac}
            exp_annotations:
              summary: Most nodes see region apac as unhealthy.
              description: everwrite status gives the cause and the next step (problem region)
      - alertname: EverwriteReplicationLag
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: everwrite, instance: bad, region: eu}
            exp_annotations:
              summary: Writes of bad have not reached eu for 1m 0s.
              description: everwrite status gives the cause and the next step (problem lag)
  - interval: 1m
    input_series:
      - {series: 'everwrite_backup_max_age_seconds{job="old"}', values: 3600+0x400}
      - {series: 'everwrite_backup_max_age_seconds{job="good"}', values: 3600+0x400}
      - {series: 'everwrite_backup_max_age_seconds{job="never"}', values: 3600+0x400}
      - {series: 'everwrite_backup_max_age_seconds{job="off"}', values: 0+0x400}
      - {series: 'everwrite_backup_timestamp_seconds{job="old"}', values: 1+0x400}
      - {series: 'everwrite_backup_timestamp_seconds{job="good"}', values: 0+60x400}
      - {series: 'everwrite_configuration_changeable{job="stuck"}', values: 0+0x400}
      - {series: 'everwrite_configuration_changeable{job="good"}', values: 1+0x400}
      - {series: 'everwrite_problem{job="busy",problem="cpu"}', values: 1+0x400}
      - {series: 'everwrite_problem{job="good",problem="cpu"}', values: 0+0x400}
      - {series: 'everwrite_lost_keys{job="lost"}', values: 3+0x400}
      - {series: 'everwrite_lost_keys{job="good"}', values: 0+0x400}
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 390m
        exp_samples:
          - {labels: '{job="old",alertname="EverwriteBackupOld"}', value: 1}
          - {labels: '{job="never",alertname="EverwriteBackupMissing"}', value: 1}
          - {labels: '{job="stuck",alertname="EverwriteConfigurationStuck"}', value: 1}
          - {labels: '{job="busy",alertname="EverwriteCpuSaturated"}', value: 1}
          - {labels: '{job="lost",alertname="EverwriteWritesLost"}', value: 1}
