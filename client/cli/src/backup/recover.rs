//! `backup recover`: a snapshot back into a cluster.
//!
//! **Invariants.** Without `--yes` nothing is changed. What is lost is named, each file on a line, and fails the command unless it was accepted.

use std::{sync::Arc, time::Instant};

use pacsvault_backup::{
    facts::{self, Folder, Snapshot},
    recover::{Copier, State, Sums, Whole},
};
use pacsvault_client::{Client, audit::record};
use pacsvault_model::{ids::Extent, wire::v1};
use serde_json::{Value, json};

use crate::{
    Context,
    args::backup::Recover,
    failure::Failure,
    govern::{dry_run, extent},
    output::{Out, counted, remark, shown, size_text, time_text},
};

const CODE: &str = "PV-NOT-RECOVERED";
const PARTIAL: &str = "a cluster is recovered once: name another snapshot, or accept this one with --partial";

pub async fn run(context: &Context, args: Recover) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    client.coordinator().check_keys()?;
    let (snapshot, name) = tokio::task::block_in_place(|| open(&args))?;
    let bar = out.bytes_bar(0).with_finish(indicatif::ProgressFinish::AndClear);
    let copier = Copier {
        client: &client,
        snapshot: snapshot.clone(),
        is_recovery: args.study.is_empty(),
        skips_damaged: args.skip_damaged,
        jobs: args.jobs.into(),
        watch: &|bytes| bar.inc(bytes),
    };
    let whole = if copier.is_recovery { Some(plan_whole(&client, snapshot, &args).await?) } else { None };
    let extents = match &whole {
        Some(Whole { state: State::Ended, .. }) => {
            out.either(&json!({"done": true}), || format!("the recovery from {name} has ended already"));
            return Ok(());
        }
        Some(whole) => whole.extents.clone(),
        None => named(&copier, &args.study).await?,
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
            remark(format!("note: the default takes the place of profile {why}"));
        }
    }
    bar.set_length(planned.size_bytes);
    let copied = copier.copy(&extents).await.map_err(|error| match Failure::from(error) {
        failure if failure.code == "PV-DENIED" => failure,
        failure => failure.hint("when the cause is gone, repeat the command: it goes on where it stopped"),
    })?;
    bar.finish_and_clear();
    tell_lost(out, &copied);
    if !copied.lost.is_empty() && !args.skip_damaged {
        let text = format!("{} of the snapshot cannot be read", counted(copied.lost.len(), "file"));
        return Err(
            Failure::failed(CODE, text).hint("repeat this with another copy, or give them up with --skip-damaged")
        );
    }
    if let Some(whole) = &whole {
        whole.end().await?;
    }
    let (seconds, mut value) = (began.elapsed().as_secs_f64(), sums_value(&copied));
    (value["done"], value["seconds"], value["renumbered"]) = (true.into(), seconds.into(), copied.renumbered.into());
    out.either(&value, || {
        let stored = format!(
            "\nstored {}, {}, in {seconds:.1} s",
            counted(copied.versions, "version"),
            size_text(copied.size_bytes)
        );
        match (&whole, copied.renumbered) {
            (None, _) => stored,
            (Some(_), 0) => format!("{stored}; the cluster is open"),
            (Some(_), count) => {
                format!("{stored}; the cluster is open. {} got another number", counted(count, "version"))
            }
        }
    });
    Ok(())
}

/// The snapshot, and how to call it.
fn open(args: &Recover) -> Result<(Arc<dyn Snapshot>, String), Failure> {
    if let Some(dir) = &args.from {
        if !dir.join(facts::CATALOG).is_dir() && args.study.is_empty() {
            let hint = "name the --target of `restic restore`; a repository is named with --repo";
            return Err(Failure::usage(format!("{} has no folder catalog", shown(dir))).hint(hint));
        }
        return Ok((Arc::new(Folder(dir.clone())), shown(dir)));
    }
    let snapshot = args.repo.open()?.snapshot(args.snapshot.as_deref())?;
    let name = format!("snapshot {}", snapshot.entry().short_id());
    if snapshot.entry().about.as_ref().is_some_and(|about| !about.complete) && args.study.is_empty() && !args.partial {
        let text = format!("{name} is incomplete: what its backup could not read is missing");
        return Err(Failure::failed(CODE, text).hint(PARTIAL));
    }
    Ok((Arc::new(snapshot), name))
}

async fn plan_whole(client: &Client, snapshot: Arc<dyn Snapshot>, args: &Recover) -> Result<Whole, Failure> {
    let ca_pem = match &args.trust {
        Some(path) => std::fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?,
        None => client.credentials().ca_pem().to_owned(),
    };
    let whole = Whole::plan(client, snapshot, &ca_pem).await.map_err(|error| match Failure::from(error) {
        failure if failure.code == "PV-AUDIT-BROKEN" => {
            failure.hint("the snapshot is forged or damaged, unless its cluster had another CA: name that with --trust")
        }
        failure => failure,
    })?;
    if !whole.cluster.other_tenants.is_empty() && !args.partial {
        let text = format!("the snapshot lacks the tenants {}", whole.cluster.other_tenants.join(", "));
        return Err(Failure::failed(CODE, text).hint(PARTIAL));
    }
    whole
        .erased
        .iter()
        .for_each(|study| remark(format!("note: {study} was erased during the backup, and is left out")));
    Ok(whole)
}

/// The studies and buckets of `--study`. Warns of those that were erased.
async fn named(copier: &Copier<'_>, names: &[String]) -> Result<Vec<Extent>, Failure> {
    let client = copier.client;
    if client.overview().await?.recovery.is_some_and(|it| !it.ended) {
        return Err(Failure::failed(CODE, "a recovery of everything is under way").hint("leave --study out"));
    }
    let mut all = names.iter().map(|name| extent(client, name)).collect::<Result<Vec<_>, _>>()?;
    all.sort();
    all.dedup();
    for one in &all {
        if tokio::task::block_in_place(|| facts::names(copier.snapshot.as_ref(), &facts::folder(one)))
            .is_ok_and(|it| it.is_empty())
        {
            let hint = "`pacsvault backup list` shows earlier snapshots; name one with --snapshot";
            return Err(Failure::failed("PV-NOT-FOUND", format!("the snapshot has no {one}")).hint(hint));
        }
        match erased(client, one).await {
            Ok(None) => {}
            Ok(Some(time)) => {
                remark(format!("WARNING: {one} was erased at {time}. Bring it back only if that was wrong"))
            }
            Err(failure) => remark(format!("note: whether {one} was erased cannot be told: {}", failure.message)),
        }
    }
    Ok(all)
}

/// When a study was erased, by the audit log.
async fn erased(client: &Client, study: &Extent) -> Result<Option<String>, Failure> {
    let (mut asked, mut time) = (v1::AuditRequest { extent: study.to_string(), ..v1::AuditRequest::default() }, None);
    while asked.size != Some(asked.from) {
        for told in client.audit_page(&mut asked).await?.lines {
            let it = record(&told.line)?;
            time = (it.action == "erase" && !it.refused).then_some(it.time).or(time);
        }
    }
    Ok(time)
}

fn sums_value(sums: &Sums) -> Value {
    json!({"versions": sums.versions, "size_bytes": sums.size_bytes, "present": sums.present, "lost": sums.lost.len()})
}

fn show_plan(out: Out, name: &str, whole: Option<&Whole>, places: usize, sums: &Sums) {
    let (mut value, mut lines) = (sums_value(sums), vec![format!("from {name}")]);
    (value["from"], value["studies_and_buckets"]) = (name.into(), places.into());
    lines.push(format!(
        "  content     {}, {}, in {places} studies and buckets; {} are there already",
        counted(sums.versions, "version"),
        size_text(sums.size_bytes),
        sums.present
    ));
    if let Some(whole) = whole {
        let (signed, policy) = (time_text(whole.signed_millis), whole.policy.message());
        let rules: usize = policy.tenants.iter().map(|tenant| tenant.rules.len()).sum();
        lines.extend([
            format!("  cluster     {}, as it was at {signed}", whole.cluster.cluster),
            format!("  audit log   {}, as the cluster has signed them", counted(whole.records, "record")),
            format!("  protection  {}, {}, and all dates", counted(whole.holds.len(), "hold"), counted(rules, "rule")),
            format!("  policy      {}; until the end only you have roles", counted(policy.grants.len(), "grant")),
        ]);
        if !whole.strangers.is_empty() {
            lines.push(format!("  revoked     old nodes without a namesake here: {}", whole.strangers.join(", ")));
        }
        (value["cluster"], value["signed"]) = (whole.cluster.cluster.clone().into(), signed.into());
        (value["records"], value["holds"]) = (whole.records.into(), whole.holds.len().into());
        value["revoked_nodes"] = whole.strangers.clone().into();
    } else {
        lines.push(format!(
            "  replaced    {} whose current version is another; that one stays stored",
            counted(sums.replaced, "object")
        ));
        value["replaced"] = sums.replaced.into();
    }
    out.either(&json!({"plan": value}), || lines.join("\n"));
}

fn tell_lost(out: Out, sums: &Sums) {
    for lost in &sums.lost {
        out.either(&json!({"lost": lost.path, "why": lost.why}), || format!("lost: {}: {}", lost.path, lost.why));
    }
}
