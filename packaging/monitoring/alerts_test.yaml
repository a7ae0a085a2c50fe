# promtool test rules packaging/monitoring/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'etcd_network_known_peers{job="quorate",instance="a",Local="a",Remote="b"}', values: '1x30' }
      - { series: 'etcd_network_active_peers{job="quorate",instance="a",Local="a",Remote="b"}', values: '1x30' }
      - { series: 'etcd_network_known_peers{job="quorate",instance="a",Local="a",Remote="c"}', values: '1x30' }
      - { series: 'etcd_network_active_peers{job="quorate",instance="a",Local="a",Remote="c"}', values: '1x10 0x20' }
      - { series: 'etcd_network_known_peers{job="quorate",instance="b",Local="b",Remote="a"}', values: '1x30' }
      - { series: 'etcd_network_active_peers{job="quorate",instance="b",Local="b",Remote="a"}', values: '1x30' }
      - { series: 'etcd_network_known_peers{job="quorate",instance="b",Local="b",Remote="c"}', values: '1x30' }
      - { series: 'etcd_network_active_peers{job="quorate",instance="b",Local="b",Remote="c"}', values: '1x10 0x20' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="a"}', values: '0x30' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="b"}', values: '0x30' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="c"}', values: '0x30' }
      # A learner that is away puts no quorum at risk.
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="d"}', values: '1x10' }
      - { series: 'etcd_network_active_peers{job="quorate",instance="a",Local="a",Remote="d"}', values: '0x9 stale' }
      - { series: 'quorate_backup_lag_seconds', values: '2x30' }
      - { series: 'quorate_backup_alive_timestamp_seconds', values: '0x30' }
      - { series: 'etcd_server_has_leader{job="quorate",instance="a"}', values: '1x20 0x10' }
      - { series: 'etcd_debugging_server_alarms{job="quorate",instance="a",alarm_type="NOSPACE",server_id="8e9e05c52164694d"}', values: '_x14 1x16' }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate",instance="a"}', values: '85x30' }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate",instance="b"}', values: '85x30' }
      - { series: 'etcd_server_quota_backend_bytes{job="quorate",instance="a"}', values: '100x30' }
      - { series: 'etcd_server_quota_backend_bytes{job="quorate",instance="b"}', values: '0x30' }
      - { series: 'quorate_keyspace_bytes{job="quorate",instance="a",keyspace="full"}', values: '90x30' }
      - { series: 'quorate_keyspace_bytes{job="quorate",instance="b",keyspace="full"}', values: '89x30' }
      - { series: 'quorate_keyspace_bytes{job="quorate",instance="a",keyspace="free"}', values: '90x30' }
      - { series: 'quorate_keyspace_quota_bytes{job="quorate",instance="a",keyspace="full"}', values: '100x30' }
      - { series: 'quorate_keyspace_quota_bytes{job="quorate",instance="b",keyspace="full"}', values: '100x30' }
      - { series: 'quorate_keyspace_quota_bytes{job="quorate",instance="a",keyspace="free"}', values: '0x30' }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate",instance="a",le="0.001"}', values: '0+90x30' }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate",instance="a",le="0.128"}', values: '0+100x30' }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate",instance="a",le="+Inf"}', values: '0+100x30' }
    alert_rule_test:
      - { eval_time: 9m, alertname: QuorateQuorumAtRisk }
      - eval_time: 15m
        alertname: QuorateQuorumAtRisk
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations: { summary: "quorate: one more member lost, and nothing can be written" }
      - { eval_time: 15m, alertname: QuorateMemberDown }
      - eval_time: 25m
        alertname: QuorateMemberDown
        exp_alerts:
          - exp_labels: { job: quorate, Remote: c, severity: warning }
            exp_annotations: { summary: "quorate: no other member reaches c" }
      - { eval_time: 20m, alertname: QuorateNoLeader }
      - eval_time: 23m
        alertname: QuorateNoLeader
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: critical }
            exp_annotations: { summary: "a knows no leader" }
      - eval_time: 15m
        alertname: QuorateAlarm
        exp_alerts:
          - exp_labels: { job: quorate, alarm_type: NOSPACE, server_id: 8e9e05c52164694d, severity: critical }
            exp_annotations: { summary: "quorate: NOSPACE of member 8e9e05c52164694d" }
      - eval_time: 15m
        alertname: QuorateSpaceLow
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations: { summary: "a has used 85% of its quota" }
      - eval_time: 15m
        alertname: QuorateKeyspaceSpaceLow
        exp_alerts:
          - exp_labels: { job: quorate, keyspace: full, severity: warning }
            exp_annotations: { summary: "keyspace full has used 90% of its quota" }
      - eval_time: 20m
        alertname: QuorateSlowDisk
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations: { summary: "a: one sync in a hundred takes 115.3ms or more" }
      - eval_time: 20m
        alertname: QuorateBackupLate
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The backup is 20m 0s behind" }
  # Nobody is left to say anything.
  - interval: 1m
    input_series:
      - { series: 'up{job="quorate",instance="a"}', values: '1x5 0x10' }
      - { series: 'up{job="quorate",instance="b"}', values: '0x15' }
    alert_rule_test:
      - { eval_time: 5m, alertname: QuorateDown }
      - eval_time: 10m
        alertname: QuorateDown
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations: { summary: "quorate: no member answers" }
