//! A future that waits for a point in virtual time.
//!
//! # Invariants
//!
//! - The future never resolves before the clock of the sleeping process reaches the deadline, even
//!   if that clock slows down during the sleep. If the clock speeds up, the future resolves late.
//! - Dropping the future removes its timer.
//! - No waker is called or dropped while the state is locked.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use super::state::{ProcessId, SharedState};

/// Resolves at a virtual instant.
#[derive(Debug)]
pub struct Sleep {
    pub(super) state: SharedState,
    pub(super) process: ProcessId,
    /// The deadline on the clock of `process`.
    pub(super) local_nanos: u64,
    /// The true time at which that clock is expected to reach the deadline.
    pub(super) deadline_nanos: u64,
    /// The key of the registered timer in `State::timers`.
    pub(super) timer: Option<(u64, u64)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let mut state = this.state.lock();
        if state.now_nanos >= this.deadline_nanos {
            if state.process(this.process).clock_nanos(state.now_nanos) >= this.local_nanos {
                return Poll::Ready(());
            }
            // The process's clock has slowed down since the timer was set, so set a new timer.
            this.deadline_nanos = state.true_nanos(this.process, this.local_nanos);
            let expired_waker = this
                .timer
                .take()
                .and_then(|timer| state.timers.remove(&timer));
            drop(state);
            drop(expired_waker);
            state = this.state.lock();
        }
        let timer = *this.timer.get_or_insert_with(|| {
            state.next_timer += 1;
            (this.deadline_nanos, state.next_timer)
        });
        let previous_waker = state.timers.insert(timer, context.waker().clone());
        drop(state);
        drop(previous_waker);
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer {
            let waker = self.state.lock().timers.remove(&timer);
            drop(waker);
        }
    }
}
