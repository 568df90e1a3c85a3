//! Progress, results and errors that several `media` commands print.

use std::{fs, path::Path};

use indicatif::ProgressBar;
use pacsvault_cli_args::media::Returned;
use pacsvault_media::{Error, Flaw, Medium, verify::Event};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{Out, counted, path_text, remark, size_text, time_text},
};

/// What to say of an error of the medium in `dir`.
pub fn failure(dir: &Path, error: &Error) -> Failure {
    let text = format!("{}: {error}", path_text(dir));
    match error {
        Error::NoBag => Failure::failed(ErrorCode::InvalidMedium, text).hint(
            "for an export with --split, specify one of its subdirectories; if the export was interrupted, run it \
             again; for a disc from another system, use `pacsvault study put DIR`",
        ),
        Error::Refused { flaw: Flaw::Receipt, .. } => Failure::failed(ErrorCode::InvalidMedium, text).hint(
            "if the medium was written under an earlier CA or by another cluster, pass your own copy of that CA \
             certificate with --trust-ca",
        ),
        Error::Refused { flaw: Flaw::Rewritten, .. } => Failure::failed(ErrorCode::InvalidMedium, text).hint(
            "either the medium or the inventory was modified; check `pacsvault audit show --action report`, and if \
             the inventory is wrong, run `pacsvault media retire NAME --yes` and then `pacsvault media verify DIR \
             --add-to-inventory`",
        ),
        Error::NotEmpty => Failure::failed(ErrorCode::FileError, text).hint(
            "specify a new or empty directory; the output of an interrupted export has no bagit.txt and can be deleted",
        ),
        Error::Write { .. } => Failure::failed(ErrorCode::FileError, text),
        _ => Failure::failed(ErrorCode::InvalidMedium, text),
    }
}

pub fn unregistered(name: &str) -> Failure {
    Failure::failed(ErrorCode::InvalidMedium, format!("medium {name} is not in the inventory"))
}

/// The cluster's CA certificate, if one is configured, and those named beside it.
pub fn trusted(context: &Context, from: &Returned) -> Result<Vec<String>, Failure> {
    let read =
        |path: &std::path::PathBuf| fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error));
    context.settings()?.ca.iter().chain(&from.trust).map(read).collect()
}

/// Prints the result of a successful verification.
pub fn print_verified(context: &Context, medium: &Medium, due: Option<WallMillis>, unchecked: &[String]) {
    let due = due.map(|due| time_text(due.0));
    let (name, fingerprint) = (&medium.label().name, medium.fingerprint().to_string());
    let (studies, files) = (medium.studies().len(), medium.entries().len());
    let bytes: u64 = medium.entries().iter().map(|entry| entry.size_bytes).sum();
    let value = json!({
        "name": name, "studies": studies, "files": files, "size_bytes": bytes, "fingerprint": fingerprint, "due": due,
        "not_checked": unchecked,
    });
    context.out.either(&value, || {
        let studies = if studies == 1 { "1 study".to_owned() } else { format!("{studies} studies") };
        let due = due.map(|due| format!("\n  next verification due: {due}")).unwrap_or_default();
        let unchecked: String = unchecked.iter().map(|what| format!("\n  NOT CHECKED: {what}")).collect();
        let (files, size) = (counted(files, "file"), size_text(bytes));
        format!("Verified medium {name}: {studies}, {files}, {size}\n  fingerprint: {fingerprint}{due}{unchecked}")
    });
}

/// Returns a callback that shows the progress of a verification, and lists the files that fail it.
pub fn verification_progress(out: Out) -> impl FnMut(Event) {
    let mut bar = ProgressBar::hidden();
    move |event| match event {
        Event::Started { name, size_bytes } => {
            bar = out.bytes_bar(size_bytes);
            bar.set_message(format!("verifying {name}"));
        }
        Event::Failed(..) if out.json => {}
        Event::Failed(entry, error) => bar.suspend(|| remark(format!("{}: {error}", entry.key.collection()))),
        Event::Checked(size_bytes) => bar.inc(size_bytes),
        Event::Finished => bar.finish_and_clear(),
    }
}
