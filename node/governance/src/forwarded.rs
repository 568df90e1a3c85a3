//! The leader's checks of a proposal that another node has sent.
//!
//! The origin of such a proposal is the sender's claim. The leader therefore accepts only commands
//! that cannot destroy data ([`command::check_forwarded`]), and checks what it can verify itself.
//!
//! # Invariants
//!
//! - A forwarded command needs the grants of the certificate that its origin names.
//! - A relocation from another node enters the log only after each destination has confirmed to the
//!   leader that it stores the shard.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_authz::{
    Requester,
    command::{self, Route},
};
use pacsvault_catalog::objects;
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection, Relocate},
    ids::{Digest, NodeName, VolumeId},
    layout::Layout,
    origin::{Principal, USER_PREFIX},
    shard::ShardId,
    wire::Proposal,
};
use pacsvault_ports::{
    auth_failures::Reason,
    peer::{Class, ErrorCode, PeerExt, RequestError, ShardVerification, Target, VerifyShards},
};

use crate::{
    context::RequestContext,
    error::{Error, denied},
    failures,
    local::LocalNode,
    proposals,
};

/// How long to wait for a node to verify one relocated shard.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks a proposal from the node `sender`. Returns `None` if the proposal can be submitted, and
/// its outcomes if it is rejected without entering the log.
pub async fn check(
    node: &LocalNode,
    sender: &NodeName,
    proposal: &mut Proposal,
) -> Result<Option<Vec<Outcome>>, Error> {
    if check_commands(node, sender, proposal).is_err() {
        // A new leader may not have applied the registration of the sender's volumes yet.
        node.catch_up().await;
        check_commands(node, sender, proposal).inspect_err(|Error(error)| {
            if error.code == ErrorCode::PermissionDenied {
                failures::count(node, None, Reason::NotAllowed, &format!("node/{sender}"));
            }
        })?;
    }
    check_grants(node, sender, proposal).await?;
    for command in proposal.iter() {
        let Command::Relocate(relocate) = command else {
            continue;
        };
        if proposal.commands.len() > 1 {
            return Err(denied(
                "a relocation cannot be submitted together with other catalog changes",
            ));
        }
        if let Some(rejection) = verify_relocation(node, relocate).await? {
            return Ok(Some(vec![Outcome::Rejected(rejection)]));
        }
    }
    Ok(None)
}

fn current_layout(node: &LocalNode) -> Result<Arc<Layout>, RequestError> {
    node.replica()?.layout().ok_or_else(|| {
        let text = "this node does not have the catalog yet";
        RequestError::new(Class::Retry, ErrorCode::NotMember, text)
    })
}

fn check_commands(node: &LocalNode, sender: &NodeName, proposal: &Proposal) -> Result<(), Error> {
    let layout = current_layout(node)?;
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

/// Returns a rejection unless every moved shard is intact at its destination. Otherwise, a node
/// could make data unreadable by recording locations that do not store it.
async fn verify_relocation(
    node: &LocalNode,
    relocate: &Relocate,
) -> Result<Option<Rejection>, Error> {
    let record = objects::by_write_id(node.view()?.as_ref(), relocate.write_id)?;
    let stripe = record.as_ref().and_then(|record| {
        let index = usize::try_from(relocate.stripe.0).ok()?;
        record.commit.stripes.get(index)
    });
    let Some(stripe) = stripe.filter(|stripe| relocate.moves.len() <= stripe.placement.len())
    else {
        let missing = format!("stripe {} of write {}", relocate.stripe, relocate.write_id);
        return Ok(Some(Rejection::NotFound(missing)));
    };
    let layout = current_layout(node)?;
    let mut checks = Vec::new();
    for (shard, volume) in &relocate.moves {
        let shard = ShardId {
            write_id: relocate.write_id,
            stripe: relocate.stripe,
            shard: *shard,
        };
        checks.push(verify_shard(
            node,
            &layout,
            shard,
            *volume,
            stripe.shard_root,
        ));
    }
    Ok(join_all(checks).await.into_iter().find_map(Result::err))
}

async fn verify_shard(
    node: &LocalNode,
    layout: &Layout,
    shard: ShardId,
    volume: VolumeId,
    root: Digest,
) -> Result<(), Rejection> {
    let owner = layout
        .node_of(volume)
        .ok_or_else(|| Rejection::Unknown(format!("volume {volume}")))?;
    let target = Target {
        address: owner.address.clone(),
        name: Some(owner.name.clone()),
    };
    let request = VerifyShards {
        volume,
        shards: vec![shard],
    };
    let response = node.parts.peer.invoke(&target, request, VERIFY_TIMEOUT);
    let cause = match response.await {
        Ok(results) if results == [ShardVerification::Valid(root)] => return Ok(()),
        Ok(_) => "the volume does not store an intact copy".to_owned(),
        Err(error) => format!("the copy could not be verified: {error}"),
    };
    Err(Rejection::NotAllowed(format!(
        "cannot move shard {shard} to volume {volume}: {cause}"
    )))
}
