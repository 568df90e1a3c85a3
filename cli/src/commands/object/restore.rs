//! The `study restore` and `object restore` commands, which perform point-in-time recovery.
//!
//! **Invariants.** The plan is shown first. Nothing is deleted without `--delete-newer`. Repeating the command
//! completes an interrupted restore.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use indicatif::ProgressBar;
use pacsvault_client::{Client, correction::corrected_attributes};
use pacsvault_dicom::patient_label;
use pacsvault_model::{
    catalog::{Command, command::Govern, history::Point},
    ids::{Extent, ObjectKey, VersionNumber, WallMillis},
    wire::{parse, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Scope};
use pacsvault_transport::fault::invalid;
use serde_json::json;

use crate::{
    args::Restore,
    commands::shared::{
        destructive::{deleting, destroy},
        retention_status::{about, of_patient, standings},
    },
    context::Context,
    failure::Failure,
    output::{counted, done, dry_run, remark, show, size_text, time_text},
    resolve::object::{extent, parse_key},
};

/// Studies that a plan for people names one by one.
const ROWS_SHOWN: usize = 40;
const STUDY: u32 = 0x0020_000d;

/// What has become of an object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    /// It, or an older version of it, is in the trash.
    Deleted,
    /// Another version is current.
    Replaced,
    /// It is the first correction of a study, and says another thing than the images did.
    Corrected,
    /// It was not there.
    Newer,
    /// The vault does not have it any more.
    Purged,
}

/// How many objects of each [`Change`], and the bytes that come back.
#[derive(Default, Clone, Copy)]
struct Tally([u64; 5], u64);

impl Tally {
    fn add(&mut self, change: Change, size_bytes: u64) {
        self.0[change as usize] += 1;
        self.1 += if matches!(change, Change::Deleted | Change::Replaced) { size_bytes } else { 0 };
    }

    fn row(&self, name: &str) -> serde_json::Value {
        let [deleted, replaced, corrected, newer, purged] = self.0;
        json!({
            "scope": name, "deleted": deleted, "replaced": replaced, "corrected": corrected, "newer": newer, "purged": purged,
            "size_bytes": self.1, "size": size_text(self.1),
        })
    }
}

/// The differences of some extents, page after page.
struct Walk<'a> {
    client: &'a Client,
    past: &'a Client,
    time: WallMillis,
    extents: &'a [Extent],
    page_token: bytes::Bytes,
}

impl Walk<'_> {
    async fn next(&mut self) -> Result<Option<Vec<(ObjectKey, Change, u64)>>, Failure> {
        let Some((first, rest)) = self.extents.split_first() else { return Ok(None) };
        let page_token = std::mem::take(&mut self.page_token);
        let page = self
            .client
            .call(v1::ListChangesRequest { scope: first.to_string(), as_of_millis: self.time.0, page_token })
            .await?;
        self.page_token = page.next_page_token;
        if self.page_token.is_empty() {
            self.extents = rest;
        }
        let mut all = Vec::new();
        for one in page.changes {
            let key = parse("key", one.key.clone()).map_err(|why| invalid(&why))?;
            all.extend(self.change(&key, &one).await?.map(|change| (key, change, one.size_bytes)));
        }
        Ok(Some(all))
    }

    /// `None`: a correction that was taken back.
    async fn change(&self, key: &ObjectKey, it: &v1::ObjectChange) -> Result<Option<Change>, Failure> {
        let study = key.study().filter(|_| it.correction);
        Ok(Some(match (it.previous_version, it.current_version, study) {
            (Some(_), ..) if it.purged => Change::Purged,
            (Some(then), Some(now), _) if then != now => Change::Replaced,
            (Some(_), ..) => Change::Deleted,
            (None, _, Some(study))
                if !self.past.list_instances(&key.tenant, Scope::Study(study.clone())).await?.is_empty() =>
            {
                let present = self.client.corrections().current(&key.tenant, study).await?;
                let counts = present.is_some_and(|it| !corrected_attributes(&it).is_empty());
                return Ok(counts.then_some(Change::Corrected));
            }
            (None, ..) => Change::Newer,
        }))
    }
}

pub async fn run(context: &Context, args: Restore) -> Result<(), Failure> {
    let Some(time) = args.as_of else { return version(context, &args, VersionNumber(args.number.unwrap_or(0))).await };
    let (client, out) = (context.connect()?, context.out);
    let past = client.as_of(time).await?;
    let extents = extents(&client, &past, &args).await?;
    let walk = || Walk { client: &client, past: &past, time, extents: &extents, page_token: bytes::Bytes::new() };
    let Tally([deleted, replaced, corrected, newer, purged], bytes) = plan(context, walk()).await?;
    let (back, when) = (deleted + replaced + corrected, time_text(time.0));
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
            size_text(bytes)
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
    carry_out(context, walk(), args.delete_newer, &bar).await?;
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
        for study in row.iter().filter(|attribute| is_meant && attribute.tag == STUDY) {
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
        context.out.either(&json!({"key": key.to_string(), "version": number.0}), || {
            format!("Restore plan: make {words} the current version.")
        });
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

/// Shows what differs, study by study. Answers the sum.
async fn plan(context: &Context, mut walk: Walk<'_>) -> Result<Tally, Failure> {
    let (mut tallies, mut total) = (BTreeMap::<String, Tally>::new(), Tally::default());
    while let Some(page) = walk.next().await? {
        for (key, change, size_bytes) in page {
            tallies.entry(Extent::of(&key).to_string()).or_default().add(change, size_bytes);
            total.add(change, size_bytes);
        }
    }
    let shown = if context.out.json { tallies.len() } else { tallies.len().min(ROWS_SHOWN) };
    if shown > 0 {
        let rows = tallies.iter().take(shown).map(|(name, tally)| tally.row(name));
        show(context.out, &["scope", "deleted", "replaced", "corrected", "newer", "purged", "size"], rows);
    }
    if shown < tallies.len() {
        context.out.say(format!("... and {} more; use --json to list all of them", tallies.len() - shown));
    }
    Ok(total)
}

async fn carry_out(
    context: &Context,
    mut walk: Walk<'_>,
    delete_newer: bool,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let (client, time, mut newer) = (walk.client, walk.time, Vec::new());
    while let Some(page) = walk.next().await? {
        let mut commands: Vec<Command> = Vec::new();
        for (key, change, _) in page {
            match (change, key.study()) {
                (Change::Deleted | Change::Replaced, _) => commands.push(Govern::Revert(key, Point::Time(time)).into()),
                (Change::Corrected, Some(study)) => {
                    client
                        .corrections()
                        .correct(study, Vec::new(), &format!("restored as of {}", time_text(time.0)))
                        .await?;
                    bar.inc(1);
                }
                (Change::Newer, _) if delete_newer => newer.push(key),
                _ => {}
            }
        }
        client.governance().execute(&commands).await?;
        bar.inc(commands.len() as u64);
    }
    // Last: holds, retention or a second person may stand in its way, and must not stand in that of the rest.
    destroy(context, client, &deleting(client, &newer, None).await?).await
}
