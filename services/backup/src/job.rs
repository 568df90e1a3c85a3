//! Reports the results of backups, verifications and restore tests to the cluster, which monitors
//! them.
//!
//! # Invariants
//!
//! A report contains only the job's kind and name, times, counts, and a summary or an error code.
//! It never contains an object name, a key or the location of the repository.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use pacsvault_client::Client;
use pacsvault_model::{catalog::reports::JobKind, wire::v1};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use pacsvault_runtime::wall_now;
use pacsvault_view::text::count_text;

use crate::JobProgress;

/// A frequent job can miss a few runs, for example while its host is restarted.
const TOLERATED_DELAY_MIN: Duration = Duration::from_mins(45);

/// A running job whose result is reported to the cluster.
pub struct Job {
    kind: JobKind,
    started_at: Instant,
    /// The progress and the problems of the job.
    pub progress: Arc<JobProgress>,
}

impl Job {
    /// Starts timing a job.
    pub fn begin(kind: JobKind) -> Self {
        Self {
            kind,
            started_at: Instant::now(),
            progress: Arc::default(),
        }
    }

    /// Returns the time since the job started, in milliseconds.
    pub fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Reports `outcome` under the job name `name`. The outcome is a description if the job
    /// succeeded, and an error code if it failed. If the job has an `interval`, the next run is
    /// overdue when it is late by a quarter of that interval, and by at least 45 minutes.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable, or if the caller lacks the operator or backup role.
    pub async fn report(
        &self,
        client: &Client,
        name: &str,
        interval: Option<Duration>,
        outcome: Result<&str, ErrorCode>,
    ) -> Result<(), RequestError> {
        let overdue_after_ms = |interval: Duration| {
            let limit = interval.saturating_add(TOLERATED_DELAY_MIN.max(interval / 4));
            u64::try_from(limit.as_millis()).unwrap_or(u64::MAX)
        };
        let report = v1::JobReport {
            kind: self.kind.as_str().to_owned(),
            name: name.to_owned(),
            ok: outcome.is_ok(),
            due_millis: interval.map_or(0, |interval| {
                wall_now().0.saturating_add(overdue_after_ms(interval))
            }),
            took_ms: self.elapsed_ms(),
            bytes: self.progress.size_bytes.load(Relaxed),
            objects: self.progress.objects.load(Relaxed),
            detail: outcome.map(str::to_owned).unwrap_or_else(|code| {
                match self.progress.problems().0 {
                    0 => code.to_string(),
                    count => format!("{code}: {}", count_text(count, "problem")),
                }
            }),
            retired: false,
            append_only: self.progress.is_append_only.load(Relaxed),
        };
        client.reports().submit(report).await
    }
}
