//! The protocol of a change: the server's plan first, and then its confirmation.
//!
//! A request without `If-Match` changes nothing. It receives status 428, the plan and its digest.
//! Repeating the request with that digest in `If-Match` makes the change. If the plan has `needs_override`,
//! the digest must be followed by `-override`.
//!
//! # Invariants
//!
//! The plan is computed again for the confirmation. If it differs, for example because the study now
//! belongs to another patient, nothing changes, and the response has status 412 and the new plan.

use std::{fmt::Display, str::FromStr};

use axum::{
    body::{HttpBody, to_bytes},
    extract::{FromRequest, Request},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use pacsvault_client::{
    Client,
    curation::{assignment::Assignment, patient::with_patient},
};
use pacsvault_model::{catalog::Command, wire::v1};
use pacsvault_net::budget;
use pacsvault_ports::peer::{ErrorCode, RequestError};
use pacsvault_web::response::Json;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::dicomweb::{
    response::{HttpError, bad_request},
    url::{parameter, parse_query},
};

/// The size limit of a request, which allows the attributes of about 20,000 imported files.
const BODY_BYTES_MAX: usize = 16 << 20;
/// The memory for a body and for its parsed form, as a multiple of its size.
const BODY_MEMORY_FACTOR: u64 = 4;

pub const PAGE_ROWS: usize = 100;
/// The columns of [`patient_rows`].
pub const PATIENT_COLUMNS: &[&str] = &[
    "name",
    "patient",
    "birth_date",
    "sex",
    "study_date",
    "description",
    "study",
    "objects",
];

/// The JSON body of a request, and the digest of the plan that the user has confirmed.
pub struct Change<T>(pub T, pub Confirmation);

pub struct Confirmation(Option<String>);

/// The effects of a change.
#[derive(Default)]
pub struct Plan {
    pub summary: String,
    /// The fields of `rows` to show.
    pub columns: &'static [&'static str],
    pub rows: Vec<Value>,
    pub details: Vec<String>,
    pub warnings: Vec<String>,
    pub assignment: Assignment,
}

/// The reason why a handler has not made its change.
pub enum Stop {
    Unconfirmed(StatusCode, Value),
    Failed(HttpError),
}

pub type Outcome = Result<Json, Stop>;

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Change<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpError> {
        let digest = request.headers().get(header::IF_MATCH);
        let digest = digest.map(|value| {
            String::from_utf8_lossy(value.as_bytes())
                .trim_matches('"')
                .to_owned()
        });
        let input = serde_json::from_slice(&read_body(request).await?)
            .map_err(|error| bad_request(format!("invalid request: {error}")))?;
        Ok(Self(input, Confirmation(digest)))
    }
}

impl Confirmation {
    /// Stops the handler unless the user has confirmed this plan.
    pub fn require(&self, mut plan: Plan) -> Result<(), Stop> {
        let needs_override = plan.assignment.is_contradiction;
        plan.warnings.extend(plan.assignment.differences);
        let mut plan = json!({
            "summary": plan.summary, "columns": plan.columns, "rows": plan.rows,
            "details": plan.details, "warnings": plan.warnings, "needs_override": needs_override,
        });
        let digest = blake3::hash(plan.to_string().as_bytes()).to_string();
        let suffix = if needs_override { "-override" } else { "" };
        let status = match &self.0 {
            Some(confirmed) if confirmed.strip_suffix(suffix) == Some(&digest) => return Ok(()),
            Some(_) => StatusCode::PRECONDITION_FAILED,
            None => StatusCode::PRECONDITION_REQUIRED,
        };
        plan["digest"] = digest.into();
        Err(Stop::Unconfirmed(status, plan))
    }
}

impl<E: Into<HttpError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl IntoResponse for Stop {
    fn into_response(self) -> Response {
        match self {
            Self::Unconfirmed(status, plan) => (status, Json(plan)).into_response(),
            Self::Failed(error) => error.into_response(),
        }
    }
}

/// Buffers a body, and charges it to the client's memory budget.
pub async fn read_body(request: Request) -> Result<Bytes, HttpError> {
    let size_bytes = request.body().size_hint().upper().unwrap_or(u64::MAX);
    let reservation = budget::reserve(BODY_MEMORY_FACTOR * size_bytes.min(BODY_BYTES_MAX as u64));
    reservation.await?.keep_for_request();
    to_bytes(request.into_body(), BODY_BYTES_MAX)
        .await
        .map_err(|error| bad_request(format!("cannot read the request body: {error}")))
}

pub fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, HttpError> {
    text.parse()
        .map_err(|error: T::Err| bad_request(error.to_string()))
}

/// Returns the query parameter `name`, or an empty string.
pub fn query_value(query: Option<&str>, name: &str) -> String {
    parameter(&parse_query(query), name)
        .unwrap_or_default()
        .to_owned()
}

/// Returns the page of a short list that starts at the position in the query parameter `after`.
pub fn page(query: Option<&str>, rows: impl ExactSizeIterator<Item = Value>) -> Value {
    let start: usize = query_value(query, "after").parse().unwrap_or(0);
    let next = Some(start.saturating_add(PAGE_ROWS)).filter(|next| *next < rows.len());
    json!({"rows": Vec::from_iter(rows.skip(start).take(PAGE_ROWS)), "next": next})
}

pub fn done(message: impl Into<String>) -> Json {
    Json(json!({"message": message.into()}))
}

/// Executes `commands`, or requests two-person approval for them if that is required.
pub async fn execute(client: &Client, commands: &[Command], message: &str) -> Outcome {
    match client.governance().execute(commands).await {
        Err(error) if error.code == ErrorCode::ApprovalRequired => {
            client.governance().request_approval(commands).await?;
            Ok(done(
                "Nothing has changed yet. Another operator must approve this within 24 hours.",
            ))
        }
        result => Ok(result.map(|()| done(message))?),
    }
}

/// Returns one row for each patient of a study. If the patients are unknown, there is one row.
pub fn patient_rows(status: &v1::RetentionStatus) -> Vec<Value> {
    let study = status.scope.split_once('/').map(|(_, name)| name);
    let row = json!({
        "scope": status.scope, "study": study, "objects": status.objects,
        "study_date": status.study_date, "description": status.description,
    });
    let unknown = status.patients.is_empty().then(v1::PatientSummary::default);
    let patients = status.patients.iter().chain(&unknown);
    patients
        .map(|patient| with_patient(row.clone(), patient))
        .collect()
}

/// Returns the [`patient_rows`] of the study `scope`.
pub async fn describe_study(
    client: &Client,
    scope: &impl ToString,
) -> Result<Vec<Value>, RequestError> {
    let request = v1::ExplainRetentionRequest {
        scope: scope.to_string(),
        describe_patients: true,
        ..Default::default()
    };
    Ok(client
        .call(request)
        .await?
        .statuses
        .iter()
        .flat_map(patient_rows)
        .collect())
}
