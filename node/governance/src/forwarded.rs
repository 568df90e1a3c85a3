//! The leader's checks of a proposal that another node has sent.
//!
//! The origin of such a proposal is the sender's claim. The leader therefore accepts only commands
//! that [`command::check_forwarded`] allows, and for which the origin has the grants.

use pacsvault_authz::{
    Requester,
    command::{self, Route},
};
use pacsvault_model::{
    catalog::Command,
    ids::NodeName,
    origin::{Principal, USER_PREFIX},
    wire::Proposal,
};
use pacsvault_ports::{auth_failures::Reason, peer::ErrorCode};

use crate::{context::RequestContext, error::Error, failures, local::LocalNode, proposals};

/// Checks a proposal from the node `sender`.
pub async fn check(
    node: &LocalNode,
    sender: &NodeName,
    proposal: &mut Proposal,
) -> Result<(), Error> {
    if check_commands(node, sender, proposal).is_err() {
        // A new leader may not have applied the registration of the sender's volumes yet.
        node.catch_up().await;
        check_commands(node, sender, proposal).inspect_err(|Error(error)| {
            if error.code == ErrorCode::PermissionDenied {
                failures::count(node, None, Reason::NotAllowed, &format!("node/{sender}"));
            }
        })?;
    }
    check_grants(node, sender, proposal).await
}

fn check_commands(node: &LocalNode, sender: &NodeName, proposal: &Proposal) -> Result<(), Error> {
    let layout = node.layout()?;
    for command in proposal.iter() {
        command::check_forwarded(sender, &proposal.origin.principal, command, &layout)?;
    }
    Ok(())
}

/// Applies the access policy to the certificate that the origin names.
async fn check_grants(
    node: &LocalNode,
    sender: &NodeName,
    proposal: &mut Proposal,
) -> Result<(), Error> {
    let origin = &proposal.origin;
    let is_user = origin.on_behalf_of.starts_with(USER_PREFIX);
    match origin.principal {
        Principal::Node(_) => return Ok(()),
        // A user's roles replace those of these certificates. They depend on the groups in the
        // user's token, which only the sender has seen.
        Principal::Operator(_) | Principal::Auditor(_) if is_user => return Ok(()),
        Principal::Gateway(_)
        | Principal::Operator(_)
        | Principal::Auditor(_)
        | Principal::Backup(_) => {}
    }
    let context = RequestContext {
        node,
        caller: Principal::Node(sender.clone()),
        requester: Requester::new(origin.principal.clone()),
        actor: None,
        has_recorded_denial: false.into(),
        is_stale: false,
    };
    let client_commands: Vec<&Command> = proposal
        .iter()
        .filter(|command| command::rule(command).route != Route::CreatedByNode)
        .collect();
    proposals::require_permissions(&context, &client_commands).await?;
    proposal.forbids_replacement |= !proposals::may_replace_content(&context, proposal);
    Ok(())
}
