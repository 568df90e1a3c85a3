//! The `exchange media export` command, which writes studies to offline media.

use indicatif::ProgressBar;
use pacsvault_cli_args::media::Export;
use pacsvault_media::{
    Medium,
    export::{self, Error, Observer, Options, SkipReason},
    verify,
};
use pacsvault_model::ids::{ObjectKey, Uid, WallMillis};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use serde_json::{Value, json};

use super::report::{MediumVerified, medium_failure, verification_progress};
use crate::{
    context::Context,
    failure::{ExitStatus, Failure},
    output::{Report, eprint_line, path_text},
};

pub(super) async fn run(context: &Context, args: Export) -> Result<(), Failure> {
    let client = context.connect()?;
    let options = Options {
        dir: args.out,
        studies: args.study,
        patient: args.patient,
        study_date: args.date,
        label: args.label,
        all: args.all,
        split_bytes: args.split,
        name: args.name,
        as_received: args.as_received,
        due_days: args.schedule.due_days,
    };
    let name = export::prepare(&client, &options).await?;
    let printer = ExportPrinter {
        context,
        bar: context.out.bytes_bar(0),
    };
    let summary = export::run(&client, &options, name, &printer).await;
    printer.bar.finish_and_clear();
    // An export only reads the stored data, so its outcome is never unknown.
    let summary = summary.map_err(|error| Failure {
        exit: ExitStatus::Failed,
        ..error.into()
    })?;
    if summary.media > 0 && !context.out.json {
        eprint_line(
            "note: media are not encrypted; anyone who has a medium can read the patient data on \
             it",
        );
    }
    if summary.unreadable_objects > 0 {
        let message = format!(
            "the export is incomplete; unreadable objects: {}; skipped studies: {}",
            summary.unreadable_objects, summary.skipped_studies
        );
        return Err(Failure::new(ErrorCode::TransferIncomplete, message));
    }
    match (summary.skipped_studies, summary.media) {
        (0, 0) => Err(Failure::new(
            ErrorCode::NotFound,
            "no studies or objects match; no medium was written",
        )),
        (0, _) => Ok(()),
        (count, _) => Err(Failure::new(
            ErrorCode::TransferIncomplete,
            format!("the export is incomplete; skipped studies: {count}"),
        )),
    }
}

/// Prints the progress and the results of an export.
struct ExportPrinter<'a> {
    context: &'a Context,
    bar: ProgressBar,
}

impl ExportPrinter<'_> {
    /// Prints a JSON line to standard output, or the text to standard error.
    fn print_omission(&self, report: &impl Report) {
        let out = self.context.out;
        self.bar.suspend(|| {
            if out.json {
                out.print(report)
            } else {
                eprint_line(report.text())
            }
        });
    }
}

impl Observer for ExportPrinter<'_> {
    fn selected(&self, size_bytes: u64) {
        self.bar.inc_length(size_bytes);
    }

    fn copied(&self, size_bytes: u64) {
        self.bar.inc(size_bytes);
    }

    fn study_skipped(&self, study: &Uid, reason: SkipReason) {
        let reason = match reason {
            SkipReason::Empty => {
                "the study does not exist, is empty, or has only rejected instances"
            }
            SkipReason::OtherPatient => {
                "the study also contains instances of another patient; select it with --study to \
                 export it anyway"
            }
        };
        self.print_omission(&StudySkipped { study, reason });
    }

    fn object_unreadable(&self, key: &ObjectKey, error: &RequestError) {
        self.print_omission(&ObjectUnreadable { key, error });
    }

    fn medium_started(&self, name: &str) {
        self.bar.set_message(format!("writing {name}"));
    }

    fn reading_back<T>(&self, read_back: impl FnOnce(&mut dyn FnMut(verify::Event)) -> T) -> T {
        self.bar
            .suspend(|| read_back(&mut verification_progress(self.context.out)))
    }

    fn medium_finished(&self, medium: &Medium, due: Option<WallMillis>) {
        self.bar.suspend(|| {
            self.context.out.print(&MediumVerified {
                medium,
                due,
                skipped_checks: &[],
            })
        });
    }
}

/// A study that was not exported.
struct StudySkipped<'a> {
    study: &'a Uid,
    reason: &'static str,
}

impl Report for StudySkipped<'_> {
    fn json(&self) -> Value {
        json!({"study": self.study.as_str(), "skip_reason": self.reason})
    }

    fn text(&self) -> String {
        format!("Skipped study {}: {}", self.study, self.reason)
    }
}

/// An object that was not exported because it is permanently unreadable or cannot be edited.
struct ObjectUnreadable<'a> {
    key: &'a ObjectKey,
    error: &'a RequestError,
}

impl Report for ObjectUnreadable<'_> {
    fn json(&self) -> Value {
        json!({
            "key": self.key.to_string(),
            "code": self.error.code.as_str(),
            "skip_reason": self.error.message,
        })
    }

    fn text(&self) -> String {
        format!(
            "Skipped unreadable object {}: {} [{}]",
            self.key, self.error.message, self.error.code
        )
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Request(error) => error.into(),
            Error::DueDateRequired => Self::usage(format!("{message} with --due-after 0"))
                .with_hint("use an operator certificate"),
            Error::PermissionDenied => Self::new(ErrorCode::PermissionDenied, message)
                .with_hint("pass an operator or backup certificate with --cert and --key"),
            Error::NameTaken(_) => {
                Self::usage(message).with_hint("choose another name with --name")
            }
            Error::InventoryFull => Self::new(ErrorCode::TransferIncomplete, message).with_hint(
                "remove media that were destroyed or given away with `pacsvault exchange media retire NAME \
                 --yes`",
            ),
            Error::FileTooLarge { .. } => Self::new(ErrorCode::TransferIncomplete, message)
                .with_hint("pass a larger size to --split"),
            Error::TooManyFiles(_) => Self::new(ErrorCode::TransferIncomplete, message)
                .with_hint("pass --split to write several media"),
            Error::CreateDirectory { .. } => Self::new(ErrorCode::FileError, message),
            Error::Medium { dir, source } => medium_failure(&dir, &source),
            Error::ReadBack {
                dir,
                source,
                invalidated: true,
            } => medium_failure(&dir, &source).with_hint(
                "the medium failed read-back verification and was invalidated by removing \
                 bagit.txt; try another drive",
            ),
            Error::ReadBack {
                dir,
                source,
                invalidated: false,
            } => medium_failure(&dir, &source).with_hint(
                "the medium failed read-back verification; do not use it, and try another drive",
            ),
            Error::Register { dir, source } => Self::from(source).with_hint(format!(
                "the medium is complete but is not in the inventory; run `pacsvault exchange media verify \
                 {} --add-to-inventory`",
                path_text(&dir)
            )),
        }
    }
}
