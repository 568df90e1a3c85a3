//! The `bench probe` command, which writes and reads continuously to measure the effect of an outage.

use std::time::Duration;

use pacsvault_bench::probe;
use pacsvault_cli_args::Probe;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, remark},
};

/// Runs until told to stop.
pub async fn run(context: &Context, args: Probe) -> Result<(), Failure> {
    let client = context.connect()?;
    let report = probe::run(&client, &args.study, args.interval, stop_requested(args.duration)).await?;
    context.out.print(&report);
    if !context.out.json {
        let study = &args.study;
        remark(format!(
            "note: the test objects remain in study {study}; to delete the entire study, run `pacsvault study delete \
             {study} --yes`"
        ));
    }
    if report.reads.wrong > 0 {
        return Err(Failure::failed(
            ErrorCode::ReadDigestMismatch,
            format!("{} reads returned data that differs from what was written", report.reads.wrong),
        ));
    }
    Ok(())
}

/// The time is over, or a signal came, or standard input is a pipe and was closed.
async fn stop_requested(duration: Option<Duration>) {
    use std::os::unix::fs::FileTypeExt;
    let time = async {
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
    let input = async {
        let piped = std::fs::metadata("/dev/stdin").is_ok_and(|input| {
            let kind = input.file_type();
            kind.is_fifo() || kind.is_socket()
        });
        if !piped {
            return std::future::pending().await;
        }
        // A thread that may wait for ever: the process does not wait for it at its end.
        let drained = tokio::task::spawn_blocking(|| std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink()));
        drop(drained.await);
    };
    tokio::select! {
        () = time => {}
        () = terminated => {}
        () = input => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

impl Report for probe::Report {
    fn json(&self) -> Value {
        let Self { writes, reads, took } = self;
        json!({
            "writes": writes.done, "reads": reads.done, "write_errors": writes.errors, "read_errors": reads.errors,
            "write_gap_ms": u64::try_from(writes.gap.as_millis()).unwrap_or(u64::MAX),
            "read_gap_ms": u64::try_from(reads.gap.as_millis()).unwrap_or(u64::MAX), "mismatched_reads": reads.wrong,
            "seconds": took.as_secs_f64(), "first_write_error": writes.first_error,
            "first_read_error": reads.first_error,
        })
    }

    fn text(&self) -> String {
        let Self { writes, reads, .. } = self;
        let write_gap = writes.gap.as_millis();
        let read_gap = reads.gap.as_millis();
        let mut lines = vec![
            format!("writes {:>7}  errors {:>4}  longest interruption {write_gap} ms", writes.done, writes.errors),
            format!(
                "reads  {:>7}  errors {:>4}  longest interruption {read_gap} ms  mismatched reads {}",
                reads.done, reads.errors, reads.wrong
            ),
        ];
        for (what, error) in [("write", &writes.first_error), ("read", &reads.first_error)] {
            lines.extend(error.iter().map(|error| format!("first {what} error: {error}")));
        }
        lines.join("\n")
    }
}
