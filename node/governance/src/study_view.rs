//! Computes the outgoing view of a study for a gateway or a client.
//!
//! # Invariants
//!
//! - The view reflects every correction, merge and rejection that was acknowledged before the
//!   request. A stale view reflects only those that the isolated node has applied.
//! - If the view cannot be computed, the request fails. A node without keys can respond only for a
//!   study that nothing can have changed.

use pacsvault_catalog::{conflicts, history, patients, rejections, retention, studies, trash};
use pacsvault_model::{
    ids::{LogIndex, ObjectScope, WallMillis},
    study_view::StudyView,
    wire::{InvalidField, parse_text, v1},
};
use pacsvault_patients::{
    arrival::view_that_presented,
    conflicts::disputed_instances,
    registry::Registry,
    study::{GroupAttributes, Study},
};
use pacsvault_ports::peer::{Freshness, List, ListScope};

use crate::{assessment, context::RequestContext, error::Error, local::LocalNode, review};

/// Returns the study that `request` names.
pub fn requested_study(request: &v1::GetStudyViewRequest) -> Result<ObjectScope, Error> {
    Ok(parse_text("scope", &request.scope)?)
}

pub struct Indexes {
    covered: LogIndex,
    changed: LogIndex,
}

/// Returns the view that `request` names. The caller must authorize and audit the request.
pub async fn compute(
    context: &RequestContext<'_>,
    request: &v1::GetStudyViewRequest,
) -> Result<(StudyView, Indexes), Error> {
    let node = context.node;
    let freshness = if context.is_stale {
        Freshness::Local
    } else {
        Freshness::Linearizable
    };
    let scope = requested_study(request)?;
    let uid = scope
        .study()
        .cloned()
        .ok_or_else(|| InvalidField::new("scope", "must identify a study"))?;
    let as_of = request.as_of_millis.map(WallMillis);
    match as_of.map_or(freshness, Freshness::AsOf) {
        // A listing would seal the pack of a study that is viewed while it arrives.
        Freshness::Linearizable => node.confirm_with_leader().await?,
        freshness => wait_for_writes(node, &scope, freshness).await?,
    }
    review::identify_patients(context, [scope.clone()].into_iter()).await?;
    review::check_not_withheld(context, &scope)?;
    let finds_disputes = request.find_disputes;
    if finds_disputes && !context.is_stale && retention::is_pending(node.view()?.as_ref(), &scope)?
    {
        // The other studies of the patient may not have been indexed either.
        Box::pin(assessment::catch_up(node, &scope.tenant)).await?;
    }
    let presented_as =
        GroupAttributes::from_iter(request.presented_as.iter().cloned().map(Into::into));
    let mut covered_index = node
        .replica()?
        .wait(Freshness::AtLeast(LogIndex(0)))
        .await?;
    // The view omits the trash, from which a version can return with its original index.
    if trash::has_versions(node.view()?.as_ref(), &scope)? {
        covered_index = LogIndex(0);
    }
    let indexes = Indexes {
        covered: covered_index,
        changed: studies::changed_index(node.view()?.as_ref(), &scope.tenant, &uid)?,
    };
    let keyring = node.parts.keys.for_read();
    let view = node.scan(move |view| {
        let tenant = &scope.tenant;
        let open_conflicts = conflicts::open_kinds(view, &scope)?;
        let keyring = match keyring {
            Ok(keyring) => keyring,
            Err(error) => {
                if finds_disputes
                    || patients::has_records(view, tenant)?
                    || history::has_correction(view, &scope, as_of)?
                {
                    return Err(error.into());
                }
                return Ok(StudyView {
                    hidden: rejections::hidden_instances(view, &scope, as_of)?,
                    open_conflicts,
                    ..StudyView::default()
                });
            }
        };
        let registry = Registry {
            view,
            keyring: &keyring,
            tenant,
        };
        let mut study = Study::load(registry, &uid, as_of)?;
        study.view.open_conflicts = open_conflicts;
        if finds_disputes {
            study.view.disputed = disputed_instances(&study)?;
        }
        Ok(view_that_presented(&study, &presented_as)?.unwrap_or(study.view))
    });
    Ok((view.await?, indexes))
}

/// Waits until the replica meets `freshness` for a listing of `study`, which also validates a point in
/// time.
pub async fn wait_for_writes(
    node: &LocalNode,
    study: &ObjectScope,
    freshness: Freshness,
) -> Result<(), Error> {
    if let Some(uid) = study.study() {
        node.call(List {
            tenant: study.tenant.clone(),
            scope: ListScope::Study(uid.clone()),
            page_token: Vec::new(),
            rows_max: 1,
            freshness,
        })
        .await?;
    }
    Ok(())
}

/// Builds the response from the results of [`compute`].
pub fn response(view: &StudyView, indexes: &Indexes) -> v1::StudyView {
    v1::StudyView {
        covered_index: indexes.covered.0,
        changed_index: indexes.changed.0,
        ..view.into()
    }
}
