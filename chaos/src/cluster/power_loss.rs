//! A power loss that is scheduled for a particular disk operation.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::{
    exec::{PowerLost, Sim},
    scenario::Fault,
};

/// The number of disk operations until a scheduled power loss, or 0 if none is scheduled.
#[derive(Debug, Default)]
pub struct PowerLossCountdown(AtomicU64);

impl PowerLossCountdown {
    /// Schedules a power loss just before the `nth` operation from now. A value of 0 cancels it.
    pub fn schedule(&self, nth: u64) {
        self.0.store(nth, Ordering::Relaxed);
    }

    /// Counts one disk operation. If the power loss is due, this call unwinds and ends the process.
    pub fn tick(&self) {
        let remaining = self.0.load(Ordering::Relaxed);
        if remaining > 0 {
            self.0.store(remaining - 1, Ordering::Relaxed);
            if remaining == 1 {
                if let Some(sim) = Sim::try_current() {
                    sim.hit(Fault::PowerLossInOperation.coverage_tag());
                }
                // `resume_unwind` prints no panic message. The executor recognizes the payload and
                // kills the process.
                std::panic::resume_unwind(Box::new(PowerLost));
            }
        }
    }
}
