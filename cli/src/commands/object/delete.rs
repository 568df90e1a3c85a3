//! The `study delete` and `object delete` commands.

use pacsvault_cli_args::ObjectDelete;
use pacsvault_client::Client;
use pacsvault_client::jobs::plan_request;
use pacsvault_model::{
    ids::{ObjectKey, VersionNumber},
    wire::v1::JobKind,
};
use pacsvault_ports::peer::{Class, ErrorCode, ListScope};
use serde_json::{Value, json};

use crate::commands::shared::study_names::StudyNames;
use crate::{
    commands::shared::{
        destructive::{execute_or_request_approval, request_deletion},
        jobs,
    },
    context::Context,
    failure::Failure,
    output::{Report, count_text, report_done},
    resolve::object::{Selection, list_nonempty, parse_selection},
};

/// Deletes one object, or every object in a study or bucket.
pub async fn run(context: &Context, args: ObjectDelete) -> Result<(), Failure> {
    let client = context.connect()?;
    let text = args.object;
    let keys: Vec<ObjectKey> = match parse_selection(&text, &client.config().tenant)? {
        Selection::Object(key) => vec![key],
        Selection::Collection(_) if args.version_number.is_some() => {
            return Err(Failure::usage(
                "--version requires the key of a single object",
            ));
        }
        Selection::Collection(ListScope::Study(_)) => {
            return delete_study(context, &client, text, args.yes).await;
        }
        Selection::Collection(scope) => list_nonempty(&client, &text, &scope)
            .await?
            .into_iter()
            .map(|version| version.key())
            .collect(),
    };
    if !args.yes {
        let description = if keys.len() == 1 {
            keys[0].to_string()
        } else {
            count_text(keys.len(), "object")
        };
        return Err(confirmation_required(&description));
    }
    let mut deleted_count = 0_u64;
    for (index, key) in keys.iter().enumerate() {
        let result = client
            .delete(key.clone(), args.version_number.map(VersionNumber))
            .await;
        if result
            .as_ref()
            .is_err_and(|error| error.code == ErrorCode::ApprovalRequired)
        {
            return request_deletion(
                context,
                &client,
                &keys[index..],
                args.version_number.map(VersionNumber),
            )
            .await;
        }
        // A deletion with an unknown outcome is safe to repeat. If the first attempt succeeded, the
        // second finds nothing to delete.
        let versions = result.map_err(|error| {
            let is_outcome_unknown = error.class == Class::Unknown;
            let failure = Failure::from(error);
            if is_outcome_unknown {
                failure.with_hint("run the same command again; repeating a deletion is safe")
            } else {
                failure
            }
        })?;
        deleted_count += versions.len() as u64;
        context.out.print(&ObjectDeleted {
            key,
            versions: &versions,
        });
    }
    context.out.print_notice(&DeletionSummary {
        versions: deleted_count,
    });
    Ok(())
}

/// A single command deletes a study, so this needs no job.
async fn delete_study(
    context: &Context,
    client: &Client,
    study: String,
    yes: bool,
) -> Result<(), Failure> {
    let plan = jobs::fetch_plan(
        client,
        plan_request(JobKind::Delete),
        std::slice::from_ref(&study),
        None,
    )
    .await?;
    let objects = count_text(
        plan.statuses()
            .map(|(status, _)| status.objects)
            .sum::<u64>(),
        "object",
    );
    let name = StudyNames::load(context.out, client, [study.as_str()])
        .await
        .describe(&study);
    if !yes {
        if !context.out.json {
            context
                .out
                .print_line(format!("This would delete the study {name}."));
        }
        return Err(confirmation_required(&objects));
    }
    execute_or_request_approval(context, client, &plan.steps).await?;
    let message = format!(
        "Deleted study {name} with {objects}. Run `pacsvault retention trash list` to see how long it \
         remains restorable."
    );
    report_done(context.out, message)
}

fn confirmation_required(description: &str) -> Failure {
    Failure::usage(format!("deleting {description} requires confirmation"))
        .with_hint("run the command again with --yes")
}

struct ObjectDeleted<'a> {
    key: &'a ObjectKey,
    versions: &'a [VersionNumber],
}

impl Report for ObjectDeleted<'_> {
    fn json(&self) -> Value {
        let numbers: Vec<u32> = self.versions.iter().map(|version| version.0).collect();
        json!({"key": self.key.to_string(), "versions": numbers})
    }

    fn text(&self) -> String {
        if self.versions.is_empty() {
            return format!("{} was already deleted", self.key);
        }
        let labels: Vec<String> = self
            .versions
            .iter()
            .map(|version| format!("v{}", version.0))
            .collect();
        format!("Deleted {} {}", self.key, labels.join(" "))
    }
}

struct DeletionSummary {
    versions: u64,
}

impl Report for DeletionSummary {
    fn json(&self) -> Value {
        json!({"summary": {"versions": self.versions}})
    }

    fn text(&self) -> String {
        "note: run `pacsvault retention trash list` to see how long deleted data remains restorable; it uses \
         disk space until it is purged"
            .to_owned()
    }
}
