//! The `hold` commands, which manage legal holds.

use pacsvault_cli_args::retention::{Hold, ScopeSelection};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::shared::{
    destructive::execute_or_request_approval,
    retention_status::{fetch_patient_statuses, fetch_selected_statuses},
};
use crate::commands::shared::study_names::{StudyNames, print_study_records, with_study};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, print_records, report_done, report_dry_run, time_text},
};

/// The fields of [`hold_json`] that a table of legal holds shows.
pub const HOLD_FIELDS: [&str; 5] = ["name", "scope", "placed_by", "placed_at", "on_patient"];

pub fn hold_json(hold: &v1::HoldRecord) -> Value {
    json!({
        "name": hold.name,
        "scope": hold.scope,
        "placed_by": hold.placed_by,
        "placed_at": time_text(hold.since_millis),
        "on_patient": hold.is_on_patient,
    })
}

pub async fn run(context: &Context, command: Hold) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        Hold::List => {
            print_study_records(
                out,
                &client,
                &HOLD_FIELDS,
                client
                    .governance()
                    .overview()
                    .await?
                    .holds
                    .iter()
                    .map(hold_json),
            )
            .await
        }
        Hold::Place {
            name,
            selection,
            reason,
            dry_run,
        } => {
            let request = v1::PlaceHoldRequest {
                name,
                reason: reason.unwrap_or_default(),
                ..v1::PlaceHoldRequest::default()
            };
            return match selection.patient {
                Some(patient) => hold_patient(context, &client, request, patient, dry_run).await,
                None => hold_scopes(context, &client, request, selection, dry_run).await,
            };
        }
        Hold::Release { name, yes } => {
            let mut holds = client.governance().overview().await?.holds;
            holds.retain(|hold| hold.name == name);
            if holds.is_empty() {
                return Err(Failure::usage(format!(
                    "cannot release legal hold {name}: it does not exist"
                ))
                .with_hint("run `pacsvault retention hold list` to list legal holds"));
            }
            print_study_records(out, &client, &HOLD_FIELDS, holds.iter().map(hold_json)).await;
            if !yes {
                return report_dry_run(out);
            }
            let release = |hold: v1::HoldRecord| {
                Some(GovernanceCommand::Release(hold.scope.parse().ok()?, hold.name).into())
            };
            execute_or_request_approval(
                context,
                &client,
                &holds
                    .into_iter()
                    .filter_map(release)
                    .collect::<Vec<Command>>(),
            )
            .await?;
            return report_done(out, format!("\nReleased legal hold {name}."));
        }
    }
    Ok(())
}

/// Places the hold in `request` on each selected study or bucket, or on the tenant.
async fn hold_scopes(
    context: &Context,
    client: &Client,
    request: v1::PlaceHoldRequest,
    selection: ScopeSelection,
    dry_run: bool,
) -> Result<(), Failure> {
    let tenant_scope = selection.all.then(|| client.config().tenant.to_string());
    let statuses = fetch_selected_statuses(client, selection).await?;
    let names = StudyNames::load(
        context.out,
        client,
        statuses.iter().map(|status| status.scope.as_str()),
    )
    .await;
    let scopes = statuses.into_iter().map(|status| status.scope);
    for scope in scopes.chain(tenant_scope) {
        let request = v1::PlaceHoldRequest {
            scope,
            ..request.clone()
        };
        if !dry_run {
            client.call(request.clone()).await?;
        }
        context.out.print(&HoldPlaced {
            request: &request,
            target: names.describe(&request.scope),
            dry_run,
        });
    }
    Ok(())
}

/// Places the hold in `request` on a patient, and lists the studies that it covers now.
async fn hold_patient(
    context: &Context,
    client: &Client,
    request: v1::PlaceHoldRequest,
    patient: String,
    dry_run: bool,
) -> Result<(), Failure> {
    let statuses = match fetch_patient_statuses(client, patient.clone()).await {
        // A patient who has no studies yet can be held, but only with an explicit issuer.
        Err(failure) if failure.code == ErrorCode::NotFound && patient.contains('@') => Vec::new(),
        Err(failure) if failure.code == ErrorCode::NotFound => {
            return Err(failure.with_hint(
                "to hold the future studies of a patient who has none yet, specify ID@ISSUER, or \
                 ID@ for a patient without an issuer",
            ));
        }
        result => result?,
    };
    let request = v1::PlaceHoldRequest {
        scope: client.config().tenant.to_string(),
        patient,
        ..request
    };
    if !dry_run {
        client.call(request.clone()).await?;
    }
    let out = context.out;
    let to_row =
        |status: &v1::RetentionStatus| with_study(json!({"study": status.scope}), status, out);
    print_records(
        out,
        &["study", "patients", "study_date", "description"],
        statuses.iter().map(to_row),
    );
    out.print(&HoldPlaced {
        request: &request,
        target: format!(
            "all present and future studies of patient {}",
            request.patient
        ),
        dry_run,
    });
    Ok(())
}

/// A legal hold that was placed, or that a dry run would place.
struct HoldPlaced<'a> {
    request: &'a v1::PlaceHoldRequest,
    target: String,
    dry_run: bool,
}

impl Report for HoldPlaced<'_> {
    fn json(&self) -> Value {
        json!({
            "name": self.request.name,
            "scope": self.request.scope,
            "on_patient": !self.request.patient.is_empty(),
            "done": !self.dry_run,
        })
    }

    fn text(&self) -> String {
        let verb = if self.dry_run {
            "Would place"
        } else {
            "Placed"
        };
        format!("{verb} legal hold {} on {}", self.request.name, self.target)
    }
}
