//! Serves the review list of a rewind, and withholds the studies that it concerns.
//!
//! A rewind also undoes legitimate corrections and erasures. Until those are decided, a study could
//! be shown under the wrong patient, or although it must not be shown at all.
//!
//! # Invariants
//!
//! - A read of a withheld study fails instead of returning nothing, and the list of studies still
//!   includes it, so that no client takes it for deleted. Only searches omit it.
//! - A backup certificate can read a withheld study. So can an operator who is a curator, if the
//!   item is a choice between versions after a catalog recovery.

use std::collections::BTreeSet;

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::{patients, review};
use pacsvault_dicom::patient_label;
use pacsvault_model::{
    catalog::View,
    ids::{ObjectScope, Tenant},
    origin::Principal,
    wire::{parse_optional_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, FindPage, Method, RequestError, Warning};

use crate::{
    assessment,
    context::{Authorized, RequestContext},
    emergency::study_uid_of,
    error::Error,
};

const PAGE_ITEMS: usize = 500;

pub async fn list_items(
    context: &RequestContext<'_>,
    request: v1::ListReviewItemsRequest,
) -> Result<Authorized<v1::ListReviewItemsResponse>, Error> {
    let permission = Method::ListReviewItems.permission();
    let permit = context.require(permission, None).await?;
    let mut items = context
        .node
        .scan(move |view| Ok(review::items(view, request.after, PAGE_ITEMS)?))
        .await?;
    let mut tenants = BTreeSet::new();
    for item in &mut items {
        let scope: Option<ObjectScope> = parse_optional_text("scope", &item.scope)?;
        tenants.extend(scope.map(|scope| ObjectScope::for_tenant(&scope.tenant)));
        item.patients.clear();
    }
    for tenant in tenants {
        context
            .record(context.describe_access(permission.action, [tenant]))
            .await?;
    }
    let response = v1::ListReviewItemsResponse { items };
    Ok(Authorized::new(permit, response))
}

/// Determines the patients of those `studies` that have just changed. Until then, a study would not
/// be withheld for an item that concerns its patient.
pub async fn identify_patients(
    context: &RequestContext<'_>,
    studies: impl Iterator<Item = ObjectScope>,
) -> Result<(), Error> {
    let node = context.node;
    if context.is_stale
        || node.parts.keys.for_read().is_err()
        || review::count(node.view()?.as_ref())? == 0
    {
        return Ok(());
    }
    Box::pin(assessment::refresh(node, studies.collect())).await
}

pub fn check_not_withheld(context: &RequestContext<'_>, scope: &ObjectScope) -> Result<(), Error> {
    let Some(item) = review::withholding_item(context.node.view()?.as_ref(), scope)? else {
        return Ok(());
    };
    let principal = &context.requester.principal;
    let compares_versions = item.rewound_to_millis == 0
        && matches!(principal, Principal::Operator(_))
        && context.is_allowed(
            Permission::READ_HISTORY,
            GrantScope::from_object_scope(scope),
        );
    if compares_versions || matches!(principal, Principal::Backup(_)) {
        return Ok(());
    }
    let text = format!(
        "cannot read {scope}: it is withheld until the changes that a rewind or a recovery has \
         listed are replayed or discarded; see `pacsvault cluster rewind list`"
    );
    Err(RequestError::new(Class::Reject, ErrorCode::RecoveryIncomplete, text).into())
}

/// Removes the search results that describe a withheld study, or a patient who has no other study.
pub async fn omit_withheld(
    context: &RequestContext<'_>,
    tenant: Tenant,
    mut page: Box<FindPage>,
) -> Result<Box<FindPage>, Error> {
    let node = context.node;
    if review::count(node.view()?.as_ref())? == 0 {
        return Ok(page);
    }
    let studies = Vec::from_iter(page.rows.iter().filter_map(|row| study_uid_of(row)));
    identify_patients(
        context,
        studies
            .into_iter()
            .map(|study| ObjectScope::for_study(&tenant, study)),
    )
    .await?;
    let keyring = node.parts.keys.for_read()?;
    node.scan(move |view| {
        for row in std::mem::take(&mut page.rows) {
            let studies = match study_uid_of(&row) {
                Some(study) => vec![ObjectScope::for_study(&tenant, study)],
                None => {
                    let patient = keyring.pseudonym(&tenant, &patient_label(&row))?;
                    let group = patients::with_aliases(view, &tenant, &patient)?;
                    patients::studies_of(view, &tenant, &group)?
                }
            };
            let mut is_withheld = !studies.is_empty();
            for study in &studies {
                is_withheld = is_withheld && review::is_withheld(view, study)?;
            }
            if is_withheld {
                page.total = page.total.map(|total| total.saturating_sub(1));
            } else {
                page.rows.push(row);
            }
        }
        Ok(page)
    })
    .await
}

pub fn warning(view: &dyn View) -> Result<Option<Warning>, Error> {
    let count = review::count(view)?;
    let text = format!(
        "changes that a rewind has undone await a decision ({count} in total), so studies may be \
         missing or withheld"
    );
    let action = "review them with `pacsvault cluster rewind list`";
    Ok((count > 0).then(|| Warning::new(ErrorCode::RecoveryIncomplete, text, action)))
}
