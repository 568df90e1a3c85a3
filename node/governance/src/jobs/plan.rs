//! Computes the steps of a job and their effect.

use std::{collections::BTreeSet, sync::Arc};

use pacsvault_authz::Permission;
use pacsvault_catalog::{loss, objects, patients::with_aliases, removal, retention};
use pacsvault_dicom::Demographics;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        Command, Rejection, View,
        command::GovernanceCommand,
        expunge::{Expunge, ExpungeReason},
        identity::IdentityChange,
        removal::{Removal, RemovalMode},
        retention::Pseudonym,
        trash::VERSIONS_PER_COMMAND_MAX,
    },
    ids::{ObjectKey, ObjectScope, Tenant, WallMillis},
    policy::Policy,
    wire::{
        InvalidField, parse, parse_text,
        v1::{self, JobKind},
    },
};
use pacsvault_patients::{
    describe::{self, Census},
    registry::Registry,
    study::read_study,
};
use pacsvault_ports::peer::{ErrorCode, Method, RequestError, rejection_to_error};

use super::restore;
use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    expiry::{self, ExpiryDoubt},
    nearline, patients,
    retention::explain_retention,
};

pub async fn plan_job(
    context: &RequestContext<'_>,
    request: v1::PlanJobRequest,
) -> Result<Authorized<v1::JobPlan>, Error> {
    let scope: ObjectScope = parse_text("scope", &request.scope)?;
    let as_of = request
        .as_of_millis
        .filter(|_| request.kind() == JobKind::Restore);
    let is_lost = request.kind() == JobKind::Expunge
        && request.reason == ExpungeReason::Lost.as_str()
        && scope.collection.is_none();
    let permission = if as_of.is_some() {
        Permission::CURATE
    } else if is_lost {
        Permission::OPERATE
    } else if request.kind() == JobKind::Expire {
        Permission::EXPLAIN_PATIENT
    } else {
        Method::PlanJob.permission()
    };
    let permit = context
        .require(permission.for_action("explain"), Some(&scope))
        .await?;
    context
        .record(context.describe_access("explain", [scope.clone()]))
        .await?;
    context
        .node
        .wait_for_acknowledged_writes(Some(&scope))
        .await?;
    if request.kind() == JobKind::Expire {
        nearline::require_complete_copy(context, "expire studies")?;
    }
    nearline::require_online(context, [&scope]).await?;
    let plan = match as_of {
        Some(time) => restore::plan(context.node, scope, WallMillis(time), request).await?,
        None if is_lost => plan_lost(context, scope.tenant).await?,
        None => plan_selected(context, scope, request).await?,
    };
    Ok(Authorized::new(permit, plan))
}

async fn plan_lost(context: &RequestContext<'_>, tenant: Tenant) -> Result<v1::JobPlan, Error> {
    let layout = context.node.layout()?;
    let lost = context
        .node
        .scan(move |view| Ok(loss::list(view, &layout, &tenant)?))
        .await?;
    let mut plan = v1::JobPlan::default();
    for (key, version) in lost.map_err(|rejection| rejection_to_error(&rejection))? {
        let expunge = Expunge {
            key,
            version,
            reason: ExpungeReason::Lost,
        };
        plan.steps
            .push((&Command::from(GovernanceCommand::Expunge(expunge))).into());
    }
    Ok(plan)
}

/// Plans a job for the studies and buckets that `ExplainRetention` selects.
async fn plan_selected(
    context: &RequestContext<'_>,
    scope: ObjectScope,
    request: v1::PlanJobRequest,
) -> Result<v1::JobPlan, Error> {
    let node = context.node;
    let kind = request.kind();
    let uses_trash = matches!(kind, JobKind::Restore | JobKind::Purge);
    if !uses_trash
        && kind != JobKind::Expire
        && scope.study().is_none()
        && request.patient.is_empty()
    {
        return Err(InvalidField::new(
            "scope",
            "must be a study; delete the objects in a bucket with `pacsvault object delete`",
        )
        .into());
    }
    let selection = v1::ExplainRetentionRequest {
        scope: request.scope.clone(),
        patient: request.patient.clone(),
        trashed: uses_trash,
        page_token: request.page_token.clone(),
        describe_patients: uses_trash || matches!(kind, JobKind::Erase | JobKind::Expire),
        ..Default::default()
    };
    let page = explain_retention(context, selection).await?.into_inner();
    let statuses = page.statuses.iter().filter(|_| !uses_trash);
    let selected = Vec::from_iter(statuses.filter_map(|status| status.scope.parse().ok()));
    nearline::require_online(context, &selected).await?;
    let mut patient = None;
    if kind == JobKind::Erase && !request.patient.is_empty() {
        patient = Some(
            patients::find(node, &scope.tenant, &request.patient)
                .await?
                .0,
        );
    }
    let planner = Planner {
        request,
        patient,
        policy: node.policy(),
        keyring: node.parts.keys.for_read(),
    };
    node.scan(move |view| {
        let mut items = Vec::from_iter(
            page.statuses
                .into_iter()
                .filter(|status| planner.is_relevant(status))
                .map(|status| v1::PlanItem {
                    status: Some(status),
                    ..v1::PlanItem::default()
                }),
        );
        if let Some(patient) = &patient {
            let registry = Registry {
                view,
                keyring: &*planner.keyring.clone()?,
                tenant: &scope.tenant,
            };
            block_other_people(registry, patient, &mut items)?;
        }
        let mut steps = Vec::new();
        for item in items.iter_mut().filter(|item| item.blocked_by.is_empty()) {
            steps.extend(planner.steps(view, item)?.into_iter().map(Command::from));
        }
        // The merges are erased last, so that another plan still finds the studies of merged patients.
        if let Some(patient) = patient
            && items.iter().all(|item| item.blocked_by.is_empty())
        {
            steps.push(patients::identity_command(
                &scope.tenant,
                IdentityChange::ForgetPatient(patient),
            ));
        }
        Ok(v1::JobPlan {
            items,
            steps: steps.iter().map(Into::into).collect(),
            next_page_token: page.next_page_token,
        })
    })
    .await
}

struct Planner {
    request: v1::PlanJobRequest,
    /// The surviving patient, if an erasure selects its studies by patient.
    patient: Option<Pseudonym>,
    policy: Arc<Policy>,
    keyring: Result<Arc<Keyring>, RequestError>,
}

impl Planner {
    fn is_relevant(&self, status: &v1::RetentionStatus) -> bool {
        match self.request.kind() {
            JobKind::Restore | JobKind::Purge => status.trashed > 0,
            JobKind::Expire => status.retention_reason.is_empty() && !status.dates.is_empty(),
            JobKind::Delete => status.objects > 0,
            JobKind::Expunge => status.objects + status.trashed > 0,
            _ => true,
        }
    }

    /// Returns the steps for `item`, or records why it has none.
    fn steps(
        &self,
        view: &dyn View,
        item: &mut v1::PlanItem,
    ) -> Result<Vec<GovernanceCommand>, Error> {
        let scope = scope_of(item)?;
        let status = item.status.clone().unwrap_or_default();
        let kind = self.request.kind();
        let settings = self.policy.settings(scope.tenant.as_str());
        let protection = match kind {
            JobKind::Erase | JobKind::Purge => retention::active_protection(view, &scope)?,
            JobKind::Expunge => retention::hold_blocker(view, &scope)?,
            _ => None,
        };
        if let Some(rejection) = protection {
            // The status omits the dates that the caller must not see.
            item.blocked_code = rejection_to_error(&rejection).code.to_string();
            item.blocked_by = Some(status.retention_reason)
                .filter(|reason| !reason.is_empty())
                .unwrap_or_else(|| item.blocked_code.clone());
            return Ok(Vec::new());
        }
        let batch_count = if scope.study().is_some() {
            1
        } else {
            (0..status.trashed)
                .step_by(VERSIONS_PER_COMMAND_MAX)
                .count()
        };
        let mode = match kind {
            JobKind::Restore => return Ok(vec![GovernanceCommand::Restore(scope); batch_count]),
            JobKind::Purge => return Ok(vec![GovernanceCommand::Purge(scope); batch_count]),
            JobKind::Delete => RemovalMode::Delete,
            JobKind::Erase if self.patient.is_none() && !objects::has_records(view, &scope)? => {
                return Err(rejection_to_error(&Rejection::NotFound(scope.to_string())).into());
            }
            JobKind::Erase => RemovalMode::Erase(self.patient),
            JobKind::Expire => {
                let (assessment, mut doubts) = expiry::assess(
                    view,
                    &*self.keyring.clone()?,
                    settings.retention_rules,
                    &scope,
                )?;
                doubts.retain(|doubt| {
                    !(self.request.include_imported && *doubt == ExpiryDoubt::StoredLate)
                });
                item.expiry = Some(assessment);
                item.blocked_by =
                    Vec::from_iter(doubts.into_iter().map(ExpiryDoubt::text)).join(", ");
                if !item.blocked_by.is_empty() {
                    return Ok(Vec::new());
                }
                RemovalMode::Expire
            }
            JobKind::Expunge => {
                let reason = parse_text("reason", &self.request.reason)?;
                if self.request.object.is_some() {
                    return expunge_object(
                        view,
                        &scope,
                        &parse("object", self.request.object.clone())?,
                        reason,
                    );
                }
                RemovalMode::Expunge(reason)
            }
            JobKind::Unspecified
            | JobKind::Move
            | JobKind::Send
            | JobKind::Drain
            | JobKind::KeyRotation => {
                return Err(InvalidField::new("kind", "needs no plan").into());
            }
        };
        // An erasure includes the instances that are still arriving, unless it needs approval.
        let is_fixed = kind != JobKind::Erase || settings.require_approval;
        let contents = is_fixed
            .then(|| removal::contents(view, &scope))
            .transpose()?;
        Ok(vec![GovernanceCommand::Remove(Removal {
            study: scope,
            mode,
            contents,
        })])
    }
}

fn expunge_object(
    view: &dyn View,
    study: &ObjectScope,
    key: &ObjectKey,
    reason: ExpungeReason,
) -> Result<Vec<GovernanceCommand>, Error> {
    if ObjectScope::containing(key) != *study {
        return Err(InvalidField::new("object", "must be in the study").into());
    }
    let expunge = |version| {
        GovernanceCommand::Expunge(Expunge {
            key: key.clone(),
            version,
            reason,
        })
    };
    Ok(objects::visible_versions(view, key)?
        .into_iter()
        .map(expunge)
        .collect())
}

/// Blocks the studies of `patient` that may contain data of another person.
///
/// The review queue ignores deleted and rejected instances, so the absence of a conflict does not
/// show that they belong to the same person. A study is therefore also blocked if the other studies
/// clearly name someone else.
fn block_other_people(
    registry: Registry<'_>,
    patient: &Pseudonym,
    items: &mut [v1::PlanItem],
) -> Result<(), Error> {
    let Registry {
        view,
        keyring,
        tenant,
    } = registry;
    let conflicts = Census::of(registry, &with_aliases(view, tenant, patient)?)?.conflicts;
    let mut summaries = Vec::new();
    for item in items.iter() {
        summaries.push(read_study(
            view,
            keyring,
            &scope_of(item)?,
            describe::study,
        )?);
    }
    let people = BTreeSet::from_iter(
        summaries
            .iter()
            .flatten()
            .map(|summary| (&summary.patient, Demographics::from(summary))),
    );
    let is_disputed = |summary: &v1::PatientSummary| {
        let own = Demographics::from(summary);
        people.iter().any(|(label, other)| {
            **label == summary.patient && own.compare(other).is_other_person()
        })
    };
    for (item, own) in items.iter_mut().zip(&summaries) {
        if let Some(conflict) = conflicts.first() {
            item.blocked_code = ErrorCode::AmbiguousPatient.to_string();
            item.blocked_by = format!(
                "the patient ID may belong to several people; see `pacsvault patient conflict show {conflict}`, \
                 or select individual studies with --study UID"
            );
        } else if let Some(rejection) = removal::other_patient(view, &scope_of(item)?, patient)? {
            item.blocked_by = rejection.to_string();
        } else if own.iter().any(is_disputed) {
            "another study with this patient ID has a different name and birth date; use \
             `pacsvault patient erase --study UID` for the studies of the right person"
                .clone_into(&mut item.blocked_by);
        }
    }
    Ok(())
}

fn scope_of(item: &v1::PlanItem) -> Result<ObjectScope, InvalidField> {
    parse_text(
        "scope",
        item.status.as_ref().map_or("", |status| &status.scope),
    )
}
