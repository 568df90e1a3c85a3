//! Writes and reads continuously to measure the effect of an outage.
//!
//! **Invariants.** The gap is the longest time between two successful operations, including the time before the first
//! one and after the last one. Every read is compared with the content that was acknowledged.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::ids::{Leaf, ObjectKey, Uid};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use tokio::sync::watch;

/// The results of the writes or of the reads.
#[derive(Debug)]
pub struct Track {
    /// The number of successful operations.
    pub done: u64,
    /// The number of failed operations.
    pub errors: u64,
    /// The number of reads that returned different content than was written.
    pub wrong: u64,
    last: Instant,
    /// The longest time without a successful operation.
    pub gap: Duration,
    /// The code and the message of the first error.
    pub first_error: Option<String>,
}

impl Track {
    fn new() -> Self {
        Self { done: 0, errors: 0, wrong: 0, last: Instant::now(), gap: Duration::ZERO, first_error: None }
    }

    fn success(&mut self) {
        self.done += 1;
        self.gap = self.gap.max(self.last.elapsed());
        self.last = Instant::now();
    }

    fn error(&mut self, fault: &RequestError) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| format!("{}: {fault}", fault.code));
    }

    fn end(&mut self) {
        self.gap = self.gap.max(self.last.elapsed());
    }
}

type Known = Arc<Mutex<Vec<(ObjectKey, Bytes)>>>;

/// The results of a probe.
#[derive(Debug)]
pub struct Report {
    /// The results of the writes.
    pub writes: Track,
    /// The results of the reads.
    pub reads: Track,
    /// The duration of the probe.
    pub took: Duration,
}

/// Writes documents to `study` and reads them, pausing for `every` after each operation, until `stop_requested`
/// completes. The documents are not deleted.
///
/// # Errors
/// Fails if the first write fails. Later errors are counted in the report.
pub async fn run(
    client: &Client,
    study: &Uid,
    every: Duration,
    stop_requested: impl Future<Output = ()>,
) -> Result<Report, RequestError> {
    let known: Known = Arc::default();
    let run = client.env().random();
    // What can be read must be there before the clocks start.
    write_one(client, study, run, 0, &known).await?;
    let (stop, stopped) = watch::channel(false);
    let began = Instant::now();
    let writing = repeat(stopped.clone(), every, |number| {
        let known = &known;
        async move { write_one(client, study, run, number + 1, known).await.map(|()| true) }
    });
    let reading = repeat(stopped, every, |turn| read_one(client, turn, &known));
    let watching = async {
        stop_requested.await;
        // Both tracks hold a receiver until they end.
        let _ = stop.send(true);
    };
    let (mut writes, mut reads, ()) = tokio::join!(writing, reading, watching);
    let took = began.elapsed();
    writes.end();
    reads.end();
    Ok(Report { writes, reads, took })
}

/// Does it again and again until stopped; what is under way then is dropped and not counted.
async fn repeat<F>(mut stopped: watch::Receiver<bool>, every: Duration, once: impl Fn(u64) -> F) -> Track
where
    F: Future<Output = Result<bool, RequestError>>,
{
    let mut track = Track::new();
    for number in 0.. {
        let turn = async {
            let result = once(number).await;
            match result {
                Ok(true) => track.success(),
                Ok(false) => track.wrong += 1,
                Err(fault) => track.error(&fault),
            }
            tokio::time::sleep(every).await;
        };
        tokio::select! {
            () = turn => {}
            _ = stopped.wait_for(|stopped| *stopped) => break,
        }
    }
    track
}

async fn write_one(client: &Client, study: &Uid, run: u64, number: u64, known: &Known) -> Result<(), RequestError> {
    let name = format!("probe-{run:016x}-{number}").parse().map_err(|error| {
        RequestError::new(
            pacsvault_ports::peer::Class::Bug,
            ErrorCode::Internal,
            format!("cannot build the name of a test object: {error}"),
        )
    })?;
    let key = ObjectKey::in_study(client.config().tenant.clone(), study.clone(), Leaf::Document(name));
    let content = Bytes::from(format!("probe {run:016x} write {number} {:016x}\n", client.env().random()));
    let header = PutHeader::new(key.clone(), "text/plain");
    client.put(header, &Source::Bytes(content.clone()), &|_| {}).await?;
    known.lock().unwrap_or_else(PoisonError::into_inner).push((key, content));
    Ok(())
}

/// Reads the first document and the newest one in turn. True when the bytes are those written.
async fn read_one(client: &Client, turn: u64, known: &Known) -> Result<bool, RequestError> {
    let wanted = {
        let known = known.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = if turn.is_multiple_of(2) { known.first() } else { known.last() };
        wanted.cloned()
    };
    let Some((key, content)) = wanted else { return Ok(true) };
    let read = client.get(GetQuery::whole(key)).await?.bytes().await?;
    Ok(read == content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_reaches_from_the_last_success_to_the_end() {
        let mut track = Track::new();
        track.success();
        track.last = Instant::now().checked_sub(Duration::from_millis(500)).expect("a machine up for half a second");
        track.end();
        assert!(track.gap.as_millis() >= 500);
        assert_eq!(track.done, 1);
    }
}
