//! Remembers the nodes from which shards have recently arrived slowly.
//!
//! A hedged read helps only if the additional shard arrives sooner. If the reader's own link is the
//! bottleneck, every remote shard is slow, and each hedged read slows the others further. Reads
//! therefore prefer nodes that are not slow, and do not hedge to a slow node early.
//!
//! The estimates affect only performance, never correctness.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::ids::NodeId;
use pacsvault_ports::env::MonoTime;

/// Reads that are faster than this are not remembered.
const REMEMBERED_MIN: Duration = Duration::from_millis(150);
/// A node is avoided if a read from it is expected to take this long.
const AVOIDED_MIN: Duration = Duration::from_secs(1);
/// How long a node is avoided. The next read then shows whether it has recovered.
const AVOIDANCE_PERIOD: Duration = Duration::from_secs(60);
/// How long a slow read delays hedged reads from its node.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(300);

/// The latest slow read of each node.
#[derive(Default)]
pub struct SlowReads(BTreeMap<NodeId, ReadSample>);

/// A completed shard read.
pub struct ReadSample {
    pub len_bytes: u64,
    pub duration: Duration,
    pub finished_at: MonoTime,
}

impl SlowReads {
    pub fn record(&mut self, node: NodeId, sample: ReadSample) {
        // A fast read of a few bytes says nothing about the bandwidth.
        let is_comparable = |slow: &ReadSample| sample.len_bytes >= slow.len_bytes / 2;
        if sample.duration >= REMEMBERED_MIN {
            self.0.insert(node, sample);
        } else if self.0.get(&node).is_some_and(is_comparable) {
            self.0.remove(&node);
        }
    }

    /// Returns how long a read of `len_bytes` is expected to take at least. It is zero unless
    /// `node` has been slow.
    pub fn expected_duration(&self, node: NodeId, len_bytes: u64, now: MonoTime) -> Duration {
        match self.0.get(&node) {
            Some(slow) if now.0 < slow.finished_at.0 + SAMPLE_AGE_MAX => {
                let fraction = len_bytes as f64 / slow.len_bytes.max(1) as f64;
                slow.duration.mul_f64(fraction.min(1.0))
            }
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Returns whether a read of `len_bytes` should prefer other nodes.
    pub fn should_avoid(&self, node: NodeId, len_bytes: u64, now: MonoTime) -> bool {
        let is_recent = |slow: &ReadSample| now.0 < slow.finished_at.0 + AVOIDANCE_PERIOD;
        self.0.get(&node).is_some_and(is_recent)
            && self.expected_duration(node, len_bytes, now) >= AVOIDED_MIN
    }
}
