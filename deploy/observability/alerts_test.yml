# Unit tests for alerts.yml. Run them with `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster raises no alerts
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1",version="1"}', values: 1x300}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x300}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x300}
      - {series: 'pacsvault_raft_term{job="v",node="a1"}', values: 3x300}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="quorum",runbook="no-leader"}', values: 0x300}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",failures_tolerated="0"}', values: 0x300}
      - {series: 'pacsvault_content_below_target_bytes{job="v",node="a1"}', values: 0x300}
      - {series: 'pacsvault_repair_written_bytes_total{job="v",node="a1"}', values: 0x300}
      - {series: 'pacsvault_scrub_oldest_age_seconds{job="v",node="a1",volume="f0"}', values: 86400x300}
      - {series: 'pacsvault_scrub_corrupt_shards_total{job="v",node="a1",volume="f0"}', values: 2x300}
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
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x60}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x9 0x50}
      - {series: 'pacsvault_raft_has_leader{job="v",node="b1"}', values: 0x60}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="quorum",runbook="no-leader"}', values: 0x9 3x50}
      - {series: 'pacsvault_request_failures_total{job="v",node="a1",operation="Archive/Put",role="gateway",class="retry",code="PV-UNAVAILABLE"}', values: 0x9 0+60x50}
      - {series: 'pacsvault_request_duration_seconds_count{job="v",node="a1",operation="Archive/Put",role="gateway"}', values: 0+60x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 11m, exp_samples: []}
      - expr: ALERTS
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultHealthCritical",alertstate="firing",severity="critical",job="v",check="quorum",runbook="no-leader"}', value: 1}

  - name: data at risk raises an alert only when repair is stalled
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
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
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x60}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_request_failures_total{job="v",node="a1",operation="Archive/Put",role="gateway",class="exhausted",code="PV-OVERLOADED"}', values: 0+20x60}
      - {series: 'pacsvault_request_duration_seconds_count{job="v",node="a1",operation="Archive/Put",role="gateway"}', values: 0+100x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultHighErrorRate",alertstate="firing",severity="critical",job="v",operation="Archive/Put"}', value: 1}

  - name: absent metrics are detected for each cluster separately
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x10 _x50}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x10 _x50}
      - {series: 'pacsvault_node_info{job="w",node="a1"}', values: 1x60}
      - {series: 'pacsvault_health_status{job="w",node="a1"}', values: 0x60}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultMetricsAbsent",alertstate="firing",severity="critical",job="v"}', value: 1}

  - name: corruption and an overdue scrub raise warnings
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_scrub_corrupt_shards_total{job="v",node="a1",volume="f0"}', values: 0+1x200}
      - {series: 'pacsvault_scrub_oldest_age_seconds{job="v",node="a1",volume="f0"}', values: 2500000x200}
      - {series: 'pacsvault_scrub_oldest_age_seconds{job="v",node="cloud",volume="f1"}', values: 2500000x200}
      - {series: 'pacsvault_object_store_egress_budget_remaining_bytes{job="v",node="cloud",purpose="scrub"}', values: 0x200}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 90m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultDiskCorruption",alertstate="firing",severity="warning",job="v",node="a1",volume="f0"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultScrubOverdue",alertstate="firing",severity="warning",job="v",node="a1",volume="f0"}', value: 1}

  - name: frequent elections and slow log syncs raise warnings
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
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

  - name: one invalid pack raises a warning
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x5}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x5}
      - {series: 'pacsvault_pack_verification_failures_total{job="v",node="a1"}', values: 0 1x4}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultPackVerificationFailed",alertstate="firing",severity="warning",job="v",node="a1"}', value: 1}

  - name: emergency access raises an alert immediately
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x5}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x5}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-EMERGENCY-ACCESS"}', values: 0 1x4}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultSecurityWarning",alertstate="firing",severity="critical",job="v",code="PV-EMERGENCY-ACCESS"}', value: 1}

  - name: a cluster with data but no backup raises a warning after a day, despite elections
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x1500}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x1500}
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
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x60}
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
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x30}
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
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x320}
      - {series: 'pacsvault_gateway_s3_lifecycle_failures_total{job="v"}', values: 0x9 1x59 2x59 3x59 4x59 5x70}
      - {series: 'pacsvault_gateway_s3_lifecycle_failures_total{job="once"}', values: 0x9 1x310}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 100m, exp_samples: []}
      - expr: ALERTS
        eval_time: 300m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultS3LifecycleFailing",alertstate="firing",severity="warning",job="v"}', value: 1}

  - name: a missing gateway, failing writes and a full site raise only critical alerts
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="gateways",runbook="gateway-unavailable"}', values: 3x60}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="client-requests",runbook="rejected-requests"}', values: 3x60}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="capacity",runbook="low-disk-space"}', values: 3x60}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultHealthCritical",alertstate="firing",severity="critical",job="v",check="gateways",runbook="gateway-unavailable"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultHealthCritical",alertstate="firing",severity="critical",job="v",check="client-requests",runbook="rejected-requests"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultHealthCritical",alertstate="firing",severity="critical",job="v",check="capacity",runbook="low-disk-space"}', value: 1}

  - name: a failing modality raises an alert in a healthy cluster
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x60}
      - {series: 'pacsvault_health_work_item{job="v",node="a1",code="PV-PEER-FAILING"}', values: 1x60}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultWorkItem",alertstate="firing",severity="warning",job="v",code="PV-PEER-FAILING"}', value: 1}

  - name: a warning survives a leader change and links to the runbook of its check
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_raft_is_leader{job="v",node="a1"}', values: 1x7 0x50}
      - {series: 'pacsvault_raft_is_leader{job="v",node="b1"}', values: 0x8 1x50}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="links",runbook="slow-link"}', values: 2x7 stale}
      - {series: 'pacsvault_health_check_status{job="v",node="b1",check="links",runbook="slow-link"}', values: _x9 2x50}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 14m
        exp_samples: []
    alert_rule_test:
      - alertname: PacsvaultHealthWarning
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: v, check: links, runbook: slow-link}
            exp_annotations:
              summary: A health check reports a warning.
              description: >-
                The check links of cluster v needs attention. Run `pacsvault health` for the cause and the next step.
              runbook_url: docs/runbooks/slow-link.md

  - name: a short restart raises no alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="nodes",runbook="node-down"}', values: 0 2x5 0x50}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="site-redundancy",runbook="site-redundancy"}', values: 0 3 0x50}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 17m
        exp_samples: []

  - name: brief critical results do not reset a warning
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="links",runbook="slow-link"}', values: 2x7 3 2x50}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultHealthWarning",alertstate="firing",severity="warning",job="v",check="links",runbook="slow-link"}', value: 1}

  - name: the view of an isolated node does not override the leader
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_raft_is_leader{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_raft_is_leader{job="v",node="b1"}', values: 0x60}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="quorum",runbook="no-leader"}', values: 0x60}
      - {series: 'pacsvault_health_check_status{job="v",node="b1",check="quorum",runbook="no-leader"}', values: 3x60}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples: []

  - name: checks without evidence raise one warning
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="clocks",runbook="clock-skew"}', values: 1x60}
      - {series: 'pacsvault_health_check_status{job="v",node="a1",check="links",runbook="slow-link"}', values: 1x60}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultHealthUnknown",alertstate="firing",severity="warning",job="v"}', value: 1}

  - name: the first rejected image raises a warning, and so does a later one
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x200}
      - {series: 'pacsvault_gateway_rejected_instances_total{job="v",peer="CT"}', values: 0x4 1x100 2x50}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultImagesRejected",alertstate="firing",severity="warning",job="v",peer="CT"}', value: 1}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 110m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultImagesRejected",alertstate="firing",severity="warning",job="v",peer="CT"}', value: 1}

  - name: absent health metrics raise an alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_health_status{job="v",node="a1"}', values: 0x9 stale}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultHealthMetricsAbsent",alertstate="firing",severity="critical",job="v"}', value: 1}

  - name: the loss of the last ready gateway raises an alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_gateway_ready{job="removed",instance="g1"}', values: 1x9 stale}
      - {series: 'pacsvault_gateway_ready{job="unready",instance="g1"}', values: 1x9 0x20}
      - {series: 'pacsvault_gateway_ready{job="redundant",instance="g1"}', values: 1x9 stale}
      - {series: 'pacsvault_gateway_ready{job="redundant",instance="g2"}', values: 1x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="PacsvaultNoGateway",alertstate="firing"}', eval_time: 11m, exp_samples: []}
      - expr: ALERTS{alertname="PacsvaultNoGateway",alertstate="firing"}
        eval_time: 13m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultNoGateway",alertstate="firing",severity="critical",job="removed"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultNoGateway",alertstate="firing",severity="critical",job="unready"}', value: 1}

  - name: a failed rollout raises an alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_controller_rollout_failed{job="v"}', values: 0x9 1x20}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="PacsvaultRolloutFailed",alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: ALERTS{alertname="PacsvaultRolloutFailed",alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultRolloutFailed",alertstate="firing",severity="warning",job="v"}', value: 1}

  - name: a controller that is absent or cannot start raises an alert
    interval: 1m
    input_series:
      - {series: 'pacsvault_controller_ready{job="removed"}', values: 1x9 stale}
      - {series: 'pacsvault_controller_ready{job="healthy"}', values: 1x30}
      - {series: 'pacsvault_controller_ready{job="broken"}', values: 1x30}
      - {series: 'up{job="broken",pod="pacsvault-controller-5d-x"}', values: _x10 0x20}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="PacsvaultControllerDown",alertstate="firing"}', eval_time: 19m, exp_samples: []}
      - expr: ALERTS{alertname="PacsvaultControllerDown",alertstate="firing"}
        eval_time: 21m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultControllerDown",alertstate="firing",severity="warning",job="removed"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultControllerDown",alertstate="firing",severity="warning",job="broken"}', value: 1}

  - name: an unfinished rollout raises an alert unless it has failed
    interval: 1m
    input_series:
      - {series: 'pacsvault_controller_ready{job="v"}', values: 0x130}
      - {series: 'pacsvault_controller_rollout_failed{job="v"}', values: 0x130}
      - {series: 'pacsvault_controller_ready{job="failed"}', values: 0x130}
      - {series: 'pacsvault_controller_rollout_failed{job="failed"}', values: 1x130}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="PacsvaultControllerNotReady",alertstate="firing"}', eval_time: 119m, exp_samples: []}
      - expr: ALERTS{alertname="PacsvaultControllerNotReady",alertstate="firing"}
        eval_time: 121m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultControllerNotReady",alertstate="firing",severity="warning",job="v"}', value: 1}

  - name: storage quotas raise alerts only for tenants near a limit, across a change of leader
    interval: 1m
    input_series:
      - {series: 'pacsvault_tenant_stored_bytes{job="v",node="a1",tenant="unlimited"}', values: 900x30}
      - {series: 'pacsvault_tenant_soft_quota_bytes{job="v",node="a1",tenant="unlimited"}', values: 0x30}
      - {series: 'pacsvault_tenant_hard_quota_bytes{job="v",node="a1",tenant="unlimited"}', values: 0x30}
      - {series: 'pacsvault_tenant_stored_bytes{job="v",node="a1",tenant="growing"}', values: 81x30}
      - {series: 'pacsvault_tenant_soft_quota_bytes{job="v",node="a1",tenant="growing"}', values: 80x30}
      - {series: 'pacsvault_tenant_hard_quota_bytes{job="v",node="a1",tenant="growing"}', values: 100x30}
      - {series: 'pacsvault_tenant_stored_bytes{job="v",node="a1",tenant="full"}', values: 96x5 0x24}
      - {series: 'pacsvault_tenant_hard_quota_bytes{job="v",node="a1",tenant="full"}', values: 100x5 0x24}
      - {series: 'pacsvault_tenant_stored_bytes{job="v",node="b1",tenant="full"}', values: _x7 96x23}
      - {series: 'pacsvault_tenant_hard_quota_bytes{job="v",node="b1",tenant="full"}', values: _x7 100x23}
    promql_expr_test:
      - {expr: 'ALERTS{alertname=~"Pacsvault.+Quota.+",alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: ALERTS{alertname=~"Pacsvault.+Quota.+",alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultSoftQuotaExceeded",alertstate="firing",severity="warning",job="v",tenant="growing"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultHardQuotaNearlyReached",alertstate="firing",severity="critical",job="v",tenant="full"}', value: 1}
