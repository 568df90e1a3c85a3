//! The handler that lists the review queue.

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::conflicts;
use pacsvault_model::{
    catalog::identity::ConflictId,
    ids::{ObjectScope, Tenant},
    wire::{copy_bytes, parse_fixed, parse_text, v1},
};
use pacsvault_patients::describe;
use pacsvault_ports::peer::Method;

use crate::{
    assessment,
    context::{Authorized, RequestContext},
    error::Error,
    patients::read_registry,
};

/// The maximum number of conflicts in one page. Describing a conflict requires reading its studies.
const PAGE_CONFLICTS: usize = 25;

pub async fn list_conflicts(
    context: &RequestContext<'_>,
    request: v1::ListConflictsRequest,
) -> Result<Authorized<v1::ListConflictsResponse>, Error> {
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let tenant_scope = ObjectScope::for_tenant(&tenant);
    let permit = context
        .require(Method::ListConflicts.permission(), Some(&tenant_scope))
        .await?;
    context.node.parts.keys.for_read()?;
    // During a bulk import, the conflicts that have been found so far are still useful.
    assessment::catch_up(context.node, &tenant).await?;
    let mut after = None;
    if !request.page_token.is_empty() {
        after = Some(ConflictId(parse_fixed("page_token", &request.page_token)?));
    }
    let mut response = read_registry(context.node, &tenant, move |registry| {
        let mut response = v1::ListConflictsResponse::default();
        while let Some(id) = conflicts::next_open(registry.view, registry.tenant, after)? {
            if let Some(last) = after.filter(|_| response.conflicts.len() == PAGE_CONFLICTS) {
                response.next_page_token = copy_bytes(&last.0);
                break;
            }
            response.conflicts.extend(describe::conflict(registry, id)?);
            after = Some(id);
        }
        Ok(response)
    })
    .await?;
    let shows_demographics = context.is_allowed(Permission::READ, GrantScope::Tenant(&tenant));
    let mut scopes = vec![tenant_scope];
    for conflict in &mut response.conflicts {
        if !shows_demographics {
            describe::redact(&mut conflict.disputed);
            describe::redact(&mut conflict.statements);
        }
        for study in &mut conflict.studies {
            scopes.push(parse_text("scope", &study.scope)?);
            if !shows_demographics {
                describe::redact(&mut study.patients);
            }
        }
    }
    scopes.sort();
    scopes.dedup();
    context
        .record(context.describe_access("explain", scopes))
        .await?;
    Ok(Authorized::new(permit, response))
}
