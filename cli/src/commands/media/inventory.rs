//! The `media list`, `media verify` and `media retire` commands.

use std::{collections::BTreeSet, time::Instant};

use pacsvault_cli_args::media::Verify;
use pacsvault_client::Client;
use pacsvault_media::{Error, Medium, register};
use pacsvault_model::{
    catalog::reports::State,
    ids::{Extent, Uid},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::json;

use super::report::{MediumVerified, failure, trusted, unregistered, verification_progress};
use crate::{
    commands::audit::history,
    context::Context,
    failure::Failure,
    output::{counted, done, dry_run, remark, show, size_text, time_text},
};

pub(super) async fn list(context: &Context, study: Option<Uid>) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    let mut only = None;
    if let Some(study) = study {
        let all = history(context, &client, Extent::of_study(&client.config().tenant, study).to_string()).await?;
        let exports = all.iter().filter(|one| one["action"] == "export" && one["denied"] != true);
        let names = exports.filter_map(|one| Some(one["detail"].as_str()?.strip_prefix("medium/")?.to_owned()));
        only = Some(names.collect::<BTreeSet<String>>());
    }
    let time = |millis| (millis > 0).then(|| time_text(millis));
    let row = |(record, last): (&v1::JobReportRecord, &v1::JobReport)| {
        json!({
            "name": last.name, "state": State::of(record, wall_now()).as_str(), "files": last.objects, "size_bytes": last.bytes,
            "size": size_text(last.bytes), "added_at": time(record.first_millis), "last_verified": time(record.good_millis),
            "due": time(record.due_millis), "reported_by": record.by, "last_error": register::finding(last),
            "fingerprint": register::fingerprint(last).map(|digest| digest.to_string()),
        })
    };
    let media =
        register::media(&records).filter(|(_, last)| only.as_ref().is_none_or(|only| only.contains(&last.name)));
    show(
        context.out,
        &["name", "state", "files", "size", "added_at", "last_verified", "due", "last_error"],
        media.map(row),
    );
    if let Some(mut others) = only {
        others.retain(|name| register::find(&records, name).is_none());
        if !others.is_empty() {
            remark(format!(
                "note: the study was also exported to media that were retired or never completed: {}",
                Vec::from_iter(others).join(", ")
            ));
        }
    }
    Ok(())
}

pub(super) async fn retire(context: &Context, name: &str, yes: bool) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    let Some((record, last)) = register::find(&records, name) else {
        let failure = Failure::failed(ErrorCode::NotFound, format!("medium {name} is not in the inventory"));
        return Err(failure.hint("run `pacsvault media list` to see the inventory"));
    };
    if !yes {
        let (files, since) = (counted(last.objects, "file"), time_text(record.first_millis));
        remark(format!(
            "Medium {name} ({files}, added {since}) will be removed from the inventory. Without its fingerprint, the \
             cluster cannot verify that the medium is unchanged."
        ));
        return dry_run(context.out);
    }
    client.reports().submit(register::retired(name)).await?;
    done(context.out, format!("Retired medium {name}. The medium itself was not erased, and it is not encrypted."))
}

pub(super) async fn verify(context: &Context, args: Verify) -> Result<(), Failure> {
    let (dir, trusted, began) = (&args.from.dir, trusted(context, &args.from)?, Instant::now());
    let cluster = if args.offline { Err(Failure::usage("--offline was specified")) } else { reach(context).await };
    if let (Err(failure), true) = (&cluster, args.register) {
        return Err(failure.clone());
    }
    // Another cluster may have given the same name to another medium.
    let own = cluster
        .as_ref()
        .ok()
        .zip(Medium::claimed_label(dir))
        .filter(|((client, _), label)| client.credentials().cluster() == label.cluster);
    let records = own.as_ref().map_or(&[][..], |((_, records), _)| records);
    let read = || -> Result<Medium, Error> {
        let medium = Medium::open(dir)?;
        register::knows(records, &medium)?;
        pacsvault_media::verify::all(&medium, &trusted, &mut verification_progress(context.out)).map(|()| medium)
    };
    let medium = match read() {
        Ok(medium) => medium,
        Err(error) => {
            if let Some(((client, _), label)) = &own
                && let Some((_, last)) = register::find(records, &label.name)
                && let Err(fault) = client.reports().submit(register::failed(last, &error)).await
            {
                remark(format!("warning: cannot record the failure in the media inventory: {fault}"));
            }
            return Err(failure(dir, &error));
        }
    };
    let (mut unchecked, mut due) = (Vec::new(), None);
    if trusted.is_empty() {
        unchecked.push("receipt signatures; pass the cluster's CA certificate with --ca".to_owned());
    }
    match &cluster {
        Ok((client, _)) => {
            let known = register::find(records, &medium.label().name).map(|(record, _)| record);
            if known.is_none() && !(args.register && own.is_some()) {
                return Err(unregistered(&medium.label().name).hint(
                    "the files on the medium passed verification, but others may have been removed; if this cluster \
                     wrote the medium, pass --add-to-inventory to accept it as it is",
                ));
            }
            due = register::record_verification(client, &medium, args.due.due_days, known, began).await.map_err(
                |error| {
                    Failure::from(error).hint(
                    "the medium passed verification, but the result was not recorded; updating the inventory requires \
                     the operator or backup role",
                )
                },
            )?;
        }
        Err(why) => unchecked.push(format!(
            "the fingerprint; compare it with `pacsvault media list --json`. The media inventory was not read or \
             updated ({})",
            why.message
        )),
    }
    context.out.print(&MediumVerified { medium: &medium, due, unchecked: &unchecked });
    Ok(())
}

async fn reach(context: &Context) -> Result<(Client, Vec<v1::JobReportRecord>), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    Ok((client, records))
}
