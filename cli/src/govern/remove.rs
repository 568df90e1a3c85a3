//! The `trash`, `approval`, `patient erase` and `retention expire` commands.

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
use pacsvault_ports::peer::ErrorCode;
use pacsvault_transport::fault::invalid;
use serde_json::json;

use super::{about, access, destroy, done, dry_run, extent, of_patient, reached, show, standings};
use crate::{
    Context,
    args::retention::{Reach, Trash},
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
        commands.extend(all.into_iter().map(|one| Command::Delete { key: one.commit.key, version: Some(one.version) }));
    }
    Ok(commands)
}

/// Commands that delete all that a study has now.
async fn deletions(client: &Client, study: &str) -> Result<Vec<Command>, Failure> {
    let found = standings(client, v1::ExplainRetentionRequest { versions: true, ..about(&study) }).await?;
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
    let note = |one: v1::RetentionStatus| {
        expired.extend(Some(one).filter(|one| one.retention_reason.is_empty() && !one.dates.is_empty()))
    };
    client.explain_retention(about(&client.config().tenant), note).await?;
    show(
        context.out,
        &["study", "objects"],
        expired.iter().map(|one| json!({"study": one.scope, "objects": one.objects})),
    );
    if !yes {
        return dry_run(context.out);
    }
    let (mut commands, bar) = (Vec::new(), context.out.count_bar(expired.len() as u64));
    for one in bar.wrap_iter(expired.iter()) {
        commands.extend(deletions(client, &one.scope).await?);
        if commands.len() >= approval::COMMANDS_MAX / 2 {
            destroy(context, client, &std::mem::take(&mut commands)).await?;
        }
    }
    destroy(context, client, &commands).await?;
    done(
        context.out,
        "\nDeleted the expired studies. Run `pacsvault trash list` to see how long they remain restorable.",
    )
}

/// Shows what of `reach` is in the trash.
async fn trashed(
    context: &Context,
    client: &Client,
    reach: Option<Reach>,
) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut all = match reach.filter(|reach| !reach.all) {
        Some(reach) => reached(client, reach).await?,
        None => {
            standings(client, v1::ExplainRetentionRequest { trashed: true, ..about(&client.config().tenant) }).await?
        }
    };
    all.retain(|one| one.trashed > 0);
    let row = |it: &v1::RetentionStatus| json!({"scope": it.scope, "versions": it.trashed, "purge_at": time_text(it.purge_millis), "blocked_by": it.retention_reason});
    show(context.out, &["scope", "versions", "purge_at", "blocked_by"], all.iter().map(row));
    Ok(all)
}

/// As many commands as all that is in the trash of these needs.
fn for_all(
    client: &Client,
    all: &[v1::RetentionStatus],
    command: fn(Extent) -> Govern,
) -> Result<Vec<Command>, Failure> {
    let each = all.iter().flat_map(|one| (0..one.trashed).step_by(VERSIONS_AT_ONCE).map(move |_| one));
    each.map(|one| Ok(command(extent(client, &one.scope)?).into())).collect()
}

pub async fn trash(context: &Context, command: Trash) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    let versions = |all: &[v1::RetentionStatus]| counted(all.iter().map(|one| one.trashed).sum::<u64>(), "version");
    match command {
        Trash::List => {
            trashed(context, &client, None).await?;
            let v1::GetOverviewResponse {
                trash_bytes,
                max_trash_bytes: trash_bytes_max,
                trash_retention_s: window_s,
                ..
            } = client.overview().await?;
            let value =
                json!({"summary": {"bytes": trash_bytes, "max_bytes": trash_bytes_max, "retention_s": window_s}});
            let bound = if trash_bytes_max == 0 {
                "no size limit".to_owned()
            } else {
                format!("limit {}", size_text(trash_bytes_max))
            };
            out.either(&value, || {
                format!(
                    "\nThe trash contains {} ({bound}). Deleted data remains restorable for {}.",
                    size_text(trash_bytes),
                    span_text(window_s)
                )
            });
            Ok(())
        }
        Trash::Configure { window, size, yes } => {
            let old = access::whole(&client).await?;
            let mut new = old.clone();
            let own = access::tenant_in(&mut new, client.config().tenant.as_str());
            own.trash_retention_s =
                window.map(|window| u32::try_from(window.as_secs()).unwrap_or(u32::MAX)).or(own.trash_retention_s);
            own.max_trash_bytes = size.or(own.max_trash_bytes);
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
                client.execute(one).await?;
            }
            done(out, format!("\nRestored {}.", versions(&all)))
        }
        Trash::Empty { reach, yes } => {
            let is_all = reach.all;
            let mut all = trashed(context, &client, Some(reach)).await?;
            if !yes {
                return dry_run(out);
            }
            all.retain(|one| one.retention_reason.is_empty() || !is_all);
            destroy(context, &client, &for_all(&client, &all, Govern::Purge)?).await?;
            done(out, format!("\nPermanently deleted {}.", versions(&all)))
        }
        Trash::Resume => {
            let state = if client.overview().await?.deletions_suspended {
                "are allowed again."
            } else {
                "were not suspended. Use --tenant to select a different tenant."
            };
            client.execute(&[Govern::Resume(client.config().tenant.clone()).into()]).await?;
            done(out, format!("Deletions in tenant {} {state}", client.config().tenant))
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
            Govern::Release(extent, name) => format!("release legal hold {name} on {extent}"),
            Govern::Purge(extent) => format!("empty the trash of {extent}"),
            Govern::Erase(extent) => format!("erase {extent}"),
            other => format!("{other:?}"),
        },
        other => format!("{other:?}"),
    }]
}

/// `verdict`: whether it is approved; none only shows it.
pub async fn approve(context: &Context, digest: Option<Digest>, verdict: Option<bool>) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    let v1::GetOverviewResponse { policy, mut requests, .. } = client.overview().await?;
    requests.retain(|one| digest.is_none_or(|digest| approval::digest(one) == digest));
    let steps = |it: &v1::ApprovalRequest| it.commands.as_ref().map(|asked| asked.commands.len());
    let row = |it| json!({"request": approval::digest(it).to_string(), "requested_by": it.requested_by, "expires": time_text(it.until_millis), "operations": steps(it)});
    show(out, &["request", "requested_by", "expires", "operations"], requests.iter().map(row));
    let Some(digest) = digest else { return Ok(()) };
    let gone = || {
        Failure::failed(
            ErrorCode::ApprovalRequired,
            format!(
                "approval request {digest} is not pending in tenant {}; run `pacsvault approval list` to list pending \
                 requests",
                client.config().tenant
            ),
        )
    };
    let commands =
        approval::commands(requests.first().ok_or_else(gone)?).map_err(|error| Failure::usage(error.to_string()))?;
    let policy = policy.unwrap_or_default();
    for step in commands.iter().flat_map(|command| described(command, &policy)) {
        out.either(&json!({"operation": step}), || format!("  {step}"));
    }
    let Some(approved) = verdict else {
        out.either(&json!({"done": false}), || {
            format!("\nTo approve and execute this request, run `pacsvault approval approve {digest}`.")
        });
        return Ok(());
    };
    client.execute(&[if approved { Govern::Approve(digest) } else { Govern::Decline(digest) }.into()]).await?;
    done(out, if approved { "\nApproved and executed the request." } else { "\nDeclined the request." })?;
    let erased = commands.iter().filter_map(|command| {
        let Command::Govern(govern) = command else { return None };
        if let (Govern::Erase(study), true) = (&**govern, approved) { Some(study.clone()) } else { None }
    });
    prove_erased(context, &client, &Vec::from_iter(erased)).await
}

pub async fn check_erased(context: &Context, studies: Vec<Uid>) -> Result<(), Failure> {
    let client = context.connect()?;
    let studies = studies.into_iter().map(|study| Extent::of_study(&client.config().tenant, study));
    prove_erased(context, &client, &Vec::from_iter(studies)).await
}

pub async fn erase(context: &Context, patient: Option<String>, studies: &[String], yes: bool) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut all = if let Some(patient) = patient { of_patient(&client, patient).await? } else { Vec::new() };
    for one in all.iter_mut().filter(|one| one.multiple_patients) {
        "the study also contains data of another patient; use `pacsvault patient erase --study UID` to erase all of it"
            .clone_into(&mut one.retention_reason);
    }
    for study in studies {
        all.extend(standings(&client, about(&extent(&client, study)?)).await?);
    }
    let row = |it: &v1::RetentionStatus| json!({"study": it.scope, "objects": it.objects, "trashed": it.trashed, "blocked_by": it.retention_reason});
    show(context.out, &["study", "objects", "trashed", "blocked_by"], all.iter().map(row));
    if !yes {
        return dry_run(context.out);
    }
    let (mut commands, mut erased) = (Vec::new(), Vec::new());
    for one in all.iter().filter(|one| one.retention_reason.is_empty()) {
        let study = extent(&client, &one.scope)?;
        commands.extend(deletions(&client, &one.scope).await?);
        commands.push(Govern::Erase(study.clone()).into());
        erased.push(study);
    }
    destroy(context, &client, &commands).await?;
    prove_erased(context, &client, &erased).await?;
    match all.len() - erased.len() {
        0 => Ok(()),
        left => Err(Failure::failed(
            ErrorCode::ErasureIncomplete,
            format!("cannot erase {left} of {} studies; the output lists what blocks each one", all.len()),
        )),
    }
}

/// Has every record tried with the keys, and every shard looked for on its volume.
async fn prove_erased(context: &Context, client: &Client, studies: &[Extent]) -> Result<(), Failure> {
    let (began, mut is_all_gone) = (Instant::now(), true);
    for study in studies.iter().map(Extent::to_string) {
        let mut left = client.verify_erasure(&study).await?;
        while left.decryptable == 0 && left.shards > 0 && began.elapsed() < SWEPT_WITHIN {
            tokio::time::sleep(LOOK_EVERY).await;
            left = client.verify_erasure(&study).await?;
        }
        let v1::VerifyErasureResponse { records, decryptable: opened, shards, unreachable: unheard, .. } = left;
        if records == 0 {
            return Err(Failure::failed(
                ErrorCode::NotFound,
                format!("cannot verify the erasure of {study}: the catalog has no record of this study"),
            ));
        }
        let is_gone = opened + shards + unheard == 0;
        is_all_gone &= is_gone;
        let value = json!({"study": study, "erased": is_gone, "records": records, "decryptable_records": opened, "remaining_shards": shards, "unreachable_shards": unheard});
        context.out.either(&value, || {
            let word = if is_gone { "Erased" } else { "ERASURE INCOMPLETE for" };
            format!(
                "{word} {study}: {opened} of {records} records can be decrypted, {shards} shards remain on volumes, \
                 and {unheard} shards are on unreachable volumes"
            )
        });
    }
    if is_all_gone {
        Ok(())
    } else {
        Err(Failure::failed(
            ErrorCode::ErasureIncomplete,
            "cannot confirm the erasure: some records or shards remain, or their volumes are unreachable; check again \
             later with `pacsvault patient erase --verify UID`",
        ))
    }
}
