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
      # An unreachable learner does not put the quorum at risk.
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="d"}', values: '1x10' }
      - { series: 'etcd_network_active_peers{job="quorate",instance="a",Local="a",Remote="d"}', values: '0x9 stale' }
      - { series: 'quorate_disk_full{job="quorate",instance="a",file="store"}', values: '0x30' }
      - { series: 'quorate_disk_full{job="quorate",instance="a",file="wal"}', values: '0x10 1x20' }
      - { series: 'quorate_disk_stalled_seconds{job="quorate",instance="a",file="wal"}', values: '0x14 2' }
      - { series: 'quorate_disk_stalled_seconds{job="quorate",instance="b",file="store"}', values: '0x14 6' }
      - { series: 'quorate_impaired{job="quorate",instance="a",cause="cpu"}', values: '0x14 1' }
      - { series: 'quorate_impaired{job="quorate",instance="a",cause="wal"}', values: '0x15' }
      - { series: 'quorate_storage_damaged{job="quorate",instance="a",kind="page"}', values: '0x10 1x20' }
      - { series: 'quorate_storage_damaged{job="quorate",instance="b",kind="page"}', values: '0x14 1 0x15' }
      - { series: 'quorate_storage_repairs_total{job="quorate",instance="a",kind="page"}', values: '0x30' }
      - { series: 'quorate_storage_repairs_total{job="quorate",instance="b",kind="page"}', values: '0x15 1x15' }
      - { series: 'quorate_backup_keyspace_followed{keyspace="default"}', values: '1x30' }
      - { series: 'quorate_backup_keyspace_followed{keyspace="shop"}', values: '1x5 0x25' }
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
      - eval_time: 15m
        alertname: QuorateDiskFull
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, file: wal, severity: critical }
            exp_annotations:
              summary: "Member a: the disk that holds its wal is full"
              description: "The member refuses writes that add data, and resumes by itself once there is space. See docs/operate/disk-full.md."
      - eval_time: 15m
        alertname: QuorateDiskStalled
        exp_alerts:
          - exp_labels: { job: quorate, instance: b, file: store, severity: critical }
            exp_annotations:
              summary: "Member b: the disk that holds its store has stalled"
              description: "An operation has not returned for over 5 s. Check the disk, and run 'quorate ctl diagnose'."
      - eval_time: 15m
        alertname: QuorateMemberImpaired
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, cause: cpu, severity: warning }
            exp_annotations:
              summary: "Member a is clearly slower than another: cpu"
              description: "Clients are spared only while the healthy members have a quorum. Run 'quorate ctl diagnose'."
      - eval_time: 15m
        alertname: QuorateStorageDamaged
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: critical }
            exp_annotations:
              summary: "Member a has damaged data that it cannot repair"
              description: "No other member has supplied a good copy. Run 'quorate ctl diagnose' to see whether a member is unreachable. See docs/recovery/damage.md."
      - eval_time: 20m
        alertname: QuorateStorageRepaired
        exp_alerts:
          - exp_labels: { job: quorate, instance: b, severity: warning }
            exp_annotations:
              summary: "Member b has repaired damaged data"
              description: "No data is lost, but the member's disk may be failing. Check the disk."
      - { eval_time: 9m, alertname: QuorateQuorumAtRisk }
      - eval_time: 15m
        alertname: QuorateQuorumAtRisk
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: "quorate: the cluster cannot tolerate another member failure"
              description: "Losing one more voting member leaves the cluster without a quorum, unless it has lost it already. Restart or replace the members that are unreachable or sync nothing."
      - { eval_time: 15m, alertname: QuorateMemberDown }
      - eval_time: 25m
        alertname: QuorateMemberDown
        exp_alerts:
          - exp_labels: { job: quorate, Remote: c, severity: warning }
            exp_annotations:
              summary: "quorate: member c is unreachable from all other members"
              description: "Restart the member, or replace it as described in docs/recovery/one-member.md."
      - { eval_time: 20m, alertname: QuorateNoLeader }
      - eval_time: 23m
        alertname: QuorateNoLeader
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: critical }
            exp_annotations:
              summary: "Member a has no leader"
              description: "The member cannot serve writes or linearizable reads. Check that a majority of the members are running and can reach each other at their peer URLs."
      - eval_time: 15m
        alertname: QuorateAlarm
        exp_alerts:
          - exp_labels: { job: quorate, alarm_type: NOSPACE, server_id: 8e9e05c52164694d, severity: critical }
            exp_annotations:
              summary: "quorate: member 8e9e05c52164694d has a NOSPACE alarm"
              description: "NOSPACE means that writes that add data are refused; see docs/operate/disk-full.md. CORRUPT means that the member's data differs from that of the other members; keep a copy of its data directory, and run 'quorate ctl diagnose'."
      - eval_time: 15m
        alertname: QuorateSpaceLow
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: "Member a has used 85% of its storage quota"
              description: "At the quota, writes that add data are refused. Compact the history, delete keys, or raise --quota-backend-bytes."
      - eval_time: 15m
        alertname: QuorateKeyspaceSpaceLow
        exp_alerts:
          - exp_labels: { job: quorate, keyspace: full, severity: warning }
            exp_annotations:
              summary: "quorate: keyspace full has used 90% of its storage quota"
              description: "At the quota, this keyspace refuses writes that add data. Compact its history, delete keys, or raise the quota with 'quorate ctl keyspace quota'."
      - eval_time: 20m
        alertname: QuorateSlowDisk
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: "Member a has a slow disk: WAL fsync p99 is 115.3ms"
              description: "Every write waits for an fsync on a majority of the members. Give the member a dedicated SSD."
      - eval_time: 20m
        alertname: QuorateBackupLate
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The continuous backup is 20m 0s behind"
              description: "Writes since then are not backed up. Check that 'quorate utl backup run' is running and can reach the cluster and the backup location."
      - eval_time: 20m
        alertname: QuorateBackupIncomplete
        exp_alerts:
          - exp_labels: { keyspace: shop, severity: warning }
            exp_annotations:
              summary: "Keyspace shop is not being backed up"
              description: "The continuous backup cannot read this keyspace. Run 'quorate utl backup list' on the backup location to see why."
  # All members are down.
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
            exp_annotations:
              summary: "quorate: Prometheus cannot scrape any member"
              description: "Either all members are down, or Prometheus cannot reach them. See docs/concepts/failures.md."
  # Keyspace health. Member c is cut off, and from minute 20 on no member has a leader.
  - interval: 1m
    input_series:
      - { series: 'etcd_server_has_leader{job="quorate",instance="a"}', values: '1x19 0x10' }
      - { series: 'etcd_server_has_leader{job="quorate",instance="c"}', values: '0x30' }
      # A change between two unavailable states does not restart the alert.
      - { series: 'quorate_keyspace_unhealthy{job="quorate",instance="a",keyspace="shop",state="no-quorum"}', values: '_x2 1x2 stale' }
      - { series: 'quorate_keyspace_unhealthy{job="quorate",instance="a",keyspace="shop",state="no-replicas"}', values: '_x5 1x4 stale' }
      - { series: 'quorate_keyspace_unhealthy{job="quorate",instance="a",keyspace="electing",state="no-leader"}', values: '_x4 1 stale' }
      - { series: 'quorate_keyspace_unhealthy{job="quorate",instance="a",keyspace="blog",state="under-replicated"}', values: '1x30' }
      - { series: 'quorate_keyspace_unhealthy{job="quorate",instance="c",keyspace="blog",state="no-quorum"}', values: '1x30' }
      - { series: 'quorate_keyspaces{job="quorate",instance="a",state="under-replicated"}', values: '500x30' }
      - { series: 'quorate_keyspaces{job="quorate",instance="c",state="no-quorum"}', values: '400x30' }
      - { series: 'quorate_keyspaces{job="quorate",instance="c",state="no-replicas"}', values: '100x30' }
    alert_rule_test:
      - { eval_time: 2m, alertname: QuorateKeyspaceUnavailable }
      - eval_time: 5m
        alertname: QuorateKeyspaceUnavailable
        exp_alerts:
          - exp_labels: { job: quorate, keyspace: shop, severity: critical }
            exp_annotations:
              summary: "quorate: keyspace shop is unavailable"
              description: "The keyspace has no leader, no quorum or no reachable replica. Run 'quorate ctl diagnose' to see which members it needs."
      - { eval_time: 12m, alertname: QuorateKeyspaceUnavailable }
      - { eval_time: 12m, alertname: QuorateManyKeyspacesUnavailable }
      - { eval_time: 12m, alertname: QuorateKeyspaceUnderReplicated }
      - eval_time: 16m
        alertname: QuorateKeyspaceUnderReplicated
        exp_alerts:
          - exp_labels: { job: quorate, keyspace: blog, severity: warning }
            exp_annotations:
              summary: "quorate: keyspace blog is under-replicated"
              description: "The keyspace is serving, but has fewer reachable replicas than its replica count. Restart or replace the unreachable members, or add a member."
      - eval_time: 22m
        alertname: QuorateKeyspaceUnavailable
        exp_alerts:
          - exp_labels: { job: quorate, keyspace: blog, severity: critical }
            exp_annotations:
              summary: "quorate: keyspace blog is unavailable"
              description: "The keyspace has no leader, no quorum or no reachable replica. Run 'quorate ctl diagnose' to see which members it needs."
      - eval_time: 22m
        alertname: QuorateManyKeyspacesUnavailable
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: "quorate: 500 keyspaces are unavailable"
              description: "QuorateKeyspaceUnavailable names at most 100 keyspaces. Run 'quorate ctl keyspace list' to see all of them."
  # Member a runs a second cluster from minute 11 on. It has repaired damage before its first scrape, and b has after a restart.
  - interval: 1m
    input_series:
      - { series: 'etcd_server_is_leader{job="quorate",instance="a"}', values: '0x10 1x40' }
      - { series: 'etcd_server_is_leader{job="quorate",instance="b"}', values: '1x50' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="a"}', values: '0x50' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="b"}', values: '0x10 stale' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="b",Remote="a"}', values: '0x50' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="b",Remote="b"}', values: '0x50' }
      - { series: 'quorate_peer_refused{job="quorate",instance="b",Remote="a",by="local",reason="data_directory"}', values: '_x11 1x40' }
      - { series: 'quorate_operation_pending{job="quorate",instance="b",operation="member_removal",subject="a"}', values: '1x50' }
      - { series: 'quorate_peer_clock_offset_seconds{job="quorate",instance="b",Remote="a"}', values: '0x10 60x40' }
      - { series: 'quorate_storage_repairs_total{job="quorate",instance="a",kind="entry"}', values: '1x200' }
      - { series: 'quorate_storage_repairs_total{job="quorate",instance="b",kind="entry"}', values: '0x20 1x180' }
      - { series: 'process_start_time_seconds{job="quorate",instance="b"}', values: '0x99 6000x100' }
    alert_rule_test:
      - { eval_time: 10m, alertname: QuorateSeveralLeaders }
      - eval_time: 35m
        alertname: QuorateSeveralLeaders
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: "quorate: 2 members are leaders at once"
              description: "Clients may see different data on different members. Run 'quorate ctl diagnose' with all endpoints, and delete no data directory."
      - { eval_time: 10m, alertname: QuorateMemberListsDiffer }
      - eval_time: 35m
        alertname: QuorateMemberListsDiffer
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: "quorate: the members have different member lists"
              description: "A member has missed a membership change, or runs a cluster of its own. Run 'quorate ctl diagnose' with all endpoints."
      - { eval_time: 10m, alertname: QuorateMemberRefused }
      - eval_time: 35m
        alertname: QuorateMemberRefused
        exp_alerts:
          - exp_labels: { job: quorate, Remote: a, reason: data_directory, severity: critical }
            exp_annotations:
              summary: "quorate: member a was refused by a peer (data_directory)"
              description: "The member has not connected to that peer since. Run 'quorate ctl diagnose' for the remedy."
      - { eval_time: 10m, alertname: QuorateOperationPending }
      - eval_time: 35m
        alertname: QuorateOperationPending
        exp_alerts:
          - exp_labels: { job: quorate, operation: member_removal, subject: a, severity: warning }
            exp_annotations:
              summary: "quorate: member_removal of a is not finished"
              description: "Run 'quorate ctl diagnose' to see what the operation needs."
      - { eval_time: 10m, alertname: QuorateClockOffset }
      - eval_time: 35m
        alertname: QuorateClockOffset
        exp_alerts:
          - exp_labels: { job: quorate, severity: warning }
            exp_annotations:
              summary: "quorate: the members' clocks differ"
              description: "Certificates and JWTs may appear expired or not yet valid. Run 'quorate ctl diagnose' to see which members differ."
      - eval_time: 10m
        alertname: QuorateStorageRepaired
        exp_alerts:
          - exp_labels: { job: quorate, instance: a, severity: warning }
            exp_annotations:
              summary: "Member a has repaired damaged data"
              description: "No data is lost, but the member's disk may be failing. Check the disk."
      - { eval_time: 90m, alertname: QuorateStorageRepaired }
      - eval_time: 110m
        alertname: QuorateStorageRepaired
        exp_alerts:
          - exp_labels: { job: quorate, instance: b, severity: warning }
            exp_annotations:
              summary: "Member b has repaired damaged data"
              description: "No data is lost, but the member's disk may be failing. Check the disk."
      - { eval_time: 170m, alertname: QuorateStorageRepaired }
  - interval: 1m
    input_series:
      - { series: 'quorate_migration_source{job="q",keyspace="written",state="written"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="writable",state="writable"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="differs",state="differs"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="clients",state="clients"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="unchecked",state="unchecked"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="nospace",state="nospace"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="taken",state="taken"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="left-fenced",state="left-fenced"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="fenced",state="fenced"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="refenced",state="refenced"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="unreachable",state="unreachable"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="rare",state="clients"}', values: '1 stale' }
      - { series: 'quorate_migration_source{job="q",keyspace="rare",state="fenced"}', values: '1x10' }
      - { series: 'quorate_migration_source{job="q",keyspace="stopped",state="clients"}', values: '1x5 stale' }
      - { series: 'quorate_migration_source{job="q",keyspace="stopped",state="unreachable"}', values: '_x6 1x4' }
      - { series: 'quorate_migration_lag_seconds{job="q",keyspace="late"}', values: '6x10' }
      - { series: 'quorate_migration_lag_seconds{job="q",keyspace="copied"}', values: '60x7 0x3' }
      - { series: 'quorate_migration_phase{job="q",keyspace="other",phase="diverged"}', values: '1x10' }
      - { series: 'quorate_migration_phase{job="q",keyspace="late",phase="following"}', values: '1x10' }
      - { series: 'quorate_migration_unfollowed_keyspaces{job="q"}', values: '2x10' }
    promql_expr_test:
      - expr: count by (alertname, keyspace) (ALERTS{alertstate="firing", job="q"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="QuorateStandbyIncomplete"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationTwoWriters",keyspace="written"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationTwoWriters",keyspace="writable"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationTwoWriters",keyspace="differs"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationSourceRunning",keyspace="clients"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationSourceRunning",keyspace="unchecked"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationSourceAlarm",keyspace="nospace"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationSourceAlarm",keyspace="taken"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationSourceAlarm",keyspace="left-fenced"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationBehind",keyspace="late"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationDiverged",keyspace="other"}', value: 1 }
          - { labels: '{alertname="QuorateMigrationSourceRunning",keyspace="rare"}', value: 1 }
  # All members are connected, but the WAL of one hangs.
  - interval: 1m
    input_series:
      - { series: 'etcd_network_active_peers{job="quorate",instance="a",Local="a",Remote="b"}', values: '1x10' }
      - { series: 'etcd_network_active_peers{job="quorate",instance="a",Local="a",Remote="c"}', values: '1x10' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="a"}', values: '0x10' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="b"}', values: '0x10' }
      - { series: 'quorate_member_is_learner{job="quorate",instance="a",Remote="c"}', values: '0x10' }
      - { series: 'quorate_member_counts_towards_quorum{job="quorate",instance="a",Remote="c"}', values: '1x4 0x5' }
      - { series: 'quorate_out_of_service{job="quorate",instance="c",cause="disk"}', values: '_x5 1x5' }
    alert_rule_test:
      - { eval_time: 4m, alertname: QuorateQuorumAtRisk }
      - eval_time: 9m
        alertname: QuorateQuorumAtRisk
        exp_alerts:
          - exp_labels: { job: quorate, severity: critical }
            exp_annotations:
              summary: "quorate: the cluster cannot tolerate another member failure"
              description: "Losing one more voting member leaves the cluster without a quorum, unless it has lost it already. Restart or replace the members that are unreachable or sync nothing."
      - eval_time: 9m
        alertname: QuorateMemberOutOfService
        exp_alerts:
          - exp_labels: { job: quorate, instance: c, severity: warning }
            exp_annotations:
              summary: "Member c cannot serve its clients by itself"
              description: "It forwards their calls while it reaches a member that can. Run 'quorate ctl diagnose'."
  # A tenant is full, and a certificate has two days left.
  - interval: 1m
    input_series:
      - { series: 'quorate_keyspace_alarms{job="quorate",instance="a",keyspace="full"}', values: '1x20' }
      - { series: 'quorate_keyspace_alarms{job="quorate",instance="a",keyspace="free"}', values: '0x20' }
      - { series: 'quorate_certificate_expiring{job="quorate",instance="a",certificate="peer-port",keyspace="default"}', values: '1x20' }
      - { series: 'quorate_certificate_expiring{job="quorate",instance="a",certificate="client-port",keyspace="default"}', values: '0x20' }
      - { series: 'quorate_certificate_expiry_timestamp_seconds{job="quorate",instance="a",certificate="peer-port",keyspace="default"}', values: '173700x20' }
      - { series: 'quorate_certificate_expiry_timestamp_seconds{job="quorate",instance="a",certificate="client-port",keyspace="default"}', values: '9000000x20' }
    alert_rule_test:
      - eval_time: 15m
        alertname: QuorateKeyspaceAlarm
        exp_alerts:
          - exp_labels: { job: quorate, keyspace: full, severity: critical }
            exp_annotations:
              summary: "quorate: keyspace full has an alarm"
              description: "The keyspace refuses some or all requests. Run 'quorate ctl --keyspace=root@full diagnose'."
      - eval_time: 15m
        alertname: QuorateCertificateExpiring
        exp_alerts:
          - exp_labels: { job: quorate, certificate: peer-port, keyspace: default, severity: warning }
            exp_annotations:
              summary: "quorate: a peer-port certificate expires in 2d 0h 0m 0s"
              description: "Run 'quorate ctl diagnose' to see which one. See docs/operate/incidents.md."
