//! The `study restore` and `object restore` commands, which perform point-in-time recovery.
//!
//! # Invariants
//!
//! - The plan is shown before anything is changed.
//! - Nothing is deleted without `--delete-newer`.
//! - A correction is deleted only after its study has no instances left.
//! - Repeating the command completes an interrupted restore.

use std::{collections::BTreeSet, time::Instant};

use pacsvault_admin::restore::{
    ChangeCounts, NewerObjects, Plan, PointInTimeRestore, studies_with_changed_correction,
};
use pacsvault_cli_args::Restore;
use pacsvault_client::Client;
use pacsvault_dicom::PatientId;
use pacsvault_model::{
    catalog::{command::GovernanceCommand, history::RestorePoint},
    ids::{ObjectKey, ObjectScope, Uid, VersionNumber, WallMillis},
};
use pacsvault_ports::peer::{Class, ErrorCode, ListScope};
use serde_json::{Value, json};

use crate::{
    commands::shared::{
        destructive::request_deletion,
        retention_status::{fetch_patient_statuses, fetch_statuses, retention_request},
    },
    context::Context,
    failure::Failure,
    output::{
        Output, Report, count_text, eprint_line, print_records, report_done, report_dry_run,
        size_text, time_text,
    },
    resolve::object::{parse_key, parse_scope},
};

/// The maximum number of studies and buckets that a plan lists in the text format.
const MAX_PLAN_ROWS: usize = 40;

pub async fn run(context: &Context, args: Restore) -> Result<(), Failure> {
    let Some(time) = args.as_of else {
        return restore_version(
            context,
            &args,
            VersionNumber(args.version_number.unwrap_or(0)),
        )
        .await;
    };
    let client = context.connect()?;
    let out = context.out;
    let historical_client = client.as_of(time);
    let scopes = resolve_scopes(&client, &historical_client, time, &args).await?;
    let restore = PointInTimeRestore {
        client: &client,
        past_client: &historical_client,
        time,
        scopes: &scopes,
    };
    let plan = restore.plan().await?;
    print_plan(out, &plan);
    let ChangeCounts {
        newer,
        purged,
        size_bytes,
        ..
    } = plan.total;
    let restorable = plan.total.restorable();
    let timestamp = time_text(time.0);
    if restorable + newer + purged == 0 {
        if args.patient.is_none() {
            check_scopes_exist(&client, &scopes, &timestamp).await?;
        }
        return report_done(
            out,
            format!("Nothing to restore: there are no changes since {timestamp}."),
        );
    }
    if !out.json {
        out.print_line(format!(
            "\nRestore plan: return {} ({}) to the state at {timestamp}. Only metadata changes; \
             no data is copied.",
            count_text(restorable, "object"),
            size_text(size_bytes)
        ));
        if newer > 0 {
            let effect = if args.delete_newer {
                "will be deleted"
            } else {
                "will be kept unless you add --delete-newer"
            };
            out.print_line(format!(
                "{} stored after that time {effect}.",
                count_text(newer, "object")
            ));
        }
    }
    if restorable + purged == 0 && !args.delete_newer {
        eprint_line(format!(
            "warning: there is nothing to restore; the only differences are objects stored after \
             {timestamp}"
        ));
    }
    if purged > 0 {
        eprint_line(format!(
            "warning: {} purged since that time can be recovered only from a backup",
            count_text(purged, "object")
        ));
    }
    if !args.yes {
        return report_dry_run(out);
    }
    let started_at = Instant::now();
    let bar = out.count_bar(restorable + if args.delete_newer { newer } else { 0 });
    let to_delete = restore
        .apply(args.delete_newer, |count| bar.inc(count))
        .await?;
    let deleted_count = delete_newer(context, &client, to_delete).await?;
    bar.finish_and_clear();
    let description = format!(
        "{} in {:.1} s",
        count_text(restorable, "object"),
        started_at.elapsed().as_secs_f64()
    );
    if purged > 0 {
        let failure = Failure::new(
            ErrorCode::NotFound,
            format!(
                "restored {description}, but cannot restore {} already purged from the trash",
                count_text(purged, "object")
            ),
        );
        return Err(failure.with_hint(
            "to recover purged objects from a backup, see `pacsvault backup restore --help`",
        ));
    }
    let mut message = format!("Restored {description}.");
    if deleted_count > 0 {
        let deleted = count_text(deleted_count, "newer object");
        message = format!("{message} Deleted {deleted}.");
    }
    report_done(out, message)
}

/// Deletes the objects that did not exist at the restore time, and returns their number.
///
/// Corrections are deleted in a separate, later step, because the catalog accepts or rejects each
/// deletion in a batch independently.
async fn delete_newer(
    context: &Context,
    client: &Client,
    newer: NewerObjects,
) -> Result<usize, Failure> {
    request_deletion(context, client, &newer.objects, None).await?;
    let mut corrections = Vec::new();
    for key in newer.corrections {
        let Some(study) = key.study() else {
            continue;
        };
        let instances = client
            .list_instances(&key.tenant, ListScope::Study(study.clone()))
            .await?;
        if instances.is_empty() {
            corrections.push(key);
        } else {
            eprint_line(format!(
                "warning: the correction of study {study} is kept because the study still has \
                 instances"
            ));
        }
    }
    request_deletion(context, client, &corrections, None).await?;
    Ok(newer.objects.len() + corrections.len())
}

/// Returns the studies and buckets to restore: those of `--patient`, those that are named, or else
/// the entire tenant.
async fn resolve_scopes(
    client: &Client,
    historical_client: &Client,
    time: WallMillis,
    args: &Restore,
) -> Result<Vec<ObjectScope>, Failure> {
    let tenant = &client.config().tenant;
    if let Some(patient) = &args.patient {
        return patient_scopes(client, historical_client, time, patient).await;
    }
    let scopes: Vec<ObjectScope> = args
        .names
        .iter()
        .map(|name| parse_scope(client, name))
        .collect::<Result<_, _>>()?;
    match scopes.iter().find(|scope| scope.tenant != *tenant) {
        Some(other) => Err(Failure::usage(format!(
            "cannot restore {other}: it belongs to a different tenant"
        ))
        .with_hint(format!("add --tenant {}", other.tenant))),
        None if scopes.is_empty() => Ok(vec![ObjectScope::for_tenant(tenant)]),
        None => Ok(scopes),
    }
}

/// Returns the current studies of `patient`, including deleted ones, and the studies that belonged
/// to the patient at the restore time but have since been reassigned.
async fn patient_scopes(
    client: &Client,
    historical_client: &Client,
    time: WallMillis,
    patient: &str,
) -> Result<Vec<ObjectScope>, Failure> {
    let current_studies = fetch_patient_statuses(client, patient.to_owned()).await;
    let mut scopes = BTreeSet::new();
    for status in current_studies.iter().flatten() {
        scopes.insert(parse_scope(client, &status.scope)?);
    }
    let current_studies = match current_studies {
        Err(failure) if failure.code != ErrorCode::NotFound => return Err(failure),
        current_studies => current_studies,
    };
    // The patient index does not list a study that a correction has assigned to someone else.
    for study in studies_with_changed_correction(client, time).await? {
        if has_patient(historical_client, &study, patient).await? {
            scopes.insert(ObjectScope::for_study(&client.config().tenant, study));
        }
    }
    if scopes.is_empty() {
        current_studies.map(|_| Vec::new())
    } else {
        Ok(scopes.into_iter().collect())
    }
}

/// Returns whether `study` presents an instance under the patient `label`. A label without `@`
/// matches every issuer.
async fn has_patient(client: &Client, study: &Uid, label: &str) -> Result<bool, Failure> {
    let Some(patient) = PatientId::parse(label) else {
        return Ok(false);
    };
    let study = client.open_study(study).await?;
    Ok(study
        .instances
        .iter()
        .filter_map(|instance| {
            PatientId::from_attributes(&study.view.attributes(instance.attributes()))
        })
        .any(|found| {
            found.id == patient.id && (!label.contains('@') || found.issuer == patient.issuer)
        }))
}

/// Makes version `number` of one object its current version.
async fn restore_version(
    context: &Context,
    args: &Restore,
    number: VersionNumber,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let [name] = &args.names[..] else {
        return Err(Failure::usage(
            "--version requires the key of a single object",
        ));
    };
    let key = parse_key(name, &client.config().tenant)?;
    let (catalog_key, description) = match client.lookup(&key, Some(number)).await {
        Ok(version) => (
            version.commit.key,
            format!(
                "version {number} of {key} (stored at {})",
                time_text(version.time.0)
            ),
        ),
        // The version may be in the trash. This fallback excludes documents, because the catalog
        // key of a document is known only from its record.
        Err(error) if error.class == Class::NotFound && key.document().is_none() => (
            key.clone(),
            format!("version {number} of {key} (from the trash)"),
        ),
        Err(error) => return Err(error.into()),
    };
    if !args.yes {
        context.out.print(&VersionRestorePlan {
            key: &key,
            number,
            description: &description,
        });
        return report_dry_run(context.out);
    }
    client
        .governance()
        .execute(&[GovernanceCommand::Revert(catalog_key, RestorePoint::Version(number)).into()])
        .await?;
    report_done(
        context.out,
        format!("Restored {description} as the current version."),
    )
}

/// Fails if a selected study or bucket has no objects now. The caller has found no changes, so that
/// study or bucket had no objects at the restore time either, and reporting success would be
/// misleading.
async fn check_scopes_exist(
    client: &Client,
    scopes: &[ObjectScope],
    timestamp: &str,
) -> Result<(), Failure> {
    for scope in scopes.iter().filter(|scope| scope.collection.is_some()) {
        if fetch_statuses(client, retention_request(scope))
            .await?
            .iter()
            .all(|status| status.objects == 0)
        {
            let failure = Failure::new(
                ErrorCode::NotFound,
                format!(
                    "cannot restore {scope}: it has no objects now and had none at {timestamp}"
                ),
            );
            return Err(failure.with_hint(
                "run `pacsvault ls --as-of TIME` to list the contents at an earlier time, or \
                 `pacsvault trash list` to list deleted data",
            ));
        }
    }
    Ok(())
}

fn print_plan(out: Output, plan: &Plan) {
    let count = plan.scopes.len();
    let row_count = if out.json {
        count
    } else {
        count.min(MAX_PLAN_ROWS)
    };
    if row_count > 0 {
        let rows = plan
            .scopes
            .iter()
            .take(row_count)
            .map(|(name, counts)| plan_row(name, counts));
        print_records(
            out,
            &[
                "scope",
                "deleted",
                "replaced",
                "corrected",
                "newer",
                "purged",
                "size",
            ],
            rows,
        );
    }
    if row_count < count {
        out.print_line(format!(
            "... and {} more; use --json to list all of them",
            count - row_count
        ));
    }
}

fn plan_row(name: &str, counts: &ChangeCounts) -> Value {
    let ChangeCounts {
        deleted,
        replaced,
        corrected,
        newer,
        purged,
        size_bytes,
    } = *counts;
    json!({
        "scope": name,
        "deleted": deleted,
        "replaced": replaced,
        "corrected": corrected,
        "newer": newer,
        "purged": purged,
        "size_bytes": size_bytes,
        "size": size_text(size_bytes),
    })
}

struct VersionRestorePlan<'a> {
    key: &'a ObjectKey,
    number: VersionNumber,
    /// Names the version and states when it was stored, or that it is in the trash.
    description: &'a str,
}

impl Report for VersionRestorePlan<'_> {
    fn json(&self) -> Value {
        json!({"key": self.key.to_string(), "version": self.number.0})
    }

    fn text(&self) -> String {
        format!(
            "Restore plan: make {} the current version.",
            self.description
        )
    }
}
