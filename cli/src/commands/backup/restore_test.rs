//! The `backup test` command, which runs restore tests of a repository and of media.
//!
//! # Invariants
//!
//! The scratch directory is removed even if a test fails or is interrupted by Ctrl-C or SIGTERM.

use std::{
    env,
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
};

use pacsvault_backup::{
    JobProgress,
    job::Job,
    restore_test::{
        Error, Reader, RestoreTester, ScratchDir, Source, StudyResult, record_medium_failure,
    },
};
use pacsvault_cli_args::backup::{Repo, Reporting, RestoreTest};
use pacsvault_client::Client;
use pacsvault_media::Medium;
use pacsvault_model::catalog::reports::JobKind;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::job::{check_no_problems, report_outcome, run_with_progress, wait_for_interrupt};
use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, count_text, path_text, size_text},
};

/// The job name under which the restore tests of all media are reported together. Separate jobs
/// would often be overdue, because most media are offline at any time. The media inventory already
/// tracks a due date for each medium.
const MEDIA_JOB_NAME: &str = "media";

/// The reporting options of one job report, and the named targets whose results it combines.
type TargetGroup = (Reporting, Vec<(String, Target)>);

/// The source of a restore test: a repository with an optional snapshot ID, or the directory of a
/// medium.
enum Target {
    Repository(Repo, Option<String>),
    Medium(PathBuf),
}

/// The state that all tests of one command share.
struct TestRun {
    out: Output,
    client: Option<Client>,
    tester: RestoreTester,
}

/// Tests the repository and the media in `args`, and reports the results to the cluster.
pub async fn run(context: &Context, args: RestoreTest) -> Result<(), Failure> {
    let mut groups = Vec::new();
    if super::repository::optional_location(&args.repo)?.is_some() {
        let target = (
            args.reporting.repo_name.clone(),
            Target::Repository(args.repo, args.snapshot),
        );
        groups.push((args.reporting.clone(), vec![target]));
    }
    if !args.medium.is_empty() {
        // If the label cannot be read, the medium is probably not mounted. Its path then serves as
        // its name.
        let name = |dir: &Path| {
            Medium::claimed_label(dir).map_or_else(|| path_text(dir), |label| label.name)
        };
        let media = args
            .medium
            .into_iter()
            .map(|dir| (name(&dir), Target::Medium(dir)))
            .collect();
        groups.push((
            Reporting {
                repo_name: MEDIA_JOB_NAME.to_owned(),
                ..args.reporting
            },
            media,
        ));
    }
    if groups.is_empty() {
        return Err(Failure::usage("no repository or medium to test")
            .with_hint("pass --repo or --medium, or set RESTIC_REPOSITORY"));
    }
    let client = if args.offline {
        None
    } else {
        Some(context.connect()?)
    };
    let scratch_parent = args.scratch.unwrap_or_else(env::temp_dir);
    let scratch = ScratchDir::create(&scratch_parent)
        .map_err(|error| Failure::file("create a directory in", &scratch_parent, &error))?;
    let tester = RestoreTester::new(client.clone(), Handle::current(), &scratch);
    let run = TestRun {
        out: context.out,
        client,
        tester,
    };
    let result = tokio::select! {
        result = run.test_all(groups) => result,
        () = wait_for_interrupt() => Err(Failure::new(ErrorCode::RestoreTestFailed, "the restore test was interrupted")),
    };
    let path = scratch.path().to_owned();
    result.and(
        scratch
            .remove()
            .map_err(|error| Failure::file("remove", &path, &error)),
    )
}

impl TestRun {
    /// Tests every target, even after a failure, and submits one job report for each group. Returns
    /// the first failure.
    async fn test_all(&self, groups: Vec<TargetGroup>) -> Result<(), Failure> {
        let mut result = Ok(());
        for (reporting, targets) in groups {
            let group_job = Job::begin(JobKind::RestoreTest);
            let mut outcome = Ok(String::new());
            for (name, target) in targets {
                outcome = outcome.and(self.test_target(name, target, &group_job.progress).await);
            }
            result = result
                .and(report_outcome(&group_job, self.client.as_ref(), &reporting, outcome).await);
        }
        result
    }

    /// Tests one target, prints the result, and adds the restored objects and bytes to
    /// `group_progress`.
    async fn test_target(
        &self,
        name: String,
        target: Target,
        group_progress: &JobProgress,
    ) -> Result<String, Failure> {
        let job = Job::begin(JobKind::RestoreTest);
        let reader = find_reader()?;
        let is_medium = matches!(target, Target::Medium(_));
        let out = self.out;
        let tester = self.tester.clone();
        let source_name = name.clone();
        let test_result = run_with_progress(out, "studies", &job.progress, move |progress| {
            let source = match target {
                Target::Repository(repo, id) => {
                    Source::snapshot(&super::repository::open(&repo)?, id.as_deref(), progress)?
                }
                Target::Medium(dir) => Source::medium(dir)?,
            };
            let print_study = |result| {
                out.print(&StudyRestored {
                    source_name: &source_name,
                    result,
                })
            };
            Ok(tester
                .run(&source, reader, progress, print_study)?
                .to_string())
        })
        .await;
        let description = format!("the restore test of {name} failed");
        let outcome = test_result.and_then(|detail| {
            check_no_problems(&job.progress, ErrorCode::RestoreTestFailed, &description)
                .map(|()| detail)
        });
        self.out.print(&TestResult {
            source_name: &name,
            outcome: &outcome,
            duration_ms: job.elapsed_ms(),
        });
        group_progress
            .objects
            .fetch_add(job.progress.objects.load(Relaxed), Relaxed);
        group_progress
            .size_bytes
            .fetch_add(job.progress.size_bytes.load(Relaxed), Relaxed);
        if is_medium
            && let Some(client) = &self.client
            && let Err(failure) = &outcome
            && failure.code == ErrorCode::RestoreTestFailed
        {
            record_medium_failure(client, &name).await?;
        }
        outcome
    }
}

/// Finds an independent DICOM parser, DCMTK or pydicom, with which to validate the restored files.
fn find_reader() -> Result<Reader, Failure> {
    Reader::find().ok_or_else(|| {
        let text =
            "cannot run the restore test: neither dcmdump nor python3 with pydicom is installed";
        Failure::new(ErrorCode::RestoreTestFailed, text)
            .with_hint("install DCMTK, for example with `apt-get install dcmtk`")
    })
}

/// One study that a restore test has restored.
struct StudyRestored<'a> {
    source_name: &'a str,
    result: StudyResult,
}

impl Report for StudyRestored<'_> {
    fn json(&self) -> Value {
        let StudyResult {
            study,
            selected_as,
            ok,
            files,
            size_bytes,
            restore_duration,
        } = &self.result;
        json!({
            "name": self.source_name, "study": study.to_string(), "selected_as": selected_as, "ok": ok, "files": files,
            "bytes": size_bytes, "restore_duration_ms": restore_duration.as_millis(),
        })
    }

    fn text(&self) -> String {
        let result = &self.result;
        format!(
            "{}: restored the {} study {} ({}, {}) in {} ms",
            self.source_name,
            result.selected_as.join(" and "),
            result.study,
            count_text(result.files, "file"),
            size_text(result.size_bytes),
            result.restore_duration.as_millis()
        )
    }
}

/// The result of the restore test of one repository or medium.
struct TestResult<'a> {
    source_name: &'a str,
    outcome: &'a Result<String, Failure>,
    duration_ms: u64,
}

impl Report for TestResult<'_> {
    fn json(&self) -> Value {
        json!({
            "name": self.source_name, "ok": self.outcome.is_ok(), "detail": self.outcome.as_ref().ok(),
            "duration_ms": self.duration_ms,
        })
    }

    fn text(&self) -> String {
        let (verdict, detail) = match self.outcome {
            Ok(detail) => ("passed", detail),
            Err(failure) => ("FAILED", &failure.message),
        };
        format!(
            "Restore test of {} {verdict} in {} ms: {detail}",
            self.source_name, self.duration_ms
        )
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Request(error) => error.into(),
            Error::Repository(error) => error.into(),
            Error::OtherCluster => Self::new(
                ErrorCode::RestoreTestFailed,
                format!(
                    "{error}; pass --offline to test it without comparing it with this cluster"
                ),
            ),
            Error::Medium { .. }
            | Error::NotInInventory
            | Error::InventoryMismatch(_)
            | Error::EmptySnapshot => Self::new(ErrorCode::RestoreTestFailed, error.to_string()),
        }
    }
}
