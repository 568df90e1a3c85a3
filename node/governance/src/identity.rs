//! Determines the requester from the certificate of the connection and from the request's `Actor`,
//! which states on whose behalf the caller acts.

use pacsvault_authz::{Requester, policy::check_not_blocked};
use pacsvault_catalog::sessions;
use pacsvault_model::{
    ids::Digest,
    origin::Principal,
    policy::{FRONT_END_KINDS, PURPOSES, Person, access_keys::S3, check_subject, token_digest},
    sign_in::SESSION_PREFIX,
    wire::InvalidField,
};
use pacsvault_ports::{
    auth_failures::Reason,
    peer::{Class, ErrorCode, RequestError},
    trace_context::Actor,
};

use crate::{
    error::{Error, denied},
    failures,
    local::LocalNode,
};

/// Returns the identities behind a request, and verifies the user's token if there is one.
pub async fn identify(
    node: &LocalNode,
    caller: &Principal,
    actor: Option<&Actor>,
) -> Result<Requester, Error> {
    let mut requester = Requester::new(caller.clone());
    // A blocked certificate cannot act for anyone else.
    let Some(actor) = actor.filter(|_| check_not_blocked(&node.policy(), &requester).is_ok())
    else {
        return Ok(requester);
    };
    if let (Principal::Node(_), Some(principal)) = (caller, &actor.principal) {
        requester.principal = principal.clone();
    }
    if !actor.client.is_empty() {
        check_subject(
            "pacsvault-for",
            &actor.client,
            &[&FRONT_END_KINDS[..], &[S3]].concat(),
        )?;
    }
    if !actor.recipient.is_empty() {
        check_subject(
            "pacsvault-recipient",
            &actor.recipient,
            &[&FRONT_END_KINDS[..], &["medium", "project"]].concat(),
        )?;
    }
    if node.policy().is_blocked(&actor.recipient) {
        failures::count(
            node,
            Some(actor),
            Reason::NotAllowed,
            &requester.principal.to_string(),
        );
        return Err(denied(format!("{} is blocked", actor.recipient)));
    }
    if !actor.purpose.is_empty() && !PURPOSES.contains(&actor.purpose.as_str()) {
        return Err(InvalidField::new(
            "pacsvault-purpose",
            format!("must be one of {}", PURPOSES.join(", ")),
        )
        .into());
    }
    requester.client = Some(actor.client.clone()).filter(|client| !client.is_empty());
    if actor.token.starts_with(SESSION_PREFIX) {
        requester.person = Some(operator_of_session(node, &requester.principal, actor).await?);
    } else if !actor.token.is_empty() {
        if node.policy().message().oidc.is_none() {
            node.confirm_with_leader().await?;
        }
        let policy = node.policy();
        let no_provider = || {
            RequestError::new(
                Class::Reject,
                ErrorCode::Unauthenticated,
                "cannot verify the token: the access policy has no OpenID Connect provider; run \
                 `pacsvault access logout` to use the certificate alone",
            )
        };
        let verification = match &policy.message().oidc {
            Some(oidc) => node.parts.trust.verify(oidc, &actor.token).await,
            None => Err(no_provider()),
        };
        // Other errors mean that the provider could not be reached, not that the token is invalid.
        let is_rejected = |error: &RequestError| error.class == Class::Reject;
        if verification.as_ref().is_err_and(is_rejected) {
            let caller = requester.principal.to_string();
            failures::count(node, Some(actor), Reason::InvalidToken, &caller);
        }
        requester.person = Some(verification?);
    }
    if !actor.token.is_empty() {
        check_not_ended(node, token_digest(&actor.token))?;
    }
    Ok(requester)
}

/// Returns the operator who has started a session with a sign-in link. Only a host of the web application
/// may present its token. With another operator's certificate, the session would have all its roles.
async fn operator_of_session(
    node: &LocalNode,
    host: &Principal,
    actor: &Actor,
) -> Result<Person, Error> {
    let replica = node.replica()?;
    let digest = token_digest(&actor.token);
    let find = || sessions::subject_of(replica.view().as_ref(), digest, replica.catalog_time());
    if find()?.is_none() {
        // The session may have started a moment ago.
        node.confirm_with_leader().await?;
    }
    let is_web_host = matches!(host, Principal::Gateway(_) | Principal::Node(_));
    let Some(subject) = find()?.filter(|_| is_web_host) else {
        failures::count(node, Some(actor), Reason::InvalidSession, &host.to_string());
        return Err(session_ended());
    };
    Ok(Person {
        subject,
        groups: Vec::new(),
        has_recent_mfa: false,
        application: None,
    })
}

fn session_ended() -> Error {
    let text = "the session has ended; sign in again";
    RequestError::new(Class::Reject, ErrorCode::Unauthenticated, text).into()
}

/// Fails if a sign-out has revoked the session or the token with this digest.
pub fn check_not_ended(node: &LocalNode, digest: Digest) -> Result<(), Error> {
    let replica = node.replica()?;
    if sessions::has_ended(replica.view().as_ref(), digest, replica.catalog_time())? {
        return Err(session_ended());
    }
    Ok(())
}
