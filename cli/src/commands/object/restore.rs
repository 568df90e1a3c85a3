//! The `study restore` and `object restore` commands, which perform point-in-time recovery.
//!
//! **Invariants.** The plan is shown first. Nothing is deleted without `--delete-newer`. Repeating the command
//! completes an interrupted restore.

use std::{collections::BTreeSet, time::Instant};

use pacsvault_admin::restore::{ChangeCounts, Plan, PointInTimeRestore};
use pacsvault_cli_args::Restore;
use pacsvault_client::Client;
use pacsvault_dicom::{patient_label, tags};
use pacsvault_model::{
    catalog::{command::Govern, history::Point},
    ids::{Extent, ObjectKey, VersionNumber},
};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::{Value, json};

use crate::{
    commands::shared::{
        destructive::{deleting, destroy},
        retention_status::{about, of_patient, standings},
    },
    context::Context,
    failure::Failure,
    output::{Out, Report, counted, done, dry_run, remark, show, size_text, time_text},
    resolve::object::{extent, parse_key},
};

/// Studies that a plan for people names one by one.
const ROWS_SHOWN: usize = 40;

pub async fn run(context: &Context, args: Restore) -> Result<(), Failure> {
    let Some(time) = args.as_of else { return version(context, &args, VersionNumber(args.number.unwrap_or(0))).await };
    let (client, out) = (context.connect()?, context.out);
    let past = client.as_of(time);
    let extents = extents(&client, &past, &args).await?;
    let restore = PointInTimeRestore { client: &client, past: &past, time, scopes: &extents };
    let plan = restore.plan().await?;
    print_plan(out, &plan);
    let ChangeCounts { newer, purged, size_bytes, .. } = plan.total;
    let back = plan.total.restorable();
    let when = time_text(time.0);
    if back + newer + purged == 0 {
        if args.patient.is_none() {
            check_known(&client, &extents, &when).await?;
        }
        return done(out, format!("Nothing to restore: there are no changes since {when}."));
    }
    if !out.json {
        out.say(format!(
            "\nRestore plan: return {} ({}) to the state at {when}. Only metadata changes; no data is copied.",
            counted(back, "object"),
            size_text(size_bytes)
        ));
        if newer > 0 {
            let fate = if args.delete_newer { "will be deleted" } else { "will be kept unless you add --delete-newer" };
            out.say(format!("{} stored after that time {fate}.", counted(newer, "object")));
        }
    }
    if back + purged == 0 {
        remark(format!("warning: there is nothing to restore; the only differences are objects stored after {when}"));
    }
    if purged > 0 {
        remark(format!(
            "warning: {} purged since that time can be recovered only from a backup",
            counted(purged, "object")
        ));
    }
    if !args.yes {
        return dry_run(out);
    }
    let (began, bar) = (Instant::now(), out.count_bar(back + if args.delete_newer { newer } else { 0 }));
    let to_delete = restore.apply(args.delete_newer, |count| bar.inc(count)).await?;
    destroy(context, &client, &deleting(&client, &to_delete, None).await?).await?;
    bar.finish_and_clear();
    let words = format!("{} in {:.1} s", counted(back, "object"), began.elapsed().as_secs_f64());
    if purged > 0 {
        let failure = Failure::failed(
            ErrorCode::NotFound,
            format!("restored {words}, but cannot restore {} already purged from the trash", counted(purged, "object")),
        );
        return Err(failure.hint("to recover purged objects from a backup, see `pacsvault backup restore --help`"));
    }
    done(out, format!("Restored {words}."))
}

async fn extents(client: &Client, past: &Client, args: &Restore) -> Result<Vec<Extent>, Failure> {
    let tenant = &client.config().tenant;
    if let Some(patient) = &args.patient {
        return of_patient_then(client, past, patient).await;
    }
    let named: Vec<Extent> = args.names.iter().map(|name| extent(client, name)).collect::<Result<_, _>>()?;
    match named.iter().find(|one| one.tenant != *tenant) {
        Some(other) => Err(Failure::usage(format!("cannot restore {other}: it belongs to a different tenant"))
            .hint(format!("add --tenant {}", other.tenant))),
        None if named.is_empty() => Ok(vec![Extent::all(tenant)]),
        None => Ok(named),
    }
}

/// The studies that a patient has, with deleted ones, and those that were theirs then and were given to another since.
async fn of_patient_then(client: &Client, past: &Client, patient: &str) -> Result<Vec<Extent>, Failure> {
    let (now, mut all) = (of_patient(client, patient.to_owned()).await, BTreeSet::new());
    for one in now.iter().flatten() {
        all.insert(extent(client, &one.scope)?);
    }
    let now = match now {
        Err(failure) if failure.code != ErrorCode::NotFound => return Err(failure),
        now => now,
    };
    let id = patient.rsplit_once('@').map_or(patient, |(id, _)| id);
    for row in past.corrections().patient_studies(id).await? {
        let is_meant = id == patient || patient_label(&row) == patient.trim_end_matches('@');
        for study in row.iter().filter(|attribute| is_meant && attribute.tag == tags::STUDY_INSTANCE_UID) {
            all.insert(extent(client, &study.value)?);
        }
    }
    if all.is_empty() { now.map(|_| Vec::new()) } else { Ok(all.into_iter().collect()) }
}

/// Makes a version of one object its current one.
async fn version(context: &Context, args: &Restore, number: VersionNumber) -> Result<(), Failure> {
    let (client, [name]) = (context.connect()?, &args.names[..]) else {
        return Err(Failure::usage("--version requires the key of a single object"));
    };
    let key = parse_key(name, &client.config().tenant)?;
    let (stored, words) = match client.lookup(&key, Some(number)).await {
        Ok(sealed) => {
            (sealed.commit.key, format!("version {number} of {key} (stored at {})", time_text(sealed.time.0)))
        }
        // Only its record tells what the catalog calls a document.
        Err(fault) if fault.class == Class::NotFound && key.document().is_none() => {
            (key.clone(), format!("version {number} of {key} (from the trash)"))
        }
        Err(fault) => return Err(fault.into()),
    };
    if !args.yes {
        context.out.print(&VersionRestorePlan { key: &key, number, description: &words });
        return dry_run(context.out);
    }
    client.governance().execute(&[Govern::Revert(stored, Point::Version(number)).into()]).await?;
    done(context.out, format!("Restored {words} as the current version."))
}

/// Refuses to call it restored that a study was absent then, and is now.
async fn check_known(client: &Client, extents: &[Extent], when: &str) -> Result<(), Failure> {
    for extent in extents.iter().filter(|extent| extent.collection.is_some()) {
        if standings(client, about(extent)).await?.iter().all(|one| one.objects == 0) {
            let failure = Failure::failed(
                ErrorCode::NotFound,
                format!("cannot restore {extent}: it has no objects now and had none at {when}"),
            );
            return Err(failure.hint(
                "run `pacsvault ls --as-of TIME` to list the contents at an earlier time, or `pacsvault trash list` \
                 to list deleted data",
            ));
        }
    }
    Ok(())
}

fn print_plan(out: Out, plan: &Plan) {
    let count = plan.scopes.len();
    let shown = if out.json { count } else { count.min(ROWS_SHOWN) };
    if shown > 0 {
        let rows = plan.scopes.iter().take(shown).map(|(name, counts)| plan_row(name, counts));
        show(out, &["scope", "deleted", "replaced", "corrected", "newer", "purged", "size"], rows);
    }
    if shown < count {
        out.say(format!("... and {} more; use --json to list all of them", count - shown));
    }
}

fn plan_row(name: &str, counts: &ChangeCounts) -> Value {
    let ChangeCounts { deleted, replaced, corrected, newer, purged, size_bytes } = *counts;
    json!({
        "scope": name, "deleted": deleted, "replaced": replaced, "corrected": corrected, "newer": newer, "purged": purged,
        "size_bytes": size_bytes, "size": size_text(size_bytes),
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
        format!("Restore plan: make {} the current version.", self.description)
    }
}
