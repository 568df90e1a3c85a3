//! The `Env` implementation for one simulated process.
//!
//! # Invariants
//!
//! Every task started through a `SimEnv` belongs to that environment's process, regardless of the
//! calling task. After the process has been killed, its `SimEnv` starts no more tasks.

use std::{sync::Arc, time::Duration};

use futures::channel::oneshot;
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime, SharedEnv},
};
use parking_lot::Mutex;

use crate::exec::{ProcessId, Sim};

/// The maximum duration of a node's blocking work, in microseconds. The slow-disk fault raises it.
#[derive(Debug)]
pub struct BlockingLatency {
    max_micros: std::sync::atomic::AtomicU64,
}

impl BlockingLatency {
    pub fn new(max_micros: u64) -> Arc<Self> {
        Arc::new(Self {
            max_micros: max_micros.into(),
        })
    }

    pub fn set(&self, max_micros: u64) {
        self.max_micros
            .store(max_micros, std::sync::atomic::Ordering::Relaxed);
    }

    fn max_micros(&self) -> u64 {
        self.max_micros.load(std::sync::atomic::Ordering::Relaxed)
    }
}

/// A switch that stalls one disk. Clones share the same state.
///
/// A blocking job runs in a single step, so it cannot hang inside a disk operation. A stall instead
/// withholds the jobs of the component that owns the disk.
#[derive(Debug, Clone, Default)]
pub struct DiskStall {
    /// One sender for each withheld job, or `None` if the disk is not stalled.
    waiting_jobs: Arc<Mutex<Option<Vec<oneshot::Sender<()>>>>>,
}

impl DiskStall {
    /// Starts or ends the stall. When it ends, the withheld jobs run in random order.
    pub fn set(&self, stalled: bool) {
        let mut waiting_jobs = self.waiting_jobs.lock();
        if stalled {
            waiting_jobs.get_or_insert_default();
        } else {
            *waiting_jobs = None;
        }
    }

    /// Returns a future that resolves when the stall ends, or `None` if the disk is not stalled.
    fn end(&self) -> Option<oneshot::Receiver<()>> {
        let mut waiting_jobs = self.waiting_jobs.lock();
        let senders = waiting_jobs.as_mut()?;
        let (sender, receiver) = oneshot::channel();
        senders.push(sender);
        Some(receiver)
    }
}

/// Provides the clocks, randomness and task spawning of one process.
#[derive(Debug, Clone)]
pub struct SimEnv {
    sim: Sim,
    process: ProcessId,
    latency: Arc<BlockingLatency>,
    stall: DiskStall,
}

impl SimEnv {
    pub fn new(sim: Sim, process: ProcessId, latency: Arc<BlockingLatency>) -> Self {
        Self {
            sim,
            process,
            latency,
            stall: DiskStall::default(),
        }
    }

    /// Returns an environment of the same process whose blocking jobs are subject to `stall`.
    pub fn for_disk(&self, stall: &DiskStall) -> SharedEnv {
        Arc::new(Self {
            stall: stall.clone(),
            ..self.clone()
        })
    }
}

impl Env for SimEnv {
    fn now(&self) -> MonoTime {
        MonoTime(Duration::from_nanos(self.sim.monotonic_nanos(self.process)))
    }

    fn wall(&self) -> WallMillis {
        WallMillis(self.sim.wall_millis(self.process))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.sim.sleep(self.process, duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.sim.spawn(self.process, task);
    }

    fn run_blocking(&self, job: Job) {
        let max = self.latency.max_micros();
        let delay = self.sim.random(|rng| rng.micros(max / 20, max));
        let sleep = self.sim.sleep(self.process, delay);
        let stall = self.stall.clone();
        self.sim.spawn(
            self.process,
            Box::pin(async move {
                sleep.await;
                if let Some(end) = stall.end() {
                    // The end of the stall is signaled by dropping the sender.
                    let _ = end.await;
                }
                job();
            }),
        );
    }

    fn random(&self) -> u64 {
        self.sim.random(crate::rng::SimRng::bits)
    }
}
