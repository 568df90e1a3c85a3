//! The audit records of a study or a patient.

use std::collections::BTreeMap;

use axum::extract::{RawQuery, State};
use pacsvault_client::audit::{DISCLOSURE_ACTIONS, add_table_details, history_json};
use pacsvault_model::{ids::ObjectScope, wire::v1};
use pacsvault_web::response::Json;
use serde_json::json;

use super::change::{PAGE_ROWS, describe_study, parse, query_value};
use crate::dicomweb::{
    response::{HttpError, bad_request},
    state::WebState,
};

/// Returns one page of the records of the `study` or the `patient` in the query, oldest first. Without
/// the parameter `all`, it has only the records that disclose data.
pub async fn list(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let client = &state.gateway.client;
    let tenant = state.gateway.tenant();
    let value = |name| query_value(query.as_deref(), name).trim().to_owned();
    let mut scopes = Vec::new();
    if !value("study").is_empty() {
        scopes.push(ObjectScope::for_study(tenant, parse(&value("study"))?).to_string());
    } else if !value("patient").is_empty() {
        let request = v1::ExplainRetentionRequest {
            scope: tenant.to_string(),
            patient: value("patient"),
            ..Default::default()
        };
        client
            .governance()
            .explain_retention(request, |status| scopes.push(status.scope))
            .await?;
    } else {
        return Err(bad_request("specify a patient or a study"));
    }
    let shows_all = !value("all").is_empty();
    let _page_memory = crate::listing::reserve_page().await?;
    // Each study contributes enough records to fill the page, so the first ones of all are complete.
    let mut rows = BTreeMap::new();
    for scope in scopes {
        let study = describe_study(client, &scope)
            .await?
            .into_iter()
            .next()
            .unwrap_or_default();
        let mut request = v1::ReadAuditLogRequest {
            scope: scope.clone(),
            from: value("after").parse().unwrap_or(0),
            include_phi: true,
            ..Default::default()
        };
        let mut row_count = 0;
        while row_count <= PAGE_ROWS && request.size != Some(request.from) {
            for line in client.audit_log().read_page(&mut request).await?.lines {
                let mut row = history_json(&scope, line)?;
                if shows_all
                    || DISCLOSURE_ACTIONS
                        .iter()
                        .any(|action| row["action"] == *action)
                {
                    add_table_details(&mut row);
                    row["study"] = json!(scope.rsplit('/').next());
                    for field in ["name", "study_date", "description"] {
                        row[field] = study[field].clone();
                    }
                    rows.insert(row["number"].as_u64(), row);
                    row_count += 1;
                }
            }
        }
        rows = rows.into_iter().take(PAGE_ROWS + 1).collect();
    }
    let next = rows.keys().nth(PAGE_ROWS);
    Ok(Json(
        json!({"rows": Vec::from_iter(rows.values().take(PAGE_ROWS)), "next": next}),
    ))
}
