//! The `backup list`, `backup verify`, `backup restore` and `backup forget` commands, which work without a cluster.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use pacsvault_backup::{
    Snapshot, Watch,
    entry::Entry,
    job::Job,
    repository::{named, newest},
    retention::{self, Rules, State, Verdict},
    verify::Share,
};
use pacsvault_cli_args::backup::{Forget, Repo, Restore, Verify};
use pacsvault_model::{
    catalog::reports::Kind,
    ids::{Date, Span, Tenant, Uid},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::{Value, json};

use super::job::{finish, only, undamaged, watched};
use crate::{
    context::Context,
    failure::Failure,
    output::{Out, Report, counted, dry_run, path_text, remark, show, size_text},
};

const COLUMNS: [&str; 7] = ["id", "time", "state", "tenants", "studies", "size", "added"];

fn row(entry: &Entry, state: State) -> Value {
    let about = entry.about.as_ref();
    json!({
        "id": entry.short_id(), "snapshot": entry.id, "state": state.name(),
        "time": Date(entry.time).to_string(), "stored_at": Date(entry.stored).to_string(),
        "cluster": about.map(|it| &it.cluster), "tenants": about.map(|it| &it.tenants),
        "studies": about.map(|it| it.studies), "objects": about.map(|it| it.objects),
        "bytes": about.map(|it| it.size_bytes), "size": about.map(|it| size_text(it.size_bytes)),
        "added_bytes": about.map(|it| it.added_bytes), "added": about.map(|it| size_text(it.added_bytes)),
    })
}

pub fn list(out: Out, repo: &Repo) -> Result<(), Failure> {
    let entries = super::repository::open(repo)?.snapshots()?;
    let states = retention::states(&entries, wall_now());
    show(out, &COLUMNS, entries.iter().zip(states).map(|(entry, state)| row(entry, state)));
    Ok(())
}

pub async fn verify(context: &Context, args: Verify) -> Result<(), Failure> {
    let client = if args.offline { None } else { Some(context.connect()?) };
    let (job, data) = (Job::begin(Kind::Verify), args.read_data.then_some(Share::ALL).or(args.read_data_subset));
    let (repo, id, watch) = (args.repo, args.snapshot, &job.watch);
    let verified = watched(context.out, watch, move |watch| {
        Ok(super::repository::open(&repo)?.verify(id.as_deref(), data, watch)?.entry().clone())
    })
    .await;
    let outcome = verified.and_then(|entry| {
        undamaged(watch, ErrorCode::BackupCorrupt, "the repository is corrupt")?;
        let report = SnapshotVerified {
            entry: &entry,
            has_read_data: data.is_some(),
            objects: watch.objects.load(Relaxed),
            size_bytes: watch.size_bytes.load(Relaxed),
        };
        context.out.print(&report);
        Ok(report.text())
    });
    finish(&job, client.as_ref(), &args.reporting, outcome).await
}

pub async fn restore(context: &Context, args: Restore) -> Result<(), Failure> {
    let (only, watch, to) = (only(context)?, Arc::<Watch>::default(), path_text(&args.to));
    let restored = watched(context.out, &watch, move |watch| {
        let repository = super::repository::open(&args.repo)?;
        let entries = repository.snapshots()?;
        let entry = match args.snapshot.as_deref().filter(|id| *id != "latest") {
            Some(id) => named(&entries, id)?,
            None => newest(&entries, only.as_ref().map(Tenant::as_str))?,
        };
        let mut states = entries.iter().zip(retention::states(&entries, wall_now()));
        if let Some((_, state)) = states.find(|(one, state)| one.id == entry.id && *state != State::Good) {
            remark(format!(
                "warning: the state of snapshot {} is {}; run `pacsvault backup list` to see other snapshots",
                entry.short_id(),
                state.name()
            ));
        }
        let snapshot = repository.read(entry)?;
        if args.study.is_empty() {
            snapshot.restore(only.as_ref(), &args.to, watch)?;
        } else {
            restore_studies(&snapshot, only.as_ref(), &args.study, &args.to, watch)?;
        }
        Ok(entry.clone())
    });
    let entry = restored.await?;
    context.out.print(&SnapshotRestored {
        entry: &entry,
        directory: &to,
        objects: watch.objects.load(Relaxed),
        size_bytes: watch.size_bytes.load(Relaxed),
    });
    undamaged(&watch, ErrorCode::BackupCorrupt, "cannot restore all files")
}

fn restore_studies(
    snapshot: &Snapshot,
    only: Option<&Tenant>,
    studies: &[Uid],
    to: &Path,
    watch: &Watch,
) -> Result<(), Failure> {
    let lines = snapshot.contents(only)?;
    let find = |study: &Uid| match Vec::from_iter(lines.iter().filter(|line| line.extent.study() == Some(study)))[..] {
        [line] => Ok((&line.extent, to.join(study.as_str()))),
        [] => Err(Failure::failed(
            ErrorCode::NotFound,
            format!("snapshot {} does not contain study {study}", snapshot.entry().short_id()),
        )
        .hint("run `pacsvault backup list`, and choose an earlier snapshot with --snapshot")),
        _ => Err(Failure::usage(format!("study {study} exists in more than one tenant; choose one with --tenant"))),
    };
    watch.total.store(studies.len() as u64, Relaxed);
    for (extent, folder) in studies.iter().map(find).collect::<Result<Vec<_>, _>>()? {
        snapshot.restore_one(extent, &folder, watch)?;
    }
    Ok(())
}

pub fn forget(out: Out, args: &Forget) -> Result<(), Failure> {
    let span = |time: Duration| Span(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let rules = Rules {
        all: span(args.keep_within),
        weekly: span(args.keep_within_weekly),
        monthly: span(args.keep_within_monthly),
        yearly: span(args.keep_within_yearly),
    };
    let repository = super::repository::open(&args.repo)?;
    let entries = repository.proven_snapshots()?;
    let mut verdicts = retention::plan(&entries, &rules, wall_now());
    let chosen = args.snapshot.iter().map(|id| named(&entries, id)).collect::<Result<Vec<_>, _>>()?;
    if !chosen.is_empty() {
        for (entry, verdict) in entries.iter().zip(&mut verdicts) {
            verdict.kept = (!chosen.contains(&entry)).then_some("not selected");
        }
        let good = || verdicts.iter().filter(|verdict| verdict.state == State::Good);
        if good().count() > 0 && good().all(|verdict| verdict.kept.is_none()) {
            return Err(Failure::usage("cannot remove the last good snapshot").hint("run `pacsvault backup run` first"));
        }
    }
    let planned = || entries.iter().zip(&verdicts);
    let with_plan = |(entry, verdict): (&Entry, &Verdict)| {
        let mut row = row(entry, verdict.state);
        row["action"] = verdict.kept.map_or("REMOVE".to_owned(), |why| format!("keep: {why}")).into();
        row["remove"] = verdict.kept.is_none().into();
        row
    };
    show(out, &[&COLUMNS[..6], &["action"]].concat(), planned().map(with_plan));
    if !args.yes {
        return dry_run(out);
    }
    let doomed = Vec::from_iter(planned().filter(|(_, verdict)| verdict.kept.is_none()).map(|(entry, _)| entry));
    let pruned = repository.forget(&doomed, args.grace)?;
    out.print(&SnapshotsRemoved {
        count: doomed.len(),
        freed_bytes: pruned.freed_bytes,
        pending_bytes: pruned.waiting_bytes,
        grace: span(args.grace),
    });
    Ok(())
}

/// A snapshot in which verification found no corruption.
struct SnapshotVerified<'a> {
    entry: &'a Entry,
    has_read_data: bool,
    objects: u64,
    size_bytes: u64,
}

impl Report for SnapshotVerified<'_> {
    fn json(&self) -> Value {
        json!({"ok": true, "snapshot": self.entry.id, "read_objects": self.objects, "read_bytes": self.size_bytes})
    }

    fn text(&self) -> String {
        let read = if self.has_read_data {
            format!("verified the digests of {} ({})", counted(self.objects, "version"), size_text(self.size_bytes))
        } else {
            "file contents were not read".to_owned()
        };
        format!("No corruption found: snapshot {} contains all of its files; {read}", self.entry.short_id())
    }
}

/// The files that were restored from a snapshot.
struct SnapshotRestored<'a> {
    entry: &'a Entry,
    directory: &'a str,
    objects: u64,
    size_bytes: u64,
}

impl Report for SnapshotRestored<'_> {
    fn json(&self) -> Value {
        json!({
            "snapshot": self.entry.id, "objects": self.objects, "bytes": self.size_bytes, "directory": self.directory,
        })
    }

    fn text(&self) -> String {
        format!(
            "Restored and verified {} ({}) from snapshot {} ({}) in {}",
            counted(self.objects, "file"),
            size_text(self.size_bytes),
            self.entry.short_id(),
            Date(self.entry.time),
            self.directory
        )
    }
}

/// The result of removing snapshots.
struct SnapshotsRemoved {
    count: usize,
    freed_bytes: u64,
    /// The space that can be freed after the grace period.
    pending_bytes: u64,
    grace: Span,
}

impl Report for SnapshotsRemoved {
    fn json(&self) -> Value {
        json!({
            "done": true, "removed": self.count, "freed_bytes": self.freed_bytes, "pending_bytes": self.pending_bytes,
        })
    }

    fn text(&self) -> String {
        format!(
            "\nRemoved {} and freed {}. To free another {}, run this command again after {}.",
            counted(self.count, "snapshot"),
            size_text(self.freed_bytes),
            size_text(self.pending_bytes),
            self.grace
        )
    }
}
