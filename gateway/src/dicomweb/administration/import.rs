//! Imports outside studies from the user's computer.
//!
//! The browser does not parse DICOM. It sends the start of each file to [`read_header`], the results to
//! [`preview`] and [`begin`], and then each complete file to [`store`].

use std::{collections::BTreeMap, io};

use axum::{
    body::Body,
    extract::{RawQuery, Request, State},
};
use futures::TryStreamExt;
use pacsvault_client::curation::{
    import::Import,
    patient::{patient_text, summary_of},
};
use pacsvault_dicom::{
    Attribute, Error, Patient, correction::is_correctable, read, read_start, tags,
};
use pacsvault_model::config::check_issuer;
use pacsvault_net::budget;
use pacsvault_ports::peer::RequestError;
use pacsvault_web::response::Json;
use serde::Deserialize;
use serde_json::json;

use super::change::{Change, Outcome, Plan, Stop, parse, query_value, read_body};
use crate::{
    dicomweb::{response::bad_request, state::WebState},
    ingest::{Hold, IngestOptions, ingest},
};

const COLUMNS: &[&str] = &[
    "name",
    "patient",
    "birth_date",
    "study_date",
    "description",
    "instances",
    "already_stored",
];

/// A result of [`read_header`].
#[derive(Deserialize)]
struct Instance {
    study: String,
    attributes: BTreeMap<u32, String>,
}

#[derive(Deserialize)]
pub struct Files {
    instances: Vec<Instance>,
    /// The issuer of the patient IDs that have none.
    #[serde(default)]
    issuer: String,
    /// The local patient to whom the studies are assigned, or empty.
    #[serde(default)]
    patient: String,
}

/// Returns the patient and study attributes of a file, or the reason why it is not an instance.
pub async fn read_header(State(state): State<WebState>, request: Request) -> Outcome {
    let start = read_body(request).await?;
    state
        .gateway
        .check_write_access(state.gateway.tenant())
        .await?;
    let parse_header =
        move || read_start(&start).map_or_else(|| read(&start[..], start.len() as u64), Ok);
    match budget::run_parser(parse_header).await {
        Ok(header) => {
            let attributes = header
                .attributes
                .into_iter()
                .map(|Attribute { tag, value }| (tag, value));
            let needed = attributes
                .filter(|(tag, _)| is_correctable(*tag) || *tag == tags::SOP_INSTANCE_UID);
            Ok(Json(
                json!({"study": header.study.as_str(), "attributes": BTreeMap::from_iter(needed)}),
            ))
        }
        Err(error @ (Error::NotDicom { .. } | Error::MediaDirectory)) => {
            Ok(Json(json!({"ignored": error.to_string()})))
        }
        Err(error) => Err(bad_request(error.to_string()).into()),
    }
}

async fn compare(state: &WebState, files: Vec<Instance>, issuer: &str) -> Result<Import, Stop> {
    let mut instances = Vec::new();
    for Instance { study, attributes } in files {
        let attributes = attributes
            .into_iter()
            .map(|(tag, value)| Attribute { tag, value });
        instances.push((parse(&study)?, attributes.collect()));
    }
    Ok(Import::preview(&state.gateway.client, instances, issuer).await?)
}

pub async fn preview(State(state): State<WebState>, Change(files, _): Change<Files>) -> Outcome {
    Ok(Json(
        json!({"rows": compare(&state, files.instances, "").await?.rows}),
    ))
}

/// Checks the choice of the patient, and prepares the archive for the files. Returns the instances to
/// skip, because a copy on a CD must not replace the archived original.
pub async fn begin(
    State(state): State<WebState>,
    Change(files, confirmation): Change<Files>,
) -> Outcome {
    let client = &state.gateway.client;
    let import = compare(&state, files.instances, &files.issuer).await?;
    let plan = |summary| Plan {
        summary,
        columns: COLUMNS,
        rows: import.rows.clone(),
        ..Plan::default()
    };
    if !files.patient.is_empty() {
        let (values, assignment) = import.local_patient(client, &files.patient).await?;
        let target = patient_text(&summary_of(Patient::from_attributes(&values).as_ref()));
        confirmation.require(Plan {
            assignment,
            ..plan(format!(
                "Import these studies, and assign them to {target}."
            ))
        })?;
        import.assign(client, &values).await?;
    } else if !files.issuer.is_empty() {
        import.check_own_ids()?;
        confirmation.require(plan(
            "Import these studies with their own patient IDs.".to_owned(),
        ))?;
    } else {
        return Err(bad_request(
            "choose a local patient, or name the institution that issued the patient IDs",
        )
        .into());
    }
    Ok(Json(json!({"skip": import.stored_instances})))
}

/// Stores one file. The query parameter `issuer` must be the one that was passed to [`begin`].
pub async fn store(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Outcome {
    let issuer = query_value(query.as_deref(), "issuer");
    check_issuer(&issuer).map_err(bad_request)?;
    let gateway = &state.gateway;
    gateway.check_write_access(gateway.tenant()).await?;
    let options = IngestOptions {
        peer: &gateway.config().unlisted_peer(gateway.tenant()),
        expected_study: None,
        command: None,
        default_issuer: &issuer,
        may_reject: false,
        hold: Hold::begin(),
    };
    let file = body.into_data_stream().map_err(io::Error::other);
    let accepted = ingest(gateway, file, options)
        .await
        .map_err(RequestError::from)?;
    gateway.client.coordinator().flush().await;
    let is_pending = !accepted.output.receipt.key.is_instance();
    Ok(Json(json!({"pending": is_pending})))
}
