//! The results of a run, which are stored as `run.json`. All reports are derived from these types.
//!
//! # Invariants
//!
//! - Times are in milliseconds since the start of the run, unless stated otherwise.
//! - The counts of a [`Sample`] cover only its interval, so the samples add up to the totals.
//! - A run passes only if each of its checks passes.

pub use pacsvault_testkit::history::ErrorSummary;
use serde::{Deserialize, Serialize};

/// One run of one scenario.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// The name of the scenario.
    pub scenario: String,
    /// A description of the scenario's faults and expectations.
    pub summary: String,
    /// The command line that repeats this run.
    pub command: String,
    /// The seed that determined the faults and the workload.
    pub seed: u64,
    /// The planned duration of fault injection.
    pub minutes: f64,
    /// The binary under test.
    pub binary: BinaryInfo,
    /// The CPU and memory of the machine that ran `pacsvault-chaos`.
    pub machine: String,
    /// The kind of network: `proxy`, `direct` or `kubernetes`.
    pub network: String,
    /// A description of the cluster's default profile.
    pub profile: String,
    /// The nodes at the start of the run.
    pub nodes: Vec<NodeInfo>,
    /// The emulated latency between sites.
    pub site_latencies: Vec<Link>,
    /// The start of the run, in milliseconds since the Unix epoch.
    pub started_unix_ms: u64,
    /// When the client sessions ended and the final checks began. Older records omit it.
    pub load_ended_ms: Option<u64>,
    /// The duration of the run, including the checks.
    pub duration_ms: u64,
    /// The faults of the scenario that the driver could not inject.
    pub unsupported_faults: Vec<String>,
    /// The checks that were not possible in this environment, each with the reason.
    pub skipped_checks: Vec<String>,
    /// A description of the nodes' failure detection and repair settings.
    pub timings: String,
    /// The measurements, one for each second.
    pub samples: Vec<Sample>,
    /// The faults that were injected.
    pub faults: Vec<FaultRecord>,
    /// The gaps in service that the faults caused.
    pub outages: Vec<Outage>,
    /// The observed changes of leader.
    pub leaders: Vec<LeaderChange>,
    /// The result of each check.
    pub checks: Vec<Check>,
    pub totals: Totals,
    /// The rejected writes, deletions and listings, grouped by error code.
    pub rejections: Vec<ErrorSummary>,
    /// A description of the signal that ended the run early, or `None` if the run completed.
    pub interrupted: Option<String>,
    /// Whether every check passed.
    pub passed: bool,
}

impl Run {
    /// Returns whether the run may be reported as passed. A record that contains a failed check, or
    /// no check at all, is never reported as passed, regardless of its `passed` field.
    pub fn is_verified_pass(&self) -> bool {
        self.passed && !self.checks.is_empty() && self.checks.iter().all(|check| check.passed)
    }
}

/// The effect that is recorded for a fault that another fault masks, such as a kill whose targets
/// are all down already.
pub const MASKED: &str = "masked by another fault";

/// The fault kind that is recorded instead of `kill` if the driver cannot avoid a grace period of
/// one second.
pub const STOP_KIND: &str = "stop";

/// The name of the check that an interrupted run fails.
pub const COMPLETION_CHECK: &str = "the run completed";

/// Identifies the `pacsvault-node` binary under test. It includes a hash, because many commits
/// share one version number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BinaryInfo {
    /// The versions that the nodes reported, separated by commas. There are several after an
    /// upgrade.
    pub version: String,
    /// The SHA-256 hash of the current release's binary, or an empty string if the cluster is
    /// remote.
    pub sha256: String,
}

/// The name and the site of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node name, such as `a1`.
    pub name: String,
    /// The site name, such as `a`.
    pub site: String,
}

/// The one-way latency from one site to another.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Link {
    pub from: String,
    pub to: String,
    pub latency_ms: f64,
}

/// The outcomes of client operations in an interval. Deletions are not counted as writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Acknowledged writes.
    pub writes_acked: u64,
    /// Writes that were rejected, and therefore had no effect.
    pub writes_rejected: u64,
    /// Writes that may or may not have been committed.
    pub writes_unknown: u64,
    /// Acknowledged deletions.
    pub deletes: u64,
    /// Deletions that were rejected or had an unknown outcome.
    pub deletes_failed: u64,
    /// Reads whose content was returned and verified.
    pub reads_ok: u64,
    pub reads_failed: u64,
    /// The content bytes of acknowledged writes.
    pub bytes_written: u64,
    /// The content bytes of successful reads.
    pub bytes_read: u64,
}

/// The measurements of one interval.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The end of the interval.
    pub at_ms: u64,
    #[serde(flatten)]
    pub counts: Counts,
    /// The median latency of acknowledged writes.
    pub write_p50_ms: Option<f64>,
    /// The 99th percentile latency of acknowledged writes.
    pub write_p99_ms: Option<f64>,
    /// The median latency of successful reads.
    pub read_p50_ms: Option<f64>,
    /// The 99th percentile latency of successful reads.
    pub read_p99_ms: Option<f64>,
    /// The readable content bytes that tolerate 0, 1, 2, and 3 or more additional failures.
    pub bytes_by_failures_tolerated: Option<[u64; 4]>,
    /// The content bytes that cannot be read until a node returns.
    #[serde(default)]
    pub bytes_unreadable: Option<u64>,
    /// The content bytes that do not meet their durability target.
    pub bytes_below_target: Option<u64>,
    /// The name of the leader, if there is one.
    pub leader: Option<String>,
    /// The number of nodes that responded to a status request, or `None` before the first poll.
    pub nodes_responding: Option<u64>,
}

/// A fault and how long it lasted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultRecord {
    /// The sequence number of the fault, starting at 1.
    pub number: u64,
    /// The kind of fault, such as `kill`.
    pub kind: String,
    pub description: String,
    /// The names of the affected nodes.
    pub targets: Vec<String>,
    /// When the injection started.
    pub started_ms: u64,
    /// When the fault was reverted, or `None` if it is still active.
    pub ended_ms: Option<u64>,
    /// The observed effect. It is empty if no effect was recorded, for example because the
    /// injection or the revert itself waits for the effect.
    #[serde(default)]
    pub effect: String,
    /// Whether the fault accompanied the main fault of a step. A secondary fault is measured as an
    /// outage only if it makes nodes unreachable.
    #[serde(default)]
    pub secondary: bool,
    /// The sites whose clients cannot reach a quorum because of this fault.
    #[serde(default)]
    pub isolated_sites: Vec<String>,
}

/// The recovery time of one fault: the longest gaps in service from its start until the first
/// success after its end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// The [`FaultRecord::number`] of the fault.
    pub fault: u64,
    pub kind: String,
    pub started_ms: u64,
    /// The longest time without an acknowledged write.
    pub write_gap_ms: u64,
    /// The longest time without a successful read.
    pub read_gap_ms: u64,
    /// The gaps for the clients of each site.
    #[serde(default)]
    pub sites: Vec<SiteOutage>,
}

/// The gaps in service for the clients of one site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteOutage {
    pub site: String,
    /// The longest time without an acknowledged write.
    pub write_gap_ms: u64,
    /// The longest time without a successful read.
    pub read_gap_ms: u64,
    /// Whether an overlapping fault isolated these clients from the quorum. Availability is not
    /// guaranteed in that case.
    pub isolated: bool,
}

/// An observed change of leader or term.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChange {
    /// When the change was observed.
    pub at_ms: u64,
    /// The new leader, or `None` if there is no leader.
    pub node: Option<String>,
    /// The Raft term.
    pub term: u64,
}

/// The result of one check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The property that was checked.
    pub name: String,
    pub passed: bool,
    /// The measured values, or the reason for the failure.
    pub detail: String,
}

/// The totals of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    #[serde(flatten)]
    pub counts: Counts,
    /// The number of injected faults.
    pub faults: u64,
    /// The longest time without an acknowledged write.
    pub max_write_gap_ms: u64,
    /// The longest time without a successful read.
    pub max_read_gap_ms: u64,
}
