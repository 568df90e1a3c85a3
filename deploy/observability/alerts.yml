# Prometheus alerting rules. They assume one scrape job for each pacsvault cluster.
#
#   critical  An operator must act now, because the cluster cannot recover automatically.
#   warning   The problem can wait until the next working day.
#
# Every alert has a runbook in docs/runbooks/ and a test in alerts_test.yml. After changing this file, run
# `cargo xtask fix` to regenerate docs/reference/alerts.md.
groups:
  - name: pacsvault-critical
    rules:
      - alert: PacsvaultMetricsAbsent
        expr: |
          absent(last_over_time(pacsvault_node_info[2d]))
            or group by (job) (last_over_time(pacsvault_node_info[2d])) unless group by (job) (pacsvault_node_info)
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: No node metrics are being collected.
          description: >-
            Prometheus has no metrics from any node of cluster {{ $labels.job }}, so other node alerts cannot fire.
            Check whether the cluster is down or only its monitoring has failed.
          runbook_url: docs/runbooks/metrics-absent.md

      - alert: PacsvaultNoLeader
        expr: max by (job) (pacsvault_raft_has_leader) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The cluster has no Raft leader.
          description: >-
            No monitored node of cluster {{ $labels.job }} is in contact with a leader, so writes through these nodes
            fail. Restore voters, or the network between them, until a majority is reachable.
          runbook_url: docs/runbooks/no-leader.md

      - alert: PacsvaultDataUnreadable
        expr: max by (job) (pacsvault_content_bytes{failures_tolerated="unreadable"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Some stored data is unreadable.
          description: >-
            Cluster {{ $labels.job }} cannot read {{ $value | humanize1024 }}B of data because too few shards are
            available. Bring the unavailable nodes and disks back online. Do not erase or discard any of them.
          runbook_url: docs/runbooks/data-unreadable.md

      - alert: PacsvaultRepairStalled
        expr: |
          max by (job) (pacsvault_content_bytes{failures_tolerated="0"}) > 0
            and max by (job) (pacsvault_content_below_target_bytes) > 0
            and sum by (job) (increase(pacsvault_repair_written_bytes_total[30m])) == 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: Data is at risk and repair is not making progress.
          description: >-
            One more node failure in cluster {{ $labels.job }} could lose {{ $value | humanize1024 }}B of data, and
            repair has written nothing for 30 minutes. Run `pacsvault repair status` to find the cause, and add capacity
            or nodes if necessary.
          runbook_url: docs/runbooks/repair-stalled.md

      - alert: PacsvaultHighErrorRate
        expr: |
          sum by (job, operation) (rate(pacsvault_request_failures_total{operation=~"Archive/.+|Catalog/Propose", role!="node", class!~"reject|not-found|cancelled"}[10m]))
            / sum by (job, operation) (rate(pacsvault_request_duration_seconds_count{operation=~"Archive/.+|Catalog/Propose", role!="node"}[10m]))
            > 0.1
            and sum by (job, operation) (increase(pacsvault_request_failures_total{operation=~"Archive/.+|Catalog/Propose", role!="node", class!~"reject|not-found|cancelled"}[10m])) > 5
            unless on (job) max by (job) (pacsvault_raft_has_leader) == 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: More than 10% of client requests for an operation are failing.
          description: >-
            In cluster {{ $labels.job }}, {{ $value | humanizePercentage }} of {{ $labels.operation }} requests are
            failing with server errors. Find the error code in `pacsvault_request_failures_total` and look it up with
            `pacsvault explain`.
          runbook_url: docs/runbooks/high-error-rate.md

      - alert: PacsvaultS3HighErrorRate
        expr: |
          sum by (job, operation) (rate(pacsvault_gateway_s3_requests_total{status=~"5..", status!="501"}[10m]))
            / sum by (job, operation) (rate(pacsvault_gateway_s3_requests_total[10m]))
            > 0.1
            and sum by (job, operation) (increase(pacsvault_gateway_s3_requests_total{status=~"5..", status!="501"}[10m])) > 5
            unless on (job) max by (job) (pacsvault_raft_has_leader) == 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: More than 10% of S3 requests for an operation are failing.
          description: >-
            In cluster {{ $labels.job }}, {{ $value | humanizePercentage }} of S3 {{ $labels.operation }} requests are
            failing with server errors. Check `pacsvault status` and the gateway logs.
          runbook_url: docs/runbooks/s3-errors.md

      - alert: PacsvaultStorageFull
        expr: max by (job) (pacsvault_warning{code="PV-NO-WRITABLE-VOLUMES"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Too few volumes have free space.
          description: >-
            Volumes in cluster {{ $labels.job }} are full, so new writes are rejected or degraded data cannot be
            repaired. Add volumes or nodes, or delete data that is no longer needed.
          runbook_url: docs/runbooks/low-disk-space.md

      - alert: PacsvaultSecurityWarning
        expr: max by (job, code) (pacsvault_warning{code=~"PV-EMERGENCY-ACCESS|PV-DELETIONS-SUSPENDED"}) == 1
        labels:
          severity: critical
        annotations:
          summary: Emergency access was used, or deletions were suspended.
          description: >-
            Cluster {{ $labels.job }} reports {{ $labels.code }}. Review the audit log to identify the user and confirm
            that the activity was authorized.
          runbook_url: docs/runbooks/security-warning.md

  - name: pacsvault-warning
    rules:
      - alert: PacsvaultNodeDown
        expr: max by (job, member) (pacsvault_member_state) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A node is unreachable.
          description: >-
            Node {{ $labels.member }} of cluster {{ $labels.job }} is unreachable. Its shards are rebuilt on other nodes
            where possible. Restore the node within a day, or remove it if it is permanently lost.
          runbook_url: docs/runbooks/node-down.md

      - alert: PacsvaultVolumeDown
        expr: pacsvault_volume_up == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A volume is not accepting new shards.
          description: >-
            Volume {{ $labels.volume }} on node {{ $labels.node }} of cluster {{ $labels.job }} is full or its disk has
            failed. Run `pacsvault status` to see the cause.
          runbook_url: docs/runbooks/volume-down.md

      - alert: PacsvaultNodeWarning
        expr: pacsvault_warning{code!~"PV-NO-WRITABLE-VOLUMES|PV-EMERGENCY-ACCESS|PV-DELETIONS-SUSPENDED|PV-BACKUP-JOB-.+|PV-MEDIA-VERIFICATION-DUE|PV-TRASH-NEARLY-FULL"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A node reports a warning.
          description: >-
            Node {{ $labels.node }} of cluster {{ $labels.job }} reports {{ $labels.code }}. Run `pacsvault status` to
            see the recommended action.
          runbook_url: docs/runbooks/node-warning.md

      - alert: PacsvaultLowDiskSpace
        expr: sum by (job) (pacsvault_volume_free_bytes) / sum by (job) (pacsvault_volume_capacity_bytes) < 0.2
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Less than 20% of cluster capacity is free.
          description: >-
            Cluster {{ $labels.job }} has {{ $value | humanizePercentage }} of its capacity free. New writes are
            rejected below 10%. Add volumes or nodes.
          runbook_url: docs/runbooks/low-disk-space.md

      - alert: PacsvaultFrequentLeaderChanges
        expr: delta(max by (job) (pacsvault_raft_term)[1h:1m]) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Raft leader elections are unusually frequent.
          description: >-
            Cluster {{ $labels.job }} had {{ $value | humanize }} elections in the last hour. Each election pauses
            writes for about two seconds. Look for a slow disk, a slow network link or a node that keeps restarting.
          runbook_url: docs/runbooks/frequent-leader-changes.md

      - alert: PacsvaultSlowRaftLog
        expr: |
          histogram_quantile(0.99, sum by (job, site, node, le) (rate(pacsvault_raft_log_sync_duration_seconds_bucket[15m]))) > 0.25
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Raft log syncs are slow.
          description: >-
            The 99th percentile of Raft log sync latency on node {{ $labels.node }} of cluster {{ $labels.job }} is
            {{ $value | humanizeDuration }}. Move `data_dir` to a faster or dedicated disk.
          runbook_url: docs/runbooks/slow-raft-log.md

      - alert: PacsvaultScrubOverdue
        expr: pacsvault_scrub_oldest_age_seconds > 28 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A volume has not been fully scrubbed in 28 days.
          description: >-
            Volume {{ $labels.volume }} on node {{ $labels.node }} of cluster {{ $labels.job }} has shards that were
            last verified {{ $value | humanizeDuration }} ago. Check whether the disk is slow or constantly busy.
          runbook_url: docs/runbooks/scrub-overdue.md

      - alert: PacsvaultDiskCorruption
        expr: increase(pacsvault_scrub_corrupt_shards_total[1d]) > 10
        labels:
          severity: warning
        annotations:
          summary: A disk is corrupting data.
          description: >-
            In the last 24 hours, {{ $value | humanize }} shards were found corrupt or missing on volume
            {{ $labels.volume }} of node {{ $labels.node }} in cluster {{ $labels.job }}. Replace the disk.
          runbook_url: docs/runbooks/disk-corruption.md

      - alert: PacsvaultBackupFailed
        expr: max by (job, kind, name) (pacsvault_backup_job_state) == 3
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A backup, backup verification or restore test failed.
          description: >-
            The last {{ $labels.kind }} job for repository {{ $labels.name }} of cluster {{ $labels.job }} failed. Check
            the log of the job, fix the cause and run the job again.
          runbook_url: docs/runbooks/backup-overdue.md

      - alert: PacsvaultBackupOverdue
        expr: max by (job, kind, name) (pacsvault_backup_job_state) == 2
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A backup, backup verification or restore test is overdue.
          description: >-
            The {{ $labels.kind }} job for repository {{ $labels.name }} of cluster {{ $labels.job }} has not succeeded
            within its expected interval. Check its CronJob or systemd timer.
          runbook_url: docs/runbooks/backup-overdue.md

      - alert: PacsvaultNeverBackedUp
        expr: max by (job) (max_over_time(pacsvault_never_backed_up[10m])) == 1 and sum by (job) (max_over_time(pacsvault_content_bytes[10m])) > 0
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: The cluster has never been backed up.
          description: >-
            Cluster {{ $labels.job }} stores data, but no successful backup has been reported. Schedule backups and
            restore tests.
          runbook_url: docs/runbooks/backup-overdue.md

      - alert: PacsvaultMediaVerificationDue
        expr: max by (job, state) (pacsvault_media{state!="good"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Offline media are overdue for verification or have failed it.
          description: >-
            Cluster {{ $labels.job }} has {{ $value }} offline media in the {{ $labels.state }} state. Check overdue
            media with `pacsvault media verify`, and export the studies on failed media again.
          runbook_url: docs/runbooks/backup-overdue.md

      - alert: PacsvaultTrashNearlyFull
        expr: max by (job, tenant) (pacsvault_trash_bytes / (pacsvault_trash_limit_bytes > 0)) >= 0.8
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A tenant's trash is close to its size limit.
          description: >-
            The trash of tenant {{ $labels.tenant }} in cluster {{ $labels.job }} is at
            {{ $value | humanizePercentage }} of its limit. Review the audit log to confirm that the deletions were
            intended.
          runbook_url: docs/runbooks/backup-overdue.md

      # The range bridges leader elections, during which no node exports the metric. A conflict that the next message
      # from the hospital information system resolves does not trigger this alert.
      - alert: PacsvaultIdentityConflict
        expr: max by (job, kind) (max_over_time(pacsvault_identity_conflicts[5m])) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Images may be attributed to the wrong patient.
          description: >-
            Cluster {{ $labels.job }} has {{ $value }} patient identity conflicts of the kind {{ $labels.kind }} that
            await review. Notify the PACS administrator, who can list them with `pacsvault conflict list`.
          runbook_url: docs/runbooks/identity-conflicts.md

      # Lifecycle rules run hourly, so a single failure does not trigger this alert.
      - alert: PacsvaultS3LifecycleFailing
        expr: sum by (job) (increase(pacsvault_gateway_s3_lifecycle_failures_total[2h])) > 0
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: S3 lifecycle rules are failing repeatedly.
          description: >-
            The gateways of cluster {{ $labels.job }} cannot apply lifecycle rules, so expired objects are not being
            deleted. Check the gateway logs for the cause.
          runbook_url: docs/runbooks/s3-errors.md

      - alert: PacsvaultFaultInjectionEnabled
        expr: pacsvault_fault_injection_enabled == 1
        labels:
          severity: warning
        annotations:
          summary: Fault injection is enabled on a node.
          description: >-
            Node {{ $labels.node }} of cluster {{ $labels.job }} can simulate clock and disk failures. Unless a chaos
            test is in progress, restart the node without `PACSVAULT_INJECT`.
          runbook_url: docs/runbooks/fault-injection-enabled.md
