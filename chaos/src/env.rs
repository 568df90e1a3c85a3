//! The `Env` implementation for one simulated process.
//!
//! # Invariants
//!
//! Every task started through a `SimEnv` belongs to that environment's process, regardless of the
//! calling task. After the process has been killed, its `SimEnv` starts no more tasks.

use std::{sync::Arc, time::Duration};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
};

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

/// Provides the clocks, randomness and task spawning of one process.
#[derive(Debug, Clone)]
pub struct SimEnv {
    sim: Sim,
    process: ProcessId,
    latency: Arc<BlockingLatency>,
}

impl SimEnv {
    pub fn new(sim: Sim, process: ProcessId, latency: Arc<BlockingLatency>) -> Self {
        Self {
            sim,
            process,
            latency,
        }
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
        self.sim.spawn(
            self.process,
            Box::pin(async move {
                sleep.await;
                job();
            }),
        );
    }

    fn random(&self) -> u64 {
        self.sim.random(crate::rng::SimRng::bits)
    }
}
