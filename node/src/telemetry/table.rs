//! Every metric of a node, in one table. It gives `/metrics` its words, makes `docs/metrics.md`, and is what dashboards and alerts
//! are checked against; `xtask` and the tests read this very file, so nothing is imported here.

/// One metric.
pub struct Metric {
    /// Its name, after the conventions of Prometheus: base units, `_total` for counters.
    pub name: &'static str,
    /// Its type.
    pub kind: Kind,
    /// Its labels, apart from `site` and `node`, which all have.
    pub labels: &'static [&'static str],
    /// What it means, in a sentence or two.
    pub help: &'static str,
}

/// The types that we use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Grows while the process lives.
    Counter,
    /// A state of now.
    Gauge,
    /// Durations in seconds.
    Histogram,
}

impl Kind {
    /// The word in `/metrics`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// A part of the table.
pub struct Section {
    /// What its metrics are about.
    pub title: &'static str,
    /// What holds for all of them.
    pub note: &'static str,
    /// They.
    pub metrics: &'static [Metric],
}

const fn counter(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Counter, labels, help }
}

const fn gauge(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Gauge, labels, help }
}

const fn histogram(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Histogram, labels, help }
}

/// The table.
pub const SECTIONS: &[Section] = &[
    Section {
        title: "Requests",
        note: "Of the gRPC port. `operation` is service and method, such as `Archive/Put`; `role` is the caller's: node, gateway, \
               operator, auditor, backup. What a node asks of itself is not counted here; its volumes see it.",
        metrics: &[
            histogram(
                "pacsvault_request_duration_seconds",
                &["operation", "role"],
                "From the head of a request until its reply was sent or its caller had gone. Its count is the rate of requests.",
            ),
            counter(
                "pacsvault_request_failures_total",
                &["operation", "role", "class", "code"],
                "Requests that failed. The code has a page in docs/errors. Class retry: nothing was done; unknown: it may have been; \
                 exhausted: a limit was met; corrupt, bug: look at once; reject, not-found: the caller's doing; cancelled: the caller \
                 went away, as readers do when another node was faster.",
            ),
            counter(
                "pacsvault_request_received_bytes_total",
                &["operation", "role"],
                "Bytes of messages that came with requests.",
            ),
            counter(
                "pacsvault_request_sent_bytes_total",
                &["operation", "role"],
                "Bytes of messages that went out in replies.",
            ),
            histogram(
                "pacsvault_memory_wait_seconds",
                &[],
                "How long transfers through this node waited for memory. Those that had it at once are not in it.",
            ),
        ],
    },
    Section {
        title: "Other nodes",
        note: "As this node sees them: `peer` is who was asked.",
        metrics: &[
            histogram(
                "pacsvault_peer_request_duration_seconds",
                &["peer", "lane"],
                "How long a node took to answer. Lane consensus: small and urgent, close to the round trip; control: the catalog; \
                 bulk: shards.",
            ),
            counter(
                "pacsvault_peer_failures_total",
                &["peer", "code"],
                "Requests to a node that were not answered: it was not reached or not trusted, was silent, or the connection broke.",
            ),
        ],
    },
    Section {
        title: "Connections and process",
        note: "",
        metrics: &[
            gauge("pacsvault_node_info", &["version"], "1; the version that runs."),
            gauge(
                "pacsvault_warning",
                &["code"],
                "1 while the node asks for somebody to act; pacsvault status says what and why, and so does the code's page in docs/errors.",
            ),
            counter("pacsvault_connections_accepted_total", &[], "Connections taken on the gRPC port."),
            counter(
                "pacsvault_connections_refused_total",
                &[],
                "Connections closed because there were too many: 4096 in all (less with few open files; a quarter is for nodes), 512 \
                 with one certificate and never more than are left, 256 in their handshake.",
            ),
            counter(
                "pacsvault_handshakes_failed_total",
                &[],
                "TLS handshakes that failed: strangers, expired or foreign certificates.",
            ),
            counter("pacsvault_connections_broken_total", &[], "Connections that ended with an error."),
            gauge(
                "pacsvault_certificate_not_after_timestamp_seconds",
                &["certificate"],
                "When the node's certificate (node) and the first of its CAs (ca) end, in seconds since 1970.",
            ),
            gauge("pacsvault_faults_injected", &[], "1 when the fault port is open (game days); absent otherwise."),
        ],
    },
    Section {
        title: "Catalog and consensus",
        note: "They appear once the node is a member.",
        metrics: &[
            gauge("pacsvault_raft_has_leader", &[], "1 when the node hears a leader, as for being ready."),
            gauge("pacsvault_raft_is_leader", &[], "1 on the leader."),
            gauge("pacsvault_raft_term", &[], "Raft term: it grows with every election."),
            gauge("pacsvault_raft_last_log_index", &[], "Newest entry in the node's log."),
            gauge("pacsvault_raft_applied_index", &[], "Newest entry in its catalog."),
            histogram(
                "pacsvault_log_sync_duration_seconds",
                &[],
                "How long the disk of data_dir took to write and sync a batch of the log. Every seal waits for it on a majority.",
            ),
            gauge("pacsvault_data_dir_free_bytes", &[], "Room on the disk of the log and the catalog."),
            gauge(
                "pacsvault_clock_offset_seconds",
                &["member"],
                "How far a member's clock is ahead of the others, as the leader sees it; 0 on a node that does not lead.",
            ),
            gauge(
                "pacsvault_shares",
                &[],
                "Shares of all tenants that are neither expired nor revoked. Every node tells the same.",
            ),
        ],
    },
    Section {
        title: "Volumes",
        note: "`volume` is the id that `pacsvault status --json` shows.",
        metrics: &[
            gauge(
                "pacsvault_volume_up",
                &["volume"],
                "1 when the node would take new shards on it: not nearly full, no write refused for want of room, not failed.",
            ),
            gauge("pacsvault_volume_shards", &["volume"], "Shards held."),
            gauge("pacsvault_volume_used_bytes", &["volume"], "Bytes in live records."),
            gauge("pacsvault_volume_free_bytes", &["volume"], "Bytes that may still be written."),
            gauge("pacsvault_volume_capacity_bytes", &["volume"], "Bytes it may hold."),
            histogram(
                "pacsvault_volume_write_wait_seconds",
                &["volume"],
                "How long writes waited for the batch before them.",
            ),
            histogram(
                "pacsvault_volume_write_duration_seconds",
                &["volume"],
                "How long a batch of shards took to be written and synced.",
            ),
            histogram(
                "pacsvault_volume_read_duration_seconds",
                &["volume"],
                "How long it took to read and verify a part of a shard.",
            ),
            counter(
                "pacsvault_volume_written_bytes_total",
                &["volume"],
                "Bytes of shards written, for clients and for repair.",
            ),
            counter(
                "pacsvault_volume_read_bytes_total",
                &["volume"],
                "Bytes of shards read, for clients and for repair.",
            ),
            gauge(
                "pacsvault_volume_dead_bytes",
                &["volume"],
                "Bytes of its own segments that compaction can get back: records that are not needed any more.",
            ),
            counter("pacsvault_compaction_moved_bytes_total", &["volume"], "Bytes that compaction copied."),
            counter("pacsvault_compaction_moved_shards_total", &["volume"], "Shards that compaction copied."),
            counter(
                "pacsvault_compaction_freed_segments_total",
                &["volume"],
                "Segment files that compaction got back.",
            ),
            counter(
                "pacsvault_swept_shards_total",
                &["volume"],
                "Shards of deleted content, orphans and stale copies that were deleted.",
            ),
            gauge("pacsvault_scrub_oldest_age_seconds", &["volume"], "Age of the oldest verification of a shard."),
            counter("pacsvault_scrub_verified_shards_total", &["volume"], "Shards verified by the scrub."),
            counter("pacsvault_scrub_verified_bytes_total", &["volume"], "Bytes verified by the scrub."),
            counter(
                "pacsvault_scrub_damaged_shards_total",
                &["volume"],
                "Shards found damaged or missing, whoever found them.",
            ),
            counter("pacsvault_reconcile_passes_total", &[], "Comparisons of the catalog with a volume."),
            counter("pacsvault_reconcile_missing_shards_total", &[], "Shards that were missing in such a comparison."),
        ],
    },
    Section {
        title: "Backups, drills and the window",
        note: "Only the leader tells them; they are 0 on a node that leads no longer. `kind` is backup, verify or drill, and `name` that \
               of the repository: 16 at most. Tenants are the 100 with the fullest trash.",
        metrics: &[
            gauge("pacsvault_never_backed_up", &[], "1 while no repository has reported a good backup."),
            gauge(
                "pacsvault_report_state",
                &["kind", "name"],
                "1 good, 2 overdue, 3 the last run has failed, 4 the first drill is awaited; 0: retired.",
            ),
            gauge(
                "pacsvault_report_good_timestamp_seconds",
                &["kind", "name"],
                "When the last good run ended, in seconds since 1970; 0: there was none.",
            ),
            gauge(
                "pacsvault_report_due_timestamp_seconds",
                &["kind", "name"],
                "When the next good run is due; 0: never.",
            ),
            gauge("pacsvault_report_duration_seconds", &["kind", "name"], "How long the last run took."),
            gauge("pacsvault_report_bytes", &["kind", "name"], "Bytes of content that the last run has reported."),
            gauge("pacsvault_media", &["state"], "Offline media in the register: good, overdue, failed."),
            gauge(
                "pacsvault_media_next_due_timestamp_seconds",
                &[],
                "When the next of the good media is due to be read again; 0: never.",
            ),
            gauge("pacsvault_trash_window_seconds", &["tenant"], "How far back time travel and restoring reach."),
            gauge("pacsvault_trash_bytes", &["tenant"], "Content that is deleted, and kept for that."),
            gauge("pacsvault_trash_bound_bytes", &["tenant"], "Where deleting stops; 0: nowhere."),
        ],
    },
    Section {
        title: "Healing",
        note: "Only the leader knows; on a node that does not lead the gauges are 0. Counters are told by whoever led at the time: sum \
               their `increase` over all nodes.",
        metrics: &[
            gauge(
                "pacsvault_repair_leads",
                &[],
                "1 when this node looks after the cluster's health; told by every node that ever led.",
            ),
            gauge(
                "pacsvault_content_bytes",
                &["distance"],
                "All content, by how many further node failures it surely survives: unreadable, 0 (the next one may lose it), 1, 2+.",
            ),
            gauge("pacsvault_content_below_contract_bytes", &[], "Content that does not keep its profile's contract."),
            gauge(
                "pacsvault_member_state",
                &["member"],
                "1 up, 4 suspect, 2 down, 5 lost; 0: removed, or this node leads no longer.",
            ),
            gauge(
                "pacsvault_repair_waiting_stripes",
                &["cause"],
                "Stripes that may be worked on now, by cause: repair, respread, drain, rebalance.",
            ),
            gauge("pacsvault_repair_waiting_bytes", &["cause"], "Bytes that this work will write."),
            gauge("pacsvault_repair_running_stripes", &[], "Stripes being worked on."),
            gauge("pacsvault_repair_quarantined_stripes", &[], "Stripes that cannot be repaired for now."),
            gauge(
                "pacsvault_repair_rate_bytes_per_second",
                &[],
                "Bytes written by repair and moves over the last 10 s.",
            ),
            gauge(
                "pacsvault_repair_allowed_bytes_per_second",
                &[],
                "What the governor of this node allows repair now; 0: no limit. Told by every node.",
            ),
            counter("pacsvault_repair_stripes_total", &[], "Stripes repaired or moved."),
            counter("pacsvault_repair_written_bytes_total", &[], "Bytes written for it."),
            counter("pacsvault_repair_read_bytes_total", &[], "Bytes read for it."),
            counter("pacsvault_repair_wan_bytes_total", &[], "Of both, bytes that went between sites."),
            counter("pacsvault_repair_outdated_total", &[], "Tasks whose stripe had changed meanwhile: harmless."),
            counter("pacsvault_repair_irreparable_total", &[], "Tasks that found fewer sound shards than are needed."),
            gauge("pacsvault_recode_waiting_versions", &[], "Versions still to be re-encoded for another profile."),
            counter("pacsvault_recode_versions_total", &[], "Versions re-encoded."),
            gauge("pacsvault_tier_studies", &["state"], "Studies that are cooling, cold or recalling."),
            gauge("pacsvault_tier_cold_content_bytes", &[], "Content of the cold studies."),
            gauge("pacsvault_tier_saved_bytes", &[], "What they would take more on the volumes if they were hot."),
        ],
    },
];
