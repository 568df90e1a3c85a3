//! Measures how long pods and the cluster have been in their present state.
//!
//! The times come from the controller's monotonic clock, so clock differences between hosts do not
//! matter. They are not persistent: a restarted controller waits longer, which is always safe.

use std::{collections::BTreeMap, time::Duration};

use super::snapshot::{Pod, PodState, Snapshot};

/// After a longer gap between two observations, another controller may have restarted a node
/// unnoticed. It holds the lease for three steps, and then until the new pod is up.
const OBSERVATION_GAP_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct History {
    now: Duration,
    soak: Duration,
    pods: BTreeMap<String, PodHistory>,
    quiet_since: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct PodHistory {
    restarts: u64,
    ready_since: Option<Duration>,
    unsettled_since: Duration,
}

impl History {
    /// Adds an observation. `now` is the time since an arbitrary, fixed instant.
    pub fn observe(&mut self, snapshot: &Snapshot, now: Duration) {
        let is_continuous = now.saturating_sub(self.now) <= OBSERVATION_GAP_MAX;
        self.now = now;
        self.soak = snapshot.settings.soak;

        let is_quiet = snapshot
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.nodes_down.is_empty() && cluster.lease_holder.is_none());
        let quiet_since = self.quiet_since.filter(|_| is_continuous);
        self.quiet_since = is_quiet.then_some(quiet_since.unwrap_or(now));

        let previous_pods = std::mem::take(&mut self.pods);
        for (_, pod) in snapshot.pods() {
            let previous = previous_pods.get(&pod.uid);
            let ready_since = previous
                .filter(|previous| previous.restarts == pod.restarts)
                .and_then(|previous| previous.ready_since);
            let mut entry = PodHistory {
                restarts: pod.restarts,
                ready_since: (pod.state == PodState::Ready).then_some(ready_since.unwrap_or(now)),
                unsettled_since: previous.map_or(now, |previous| previous.unsettled_since),
            };
            if self.has_soaked(ready_since) || pod.state == PodState::Unreachable {
                entry.unsettled_since = now;
            }
            self.pods.insert(pod.uid.clone(), entry);
        }
    }

    /// Returns whether `pod` has been ready without interruption for the soak time.
    pub fn is_settled(&self, pod: &Pod) -> bool {
        self.has_soaked(self.pods.get(&pod.uid).and_then(|entry| entry.ready_since))
    }

    /// Returns the time since `pod` was first seen, or was last settled or unreachable.
    pub fn unsettled_for(&self, pod: &Pod) -> Duration {
        self.pods.get(&pod.uid).map_or(Duration::ZERO, |entry| {
            self.now.saturating_sub(entry.unsettled_since)
        })
    }

    /// Returns whether all nodes have been up, with no disruption lease, for the soak time.
    pub fn is_cluster_quiet(&self) -> bool {
        self.has_soaked(self.quiet_since)
    }

    fn has_soaked(&self, since: Option<Duration>) -> bool {
        since.is_some_and(|since| self.now.saturating_sub(since) >= self.soak)
    }
}
