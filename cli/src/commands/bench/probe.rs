//! The `tools bench probe` command, which writes and reads continuously to measure the effect of an
//! outage.

use std::time::Duration;

use pacsvault_cli::bench::probe;
use pacsvault_cli_args::Probe;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line},
};

/// Runs the probe until [`stop_requested`] completes, then prints its report.
pub async fn run(context: &Context, args: Probe) -> Result<(), Failure> {
    let client = context.connect()?;
    let report = probe::run(
        &client,
        &args.study,
        args.interval,
        stop_requested(args.duration),
    )
    .await?;
    context.out.print(&report);
    if !context.out.json {
        let study = &args.study;
        eprint_line(format!(
            "note: the test objects remain in study {study}; to delete the entire study, run \
             `pacsvault study delete {study} --yes`"
        ));
    }
    if report.reads.mismatches > 0 {
        return Err(Failure::new(
            ErrorCode::ReadDigestMismatch,
            format!(
                "{} reads returned data that differs from what was written",
                report.reads.mismatches
            ),
        ));
    }
    Ok(())
}

/// Completes when `duration` has elapsed, SIGINT or SIGTERM arrives, or standard input is a pipe or
/// socket that has been closed.
async fn stop_requested(duration: Option<Duration>) {
    use std::os::unix::fs::FileTypeExt;
    let elapsed = async {
        match duration {
            Some(duration) => tokio::time::sleep(duration).await,
            None => std::future::pending().await,
        }
    };
    let terminated = async {
        match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
            Ok(mut signal) => drop(signal.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    let stdin_closed = async {
        let is_piped = std::fs::metadata("/dev/stdin").is_ok_and(|metadata| {
            let kind = metadata.file_type();
            kind.is_fifo() || kind.is_socket()
        });
        if !is_piped {
            return std::future::pending().await;
        }
        // This thread may block forever. The process does not wait for it when it exits.
        let stdin_reader = tokio::task::spawn_blocking(|| {
            std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink())
        });
        drop(stdin_reader.await);
    };
    tokio::select! {
        () = elapsed => {}
        () = terminated => {}
        () = stdin_closed => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

impl Report for probe::Report {
    fn json(&self) -> Value {
        let Self {
            writes,
            reads,
            elapsed,
        } = self;
        json!({
            "writes": writes.successes, "reads": reads.successes, "write_errors": writes.errors, "read_errors": reads.errors,
            "write_gap_ms": u64::try_from(writes.longest_gap.as_millis()).unwrap_or(u64::MAX),
            "read_gap_ms": u64::try_from(reads.longest_gap.as_millis()).unwrap_or(u64::MAX), "mismatched_reads": reads.mismatches,
            "seconds": elapsed.as_secs_f64(), "first_write_error": writes.first_error,
            "first_read_error": reads.first_error,
        })
    }

    fn text(&self) -> String {
        let Self { writes, reads, .. } = self;
        let write_gap = writes.longest_gap.as_millis();
        let read_gap = reads.longest_gap.as_millis();
        let mut lines = vec![
            format!(
                "writes {:>7}  errors {:>4}  longest interruption {write_gap} ms",
                writes.successes, writes.errors
            ),
            format!(
                "reads  {:>7}  errors {:>4}  longest interruption {read_gap} ms  mismatched reads \
                 {}",
                reads.successes, reads.errors, reads.mismatches
            ),
        ];
        for (operation, error) in [("write", &writes.first_error), ("read", &reads.first_error)] {
            lines.extend(
                error
                    .iter()
                    .map(|error| format!("first {operation} error: {error}")),
            );
        }
        lines.join("\n")
    }
}
