//! Retries requests during a leader election.

use std::time::Duration;

use pacsvault_ports::peer::{Class, RequestError};
use tokio::time::{Instant, sleep};

/// The time within which a new leader is expected after the loss of a leader.
const ELECTED_WITHIN: Duration = Duration::from_secs(8);

/// The delay between attempts.
const RETRY_EVERY: Duration = Duration::from_millis(300);

/// Repeats a request that fails with a retryable error, for as long as an election may take.
pub async fn during_election<T>(ask: impl AsyncFn() -> Result<T, RequestError>) -> Result<T, RequestError> {
    let began = Instant::now();
    loop {
        match ask().await {
            Err(fault) if fault.class == Class::Retry && began.elapsed() < ELECTED_WITHIN => sleep(RETRY_EVERY).await,
            result => return result,
        }
    }
}
