# Prometheus alerting rules, explained in docs/operate/monitoring.md. The name of the scrape job must contain "quorate" or "etcd".
groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: etcd_server_has_leader{job=~".*(etcd|quorate).*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.instance }} has no leader"
          description: "The member cannot serve writes or linearizable reads. Check that a majority of the members are running and can reach each other at their peer URLs."
      - alert: QuorateDown
        expr: max by (job) (up{job=~".*(etcd|quorate).*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: Prometheus cannot scrape any member"
          description: "Either all members are down, or Prometheus cannot reach them. See docs/concepts/failures.md."
      # Uses the members' peer connections, because a lost member may also have disappeared from Prometheus' targets.
      - alert: QuorateQuorumAtRisk
        expr: |
          count by (job) (
            (
              max by (job, Remote) (etcd_network_active_peers{job=~".*(etcd|quorate).*"}) == 0
                or min by (job, Remote) (quorate_member_counts_towards_quorum) == 0
            ) unless on (job, Remote) quorate_member_is_learner == 1
          ) >= floor((max by (job) (count by (job, instance) (quorate_member_is_learner == 0)) - 1) / 2)
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: the cluster cannot tolerate another member failure"
          description: "Losing one more voting member leaves the cluster without a quorum, unless it has lost it already. Restart or replace the members that are unreachable or sync nothing."
      - alert: QuorateMemberDown
        expr: max by (job, Remote) (etcd_network_active_peers{job=~".*(etcd|quorate).*"}) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.Remote }} is unreachable from all other members"
          description: "Restart the member, or replace it as described in docs/recovery/one-member.md."
      - alert: QuorateSeveralLeaders
        expr: sum by (job) (etcd_server_is_leader{job=~".*(etcd|quorate).*"}) > 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} members are leaders at once"
          description: "Clients may see different data on different members. Run 'quorate ctl diagnose' with all endpoints, and delete no data directory."
      - alert: QuorateMemberListsDiffer
        expr: |
          count by (job) (
            count_values by (job, Remote) ("learner", quorate_member_is_learner)
              < on (job) group_left count by (job) (count by (job, instance) (quorate_member_is_learner))
          )
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: the members have different member lists"
          description: "A member has missed a membership change, or runs a cluster of its own. Run 'quorate ctl diagnose' with all endpoints."
      - alert: QuorateMemberRefused
        expr: max by (job, Remote, reason) (quorate_peer_refused{by="local"})
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.Remote }} was refused by a peer ({{ $labels.reason }})"
          description: "The member has not connected to that peer since. Run 'quorate ctl diagnose' for the remedy."
      - alert: QuorateOperationPending
        expr: |
          max by (job, operation, subject) (
            quorate_operation_pending
              unless on (job, instance) (etcd_server_has_leader == 0 and on (job) etcd_server_has_leader == 1)
          )
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.operation }} of {{ $labels.subject }} is not finished"
          description: "Run 'quorate ctl diagnose' to see what the operation needs."
      - alert: QuorateClockOffset
        expr: max by (job) (quorate_peer_clock_offset_seconds) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the members' clocks differ"
          description: "Certificates and JWTs may appear expired or not yet valid. Run 'quorate ctl diagnose' to see which members differ."
      - alert: QuorateAlarm
        expr: max by (job, alarm_type, server_id) (etcd_debugging_server_alarms{job=~".*(etcd|quorate).*"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: member {{ $labels.server_id }} has a {{ $labels.alarm_type }} alarm"
          description: "NOSPACE means that writes that add data are refused; see docs/operate/disk-full.md. CORRUPT means that the member's data differs from that of the other members; keep a copy of its data directory, and run 'quorate ctl diagnose'."
      - alert: QuorateKeyspaceAlarm
        expr: max by (job, keyspace) (quorate_keyspace_alarms) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: keyspace {{ $labels.keyspace }} has an alarm"
          description: "The keyspace refuses some or all requests. Run 'quorate ctl --keyspace=root@{{ $labels.keyspace }} diagnose'."
      - alert: QuorateCertificateExpiring
        expr: |
          min by (job, certificate, keyspace) (
            quorate_certificate_expiry_timestamp_seconds and quorate_certificate_expiring == 1
          ) - time()
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: a {{ $labels.certificate }} certificate expires in {{ $value | humanizeDuration }}"
          description: "Run 'quorate ctl diagnose' to see which one. See docs/operate/incidents.md."
      - alert: QuorateDiskFull
        expr: max by (job, instance, file) (quorate_disk_full) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.instance }}: the disk that holds its {{ $labels.file }} is full"
          description: "The member refuses writes that add data, and resumes by itself once there is space. See docs/operate/disk-full.md."
      - alert: QuorateMemberOutOfService
        expr: count by (job, instance) (quorate_out_of_service)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} cannot serve its clients by itself"
          description: "It forwards their calls while it reaches a member that can. Run 'quorate ctl diagnose'."
      - alert: QuorateDiskStalled
        expr: max by (job, instance, file) (quorate_disk_stalled_seconds) > 5
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.instance }}: the disk that holds its {{ $labels.file }} has stalled"
          description: "An operation has not returned for over 5 s. Check the disk, and run 'quorate ctl diagnose'."
      - alert: QuorateStorageDamaged
        expr: max by (job, instance) (quorate_storage_damaged) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.instance }} has damaged data that it cannot repair"
          description: "No other member has supplied a good copy. Run 'quorate ctl diagnose' to see whether a member is unreachable. See docs/recovery/damage.md."
      # A member repairs some damage as it starts, before its first scrape, and increase() does not see that.
      - alert: QuorateStorageRepaired
        expr: |
          sum by (job, instance) (increase(quorate_storage_repairs_total[1h])) > 0
            or sum by (job, instance) (quorate_storage_repairs_total unless last_over_time(quorate_storage_repairs_total[1d] offset 1h)) > 0
            or (sum by (job, instance) (quorate_storage_repairs_total) > 0 and on (job, instance) time() - process_start_time_seconds < 3600)
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} has repaired damaged data"
          description: "No data is lost, but the member's disk may be failing. Check the disk."
      - alert: QuorateSpaceLow
        expr: |
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|quorate).*"}
            / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its storage quota"
          description: "At the quota, writes that add data are refused. Compact the history, delete keys, or raise --quota-backend-bytes."
      - alert: QuorateKeyspaceSpaceLow
        expr: max by (job, keyspace) (quorate_keyspace_bytes / (quorate_keyspace_quota_bytes > 0)) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: keyspace {{ $labels.keyspace }} has used {{ $value | humanizePercentage }} of its storage quota"
          description: "At the quota, this keyspace refuses writes that add data. Compact its history, delete keys, or raise the quota with 'quorate ctl keyspace quota'."
      # Each member reports the keyspaces as it sees them. One that is cut off from the leader sees all of them as lost,
      # so its report is used only while no member has a leader.
      - alert: QuorateKeyspaceUnavailable
        expr: |
          max by (job, keyspace) (
            quorate_keyspace_unhealthy{state!="under-replicated"}
              unless on (job, instance) (etcd_server_has_leader == 0 and on (job) etcd_server_has_leader == 1)
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: keyspace {{ $labels.keyspace }} is unavailable"
          description: "The keyspace has no leader, no quorum or no reachable replica. Run 'quorate ctl diagnose' to see which members it needs."
      # quorate_keyspace_unhealthy names at most 100 keyspaces.
      - alert: QuorateManyKeyspacesUnavailable
        expr: |
          max by (job) (
            sum by (job, instance) (quorate_keyspaces{state!~"healthy|under-replicated"})
              unless on (job, instance) (etcd_server_has_leader == 0 and on (job) etcd_server_has_leader == 1)
          ) > 100
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} keyspaces are unavailable"
          description: "QuorateKeyspaceUnavailable names at most 100 keyspaces. Run 'quorate ctl keyspace list' to see all of them."
      - alert: QuorateKeyspaceUnderReplicated
        expr: |
          max by (job, keyspace) (
            quorate_keyspace_unhealthy{state="under-replicated"}
              unless on (job, instance) (etcd_server_has_leader == 0 and on (job) etcd_server_has_leader == 1)
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: keyspace {{ $labels.keyspace }} is under-replicated"
          description: "The keyspace is serving, but has fewer reachable replicas than its replica count. Restart or replace the unreachable members, or add a member."
      - alert: QuorateSpaceGoneSoon
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|quorate).*"}[4h], 4 * 3600)
            > (etcd_server_quota_backend_bytes > 0)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} is projected to reach its storage quota within 4 hours"
          description: "Find the growing keys with 'quorate ctl du'. Compact the history, delete keys, or raise --quota-backend-bytes."
      - alert: QuorateLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*(etcd|quorate).*"}[15m]) >= 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes"
          description: "Writes pause during each election. The usual causes are a slow disk, a slow network or too little CPU."
      - alert: QuorateSlowDisk
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(etcd|quorate).*"}[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} has a slow disk: WAL fsync p99 is {{ $value | humanizeDuration }}"
          description: "Every write waits for an fsync on a majority of the members. Give the member a dedicated SSD."
      - alert: QuorateMemberImpaired
        expr: max by (job, instance, cause) (quorate_impaired) == 1
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} is clearly slower than another: {{ $labels.cause }}"
          description: "Clients are spared only while the healthy members have a quorum. Run 'quorate ctl diagnose'."
      - alert: QuorateSlowNetwork
        expr: |
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*(etcd|quorate).*"}[5m])) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} has a slow connection to member {{ $labels.To }}: round-trip p99 is {{ $value | humanizeDuration }}"
          description: "Check the network between the members. If the latency is expected, raise --heartbeat-interval and --election-timeout."
      - alert: QuorateFailedProposals
        expr: increase(etcd_server_proposals_failed_total{job=~".*(etcd|quorate).*"}[15m]) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} had {{ $value | humanize }} failed proposals in 15 minutes"
          description: "Writes failed or timed out, and some of them may still have been applied. Check for leader changes, a lost quorum, or a slow disk or network."
      - alert: QuorateFewFiles
        expr: process_open_fds{job=~".*(etcd|quorate).*"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its file descriptors"
          description: "Near the limit, the member refuses new connections. Raise LimitNOFILE, or find the client that leaks connections."
      - alert: QuorateMigrationBehind
        expr: max by (job, keyspace) (quorate_migration_lag_seconds) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} is {{ $value | humanizeDuration }} behind its source"
          description: "Run 'quorate ctl migrate status --all-keyspaces', which shows the cause."
      - alert: QuorateMigrationDiverged
        expr: max by (job, keyspace) (quorate_migration_phase{phase="diverged"}) == 1
        labels: { severity: critical }
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has stopped following its source"
          description: "The source was restored or replaced, or has other data. 'quorate ctl migrate status' shows the evidence."
      - alert: QuorateMigrationTwoWriters
        expr: max by (job, keyspace) (quorate_migration_source{state=~"written|writable|differs"}) == 1
        labels: { severity: critical }
        annotations:
          summary: "The old source of keyspace {{ $labels.keyspace }} accepts writes, or has data that the keyspace lacks"
          description: "Stop the old source and keep its data. 'quorate ctl migrate status' names the revisions."
      - alert: QuorateMigrationSourceRunning
        # A new leader has not seen a rare client yet, so earlier evidence counts while the source runs.
        expr: |
          max by (job, keyspace) (quorate_migration_source{state="unchecked"}) == 1
          or max by (job, keyspace) (max_over_time(quorate_migration_source{state="clients"}[1h])) == 1
          and max by (job, keyspace) (quorate_migration_source{state=~"clients|fenced|writable"}) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The old source of keyspace {{ $labels.keyspace }} still has clients, or cannot be checked"
          description: "Move its clients and stop it. Then run 'quorate ctl migrate finish'."
      - alert: QuorateMigrationSourceAlarm
        expr: max by (job, keyspace) (quorate_migration_source{state=~"nospace|taken|left-fenced"}) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The source of keyspace {{ $labels.keyspace }} may refuse writes"
          description: "Run 'quorate ctl migrate status' before you disarm an alarm there."
      - alert: QuorateStandbyIncomplete
        expr: max by (job) (quorate_migration_unfollowed_keyspaces) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The standby lacks {{ $value }} of its source's keyspaces"
          description: "'quorate ctl migrate status' names the keyspaces and the causes."
      - alert: QuorateBackupLate
        expr: quorate_backup_lag_seconds > 300 or time() - quorate_backup_alive_timestamp_seconds > 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The continuous backup is {{ $value | humanizeDuration }} behind"
          description: "Writes since then are not backed up. Check that 'quorate utl backup run' is running and can reach the cluster and the backup location."
      - alert: QuorateBackupIncomplete
        expr: quorate_backup_keyspace_followed == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} is not being backed up"
          description: "The continuous backup cannot read this keyspace. Run 'quorate utl backup list' on the backup location to see why."
