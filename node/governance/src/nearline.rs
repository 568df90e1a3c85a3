//! Makes requests wait for content that a disaster recovery has not copied yet, and serves the queue of
//! the copy job. See [`pacsvault_catalog::nearline`].
//!
//! # Invariants
//!
//! - A request never sees a part of a study, a listing or an object's history. It is checked before it is served, because a copy
//!   that is complete at that time stays complete.
//! - The node does not hold the request. It fails with `PV-NEARLINE`, and the client repeats it.

use std::collections::BTreeSet;

use pacsvault_catalog::{
    nearline::{self, Status},
    objects,
    retention::{self, DueQueue},
    state,
};
use pacsvault_dicom::{NEARLINE, attribute_value, tags};
use pacsvault_model::{
    catalog::{
        Command, View,
        buckets::RESERVED_PREFIX,
        command::{Attribute, GovernanceCommand},
        recovery::RecoveryStep,
    },
    ids::{ObjectKey, ObjectScope, Tenant},
    study_view::replace,
    text::size_text,
    wire::{parse_text, v1},
};
use pacsvault_ports::peer::{
    Class, ErrorCode, FindLevel, FindPage, ListScope, Method, Request, RequestError, Warning,
};

use crate::{
    context::{Authorized, RequestContext},
    emergency::study_uid_of,
    error::Error,
};

/// More than the number of studies that the copy job works on at a time.
const LISTED_ITEMS_MAX: usize = 512;

pub async fn list(
    context: &RequestContext<'_>,
) -> Result<Authorized<v1::ListNearlineResponse>, Error> {
    let permission = Method::ListNearline.permission();
    // The operator can lose all roles when the last item has been copied.
    let permit = if nearline::is_copy_job(context.node.view()?.as_ref(), &context.origin()?)? {
        context.require_not_blocked(permission).await?
    } else {
        context.require(permission, None).await?
    };
    context.node.wait_for_commits().await?;
    let response = context.node.scan(|view| {
        let unassessed = DueQueue::Changes.read(view, None, None, 1)?.pop();
        Ok(v1::ListNearlineResponse {
            items: nearline::front(view, LISTED_ITEMS_MAX)?,
            next_unassessed: unassessed.map_or_else(String::new, |(study, _)| study.to_string()),
        })
    });
    let response = response.await?;
    let mut tenants = BTreeSet::new();
    for item in &response.items {
        let scope: ObjectScope = parse_text("scope", &item.scope)?;
        tenants.insert(ObjectScope::for_tenant(&scope.tenant));
    }
    context
        .record(context.describe_access("list", tenants))
        .await?;
    Ok(Authorized::new(permit, response))
}

/// Fails if one of `scopes` is nearline, after moving those to the front of the queue. The caller must
/// have authorized the request.
pub async fn require_online(
    context: &RequestContext<'_>,
    scopes: impl IntoIterator<Item = &ObjectScope>,
) -> Result<(), Error> {
    let view = context.node.view()?;
    let mut missing = Vec::new();
    for scope in scopes {
        let status = nearline::status(view.as_ref(), scope)?;
        missing.extend(status.map(|status| (scope, status, RecoveryStep::Request(scope.clone()))));
    }
    request(context, missing).await
}

/// Like [`require_online`], for all versions of one key.
pub async fn require_key_online(
    context: &RequestContext<'_>,
    key: &ObjectKey,
) -> Result<(), Error> {
    let scope = ObjectScope::containing(key);
    match key.object_name() {
        None => require_online(context, [&scope]).await,
        // Multipart uploads are not backed up.
        Some(name) if name.as_str().starts_with(RESERVED_PREFIX) => Ok(()),
        Some(_) => {
            let status = nearline::object_status(context.node.view()?.as_ref(), key)?;
            let missing =
                status.map(|status| (&scope, status, RecoveryStep::RequestObject(key.clone())));
            request(context, Vec::from_iter(missing)).await
        }
    }
}

/// Proposes the step of each item that has not been requested yet, and fails unless there is no item.
async fn request(
    context: &RequestContext<'_>,
    missing: Vec<(&ObjectScope, Status, RecoveryStep)>,
) -> Result<(), Error> {
    let Some((first, ..)) = missing.first() else {
        return Ok(());
    };
    if nearline::is_copy_job(context.node.view()?.as_ref(), &context.origin()?)? {
        return Ok(());
    }
    if context.is_stale {
        return Err(incomplete(format!(
            "cannot read {first}: it is still in the backup, and this site is isolated"
        )));
    }
    let requests = Vec::from_iter(
        missing
            .iter()
            .filter(|(_, status, _)| !status.is_requested)
            .map(|(.., step)| GovernanceCommand::Recover(step.clone()).into()),
    );
    if !requests.is_empty() {
        let origin = context.node.replica()?.origin();
        Box::pin(context.node.propose(origin, requests)).await?;
    }
    match missing.iter().find(|(_, status, _)| status.has_failed) {
        Some((scope, ..)) => Err(incomplete(format!(
            "cannot read {scope}: the disaster recovery could not read all of it from the backup; \
             see the output of `pacsvault backup recover`"
        ))),
        None => Err(wait_for(first)),
    }
}

/// Applies [`require_key_online`] to a command whose result depends on the existing versions.
pub async fn check_command(context: &RequestContext<'_>, command: &Command) -> Result<(), Error> {
    let (key, is_conditional) = match command {
        Command::Put(put) => (&put.commit.key, put.options.expected.is_some()),
        Command::Commit(commit) => (&commit.key, false),
        Command::Delete { key, .. } if key.is_instance() => {
            return require_key_online(context, key).await;
        }
        Command::Delete { key, .. } => (key, true),
        _ => return Ok(()),
    };
    let scope = ObjectScope::containing(key);
    let view = context.node.view()?;
    if scope.bucket().is_none() || !nearline::is_nearline(view.as_ref(), &scope)? {
        return Ok(());
    }
    // These rules forbid an overwrite, but not a new object.
    let is_protected = retention::hold_blocker(view.as_ref(), &scope)?.is_some()
        || context
            .node
            .policy()
            .settings(scope.tenant.as_str())
            .require_approval;
    if is_conditional || is_protected {
        require_key_online(context, key).await?;
    }
    Ok(())
}

/// Applies [`require_online`] to what a listing of `bucket` needs.
pub async fn check_listing(
    context: &RequestContext<'_>,
    bucket: &ObjectScope,
    request: &v1::ListObjectsRequest,
) -> Result<(), Error> {
    match format!("{bucket}/{}", request.prefix).parse() {
        Ok(key) if request.exact || request.prefix.starts_with(RESERVED_PREFIX) => {
            require_key_online(context, &key).await
        }
        _ => require_online(context, [bucket]).await,
    }
}

/// Applies [`require_online`] to what a lookup, listing or search of `scope` needs.
pub async fn check_request(
    context: &RequestContext<'_>,
    request: &Request,
    scope: &ObjectScope,
) -> Result<(), Error> {
    match request {
        Request::List(list) if list.scope == ListScope::Everything => {
            require_complete_copy(context, "list all objects")
        }
        Request::Lookup(lookup) => {
            // A version that the cluster has can be compared with an arrival. It is presented only with
            // the view of its study, which waits. In a bucket, the current version is copied first.
            let is_stored = |view: &dyn View| {
                Ok::<_, Error>(
                    nearline::is_nearline(view, scope)?
                        && objects::lookup(view, &lookup.key, lookup.version)?.is_some(),
                )
            };
            if request.as_of().is_none() && is_stored(context.node.view()?.as_ref())? {
                return Ok(());
            }
            require_key_online(context, &lookup.key).await
        }
        Request::Find(find)
            if !attribute_value(&find.filters, tags::SOP_INSTANCE_UID).is_empty() =>
        {
            let uids = attribute_value(&find.filters, tags::STUDY_INSTANCE_UID).split('\\');
            let uids = uids.filter_map(|uid| uid.parse().ok());
            let studies = Vec::from_iter(uids.map(|uid| ObjectScope::for_study(&find.tenant, uid)));
            require_online(context, &studies).await
        }
        _ => require_online(context, [scope]).await,
    }
}

/// Marks the search results that describe a nearline study. A search for instances waits instead.
pub async fn mark_results(
    context: &RequestContext<'_>,
    tenant: &Tenant,
    level: FindLevel,
    page: &mut FindPage,
) -> Result<(), Error> {
    let view = context.node.view()?;
    let has_nearline = nearline::count(view.as_ref())? > 0;
    for row in &mut page.rows {
        let is_placeholder = level == FindLevel::Instance && row.len() == 1;
        let Some(uid) = (has_nearline || is_placeholder)
            .then(|| study_uid_of(row))
            .flatten()
        else {
            continue;
        };
        let study = ObjectScope::for_study(tenant, uid);
        if level == FindLevel::Instance {
            require_online(context, [&study]).await?;
            // The copy may have ended since the search, which must then be repeated.
            if is_placeholder {
                return Err(wait_for(&study));
            }
        } else if nearline::is_nearline(view.as_ref(), &study)? {
            let availability = Attribute {
                tag: tags::INSTANCE_AVAILABILITY,
                value: NEARLINE.to_owned(),
            };
            replace(row, &[availability]);
        }
    }
    Ok(())
}

/// Fails unless all content has been copied.
pub fn require_complete_copy(context: &RequestContext<'_>, operation: &str) -> Result<(), Error> {
    if nearline::count(context.node.view()?.as_ref())? == 0 {
        return Ok(());
    }
    Err(incomplete(format!(
        "cannot {operation} until the disaster recovery has copied all content from the backup"
    )))
}

pub fn warning(view: &dyn View) -> Result<Option<Warning>, Error> {
    let recovery = state::recovery(view)?.unwrap_or_default();
    let text = format!(
        "a disaster recovery has yet to copy {} studies and buckets ({}) from the backup",
        recovery.nearline,
        size_text(recovery.nearline_bytes)
    );
    let action = format!(
        "unless `pacsvault backup recover --yes` is still running, run it again as {}",
        recovery.operator
    );
    let is_copying = recovery.ended && recovery.nearline > 0;
    Ok(is_copying.then(|| Warning::new(ErrorCode::RecoveryIncomplete, text, action)))
}

fn wait_for(scope: &ObjectScope) -> Error {
    let text = format!("{scope} is still being copied from the backup; retry later");
    // Another node would give the same answer.
    RequestError::new(Class::Reject, ErrorCode::Nearline, text).into()
}

fn incomplete(text: String) -> Error {
    RequestError::new(Class::Reject, ErrorCode::RecoveryIncomplete, text).into()
}
