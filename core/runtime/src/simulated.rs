//! An [`Env`] with a simulated clock, for tests of components that wait.
//!
//! It uses the paused clock of Tokio, which jumps to the next timer whenever all tasks are waiting.
//! The duration of a test therefore does not depend on how long its components sleep, and a busy
//! machine cannot make a timeout expire. Declare the test with
//! `#[tokio::test(start_paused = true)]`.

use std::{sync::Arc, time::Duration};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{task::JoinSet, time::Instant};

/// An [`Env`] whose monotonic clock and wall clock both follow Tokio's clock.
pub struct SimulatedEnv {
    started_at: Instant,
    wall_at_start: WallMillis,
    tasks: Mutex<JoinSet<()>>,
}

impl SimulatedEnv {
    /// Creates an environment whose wall clock now shows `wall_at_start`.
    pub fn starting_at(wall_at_start: WallMillis) -> Arc<Self> {
        Arc::new(Self {
            started_at: Instant::now(),
            wall_at_start,
            tasks: Mutex::default(),
        })
    }

    /// Cancels all tasks that were spawned through this environment, as the end of a process would.
    pub fn kill_tasks(&self) {
        self.tasks().abort_all();
    }

    fn tasks(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.tasks.lock()
    }
}

impl Env for SimulatedEnv {
    fn now(&self) -> MonoTime {
        MonoTime(self.started_at.elapsed())
    }

    fn wall(&self) -> WallMillis {
        let elapsed_ms = u64::try_from(self.now().0.as_millis()).unwrap_or(u64::MAX);
        WallMillis(self.wall_at_start.0.saturating_add(elapsed_ms))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.tasks().spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        job();
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}
