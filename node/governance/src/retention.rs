//! Handlers that explain retention, list changes since a point in time, and place legal holds.

use bytes::Bytes;
use pacsvault_authz::Permission;
use pacsvault_catalog::{history, objects, retention, tiering, trash};
use pacsvault_model::{
    catalog::{View, approval::COMMANDS_MAX, command::Govern},
    ids::{Extent, Tenant, WallMillis},
    policy::{Policy, check_label},
    wire::{optional_text, text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError, Scope, rejected};

use crate::{
    assessment,
    context::{Authorized, RequestContext},
    error::Error,
    patients, rules,
};

/// Studies in one page.
const PAGE_STUDIES: usize = 500;

pub async fn explain_retention(
    context: &RequestContext<'_>,
    request: v1::ExplainRetentionRequest,
) -> Result<Authorized<v1::ExplainRetentionResponse>, Error> {
    let (node, extent) = (context.node, text::<Extent>("scope", &request.scope)?);
    let permission =
        if request.patient.is_empty() { Method::Explain.permission() } else { Permission::EXPLAIN_PATIENT };
    let permit = context.require(permission, Some(&extent)).await?;
    let keyring = node.parts.keys.to_read();
    let is_whole =
        keyring.is_ok() && request.page_token.is_empty() && assessment::catch_up(node, &extent.tenant).await?;
    let mut named = extent.collection.is_some().then(|| vec![extent.clone()]);
    if !request.patient.is_empty() {
        keyring.clone()?;
        if !is_whole {
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::Unavailable,
                "cannot look up the patient: many studies are still waiting to be indexed, or this node does not \
                 have their encryption keys; retry later",
            )
            .into());
        }
        named = Some(patients::find(node, &extent.tenant, &request.patient)?.1);
    }
    context.record(context.accessed("explain", named.clone().unwrap_or_else(|| vec![extent.clone()]))).await?;
    request.proposed_policy.iter().try_for_each(|trial| rules::check(&trial.retention_rules))?;
    let (policy, now) = (node.policy(), node.now()?);
    let reply = node.scan(move |view| {
        let (extents, next) =
            named.map_or_else(|| listed(view, &extent.tenant, &request), |all| Ok((all, Bytes::new())))?;
        let mut standings = Vec::new();
        for one in extents {
            let mut standing = standing(view, &policy, &one)?;
            if let Some(trial) = &request.proposed_policy {
                let known = retention::retention(view, &one)?;
                standing.proposed_dates =
                    rules::assess(view, &*keyring.clone()?, &trial.retention_rules, &one, now)?.dates;
                standing.proposed_dates.retain(|date| now.0 < date.until_millis && !retention::covers(&known, date));
            }
            if request.versions && extent.study().is_some() {
                standing.versions = objects::visible(view, &one)?;
                standing.versions.truncate(COMMANDS_MAX);
            }
            standings.push(standing);
        }
        Ok(v1::ExplainRetentionResponse { statuses: standings, next_page_token: next })
    });
    Ok(Authorized::new(permit, reply.await?))
}

pub async fn list_changes(
    context: &RequestContext<'_>,
    request: v1::ListChangesRequest,
) -> Result<Authorized<v1::ListChangesResponse>, Error> {
    let (extent, time) = (text::<Extent>("scope", &request.scope)?, WallMillis(request.as_of_millis));
    let permit = context.require(Method::Differences.permission(), Some(&extent)).await?;
    context.record(context.accessed("explain", [extent.clone()])).await?;
    context.node.settled().await?;
    let reply = context.node.scan(move |view| match history::unknown(view, time)? {
        Some(why) => Err(rejected(&why).into()),
        None => Ok(history::differences(view, &extent, &request.page_token, time)?),
    });
    Ok(Authorized::new(permit, reply.await?))
}

pub async fn place_hold(
    context: &RequestContext<'_>,
    request: v1::PlaceHoldRequest,
) -> Result<Authorized<v1::PlaceHoldResponse>, Error> {
    let extent: Extent = text("scope", &request.scope)?;
    let permit = context.require(Method::PlaceHold.permission(), Some(&extent)).await?;
    check_label("name", &request.name)?;
    let reason = if request.reason.is_empty() {
        Bytes::new()
    } else {
        context.encrypt_text("reason", &extent.tenant, &request.reason)?
    };
    context.node.propose(context.origin()?, vec![Govern::Hold(extent, request.name, reason).into()]).await?;
    Ok(Authorized::new(permit, v1::PlaceHoldResponse {}))
}

/// A page of a tenant's studies, or of what has something in the trash; and the next token.
fn listed(
    view: &dyn View,
    tenant: &Tenant,
    request: &v1::ExplainRetentionRequest,
) -> Result<(Vec<Extent>, Bytes), Error> {
    if !request.trashed {
        let page = objects::list(view, tenant, &Scope::Studies, &request.page_token, PAGE_STUDIES)?;
        let extents =
            page.collections.into_iter().map(|row| Extent { tenant: tenant.clone(), collection: Some(row.collection) });
        return Ok((extents.collect(), page.next_page_token.into()));
    }
    let (after, mut all) = (optional_text("page_token", &String::from_utf8_lossy(&request.page_token))?, Vec::new());
    while let Some(next) = trash::next_trashed(view, tenant, all.last().or(after.as_ref()))? {
        let token = next.to_string();
        all.push(next);
        if all.len() == PAGE_STUDIES {
            return Ok((all, token.into()));
        }
    }
    Ok((all, Bytes::new()))
}

fn standing(view: &dyn View, policy: &Policy, extent: &Extent) -> Result<v1::RetentionStatus, Error> {
    let (retention, purges) = (retention::retention(view, extent)?, trash::trashed(view, extent)?);
    Ok(v1::RetentionStatus {
        scope: extent.to_string(),
        objects: objects::objects_in(view, extent)?,
        tier: Some(tiering::record(view, extent)?),
        pinned_profile: tiering::pinned(view, extent)?.map(|name| name.to_string()).unwrap_or_default(),
        retention_reason: retention::kept(view, policy, extent)?.map(|why| why.to_string()).unwrap_or_default(),
        holds: retention::holds_on(view, extent)?,
        multiple_patients: retention.patients.len() + retention.former.len() > 1,
        dates: retention.dates,
        trashed: purges.len() as u64,
        purge_millis: purges.iter().map(|one| one.until_millis).min().unwrap_or(0),
        ..v1::RetentionStatus::default()
    })
}
