//! Handlers that explain retention and place legal holds.

use std::collections::BTreeSet;

use bytes::Bytes;
use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::{objects, retention, tiering, trash};
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::{
    catalog::{View, audit::AccessEvent, command::GovernanceCommand, identity::IdentityChange},
    ids::{ObjectScope, Tenant, WallMillis},
    policy::{Policy, check_label},
    wire::{InvalidField, parse_optional_text, parse_text, v1},
};
use pacsvault_patients::{
    describe,
    registry::parse_label,
    study::{Study, read_study},
};
use pacsvault_ports::peer::{ListScope, Method};

use crate::{
    assessment,
    context::{Authorized, RequestContext},
    error::Error,
    patients, rules,
};

/// The maximum number of studies in one page of a response.
const PAGE_STUDIES: usize = 500;
/// The same if their patients are described, which requires reading each study.
const PAGE_DESCRIBED_STUDIES: usize = 50;

/// Replaces a message that contains a retention date.
pub const HIDDEN_DATES: &str = "it is retained; the roles curator and auditor can view the details";

pub async fn explain_retention(
    context: &RequestContext<'_>,
    request: v1::ExplainRetentionRequest,
) -> Result<Authorized<v1::ExplainRetentionResponse>, Error> {
    let node = context.node;
    let scope = parse_text::<ObjectScope>("scope", &request.scope)?;
    let permission = if !request.patient.is_empty() {
        Permission::EXPLAIN_PATIENT
    } else if request.proposed_policy.is_some() {
        Permission::EXPLAIN_DATES
    } else {
        Method::ExplainRetention.permission()
    };
    let permit = context.require(permission, Some(&scope)).await?;
    let shows_dates = context.is_allowed(
        Permission::EXPLAIN_DATES,
        GrantScope::from_object_scope(&scope),
    );
    let keyring = node.parts.keys.for_read();
    let describes_patients = request.describe_patients
        && context.is_allowed(
            Permission::EXPLAIN_PATIENT,
            GrantScope::Tenant(&scope.tenant),
        );
    let shows_demographics =
        context.is_allowed(Permission::READ, GrantScope::Tenant(&scope.tenant));
    if !request.patient.is_empty() {
        patients::require_current_index(node, &scope.tenant).await?;
    } else if keyring.is_ok() && request.page_token.is_empty() {
        assessment::catch_up(node, &scope.tenant).await?;
    }
    let mut selected = scope.collection.is_some().then(|| vec![scope.clone()]);
    if !request.patient.is_empty() {
        let patient_lookup = patients::find(node, &scope.tenant, &request.patient).await;
        if patient_lookup.is_err() {
            // The error discloses whether the person is a patient.
            context
                .record(AccessEvent {
                    detail: "patient not identified".to_owned(),
                    ..context.describe_access("explain", [scope.clone()])
                })
                .await?;
        }
        selected = Some(patient_lookup?.1);
    }
    context
        .record(context.describe_access(
            "explain",
            selected.clone().unwrap_or_else(|| vec![scope.clone()]),
        ))
        .await?;
    request
        .proposed_policy
        .iter()
        .try_for_each(|proposed| rules::check(&proposed.retention_rules))?;
    let listed = request.clone();
    let page = node.scan(move |view| {
        selected.map_or_else(
            || list_scopes(view, &scope.tenant, &listed),
            |selected_scopes| Ok((selected_scopes, Bytes::new())),
        )
    });
    let (scopes, next_token) = page.await?;
    if keyring.is_ok() {
        Box::pin(assessment::refresh(node, scopes.clone())).await?;
    }
    let policy = node.policy();
    let now = node.now()?;
    let response = node.scan(move |view| {
        let mut statuses = Vec::new();
        for listed_scope in scopes {
            let mut status = retention_status(view, &policy, &listed_scope)?;
            if let Some(proposed) = &request.proposed_policy {
                let current = retention::retention(view, &listed_scope)?;
                status.proposed_dates = rules::assess(
                    view,
                    &*keyring.clone()?,
                    &proposed.retention_rules,
                    &BTreeSet::new(),
                    &listed_scope,
                    now,
                )?
                .dates;
                status
                    .proposed_dates
                    .retain(|date| now.0 < date.until_millis && !retention::covers(&current, date));
            }
            if let Some(keyring) = keyring.as_ref().ok().filter(|_| describes_patients) {
                let (patients, attributes) = read_study(view, keyring, &listed_scope, |study| {
                    // The correction of a deleted study is in the trash too.
                    let before_deletion = status
                        .deleted_millis
                        .checked_sub(1)
                        .filter(|_| status.objects == 0);
                    let earlier = before_deletion.and_then(|time| {
                        Study::load(study.registry, study.uid, Some(WallMillis(time))).ok()
                    });
                    let study = earlier.as_ref().unwrap_or(study);
                    Ok((
                        describe::study(study)?,
                        study.identifying_attributes()?.concat(),
                    ))
                })?;
                status.patients = patients;
                if shows_demographics {
                    status.study_date = attribute_value(&attributes, tags::STUDY_DATE).to_owned();
                    status.description =
                        attribute_value(&attributes, tags::STUDY_DESCRIPTION).to_owned();
                } else {
                    describe::redact(&mut status.patients);
                }
            }
            if !shows_dates {
                hide_dates(&mut status);
            }
            statuses.push(status);
        }
        Ok(v1::ExplainRetentionResponse {
            statuses,
            next_page_token: next_token,
        })
    });
    Ok(Authorized::new(permit, response.await?))
}

pub async fn place_hold(
    context: &RequestContext<'_>,
    request: v1::PlaceHoldRequest,
) -> Result<Authorized<v1::PlaceHoldResponse>, Error> {
    let scope: ObjectScope = parse_text("scope", &request.scope)?;
    let permit = context
        .require(Method::PlaceHold.permission(), Some(&scope))
        .await?;
    check_label("name", &request.name)?;
    let reason = if request.reason.is_empty() {
        Bytes::new()
    } else {
        context.encrypt_text("reason", &scope.tenant, &request.reason)?
    };
    let name = request.name;
    let command = if request.patient.is_empty() {
        GovernanceCommand::Hold(scope, name, reason).into()
    } else if scope.collection.is_some() {
        return Err(InvalidField::new("scope", "must be a tenant if a patient is given").into());
    } else {
        patients::require_current_index(context.node, &scope.tenant).await?;
        let patient = patients::read_registry(context.node, &scope.tenant, move |registry| {
            match registry.find(&request.patient)? {
                Some(patient) => Ok(patient),
                // Without this check, a hold for a mistyped ID would appear to protect the patient.
                None if !request.patient.contains('@') => Err(InvalidField::new(
                    "patient",
                    "no patient has this ID; to hold the future studies of a patient who has none \
                     yet, specify ID@ISSUER, or ID@ for a patient without an issuer",
                )
                .into()),
                None => registry.pseudonym(&parse_label(&request.patient)?),
            }
        })
        .await?;
        let hold = IdentityChange::HoldPatient {
            patient,
            name,
            reason,
        };
        patients::identity_command(&scope.tenant, hold)
    };
    context
        .node
        .propose(context.origin()?, vec![command])
        .await?;
    Ok(Authorized::new(permit, v1::PlaceHoldResponse {}))
}

/// Returns one page of the scopes that `request` selects in a tenant, and the token of the next page.
fn list_scopes(
    view: &dyn View,
    tenant: &Tenant,
    request: &v1::ExplainRetentionRequest,
) -> Result<(Vec<ObjectScope>, Bytes), Error> {
    let page_size = if request.describe_patients {
        PAGE_DESCRIBED_STUDIES
    } else {
        PAGE_STUDIES
    };
    if !request.trashed && !request.held {
        let page = objects::list(
            view,
            tenant,
            &ListScope::Studies,
            &request.page_token,
            page_size,
        )?;
        let scopes = page.collections.into_iter().map(|row| ObjectScope {
            tenant: tenant.clone(),
            collection: Some(row.collection),
        });
        return Ok((scopes.collect(), page.next_page_token.into()));
    }
    let after = parse_optional_text("page_token", &String::from_utf8_lossy(&request.page_token))?;
    let mut scopes = Vec::new();
    let next_scope = if request.held {
        retention::next_held_scope
    } else {
        trash::next_scope
    };
    while let Some(scope) = next_scope(view, tenant, scopes.last().or(after.as_ref()))? {
        let token = scope.to_string();
        scopes.push(scope);
        if scopes.len() == page_size {
            return Ok((scopes, token.into()));
        }
    }
    Ok((scopes, Bytes::new()))
}

/// Removes the retention dates, from which a study date or a birth date could be computed. The name
/// of a rule is removed too, because it shows that the study matches the rule's conditions.
fn hide_dates(status: &mut v1::RetentionStatus) {
    if !status.dates.is_empty() && !status.retention_reason.is_empty() {
        HIDDEN_DATES.clone_into(&mut status.retention_reason);
    }
    status.dates.clear();
}

fn retention_status(
    view: &dyn View,
    policy: &Policy,
    scope: &ObjectScope,
) -> Result<v1::RetentionStatus, Error> {
    let retention = retention::retention(view, scope)?;
    let trash_entries = trash::list_trash(view, scope)?;
    let last_deleted = trash_entries.iter().max_by_key(|entry| entry.index);
    Ok(v1::RetentionStatus {
        deleted_millis: last_deleted.map_or(0, |entry| entry.deleted_millis),
        deleted_by: last_deleted
            .map(|entry| entry.deleted_by.clone())
            .unwrap_or_default(),
        scope: scope.to_string(),
        objects: objects::object_count(view, scope)?,
        tier: Some(tiering::tier_record(view, scope)?),
        pinned_profile: tiering::pinned_profile(view, scope)?
            .map(|name| name.to_string())
            .unwrap_or_default(),
        retention_reason: retention::deletion_blocker(view, policy, scope)?
            .map(|reason| reason.to_string())
            .unwrap_or_default(),
        holds: retention::holds_on(view, scope)?,
        dates: retention.dates,
        trashed: trash_entries.len() as u64,
        purge_millis: trash_entries
            .iter()
            .map(|entry| entry.until_millis)
            .min()
            .unwrap_or(0),
        ..v1::RetentionStatus::default()
    })
}
