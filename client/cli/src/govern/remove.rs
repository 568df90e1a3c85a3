//! `trash`, `approve`, `erase` and `retain expire`: the ways by which something goes.

use std::time::{Duration, Instant};

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{
        Command,
        govern::{Govern, access::differences, approval, trash::VERSIONS_AT_ONCE},
    },
    ids::{Digest, Extent, ObjectKey, Uid, VersionNumber},
    wire::{parse, v1},
};
use pacsvault_transport::fault::invalid;
use serde_json::json;

use super::{about, access, destroy, done, dry_run, extent, of_patient, reached, show, standings};
use crate::{
    Context,
    args::govern::{Reach, Trash},
    failure::Failure,
    output::{counted, size_text, span_text, time_text},
};

/// How long an erasure waits for volumes to sweep, and how often it looks.
const SWEPT_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Asks for a second person's approval to delete one version of each key, or all that there are now.
pub async fn request_deletion(
    context: &Context,
    client: &Client,
    keys: &[ObjectKey],
    version: Option<VersionNumber>,
) -> Result<(), Failure> {
    destroy(context, client, &deleting(client, keys, version).await?).await
}

/// Commands that delete one version of each key, or all that there are now.
pub(super) async fn deleting(
    client: &Client,
    keys: &[ObjectKey],
    version: Option<VersionNumber>,
) -> Result<Vec<Command>, Failure> {
    let mut commands = Vec::new();
    for key in keys {
        let found = client.lookup(key, version).await?;
        let all = if version.is_some() { vec![found] } else { client.versions_of(&found).await? };
        commands.extend(all.into_iter().map(|one| Command::Delete { key: one.seal.key, version: Some(one.version) }));
    }
    Ok(commands)
}

/// Commands that delete all that a study has now.
async fn deletions(client: &Client, study: &str) -> Result<Vec<Command>, Failure> {
    let found = standings(client, v1::ExplainRequest { versions: true, ..about(&study) }).await?;
    let one = |it: v1::Delete| {
        Ok(Command::Delete {
            key: parse("key", it.key).map_err(|why| invalid(&why))?,
            version: it.version.map(VersionNumber),
        })
    };
    found.into_iter().flat_map(|standing| standing.versions).map(one).collect()
}

pub(super) async fn expire(context: &Context, client: &Client, yes: bool) -> Result<(), Failure> {
    let mut expired = Vec::new();
    let note = |one: v1::Standing| expired.extend(Some(one).filter(|one| one.kept.is_empty() && !one.dates.is_empty()));
    client.explain(about(&client.config().tenant), note).await?;
    show(
        context.out,
        &["study", "objects"],
        expired.iter().map(|one| json!({"study": one.extent, "objects": one.objects})),
    );
    if !yes {
        return dry_run(context.out);
    }
    let (mut commands, bar) = (Vec::new(), context.out.count_bar(expired.len() as u64));
    for one in bar.wrap_iter(expired.iter()) {
        commands.extend(deletions(client, &one.extent).await?);
        if commands.len() >= approval::COMMANDS_MAX / 2 {
            destroy(context, client, &std::mem::take(&mut commands)).await?;
        }
    }
    destroy(context, client, &commands).await?;
    done(context.out, "\ndeleted: see `pacsvault trash list`")
}

/// Shows what of `reach` is in the trash.
async fn trashed(context: &Context, client: &Client, reach: Option<Reach>) -> Result<Vec<v1::Standing>, Failure> {
    let mut all = match reach.filter(|reach| !reach.all) {
        Some(reach) => reached(client, reach).await?,
        None => standings(client, v1::ExplainRequest { trashed: true, ..about(&client.config().tenant) }).await?,
    };
    all.retain(|one| one.trashed > 0);
    let row = |it: &v1::Standing| json!({"in": it.extent, "versions": it.trashed, "until": time_text(it.purge_millis), "kept": it.kept});
    show(context.out, &["in", "versions", "until", "kept"], all.iter().map(row));
    Ok(all)
}

/// As many commands as all that is in the trash of these needs.
fn for_all(client: &Client, all: &[v1::Standing], command: fn(Extent) -> Govern) -> Result<Vec<Command>, Failure> {
    let each = all.iter().flat_map(|one| (0..one.trashed).step_by(VERSIONS_AT_ONCE).map(move |_| one));
    each.map(|one| Ok(command(extent(client, &one.extent)?).into())).collect()
}

pub(super) async fn trash(context: &Context, command: Trash) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    let versions = |all: &[v1::Standing]| counted(all.iter().map(|one| one.trashed).sum::<u64>(), "version");
    match command {
        Trash::List => {
            trashed(context, &client, None).await?;
            let v1::OverviewReply { trash_bytes, trash_bytes_max, trash_s: window_s, .. } = client.overview().await?;
            let value = json!({"summary": {"bytes": trash_bytes, "bytes_max": trash_bytes_max, "window_s": window_s}});
            let bound = if trash_bytes_max == 0 {
                "no bound".to_owned()
            } else {
                format!("at most {}", size_text(trash_bytes_max))
            };
            out.either(&value, || {
                format!(
                    "\n{} in the trash ({bound}); what is deleted stays for {}",
                    size_text(trash_bytes),
                    span_text(window_s)
                )
            });
            Ok(())
        }
        Trash::Limit { window, size, yes } => {
            let old = access::whole(&client).await?;
            let mut new = old.clone();
            let own = access::tenant_in(&mut new, client.config().tenant.as_str());
            own.trash_s = window.map(|window| u32::try_from(window.as_secs()).unwrap_or(u32::MAX)).or(own.trash_s);
            own.trash_bytes_max = size.or(own.trash_bytes_max);
            access::replace(context, &client, (&old, new), yes).await
        }
        Trash::Restore { reach, yes } => {
            let all = trashed(context, &client, Some(reach)).await?;
            if !yes {
                return dry_run(out);
            }
            let commands = for_all(&client, &all, Govern::Restore)?;
            // One by one, so that writes come between them.
            for one in out.count_bar(commands.len() as u64).wrap_iter(commands.chunks(1)) {
                client.carry_out(one).await?;
            }
            done(out, format!("\nrestored {}", versions(&all)))
        }
        Trash::Empty { reach, yes } => {
            let is_all = reach.all;
            let mut all = trashed(context, &client, Some(reach)).await?;
            if !yes {
                return dry_run(out);
            }
            all.retain(|one| one.kept.is_empty() || !is_all);
            destroy(context, &client, &for_all(&client, &all, Govern::Purge)?).await?;
            done(out, format!("\npurged {}", versions(&all)))
        }
        Trash::Resume => {
            let state = if client.overview().await?.stopped {
                "may delete again"
            } else {
                "was not stopped; --tenant names another"
            };
            client.carry_out(&[Govern::Resume(client.config().tenant.clone()).into()]).await?;
            done(out, format!("tenant {} {state}", client.config().tenant))
        }
    }
}

fn described(command: &Command, policy: &v1::Policy) -> Vec<String> {
    vec![match command {
        Command::Delete { key, version } => format!("delete {key} v{}", version.unwrap_or_default()),
        Command::Govern(govern) => match &**govern {
            Govern::SetPolicy(new) => {
                return differences(policy, new.message()).iter().map(|line| format!("policy {line}")).collect();
            }
            Govern::Release(extent, name) => format!("release the hold {name} on {extent}"),
            Govern::Purge(extent) => format!("empty the trash of {extent}"),
            Govern::Erase(extent) => format!("erase {extent}"),
            other => format!("{other:?}"),
        },
        other => format!("{other:?}"),
    }]
}

/// `verdict`: whether it is approved; none only shows it.
pub(super) async fn approve(context: &Context, digest: Option<Digest>, verdict: Option<bool>) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    let v1::OverviewReply { policy, mut requests, .. } = client.overview().await?;
    requests.retain(|one| digest.is_none_or(|digest| approval::digest(one) == digest));
    let steps = |it: &v1::RequestRecord| it.asked.as_ref().map(|asked| asked.commands.len());
    let row = |it| json!({"request": approval::digest(it).to_string(), "by": it.by, "expires": time_text(it.until_millis), "steps": steps(it)});
    show(out, &["request", "by", "expires", "steps"], requests.iter().map(row));
    let Some(digest) = digest else { return Ok(()) };
    let gone = || Failure::failed("PV-APPROVAL", format!("no such request waits in tenant {}", client.config().tenant));
    let commands =
        approval::commands(requests.first().ok_or_else(gone)?).map_err(|error| Failure::usage(error.to_string()))?;
    let policy = policy.unwrap_or_default();
    for step in commands.iter().flat_map(|command| described(command, &policy)) {
        out.either(&json!({"step": step}), || format!("  {step}"));
    }
    let Some(approved) = verdict else { return dry_run(out) };
    client.carry_out(&[if approved { Govern::Approve(digest) } else { Govern::Decline(digest) }.into()]).await?;
    done(out, if approved { "\napproved and carried out" } else { "\ndeclined" })?;
    let erased = commands.iter().filter_map(|command| {
        let Command::Govern(govern) = command else { return None };
        if let (Govern::Erase(study), true) = (&**govern, approved) { Some(study.clone()) } else { None }
    });
    prove_erased(context, &client, &Vec::from_iter(erased)).await
}

pub(super) async fn check_erased(context: &Context, studies: Vec<Uid>) -> Result<(), Failure> {
    let client = context.connect()?;
    let studies = studies.into_iter().map(|study| Extent::of_study(&client.config().tenant, study));
    prove_erased(context, &client, &Vec::from_iter(studies)).await
}

pub(super) async fn erase(
    context: &Context,
    patient: Option<String>,
    studies: &[String],
    yes: bool,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut all = if let Some(patient) = patient { of_patient(&client, patient).await? } else { Vec::new() };
    for one in all.iter_mut().filter(|one| one.mixed) {
        "some version in it shows another patient; `erase --study` erases both".clone_into(&mut one.kept);
    }
    for study in studies {
        all.extend(standings(&client, about(&extent(&client, study)?)).await?);
    }
    let row = |it: &v1::Standing| json!({"study": it.extent, "objects": it.objects, "trashed": it.trashed, "stays_because": it.kept});
    show(context.out, &["study", "objects", "trashed", "stays_because"], all.iter().map(row));
    if !yes {
        return dry_run(context.out);
    }
    let (mut commands, mut erased) = (Vec::new(), Vec::new());
    for one in all.iter().filter(|one| one.kept.is_empty()) {
        let study = extent(&client, &one.extent)?;
        commands.extend(deletions(&client, &one.extent).await?);
        commands.push(Govern::Erase(study.clone()).into());
        erased.push(study);
    }
    destroy(context, &client, &commands).await?;
    prove_erased(context, &client, &erased).await?;
    match all.len() - erased.len() {
        0 => Ok(()),
        left => Err(Failure::failed("PV-NOT-ERASED", format!("{left} of {} studies must stay", all.len()))),
    }
}

/// Has every record tried with the keys, and every shard looked for on its volume.
async fn prove_erased(context: &Context, client: &Client, studies: &[Extent]) -> Result<(), Failure> {
    let (began, mut is_all_gone) = (Instant::now(), true);
    for study in studies.iter().map(Extent::to_string) {
        let mut left = client.remains(&study).await?;
        while left.opened == 0 && left.shards > 0 && began.elapsed() < SWEPT_WITHIN {
            tokio::time::sleep(LOOK_EVERY).await;
            left = client.remains(&study).await?;
        }
        let v1::RemainsReply { records, opened, shards, unheard, .. } = left;
        if records == 0 {
            return Err(Failure::failed("PV-NOT-FOUND", format!("{study} was never stored")));
        }
        let is_gone = opened + shards + unheard == 0;
        is_all_gone &= is_gone;
        let value = json!({"study": study, "erased": is_gone, "records": records, "opened": opened, "shards": shards, "unheard": unheard});
        context.out.either(&value, || {
            let word = if is_gone { "erased" } else { "NOT GONE" };
            format!("{word} {study}: {opened} of {records} records open; volumes serve {shards} shards, and did not answer for {unheard}")
        });
    }
    if is_all_gone { Ok(()) } else { Err(Failure::failed("PV-NOT-ERASED", "something is left")) }
}
