//! `media list`, `verify` and `retire`.

use std::{collections::BTreeSet, time::Instant};

use pacsvault_client::Client;
use pacsvault_media::{Error, Medium, register};
use pacsvault_model::{
    catalog::govern::report::State,
    ids::{Extent, Uid},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::json;

use super::{check_whole, failure, trusted, unregistered};
use crate::{
    Context,
    args::media::{Due, Verify},
    failure::Failure,
    govern::{audit::history, done, dry_run, show},
    output::{counted, remark, size_text, time_text},
};

const DAY_MILLIS: u64 = 86_400_000;

pub(super) async fn list(context: &Context, study: Option<Uid>) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.overview().await?.reports;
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
    let records = client.overview().await?.reports;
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
    client.submit_report(register::retired(name)).await?;
    done(context.out, format!("Retired medium {name}. The medium itself was not erased, and it is not encrypted."))
}

/// Notes that `medium` was read whole since `began`; answers when the next time is due.
pub(super) async fn enter(
    client: &Client,
    medium: &Medium,
    (due, known): (Due, Option<&v1::JobReportRecord>),
    began: Instant,
) -> Result<Option<String>, Failure> {
    let before = known.map_or(365 * DAY_MILLIS, |known| known.due_millis.saturating_sub(known.good_millis));
    let interval = due.due_days.map_or(before, |days| u64::from(days) * DAY_MILLIS);
    let due_millis = if interval == 0 { 0 } else { wall_now().0.saturating_add(interval) };
    let took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    client.submit_report(v1::JobReport { took_ms, ..register::good(medium, due_millis) }).await?;
    // The catalog bounds what a backup's certificate says.
    let records = client.overview().await?.reports;
    let due_millis = register::find(&records, &medium.label().name).map_or(0, |(record, _)| record.due_millis);
    Ok((due_millis > 0).then(|| time_text(due_millis)))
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
        check_whole(context, &medium, &trusted).map(|()| medium)
    };
    let medium = match read() {
        Ok(medium) => medium,
        Err(error) => {
            if let Some(((client, _), label)) = &own
                && let Some((_, last)) = register::find(records, &label.name)
                && let Err(fault) = client.submit_report(register::failed(last, &error)).await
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
                return Err(unregistered(&medium).hint(
                    "the files on the medium passed verification, but others may have been removed; if this cluster \
                     wrote the medium, pass --add-to-inventory to accept it as it is",
                ));
            }
            due = enter(client, &medium, (args.due, known), began).await.map_err(|failure| {
                failure.hint(
                    "the medium passed verification, but the result was not recorded; updating the inventory requires \
                     the operator or backup role",
                )
            })?;
        }
        Err(why) => unchecked.push(format!(
            "the fingerprint; compare it with `pacsvault media list --json`. The media inventory was not read or \
             updated ({})",
            why.message
        )),
    }
    tell(context, &medium, due, &unchecked);
    Ok(())
}

async fn reach(context: &Context) -> Result<(Client, Vec<v1::JobReportRecord>), Failure> {
    let client = context.connect()?;
    let records = client.overview().await?.reports;
    Ok((client, records))
}

/// Tells of a medium that was read whole.
pub(super) fn tell(context: &Context, medium: &Medium, due: Option<String>, unchecked: &[String]) {
    let (name, fingerprint) = (&medium.label().name, medium.fingerprint().to_string());
    let (studies, files) = (medium.studies().len(), medium.entries().len());
    let bytes: u64 = medium.entries().iter().map(|entry| entry.size_bytes).sum();
    let value = json!({
        "name": name, "studies": studies, "files": files, "size_bytes": bytes, "fingerprint": fingerprint, "due": due,
        "not_checked": unchecked,
    });
    context.out.either(&value, || {
        let studies = if studies == 1 { "1 study".to_owned() } else { format!("{studies} studies") };
        let due = due.map(|due| format!("\n  next verification due: {due}")).unwrap_or_default();
        let unchecked: String = unchecked.iter().map(|what| format!("\n  NOT CHECKED: {what}")).collect();
        let (files, size) = (counted(files, "file"), size_text(bytes));
        format!("Verified medium {name}: {studies}, {files}, {size}\n  fingerprint: {fingerprint}{due}{unchecked}")
    });
}
