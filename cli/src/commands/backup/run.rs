//! The `backup run` command, which creates a snapshot.

use std::sync::atomic::Ordering::Relaxed;

use pacsvault_backup::{
    job::Job,
    run::{BackupSummary, Options, PART_BLOBS_MAX},
};
use pacsvault_cli_args::backup::Run;
use pacsvault_model::{catalog::reports::JobKind, ids::DisplayDuration};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::job::{report_outcome, run_with_progress, wait_for_interrupt};
use crate::{
    context::Context,
    failure::{ExitStatus, Failure},
    output::{Output, Report, count_text, eprint_line, size_text},
};

/// Creates a snapshot and reports the result to the cluster.
pub async fn run(context: &Context, args: Run) -> Result<(), Failure> {
    // Ignoring this global flag would copy more data to the repository than the user intended.
    if context.global.tenant.is_some() {
        let text = "cannot use --tenant with this command: a backup always covers all tenants";
        return Err(Failure::usage(text));
    }
    let options = Options {
        force: args.force,
        checkpoint_interval: args.checkpoint_interval,
        part_blobs_max: PART_BLOBS_MAX,
    };
    let client = context.connect()?;
    let job = Job::begin(JobKind::Backup);
    let progress = job.progress.clone();
    let signal_handler = tokio::spawn(async move {
        wait_for_interrupt().await;
        eprint_line("Saving an incomplete snapshot. Interrupt again to exit immediately.");
        progress.stop.store(true, Relaxed);
        wait_for_interrupt().await;
        std::process::exit(ExitStatus::Failed.code().into());
    });
    let worker_client = client.clone();
    let runtime = Handle::current();
    let repo = args.repo;
    let worker =
        run_with_progress(context.out, "objects", &job.progress, move |progress| {
            Ok(super::repository::open(&repo)?.back_up(
                &worker_client,
                &runtime,
                &options,
                progress,
            )?)
        });
    let outcome = worker
        .await
        .and_then(|summary| print_and_check_snapshot(context.out, &summary, &job));
    let result = report_outcome(&job, Some(&client), &args.reporting, outcome).await;
    signal_handler.abort();
    result
}

/// Prints a summary of the snapshot, and returns the detail text for the job report. Fails if the
/// snapshot is incomplete or is less than half the size of an earlier snapshot.
fn print_and_check_snapshot(
    out: Output,
    summary: &BackupSummary,
    job: &Job,
) -> Result<String, Failure> {
    let progress = &job.progress;
    let report = SnapshotCreated {
        summary,
        listed_objects: progress.listed.load(Relaxed),
        read_objects: progress.objects.load(Relaxed),
        read_bytes: progress.size_bytes.load(Relaxed),
        duration_ms: job.elapsed_ms(),
    };
    out.print(&report);
    let id = report.short_id();
    if !summary.info.complete {
        let reason = match progress.problems().0 {
            0 => "the backup was interrupted".to_owned(),
            count => format!("found {}", count_text(count, "problem")),
        };
        return Err(Failure::new(
            ErrorCode::TransferIncomplete,
            format!("snapshot {id} is incomplete: {reason}"),
        ));
    }
    if summary.has_shrunk {
        let text = format!(
            "snapshot {id} is complete, but is less than half the size of an earlier snapshot"
        );
        return Err(Failure::new(ErrorCode::BackupShrunk, text));
    }
    Ok(format!("snapshot {id}: {}", report.contents()))
}

/// A new snapshot, with the amount of data that was read to create it and the duration of the job.
struct SnapshotCreated<'a> {
    summary: &'a BackupSummary,
    listed_objects: u64,
    read_objects: u64,
    read_bytes: u64,
    duration_ms: u64,
}

impl SnapshotCreated<'_> {
    fn short_id(&self) -> &str {
        &self.summary.id[..8]
    }

    fn reused_objects(&self) -> u64 {
        self.summary.info.objects.saturating_sub(self.read_objects)
    }

    fn reused_bytes(&self) -> u64 {
        self.summary.info.size_bytes.saturating_sub(self.read_bytes)
    }

    fn contents(&self) -> String {
        let metadata = &self.summary.info;
        format!(
            "{} in {} ({})",
            count_text(metadata.objects, "version"),
            if metadata.studies == 1 {
                "1 study".to_owned()
            } else {
                format!("{} studies", metadata.studies)
            },
            size_text(metadata.size_bytes)
        )
    }
}

impl Report for SnapshotCreated<'_> {
    fn json(&self) -> Value {
        let summary = self.summary;
        let metadata = &summary.info;
        json!({
            "snapshot": summary.id, "parent": summary.parent, "complete": metadata.complete, "shrunk": summary.has_shrunk,
            "tenants": metadata.tenants, "studies": metadata.studies, "objects": metadata.objects, "bytes": metadata.size_bytes,
            "changed_studies_and_buckets": summary.changed, "listed_objects": self.listed_objects,
            "read_objects": self.read_objects, "read_bytes": self.read_bytes, "reused_objects": self.reused_objects(),
            "reused_bytes": self.reused_bytes(), "added_bytes": metadata.added_bytes, "duration_ms": self.duration_ms,
        })
    }

    fn text(&self) -> String {
        let metadata = &self.summary.info;
        let state = if metadata.complete { "" } else { "INCOMPLETE " };
        [
            format!(
                "Created {state}snapshot {} with {}",
                self.short_id(),
                self.contents()
            ),
            format!("  changed:   {} studies and buckets", self.summary.changed),
            format!(
                "  read:      {} ({})",
                count_text(self.read_objects, "version"),
                size_text(self.read_bytes)
            ),
            format!(
                "  reused:    {} ({})",
                count_text(self.reused_objects(), "version"),
                size_text(self.reused_bytes())
            ),
            format!(
                "  added:     {} to the repository",
                size_text(metadata.added_bytes)
            ),
            format!("  duration:  {}", DisplayDuration(self.duration_ms)),
        ]
        .join("\n")
    }
}
