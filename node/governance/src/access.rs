//! Handlers that report grants and the access policy, and that grant emergency access.

use std::collections::BTreeSet;

use pacsvault_authz::{GrantScope, Permission, policy::grants_of};
use pacsvault_catalog::{
    approval, backup::reports, buckets::listing, deletion::rate_limit, objects, retention, state, tiering, trash,
};
use pacsvault_model::{
    catalog::{audit::Accessed, command::Govern, reports::Kind},
    ids::{Extent, Tenant},
    policy::key_pair::WITHHELD,
    wire::{optional_text, text, v1},
};
use pacsvault_ports::peer::Method;

use crate::{
    assessment,
    context::{Authorized, RequestContext},
    error::{Error, denied},
    patients,
};

pub async fn check_access(
    context: &RequestContext<'_>,
    request: v1::CheckAccessRequest,
) -> Result<Authorized<v1::CheckAccessResponse>, Error> {
    let permit = if let Some(tenant) = optional_text("write_tenant", &request.write_tenant)? {
        let permission = Permission::STORE_OR_CORRECT;
        context.require(permission, Some(&Extent::all(&tenant))).await?
    } else if request.require_role {
        context.require_within(Method::Access.permission(), GrantScope::Anywhere, None).await?
    } else {
        context.catch_up().await;
        context.require_not_blocked(Method::Access.permission()).await?
    };
    let policy = context.node.policy();
    let response = v1::CheckAccessResponse {
        subject: context.requester.subject(),
        grants: grants_of(&policy, &context.requester),
        mfa_verified: context.requester.person.as_ref().is_some_and(|person| person.stepped_up),
        oidc: policy.message().oidc.clone(),
    };
    Ok(Authorized::new(permit, response))
}

pub async fn get_overview(
    context: &RequestContext<'_>,
    request: v1::GetOverviewRequest,
) -> Result<Authorized<v1::GetOverviewResponse>, Error> {
    let tenant: Tenant = text("tenant", &request.tenant)?;
    let (whole, own) = (Permission::READ_POLICY, Extent::all(&tenant));
    let permit = if request.full_policy {
        context.require(whole, None)
    } else {
        context.require(Method::Overview.permission(), Some(&own))
    }
    .await?;
    let sees_all = context.may(whole, GrantScope::Cluster);
    let (mut policy, now) = (context.node.policy().message().clone(), context.node.now()?);
    if !sees_all {
        policy.tenants.retain(|own| own.name == request.tenant);
        (policy.grants, policy.blocked, policy.access_keys) = Default::default();
    }
    let sees_secrets = context.may(Permission::OPERATE, GrantScope::Cluster);
    policy
        .access_keys
        .iter_mut()
        .filter(|_| !sees_secrets)
        .for_each(|pair| pair.encrypted_secret = WITHHELD.to_owned());
    let (layout, whole) = (context.node.replica()?.layout(), context.node.policy());
    let reply = context.node.scan(move |view| {
        let space = layout.map(|layout| trash::space_of(view, &layout, &whole, tenant.clone())).transpose()?;
        let (trash_bytes, trash_bytes_max, trash_s) =
            space.map_or((0, 0, 0), |it| (it.bytes, it.bytes_max, it.window_s));
        let mut requests = approval::requests(view)?;
        requests.retain(|it| {
            now.0 < it.until_millis
                && pacsvault_model::catalog::approval::tenant_of(it).map_or(sees_all, |own| own == tenant)
        });
        requests.retain(|it| sees_secrets || !has_secrets(it));
        let (holds, stopped) = (retention::holds_in(view, &tenant)?, rate_limit::stopped(view)?.contains(&tenant));
        let reports = reports::records(view, &Kind::ALL)?;
        let tenants =
            if request.full_policy { [objects::tenants(view)?, listing::tenants(view)?].concat() } else { Vec::new() };
        let tenants = BTreeSet::from_iter(tenants).iter().map(ToString::to_string).collect();
        let recovery = state::recovery(view)?;
        Ok(v1::GetOverviewResponse {
            recovery,
            policy: Some(policy),
            holds,
            requests,
            deletions_suspended: stopped,
            trash_bytes,
            max_trash_bytes: trash_bytes_max,
            trash_retention_s: trash_s,
            reports,
            tenants,
            tier: Some(tiering::sums(view, Some(&tenant))?),
        })
    });
    Ok(Authorized::new(permit, reply.await?))
}

pub async fn grant_emergency_access(
    context: &RequestContext<'_>,
    request: v1::EmergencyAccessRequest,
) -> Result<Authorized<v1::EmergencyAccessResponse>, Error> {
    let (node, tenant) = (context.node, text::<Tenant>("tenant", &request.tenant)?);
    let permit = context.require(Method::Emergency.permission(), Some(&Extent::all(&tenant))).await?;
    if context.origin()?.proven() != context.requester.subject() {
        return Err(denied("emergency access requires a signed-in user; run `pacsvault auth login`"));
    }
    let reason = context.encrypt_text("reason", &tenant, &request.reason)?;
    // Behind a backlog the studies that are known are better than none.
    assessment::catch_up(node, &tenant).await?;
    let found = patients::find(node, &tenant, &request.patient);
    if found.is_err() {
        context.record(Accessed { refused: true, ..context.accessed("emergency", [Extent::all(&tenant)]) }).await?;
    }
    let (patient, _) = found?;
    node.propose(context.origin()?, vec![Govern::Emergency(tenant.clone(), patient, reason).into()]).await?;
    tracing::warn!(subject = context.requester.subject(), %tenant, "emergency access granted");
    node.confirm().await?;
    let studies = context.emergency_studies(&tenant)?.iter().map(ToString::to_string).collect();
    Ok(Authorized::new(permit, v1::EmergencyAccessResponse { studies }))
}

/// Whether it asks for a policy with key pairs.
fn has_secrets(request: &v1::ApprovalRequest) -> bool {
    request.commands.iter().flat_map(|batch| &batch.commands).any(|command| {
        let Some(v1::command::Kind::Governance(govern)) = &command.kind else { return false };
        matches!(&govern.kind, Some(v1::governance_command::Kind::SetPolicy(policy)) if !policy.access_keys.is_empty())
    })
}
