//! The metrics of a node. This table supplies the help text in `/metrics` and in
//! `docs/reference/metrics.md`. Alerts and dashboards are checked against the table. `xtask` and
//! the tests include this file directly, so it must not import anything.

/// The definition of one metric.
pub struct Metric {
    /// The name, which follows the Prometheus conventions: base units, and `_total` for counters.
    pub name: &'static str,
    pub kind: Kind,
    /// The labels, excluding `site` and `node`, which every metric has.
    pub labels: &'static [&'static str],
    /// A description of one or two sentences.
    pub help: &'static str,
}

/// A Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases until the process restarts.
    Counter,
    /// A current value that can increase or decrease.
    Gauge,
    /// A distribution of durations, in seconds.
    Histogram,
}

impl Kind {
    /// Returns the name of the type in the Prometheus text format.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// A group of related metrics in the reference documentation.
pub struct Section {
    pub title: &'static str,
    /// An introduction that applies to all metrics in the section.
    pub note: &'static str,
    pub metrics: &'static [Metric],
}

const fn counter(
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
) -> Metric {
    Metric {
        name,
        kind: Kind::Counter,
        labels,
        help,
    }
}

const fn gauge(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric {
        name,
        kind: Kind::Gauge,
        labels,
        help,
    }
}

const fn histogram(
    name: &'static str,
    labels: &'static [&'static str],
    help: &'static str,
) -> Metric {
    Metric {
        name,
        kind: Kind::Histogram,
        labels,
        help,
    }
}

/// The metrics that are derived from the health report.
pub const HEALTH_SECTION: Section = Section {
    title: "Health",
    note: "These metrics contain the results of the [health checks](health-checks.md), which run \
           during the scrape. The leader exports them, and so does a node that has no contact \
           with a leader. They are absent on other nodes, and if the checks do not finish within \
           5 seconds. `runbook` names the check's page in `docs/runbooks`.",
    metrics: &[
        gauge(
            "pacsvault_health_status",
            &[],
            "Overall health of the cluster: 0 OK, 2 warning, 3 critical.",
        ),
        gauge(
            "pacsvault_health_check_status",
            &["check", "runbook"],
            "Result of a health check: 0 OK, 1 unknown, 2 warning, 3 critical.",
        ),
        gauge(
            "pacsvault_health_survives_site_loss",
            &[],
            "1 if all data survives the loss of a site. 0 if it does not, or if this is unknown.",
        ),
        gauge(
            "pacsvault_health_site_can_store",
            &["client_site"],
            "1 if clients in the site can store data. 0 if they cannot, or if this is unknown.",
        ),
        gauge(
            "pacsvault_health_site_can_read",
            &["client_site"],
            "1 if clients in the site can read data. 0 if they cannot, or if this is unknown.",
        ),
        gauge(
            "pacsvault_health_link_status",
            &["from_site", "to_site"],
            "State of the link between two sites: 0 OK, 1 unknown, 2 warning, 3 critical.",
        ),
        gauge(
            "pacsvault_health_link_round_trip_seconds",
            &["from_site", "to_site"],
            "Round-trip time of a small probe. Absent if no recent probe succeeded.",
        ),
        gauge(
            "pacsvault_health_link_throughput_bytes_per_second",
            &["from_site", "to_site"],
            "Throughput of a large probe. Absent if no recent probe succeeded.",
        ),
        gauge(
            "pacsvault_health_work_item",
            &["code"],
            "1 while the PACS administrator's work list has an item with this code, and otherwise 0.",
        ),
        gauge(
            "pacsvault_health_gateway_status",
            &["gateway"],
            "State of a registered gateway: 0 OK, 1 unknown, 2 warning, 3 critical.",
        ),
        gauge(
            "pacsvault_health_gateway_ready",
            &["gateway"],
            "1 if the gateway has recently reported that it is ready.",
        ),
        gauge(
            "pacsvault_health_gateway_heartbeat_age_seconds",
            &["gateway"],
            "Time since the gateway's last heartbeat. Absent if no running node has received one.",
        ),
    ],
};

/// All metrics that a node exports.
pub const SECTIONS: &[Section] = &[
    HEALTH_SECTION,
    Section {
        title: "Requests",
        note: "These metrics cover requests to the node's gRPC port, and exclude operations that \
               a node performs on itself. `operation` is the service and method, such as \
               `Archive/Put`. `role` is the role in the caller's certificate: `node`, `gateway`, \
               `operator`, `auditor` or `backup`. `code` is an [error code](errors/README.md). \
               `class` is `retry` (the request had no effect), `unknown` (it may have taken \
               effect), `exhausted` (a resource limit was reached), `corrupt` or `bug` \
               (investigate immediately), `reject` or `not-found` (a client error), or \
               `cancelled` (the caller disconnected, which is normal when another node responded \
               to a read first).",
        metrics: &[
            histogram(
                "pacsvault_request_duration_seconds",
                &["operation", "role"],
                "Time from the arrival of a request's headers until the response was sent or the \
                 caller disconnected. The histogram count is the number of requests.",
            ),
            counter(
                "pacsvault_request_failures_total",
                &["operation", "role", "class", "code"],
                "Failed requests, by error class and error code.",
            ),
            counter(
                "pacsvault_request_received_bytes_total",
                &["operation", "role"],
                "Bytes received in request messages.",
            ),
            counter(
                "pacsvault_request_sent_bytes_total",
                &["operation", "role"],
                "Bytes sent in response messages.",
            ),
            histogram(
                "pacsvault_memory_wait_seconds",
                &[],
                "Time that transfers through this node waited for buffer memory. Transfers that \
                 did not wait are not recorded.",
            ),
        ],
    },
    Section {
        title: "Peer requests",
        note: "These metrics cover requests that this node sends to the node named in `peer`. \
               `channel` is `consensus` for small, urgent messages, whose latency is close to the \
               network round-trip time, `control` for catalog operations, or `bulk` for shard \
               transfers.",
        metrics: &[
            histogram(
                "pacsvault_peer_request_duration_seconds",
                &["peer", "channel"],
                "Response time of requests to another node.",
            ),
            counter(
                "pacsvault_peer_failures_total",
                &["peer", "code"],
                "Requests to another node that received no response because the node was \
                 unreachable or untrusted, the request timed out, or the connection was lost.",
            ),
        ],
    },
    Section {
        title: "Connections and process",
        note: "",
        metrics: &[
            gauge(
                "pacsvault_node_info",
                &["version"],
                "Always 1. The version label is the software version of the node.",
            ),
            gauge(
                "pacsvault_warning",
                &["code"],
                "1 while the node has an active warning with this code. Run pacsvault status for \
                 details.",
            ),
            counter(
                "pacsvault_connections_accepted_total",
                &[],
                "Connections accepted on the gRPC port.",
            ),
            counter(
                "pacsvault_connections_rejected_total",
                &[],
                "Connections rejected at a limit: 4096 in total (fewer if the open file limit is \
                 low; a quarter is reserved for nodes), 512 per certificate (fewer if few slots \
                 are free), or 256 concurrent TLS handshakes.",
            ),
            counter(
                "pacsvault_tls_handshake_failures_total",
                &[],
                "Failed TLS handshakes, for example with a missing, expired or untrusted \
                 certificate.",
            ),
            counter(
                "pacsvault_connection_errors_total",
                &[],
                "Connections that ended with an error.",
            ),
            gauge(
                "pacsvault_certificate_not_after_timestamp_seconds",
                &["certificate"],
                "Unix time at which the node's certificate (node) or the first of its CA \
                 certificates (ca) expires.",
            ),
        ],
    },
    Section {
        title: "Site cache",
        note: "Only nodes with a [site cache](../operations/site-cache.md) export these metrics.",
        metrics: &[
            counter(
                "pacsvault_site_cache_reads_total",
                &["result"],
                "Stripe reads by the site's gateways. `result` is `hit` if the read needed no \
                 other site, and `miss` otherwise.",
            ),
            gauge(
                "pacsvault_site_cache_size_bytes",
                &[],
                "Configured size of the cache.",
            ),
            gauge(
                "pacsvault_site_cache_used_bytes",
                &[],
                "Size of the cache's files.",
            ),
            counter(
                "pacsvault_site_cache_added_bytes_total",
                &["source"],
                "Shard data added to the cache. `source` is `reader` if a gateway passed it on, \
                 and `fill` if the node fetched it.",
            ),
            counter(
                "pacsvault_site_cache_evictions_total",
                &[],
                "Studies evicted to free space.",
            ),
            counter(
                "pacsvault_site_cache_corrupt_shards_total",
                &[],
                "Cached shards dropped because they were corrupt or unreadable.",
            ),
        ],
    },
    Section {
        title: "Catalog and Raft",
        note: "These metrics appear after the node has joined a cluster.",
        metrics: &[
            gauge(
                "pacsvault_isolated",
                &[],
                "1 while the node is in isolated mode because it cannot reach a quorum.",
            ),
            gauge(
                "pacsvault_audit_journal_bytes",
                &[],
                "Size of the audit journal segments that have not been merged into the audit log.",
            ),
            gauge(
                "pacsvault_raft_has_leader",
                &[],
                "1 if the node is in contact with a Raft leader. The readiness probe uses the \
                 same check.",
            ),
            gauge(
                "pacsvault_raft_is_leader",
                &[],
                "1 if the node is the Raft leader.",
            ),
            gauge(
                "pacsvault_raft_term",
                &[],
                "Current Raft term. It increases with every election.",
            ),
            gauge(
                "pacsvault_raft_last_log_index",
                &[],
                "Index of the last entry in the node's Raft log.",
            ),
            gauge(
                "pacsvault_raft_applied_index",
                &[],
                "Index of the last Raft log entry applied to the node's catalog.",
            ),
            histogram(
                "pacsvault_raft_log_sync_duration_seconds",
                &[],
                "Time to write and sync a batch of Raft log entries in data_dir. Every commit \
                 waits for this sync on a quorum of voters.",
            ),
            gauge(
                "pacsvault_data_dir_free_bytes",
                &[],
                "Free space on the file system that holds the Raft log and the catalog.",
            ),
            gauge(
                "pacsvault_clock_offset_seconds",
                &["member"],
                "How far a node's clock is ahead of the other nodes' clocks, as measured by the \
                 leader. 0 on nodes other than the leader.",
            ),
            gauge(
                "pacsvault_share_links",
                &[],
                "Share links of all tenants that are neither expired nor revoked. Every node \
                 reports the same value.",
            ),
        ],
    },
    Section {
        title: "Volumes",
        note: "`volume` is the volume ID shown by `pacsvault status --json`.",
        metrics: &[
            gauge(
                "pacsvault_volume_up",
                &["volume"],
                "1 if the volume accepts new shards. 0 if it is nearly full, has run out of \
                 space, or has failed.",
            ),
            gauge(
                "pacsvault_volume_shards",
                &["volume"],
                "Shards stored on the volume.",
            ),
            gauge(
                "pacsvault_volume_used_bytes",
                &["volume"],
                "Bytes occupied by live records.",
            ),
            gauge(
                "pacsvault_volume_free_bytes",
                &["volume"],
                "Free space on the volume.",
            ),
            gauge(
                "pacsvault_volume_capacity_bytes",
                &["volume"],
                "Capacity of the volume.",
            ),
            histogram(
                "pacsvault_volume_write_wait_seconds",
                &["volume"],
                "Time that writes were queued behind the previous batch.",
            ),
            histogram(
                "pacsvault_volume_write_duration_seconds",
                &["volume"],
                "Time to write and sync a batch of shards.",
            ),
            histogram(
                "pacsvault_volume_read_duration_seconds",
                &["volume"],
                "Time to read and verify a range of a shard.",
            ),
            counter(
                "pacsvault_volume_written_bytes_total",
                &["volume"],
                "Shard bytes written for clients and for repair.",
            ),
            counter(
                "pacsvault_volume_read_bytes_total",
                &["volume"],
                "Shard bytes read for clients and for repair.",
            ),
            gauge(
                "pacsvault_volume_reclaimable_bytes",
                &["volume"],
                "Space of deleted shards that is waiting for compaction.",
            ),
            counter(
                "pacsvault_compaction_moved_bytes_total",
                &["volume"],
                "Bytes copied by compaction.",
            ),
            counter(
                "pacsvault_compaction_moved_shards_total",
                &["volume"],
                "Shards copied by compaction.",
            ),
            counter(
                "pacsvault_compaction_freed_segments_total",
                &["volume"],
                "Segment files freed by compaction.",
            ),
            counter(
                "pacsvault_gc_deleted_shards_total",
                &["volume"],
                "Shards removed by garbage collection: shards of deleted objects, orphaned shards \
                 and stale copies.",
            ),
            gauge(
                "pacsvault_erasure_pending",
                &[],
                "1 while the node's files may still contain data of an erased study.",
            ),
            gauge(
                "pacsvault_scrub_oldest_age_seconds",
                &["volume"],
                "Time since the least recently verified shard on the volume was verified.",
            ),
            counter(
                "pacsvault_object_store_requests_total",
                &["bucket", "operation", "result"],
                "Requests to object storage, including retries. The result is `ok` or an error code.",
            ),
            counter(
                "pacsvault_object_store_bytes_total",
                &["bucket", "operation"],
                "Bytes uploaded to object storage (`put`) and downloaded from it (`get`).",
            ),
            gauge(
                "pacsvault_object_store_egress_budget_remaining_bytes",
                &["bucket", "purpose"],
                "Bytes that `scrub` or `repair` may still read from object storage today.",
            ),
            counter(
                "pacsvault_scrub_verified_shards_total",
                &["volume"],
                "Shards verified by scrubbing.",
            ),
            counter(
                "pacsvault_scrub_verified_bytes_total",
                &["volume"],
                "Bytes verified by scrubbing.",
            ),
            counter(
                "pacsvault_scrub_corrupt_shards_total",
                &["volume"],
                "Shards found to be corrupt or missing, by scrubbing or by any other operation.",
            ),
            counter(
                "pacsvault_reconcile_passes_total",
                &[],
                "Completed comparisons of a volume's contents with the catalog.",
            ),
            counter(
                "pacsvault_reconcile_missing_shards_total",
                &[],
                "Shards that are listed in the catalog but were missing from a volume during \
                 reconciliation.",
            ),
        ],
    },
    Section {
        title: "Backups, offline media and trash",
        note: "Only the leader exports these metrics, and a former leader reports 0. `kind` is \
               `backup`, `verify` or `restore-test`. `name` identifies the backup repository; \
               there are at most 16 names of each kind. Trash metrics cover the 100 tenants with \
               the fullest trash.",
        metrics: &[
            gauge(
                "pacsvault_never_backed_up",
                &[],
                "1 if no successful backup has been reported for any repository.",
            ),
            gauge(
                "pacsvault_backup_job_state",
                &["kind", "name"],
                "State of a backup job: 1 succeeded, 2 overdue, 3 last run failed, 4 first \
                 restore test pending, 0 retired.",
            ),
            gauge(
                "pacsvault_backup_job_last_success_timestamp_seconds",
                &["kind", "name"],
                "Unix time at which the last successful run ended, or 0 if no run has succeeded.",
            ),
            gauge(
                "pacsvault_backup_job_due_timestamp_seconds",
                &["kind", "name"],
                "Unix time by which the next successful run is due, or 0 if none is expected.",
            ),
            gauge(
                "pacsvault_backup_job_duration_seconds",
                &["kind", "name"],
                "Duration of the last run.",
            ),
            gauge(
                "pacsvault_backup_job_bytes",
                &["kind", "name"],
                "Bytes of data reported by the last run.",
            ),
            gauge(
                "pacsvault_backup_oldest_unsaved_change_age_seconds",
                &["name"],
                "Age of the oldest change that the last successful backup lacks, or 0 if there is none.",
            ),
            gauge(
                "pacsvault_media",
                &["state"],
                "Offline media in the inventory, by state: good, overdue or failed.",
            ),
            gauge(
                "pacsvault_media_next_due_timestamp_seconds",
                &[],
                "Unix time at which the next offline medium is due for verification, or 0 if none \
                 is due.",
            ),
            gauge(
                "pacsvault_trash_window_seconds",
                &["tenant"],
                "Point-in-time recovery window: how long deleted data can be restored.",
            ),
            gauge(
                "pacsvault_trash_bytes",
                &["tenant"],
                "Size of the deleted data in the trash.",
            ),
            gauge(
                "pacsvault_trash_limit_bytes",
                &["tenant"],
                "Trash size at which further deletions are rejected, or 0 if there is no limit.",
            ),
        ],
    },
    Section {
        title: "Tenant usage and storage quotas",
        note: "Only the leader exports these metrics, and a former leader reports 0. Sizes exclude \
               parity and are taken before compression. The metrics cover at most 1,000 tenants, \
               starting with those that have a storage quota.",
        metrics: &[
            gauge(
                "pacsvault_tenant_objects",
                &["tenant"],
                "Objects that have a current version.",
            ),
            gauge(
                "pacsvault_tenant_content_bytes",
                &["tenant"],
                "Size of the current versions.",
            ),
            gauge(
                "pacsvault_tenant_stored_bytes",
                &["tenant"],
                "Size of the current, noncurrent and trashed versions, to which the limits apply.",
            ),
            gauge(
                "pacsvault_tenant_soft_quota_bytes",
                &["tenant"],
                "Stored size above which the cluster reports a warning, or 0 if there is no limit.",
            ),
            gauge(
                "pacsvault_tenant_hard_quota_bytes",
                &["tenant"],
                "Stored size that writes cannot exceed, or 0 if there is no limit.",
            ),
        ],
    },
    Section {
        title: "Patient identity",
        note: "Only the leader exports this metric, and a former leader reports 0. `kind` is \
               `mixed-study`, `demographics`, `merge`, `other-id`, `pending-version`, \
               `duplicate-instance` or `erased-study`.",
        metrics: &[gauge(
            "pacsvault_identity_conflicts",
            &["kind"],
            "Patient identity conflicts that await review, in all tenants. The count is a lower \
             bound if the conflicts involve more than 10,000 studies.",
        )],
    },
    Section {
        title: "Redundancy and repair",
        note: "Unless noted otherwise, only the leader exports meaningful values for these \
               gauges, and other nodes report 0. Aggregate them with `max`. The counters increase \
               on whichever node is the leader, so sum their `increase` over all nodes.",
        metrics: &[
            gauge(
                "pacsvault_repair_is_leader",
                &[],
                "1 if this node directs repair for the cluster. Exported by every node that has \
                 been the leader.",
            ),
            gauge(
                "pacsvault_content_bytes",
                &["failures_tolerated"],
                "Stored data, by the number of additional node failures that it is guaranteed to \
                 tolerate: unreadable, 0 (the next failure can cause data loss), 1 or 2+.",
            ),
            gauge(
                "pacsvault_content_below_target_bytes",
                &[],
                "Stored data that does not meet the durability target of its profile.",
            ),
            gauge(
                "pacsvault_member_state",
                &["member"],
                "State of a node: 1 up, 2 down, 4 suspect, 5 lost. 0 if the node was removed or \
                 the reporting node is no longer the leader.",
            ),
            gauge(
                "pacsvault_capacity_logical_bytes",
                &[],
                "Size of the stored data before compression. NaN on a former leader.",
            ),
            gauge(
                "pacsvault_capacity_compressed_bytes",
                &[],
                "Size of the stored data after compression. NaN on a former leader.",
            ),
            gauge(
                "pacsvault_capacity_stored_bytes",
                &[],
                "Size of the compressed data and its parity. NaN on a former leader.",
            ),
            gauge(
                "pacsvault_capacity_usable_bytes",
                &["profile"],
                "Content that the profile can still store at its durability target. NaN on a \
                 former leader.",
            ),
            gauge(
                "pacsvault_capacity_until_full_seconds",
                &["profile"],
                "Estimated time until the profile has no usable space. NaN if the growth is \
                 unknown or zero, and on a former leader.",
            ),
            gauge(
                "pacsvault_repair_pending_stripes",
                &["cause"],
                "Stripes that are ready to be repaired or moved, by cause: repair, redistribute \
                 (shards are intact but placed so that they miss the durability target), drain or \
                 rebalance.",
            ),
            gauge(
                "pacsvault_repair_pending_bytes",
                &["cause"],
                "Bytes that pending repairs and moves will write.",
            ),
            gauge(
                "pacsvault_repair_running_stripes",
                &[],
                "Stripes that are being repaired or moved.",
            ),
            gauge(
                "pacsvault_repair_quarantined_stripes",
                &[],
                "Stripes that are quarantined because they cannot currently be repaired.",
            ),
            gauge(
                "pacsvault_repair_rate_bytes_per_second",
                &[],
                "Write throughput of repairs and moves, averaged over the last 10 seconds.",
            ),
            counter(
                "pacsvault_repair_stripes_total",
                &[],
                "Stripes repaired or moved.",
            ),
            counter(
                "pacsvault_repair_written_bytes_total",
                &[],
                "Bytes written by repairs and moves.",
            ),
            counter(
                "pacsvault_repair_read_bytes_total",
                &[],
                "Bytes read by repairs and moves.",
            ),
            counter(
                "pacsvault_repair_wan_bytes_total",
                &[],
                "Bytes that repairs and moves transferred between sites.",
            ),
            counter(
                "pacsvault_repair_stale_tasks_total",
                &[],
                "Repair tasks discarded because the stripe had changed since they were planned. \
                 No action is needed.",
            ),
            counter(
                "pacsvault_repair_irreparable_total",
                &[],
                "Repair tasks that found too few intact shards to rebuild the stripe.",
            ),
            gauge(
                "pacsvault_reencode_pending_versions",
                &[],
                "Packs and unpacked versions waiting to be re-encoded, in up to 64 studies.",
            ),
            counter(
                "pacsvault_reencode_versions_total",
                &[],
                "Packs and unpacked versions re-encoded.",
            ),
            gauge(
                "pacsvault_tier_studies",
                &["state"],
                "Studies by cold tier state: cooling or cold.",
            ),
            gauge(
                "pacsvault_tier_cold_content_bytes",
                &[],
                "Size of the studies in the cold tier after compression, without parity.",
            ),
            gauge(
                "pacsvault_tier_cold_stored_bytes",
                &[],
                "Size of the shards of the studies in the cold tier.",
            ),
        ],
    },
    Section {
        title: "Packing",
        note: "Only the leader has values for the gauges. The other nodes report 0.",
        metrics: &[
            gauge(
                "pacsvault_pack_backlog_instances",
                &[],
                "Instances whose current version is not in a pack yet.",
            ),
            gauge(
                "pacsvault_pack_backlog_bytes",
                &[],
                "Size of the instances that are not in a pack yet.",
            ),
            gauge(
                "pacsvault_pack_pending_rewrites",
                &[],
                "Packs that contain purged versions and wait to be rewritten.",
            ),
            gauge(
                "pacsvault_pack_overdue_seconds",
                &[],
                "Time for which the oldest packing work has been due.",
            ),
            gauge(
                "pacsvault_pack_running_tasks",
                &[],
                "Packs that are being written or verified.",
            ),
            counter(
                "pacsvault_pack_tasks_total",
                &["result"],
                "Tasks that this node scheduled, by result: written, activated, unneeded or failed.",
            ),
            counter(
                "pacsvault_pack_verification_failures_total",
                &[],
                "New packs that this node rejected because they did not match their originals.",
            ),
        ],
    },
];
