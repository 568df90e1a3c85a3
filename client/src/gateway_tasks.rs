//! Runs a task on gateways, such as a C-ECHO.

use std::time::Duration;

use pacsvault_model::wire::v1;
use pacsvault_ports::peer::RequestError;

use crate::client::Client;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A gateway needs one heartbeat to receive a task and another to report on it.
const SILENCE_MAX: Duration = Duration::from_secs(7);

/// Returns when each gateway has finished the task or has stopped responding. Dropping the future
/// cancels the task within 30 seconds.
///
/// # Errors
///
/// Fails if the task is invalid or not permitted, or if the cluster has no leader. The failures of
/// gateways are part of the status.
pub async fn run(
    client: &Client,
    mut task: v1::GatewayTask,
) -> Result<v1::GatewayTaskStatus, RequestError> {
    let env = client.env();
    task.id = env.random();
    let mut silent_since = None;
    loop {
        let status = client.call(task.clone()).await?;
        let now = env.now().0;
        if status.results.iter().any(|result| !result.finished) {
            silent_since = None;
        } else if status.silent_gateways.is_empty()
            || now >= *silent_since.get_or_insert(now) + SILENCE_MAX
        {
            return Ok(status);
        }
        env.sleep(POLL_INTERVAL).await;
    }
}
