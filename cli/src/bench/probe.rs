//! Writes and reads continuously to measure the effect of an outage.
//!
//! # Invariants
//!
//! - The reported gap is the longest period without a successful operation. The periods before the
//!   first success and after the last success also count.
//! - Every read is compared with the content that was acknowledged.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::ids::{ObjectKey, StudyItem, Uid};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The results of the writes or of the reads.
#[derive(Debug)]
pub struct OperationStats {
    /// The number of successful operations.
    pub successes: u64,
    /// The number of failed operations.
    pub errors: u64,
    /// The number of reads that returned different content than was written.
    pub mismatches: u64,
    last_success_at: Instant,
    /// The longest time without a successful operation.
    pub longest_gap: Duration,
    /// The code and the message of the first error.
    pub first_error: Option<String>,
}

impl OperationStats {
    fn new() -> Self {
        Self {
            successes: 0,
            errors: 0,
            mismatches: 0,
            last_success_at: Instant::now(),
            longest_gap: Duration::ZERO,
            first_error: None,
        }
    }

    fn record_success(&mut self) {
        self.successes += 1;
        self.longest_gap = self.longest_gap.max(self.last_success_at.elapsed());
        self.last_success_at = Instant::now();
    }

    fn record_error(&mut self, error: &RequestError) {
        self.errors += 1;
        self.first_error
            .get_or_insert_with(|| format!("{}: {error}", error.code));
    }

    fn finish(&mut self) {
        self.longest_gap = self.longest_gap.max(self.last_success_at.elapsed());
    }
}

/// The keys and contents of the documents whose writes were acknowledged, oldest first.
type WrittenDocuments = Arc<Mutex<Vec<(ObjectKey, Bytes)>>>;

/// The results of a probe.
#[derive(Debug)]
pub struct Report {
    /// The results of the writes.
    pub writes: OperationStats,
    /// The results of the reads.
    pub reads: OperationStats,
    /// The duration of the probe.
    pub elapsed: Duration,
}

/// Writes documents to `study` and reads them, pausing for `interval` after each operation, until
/// `stop_requested` completes. The documents are not deleted.
///
/// # Errors
///
/// Fails if the first write fails. Later errors are counted in the report.
pub async fn run(
    client: &Client,
    study: &Uid,
    interval: Duration,
    stop_requested: impl Future<Output = ()>,
) -> Result<Report, RequestError> {
    let written: WrittenDocuments = Arc::default();
    let run_id = client.env().random();
    // The read loop needs a document before the measurement starts.
    write_document(client, study, run_id, 0, &written).await?;
    let (stop, stopped) = watch::channel(false);
    let started_at = Instant::now();
    let write_loop = repeat_until_stopped(stopped.clone(), interval, |number| {
        let written = &written;
        async move {
            write_document(client, study, run_id, number + 1, written)
                .await
                .map(|()| true)
        }
    });
    let read_loop = repeat_until_stopped(stopped, interval, |iteration| {
        read_document(client, iteration, &written)
    });
    let stop_signal = async {
        stop_requested.await;
        // Sending fails only if both loops have already ended.
        let _ = stop.send(true);
    };
    let (mut writes, mut reads, ()) = tokio::join!(write_loop, read_loop, stop_signal);
    let elapsed = started_at.elapsed();
    writes.finish();
    reads.finish();
    Ok(Report {
        writes,
        reads,
        elapsed,
    })
}

/// Repeats `operation` until `stopped` is set. An operation that is in progress at that time is
/// canceled and is not counted.
///
/// The operation returns `Ok(false)` to report a content mismatch.
async fn repeat_until_stopped<F>(
    mut stopped: watch::Receiver<bool>,
    interval: Duration,
    operation: impl Fn(u64) -> F,
) -> OperationStats
where
    F: Future<Output = Result<bool, RequestError>>,
{
    let mut stats = OperationStats::new();
    for number in 0.. {
        let iteration = async {
            let result = operation(number).await;
            match result {
                Ok(true) => stats.record_success(),
                Ok(false) => stats.mismatches += 1,
                Err(error) => stats.record_error(&error),
            }
            tokio::time::sleep(interval).await;
        };
        tokio::select! {
            () = iteration => {}
            _ = stopped.wait_for(|stopped| *stopped) => break,
        }
    }
    stats
}

#[expect(clippy::disallowed_methods, reason = "the content is synthetic")]
async fn write_document(
    client: &Client,
    study: &Uid,
    run_id: u64,
    number: u64,
    written: &WrittenDocuments,
) -> Result<(), RequestError> {
    let name = format!("probe-{run_id:016x}-{number}")
        .parse()
        .map_err(|error| {
            RequestError::new(
                pacsvault_ports::peer::Class::Bug,
                ErrorCode::Internal,
                format!("cannot build the name of a test object: {error}"),
            )
        })?;
    let key = ObjectKey::in_study(
        client.config().tenant.clone(),
        study.clone(),
        StudyItem::Document(name),
    );
    let content = Bytes::from(format!(
        "probe {run_id:016x} write {number} {:016x}\n",
        client.env().random()
    ));
    let header = PutHeader::new(key.clone(), "text/plain");
    client
        .put(header, &Source::Bytes(content.clone()), &|_| {})
        .await?;
    written.lock().push((key, content));
    Ok(())
}

/// Reads the oldest document in even iterations and the newest one in odd iterations. Returns
/// whether the content matches what was written.
#[expect(clippy::disallowed_methods, reason = "the content is synthetic")]
async fn read_document(
    client: &Client,
    iteration: u64,
    written: &WrittenDocuments,
) -> Result<bool, RequestError> {
    let document = {
        let written = written.lock();
        let document = if iteration.is_multiple_of(2) {
            written.first()
        } else {
            written.last()
        };
        document.cloned()
    };
    let Some((key, content)) = document else {
        return Ok(true);
    };
    let actual = client.get(GetQuery::whole(key)).await?.bytes().await?;
    Ok(actual == content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_includes_time_after_last_success() {
        let mut stats = OperationStats::new();
        stats.record_success();
        stats.last_success_at = Instant::now()
            .checked_sub(Duration::from_millis(500))
            .expect("the uptime exceeds half a second");
        stats.finish();
        assert!(stats.longest_gap.as_millis() >= 500);
        assert_eq!(stats.successes, 1);
    }
}
