//! Sends the failed authentications that the gateway's endpoints have counted to the audit log.

use std::time::Duration;

use pacsvault_client::{Client, v1};
use pacsvault_ports::auth_failures::{FailureCount, POLL_INTERVAL, process_counter};
use tokio::time::{Instant, sleep, timeout};

/// The pause after a report has failed. The endpoints continue to count in the meantime.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long the last report may delay a shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Reports counts when they are due. Never returns.
pub async fn run(client: Client) {
    let started_at = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if !report(&client, process_counter().take_due(started_at.elapsed())).await {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Reports all remaining counts before the process exits.
pub async fn flush(client: &Client) {
    let counts = process_counter().take_all();
    if timeout(FLUSH_TIMEOUT, report(client, counts))
        .await
        .is_err()
    {
        tracing::warn!("timed out writing the last failed authentications to the audit log");
    }
}

/// Returns whether the counts were recorded. Otherwise, they are kept for the next report.
async fn report(client: &Client, counts: Vec<FailureCount>) -> bool {
    if counts.is_empty() {
        return true;
    }
    let request = v1::ReportAuthenticationFailuresRequest {
        failures: counts.iter().map(Into::into).collect(),
    };
    let Err(error) = client.call(request).await else {
        return true;
    };
    tracing::warn!(%error, "cannot write failed authentications to the audit log");
    for count in counts {
        process_counter().put_back(count);
    }
    false
}
