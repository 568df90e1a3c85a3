//! The `study put` and `object put` commands, which store files and directories.
//!
//! **Invariants.**
//! - A file's line is printed only after its receipt was got. Every path given or found ends as stored, failed, of unknown
//!   outcome or skipped, and is counted once. Whatever is wrong with one file ends that file alone.
//! - Files of one key are stored one after the other, in the order in which they were found: the last one is the newest. All of
//!   them stored again change nothing.
//! - What is told of as stored already was found so by the leader, and its receipt is a new one.

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, File},
    future::ready,
    io::{self, Write},
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use futures::{FutureExt, StreamExt, stream};
use indicatif::ProgressBar;
use pacsvault_client::{Client, PutOutput, Source, receipt as proof, source::FileState};
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{Error as NoImage, Header};
use pacsvault_files::Draft;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{self, Collection, Digest, Leaf, ObjectKey, Place, VersionNumber},
    layout::{DurabilityTarget, survival::covers},
    receipt::Receipt,
};
use pacsvault_ports::peer::{ErrorCode, Freshness};
use serde_json::json;

use super::{
    Context,
    args::Put,
    failure::{Exit, Failure},
    gather::{Found, Gathered},
    inspect::other_contents,
    output::{counted, failures, remark, shown, size_text},
    places::{MODE, Places},
    studies::{Newest, Studies, Study},
};

/// Media type of Part 10 files.
const DICOM: &str = "application/dicom";
const AS_DOCUMENT: &str =
    "to store the file without parsing it, run `pacsvault object put FILE` with --study UID or --bucket NAME";

const STORED_WEAKER: &str =
    "the same content is already stored, but it stays below its durability target until repair completes";

/// A file with its place in the archive.
struct Item {
    path: PathBuf,
    source: Source,
    key: ObjectKey,
    media_type: String,
    attributes: Vec<Attribute>,
    notes: Vec<String>,
}

impl Item {
    fn size_bytes(&self) -> u64 {
        // Files know theirs.
        self.source.size_bytes().unwrap_or(0)
    }
}

/// What a file turned out to be.
enum Look {
    Item(Box<Item>),
    /// Nothing for the archive, with the reason.
    Skip(String),
}

/// Where a file stands among those of the same key in one run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// The first one; others may follow.
    First,
    /// Another one follows: it need not be the newest version.
    Followed,
    Last,
}

/// What became of a file.
enum Fate {
    Stored(Box<Stored>),
    /// An older version has this content. Whether that is enough depends on the files that follow.
    Later(Box<Item>),
    Skipped(String),
    Failed(Failure),
}

struct Stored {
    acked: PutOutput,
    /// Where the receipt is; why it could not be kept.
    kept: Result<Option<PathBuf>, Failure>,
    /// Version with other content that was the newest until now.
    supersedes: Option<VersionNumber>,
    /// The study has images of another patient.
    another_patient: bool,
    notes: Vec<String>,
}

/// Content that is in the archive.
enum Known {
    Stored(Box<PutOutput>),
    /// As an older version.
    Older,
    /// As the newest version, which survives less than is asked for.
    Weaker,
}

#[derive(Default)]
struct Summary {
    files: u64,
    bytes: u64,
    already: u64,
    superseding: u64,
    degraded: u64,
    skipped: u64,
    failed: u64,
    unknown: u64,
    receipts_missing: u64,
    mixed_studies: u64,
}

/// Stores all.
pub async fn run(context: &Context, args: Put) -> Result<(), Failure> {
    let client = context.connect()?;
    if let Some(dir) = &args.receipts {
        fs::create_dir_all(dir).map_err(|error| Failure::file("create the directory", dir, &error))?;
    }
    let Gathered { files, mut refused, skipped } = Gathered::from(&args.paths);
    let count = files.len() + refused.len();
    if args.name.is_some() && count != 1 {
        return Err(Failure::usage("--name requires exactly one file"));
    }
    // A file that was asked for by itself, and cannot be used, is the failure of the command.
    let alone = count == 1 && skipped.is_empty() && files.first().is_none_or(|found| found.named);
    if alone && let Some((_, failure)) = refused.pop() {
        return Err(failure);
    }
    let mut summary = Summary::default();
    for (path, why) in &skipped {
        tell_skipped(context, path, why, &mut summary);
    }
    for (path, failure) in &refused {
        tell_failure(context, path, failure, &mut summary);
    }
    let bar = context.out.bytes_bar(files.iter().map(|found| found.size_bytes).sum());
    let began = Instant::now();
    let jobs = usize::from(args.jobs);
    let run = &Run { client: &client, args: &args, bar: &bar, places: Places::default(), studies: Studies::default() };

    let (mut keys, mut later) = (HashSet::new(), BTreeMap::<ObjectKey, Vec<Item>>::new());
    let looked = stream::iter(files).map(|found| run.look(found)).buffered(jobs);
    let first = looked.filter_map(|(path, look)| {
        let look = match look {
            Ok(Look::Item(item)) if !keys.insert(Digest::of(item.key.to_string().as_bytes())) => {
                later.entry(item.key.clone()).or_default().push(*item);
                return ready(None);
            }
            other => other,
        };
        ready(Some((path, look)))
    });
    let mut fates = first.map(|(path, look)| run.decide(path, look, Turn::First)).buffer_unordered(jobs);
    let mut older = Vec::new();
    while let Some((path, fate)) = fates.next().await {
        match fate {
            Fate::Later(item) => older.push(*item),
            Fate::Failed(failure) if alone && failure.exit != Exit::Unknown => {
                bar.finish_and_clear();
                let (path, message) = (shown(&path), &failure.message);
                let message = if message.contains(&path) { message.clone() } else { format!("{path}: {message}") };
                return Err(Failure { message, ..failure });
            }
            fate => bar.suspend(|| tell(context, &path, &fate, &mut summary)),
        }
    }
    drop(fates);
    for item in older {
        later.entry(item.key.clone()).or_default().insert(0, item);
    }
    // Further files of the same keys: side by side, but those of one key in their order.
    let chains = later.into_values().map(|items| {
        let last = items.len() - 1;
        let turns = items.into_iter().enumerate();
        let turns = turns.map(move |(index, item)| (item, if index == last { Turn::Last } else { Turn::Followed }));
        let decide =
            move |(item, turn): (Item, Turn)| run.decide(item.path.clone(), Ok(Look::Item(Box::new(item))), turn);
        Box::pin(stream::iter(turns).then(decide))
    });
    let mut fates = stream::iter(chains).flatten_unordered(jobs);
    while let Some((path, fate)) = fates.next().await {
        bar.suspend(|| tell(context, &path, &fate, &mut summary));
    }
    bar.finish_and_clear();
    client.coordinator().flush().await;
    conclude(context, &summary, began.elapsed().as_secs_f64())
}

/// What all files of a run share.
struct Run<'a> {
    client: &'a Client,
    args: &'a Put,
    bar: &'a ProgressBar,
    places: Places,
    studies: Studies,
}

impl Run<'_> {
    async fn look(&self, found: Found) -> (PathBuf, Result<Look, Failure>) {
        let path = found.path.clone();
        (path, self.look_at(found).await)
    }

    async fn look_at(&self, Found { path, named, inner, .. }: Found) -> Result<Look, Failure> {
        let is_image = self.args.name.is_none() && self.args.bucket.is_none();
        let opened = path.clone();
        // A thread of its own: whatever happens there, the others go on.
        let read = tokio::task::spawn_blocking(move || -> io::Result<_> {
            let file = File::open(&opened)?;
            let seen = FileState::of(&file)?;
            Ok((seen, is_image.then(|| pacsvault_dicom::read_file(&file))))
        });
        let read = read.await.map_err(|_| defect("read the DICOM header"))?;
        let (seen, described) = read.map_err(|error| Failure::file("read", &path, &error))?;
        let source = Source::File { path: path.clone(), state: seen };
        let plain = |place: Result<Place, Failure>| {
            let key = ObjectKey { tenant: self.client.config().tenant.clone(), place: place? };
            let (media_type, attributes, notes) = (self.args.media_type.clone(), Vec::new(), Vec::new());
            Ok(Look::Item(Box::new(Item {
                path: path.clone(),
                source: source.clone(),
                key,
                media_type,
                attributes,
                notes,
            })))
        };
        let error = match (described, &self.args.bucket) {
            (Some(Ok(header)), _) => {
                let key = header.key(&self.client.config().tenant);
                let Header { attributes, notes, .. } = header;
                let media_type = DICOM.to_owned();
                return Ok(Look::Item(Box::new(Item { path, source, key, media_type, attributes, notes })));
            }
            (_, Some(bucket)) => {
                let name = name_of(self.args.name.as_deref(), &inner);
                return plain(name.map(|name| Place::Bucket { bucket: bucket.clone(), name }));
            }
            (Some(Err(error)), None) => Some(error),
            (None, None) => None,
        };
        match (&self.args.study, error) {
            (Some(study), None | Some(NoImage::Empty | NoImage::OnlyNulls | NoImage::NotDicom { .. }))
                if named || self.args.name.is_some() || !is_hidden(&path) =>
            {
                let name = name_of(self.args.name.as_deref(), Path::new(path.file_name().unwrap_or_default()));
                plain(name.map(|name| Place::Study { study: study.clone(), leaf: Leaf::Document(name) }))
            }
            (None, None) => Err(Failure::usage("--name requires --study UID or --bucket NAME")),
            (Some(_), None) => Ok(Look::Skip("hidden files are not stored as documents".to_owned())),
            (_, Some(error)) if named || error.loses_an_image(&path) => Err(not_an_image(&error)),
            (_, Some(error)) => Ok(Look::Skip(error.to_string())),
        }
    }

    /// Stores what is to be stored. One file's defect is its own.
    async fn decide(&self, path: PathBuf, look: Result<Look, Failure>, turn: Turn) -> (PathBuf, Fate) {
        let fate = match look {
            Ok(Look::Item(item)) => match AssertUnwindSafe(self.store(item, turn)).catch_unwind().await {
                Ok(fate) => fate.unwrap_or_else(Fate::Failed),
                Err(_) => Fate::Failed(Failure { exit: Exit::Unknown, ..defect("store the file") }),
            },
            Ok(Look::Skip(why)) => Fate::Skipped(why),
            Err(failure) => Fate::Failed(failure),
        };
        (path, fate)
    }

    async fn store(&self, item: Box<Item>, turn: Turn) -> Result<Fate, Failure> {
        let study = match item.key.study() {
            Some(study) => self.studies.of(self.client, study).await,
            // A bucket may hold millions of objects: it is not listed.
            None => Arc::default(),
        };
        let acked = match self.stored_already(&item, &study, turn).await {
            Some(Known::Older) => return Ok(Fate::Later(item)),
            Some(Known::Stored(acked)) => {
                self.bar.inc(item.size_bytes());
                *acked
            }
            known @ (None | Some(Known::Weaker)) => {
                let acked = self.send(&item).await.map_err(|failure| match known {
                    Some(_) if failure.exit == Exit::Failed => failure.hint(STORED_WEAKER),
                    _ => failure,
                })?;
                let Receipt { version, size_bytes, .. } = acked.receipt;
                study.add(&item.key, Newest { version, size_bytes });
                acked
            }
        };
        let supersedes = if acked.created { self.superseded(&acked.receipt).await } else { None };
        let another_patient = study.meets_another_patient(&item.attributes);
        let kept = self.keep(&acked);
        Ok(Fate::Stored(Box::new(Stored { acked, kept, supersedes, another_patient, notes: item.notes })))
    }

    /// A new receipt for a version that has this very content and survives what is asked for: nothing needs to be sent. `None`
    /// also when that cannot be found out; then the catalog decides.
    async fn stored_already(&self, item: &Item, study: &Study, turn: Turn) -> Option<Known> {
        let newest = study.newest(&item.key)?;
        if newest.size_bytes != item.size_bytes() && newest.version == VersionNumber(1) {
            return None;
        }
        let digest = item.source.digest().await.ok()?;
        let mut sealed = self.client.lookup_with_freshness(&item.key, None, Freshness::Linearizable).await.ok()?;
        if sealed.digest() != Some(digest) {
            let others = other_contents(self.client, &sealed).await.ok()?;
            sealed = others.into_iter().find(|older| older.digest() == Some(digest))?;
            match turn {
                Turn::First => return Some(Known::Older),
                Turn::Followed => {}
                Turn::Last => return None,
            }
        }
        let (receipt, signed) = self.client.receipt(&sealed).await.ok()?;
        let layout = self.client.layout().await.ok()?;
        let profile = self.args.profile.as_ref().unwrap_or(&layout.default_profile);
        let promised = &layout.profiles.get(profile)?.durability_target;
        let acked = PutOutput { receipt, signed_receipt: signed, created: false, attempts: 0, is_null_version: false };
        let known =
            if covers(&acked.receipt.durability, promised) { Known::Stored(Box::new(acked)) } else { Known::Weaker };
        Some(known)
    }

    async fn send(&self, item: &Item) -> Result<PutOutput, Failure> {
        let mut header = PutHeader::new(item.key.clone(), item.media_type.clone());
        header.attributes = item.attributes.clone();
        header.profile = self.args.profile.clone();
        header.strict = self.args.strict;
        let seen = AtomicU64::new(0);
        let watch = |sent: u64| {
            let before = seen.swap(sent, Ordering::Relaxed);
            if sent >= before { self.bar.inc(sent - before) } else { self.bar.dec(before - sent) }
        };
        Ok(self.client.put(header, &item.source, &watch).await?)
    }

    /// The version before this one, when it has other content.
    async fn superseded(&self, receipt: &Receipt) -> Option<VersionNumber> {
        let before = VersionNumber(receipt.version.0.checked_sub(1).filter(|number| *number > 0)?);
        let sealed = self.client.lookup(&receipt.key, Some(before)).await.ok()?;
        (sealed.digest() != Some(receipt.digest)).then_some(before)
    }

    /// Keeps the receipt, or the one of an earlier run that proves more.
    fn keep(&self, acked: &PutOutput) -> Result<Option<PathBuf>, Failure> {
        let Some(dir) = &self.args.receipts else { return Ok(None) };
        let (key, version) = (&acked.receipt.key, acked.receipt.version);
        let path = dir.join(receipt_name(key, version));
        let written = Draft::beside(&path, MODE).and_then(|mut draft| {
            draft.write_all(&acked.signed_receipt)?;
            let path = self.places.publish(draft, &path, (key, version), |old| Ok(!says_more(old, &acked.receipt)))?;
            pacsvault_files::sync_folder_of(&path)?;
            Ok(Some(path))
        });
        written.map_err(|error| {
            Failure::file("write the receipt to", &path, &error)
                .hint("the content is stored; run `pacsvault receipt get` to get a new receipt")
        })
    }
}

fn defect(step: &str) -> Failure {
    Failure::failed(ErrorCode::Internal, format!("cannot {step}: internal error"))
        .hint("other files are not affected; report this bug and describe how the file was created")
}

fn not_an_image(error: &NoImage) -> Failure {
    let source = std::error::Error::source(error).map(|source| format!(": {source}")).unwrap_or_default();
    Failure::failed(ErrorCode::InvalidDicom, format!("{error}{source}"))
        .hint(format!("{}; {AS_DOCUMENT}", error.action()))
}

/// Hidden files of a folder are nobody's documents.
fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// The name asked for, or the file's own. What is no text has none: two such names could become one.
fn name_of<T: FromStr<Err = ids::Error>>(asked: Option<&str>, own: &Path) -> Result<T, Failure> {
    let other = "choose a different name with --name NAME";
    let text = asked.or(own.to_str()).ok_or_else(|| {
        let text = format!("cannot use the file name {} as an object name: it is not valid UTF-8", shown(own));
        Failure::usage(text).hint(other)
    })?;
    text.parse().map_err(|error| Failure::usage(format!("{error}")).hint(other))
}

/// File name of a receipt: the key with `+` for `/`, and the version. No other content has it.
fn receipt_name(key: &ObjectKey, version: VersionNumber) -> String {
    let plain = key.to_string().replace('%', "%25").replace('+', "%2B").replace('/', "+");
    format!("{plain}.v{version}.receipt")
}

/// Whether the file `old` holds a receipt of the same write that says more than `receipt`, since nothing had failed yet.
fn says_more(old: &Path, receipt: &Receipt) -> bool {
    let Some((_, old)) = fs::read(old).ok().and_then(|bytes| proof::decode_unverified(&bytes).ok()) else {
        return false;
    };
    let is_same = (old.cluster, old.write_id) == (receipt.cluster, receipt.write_id);
    is_same && DurabilityTarget::new(old.durability).is_some_and(|said| !covers(&receipt.durability, &said))
}

fn tell(context: &Context, path: &Path, fate: &Fate, summary: &mut Summary) {
    match fate {
        Fate::Stored(stored) => tell_stored(context, path, stored, summary),
        Fate::Skipped(why) => tell_skipped(context, path, why, summary),
        Fate::Failed(failure) => tell_failure(context, path, failure, summary),
        Fate::Later(_) => {}
    }
}

fn tell_skipped(context: &Context, path: &Path, why: &str, summary: &mut Summary) {
    summary.skipped += 1;
    if context.out.json {
        context.out.value(&json!({"path": shown(path), "skipped": why}));
    } else {
        remark(format!("Skipped {}: {why}", shown(path)));
    }
}

fn tell_failure(context: &Context, path: &Path, failure: &Failure, summary: &mut Summary) {
    let unknown = failure.exit == Exit::Unknown;
    summary.failed += u64::from(!unknown);
    summary.unknown += u64::from(unknown);
    if context.out.json {
        let error = json!({
            "code": failure.code, "message": failure.message, "hint": failure.hint, "outcome_unknown": unknown,
        });
        context.out.value(&json!({"path": shown(path), "error": error}));
    } else {
        remark(format!("{}: {failure}", shown(path)));
    }
}

fn tell_stored(context: &Context, path: &Path, stored: &Stored, summary: &mut Summary) {
    let Stored { acked, kept, supersedes, another_patient, notes } = stored;
    let receipt = &acked.receipt;
    summary.files += 1;
    summary.bytes += receipt.size_bytes;
    summary.already += u64::from(!acked.created);
    summary.superseding += u64::from(supersedes.is_some());
    summary.degraded += u64::from(receipt.degraded);
    summary.receipts_missing += u64::from(kept.is_err());
    summary.mixed_studies += u64::from(*another_patient);
    let survives = failures(&receipt.durability);
    let value = json!({
        "path": shown(path), "key": receipt.key.to_string(), "version": receipt.version.0, "size_bytes": receipt.size_bytes,
        "digest": receipt.digest.to_string(), "degraded": receipt.degraded, "survives": survives,
        "durability_target": receipt.durability_target.to_string(), "receipt": kept.as_ref().ok().and_then(|kept| Some(shown(kept.as_deref()?))),
        "created": acked.created, "attempts": acked.attempts, "supersedes": supersedes.map(|version| version.0),
        "patient_mismatch": another_patient, "notes": notes,
    });
    context.out.either(&value, || {
        let again = if acked.created { "" } else { " (already stored)" };
        let degraded = if receipt.degraded {
            format!("  DEGRADED: below the durability target ({}) until repair completes", receipt.durability_target)
        } else {
            String::new()
        };
        let (key, version, size) = (&receipt.key, receipt.version, size_text(receipt.size_bytes));
        format!("{key} v{version}, {size}, failures tolerated: {}{again}{degraded}", survives.join("; "))
    });
    let path = shown(path);
    if let Err(failure) = kept {
        remark(format!("{path} was stored, but its receipt was not saved: {failure}"));
    }
    if context.out.json {
        return;
    }
    for note in notes {
        remark(format!("note: {path}: {note}"));
    }
    if let Some(before) = supersedes {
        let what = if receipt.key.is_instance() { "SOP Instance UID" } else { "name" };
        remark(format!(
            "warning: {path}: different content is already stored under the same {what}. This file was stored as \
             version {}, and the previous content remains available as version {before}",
            receipt.version
        ));
    }
    if *another_patient {
        remark(mixed_text(&path, &receipt.key.collection()));
    }
}

fn mixed_text(path: &str, study: &Collection) -> String {
    format!(
        "warning: {path}: study {study} now contains instances of more than one patient; check the source of the files"
    )
}

fn conclude(context: &Context, summary: &Summary, seconds: f64) -> Result<(), Failure> {
    let Summary { files, bytes, already, superseding, degraded, skipped, failed, unknown, .. } = summary;
    let Summary { receipts_missing, mixed_studies, .. } = summary;
    let value = json!({"summary": {
        "files": files, "bytes": bytes, "seconds": seconds, "already_stored": already, "new_versions": superseding,
        "degraded": degraded, "skipped": skipped, "failed": failed, "outcome_unknown": unknown,
        "receipts_missing": receipts_missing, "patient_mismatches": mixed_studies,
    }});
    context.out.either(&value, || {
        let mut text = format!("Stored {} ({}) in {seconds:.1} s", counted(*files, "file"), size_text(*bytes));
        for (count, what) in [
            (already, "already stored"),
            (superseding, "stored as new versions of existing objects (retrieve older versions with --all-versions)"),
            (mixed_studies, "with a different patient than the rest of the study"),
            (degraded, "degraded"),
            (skipped, "skipped"),
            (failed, "FAILED"),
            (unknown, "with an unknown outcome"),
            (receipts_missing, "stored without saving a receipt"),
        ] {
            if *count > 0 {
                text.push_str(&format!("\n  {count} {what}"));
            }
        }
        text
    });
    if files + skipped + failed + unknown == 0 {
        remark("warning: no files were found");
    }
    match (failed, unknown) {
        (0, 0) if *receipts_missing > 0 => {
            let text = format!("cannot save {}; all files were stored", counted(*receipts_missing, "receipt"));
            Err(Failure::failed(ErrorCode::FileError, text)
                .hint("run `pacsvault receipt get KEY --out FILE` to get a new receipt"))
        }
        (0, 0) => Ok(()),
        (0, unknown) => {
            let failure = Failure::failed(
                ErrorCode::UnknownOutcome,
                format!("cannot confirm the write of {}", counted(*unknown, "file")),
            );
            let failure = failure.hint("run the same command again; files that are already stored are not duplicated");
            Err(Failure { exit: Exit::Unknown, ..failure })
        }
        (failed, unknown) => {
            let text = format!(
                "cannot store all files: {} failed, {unknown} with an unknown outcome",
                counted(*failed, "file")
            );
            let hint = "fix the errors listed above and run the same command again";
            Err(Failure::failed(ErrorCode::TransferIncomplete, text).hint(hint))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

    use pacsvault_model::ids::{ClusterId, LayoutVersion, LogIndex, Term, WallMillis, WriteId};
    use pacsvault_security::SignedReceipt;

    use super::*;

    #[test]
    fn names_that_are_no_text_are_refused_and_shown() {
        let name = |path: &Path| name_of::<ids::DocumentName>(None, path);
        let failure = name(Path::new(OsStr::from_bytes(b"M\xfcller.pdf"))).expect_err("refused");
        assert!(failure.message.contains("M\\xFCller.pdf") && failure.hint.is_some(), "{failure}");
        assert_eq!(name(Path::new("M\u{fc}ller.pdf")).expect("text").as_str(), "M\u{fc}ller.pdf");
    }

    fn receipt(instance: u8, survives: &str) -> Receipt {
        let survives: DurabilityTarget = survives.parse().expect("failures");
        Receipt {
            cluster: ClusterId([1; 16]),
            key: "main/1.2/@/x".parse().expect("a key"),
            version: VersionNumber(1),
            write_id: WriteId([instance; 16]),
            size_bytes: 1,
            digest: Digest::of(b"x"),
            profile: "standard".parse().expect("a name"),
            profile_version: 1,
            code: "2+1".parse().expect("a code"),
            durability_target: survives.clone(),
            durability: survives.failures().to_vec(),
            degraded: false,
            stripes: Vec::new(),
            layout: LayoutVersion(1),
            term: Term(1),
            index: LogIndex(1),
            time: WallMillis(1),
            coordinator: String::new(),
            signed: None,
        }
    }

    #[test]
    fn a_receipt_gives_way_only_to_one_that_says_as_much() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x.receipt");
        let weak = receipt(1, "1 node");
        assert!(!says_more(&path, &weak), "nothing is there");
        let payload = receipt(1, "1 site").encode();
        let signed = SignedReceipt { payload, signature: vec![1], chain: vec![vec![1]] };
        fs::write(&path, signed.encode()).expect("written");
        assert!(says_more(&path, &weak) && says_more(&path, &Receipt { durability: Vec::new(), ..weak }));
        assert!(!says_more(&path, &receipt(1, "1 site")) && !says_more(&path, &receipt(1, "2 sites")));
        assert!(!says_more(&path, &receipt(2, "1 node")), "it is that of another write");
        fs::write(&path, "rubbish").expect("written");
        assert!(!says_more(&path, &receipt(1, "1 node")));
    }

    #[test]
    fn receipts_of_two_series_or_versions_have_two_names() {
        let keys = [
            "main/1.2/1.3/1.4",
            "main/1.2/1.5/1.4",
            "main/1.2/@/1.4",
            "other/1.2/1.3/1.4",
            "main/@one/a/b",
            "main/@one/a+b",
        ];
        let names = keys.iter().flat_map(|key| {
            let key: ObjectKey = key.parse().expect("a key");
            [1, 2].map(|version| receipt_name(&key, VersionNumber(version)))
        });
        assert_eq!(names.collect::<HashSet<String>>().len(), 12);
    }
}
