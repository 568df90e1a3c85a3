//! The `hold` commands, which manage legal holds.

use pacsvault_cli_args::retention::Hold;
use pacsvault_model::{
    catalog::{Command, command::Govern},
    wire::v1,
};
use serde_json::{Value, json};

use super::shared::{destructive::destroy, retention_status::reached};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, done, dry_run, show, time_text},
};

pub const HOLD_FIELDS: [&str; 4] = ["name", "scope", "placed_by", "placed_at"];

pub fn hold_value(hold: &v1::HoldRecord) -> Value {
    json!({"name": hold.name, "scope": hold.scope, "placed_by": hold.placed_by, "placed_at": time_text(hold.since_millis)})
}

pub async fn run(context: &Context, command: Hold) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    match command {
        Hold::List => show(out, &HOLD_FIELDS, client.governance().overview().await?.holds.iter().map(hold_value)),
        Hold::Place { name, reach, reason, dry_run } => {
            let tenant = reach.all.then(|| client.config().tenant.to_string());
            for extent in reached(&client, reach).await?.into_iter().map(|one| one.scope).chain(tenant) {
                if !dry_run {
                    let reason = reason.clone().unwrap_or_default();
                    client.call(v1::PlaceHoldRequest { scope: extent.clone(), name: name.clone(), reason }).await?;
                }
                out.print(&HoldPlaced { name: &name, scope: &extent, dry_run });
            }
        }
        Hold::Release { name, yes } => {
            let mut holds = client.governance().overview().await?.holds;
            holds.retain(|hold| hold.name == name);
            if holds.is_empty() {
                return Err(Failure::usage(format!("cannot release legal hold {name}: it does not exist"))
                    .hint("run `pacsvault hold list` to list legal holds"));
            }
            show(out, &HOLD_FIELDS, holds.iter().map(hold_value));
            if !yes {
                return dry_run(out);
            }
            let release = |hold: v1::HoldRecord| Some(Govern::Release(hold.scope.parse().ok()?, hold.name).into());
            destroy(context, &client, &holds.into_iter().filter_map(release).collect::<Vec<Command>>()).await?;
            return done(out, format!("\nReleased legal hold {name}."));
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
        let verb = if self.dry_run { "Would place" } else { "Placed" };
        format!("{verb} legal hold {} on {}", self.name, self.scope)
    }
}
