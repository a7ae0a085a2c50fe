# For Prometheus; docs/monitoring.md says of each what it means and what to do. The job's name is what `job` matches.
groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: etcd_server_has_leader{job=~".*(etcd|quorate).*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} knows no leader" }
      - alert: QuorateDown
        expr: max by (job) (up{job=~".*(etcd|quorate).*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.job }}: no member answers" }
      # What the members say of each other: of one that is gone nobody else may know.
      - alert: QuorateQuorumAtRisk
        expr: |
          count by (job) (
            max by (job, Remote) (etcd_network_active_peers{job=~".*(etcd|quorate).*"}) == 0
              unless on (job, Remote) quorate_member_is_learner == 1
          ) >= floor((max by (job) (count by (job, instance) (quorate_member_is_learner == 0)) - 1) / 2)
        for: 3m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.job }}: one more member lost, and nothing can be written" }
      - alert: QuorateMemberDown
        expr: max by (job, Remote) (etcd_network_active_peers{job=~".*(etcd|quorate).*"}) == 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.job }}: no other member reaches {{ $labels.Remote }}" }
      - alert: QuorateAlarm
        expr: max by (job, alarm_type, server_id) (etcd_debugging_server_alarms{job=~".*(etcd|quorate).*"}) > 0
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.job }}: {{ $labels.alarm_type }} of member {{ $labels.server_id }}" }
      - alert: QuorateDiskFull
        expr: max by (job, instance, file) (quorate_disk_full) == 1
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }}: the disk of its {{ $labels.file }} is full" }
      - alert: QuorateSpaceLow
        expr: |
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|quorate).*"}
            / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota" }
      - alert: QuorateKeyspaceSpaceLow
        expr: max by (job, keyspace) (quorate_keyspace_bytes / (quorate_keyspace_quota_bytes > 0)) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "keyspace {{ $labels.keyspace }} has used {{ $value | humanizePercentage }} of its quota" }
      # Each member reports the keyspaces as it sees them. One that is cut off from the leader sees all of them as lost,
      # so it counts only while no member has a leader.
      - alert: QuorateKeyspaceUnavailable
        expr: |
          max by (job, keyspace) (
            quorate_keyspace_unhealthy{state!="under-replicated"}
              unless on (job, instance) (etcd_server_has_leader == 0 and on (job) etcd_server_has_leader == 1)
          )
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.job }}: keyspace {{ $labels.keyspace }} has lost its quorum or all its replicas" }
      # quorate_keyspace_unhealthy names at most 100 keyspaces.
      - alert: QuorateManyKeyspacesUnavailable
        expr: |
          max by (job) (
            sum by (job, instance) (quorate_keyspaces{state!~"healthy|under-replicated"})
              unless on (job, instance) (etcd_server_has_leader == 0 and on (job) etcd_server_has_leader == 1)
          ) > 100
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.job }}: {{ $value }} keyspaces are unavailable, more than the alerts name" }
      - alert: QuorateKeyspaceUnderReplicated
        expr: |
          max by (job, keyspace) (
            quorate_keyspace_unhealthy{state="under-replicated"}
              unless on (job, instance) (etcd_server_has_leader == 0 and on (job) etcd_server_has_leader == 1)
          )
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.job }}: keyspace {{ $labels.keyspace }} is under-replicated" }
      - alert: QuorateSpaceGoneSoon
        expr: |
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*(etcd|quorate).*"}[4h], 4 * 3600)
            > (etcd_server_quota_backend_bytes > 0)
        for: 30m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} will have used its quota within four hours" }
      - alert: QuorateLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*(etcd|quorate).*"}[15m]) >= 4
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has seen {{ $value | humanize }} new leaders in a quarter of an hour" }
      - alert: QuorateSlowDisk
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*(etcd|quorate).*"}[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }}: one sync in a hundred takes {{ $value | humanizeDuration }} or more" }
      - alert: QuorateSlowNetwork
        expr: |
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*(etcd|quorate).*"}[5m])) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} waits {{ $value | humanizeDuration }} for member {{ $labels.To }}" }
      - alert: QuorateFailedProposals
        expr: increase(etcd_server_proposals_failed_total{job=~".*(etcd|quorate).*"}[15m]) > 5
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }}: {{ $value | humanize }} writes were not decided" }
      - alert: QuorateFewFiles
        expr: process_open_fds{job=~".*(etcd|quorate).*"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its file descriptors" }
      - alert: QuorateBackupLate
        expr: quorate_backup_lag_seconds > 300 or time() - quorate_backup_alive_timestamp_seconds > 300
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The backup is {{ $value | humanizeDuration }} behind" }
      - alert: QuorateBackupIncomplete
        expr: quorate_backup_keyspace_followed == 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Keyspace {{ $labels.keyspace }} is not being backed up" }
