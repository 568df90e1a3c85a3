//! Proposes the idempotent commands of a recovery.

use std::time::Duration;

use pacsvault_client::Client;
use pacsvault_model::{catalog::Command, limits::COMMANDS_PER_ENTRY_MAX};
use pacsvault_ports::peer::{Class, RequestError, check_outcomes};

/// The number of attempts for each proposal. With `RETRY_DELAY` between them, they outlast a leader
/// election, which takes seconds.
const PROPOSE_ATTEMPTS_MAX: u32 = 30;
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Proposes `commands` in batches, one log entry per batch. The commands must be idempotent,
/// because a batch with an unknown outcome is retried.
pub(super) async fn propose(
    client: &Client,
    commands: impl IntoIterator<Item: Into<Command>>,
) -> Result<(), RequestError> {
    let commands: Vec<Command> = commands.into_iter().map(Into::into).collect();
    for batch in commands.chunks(COMMANDS_PER_ENTRY_MAX) {
        for attempts_left in (0..PROPOSE_ATTEMPTS_MAX).rev() {
            match client
                .coordinator()
                .propose(batch.to_vec())
                .await
                .and_then(|outcomes| check_outcomes(&outcomes))
            {
                Ok(()) => break,
                Err(error) if attempts_left > 0 && is_transient(&error) => {
                    client.env().sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

pub(super) fn is_transient(error: &RequestError) -> bool {
    matches!(
        error.class,
        Class::Retry | Class::Unknown | Class::Exhausted
    )
}
