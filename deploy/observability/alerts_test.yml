# promtool test rules alerts_test.yml: each alert comes when it should, alone, and not before.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy vault is silent
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1",version="1"}', values: 1x300}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x300}
      - {series: 'pacsvault_raft_term{job="v",node="a1"}', values: 3x300}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",distance="unreadable"}', values: 0x300}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",distance="0"}', values: 0x300}
      - {series: 'pacsvault_content_below_contract_bytes{job="v",node="a1"}', values: 0x300}
      - {series: 'pacsvault_repair_written_bytes_total{job="v",node="a1"}', values: 0x300}
      - {series: 'pacsvault_member_state{job="v",node="a1",member="b1"}', values: 1x300}
      - {series: 'pacsvault_volume_up{job="v",node="a1",volume="f0"}', values: 1x300}
      - {series: 'pacsvault_volume_free_bytes{job="v",node="a1",volume="f0"}', values: 50x300}
      - {series: 'pacsvault_volume_capacity_bytes{job="v",node="a1",volume="f0"}', values: 100x300}
      - {series: 'pacsvault_scrub_oldest_age_seconds{job="v",node="a1",volume="f0"}', values: 86400x300}
      - {series: 'pacsvault_scrub_damaged_shards_total{job="v",node="a1",volume="f0"}', values: 2x300}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-CLOCK"}', values: 0x300}
      - {series: 'pacsvault_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="0.01"}', values: 0+99x300}
      - {series: 'pacsvault_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="+Inf"}', values: 0+99x300}
      # Readers that ask for what is not there are not the vault's fault.
      - {series: 'pacsvault_request_failures_total{job="v",node="a1",operation="Archive/Get",role="gateway",class="not-found",code="PV-NOT-FOUND"}', values: 0+90x300}
      - {series: 'pacsvault_request_duration_seconds_count{job="v",node="a1",operation="Archive/Get",role="gateway"}', values: 0+100x300}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 290m, exp_samples: []}

  - name: nobody is seen
    interval: 1m
    input_series:
      - {series: 'up{job="v"}', values: 0x60}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: ALERTS
        eval_time: 11m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultUnseen",alertstate="firing",severity="page"}', value: 1}

  - name: nobody leads; an election is no reason to wake anybody, and failing requests are no second one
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
          - {labels: 'ALERTS{alertname="PacsvaultNoLeader",alertstate="firing",severity="page",job="v"}', value: 1}

  - name: content cannot be read
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",distance="unreadable"}', values: 5e9x60}
      - {series: 'pacsvault_content_bytes{job="v",node="b1",distance="unreadable"}', values: 0x60}
    alert_rule_test:
      - alertname: PacsvaultUnreadable
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, job: v}
            exp_annotations:
              summary: "v: 4.657GiB of content cannot be read now."
              action: Bring back the nodes and disks that are away. Throw none away.
              runbook_url: docs/runbooks/unreadable.md

  - name: one failure from loss is repaired by itself, and a page only when repair stands still
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",distance="0"}', values: 9x200}
      - {series: 'pacsvault_content_below_contract_bytes{job="v",node="a1"}', values: 9x200}
      - {series: 'pacsvault_repair_written_bytes_total{job="v",node="a1"}', values: 0+5x60 300x140}
      # A vault of one node, which promises no more.
      - {series: 'pacsvault_content_bytes{job="dev",node="d1",distance="0"}', values: 9x200}
      - {series: 'pacsvault_content_below_contract_bytes{job="dev",node="d1"}', values: 0x200}
      - {series: 'pacsvault_repair_written_bytes_total{job="dev",node="d1"}', values: 0x200}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 60m, exp_samples: []}
      - expr: ALERTS
        eval_time: 120m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultRepairStuck",alertstate="firing",severity="page",job="v"}', value: 1}

  - name: writes fail
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_raft_has_leader{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_request_failures_total{job="v",node="a1",operation="Archive/Put",role="gateway",class="exhausted",code="PV-OVERLOAD"}', values: 0+20x60}
      - {series: 'pacsvault_request_duration_seconds_count{job="v",node="a1",operation="Archive/Put",role="gateway"}', values: 0+100x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultRequestsFail",alertstate="firing",severity="page",job="v",operation="Archive/Put"}', value: 1}

  - name: a node is away; a restart is not
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_member_state{job="v",node="a1",member="b1"}', values: 1x5 2x5 1x50}
      - {series: 'pacsvault_member_state{job="v",node="a1",member="c1"}', values: 4 2x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultNodeAway",alertstate="firing",severity="ticket",job="v",member="c1"}', value: 1}

  - name: what a node says of itself
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_volume_up{job="v",node="a1",volume="f0"}', values: 0x60}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-CLOCK"}', values: 1x60}
      - {series: 'pacsvault_faults_injected{job="v",node="a1"}', values: 1x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultVolumeNotUp",alertstate="firing",severity="ticket",job="v",node="a1",volume="f0"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultWarning",alertstate="firing",severity="ticket",job="v",node="a1",code="PV-CLOCK"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultFaultsInjected",alertstate="firing",severity="ticket",job="v",node="a1"}', value: 1}

  - name: volumes are full
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x60}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-NO-VOLUMES"}', values: 1x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultFull",alertstate="firing",severity="page",job="v"}', value: 1}

  - name: one vault of two is gone
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x10 _x50}
      - {series: 'pacsvault_node_info{job="w",node="a1"}', values: 1x60}
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 40m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultUnseen",alertstate="firing",severity="page",job="v"}', value: 1}

  - name: disks fill, rot and are not looked at
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_volume_free_bytes{job="v",node="a1",volume="f0"}', values: 15x200}
      - {series: 'pacsvault_volume_capacity_bytes{job="v",node="a1",volume="f0"}', values: 100x200}
      - {series: 'pacsvault_scrub_damaged_shards_total{job="v",node="a1",volume="f0"}', values: 0+1x200}
      - {series: 'pacsvault_scrub_oldest_age_seconds{job="v",node="a1",volume="f0"}', values: 2500000x200}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 90m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultRoomShort",alertstate="firing",severity="ticket",job="v"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultDiskDamages",alertstate="firing",severity="ticket",job="v",node="a1",volume="f0"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultScrubLate",alertstate="firing",severity="ticket",job="v",node="a1",volume="f0"}', value: 1}

  - name: the leader changes and the log is slow
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x200}
      - {series: 'pacsvault_raft_term{job="v",node="a1"}', values: 0+0.2x200}
      - {series: 'pacsvault_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="0.25"}', values: 0+90x200}
      - {series: 'pacsvault_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="0.5"}', values: 0+100x200}
      - {series: 'pacsvault_log_sync_duration_seconds_bucket{job="v",site="a",node="a1",le="+Inf"}', values: 0+100x200}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 120m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultLeaderChanges",alertstate="firing",severity="ticket",job="v"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultLogSlow",alertstate="firing",severity="ticket",job="v",site="a",node="a1"}', value: 1}

  - name: emergency access is told at once
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x5}
      - {series: 'pacsvault_warning{job="v",node="a1",code="PV-EMERGENCY-ACCESS"}', values: 0 1x4}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultSecurity",alertstate="firing",severity="page",job="v",code="PV-EMERGENCY-ACCESS"}', value: 1}

  - name: a drill fails, a backup is overdue, media are due and a trash fills; each is told once, also when another node leads
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x90}
      - {series: 'pacsvault_report_state{job="v",node="a1",kind="drill",name="main"}', values: 1x9 3x20 0x60}
      - {series: 'pacsvault_report_state{job="v",node="b1",kind="drill",name="main"}', values: 0x30 3x60}
      - {series: 'pacsvault_report_state{job="v",node="b1",kind="backup",name="main"}', values: 1x9 2x80}
      - {series: 'pacsvault_report_state{job="v",node="b1",kind="verify",name="main"}', values: 1x90}
      - {series: 'pacsvault_report_state{job="v",node="b1",kind="drill",name="new"}', values: 4x90}
      - {series: 'pacsvault_media{job="v",node="b1",state="good"}', values: 7x90}
      - {series: 'pacsvault_media{job="v",node="b1",state="overdue"}', values: 0x9 2x80}
      - {series: 'pacsvault_trash_bytes{job="v",node="b1",tenant="main"}', values: 70+1x90}
      - {series: 'pacsvault_trash_bound_bytes{job="v",node="b1",tenant="main"}', values: 100x90}
      - {series: 'pacsvault_trash_bytes{job="v",node="b1",tenant="unbounded"}', values: 70x90}
      - {series: 'pacsvault_trash_bound_bytes{job="v",node="b1",tenant="unbounded"}', values: 0x90}
      - {series: 'pacsvault_warning{job="v",node="b1",code="PV-REPORT-FAILED"}', values: 0x9 1x80}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - expr: ALERTS
        eval_time: 75m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultBackupFailed",alertstate="firing",severity="ticket",job="v",kind="drill",name="main"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultBackupOverdue",alertstate="firing",severity="ticket",job="v",kind="backup",name="main"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultMediaDue",alertstate="firing",severity="ticket",job="v",state="overdue"}', value: 1}
          - {labels: 'ALERTS{alertname="PacsvaultTrashFilling",alertstate="firing",severity="ticket",job="v",tenant="main"}', value: 1}

  - name: studies without a backup are told after a day, whatever elections there were; an empty vault needs none
    interval: 1m
    input_series:
      - {series: 'pacsvault_node_info{job="v",node="a1"}', values: 1x1500}
      - {series: 'pacsvault_never_backed_up{job="v",node="a1"}', values: 1x700 0 1x800}
      - {series: 'pacsvault_content_bytes{job="v",node="a1",distance="2+"}', values: 5x700 0 5x800}
      - {series: 'pacsvault_never_backed_up{job="empty",node="a1"}', values: 1x1500}
      - {series: 'pacsvault_content_bytes{job="empty",node="a1",distance="2+"}', values: 0x1500}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23h, exp_samples: []}
      - expr: ALERTS
        eval_time: 1450m
        exp_samples:
          - {labels: 'ALERTS{alertname="PacsvaultNeverBackedUp",alertstate="firing",severity="ticket",job="v"}', value: 1}

  - name: faults of the server over S3 page; what is asked wrongly, is not supported, or fails rarely does not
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
          - {labels: 'ALERTS{alertname="PacsvaultS3RequestsFail",alertstate="firing",severity="page",job="v",operation="PutObject"}', value: 1}

  - name: lifecycle rules that fail every hour are told, and one failure is not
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
          - {labels: 'ALERTS{alertname="PacsvaultS3LifecycleFails",alertstate="firing",severity="ticket",job="v"}', value: 1}
