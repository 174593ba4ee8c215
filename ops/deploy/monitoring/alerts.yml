# Prometheus alert rules for Cairn. They expect the nodes in the scrape job "cairn", and a backup agent in "cairn-backup".
# Page for severity "critical". The pages named in the descriptions are in Cairn's ops/docs.
groups:
  - name: cairn-availability
    rules:
      - alert: CairnNodeDown
        expr: up{job="cairn"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: Start the node, or replace it (membership.md). If it runs, check listen.http and the scraper's token.

      - alert: CairnNoNodeUp
        expr: absent(up{job="cairn"} == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No Cairn node can be scraped
          description: The cluster is down or unmonitored. Run `cairn cluster status`.

      - alert: CairnShardHasNoLeader
        expr: max by (job, shard) (cairn_raft_is_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Shard {{ $labels.shard }} has no leader with a quorum"
          description: Its journals accept no writes. Bring back a majority of the nodes (troubleshooting.md, "Majority lost").

      - alert: CairnNodeNotReady
        expr: cairn_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: Its /readyz and `cairn cluster status` give the reasons (monitoring.md, "Readiness reasons").

      # The average also catches a link that flaps.
      - alert: CairnPeerUnreachable
        expr: count by (job, peer) (avg_over_time(cairn_peer_reachable[2m]) < 0.75 and cairn_peer_reachable)
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.peer }} is unreachable from {{ $value }} of its peers"
          description: Another failure may halt the cluster. `cairn cluster status` says whether the node or a link is down.

      - alert: CairnNodeRestarting
        expr: resets(cairn_uptime_seconds[30m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in 30 minutes"
          description: A node exits when a write, an fsync or a required read fails. Its log has the cause.

      - alert: CairnLeaderFlapping
        expr: max by (job, shard) (increase(cairn_raft_leader_changes_total[15m])) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Shard {{ $labels.shard }} changes its leader often"
          description: Look for network problems or a stalling disk (troubleshooting.md, "Slow links or slow disks").

      - alert: CairnFollowerFallingBehind
        expr: cairn_replication_lag_entries > 1000 and deriv(cairn_replication_lag_entries[5m]) >= 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} lacks {{ $value }} entries of shard {{ $labels.shard }}"
          description: Losing another node may halt the shard (troubleshooting.md, "A follower does not catch up").

  - name: cairn-data
    rules:
      - alert: CairnCorruption
        expr: cairn_corruption_detected_total > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} found corrupt data or a diverged replica"
          description: Read its log and check the disk (troubleshooting.md, "Corrupt state store" and "Replicas diverge").

      - alert: CairnStoreNotRepaired
        expr: cairn_store_corrupt == 1
        for: 1h
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has not repaired the state store of shard {{ $labels.shard }}"
          description: Its log says why (troubleshooting.md, "Corrupt state store").

      # The node ids of the last day that are no longer members. A node that repairs itself gets a new one.
      # The last condition keeps it quiet while at most one node is scraped, whose own id no peer then reports.
      - alert: CairnNodeIdsChanging
        expr: >-
          count by (job) (
            count by (job, peer) (count_over_time(cairn_peer_reachable[1d])) unless count by (job, peer) (cairn_peer_reachable)
          ) >= 2 and count by (job) (cairn_peer_reachable) > 2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} node ids have left the cluster within a day"
          description: If nobody removed or replaced them, a node keeps repairing itself. Its log names the damage; check its disk.

      - alert: CairnClockSkew
        expr: abs(cairn_clock_skew_seconds) >= 2
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} away from the others"
          description: Synchronize it, for example with NTP. The cluster tolerates only one wrong clock of three or more.

      - alert: CairnReadOnly
        expr: cairn_read_only == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} rejects writes, because disks are nearly full"
          description: Free or add disk space (troubleshooting.md, "Disk nearly full").

      - alert: CairnDiskUsageHigh
        expr: 1 - cairn_disk_free_bytes / cairn_disk_capacity_bytes >= 0.8
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: Add space or delete events. Compactions and repairs need room for a second copy of the data.

      # The long window ignores the swings of compaction. The short one notices a sudden rise sooner.
      - alert: CairnDiskFillingUp
        expr: >-
          predict_linear(cairn_disk_free_bytes[1d], 7 * 24 * 3600) < cairn_disk_read_only_below_bytes
          or predict_linear(cairn_disk_free_bytes[6h], 24 * 3600) < cairn_disk_read_only_below_bytes
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} will run out of space for writes within a week"
          description: Add space or delete events. Writes stop at disk.read_only_below_bytes.

      - alert: CairnReclaimStalled
        expr: cairn_journals_to_reclaim > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not keep up with removing deleted events"
          description: Flushes leave too little time for it, and no major compaction starts meanwhile. Lower the write rate.

  - name: cairn-load
    rules:
      - alert: CairnSlowFsync
        expr: histogram_quantile(0.99, rate(cairn_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The 99th percentile of fsync on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Every write waits for fsync on a quorum. Check the disk, and what else uses it.

      - alert: CairnOverloaded
        expr: rate(cairn_overloaded_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} rejects commands as overloaded"
          description: Too many are in flight, or a shard commits slowly. Check fsync latency and the quorum before raising a limit.

      - alert: CairnWritersFenced
        expr: sum by (job) (rate(cairn_fenced_writes_total[5m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Writers keep fencing each other
          description: Two processes probably run the same persistent actors.

  - name: cairn-configuration
    rules:
      - alert: CairnConfigFileInvalid
        expr: cairn_config_file_invalid == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.files }} files of {{ $labels.instance }} are invalid"
          description: The node keeps their old contents, but cannot restart. Its log names the problem.

      - alert: CairnCertificateExpiring
        expr: cairn_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Replace tls.cert_file and its key. The node reloads them (security.md, "Reloaded files").

  - name: cairn-consumers
    rules:
      # A group's series move to another node with its coordinator.
      - alert: CairnConsumerLag
        expr: max by (job, group) (cairn_consumer_lag_seconds) > 300
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Consumer group {{ $labels.group }} is {{ $value | humanizeDuration }} behind"
          description: Run `cairn consumer show` for its members and last error (consumers.md).

      - alert: CairnConsumerParked
        expr: max by (job, group) (cairn_consumer_parked_ids) > 0
        labels:
          severity: warning
        annotations:
          summary: "Consumer group {{ $labels.group }} has {{ $value }} parked ids"
          description: Their events wait, and the group stops at its limit. Fix the cause, then run `cairn consumer retry` or `skip` (consumers.md).

      - alert: CairnConsumerPaused
        expr: max by (job, group) (cairn_consumer_paused) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Consumer group {{ $labels.group }} is paused"
          description: An operator or a restore has paused it, and `cairn consumer show` says which. After a restore, repair its read models first. Then run `cairn consumer resume` (consumers.md).

  - name: cairn-backup
    rules:
      - alert: CairnRestorePointOld
        expr: cairn_backup_agent_restore_point_age_seconds > 600
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The last restore point is {{ $value | humanizeDuration }} old"
          description: A restore would lose the writes since then. The agent's log has the cause (backup.md).

      - alert: CairnBackupAgentDown
        expr: up{job="cairn-backup"} == 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "The backup agent at {{ $labels.instance }} cannot be scraped"
          description: No restore points are taken while it is down. Start `cairn backup run` with --listen-http.

      # `up` itself disappears when service discovery drops the target. Delete this rule if you run no agent.
      - alert: CairnBackupAgentAbsent
        expr: absent(up{job="cairn-backup"})
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: Prometheus knows no backup agent
          description: The cluster is not backed up, or its backup is unmonitored. Check the agent and the scrape job "cairn-backup".

      - alert: CairnBackupObjectsLost
        expr: cairn_backup_agent_losses_total > 0
        labels:
          severity: warning
        annotations:
          summary: Objects have disappeared from the backup archive
          description: Older restore points may be lost. Run `cairn backup ls`, stop what deletes them, and restart the agent.

      - alert: CairnBackupGaps
        expr: increase(cairn_backup_agent_gaps_total[6h]) > 2
        labels:
          severity: warning
        annotations:
          summary: The backup agent repeatedly needs a new base
          description: The cluster drops entries before they are stored, so the target is too slow for the write rate (backup.md).
