//! The review queue, and the merging of patients.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    extract::{Path, RawQuery, State},
    http::StatusCode,
    response::Response,
};
use pacsvault_client::{
    Client,
    curation::{
        conflicts::{self, Acceptance},
        merge::MergePlan,
        patient::{patient_text, summary_of, with_patient},
        pending,
    },
};
use pacsvault_dicom::{Patient, attribute_value, tags};
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        identity::{ConflictId, conflict_kind_name},
    },
    documents::pending_version_id,
    ids::{ObjectScope, Uid},
    study_view::StudyView,
    wire::{copy_bytes, v1},
};
use pacsvault_view::text::{count_text, time_text};
use pacsvault_web::response::Json;
use serde::Deserialize;
use serde_json::{Value, json};

use super::change::{
    Change, Outcome, PATIENT_COLUMNS, Plan, describe_study, done, parse, query_value,
};
use crate::dicomweb::{rendered, response::HttpError, state::WebState};

/// The number of pending versions that are compared with their current ones.
const COMPARED_VERSIONS_MAX: usize = 8;

fn study_of(study: &v1::ConflictStudy) -> &str {
    study.scope.rsplit('/').next().unwrap_or_default()
}

/// Returns one row for each study and patient of a conflict.
fn patient_rows(conflict: &v1::Conflict) -> Vec<Value> {
    let mut rows = Vec::new();
    for study in &conflict.studies {
        let unknown = study.patients.is_empty().then(v1::PatientSummary::default);
        let patients = study.patients.iter().chain(&unknown);
        rows.extend(
            patients.map(|patient| with_patient(json!({"study": study_of(study)}), patient)),
        );
    }
    rows
}

fn conflict_json(conflict: &v1::Conflict) -> Value {
    json!({
        "id": conflict.id,
        "kind": conflict_kind_name(conflict.kind()),
        "meaning": conflicts::meaning(conflict.kind()),
        "found_at": time_text(conflict.since_millis),
        "patients": patient_rows(conflict),
    })
}

/// Returns one page of conflicts. The query parameter `after` is the `next` value of the previous
/// page.
pub async fn list(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let mut request = v1::ListConflictsRequest {
        tenant: state.gateway.tenant().to_string(),
        ..Default::default()
    };
    let after = query_value(query.as_deref(), "after");
    if !after.is_empty() {
        request.page_token = copy_bytes(&parse::<ConflictId>(&after)?.0);
    }
    let _page_memory = crate::listing::reserve_page().await?;
    let page = state.gateway.client.call(request).await?;
    let next = page.next_page_token[..].try_into().ok().map(ConflictId);
    Ok(Json(json!({
        "rows": Vec::from_iter(page.conflicts.iter().map(conflict_json)),
        "next": next.map(|id| id.to_string()),
    })))
}

/// Returns a conflict with its `sides`. They have only the patients if the user may not read the studies.
pub async fn show(
    State(state): State<WebState>,
    Path(id): Path<String>,
) -> Result<Json, HttpError> {
    let client = &state.gateway.client;
    let conflict = conflicts::find(client, parse(&id)?).await?;
    let mut value = conflict_json(&conflict);
    value["pending_versions"] = conflict.pending_versions.len().into();
    value["sides"] = match sides(client, &conflict).await {
        Err(error) if error.status == StatusCode::FORBIDDEN => value["patients"].clone(),
        sides => sides?.into(),
    };
    value["statements_title"] = conflicts::statements_title(conflict.kind()).into();
    value["statements"] = conflict.statements.iter().map(patient_text).collect();
    Ok(Json(value))
}

/// Describes each pending version after its current one, or else each patient of each study.
async fn sides(client: &Client, conflict: &v1::Conflict) -> Result<Vec<Value>, HttpError> {
    let pending_versions = pending::versions(client, conflict).await?;
    let mut sides = Vec::new();
    for study in &conflict.studies {
        let study = client.open_study(&parse(study_of(study))?).await?;
        for pending in pending_versions.iter().take(COMPARED_VERSIONS_MAX) {
            let uid = attribute_value(pending.attributes(), tags::SOP_INSTANCE_UID);
            let mut instances = study.instances.iter().chain(&study.hidden);
            let current = instances.find(|current| {
                attribute_value(current.attributes(), tags::SOP_INSTANCE_UID) == uid
            });
            sides.extend(current.map(|current| side("Current version", current, &study.view)));
            sides.push(side("Pending version", pending, &StudyView::default()));
        }
        let mut by_patient = BTreeMap::<_, Vec<_>>::new();
        for instance in study
            .instances
            .iter()
            .filter(|_| pending_versions.is_empty())
        {
            let patient = Patient::from_attributes(&study.view.attributes(instance.attributes()));
            by_patient.entry(patient).or_default().push(instance);
        }
        for instances in by_patient.values() {
            let title = count_text(instances.len(), "instance");
            sides.push(side(&title, instances[instances.len() / 2], &study.view));
        }
    }
    Ok(sides)
}

fn side(title: &str, version: &CommittedVersion, view: &StudyView) -> Value {
    let attributes = view.attributes(version.attributes());
    let value = |tag| attribute_value(&attributes, tag);
    let study = value(tags::STUDY_INSTANCE_UID);
    let thumbnail = if version.commit.key.is_instance() {
        let series = value(tags::SERIES_INSTANCE_UID);
        format!(
            "/dicom-web/studies/{study}/series/{series}/instances/{}/thumbnail",
            value(tags::SOP_INSTANCE_UID)
        )
    } else {
        format!(
            "/api/studies/{study}/pending/{}",
            pending_version_id(version)
        )
    };
    let patient = summary_of(Patient::from_attributes(&attributes).as_ref());
    let row = json!({
        "title": title,
        "study": study,
        "label": patient.patient,
        "study_date": value(tags::STUDY_DATE),
        "description": value(tags::STUDY_DESCRIPTION),
        "modality": value(tags::MODALITY),
        "sender": version.origin.sender(),
        "arrived_at": time_text(version.time.0),
        "thumbnail": thumbnail,
    });
    with_patient(row, &patient)
}

pub async fn pending_thumbnail(
    State(state): State<WebState>,
    Path((study, id)): Path<(String, String)>,
) -> Result<Response, HttpError> {
    let client = &state.gateway.client;
    let study: Uid = parse(&study)?;
    let id: ConflictId = parse(&id)?;
    // The outgoing view hides pending versions.
    let check = v1::CheckAccessRequest {
        original_scope: ObjectScope::for_study(state.gateway.tenant(), study.clone()).to_string(),
        require_originals: true,
        ..Default::default()
    };
    client.call(check).await?;
    let mut documents = client.open_study(&study).await?.documents.into_iter();
    let version = documents.find(|version| pending_version_id(version) == id);
    let version = version
        .ok_or_else(|| HttpError::new(StatusCode::NOT_FOUND, "pending version not found"))?;
    rendered::thumbnail(state, version).await
}

#[derive(Deserialize)]
pub struct Decision {
    use_pending: Option<bool>,
}

pub async fn accept(
    State(state): State<WebState>,
    Path(id): Path<String>,
    Change(Decision { use_pending }, confirmation): Change<Decision>,
) -> Outcome {
    let client = &state.gateway.client;
    let acceptance = Acceptance::plan(client, parse(&id)?, use_pending).await?;
    let versions = count_text(acceptance.pending_versions.len(), "pending version");
    let confirmed = acceptance
        .conflict
        .statements
        .iter()
        .filter(|_| !acceptance.conflict.disputed.is_empty());
    let mut details = BTreeSet::from_iter(confirmed.map(|patient| {
        format!(
            "This confirms that the images show {}.",
            patient_text(patient)
        )
    }));
    for version in acceptance
        .pending_versions
        .iter()
        .filter(|_| use_pending == Some(true))
    {
        let patient = summary_of(Patient::from_attributes(version.attributes()).as_ref());
        details.insert(format!(
            "A pending version names the patient {}.",
            patient_text(&patient)
        ));
    }
    let mut rows = Vec::new();
    for study in &acceptance.conflict.studies {
        rows.extend(describe_study(client, &study.scope).await?);
    }
    confirmation.require(Plan {
        details: details.into_iter().collect(),
        summary: match use_pending {
            Some(true) => format!("Make {versions} current, and close the review."),
            Some(false) => {
                format!("Keep the current versions, and close the review of {versions}.")
            }
            None => "Accept the data as correct, and close the review. This cannot be undone."
                .to_owned(),
        },
        columns: PATIENT_COLUMNS,
        rows,
        warnings: acceptance.warnings.clone(),
        ..Plan::default()
    })?;
    acceptance.execute(client, || ()).await?;
    Ok(done("Closed the review."))
}

#[derive(Deserialize)]
pub struct Merge {
    source: String,
    target: String,
    reason: String,
    undo: bool,
}

pub async fn merge(
    State(state): State<WebState>,
    Change(input, confirmation): Change<Merge>,
) -> Outcome {
    let client = &state.gateway.client;
    let request = v1::ChangePatientRequest {
        tenant: state.gateway.tenant().to_string(),
        patient: input.source,
        reason: input.reason,
        ..Default::default()
    };
    let mut merge = MergePlan::new(client, request, &input.target, input.undo).await?;
    if merge.is_needed {
        let summary = if input.undo {
            "Present the studies of the source under their own patient again."
        } else {
            "Present all current and future studies of the source under the target."
        };
        confirmation.require(Plan {
            summary: summary.to_owned(),
            columns: &["role", "name", "patient", "birth_date", "sex", "studies"],
            rows: merge.rows.clone(),
            warnings: merge.warnings.iter().map(ToString::to_string).collect(),
            assignment: std::mem::take(&mut merge.assignment),
            ..Plan::default()
        })?;
    }
    Ok(done(merge.execute(client).await?))
}
