//! Finds and closes the conflicts in the review queue.

use pacsvault_dicom::Demographics;
use pacsvault_model::{
    catalog::{CommittedVersion, identity::ConflictId},
    wire::{
        copy_bytes,
        v1::{self, ConflictKind, change_patient_request::Change},
    },
};
use pacsvault_ports::peer::RequestError;

use super::{not_found, pending, usage};
use crate::client::Client;

/// Returns an open conflict.
///
/// # Errors
/// Returns `PV-NOT-FOUND` if it is not open. Requires the `curator` or `auditor` role.
pub async fn find(client: &Client, id: ConflictId) -> Result<v1::Conflict, RequestError> {
    let previous_id = u64::from_be_bytes(id.0).checked_sub(1);
    let request = v1::ListConflictsRequest {
        tenant: client.config().tenant.to_string(),
        page_token: previous_id
            .map(|id| copy_bytes(&id.to_be_bytes()))
            .unwrap_or_default(),
    };
    let first = client.call(request).await?.conflicts.into_iter().next();
    first
        .filter(|conflict| conflict.id == id.to_string())
        .ok_or_else(|| {
            not_found(format!(
                "conflict {id} is not open; it may have been resolved or accepted"
            ))
        })
}

/// Returns a sentence that explains a kind of conflict.
pub fn meaning(kind: ConflictKind) -> &'static str {
    match kind {
        ConflictKind::MixedStudy => "One study contains instances of several patients.",
        ConflictKind::Demographics => {
            "Instances have another name, birth date or sex than their patient. They keep their own values."
        }
        ConflictKind::Merge => {
            "The hospital information system has contradicted a merge. New studies stay under the retired ID."
        }
        ConflictKind::OtherId => {
            "Instances have the name and birth date of a patient with another ID or issuer."
        }
        ConflictKind::PendingVersion => {
            "Instances were sent again with other content. Readers still receive the current versions."
        }
        ConflictKind::DuplicateInstance => {
            "The same SOP Instance UID is stored under different patients."
        }
        ConflictKind::ErasedStudy => "A study was stored again after it had been erased.",
        ConflictKind::Unspecified => {
            "This version of pacsvault does not know this type of conflict."
        }
    }
}

/// Returns the heading for the statements of a conflict.
pub fn statements_title(kind: ConflictKind) -> &'static str {
    if kind == ConflictKind::Merge {
        "Waiting messages"
    } else {
        "Patient on record"
    }
}

/// The decision to close a conflict.
pub struct Acceptance {
    pub conflict: v1::Conflict,
    pub pending_versions: Vec<CommittedVersion>,
    pub warnings: Vec<String>,
    id: ConflictId,
    uses_pending: bool,
}

impl Acceptance {
    /// Plans to close a conflict. `uses_pending` must be given for pending versions, and states
    /// whether they replace the current ones.
    ///
    /// # Errors
    /// Fails like [`find`], and with `PV-AMBIGUOUS-PATIENT` if a correction of the study would reassign
    /// a pending version.
    pub async fn plan(
        client: &Client,
        id: ConflictId,
        uses_pending: Option<bool>,
    ) -> Result<Self, RequestError> {
        let conflict = find(client, id).await?;
        if uses_pending.is_some() != (conflict.kind() == ConflictKind::PendingVersion) {
            return Err(usage(format!(
                "--use must be given for pending versions, and only for them; run `pacsvault \
                 patient conflict show {id}` to see the choices"
            )));
        }
        if conflict.kind() == ConflictKind::Merge {
            return Err(usage(format!(
                "undo or repeat the merge instead; run `pacsvault patient conflict show {id}` to see the choices"
            )));
        }
        let pending_versions = pending::versions(client, &conflict).await?;
        let uses_pending = uses_pending == Some(true);
        let mut warnings = Vec::new();
        if uses_pending {
            for key in pending::check_promotion(client, &pending_versions).await? {
                warnings.push(format!(
                    "{key} stays visible, because its pending version is in another series; remove \
                     it with `pacsvault object delete`"
                ));
            }
        }
        Ok(Self {
            conflict,
            pending_versions,
            warnings,
            id,
            uses_pending,
        })
    }

    /// Closes the conflict. `on_promoted` is called for each version that has become current.
    ///
    /// # Errors
    /// Requires the `curator` role. Returns `PV-REPLACEMENT-DENIED` if the study is protected.
    pub async fn execute(
        &self,
        client: &Client,
        on_promoted: impl Fn(),
    ) -> Result<(), RequestError> {
        if self.conflict.kind() == ConflictKind::Demographics {
            return self.confirm_patients(client).await;
        }
        if self.uses_pending {
            for version in &self.pending_versions {
                pending::promote(client, version).await?;
                on_promoted();
            }
        }
        client
            .patients()
            .accept_conflict(&client.config().tenant, self.id)
            .await
    }

    async fn confirm_patients(&self, client: &Client) -> Result<(), RequestError> {
        for patient in &self.conflict.disputed {
            let values = Demographics::from(patient).to_attributes();
            if values.iter().all(|value| value.value.is_empty())
                && self
                    .conflict
                    .statements
                    .iter()
                    .all(|statement| statement.name.is_empty())
            {
                return Err(usage(
                    "confirming a patient also requires the `reader` role",
                ));
            }
            let request = v1::ChangePatientRequest {
                tenant: client.config().tenant.to_string(),
                patient: patient.patient.clone(),
                change: Some(Change::Confirm(true)),
                demographics: values.iter().map(Into::into).collect(),
                reason: format!("conflict {} accepted", self.id),
                ..Default::default()
            };
            client.patients().change(request).await?;
        }
        Ok(())
    }
}
