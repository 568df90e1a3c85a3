//! Reports the results of backups, verifications and restore tests to the cluster, which monitors them.
//!
//! **Invariants.** A report contains only counts and an error code. It never contains an object name, a key or the
//! location of the repository.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use pacsvault_client::Client;
use pacsvault_model::{catalog::reports::Kind, wire::v1};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use pacsvault_runtime::wall_now;
use pacsvault_view::text::counted;

use crate::Watch;

/// A running job whose result is reported to the cluster.
pub struct Job {
    kind: Kind,
    started_at: Instant,
    /// The progress and the problems of the job.
    pub watch: Arc<Watch>,
}

impl Job {
    /// Starts timing a job.
    pub fn begin(kind: Kind) -> Self {
        Self { kind, started_at: Instant::now(), watch: Arc::default() }
    }

    /// Returns the time since the job started.
    pub fn took_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Reports `outcome`, which is a description of the success or the code of the failure, under `name`. If the job
    /// has an `interval`, the next run is overdue after 1.25 times that interval.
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
        let late = |every: Duration| u64::try_from(every.as_millis() * 5 / 4).unwrap_or(u64::MAX);
        let report = v1::JobReport {
            kind: self.kind.as_str().to_owned(),
            name: name.to_owned(),
            ok: outcome.is_ok(),
            due_millis: interval.map_or(0, |every| wall_now().0.saturating_add(late(every))),
            took_ms: self.took_ms(),
            bytes: self.watch.size_bytes.load(Relaxed),
            objects: self.watch.objects.load(Relaxed),
            detail: outcome.map(str::to_owned).unwrap_or_else(|code| match self.watch.problems().0 {
                0 => code.to_string(),
                count => format!("{code}: {}", counted(count, "problem")),
            }),
            retired: false,
        };
        client.reports().submit(report).await
    }
}
