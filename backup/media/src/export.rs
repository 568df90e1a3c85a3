//! Exports studies and buckets from a cluster to one or more media.
//!
//! **Invariants.** Memory holds the records of one study and the manifests of one medium. Every read names its medium
//! in the audit log. A study starts on a new medium unless it is certain to fit on the current one, and every medium
//! that has a part of a study also has its correction. Every skipped study is reported. A medium is added to the
//! inventory only after it was read back and verified.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::Instant,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_authz::{GrantScope, Permission, policy::grants_allow};
use pacsvault_client::{Client, correction::corrected_attributes, listing::list_all};
use pacsvault_coordinator::{
    GetQuery,
    repeat::{backoff, worth_repeating},
};
use pacsvault_dicom::tags;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute, reports::Kind},
    documents::{CORRECTION, correction_of, is_disposable},
    ids::{Collection, LogIndex, Uid, WallMillis},
    text::size_text,
    wire::v1,
};
use pacsvault_ports::{
    peer::{Freshness, RequestError, Scope},
    trail::{Actor, Trail, current_actor},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::Role;
use pacsvault_view::{
    buckets::is_marker,
    text::{path_text, time_text},
};

use crate::{FILES_MAX, Flaw, Item, Label, Medium, Writer, register, verify};

/// Objects up to this size are read ahead, so many at once: 32 MiB.
const AHEAD_BYTES_MAX: u64 = 4 << 20;
const AT_ONCE: usize = 8;
/// Reads of one object before the export is given up.
const ATTEMPTS_MAX: u32 = 4;

/// The data to export, and the media to write.
#[derive(Debug)]
pub struct Options {
    /// The directory of the medium or, with `split_bytes`, the directory in which the media are created.
    pub dir: PathBuf,
    /// The studies to export, unless `patient` or `study_date` is set.
    pub studies: Vec<Uid>,
    /// Selects the studies with this patient ID.
    pub patient: Option<String>,
    /// Selects the studies that match this DICOM date or date range.
    pub study_date: Option<String>,
    /// Selects all studies and buckets of the tenant.
    pub all: bool,
    /// The capacity of each medium.
    pub split_bytes: Option<u64>,
    /// The name of the medium, or the prefix of the numbered media. The default is based on the date.
    pub name: Option<String>,
    /// Whether corrected studies are exported, although their files contain the original values.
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
}

/// The reason why a selected study was not exported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// The study is empty or does not exist.
    Empty,
    /// The study was selected by its patient, and also contains instances of another patient.
    OtherPatient,
    /// The study was corrected, and [`Options::as_received`] is not set.
    Corrected,
}

/// Receives the progress of an export.
pub trait Observer {
    /// Reports that this many more bytes are to be exported.
    fn selected(&self, size_bytes: u64);

    /// Reports that this many more bytes were copied.
    fn copied(&self, size_bytes: u64);

    /// Reports a study that is not exported.
    fn study_skipped(&self, study: &Uid, reason: SkipReason);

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
    #[error("cannot export: adding a medium to the inventory requires the operator or backup role for all tenants")]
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
    CreateDirectory {
        /// The directory.
        dir: PathBuf,
        /// The error that the operating system returned.
        source: io::Error,
    },
    /// A medium cannot be written.
    #[error("{}: {source}", path_text(dir))]
    Medium {
        /// The directory of the medium.
        dir: PathBuf,
        /// The cause.
        source: crate::Error,
    },
    /// A written medium failed its verification.
    #[error("{}: {source}", path_text(dir))]
    ReadBack {
        /// The directory of the medium.
        dir: PathBuf,
        /// The cause.
        source: crate::Error,
        /// Whether `bagit.txt` was removed, so that the medium is not mistaken for a complete one.
        invalidated: bool,
    },
    /// A medium is complete, but could not be added to the inventory.
    #[error("cannot add the medium in {} to the inventory: {source}", path_text(dir))]
    Register {
        /// The directory of the medium.
        dir: PathBuf,
        /// The error that the cluster returned.
        source: RequestError,
    },
}

impl Error {
    fn medium(dir: &Path, source: crate::Error) -> Self {
        Self::Medium { dir: dir.to_owned(), source }
    }
}

/// Checks that the caller could add the media to the inventory, and returns the name to pass to [`run`].
///
/// # Errors
/// Fails if the caller lacks the permission, or if the name is already in the inventory.
pub async fn prepare(client: &Client, options: &Options) -> Result<String, Error> {
    check_may_register(client, options).await?;
    name(client, options).await
}

/// Exports the selected data under the name that [`prepare`] returned, and adds each medium to the inventory.
///
/// # Errors
/// Fails if an object cannot be read, or if a medium cannot be written, verified or registered. A skipped study
/// is not an error; see [`Summary::skipped_studies`].
pub async fn run(client: &Client, options: &Options, name: String, observer: &impl Observer) -> Result<Summary, Error> {
    let mut run =
        Run { client, options, name, observer, present: None, listed_at: LogIndex(0), finished: 0, left_out: 0 };
    run.all().await?;
    Ok(Summary { media: run.finished, skipped_studies: run.left_out })
}

struct Run<'a, O> {
    client: &'a Client,
    options: &'a Options,
    /// Of the only medium, or before the number of each.
    name: String,
    observer: &'a O,
    /// The medium that is being written, its folder, and since when.
    present: Option<(Writer, PathBuf, Instant)>,
    /// Reads must know of this entry of the log.
    listed_at: LogIndex,
    finished: u64,
    left_out: u64,
}

/// Refuses, before anything is written, an export that could not be registered as it was asked for.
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

/// A name that the register does not know.
async fn name(client: &Client, options: &Options) -> Result<String, Error> {
    let today = time_text(wall_now().0)[..10].to_owned();
    let name = options.name.clone().unwrap_or_else(|| format!("{today}-{:06}", client.env().random() % 1_000_000));
    let is_taken = |other: &str| {
        let numbered = other.rsplit_once('-').filter(|(_, number)| number.len() >= 3 && number.parse::<u64>().is_ok());
        other == name || (options.split_bytes.is_some() && numbered.is_some_and(|(first, _)| first == name))
    };
    if register::media(&client.governance().overview().await?.reports).any(|(_, last)| is_taken(&last.name)) {
        return Err(Error::NameTaken(name));
    }
    Ok(name)
}

impl<O: Observer> Run<'_, O> {
    async fn all(&mut self) -> Result<(), Error> {
        if self.options.all {
            self.tenant(Scope::Studies).await?;
            self.tenant(Scope::Buckets).await?;
        }
        for study in self.chosen().await? {
            self.study(study).await?;
        }
        self.close().await
    }

    async fn chosen(&self) -> Result<BTreeSet<Uid>, Error> {
        let keys =
            [(tags::PATIENT_ID, &self.options.patient), (tags::STUDY_DATE, &self.options.study_date)].into_iter();
        let keys = Vec::from_iter(keys.filter_map(|(tag, value)| Some(Attribute { tag, value: value.clone()? })));
        if keys.is_empty() {
            return Ok(self.options.studies.iter().cloned().collect());
        }
        Ok(self.client.corrections().find_studies(keys).await?)
    }

    /// All studies, or all buckets, a page at a time.
    async fn tenant(&mut self, scope: Scope) -> Result<(), Error> {
        let mut token = Vec::new();
        loop {
            let page = self.client.list(scope.clone(), token).await?;
            self.observer.selected(page.collections.iter().map(|row| row.size_bytes).sum());
            for row in page.collections {
                match row.collection {
                    Collection::Study(study) => self.study(study).await?,
                    Collection::Bucket(bucket) => self.bucket(Scope::Bucket { bucket, prefix: String::new() }).await?,
                }
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn bucket(&mut self, scope: Scope) -> Result<(), Error> {
        let mut token = Vec::new();
        loop {
            let page = self.client.list(scope.clone(), token).await?;
            let items = self.items(page.instances, &[]).await?;
            self.place(None, &items).await?;
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn study(&mut self, study: Uid) -> Result<(), Error> {
        let found = list_all(self.client, &Scope::Study(study.clone())).await?.instances;
        let key = correction_of(&self.client.config().tenant, &study);
        let correction = found.iter().find(|sealed| sealed.key() == key && sealed.commit.media_type == CORRECTION);
        let correction = correction.map(corrected_attributes).unwrap_or_default();
        let mut items = self.items(found, &correction).await?;
        if let Some(why) = self.objection(&items) {
            self.left_out += 1;
            self.observer.study_skipped(&study, why);
            return Ok(());
        }
        if !self.options.all {
            self.observer.selected(items.iter().map(|item| item.size_bytes).sum());
        }
        if self.present.as_ref().is_some_and(|(writer, ..)| writer.fitting(&items) < items.len()) {
            self.close().await?;
        }
        let at = items.iter().position(|item| item.key == key).filter(|_| items.len() > 1);
        let lead = at.map(|at| items.remove(at));
        self.place(lead.as_ref(), &items).await
    }

    /// Why a study must not go out.
    fn objection(&self, items: &[Item]) -> Option<SkipReason> {
        let is_anothers = |item: &Item| {
            let right = item.corrected().into_iter().find(|right| right.tag == tags::PATIENT_ID);
            let id = right.map_or_else(|| item.said(tags::PATIENT_ID).to_owned(), |right| right.value);
            item.key.is_instance() && self.options.patient.as_ref().is_some_and(|patient| patient.trim() != id)
        };
        if items.is_empty() && !self.options.all {
            Some(SkipReason::Empty)
        } else if items.iter().any(is_anothers) {
            Some(SkipReason::OtherPatient)
        } else if !self.options.as_received && items.iter().any(|item| !item.corrected().is_empty()) {
            Some(SkipReason::Corrected)
        } else {
            None
        }
    }

    /// What goes onto media of these records, each with its receipt. An object behind a delete marker is deleted, and does not.
    async fn items(
        &mut self,
        mut found: Vec<CommittedVersion>,
        correction: &[Attribute],
    ) -> Result<Vec<Item>, RequestError> {
        found.retain(|sealed| !is_disposable(&sealed.commit.media_type) && !is_marker(sealed));
        self.listed_at = found.iter().map(|sealed| sealed.index).fold(self.listed_at, LogIndex::max);
        let item = async |sealed: CommittedVersion| {
            let (said, receipt) = self.client.verification().issue_receipt(&sealed).await?;
            Ok(Item {
                key: said.key,
                version: said.version,
                time: sealed.time,
                size_bytes: said.size_bytes,
                digest: said.digest,
                receipt,
                attributes: sealed.attributes().to_vec(),
                correction: correction.to_vec(),
                media_type: sealed.commit.media_type,
            })
        };
        stream::iter(found).map(&item).buffered(AT_ONCE).try_collect().await
    }

    /// Writes `items` onto as many media as it takes, and `lead` before them on each.
    async fn place(&mut self, lead: Option<&Item>, mut items: &[Item]) -> Result<(), Error> {
        while let Some(first) = items.first() {
            let (mut writer, dir, began) = match self.present.take() {
                Some(present) => present,
                None => self.open().await?,
            };
            if writer.fitting(lead.into_iter().chain([first])) > lead.iter().len() {
                self.copy(&mut writer, &dir, lead.map(std::slice::from_ref).unwrap_or_default()).await?;
                while let count @ 1.. = writer.fitting(items) {
                    self.copy(&mut writer, &dir, &items[..count]).await?;
                    items = &items[count..];
                }
            } else if writer.is_empty() {
                return Err(Error::FileTooLarge { collection: first.key.collection(), size_bytes: first.size_bytes });
            }
            self.present = Some((writer, dir, began));
            if !items.is_empty() {
                self.close().await?;
            }
        }
        Ok(())
    }

    async fn open(&self) -> Result<(Writer, PathBuf, Instant), Error> {
        if register::media(&self.client.governance().overview().await?.reports).count() >= Kind::Medium.names_max() {
            return Err(Error::InventoryFull);
        }
        let (mut name, mut dir) = (self.name.clone(), self.options.dir.clone());
        if self.options.split_bytes.is_some() {
            if !dir.is_dir() {
                let made = fs::create_dir(&dir).and_then(|()| pacsvault_files::sync_folder_of(&dir));
                made.map_err(|source| Error::CreateDirectory { dir: dir.clone(), source })?;
            }
            name = format!("{name}-{:03}", self.finished + 1);
            dir.push(&name);
        } else if self.finished > 0 {
            return Err(Error::TooManyFiles(dir));
        }
        let (credentials, tenant) = (self.client.credentials(), self.client.config().tenant.clone());
        self.observer.medium_started(&name);
        let label = Label { name, cluster: credentials.cluster(), tenant, time: wall_now() };
        let writer = Writer::begin(&dir, label, credentials.ca_pem(), self.options.split_bytes.unwrap_or(u64::MAX));
        Ok((writer.map_err(|error| Error::medium(&dir, error))?, dir, Instant::now()))
    }

    async fn copy(&self, writer: &mut Writer, dir: &Path, items: &[Item]) -> Result<(), Error> {
        let (name, failed) = (writer.label().name.clone(), |error| Error::medium(dir, error));
        let ahead = async |item: &Item| {
            let mut pieces = Vec::new();
            if item.size_bytes <= AHEAD_BYTES_MAX {
                let keep = |piece| {
                    pieces.push(piece);
                    Ok(())
                };
                self.read(item, &name, keep).await?;
            }
            Ok::<_, Error>(pieces)
        };
        let mut read = stream::iter(items).map(&ahead).buffered(AT_ONCE).zip(stream::iter(items));
        while let Some((pieces, item)) = read.next().await {
            let mut adding = writer.add(item).map_err(failed)?;
            let mut write = |piece: Bytes| {
                self.observer.copied(piece.len() as u64);
                adding.write(&piece).map_err(failed)
            };
            pieces?.into_iter().try_for_each(&mut write)?;
            if item.size_bytes > AHEAD_BYTES_MAX {
                self.read(item, &name, write).await?;
            }
            adding.finish().map_err(failed)?;
        }
        Ok(())
    }

    /// Passes the content of `item` to `each`, as an export to the medium `name`. Goes on at the same byte when the cluster has faltered.
    async fn read(
        &self,
        item: &Item,
        name: &str,
        mut each: impl FnMut(Bytes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (version, freshness) = (Some(item.version), Freshness::AtLeast(self.listed_at));
        let (mut query, mut attempt) = (GetQuery { version, freshness, ..GetQuery::whole(item.key.clone()) }, 1);
        loop {
            let actor = Actor {
                recipient: format!("medium/{name}"),
                ..current_actor().as_deref().cloned().unwrap_or_default()
            };
            let reading = Trail::current().acting(Some(actor)).follow(async {
                let mut reading = self.client.get(query.clone()).await?;
                while let Some(piece) = reading.try_next().await? {
                    query.offset_bytes += piece.len() as u64;
                    if let Err(error) = each(piece) {
                        return Ok(Err(error));
                    }
                }
                Ok::<_, RequestError>(Ok(()))
            });
            match reading.await {
                Ok(written) => return written,
                Err(fault) if worth_repeating(fault.class) && attempt < ATTEMPTS_MAX => {}
                Err(fault) => return Err(fault.into()),
            }
            self.client.env().sleep(backoff(attempt, self.client.env().random())).await;
            attempt += 1;
        }
    }

    /// Finishes the present medium, reads it back and registers it.
    async fn close(&mut self) -> Result<(), Error> {
        let Some((writer, dir, began)) = self.present.take() else { return Ok(()) };
        let fingerprint = writer.finish().map_err(|error| Error::medium(&dir, error))?;
        let read_back = |on_event: &mut dyn FnMut(verify::Event)| {
            let medium = Medium::open(&dir)?;
            if medium.fingerprint() != fingerprint {
                return Err(Flaw::Digest.at("tagmanifest-sha256.txt"));
            }
            verify::all(&medium, &[self.client.credentials().ca_pem().to_owned()], on_event).map(|()| medium)
        };
        let medium = self.observer.reading_back(read_back).map_err(|source| {
            let invalidated = Writer::withdraw(&dir).is_ok();
            Error::ReadBack { dir: dir.clone(), source, invalidated }
        })?;
        let due = register::record_verification(self.client, &medium, self.options.due_days, None, began).await;
        let due = due.map_err(|source| Error::Register { dir, source })?;
        self.finished += 1;
        self.observer.medium_finished(&medium, due);
        Ok(())
    }
}
