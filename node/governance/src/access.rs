//! Handlers that report grants and the access policy, and that grant emergency access.

use std::collections::BTreeSet;

use pacsvault_authz::{GrantScope, Permission, dimse, policy::requester_grants};
use pacsvault_catalog::{
    approval, backup::reports, buckets::listing, deletion::rate_limit, objects, packs, retention,
    state, tiering, trash,
};
use pacsvault_model::{
    catalog::{Command, audit::AccessEvent, command::GovernanceCommand, reports::JobKind},
    ids::{Digest, ObjectScope, Tenant},
    policy::access_keys::REDACTED_SECRET,
    wire::{parse_fixed, parse_optional_text, parse_text, v1},
};
use pacsvault_ports::peer::Method;

use crate::{
    assessment, config,
    context::{Authorized, RequestContext},
    emergency::EmergencyScope,
    error::{Error, denied},
    identity::check_not_ended,
    patients,
};

pub async fn check_access(
    context: &RequestContext<'_>,
    request: v1::CheckAccessRequest,
) -> Result<Authorized<v1::CheckAccessResponse>, Error> {
    if !request.session.is_empty() {
        check_not_ended(
            context.node,
            Digest(parse_fixed("session", &request.session)?),
        )?;
    }
    let write_tenant: Option<Tenant> = parse_optional_text("write_tenant", &request.write_tenant)?;
    let original_scope: Option<ObjectScope> =
        parse_optional_text("original_scope", &request.original_scope)?;
    let permit = if let Some(tenant) = &write_tenant {
        let permission = Permission::STORE_OR_CORRECT;
        context
            .require(permission, Some(&ObjectScope::for_tenant(tenant)))
            .await?
    } else if request.require_originals {
        context
            .require(Permission::ORIGINALS, original_scope.as_ref())
            .await?
    } else if request.require_role || original_scope.is_some() {
        context
            .require_within(Method::CheckAccess.permission(), GrantScope::Anywhere, None)
            .await?
    } else {
        context.catch_up().await;
        context
            .require_not_blocked(Method::CheckAccess.permission())
            .await?
    };
    let policy = context.node.policy();
    let response = v1::CheckAccessResponse {
        sender: match write_tenant.filter(|_| request.describe_sender) {
            Some(tenant) => Some(describe_sender(context, &tenant).await?),
            None => None,
        },
        may_access_originals: original_scope.is_some_and(|scope| {
            context.is_allowed(Permission::ORIGINALS, GrantScope::from_object_scope(&scope))
        }),
        subject: context.requester.subject(),
        grants: requester_grants(&policy, &context.requester),
        mfa_verified: context
            .requester
            .person
            .as_ref()
            .is_some_and(|person| person.has_recent_mfa),
        oidc: policy.message().oidc.clone(),
    };
    Ok(Authorized::new(permit, response))
}

/// Returns the settings of the DICOM peer for which the caller acts, or else those of the tenant.
async fn describe_sender(
    context: &RequestContext<'_>,
    tenant: &Tenant,
) -> Result<v1::SenderSettings, Error> {
    // A replica that is catching up could lack the issuer.
    if !context.node.has_recent_policy() {
        context.node.confirm_with_leader().await?;
    }
    let config = context.node.replica()?.config();
    let listed = context
        .requester
        .client
        .as_ref()
        .and_then(|client| config.peer_of(client, tenant));
    let unlisted = config.unlisted_peer(tenant);
    let peer = listed.unwrap_or(&unlisted);
    Ok(v1::SenderSettings {
        default_issuer: peer.default_issuer().to_owned(),
        replaced_issuers: peer.replaced_issuers.clone(),
        profile: peer
            .profile
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        accept_private: listed.is_none_or(|peer| peer.accept_private),
        may_reject: listed.is_none_or(|peer| dimse::allows(&peer.allow, dimse::Operation::Reject)),
        expose_quality_rejections: config.dicom.expose_quality_rejections,
    })
}

pub async fn get_overview(
    context: &RequestContext<'_>,
    request: v1::GetOverviewRequest,
) -> Result<Authorized<v1::GetOverviewResponse>, Error> {
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let read_policy = Permission::READ_POLICY;
    let tenant_scope = ObjectScope::for_tenant(&tenant);
    let permit = if request.full_policy {
        context.require(read_policy, None)
    } else {
        context.require(Method::GetOverview.permission(), Some(&tenant_scope))
    }
    .await?;
    let can_read_policy = context.is_allowed(read_policy, GrantScope::Cluster);
    let mut policy = context.node.policy().message().clone();
    let now = context.node.now()?;
    if !can_read_policy {
        policy
            .tenants
            .retain(|settings| settings.name == request.tenant);
        policy.grants.clear();
        policy.blocked.clear();
        policy.access_keys.clear();
        policy.read_limits.clear();
    }
    let can_read_secrets = context.is_allowed(Permission::ENCRYPT_SECRET, GrantScope::Cluster);
    if !can_read_secrets {
        for access_key in &mut policy.access_keys {
            REDACTED_SECRET.clone_into(&mut access_key.encrypted_secret);
        }
    }
    let layout = context.node.replica()?.layout();
    let full_policy = context.node.policy();
    let response = context.node.scan(move |view| {
        let trash_usage = layout
            .map(|layout| trash::tenant_usage(view, &layout, &full_policy, tenant.clone()))
            .transpose()?;
        let (trash_bytes, max_trash_bytes, trash_retention_s) = trash_usage
            .map_or((0, 0, 0), |usage| {
                (usage.bytes, usage.bytes_max, usage.retention_s)
            });
        let mut requests = approval::requests(view)?;
        requests.retain(|pending| {
            now.0 < pending.until_millis
                && pacsvault_model::catalog::approval::request_tenant(pending)
                    .is_none_or(|owner| owner == tenant)
        });
        requests.retain(|pending| can_read_secrets || !has_secrets(pending));
        let holds = retention::holds_in(view, &tenant)?;
        let deletions_suspended = rate_limit::suspended_tenants(view)?.contains(&tenant);
        let reports = reports::records(view, &JobKind::ALL)?;
        let tenants = if request.full_policy {
            [objects::tenants(view)?, listing::tenants(view)?].concat()
        } else {
            Vec::new()
        };
        let tenants = BTreeSet::from_iter(tenants)
            .iter()
            .map(ToString::to_string)
            .collect();
        let recovery = state::recovery(view)?;
        let hosts = request
            .full_policy
            .then(|| pacsvault_catalog::hosts::all(view));
        let join_tokens = request
            .full_policy
            .then(|| pacsvault_catalog::hosts::unused_tokens(view, now));
        let packs = packs::totals(view)?;
        #[allow(clippy::cast_precision_loss, reason = "the result is an estimate")]
        let compressed_fraction = match packs.content_bytes {
            0 => 1.0,
            content_bytes => packs.stripe_bytes as f64 / content_bytes as f64,
        };
        Ok(v1::GetOverviewResponse {
            history_millis: state::state(view)?.history_millis,
            compressed_fraction,
            hosts: hosts.transpose()?.unwrap_or_default(),
            join_tokens: join_tokens.transpose()?.unwrap_or_default(),
            recovery,
            policy: Some(policy),
            holds,
            requests,
            deletions_suspended,
            trash_bytes,
            max_trash_bytes,
            trash_retention_s,
            reports,
            tenants,
            tier: Some(tiering::totals(view, Some(&tenant))?),
        })
    });
    let mut response = response.await?;
    response.requests.retain(|pending| {
        can_read_policy
            || pacsvault_model::catalog::approval::request_tenant(pending).is_some()
            || changes_only_visible_peers(context, pending)
    });
    // Legal holds and approval requests identify studies. The rest of the response does not.
    if !response.holds.is_empty() || !response.requests.is_empty() {
        context
            .record(context.describe_access("explain", [tenant_scope]))
            .await?;
    }
    Ok(Authorized::new(permit, response))
}

pub async fn grant_emergency_access(
    context: &RequestContext<'_>,
    request: v1::EmergencyAccessRequest,
) -> Result<Authorized<v1::EmergencyAccessResponse>, Error> {
    let node = context.node;
    let tenant = parse_text::<Tenant>("tenant", &request.tenant)?;
    let permit = context
        .require(
            Method::RequestEmergencyAccess.permission(),
            Some(&ObjectScope::for_tenant(&tenant)),
        )
        .await?;
    if context.origin()?.authenticated_subject() != context.requester.subject() {
        return Err(denied(
            "emergency access requires a signed-in user; run `pacsvault access login`",
        ));
    }
    let reason = context.encrypt_text("reason", &tenant, &request.reason)?;
    // Assessing a study (evaluating its retention rules) also indexes it by patient. Continue even
    // if some studies remain unassessed, because access to the studies that are already indexed is
    // better than no access.
    assessment::catch_up(node, &tenant).await?;
    let patient_lookup = patients::find(node, &tenant, &request.patient).await;
    if patient_lookup.is_err() {
        context
            .record(AccessEvent {
                denied: true,
                ..context.describe_access("emergency", [ObjectScope::for_tenant(&tenant)])
            })
            .await?;
    }
    let (patient, _) = patient_lookup?;
    node.propose(
        context.origin()?,
        vec![GovernanceCommand::Emergency(tenant.clone(), patient, reason).into()],
    )
    .await?;
    tracing::warn!(subject = context.requester.subject(), %tenant, "emergency access granted");
    node.confirm_with_leader().await?;
    let studies = EmergencyScope::of(context, &tenant)?
        .studies
        .iter()
        .map(ToString::to_string)
        .collect();
    Ok(Authorized::new(
        permit,
        v1::EmergencyAccessResponse { studies },
    ))
}

/// Returns whether the approval request concerns only peers that the requester may see.
fn changes_only_visible_peers(context: &RequestContext<'_>, request: &v1::ApprovalRequest) -> bool {
    let is_visible = |command: &Command| {
        let Some(GovernanceCommand::ChangeConfig(change)) = command.governance() else {
            return false;
        };
        config::tenants_of_peers(context.node, change).is_some_and(|tenants| {
            tenants
                .iter()
                .all(|tenant| config::may_read(context, tenant))
        })
    };
    pacsvault_model::catalog::approval::commands(request)
        .is_ok_and(|commands| commands.iter().all(is_visible))
}

/// Returns whether the approval request would install a policy that contains access keys.
fn has_secrets(request: &v1::ApprovalRequest) -> bool {
    let installs_access_keys = |command: &v1::Command| {
        let Some(v1::command::Kind::Governance(governance)) = &command.kind else {
            return false;
        };
        let Some(v1::governance_command::Kind::SetPolicy(policy)) = &governance.kind else {
            return false;
        };
        !policy.access_keys.is_empty()
    };
    request
        .commands
        .iter()
        .flat_map(|batch| &batch.commands)
        .any(installs_access_keys)
}
