//! Commands of backups and drills.
//!
//! **Invariants.** The cluster is told how each backup, verification and drill has ended, also when the repository did not even open.
//! It is told counts and a code: never a name, a key, or where the repository is.

pub mod drill;
mod reader;
mod recover;
mod run;
mod snapshots;

use std::{
    env, fs,
    io::{self, IsTerminal},
    path::Path,
    process::{Command, Stdio},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use pacsvault_backup::{Error, Location, Problem, Repository, Watch};
use pacsvault_client::Client;
use pacsvault_model::{catalog::govern::report::Kind, ids::Tenant, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::json;

use crate::{
    Context,
    args::backup::{Backup, Repo, Reporting},
    failure::Failure,
    output::{Out, counted, remark, size_text},
};

/// Between two looks at how far the work is.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Runs one of them.
pub async fn run(context: &Context, command: Backup) -> Result<(), Failure> {
    match command {
        Backup::Init(repo) => init(context.out, &repo),
        Backup::Run(args) => run::run(context, args).await,
        Backup::List(repo) => snapshots::list(context.out, &repo),
        Backup::Verify(args) => snapshots::verify(context, args).await,
        Backup::Test(args) => drill::run(context, args).await,
        Backup::Restore(args) => snapshots::restore(context, args).await,
        Backup::Recover(args) => recover::run(context, args).await,
        Backup::Forget(args) => snapshots::forget(context.out, &args),
        Backup::Reports(command) => crate::govern::reports::run(context, command).await,
    }
}

fn init(out: Out, repo: &Repo) -> Result<(), Failure> {
    let location = repo.location()?;
    Repository::init(&location, &repo.password()?)?;
    out.either(&json!({"repository": location.to_string()}), || {
        format!(
            "Created a backup repository at {location}.\nKeep a copy of the password off site. The backup cannot be \
             read without it.\nTo create the first snapshot, run `pacsvault backup run`."
        )
    });
    Ok(())
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Vault(fault) => fault.into(),
            Error::File { path, source } => Self::file("write", &path, &source),
            Error::Damaged(words) => Self::failed(ErrorCode::BackupCorrupt, words),
            other => Self::failed(ErrorCode::BackupRepositoryError, other.to_string()),
        }
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// As restic reads a file with one value.
fn value_in(path: &Path) -> Result<String, Failure> {
    let text = fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?;
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

impl Repo {
    /// Where flag or environment say that it is.
    fn named(&self) -> Result<Option<Location>, Failure> {
        let text = match self.repo.clone().or_else(|| variable("RESTIC_REPOSITORY")) {
            Some(text) => Some(text),
            None => variable("RESTIC_REPOSITORY_FILE").map(|path| value_in(Path::new(&path))).transpose()?,
        };
        text.map(|text| text.parse().map_err(Failure::usage)).transpose()
    }

    fn location(&self) -> Result<Location, Failure> {
        self.named()?.ok_or_else(|| {
            Failure::usage("no backup repository was specified").hint("pass --repo, or set RESTIC_REPOSITORY")
        })
    }

    fn password(&self) -> Result<String, Failure> {
        let file = self.password_file.clone().or_else(|| variable("RESTIC_PASSWORD_FILE").map(Into::into));
        let password = match (file, variable("RESTIC_PASSWORD_COMMAND")) {
            (Some(file), _) => value_in(&file)?,
            (None, Some(command)) => {
                let output = Command::new("sh").args(["-c", &command]).stderr(Stdio::inherit()).output().ok();
                let text = output.filter(|it| it.status.success()).and_then(|it| String::from_utf8(it.stdout).ok());
                text.ok_or_else(|| {
                    Failure::usage("cannot get the repository password: RESTIC_PASSWORD_COMMAND failed")
                })?
                .trim()
                .to_owned()
            }
            (None, None) => variable("RESTIC_PASSWORD").unwrap_or_default(),
        };
        if password.is_empty() {
            let hint = "pass --password-file, or set RESTIC_PASSWORD_FILE";
            return Err(Failure::usage("the repository password is missing or empty").hint(hint));
        }
        Ok(password)
    }

    /// Opens the repository. It blocks.
    pub fn open(&self) -> Result<Repository, Failure> {
        Ok(Repository::open(&self.location()?, &self.password()?)?)
    }
}

/// The tenant of `--tenant`. That of a file or of the environment is a default for other commands, and narrows no backup.
fn only(context: &Context) -> Result<Option<Tenant>, Failure> {
    let named = context.global.tenant.as_ref();
    named.map(|name| name.parse().map_err(|error| Failure::usage(format!("{error}")))).transpose()
}

/// Does blocking work on a thread of its own, with a progress bar. Prints its problems.
async fn watched<T: Send + 'static>(
    out: Out,
    watch: &Arc<Watch>,
    work: impl FnOnce(&Arc<Watch>) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (bar, shared) = (out.count_bar(0), watch.clone());
    let mut working = tokio::task::spawn_blocking(move || work(&shared));
    let ended = loop {
        if let Ok(ended) = tokio::time::timeout(LOOK_EVERY, &mut working).await {
            break ended;
        }
        bar.set_length(watch.total.load(Relaxed));
        bar.set_position(watch.done.load(Relaxed));
        bar.set_message(format!("studies and buckets, {} read", size_text(watch.size_bytes.load(Relaxed))));
    };
    bar.finish_and_clear();
    let (count, told) = watch.problems();
    let is_seen = io::stderr().is_terminal() || tracing::enabled!(tracing::Level::INFO);
    for problem in told.iter().map(|problem| if is_seen { problem.message.clone() } else { log_text(problem) }) {
        remark(if out.json { json!({"problem": problem}).to_string() } else { format!("problem: {problem}") });
    }
    if count > told.len() as u64 && !out.json {
        remark(format!("{} not shown", counted(count - told.len() as u64, "additional problem")));
    }
    ended.unwrap_or_else(|error| {
        Err(Failure::failed(ErrorCode::Internal, format!("the worker thread stopped unexpectedly: {error}")))
    })
}

/// Describes a problem for the log of an unattended job, without names that can identify a patient.
fn log_text(problem: &Problem) -> String {
    match &problem.redacted {
        Some(redacted) => format!("{redacted} (name and details hidden to protect PHI; pass -v to show them)"),
        None => problem.message.clone(),
    }
}

/// Fails if `watch` has seen damage.
fn undamaged(watch: &Watch, code: ErrorCode, what: &str) -> Result<(), Failure> {
    match watch.problems().0 {
        0 => Ok(()),
        count => Err(Failure::failed(code, format!("{what}: found {}", counted(count, "problem")))),
    }
}

/// A run of which the cluster is told.
struct Reported {
    kind: Kind,
    began: Instant,
    watch: Arc<Watch>,
}

impl Reported {
    fn begin(kind: Kind) -> Self {
        Self { kind, began: Instant::now(), watch: Arc::default() }
    }

    fn took_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Tells `client` the outcome, which is a detail or a failure. Ends with that failure, or else with that of telling.
    async fn end(
        &self,
        client: Option<&Client>,
        reporting: &Reporting,
        outcome: Result<String, Failure>,
    ) -> Result<(), Failure> {
        let Some(client) = client else { return outcome.map(drop) };
        let late = |every: Duration| u64::try_from(every.as_millis() * 5 / 4).unwrap_or(u64::MAX);
        let report = v1::JobReport {
            kind: self.kind.as_str().to_owned(),
            name: reporting.name.clone(),
            ok: outcome.is_ok(),
            due_millis: reporting.every.map_or(0, |every| wall_now().0.saturating_add(late(every))),
            took_ms: self.took_ms(),
            bytes: self.watch.size_bytes.load(Relaxed),
            objects: self.watch.objects.load(Relaxed),
            detail: outcome.clone().unwrap_or_else(|failure| match self.watch.problems().0 {
                0 => failure.code.to_string(),
                count => format!("{}: {}", failure.code, counted(count, "problem")),
            }),
            retired: false,
        };
        let told = client.submit_report(report).await.map_err(|fault| {
            let failure = Failure::from(fault);
            Failure { message: format!("cannot report the job result to the cluster: {}", failure.message), ..failure }
        });
        outcome.and(told)
    }
}

/// Ends at Ctrl-C or SIGTERM.
async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) {
        (Ok(mut one), Ok(mut other)) => tokio::select! {
            _ = one.recv() => {}
            _ = other.recv() => {}
        },
        _ => std::future::pending().await,
    }
}
