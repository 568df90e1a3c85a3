# Alerts for Prometheus. One job per cluster. `page`: a person is needed now, because the vault cannot help itself. `ticket`: in the
# morning; the vault copes until then. Each has a page in docs/runbooks/ and a test in alerts_test.yml.
groups:
  - name: pacsvault-page
    rules:
      - alert: PacsvaultUnseen
        expr: |
          absent(last_over_time(pacsvault_node_info[2d]))
            or group by (job) (last_over_time(pacsvault_node_info[2d])) unless group by (job) (pacsvault_node_info)
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "Prometheus sees no node of the vault {{ $labels.job }}, so no other alert can come."
          action: Find out whether the vault or only its monitoring is gone.
          runbook_url: docs/runbooks/unseen.md

      - alert: PacsvaultNoLeader
        expr: max by (job) (pacsvault_raft_has_leader) == 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: no node that this Prometheus sees hears a leader. Nothing can be stored through them."
          action: Bring back voters, or the network between them, until more than half answer.
          runbook_url: docs/runbooks/no-leader.md

      - alert: PacsvaultUnreadable
        expr: max by (job) (pacsvault_content_bytes{distance="unreadable"}) > 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanize1024 }}B of content cannot be read now."
          action: Bring back the nodes and disks that are away. Throw none away.
          runbook_url: docs/runbooks/unreadable.md

      - alert: PacsvaultRepairStuck
        expr: |
          max by (job) (pacsvault_content_bytes{distance="0"}) > 0
            and max by (job) (pacsvault_content_below_contract_bytes) > 0
            and sum by (job) (increase(pacsvault_repair_written_bytes_total[30m])) == 0
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: the next node that fails may lose {{ $value | humanize1024 }}B, and repair does nothing about it."
          action: See what holds repair back, and give it room or nodes.
          runbook_url: docs/runbooks/repair-stuck.md

      - alert: PacsvaultRequestsFail
        expr: |
          sum by (job, operation) (rate(pacsvault_request_failures_total{operation=~"Archive/.+|Catalog/Propose", role!="node", class!~"reject|not-found|cancelled"}[10m]))
            / sum by (job, operation) (rate(pacsvault_request_duration_seconds_count{operation=~"Archive/.+|Catalog/Propose", role!="node"}[10m]))
            > 0.1
            and sum by (job, operation) (increase(pacsvault_request_failures_total{operation=~"Archive/.+|Catalog/Propose", role!="node", class!~"reject|not-found|cancelled"}[10m])) > 5
            unless on (job) max by (job) (pacsvault_raft_has_leader) == 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of {{ $labels.operation }} from clients fail, through no fault of theirs."
          action: Look up the code of the failures, and what its page says.
          runbook_url: docs/runbooks/requests-fail.md

      - alert: PacsvaultS3RequestsFail
        expr: |
          sum by (job, operation) (rate(pacsvault_gateway_s3_requests_total{status=~"5..", status!="501"}[10m]))
            / sum by (job, operation) (rate(pacsvault_gateway_s3_requests_total[10m]))
            > 0.1
            and sum by (job, operation) (increase(pacsvault_gateway_s3_requests_total{status=~"5..", status!="501"}[10m])) > 5
            unless on (job) max by (job) (pacsvault_raft_has_leader) == 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of {{ $labels.operation }} over S3 fail, through no fault of the clients."
          action: Look at the status of the vault, then at the log of the gateways.
          runbook_url: docs/runbooks/s3-fails.md

      - alert: PacsvaultFull
        expr: max by (job) (pacsvault_warning{code="PV-NO-VOLUMES"}) == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: volumes are full. New content is refused, or stored content cannot be made safer."
          action: Add volumes or nodes, or delete what is not needed.
          runbook_url: docs/runbooks/room-short.md

      - alert: PacsvaultSecurity
        expr: max by (job, code) (pacsvault_warning{code=~"PV-EMERGENCY-ACCESS|PV-DELETIONS-STOPPED"}) == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.code }}."
          action: Read in the audit log who it was.
          runbook_url: docs/runbooks/security.md

  - name: pacsvault-ticket
    rules:
      - alert: PacsvaultNodeAway
        expr: max by (job, member) (pacsvault_member_state) > 1
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: node {{ $labels.member }} is away. What it held is being rebuilt elsewhere."
          action: Bring it back within a day, or say that it is gone.
          runbook_url: docs/runbooks/node-away.md

      - alert: PacsvaultVolumeNotUp
        expr: pacsvault_volume_up == 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: volume {{ $labels.volume }} of node {{ $labels.node }} takes no new shards."
          action: It is full, or its disk fails. The status says which.
          runbook_url: docs/runbooks/volume-not-up.md

      - alert: PacsvaultWarning
        expr: pacsvault_warning{code!~"PV-NO-VOLUMES|PV-EMERGENCY-ACCESS|PV-DELETIONS-STOPPED|PV-REPORT-.+|PV-MEDIA-DUE|PV-TRASH-FILLING"} == 1
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: node {{ $labels.node }} warns of {{ $labels.code }}."
          action: Do what the status says under TO DO.
          runbook_url: docs/runbooks/warning.md

      - alert: PacsvaultRoomShort
        expr: sum by (job) (pacsvault_volume_free_bytes) / sum by (job) (pacsvault_volume_capacity_bytes) < 0.2
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of the room is left. At 10% nothing more is taken."
          action: Add volumes or nodes.
          runbook_url: docs/runbooks/room-short.md

      - alert: PacsvaultLeaderChanges
        expr: delta(max by (job) (pacsvault_raft_term)[1h:1m]) > 5
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanize }} elections within an hour. Each stops writes for about two seconds."
          action: Find the slow disk, the slow link or the node that restarts.
          runbook_url: docs/runbooks/leader-changes.md

      - alert: PacsvaultLogSlow
        expr: |
          histogram_quantile(0.99, sum by (job, site, node, le) (rate(pacsvault_log_sync_duration_seconds_bucket[15m]))) > 0.25
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: the disk of data_dir of node {{ $labels.node }} takes {{ $value | humanizeDuration }} for a sync."
          action: Give data_dir a faster disk, or one of its own.
          runbook_url: docs/runbooks/log-slow.md

      - alert: PacsvaultScrubLate
        expr: pacsvault_scrub_oldest_age_seconds > 28 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: volume {{ $labels.volume }} of node {{ $labels.node }} has shards unverified for {{ $value | humanizeDuration }}."
          action: See whether its disk is too slow or always busy.
          runbook_url: docs/runbooks/scrub-late.md

      - alert: PacsvaultDiskDamages
        expr: increase(pacsvault_scrub_damaged_shards_total[1d]) > 10
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: volume {{ $labels.volume }} of node {{ $labels.node }} damaged {{ $value | humanize }} shards within a day."
          action: Replace that disk.
          runbook_url: docs/runbooks/disk-damages.md

      - alert: PacsvaultBackupFailed
        expr: max by (job, kind, name) (pacsvault_report_state) == 3
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: the last {{ $labels.kind }} of the repository {{ $labels.name }} has failed."
          action: Read the log of its job, mend the cause, and run it again.
          runbook_url: docs/runbooks/backup-late.md

      - alert: PacsvaultBackupOverdue
        expr: max by (job, kind, name) (pacsvault_report_state) == 2
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: a good {{ $labels.kind }} of the repository {{ $labels.name }} is overdue."
          action: See why its CronJob or timer does not run.
          runbook_url: docs/runbooks/backup-late.md

      - alert: PacsvaultNeverBackedUp
        expr: max by (job) (max_over_time(pacsvault_never_backed_up[10m])) == 1 and sum by (job) (max_over_time(pacsvault_content_bytes[10m])) > 0
        for: 1d
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: studies are stored, and no backup was ever made."
          action: Schedule backups and drills.
          runbook_url: docs/runbooks/backup-late.md

      - alert: PacsvaultMediaDue
        expr: max by (job, state) (pacsvault_media{state!="good"}) > 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} offline media are {{ $labels.state }}."
          action: Read back those that are due, and export anew what has failed.
          runbook_url: docs/runbooks/backup-late.md

      - alert: PacsvaultTrashFilling
        expr: max by (job, tenant) (pacsvault_trash_bytes / (pacsvault_trash_bound_bytes > 0)) >= 0.8
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: the trash of tenant {{ $labels.tenant }} is at {{ $value | humanizePercentage }} of its bound."
          action: Read in the audit log who deleted.
          runbook_url: docs/runbooks/backup-late.md

      # Rules are carried out once an hour: a single failure is over before this fires.
      - alert: PacsvaultS3LifecycleFails
        expr: sum by (job) (increase(pacsvault_gateway_s3_lifecycle_failures_total[2h])) > 0
        for: 4h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: lifecycle rules of buckets keep failing. What should expire stays."
          action: Read the cause in the log of the gateways.
          runbook_url: docs/runbooks/s3-fails.md

      - alert: PacsvaultFaultsInjected
        expr: pacsvault_faults_injected == 1
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.job }}: node {{ $labels.node }} is made to lie and to fail by its fault port."
          action: Restart it without PACSVAULT_INJECT, unless this is a game day.
          runbook_url: docs/runbooks/faults-injected.md
