//! Limits the load that a migration puts on the archives, and waits for outages to end.

use std::{
    cell::RefCell,
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, TryStreamExt};
use pacsvault_client::outgoing::FileStream;
use pacsvault_view::text::seconds_text;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until},
};

use crate::{error::Error, schedule::Schedule};

const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// With delays that grow by one second each, the retries last about an hour.
const OUTAGE_RETRIES_MAX: u32 = 85;
/// The longest idle time for which a transfer can make up by exceeding the rate.
const BURST: Duration = Duration::from_millis(100);

/// Decides when an operation starts.
pub struct Pacer {
    schedule: Schedule,
    /// The amount by which the delay grows with each retry.
    retry_step: Duration,
    outage: RefCell<Option<String>>,
}

impl Pacer {
    pub fn new(schedule: Schedule, retry_step: Duration) -> Self {
        Self {
            schedule,
            retry_step,
            outage: RefCell::default(),
        }
    }

    pub fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    /// Returns the reason why operations are currently delayed.
    pub fn pause_reason(&self) -> Option<String> {
        if self.schedule.is_open() {
            self.outage.borrow().clone()
        } else {
            let wait = self.schedule.time_needed(Duration::from_secs(1));
            let wait = seconds_text(wait.as_secs());
            Some(format!(
                "the next window of the schedule starts in about {wait}"
            ))
        }
    }

    /// Starts `operation` within the schedule, and repeats it while an archive is unavailable.
    pub async fn run<T, F>(&self, operation: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut retry_count = 0;
        loop {
            while !self.schedule.is_open() {
                sleep(SCHEDULE_POLL_INTERVAL).await;
            }
            match operation().await {
                Err(error @ Error::Unavailable { .. }) if retry_count < OUTAGE_RETRIES_MAX => {
                    self.outage.replace(Some(error.to_string()));
                    retry_count += 1;
                    sleep(self.retry_step * retry_count).await;
                }
                result => {
                    self.outage.replace(None);
                    return result;
                }
            }
        }
    }
}

/// Counts the bytes of all transfers, and limits their combined rate.
pub struct Throttle {
    bytes_per_s: Option<NonZeroU64>,
    transferred_bytes: AtomicU64,
    /// The time at which the bytes so far comply with the rate.
    due_at: Mutex<Instant>,
}

impl Throttle {
    pub fn new(bytes_per_s: Option<NonZeroU64>) -> Arc<Self> {
        Arc::new(Self {
            bytes_per_s,
            transferred_bytes: AtomicU64::new(0),
            due_at: Mutex::new(Instant::now()),
        })
    }

    pub fn transferred_bytes(&self) -> u64 {
        self.transferred_bytes.load(Ordering::Relaxed)
    }

    pub fn apply(self: Arc<Self>, file: FileStream) -> FileStream {
        let throttled = file.and_then(move |chunk| {
            let throttle = self.clone();
            async move {
                throttle.admit(chunk.len() as u64).await;
                Ok(chunk)
            }
        });
        throttled.boxed()
    }

    async fn admit(&self, size_bytes: u64) {
        if let Some(rate) = self.bytes_per_s {
            let duration = Duration::from_nanos(size_bytes.saturating_mul(1_000_000_000) / rate);
            let mut due_at = self.due_at.lock().await;
            *due_at = (*due_at).max(Instant::now() - BURST) + duration;
            sleep_until(*due_at).await;
        }
        self.transferred_bytes
            .fetch_add(size_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_transfers_share_the_rate() {
        let started_at = Instant::now();
        let throttle = Throttle::new(NonZeroU64::new(10_000));
        futures::future::join_all((0..4).map(|_| throttle.admit(500))).await;
        assert!(started_at.elapsed() >= Duration::from_millis(200));
    }

    #[tokio::test]
    async fn persistent_outage_ends_the_run() {
        let pacer = Pacer::new(Schedule::default(), Duration::ZERO);
        let operation = || async {
            Err::<(), _>(Error::Unavailable {
                archive: "the source",
                cause: String::new(),
            })
        };
        assert!(matches!(
            pacer.run(operation).await,
            Err(Error::Unavailable { .. })
        ));
    }
}
