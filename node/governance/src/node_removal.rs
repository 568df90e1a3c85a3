//! Rejects the removal of a node that has entries in its audit journal. A drain does not move them,
//! and the catalog, which makes the other checks, cannot see them.

use std::time::Duration;

use pacsvault_model::{catalog::Command, layout::NodeState};
use pacsvault_ports::peer::{Class, ErrorCode, GetStatus, PeerExt, RequestError, Target};

use crate::{error::Error, local::LocalNode};

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Fails if `command` removes a node that reports such entries. A stopped node can be removed.
pub async fn check_no_backlog(node: &LocalNode, command: &Command) -> Result<(), Error> {
    let (Command::ForceRemoveNode { node: id }
    | Command::SetNodeState {
        node: id,
        state: NodeState::Removed,
    }) = command
    else {
        return Ok(());
    };
    let layout = node.replica()?.layout();
    let member = layout.as_ref().and_then(|layout| layout.nodes.get(id));
    let Some(member) = member.filter(|member| member.state != NodeState::Removed) else {
        return Ok(());
    };
    let target = Target {
        address: member.address.clone(),
        name: Some(member.name.clone()),
    };
    let failure = |class, code, reason: &str| {
        let text = format!("cannot remove node {}: it has {reason}", member.name);
        Error(RequestError::new(class, code, text))
    };
    let status = match node
        .parts
        .peer
        .invoke(&target, GetStatus, STATUS_TIMEOUT)
        .await
    {
        Ok(status) if status.node == Some(*id) => status,
        Err(error) if error.code == ErrorCode::Timeout && member.state == NodeState::Up => {
            return Err(failure(
                Class::Retry,
                error.code,
                "not reported its status; try again",
            ));
        }
        Ok(_) | Err(_) => return Ok(()),
    };
    let mut warnings = status.warnings.iter();
    if warnings.any(|warning| warning.code == ErrorCode::AuditBacklog) {
        let backlog = "audit records that are not in the audit log; wait until it has merged them";
        return Err(failure(Class::Reject, ErrorCode::Rejected, backlog));
    }
    Ok(())
}
