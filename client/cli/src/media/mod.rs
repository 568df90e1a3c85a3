//! Commands of offline media.
//!
//! **Invariants.** Receipts are proven by the CA certificates that the operator has, never by the medium's. A good report is made only of
//! a medium that was read whole.

mod export;
mod import;
mod register;

use std::{fs, path::Path};

use pacsvault_media::{Entry, Error, Flaw, Medium};

use crate::{
    Context,
    args::media::{Command, Media, Returned},
    failure::Failure,
    output::{remark, shown},
};

/// Runs one of them.
pub async fn run(context: &Context, command: Command) -> Result<(), Failure> {
    match command {
        Command::Export(args) => export::run(context, args).await,
        Command::Import(args) => import::run(context, args).await,
        Command::Media(Media::List { study }) => register::list(context, study).await,
        Command::Media(Media::Verify(args)) => register::verify(context, args).await,
        Command::Media(Media::Retire { name, yes }) => register::retire(context, &name, yes).await,
    }
}

/// What to say of an error of the medium in `dir`.
fn failure(dir: &Path, error: &Error) -> Failure {
    let text = format!("{}: {error}", shown(dir));
    match error {
        Error::NoBag => Failure::failed("PV-MEDIUM", text).hint(
            "of an export with --split, name one of its folders; one that was cut off must be repeated; somebody else's disc is \
             stored by `pacsvault put DIR`",
        ),
        Error::Refused { flaw: Flaw::Receipt, .. } => Failure::failed("PV-MEDIUM", text)
            .hint("if it was written under an earlier CA or by another cluster, add --trust with your own copy of that ca.pem"),
        Error::Refused { flaw: Flaw::Rewritten, .. } => Failure::failed("PV-MEDIUM", text).hint(
            "one of the two was tampered with. If it was the register (`pacsvault audit show --action report`): \
             `pacsvault media retire NAME --yes`, then `pacsvault media verify DIR --register`",
        ),
        Error::NotEmpty => Failure::failed("PV-FILE", text)
            .hint("name an empty or new folder; what an export that was cut off has left, without bagit.txt, can be deleted"),
        Error::Write { .. } => Failure::failed("PV-FILE", text),
        _ => Failure::failed("PV-MEDIUM", text),
    }
}

fn unregistered(medium: &Medium) -> Failure {
    Failure::failed("PV-MEDIUM", format!("the register does not know the medium {}", medium.label().name))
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
    bar.set_message(format!("checking {}", medium.label().name));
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
