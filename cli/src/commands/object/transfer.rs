//! The progress bar, the summary and the error messages of uploads and downloads.

use std::collections::BTreeMap;

use indicatif::ProgressBar;
use pacsvault_client::Client;
use pacsvault_model::ids::ObjectKey;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_transfer::{Error, Progress};

use crate::{
    commands::shared::study_names::StudyNames,
    failure::{ExitStatus, Failure},
    output::{Output, count_text, path_text},
};

const STORE_AS_DOCUMENT_HINT: &str = "to store the file without parsing it, run `pacsvault object \
                                      put FILE` with --study UID or --bucket NAME";
const STORED_DEGRADED_HINT: &str = "the same content is already stored, but it stays below its \
                                    durability target until repair completes";
const NAME_CONFLICT_HINT: &str =
    "use a separate directory for each study (--out DIR), or move the existing file";

/// Shows the progress of a transfer.
pub struct TransferBar(pub ProgressBar);

impl Progress for TransferBar {
    fn advance(&self, bytes: u64) {
        self.0.inc(bytes);
    }

    fn rewind(&self, bytes: u64) {
        self.0.dec(bytes);
    }
}

/// The number of instances that were transferred, for the first studies of a transfer.
#[derive(Default)]
pub struct Studies {
    instance_counts: BTreeMap<String, u64>,
    has_others: bool,
}

impl Studies {
    const LISTED_MAX: usize = 20;

    /// Counts `key` if it is an instance, and returns whether it is.
    pub fn add(&mut self, key: &ObjectKey) -> bool {
        let Some(study) = key.study().filter(|_| key.is_instance()) else {
            return false;
        };
        if self.instance_counts.len() < Self::LISTED_MAX
            || self.instance_counts.contains_key(study.as_str())
        {
            *self.instance_counts.entry(study.to_string()).or_default() += 1;
        } else {
            self.has_others = true;
        }
        true
    }

    pub async fn print(&self, out: Output, client: &Client) {
        if out.json {
            return;
        }
        let names =
            StudyNames::load(out, client, self.instance_counts.keys().map(String::as_str)).await;
        for (study, count) in &self.instance_counts {
            out.print_line(format!(
                "  {}: {}",
                names.describe(study),
                count_text(*count, "instance")
            ));
        }
        if self.has_others {
            out.print_line("  and other studies");
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let exit = if error.is_outcome_unknown() {
            ExitStatus::Unknown
        } else {
            ExitStatus::Failed
        };
        match error {
            Error::Request(error) => error.into(),
            Error::Rewrite(error) if exit == ExitStatus::Unknown => error.into(),
            Error::Rewrite(error) => Self::from(error).with_hint(STORED_DEGRADED_HINT),
            Error::Download(error) => Self {
                exit,
                ..error.into()
            },
            Error::File { .. } | Error::SpecialFile(_) => Self::new(ErrorCode::FileError, message),
            Error::Receipt { .. } => Self::new(ErrorCode::FileError, message).with_hint(
                "the content is stored; run `pacsvault object receipt get` to get a new receipt",
            ),
            Error::NameTaken { .. } => {
                Self::new(ErrorCode::FileError, message).with_hint(NAME_CONFLICT_HINT)
            }
            Error::NotReplaceable(_) => Self::new(ErrorCode::FileError, message).with_hint(
                "specify the path of a regular file; `pacsvault object get` also accepts --out - \
                 for standard output",
            ),
            Error::DirectoryLink(_) => Self::new(ErrorCode::FileError, message)
                .with_hint("to store its files, pass the target directory as an additional path"),
            Error::InvalidDicom(error) => {
                let source = std::error::Error::source(&error)
                    .map(|source| format!(": {source}"))
                    .unwrap_or_default();
                Self::new(ErrorCode::InvalidDicom, format!("{message}{source}"))
                    .with_hint(format!("{}; {STORE_AS_DOCUMENT_HINT}", error.action()))
            }
            Error::InvalidRejectionNote(_) => Self::new(ErrorCode::InvalidDicom, message)
                .with_hint("to hide instances without a note, use `pacsvault study reject`"),
            Error::NameNotUtf8(_) | Error::InvalidName(_) => {
                Self::usage(message).with_hint("choose a different name with --name NAME")
            }
            Error::NameWithoutCollection => {
                Self::usage("--name requires --study UID or --bucket NAME")
            }
            Error::NameForManyFiles => Self::usage("--name requires exactly one file"),
            Error::ParserPanicked | Error::WritePanicked => {
                let hint = "other files are not affected; report this bug and describe how the \
                            file was created";
                Self {
                    exit,
                    ..Self::new(ErrorCode::Internal, message).with_hint(hint)
                }
            }
            Error::SingleFile { path, source } => {
                let path = path_text(&path);
                let failure = Self::from(*source);
                if failure.message.contains(&path) {
                    return failure;
                }
                Self {
                    message: format!("{path}: {}", failure.message),
                    ..failure
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_that_is_not_utf8_has_a_hint() {
        assert!(Failure::from(Error::NameNotUtf8("a".into())).hint.is_some());
    }

    #[test]
    fn destination_that_is_not_a_regular_file_is_a_file_error() {
        assert_eq!(
            Failure::from(Error::NotReplaceable("/dev/null".into())).code,
            ErrorCode::FileError
        );
    }
}
