//! An environment whose clock jumps to the next timer when the other tasks have nothing to do.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{FutureExt, channel::oneshot};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime, SharedEnv},
};
use pacsvault_runtime::TokioEnv;
use parking_lot::Mutex;

/// How often the other tasks can run before the clock advances.
const TURNS_PER_STEP: usize = 16;

struct VirtualTimeEnv {
    real: SharedEnv,
    clock: Mutex<Clock>,
}

#[derive(Default)]
struct Clock {
    now: Duration,
    /// A timer fires when its sender is dropped.
    timers: BTreeMap<Duration, Vec<oneshot::Sender<()>>>,
}

/// Starts a virtual clock on the current runtime, which must have a single thread.
pub fn virtual_time_env() -> SharedEnv {
    let env = Arc::new(VirtualTimeEnv {
        real: TokioEnv::current(),
        clock: Mutex::default(),
    });
    let driven_env = env.clone();
    tokio::spawn(async move {
        loop {
            for _ in 0..TURNS_PER_STEP {
                tokio::task::yield_now().await;
            }
            let mut clock = driven_env.clock.lock();
            if let Some((due, senders)) = clock.timers.pop_first()
                && senders.iter().any(|sender| !sender.is_canceled())
            {
                clock.now = due;
            }
        }
    });
    env
}

impl Env for VirtualTimeEnv {
    fn now(&self) -> MonoTime {
        MonoTime(self.clock.lock().now)
    }

    fn wall(&self) -> WallMillis {
        self.real.wall()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel();
        let mut clock = self.clock.lock();
        let due = clock.now + duration;
        clock.timers.entry(due).or_default().push(sender);
        Box::pin(receiver.map(drop))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.real.spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        job();
    }

    fn random(&self) -> u64 {
        self.real.random()
    }
}
