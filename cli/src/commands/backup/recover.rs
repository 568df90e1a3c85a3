//! The `backup recover` command, which restores a snapshot into a cluster.
//!
//! **Invariants.** Nothing is changed without `--yes`. Every lost file is listed on its own line, and fails the command
//! unless the operator has accepted the loss.

use std::{sync::Arc, time::Instant};

use pacsvault_backup::{
    facts::{self, Folder, Snapshot},
    recover::{Copier, Lost, State, Sums, Whole},
};
use pacsvault_cli_args::backup::Recover;
use pacsvault_client::{Client, audit::parse_record};
use pacsvault_model::{ids::Extent, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Out, Report, counted, done, dry_run, path_text, remark, size_text, time_text},
    resolve::object::extent,
};

const PARTIAL: &str = "a cluster can be recovered only once; choose another snapshot with --snapshot, or pass \
                       --partial to accept this one";

pub async fn run(context: &Context, args: Recover) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    client.coordinator().check_keys()?;
    let (snapshot, name) = tokio::task::block_in_place(|| open(&args))?;
    let bar = out.bytes_bar(0).with_finish(indicatif::ProgressFinish::AndClear);
    let copier = Copier {
        client: &client,
        snapshot: snapshot.clone(),
        is_recovery: args.selection().is_empty(),
        skips_damaged: args.skip_damaged,
        jobs: args.jobs.into(),
        watch: &|bytes| bar.inc(bytes),
    };
    let whole = if copier.is_recovery { Some(plan_whole(&client, snapshot, &args).await?) } else { None };
    let extents = match &whole {
        Some(Whole { state: State::Ended, .. }) => {
            return done(out, format!("Recovery from {name} is already complete."));
        }
        Some(whole) => whole.extents.clone(),
        None => named(&copier, &args.selection()).await?,
    };
    let planned = copier.plan(&extents).await?;
    out.print(&RecoveryPlan { source: &name, whole: whole.as_ref(), scope_count: extents.len(), sums: &planned });
    if !args.yes {
        print_unreadable(out, &planned);
        return dry_run(out);
    }
    let began = Instant::now();
    if let Some(whole) = &whole {
        let records = out.count_bar(whole.records).with_finish(indicatif::ProgressFinish::AndClear);
        for why in whole.begin(|count| records.set_position(count)).await? {
            remark(format!("note: using the default profile instead of profile {why}"));
        }
    }
    bar.set_length(planned.size_bytes);
    let copied = copier.copy(&extents).await.map_err(|error| match Failure::from(error) {
        failure if failure.code == ErrorCode::PermissionDenied => failure,
        failure => failure.hint("fix the cause, then run the same command again to resume the recovery"),
    })?;
    bar.finish_and_clear();
    print_unreadable(out, &copied);
    if !copied.lost.is_empty() && !args.skip_damaged {
        let text = format!(
            "cannot complete the recovery: {} in the snapshot cannot be read",
            counted(copied.lost.len(), "file")
        );
        return Err(Failure::failed(ErrorCode::RecoveryIncomplete, text).hint(
            "run the command again with another copy of the snapshot, or pass --skip-corrupt to finish without these \
             files",
        ));
    }
    if let Some(whole) = &whole {
        whole.end().await?;
    }
    out.print(&RecoveryCompleted {
        sums: &copied,
        is_whole_cluster: whole.is_some(),
        seconds: began.elapsed().as_secs_f64(),
    });
    Ok(())
}

/// The snapshot, and how to call it.
fn open(args: &Recover) -> Result<(Arc<dyn Snapshot>, String), Failure> {
    if let Some(dir) = &args.from {
        if !dir.join(facts::CATALOG).is_dir() && args.selection().is_empty() {
            let hint = "pass the --target directory of `restic restore`, or use --repo to read from a repository";
            return Err(Failure::usage(format!(
                "{} is not a restored snapshot: it has no catalog directory",
                path_text(dir)
            ))
            .hint(hint));
        }
        return Ok((Arc::new(Folder(dir.clone())), path_text(dir)));
    }
    let snapshot = super::repository::open(&args.repo)?.snapshot(args.snapshot.as_deref())?;
    let name = format!("snapshot {}", snapshot.entry().short_id());
    if snapshot.entry().about.as_ref().is_some_and(|about| !about.complete)
        && args.selection().is_empty()
        && !args.partial
    {
        let text = format!("cannot recover from {name}: it is incomplete, so some data is missing");
        return Err(Failure::failed(ErrorCode::RecoveryIncomplete, text).hint(PARTIAL));
    }
    Ok((Arc::new(snapshot), name))
}

async fn plan_whole(client: &Client, snapshot: Arc<dyn Snapshot>, args: &Recover) -> Result<Whole, Failure> {
    let ca_pem = match &args.trust {
        Some(path) => std::fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?,
        None => client.credentials().ca_pem().to_owned(),
    };
    let whole = Whole::plan(client, snapshot, &ca_pem).await.map_err(|error| match Failure::from(error) {
        failure if failure.code == ErrorCode::AuditVerificationFailed => failure.hint(
            "if the backed-up cluster used a different CA, pass its certificate with --trust-ca; otherwise the \
             snapshot is corrupt or forged",
        ),
        failure => failure,
    })?;
    if !whole.cluster.other_tenants.is_empty() && !args.partial {
        let text = format!(
            "cannot recover the entire cluster: the snapshot does not include these tenants: {}",
            whole.cluster.other_tenants.join(", ")
        );
        return Err(Failure::failed(ErrorCode::RecoveryIncomplete, text).hint(PARTIAL));
    }
    whole.erased.iter().for_each(|study| {
        remark(format!("note: skipping study {study}, which was erased while the backup was running"))
    });
    Ok(whole)
}

/// The studies and buckets of `--study`. Warns of those that were erased.
async fn named(copier: &Copier<'_>, names: &[String]) -> Result<Vec<Extent>, Failure> {
    let client = copier.client;
    if client.governance().overview().await?.recovery.is_some_and(|it| !it.ended) {
        return Err(Failure::failed(
            ErrorCode::RecoveryIncomplete,
            "cannot recover individual studies or buckets: a disaster recovery is in progress",
        )
        .hint("to finish it, run the command without --study and --bucket"));
    }
    let mut all = names.iter().map(|name| extent(client, name)).collect::<Result<Vec<_>, _>>()?;
    all.sort();
    all.dedup();
    for one in &all {
        if tokio::task::block_in_place(|| facts::names(copier.snapshot.as_ref(), &facts::folder(one)))
            .is_ok_and(|it| it.is_empty())
        {
            let hint = "run `pacsvault backup list`, and choose an earlier snapshot with --snapshot";
            return Err(Failure::failed(ErrorCode::NotFound, format!("the snapshot does not contain {one}")).hint(hint));
        }
        match erased(client, one).await {
            Ok(None) => {}
            Ok(Some(time)) => {
                remark(format!("WARNING: {one} was erased at {time}. Recover it only if the erasure was a mistake."))
            }
            Err(failure) => remark(format!("warning: cannot check whether {one} was erased: {}", failure.message)),
        }
    }
    Ok(all)
}

/// When a study was erased, by the audit log.
async fn erased(client: &Client, study: &Extent) -> Result<Option<String>, Failure> {
    let (mut asked, mut time) =
        (v1::ReadAuditLogRequest { scope: study.to_string(), ..v1::ReadAuditLogRequest::default() }, None);
    while asked.size != Some(asked.from) {
        for told in client.audit_log().read_page(&mut asked).await?.lines {
            let it = parse_record(&told.line)?;
            time = (it.action == "erase" && !it.refused).then_some(it.time).or(time);
        }
    }
    Ok(time)
}

fn print_unreadable(out: Out, sums: &Sums) {
    for lost in &sums.lost {
        out.print(lost);
    }
}

/// The data that a recovery will store.
struct RecoveryPlan<'a> {
    source: &'a str,
    /// The cluster-wide state, unless only some studies and buckets are recovered.
    whole: Option<&'a Whole>,
    /// The number of studies and buckets.
    scope_count: usize,
    sums: &'a Sums,
}

impl Report for RecoveryPlan<'_> {
    fn json(&self) -> Value {
        let mut plan = sums_json(self.sums);
        plan["source"] = self.source.into();
        plan["studies_and_buckets"] = self.scope_count.into();
        if let Some(whole) = self.whole {
            plan["cluster"] = whole.cluster.cluster.clone().into();
            plan["signed_at"] = time_text(whole.signed_millis).into();
            plan["audit_records"] = whole.records.into();
            plan["holds"] = whole.holds.len().into();
            plan["blocked_nodes"] = whole.strangers.clone().into();
        } else {
            plan["replaced"] = self.sums.replaced.into();
        }
        json!({"plan": plan})
    }

    fn text(&self) -> String {
        let Self { source, whole, scope_count, sums } = *self;
        let mut lines = vec![format!("Recovery plan for {source}:")];
        lines.push(format!(
            "  data:       {} ({}) to store in {scope_count} studies and buckets; {} already in the cluster",
            counted(sums.versions, "version"),
            size_text(sums.size_bytes),
            sums.present
        ));
        if let Some(whole) = whole {
            let signed = time_text(whole.signed_millis);
            let policy = whole.policy.message();
            let rules: usize = policy.tenants.iter().map(|tenant| tenant.retention_rules.len()).sum();
            lines.extend([
                format!("  cluster:    {}, as of {signed}", whole.cluster.cluster),
                format!("  audit log:  {}, signature verified", counted(whole.records, "record")),
                format!(
                    "  retention:  {}, {} and all retention dates",
                    counted(whole.holds.len(), "legal hold"),
                    counted(rules, "retention rule")
                ),
                format!(
                    "  policy:     {}; only you have access until the recovery is complete",
                    counted(policy.grants.len(), "grant")
                ),
            ]);
            if !whole.strangers.is_empty() {
                lines.push(format!(
                    "  blocked:    {} (old nodes that are not in this cluster)",
                    whole.strangers.join(", ")
                ));
            }
        } else {
            lines.push(format!(
                "  replaced:   the current version of {}; replaced versions are kept",
                counted(sums.replaced, "object")
            ));
        }
        lines.join("\n")
    }
}

/// The data that a recovery has stored.
struct RecoveryCompleted<'a> {
    sums: &'a Sums,
    is_whole_cluster: bool,
    seconds: f64,
}

impl Report for RecoveryCompleted<'_> {
    fn json(&self) -> Value {
        let mut value = sums_json(self.sums);
        value["done"] = true.into();
        value["seconds"] = self.seconds.into();
        value["renumbered"] = self.sums.renumbered.into();
        value
    }

    fn text(&self) -> String {
        let mut text = format!(
            "\nStored {} ({}) in {:.1} s.",
            counted(self.sums.versions, "version"),
            size_text(self.sums.size_bytes),
            self.seconds
        );
        if self.is_whole_cluster {
            text += " The cluster is now accepting client requests.";
            if self.sums.renumbered > 0 {
                text += &format!(" Renumbered {}.", counted(self.sums.renumbered, "version"));
            }
        }
        text
    }
}

impl Report for Lost {
    fn json(&self) -> Value {
        json!({"unreadable": self.path, "reason": self.why})
    }

    fn text(&self) -> String {
        format!("Cannot recover {}: {}", self.path, self.why)
    }
}

/// Returns the fields that the plan and the result have in common.
fn sums_json(sums: &Sums) -> Value {
    json!({
        "versions": sums.versions,
        "size_bytes": sums.size_bytes,
        "existing_versions": sums.present,
        "unreadable_files": sums.lost.len(),
    })
}
