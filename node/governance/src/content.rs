//! Authorization and auditing of lookups, listings and searches.
//!
//! # Invariants
//!
//! - A reply is returned only after the audit log has a record of the access. The record names the
//!   studies and buckets whose contents the reply discloses. For a list of studies or buckets, it
//!   names only the tenant. The lookup of a bucket object also names the object, and a search
//!   also has its encrypted terms.
//! - With emergency access, a reply contains only the data of the patient for whom access was
//!   granted.

use std::collections::BTreeSet;

use futures::{FutureExt, future::try_join};
use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::{audit, objects};
use pacsvault_model::{
    ids::{Collection, ObjectScope},
    study_view::StudyView,
    wire::v1,
};
use pacsvault_ports::peer::{ListScope, Method, Reply, Request};

use crate::{
    context::{Authorized, RequestContext},
    emergency::{EmergencyScope, study_uid_of},
    error::{Error, denied},
    nearline, patients, review, search_keys, search_terms, study_view,
};

/// Authorizes a lookup, listing or search, passes it to the service, and records the result in the
/// audit log.
pub async fn read(
    context: &RequestContext<'_>,
    permission: Permission,
    mut request: Request,
) -> Result<Reply, Error> {
    let (action, scope) = match &request {
        Request::Lookup(lookup) => (read_action(context), ObjectScope::containing(&lookup.key)),
        Request::List(list) => (
            "list",
            ObjectScope {
                tenant: list.tenant.clone(),
                collection: collection_of(&list.scope),
            },
        ),
        Request::Locate(locate) => ("list", ObjectScope::for_tenant(&locate.tenant)),
        Request::Find(find) => ("search", ObjectScope::for_tenant(&find.tenant)),
        _ => return Err(denied("the request is not a lookup, listing or search")),
    };
    let mut event = context.describe_access(action, []);
    let mut terms = None;
    if let Request::Lookup(lookup) = &request {
        event.detail = audit::object_target(&lookup.key);
    } else if let Request::Find(find) = &request {
        terms = Some((find.tenant.clone(), search_terms::describe(find)));
    }
    if request.as_of().is_some() {
        // A backup must be able to read an object version that was deleted from its bucket after
        // the backup listed it.
        let is_listed_version = matches!(
            &request,
            Request::Lookup(lookup) if lookup.version.is_some() && lookup.key.object_name().is_some()
        );
        let history_permission = if is_listed_version {
            Permission::READ_LISTED_VERSION.for_action(action)
        } else {
            Permission::READ_HISTORY.for_action(action)
        };
        context.require(history_permission, Some(&scope)).await?;
    }
    let mut emergency_scope = None;
    if !context.is_allowed(permission, GrantScope::from_object_scope(&scope)) {
        Box::pin(context.catch_up()).await;
        let emergency = EmergencyScope::of(context, &scope.tenant)?;
        let has_emergency_access = match &mut request {
            Request::Find(find) => emergency.restrict_search(context.node, find)?,
            _ => scope
                .study()
                .is_some_and(|study| emergency.studies.contains(study)),
        };
        if has_emergency_access {
            event.purpose = "emergency".to_owned();
            emergency_scope = Some(emergency);
        } else {
            context
                .require_for_object(permission.for_action(action), Some(&scope), &event.detail)
                .await?;
        }
    }
    Box::pin(nearline::check_request(context, &request, &scope)).await?;
    let find_level = match &request {
        Request::Find(find) => Some(find.level),
        _ => None,
    };
    let mut reply = match request {
        Request::Find(find) if emergency_scope.is_none() => {
            Box::pin(search_keys::search(context, find)).await?
        }
        request => context.call_service(request).await?,
    };
    if let (Reply::Find(page), Some(level)) = (&mut reply, find_level) {
        Box::pin(nearline::mark_results(context, &scope.tenant, level, page)).await?;
    }
    if let Some(emergency) = emergency_scope {
        reply = Box::pin(emergency.filter(context.node, reply)).await?;
    }
    if let Reply::Find(page) = reply {
        let tenant = scope.tenant.clone();
        reply = Reply::Find(Box::pin(review::omit_withheld(context, tenant, page)).await?);
    }
    event.scopes = returned_scopes(context, &reply, scope)?
        .into_iter()
        .collect();
    if let Some((tenant, terms)) = terms {
        let encrypted = search_terms::encrypt(context.node, &tenant, &terms, &event.scopes)?;
        event.search_terms = Some(encrypted);
    } else {
        for scope in &event.scopes {
            review::check_not_withheld(context, scope)?;
        }
    }
    if !event.scopes.is_empty() {
        context.record(event).await?;
    }
    Ok(reply)
}

/// Authorizes and audits a request for the outgoing view of a study.
pub async fn get_study_view(
    context: &RequestContext<'_>,
    request: v1::GetStudyViewRequest,
) -> Result<Authorized<v1::StudyView>, Error> {
    let scope = study_view::requested_study(&request)?;
    let mut permission = Method::GetStudyView.permission();
    if request.as_of_millis.is_some() {
        permission = Permission::READ_HISTORY;
    }
    // The view accompanies a listing, so the same audit record covers both.
    let mut event = context.describe_access("list", [scope.clone()]);
    let mut emergency_scope = None;
    if request.as_of_millis.is_none()
        && !context.is_allowed(permission, GrantScope::from_object_scope(&scope))
    {
        Box::pin(context.catch_up()).await;
        let emergency = EmergencyScope::of(context, &scope.tenant)?;
        if scope
            .study()
            .is_some_and(|uid| emergency.studies.contains(uid))
        {
            event.purpose = "emergency".to_owned();
            permission = Permission::EMERGENCY;
            emergency_scope = Some(emergency);
        }
    }
    let permit = context.require(permission, Some(&scope)).await?;
    nearline::require_online(context, [&scope]).await?;
    // With emergency access, only the listing shows whether any instance is disclosed.
    let records_read = request.precedes_read
        && emergency_scope.is_none()
        && objects::object_count(context.node.view()?.as_ref(), &scope)? > 0;
    let recording = async {
        if records_read {
            let read = context.describe_access(read_action(context), [scope.clone()]);
            try_join(context.record(event.clone()), context.record(read)).await?;
        }
        Ok::<_, Error>(())
    };
    // If both fail, the error of the view names the cause.
    let computing = study_view::compute(context, &request);
    let ((mut view, indexes), recorded) = try_join(computing, recording.map(Ok)).await?;
    recorded?;
    if let Some(emergency) = emergency_scope {
        emergency.restrict_view(context.node, &mut view)?;
    }
    // The default view is also that of a study which does not exist, so it discloses nothing.
    if view != StudyView::default() {
        context.record(event).await?;
    }
    Ok(Authorized::new(
        permit,
        study_view::response(&view, &indexes),
    ))
}

/// Returns the audit action of a lookup.
fn read_action(context: &RequestContext<'_>) -> &'static str {
    match &context.actor {
        Some(actor) if !actor.recipient.is_empty() => "export",
        Some(_) | None => "read",
    }
}

/// Returns the scopes that `reply` discloses. `scope` is the scope that was requested.
fn returned_scopes(
    context: &RequestContext<'_>,
    reply: &Reply,
    scope: ObjectScope,
) -> Result<BTreeSet<ObjectScope>, Error> {
    let tenant = scope.tenant.clone();
    Ok(match reply {
        Reply::Lookup(lookup_result) if lookup_result.committed.is_none() => BTreeSet::new(),
        Reply::List(page) if page.collections.is_empty() => page
            .versions
            .iter()
            .map(|version| ObjectScope::containing(&version.commit.key))
            .collect(),
        Reply::Locate(locate_result) => locate_result
            .versions
            .iter()
            .map(|version| ObjectScope::containing(&version.commit.key))
            .collect(),
        Reply::Find(page) => {
            let mut scopes = BTreeSet::from([scope]);
            for row in &page.rows {
                match study_uid_of(row) {
                    Some(study) => scopes.extend([ObjectScope::for_study(&tenant, study)]),
                    // The row describes a patient. Recording one of the patient's studies is enough
                    // for the access to appear in the audit report for that patient.
                    None => scopes.extend(patients::study_of_row(context.node, &tenant, row)?),
                }
            }
            scopes
        }
        _ => BTreeSet::from([scope]),
    })
}

/// Returns the study or bucket to which a listing is confined, or `None` if it covers a whole
/// tenant.
pub fn collection_of(scope: &ListScope) -> Option<Collection> {
    match scope {
        ListScope::Study(study) | ListScope::Series(study, _) => {
            Some(Collection::Study(study.clone()))
        }
        ListScope::Bucket { bucket, .. } => Some(Collection::Bucket(bucket.clone())),
        ListScope::Everything | ListScope::Studies | ListScope::Buckets => None,
    }
}
