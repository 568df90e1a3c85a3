//! The record of a run: all that a report shows, as plain data.
//!
//! **Invariants.** Times are milliseconds since the run began. Counts of a [`Sample`] are those of its interval alone, so sums
//! over all samples are the totals. A run is passed only when each of its checks is.

pub use pacsvault_testkit::history::Refusal;
use serde::{Deserialize, Serialize};

/// One run of one scenario.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// Name of the scenario.
    pub scenario: String,
    /// What it does and what must hold, for people.
    pub summary: String,
    /// The command that does the same again.
    pub command: String,
    /// Decides what is done.
    pub seed: u64,
    /// How long faults were to last.
    pub minutes: f64,
    /// What ran.
    #[serde(rename = "binary")]
    pub program: Program,
    /// What it ran on.
    pub machine: String,
    /// `proxy`, `direct` or `kubernetes`.
    pub network: String,
    /// Protection profile of what is stored.
    pub profile: String,
    /// All nodes, by site.
    pub nodes: Vec<NodeInfo>,
    /// Latency between sites.
    #[serde(rename = "site_latencies")]
    pub wan_ms: Vec<Link>,
    /// Wall clock at the beginning, milliseconds since 1970.
    #[serde(rename = "started_unix_ms")]
    pub began_wall_ms: u64,
    /// When sessions ended: what follows are the last reads and the proof. Absent in old records.
    pub load_ended_ms: Option<u64>,
    /// How long everything took, checks included.
    #[serde(rename = "duration_ms")]
    pub took_ms: u64,
    /// What the scenario would also do if the driver could.
    #[serde(rename = "unsupported_faults")]
    pub left_out: Vec<String>,
    /// Checks that nobody could make here, and why.
    #[serde(rename = "skipped_checks")]
    pub unchecked: Vec<String>,
    /// Settings of the nodes by which outages are found out; those of a test cluster are hastier than the defaults.
    pub timings: String,
    /// What was measured, about every second.
    pub samples: Vec<Sample>,
    /// What was done to the cluster.
    pub faults: Vec<FaultRecord>,
    /// What each fault meant for clients.
    pub outages: Vec<Outage>,
    /// Who led since when.
    pub leaders: Vec<LeaderChange>,
    /// The verdict, one by one.
    pub checks: Vec<Check>,
    /// Sums.
    pub totals: Totals,
    /// Why writes, deletions and listings were refused, by code.
    #[serde(rename = "rejections")]
    pub refusals: Vec<Refusal>,
    /// What ended it before its time; absent when it came to its end.
    pub interrupted: Option<String>,
    /// True when every check passed.
    pub passed: bool,
}

impl Run {
    /// Returns whether the run may be reported as passed. A record that contains a failed check, or no check at all, is
    /// never reported as passed, regardless of its `passed` field.
    pub fn is_verified_pass(&self) -> bool {
        self.passed && !self.checks.is_empty() && self.checks.iter().all(|check| check.passed)
    }
}

/// What is said of a fault whose effect another one hides, as when all that it would kill are down already.
pub const HIDDEN: &str = "masked by another fault";

/// Kind of a kill that gives nodes a second to finish something, where the driver can do no other.
pub const STOP: &str = "stop";

/// Name of the check that an interrupted run fails.
pub const CAME_TO_ITS_END: &str = "the run completed";

/// The program under test, `pacsvault-node`. A version stays the same from one commit to the next, so its bytes are named too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Program {
    /// What nodes said they are; all of it when they were upgraded.
    pub version: String,
    /// SHA-256 of the file, of the present release; empty when it runs elsewhere.
    pub sha256: String,
}

/// A node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Such as `a1`.
    pub name: String,
    /// Such as `a`.
    pub site: String,
}

/// Latency from one site to another, one way.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Link {
    /// Site.
    pub from: String,
    /// Site.
    pub to: String,
    /// One way.
    pub latency_ms: f64,
}

/// What clients were told in some time. A write stores content; a deletion is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Writes acknowledged.
    pub writes_acked: u64,
    /// Writes that surely did nothing.
    #[serde(rename = "writes_rejected")]
    pub writes_refused: u64,
    /// Writes whose outcome nobody knew.
    pub writes_unknown: u64,
    /// Deletions acknowledged.
    pub deletes: u64,
    /// Deletions refused, or of unknown outcome.
    pub deletes_failed: u64,
    /// Reads whose bytes were handed out and compared.
    pub reads_ok: u64,
    /// Reads not answered.
    pub reads_failed: u64,
    /// Content bytes acknowledged.
    pub bytes_written: u64,
    /// Content bytes read.
    pub bytes_read: u64,
}

/// One interval.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// End of the interval.
    pub at_ms: u64,
    /// What clients were told.
    #[serde(flatten)]
    pub counts: Counts,
    /// Median time of an acknowledged write.
    pub write_p50_ms: Option<f64>,
    /// 99th percentile of it.
    pub write_p99_ms: Option<f64>,
    /// Median time of an answered read.
    pub read_p50_ms: Option<f64>,
    /// 99th percentile of it.
    pub read_p99_ms: Option<f64>,
    /// Stored bytes that survive 0, 1, 2, and 3 or more further losses.
    #[serde(rename = "bytes_by_failures_tolerated")]
    pub bytes_by_distance: Option<[u64; 4]>,
    /// Stored bytes that cannot be read until somebody returns.
    #[serde(default)]
    pub bytes_unreadable: Option<u64>,
    /// Stored bytes whose profile is not kept now.
    #[serde(rename = "bytes_below_target")]
    pub bytes_below_contract: Option<u64>,
    /// Who leads.
    pub leader: Option<String>,
    /// How many nodes answered a status; absent before anybody looked.
    #[serde(rename = "nodes_responding")]
    pub nodes_answering: Option<u64>,
}

/// A fault and how long it lasted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultRecord {
    /// Counts from 1.
    pub number: u64,
    /// Kind, such as `kill`.
    pub kind: String,
    /// In words.
    #[serde(rename = "description")]
    pub what: String,
    /// Nodes or sites concerned.
    pub targets: Vec<String>,
    /// When it began.
    #[serde(rename = "started_ms")]
    pub began_ms: u64,
    /// When it was lifted; absent when it lasts.
    pub ended_ms: Option<u64>,
    /// What was seen of it; empty when its doing was waited for.
    #[serde(default)]
    pub effect: String,
    /// A fault beside another one: not measured as an outage of its own unless it takes somebody away.
    #[serde(default, rename = "secondary")]
    pub beside: bool,
    /// Sites whose clients it keeps from a majority.
    #[serde(default, rename = "isolated_sites")]
    pub cuts_off: Vec<String>,
}

/// The recovery time of one fault: the longest gaps in what clients were answered while it lasted and shortly after.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// Number of the fault.
    pub fault: u64,
    /// Its kind.
    pub kind: String,
    /// When it began.
    #[serde(rename = "started_ms")]
    pub began_ms: u64,
    /// Longest time without an acknowledged write.
    #[serde(rename = "write_gap_ms")]
    pub without_writes_ms: u64,
    /// Longest time without an answered read.
    #[serde(rename = "read_gap_ms")]
    pub without_reads_ms: u64,
    /// The same for clients of each site by itself.
    #[serde(default)]
    pub sites: Vec<SiteOutage>,
}

/// What an outage meant for the clients of one site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteOutage {
    /// Which.
    pub site: String,
    /// Longest time without an acknowledged write.
    #[serde(rename = "write_gap_ms")]
    pub without_writes_ms: u64,
    /// Longest time without an answered read.
    #[serde(rename = "read_gap_ms")]
    pub without_reads_ms: u64,
    /// A fault of that time kept these clients from a majority: nobody promises them anything meanwhile.
    #[serde(rename = "isolated")]
    pub cut_off: bool,
}

/// A new leader, or none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderChange {
    /// When it was seen.
    pub at_ms: u64,
    /// Who leads now.
    pub node: Option<String>,
    /// In which term.
    pub term: u64,
}

/// One part of the verdict.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// What must hold.
    pub name: String,
    /// Whether it did.
    pub passed: bool,
    /// Figures, or what was found instead.
    pub detail: String,
}

/// Sums of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// What clients were told.
    #[serde(flatten)]
    pub counts: Counts,
    /// Faults.
    pub faults: u64,
    /// Longest time without an acknowledged write.
    #[serde(rename = "max_write_gap_ms")]
    pub longest_without_writes_ms: u64,
    /// Longest time without an answered read.
    #[serde(rename = "max_read_gap_ms")]
    pub longest_without_reads_ms: u64,
}
