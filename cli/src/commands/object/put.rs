//! The `study put` and `object put` commands, which store files and directories.

use std::path::Path;

use pacsvault_model::ids::Collection;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_transfer::upload::{Options, Outcome, Stored, Summary, Upload};
use serde_json::json;

use super::transfer::TransferBar;
use crate::{
    context::Context,
    failure::{Exit, Failure},
    output::{Out, counted, failures, path_text, remark, size_text},
};

pub async fn run(context: &Context, options: Options) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    let upload = Upload::prepare(&options, |path, outcome| print_outcome(out, path, outcome))?;
    let bar = TransferBar(out.bytes_bar(upload.size_bytes()));
    let summary = upload.run(&client, &bar, |path, outcome| bar.0.suspend(|| print_outcome(out, path, outcome))).await;
    bar.0.finish_and_clear();
    print_summary(out, &summary?)
}

fn print_outcome(out: Out, path: &Path, outcome: Outcome) {
    match outcome {
        Outcome::Stored(stored) => print_stored(out, path, *stored),
        Outcome::Skipped(reason) => print_skipped(out, path, &reason),
        Outcome::Failed(error) => print_failure(out, path, &error.into()),
    }
}

fn print_skipped(out: Out, path: &Path, why: &str) {
    if out.json {
        out.value(&json!({"path": path_text(path), "skipped": why}));
    } else {
        remark(format!("Skipped {}: {why}", path_text(path)));
    }
}

fn print_failure(out: Out, path: &Path, failure: &Failure) {
    let unknown = failure.exit == Exit::Unknown;
    if out.json {
        let error = json!({
            "code": failure.code, "message": failure.message, "hint": failure.hint, "outcome_unknown": unknown,
        });
        out.value(&json!({"path": path_text(path), "error": error}));
    } else {
        remark(format!("{}: {failure}", path_text(path)));
    }
}

fn print_stored(out: Out, path: &Path, stored: Stored) {
    let Stored { output: acked, receipt_file: kept, supersedes, patient_mismatch: another_patient, notes } = stored;
    let receipt = &acked.receipt;
    let survives = failures(&receipt.durability);
    let value = json!({
        "path": path_text(path), "key": receipt.key.to_string(), "version": receipt.version.0, "size_bytes": receipt.size_bytes,
        "digest": receipt.digest.to_string(), "degraded": receipt.degraded, "survives": survives,
        "durability_target": receipt.durability_target.to_string(), "receipt": kept.as_ref().ok().and_then(|kept| Some(path_text(kept.as_deref()?))),
        "created": acked.created, "attempts": acked.attempts, "supersedes": supersedes.map(|version| version.0),
        "patient_mismatch": another_patient, "notes": notes,
    });
    out.either(&value, || {
        let again = if acked.created { "" } else { " (already stored)" };
        let degraded = if receipt.degraded {
            format!("  DEGRADED: below the durability target ({}) until repair completes", receipt.durability_target)
        } else {
            String::new()
        };
        let (key, version, size) = (&receipt.key, receipt.version, size_text(receipt.size_bytes));
        format!("{key} v{version}, {size}, failures tolerated: {}{again}{degraded}", survives.join("; "))
    });
    let path = path_text(path);
    if let Err(error) = kept {
        let failure = Failure::from(error);
        remark(format!("{path} was stored, but its receipt was not saved: {failure}"));
    }
    if out.json {
        return;
    }
    for note in notes {
        remark(format!("note: {path}: {note}"));
    }
    if let Some(before) = supersedes {
        let what = if receipt.key.is_instance() { "SOP Instance UID" } else { "name" };
        remark(format!(
            "warning: {path}: different content is already stored under the same {what}. This file was stored as \
             version {}, and the previous content remains available as version {before}",
            receipt.version
        ));
    }
    if another_patient {
        remark(mixed_text(&path, &receipt.key.collection()));
    }
}

fn mixed_text(path: &str, study: &Collection) -> String {
    format!(
        "warning: {path}: study {study} now contains instances of more than one patient; check the source of the files"
    )
}

fn print_summary(out: Out, summary: &Summary) -> Result<(), Failure> {
    let seconds = summary.elapsed.as_secs_f64();
    let Summary { files, bytes, already, superseding, degraded, skipped, failed, unknown, .. } = summary;
    let Summary { receipts_missing, mixed_studies, .. } = summary;
    let value = json!({"summary": {
        "files": files, "bytes": bytes, "seconds": seconds, "already_stored": already, "new_versions": superseding,
        "degraded": degraded, "skipped": skipped, "failed": failed, "outcome_unknown": unknown,
        "receipts_missing": receipts_missing, "patient_mismatches": mixed_studies,
    }});
    out.either(&value, || {
        let mut text = format!("Stored {} ({}) in {seconds:.1} s", counted(*files, "file"), size_text(*bytes));
        for (count, what) in [
            (already, "already stored"),
            (superseding, "stored as new versions of existing objects (retrieve older versions with --all-versions)"),
            (mixed_studies, "with a different patient than the rest of the study"),
            (degraded, "degraded"),
            (skipped, "skipped"),
            (failed, "FAILED"),
            (unknown, "with an unknown outcome"),
            (receipts_missing, "stored without saving a receipt"),
        ] {
            if *count > 0 {
                text.push_str(&format!("\n  {count} {what}"));
            }
        }
        text
    });
    if files + skipped + failed + unknown == 0 {
        remark("warning: no files were found");
    }
    match (failed, unknown) {
        (0, 0) if *receipts_missing > 0 => {
            let text = format!("cannot save {}; all files were stored", counted(*receipts_missing, "receipt"));
            Err(Failure::failed(ErrorCode::FileError, text)
                .hint("run `pacsvault receipt get KEY --out FILE` to get a new receipt"))
        }
        (0, 0) => Ok(()),
        (0, unknown) => {
            let failure = Failure::failed(
                ErrorCode::UnknownOutcome,
                format!("cannot confirm the write of {}", counted(*unknown, "file")),
            );
            let failure = failure.hint("run the same command again; files that are already stored are not duplicated");
            Err(Failure { exit: Exit::Unknown, ..failure })
        }
        (failed, unknown) => {
            let text = format!(
                "cannot store all files: {} failed, {unknown} with an unknown outcome",
                counted(*failed, "file")
            );
            let hint = "fix the errors listed above and run the same command again";
            Err(Failure::failed(ErrorCode::TransferIncomplete, text).hint(hint))
        }
    }
}
