//! The `backup test` command, which restores the oldest, the largest and a random study from a repository and from each medium.
//!
//! **Invariants.**
//! - A drill is good only if every file of these studies came back with its digest, the vault has no other digest for it, and a foreign
//!   reader opens every image.
//! - The scratch folder is private, holds one study at a time, and is removed afterwards: also after a failure, Ctrl-C or SIGTERM.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
    time::Instant,
};

use futures::{StreamExt, stream};
use pacsvault_backup::{Snapshot, Watch, contents::Line, facts};
use pacsvault_client::Client;
use pacsvault_media::{Medium, register};
use pacsvault_model::{
    catalog::govern::report::Kind,
    ids::{Digest, Extent, LogIndex, ObjectKey, VersionNumber},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, Scope};
use serde_json::json;
use tokio::runtime::Handle;

use super::{Reported, interrupted, reader::Reader, undamaged, watched};
use crate::{
    Context,
    args::backup::{Drill, Repo, Reporting},
    failure::Failure,
    output::{Out, counted, shown, size_text},
};

/// Lookups in the vault at one time.
const LOOKUPS_AT_ONCE: usize = 16;

/// Under this name the drills of all media are reported: each has its own date in the register, and most lie in a safe.
const MEDIA: &str = "media";

/// Targets with their names, of which one report tells.
type Group = (Reporting, Vec<(String, Target)>);

/// What is to be tried.
enum Target {
    Repository(Repo, Option<String>),
    Medium(PathBuf),
}

/// The same, open.
enum Source {
    Snapshot(Box<Snapshot>),
    Medium(Box<Medium>),
}

/// A study that could be chosen.
struct Study {
    extent: Extent,
    size_bytes: u64,
    first_millis: u64,
    /// As a snapshot has it in its table of contents.
    line: Option<Line>,
}

/// A file that has come back with its digest.
struct Back {
    path: PathBuf,
    key: ObjectKey,
    version: VersionNumber,
    digest: Digest,
    is_image: bool,
}

/// What all drills of one command share.
#[derive(Clone)]
struct Ground {
    out: Out,
    client: Option<Client>,
    runtime: Handle,
    scratch: PathBuf,
}

/// Tries all that is named, and tells the cluster of each.
pub async fn run(context: &Context, args: Drill) -> Result<(), Failure> {
    let mut targets = Vec::new();
    if args.repo.named()?.is_some() {
        let target = (args.reporting.name.clone(), Target::Repository(args.repo, args.snapshot));
        targets.push((args.reporting.clone(), vec![target]));
    }
    if !args.medium.is_empty() {
        // One that does not even say its name is most likely not mounted.
        let name = |dir: &Path| Medium::claimed_label(dir).map_or_else(|| shown(dir), |label| label.name);
        let media = args.medium.into_iter().map(|dir| (name(&dir), Target::Medium(dir))).collect();
        targets.push((Reporting { name: MEDIA.to_owned(), ..args.reporting }, media));
    }
    if targets.is_empty() {
        return Err(
            Failure::usage("no repository or medium to test").hint("pass --repo or --medium, or set RESTIC_REPOSITORY")
        );
    }
    let client = if args.offline { None } else { Some(context.connect()?) };
    let place = args.scratch.unwrap_or_else(env::temp_dir);
    let mut private = tempfile::Builder::new();
    private.prefix("pacsvault-restore-test-").permissions(fs::Permissions::from_mode(0o700));
    let scratch = std::path::absolute(&place).and_then(|place| private.tempdir_in(place));
    let scratch = scratch.map_err(|error| Failure::file("create a directory in", &place, &error))?;
    let ground = Ground { out: context.out, client, runtime: Handle::current(), scratch: scratch.path().join("study") };
    let ended = tokio::select! {
        ended = ground.try_all(targets) => ended,
        () = interrupted() => Err(Failure::failed(ErrorCode::RestoreTestFailed, "the restore test was interrupted")),
    };
    // A file in the place of the folder: threads that still restore cannot make it again.
    let _ = fs::rename(&ground.scratch, scratch.path().join("over")).and_then(|()| fs::write(&ground.scratch, ""));
    let path = scratch.path().to_owned();
    ended.and(scratch.close().map_err(|error| Failure::file("remove", &path, &error)))
}

impl Ground {
    async fn try_all(&self, groups: Vec<Group>) -> Result<(), Failure> {
        let mut ended = Ok(());
        for (reporting, targets) in groups {
            let (all, mut outcome) = (Reported::begin(Kind::RestoreTest), Ok(String::new()));
            for (name, target) in targets {
                outcome = outcome.and(self.try_and_tell(name, target, &all.watch).await);
            }
            ended = ended.and(all.end(self.client.as_ref(), &reporting, outcome).await);
        }
        ended
    }

    /// Prints the verdict, and counts what came back in `all`.
    async fn try_and_tell(&self, name: String, target: Target, all: &Watch) -> Result<String, Failure> {
        let (one, ground, own_name) = (Reported::begin(Kind::RestoreTest), self.clone(), name.clone());
        let (reader, is_medium) = (Reader::find()?, matches!(target, Target::Medium(_)));
        let tried = watched(self.out, &one.watch, move |watch| ground.try_one(reader, &own_name, target, watch)).await;
        let what = format!("the restore test of {name} failed");
        let outcome =
            tried.and_then(|detail| undamaged(&one.watch, ErrorCode::RestoreTestFailed, &what).map(|()| detail));
        let (took_ms, words) = (one.took_ms(), outcome.as_ref().unwrap_or_else(|failure| &failure.message));
        self.out.either(&json!({"name": name, "ok": outcome.is_ok(), "duration_ms": took_ms}), || {
            format!(
                "Restore test of {name} {} in {took_ms} ms: {words}",
                if outcome.is_ok() { "passed" } else { "FAILED" }
            )
        });
        all.objects.fetch_add(one.watch.objects.load(Relaxed), Relaxed);
        all.size_bytes.fetch_add(one.watch.size_bytes.load(Relaxed), Relaxed);
        // The register remembers a bad medium also when another passes the next drill.
        if let (true, Some(client), Err(Failure { code: ErrorCode::RestoreTestFailed, .. })) =
            (is_medium, &self.client, &outcome)
            && let Some((_, last)) = register::find(&client.overview().await?.reports, &name)
        {
            let detail = format!("{} the restore test failed", last.detail.split(' ').next().unwrap_or_default());
            client.submit_report(v1::JobReport { ok: false, detail, ..last.clone() }).await?;
        }
        outcome
    }

    /// Answers the detail of the report. What is wrong with files is noted in `watch`.
    fn try_one(&self, reader: Reader, name: &str, target: Target, watch: &Watch) -> Result<String, Failure> {
        let (source, vault) = (Source::open(target, watch)?, self.client.as_ref());
        let studies = source.studies()?;
        let chosen = choose(&studies);
        if let Some(client) = vault {
            self.runtime.block_on(source.admit(client, &chosen))?;
        }
        watch.total.store(chosen.len() as u64, Relaxed);
        watch.done.store(0, Relaxed);
        let (mut images, mut compared) = (0, 0);
        for (why, study) in &chosen {
            let (began, known) = (Instant::now(), watch.problems().0);
            let files = source.bring_back(&study.extent, &self.scratch, watch);
            let took_ms = began.elapsed().as_millis();
            let files = files.inspect(|files| images += open_all(reader, files, watch));
            let _ = fs::remove_dir_all(&self.scratch);
            let files = files?;
            compared += vault.map_or(Ok(0), |client| self.runtime.block_on(compare(client, study, &files, watch)))?;
            let (extent, ok) = (study.extent.to_string(), watch.problems().0 == known);
            let value = json!({
                "name": name, "study": extent, "selected_as": why, "ok": ok, "files": files.len(), "bytes": study.size_bytes,
                "restore_duration_ms": took_ms,
            });
            self.out.either(&value, || {
                let (files, size) = (counted(files.len(), "file"), size_text(study.size_bytes));
                format!("{name}: restored the {} study {extent} ({files}, {size}) in {took_ms} ms", why.join(" and "))
            });
        }
        Ok(format!(
            "restored {} of {} studies; {} opened {}; {} matched the cluster",
            chosen.len(),
            studies.len(),
            reader.name,
            counted(images, "instance"),
            counted(compared, "digest")
        ))
    }
}

/// The oldest, the largest, and one of the others.
fn choose(studies: &[Study]) -> Vec<(Vec<&'static str>, &Study)> {
    let oldest = (0..studies.len()).min_by_key(|&at| studies[at].first_millis);
    let largest = (0..studies.len()).max_by_key(|&at| studies[at].size_bytes);
    let others = Vec::from_iter((0..studies.len()).filter(|&at| ![oldest, largest].contains(&Some(at))));
    let random = (!others.is_empty()).then(|| others[rand::random_range(0..others.len())]);
    let mut chosen: Vec<(Vec<&str>, &Study)> = Vec::new();
    for (why, at) in [("oldest", oldest), ("largest", largest), ("random", random)] {
        match (chosen.last_mut(), at.map(|at| &studies[at])) {
            (Some((whys, last)), Some(study)) if last.extent == study.extent => whys.push(why),
            (_, Some(study)) => chosen.push((vec![why], study)),
            (_, None) => {}
        }
    }
    chosen
}

/// Has `reader` open the images among `files`. Answers how many there are.
fn open_all(reader: Reader, files: &[Back], watch: &Watch) -> usize {
    let images = files.iter().filter(|file| file.is_image);
    let images = Vec::from_iter(images.filter_map(|file| Some((file.path.as_path(), file.key.instance()?))));
    for uid in reader.refused(&images) {
        watch.problem(format!("{} cannot open instance {uid}", reader.name));
    }
    images.len()
}

/// Answers how many of `files` the vault still has.
async fn compare(client: &Client, study: &Study, files: &[Back], watch: &Watch) -> Result<u64, Failure> {
    if let Some(line) = &study.line
        && is_unchanged(client, line).await?
        && facts::collection(client, &line.extent).await?.versions.len() != files.len()
    {
        watch.problem(format!(
            "the number of files in study {} differs from the cluster, although the study has not changed since the \
             backup",
            line.extent
        ));
    }
    let any = Freshness::AtLeast(LogIndex(0));
    let asked =
        files.iter().map(async |file| (file, client.lookup_with_freshness(&file.key, Some(file.version), any).await));
    let (mut answers, mut count) = (stream::iter(asked).buffer_unordered(LOOKUPS_AT_ONCE), 0);
    while let Some((file, answer)) = answers.next().await {
        match answer {
            Ok(sealed) if sealed.digest() == Some(file.digest) => count += 1,
            Ok(_) => {
                let summary = "digest differs from the cluster for";
                watch.object_problem(&file.key, format!("{summary} {} version {}", file.key, file.version), summary);
            }
            Err(fault) if fault.class == Class::NotFound => {}
            Err(fault) => return Err(fault.into()),
        }
    }
    Ok(count)
}

/// Whether the vault lists a study as it did for the backup.
async fn is_unchanged(client: &Client, line: &Line) -> Result<bool, Failure> {
    let mut token = Vec::new();
    loop {
        let page = client.list_in_tenant(&line.extent.tenant, Scope::Studies, token).await?;
        if let Some(row) = page.collections.iter().find(|row| Some(&row.collection) == line.extent.collection.as_ref())
        {
            return Ok(row.changed.0 == line.listed.changed);
        }
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(false);
        }
    }
}

impl Source {
    /// Refuses what is not of this vault, a medium that is not as it was registered, and a snapshot without the vault's studies.
    async fn admit<T>(&self, client: &Client, chosen: &[T]) -> Result<(), Failure> {
        let refuse = |why: &str| Err(Failure::failed(ErrorCode::RestoreTestFailed, why));
        if client.credentials().cluster().to_string() != self.cluster() {
            return refuse(
                "the snapshot or medium belongs to a different cluster; pass --offline to test it without comparing \
                 it with this cluster",
            );
        }
        match self {
            Self::Medium(medium) => match register::knows(&client.overview().await?.reports, medium) {
                Ok(true) => Ok(()),
                Ok(false) => refuse("the medium is not in the media inventory"),
                Err(error) => refuse(&error.to_string()),
            },
            Self::Snapshot(snapshot) if chosen.is_empty() => {
                let only = snapshot.entry().about.as_ref().and_then(|about| about.only.as_deref());
                for tenant in client.tenants().await?.iter().filter(|it| only.is_none_or(|only| only == it.as_str())) {
                    if !client.list_in_tenant(tenant, Scope::Studies, Vec::new()).await?.collections.is_empty() {
                        return refuse("the snapshot contains no studies, but the cluster does");
                    }
                }
                Ok(())
            }
            Self::Snapshot(_) => Ok(()),
        }
    }

    /// Of a repository, the structure is checked and the catalog is read.
    fn open(target: Target, watch: &Watch) -> Result<Self, Failure> {
        match target {
            Target::Repository(repo, id) => {
                let snapshot = repo.open()?.verify(id.as_deref(), None, watch)?;
                snapshot.read_catalog(watch);
                Ok(Self::Snapshot(Box::new(snapshot)))
            }
            Target::Medium(dir) => {
                let medium = Medium::open(&dir).and_then(|medium| medium.check_own().map(|()| medium));
                let refused =
                    |error| Failure::failed(ErrorCode::RestoreTestFailed, format!("{}: {error}", shown(&dir)));
                Ok(Self::Medium(Box::new(medium.map_err(refused)?)))
            }
        }
    }

    fn cluster(&self) -> String {
        match self {
            Self::Snapshot(snapshot) => {
                snapshot.entry().about.as_ref().map(|it| it.cluster.clone()).unwrap_or_default()
            }
            Self::Medium(medium) => medium.label().cluster.to_string(),
        }
    }

    fn studies(&self) -> Result<Vec<Study>, Failure> {
        Ok(match self {
            Self::Snapshot(snapshot) => {
                let lines = snapshot.contents(None)?.into_iter().filter(|line| line.extent.study().is_some());
                lines
                    .map(|it| Study {
                        extent: it.extent.clone(),
                        size_bytes: it.size_bytes,
                        first_millis: it.first_millis,
                        line: Some(it),
                    })
                    .collect()
            }
            Self::Medium(medium) => {
                let extent = |uid| Extent::of_study(&medium.label().tenant, uid);
                let studies = medium.studies().into_iter();
                studies
                    .map(|it| Study {
                        extent: extent(it.uid),
                        size_bytes: it.size_bytes,
                        first_millis: it.time.0,
                        line: None,
                    })
                    .collect()
            }
        })
    }

    /// The files of a study that could be written into `to` with their digests. The others are noted in `watch`.
    fn bring_back(&self, study: &Extent, to: &Path, watch: &Watch) -> Result<Vec<Back>, Failure> {
        match self {
            Self::Snapshot(snapshot) => {
                let versions = snapshot.restore_one(study, to, watch)?.into_iter().flat_map(|facts| facts.versions);
                let files = versions.map(|it| Back {
                    path: to.join(&it.path),
                    is_image: it.media_type.starts_with("application/dicom"),
                    key: it.key,
                    version: VersionNumber(it.version),
                    digest: it.blake3,
                });
                Ok(files.filter(|file| file.path.exists()).collect())
            }
            Self::Medium(medium) => {
                let copied = study.study().map_or(Ok(Vec::new()), |uid| medium.copy_study(uid, to));
                let copied = copied.inspect_err(|error| watch.problem(error)).unwrap_or_default();
                // They come in the order of the entries.
                let entries = medium.entries().iter().filter(|entry| entry.key.study() == study.study());
                watch.done.fetch_add(1, Relaxed);
                let files = copied.into_iter().zip(entries).map(|(it, entry)| {
                    watch.count(it.size_bytes);
                    Back {
                        path: it.path,
                        key: it.key,
                        version: it.version,
                        digest: it.digest,
                        is_image: entry.is_image(),
                    }
                });
                Ok(files.collect())
            }
        }
    }
}
