//! The `backup test` command, which runs restore tests of a repository and of media.
//!
//! **Invariants.** The scratch directory is removed afterwards, also after a failure, Ctrl-C or SIGTERM.

use std::{
    env,
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
};

use pacsvault_backup::{
    Watch,
    job::Job,
    restore_test::{Error, Reader, Scratch, Source, StudyResult, Tester, record_medium_failure},
};
use pacsvault_cli_args::backup::{Drill, Repo, Reporting};
use pacsvault_client::Client;
use pacsvault_media::Medium;
use pacsvault_model::catalog::reports::Kind;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::job::{finish, interrupted, undamaged, watched};
use crate::{
    context::Context,
    failure::Failure,
    output::{Out, Report, counted, path_text, size_text},
};

/// Under this name the drills of all media are reported: each has its own date in the register, and most lie in a safe.
const MEDIA: &str = "media";

/// Targets with their names, of which one report tells.
type Group = (Reporting, Vec<(String, Target)>);

/// What is to be tried.
enum Target {
    Repository(Repo, Option<String>),
    Medium(PathBuf),
}

/// The state that all tests of one command share.
struct Run {
    out: Out,
    client: Option<Client>,
    tester: Tester,
}

/// Tries all that is named, and tells the cluster of each.
pub async fn run(context: &Context, args: Drill) -> Result<(), Failure> {
    let mut targets = Vec::new();
    if super::repository::optional_location(&args.repo)?.is_some() {
        let target = (args.reporting.name.clone(), Target::Repository(args.repo, args.snapshot));
        targets.push((args.reporting.clone(), vec![target]));
    }
    if !args.medium.is_empty() {
        // One that does not even say its name is most likely not mounted.
        let name = |dir: &Path| Medium::claimed_label(dir).map_or_else(|| path_text(dir), |label| label.name);
        let media = args.medium.into_iter().map(|dir| (name(&dir), Target::Medium(dir))).collect();
        targets.push((Reporting { name: MEDIA.to_owned(), ..args.reporting }, media));
    }
    if targets.is_empty() {
        return Err(
            Failure::usage("no repository or medium to test").hint("pass --repo or --medium, or set RESTIC_REPOSITORY")
        );
    }
    let client = if args.offline { None } else { Some(context.connect()?) };
    let place = args.scratch.unwrap_or_else(env::temp_dir);
    let scratch = Scratch::create(&place).map_err(|error| Failure::file("create a directory in", &place, &error))?;
    let tester = Tester::new(client.clone(), Handle::current(), &scratch);
    let run = Run { out: context.out, client, tester };
    let ended = tokio::select! {
        ended = run.test_all(targets) => ended,
        () = interrupted() => Err(Failure::failed(ErrorCode::RestoreTestFailed, "the restore test was interrupted")),
    };
    let path = scratch.path().to_owned();
    ended.and(scratch.remove().map_err(|error| Failure::file("remove", &path, &error)))
}

impl Run {
    async fn test_all(&self, groups: Vec<Group>) -> Result<(), Failure> {
        let mut ended = Ok(());
        for (reporting, targets) in groups {
            let (all, mut outcome) = (Job::begin(Kind::RestoreTest), Ok(String::new()));
            for (name, target) in targets {
                outcome = outcome.and(self.test_target(name, target, &all.watch).await);
            }
            ended = ended.and(finish(&all, self.client.as_ref(), &reporting, outcome).await);
        }
        ended
    }

    /// Prints the verdict, and counts what came back in `all`.
    async fn test_target(&self, name: String, target: Target, all: &Watch) -> Result<String, Failure> {
        let one = Job::begin(Kind::RestoreTest);
        let reader = find_reader()?;
        let is_medium = matches!(target, Target::Medium(_));
        let out = self.out;
        let tester = self.tester.clone();
        let own_name = name.clone();
        let tried = watched(out, &one.watch, move |watch| {
            let source = match target {
                Target::Repository(repo, id) => {
                    Source::snapshot(&super::repository::open(&repo)?, id.as_deref(), watch)?
                }
                Target::Medium(dir) => Source::medium(dir)?,
            };
            let print_study = |result| out.print(&StudyRestored { source_name: &own_name, result });
            Ok(tester.run(&source, reader, watch, print_study)?.to_string())
        })
        .await;
        let what = format!("the restore test of {name} failed");
        let outcome =
            tried.and_then(|detail| undamaged(&one.watch, ErrorCode::RestoreTestFailed, &what).map(|()| detail));
        self.out.print(&TestResult { source_name: &name, outcome: &outcome, duration_ms: one.took_ms() });
        all.objects.fetch_add(one.watch.objects.load(Relaxed), Relaxed);
        all.size_bytes.fetch_add(one.watch.size_bytes.load(Relaxed), Relaxed);
        if let (true, Some(client), Err(Failure { code: ErrorCode::RestoreTestFailed, .. })) =
            (is_medium, &self.client, &outcome)
        {
            record_medium_failure(client, &name).await?;
        }
        outcome
    }
}

fn find_reader() -> Result<Reader, Failure> {
    Reader::find().ok_or_else(|| {
        let text = "cannot run the restore test: neither dcmdump nor python3 with pydicom is installed";
        Failure::failed(ErrorCode::RestoreTestFailed, text)
            .hint("install DCMTK, for example with `apt-get install dcmtk`")
    })
}

/// One study that a restore test has restored.
struct StudyRestored<'a> {
    source_name: &'a str,
    result: StudyResult,
}

impl Report for StudyRestored<'_> {
    fn json(&self) -> Value {
        let StudyResult { study, selected_as, ok, files, size_bytes, restore_duration } = &self.result;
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
            counted(result.files, "file"),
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
        json!({"name": self.source_name, "ok": self.outcome.is_ok(), "duration_ms": self.duration_ms})
    }

    fn text(&self) -> String {
        let (verdict, detail) = match self.outcome {
            Ok(detail) => ("passed", detail),
            Err(failure) => ("FAILED", &failure.message),
        };
        format!("Restore test of {} {verdict} in {} ms: {detail}", self.source_name, self.duration_ms)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Request(error) => error.into(),
            Error::Repository(error) => error.into(),
            Error::OtherCluster => Self::failed(
                ErrorCode::RestoreTestFailed,
                format!("{error}; pass --offline to test it without comparing it with this cluster"),
            ),
            Error::Medium { .. } | Error::NotInInventory | Error::InventoryMismatch(_) | Error::EmptySnapshot => {
                Self::failed(ErrorCode::RestoreTestFailed, error.to_string())
            }
        }
    }
}
