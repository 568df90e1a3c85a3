//! Retries requests during a leader election.

use std::time::Duration;

use pacsvault_ports::peer::{Class, RequestError};
use tokio::time::{Instant, sleep};

/// When a leader is lost, the next one is sure to be there after so long.
const ELECTED_WITHIN: Duration = Duration::from_secs(8);

/// Pause between two tries meanwhile.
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
