//! Confines the shard requests of gateways and backup jobs to their tenants.
//!
//! A shard ID is not a secret, because it can be derived from a receipt. Access is therefore
//! decided by the label in the shard's header, which names the object. Nodes are exempt, because
//! they repair the shards of all tenants.
//!
//! # Invariants
//!
//! - A shard is returned only to a caller that can read the tenant in its stored label.
//! - A shard is accepted only from a caller that can write to the tenant in its label.
//! - A shard is accepted from an operator only during a disaster recovery.
//! - After a write has been committed, a shard with its ID is accepted only if it has the
//!   committed key and bytes. A volume never replaces an intact shard, but without this rule a
//!   caller could replace a corrupt one, or occupy the volumes that repair needs.
//! - Every accepted shard passes the limits in [`crate::uncommitted`], unless a node sends it for
//!   itself.

use pacsvault_authz::{GrantScope, Permission, Requester, policy::decide};
use pacsvault_catalog::{objects, state};
use pacsvault_model::{
    catalog::CommitRecord,
    ids::{Digest, ObjectKey, ObjectScope, Tenant},
    merkle,
    origin::Principal,
    shard::{Label, ShardHeader},
    wire::InvalidField,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{PutShard, Reply, Request, RequestError},
    trace_context::Actor,
};

use crate::{
    context::RequestContext,
    error::{Error, denied},
    local::LocalNode,
    uncommitted::{self, Receiver, Sender, ShardUse},
};

const READ_SHARD: Permission = Permission::READ.for_action("read-shard");
const WRITE_SHARD: Permission = Permission::STORE_OR_CORRECT.for_action("write-shard");

/// A shard that may be written.
pub struct WritableShard {
    tenant: Tenant,
    shard_use: ShardUse,
}

/// The result of comparing a shard with the commit record of its write.
enum Comparison {
    Consistent(ShardUse),
    /// The shard contradicts a committed write in this scope.
    Conflict(ObjectScope),
}

/// Returns whether the certificate in `requester` alone allows it to receive the shard with this
/// header. If it does not, [`serve`] makes the final decision.
pub fn allows_read(node: &LocalNode, requester: &Requester, header: &ShardHeader) -> bool {
    let scope = labeled_key(header).map(|key| ObjectScope::containing(&key));
    scope.is_ok_and(|scope| has_permission(node, requester, READ_SHARD, &scope))
}

/// Returns `Some` if the certificate in `requester` alone allows it to write the shard. If it does
/// not, [`serve`] makes the final decision.
pub fn check_write(
    node: &LocalNode,
    requester: &Requester,
    put: &PutShard,
) -> Option<WritableShard> {
    let key = labeled_key(&put.header).ok()?;
    if !may_send_shards(node, &requester.principal)
        || !has_permission(node, requester, WRITE_SHARD, &ObjectScope::containing(&key))
    {
        return None;
    }
    match compare_with_commit(node, &key, put).ok()? {
        Comparison::Consistent(shard_use) => Some(WritableShard {
            tenant: key.tenant,
            shard_use,
        }),
        Comparison::Conflict(_) => None,
    }
}

/// Returns `Some` if a node sends the shard for an upload that it coordinates for `actor`. That node
/// has authorized the upload and chosen its write ID.
pub fn coordinated_write(actor: Option<&Actor>, put: &PutShard) -> Option<WritableShard> {
    if put.repair || actor?.principal.is_none() {
        return None;
    }
    Some(WritableShard {
        tenant: labeled_key(&put.header).ok()?.tenant,
        shard_use: ShardUse::Pending,
    })
}

/// Serves an authorized `PutShard` request, unless its sender has too many uncommitted shards.
pub fn write(
    node: &LocalNode,
    caller: Principal,
    actor: Option<&Actor>,
    shard: &WritableShard,
    request: Request,
) -> BoxFuture<'static, Result<Reply, RequestError>> {
    let charged = match (&request, Sender::of(&caller, actor), node.replica()) {
        (Request::PutShard(put), Some(sender), Ok(replica)) => {
            let receiver = Receiver {
                name: &node.parts.name,
                env: node.parts.env.as_ref(),
                replica: replica.as_ref(),
                free_bytes: &node.parts.free_bytes,
            };
            uncommitted::charge(
                &receiver,
                &node.uncommitted,
                &sender,
                &shard.tenant,
                put,
                shard.shard_use,
            )
        }
        _ => Ok(None),
    };
    match charged {
        Ok(None) => node.parts.service.handle(caller, request),
        Ok(Some(charge)) => {
            let response = node.parts.service.handle(caller, request);
            Box::pin(async move { response.await.inspect_err(|_| charge.refund()) })
        }
        Err(error) => Box::pin(std::future::ready(Err(error))),
    }
}

/// Serves a `GetShard` or `PutShard` request, or records and returns its denial.
pub async fn serve(context: &RequestContext<'_>, request: Request) -> Result<Reply, Error> {
    if matches!(context.caller, Principal::Node(_)) {
        return context.call_service(request).await;
    }
    if let Request::PutShard(put) = &request {
        let key = labeled_key(&put.header)?;
        let shard = WritableShard {
            shard_use: authorize_write(context, &key, put).await?,
            tenant: key.tenant,
        };
        return Ok(write(context.node, context.caller.clone(), None, &shard, request).await?);
    }
    let reply = context.call_service(request).await?;
    if let Reply::GetShard(shard) = &reply {
        // A shard without a valid label could belong to any tenant, so it requires the permission
        // for all of them.
        let key = labeled_key(&shard.header).ok();
        let scope = key.as_ref().map(ObjectScope::containing);
        context.require(READ_SHARD, scope.as_ref()).await?;
    }
    Ok(reply)
}

/// If `request` concerns a study in the site cache, checks the permission for that study.
pub async fn authorize_cache_use(
    context: &RequestContext<'_>,
    request: &Request,
) -> Result<(), Error> {
    let (permission, study) = match request {
        Request::ListCachedShards(list) => (READ_SHARD, &list.study),
        Request::OfferShards(offer) => (READ_SHARD, &offer.study),
        Request::ReportStudyUse(report) if report.stored => (WRITE_SHARD, &report.study),
        Request::ReportStudyUse(report) => (READ_SHARD, &report.study),
        _ => return Ok(()),
    };
    context.require(permission, Some(study)).await?;
    Ok(())
}

async fn authorize_write(
    context: &RequestContext<'_>,
    key: &ObjectKey,
    put: &PutShard,
) -> Result<ShardUse, Error> {
    let scope = ObjectScope::containing(key);
    context.require(WRITE_SHARD, Some(&scope)).await?;
    if !may_send_shards(context.node, &context.caller) {
        context.catch_up().await;
        if !may_send_shards(context.node, &context.caller) {
            return Err(denied(
                "an operator can write shards only during a disaster recovery",
            ));
        }
    }
    let conflict = match compare_with_commit(context.node, key, put)? {
        Comparison::Consistent(shard_use) => return Ok(shard_use),
        Comparison::Conflict(scope) => scope,
    };
    let event = context.describe_access(WRITE_SHARD.action, [conflict]);
    context.record_denial(event).await;
    Err(denied(format!(
        "cannot write shard {}: its write has already been committed with different content",
        put.header.id
    )))
}

fn may_send_shards(node: &LocalNode, caller: &Principal) -> bool {
    !matches!(caller, Principal::Operator(_))
        || node.view().is_ok_and(|view| {
            state::recovery(view.as_ref())
                .ok()
                .flatten()
                .is_some_and(|recovery| {
                    recovery.nearline > 0 && recovery.operator == caller.to_string()
                })
        })
}

fn has_permission(
    node: &LocalNode,
    requester: &Requester,
    permission: Permission,
    scope: &ObjectScope,
) -> bool {
    let grant_scope = GrantScope::from_object_scope(scope);
    decide(&node.policy(), requester, permission, grant_scope).is_ok()
}

fn labeled_key(header: &ShardHeader) -> Result<ObjectKey, InvalidField> {
    Label::decode(&header.label)
        .map(|label| label.key)
        .map_err(|_| InvalidField::new("header.label", "must be an encoded ShardLabel"))
}

/// Compares `put` with the commit record of its write, if there is one. `key` is the key in the
/// shard's label.
///
/// A matching shard is normal: a coordinator commits without waiting for the slowest volumes.
fn compare_with_commit(
    node: &LocalNode,
    key: &ObjectKey,
    put: &PutShard,
) -> Result<Comparison, Error> {
    let Ok(view) = node.view() else {
        return Ok(Comparison::Consistent(ShardUse::Pending));
    };
    let Some(version) = objects::by_write_id(view.as_ref(), put.header.id.write_id)? else {
        return Ok(Comparison::Consistent(ShardUse::Pending));
    };
    let commit = &version.commit;
    let is_deleted = version.deleted.is_some();
    // The bytes of a deleted version do not matter, because garbage collection removes them.
    let is_consistent = commit.key == *key && (is_deleted || has_committed_bytes(commit, put));
    Ok(if !is_consistent {
        Comparison::Conflict(ObjectScope::containing(&commit.key))
    } else if !is_deleted && has_committed_volume(commit, put) {
        Comparison::Consistent(ShardUse::Referenced)
    } else {
        Comparison::Consistent(ShardUse::Surplus)
    })
}

fn has_committed_volume(commit: &CommitRecord, put: &PutShard) -> bool {
    let id = put.header.id;
    let index = usize::try_from(id.stripe.0).unwrap_or(usize::MAX);
    commit
        .stripes
        .get(index)
        .is_some_and(|stripe| stripe.placement.get(usize::from(id.shard.0)) == Some(&put.volume))
}

fn has_committed_bytes(commit: &CommitRecord, put: &PutShard) -> bool {
    let header = &put.header;
    let index = usize::try_from(header.id.stripe.0).unwrap_or(usize::MAX);
    commit.stripes.get(index).is_some_and(|stripe| {
        header.code == commit.code
            && header.stripe_bytes == stripe.stripe_bytes
            && header.digest == Digest::of(&put.data)
            && merkle::verify(
                stripe.shard_root,
                header.digest,
                header.id.shard,
                header.code.total(),
                &header.merkle_path,
            )
    })
}
