//! An `Env` whose clock advances to the next timer whenever all tasks are waiting.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
};
use parking_lot::{Mutex, MutexGuard};

#[derive(Clone, Default)]
pub struct VirtualTime(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    now: Duration,
    next_timer: Duration,
    tasks: Vec<BoxFuture<'static, ()>>,
}

impl VirtualTime {
    /// Runs all tasks for the given number of seconds.
    pub fn run_for(&self, seconds: u64) {
        let end = self.now().0 + Duration::from_secs(seconds);
        let mut context = Context::from_waker(Waker::noop());
        while self.now().0 < end {
            self.state().next_timer = end;
            let mut tasks = std::mem::take(&mut self.state().tasks);
            tasks.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
            let mut state = self.state();
            // A task that has just been spawned runs before the time advances.
            if state.tasks.is_empty() {
                state.now = state.next_timer;
            }
            state.tasks.append(&mut tasks);
        }
    }

    pub fn cancel_tasks(&self) {
        let tasks = std::mem::take(&mut self.state().tasks);
        drop(tasks);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Env for VirtualTime {
    fn now(&self) -> MonoTime {
        MonoTime(self.state().now)
    }

    fn wall(&self) -> WallMillis {
        WallMillis(0)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let deadline = self.now().0 + duration;
        let time = self.clone();
        Box::pin(poll_fn(move |_| {
            let mut state = time.state();
            if state.now >= deadline {
                return Poll::Ready(());
            }
            state.next_timer = state.next_timer.min(deadline);
            Poll::Pending
        }))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.state().tasks.push(task);
    }

    fn run_blocking(&self, job: Job) {
        job();
    }

    /// Selects the longest jitter, which is the worst case for the detection time.
    fn random(&self) -> u64 {
        999
    }
}
