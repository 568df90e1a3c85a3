# Unit tests for alerts.yml. Run them with `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster raises no alerts
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1",version="1"}', values: 1x300}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x300}
      - {series: 'pacsvault_raft_term{job="v",node="a1"}', values: 3x300}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",failures_tolerated="unreadable"}', values: 0x300}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",failures_tolerated="0"}', values: 0x300}
      - {series: 'pacsvault_content_below_target_bytes{job="v",node="a1"}', values: 0x300}
      - {series: 'pacsvault_repair_written_bytes_total{job="v",node="a1"}', values: 0x300}
      - {series: 'pacsvault_member_state{job="v",node="a1",member="b1"}', values: 1x300}
      - {series: 'pacsvault_volume_up{job="v",node="a1",volume="f0"}', values: 1x300}
      - {series: 'pacsvault_volume_free_bytes{job="v",node="a1",volume="f0"}', values: 50x300}
      - {series: 'pacsvault_volume_capacity_bytes{job="v",node="a1",volume="f0"}', values: 100x300}
      - {series: 'pacsvault_scrub_oldest_age_seconds{job="v",node="a1",volume="f0"}', values: 86400x300}
      - {series: 'pacsvault_scrub_corrupt_shards_total{job="v",node="a1",volume="f0"}', values: 2x300}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-CLOCK-SKEW"}', values: 0x300}
      - {series: 'pacsvault_raft_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="0.01"}', values: 0+99x300}
      - {series: 'pacsvault_raft_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="+Inf"}', values: 0+99x300}
      # Requests for objects that do not exist are client errors.
      - {series: 'pacsvault_request_failures_total{job="v",node="a1",operation="Archive/Get",role="gateway",class="not-found",code="PV-NOT-FOUND"}', values: 0+90x300}
      - {series: 'pacsvault_request_duration_seconds_count{job="v",node="a1",operation="Archive/Get",role="gateway"}', values: 0+100x300}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 290m, exp_samples: []}

  - name: absent metrics raise an alert after 10 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="v"}', values: 0x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: ALERTS
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultMetricsAbsent",alertstate="firing",severity="critical"}', value: 1}

  - name: a sustained loss of the leader raises one alert and suppresses the error rate alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x9 0x50}
      - {series: 'pacsvault_raft_has_leader{job="v",node="b1"}', values: 0x60}
      - {series: 'pacsvault_request_failures_total{job="v",node="a1",operation="Archive/Put",role="gateway",class="retry",code="PV-UNAVAILABLE"}', values: 0x9 0+60x50}
      - {series: 'pacsvault_request_duration_seconds_count{job="v",node="a1",operation="Archive/Put",role="gateway"}', values: 0+60x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 11m, exp_samples: []}
      - expr: ALERTS
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultNoLeader",alertstate="firing",severity="critical",job="v"}', value: 1}

  - name: unreadable data raises an alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",failures_tolerated="unreadable"}', values: 5e9x60}
      - {series: 'pacsvault_content_bytes{job="v",node="b1",failures_tolerated="unreadable"}', values: 0x60}
    alert_rule_test:
      - alertname: PacsvaultDataUnreadable
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: v}
            exp_annotations:
              summary: Some stored data is unreadable.
              description: >-
                Cluster v cannot read 4.657GiB of data because too few shards are available. Bring the unavailable nodes
                and disks back online. Do not erase or discard any of them.
              runbook_url: docs/runbooks/data-unreadable.md

  - name: data at risk raises an alert only when repair is stalled
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",failures_tolerated="0"}', values: 9x200}
      - {series: 'pacsvault_content_below_target_bytes{job="v",node="a1"}', values: 9x200}
      - {series: 'pacsvault_repair_written_bytes_total{job="v",node="a1"}', values: 0+5x60 300x140}
      # A single-node cluster tolerates no failures, but it meets its durability target.
      - {series: 'pacsvault_content_bytes{job="dev",node="d1",failures_tolerated="0"}', values: 9x200}
      - {series: 'pacsvault_content_below_target_bytes{job="dev",node="d1"}', values: 0x200}
      - {series: 'pacsvault_repair_written_bytes_total{job="dev",node="d1"}', values: 0x200}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 60m, exp_samples: []}
      - expr: ALERTS
        eval_time: 120m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultRepairStalled",alertstate="firing",severity="critical",job="v"}', value: 1}

  - name: failing writes raise an alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_request_failures_total{job="v",node="a1",operation="Archive/Put",role="gateway",class="exhausted",code="PV-OVERLOADED"}', values: 0+20x60}
      - {series: 'pacsvault_request_duration_seconds_count{job="v",node="a1",operation="Archive/Put",role="gateway"}', values: 0+100x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultHighErrorRate",alertstate="firing",severity="critical",job="v",operation="Archive/Put"}', value: 1}

  - name: a node outage raises an alert but a short restart does not
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_member_state{job="v",node="a1",member="b1"}', values: 1x5 2x5 1x50}
      - {series: 'pacsvault_member_state{job="v",node="a1",member="c1"}', values: 4 2x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultNodeDown",alertstate="firing",severity="warning",job="v",member="c1"}', value: 1}

  - name: node and volume conditions raise warnings
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_volume_up{job="v",node="a1",volume="f0"}', values: 0x60}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-CLOCK-SKEW"}', values: 1x60}
      - {series: 'pacsvault_fault_injection_enabled{job="v",node="a1"}', values: 1x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultVolumeDown",alertstate="firing",severity="warning",job="v",node="a1",volume="f0"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultNodeWarning",alertstate="firing",severity="warning",job="v",node="a1",code="PV-CLOCK-SKEW"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultFaultInjectionEnabled",alertstate="firing",severity="warning",job="v",node="a1"}', value: 1}

  - name: full volumes raise only the critical alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-NO-WRITABLE-VOLUMES"}', values: 1x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultStorageFull",alertstate="firing",severity="critical",job="v"}', value: 1}

  - name: absent metrics are detected for each cluster separately
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x10 _x50}
      - {series: 'pacsvault_node_info{job="w",node="a1"}', values: 1x60}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultMetricsAbsent",alertstate="firing",severity="critical",job="v"}', value: 1}

  - name: low disk space, corruption and an overdue scrub raise warnings
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_volume_free_bytes{job="v",node="a1",volume="f0"}', values: 15x200}
      - {series: 'pacsvault_volume_capacity_bytes{job="v",node="a1",volume="f0"}', values: 100x200}
      - {series: 'pacsvault_scrub_corrupt_shards_total{job="v",node="a1",volume="f0"}', values: 0+1x200}
      - {series: 'pacsvault_scrub_oldest_age_seconds{job="v",node="a1",volume="f0"}', values: 2500000x200}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 90m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultLowDiskSpace",alertstate="firing",severity="warning",job="v"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultDiskCorruption",alertstate="firing",severity="warning",job="v",node="a1",volume="f0"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultScrubOverdue",alertstate="firing",severity="warning",job="v",node="a1",volume="f0"}', value: 1}

  - name: frequent elections and slow log syncs raise warnings
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_raft_term{job="v",node="a1"}', values: 0+0.2x200}
      - {series: 'pacsvault_raft_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="0.25"}', values: 0+90x200}
      - {series: 'pacsvault_raft_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="0.5"}', values: 0+100x200}
      - {series: 'pacsvault_raft_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="+Inf"}', values: 0+100x200}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 120m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultFrequentLeaderChanges",alertstate="firing",severity="warning",job="v"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultSlowRaftLog",alertstate="firing",severity="warning",job="v",site="a",node="a1"}', value: 1}

  - name: emergency access raises an alert immediately
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x5}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-EMERGENCY-ACCESS"}', values: 0 1x4}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultSecurityWarning",alertstate="firing",severity="critical",job="v",code="PV-EMERGENCY-ACCESS"}', value: 1}

  - name: backup, media and trash alerts are not duplicated after a leader change
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x90}
      - {series: 'pacsvault_backup_job_state{job="v",node="a1",kind="restore-test",name="main"}', values: 1x9 3x20 0x60}
      - {series: 'pacsvault_backup_job_state{job="v",node="b1",kind="restore-test",name="main"}', values: 0x30 3x60}
      - {series: 'pacsvault_backup_job_state{job="v",node="b1",kind="backup",name="main"}', values: 1x9 2x80}
      - {series: 'pacsvault_backup_job_state{job="v",node="b1",kind="verify",name="main"}', values: 1x90}
      - {series: 'pacsvault_backup_job_state{job="v",node="b1",kind="restore-test",name="new"}', values: 4x90}
      - {series: 'pacsvault_media{job="v",node="b1",state="good"}', values: 7x90}
      - {series: 'pacsvault_media{job="v",node="b1",state="overdue"}', values: 0x9 2x80}
      - {series: 'pacsvault_trash_bytes{job="v",node="b1",tenant="main"}', values: 70+1x90}
      - {series: 'pacsvault_trash_limit_bytes{job="v",node="b1",tenant="main"}', values: 100x90}
      - {series: 'pacsvault_trash_bytes{job="v",node="b1",tenant="unbounded"}', values: 70x90}
      - {series: 'pacsvault_trash_limit_bytes{job="v",node="b1",tenant="unbounded"}', values: 0x90}
      - {series: 'pacsvault_warning{job="v",node="b1",code="PV-BACKUP-JOB-FAILED"}', values: 0x9 1x80}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - expr: ALERTS
        eval_time: 75m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultBackupFailed",alertstate="firing",severity="warning",job="v",kind="restore-test",name="main"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultBackupOverdue",alertstate="firing",severity="warning",job="v",kind="backup",name="main"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultMediaVerificationDue",alertstate="firing",severity="warning",job="v",state="overdue"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultTrashNearlyFull",alertstate="firing",severity="warning",job="v",tenant="main"}', value: 1}

  - name: a cluster with data but no backup raises a warning after a day, despite elections
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x1500}
      - {series: 'pacsvault_never_backed_up{job="v",node="a1"}', values: 1x700 0 1x800}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",failures_tolerated="2+"}', values: 5x700 0 5x800}
      - {series: 'pacsvault_never_backed_up{job="empty",node="a1"}', values: 1x1500}
      - {series: 'pacsvault_content_bytes{job="empty",node="a1",failures_tolerated="2+"}', values: 0x1500}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23h, exp_samples: []}
      - expr: ALERTS
        eval_time: 1450m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultNeverBackedUp",alertstate="firing",severity="warning",job="v"}', value: 1}

  - name: an identity conflict that stays open raises a warning, despite elections
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_identity_conflicts{job="v",node="a1",kind="mixed-study"}', values: 1x15 0x45}
      - {series: 'pacsvault_identity_conflicts{job="v",node="b1",kind="mixed-study"}', values: 0x17 1x43}
      - {series: 'pacsvault_identity_conflicts{job="v",node="a1",kind="demographics"}', values: 2x10 0x50}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 25m, exp_samples: []}
      - expr: ALERTS
        eval_time: 35m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultIdentityConflict",alertstate="firing",severity="warning",job="v",kind="mixed-study"}', value: 1}

  - name: only frequent S3 server errors raise an alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x30}
      - {series: 'pacsvault_gateway_s3_requests_total{job="v",operation="PutObject",status="200"}', values: 0+40x30}
      - {series: 'pacsvault_gateway_s3_requests_total{job="v",operation="PutObject",status="503"}', values: 0+10x30}
      - {series: 'pacsvault_gateway_s3_requests_total{job="v",operation="HeadObject",status="404"}', values: 0+90x30}
      - {series: 'pacsvault_gateway_s3_requests_total{job="v",operation="PutBucketPolicy",status="501"}', values: 0+10x30}
      - {series: 'pacsvault_gateway_s3_requests_total{job="v",operation="GetObject",status="200"}', values: 0+90x30}
      - {series: 'pacsvault_gateway_s3_requests_total{job="v",operation="GetObject",status="500"}', values: 0+1x30}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 25m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultS3HighErrorRate",alertstate="firing",severity="critical",job="v",operation="PutObject"}', value: 1}

  - name: repeated lifecycle failures raise a warning but a single failure does not
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x320}
      - {series: 'pacsvault_gateway_s3_lifecycle_failures_total{job="v"}', values: 0x9 1x59 2x59 3x59 4x59 5x70}
      - {series: 'pacsvault_gateway_s3_lifecycle_failures_total{job="once"}', values: 0x9 1x310}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 100m, exp_samples: []}
      - expr: ALERTS
        eval_time: 300m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultS3LifecycleFailing",alertstate="firing",severity="warning",job="v"}', value: 1}
