//! Merges one patient into another, and undoes such a merge.

use pacsvault_dicom::Demographics;
use pacsvault_model::wire::v1::{self, change_patient_request::Change};
use pacsvault_ports::peer::RequestError;
use serde_json::Value;

use super::{
    assignment::Assignment,
    patient::{label_text, plan_rows},
};
use crate::client::Client;

/// A validated merge or its reversal.
pub struct MergePlan {
    /// The source and the target, as described by [`plan_rows`].
    pub rows: Vec<Value>,
    pub warnings: Vec<&'static str>,
    pub assignment: Assignment,
    /// Whether executing the plan changes anything.
    pub is_needed: bool,
    request: v1::ChangePatientRequest,
    target: String,
    is_undo: bool,
}

impl MergePlan {
    /// Plans to merge the patient of `request` into `target`, or to undo that.
    ///
    /// # Errors
    /// See [`Patients::change`](crate::patients::Patients::change).
    pub async fn new(
        client: &Client,
        mut request: v1::ChangePatientRequest,
        target: &str,
        is_undo: bool,
    ) -> Result<Self, RequestError> {
        let change = |target: &str| {
            Some(if is_undo {
                Change::UnmergeFrom(target.to_owned())
            } else {
                Change::MergeInto(target.to_owned())
            })
        };
        request.change = change(target);
        request.dry_run = true;
        let patients = client.patients();
        let tenant = &client.config().tenant;
        let plan = patients.change(request.clone()).await?;
        let source = patients.describe(tenant, &plan.patient).await?;
        let target = patients.describe(tenant, &plan.target).await?;
        // The plan shows the demographics that the studies of the source have without the merge.
        let source_demographics = if source.survivor == source.patient {
            &source.presented
        } else {
            &source.received
        };
        let mut rows = plan_rows("source", &source, source_demographics);
        rows.extend(plan_rows("target", &target, &target.presented));
        let mut warnings = Vec::new();
        let values = Vec::from_iter(request.demographics.iter().cloned().map(Into::into));
        let mut statements = Vec::from_iter(target.statements.iter().map(Demographics::from));
        let current = statements.pop();
        if !is_undo && current.is_none() && values.is_empty() && !source.studies.is_empty() {
            warnings.push(
                "the target is unknown, so the source keeps its name, birth date and sex; to \
                 change them, run `pacsvault patient update` afterward",
            );
        }
        statements.push(current.unwrap_or_default().with(&values));
        let own = source
            .statements
            .last()
            .filter(|_| !is_undo && plan.changed);
        let mut assignment = Assignment::new(own.map(Demographics::from), &statements);
        assignment.is_contradiction &= !source.is_unidentified;
        Ok(Self {
            rows,
            warnings,
            is_needed: plan.changed,
            // The exact labels select the patients in the plan, even if another issuer appears.
            request: v1::ChangePatientRequest {
                patient: plan.patient,
                change: change(&plan.target),
                dry_run: false,
                overrides_contradiction: assignment.is_contradiction,
                ..request
            },
            assignment,
            target: plan.target,
            is_undo,
        })
    }

    /// Makes the change if it is needed, and returns a sentence that describes the result. The caller must
    /// have obtained any override that the assignment needs.
    ///
    /// # Errors
    /// See [`Patients::change`](crate::patients::Patients::change).
    pub async fn execute(self, client: &Client) -> Result<String, RequestError> {
        let source = label_text(&self.request.patient);
        let target = label_text(&self.target);
        if !self.is_needed {
            let state = if self.is_undo { "not" } else { "already" };
            return Ok(format!("Patient {source} is {state} merged into {target}."));
        }
        client.patients().change(self.request).await?;
        Ok(if self.is_undo {
            format!("Undid the merge of patient {source} into {target}.")
        } else {
            format!("Merged patient {source} into {target}.")
        })
    }
}
