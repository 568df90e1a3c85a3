//! The `backup list`, `backup verify`, `backup restore` and `backup forget` commands. Only `backup
//! verify` contacts the cluster, to report its result, and `--offline` disables that.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use pacsvault_backup::{
    Error, JobProgress, Snapshot, contents,
    entry::SnapshotEntry,
    job::Job,
    pruning::{self, PruningDecision, PruningRules, SnapshotState},
    repository::{find_by_prefix, select},
    verify::DataSubset,
};
use pacsvault_cli_args::backup::{Forget, Repo, Restore, Verify};
use pacsvault_model::{
    catalog::reports::JobKind,
    ids::{Collection, Date, DisplayDuration, ObjectScope, Tenant, WallMillis},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::{Value, json};

use super::job::{check_no_problems, report_outcome, run_with_progress};
use crate::{
    context::Context,
    failure::Failure,
    output::{
        Output, Report, count_text, eprint_line, path_text, print_records, report_dry_run,
        size_text,
    },
};

const COLUMNS: [&str; 8] = [
    "id", "time", "state", "origin", "tenants", "studies", "size", "added",
];

fn snapshot_row(entry: &SnapshotEntry, state: SnapshotState) -> Value {
    let metadata = entry.info.as_ref();
    json!({
        "id": entry.short_id(),
        "snapshot": entry.id,
        "state": state.name(),
        "time": Date(entry.time).to_string(),
        "stored_at": Date(entry.stored_at).to_string(),
        "cluster": metadata.map(|metadata| &metadata.cluster),
        "origin": metadata.map(|metadata| match metadata.incarnation.since_millis {
            0 => "original".to_owned(),
            millis => format!("recovered {}", Date(WallMillis(millis))),
        }),
        "tenants": metadata.map(|metadata| &metadata.tenants),
        "studies": metadata.map(|metadata| metadata.studies),
        "objects": metadata.map(|metadata| metadata.objects),
        "bytes": metadata.map(|metadata| metadata.size_bytes),
        "size": metadata.map(|metadata| size_text(metadata.size_bytes)),
        "added_bytes": metadata.map(|metadata| metadata.added_bytes),
        "added": metadata.map(|metadata| size_text(metadata.added_bytes)),
    })
}

pub fn list(out: Output, repo: &Repo) -> Result<(), Failure> {
    let entries = super::repository::open(repo)?.snapshots()?;
    let states = pruning::classify(&entries, wall_now());
    print_records(
        out,
        &COLUMNS,
        entries
            .iter()
            .zip(states)
            .filter(|(entry, _)| !pruning::is_obsolete_checkpoint(entry, &entries))
            .map(|(entry, state)| snapshot_row(entry, state)),
    );
    Ok(())
}

pub async fn verify(context: &Context, args: Verify) -> Result<(), Failure> {
    let client = if args.offline {
        None
    } else {
        Some(context.connect()?)
    };
    let job = Job::begin(JobKind::Verify);
    let data_subset = args
        .read_data
        .then_some(DataSubset::ALL)
        .or(args.read_data_subset);
    let repo = args.repo;
    let id = args.snapshot;
    let progress = &job.progress;
    let verify_result = run_with_progress(
        context.out,
        "studies and buckets",
        progress,
        move |progress| {
            Ok(super::repository::open(&repo)?
                .verify(id.as_deref(), data_subset, progress)?
                .entry()
                .clone())
        },
    )
    .await;
    let outcome = verify_result.and_then(|entry| {
        check_no_problems(
            progress,
            ErrorCode::BackupCorrupt,
            "the repository is corrupt",
        )?;
        let report = SnapshotVerified {
            entry: &entry,
            has_read_data: data_subset.is_some(),
            objects: progress.objects.load(Relaxed),
            size_bytes: progress.size_bytes.load(Relaxed),
        };
        context.out.print(&report);
        Ok(report.text())
    });
    report_outcome(&job, client.as_ref(), &args.reporting, outcome).await
}

pub async fn restore(context: &Context, args: Restore) -> Result<(), Failure> {
    // A tenant from a configuration file or the environment must not restrict the restore.
    let tenant = context.global.tenant.as_deref().map(str::parse::<Tenant>);
    let tenant = tenant
        .transpose()
        .map_err(|error| Failure::usage(error.to_string()))?;
    let progress = Arc::<JobProgress>::default();
    let destination = path_text(&args.out);
    let restore_task = run_with_progress(
        context.out,
        "studies and buckets",
        &progress,
        move |progress| {
            let repository = super::repository::open(&args.repo)?;
            let entries = repository.snapshots()?;
            let (entry, warning) = select(&entries, args.snapshot.as_deref())?;
            if let Some(warning) = warning {
                eprint_line(format!("warning: {warning}"));
            }
            let snapshot = repository.open_snapshot(entry)?;
            let mut selected = args.study;
            selected.extend(args.bucket.into_iter().map(Collection::Bucket));
            if selected.is_empty() {
                snapshot.restore(tenant.as_ref(), &args.out, progress)?;
            } else {
                restore_selected(&snapshot, tenant.as_ref(), &selected, &args.out, progress)?;
            }
            Ok(entry.clone())
        },
    );
    let entry = restore_task.await?;
    context.out.print(&SnapshotRestored {
        entry: &entry,
        directory: &destination,
        renamed: progress.renamed.load(Relaxed),
        objects: progress.objects.load(Relaxed),
        size_bytes: progress.size_bytes.load(Relaxed),
    });
    check_no_problems(
        &progress,
        ErrorCode::BackupCorrupt,
        "cannot restore all files",
    )
}

/// Restores each selected study or bucket to a subdirectory of `destination` that is named after it.
fn restore_selected(
    snapshot: &Snapshot,
    tenant: Option<&Tenant>,
    selected: &[Collection],
    destination: &Path,
    progress: &JobProgress,
) -> Result<(), Failure> {
    let names = snapshot.entry().info.iter().flat_map(|info| &info.tenants);
    let mut tenants: Vec<Tenant> = names.filter_map(|name| name.parse().ok()).collect();
    tenants.retain(|candidate| tenant.is_none_or(|tenant| tenant == candidate));
    let locate = |collection: &Collection| {
        let mut found = Vec::new();
        for tenant in &tenants {
            let scope = ObjectScope {
                tenant: tenant.clone(),
                collection: Some(collection.clone()),
            };
            let part = contents::locate(snapshot, &scope).map_err(Error::corrupt)?;
            found.extend(part.map(|part| (part, scope, destination.join(collection.to_string()))));
        }
        match &found[..] {
            [location] => Ok(location.clone()),
            [] => Err(Failure::new(
                ErrorCode::NotFound,
                format!(
                    "snapshot {} does not contain {collection}",
                    snapshot.entry().short_id()
                ),
            )
            .with_hint(
                "run `pacsvault backup list`, and choose an earlier snapshot with --snapshot",
            )),
            _ => Err(Failure::usage(format!(
                "{collection} exists in more than one tenant; choose one with --tenant"
            ))),
        }
    };
    progress.total.store(selected.len() as u64, Relaxed);
    // All of them are located first, so that nothing is restored if one of them is missing.
    let mut locations = selected.iter().map(locate).collect::<Result<Vec<_>, _>>()?;
    locations.sort_by_key(|(part, ..)| part.number);
    for same_part in locations.chunk_by(|left, right| left.0 == right.0) {
        let content = snapshot.part(&same_part[0].0)?;
        for (_, scope, directory) in same_part {
            content.restore_collection(scope, directory, progress)?;
        }
    }
    Ok(())
}

/// Removes the snapshots that the pruning rules do not keep, or exactly those given with
/// `--snapshot`. A `--snapshot` selection is rejected if it includes every snapshot in the state
/// `SnapshotState::Good`.
pub fn forget(out: Output, args: &Forget) -> Result<(), Failure> {
    let display_duration =
        |time: Duration| DisplayDuration(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let rules = PruningRules {
        all: display_duration(args.keep_within),
        weekly: display_duration(args.keep_within_weekly),
        monthly: display_duration(args.keep_within_monthly),
        yearly: display_duration(args.keep_within_yearly),
    };
    let repository = super::repository::open(&args.repo)?;
    let entries = repository.verified_snapshots()?;
    let mut decisions = pruning::plan(&entries, &rules, wall_now());
    let selected = args
        .snapshot
        .iter()
        .map(|id| find_by_prefix(&entries, id))
        .collect::<Result<Vec<_>, _>>()?;
    if !selected.is_empty() {
        for (entry, decision) in entries.iter().zip(&mut decisions) {
            decision.keep_reason = (!selected.contains(&entry)).then_some("not selected");
        }
        let good_decisions = || {
            decisions
                .iter()
                .filter(|decision| decision.state == SnapshotState::Good)
        };
        if good_decisions().count() > 0
            && good_decisions().all(|decision| decision.keep_reason.is_none())
        {
            return Err(Failure::usage("cannot remove the last good snapshot")
                .with_hint("run `pacsvault backup run` first"));
        }
    }
    let planned = || entries.iter().zip(&decisions);
    let row_with_action = |(entry, decision): (&SnapshotEntry, &PruningDecision)| {
        let mut row = snapshot_row(entry, decision.state);
        row["action"] = decision
            .keep_reason
            .map_or("REMOVE".to_owned(), |reason| format!("keep: {reason}"))
            .into();
        row["remove"] = decision.keep_reason.is_none().into();
        row
    };
    print_records(
        out,
        &[&COLUMNS[..6], &["action"]].concat(),
        planned().map(row_with_action),
    );
    if !args.yes {
        return report_dry_run(out);
    }
    let to_remove = Vec::from_iter(
        planned()
            .filter(|(_, decision)| decision.keep_reason.is_none())
            .map(|(entry, _)| entry),
    );
    let pruned = repository.forget(&to_remove, args.grace)?;
    out.print(&SnapshotsRemoved {
        count: to_remove.len(),
        freed_bytes: pruned.freed_bytes,
        pending_bytes: pruned.pending_bytes,
        grace: display_duration(args.grace),
    });
    Ok(())
}

/// A snapshot in which verification found no corruption.
struct SnapshotVerified<'a> {
    entry: &'a SnapshotEntry,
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
            format!(
                "verified the digests of {} ({})",
                count_text(self.objects, "version"),
                size_text(self.size_bytes)
            )
        } else {
            "file contents were not read".to_owned()
        };
        format!(
            "No corruption found: snapshot {} contains all of its files; {read}",
            self.entry.short_id()
        )
    }
}

/// The files that were restored from a snapshot.
struct SnapshotRestored<'a> {
    entry: &'a SnapshotEntry,
    directory: &'a str,
    /// The number of objects whose keys cannot be file paths.
    renamed: u64,
    objects: u64,
    size_bytes: u64,
}

impl Report for SnapshotRestored<'_> {
    fn json(&self) -> Value {
        json!({
            "snapshot": self.entry.id, "objects": self.objects, "bytes": self.size_bytes, "directory": self.directory,
            "renamed": self.renamed,
        })
    }

    fn text(&self) -> String {
        let note = match self.renamed {
            0 => String::new(),
            count => format!(
                "\nCannot use {} as a file path; see other/ and metadata.json in the bucket",
                count_text(count, "key")
            ),
        };
        format!(
            "Restored and verified {} ({}) from snapshot {} ({}) in {}{note}",
            count_text(self.objects, "file"),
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
    grace: DisplayDuration,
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
            count_text(self.count, "snapshot"),
            size_text(self.freed_bytes),
            size_text(self.pending_bytes),
            self.grace
        )
    }
}
