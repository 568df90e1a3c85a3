//! Simulates clients whose clocks are so far off that their writes have expired or are about to
//! expire. A write expires when its timestamp is older than cluster time by more than the write
//! window (`WRITE_WINDOW_MILLIS`).
//!
//! A write is required to be rejected only if no clock in the cluster could make it acceptable.

use pacsvault_model::limits::WRITE_WINDOW_MILLIS;

use super::Client;
use crate::{exec::ProcessId, rng::SimRng};

/// Maximum distance between the timestamp of a backdated write and the oldest timestamp that has
/// not expired, in either direction.
const BACKDATE_SPREAD_MILLIS: u64 = 3_000;
/// How far a client's clock error must exceed the write window before its writes are certain to be
/// rejected.
const SKEW_MARGIN_MILLIS: u64 = 4 * 3_600_000;

impl Client {
    /// Returns whether a write with this client timestamp is outside the write window of every
    /// clock in the cluster.
    ///
    /// While faults are active, all node clocks but at most one are within a few hours of true
    /// time, and one clock cannot move cluster time. Later phases move the clocks by days, so no
    /// rejection can be predicted there. Their clients are not registered with the cluster, and for
    /// an unregistered client this returns `false`.
    pub(super) fn is_outside_write_window(&self, started_millis: u64) -> bool {
        let cluster = &self.workload.cluster;
        let skew_millis = started_millis.abs_diff(cluster.sim.wall_millis(ProcessId::HARNESS));
        let is_active = cluster
            .clients()
            .iter()
            .any(|client| client.host == self.host);
        is_active && skew_millis > WRITE_WINDOW_MILLIS + SKEW_MARGIN_MILLIS
    }

    /// Sets the client's clock back so that a write that starts now is about to expire or has
    /// expired. The write is then either committed just in time, or rejected and soon garbage
    /// collected.
    ///
    /// Returns the time before which a write must be rejected.
    pub(super) fn backdate_clock(&self, rng: &mut SimRng) -> u64 {
        let cluster = &self.workload.cluster;
        let Some(replica) = cluster.newest_replica() else {
            return 0;
        };
        let horizon = replica.catalog_time().0.saturating_sub(WRITE_WINDOW_MILLIS);
        let started_millis = (horizon + rng.below(2 * BACKDATE_SPREAD_MILLIS))
            .saturating_sub(BACKDATE_SPREAD_MILLIS);
        let offset_millis =
            i128::from(started_millis) - i128::from(cluster.sim.wall_millis(ProcessId::HARNESS));
        cluster
            .sim
            .set_wall_offset(self.process, i64::try_from(offset_millis).unwrap_or(0));
        // Cluster time never decreases, so a write that has expired on one replica has also expired
        // for every later log entry.
        horizon
    }
}
