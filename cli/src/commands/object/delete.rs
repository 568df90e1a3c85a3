//! The `study delete` and `object delete` commands.

use pacsvault_cli_args::Rm;
use pacsvault_model::ids::{ObjectKey, VersionNumber};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::{Value, json};

use crate::{
    commands::shared::destructive::request_deletion,
    context::Context,
    failure::Failure,
    output::{Report, counted},
    resolve::object::{all_of, named},
};

/// Deletes through the log.
pub async fn run(context: &Context, args: Rm) -> Result<(), Failure> {
    let client = context.connect()?;
    let text = args.object;
    let keys: Vec<ObjectKey> = match named(&text, &client.config().tenant)? {
        Ok(key) => vec![key],
        Err(_) if args.number.is_some() => return Err(Failure::usage("--version requires the key of a single object")),
        Err(scope) => all_of(&client, (&text, &scope)).await?.into_iter().map(|sealed| sealed.key()).collect(),
    };
    if !args.yes {
        let what = if keys.len() == 1 { keys[0].to_string() } else { counted(keys.len(), "object") };
        return Err(
            Failure::usage(format!("deleting {what} requires confirmation")).hint("run the command again with --yes")
        );
    }
    let mut deleted = 0_u64;
    for (at, key) in keys.iter().enumerate() {
        let versions = client.delete(key.clone(), args.number.map(VersionNumber)).await;
        if versions.as_ref().is_err_and(|fault| fault.code == ErrorCode::ApprovalRequired) {
            return request_deletion(context, &client, &keys[at..], args.number.map(VersionNumber)).await;
        }
        // A delete of unknown outcome that is repeated finds nothing: both mean that it is gone.
        let versions = versions.map_err(|fault| {
            let unknown = fault.class == Class::Unknown;
            let failure = Failure::from(fault);
            if unknown { failure.hint("run the same command again; repeating a deletion is safe") } else { failure }
        })?;
        deleted += versions.len() as u64;
        context.out.print(&ObjectDeleted { key, versions: &versions });
    }
    context.out.print_notice(&DeletionSummary { versions: deleted });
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
        let list: Vec<String> = self.versions.iter().map(|version| format!("v{}", version.0)).collect();
        format!("Deleted {} {}", self.key, list.join(" "))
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
        "note: run `pacsvault trash list` to see how long deleted data remains restorable; it uses disk space until \
         it is purged"
            .to_owned()
    }
}
