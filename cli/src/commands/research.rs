//! The `research` commands, which create project keys and export de-identified studies.

use std::{path::Path, slice};

use pacsvault_cli_args::research::{self as args, Research, Retain};
use pacsvault_client::{ErrorCode, Find, FindLevel};
use pacsvault_deid::{Descriptor, Exclusion, Options, Project, ProjectKey};
use pacsvault_dicom::{keyword, query::parse_conditions};
use pacsvault_model::limits::LIST_ROWS_MAX;
use pacsvault_transfer::export::{Export, ExportError, Outcome, Summary, find_studies};
use serde_json::{Value, json};

use super::find::parse_terms;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, eprint_line, path_text, report_done, size_text},
};

pub async fn run(context: &Context, command: Research) -> Result<(), Failure> {
    match command {
        Research::CreateKey { file } => {
            ProjectKey::create_file(&file)
                .map_err(|error| Failure::file("create", &file, &error))?;
            let message = format!(
                "Created {}. Back it up, and do not give it to researchers.",
                path_text(&file)
            );
            report_done(context.out, message)
        }
        Research::Export(args) => {
            let mut global = context.global.clone();
            global.purpose.get_or_insert_with(|| "research".to_owned());
            export(
                &Context {
                    global,
                    out: context.out,
                },
                args,
            )
            .await
        }
    }
}

fn load_project(args: &args::Export) -> Result<Project, Failure> {
    let key =
        ProjectKey::load(&args.project_key).map_err(|error| Failure::usage(error.to_string()))?;
    let options = Options {
        shifted_dates: args.retain.contains(&Retain::ShiftedDates),
        patient_characteristics: args.retain.contains(&Retain::PatientCharacteristics),
        device_identity: args.retain.contains(&Retain::DeviceIdentity),
        safe_private: args.retain.contains(&Retain::SafePrivate),
    };
    let descriptors = args.keep.iter().map(|name| {
        name.parse::<Descriptor>()
            .map_err(|error| Failure::usage(format!("cannot keep {name}: {error}")))
    });
    let reviewed = args.reviewed_sop_class.iter().map(ToString::to_string);
    let project = Project::new(key, options)
        .with_reviewed_sop_classes(reviewed.collect())
        .with_reviewed_series(&args.reviewed_series)
        .with_descriptors(descriptors.collect::<Result<_, _>>()?);
    for class in &args.reviewed_sop_class {
        if project.check_sop_class(class.as_str()).is_err() {
            return Err(Failure::usage(format!(
                "cannot export the SOP class {class}: its instances cannot be de-identified; \
                 remove it from --reviewed-sop-class"
            )));
        }
    }
    Ok(project)
}

async fn export(context: &Context, args: args::Export) -> Result<(), Failure> {
    let project = load_project(&args)?;
    let (filters, fuzzy) = parse_terms(&args.conditions)?;
    for filter in &filters {
        // The cluster reports a value that cannot be parsed.
        let conditions = parse_conditions(slice::from_ref(filter), fuzzy);
        if conditions.is_ok_and(|conditions| conditions.is_empty()) {
            return Err(Failure::usage(format!(
                "cannot export: the condition on {} matches every study; specify a more \
                 selective value, or use --all",
                keyword(filter.tag)
            )));
        }
    }
    let client = context.connect()?;
    let find = Find {
        fuzzy,
        ..Find::new(
            &client.config().tenant,
            FindLevel::Study,
            filters,
            LIST_ROWS_MAX,
        )
    };
    let studies = find_studies(&client, &project, find).await?;
    if studies.is_empty() {
        return Err(
            Failure::new(ErrorCode::NotFound, "cannot export: no study matches")
                .with_hint("check the conditions with `pacsvault find`"),
        );
    }
    let name = args.project_key.file_stem().unwrap_or_default();
    let export = Export::create(&client, &project, &name.to_string_lossy(), &args.out)?;
    let bar = context.out.count_bar(studies.len() as u64);
    let mut summary = Summary::default();
    for study in &studies {
        let report = |key: &str, outcome: &Outcome| {
            let omission = match outcome {
                Outcome::Written { .. } => return,
                Outcome::Excluded(exclusion) => Omission::Excluded(key, *exclusion),
                Outcome::Failed(error) => Omission::Failed(key, error.clone().into()),
            };
            bar.suspend(|| context.out.print(&omission));
        };
        export.write_study(study, &mut summary, report).await?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    for (dir, loss) in &summary.private_losses {
        context.out.print(&Omission::PrivateData(dir, loss));
    }
    context.out.print(&Exported {
        summary: &summary,
        dir: &args.out,
    });
    if summary.failed > 0 {
        let failed = count_text(summary.failed, "read");
        let message = format!("cannot complete the export: {failed} failed");
        return Err(Failure::new(ErrorCode::TransferIncomplete, message)
            .with_hint("resolve the errors above, and export those studies to a new directory"));
    }
    if summary.files > 0 && !context.out.json {
        eprint_line(
            "note: pixel values were not inspected; review the images before you release them",
        );
    }
    Ok(())
}

impl From<ExportError> for Failure {
    fn from(error: ExportError) -> Self {
        match error {
            ExportError::Request(error) => error.into(),
            ExportError::Write { .. } => Self::new(ErrorCode::FileError, error.to_string()),
            ExportError::NotEmpty(_) | ExportError::TooManyStudies => {
                Self::usage(error.to_string())
            }
            ExportError::InvalidSearchResult => {
                Self::new(ErrorCode::TransferIncomplete, error.to_string())
            }
        }
    }
}

/// An instance, a study or the private data of a series that is missing from the export.
enum Omission<'a> {
    Excluded(&'a str, Exclusion),
    Failed(&'a str, Failure),
    PrivateData(&'a Path, &'a str),
}

impl Report for Omission<'_> {
    fn json(&self) -> Value {
        match self {
            Self::Excluded(key, exclusion) => {
                json!({"key": key, "excluded": exclusion.code()})
            }
            Self::Failed(key, failure) => {
                json!({"key": key, "error": failure.to_json()["error"]})
            }
            Self::PrivateData(dir, loss) => json!({"series": path_text(dir), "private_loss": loss}),
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Excluded(key, exclusion) => {
                format!("Excluded {key}: {exclusion} [{}]", exclusion.code())
            }
            Self::Failed(key, failure) => format!("Cannot read {key}: {failure}"),
            Self::PrivateData(dir, loss) => format!(
                "Series {} may not convert correctly without its private data [{loss}]",
                path_text(dir)
            ),
        }
    }
}

struct Exported<'a> {
    summary: &'a Summary,
    dir: &'a Path,
}

impl Report for Exported<'_> {
    fn json(&self) -> Value {
        json!({"summary": {
            "studies": self.summary.studies,
            "files": self.summary.files,
            "bytes": self.summary.bytes,
            "excluded": self.summary.excluded,
            "failed": self.summary.failed,
        }})
    }

    fn text(&self) -> String {
        let summary = self.summary;
        format!(
            "Exported {} ({}) of {} {} to {}; excluded {}",
            count_text(summary.files, "instance"),
            size_text(summary.bytes),
            summary.studies,
            if summary.studies == 1 {
                "study"
            } else {
                "studies"
            },
            path_text(self.dir),
            count_text(summary.excluded, "instance"),
        )
    }
}
