# Cases for alerts.yml: `promtool test rules alerts.test.yml`. Samples are one minute apart.
rule_files:
  - alerts.yml

tests:
  - name: a restart is quiet, a node that stays down is reported, and so is the last one
    interval: 1m
    input_series:
      - series: up{job="cairn", instance="a"}
        values: 1 0 1x8 0x20
      - series: up{job="cairn", instance="b"}
        values: 1x19 0x10
    alert_rule_test:
      - { eval_time: 2m, alertname: CairnNodeDown, exp_alerts: [] }
      - eval_time: 15m
        alertname: CairnNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, instance: a }
            exp_annotations:
              summary: a cannot be scraped
              description: Start the node, or replace it (membership.md). If it runs, check listen.http and the scraper's token.
      - { eval_time: 15m, alertname: CairnNoNodeUp, exp_alerts: [] }
      - eval_time: 22m
        alertname: CairnNoNodeUp
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No Cairn node can be scraped
              description: The cluster is down or unmonitored. Run `cairn cluster status`.

  - name: a failover is quiet, and a shard that stays without a leader is not
    interval: 1m
    input_series:
      - series: cairn_raft_is_leader{job="cairn", instance="a", shard="0"}
        values: 1 0x10
      - series: cairn_raft_is_leader{job="cairn", instance="b", shard="0"}
        values: 0 0 1 1 0x7
      - series: cairn_raft_is_leader{job="cairn", instance="a", shard="1"}
        values: 1x11
    alert_rule_test:
      - { eval_time: 2m, alertname: CairnShardHasNoLeader, exp_alerts: [] }
      - eval_time: 6m
        alertname: CairnShardHasNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn, shard: "0" }
            exp_annotations:
              summary: Shard 0 has no leader with a quorum
              description: Its journals accept no writes. Bring back a majority of the nodes (troubleshooting.md, "Majority lost").

  - name: one repair is quiet, and a second is not
    interval: 1m
    input_series:
      - series: cairn_peer_reachable{job="cairn", instance="a", peer="2"}
        values: 1x40
      - series: cairn_peer_reachable{job="cairn", instance="b", peer="1"}
        values: 1x40
      - series: cairn_peer_reachable{job="cairn", instance="a", peer="3"}
        values: 1x4 stale
      - series: cairn_peer_reachable{job="cairn", instance="a", peer="4"}
        values: _x5 1x14 stale
      - series: cairn_peer_reachable{job="cairn", instance="a", peer="5"}
        values: _x20 1x20
    alert_rule_test:
      - { eval_time: 19m, alertname: CairnNodeIdsChanging, exp_alerts: [] }
      - eval_time: 30m
        alertname: CairnNodeIdsChanging
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn }
            exp_annotations:
              summary: 2 node ids have left the cluster within a day
              description: If nobody removed or replaced them, a node keeps repairing itself. Its log names the damage; check its disk.

  - name: a lost peer gives one alert, which ends when it is removed
    interval: 1m
    input_series:
      - series: cairn_peer_reachable{job="cairn", instance="a", peer="3"}
        values: 1 0x9 stale
      - series: cairn_peer_reachable{job="cairn", instance="b", peer="3"}
        values: 1 0x9 stale
      - series: cairn_peer_reachable{job="cairn", instance="a", peer="2"}
        values: 1 0 1x12
    alert_rule_test:
      - { eval_time: 3m, alertname: CairnPeerUnreachable, exp_alerts: [] }
      - eval_time: 5m
        alertname: CairnPeerUnreachable
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, peer: "3" }
            exp_annotations:
              summary: Node 3 is unreachable from 2 of its peers
              description: Another failure may halt the cluster. `cairn cluster status` says whether the node or a link is down.
      - { eval_time: 11m, alertname: CairnPeerUnreachable, exp_alerts: [] }

  - name: a flapping link is reported
    interval: 1m
    input_series:
      - series: cairn_peer_reachable{job="cairn", instance="a", peer="2"}
        values: 1 0 1 0 1 0 1 0 1
    alert_rule_test:
      - eval_time: 8m
        alertname: CairnPeerUnreachable
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, peer: "2" }
            exp_annotations:
              summary: Node 2 is unreachable from 1 of its peers
              description: Another failure may halt the cluster. `cairn cluster status` says whether the node or a link is down.

  - name: a node has five minutes to become ready
    interval: 1m
    input_series:
      - series: cairn_ready{job="cairn", instance="a"}
        values: 0x10
      - series: cairn_ready{job="cairn", instance="b"}
        values: 0 0 0 1x7
    alert_rule_test:
      - { eval_time: 4m, alertname: CairnNodeNotReady, exp_alerts: [] }
      - eval_time: 6m
        alertname: CairnNodeNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, instance: a }
            exp_annotations:
              summary: a is not ready
              description: Its /readyz and `cairn cluster status` give the reasons (monitoring.md, "Readiness reasons").

  - name: only the node with the wrong clock is named
    interval: 1m
    input_series:
      - series: cairn_clock_skew_seconds{job="cairn", instance="a"}
        values: 0.3x5
      - series: cairn_clock_skew_seconds{job="cairn", instance="b"}
        values: -90x5
    alert_rule_test:
      - eval_time: 2m
        alertname: CairnClockSkew
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, instance: b }
            exp_annotations:
              summary: The clock of b is 1m 30s away from the others
              description: Synchronize it, for example with NTP. The cluster tolerates only one wrong clock of three or more.

  - name: a follower that is catching up is quiet
    interval: 1m
    input_series:
      - series: cairn_replication_lag_entries{job="cairn", instance="a", shard="0", node="2"}
        values: 90000-1000x20
      - series: cairn_replication_lag_entries{job="cairn", instance="a", shard="0", node="3"}
        values: 2000+100x20
    alert_rule_test:
      - eval_time: 15m
        alertname: CairnFollowerFallingBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, instance: a, shard: "0", node: "3" }
            exp_annotations:
              summary: Node 3 lacks 3500 entries of shard 0
              description: Losing another node may halt the shard (troubleshooting.md, "A follower does not catch up").

  - name: corruption is reported at once
    interval: 1m
    input_series:
      - series: cairn_corruption_detected_total{job="cairn", instance="a"}
        values: 0 0 1
    alert_rule_test:
      - { eval_time: 1m, alertname: CairnCorruption, exp_alerts: [] }
      - eval_time: 2m
        alertname: CairnCorruption
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn, instance: a }
            exp_annotations:
              summary: a found corrupt data or a diverged replica
              description: Read its log and check the disk (troubleshooting.md, "Corrupt state store" and "Replicas diverge").

  # Both have 4 GiB free, and stop writing at 512 MiB. The first loses 400 MiB a day, and so stops after 9 days.
  - name: a disk that fills slowly is reported a week before writes stop
    interval: 5m
    input_series:
      - series: cairn_disk_free_bytes{job="cairn", instance="a"}
        values: 4294967296-1456355x620
      - series: cairn_disk_free_bytes{job="cairn", instance="b"}
        values: 4294967296x620
      - series: cairn_disk_read_only_below_bytes{job="cairn", instance="a"}
        values: 536870912x620
      - series: cairn_disk_read_only_below_bytes{job="cairn", instance="b"}
        values: 536870912x620
    alert_rule_test:
      - { eval_time: 46h, alertname: CairnDiskFillingUp, exp_alerts: [] }
      - eval_time: 49h
        alertname: CairnDiskFillingUp
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, instance: a }
            exp_annotations:
              summary: a will run out of space for writes within a week
              description: Add space or delete events. Writes stop at disk.read_only_below_bytes.

  - name: a disk is reported at 80 %, and again when it is read-only
    interval: 1m
    input_series:
      - series: cairn_disk_free_bytes{job="cairn", instance="a"}
        values: 150x120
      - series: cairn_disk_free_bytes{job="cairn", instance="b"}
        values: 210x120
      - series: cairn_disk_capacity_bytes{job="cairn", instance="a"}
        values: 1000x120
      - series: cairn_disk_capacity_bytes{job="cairn", instance="b"}
        values: 1000x120
      - series: cairn_read_only{job="cairn", instance="a"}
        values: 0x100 1x20
    alert_rule_test:
      - eval_time: 90m
        alertname: CairnDiskUsageHigh
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, instance: a }
            exp_annotations:
              summary: The disk of a is 85% full
              description: Add space or delete events. Compactions and repairs need room for a second copy of the data.
      - { eval_time: 90m, alertname: CairnReadOnly, exp_alerts: [] }
      - eval_time: 110m
        alertname: CairnReadOnly
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn, instance: a }
            exp_annotations:
              summary: a rejects writes, because disks are nearly full
              description: Free or add disk space (troubleshooting.md, "Disk nearly full").

  - name: a certificate is reported 14 days before it expires
    interval: 1m
    input_series:
      - series: cairn_tls_certificate_expiry_timestamp_seconds{job="cairn", instance="a"}
        values: 864000
      - series: cairn_tls_certificate_expiry_timestamp_seconds{job="cairn", instance="b"}
        values: 2592000
    alert_rule_test:
      - eval_time: 0m
        alertname: CairnCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, instance: a }
            exp_annotations:
              summary: The TLS certificate of a expires in 10d 0h 0m 0s
              description: Replace tls.cert_file and its key. The node reloads them (security.md, "Reloaded files").

  - name: a backup that stops making restore points is reported, also if the agent dies
    interval: 1m
    input_series:
      - series: cairn_backup_agent_restore_point_age_seconds{job="cairn-backup", instance="agent"}
        values: 5x9 0+60x20 stale
      - series: up{job="cairn-backup", instance="agent"}
        values: 1x30 0x15
    alert_rule_test:
      - { eval_time: 20m, alertname: CairnRestorePointOld, exp_alerts: [] }
      - eval_time: 30m
        alertname: CairnRestorePointOld
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn-backup, instance: agent }
            exp_annotations:
              summary: The last restore point is 20m 0s old
              description: A restore would lose the writes since then. The agent's log has the cause (backup.md).
      - { eval_time: 30m, alertname: CairnBackupAgentDown, exp_alerts: [] }
      - eval_time: 45m
        alertname: CairnBackupAgentDown
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn-backup, instance: agent }
            exp_annotations:
              summary: The backup agent at agent cannot be scraped
              description: No restore points are taken while it is down. Start `cairn backup run` with --listen-http.

  - name: a backup agent whose scrape target disappears is reported, and so are lost objects
    interval: 1m
    input_series:
      - series: up{job="cairn-backup", instance="agent"}
        values: 1x20 stale
      - series: cairn_backup_agent_losses_total{job="cairn-backup", instance="agent"}
        values: 0x9 2x10 stale
    alert_rule_test:
      - { eval_time: 5m, alertname: CairnBackupObjectsLost, exp_alerts: [] }
      - eval_time: 15m
        alertname: CairnBackupObjectsLost
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn-backup, instance: agent }
            exp_annotations:
              summary: Objects have disappeared from the backup archive
              description: Older restore points may be lost. Run `cairn backup ls`, stop what deletes them, and restart the agent.
      - { eval_time: 25m, alertname: CairnBackupAgentAbsent, exp_alerts: [] }
      - eval_time: 35m
        alertname: CairnBackupAgentAbsent
        exp_alerts:
          - exp_labels: { severity: critical, job: cairn-backup }
            exp_annotations:
              summary: Prometheus knows no backup agent
              description: The cluster is not backed up, or its backup is unmonitored. Check the agent and the scrape job "cairn-backup".

  - name: a consumer group's lag is reported although its coordinator moves, and so are parked ids
    interval: 1m
    input_series:
      - series: cairn_consumer_lag_seconds{job="cairn", instance="one", group="billing"}
        values: 0x4 600x6 stale
      - series: cairn_consumer_lag_seconds{job="cairn", instance="two", group="billing"}
        values: _x11 600x20
      - series: cairn_consumer_parked_ids{job="cairn", instance="two", group="billing"}
        values: 0x14 2x10
    alert_rule_test:
      - { eval_time: 12m, alertname: CairnConsumerLag, exp_alerts: [] }
      - { eval_time: 12m, alertname: CairnConsumerParked, exp_alerts: [] }
      - eval_time: 17m
        alertname: CairnConsumerLag
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, group: billing }
            exp_annotations:
              summary: Consumer group billing is 10m 0s behind
              description: Run `cairn consumer show` for its members and last error (consumers.md).
      - eval_time: 17m
        alertname: CairnConsumerParked
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, group: billing }
            exp_annotations:
              summary: Consumer group billing has 2 parked ids
              description: Their events wait, and the group stops at its limit. Fix the cause, then run `cairn consumer retry` or `skip` (consumers.md).

  - name: a short pause of a consumer group is not reported, and a long one is although its coordinator moves
    interval: 1m
    input_series:
      - series: cairn_consumer_paused{job="cairn", instance="one", group="billing"}
        values: 1x9 stale
      - series: cairn_consumer_paused{job="cairn", instance="two", group="billing"}
        values: _x10 1x9 0x5
      - series: cairn_consumer_paused{job="cairn", instance="one", group="mail"}
        values: 1x9 0x15
    alert_rule_test:
      - { eval_time: 9m, alertname: CairnConsumerPaused, exp_alerts: [] }
      - eval_time: 17m
        alertname: CairnConsumerPaused
        exp_alerts:
          - exp_labels: { severity: warning, job: cairn, group: billing }
            exp_annotations:
              summary: Consumer group billing is paused
              description: An operator or a restore has paused it, and `cairn consumer show` says which. After a restore, repair its read models first. Then run `cairn consumer resume` (consumers.md).
      - { eval_time: 22m, alertname: CairnConsumerPaused, exp_alerts: [] }
