//! The `media import` command, which stores the studies of an offline medium in the cluster.

use std::path::Path;

use pacsvault_cli_args::media::Import;
use pacsvault_media::import::{self, Comparison, Error, Options, Plan, Summary};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::report::{failure, trusted, unregistered, verification_progress};
use crate::{
    context::Context,
    failure::Failure,
    output::{Out, Report, counted, dry_run, remark, show, size_text},
};

pub(super) async fn run(context: &Context, args: Import) -> Result<(), Failure> {
    let client = context.connect()?;
    let options = Options {
        dir: args.from.dir.clone(),
        studies: args.study,
        replace: args.replace,
        allow_unknown: args.unregistered,
    };
    let failed = |error| import_failure(&options.dir, error);
    let import = import::Import::open(&client, &options).await.map_err(failed)?;
    let trusted = trusted(context, &args.from)?;
    let plan = import.plan(&trusted, &mut verification_progress(context.out)).await.map_err(failed)?;
    print_plan(context.out, &plan, &options);
    if !args.yes && !plan.is_empty() {
        remark(
            "note: the import also restores data that was deliberately deleted or erased after the export; pass \
             --study to import only some studies",
        );
        return dry_run(context.out);
    }

    let bar = context.out.bytes_bar(plan.size_bytes());
    let summary = plan.run(|size_bytes| bar.inc(size_bytes)).await.map_err(|error| {
        failed(error).hint("files that were already imported are kept; run the same command again to import the rest")
    })?;
    bar.finish_and_clear();
    context.out.print(&summary);
    Ok(())
}

fn print_plan(out: Out, plan: &Plan, options: &Options) {
    let rows = plan.comparisons().iter().map(|(study, Comparison { new, identical, conflicting })| {
        json!({"study": study.to_string(), "new": new, "identical": identical, "conflicting": conflicting})
    });
    show(out, &["study", "new", "identical", "conflicting"], rows);
    let conflicts: u64 = plan.comparisons().values().map(|comparison| comparison.conflicting).sum();
    if conflicts > 0 {
        let effect = if options.replace {
            "the cluster's content will be kept as an older version"
        } else {
            "the cluster's content stays current unless you pass --replace"
        };
        remark(format!(
            "warning: the cluster has different, possibly newer, content for {}; {effect}",
            counted(conflicts, "file")
        ));
    }
}

impl Report for Summary {
    fn json(&self) -> Value {
        json!({"done": true, "files": self.files, "bytes": self.bytes})
    }

    fn text(&self) -> String {
        format!("Imported {} ({})", counted(self.files, "file"), size_text(self.bytes))
    }
}

fn import_failure(dir: &Path, error: Error) -> Failure {
    let message = error.to_string();
    match error {
        Error::Request(error) => error.into(),
        Error::Medium(error) => failure(dir, &error),
        Error::OtherTenant { medium, .. } => Failure::usage(message).hint(format!("pass --tenant {medium}")),
        Error::NotInInventory(name) => unregistered(&name).hint(
            "pass --allow-unknown to rely on the receipts alone; they cannot show whether files, including \
             corrections, were removed from the medium",
        ),
        Error::StudyNotFound(_) => Failure::failed(ErrorCode::NotFound, message)
            .hint("run `pacsvault media list --study UID` to find the media that contain it"),
        Error::ReaderPanicked => Failure::failed(ErrorCode::Internal, message),
    }
}
