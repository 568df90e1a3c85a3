//! The configuration of a replica.
//!
//! # Invariants
//!
//! - `heartbeat < election_min < election_max`.
//! - The quorum-loss probe interval is at least twice `election_max`: one lease and one election.
//! - openraft's leader restore is disabled.
//! - Elections are disabled until the startup handshake completes.

use std::{sync::Arc, time::Duration};

use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use pacsvault_model::config::ClusterConfig;
use pacsvault_model::ids::{ClusterId, Incarnation, NodeId, NodeName, SiteName};
use pacsvault_ports::peer::Target;

use crate::{error::Error, history::History, quarantine::Quarantine, types::Member};

/// The maximum size of one chunk of a snapshot. 1 MiB fits within every message limit.
pub(crate) const CHUNK_BYTES_MAX: u32 = 1 << 20;

/// The identity, timeouts and limits of a replica.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// The node ID, which the cluster assigns and never reuses.
    pub node: NodeId,
    /// The cluster ID from the node's certificate.
    pub cluster: ClusterId,
    /// The incarnation of the data directory.
    pub incarnation: Incarnation,
    /// The node name from the certificate.
    pub name: NodeName,
    /// The node's failure domain.
    pub site: SiteName,
    /// The `host:port` at which peers connect to this node.
    pub address: String,
    /// Addresses of possible members in addition to those in the log. A sole voter queries them
    /// before it becomes the leader. Empty by default.
    pub seeds: Vec<Target>,
    /// The heartbeat interval. The default of 200 ms fits five times into a lease. A heartbeat times
    /// out after `election_min`.
    pub heartbeat: Duration,
    /// The minimum election timeout. The default of 500 ms covers six round trips of 80 ms, of
    /// which an election needs two.
    pub election_min: Duration,
    /// The maximum election timeout, which is also the leader's lease. The default is 1 s.
    ///
    /// A follower starts an election after the lease plus a random election timeout: 1.5 to 2 s
    /// without contact, or 7 to 10 heartbeats. With two round trips of 80 ms for the votes and one
    /// to commit, writes pause for at most 2.3 s, unless the vote is split.
    pub election_max: Duration,
    /// The number of applied entries between two snapshots, which allow the log to be purged. The
    /// default is 20,000.
    pub snapshot_every: u64,
    /// The number of entries that are kept although a snapshot covers them, so that a follower does
    /// not need a snapshot after an outage. The default is 1,000,000. Fewer are kept if they
    /// exceed 2 GiB.
    pub log_keep: u64,
    /// The maximum number of entries in one replication message. The default is 64.
    /// `payload_bytes_max` also applies.
    pub payload_entries_max: u64,
    /// The maximum size of the entries in one replication message. At least one entry is always
    /// sent. The default is 4 MiB.
    pub payload_bytes_max: usize,
    /// The size of one chunk of a snapshot transfer. Eight chunks are requested concurrently. The
    /// default and maximum is 1 MiB.
    pub snapshot_chunk_bytes: u32,
    /// The maximum size of the recent entries that are cached for replication. The default is 64
    /// MiB.
    pub cache_bytes_max: usize,
    /// The maximum size of the commands that are batched into one entry. The default is 256 KiB.
    pub entry_bytes_max: usize,
    /// The minimum time between two entries while one is in flight. Proposals are batched during
    /// this time. The default is 5 ms.
    pub linger: Duration,
    /// The maximum number of proposals that wait to be batched. Further proposals fail with class
    /// `Exhausted`. The default is 8,192.
    pub queue_max: usize,
    /// How long a proposal or a linearizable read waits for a leader. The default is 10 s.
    pub deadline: Duration,
    /// How long a replication message with entries or a snapshot offer may make no progress. A
    /// message that is silently dropped delays its follower for this long. The default is 2 s.
    pub append_deadline: Duration,
    /// Whether this node runs the autopilot, which manages the membership while the node is the
    /// leader. The default is `true`. Tests that change the membership manually disable it.
    pub autopilot: bool,
    /// Whether cluster time follows every jump of the clocks without a confirmation. The default is
    /// `false`. A rebuild of the catalog enables it, because it replays the times of old writes.
    pub follows_clock_jumps: bool,
    /// Replaces the configuration in the catalog. Simulations use it for values that an operator
    /// cannot set.
    pub config_override: Option<Arc<ClusterConfig>>,
    /// How long a reason to transfer leadership must persist before the transfer. The default is 10
    /// s.
    ///
    /// The time is halved if another voter reaches members that the leader does not. A transfer
    /// only for the sake of the preferred site also waits until 30 times this duration has passed
    /// since the last election.
    pub leader_settle: Duration,
    /// The interval between comparisons of the replicas' digests. Each comparison appends one
    /// entry, and digests are kept for the last 4,096 entries. The default is 30 s.
    pub compare_every: Duration,
    /// Keeps the files of a corrupt replica. Unset by default, in which case corruption is reported
    /// but the replica is not replaced.
    pub quarantine: Option<Arc<dyn Quarantine>>,
    /// Records every applied entry. Unset by default, in which case the node has no recovery window.
    pub history: Option<Arc<History>>,
}

impl Options {
    /// Returns the default options for `node`. The timeouts suit a round-trip time of up to 80 ms
    /// between sites.
    pub fn new(
        node: NodeId,
        cluster: ClusterId,
        incarnation: Incarnation,
        name: NodeName,
        site: SiteName,
        address: impl Into<String>,
    ) -> Self {
        Self {
            node,
            cluster,
            incarnation,
            name,
            site,
            address: address.into(),
            seeds: Vec::new(),
            heartbeat: Duration::from_millis(200),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_secs(1),
            snapshot_every: 20_000,
            log_keep: 1_000_000,
            payload_entries_max: 64,
            payload_bytes_max: 4 << 20,
            snapshot_chunk_bytes: CHUNK_BYTES_MAX,
            cache_bytes_max: 64 << 20,
            entry_bytes_max: 256 << 10,
            linger: Duration::from_millis(5),
            queue_max: 8_192,
            deadline: Duration::from_secs(10),
            append_deadline: Duration::from_secs(2),
            autopilot: true,
            follows_clock_jumps: false,
            config_override: None,
            leader_settle: Duration::from_secs(10),
            compare_every: Duration::from_secs(30),
            quarantine: None,
            history: None,
        }
    }

    /// Returns this node's entry for the Raft membership.
    pub fn member(&self) -> Member {
        Member {
            address: self.address.clone(),
            name: Some(self.name.clone()),
            site: Some(self.site.clone()),
            incarnation: self.incarnation,
        }
    }

    /// Returns whether this replica replaces an earlier one whose files are still kept.
    pub(crate) fn is_replacement(&self) -> bool {
        self.quarantine
            .as_ref()
            .is_some_and(|quarantine| quarantine.has_copy())
    }

    /// Builds and validates the openraft configuration.
    pub(crate) fn config(&self) -> Result<Config, Error> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let election_max = millis(self.election_max);
        let config = Config {
            cluster_name: self.cluster.to_string(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: election_max,
            install_snapshot_timeout: millis(self.append_deadline),
            max_payload_entries: self.payload_entries_max,
            // Limits the size of one merged append: by default, 64 entries of at most 256 KiB each.
            max_append_entries: Some(self.payload_entries_max),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.log_keep,
            purge_batch_size: (self.log_keep / 8).clamp(1, 256),
            removed_leader_step_down: StepDownPolicy::After(
                millis(self.heartbeat).saturating_mul(2),
            ),
            // A leader that has lost its quorum stops sending for one lease and one election.
            // Otherwise, a follower that still receives its heartbeats would not vote for another
            // candidate.
            quorum_loss_probe_interval: Some(election_max.saturating_mul(2)),
            backoff: Some("50ms ...800ms".to_owned()),
            enable_pre_vote: Some(true),
            // The startup handshake enables elections (`handshake.rs`).
            enable_elect: false,
            // A majority of followers can commit an entry before the leader has synced it. If that
            // leader crashed and resumed the same term, it would assign the same log IDs to
            // different entries.
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            ..Config::default()
        };
        config
            .validate()
            .map_err(|error| Error::InvalidOptions(error.to_string()))
    }
}
