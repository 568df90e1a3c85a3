//! The DICOM and HL7 peers, and the callers that the gateways have refused.

use axum::extract::{RawQuery, State};
use pacsvault_client::{approvals::describe_command, cluster_config, peers};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    config::{Peer, Section},
    wire::v1::{self, GatewayTaskKind},
};
use pacsvault_web::response::Json;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::change::{Change, Outcome, Plan, execute, page, query_value};
use crate::dicomweb::{response::HttpError, state::WebState};

/// Returns one page of all systems, or those with the `name` in the query and all their failures.
pub async fn list(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let name = query_value(query.as_deref(), "name");
    let (systems, status) = peers::observe(&state.gateway.client, &name).await?;
    let mut response = page(query.as_deref(), systems.iter().map(peers::System::to_json));
    let defaults = Peer::default();
    let fields = defaults.fields().into_iter().map(|field| {
        json!({"name": field.name, "kind": field.kind, "description": field.description, "default": defaults.get(field.name)})
    });
    response["fields"] = fields.collect();
    response["silent_gateways"] = status.silent_gateways.into();
    Ok(Json(response))
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Operation {
    Add,
    Set,
    Remove,
}

#[derive(Deserialize)]
pub struct Edit {
    operation: Operation,
    name: String,
    #[serde(default)]
    settings: Map<String, Value>,
}

pub async fn change(
    State(state): State<WebState>,
    Change(edit, confirmation): Change<Edit>,
) -> Outcome {
    let client = &state.gateway.client;
    let name = &edit.name;
    let values = Vec::from_iter(edit.settings);
    let plan = cluster_config::plan(client, |draft| match edit.operation {
        Operation::Add => peers::add(draft, name, &values),
        Operation::Set => peers::set(draft, name, &values),
        Operation::Remove => peers::remove(draft, name),
    });
    let command = GovernanceCommand::ChangeConfig(plan.await?.change).into();
    confirmation.require(Plan {
        summary: "Change the configuration of all gateways.".to_owned(),
        details: describe_command(&command, &v1::Policy::default()),
        ..Plan::default()
    })?;
    execute(
        client,
        &[command],
        "Saved the change. The gateways use it within a few seconds.",
    )
    .await
}

#[derive(Deserialize)]
pub struct Echo {
    name: String,
}

pub async fn echo(
    State(state): State<WebState>,
    Change(Echo { name }, _): Change<Echo>,
) -> Outcome {
    let status = peers::ask_gateways(&state.gateway.client, GatewayTaskKind::Echo, &name).await?;
    let results = status
        .results
        .iter()
        .map(|result| match result.error.as_str() {
            "" => format!("{}: success", result.gateway),
            error => format!("{}: {error}", result.gateway),
        });
    let silent = status
        .silent_gateways
        .iter()
        .map(|gateway| format!("{gateway}: the gateway did not respond"));
    let message = format!("The results of a C-ECHO from each gateway to {name}:");
    Ok(Json(
        json!({"message": message, "details": Vec::from_iter(results.chain(silent))}),
    ))
}
