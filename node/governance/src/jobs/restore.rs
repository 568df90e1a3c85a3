//! Plans a point-in-time restore, and finds the identity changes since that time.
//!
//! # Invariants
//!
//! - Restoring content reverts no correction, merge or rejection. Undoing one is a separate step.
//! - A correction is deleted only together with its whole study.

use std::sync::Arc;

use pacsvault_catalog::{
    history::{self, ObjectChange},
    objects, patients as records, rejections, removal, studies,
};
use pacsvault_dicom::{PatientId, correction::is_correctable};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        Command, View,
        command::GovernanceCommand,
        history::RestorePoint,
        removal::{Removal, RemovalMode},
    },
    ids::{ObjectScope, Uid, WallMillis},
    wire::v1::{self, job_task},
};
use pacsvault_patients::{
    change::{self, ChangedPatient},
    registry::{Registry, parse_label},
    study::Study,
};
use pacsvault_ports::peer::{ErrorCode, RequestError, rejection_to_error};

use crate::{error::Error, local::LocalNode, patients};

/// The changes in how a study is presented.
#[derive(Default)]
pub(super) struct IdentityChanges {
    pub correction: Option<ObjectChange>,
    pub patients: Vec<ChangedPatient>,
    rejected_count: usize,
    reinstated_count: usize,
}

/// Compares the catalog with its state at `time`.
pub(super) struct Comparison<'a> {
    pub view: &'a dyn View,
    /// Needed only for a study whose identity has changed.
    pub keyring: Result<Arc<Keyring>, RequestError>,
    pub time: WallMillis,
}

pub(super) async fn plan(
    node: &LocalNode,
    scope: ObjectScope,
    time: WallMillis,
    request: v1::PlanJobRequest,
) -> Result<v1::JobPlan, Error> {
    let mut patient_studies = None;
    if !request.patient.is_empty() {
        patients::require_current_index(node, &scope.tenant).await?;
        patient_studies = match patients::find(node, &scope.tenant, &request.patient).await {
            Err(Error(error)) if error.code == ErrorCode::NotFound => Some(Vec::new()),
            found => Some(found?.1),
        };
    }
    let keyring = node.parts.keys.for_read();
    node.scan(move |view| {
        if let Some(reason) = history::out_of_range_rejection(view, time)? {
            return Err(rejection_to_error(&reason).into());
        }
        let comparison = Comparison {
            view,
            keyring,
            time,
        };
        let page = history::differences(view, &scope, &request.page_token, time)?;
        let mut plan = v1::JobPlan {
            next_page_token: page.next_page_token,
            ..v1::JobPlan::default()
        };
        let is_explicit = scope.collection.is_some() || patient_studies.is_some();
        let mut remaining = &page.changes[..];
        for scope in &page.scopes {
            let (changes, rest) = remaining.split_at(
                remaining.partition_point(|change| ObjectScope::containing(&change.key) == *scope),
            );
            remaining = rest;
            // The index of patients does not list a study that a correction has assigned to someone else.
            let is_selected = patient_studies
                .as_ref()
                .is_none_or(|studies| studies.contains(scope))
                || changes.iter().any(|change| change.correction)
                    && comparison.had_patient(scope, &request.patient)?;
            if !is_selected {
                continue;
            }
            let (item, steps) = comparison.plan_scope(scope, changes, &request)?;
            if item.changes.is_some() || is_explicit && objects::object_count(view, scope)? > 0 {
                plan.items.push(item);
                plan.steps.extend(steps.iter().map(v1::Command::from));
            }
        }
        Ok(plan)
    })
    .await
}

impl Comparison<'_> {
    /// `changes` are those of the objects in `scope`.
    pub(super) fn identity_changes(
        &self,
        scope: &ObjectScope,
        changes: &[ObjectChange],
    ) -> Result<IdentityChanges, Error> {
        let Self { view, time, .. } = *self;
        let Some(uid) = scope.study() else {
            return Ok(IdentityChanges::default());
        };
        let has_instances = |as_of| {
            history::series_groups(view, scope, as_of, |_| ()).map(|groups| !groups.is_empty())
        };
        let was_purged = changes.iter().any(|change| change.purged)
            || history::is_forgotten_since(view, scope, time)?;
        // A study that was purged and then stored again has no history, but its patients do.
        if was_purged && has_instances(None)? && !has_instances(Some(time))? {
            return Ok(IdentityChanges {
                patients: self.changed_patients(scope, uid, None)?,
                ..IdentityChanges::default()
            });
        }
        let mut correction = changes.iter().find(|change| {
            change.correction
                && change.previous_version
                    != change.current_version.or(Some(change.highest_version))
        });
        let may_differ = correction.is_some() || studies::is_view_changed_after(view, scope, time)?;
        if !may_differ || !has_instances(Some(time))? {
            return Ok(IdentityChanges::default());
        }
        if correction.is_some_and(|change| {
            change.previous_version.is_none() && change.current_version.is_some()
        }) {
            let values = self.read(scope, uid, None, |study| Ok(study.view.correction))?;
            correction =
                correction.filter(|_| values.iter().any(|value| is_correctable(value.tag)));
        }
        let hidden = rejections::hidden_instances(view, scope, None)?;
        let hidden_earlier = rejections::hidden_instances(view, scope, Some(time))?;
        Ok(IdentityChanges {
            correction: correction.cloned(),
            patients: self.changed_patients(scope, uid, Some(time))?,
            rejected_count: hidden.difference(&hidden_earlier).count(),
            reinstated_count: hidden_earlier.difference(&hidden).count(),
        })
    }

    /// Returns the changes of the patients to which the study belonged at `as_of`.
    fn changed_patients(
        &self,
        scope: &ObjectScope,
        uid: &Uid,
        as_of: Option<WallMillis>,
    ) -> Result<Vec<ChangedPatient>, Error> {
        if !records::has_records(self.view, &scope.tenant)? {
            return Ok(Vec::new());
        }
        self.read(scope, uid, as_of, |study| {
            let mut patients = Vec::new();
            for patient in study.pseudonyms(&study.identifying_attributes()?)? {
                patients.extend(change::since(study.registry, &patient, self.time)?);
            }
            Ok(patients)
        })
    }

    fn plan_scope(
        &self,
        scope: &ObjectScope,
        changes: &[ObjectChange],
        request: &v1::PlanJobRequest,
    ) -> Result<(v1::PlanItem, Vec<Command>), Error> {
        let Self { view, time, .. } = *self;
        let mut counts = v1::ContentChanges {
            purged: history::is_forgotten_since(view, scope, time)?.into(),
            ..v1::ContentChanges::default()
        };
        let mut steps: Vec<Command> = Vec::new();
        let mut newer = Vec::new();
        for change in changes {
            let count = match (change.previous_version, change.current_version) {
                // The original of a moved instance is hidden, so its copy must stay.
                (None, Some(_)) if change.is_from_job && !change.correction => continue,
                (None, Some(_)) => {
                    newer.push(change);
                    continue;
                }
                (None, None) => continue,
                (Some(_), Some(_)) if change.correction => continue,
                (Some(_), _) if change.purged => {
                    counts.purged += 1;
                    continue;
                }
                (Some(previous), Some(current)) if previous != current => &mut counts.replaced,
                (Some(_), _) => &mut counts.deleted,
            };
            *count += 1;
            counts.size_bytes += change.size_bytes;
            steps.push(
                GovernanceCommand::Revert(change.key.clone(), RestorePoint::Time(time)).into(),
            );
        }
        let is_study = scope.study().is_some();
        if is_study && !steps.is_empty() {
            steps = vec![GovernanceCommand::RevertStudy(scope.clone(), time).into()];
        }

        let identity = self.identity_changes(scope, changes)?;
        if request.undo_identity && identity.affects_patient() {
            steps.push(
                GovernanceCommand::Task(scope.clone(), job_task::Kind::UndoIdentityMillis(time.0))
                    .into(),
            );
        }

        let is_new_study = is_study
            && steps.is_empty()
            && !newer.is_empty()
            && newer.len() as u64 == objects::object_count(view, scope)?;
        newer.retain(|change| !change.correction);
        counts.newer = newer.len() as u64;
        if request.delete_newer && is_new_study {
            let removal = Removal {
                study: scope.clone(),
                mode: RemovalMode::Delete,
                contents: Some(removal::contents(view, scope)?),
            };
            steps.push(GovernanceCommand::Remove(removal).into());
        } else if request.delete_newer {
            for ObjectChange { key, .. } in newer {
                let delete = |version| Command::Delete {
                    key: key.clone(),
                    version: Some(version),
                };
                steps.extend(
                    objects::visible_versions(view, key)?
                        .into_iter()
                        .map(delete),
                );
            }
        }
        let identity_changes = identity.descriptions();
        let is_changed = counts != v1::ContentChanges::default() || !identity_changes.is_empty();
        let item = v1::PlanItem {
            status: Some(v1::RetentionStatus {
                scope: scope.to_string(),
                ..v1::RetentionStatus::default()
            }),
            changes: is_changed.then_some(counts),
            identity_changes,
            ..v1::PlanItem::default()
        };
        Ok((item, steps))
    }

    /// Returns whether `scope` was presented under the patient `label`. A label without `@` matches
    /// every issuer.
    fn had_patient(&self, scope: &ObjectScope, label: &str) -> Result<bool, Error> {
        let Some(uid) = scope.study() else {
            return Ok(false);
        };
        let patient = parse_label(label)?;
        let groups = self.read(scope, uid, Some(self.time), |study| {
            Ok(study.presented(&study.visible_attributes()?))
        })?;
        Ok(groups
            .iter()
            .filter_map(|attributes| PatientId::from_attributes(attributes))
            .any(|found| {
                found.id == patient.id && (!label.contains('@') || found.issuer == patient.issuer)
            }))
    }

    fn read<T>(
        &self,
        scope: &ObjectScope,
        uid: &Uid,
        as_of: Option<WallMillis>,
        read: impl FnOnce(Study<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let registry = Registry {
            view: self.view,
            keyring: &*self.keyring.clone()?,
            tenant: &scope.tenant,
        };
        read(Study::load(registry, uid, as_of)?)
    }
}

impl IdentityChanges {
    pub(super) fn affects_patient(&self) -> bool {
        self.correction.is_some() || !self.patients.is_empty()
    }

    fn descriptions(self) -> Vec<String> {
        let mut descriptions =
            Vec::from_iter(self.correction.map(|_| "study corrected".to_owned()));
        descriptions.extend(self.patients.into_iter().map(|patient| patient.description));
        for (count, event, verb) in [
            (self.rejected_count, "rejected or moved", "reinstate"),
            (self.reinstated_count, "reinstated", "reject"),
        ] {
            descriptions.extend(
                (count > 0)
                    .then(|| format!("instances {event}: {count} (undo with `study {verb}`)")),
            );
        }
        descriptions
    }
}
