//! Runs backup jobs with a progress bar, prints their problems and reports their results.
//!
//! # Invariants
//!
//! The result of a backup, verification or restore test is reported to the cluster even if the
//! repository could not be opened. With `--offline`, nothing is reported.

use std::{
    io::{self, IsTerminal},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use pacsvault_backup::{JobProgress, Problem, job::Job};
use pacsvault_cli_args::backup::Reporting;
use pacsvault_client::Client;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    output::{Output, Report, count_text, eprint_line, size_text},
};

/// The interval at which the progress bar is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Runs `work` on a blocking thread while showing a progress bar, then prints the problems that it
/// recorded.
pub async fn run_with_progress<T: Send + 'static>(
    out: Output,
    unit: &str,
    progress: &Arc<JobProgress>,
    work: impl FnOnce(&Arc<JobProgress>) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let bar = out.count_bar(0);
    let worker_progress = progress.clone();
    let mut worker = tokio::task::spawn_blocking(move || work(&worker_progress));
    let result = loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut worker).await {
            break result;
        }
        bar.set_length(progress.total.load(Relaxed));
        bar.set_position(progress.done.load(Relaxed));
        bar.set_message(format!(
            "{unit}, {} versions ({}) read",
            progress.objects.load(Relaxed),
            size_text(progress.size_bytes.load(Relaxed))
        ));
    };
    bar.finish_and_clear();
    let (count, problems) = progress.problems();
    let shows_details = io::stderr().is_terminal() || tracing::enabled!(tracing::Level::INFO);
    for problem in &problems {
        let report = JobProblem {
            message: if shows_details {
                problem.message.clone()
            } else {
                log_text(problem)
            },
        };
        eprint_line(if out.json {
            report.json().to_string()
        } else {
            report.text()
        });
    }
    if count > problems.len() as u64 && !out.json {
        eprint_line(format!(
            "{} not shown",
            count_text(count - problems.len() as u64, "additional problem")
        ));
    }
    result.unwrap_or_else(|error| {
        Err(Failure::new(
            ErrorCode::Internal,
            format!("the worker thread stopped unexpectedly: {error}"),
        ))
    })
}

/// Describes a problem for the log of an unattended job, without names that can identify a patient.
fn log_text(problem: &Problem) -> String {
    match &problem.redacted {
        Some(redacted) => {
            format!("{redacted} (name and details hidden to protect PHI; pass -v to show them)")
        }
        None => problem.message.clone(),
    }
}

/// Fails with `code` if the job has recorded any problem.
pub fn check_no_problems(
    progress: &JobProgress,
    code: ErrorCode,
    description: &str,
) -> Result<(), Failure> {
    match progress.problems().0 {
        0 => Ok(()),
        count => Err(Failure::new(
            code,
            format!("{description}: found {}", count_text(count, "problem")),
        )),
    }
}

/// Completes when the process receives SIGINT or SIGTERM.
pub async fn wait_for_interrupt() {
    use tokio::signal::unix::{SignalKind, signal};
    match (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
    ) {
        (Ok(mut sigint), Ok(mut sigterm)) => tokio::select! {
            _ = sigint.recv() => {}
            _ = sigterm.recv() => {}
        },
        _ => std::future::pending().await,
    }
}

/// Reports the outcome of `job` to the cluster, unless `client` is `None`. On success, `outcome`
/// contains the detail text of the report.
///
/// # Errors
///
/// Returns the failure of the job if it failed, and otherwise any failure to submit the report.
pub async fn report_outcome(
    job: &Job,
    client: Option<&Client>,
    reporting: &Reporting,
    outcome: Result<String, Failure>,
) -> Result<(), Failure> {
    let Some(client) = client else {
        return outcome.map(drop);
    };
    let result = outcome.as_deref().map_err(|failure| failure.code);
    let report_result = job
        .report(client, &reporting.repo_name, reporting.expect_every, result)
        .await
        .map_err(|error| {
            let failure = Failure::from(error);
            Failure {
                message: format!(
                    "cannot report the job result to the cluster: {}",
                    failure.message
                ),
                ..failure
            }
        });
    outcome.and(report_result)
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
