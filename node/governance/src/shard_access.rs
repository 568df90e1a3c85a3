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
//! - After a write has been committed, a shard with its ID is accepted only if it has the
//!   committed key and bytes. A volume never replaces an intact shard, but without this rule a
//!   caller could replace a corrupt one, or occupy the volumes that repair needs.
//! - Every accepted shard passes the limit in [`crate::uncommitted`].

use pacsvault_authz::{GrantScope, Permission, Requester, policy::decide};
use pacsvault_catalog::objects;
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
};

use crate::{
    context::RequestContext,
    error::{Error, denied},
    local::LocalNode,
    uncommitted,
};

const READ_SHARD: Permission = Permission::READ.for_action("read-shard");
const WRITE_SHARD: Permission = Permission::STORE_OR_CORRECT.for_action("write-shard");

/// Returns whether the certificate in `requester` alone allows it to receive the shard with this
/// header. If it does not, [`serve`] makes the final decision.
pub fn allows_read(node: &LocalNode, requester: &Requester, header: &ShardHeader) -> bool {
    let scope = labeled_key(header).map(|key| ObjectScope::containing(&key));
    scope.is_ok_and(|scope| has_permission(node, requester, READ_SHARD, &scope))
}

/// Returns the key in the shard's label if the certificate in `requester` alone allows it to write
/// the shard. If it does not, [`serve`] makes the final decision.
pub fn writable_key(node: &LocalNode, requester: &Requester, put: &PutShard) -> Option<ObjectKey> {
    labeled_key(&put.header).ok().filter(|key| {
        has_permission(node, requester, WRITE_SHARD, &ObjectScope::containing(key))
            && conflicting_scope(node, key, put).is_ok_and(|conflict| conflict.is_none())
    })
}

/// Serves an authorized `PutShard` request, unless `caller` has too many uncommitted shards.
pub fn write(
    node: &LocalNode,
    caller: Principal,
    tenant: &Tenant,
    request: Request,
) -> BoxFuture<'static, Result<Reply, RequestError>> {
    let charged = match &request {
        Request::PutShard(put) => uncommitted::charge(node, &caller, tenant, put),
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
        authorize_write(context, &key, put).await?;
        return Ok(write(context.node, context.caller.clone(), &key.tenant, request).await?);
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

async fn authorize_write(
    context: &RequestContext<'_>,
    key: &ObjectKey,
    put: &PutShard,
) -> Result<(), Error> {
    let scope = ObjectScope::containing(key);
    context.require(WRITE_SHARD, Some(&scope)).await?;
    let Some(conflict) = conflicting_scope(context.node, key, put)? else {
        return Ok(());
    };
    let event = context.describe_access(WRITE_SHARD.action, [conflict]);
    context.record_denial(event).await;
    Err(denied(format!(
        "cannot write shard {}: its write has already been committed with different content",
        put.header.id
    )))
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

/// Returns the scope of the committed write that `put` contradicts, if there is one. `key` is the
/// key in the shard's label.
///
/// A matching shard is normal: a coordinator commits without waiting for the slowest volumes.
fn conflicting_scope(
    node: &LocalNode,
    key: &ObjectKey,
    put: &PutShard,
) -> Result<Option<ObjectScope>, Error> {
    let Ok(view) = node.view() else {
        return Ok(None);
    };
    let Some(version) = objects::by_write_id(view.as_ref(), put.header.id.write_id)? else {
        return Ok(None);
    };
    // The bytes of a deleted version do not matter, because garbage collection removes them.
    let is_consistent = version.commit.key == *key
        && (version.deleted.is_some() || has_committed_bytes(&version.commit, put));
    Ok((!is_consistent).then(|| ObjectScope::containing(&version.commit.key)))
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
