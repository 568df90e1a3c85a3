//! Progress, results and errors that several `media` commands print.

use std::{fs, path::Path};

use indicatif::ProgressBar;
use pacsvault_cli_args::media::MediumSource;
use pacsvault_media::{Defect, Error, Medium, verify::Event};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, count_text, eprint_line, path_text, size_text, time_text},
};

/// Converts an error on the medium in `dir` to a failure with a suitable hint.
pub fn medium_failure(dir: &Path, error: &Error) -> Failure {
    let text = format!("{}: {error}", path_text(dir));
    match error {
        Error::NotABag => Failure::new(ErrorCode::VerificationFailed, text).with_hint(
            "for an export with --split, specify one of its subdirectories; if the export was \
             interrupted, run it again; for a disc from another system, use `pacsvault study put \
             DIR`",
        ),
        Error::InvalidFile {
            defect: Defect::InvalidReceipt,
            ..
        } => Failure::new(ErrorCode::VerificationFailed, text).with_hint(
            "if the medium was written under an earlier CA or by another cluster, pass your own \
             copy of that CA certificate with --trust-ca",
        ),
        Error::InvalidFile {
            defect: Defect::FingerprintMismatch,
            ..
        } => Failure::new(ErrorCode::VerificationFailed, text).with_hint(
            "either the medium or the inventory was modified; check `pacsvault security audit show \
             --action report`, and if the inventory is wrong, run `pacsvault exchange media retire NAME \
             --yes` and then `pacsvault exchange media verify DIR --add-to-inventory`",
        ),
        Error::NotEmpty => Failure::new(ErrorCode::FileError, text).with_hint(
            "specify a new or empty directory; the output of an interrupted export has no \
             bagit.txt and can be deleted",
        ),
        Error::Write { .. } => Failure::new(ErrorCode::FileError, text),
        _ => Failure::new(ErrorCode::VerificationFailed, text),
    }
}

pub fn not_in_inventory(name: &str) -> Failure {
    Failure::new(
        ErrorCode::VerificationFailed,
        format!("medium {name} is not in the inventory"),
    )
}

/// Returns the trusted CA certificates in PEM format: the cluster's CA certificate, if one is
/// configured, and those given with `--trust-ca`.
pub fn read_trusted_cas(context: &Context, source: &MediumSource) -> Result<Vec<String>, Failure> {
    let read = |path: &std::path::PathBuf| {
        fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))
    };
    context
        .settings()?
        .ca
        .iter()
        .chain(&source.trust_ca)
        .map(read)
        .collect()
}

/// A medium that passed verification.
pub struct MediumVerified<'a> {
    pub medium: &'a Medium,
    /// The time at which the next verification is due.
    pub due: Option<WallMillis>,
    /// One description for each check that was not performed.
    pub skipped_checks: &'a [String],
}

impl MediumVerified<'_> {
    fn size_bytes(&self) -> u64 {
        self.medium
            .entries()
            .iter()
            .map(|entry| entry.size_bytes)
            .sum()
    }

    fn due_text(&self) -> Option<String> {
        self.due.map(|due| time_text(due.0))
    }
}

impl Report for MediumVerified<'_> {
    fn json(&self) -> Value {
        let medium = self.medium;
        json!({
            "name": medium.label().name, "studies": medium.studies().len(), "files": medium.entries().len(),
            "size_bytes": self.size_bytes(), "fingerprint": medium.fingerprint().to_string(), "due": self.due_text(),
            "not_checked": self.skipped_checks,
        })
    }

    fn text(&self) -> String {
        let medium = self.medium;
        let studies = match medium.studies().len() {
            1 => "1 study".to_owned(),
            count => format!("{count} studies"),
        };
        let due = self
            .due_text()
            .map(|due| format!("\n  next verification due: {due}"))
            .unwrap_or_default();
        let unchecked: String = self
            .skipped_checks
            .iter()
            .map(|check| format!("\n  NOT CHECKED: {check}"))
            .collect();
        format!(
            "Verified medium {}: {studies}, {}, {}\n  fingerprint: {}{due}{unchecked}",
            medium.label().name,
            count_text(medium.entries().len(), "file"),
            size_text(self.size_bytes()),
            medium.fingerprint()
        )
    }
}

/// Returns a callback that shows the progress of a verification, and lists the files that fail it.
pub fn verification_progress(out: Output) -> impl FnMut(Event) {
    let mut bar = ProgressBar::hidden();
    move |event| match event {
        Event::Started { name, size_bytes } => {
            bar = out.bytes_bar(size_bytes);
            bar.set_message(format!("verifying {name}"));
        }
        Event::Failed(..) if out.json => {}
        Event::Failed(entry, error) => {
            bar.suspend(|| eprint_line(format!("{}: {error}", entry.key.collection())))
        }
        Event::Checked(size_bytes) => bar.inc(size_bytes),
        Event::Finished => bar.finish_and_clear(),
    }
}
