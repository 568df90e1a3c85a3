//! The `exchange media import` command, which stores the studies of an offline medium in the cluster.

use std::path::Path;

use pacsvault_cli_args::media::Import;
use pacsvault_media::import::{self, Comparison, Error, Options, Plan, Summary};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::report::{medium_failure, not_in_inventory, read_trusted_cas, verification_progress};
use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, count_text, eprint_line, print_records, report_dry_run, size_text},
};

pub(super) async fn run(context: &Context, args: Import) -> Result<(), Failure> {
    let client = context.connect()?;
    let options = Options {
        dir: args.medium.dir.clone(),
        studies: args.study,
        replace: args.replace,
        allow_unknown: args.allow_unknown,
    };
    let to_failure = |error| import_failure(&options.dir, error);
    let import = import::Import::open(&client, &options)
        .await
        .map_err(to_failure)?;
    let trusted_cas = read_trusted_cas(context, &args.medium)?;
    let plan = import
        .plan(&trusted_cas, &mut verification_progress(context.out))
        .await
        .map_err(to_failure)?;
    print_plan(context.out, &plan, &options);
    if !args.yes && !plan.is_empty() {
        eprint_line(
            "note: the import also restores data that was deliberately deleted after \
             the export; pass --study to import only some studies",
        );
        return report_dry_run(context.out);
    }

    let bar = context.out.bytes_bar(plan.size_bytes());
    let summary = plan
        .run(|size_bytes| bar.inc(size_bytes))
        .await
        .map_err(|error| {
            to_failure(error).with_hint(
                "files that were already imported are kept; run the same command again to import \
                 the rest",
            )
        })?;
    bar.finish_and_clear();
    context.out.print(&summary);
    if summary.rejected > 0 && !context.out.json {
        eprint_line(format!(
            "note: skipped {}; to import them, run `pacsvault study reinstate UID` and then this \
             command again",
            count_text(summary.rejected, "rejected instance")
        ));
    }
    Ok(())
}

fn print_plan(out: Output, plan: &Plan, options: &Options) {
    let rows = plan.comparisons().iter().map(|(study, Comparison { new, identical, conflicting })| {
        json!({"study": study.to_string(), "new": new, "identical": identical, "conflicting": conflicting})
    });
    print_records(out, &["study", "new", "identical", "conflicting"], rows);
    let conflicts: u64 = plan
        .comparisons()
        .values()
        .map(|comparison| comparison.conflicting)
        .sum();
    if conflicts > 0 {
        let effect = if options.replace {
            "the cluster's content will be kept as an older version"
        } else {
            "the cluster's content stays current unless you pass --replace"
        };
        eprint_line(format!(
            "warning: the cluster has different, possibly newer, content for {}; {effect}",
            count_text(conflicts, "file")
        ));
    }
}

impl Report for Summary {
    fn json(&self) -> Value {
        json!({"done": true, "files": self.files, "bytes": self.bytes, "rejected": self.rejected})
    }

    fn text(&self) -> String {
        format!(
            "Imported {} ({})",
            count_text(self.files, "file"),
            size_text(self.bytes)
        )
    }
}

fn import_failure(dir: &Path, error: Error) -> Failure {
    let message = error.to_string();
    match error {
        Error::Request(error) => error.into(),
        Error::Medium(error) => medium_failure(dir, &error),
        Error::OtherTenant { medium, .. } => {
            Failure::usage(message).with_hint(format!("pass --tenant {medium}"))
        }
        Error::NotInInventory(name) => not_in_inventory(&name).with_hint(
            "pass --allow-unknown to rely on the receipts alone; they cannot show whether files, \
             including corrections, were removed from the medium",
        ),
        Error::EditedFilesUnverified(_) => Failure::new(ErrorCode::VerificationFailed, message)
            .with_hint(
                "if you trust the medium, store its data/DICOM directory with `pacsvault study \
                 put`",
            ),
        Error::StudyNotFound(_) => Failure::new(ErrorCode::NotFound, message).with_hint(
            "run `pacsvault exchange media list --study UID` to find the media that contain it",
        ),
        Error::ReaderPanicked => Failure::new(ErrorCode::Internal, message),
    }
}
