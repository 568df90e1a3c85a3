//! Patient identity: the outgoing view of a study, merges, demographic updates, rejections and the
//! review of conflicts.
//!
//! A patient is identified by a Patient ID and its issuer, and is named by a label (see
//! [`PatientId`](pacsvault_dicom::PatientId)). None of these operations modifies a stored file, and
//! all of them can be undone.

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{
        command::{Command, GovernanceCommand},
        identity::{ConflictId, IdentityChange, IdentityCommand},
    },
    ids::{ObjectScope, Tenant, Uid, WallMillis},
    study_view::StudyView,
    wire::v1,
};
use pacsvault_ports::peer::{RequestError, check_outcomes};

use crate::connection::call;

/// Reads and changes patient identities. Returned by [`Client::patients`](crate::Client::patients).
pub struct Patients {
    coordinator: Coordinator,
    /// The catalog time at which views are read, or `None` for the present.
    as_of: Option<WallMillis>,
}

impl Patients {
    pub(crate) fn new(coordinator: Coordinator, as_of: Option<WallMillis>) -> Self {
        Self { coordinator, as_of }
    }

    /// Describes the outgoing view of a study. To read its files, use
    /// [`Client::open_study`](crate::Client::open_study) instead. Call this method after listing the instances, so
    /// that the view covers all of them. The read is linearizable.
    ///
    /// # Errors
    /// Fails if the caller lacks read access or no leader can be reached. Returns
    /// `PV-KEYS-UNAVAILABLE` if the view requires the keyring and no node has it.
    pub async fn study_view(
        &self,
        tenant: &Tenant,
        study: &Uid,
    ) -> Result<StudyView, RequestError> {
        let request = v1::GetStudyViewRequest {
            scope: ObjectScope::for_study(tenant, study.clone()).to_string(),
            as_of_millis: self.as_of.map(|time| time.0),
            ..Default::default()
        };
        let view: v1::StudyView = call(&self.coordinator, request).await?;
        Ok(view.into())
    }

    /// Describes the patient with this label or ID. The description of an unknown patient has no
    /// studies and no history.
    ///
    /// # Errors
    /// Returns `PV-AMBIGUOUS-PATIENT` if `label` has no `@` and several issuers use the ID.
    /// Requires the `curator` or `auditor` role.
    pub async fn describe(
        &self,
        tenant: &Tenant,
        label: &str,
    ) -> Result<v1::PatientDescription, RequestError> {
        let request = v1::GetPatientRequest {
            tenant: tenant.to_string(),
            patient: label.to_owned(),
        };
        call(&self.coordinator, request).await
    }

    /// Merges a patient, undoes a merge, or updates demographics. The change is atomic, and is safe
    /// to repeat.
    ///
    /// # Errors
    /// Returns `PV-AMBIGUOUS-PATIENT` if a patient could be more than one person, and
    /// `PV-INVALID-ARGUMENT` for a malformed value or a merge that contradicts an earlier one.
    /// Requires the `reconciler` or `curator` role.
    pub async fn change(
        &self,
        request: v1::ChangePatientRequest,
    ) -> Result<v1::ChangePatientResponse, RequestError> {
        call(&self.coordinator, request).await
    }

    /// Returns all conflicts that await review.
    ///
    /// # Errors
    /// Requires the `curator` or `auditor` role.
    pub async fn conflicts(&self, tenant: &Tenant) -> Result<Vec<v1::Conflict>, RequestError> {
        let mut request = v1::ListConflictsRequest {
            tenant: tenant.to_string(),
            ..v1::ListConflictsRequest::default()
        };
        let mut conflicts = Vec::new();
        loop {
            let page: v1::ListConflictsResponse = call(&self.coordinator, request.clone()).await?;
            conflicts.extend(page.conflicts);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(conflicts);
            }
        }
    }

    /// Closes a conflict because a review has found the data to be correct. Unlike the other
    /// changes, this one cannot be undone.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the conflict is not open. Requires the `curator` role.
    pub async fn accept_conflict(
        &self,
        tenant: &Tenant,
        id: ConflictId,
    ) -> Result<(), RequestError> {
        self.propose(tenant, IdentityChange::AcceptConflict(id))
            .await
    }

    async fn propose(&self, tenant: &Tenant, kind: IdentityChange) -> Result<(), RequestError> {
        let tenant = tenant.clone();
        let command: Command = GovernanceCommand::Identity(IdentityCommand { tenant, kind }).into();
        check_outcomes(&self.coordinator.propose(vec![command]).await?)
    }
}
