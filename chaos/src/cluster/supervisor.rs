//! Restarts nodes that have exited, as an init system does.
//!
//! # Invariants
//!
//! - The restart loop skips a machine that a fault or the operator keeps down.
//! - A machine that the liveness check has frozen (see `Supervisor::freeze`) stays powered off or
//!   paused until all faults are healed.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};

use super::{Cluster, StopMode};

/// The interval between checks for nodes that have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The state in which a frozen machine remains until all faults are healed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FreezeMode {
    PoweredOff,
    /// The process is paused, as by SIGSTOP. If it is not running, the machine is powered off
    /// instead.
    Paused,
}

/// The supervisor of all machines.
pub struct Supervisor {
    cluster: Arc<Cluster>,
    kept_down: Mutex<BTreeSet<usize>>,
    frozen: Mutex<BTreeSet<usize>>,
}

impl Supervisor {
    pub fn new(cluster: &Arc<Cluster>) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            kept_down: Mutex::default(),
            frozen: Mutex::default(),
        })
    }

    fn kept_down(&self) -> MutexGuard<'_, BTreeSet<usize>> {
        self.kept_down.lock()
    }

    fn frozen(&self) -> MutexGuard<'_, BTreeSet<usize>> {
        self.frozen.lock()
    }

    /// Restarts exited nodes. This future never completes.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.cluster.sim.wait(POLL_INTERVAL).await;
            for index in 0..self.cluster.machine_count() {
                if self.cluster.is_down(index) && !self.is_kept_down(index) {
                    self.cluster.start(index);
                }
            }
        }
    }

    /// Returns whether a fault or maintenance keeps the machine down.
    pub fn is_kept_down(&self, index: usize) -> bool {
        self.kept_down().contains(&index)
    }

    /// Returns whether the machine is frozen until all faults are healed.
    pub fn is_frozen(&self, index: usize) -> bool {
        self.frozen().contains(&index)
    }

    /// Stops a machine and keeps it down.
    pub fn take_down(&self, index: usize, mode: StopMode) {
        if self.kept_down().insert(index) {
            self.cluster.stop(index, mode);
        }
    }

    /// Powers a machine off and keeps it down until [`Supervisor::bring_up`]. Returns `false` if
    /// the machine is wiped.
    pub fn begin_maintenance(&self, index: usize) -> bool {
        if self.cluster.machines()[index].wiped {
            return false;
        }
        self.kept_down().insert(index);
        self.cluster.stop(index, StopMode::Power);
        true
    }

    /// Starts a machine and resumes supervising it, unless it is frozen.
    pub fn bring_up(&self, index: usize) {
        if self.is_frozen(index) {
            return;
        }
        self.kept_down().remove(&index);
        self.cluster.start(index);
    }

    /// Powers off or pauses `machines` until all faults are healed.
    pub fn freeze(&self, machines: &BTreeSet<usize>, mode: FreezeMode) {
        for &index in machines {
            self.frozen().insert(index);
            match self
                .cluster
                .process(index)
                .filter(|_| mode == FreezeMode::Paused)
            {
                Some(process) => self.cluster.sim.pause(process),
                None => self.take_down(index, StopMode::Power),
            }
        }
    }

    /// Unfreezes all machines.
    pub fn thaw(&self) {
        self.frozen().clear();
    }

    /// Resumes supervising all machines that are not frozen, and returns the frozen ones.
    pub fn release_unfrozen(&self) -> BTreeSet<usize> {
        let frozen = self.frozen().clone();
        self.kept_down().retain(|index| frozen.contains(index));
        frozen
    }
}
