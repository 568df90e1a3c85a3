//! The `backup recover` command, which restores a snapshot into a cluster.
//!
//! # Invariants
//!
//! - Nothing is changed without `--yes`.
//! - Every unreadable file is listed on its own line. With `--yes`, an unreadable file makes the
//!   command fail, unless the operator accepts the loss with `--skip-corrupt`.

use std::{sync::Arc, time::Instant};

use pacsvault_backup::{
    metadata::{self, RestoredDir, SnapshotFiles},
    recover::{
        Copier, CopyTotals, CorruptFile, DisasterRecovery, RecoveryState, Selection, Space,
        has_history_of,
    },
};
use pacsvault_cli_args::backup::Recover;
use pacsvault_client::Client;
use pacsvault_model::ids::ObjectScope;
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

pub async fn run(context: &Context, args: Recover) -> Result<(), Failure> {
    let mut client = context.connect()?;
    if args.selection().is_empty() {
        client = Client::connect_for_gateway(client.config().clone(), STRIPE_MEMORY_BYTES)?;
    }
    let out = context.out;
    client.coordinator().check_keys()?;
    let OpenSnapshot {
        files: snapshot,
        name,
        time,
    } = tokio::task::block_in_place(|| open_snapshot(&args))?;
    let bar = out
        .bytes_bar(0)
        .with_finish(indicatif::ProgressFinish::AndClear);
    let mut scopes = Vec::new();
    let recovery = if args.selection().is_empty() {
        Some(plan_cluster_recovery(&client, snapshot.clone(), &args).await?)
    } else {
        scopes = resolve_selection(&client, &args.selection()).await?;
        if !args.partial && !has_history_of(&client, &snapshot).await? {
            let text = format!(
                "cannot recover individual studies or buckets: this cluster may lack the merges, \
                 rejections and legal holds of {name}, so it could show the wrong patient"
            );
            return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(
                "if the cluster is empty, run the command without --study and --bucket; otherwise \
                 pass --partial, and repeat those changes",
            ));
        }
        None
    };
    let copier = Copier {
        client: &client,
        snapshot,
        selection: recovery
            .as_ref()
            .map_or(Selection::Scopes(&scopes), DisasterRecovery::selection),
        skip_corrupt: args.skip_corrupt,
        jobs: args.jobs.into(),
        on_written: &|bytes| bar.inc(bytes),
    };
    let parts = recovery.iter().flat_map(|recovery| &recovery.parts);
    let planned_totals = match recovery.as_ref().map(|recovery| recovery.state) {
        Some(RecoveryState::Finished) => {
            return report_done(out, format!("Recovery from {name} is already complete."));
        }
        // Everything will be copied, so the metadata need not be read twice.
        Some(RecoveryState::NotStarted) if args.yes => CopyTotals {
            versions: parts.clone().map(|part| part.objects).sum(),
            size_bytes: parts.clone().map(|part| part.size_bytes).sum(),
            ..CopyTotals::default()
        },
        Some(RecoveryState::NotStarted | RecoveryState::InProgress) | None => copier.plan().await?,
    };
    out.print(&RecoveryPlan {
        source: &name,
        recovery: recovery.as_ref(),
        scope_count: scopes.len() as u64 + parts.map(|part| part.collections).sum::<u64>(),
        totals: &planned_totals,
    });
    let is_too_large = |recovery: &DisasterRecovery| {
        recovery.state == RecoveryState::NotStarted && !recovery.storage.fits()
    };
    if !args.partial && recovery.as_ref().is_some_and(is_too_large) {
        let text = format!("cannot recover from {name}: it needs more space than this cluster has");
        return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(
            "add nodes, volumes or buckets, or pass --partial to start despite this estimate",
        ));
    }
    if !args.yes {
        print_unreadable(out, &planned_totals);
        return report_dry_run(out);
    }
    let started_at = Instant::now();
    if let Some(recovery) = &recovery {
        let audit_bar = out
            .count_bar(recovery.audit_records)
            .with_finish(indicatif::ProgressFinish::AndClear);
        recovery
            .begin(|count| audit_bar.set_position(count))
            .await?;
    }
    bar.set_length(planned_totals.size_bytes);
    let copied_totals = copier
        .copy()
        .await
        .map_err(|error| match Failure::from(error) {
            failure if failure.code == ErrorCode::PermissionDenied => failure,
            failure => failure
                .with_hint("fix the cause, then run the same command again to resume the recovery"),
        })?;
    bar.finish_and_clear();
    print_unreadable(out, &copied_totals);
    if copied_totals.rejected > 0 {
        eprint_line(format!(
            "note: skipped {}; to recover them, run `pacsvault study reinstate UID` and then this \
             command again",
            count_text(copied_totals.rejected, "rejected instance")
        ));
    }
    if !copied_totals.corrupt_files.is_empty() && !args.skip_corrupt {
        let text = format!(
            "cannot complete the recovery: {} cannot be read",
            count_text(copied_totals.corrupt_files.len(), "file")
        );
        return Err(Failure::new(ErrorCode::RecoveryIncomplete, text).with_hint(
            "run the command again with another copy of the snapshot, or pass --skip-corrupt to \
             finish without these files",
        ));
    }
    if let Some(recovery) = &recovery {
        for (key, problem) in recovery.finish().await? {
            eprint_line(format!(
                "warning: {key} was not restored, because {problem}"
            ));
        }
    }
    out.print(&RecoveryCompleted {
        totals: &copied_totals,
        snapshot_time: time,
        is_entire_cluster: recovery.is_some(),
        seconds: started_at.elapsed().as_secs_f64(),
    });
    Ok(())
}

struct OpenSnapshot {
    files: Arc<dyn SnapshotFiles>,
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

/// Resolves the studies and buckets that were selected with `--study` and `--bucket`.
async fn resolve_selection(client: &Client, names: &[String]) -> Result<Vec<ObjectScope>, Failure> {
    let overview = client.governance().overview().await?;
    if overview.recovery.is_some_and(|recovery| !recovery.ended) {
        return Err(Failure::new(
            ErrorCode::RecoveryIncomplete,
            "cannot recover individual studies or buckets: a disaster recovery is in progress",
        )
        .with_hint("to finish it, run the command without --study and --bucket"));
    }
    let mut scopes = names
        .iter()
        .map(|name| parse_scope(client, name))
        .collect::<Result<Vec<_>, _>>()?;
    scopes.sort();
    scopes.dedup();
    Ok(scopes)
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
            "  data:       {} ({}) to store in {scope_count} studies and buckets; {} already in \
             the cluster",
            count_text(totals.versions, "version"),
            size_text(totals.size_bytes),
            totals.present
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
                    "  policy:     {}; only you have access until the recovery is complete",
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
            text += " The cluster is now accepting client requests.";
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
