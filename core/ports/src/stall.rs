//! Detects a disk that accepts operations but does not complete them, or only extremely slowly.
//!
//! Such a disk returns no errors, so the detector needs two other kinds of evidence: the age of the
//! operations in flight, and a periodic *probe*, which is a small synced write. The probe also
//! reveals a stall on an idle disk.
//!
//! # Invariants
//!
//! - Ages are counted in *checks*, which are about one second apart while an operation is overdue.
//!   A process that was paused or starved of CPU performs fewer checks, so it does not attribute
//!   that time to its disk.
//! - At most one probe is in flight, so probing a stalled disk occupies one thread.
//! - A stall ends only after new probes have completed quickly.
//! - No lock is held during I/O, so the state can be read while the disk is stalled.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};

use crate::{
    BoxFuture,
    env::{SharedEnv, tick, timeout},
};

/// The interval between two probes of a responsive disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between two checks while an operation is overdue.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An operation of this age is overdue. A younger one may have started just before the last check.
const OVERDUE_CHECKS: u32 = 2;
/// An operation of this age is slow: the request that caused it has usually timed out.
const SLOW_CHECKS: u32 = 4;
/// One operation of this age means that the disk is stalled. If the disk is the leader's, stores wait
/// for [`PROBE_INTERVAL`], these checks and an election, which must take less than 20 seconds.
const STALLED_CHECKS: u32 = 8;
/// This number of consecutive slow probes also means that the disk is stalled.
const SLOW_PROBES_MAX: u32 = 4;
/// The number of consecutive fast probes that end a stall.
const RECOVERY_PROBES: u32 = 2;

/// The stall detector of one disk. Clones share their state.
#[derive(Clone, Default)]
pub struct StallDetector(Arc<Mutex<State>>);

/// An operation in flight. Dropping the value ends the operation.
#[must_use = "the operation ends when this value is dropped"]
pub struct Operation {
    detector: StallDetector,
    id: u64,
}

#[derive(Default)]
struct State {
    /// The age in checks of each operation in flight. The oldest operation has the lowest ID.
    ages: BTreeMap<u64, u32>,
    next_id: u64,
    consecutive_slow_probes: u32,
    consecutive_fast_probes: u32,
    /// The number of checks for which the disk has been stalled.
    stalled_checks: Option<u32>,
}

impl StallDetector {
    /// Records the start of an operation. Track only operations with a bounded amount of work,
    /// which a working disk completes within a few seconds.
    pub fn begin(&self) -> Operation {
        let mut state = self.state();
        let id = state.next_id;
        state.next_id += 1;
        state.ages.insert(id, 0);
        Operation {
            detector: self.clone(),
            id,
        }
    }

    /// Returns approximately how long the disk has been stalled, or `None` if it is not stalled.
    pub fn stalled_for(&self) -> Option<Duration> {
        self.state()
            .stalled_checks
            .map(|checks| CHECK_INTERVAL * checks)
    }

    /// Probes the disk and checks the operations in flight, until `start_probe` returns `None`.
    ///
    /// Only the duration of a probe matters here. The probe must handle its own errors.
    pub async fn run(
        self,
        env: SharedEnv,
        start_probe: impl Fn() -> Option<BoxFuture<'static, ()>> + Send,
    ) {
        loop {
            let interval = self.state().probe_interval();
            tick(env.as_ref(), interval).await;
            self.state().check();
            let Some(mut probe) = start_probe() else {
                return;
            };
            let operation = self.begin();
            let mut age = 0_u32;
            while timeout(env.as_ref(), CHECK_INTERVAL, &mut probe)
                .await
                .is_none()
            {
                age = age.saturating_add(1);
                self.state().check();
            }
            drop(operation);
            self.state().record_probe(age);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.detector.state().ages.remove(&self.id);
    }
}

impl State {
    fn oldest_age(&self) -> u32 {
        self.ages.values().next().copied().unwrap_or(0)
    }

    fn probe_interval(&self) -> Duration {
        let is_suspect = self.stalled_checks.is_some()
            || self.consecutive_slow_probes > 0
            || self.oldest_age() >= OVERDUE_CHECKS;
        if is_suspect {
            CHECK_INTERVAL
        } else {
            PROBE_INTERVAL
        }
    }

    fn check(&mut self) {
        for checks in self.ages.values_mut().chain(&mut self.stalled_checks) {
            *checks = checks.saturating_add(1);
        }
        // The last of the consecutive slow probes need not complete.
        let age_max = if self.consecutive_slow_probes >= SLOW_PROBES_MAX - 1 {
            SLOW_CHECKS
        } else {
            STALLED_CHECKS
        };
        let age = self.oldest_age();
        if age >= age_max {
            self.stalled_checks.get_or_insert(age);
        }
    }

    fn record_probe(&mut self, age: u32) {
        self.consecutive_slow_probes = if age >= SLOW_CHECKS {
            self.consecutive_slow_probes.saturating_add(1)
        } else {
            0
        };
        self.consecutive_fast_probes = if age.max(self.oldest_age()) < OVERDUE_CHECKS {
            self.consecutive_fast_probes.saturating_add(1)
        } else {
            0
        };
        if self.consecutive_fast_probes >= RECOVERY_PROBES {
            self.stalled_checks = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU64, Ordering},
        task::{Context, Poll, Waker},
    };

    use pacsvault_model::ids::WallMillis;

    use super::*;
    use crate::env::{Env, Job, MonoTime};

    /// A clock in seconds that only the test advances.
    #[derive(Clone, Default)]
    struct ManualClock(Arc<AtomicU64>);

    impl Env for ManualClock {
        fn now(&self) -> MonoTime {
            MonoTime(Duration::from_secs(self.0.load(Ordering::SeqCst)))
        }

        fn wall(&self) -> WallMillis {
            WallMillis(0)
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            let clock = self.clone();
            let deadline = self.now().0 + duration;
            Box::pin(std::future::poll_fn(move |_| {
                if clock.now().0 >= deadline {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            }))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {
            unreachable!("the detector spawns no tasks");
        }

        fn run_blocking(&self, job: Job) {
            job();
        }

        fn random(&self) -> u64 {
            0
        }
    }

    struct Fixture {
        clock: ManualClock,
        detector: StallDetector,
        task: BoxFuture<'static, ()>,
    }

    impl Fixture {
        fn with_probe_latency(latency_s: u64) -> Self {
            let clock = ManualClock::default();
            let detector = StallDetector::default();
            let disk_clock = clock.clone();
            let start_probe = move || Some(disk_clock.sleep(Duration::from_secs(latency_s)));
            let task = Box::pin(detector.clone().run(Arc::new(clock.clone()), start_probe));
            Self {
                clock,
                detector,
                task,
            }
        }

        /// Runs the detector for `duration_s` seconds, and returns whether the disk is stalled.
        fn is_stalled_after(&mut self, duration_s: u64) -> bool {
            let mut context = Context::from_waker(Waker::noop());
            for _ in 0..duration_s {
                self.clock.0.fetch_add(1, Ordering::SeqCst);
                assert!(self.task.as_mut().poll(&mut context).is_pending());
            }
            self.detector.stalled_for().is_some()
        }
    }

    #[test]
    fn idle_frozen_disk_is_stalled_within_13_seconds() {
        assert!(Fixture::with_probe_latency(3_600).is_stalled_after(13));
    }

    #[test]
    fn consistently_slow_disk_is_stalled_within_a_minute() {
        for latency_s in 5..20 {
            let mut fixture = Fixture::with_probe_latency(latency_s);
            assert!(fixture.is_stalled_after(59), "{latency_s}");
        }
    }

    #[test]
    fn busy_disk_is_not_stalled() {
        assert!(!Fixture::with_probe_latency(3).is_stalled_after(600));
    }

    #[test]
    fn stuck_operation_stalls_disk_until_it_completes() {
        let mut fixture = Fixture::with_probe_latency(0);
        let operation = fixture.detector.begin();
        assert!(fixture.is_stalled_after(25));
        assert!(fixture.is_stalled_after(100));
        drop(operation);
        assert!(!fixture.is_stalled_after(2));
    }

    #[test]
    fn paused_process_does_not_report_stall() {
        let mut fixture = Fixture::with_probe_latency(3_603);
        let _operation = fixture.detector.begin();
        assert!(!fixture.is_stalled_after(6));
        fixture.clock.0.fetch_add(3_600, Ordering::SeqCst);
        assert!(!fixture.is_stalled_after(3));
    }
}
