//! The `backup recover` command, which restores a snapshot into a cluster.
//!
//! # Invariants
//!
//! - Nothing is changed without `--yes`.
//! - Every unreadable file is listed on its own line. With `--yes`, an unreadable file makes the
//!   command fail, unless the operator accepts the loss with `--skip-corrupt`.

use std::{sync::Arc, time::Instant};

use indicatif::ProgressBar;
use pacsvault_backup::{
    manifest::Part,
    metadata::{self, RestoredDir, SnapshotFiles},
    recover::{
        Copier, CopyOptions, CopyTotals, CorruptFile, DisasterRecovery, RecoveryState, Space,
        has_history_of,
    },
};
use pacsvault_cli_args::backup::Recover;
use pacsvault_client::Client;
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{
        Output, Report, count_text, eprint_line, path_text, report_done, report_dry_run, size_text,
        time_text,
    },
    resolve::object::parse_scope,
};

/// Leaves room for the index of the repository within 1 GiB.
const STRIPE_MEMORY_BYTES: u64 = 256 << 20;
const PARTIAL_HINT: &str = "a cluster can be recovered only once; choose another snapshot with \
                            --snapshot, or pass --partial to accept this one";

pub async fn run(context: &Context, mut args: Recover) -> Result<(), Failure> {
    let mut client = context.connect()?;
    let is_entire_cluster = args.selection().is_empty();
    if is_entire_cluster {
        client = Client::connect_for_gateway(client.config().clone(), STRIPE_MEMORY_BYTES)?;
    }
    client.coordinator().check_keys()?;
    let earlier = client.governance().overview().await?.recovery;
    if is_entire_cluster {
        // The recovered cluster may have added later snapshots.
        let resumed = earlier.map(|recovery| recovery.snapshot);
        args.snapshot = args.snapshot.or(resumed.filter(|id| !id.is_empty()));
    } else if earlier.is_some_and(|recovery| !recovery.ended) {
        return Err(Failure::new(
            ErrorCode::RecoveryIncomplete,
            "cannot recover individual studies or buckets: a disaster recovery is in progress",
        )
        .with_hint("to continue it, run the command without --study and --bucket"));
    }
    let snapshot = tokio::task::block_in_place(|| open_snapshot(&args))?;
    let bar = context
        .out
        .bytes_bar(0)
        .with_finish(indicatif::ProgressFinish::AndClear);
    let run = Run {
        out: context.out,
        client: &client,
        args: &args,
        snapshot: &snapshot,
        options: CopyOptions {
            skip_corrupt: args.skip_corrupt,
            jobs: args.jobs.into(),
            on_written: &|bytes| bar.inc(bytes),
        },
        bar: &bar,
        started_at: Instant::now(),
    };
    if is_entire_cluster {
        Box::pin(run.recover_cluster()).await
    } else {
        Box::pin(run.recover_selection()).await
    }
}

/// One run of the command.
struct Run<'a> {
    out: Output,
    client: &'a Client,
    args: &'a Recover,
    snapshot: &'a OpenSnapshot,
    options: CopyOptions<'a>,
    /// Counts the bytes of content.
    bar: &'a ProgressBar,
    started_at: Instant,
}

impl Run<'_> {
    async fn recover_cluster(&self) -> Result<(), Failure> {
        let Self { out, args, .. } = *self;
        let name = &self.snapshot.name;
        let recovery =
            plan_cluster_recovery(self.client, self.snapshot.files.clone(), args).await?;
        let total = |field: fn(&Part) -> u64| recovery.parts.iter().map(field).sum::<u64>();
        let remaining_bytes = match recovery.state {
            RecoveryState::Finished => {
                return report_done(out, format!("Recovery from {name} is already complete."));
            }
            RecoveryState::Copying(size_bytes) => Some(size_bytes),
            RecoveryState::NotStarted | RecoveryState::Closed => None,
        };
        let totals = CopyTotals {
            versions: total(|part| part.objects),
            size_bytes: total(|part| part.size_bytes),
            ..CopyTotals::default()
        };
        let scope_count = total(|part| part.collections);
        out.print(&RecoveryPlan {
            source: name,
            recovery: Some(&recovery),
            scope_count,
            totals: &totals,
        });
        if recovery.state == RecoveryState::NotStarted && !recovery.storage.fits() && !args.partial
        {
            let text =
                format!("cannot recover from {name}: it needs more space than this cluster has");
            return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(
                "add nodes, volumes or buckets, or pass --partial to start despite this estimate",
            ));
        }
        if !args.yes {
            return report_dry_run(out);
        }
        if remaining_bytes.is_none() {
            let bar = out
                .count_bar(recovery.audit_records + scope_count)
                .with_finish(indicatif::ProgressFinish::AndClear);
            let opening = recovery.open(&self.snapshot.id, |count| bar.set_position(count));
            for (key, problem) in opening.await.map_err(resumable)? {
                eprint_line(format!(
                    "warning: {key} was not restored, because {problem}"
                ));
            }
        }
        out.print(&ClusterOpened {
            seconds: self.started_at.elapsed().as_secs_f64(),
        });
        self.bar
            .set_length(remaining_bytes.unwrap_or(totals.size_bytes));
        self.bar.reset_eta();
        let on_unreadable = |file: &CorruptFile| self.bar.suspend(|| out.print(file));
        let copied = recovery
            .copy(self.options, on_unreadable)
            .await
            .map_err(resumable)?;
        self.finish(&copied, copied.is_complete)
    }

    async fn recover_selection(&self) -> Result<(), Failure> {
        let Self {
            out, args, client, ..
        } = *self;
        let OpenSnapshot { files, name, .. } = self.snapshot;
        let mut scopes = Vec::new();
        for name in args.selection() {
            scopes.push(parse_scope(client, &name)?);
        }
        scopes.sort();
        scopes.dedup();
        if !args.partial && !has_history_of(client, files).await? {
            let text = format!(
                "cannot recover individual studies or buckets: this cluster may lack the merges, \
                 rejections and legal holds of {name}, so it could show the wrong patient"
            );
            return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(
                "if the cluster is empty, run the command without --study and --bucket; otherwise \
                 pass --partial, and repeat those changes",
            ));
        }
        let copier = Copier {
            client,
            snapshot: files.clone(),
            scopes: &scopes,
            options: self.options,
        };
        let planned = copier.plan().await?;
        out.print(&RecoveryPlan {
            source: name,
            recovery: None,
            scope_count: scopes.len() as u64,
            totals: &planned,
        });
        if !args.yes {
            print_unreadable(out, &planned);
            return report_dry_run(out);
        }
        self.bar.set_length(planned.size_bytes);
        let copied = copier.copy().await.map_err(resumable)?;
        self.bar.finish_and_clear();
        print_unreadable(out, &copied);
        if copied.rejected > 0 {
            eprint_line(format!(
                "note: skipped {}; to recover them, run `pacsvault study reinstate UID` and then this \
                 command again",
                count_text(copied.rejected, "rejected instance")
            ));
        }
        self.finish(
            &copied,
            copied.corrupt_files.is_empty() || args.skip_corrupt,
        )
    }

    fn finish(&self, totals: &CopyTotals, is_complete: bool) -> Result<(), Failure> {
        self.bar.finish_and_clear();
        if !is_complete {
            let text = format!(
                "cannot complete the recovery: {} cannot be read",
                count_text(totals.corrupt_files.len(), "file")
            );
            return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(
                "run the command again, if necessary with another copy of the snapshot, or with \
                 --skip-corrupt to finish without these files",
            ));
        }
        self.out.print(&RecoveryCompleted {
            totals,
            snapshot_time: self.snapshot.time.clone(),
            is_entire_cluster: self.args.selection().is_empty(),
            seconds: self.started_at.elapsed().as_secs_f64(),
        });
        Ok(())
    }
}

fn resumable(error: pacsvault_backup::Error) -> Failure {
    match Failure::from(error) {
        failure if failure.code == ErrorCode::PermissionDenied => failure,
        failure => failure
            .with_hint("fix the cause, then run the same command again to resume the recovery"),
    }
}

struct OpenSnapshot {
    files: Arc<dyn SnapshotFiles>,
    /// The ID, which is empty for a restored directory.
    id: String,
    /// The name for use in messages.
    name: String,
    /// The time up to which the snapshot has every change. A restored directory does not record it,
    /// and an incomplete snapshot can contain studies from an earlier one.
    time: Option<String>,
}

fn open_snapshot(args: &Recover) -> Result<OpenSnapshot, Failure> {
    if let Some(dir) = &args.from_dir {
        if !dir.join(metadata::CATALOG_DIR).is_dir() && args.selection().is_empty() {
            let hint = "pass the --target directory of `restic restore`, or use --repo to read \
                        from a repository";
            return Err(Failure::usage(format!(
                "{} is not a restored snapshot: it has no catalog directory",
                path_text(dir)
            ))
            .with_hint(hint));
        }
        return Ok(OpenSnapshot {
            files: Arc::new(RestoredDir(dir.clone())),
            id: String::new(),
            name: path_text(dir),
            time: None,
        });
    }
    let snapshot = super::repository::open(&args.repo)?.snapshot(args.snapshot.as_deref())?;
    let name = format!("snapshot {}", snapshot.entry().short_id());
    let is_incomplete = snapshot
        .entry()
        .info
        .as_ref()
        .is_some_and(|metadata| !metadata.complete);
    if is_incomplete && args.selection().is_empty() && !args.partial {
        let text = format!("cannot recover from {name}: it is incomplete, so some data is missing");
        return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(PARTIAL_HINT));
    }
    Ok(OpenSnapshot {
        time: (!is_incomplete).then(|| time_text(snapshot.entry().time.0)),
        id: snapshot.entry().id.clone(),
        files: Arc::new(snapshot),
        name,
    })
}

async fn plan_cluster_recovery(
    client: &Client,
    snapshot: Arc<dyn SnapshotFiles>,
    args: &Recover,
) -> Result<DisasterRecovery, Failure> {
    let ca_pem = match &args.trust_ca {
        Some(path) => {
            std::fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?
        }
        None => client.credentials().ca_pem().to_owned(),
    };
    let recovery = DisasterRecovery::plan(client, snapshot, &ca_pem, args.rehearsal)
        .await
        .map_err(|error| match Failure::from(error) {
            failure if failure.code == ErrorCode::AuditVerificationFailed => failure.with_hint(
                "if the backed-up cluster used a different CA, pass its certificate with \
                 --trust-ca; otherwise the snapshot is corrupt or forged",
            ),
            failure => failure,
        })?;
    if recovery.identity.loses_patients() {
        let text = "cannot recover merges, demographic updates and legal holds on patients: they \
                    are encrypted with the keys of the original cluster";
        if !args.partial {
            return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(
                "restore the original keys with `pacsvault security key restore`, or pass --partial and \
                 repeat these changes before you start the gateways",
            ));
        }
        eprint_line(format!(
            "WARNING: {text}. Repeat these changes before you start the gateways."
        ));
    }
    recovery.erased.iter().for_each(|study| {
        eprint_line(format!(
            "note: skipping study {study}, which was erased while the backup was running"
        ))
    });
    Ok(recovery)
}

fn print_unreadable(out: Output, totals: &CopyTotals) {
    for file in &totals.corrupt_files {
        out.print(file);
    }
}

/// The data that a recovery will store.
struct RecoveryPlan<'a> {
    source: &'a str,
    /// The cluster-wide state to restore, or `None` if only some studies and buckets are recovered.
    recovery: Option<&'a DisasterRecovery>,
    /// The number of studies and buckets.
    scope_count: u64,
    totals: &'a CopyTotals,
}

impl Report for RecoveryPlan<'_> {
    fn json(&self) -> Value {
        let mut plan = totals_json(self.totals);
        plan["source"] = self.source.into();
        plan["studies_and_buckets"] = self.scope_count.into();
        if let Some(recovery) = self.recovery {
            plan["cluster"] = recovery.cluster.cluster.clone().into();
            plan["signed_at"] = time_text(recovery.signed_millis).into();
            plan["audit_records"] = recovery.audit_records.into();
            plan["holds"] = recovery.holds.len().into();
            plan["changed_patients"] = recovery.identity.totals.patients.into();
            plan["patient_holds"] = recovery.identity.totals.holds.into();
            plan["rejections"] = recovery.identity.totals.rejections.into();
            let storage = &recovery.storage;
            let space_json = |space: Space| json!({"needed_bytes": space.needed_bytes, "capacity_bytes": space.capacity_bytes});
            plan["disks"] = space_json(storage.disks);
            plan["buckets"] = space_json(storage.buckets);
            plan["missing_profiles"] = storage
                .missing_profiles
                .keys()
                .map(ToString::to_string)
                .collect();
            plan["disabled_cold_tiers"] = recovery.disabled_cold_tiers.clone().into();
            plan["has_original_keys"] = recovery.identity.has_original_keys.into();
            plan["rehearsal"] = recovery.is_rehearsal.into();
            plan["blocked_nodes"] = recovery.former_nodes.clone().into();
        } else {
            plan["replaced"] = self.totals.replaced.into();
        }
        json!({"plan": plan})
    }

    fn text(&self) -> String {
        let Self {
            source,
            recovery,
            scope_count,
            totals,
        } = *self;
        let mut lines = vec![format!("Recovery plan for {source}:")];
        lines.push(format!(
            "  data:       {} ({}) to store in {scope_count} studies and buckets",
            count_text(totals.versions, "version"),
            size_text(totals.size_bytes),
        ));
        if let Some(recovery) = recovery {
            let signed_at = time_text(recovery.signed_millis);
            let policy = recovery.policy.message();
            let identity = recovery.identity.totals;
            let rules: usize = policy
                .tenants
                .iter()
                .map(|tenant| tenant.retention_rules.len())
                .sum();
            lines.extend([
                format!(
                    "  cluster:    {}, as of {signed_at}",
                    recovery.cluster.cluster
                ),
                format!(
                    "  audit log:  {}, signature verified",
                    count_text(recovery.audit_records, "record")
                ),
                format!(
                    "  retention:  {}, {} and all retention dates",
                    count_text(recovery.holds.len(), "legal hold"),
                    count_text(rules, "retention rule")
                ),
                format!(
                    "  patients:   {}, {} and {}",
                    count_text(identity.patients, "merged or updated patient"),
                    count_text(identity.holds, "patient hold"),
                    count_text(identity.rejections, "rejection")
                ),
                format!(
                    "  policy:     {}; only you have access until the cluster opens",
                    count_text(policy.grants.len(), "grant")
                ),
                format!(
                    "  config:     all settings and {}",
                    count_text(recovery.config.peers.len(), "peer")
                ),
            ]);
            lines.extend(storage_lines(recovery));
            if !recovery.identity.has_original_keys {
                lines.push(
                    "  WARNING:    without the original keys, merges, demographic updates, holds on \
                     patients, enrollments, object tags and audited reasons are lost"
                        .to_owned(),
                );
            }
            if recovery.is_rehearsal {
                lines.push(
                    "  rehearsal:  this cluster can never back up to this repository".to_owned(),
                );
            }
            if !recovery.former_nodes.is_empty() {
                lines.push(format!(
                    "  blocked:    {} (old nodes that are not in this cluster)",
                    recovery.former_nodes.join(", ")
                ));
            }
        } else {
            lines.push(format!(
                "  present:    {}",
                count_text(totals.present, "version")
            ));
            lines.push(format!(
                "  replaced:   the current version of {}; replaced versions are kept",
                count_text(totals.replaced, "object")
            ));
        }
        lines.join("\n")
    }
}

fn storage_lines(recovery: &DisasterRecovery) -> Vec<String> {
    let storage = &recovery.storage;
    let mut lines = Vec::new();
    for (label, space) in [("disks:  ", storage.disks), ("buckets:", storage.buckets)] {
        if space != Space::default() {
            lines.push(format!(
                "  {label}    about {} of {}, including parity",
                size_text(space.needed_bytes),
                size_text(space.capacity_bytes)
            ));
        }
    }
    for (name, reason) in &storage.missing_profiles {
        lines.push(format!(
            "  WARNING:    the default profile replaces profile {name}: {reason}"
        ));
    }
    for tenant in &recovery.disabled_cold_tiers {
        lines.push(format!(
            "  WARNING:    the cold tier rules of tenant {tenant} are removed, because their profile is missing"
        ));
    }
    lines
}

/// The end of the part of a disaster recovery during which clients have no service.
struct ClusterOpened {
    seconds: f64,
}

impl Report for ClusterOpened {
    fn json(&self) -> Value {
        json!({"opened": true, "seconds": self.seconds})
    }

    fn text(&self) -> String {
        "\nThe cluster is now accepting client requests. Keep this command running while it copies the content."
            .to_owned()
    }
}

/// The data that a recovery has stored.
struct RecoveryCompleted<'a> {
    totals: &'a CopyTotals,
    snapshot_time: Option<String>,
    is_entire_cluster: bool,
    seconds: f64,
}

impl Report for RecoveryCompleted<'_> {
    fn json(&self) -> Value {
        let mut value = totals_json(self.totals);
        value["done"] = true.into();
        value["identity_changes_unknown_after"] = self.snapshot_time.clone().into();
        value["seconds"] = self.seconds.into();
        value["renumbered"] = self.totals.renumbered.into();
        value
    }

    fn text(&self) -> String {
        let mut text = format!(
            "\nStored {} ({}) in {:.1} s.",
            count_text(self.totals.versions, "version"),
            size_text(self.totals.size_bytes),
            self.seconds
        );
        if self.is_entire_cluster {
            text += " The recovery is complete.";
            if self.totals.renumbered > 0 {
                text += &format!(
                    " Renumbered {}.",
                    count_text(self.totals.renumbered, "version")
                );
            }
        }
        format!(
            "{text}\nThe snapshot lacks the corrections, merges, rejections and erasures after {}. \
             Repeat those that were not made in this cluster.",
            self.snapshot_time
                .as_deref()
                .unwrap_or("the start of its last complete backup")
        )
    }
}

impl Report for CorruptFile {
    fn json(&self) -> Value {
        json!({"unreadable": self.path, "reason": self.reason})
    }

    fn text(&self) -> String {
        format!("Cannot recover {}: {}", self.path, self.reason)
    }
}

/// Returns the fields that the plan and the result have in common.
fn totals_json(totals: &CopyTotals) -> Value {
    json!({
        "versions": totals.versions,
        "size_bytes": totals.size_bytes,
        "existing_versions": totals.present,
        "unreadable_files": totals.corrupt_files.len(),
    })
}
