//! Determines the requester from the certificate of the connection and from the actor that accompanies a request.

use pacsvault_authz::{Requester, policy::check_not_blocked};
use pacsvault_model::{
    origin::Principal,
    policy::{DOORS, PURPOSES, check_subject, key_pair::S3},
    wire::Invalid,
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trail::Actor,
};

use crate::{
    error::{Error, denied},
    local::LocalNode,
};

/// Returns the identities behind a request, and verifies the user's token if there is one.
pub async fn identify(node: &LocalNode, caller: &Principal, actor: Option<&Actor>) -> Result<Requester, Error> {
    let mut requester = Requester::new(caller.clone());
    // A blocked certificate cannot act for anyone else.
    let Some(actor) = actor.filter(|_| check_not_blocked(&node.policy(), &requester).is_ok()) else {
        return Ok(requester);
    };
    if let (Principal::Node(_), Some(principal)) = (caller, &actor.principal) {
        requester.principal = principal.clone();
    }
    if !actor.door.is_empty() {
        check_subject("pacsvault-for", &actor.door, &[&DOORS[..], &[S3]].concat())?;
    }
    if !actor.recipient.is_empty() {
        check_subject("pacsvault-recipient", &actor.recipient, &[&DOORS[..], &["medium"]].concat())?;
    }
    if node.policy().is_revoked(&actor.recipient) {
        return Err(denied(format!("{} is blocked", actor.recipient)));
    }
    if !actor.purpose.is_empty() && !PURPOSES.contains(&actor.purpose.as_str()) {
        return Err(Invalid::new("pacsvault-purpose", format!("must be one of {}", PURPOSES.join(", "))).into());
    }
    requester.client = Some(actor.door.clone()).filter(|door| !door.is_empty());
    if !actor.token.is_empty() {
        if node.policy().message().oidc.is_none() {
            node.confirm().await?;
        }
        let policy = node.policy();
        let none = || {
            RequestError::new(
                Class::Reject,
                ErrorCode::Unauthenticated,
                "cannot verify the token: the access policy has no OpenID Connect provider; run `pacsvault auth \
                 logout` to use the certificate alone",
            )
        };
        requester.person =
            Some(node.parts.trust.verify(policy.message().oidc.as_ref().ok_or_else(none)?, &actor.token).await?);
    }
    Ok(requester)
}

/// Tells a backup client to retry until this node has a catalog. The fallback policy would deny it permanently.
pub fn check_ready_for(node: &LocalNode, principal: &Principal) -> Result<(), RequestError> {
    if !matches!(principal, Principal::Backup(_)) {
        return Ok(());
    }
    match node.replica()?.layout() {
        Some(_) => Ok(()),
        None => Err(RequestError::new(Class::Retry, ErrorCode::NotMember, "this node is not a cluster member yet")),
    }
}
