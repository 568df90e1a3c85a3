//! The contents of a request for two-person approval: the commands that it may contain, its tenant and its digest.

use crate::{
    catalog::{
        Error,
        command::{Command, Govern, Rejection},
    },
    encoding::{frame, parse_all, v1},
    ids::{Digest, Tenant},
};

/// Most commands of one request: some 4 MiB.
pub const COMMANDS_MAX: usize = 20_000;

/// The name of a request.
pub fn digest(request: &v1::ApprovalRequest) -> Digest {
    Digest::of(&frame(request))
}

/// What a request asks for.
pub fn commands(request: &v1::ApprovalRequest) -> Result<Vec<Command>, Error> {
    Ok(parse_all("commands", request.commands.clone().unwrap_or_default().commands)?)
}

/// Whose request it is; `None`: the cluster's.
pub fn tenant_of(request: &v1::ApprovalRequest) -> Option<Tenant> {
    owner(&request.commands.as_ref()?.commands.first()?.clone().try_into().ok()?).ok()?.cloned()
}

/// Whom a command concerns that can wait for approval.
fn owner(command: &Command) -> Result<Option<&Tenant>, Rejection> {
    let refused = || Err(Rejection::NotAllowed("this operation cannot be submitted for approval".to_owned()));
    match command {
        Command::Delete { key, version: Some(_) } => Ok(Some(&key.tenant)),
        Command::Govern(govern) => match &**govern {
            Govern::Release(extent, _) | Govern::Purge(extent) | Govern::Erase(extent) => Ok(Some(&extent.tenant)),
            Govern::SetPolicy(_) => Ok(None),
            _ => refused(),
        },
        _ => refused(),
    }
}

/// Whose request these commands would be.
///
/// # Errors
/// They can be none.
pub fn check(commands: &[Command]) -> Result<Option<&Tenant>, Rejection> {
    let mut owners = commands.iter().map(owner).collect::<Result<Vec<_>, _>>()?;
    owners.dedup();
    match (&owners[..], commands.len()) {
        ([tenant], ..=COMMANDS_MAX) => Ok(*tenant),
        _ => Err(Rejection::NotAllowed(format!(
            "an approval request must contain 1 to {COMMANDS_MAX} operations for a single tenant"
        ))),
    }
}
