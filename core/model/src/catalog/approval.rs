//! The contents of a request for two-person approval: the commands that it may contain, its tenant
//! and its digest.

use crate::{
    catalog::identity::{IdentityChange, IdentityCommand},
    catalog::{
        Error,
        command::{Command, GovernanceCommand, Rejection},
    },
    encoding::{encode_framed, parse_all, v1},
    ids::{Digest, Tenant},
};

/// The maximum number of commands in one request, which corresponds to about 4 MiB.
pub const COMMANDS_MAX: usize = 20_000;

/// Returns the digest that identifies a request.
pub fn digest(request: &v1::ApprovalRequest) -> Digest {
    Digest::of(&encode_framed(request))
}

/// Decodes the commands that a request contains.
///
/// # Errors
///
/// Returns [`Error::Unreadable`] if a command is invalid.
pub fn commands(request: &v1::ApprovalRequest) -> Result<Vec<Command>, Error> {
    Ok(parse_all(
        "commands",
        request.commands.clone().unwrap_or_default().commands,
    )?)
}

/// Returns the tenant that a request concerns, or `None` if it concerns the entire cluster.
pub fn request_tenant(request: &v1::ApprovalRequest) -> Option<Tenant> {
    let first_message = request.commands.as_ref()?.commands.first()?;
    let first_command: Command = first_message.clone().try_into().ok()?;
    command_tenant(first_command.steps().first()?)
        .ok()?
        .cloned()
}

/// Returns the tenant that a command concerns, or `None` for the entire cluster. Rejects a command
/// that cannot be submitted for approval.
fn command_tenant(command: &Command) -> Result<Option<&Tenant>, Rejection> {
    let reject = || {
        Err(Rejection::NotAllowed(
            "this operation cannot be part of a job or an approval request".to_owned(),
        ))
    };
    match command {
        Command::Delete {
            key,
            version: Some(_),
        } => Ok(Some(&key.tenant)),
        Command::SetProfile { .. } => Ok(None),
        Command::Governance(governance) => match &**governance {
            GovernanceCommand::Release(scope, _)
            | GovernanceCommand::Purge(scope)
            | GovernanceCommand::Restore(scope)
            | GovernanceCommand::RevertStudy(scope, _)
            | GovernanceCommand::Task(scope, _) => Ok(Some(&scope.tenant)),
            GovernanceCommand::Revert(key, _) => Ok(Some(&key.tenant)),
            GovernanceCommand::Remove(removal) => Ok(Some(&removal.study.tenant)),
            GovernanceCommand::Expunge(expunge) => Ok(Some(&expunge.key.tenant)),
            GovernanceCommand::Identity(IdentityCommand {
                tenant,
                kind: IdentityChange::ForgetPatient(_),
            }) => Ok(Some(tenant)),
            GovernanceCommand::SetPolicy(_)
            | GovernanceCommand::Decide { .. }
            | GovernanceCommand::ChangeConfig(_)
            | GovernanceCommand::Host(_) => Ok(None),
            _ => reject(),
        },
        _ => reject(),
    }
}

/// Checks that `commands` form a valid request. Returns the tenant that they concern, or `None` for
/// the entire cluster.
///
/// # Errors
///
/// Rejects a list that is empty, exceeds [`COMMANDS_MAX`], spans several tenants, or contains a
/// command that cannot be submitted for approval.
pub fn check(commands: &[Command]) -> Result<Option<&Tenant>, Rejection> {
    let mut tenants = commands
        .iter()
        .flat_map(Command::steps)
        .map(command_tenant)
        .collect::<Result<Vec<_>, _>>()?;
    tenants.dedup();
    match (&tenants[..], commands.len()) {
        ([tenant], ..=COMMANDS_MAX) => Ok(*tenant),
        _ => Err(Rejection::NotAllowed(format!(
            "a job or an approval request must contain 1 to {COMMANDS_MAX} operations for a single tenant"
        ))),
    }
}
