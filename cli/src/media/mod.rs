//! Commands of offline media.
//!
//! **Invariants.** Receipts are proven by the CA certificates that the operator has, never by the medium's. A good report is made only of
//! a medium that was read whole.

mod export;
mod import;
mod register;

use std::{fs, path::Path};

use pacsvault_media::{Entry, Error, Flaw, Medium};
use pacsvault_ports::peer::ErrorCode;

use crate::{
    Context,
    args::media::{Media, Returned},
    failure::Failure,
    output::{remark, shown},
};

/// Runs one of them.
pub async fn run(context: &Context, command: Media) -> Result<(), Failure> {
    match command {
        Media::Export(args) => export::run(context, args).await,
        Media::Import(args) => import::run(context, args).await,
        Media::List { study } => register::list(context, study).await,
        Media::Verify(args) => register::verify(context, args).await,
        Media::Retire { name, yes } => register::retire(context, &name, yes).await,
    }
}

/// What to say of an error of the medium in `dir`.
fn failure(dir: &Path, error: &Error) -> Failure {
    let text = format!("{}: {error}", shown(dir));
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

fn unregistered(medium: &Medium) -> Failure {
    Failure::failed(ErrorCode::InvalidMedium, format!("medium {} is not in the inventory", medium.label().name))
}

/// The cluster's CA certificate, if one is configured, and those named beside it.
fn trusted(context: &Context, from: &Returned) -> Result<Vec<String>, Failure> {
    let read =
        |path: &std::path::PathBuf| fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error));
    context.settings()?.ca.iter().chain(&from.trust).map(read).collect()
}

/// Checks digests and receipts of all `entries`, then their headers. Answers the first error, and names the files of the others.
fn check(context: &Context, medium: &Medium, entries: &[&Entry], trusted: &[String]) -> Result<(), Error> {
    let bar = context.out.bytes_bar(entries.iter().map(|entry| entry.size_bytes).sum());
    bar.set_message(format!("verifying {}", medium.label().name));
    let mut first = None;
    for entry in entries {
        match (medium.check(entry, trusted), &first) {
            (Ok(()), _) => {}
            // Under another CA it would be each of them.
            (Err(Error::Refused { flaw: Flaw::Receipt, .. }), Some(Error::Refused { flaw: Flaw::Receipt, .. })) => {}
            (Err(error), _) => {
                if !context.out.json {
                    bar.suspend(|| remark(format!("{}: {error}", entry.key.collection())));
                }
                first.get_or_insert(error);
            }
        }
        bar.inc(entry.size_bytes);
    }
    bar.finish_and_clear();
    first.map_or_else(|| entries.iter().try_for_each(|entry| medium.check_header(entry)), Err)
}

/// Checks every file.
fn check_whole(context: &Context, medium: &Medium, trusted: &[String]) -> Result<(), Error> {
    medium.check_own()?;
    check(context, medium, &Vec::from_iter(medium.entries()), trusted)
}
