//! The `exchange media list`, `exchange media verify` and `exchange media retire` commands.

use std::{collections::BTreeSet, time::Instant};

use pacsvault_cli_args::media::Verify;
use pacsvault_client::Client;
use pacsvault_media::{Error, Medium, inventory};
use pacsvault_model::{
    catalog::reports::JobState,
    ids::{ObjectScope, Uid},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::json;

use super::report::{
    MediumVerified, medium_failure, not_in_inventory, read_trusted_cas, verification_progress,
};
use crate::{
    commands::audit::read_history,
    context::Context,
    failure::Failure,
    output::{
        count_text, eprint_line, print_records, report_done, report_dry_run, size_text, time_text,
    },
};

/// Lists the media in the inventory. If `study` is given, lists only the media to which that study
/// was exported, according to the audit log.
pub(super) async fn list(context: &Context, study: Option<Uid>) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    let mut exported_names = None;
    if let Some(study) = study {
        let history = read_history(
            context,
            &client,
            ObjectScope::for_study(&client.config().tenant, study).to_string(),
        )
        .await?;
        let exports = history
            .iter()
            .filter(|record| record["action"] == "export" && record["denied"] != true);
        let names = exports.filter_map(|record| {
            Some(
                record["detail"]
                    .as_str()?
                    .strip_prefix("medium/")?
                    .to_owned(),
            )
        });
        exported_names = Some(names.collect::<BTreeSet<String>>());
    }
    let time = |millis| (millis > 0).then(|| time_text(millis));
    let row = |(record, report): (&v1::JobReportRecord, &v1::JobReport)| {
        json!({
            "name": report.name,
            "state": JobState::from_record(record, wall_now()).as_str(),
            "files": report.objects,
            "size_bytes": report.bytes,
            "size": size_text(report.bytes),
            "added_at": time(record.first_millis),
            "last_verified": time(record.good_millis),
            "due": time(record.due_millis),
            "reported_by": record.by,
            "last_error": inventory::failure_reason(report),
            "fingerprint": inventory::fingerprint(report).map(|digest| digest.to_string()),
        })
    };
    let media = inventory::media(&records).filter(|(_, report)| {
        exported_names
            .as_ref()
            .is_none_or(|exported_names| exported_names.contains(&report.name))
    });
    print_records(
        context.out,
        &[
            "name",
            "state",
            "files",
            "size",
            "added_at",
            "last_verified",
            "due",
            "last_error",
        ],
        media.map(row),
    );
    if let Some(mut unlisted) = exported_names {
        unlisted.retain(|name| inventory::find(&records, name).is_none());
        if !unlisted.is_empty() {
            eprint_line(format!(
                "note: the study was also exported to media that were retired or never completed: \
                 {}",
                Vec::from_iter(unlisted).join(", ")
            ));
        }
    }
    Ok(())
}

/// Removes a medium from the inventory. The medium itself is not modified.
pub(super) async fn retire(context: &Context, name: &str, yes: bool) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    let Some((record, report)) = inventory::find(&records, name) else {
        let failure = Failure::new(
            ErrorCode::NotFound,
            format!("medium {name} is not in the inventory"),
        );
        return Err(failure.with_hint("run `pacsvault exchange media list` to see the inventory"));
    };
    if !yes {
        let files = count_text(report.objects, "file");
        let since = time_text(record.first_millis);
        eprint_line(format!(
            "Medium {name} ({files}, added {since}) will be removed from the inventory. Without \
             its fingerprint, the cluster cannot verify that the medium is unchanged."
        ));
        return report_dry_run(context.out);
    }
    client
        .reports()
        .submit(inventory::retirement_report(name))
        .await?;
    report_done(
        context.out,
        format!(
            "Retired medium {name}. The medium itself was not erased, and it is not encrypted."
        ),
    )
}

/// Verifies a medium and, if the cluster is reachable, records the result in the inventory. The
/// output lists the checks that had to be skipped.
pub(super) async fn verify(context: &Context, args: Verify) -> Result<(), Failure> {
    let dir = &args.medium.dir;
    let trusted_cas = read_trusted_cas(context, &args.medium)?;
    let started_at = Instant::now();
    let cluster = if args.offline {
        Err(Failure::usage("--offline was specified"))
    } else {
        fetch_inventory(context).await
    };
    if args.add_to_inventory
        && let Err(failure) = &cluster
    {
        return Err(failure.clone());
    }
    // The inventory applies only if this cluster wrote the medium. Another cluster may have given
    // the same name to a different medium.
    let owning_cluster = cluster
        .as_ref()
        .ok()
        .zip(Medium::claimed_label(dir))
        .filter(|((client, _), label)| client.credentials().cluster() == label.cluster);
    let records = owning_cluster
        .as_ref()
        .map_or(&[][..], |((_, records), _)| records);
    let verify_medium = || -> Result<Medium, Error> {
        let medium = Medium::open(dir)?;
        inventory::contains(records, &medium)?;
        pacsvault_media::verify::all(
            &medium,
            &trusted_cas,
            &mut verification_progress(context.out),
        )
        .map(|()| medium)
    };
    let medium = match verify_medium() {
        Ok(medium) => medium,
        Err(error) => {
            if let Some(((client, _), label)) = &owning_cluster
                && let Some((_, report)) = inventory::find(records, &label.name)
                && let Err(submit_error) = client
                    .reports()
                    .submit(inventory::failure_report(report, &error))
                    .await
            {
                eprint_line(format!(
                    "warning: cannot record the failure in the media inventory: {submit_error}"
                ));
            }
            return Err(medium_failure(dir, &error));
        }
    };
    let mut unchecked = Vec::new();
    let mut due = None;
    if trusted_cas.is_empty() {
        unchecked
            .push("receipt signatures; pass the cluster's CA certificate with --ca".to_owned());
    }
    let has_edited_files = medium
        .entries()
        .iter()
        .any(|entry| entry.edited_from.is_some());
    if has_edited_files && inventory::find(records, &medium.label().name).is_none() {
        unchecked.push(
            "the authenticity of the files to which the export applied corrections; only a \
             fingerprint that was recorded at the time of the export covers them"
                .to_owned(),
        );
    }
    match &cluster {
        Ok((client, _)) => {
            let inventory_record =
                inventory::find(records, &medium.label().name).map(|(record, _)| record);
            if inventory_record.is_none() && !(args.add_to_inventory && owning_cluster.is_some()) {
                return Err(not_in_inventory(&medium.label().name).with_hint(
                    "the files on the medium passed verification, but others may have been \
                     removed; if this cluster wrote the medium, pass --add-to-inventory to accept \
                     it as it is",
                ));
            }
            due = inventory::record_verification(
                client,
                &medium,
                args.schedule.due_days,
                inventory_record,
                started_at,
            )
            .await
            .map_err(|error| {
                Failure::from(error).with_hint(
                    "the medium passed verification, but the result was not recorded; updating \
                     the inventory requires the operator or backup role",
                )
            })?;
        }
        Err(failure) => unchecked.push(format!(
            "the fingerprint; compare it with `pacsvault exchange media list --json`. The media inventory \
             was not read or updated ({})",
            failure.message
        )),
    }
    context.out.print(&MediumVerified {
        medium: &medium,
        due,
        skipped_checks: &unchecked,
    });
    Ok(())
}

async fn fetch_inventory(context: &Context) -> Result<(Client, Vec<v1::JobReportRecord>), Failure> {
    let client = context.connect()?;
    let records = client.governance().overview().await?.reports;
    Ok((client, records))
}
