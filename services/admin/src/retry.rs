//! Retries requests during a leader election.

use std::time::Duration;

use pacsvault_ports::peer::{Class, RequestError};
use tokio::time::{Instant, sleep};

/// The time within which a new leader is expected after the loss of a leader.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(8);

/// The delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Repeats a request that fails with a retryable error, for as long as an election may take.
pub async fn during_election<T>(
    request: impl AsyncFn() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let started_at = Instant::now();
    loop {
        match request().await {
            Err(error)
                if error.class == Class::Retry && started_at.elapsed() < ELECTION_TIME_MAX =>
            {
                sleep(RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}
