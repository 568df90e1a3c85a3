//! The `backup recover` command, which restores a snapshot into a cluster.
//!
//! **Invariants.** Nothing is changed without `--yes`. Every lost file is listed on its own line, and fails the command
//! unless the operator has accepted the loss.

use std::{sync::Arc, time::Instant};

use pacsvault_backup::{
    facts::{self, Folder, Snapshot},
    recover::{Copier, State, Sums, Whole},
};
use pacsvault_cli_args::backup::Recover;
use pacsvault_client::{Client, audit::parse_record};
use pacsvault_model::{ids::Extent, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Out, counted, dry_run, path_text, remark, size_text, time_text},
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
            out.either(&json!({"done": true}), || format!("Recovery from {name} is already complete."));
            return Ok(());
        }
        Some(whole) => whole.extents.clone(),
        None => named(&copier, &args.selection()).await?,
    };
    let planned = copier.plan(&extents).await?;
    show_plan(out, &name, whole.as_ref(), extents.len(), &planned);
    if !args.yes {
        tell_lost(out, &planned);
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
    tell_lost(out, &copied);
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
    let (seconds, mut value) = (began.elapsed().as_secs_f64(), sums_value(&copied));
    (value["done"], value["seconds"], value["renumbered"]) = (true.into(), seconds.into(), copied.renumbered.into());
    out.either(&value, || {
        let stored = format!(
            "\nStored {} ({}) in {seconds:.1} s.",
            counted(copied.versions, "version"),
            size_text(copied.size_bytes)
        );
        match (&whole, copied.renumbered) {
            (None, _) => stored,
            (Some(_), 0) => format!("{stored} The cluster is now accepting client requests."),
            (Some(_), count) => {
                format!(
                    "{stored} The cluster is now accepting client requests. Renumbered {}.",
                    counted(count, "version")
                )
            }
        }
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

fn sums_value(sums: &Sums) -> Value {
    json!({
        "versions": sums.versions,
        "size_bytes": sums.size_bytes,
        "existing_versions": sums.present,
        "unreadable_files": sums.lost.len(),
    })
}

fn show_plan(out: Out, name: &str, whole: Option<&Whole>, places: usize, sums: &Sums) {
    let (mut value, mut lines) = (sums_value(sums), vec![format!("Recovery plan for {name}:")]);
    (value["source"], value["studies_and_buckets"]) = (name.into(), places.into());
    lines.push(format!(
        "  data:       {} ({}) to store in {places} studies and buckets; {} already in the cluster",
        counted(sums.versions, "version"),
        size_text(sums.size_bytes),
        sums.present
    ));
    if let Some(whole) = whole {
        let (signed, policy) = (time_text(whole.signed_millis), whole.policy.message());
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
            lines
                .push(format!("  blocked:    {} (old nodes that are not in this cluster)", whole.strangers.join(", ")));
        }
        (value["cluster"], value["signed_at"]) = (whole.cluster.cluster.clone().into(), signed.into());
        (value["audit_records"], value["holds"]) = (whole.records.into(), whole.holds.len().into());
        value["blocked_nodes"] = whole.strangers.clone().into();
    } else {
        lines.push(format!(
            "  replaced:   the current version of {}; replaced versions are kept",
            counted(sums.replaced, "object")
        ));
        value["replaced"] = sums.replaced.into();
    }
    out.either(&json!({"plan": value}), || lines.join("\n"));
}

fn tell_lost(out: Out, sums: &Sums) {
    for lost in &sums.lost {
        out.either(&json!({"unreadable": lost.path, "reason": lost.why}), || {
            format!("Cannot recover {}: {}", lost.path, lost.why)
        });
    }
}
