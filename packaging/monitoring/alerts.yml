# Prometheus alert rules for the scrape job `corering` (docs/operations.md#alerts).
groups:
  - name: corering
    rules:
      - alert: CoreringIsDown
        expr: up{job="corering"} == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Prometheus cannot reach the server." }
      - alert: CoreringRefusesWrites
        expr: corering_refuses_writes == 1
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "Writes are refused, because a disk is full or faulty, the cluster has no quorum, a script runs too long, or a move from Redis has stopped." }
      - alert: CoreringLostItsSource
        expr: corering_source_link_down == 1
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "The copy of the Redis server is stale. See master_link_error in INFO replication." }
      - alert: CoreringDiskIsFullTomorrow
        expr: predict_linear(corering_disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: { severity: warning }
        annotations: { summary: "At this rate the disk is full within a day." }
      - alert: CoreringFoundDamage
        expr: corering_damaged_blocks > 0 or corering_cluster_damaged_replicas > 0
        labels: { severity: critical }
        annotations: { summary: "An SSTable block is corrupt. A cluster rebuilds the replica. Otherwise restore a backup, or salvage the database." }
      # Among the cluster nodes of a job, only the one with the most recent backup counts.
      - alert: CoreringBackupFails
        expr: >-
          (corering_backup_failing == 1 or corering_backup_lost_ranges > 0) unless on (job, instance) (
            (corering_backup_last_attempt_timestamp_seconds and on (job, instance) corering_cluster_nodes)
            < on (job) group_left ()
            max by (job) (corering_backup_last_attempt_timestamp_seconds and on (job, instance) corering_cluster_nodes)
          )
        labels: { severity: warning }
        annotations: { summary: "The last backup failed or lacks keys." }
      # The metric is 0 after a restart, hence the maximum. One backup covers all cluster nodes of a job.
      # A server without any backup counts once it is 26 hours old.
      - alert: CoreringBackupIsOld
        expr: >-
          time() - (
            (
              (max_over_time(corering_backup_last_success_timestamp_seconds[2d]) != 0 or max_over_time(corering_backup_last_success_timestamp_seconds[22h] offset 26h))
              unless on (job, instance) max_over_time(corering_cluster_nodes[2d])
            ) or max by (job) (
              (max_over_time(corering_backup_last_success_timestamp_seconds[2d]) != 0 or max_over_time(corering_backup_last_success_timestamp_seconds[22h] offset 26h))
              and on (job, instance) max_over_time(corering_cluster_nodes[2d])
            )
          ) > 26 * 3600
        for: 1h
        labels: { severity: warning }
        annotations: { summary: "No backup has succeeded for 26 hours." }
      - alert: CoreringLogArchiveLags
        expr: corering_keep_log_lag_seconds > 60
        labels: { severity: warning }
        annotations: { summary: "The log archive's disk is full, missing or hung." }
      - alert: CoreringLogArchiveHasGap
        expr: corering_keep_log_gap == 1
        labels: { severity: warning }
        annotations: { summary: "The log archive has a gap. Create a new backup." }
      - alert: CoreringPreparedIsForgotten
        expr: corering_prepared_oldest_age_seconds > 60
        labels: { severity: warning }
        annotations: { summary: "A prepared transaction has held its keys for a minute. See TX.PREPARED, and look for a group without a leader." }
      - alert: CoreringRunsOutOfFiles
        expr: process_open_fds{job="corering"} / process_max_fds > 0.8
        labels: { severity: warning }
        annotations: { summary: "Over 80 % of the file descriptors are in use." }
  - name: corering-cluster
    rules:
      - alert: CoreringHasNoLeader
        expr: corering_cluster_has_leader == 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "This node is partitioned, or quorum is lost." }
      - alert: CoreringCannotLoseANode
        expr: corering_cluster_spare_voters == 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "One more failure stops writes. Start or replace the unreachable node." }
      - alert: CoreringDiskFaulty
        expr: max by (job, node) (corering_cluster_node_disk_faulty) > 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "A node's disk hangs or refuses new files. Repair it, or remove the node." }
      - alert: CoreringElectsOften
        expr: delta(corering_cluster_term[15m]) > 3
        labels: { severity: warning }
        annotations: { summary: "The leader changes often. Check disks and network, or raise the setting failover." }
      - alert: CoreringClockIsWrong
        expr: abs(corering_cluster_clock_ahead_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "This node's clock is wrong. Fix it before a second one drifts." }
  - name: corering-groups
    rules:
      - alert: CoreringGroupHasNoLeader
        expr: corering_groups_leaderless > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Some keys are unavailable. `corering cluster` names the group and the cause." }
      - alert: CoreringGroupLacksReplicas
        expr: corering_groups_under_replicated > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "A group has too few working voters. Start, remove or add a node." }
      - alert: CoreringMoveIsStuck
        expr: corering_groups_moving > 0 and changes(corering_groups_move_remaining_bytes[15m]) == 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "A move makes no progress. Read the log of the receiving node." }
      - alert: CoreringCannotBalance
        expr: corering_groups_short_of_space == 1
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "A move or split waits for free space. `corering cluster` names the node." }
  - name: corering-queues
    rules:
      - alert: CoreringQueueLags
        expr: corering_queue_lag_seconds > 300
        labels: { severity: warning }
        annotations: { summary: "A message has waited five minutes for a consumer." }
      - alert: CoreringDeadLetters
        expr: corering_queue_messages{state="dead"} > 0
        labels: { severity: warning }
        annotations: { summary: "The queue has dead letters." }
  - name: corering-sagas
    rules:
      - alert: CoreringSagaParked
        expr: corering_saga_runs{state="parked"} > 0
        labels: { severity: warning }
        annotations: { summary: "A run is parked until an operator resumes it." }
      - alert: CoreringSagaLacksWorkers
        expr: corering_saga_lag_seconds > 300
        labels: { severity: warning }
        annotations: { summary: "A run has waited five minutes for a worker." }
