//! The handlers that describe and change patients, and the lookup of a patient's studies.
//!
//! A study is indexed under its patient when it is assessed (see [`crate::assessment`]). Every
//! handler here first assesses the studies that are due, so that it sees all acknowledged writes.

use std::sync::Arc;

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::patients;
use pacsvault_dicom::patient_label;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        audit::AccessEvent,
        command::{Attribute, Command, GovernanceCommand},
        identity::{IdentityChange, IdentityCommand},
        retention::Pseudonym,
    },
    ids::{ObjectScope, Tenant},
    wire::{parse_text, v1},
};
use pacsvault_patients::{change, describe, registry::Registry};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError};

use crate::{
    assessment,
    context::{Authorized, RequestContext},
    error::Error,
    local::LocalNode,
};

/// The number of characters of a description and a reason that are written to the audit log. Each
/// character needs up to four bytes.
const AUDIT_REASON_CHARS_MAX: usize = 250;

/// Runs `read` with the patients of `tenant`, on a blocking thread.
pub async fn read_registry<T: Send + 'static>(
    node: &LocalNode,
    tenant: &Tenant,
    read: impl FnOnce(Registry<'_>) -> Result<T, pacsvault_patients::Error> + Send + 'static,
) -> Result<T, Error> {
    let keyring: Arc<Keyring> = node.parts.keys.for_read()?;
    let tenant = tenant.clone();
    node.scan(move |view| {
        Ok(read(Registry {
            view,
            keyring: &keyring,
            tenant: &tenant,
        })?)
    })
    .await
}

/// Indexes all acknowledged writes of `tenant` by patient, or fails.
pub async fn require_current_index(node: &LocalNode, tenant: &Tenant) -> Result<(), Error> {
    node.parts.keys.for_read()?;
    if assessment::catch_up(node, tenant).await? {
        return Ok(());
    }
    Err(RequestError::new(
        Class::Retry,
        ErrorCode::Unavailable,
        "cannot look up the patient: many studies are still waiting to be indexed, or this node \
         does not have their encryption keys; retry later",
    )
    .into())
}

/// Returns the survivor of the patient whom `label` selects, and the studies of that survivor and
/// all of its aliases. Fails unless exactly one patient matches.
pub async fn find(
    node: &LocalNode,
    tenant: &Tenant,
    label: &str,
) -> Result<(Pseudonym, Vec<ObjectScope>), Error> {
    let label = label.to_owned();
    let found = read_registry(node, tenant, move |registry| {
        let Some(patient) = registry.find(&label)? else {
            return Ok(None);
        };
        let members = patients::group(registry.view, registry.tenant, &patient)?;
        let studies = patients::studies_of(registry.view, registry.tenant, &members)?;
        Ok(members.first().map(|survivor| (*survivor, studies)))
    });
    found.await?.ok_or_else(|| not_found(tenant))
}

fn not_found(tenant: &Tenant) -> Error {
    let text = format!("no study found for this patient in tenant {tenant}");
    RequestError::new(Class::NotFound, ErrorCode::NotFound, text).into()
}

/// Returns one study of the patient whom a search result row describes.
pub fn study_of_row(
    node: &LocalNode,
    tenant: &Tenant,
    row: &[Attribute],
) -> Result<Option<ObjectScope>, Error> {
    let keyring = node.parts.keys.for_read()?;
    let patient = keyring.pseudonym(tenant, &patient_label(row))?;
    let view = node.view()?;
    for member in patients::with_aliases(view.as_ref(), tenant, &patient)? {
        if let Some(study) = patients::own_studies(view.as_ref(), tenant, &member, 1)?.pop() {
            return Ok(Some(study));
        }
    }
    Ok(None)
}

/// Returns the command that applies `kind` to `tenant`.
pub fn identity_command(tenant: &Tenant, kind: IdentityChange) -> Command {
    let tenant = tenant.clone();
    GovernanceCommand::Identity(IdentityCommand { tenant, kind }).into()
}

pub async fn get_patient(
    context: &RequestContext<'_>,
    request: v1::GetPatientRequest,
) -> Result<Authorized<v1::PatientDescription>, Error> {
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let tenant_scope = ObjectScope::for_tenant(&tenant);
    let permit = context
        .require(Method::GetPatient.permission(), Some(&tenant_scope))
        .await?;
    require_current_index(context.node, &tenant).await?;
    let description = read_registry(context.node, &tenant, move |registry| {
        let patient = describe::identify(registry, &request.patient, "")?;
        describe::patient(registry, &patient)
    })
    .await;
    // An error or an empty description discloses whether the person is a patient.
    let studies = description.iter().flat_map(|found| &found.studies);
    let mut scopes: Vec<ObjectScope> = studies.filter_map(|study| study.parse().ok()).collect();
    scopes.push(tenant_scope);
    context
        .record(AccessEvent {
            detail: "patient".to_owned(),
            ..context.describe_access("explain", scopes)
        })
        .await?;
    let mut description = description?;
    if !context.is_allowed(Permission::READ, GrantScope::Tenant(&tenant)) {
        describe::redact(&mut description.received);
        describe::redact(&mut description.presented);
        describe::redact(&mut description.statements);
        for entry in &mut description.history {
            entry.demographics = None;
        }
    }
    Ok(Authorized::new(permit, description))
}

pub async fn change_patient(
    context: &RequestContext<'_>,
    request: v1::ChangePatientRequest,
) -> Result<Authorized<v1::ChangePatientResponse>, Error> {
    let node = context.node;
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let tenant_scope = ObjectScope::for_tenant(&tenant);
    let permit = context
        .require(Method::ChangePatient.permission(), Some(&tenant_scope))
        .await?;
    if !request.reason.is_empty() {
        // The reason is stored with the patient. This call only validates it.
        context.encrypt_text("reason", &tenant, &request.reason)?;
    }
    // The response discloses whether the person is a patient, even if nothing changes.
    context
        .record(context.describe_access("reconcile", [tenant_scope]))
        .await?;
    require_current_index(node, &tenant).await?;
    let requester = if context.is_allowed(Permission::CURATE, GrantScope::Tenant(&tenant)) {
        change::Requester::Curator
    } else {
        change::Requester::Reconciler
    };
    let planned = request.clone();
    let plan = read_registry(node, &tenant, move |registry| {
        change::plan(registry, &planned, requester)
    })
    .await?;
    let target = plan.target.map(|target| target.exact_label());
    let response = v1::ChangePatientResponse {
        changed: !plan.changes.is_empty(),
        patient: plan.patient.exact_label(),
        target: target.unwrap_or_default(),
    };
    if response.changed && !request.dry_run {
        let reason = audit_reason(&plan.description, &request.reason);
        let change = IdentityChange::ChangePatients {
            changes: plan.changes,
            reason: context.encrypt_text("reason", &tenant, &reason)?,
        };
        // If another change to the patient comes first, the error is retryable.
        let command = identity_command(&tenant, change);
        node.propose(context.origin()?, vec![command]).await?;
    }
    Ok(Authorized::new(permit, response))
}

fn audit_reason(description: &str, reason: &str) -> String {
    let separator = if reason.is_empty() { "" } else { ": " };
    format!("{description}{separator}{reason}")
        .chars()
        .filter(|character| !character.is_control())
        .take(AUDIT_REASON_CHARS_MAX)
        .collect()
}
