//! The `study put` and `object put` commands, which store files and directories.

use std::{collections::BTreeSet, path::Path};

use pacsvault_model::ids::Collection;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_transfer::upload::{Options, Outcome, Stored, Summary, Upload};
use serde_json::{Value, json};

use super::transfer::{Studies, TransferBar};
use crate::{
    context::Context,
    failure::{ExitStatus, Failure},
    output::{Output, Report, count_text, eprint_line, failures, path_text, size_text},
};

/// With more jobs, huge pages would multiply the memory of an upload of small files.
const HUGE_PAGE_JOBS_MAX: u16 = 16;

pub async fn run(context: &Context, options: Options) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    if options.jobs > HUGE_PAGE_JOBS_MAX {
        pacsvault_runtime::allocator::disable_huge_pages();
    }
    let upload = Upload::prepare(&options)?;
    let bar = TransferBar(out.bytes_bar(upload.size_bytes()));
    let mut studies = Studies::default();
    let mut guarantees = BTreeSet::new();
    let summary = upload
        .run(&client, &bar, |path, outcome| {
            if let Outcome::Stored(stored) = &outcome
                && studies.add(&stored.output.receipt.key)
            {
                guarantees.insert(failures(&stored.output.receipt.durability).join("; "));
            }
            bar.0.suspend(|| print_outcome(out, path, outcome))
        })
        .await;
    bar.0.finish_and_clear();
    let summary = summary?;
    out.print(&summary);
    studies.print(out, &client).await;
    if !out.json && !guarantees.is_empty() {
        out.print_line(format!(
            "Failures tolerated: {}",
            Vec::from_iter(guarantees).join(", or ")
        ));
    }
    check_complete(&summary)
}

fn print_outcome(out: Output, path: &Path, outcome: Outcome) {
    match outcome {
        Outcome::Stored(stored) => print_stored(out, path, *stored),
        Outcome::Skipped(reason) => out.print_notice(&FileSkipped {
            path,
            reason: &reason,
        }),
        Outcome::Failed(error) => out.print_notice(&UploadFailure {
            path,
            failure: error.into(),
        }),
    }
}

fn print_stored(out: Output, path: &Path, stored: Stored) {
    if out.json || !stored.output.receipt.key.is_instance() {
        out.print(&FileStored::new(path, &stored));
    }
    let Stored {
        output,
        receipt_file,
        supersedes,
        patient_mismatch,
        notes,
        ..
    } = stored;
    let receipt = &output.receipt;
    let path = path_text(path);
    if let Err(error) = receipt_file {
        let failure = Failure::from(error);
        eprint_line(format!(
            "{path} was stored, but its receipt was not saved: {failure}"
        ));
    }
    if out.json {
        return;
    }
    for note in notes {
        eprint_line(format!("note: {path}: {note}"));
    }
    if let Some(previous_version) = supersedes {
        let identifier = if receipt.key.is_instance() {
            "SOP Instance UID"
        } else {
            "name"
        };
        eprint_line(format!(
            "warning: {path}: different content is already stored under the same {identifier}. \
             This file was stored as version {}, and the previous content remains available as \
             version {previous_version}",
            receipt.version
        ));
    }
    if patient_mismatch {
        eprint_line(patient_mismatch_warning(&path, &receipt.key.collection()));
    }
}

fn patient_mismatch_warning(path: &str, study: &Collection) -> String {
    format!(
        "warning: {path}: study {study} now contains instances of more than one patient; check \
         the source of the files"
    )
}

/// Succeeds only if no write failed or has an unknown outcome, and every receipt was saved.
fn check_complete(summary: &Summary) -> Result<(), Failure> {
    let Summary {
        files,
        skipped,
        failed,
        unknown,
        receipts_missing,
        ..
    } = summary;
    if files + skipped + failed + unknown == 0 {
        eprint_line("warning: no files were found");
    }
    match (failed, unknown) {
        (0, 0) if *receipts_missing > 0 => {
            let text = format!(
                "cannot save {}; all files were stored",
                count_text(*receipts_missing, "receipt")
            );
            Err(Failure::new(ErrorCode::FileError, text).with_hint(
                "run `pacsvault object receipt get KEY --out FILE` to get a new receipt",
            ))
        }
        (0, 0) => Ok(()),
        (0, unknown) => {
            let failure = Failure::new(
                ErrorCode::UnknownOutcome,
                format!(
                    "cannot confirm the write of {}",
                    count_text(*unknown, "file")
                ),
            );
            let failure = failure.with_hint(
                "run the same command again; files that are already stored are not duplicated",
            );
            Err(Failure {
                exit: ExitStatus::Unknown,
                ..failure
            })
        }
        (failed, unknown) => {
            let text = format!(
                "cannot store all files: {} failed, {unknown} with an unknown outcome",
                count_text(*failed, "file")
            );
            let hint = "fix the errors listed above and run the same command again";
            Err(Failure::new(ErrorCode::TransferIncomplete, text).with_hint(hint))
        }
    }
}

struct FileStored<'a> {
    path: &'a Path,
    stored: &'a Stored,
    /// The failures that the stored object tolerates.
    tolerated_failures: Vec<String>,
}

impl<'a> FileStored<'a> {
    fn new(path: &'a Path, stored: &'a Stored) -> Self {
        Self {
            path,
            stored,
            tolerated_failures: failures(&stored.output.receipt.durability),
        }
    }
}

impl Report for FileStored<'_> {
    fn json(&self) -> Value {
        let Stored {
            output,
            receipt_file,
            supersedes,
            patient_mismatch,
            notes,
            packed,
        } = self.stored;
        let receipt = &output.receipt;
        let receipt_file = receipt_file
            .as_ref()
            .ok()
            .and_then(|file| file.as_deref())
            .map(path_text);
        json!({
            "path": path_text(self.path), "key": receipt.key.to_string(), "version": receipt.version.0,
            "size_bytes": receipt.size_bytes, "digest": receipt.digest.to_string(), "degraded": receipt.degraded,
            "survives": self.tolerated_failures, "durability_target": receipt.durability_target.to_string(),
            "receipt": receipt_file, "created": output.created, "attempts": output.attempts, "packed": packed,
            "supersedes": supersedes.map(|version| version.0), "patient_mismatch": patient_mismatch, "notes": notes,
        })
    }

    fn text(&self) -> String {
        let receipt = &self.stored.output.receipt;
        let already_stored = if self.stored.output.created {
            ""
        } else {
            " (already stored)"
        };
        let degraded = if receipt.degraded {
            format!(
                "  DEGRADED: below the durability target ({}) until repair completes",
                receipt.durability_target
            )
        } else {
            String::new()
        };
        let key = &receipt.key;
        let version = receipt.version;
        let size = size_text(receipt.size_bytes);
        format!(
            "{key} v{version}, {size}, failures tolerated: {}{already_stored}{degraded}",
            self.tolerated_failures.join("; ")
        )
    }
}

struct FileSkipped<'a> {
    path: &'a Path,
    reason: &'a str,
}

impl Report for FileSkipped<'_> {
    fn json(&self) -> Value {
        json!({"path": path_text(self.path), "skipped": self.reason})
    }

    fn text(&self) -> String {
        format!("Skipped {}: {}", path_text(self.path), self.reason)
    }
}

struct UploadFailure<'a> {
    path: &'a Path,
    failure: Failure,
}

impl Report for UploadFailure<'_> {
    fn json(&self) -> Value {
        let Failure {
            code,
            message,
            hint,
            exit,
            ..
        } = &self.failure;
        let error = json!({"code": code, "message": message, "hint": hint, "outcome_unknown": *exit == ExitStatus::Unknown});
        json!({"path": path_text(self.path), "error": error})
    }

    fn text(&self) -> String {
        format!("{}: {}", path_text(self.path), self.failure)
    }
}

impl Report for Summary {
    fn json(&self) -> Value {
        let seconds = self.elapsed.as_secs_f64();
        let Self {
            files,
            bytes,
            already_stored,
            packed,
            superseding,
            degraded,
            skipped,
            failed,
            unknown,
            receipts_missing,
            patient_mismatches,
            ..
        } = self;
        json!({"summary": {
            "files": files,
            "bytes": bytes,
            "seconds": seconds,
            "already_stored": already_stored,
            "packed": packed,
            "new_versions": superseding,
            "degraded": degraded,
            "skipped": skipped,
            "failed": failed,
            "outcome_unknown": unknown,
            "receipts_missing": receipts_missing,
            "patient_mismatches": patient_mismatches,
        }})
    }

    fn text(&self) -> String {
        let seconds = self.elapsed.as_secs_f64();
        let Self {
            files,
            bytes,
            already_stored,
            packed,
            superseding,
            degraded,
            skipped,
            failed,
            unknown,
            receipts_missing,
            patient_mismatches,
            ..
        } = self;
        let mut text = format!(
            "Stored {} ({}) in {seconds:.1} s",
            count_text(*files, "file"),
            size_text(*bytes)
        );
        for (count, label) in [
            (already_stored, "already stored"),
            (packed, "stored in packs"),
            (
                superseding,
                "stored as new versions of existing objects (retrieve older versions with \
                 --all-versions)",
            ),
            (
                patient_mismatches,
                "with a different patient than the rest of the study",
            ),
            (
                degraded,
                "DEGRADED: below the durability target until repair completes",
            ),
            (skipped, "skipped"),
            (failed, "FAILED"),
            (unknown, "with an unknown outcome"),
            (receipts_missing, "stored without saving a receipt"),
        ] {
            if *count > 0 {
                text.push_str(&format!("\n  {count} {label}"));
            }
        }
        text
    }
}
