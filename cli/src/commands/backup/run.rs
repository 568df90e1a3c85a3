//! The `backup run` command, which creates a snapshot.

use std::sync::atomic::Ordering::Relaxed;

use pacsvault_backup::{
    job::Job,
    run::{Options, Saved},
};
use pacsvault_cli_args::backup::{MAIN, Run};
use pacsvault_model::{catalog::reports::Kind, ids::Span};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::job::{finish, interrupted, only, watched};
use crate::{
    context::Context,
    failure::{Exit, Failure},
    output::{Out, Report, counted, remark, size_text},
};

/// Makes a snapshot, and tells the cluster.
pub async fn run(context: &Context, args: Run) -> Result<(), Failure> {
    let options = Options { only: only(context)?, force: args.force };
    if options.only.is_some() && args.reporting.name == MAIN {
        let text =
            "a single-tenant backup cannot use the default name, which identifies the backup of the entire cluster";
        return Err(Failure::usage(text).hint("choose another name with --repo-name"));
    }
    let (client, job) = (context.connect()?, Job::begin(Kind::Backup));
    let watch = job.watch.clone();
    let stopper = tokio::spawn(async move {
        interrupted().await;
        remark("Saving an incomplete snapshot. Interrupt again to exit immediately.");
        watch.stop.store(true, Relaxed);
        interrupted().await;
        std::process::exit(Exit::Failed as i32);
    });
    let (reader, runtime, repo) = (client.clone(), Handle::current(), args.repo);
    let saved = watched(context.out, &job.watch, move |watch| {
        Ok(super::repository::open(&repo)?.run(&reader, &runtime, &options, watch)?)
    });
    let outcome = saved.await.and_then(|saved| conclude(context.out, &saved, &job));
    let ended = finish(&job, Some(&client), &args.reporting, outcome).await;
    stopper.abort();
    ended
}

/// Prints the snapshot, and fails if it is incomplete or has shrunk. Returns the detail for the job report.
fn conclude(out: Out, saved: &Saved, job: &Job) -> Result<String, Failure> {
    let watch = &job.watch;
    let report = SnapshotCreated {
        saved,
        read_objects: watch.objects.load(Relaxed),
        read_bytes: watch.size_bytes.load(Relaxed),
        duration_ms: job.took_ms(),
    };
    out.print(&report);
    let id = report.short_id();
    if !saved.about.complete {
        let why = match watch.problems().0 {
            0 => "the backup was interrupted".to_owned(),
            count => format!("found {}", counted(count, "problem")),
        };
        return Err(Failure::failed(ErrorCode::BackupIncomplete, format!("snapshot {id} is incomplete: {why}")));
    }
    if saved.has_shrunk {
        let text = format!("snapshot {id} is complete, but is less than half the size of an earlier snapshot");
        return Err(Failure::failed(ErrorCode::BackupShrunk, text));
    }
    Ok(format!("snapshot {id}: {}", report.contents()))
}

/// A new snapshot, and the work that it took.
struct SnapshotCreated<'a> {
    saved: &'a Saved,
    read_objects: u64,
    read_bytes: u64,
    duration_ms: u64,
}

impl SnapshotCreated<'_> {
    fn short_id(&self) -> &str {
        &self.saved.id[..8]
    }

    fn reused_objects(&self) -> u64 {
        self.saved.about.objects.saturating_sub(self.read_objects)
    }

    fn reused_bytes(&self) -> u64 {
        self.saved.about.size_bytes.saturating_sub(self.read_bytes)
    }

    fn contents(&self) -> String {
        let about = &self.saved.about;
        format!(
            "{} in {} ({})",
            counted(about.objects, "version"),
            if about.studies == 1 { "1 study".to_owned() } else { format!("{} studies", about.studies) },
            size_text(about.size_bytes)
        )
    }
}

impl Report for SnapshotCreated<'_> {
    fn json(&self) -> Value {
        let saved = self.saved;
        let about = &saved.about;
        json!({
            "snapshot": saved.id, "parent": saved.parent, "complete": about.complete, "shrunk": saved.has_shrunk,
            "tenants": about.tenants, "studies": about.studies, "objects": about.objects, "bytes": about.size_bytes,
            "changed_studies_and_buckets": saved.changed,
            "read_objects": self.read_objects, "read_bytes": self.read_bytes, "reused_objects": self.reused_objects(),
            "reused_bytes": self.reused_bytes(), "added_bytes": about.added_bytes, "duration_ms": self.duration_ms,
        })
    }

    fn text(&self) -> String {
        let about = &self.saved.about;
        let state = if about.complete { "" } else { "INCOMPLETE " };
        [
            format!("Created {state}snapshot {} with {}", self.short_id(), self.contents()),
            format!("  changed:   {} studies and buckets", self.saved.changed),
            format!("  read:      {} ({})", counted(self.read_objects, "version"), size_text(self.read_bytes)),
            format!("  reused:    {} ({})", counted(self.reused_objects(), "version"), size_text(self.reused_bytes())),
            format!("  added:     {} to the repository", size_text(about.added_bytes)),
            format!("  duration:  {}", Span(self.duration_ms)),
        ]
        .join("\n")
    }
}
