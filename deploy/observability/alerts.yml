# Prometheus alerting rules. They assume one scrape job for each pacsvault cluster.
#
#   critical  An operator must act now, because the cluster cannot recover automatically.
#   warning   The problem can wait until the next working day.
#
# The PacsvaultHealth alerts report the checks of `pacsvault health`. The other alerts cover trends and events that
# those checks do not evaluate.
#
# Every alert has a runbook in docs/runbooks/ and a test in alerts_test.yml. After changing this file, run
# `cargo xtask fix` to regenerate docs/reference/alerts.md.
groups:
  - name: pacsvault-health
    rules:
      # A node that has lost contact with the leader exports its own view, in which most checks fail. The results of the
      # leader therefore take precedence. The values are 0 (OK), 1 (unknown), 2 (warning) and 3 (critical).
      - record: job_check:health_status:max
        expr: |
          max by (job, check, runbook) (pacsvault_health_check_status and on (job, node) pacsvault_raft_is_leader == 1)
            or max by (job, check, runbook) (pacsvault_health_check_status)

      # The range keeps an alert pending across elections, missed scrapes and intermittent failures.
      - alert: PacsvaultHealthCritical
        expr: max_over_time(job_check:health_status:max[90s]) == 3
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: A health check is critical.
          description: >-
            The check {{ $labels.check }} of cluster {{ $labels.job }} is critical, so clients are affected or data is
            at risk. Run `pacsvault health` for the cause and the next step.
          runbook_url: docs/runbooks/{{ $labels.runbook }}.md

      # A check that is critical too briefly for the previous alert must not reset this one.
      - alert: PacsvaultHealthWarning
        expr: |
          max_over_time(job_check:health_status:max[90s]) >= 2
            unless on (job, check) ALERTS{alertname="PacsvaultHealthCritical", alertstate="firing"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A health check reports a warning.
          description: >-
            The check {{ $labels.check }} of cluster {{ $labels.job }} needs attention. Run `pacsvault health` for the
            cause and the next step.
          runbook_url: docs/runbooks/{{ $labels.runbook }}.md

      - alert: PacsvaultHealthUnknown
        expr: count by (job) (max_over_time(job_check:health_status:max[90s]) == 1)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Some health checks cannot be evaluated.
          description: >-
            Cluster {{ $labels.job }} has no recent evidence for {{ $value }} of its checks, so a problem could go
            unnoticed. Run `pacsvault health --all` to see which evidence is missing.
          runbook_url: docs/runbooks/health-unknown.md

      - alert: PacsvaultHealthMetricsAbsent
        expr: group by (job) (pacsvault_node_info) unless group by (job) (pacsvault_health_status)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The results of the health checks are not being collected.
          description: >-
            No monitored node of cluster {{ $labels.job }} exports health metrics, so the health alerts cannot fire.
            Run `pacsvault health`, and check that Prometheus can scrape the leader.
          runbook_url: docs/runbooks/health-unknown.md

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

      # A cluster that has had no gateway for two days is assumed to serve only gRPC clients. The health check
      # `gateways` keeps reporting the last gateway until an operator forgets it.
      - alert: PacsvaultNoGateway
        expr: group by (job) (last_over_time(pacsvault_gateway_ready[2d])) unless max by (job) (pacsvault_gateway_ready) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No gateway is ready.
          description: >-
            No monitored gateway of cluster {{ $labels.job }} is running and ready, so modalities and viewers cannot
            store or retrieve images.
          runbook_url: docs/runbooks/gateway-unavailable.md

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
            repair has written nothing for 30 minutes. Run `pacsvault storage repair status` to find the cause, and add capacity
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

      - alert: PacsvaultSecurityWarning
        expr: max by (job, code) (pacsvault_warning{code=~"PV-EMERGENCY-ACCESS|PV-MASS-READ|PV-DELETIONS-SUSPENDED|PV-DESTRUCTION-PENDING|PV-WINDOW-SHORTENED"}) == 1
        labels:
          severity: critical
        annotations:
          summary: A credential was used in an unusual way, or data is at risk of destruction.
          description: >-
            Cluster {{ $labels.job }} reports {{ $labels.code }}. Review the audit log to identify the user and confirm
            that the activity was authorized. Then run `pacsvault security acknowledge`.
          runbook_url: docs/runbooks/security-warning.md

      # The usage rarely reaches 100%, because the write that would exceed the limit is rejected.
      - alert: PacsvaultHardQuotaNearlyReached
        expr: |
          max by (job, tenant) (max_over_time(pacsvault_tenant_stored_bytes[5m]))
            / (max by (job, tenant) (max_over_time(pacsvault_tenant_hard_quota_bytes[5m])) > 0) >= 0.95
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: A tenant is about to be unable to store data.
          description: >-
            Tenant {{ $labels.tenant }} of cluster {{ $labels.job }} uses {{ $value | humanizePercentage }} of the hard
            limit of its storage quota. Writes that would exceed the limit are rejected.
          runbook_url: docs/runbooks/storage-quota.md

  - name: pacsvault-warning
    rules:
      # The check client-requests reports only failures of the cluster. This alert also covers invalid and denied images.
      - alert: PacsvaultImagesRejected
        expr: increase(pacsvault_gateway_rejected_instances_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: A gateway has rejected images.
          description: >-
            Gateway {{ $labels.instance }} of cluster {{ $labels.job }} did not store some images from
            {{ $labels.peer }} in the last hour. Find the reason in the gateway's log, and have the images sent again.
          runbook_url: docs/runbooks/rejected-requests.md

      # The range bridges leader elections.
      - alert: PacsvaultWorkItem
        expr: max by (job, code) (max_over_time(pacsvault_health_work_item[2m])) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A modality is failing, or a job has not finished.
          description: >-
            Cluster {{ $labels.job }} reports {{ $labels.code }}. Notify the PACS administrator, who finds the details in
            the work list of the overview and of `pacsvault health`.
          runbook_url: docs/runbooks/rejected-requests.md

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

      # The egress budget, not the interval, determines how long it takes to scrub a provider bucket.
      - alert: PacsvaultScrubOverdue
        expr: |
          pacsvault_scrub_oldest_age_seconds > 28 * 86400
            unless on (job, node) pacsvault_object_store_egress_budget_remaining_bytes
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

      - alert: PacsvaultPackVerificationFailed
        expr: increase(pacsvault_pack_verification_failures_total[1d]) > 0
        labels:
          severity: warning
        annotations:
          summary: A new pack did not match its originals.
          description: >-
            Node {{ $labels.node }} of cluster {{ $labels.job }} rejected a pack in the last 24 hours. No data was lost,
            but a node or a disk may be faulty. Search the node's log for PV-PACK-VERIFICATION-FAILED.
          runbook_url: docs/runbooks/packing.md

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
            await review. Notify the PACS administrator, who can list them with `pacsvault patient conflict list`.
          runbook_url: docs/runbooks/identity-conflicts.md

      # The ranges bridge leader elections. A limit of 0 means that there is none, or that the node is a former leader.
      - alert: PacsvaultSoftQuotaExceeded
        expr: |
          max by (job, tenant) (max_over_time(pacsvault_tenant_stored_bytes[5m]))
            > (max by (job, tenant) (max_over_time(pacsvault_tenant_soft_quota_bytes[5m])) > 0)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A tenant has exceeded the soft limit of its storage quota.
          description: >-
            Tenant {{ $labels.tenant }} of cluster {{ $labels.job }} stores {{ $value | humanize1024 }}B, which is more
            than its soft limit. Run `pacsvault storage quota list` to review its usage.
          runbook_url: docs/runbooks/storage-quota.md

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

  # The controller is not on the data path, so these alerts are warnings. They never fire outside Kubernetes.
  - name: pacsvault-kubernetes
    rules:
      - alert: PacsvaultRolloutFailed
        expr: max by (job) (pacsvault_controller_rollout_failed) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A rollout has failed.
          description: >-
            A node of cluster {{ $labels.job }} did not become healthy with the new revision, so the rollout has
            stopped. Correct the image or the configuration, or roll back.
          runbook_url: docs/runbooks/rollout-failed.md

      # With a broken image or configuration, the new pod does not start while the previous one keeps running.
      - alert: PacsvaultControllerDown
        expr: |
          group by (job) (up{pod=~"pacsvault-controller-.+"} == 0)
            or group by (job) (last_over_time(pacsvault_controller_ready[2d])) unless group by (job) (pacsvault_controller_ready)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The controller is absent or cannot start.
          description: >-
            The controller of cluster {{ $labels.job }} is not running, or its new pod cannot start. Nodes are not
            upgraded, and certificates are renewed only while a controller runs.
          runbook_url: docs/runbooks/rollout-failed.md

      - alert: PacsvaultControllerNotReady
        expr: min by (job) (pacsvault_controller_ready) == 0 unless max by (job) (pacsvault_controller_rollout_failed) == 1
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: An installation or a rollout has not finished.
          description: >-
            The controller of cluster {{ $labels.job }} has not been ready for two hours. Its log states what it is
            waiting for.
          runbook_url: docs/runbooks/rollout-failed.md
