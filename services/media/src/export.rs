//! Exports studies and buckets from a cluster to one or more media.
//!
//! # Invariants
//!
//! - Only the records of one study and the manifests of one medium are in memory at a time.
//! - The audit record of every read that is copied names the destination medium.
//! - A study starts on a new medium unless it is certain to fit on the current one.
//! - No instance that the outgoing view hides is exported.
//! - By default, the files have the changes of the outgoing view, and nothing on the medium has the
//!   replaced values, which can describe another patient.
//! - With [`Options::as_received`], the files have the stored bytes, and every medium that contains
//!   a part of a study also contains the study's correction.
//! - Every skipped study is reported.
//! - A permanently unreadable object is reported and omitted, so that it cannot prevent the export
//!   of other objects. The exception is a correction, without which a study must not be exported.
//! - A medium is added to the inventory only after it has been read back and verified.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::Instant,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_client::{
    Client, OutgoingView, Study,
    outgoing::{FileStream, to_request_error},
};
use pacsvault_coordinator::{
    GetQuery,
    retry::{backoff, is_retryable},
};
use pacsvault_dicom::{PatientId, tags};
use pacsvault_imaging::open::{listing::disputed_instances, retrieval};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute, reports::JobKind},
    documents::{CORRECTION, correction_key, is_disposable},
    ids::{Collection, LogIndex, ObjectKey, StudyLabel, Uid, WallMillis},
    study_view::StudyView,
    text::size_text,
    wire::v1,
};
use pacsvault_ports::{
    peer::{ErrorCode, Freshness, ListScope, RequestError},
    trace_context::{Actor, TraceContext, current_actor},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::Role;
use pacsvault_view::{
    buckets::is_delete_marker,
    text::{path_text, time_text},
};

use crate::{Defect, FILES_MAX, Form, Item, Label, Medium, Writer, inventory, verify};

/// The maximum size of an object that is prefetched. With `REQUEST_CONCURRENCY` objects in flight,
/// prefetching uses at most 32 MiB.
const PREFETCH_BYTES_MAX: u64 = 4 << 20;
const REQUEST_CONCURRENCY: usize = 8;
/// The number of attempts to read one object before the export fails.
const ATTEMPTS_MAX: u32 = 4;

/// The data to export, and the media to write.
#[derive(Debug)]
pub struct Options {
    /// The directory of the medium or, with `split_bytes`, the directory in which the media are
    /// created.
    pub dir: PathBuf,
    /// The studies to export, unless `patient`, `study_date` or `label` is set.
    pub studies: Vec<Uid>,
    /// Selects the studies with this patient ID.
    pub patient: Option<String>,
    /// Selects the studies that match this DICOM date or date range.
    pub study_date: Option<String>,
    /// Exports the studies with this label.
    pub label: Option<StudyLabel>,
    /// Selects all studies and buckets of the tenant.
    pub all: bool,
    /// The capacity of each medium.
    pub split_bytes: Option<u64>,
    /// The name of the medium, or the prefix of the numbered media. The default is based on the
    /// date.
    pub name: Option<String>,
    /// Whether the files have their stored bytes instead of the changes of the outgoing view.
    pub as_received: bool,
    /// The number of days until the first verification is due, or 0 for none.
    pub due_days: Option<u16>,
}

/// The totals of an export.
#[derive(Debug, Clone, Copy)]
pub struct Summary {
    /// Media that were written, verified and added to the inventory.
    pub media: u64,
    /// Studies that were selected but not exported.
    pub skipped_studies: u64,
    /// Objects that were omitted because they are permanently unreadable or cannot be edited.
    pub unreadable_objects: u64,
}

/// The reason why a selected study was not exported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// The study does not exist, is empty, or has only rejected instances.
    Empty,
    /// The study was selected by its patient, and may contain instances of another.
    OtherPatient,
}

/// Receives the progress of an export.
pub trait Observer {
    /// Reports that `size_bytes` were added to the amount of data to export.
    fn selected(&self, size_bytes: u64);

    /// Reports that another `size_bytes` were copied.
    fn copied(&self, size_bytes: u64);

    /// Reports a study that is not exported.
    fn study_skipped(&self, study: &Uid, reason: SkipReason);

    /// Reports an object that is omitted because it is permanently unreadable or cannot be edited.
    fn object_unreadable(&self, key: &ObjectKey, error: &RequestError);

    /// Reports that a new medium is being written.
    fn medium_started(&self, name: &str);

    /// Runs `read_back`, which verifies a written medium, and gives it a callback for its progress.
    fn reading_back<T>(&self, read_back: impl FnOnce(&mut dyn FnMut(verify::Event)) -> T) -> T;

    /// Reports that a medium was added to the inventory, and when its next verification is due.
    fn medium_finished(&self, medium: &Medium, due: Option<WallMillis>);
}

/// The reason why an export stopped. Media that were already finished remain valid.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A backup certificate was used to export without a due date.
    #[error("a backup certificate cannot disable verification")]
    DueDateRequired,
    /// The caller may not add media to the inventory.
    #[error(
        "cannot export: adding a medium to the inventory requires the operator or backup role for \
         all tenants"
    )]
    PermissionDenied,
    /// The inventory already has a medium with this name.
    #[error("a medium named {0} is already in the inventory")]
    NameTaken(String),
    /// The inventory cannot hold more media.
    #[error("cannot start a new medium: the media inventory is full")]
    InventoryFull,
    /// A single file exceeds the capacity of a medium.
    #[error("cannot export a file of {} in {collection}: it does not fit on one medium", size_text(*size_bytes))]
    FileTooLarge {
        /// The study or bucket of the file.
        collection: Collection,
        /// The size of the file.
        size_bytes: u64,
    },
    /// The export needs a second medium, and [`Options::split_bytes`] is not set.
    #[error("{} contains only the first part of the export: a medium is limited to {FILES_MAX} files", path_text(.0))]
    TooManyFiles(PathBuf),
    /// The directory for the media cannot be created.
    #[error("cannot create {}: {source}", path_text(dir))]
    CreateDirectory { dir: PathBuf, source: io::Error },
    /// A medium cannot be written.
    #[error("{}: {source}", path_text(dir))]
    Medium { dir: PathBuf, source: crate::Error },
    /// A written medium failed its verification.
    #[error("{}: {source}", path_text(dir))]
    ReadBack {
        dir: PathBuf,
        source: crate::Error,
        /// Whether `bagit.txt` was removed, so that the medium is not mistaken for a complete one.
        invalidated: bool,
    },
    /// A medium is complete, but could not be added to the inventory.
    #[error(
        "cannot add the medium in {} to the inventory: {source}",
        path_text(dir)
    )]
    Register { dir: PathBuf, source: RequestError },
}

impl Error {
    fn medium(dir: &Path, source: crate::Error) -> Self {
        Self::Medium {
            dir: dir.to_owned(),
            source,
        }
    }
}

/// Checks that the caller is allowed to add the media to the inventory, and returns the name to
/// pass to [`run`].
///
/// # Errors
/// Fails if the caller lacks the permission, if a backup certificate disables the due date, if the
/// name is already in the inventory, or if a request to the cluster fails.
pub async fn prepare(client: &Client, options: &Options) -> Result<String, Error> {
    check_may_register(client, options).await?;
    choose_name(client, options).await
}

/// Exports the selected data under the name that [`prepare`] returned, and adds each medium to the
/// inventory.
///
/// # Errors
/// Fails if an object cannot be read, or if a medium cannot be written, verified or registered. A
/// skipped study or a permanently unreadable object is not an error; see [`Summary`].
pub async fn run(
    client: &Client,
    options: &Options,
    name: String,
    observer: &impl Observer,
) -> Result<Summary, Error> {
    let mut exporter = Exporter {
        client,
        options,
        name,
        observer,
        current_medium: None,
        min_read_index: LogIndex(0),
        finished_media: 0,
        skipped_studies: 0,
        unreadable_objects: 0,
    };
    exporter.export_selection().await?;
    Ok(Summary {
        media: exporter.finished_media,
        skipped_studies: exporter.skipped_studies,
        unreadable_objects: exporter.unreadable_objects,
    })
}

struct Exporter<'a, O> {
    client: &'a Client,
    options: &'a Options,
    /// The name of the only medium, or the prefix of the numbered media.
    name: String,
    observer: &'a O,
    /// The medium that is being written.
    current_medium: Option<OpenMedium>,
    /// The highest log index among the listed versions. Reads must reflect at least this index.
    min_read_index: LogIndex,
    finished_media: u64,
    skipped_studies: u64,
    unreadable_objects: u64,
}

/// A medium that has been started and is not yet finished.
struct OpenMedium {
    writer: Writer,
    dir: PathBuf,
    started_at: Instant,
}

/// Rejects an export whose media could not be added to the inventory with these options, before
/// anything is written.
async fn check_may_register(client: &Client, options: &Options) -> Result<(), Error> {
    if options.due_days == Some(0) && client.credentials().identity().role == Role::Backup {
        return Err(Error::DueDateRequired);
    }
    let grants = client.call(v1::CheckAccessRequest::default()).await?.grants;
    if !grants_allow(&grants, Permission::REPORT, GrantScope::Cluster) {
        return Err(Error::PermissionDenied);
    }
    Ok(())
}

/// Returns whether the export continues without an object whose read failed with `error`.
fn can_omit(media_type: &str, error: &RequestError) -> bool {
    (error.code.is_unreadable() || error.code == ErrorCode::Unsupported) && media_type != CORRECTION
}

/// Returns the requested or default name, and checks that it is not in the inventory.
async fn choose_name(client: &Client, options: &Options) -> Result<String, Error> {
    let today = time_text(wall_now().0)[..10].to_owned();
    let name = options
        .name
        .clone()
        .unwrap_or_else(|| format!("{today}-{:06}", client.env().random() % 1_000_000));
    let is_taken = |other: &str| {
        let numbered = other
            .rsplit_once('-')
            .filter(|(_, number)| number.len() >= 3 && number.parse::<u64>().is_ok());
        other == name
            || (options.split_bytes.is_some() && numbered.is_some_and(|(prefix, _)| prefix == name))
    };
    if inventory::media(&client.governance().overview().await?.reports)
        .any(|(_, report)| is_taken(&report.name))
    {
        return Err(Error::NameTaken(name));
    }
    Ok(name)
}

impl<O: Observer> Exporter<'_, O> {
    async fn export_selection(&mut self) -> Result<(), Error> {
        if self.options.all {
            self.export_tenant(ListScope::Studies).await?;
            self.export_tenant(ListScope::Buckets).await?;
        }
        for study in self.selected_studies().await? {
            self.export_study(study).await?;
        }
        self.finish_medium().await
    }

    async fn selected_studies(&self) -> Result<BTreeSet<Uid>, Error> {
        let label = self.options.label.as_ref().map(StudyLabel::to_string);
        let criteria = [
            (tags::PATIENT_ID, &self.options.patient),
            (tags::STUDY_DATE, &self.options.study_date),
            (tags::STUDY_LABELS, &label),
        ];
        let keys = Vec::from_iter(criteria.into_iter().filter_map(|(tag, value)| {
            Some(Attribute {
                tag,
                value: value.clone()?,
            })
        }));
        if keys.is_empty() {
            return Ok(self.options.studies.iter().cloned().collect());
        }
        Ok(self.client.corrections().find_studies(keys).await?)
    }

    /// Exports all studies or all buckets of the tenant, one page of the listing at a time.
    async fn export_tenant(&mut self, scope: ListScope) -> Result<(), Error> {
        let mut token = Vec::new();
        loop {
            let page = self.client.list(scope.clone(), token).await?;
            self.observer
                .selected(page.collections.iter().map(|row| row.size_bytes).sum());
            for row in page.collections {
                match row.collection {
                    Collection::Study(study) => self.export_study(study).await?,
                    Collection::Bucket(bucket) => {
                        self.export_bucket(ListScope::Bucket {
                            bucket,
                            prefix: String::new(),
                        })
                        .await?
                    }
                }
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn export_bucket(&mut self, scope: ListScope) -> Result<(), Error> {
        let mut token = Vec::new();
        loop {
            let page = self.client.list(scope.clone(), token).await?;
            let items = self.prepare_items(page.versions, None).await?;
            self.write_items(None, &items).await?;
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn export_study(&mut self, study: Uid) -> Result<(), Error> {
        let Study {
            instances: mut versions,
            documents,
            mut view,
            ..
        } = self.client.open_study(&study).await?;
        versions.extend(
            documents
                .into_iter()
                .filter(|document| !view.hides(document)),
        );
        view.withhold_original_values();
        let correction_key = correction_key(&self.client.config().tenant, &study);
        if !self.options.as_received {
            // The edited files do not need the correction, which names the original patient.
            versions.retain(|version| version.commit.media_type != CORRECTION);
        }
        let mut items = self.prepare_items(versions, Some(&view)).await?;
        let is_disputed = self.options.patient.is_some()
            && !disputed_instances(self.client, &correction_key.tenant, &study)
                .await?
                .is_empty();
        if let Some(reason) = self
            .skip_reason(&items, &view)
            .or(is_disputed.then_some(SkipReason::OtherPatient))
        {
            self.skipped_studies += 1;
            self.observer.study_skipped(&study, reason);
            return Ok(());
        }
        if !self.options.all {
            self.observer
                .selected(items.iter().map(|item| item.size_bytes).sum());
        }
        if self
            .current_medium
            .as_ref()
            .is_some_and(|medium| medium.writer.count_fitting(&items) < items.len())
        {
            self.finish_medium().await?;
        }
        // The correction is kept separately so that it can be repeated on every medium that the
        // study spans.
        let correction_index = items
            .iter()
            .position(|item| item.key == correction_key)
            .filter(|_| items.len() > 1);
        let correction_item =
            correction_index.map(|correction_index| items.remove(correction_index));
        self.write_items(correction_item.as_ref(), &items).await
    }

    /// Returns the reason why a study that consists of `items` must not be exported, if there is
    /// one.
    fn skip_reason(&self, items: &[Item], view: &StudyView) -> Option<SkipReason> {
        let instances = items.iter().filter(|item| item.key.is_instance());
        let patients = BTreeSet::from_iter(
            instances.map(|item| PatientId::from_attributes(&view.attributes(&item.attributes))),
        );
        if items.is_empty() && !self.options.all {
            Some(SkipReason::Empty)
        } else if self.options.patient.is_some() && patients.len() > 1 {
            Some(SkipReason::OtherPatient)
        } else {
            None
        }
    }

    /// Converts the exportable `versions` to items, and obtains a signed receipt for each.
    /// Disposable objects (see `is_disposable`) and delete markers are omitted.
    async fn prepare_items(
        &mut self,
        mut versions: Vec<CommittedVersion>,
        view: Option<&OutgoingView>,
    ) -> Result<Vec<Item>, RequestError> {
        versions.retain(|version| {
            !is_disposable(&version.commit.media_type) && !is_delete_marker(version)
        });
        self.min_read_index = versions
            .iter()
            .map(|version| version.index)
            .fold(self.min_read_index, LogIndex::max);
        let to_item =
            async |version: CommittedVersion| match self.prepare_item(&version, view).await {
                Err(error) if can_omit(&version.commit.media_type, &error) => {
                    self.observer.object_unreadable(&version.key(), &error);
                    Ok(None)
                }
                item => item.map(Some),
            };
        let version_count = versions.len();
        let items: Vec<Option<Item>> = stream::iter(versions)
            .map(&to_item)
            .buffered(REQUEST_CONCURRENCY)
            .try_collect()
            .await?;
        let items: Vec<Item> = items.into_iter().flatten().collect();
        self.unreadable_objects += (version_count - items.len()) as u64;
        Ok(items)
    }

    async fn prepare_item(
        &self,
        version: &CommittedVersion,
        view: Option<&OutgoingView>,
    ) -> Result<Item, RequestError> {
        let (claims, receipt) = self.client.verification().issue_receipt(version).await?;
        let view = view.filter(|_| claims.key.is_instance());
        let form = match view.and_then(|view| Some((view, view.edit(version)?))) {
            None => Form::Unchanged,
            Some((_, edit)) if self.options.as_received => Form::AsReceived(edit),
            // The size must be known before the file is assigned to a medium.
            Some((view, _)) => {
                let file = retrieval::open(self.client, version, 0, None).await?;
                Form::Edited {
                    view: view.clone(),
                    stored: Box::new(version.clone()),
                    size_bytes: view.size_bytes(file).await.map_err(to_request_error)?,
                }
            }
        };
        Ok(Item {
            key: claims.key,
            version: claims.version,
            time: version.time,
            media_type: version.commit.media_type.clone(),
            size_bytes: claims.size_bytes,
            digest: claims.digest,
            receipt,
            attributes: version.attributes().to_vec(),
            form,
        })
    }

    /// Writes `items` to as many media as necessary. On each of these media, `correction_item` is
    /// written first.
    async fn write_items(
        &mut self,
        correction_item: Option<&Item>,
        mut items: &[Item],
    ) -> Result<(), Error> {
        while let Some(first) = items.first() {
            let OpenMedium {
                mut writer,
                dir,
                started_at,
            } = match self.current_medium.take() {
                Some(current) => current,
                None => self.start_medium().await?,
            };
            let correction_items: &[Item] = correction_item
                .map(std::slice::from_ref)
                .unwrap_or_default();
            let first_item_fits = writer.count_fitting(correction_items.iter().chain([first]))
                > correction_items.len();
            if first_item_fits {
                self.copy_items(&mut writer, &dir, correction_items).await?;
                while let count @ 1.. = writer.count_fitting(items) {
                    let omitted_count = self.copy_items(&mut writer, &dir, &items[..count]).await?;
                    self.unreadable_objects += omitted_count;
                    items = &items[count..];
                }
            } else if writer.is_empty() {
                return Err(Error::FileTooLarge {
                    collection: first.key.collection(),
                    size_bytes: first.size_bytes,
                });
            }
            self.current_medium = Some(OpenMedium {
                writer,
                dir,
                started_at,
            });
            if !items.is_empty() {
                self.finish_medium().await?;
            }
        }
        Ok(())
    }

    async fn start_medium(&self) -> Result<OpenMedium, Error> {
        let registered_media =
            inventory::media(&self.client.governance().overview().await?.reports).count();
        if registered_media >= JobKind::Medium.names_max() {
            return Err(Error::InventoryFull);
        }
        let mut name = self.name.clone();
        let mut dir = self.options.dir.clone();
        if self.options.split_bytes.is_some() {
            if !dir.is_dir() {
                let created = fs::create_dir(&dir)
                    .and_then(|()| pacsvault_runtime::files::sync_parent_dir(&dir));
                created.map_err(|source| Error::CreateDirectory {
                    dir: dir.clone(),
                    source,
                })?;
            }
            name = format!("{name}-{:03}", self.finished_media + 1);
            dir.push(&name);
        } else if self.finished_media > 0 {
            return Err(Error::TooManyFiles(dir));
        }
        let credentials = self.client.credentials();
        let tenant = self.client.config().tenant.clone();
        self.observer.medium_started(&name);
        let label = Label {
            name,
            cluster: credentials.cluster(),
            tenant,
            time: wall_now(),
        };
        let writer = Writer::begin(
            &dir,
            label,
            credentials.ca_pem(),
            self.options.split_bytes.unwrap_or(u64::MAX),
        )
        .map_err(|error| Error::medium(&dir, error))?;
        Ok(OpenMedium {
            writer,
            dir,
            started_at: Instant::now(),
        })
    }

    /// Copies `items` to a medium, and returns the number of items that were omitted as unreadable.
    async fn copy_items(
        &self,
        writer: &mut Writer,
        dir: &Path,
        items: &[Item],
    ) -> Result<u64, Error> {
        let name = writer.label().name.clone();
        let mut omitted_count = 0;
        let medium_error = |error| Error::medium(dir, error);
        let prefetch = async |item: &Item| {
            let mut chunks = Vec::new();
            if item.size_bytes <= PREFETCH_BYTES_MAX {
                let buffer_chunk = |chunk| {
                    chunks.push(chunk);
                    Ok(())
                };
                self.read_item(item, &name, buffer_chunk).await?;
            }
            Ok::<_, Error>(chunks)
        };
        let mut prefetched = stream::iter(items)
            .map(&prefetch)
            .buffered(REQUEST_CONCURRENCY)
            .zip(stream::iter(items));
        while let Some((chunks, item)) = prefetched.next().await {
            let mut file_writer = writer.add(item).map_err(medium_error)?;
            let write = |chunk: Bytes| {
                self.observer.copied(chunk.len() as u64);
                file_writer.write(&chunk).map_err(medium_error)
            };
            let copied = if item.size_bytes > PREFETCH_BYTES_MAX {
                self.read_item(item, &name, write).await
            } else {
                chunks.and_then(|chunks| chunks.into_iter().try_for_each(write))
            };
            match copied {
                Ok(()) => file_writer.finish().map_err(medium_error)?,
                Err(Error::Request(error)) if can_omit(&item.media_type, &error) => {
                    file_writer.discard().map_err(medium_error)?;
                    self.observer.object_unreadable(&item.key, &error);
                    omitted_count += 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(omitted_count)
    }

    /// Passes the content of `item` to `on_chunk`. The read is audited as an export to the medium
    /// `name`. After a retryable error, the read resumes where it stopped.
    async fn read_item(
        &self,
        item: &Item,
        name: &str,
        mut on_chunk: impl FnMut(Bytes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut offset_bytes = 0;
        let mut attempt = 1;
        loop {
            let actor = Actor {
                recipient: format!("medium/{name}"),
                ..current_actor().as_deref().cloned().unwrap_or_default()
            };
            let read_attempt = TraceContext::current()
                .with_actor(Some(actor))
                .attach(async {
                    let mut content = self.open_item(item, offset_bytes).await?;
                    while let Some(chunk) = content.try_next().await.map_err(to_request_error)? {
                        offset_bytes += chunk.len() as u64;
                        if let Err(error) = on_chunk(chunk) {
                            return Ok(Err(error));
                        }
                    }
                    Ok::<_, RequestError>(Ok(()))
                });
            match read_attempt.await {
                Ok(written) => return written,
                Err(error) if is_retryable(error.class) && attempt < ATTEMPTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
            self.client
                .env()
                .sleep(backoff(attempt, self.client.env().random()))
                .await;
            attempt += 1;
        }
    }

    /// Returns the content of `item` from `offset_bytes` on.
    async fn open_item(
        &self,
        item: &Item,
        mut offset_bytes: u64,
    ) -> Result<FileStream, RequestError> {
        if let Form::Edited { view, stored, .. } = &item.form {
            let file = retrieval::open(self.client, stored, 0, None).await?;
            let file = view.apply(file).await.map_err(to_request_error)?;
            let skip = move |chunk: Bytes| {
                let skipped_bytes = usize::try_from(offset_bytes)
                    .unwrap_or(usize::MAX)
                    .min(chunk.len());
                offset_bytes -= skipped_bytes as u64;
                chunk.slice(skipped_bytes..)
            };
            return Ok(file.map_ok(skip).boxed());
        }
        let query = GetQuery {
            version: Some(item.version),
            freshness: Freshness::AtLeast(self.min_read_index),
            offset_bytes,
            ..GetQuery::whole(item.key.clone())
        };
        #[expect(
            clippy::disallowed_methods,
            reason = "the original was requested, or the view changes nothing"
        )]
        let content = self.client.get(query).await?;
        Ok(content.map_err(io::Error::other).boxed())
    }

    /// Finishes the current medium, reads it back, and adds it to the inventory.
    async fn finish_medium(&mut self) -> Result<(), Error> {
        let Some(OpenMedium {
            writer,
            dir,
            started_at,
        }) = self.current_medium.take()
        else {
            return Ok(());
        };
        if writer.is_empty() {
            // All of its objects were unreadable. Dropping the writer removes its directory.
            return Ok(());
        }
        let fingerprint = writer
            .finish()
            .map_err(|error| Error::medium(&dir, error))?;
        let read_back = |on_event: &mut dyn FnMut(verify::Event)| {
            let medium = Medium::open(&dir)?;
            if medium.fingerprint() != fingerprint {
                return Err(Defect::DigestMismatch.at("tagmanifest-sha256.txt"));
            }
            verify::all(
                &medium,
                &[self.client.credentials().ca_pem().to_owned()],
                on_event,
            )
            .map(|()| medium)
        };
        let medium = self.observer.reading_back(read_back).map_err(|source| {
            let invalidated = Writer::invalidate(&dir).is_ok();
            Error::ReadBack {
                dir: dir.clone(),
                source,
                invalidated,
            }
        })?;
        let due = inventory::record_verification(
            self.client,
            &medium,
            self.options.due_days,
            None,
            started_at,
        )
        .await;
        let due = due.map_err(|source| Error::Register { dir, source })?;
        self.finished_media += 1;
        self.observer.medium_finished(&medium, due);
        Ok(())
    }
}
