//! Stores files and directories. Content that is already stored is not sent again, so an upload can
//! be resumed. Many new instances of one study are stored directly as a pack (see
//! [`Options::pack`]).
//!
//! # Invariants
//!
//! - A file is reported as stored only after its receipt was received.
//! - Every file that is given or found is reported and counted exactly once, as stored, failed, of
//!   unknown outcome or skipped. An error in one file does not affect others. The exception is an
//!   upload of a single explicitly named file: if that file was certainly not stored, the upload
//!   returns the error instead.
//! - Files with the same key are stored one after another in the order in which they were found, so
//!   the last one becomes the current version. Storing all of them again changes nothing.
//! - A file is reported as already stored only if the leader and the volumes have confirmed it, and
//!   it gets a new receipt.
//! - The header of a DICOM file is read here only to plan the upload. [`Client::store`] decides whether
//!   the instance is accepted.

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, File},
    future::ready,
    hash::{BuildHasher, RandomState},
    io::{self, Seek, Write},
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt, Stream, StreamExt, stream};
use pacsvault_client::{
    Client, Mode, PutOutput, Source, import::fallback_error, listing::distinct_older_versions,
    receipt, source::FileState,
};
use pacsvault_coordinator::{PutHeader, unless_nearline};
use pacsvault_dicom::{
    Error as DicomError, Header,
    rejection_note::{self, RejectionNote},
};
use pacsvault_model::{
    catalog::{CommittedVersion, identity::reason_name},
    ids::{
        self, BucketName, ObjectKey, ObjectLocation, ProfileName, StudyItem, Uid, VersionNumber,
    },
    layout::{DurabilityTarget, survival::covers},
    receipt::Receipt,
};
use pacsvault_ports::peer::{Freshness, RequestError};
use pacsvault_runtime::files::PendingFile;
use tokio::sync::Semaphore;

use crate::{
    Error, Progress, batch,
    file_names::{FILE_MODE, FileNames},
    item::{InspectedFile, Inspection, UploadItem},
    progress::AttemptProgress,
    scan::{Scan, ScannedFile, Scanner},
    study_cache::{CachedStudy, CurrentVersion, StudyCache},
};

/// The media type of DICOM Part 10 files.
const DICOM_MEDIA_TYPE: &str = "application/dicom";

/// The files to store. Without `study` and `bucket`, only DICOM files are accepted.
#[derive(Debug)]
pub struct Options {
    /// Files and directories. Directories are searched recursively.
    pub paths: Vec<PathBuf>,
    /// The study that files other than DICOM instances are attached to.
    pub study: Option<Uid>,
    /// The bucket that receives all files as objects, without parsing them.
    pub bucket: Option<BucketName>,
    /// The name of the document or object, which requires an upload of exactly one file. The
    /// default is the file name or, in a bucket, the path relative to the scanned directory.
    pub name: Option<String>,
    /// The media type of files that are not stored as DICOM instances.
    pub media_type: String,
    /// The storage profile, if it is not the default profile.
    pub profile: Option<ProfileName>,
    /// Whether a write fails if it cannot reach its durability target.
    pub strict: bool,
    /// The directory in which receipts are saved.
    pub receipts: Option<PathBuf>,
    /// The number of files or packs that are processed concurrently.
    pub jobs: u16,
    /// Whether many new instances of one study are stored directly as a pack, if the client can do
    /// so (see [`pacsvault_client::import`]).
    pub pack: bool,
    /// See [`pacsvault_client::StoreOptions::default_issuer`].
    pub default_issuer: Option<String>,
}

fn is_alternative(path: &Path, header: &Header) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    ["pending", "copy"]
        .iter()
        .any(|kind| name.starts_with(&format!("{kind}-{}-", header.instance)))
}

/// Returns the headers of the DICOM instances that an upload of `paths` would store.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn read_headers(paths: &[PathBuf]) -> Result<Vec<Header>, Error> {
    let mut scan = Scan::new(paths);
    if let Some((_, error)) = scan.rejected.pop() {
        return Err(error);
    }
    let mut headers = Vec::new();
    for ScannedFile { path, .. } in scan.files {
        match File::open(&path)
            .map_err(DicomError::Read)
            .and_then(|file| pacsvault_dicom::read_file(&file))
        {
            Err(DicomError::Read(error)) => return Err(Error::file("read", &path, error)),
            result => headers.extend(result.ok()),
        }
    }
    Ok(headers)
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
    /// The cluster's acknowledgment of the write.
    pub output: PutOutput,
    /// Whether this upload stored the file in a pack.
    pub packed: bool,
    /// The file in which the receipt was saved, if [`Options::receipts`] is set.
    pub receipt_file: Result<Option<PathBuf>, Error>,
    /// The preceding version, if this write created a version with different content.
    pub supersedes: Option<VersionNumber>,
    /// Whether this is the first instance whose patient differs from the rest of the study.
    pub patient_mismatch: bool,
    /// Irregularities that the DICOM parser found, and the effect of a rejection note.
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
    pub already_stored: u64,
    /// Files that this upload stored in packs.
    pub packed: u64,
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
    /// Studies in which an uploaded instance has a different patient than the rest of the study.
    pub patient_mismatches: u64,
    /// The duration of [`Upload::run`].
    pub elapsed: Duration,
}

impl Summary {
    /// Counts the final result of a path and passes it to `report`.
    fn record(&mut self, path: &Path, result: FileResult, report: &mut impl FnMut(&Path, Outcome)) {
        let outcome = match result {
            FileResult::Stored(stored) => {
                self.files += 1;
                self.bytes += stored.output.receipt.size_bytes;
                self.already_stored += u64::from(!stored.output.created);
                self.packed += u64::from(stored.packed);
                self.superseding += u64::from(stored.supersedes.is_some());
                self.degraded += u64::from(stored.output.receipt.degraded);
                self.receipts_missing += u64::from(stored.receipt_file.is_err());
                self.patient_mismatches += u64::from(stored.patient_mismatch);
                Outcome::Stored(stored)
            }
            FileResult::Skipped(reason) => {
                self.skipped += 1;
                Outcome::Skipped(reason)
            }
            FileResult::Failed(error) => {
                self.failed += u64::from(!error.is_outcome_unknown());
                self.unknown += u64::from(error.is_outcome_unknown());
                Outcome::Failed(error)
            }
            FileResult::Deferred(_) => return,
        };
        report(path, outcome);
    }
}

/// An upload whose first files have been listed.
pub struct Upload<'a> {
    options: &'a Options,
    first_scan: Scan,
    /// Lists the remaining files while the upload runs.
    scanner: Scanner,
    /// Whether the upload is a single file that was named explicitly. Its failure is then the
    /// failure of the upload.
    is_single_file: bool,
}

impl<'a> Upload<'a> {
    /// Lists the first files.
    ///
    /// # Errors
    /// Fails if a name is given but the upload does not have exactly one file, if the receipt
    /// directory cannot be created, or if the only file is unreadable.
    pub fn prepare(options: &'a Options) -> Result<Self, Error> {
        if let Some(dir) = &options.receipts {
            fs::create_dir_all(dir)
                .map_err(|error| Error::file("create the directory", dir, error))?;
        }
        let mut scanner = Scanner::new(options.paths.clone(), options.receipts.as_deref());
        let mut first_scan = scanner.next().unwrap_or_default();
        let Scan {
            files,
            rejected,
            skipped,
        } = &mut first_scan;
        let count = files.len() + rejected.len();
        if options.name.is_some() && (count != 1 || scanner.clone().next().is_some()) {
            return Err(Error::NameForManyFiles);
        }
        let is_single_file =
            count == 1 && skipped.is_empty() && files.first().is_none_or(|file| file.is_explicit);
        if is_single_file && let Some((_, error)) = rejected.pop() {
            return Err(error);
        }
        Ok(Self {
            options,
            first_scan,
            scanner,
            is_single_file,
        })
    }

    /// Returns the total size of the files, which takes a scan of its own.
    pub fn size_bytes(&self) -> u64 {
        let total = |files: &[ScannedFile]| files.iter().map(|file| file.size_bytes).sum::<u64>();
        let remaining = self.scanner.clone().map(|scan| total(&scan.files));
        total(&self.first_scan.files) + remaining.sum::<u64>()
    }

    /// Stores the files, and passes the result of each one to `report`.
    ///
    /// # Errors
    /// Returns [`Error::SingleFile`] if the upload is a single file that was certainly not stored.
    /// Other failures are reported for each file and counted in the summary.
    pub async fn run(
        self,
        client: &Client,
        progress: &dyn Progress,
        mut report: impl FnMut(&Path, Outcome),
    ) -> Result<Summary, Error> {
        let Self {
            options,
            first_scan,
            scanner,
            is_single_file,
        } = self;
        let mut summary = Summary::default();
        let started_at = Instant::now();
        let jobs = usize::from(options.jobs);
        let can_pack = options.pack && client.mode() == Mode::Direct;
        let is_bulk = can_pack && first_scan.files.len() >= batch::BULK_FILES_MIN;
        let context = &UploadContext {
            client,
            options,
            progress,
            names: FileNames::default(),
            studies: StudyCache::default(),
            write_slots: Semaphore::new(jobs),
        };

        // The first pass processes the first file of each key and defers the others.
        // A hash collision only defers a file unnecessarily.
        let hasher = RandomState::new();
        let mut seen_keys = HashSet::new();
        let mut deferred = BTreeMap::<ObjectKey, Vec<UploadItem>>::new();
        let inspections = stream::iter([first_scan])
            .chain(scan_in_background(scanner))
            .flat_map(|scan| context.inspect_all(scan));
        let first_files = inspections.filter_map(|(path, inspection)| {
            let inspection = match inspection {
                Ok(Inspection::Store(item))
                    if !seen_keys.insert(hasher.hash_one(&item.header.key)) =>
                {
                    deferred
                        .entry(item.header.key.clone())
                        .or_default()
                        .push(*item);
                    return ready(None);
                }
                other => other,
            };
            ready(Some((path, inspection)))
        });
        let window_files = if can_pack { batch::WINDOW_FILES } else { 1 };
        let batches = first_files
            .chunks(window_files)
            .then(|files| Box::pin(batch::plan(client, &context.studies, files, is_bulk)))
            .flat_map(stream::iter);
        let pack_slots = &Semaphore::new(batch::CONCURRENT_PACK_MIB);
        let process_batch = move |batch: batch::Batch| {
            let results = stream::once(batch.store_if_pack(client, progress, pack_slots))
                .flat_map(stream::iter)
                .map(move |(path, inspection)| {
                    context.process(path, inspection, KeyPosition::First)
                })
                .buffer_unordered(jobs);
            Box::pin(results)
        };
        let mut results = Box::pin(batches.map(process_batch).flatten_unordered(jobs));
        let mut older_matches = Vec::new();
        while let Some((path, result)) = results.next().await {
            match result {
                FileResult::Deferred(item) => older_matches.push(*item),
                FileResult::Failed(error) if is_single_file && !error.is_outcome_unknown() => {
                    return Err(Error::SingleFile {
                        path,
                        source: Box::new(error),
                    });
                }
                result @ (FileResult::Stored(_)
                | FileResult::Skipped(_)
                | FileResult::Failed(_)) => summary.record(&path, result, &mut report),
            }
        }
        drop(results);
        for item in older_matches {
            deferred
                .entry(item.header.key.clone())
                .or_default()
                .insert(0, item);
        }

        // The second pass processes different keys concurrently, and the files of one key in order.
        let chains = deferred.into_values().map(|items| {
            let last = items.len() - 1;
            let process_item = move |(index, item): (usize, UploadItem)| {
                let position = if index == last {
                    KeyPosition::Last
                } else {
                    KeyPosition::Intermediate
                };
                context.process(
                    item.path.clone(),
                    Ok(Inspection::Store(Box::new(item))),
                    position,
                )
            };
            Box::pin(stream::iter(items.into_iter().enumerate()).then(process_item))
        });
        let mut results = stream::iter(chains).flatten_unordered(jobs);
        while let Some((path, result)) = results.next().await {
            summary.record(&path, result, &mut report);
        }
        client.coordinator().flush().await;
        Ok(Summary {
            elapsed: started_at.elapsed(),
            ..summary
        })
    }
}

fn scan_in_background(scanner: Scanner) -> impl Stream<Item = Scan> {
    stream::unfold(scanner, |mut scanner| async move {
        let next = tokio::task::spawn_blocking(move || Some((scanner.next()?, scanner)));
        next.await.expect("scanning does not panic")
    })
}

/// The position of a file among the files of one upload that have the same key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyPosition {
    /// The first file of its key. It is not yet known whether others follow.
    First,
    /// Another file follows, so this file does not need to be the current version.
    Intermediate,
    /// The last file of its key, which must become the current version.
    Last,
}

/// The result of processing a file.
enum FileResult {
    Stored(Box<Stored>),
    /// An older version has the same content. The file must be sent again to become the current
    /// version, unless another file with the same key follows. That is not known yet, so the
    /// decision is deferred to the second pass.
    Deferred(Box<UploadItem>),
    Skipped(String),
    Failed(Error),
}

/// How the cluster already stores the content of a file.
enum ExistingContent {
    /// A version has the content and meets the durability target.
    Stored(Box<PutOutput>),
    /// Only an older version has the content.
    OlderVersion,
    /// A version has the content, but it does not meet the requested durability target.
    BelowTarget,
}

/// The state that all files of an upload share.
struct UploadContext<'a> {
    client: &'a Client,
    options: &'a Options,
    progress: &'a dyn Progress,
    names: FileNames,
    studies: StudyCache,
    /// Limits the single writes, including those of the files of failed packs.
    write_slots: Semaphore,
}

impl UploadContext<'_> {
    fn inspect_all(&self, scan: Scan) -> impl Stream<Item = InspectedFile> {
        let skipped = scan
            .skipped
            .into_iter()
            .map(|(path, reason)| (path, Ok(Inspection::Skip(reason.to_owned()))));
        let rejected = scan
            .rejected
            .into_iter()
            .map(|(path, error)| (path, Err(error)));
        let inspected = stream::iter(scan.files)
            .map(|file| self.inspect(file))
            .buffered(self.options.jobs.into());
        stream::iter(Vec::from_iter(skipped.chain(rejected))).chain(inspected)
    }

    async fn inspect(&self, file: ScannedFile) -> InspectedFile {
        let path = file.path.clone();
        (path, self.classify(file).await)
    }

    /// Reads the header of a file if necessary, and decides whether to store the file as a DICOM
    /// instance, a document or a bucket object, or to skip it.
    async fn classify(&self, scanned: ScannedFile) -> Result<Inspection, Error> {
        let ScannedFile {
            path,
            is_explicit,
            relative_path,
            ..
        } = scanned;
        let parse_dicom = self.options.name.is_none() && self.options.bucket.is_none();
        let path_to_open = path.clone();
        // Parse in a separate blocking task, so that a panic in the parser does not affect other
        // files.
        let read = tokio::task::spawn_blocking(move || -> io::Result<_> {
            let mut file = File::open(&path_to_open)?;
            let file_state = FileState::from_file(&file)?;
            let parsed = parse_dicom.then(|| pacsvault_dicom::read_file(&file));
            file.rewind()?;
            let note = match &parsed {
                Some(Ok(header)) => rejection_note::read(header, &file),
                Some(Err(_)) | None => Ok(None),
            };
            Ok((file_state, parsed, note))
        });
        let read = read.await.map_err(|_| Error::ParserPanicked)?;
        let (file_state, parsed, note) = read.map_err(|error| Error::file("read", &path, error))?;
        let note = note.map_err(Error::InvalidRejectionNote)?;
        let source = Source::File {
            path: path.clone(),
            state: file_state,
        };
        let non_dicom_item = |location: Result<ObjectLocation, Error>| {
            let key = ObjectKey {
                tenant: self.client.config().tenant.clone(),
                location: location?,
            };
            Ok(Inspection::Store(Box::new(UploadItem {
                path: path.clone(),
                source: source.clone(),
                header: self.header(key, &self.options.media_type),
                notes: Vec::new(),
                rejections: Vec::new(),
                default_issuer: self.options.default_issuer.clone(),
                pack_result: None,
            })))
        };
        let error = match (parsed, &self.options.bucket) {
            // A download or a restore writes pending versions next to the instances.
            (Some(Ok(header)), _) if !is_explicit && is_alternative(&path, &header) => {
                let reason = "a pending version or a copy is stored only if it is named explicitly";
                return Ok(Inspection::Skip(reason.to_owned()));
            }
            (Some(Ok(header)), _) => {
                let key = ObjectKey::for_instance(&self.client.config().tenant, &header);
                let Header {
                    attributes,
                    warnings: mut notes,
                    ..
                } = header;
                notes.extend(note.as_ref().map(describe_rejection_note));
                let mut header = self.header(key, DICOM_MEDIA_TYPE);
                header.attributes = attributes;
                return Ok(Inspection::Store(Box::new(UploadItem {
                    path,
                    source,
                    header,
                    notes,
                    rejections: note.map(|note| note.rejections).unwrap_or_default(),
                    default_issuer: self.options.default_issuer.clone(),
                    pack_result: None,
                })));
            }
            (_, Some(bucket)) => {
                let name = parse_object_name(self.options.name.as_deref(), &relative_path);
                return non_dicom_item(name.map(|name| ObjectLocation::Bucket {
                    bucket: bucket.clone(),
                    name,
                }));
            }
            (Some(Err(error)), None) => Some(error),
            (None, None) => None,
        };
        match (&self.options.study, error) {
            (
                Some(study),
                None
                | Some(DicomError::Empty | DicomError::OnlyNulls | DicomError::NotDicom { .. }),
            ) if is_explicit || self.options.name.is_some() || !is_hidden(&path) => {
                let name = parse_object_name(
                    self.options.name.as_deref(),
                    Path::new(path.file_name().unwrap_or_default()),
                );
                non_dicom_item(name.map(|name| ObjectLocation::Study {
                    study: study.clone(),
                    item: StudyItem::Document(name),
                }))
            }
            (None, None) => Err(Error::NameWithoutCollection),
            (Some(_), None) => Ok(Inspection::Skip(
                "hidden files are not stored as documents".to_owned(),
            )),
            (_, Some(error)) if is_explicit || error.is_likely_instance(&path) => {
                Err(Error::InvalidDicom(error))
            }
            (_, Some(error)) => Ok(Inspection::Skip(error.to_string())),
        }
    }

    fn header(&self, key: ObjectKey, media_type: &str) -> PutHeader {
        let mut header = PutHeader::new(key, media_type);
        header.profile = self.options.profile.clone();
        header.strict = self.options.strict;
        header
    }

    /// Stores a file unless its inspection failed or skipped it. A panic fails only this file.
    async fn process(
        &self,
        path: PathBuf,
        inspection: Result<Inspection, Error>,
        position: KeyPosition,
    ) -> (PathBuf, FileResult) {
        let result = match inspection {
            Ok(Inspection::Store(item)) => match AssertUnwindSafe(self.store(item, position))
                .catch_unwind()
                .await
            {
                Ok(result) => result.unwrap_or_else(FileResult::Failed),
                Err(_) => FileResult::Failed(Error::WritePanicked),
            },
            Ok(Inspection::Skip(reason)) => FileResult::Skipped(reason),
            Err(error) => FileResult::Failed(error),
        };
        (path, result)
    }

    async fn store(
        &self,
        mut item: Box<UploadItem>,
        position: KeyPosition,
    ) -> Result<FileResult, Error> {
        let _permit = self.write_slots.acquire().await;

        let study = match item.header.key.study() {
            Some(study) => self.studies.get_or_load(self.client, study).await,
            // A bucket can contain millions of objects, so it is not listed.
            None => Arc::default(),
        };
        let packed = matches!(item.pack_result, Some(Ok(_)));
        // A stored rejection note may have been withdrawn, so it is sent again.
        let existing = if packed || !item.rejections.is_empty() {
            None
        } else {
            unless_nearline(self.find_existing(&item, &study, position)).await
        };
        let output = match existing {
            Some(ExistingContent::OlderVersion) => return Ok(FileResult::Deferred(item)),
            Some(ExistingContent::Stored(output)) => {
                self.progress.advance(item.size_bytes());
                *output
            }
            existing @ (None | Some(ExistingContent::BelowTarget)) => {
                let output = self.send(&item).await.map_err(|error| match existing {
                    Some(_) => Error::Rewrite(error),
                    None => Error::Request(error),
                })?;
                let Receipt {
                    version,
                    size_bytes,
                    ..
                } = output.receipt;
                study.set_current_version(
                    &output.receipt.key,
                    CurrentVersion {
                        version,
                        size_bytes,
                    },
                );
                output
            }
        };
        let is_pending = item.header.key.is_instance() && !output.receipt.key.is_instance();
        if is_pending {
            let note = "other content is already stored under this SOP Instance UID, so the file is a \
                        pending version; review it with `pacsvault patient conflict list`";
            item.notes.push(note.to_owned());
        }
        let supersedes = if output.created && !is_pending {
            self.superseded_version(&output.receipt).await
        } else {
            None
        };
        let patient_mismatch = study.detect_patient_mismatch(&item.header.attributes);
        let receipt_file = self.save_receipt(&output);
        Ok(FileResult::Stored(Box::new(Stored {
            output,
            packed,
            receipt_file,
            supersedes,
            patient_mismatch,
            notes: item.notes,
        })))
    }

    /// Checks whether the cluster already stores the content of `item`. If a version with the same
    /// content meets the durability target, the result contains a new receipt for it and nothing
    /// needs to be sent.
    ///
    /// Returns `None` if no usable version has the content, and also if a lookup fails. The caller
    /// then sends the file. Sending a duplicate is harmless, because the catalog detects it when
    /// the write commits.
    async fn find_existing(
        &self,
        item: &UploadItem,
        study: &CachedStudy,
        position: KeyPosition,
    ) -> Option<ExistingContent> {
        let current = study.current_version(&item.header.key)?;
        if current.size_bytes != item.size_bytes() && current.version == VersionNumber(1) {
            return None;
        }
        let digest = item.source.digest().await.ok()?;
        let mut committed = self
            .client
            .lookup_with_freshness(&item.header.key, None, Freshness::Linearizable)
            .await
            .ok()?;
        if committed.digest() != Some(digest) {
            let older_versions = distinct_older_versions(self.client, &committed)
                .await
                .ok()?;
            committed = older_versions
                .into_iter()
                .find(|older| older.digest() == Some(digest))?;
            match position {
                KeyPosition::First => return Some(ExistingContent::OlderVersion),
                KeyPosition::Intermediate => {}
                KeyPosition::Last => return None,
            }
        } else if !self.is_on_volumes(&committed).await {
            return None;
        }
        let (receipt, signed_receipt) = self
            .client
            .verification()
            .issue_receipt(&committed)
            .await
            .ok()?;
        let layout = self.client.layout().await.ok()?;
        let profile = self
            .options
            .profile
            .as_ref()
            .unwrap_or(&layout.default_profile);
        let target = &layout.profiles.get(profile)?.durability_target;
        let output = PutOutput {
            receipt,
            signed_receipt,
            created: false,
            attempts: 0,
            is_null_version: false,
        };
        let existing = if covers(&output.receipt.durability, target) {
            ExistingContent::Stored(Box::new(output))
        } else {
            ExistingContent::BelowTarget
        };
        Some(existing)
    }

    /// Returns whether the volumes confirm `version`. Only a direct client can ask them. Any other
    /// sends the file, and its node then makes the same check.
    async fn is_on_volumes(&self, version: &CommittedVersion) -> bool {
        if self.client.mode() != Mode::Direct {
            return false;
        }
        let checked = self
            .client
            .coordinator()
            .check_stored(version.clone())
            .await;
        checked
            .is_ok_and(|checked| !checked.is_contradicted && !checked.version.durability.is_empty())
    }

    /// Writes the file, unless it has been stored in a pack.
    async fn send(&self, item: &UploadItem) -> Result<PutOutput, RequestError> {
        let pack_error = match &item.pack_result {
            Some(Ok(output)) => return Ok(output.clone()),
            Some(Err(error)) => Some(error),
            None => None,
        };
        let attempt = AttemptProgress::new(self.progress);
        let on_progress = |sent_bytes| attempt.set(sent_bytes);
        let result = if item.header.key.is_instance() {
            self.client
                .store(&item.store_options(), &item.source, &on_progress)
                .await
        } else {
            #[expect(
                clippy::disallowed_methods,
                reason = "the file is not a DICOM instance"
            )]
            self.client
                .put(item.header.clone(), &item.source, &on_progress)
                .await
        };
        result.map_err(|error| fallback_error(pack_error, error))
    }

    /// Returns the number of the preceding version if that version has different content.
    async fn superseded_version(&self, receipt: &Receipt) -> Option<VersionNumber> {
        let previous = VersionNumber(
            receipt
                .version
                .0
                .checked_sub(1)
                .filter(|number| *number > 0)?,
        );
        let committed = unless_nearline(self.client.lookup(&receipt.key, Some(previous)))
            .await
            .ok()?;
        (committed.digest() != Some(receipt.digest)).then_some(previous)
    }

    /// Saves the receipt if a receipt directory is set. A receipt from an earlier upload is kept if
    /// it attests to higher durability.
    fn save_receipt(&self, output: &PutOutput) -> Result<Option<PathBuf>, Error> {
        let Some(dir) = &self.options.receipts else {
            return Ok(None);
        };
        let key = &output.receipt.key;
        let version = output.receipt.version;
        let path = dir.join(receipt_name(key, version));
        let write_result = PendingFile::for_path(&path, FILE_MODE).and_then(|mut pending_file| {
            pending_file.write_all(&output.signed_receipt)?;
            let path = self
                .names
                .publish(pending_file, &path, key, version, |existing_path| {
                    Ok(!has_stronger_receipt(existing_path, &output.receipt))
                })?;
            pacsvault_runtime::files::sync_parent_dir(&path)?;
            Ok(Some(path))
        });
        write_result.map_err(|source| Error::Receipt { path, source })
    }
}

fn describe_rejection_note(note: &RejectionNote) -> String {
    let reason = reason_name(note.reason);
    format!("this file is a rejection note ({reason})")
}

/// Returns whether the file name starts with a dot. Hidden files in a directory are not stored as
/// documents.
fn is_hidden(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Parses `requested` as an object name, or `file_name` if no name was requested. A file name that
/// is not valid UTF-8 is rejected, because a lossy conversion could map two files to the same name.
fn parse_object_name<T: FromStr<Err = ids::Error>>(
    requested: Option<&str>,
    file_name: &Path,
) -> Result<T, Error> {
    let text = requested
        .or(file_name.to_str())
        .ok_or_else(|| Error::NameNotUtf8(file_name.to_owned()))?;
    text.parse().map_err(Error::InvalidName)
}

/// Returns the file name of a receipt, which is unique for each key and version. It consists of the
/// escaped key, with `+` in place of `/`, and the version.
fn receipt_name(key: &ObjectKey, version: VersionNumber) -> String {
    let escaped_key = key
        .to_string()
        .replace('%', "%25")
        .replace('+', "%2B")
        .replace('/', "+");
    format!("{escaped_key}.v{version}.receipt")
}

/// Returns whether the file at `path` contains a receipt for the same version that attests to
/// surviving a failure that `receipt` does not cover. This happens if shards became unavailable
/// after the saved receipt was issued.
fn has_stronger_receipt(path: &Path, receipt: &Receipt) -> bool {
    let Some((_, saved)) = fs::read(path)
        .ok()
        .and_then(|bytes| receipt::decode_unverified(&bytes).ok())
    else {
        return false;
    };
    // Packing and re-encoding change the write ID of a version, so it is not compared.
    let is_same_version = saved.cluster == receipt.cluster
        && saved.key == receipt.key
        && saved.version == receipt.version
        && saved.digest == receipt.digest;
    is_same_version
        && DurabilityTarget::new(saved.durability)
            .is_some_and(|durability| !covers(&receipt.durability, &durability))
}

#[cfg(test)]
mod tests {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

    use pacsvault_model::ids::{ClusterId, LayoutVersion, LogIndex, Term, WallMillis, WriteId};
    use pacsvault_security::SignedReceipt;

    use super::*;

    #[test]
    fn non_utf8_name_is_rejected() {
        let name = |path: &Path| parse_object_name::<ids::DocumentName>(None, path);
        let error = name(Path::new(OsStr::from_bytes(b"M\xfcller.pdf")))
            .expect_err("the name is not UTF-8");
        assert!(
            matches!(error, Error::NameNotUtf8(_)) && error.to_string().contains("M\\xFCller.pdf"),
            "{error}"
        );
        assert_eq!(
            name(Path::new("M\u{fc}ller.pdf"))
                .expect("the name is UTF-8")
                .as_str(),
            "M\u{fc}ller.pdf"
        );
    }

    fn test_receipt(write_id: u8, durability: &str) -> Receipt {
        let durability: DurabilityTarget = durability.parse().expect("the target is valid");
        Receipt {
            cluster: ClusterId([1; 16]),
            key: "main/1.2/@/x".parse().expect("the key is valid"),
            version: VersionNumber(1),
            write_id: WriteId([write_id; 16]),
            size_bytes: 1,
            digest: ids::Digest::of(b"x"),
            profile: "standard".parse().expect("the name is valid"),
            profile_version: 1,
            code: "2+1".parse().expect("the code is valid"),
            durability_target: durability.clone(),
            durability: durability.failures().to_vec(),
            degraded: false,
            stripes: Vec::new(),
            layout: LayoutVersion(1),
            term: Term(1),
            index: LogIndex(1),
            time: WallMillis(1),
            coordinator: String::new(),
            signing_time: None,
            single_provider: None,
        }
    }

    #[test]
    fn saved_receipt_is_not_replaced_by_a_weaker_one() {
        let dir = tempfile::tempdir().expect("the directory is created");
        let path = dir.path().join("x.receipt");
        let weak = test_receipt(1, "1 node");
        assert!(
            !has_stronger_receipt(&path, &weak),
            "no receipt has been saved"
        );
        let payload = test_receipt(1, "1 site").encode();
        let signed_receipt = SignedReceipt {
            payload,
            signature: vec![1],
            chain: vec![vec![1]],
        };
        fs::write(&path, signed_receipt.encode()).expect("the file is written");
        assert!(
            has_stronger_receipt(&path, &weak)
                && has_stronger_receipt(
                    &path,
                    &Receipt {
                        durability: Vec::new(),
                        ..weak
                    }
                )
        );
        assert!(
            !has_stronger_receipt(&path, &test_receipt(1, "1 site"))
                && !has_stronger_receipt(&path, &test_receipt(1, "2 sites"))
        );
        assert!(
            has_stronger_receipt(&path, &test_receipt(2, "1 node")),
            "the version has only been packed"
        );
        let other_content = Receipt {
            digest: ids::Digest::of(b"y"),
            ..test_receipt(1, "1 node")
        };
        assert!(!has_stronger_receipt(&path, &other_content));
        fs::write(&path, "not a receipt").expect("the file is written");
        assert!(!has_stronger_receipt(&path, &test_receipt(1, "1 node")));
    }

    #[test]
    fn receipt_names_are_unique() {
        let keys = [
            "main/1.2/1.3/1.4",
            "main/1.2/1.5/1.4",
            "main/1.2/@/1.4",
            "other/1.2/1.3/1.4",
            "main/@one/a/b",
            "main/@one/a+b",
        ];
        let names = keys.iter().flat_map(|key| {
            let key: ObjectKey = key.parse().expect("the key is valid");
            [1, 2].map(|version| receipt_name(&key, VersionNumber(version)))
        });
        assert_eq!(names.collect::<HashSet<String>>().len(), 12);
    }
}
