//! Instants on the monotonic clock of a simulated process, which may be skewed.
//!
//! Instants of different processes must not be compared, because each clock counts from the start
//! of its process.

use std::{
    ops::{Add, AddAssign, Sub, SubAssign},
    time::Duration,
};

use crate::exec::{Sim, nanos};

/// An offset of one day that is added to every instant, so that subtracting a duration shortly
/// after startup does not saturate.
const ORIGIN_NANOS: u64 = 86_400_000_000_000;

/// A point on the monotonic clock of the current process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimInstant(u64);

impl SimInstant {
    /// Returns the nanoseconds since the process started.
    pub(super) fn nanos(self) -> u64 {
        self.0.saturating_sub(ORIGIN_NANOS)
    }
}

impl openraft_rt::Instant for SimInstant {
    fn now() -> Self {
        Self(Sim::current().monotonic_nanos(Sim::current_process()) + ORIGIN_NANOS)
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        let nanos = u64::try_from(duration.as_nanos()).ok()?;
        self.0.checked_add(nanos).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        let nanos = u64::try_from(duration.as_nanos()).ok()?;
        self.0.checked_sub(nanos).map(Self)
    }
}

impl Add<Duration> for SimInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for SimInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(duration)))
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}
