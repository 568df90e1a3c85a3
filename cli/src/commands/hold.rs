//! The `hold` commands, which manage legal holds.

use pacsvault_cli_args::retention::Hold;
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    wire::v1,
};
use serde_json::{Value, json};

use super::shared::{
    destructive::execute_or_request_approval, retention_status::fetch_selected_statuses,
};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, print_records, report_done, report_dry_run, time_text},
};

/// The fields of [`hold_json`] that a table of legal holds shows.
pub const HOLD_FIELDS: [&str; 4] = ["name", "scope", "placed_by", "placed_at"];

pub fn hold_json(hold: &v1::HoldRecord) -> Value {
    json!({
        "name": hold.name,
        "scope": hold.scope,
        "placed_by": hold.placed_by,
        "placed_at": time_text(hold.since_millis),
    })
}

pub async fn run(context: &Context, command: Hold) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        Hold::List => print_records(
            out,
            &HOLD_FIELDS,
            client
                .governance()
                .overview()
                .await?
                .holds
                .iter()
                .map(hold_json),
        ),
        Hold::Place {
            name,
            selection,
            reason,
            dry_run,
        } => {
            let tenant_scope = selection.all.then(|| client.config().tenant.to_string());
            let statuses = fetch_selected_statuses(&client, selection).await?;
            let scopes = statuses
                .into_iter()
                .map(|status| status.scope)
                .chain(tenant_scope);
            for scope in scopes {
                if !dry_run {
                    let reason = reason.clone().unwrap_or_default();
                    client
                        .call(v1::PlaceHoldRequest {
                            scope: scope.clone(),
                            name: name.clone(),
                            reason,
                            patient: String::new(),
                        })
                        .await?;
                }
                out.print(&HoldPlaced {
                    name: &name,
                    scope: &scope,
                    dry_run,
                });
            }
        }
        Hold::Release { name, yes } => {
            let mut holds = client.governance().overview().await?.holds;
            holds.retain(|hold| hold.name == name);
            if holds.is_empty() {
                return Err(Failure::usage(format!(
                    "cannot release legal hold {name}: it does not exist"
                ))
                .with_hint("run `pacsvault hold list` to list legal holds"));
            }
            print_records(out, &HOLD_FIELDS, holds.iter().map(hold_json));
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

/// A legal hold that was placed, or that a dry run would place.
struct HoldPlaced<'a> {
    name: &'a str,
    scope: &'a str,
    dry_run: bool,
}

impl Report for HoldPlaced<'_> {
    fn json(&self) -> Value {
        json!({"name": self.name, "scope": self.scope, "done": !self.dry_run})
    }

    fn text(&self) -> String {
        let verb = if self.dry_run {
            "Would place"
        } else {
            "Placed"
        };
        format!("{verb} legal hold {} on {}", self.name, self.scope)
    }
}
