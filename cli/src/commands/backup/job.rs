//! Runs backup jobs with a progress bar, prints their problems and reports their results.
//!
//! **Invariants.** The result of every backup, verification and restore test is reported to the cluster, even if the
//! repository could not be opened.

use std::{
    io::{self, IsTerminal},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use pacsvault_backup::{Problem, Watch, job::Job};
use pacsvault_cli_args::backup::Reporting;
use pacsvault_client::Client;
use pacsvault_model::ids::Tenant;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Out, Report, counted, remark, size_text},
};

/// Between two looks at how far the work is.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The tenant of `--tenant`. That of a file or of the environment is a default for other commands, and narrows no backup.
pub fn only(context: &Context) -> Result<Option<Tenant>, Failure> {
    let named = context.global.tenant.as_ref();
    named.map(|name| name.parse().map_err(|error| Failure::usage(format!("{error}")))).transpose()
}

/// Does blocking work on a thread of its own, with a progress bar. Prints its problems.
pub async fn watched<T: Send + 'static>(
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
    for problem in &told {
        let report = JobProblem { message: if is_seen { problem.message.clone() } else { log_text(problem) } };
        remark(if out.json { report.json().to_string() } else { report.text() });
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
pub fn undamaged(watch: &Watch, code: ErrorCode, what: &str) -> Result<(), Failure> {
    match watch.problems().0 {
        0 => Ok(()),
        count => Err(Failure::failed(code, format!("{what}: found {}", counted(count, "problem")))),
    }
}

/// Ends at Ctrl-C or SIGTERM.
pub async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) {
        (Ok(mut one), Ok(mut other)) => tokio::select! {
            _ = one.recv() => {}
            _ = other.recv() => {}
        },
        _ => std::future::pending().await,
    }
}

/// Reports the outcome of `job` to the cluster. Returns the failure of the job, or else the failure of the report.
pub async fn finish(
    job: &Job,
    client: Option<&Client>,
    reporting: &Reporting,
    outcome: Result<String, Failure>,
) -> Result<(), Failure> {
    let Some(client) = client else { return outcome.map(drop) };
    let result = outcome.as_deref().map_err(|failure| failure.code);
    let reported = job.report(client, &reporting.name, reporting.every, result).await.map_err(|error| {
        let failure = Failure::from(error);
        Failure { message: format!("cannot report the job result to the cluster: {}", failure.message), ..failure }
    });
    outcome.and(reported)
}

/// A problem that a job has found. Both formats go to standard error.
struct JobProblem {
    message: String,
}

impl Report for JobProblem {
    fn json(&self) -> Value {
        json!({"problem": self.message})
    }

    fn text(&self) -> String {
        format!("problem: {}", self.message)
    }
}
