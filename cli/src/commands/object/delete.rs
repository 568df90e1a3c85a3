//! The `study delete` and `object delete` commands.

use pacsvault_cli_args::ObjectDelete;
use pacsvault_model::ids::{ObjectKey, VersionNumber};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::{Value, json};

use crate::{
    commands::shared::destructive::request_deletion,
    context::Context,
    failure::Failure,
    output::{Report, count_text},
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
        return Err(
            Failure::usage(format!("deleting {description} requires confirmation"))
                .with_hint("run the command again with --yes"),
        );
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
        "note: run `pacsvault trash list` to see how long deleted data remains restorable; it uses \
         disk space until it is purged"
            .to_owned()
    }
}
