//! Stores files and directories. Content that is already stored is not sent again, so an upload can be resumed.
//!
//! **Invariants.**
//! - A file is reported as stored only after its receipt was received. Every path that is given or found is reported
//!   and counted exactly once, as stored, failed, of unknown outcome or skipped. An error in one file does not affect
//!   others.
//! - Files with the same key are stored one after another in the order in which they were found, so the last one
//!   becomes the current version. Storing all of them again changes nothing.
//! - A file is reported as already stored only if the leader has confirmed it, and it gets a new receipt.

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
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, stream};
use pacsvault_client::{Client, PutOutput, Source, listing::older_contents, receipt as proof, source::FileState};
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{Error as NoImage, Header};
use pacsvault_files::Draft;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{self, BucketName, Digest, Leaf, ObjectKey, Place, ProfileName, Uid, VersionNumber},
    layout::{DurabilityTarget, survival::covers},
    receipt::Receipt,
};
use pacsvault_ports::peer::{Freshness, RequestError};

use crate::{
    Error, Progress,
    file_names::{FILE_MODE, FileNames},
    scan::{Scan, ScannedFile},
    study_cache::{Newest, Study, StudyCache},
};

/// Media type of Part 10 files.
const DICOM: &str = "application/dicom";

/// The files to store. Without `study` and `bucket`, only DICOM files are accepted.
#[derive(Debug)]
pub struct Options {
    /// Files and directories. Directories are searched recursively.
    pub paths: Vec<PathBuf>,
    /// The study that files other than DICOM instances are attached to.
    pub study: Option<Uid>,
    /// The bucket that receives all files as objects, without parsing them.
    pub bucket: Option<BucketName>,
    /// The name of the only document or object. The default is the file name.
    pub name: Option<String>,
    /// The media type of files that are not stored as DICOM instances.
    pub media_type: String,
    /// The storage profile, if it is not the default profile.
    pub profile: Option<ProfileName>,
    /// Whether a write fails if it cannot reach its durability target.
    pub strict: bool,
    /// The directory in which receipts are saved.
    pub receipts: Option<PathBuf>,
    /// The number of files that are processed concurrently.
    pub jobs: u16,
}

/// The result of one path.
pub enum Outcome {
    /// The content is stored.
    Stored(Box<Stored>),
    /// The path was ignored for the given reason.
    Skipped(String),
    /// The file was not stored, or its outcome is unknown.
    Failed(Error),
}

/// A file whose content is stored.
pub struct Stored {
    /// The acknowledgement of the cluster.
    pub output: PutOutput,
    /// The file in which the receipt was saved, if [`Options::receipts`] is set.
    pub receipt_file: Result<Option<PathBuf>, Error>,
    /// The previous current version, if it has different content.
    pub supersedes: Option<VersionNumber>,
    /// Whether this is the first instance whose patient differs from the rest of the study.
    pub patient_mismatch: bool,
    /// Irregularities that the DICOM parser found.
    pub notes: Vec<String>,
}

/// The totals of an upload.
#[derive(Debug, Default)]
pub struct Summary {
    /// Files that are stored, including those that were already stored.
    pub files: u64,
    /// The size of these files.
    pub bytes: u64,
    /// Files that were already stored.
    pub already: u64,
    /// Files that became a new version of an object with different content.
    pub superseding: u64,
    /// Files that are stored below their durability target.
    pub degraded: u64,
    /// Paths that were ignored.
    pub skipped: u64,
    /// Files that were not stored.
    pub failed: u64,
    /// Files that may or may not be stored.
    pub unknown: u64,
    /// Files whose receipt could not be saved.
    pub receipts_missing: u64,
    /// Files whose patient differs from the rest of their study.
    pub mixed_studies: u64,
    /// The duration of [`Upload::run`].
    pub elapsed: Duration,
}

impl Summary {
    /// Counts the final result of a path and passes it to `report`.
    fn record(&mut self, path: &Path, fate: Fate, report: &mut impl FnMut(&Path, Outcome)) {
        let outcome = match fate {
            Fate::Stored(stored) => {
                self.files += 1;
                self.bytes += stored.output.receipt.size_bytes;
                self.already += u64::from(!stored.output.created);
                self.superseding += u64::from(stored.supersedes.is_some());
                self.degraded += u64::from(stored.output.receipt.degraded);
                self.receipts_missing += u64::from(stored.receipt_file.is_err());
                self.mixed_studies += u64::from(stored.patient_mismatch);
                Outcome::Stored(stored)
            }
            Fate::Skipped(reason) => {
                self.skipped += 1;
                Outcome::Skipped(reason)
            }
            Fate::Failed(error) => {
                self.failed += u64::from(!error.is_outcome_unknown());
                self.unknown += u64::from(error.is_outcome_unknown());
                Outcome::Failed(error)
            }
            Fate::Later(_) => return,
        };
        report(path, outcome);
    }
}

/// An upload whose files have been listed.
pub struct Upload<'a> {
    options: &'a Options,
    files: Vec<ScannedFile>,
    /// Whether the upload is a single file that was named explicitly. Its failure is then the failure of the upload.
    alone: bool,
    summary: Summary,
}

impl<'a> Upload<'a> {
    /// Lists the files, and passes each path that is skipped or unreadable to `report`.
    ///
    /// # Errors
    /// Fails if the options do not fit the files, if the receipt directory cannot be created, or if the only file is
    /// unreadable.
    pub fn prepare(options: &'a Options, mut report: impl FnMut(&Path, Outcome)) -> Result<Self, Error> {
        if let Some(dir) = &options.receipts {
            fs::create_dir_all(dir).map_err(|error| Error::file("create the directory", dir, error))?;
        }
        let Scan { files, mut refused, skipped } = Scan::new(&options.paths);
        let count = files.len() + refused.len();
        if options.name.is_some() && count != 1 {
            return Err(Error::NameForManyFiles);
        }
        let alone = count == 1 && skipped.is_empty() && files.first().is_none_or(|found| found.named);
        if alone && let Some((_, error)) = refused.pop() {
            return Err(error);
        }
        let mut summary = Summary::default();
        for (path, reason) in skipped {
            summary.record(&path, Fate::Skipped(reason.to_owned()), &mut report);
        }
        for (path, error) in refused {
            summary.record(&path, Fate::Failed(error), &mut report);
        }
        Ok(Self { options, files, alone, summary })
    }

    /// Returns the total size of the files.
    pub fn size_bytes(&self) -> u64 {
        self.files.iter().map(|found| found.size_bytes).sum()
    }

    /// Stores the files, and passes the result of each one to `report`.
    ///
    /// # Errors
    /// Returns [`Error::OnlyFile`] if the upload is a single file that was certainly not stored. Other failures are
    /// reported for each file and counted in the summary.
    pub async fn run(
        self,
        client: &Client,
        progress: &dyn Progress,
        mut report: impl FnMut(&Path, Outcome),
    ) -> Result<Summary, Error> {
        let Self { options, files, alone, mut summary } = self;
        let started_at = Instant::now();
        let jobs = usize::from(options.jobs);
        let run = &Run { client, options, progress, names: FileNames::default(), studies: StudyCache::default() };

        let mut keys = HashSet::new();
        let mut later = BTreeMap::<ObjectKey, Vec<Item>>::new();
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
                Fate::Failed(error) if alone && !error.is_outcome_unknown() => {
                    return Err(Error::OnlyFile { path, source: Box::new(error) });
                }
                fate @ (Fate::Stored(_) | Fate::Skipped(_) | Fate::Failed(_)) => {
                    summary.record(&path, fate, &mut report)
                }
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
            summary.record(&path, fate, &mut report);
        }
        client.coordinator().flush().await;
        Ok(Summary { elapsed: started_at.elapsed(), ..summary })
    }
}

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
    Failed(Error),
}

/// Content that is in the archive.
enum Known {
    Stored(Box<PutOutput>),
    /// As an older version.
    Older,
    /// As the newest version, which survives less than is asked for.
    Weaker,
}

/// What all files of a run share.
struct Run<'a> {
    client: &'a Client,
    options: &'a Options,
    progress: &'a dyn Progress,
    names: FileNames,
    studies: StudyCache,
}

impl Run<'_> {
    async fn look(&self, found: ScannedFile) -> (PathBuf, Result<Look, Error>) {
        let path = found.path.clone();
        (path, self.look_at(found).await)
    }

    async fn look_at(&self, ScannedFile { path, named, inner, .. }: ScannedFile) -> Result<Look, Error> {
        let is_image = self.options.name.is_none() && self.options.bucket.is_none();
        let opened = path.clone();
        // A thread of its own: whatever happens there, the others go on.
        let read = tokio::task::spawn_blocking(move || -> io::Result<_> {
            let file = File::open(&opened)?;
            let seen = FileState::of(&file)?;
            Ok((seen, is_image.then(|| pacsvault_dicom::read_file(&file))))
        });
        let read = read.await.map_err(|_| Error::ParserPanicked)?;
        let (seen, described) = read.map_err(|error| Error::file("read", &path, error))?;
        let source = Source::File { path: path.clone(), state: seen };
        let plain = |place: Result<Place, Error>| {
            let key = ObjectKey { tenant: self.client.config().tenant.clone(), place: place? };
            let (media_type, attributes, notes) = (self.options.media_type.clone(), Vec::new(), Vec::new());
            Ok(Look::Item(Box::new(Item {
                path: path.clone(),
                source: source.clone(),
                key,
                media_type,
                attributes,
                notes,
            })))
        };
        let error = match (described, &self.options.bucket) {
            (Some(Ok(header)), _) => {
                let key = header.key(&self.client.config().tenant);
                let Header { attributes, notes, .. } = header;
                let media_type = DICOM.to_owned();
                return Ok(Look::Item(Box::new(Item { path, source, key, media_type, attributes, notes })));
            }
            (_, Some(bucket)) => {
                let name = name_of(self.options.name.as_deref(), &inner);
                return plain(name.map(|name| Place::Bucket { bucket: bucket.clone(), name }));
            }
            (Some(Err(error)), None) => Some(error),
            (None, None) => None,
        };
        match (&self.options.study, error) {
            (Some(study), None | Some(NoImage::Empty | NoImage::OnlyNulls | NoImage::NotDicom { .. }))
                if named || self.options.name.is_some() || !is_hidden(&path) =>
            {
                let name = name_of(self.options.name.as_deref(), Path::new(path.file_name().unwrap_or_default()));
                plain(name.map(|name| Place::Study { study: study.clone(), leaf: Leaf::Document(name) }))
            }
            (None, None) => Err(Error::NameWithoutCollection),
            (Some(_), None) => Ok(Look::Skip("hidden files are not stored as documents".to_owned())),
            (_, Some(error)) if named || error.loses_an_image(&path) => Err(Error::InvalidDicom(error)),
            (_, Some(error)) => Ok(Look::Skip(error.to_string())),
        }
    }

    /// Stores what is to be stored. One file's defect is its own.
    async fn decide(&self, path: PathBuf, look: Result<Look, Error>, turn: Turn) -> (PathBuf, Fate) {
        let fate = match look {
            Ok(Look::Item(item)) => match AssertUnwindSafe(self.store(item, turn)).catch_unwind().await {
                Ok(fate) => fate.unwrap_or_else(Fate::Failed),
                Err(_) => Fate::Failed(Error::WritePanicked),
            },
            Ok(Look::Skip(why)) => Fate::Skipped(why),
            Err(failure) => Fate::Failed(failure),
        };
        (path, fate)
    }

    async fn store(&self, item: Box<Item>, turn: Turn) -> Result<Fate, Error> {
        let study = match item.key.study() {
            Some(study) => self.studies.of(self.client, study).await,
            // A bucket may hold millions of objects: it is not listed.
            None => Arc::default(),
        };
        let acked = match self.stored_already(&item, &study, turn).await {
            Some(Known::Older) => return Ok(Fate::Later(item)),
            Some(Known::Stored(acked)) => {
                self.progress.advance(item.size_bytes());
                *acked
            }
            known @ (None | Some(Known::Weaker)) => {
                let acked = self.send(&item).await.map_err(|error| match known {
                    Some(_) => Error::Rewrite(error),
                    None => Error::Request(error),
                })?;
                let Receipt { version, size_bytes, .. } = acked.receipt;
                study.add(&item.key, Newest { version, size_bytes });
                acked
            }
        };
        let supersedes = if acked.created { self.superseded(&acked.receipt).await } else { None };
        let another_patient = study.meets_another_patient(&item.attributes);
        let kept = self.keep(&acked);
        Ok(Fate::Stored(Box::new(Stored {
            output: acked,
            receipt_file: kept,
            supersedes,
            patient_mismatch: another_patient,
            notes: item.notes,
        })))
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
            let others = older_contents(self.client, &sealed).await.ok()?;
            sealed = others.into_iter().find(|older| older.digest() == Some(digest))?;
            match turn {
                Turn::First => return Some(Known::Older),
                Turn::Followed => {}
                Turn::Last => return None,
            }
        }
        let (receipt, signed) = self.client.verification().issue_receipt(&sealed).await.ok()?;
        let layout = self.client.layout().await.ok()?;
        let profile = self.options.profile.as_ref().unwrap_or(&layout.default_profile);
        let promised = &layout.profiles.get(profile)?.durability_target;
        let acked = PutOutput { receipt, signed_receipt: signed, created: false, attempts: 0, is_null_version: false };
        let known =
            if covers(&acked.receipt.durability, promised) { Known::Stored(Box::new(acked)) } else { Known::Weaker };
        Some(known)
    }

    async fn send(&self, item: &Item) -> Result<PutOutput, RequestError> {
        let mut header = PutHeader::new(item.key.clone(), item.media_type.clone());
        header.attributes = item.attributes.clone();
        header.profile = self.options.profile.clone();
        header.strict = self.options.strict;
        let seen = AtomicU64::new(0);
        let watch = |sent: u64| {
            let before = seen.swap(sent, Ordering::Relaxed);
            if sent >= before { self.progress.advance(sent - before) } else { self.progress.rewind(before - sent) }
        };
        self.client.put(header, &item.source, &watch).await
    }

    /// The version before this one, when it has other content.
    async fn superseded(&self, receipt: &Receipt) -> Option<VersionNumber> {
        let before = VersionNumber(receipt.version.0.checked_sub(1).filter(|number| *number > 0)?);
        let sealed = self.client.lookup(&receipt.key, Some(before)).await.ok()?;
        (sealed.digest() != Some(receipt.digest)).then_some(before)
    }

    /// Keeps the receipt, or the one of an earlier run that proves more.
    fn keep(&self, acked: &PutOutput) -> Result<Option<PathBuf>, Error> {
        let Some(dir) = &self.options.receipts else { return Ok(None) };
        let (key, version) = (&acked.receipt.key, acked.receipt.version);
        let path = dir.join(receipt_name(key, version));
        let written = Draft::beside(&path, FILE_MODE).and_then(|mut draft| {
            draft.write_all(&acked.signed_receipt)?;
            let path = self.names.publish(draft, &path, (key, version), |old| Ok(!says_more(old, &acked.receipt)))?;
            pacsvault_files::sync_folder_of(&path)?;
            Ok(Some(path))
        });
        written.map_err(|source| Error::Receipt { path, source })
    }
}

/// Hidden files of a folder are nobody's documents.
fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// The name asked for, or the file's own. What is no text has none: two such names could become one.
fn name_of<T: FromStr<Err = ids::Error>>(asked: Option<&str>, own: &Path) -> Result<T, Error> {
    let text = asked.or(own.to_str()).ok_or_else(|| Error::NameNotUtf8(own.to_owned()))?;
    text.parse().map_err(Error::InvalidName)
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
        assert!(
            matches!(failure, Error::NameNotUtf8(_)) && failure.to_string().contains("M\\xFCller.pdf"),
            "{failure}"
        );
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
