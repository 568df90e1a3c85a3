//! Reads and changes the cluster configuration.

use pacsvault_model::{
    catalog::command::GovernanceCommand,
    config::{ClusterConfig, ConfigChange, Draft},
    wire::{InvalidField, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::client::Client;

/// How often an edit is attempted while other clients change the configuration.
const ATTEMPTS_MAX: u32 = 10;

/// A valid change and its effect.
pub struct Plan {
    pub old: ClusterConfig,
    pub new: ClusterConfig,
    pub change: ConfigChange,
}

/// Returns the current configuration.
///
/// # Errors
///
/// Fails without a leader, or if the caller may not read the access policy.
pub async fn get(client: &Client) -> Result<ClusterConfig, RequestError> {
    let response = client.call(v1::GetConfigRequest::default()).await?;
    response
        .configuration
        .unwrap_or_default()
        .try_into()
        .map_err(invalid)
}

/// Returns the effect that `edit` would have.
///
/// # Errors
///
/// Fails like [`get`], and with `PV-INVALID-CONFIG` if the result is invalid.
pub async fn plan(
    client: &Client,
    edit: impl Fn(&mut Draft<'_>) -> Result<(), InvalidField>,
) -> Result<Plan, RequestError> {
    let old = get(client).await?;
    let layout = client.coordinator().linearizable_layout().await?;
    let mut draft = Draft::new(&old);
    edit(&mut draft).map_err(invalid)?;
    let change = draft.into_change();
    let new = old.changed(&change, &layout).map_err(invalid)?;
    Ok(Plan { old, new, change })
}

/// Commits the effect of `edit` atomically. After a concurrent change, `edit` is called again.
///
/// # Errors
///
/// Fails like [`plan`], or if the caller may not change the settings.
pub async fn update(
    client: &Client,
    edit: impl Fn(&mut Draft<'_>) -> Result<(), InvalidField>,
) -> Result<Plan, RequestError> {
    let mut attempt = 1;
    loop {
        let plan = plan(client, &edit).await?;
        if plan.new == plan.old {
            return Ok(plan);
        }
        let command = GovernanceCommand::ChangeConfig(plan.change.clone());
        match client.governance().execute_or_request(command.into()).await {
            Err(error) if error.code == ErrorCode::Conflict && attempt < ATTEMPTS_MAX => {
                attempt += 1
            }
            result => return result.map(|()| plan),
        }
    }
}

fn invalid(error: InvalidField) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::InvalidConfig, error.to_string())
}
