//! The changes to studies, the trash and the legal holds.

use std::collections::BTreeSet;

use axum::{
    Extension,
    extract::{Path, RawQuery, State},
    http::StatusCode,
};
use pacsvault_client::{
    Client,
    curation::{
        correction::CorrectableStudy,
        patient::{format_value, series_rows},
    },
    identity::{
        Selection,
        rejection::{Reinstatement, Rejection},
        relocation,
    },
    jobs, shares,
};
use pacsvault_dicom::{keyword, tags};
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    ids::{ObjectScope, Uid},
    wire::v1::{self, JobKind, RejectionReason},
};
use pacsvault_security::http_auth::WebRequest;
use pacsvault_view::text::{count_text, time_text};
use pacsvault_web::response::Json;
use serde::Deserialize;
use serde_json::{Value, json};

use super::change::{
    Change, Outcome, PAGE_ROWS, PATIENT_COLUMNS, Plan, Stop, describe_study, done, execute, parse,
    patient_rows, query_value,
};
use crate::dicomweb::{
    response::{HttpError, bad_request},
    state::WebState,
};

const SERIES_COLUMNS: &[&str] = &[
    "action",
    "name",
    "patient",
    "birth_date",
    "modality",
    "description",
    "instances",
];
const DAY_MS: u64 = 86_400_000;

/// The study in the path of a request.
struct Study<'a> {
    client: &'a Client,
    uid: Uid,
    scope: ObjectScope,
}

impl<'a> Study<'a> {
    fn new(state: &'a WebState, uid: &str) -> Result<Self, HttpError> {
        let uid: Uid = parse(uid)?;
        Ok(Self {
            client: &state.gateway.client,
            scope: ObjectScope::for_study(state.gateway.tenant(), uid.clone()),
            uid,
        })
    }

    async fn plan(&self, summary: impl Into<String>) -> Result<Plan, HttpError> {
        plan_for(std::slice::from_ref(self), summary).await
    }

    fn select(&self, input: &Instances) -> Result<Selection, HttpError> {
        let parse_all =
            |uid: &Option<String>| uid.iter().map(|uid| parse(uid)).collect::<Result<_, _>>();
        Ok(Selection {
            study: self.uid.clone(),
            series: parse_all(&input.series)?,
            instances: parse_all(&input.instance)?,
            patient: input.patient.clone(),
        })
    }
}

/// The studies that a user has selected, and the other fields of the request.
#[derive(Deserialize)]
pub struct Selected<T> {
    studies: BTreeSet<String>,
    #[serde(flatten)]
    fields: T,
}

impl<T> Selected<T> {
    /// Returns the studies, and `this study` or `these 3 studies`.
    fn resolve<'a>(&self, state: &'a WebState) -> Result<(Vec<Study<'a>>, String), HttpError> {
        let text = match self.studies.len() {
            1 => "this study".to_owned(),
            count @ 2..=PAGE_ROWS => format!("these {count} studies"),
            _ => return Err(bad_request(format!("select 1 to {PAGE_ROWS} studies"))),
        };
        let studies = self.studies.iter().map(|uid| Study::new(state, uid));
        Ok((studies.collect::<Result<_, _>>()?, text))
    }
}

/// Returns a plan that names the studies and their patients.
async fn plan_for(studies: &[Study<'_>], summary: impl Into<String>) -> Result<Plan, HttpError> {
    let mut rows = Vec::new();
    for study in studies {
        rows.extend(describe_study(study.client, &study.scope).await?);
    }
    Ok(Plan {
        summary: summary.into(),
        columns: PATIENT_COLUMNS,
        rows,
        ..Plan::default()
    })
}

fn series_plan(summary: &str, rows: Vec<Value>) -> Plan {
    Plan {
        summary: summary.to_owned(),
        columns: SERIES_COLUMNS,
        rows,
        ..Plan::default()
    }
}

#[derive(Deserialize)]
pub struct Correction {
    /// The terms `ATTRIBUTE=VALUE`.
    values: Vec<String>,
    /// The terms for the demographics that the form shows unchanged.
    #[serde(default)]
    shown: Vec<String>,
    #[serde(default)]
    original_patients: Vec<String>,
    reason: String,
}

pub async fn correct(
    State(state): State<WebState>,
    Path(uid): Path<String>,
    Change(input, confirmation): Change<Correction>,
) -> Outcome {
    let study = Study::new(&state, &uid)?;
    let client = study.client;
    let contents = CorrectableStudy::load(client, &study.uid).await?;
    let patients = &input.original_patients;
    let mut correction = contents.plan(client, &input.values, patients).await?;
    // The study would lose its name, because the new ID is unknown. Only the ID was wrong.
    if correction.warning.is_some() {
        correction = contents
            .plan(client, &[input.shown, input.values].concat(), patients)
            .await?;
    }
    let describe = |(tag, old, new): &(u32, String, String)| {
        let [old, new] = [old, new].map(|value| format_value(*tag, value));
        format!("{}: “{old}” becomes “{new}”", keyword(*tag))
    };
    confirmation.require(Plan {
        details: correction.changes.iter().map(describe).collect(),
        warnings: correction.warning.iter().map(ToString::to_string).collect(),
        assignment: correction.assignment,
        ..study
            .plan("Correct this study. Its stored files are not modified.")
            .await?
    })?;
    client
        .corrections()
        .correct(&study.uid, correction.attributes, &input.reason)
        .await?;
    Ok(done("Corrected the study."))
}

/// A selection within a study. Without criteria, it is the whole study.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Instances {
    series: Option<String>,
    instance: Option<String>,
    patient: Option<String>,
    reason: Option<String>,
}

pub async fn reject(
    State(state): State<WebState>,
    Path(uid): Path<String>,
    Change(input, confirmation): Change<Instances>,
) -> Outcome {
    let study = Study::new(&state, &uid)?;
    let reason = match input.reason.as_deref() {
        Some("quality") => RejectionReason::Quality,
        Some("patient-safety") => RejectionReason::PatientSafety,
        Some("incorrect-worklist-entry") => RejectionReason::IncorrectWorklistEntry,
        _ => return Err(bad_request("invalid reason for a rejection").into()),
    };
    let archive = study.client.tenant_archive();
    let rejection = Rejection::plan(archive, &study.select(&input)?).await?;
    let summary = "Hide these instances from all readers. You can reinstate them later.";
    confirmation.require(series_plan(
        summary,
        series_rows("reject", rejection.series()),
    ))?;
    let count = rejection.execute(archive, reason).await?;
    Ok(done(format!("Rejected {}.", count_text(count, "instance"))))
}

pub async fn reinstate(
    State(state): State<WebState>,
    Path(uid): Path<String>,
    Change(input, confirmation): Change<Instances>,
) -> Outcome {
    let study = Study::new(&state, &uid)?;
    let archive = study.client.tenant_archive();
    let reinstatement = Reinstatement::plan(archive, &study.select(&input)?).await?;
    let mut rows = series_rows("reinstate", reinstatement.hidden_series());
    rows.extend(series_rows("reject-copy", reinstatement.copied_series()));
    if rows.is_empty() {
        return Ok(done("The study has no rejected instances."));
    }
    confirmation.require(series_plan("Make these instances visible again.", rows))?;
    let count = reinstatement.execute(archive).await?;
    Ok(done(format!(
        "Reinstated {}.",
        count_text(count, "instance")
    )))
}

pub async fn split(
    State(state): State<WebState>,
    Path(uid): Path<String>,
    Change(input, confirmation): Change<Instances>,
) -> Outcome {
    let study = Study::new(&state, &uid)?;
    let client = study.client;
    let relocation = match relocation::plan(client.tenant_archive(), &study.select(&input)?, None)
        .await?
    {
        relocation::Plan::Pending(relocation) => relocation,
        relocation::Plan::Complete(_) => return Ok(done("The instances have already been moved.")),
    };
    let rows = series_rows("move", &relocation.series());
    confirmation.require(series_plan("Move these instances to a new study.", rows))?;
    let step = jobs::move_step(client, study.uid, &relocation.instances(), None);
    let commands = jobs::start_commands(client, JobKind::Move, &[step]);
    execute(client, &commands, "Started a job that moves the instances.").await
}

#[derive(Deserialize)]
pub struct Share {
    recipient: String,
    days: u16,
    download: bool,
    require_code: bool,
}

pub async fn share(
    State(state): State<WebState>,
    Path(uid): Path<String>,
    Extension(web_request): Extension<WebRequest>,
    Change(input, confirmation): Change<Share>,
) -> Outcome {
    let study = Study::new(&state, &uid)?;
    let reports = shares::series_with_reports(study.client, &study.uid, &[]).await?;
    let summary = format!(
        "Give {} access to this study for {}.",
        input.recipient,
        count_text(u64::from(input.days), "day")
    );
    confirmation.require(Plan {
        warnings: reports
            .iter()
            .map(|series| format!("the series {series} contains a report"))
            .collect(),
        ..study.plan(summary).await?
    })?;
    let request = v1::CreateShareRequest {
        scope: study.scope.to_string(),
        recipient: input.recipient,
        download: input.download,
        duration_ms: u64::from(input.days) * DAY_MS,
        ..Default::default()
    };
    let created = shares::create(
        study.client,
        request,
        &web_request.source.origin(),
        input.require_code,
    )
    .await?;
    let message =
        "Copy the link now; it cannot be displayed again. To revoke it, select Stop sharing.";
    Ok(Json(
        json!({"message": message, "link": created.link, "code": created.code}),
    ))
}

pub async fn stop_sharing(
    State(state): State<WebState>,
    Path(uid): Path<String>,
    Change(_, confirmation): Change<Value>,
) -> Outcome {
    let study = Study::new(&state, &uid)?;
    let mut links = shares::list_shares(
        study.client,
        state.gateway.tenant(),
        Some(study.uid.clone()),
    )
    .await?;
    links.retain(shares::is_active);
    if links.is_empty() {
        return Ok(done("The study has no active share links."));
    }
    let describe = |link: &v1::ShareSummary| {
        format!("{}, until {}", link.recipient, time_text(link.until_millis))
    };
    confirmation.require(Plan {
        details: links.iter().map(describe).collect(),
        ..study.plan("Revoke all share links of this study.").await?
    })?;
    let revoke = |link: v1::ShareSummary| {
        GovernanceCommand::RevokeShare(study.scope.clone(), link.id).into()
    };
    execute(
        study.client,
        &Vec::from_iter(links.into_iter().map(revoke)),
        "Revoked the links.",
    )
    .await
}

#[derive(Deserialize)]
pub struct Destination {
    peer: String,
}

pub async fn send(
    State(state): State<WebState>,
    Change(input, confirmation): Change<Selected<Destination>>,
) -> Outcome {
    let (studies, text) = input.resolve(&state)?;
    let client = &state.gateway.client;
    let peer = &input.fields.peer;
    confirmation.require(plan_for(&studies, format!("Send {text} to {peer}.")).await?)?;
    let steps = Vec::from_iter(
        studies
            .iter()
            .map(|study| jobs::send_step(client, &study.uid, peer, None)),
    );
    let commands = jobs::start_commands(client, JobKind::Send, &steps);
    execute(
        client,
        &commands,
        &format!("Started a job that sends {text}."),
    )
    .await
}

#[derive(Deserialize)]
pub struct Hold {
    name: String,
    reason: String,
}

pub async fn hold(
    State(state): State<WebState>,
    Change(input, confirmation): Change<Selected<Hold>>,
) -> Outcome {
    let (studies, text) = input.resolve(&state)?;
    let Hold { name, reason } = input.fields;
    let summary =
        format!("Place the legal hold {name} on {text}. Releasing it will need two people.");
    confirmation.require(plan_for(&studies, summary).await?)?;
    for study in studies {
        let request = v1::PlaceHoldRequest {
            scope: study.scope.to_string(),
            name: name.clone(),
            reason: reason.clone(),
            patient: String::new(),
        };
        study.client.call(request).await?;
    }
    Ok(done("Placed the legal hold."))
}

#[derive(Deserialize)]
pub struct Release {
    name: String,
    scope: String,
}

pub async fn release(
    State(state): State<WebState>,
    Change(Release { name, scope }, confirmation): Change<Release>,
) -> Outcome {
    let client = &state.gateway.client;
    let scope: ObjectScope = parse(&scope)?;
    let mut plan = Plan {
        summary: format!("Release the legal hold {name}."),
        columns: PATIENT_COLUMNS,
        ..Plan::default()
    };
    if scope.collection.is_some() {
        plan.rows = describe_study(client, &scope).await?;
    } else {
        plan.details.push(format!(
            "It applies to a patient or to the whole tenant {scope}."
        ));
    }
    confirmation.require(plan)?;
    let command = GovernanceCommand::Release(scope, name).into();
    execute(client, &[command], "Released the legal hold.").await
}

pub async fn delete(
    State(state): State<WebState>,
    Change(input, confirmation): Change<Selected<Value>>,
) -> Outcome {
    let (studies, text) = input.resolve(&state)?;
    let steps = plan_steps(&studies, JobKind::Delete).await?;
    confirmation.require(plan_for(&studies, format!("Move {text} to the trash.")).await?)?;
    let outcome = execute(
        &state.gateway.client,
        &steps,
        &format!("Moved {text} to the trash."),
    )
    .await;
    outcome.map_err(|mut stop| {
        if let Stop::Failed(error) = &mut stop
            && steps.len() > 1
        {
            error.message = format!(
                "some of the studies may be in the trash, but not all: {}",
                error.message
            );
        }
        stop
    })
}

pub async fn restore(
    State(state): State<WebState>,
    Path(uid): Path<String>,
    Change(_, confirmation): Change<Value>,
) -> Outcome {
    let study = Study::new(&state, &uid)?;
    let steps = plan_steps(std::slice::from_ref(&study), JobKind::Restore).await?;
    confirmation.require(study.plan("Restore this study from the trash.").await?)?;
    execute(study.client, &steps, "Restored the study.").await
}

/// Returns the steps of a job, which for so few studies are executed directly. Fails if any study is protected.
async fn plan_steps(studies: &[Study<'_>], kind: JobKind) -> Result<Vec<Command>, HttpError> {
    let mut plan = jobs::Plan::default();
    for study in studies {
        plan.add(study.client, jobs::plan_request(kind), &study.scope)
            .await?;
    }
    plan.check_unblocked()?;
    if kind == JobKind::Delete
        && let Some((protected, _)) = plan
            .statuses()
            .find(|(status, _)| !status.retention_reason.is_empty())
    {
        let rows = describe_study(studies[0].client, &protected.scope).await?;
        let text = |field| {
            rows.first()
                .and_then(|row| row[field].as_str())
                .unwrap_or_default()
        };
        let message = format!(
            "no study was deleted, because “{}” of {} is protected: {}",
            text("description"),
            format_value(tags::PATIENT_NAME, text("name")),
            protected.retention_reason
        );
        return Err(HttpError::new(StatusCode::CONFLICT, message));
    }
    if plan.steps.is_empty() {
        return Err(HttpError::new(
            StatusCode::NOT_FOUND,
            "the study has no objects to which this applies",
        ));
    }
    Ok(plan.steps)
}

/// Returns one page of the statuses that `request` selects, as the rows that `to_rows` derives.
async fn list(
    state: &WebState,
    after: &str,
    request: v1::ExplainRetentionRequest,
    to_rows: fn(&v1::RetentionStatus) -> Vec<Value>,
) -> Result<(Vec<Value>, Option<String>), HttpError> {
    let request = v1::ExplainRetentionRequest {
        scope: state.gateway.tenant().to_string(),
        describe_patients: true,
        page_token: after.to_owned().into(),
        ..request
    };
    let page = state.gateway.client.call(request).await?;
    let next = String::from_utf8(page.next_page_token.into())
        .ok()
        .filter(|token| !token.is_empty());
    Ok((page.statuses.iter().flat_map(to_rows).collect(), next))
}

pub async fn trash(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let request = v1::ExplainRetentionRequest {
        trashed: true,
        ..Default::default()
    };
    let to_rows = |status: &v1::RetentionStatus| {
        let mut rows = patient_rows(status);
        for row in &mut rows {
            row["objects"] = status.trashed.into();
            row["deleted_by"] = status.deleted_by.as_str().into();
            row["deleted_at"] = time_text(status.deleted_millis).into();
            row["purge_at"] = time_text(status.purge_millis).into();
        }
        rows
    };
    let (rows, next) = list(
        &state,
        &query_value(query.as_deref(), "after"),
        request,
        to_rows,
    )
    .await?;
    Ok(Json(json!({"rows": rows, "next": next})))
}

/// Lists the legal holds. Those on the tenant and on patients precede the first page.
pub async fn holds(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let request = v1::ExplainRetentionRequest {
        held: true,
        ..Default::default()
    };
    let to_rows = |status: &v1::RetentionStatus| {
        let own_holds = status
            .holds
            .iter()
            .filter(|hold| hold.scope == status.scope);
        own_holds
            .flat_map(|hold| {
                patient_rows(status)
                    .into_iter()
                    .map(|row| with_hold(row, hold))
            })
            .collect()
    };
    let after = query_value(query.as_deref(), "after");
    let (mut rows, next) = list(&state, &after, request, to_rows).await?;
    if after.is_empty() {
        let mut holds = state.gateway.client.governance().overview().await?.holds;
        holds.retain(|hold| hold.scope == state.gateway.tenant().as_str());
        let to_row = |hold: &v1::HoldRecord| {
            let name = if hold.is_on_patient {
                "Future studies of a patient"
            } else {
                "The whole tenant"
            };
            with_hold(json!({"scope": hold.scope, "name": name}), hold)
        };
        rows.splice(0..0, holds.iter().map(to_row));
    }
    Ok(Json(json!({"rows": rows, "next": next})))
}

fn with_hold(mut row: Value, hold: &v1::HoldRecord) -> Value {
    row["hold"] = hold.name.as_str().into();
    row["placed_by"] = hold.placed_by.as_str().into();
    row["placed_at"] = time_text(hold.since_millis).into();
    row
}

#[derive(Deserialize)]
pub struct Emergency {
    patient: String,
    reason: String,
}

pub async fn request_emergency_access(
    State(state): State<WebState>,
    Change(Emergency { patient, reason }, _): Change<Emergency>,
) -> Outcome {
    let tenant = state.gateway.tenant().to_string();
    state
        .gateway
        .client
        .call(v1::EmergencyAccessRequest {
            tenant,
            patient,
            reason,
        })
        .await?;
    Ok(done(
        "You can view the studies of this patient for one hour.",
    ))
}
