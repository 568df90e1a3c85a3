//! The `backup run` command, which creates a snapshot.

use std::sync::atomic::Ordering::Relaxed;

use pacsvault_backup::{
    job::Job,
    run::{Options, Saved},
};
use pacsvault_cli_args::backup::{MAIN, Run};
use pacsvault_model::{catalog::reports::Kind, ids::Span};
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;
use tokio::runtime::Handle;

use super::job::{finish, interrupted, only, watched};
use crate::{
    context::Context,
    failure::{Exit, Failure},
    output::{Out, counted, remark, size_text},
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
    let outcome = saved.await.and_then(|saved| tell(context.out, &saved, &job));
    let ended = finish(&job, Some(&client), &args.reporting, outcome).await;
    stopper.abort();
    ended
}

/// Prints what was done. Answers the detail of the report.
fn tell(out: Out, saved: &Saved, job: &Job) -> Result<String, Failure> {
    let (about, id, watch) = (&saved.about, &saved.id[..8], &job.watch);
    let (read, read_bytes) = (watch.objects.load(Relaxed), watch.size_bytes.load(Relaxed));
    let (reused, reused_bytes) = (about.objects.saturating_sub(read), about.size_bytes.saturating_sub(read_bytes));
    let holds = format!(
        "{} in {} ({})",
        counted(about.objects, "version"),
        if about.studies == 1 { "1 study".to_owned() } else { format!("{} studies", about.studies) },
        size_text(about.size_bytes)
    );
    let value = json!({
        "snapshot": saved.id, "parent": saved.parent, "complete": about.complete, "shrunk": saved.has_shrunk,
        "tenants": about.tenants, "studies": about.studies, "objects": about.objects, "bytes": about.size_bytes,
        "changed_studies_and_buckets": saved.changed,
        "read_objects": read, "read_bytes": read_bytes, "reused_objects": reused,
        "reused_bytes": reused_bytes, "added_bytes": about.added_bytes, "duration_ms": job.took_ms(),
    });
    out.either(&value, || {
        [
            format!("Created {}snapshot {id} with {holds}", if about.complete { "" } else { "INCOMPLETE " }),
            format!("  changed:   {} studies and buckets", saved.changed),
            format!("  read:      {} ({})", counted(read, "version"), size_text(read_bytes)),
            format!("  reused:    {} ({})", counted(reused, "version"), size_text(reused_bytes)),
            format!("  added:     {} to the repository", size_text(about.added_bytes)),
            format!("  duration:  {}", Span(job.took_ms())),
        ]
        .join("\n")
    });
    if !about.complete {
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
    Ok(format!("snapshot {id}: {holds}"))
}
