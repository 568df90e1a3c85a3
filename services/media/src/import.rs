//! Stores the contents of a medium in a cluster.
//!
//! # Invariants
//!
//! - Nothing is stored until all selected files have passed every check.
//! - Each file is checked again while it is written, and is rejected unless it matches the digest
//!   in its receipt. No receipt covers an edited file, so such a file is imported only from a
//!   medium whose fingerprint is in the inventory.
//! - If the cluster has different content under a file's key, the file is skipped unless
//!   [`Options::replace`] is set. The key is checked just before the write, but not atomically with
//!   it.
//! - Corrections are stored before instances, so an instance is never shown with uncorrected
//!   patient attributes. No correction or erasure is reverted (see [`StudyCopy`]).
//! - Many new instances of one study are stored as a pack. If that fails, they are stored one at a
//!   time.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use pacsvault_client::{
    Client, Source, StoreOptions,
    dicom::{attribute_value, tags},
    import,
    recovery::StudyCopy,
};
use pacsvault_coordinator::PutHeader;
use pacsvault_model::ids::{Collection, ObjectKey, ObjectScope, Tenant, Uid};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use tokio::task::spawn_blocking;

use crate::{ContentReader, Entry, Medium, inventory, verify};

const LOOKUP_CONCURRENCY: usize = 16;
const WRITE_CONCURRENCY: usize = 4;
const CHUNK_BYTES: u64 = 1 << 20;

/// The medium to import, and the data to select from it.
#[derive(Debug)]
pub struct Options {
    /// The directory of the medium.
    pub dir: PathBuf,
    /// The studies to import. If this is empty, the whole medium is imported.
    pub studies: Vec<Uid>,
    /// Whether a file becomes the current version if the cluster has different content under its
    /// key. A correction is never replaced.
    pub replace: bool,
    /// Whether a medium that is not in the inventory is accepted.
    pub allow_unknown: bool,
}

/// The files of a study or bucket, compared with the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct Comparison {
    /// Files whose key does not exist in the cluster, or whose stored copy is unreadable.
    pub new: u64,
    /// Files whose content, or the content from which they were edited, is the current version.
    pub identical: u64,
    /// Files for which the cluster has different content.
    pub conflicting: u64,
}

/// The totals of an import.
#[derive(Debug, Clone, Copy, Default)]
pub struct Summary {
    /// Files that were stored.
    pub files: u64,
    /// The total size of the stored files.
    pub bytes: u64,
    /// Instances that were not stored because they have been rejected since the export.
    pub rejected: u64,
}

/// The reason why an import stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The medium is unreadable or failed a check.
    #[error(transparent)]
    Medium(#[from] crate::Error),
    /// The medium belongs to another tenant.
    #[error("cannot import into tenant {client}: the medium belongs to tenant {medium}")]
    OtherTenant {
        /// The tenant of the client.
        client: Tenant,
        /// The tenant of the medium.
        medium: Tenant,
    },
    /// The inventory has no medium with this name.
    #[error("medium {0} is not in the inventory")]
    NotInInventory(String),
    /// The medium is not in the inventory, and a selected file is not covered by its receipt.
    #[error(
        "cannot authenticate medium {0}: it is not in the inventory, and its receipts do not cover \
         the files to which the export applied corrections"
    )]
    EditedFilesUnverified(String),
    /// A selected study is not on the medium.
    #[error("the medium does not contain study {0}")]
    StudyNotFound(Uid),
    /// The thread that reads the medium panicked.
    #[error("cannot read the medium: the worker thread stopped unexpectedly")]
    ReaderPanicked,
}

/// How the current version of a key in the cluster compares with the file on the medium.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyState {
    Absent,
    Identical,
    Conflicting,
}

impl KeyState {
    async fn look_up(client: &Client, entry: &Entry) -> Result<Self, RequestError> {
        match client
            .lookup_with_freshness(&entry.key, None, Freshness::Linearizable)
            .await
        {
            Ok(current) if current.digest() == Some(entry.digest) => {
                // Storing the same bytes again repairs a lost version.
                let current = current.with_current_durability(&*client.layout().await?);
                Ok(if current.durability.is_empty() {
                    Self::Absent
                } else {
                    Self::Identical
                })
            }
            Ok(current) if current.digest() == Some(entry.stored_content().digest) => {
                Ok(Self::Identical)
            }
            Ok(_) => Ok(Self::Conflicting),
            Err(error) if error.class == Class::NotFound => Ok(Self::Absent),
            Err(error) => Err(error),
        }
    }

    fn should_store(self, entry: &Entry, options: &Options) -> bool {
        self == Self::Absent
            || (self == Self::Conflicting && options.replace && !entry.is_correction())
    }
}

/// A medium that may be imported into the cluster.
pub struct Import<'a> {
    client: &'a Client,
    options: &'a Options,
    medium: Arc<Medium>,
    is_in_inventory: bool,
}

impl<'a> Import<'a> {
    /// Opens the medium and compares it with the inventory.
    ///
    /// # Errors
    /// Fails if the medium is invalid, belongs to another tenant, or lacks a selected study. Also
    /// fails if it is not in the inventory, unless `allow_unknown` is set.
    pub async fn open(client: &'a Client, options: &'a Options) -> Result<Self, Error> {
        let medium = Arc::new(Medium::open(&options.dir)?);
        let is_in_inventory = check_origin(client, &medium, options).await?;
        let entries = medium.entries();
        if let Some(study) = options
            .studies
            .iter()
            .find(|study| entries.iter().all(|entry| entry.key.study() != Some(study)))
        {
            return Err(Error::StudyNotFound(study.clone()));
        }
        if options.studies.is_empty() {
            medium.verify_metadata()?;
        }
        Ok(Self {
            client,
            options,
            medium,
            is_in_inventory,
        })
    }

    /// Verifies the selected files with the CA certificates in `trusted_cas`, and compares the
    /// files with the cluster.
    ///
    /// # Errors
    /// Fails if a file does not pass the verification, or if the cluster is unavailable.
    pub async fn plan(
        &self,
        trusted_cas: &[String],
        on_event: &mut dyn FnMut(verify::Event),
    ) -> Result<Plan<'_>, Error> {
        let studies = &self.options.studies;
        let is_selected = |entry: &&Entry| {
            studies.is_empty()
                || entry
                    .key
                    .study()
                    .is_some_and(|study| studies.contains(study))
        };
        let entries = Vec::from_iter(self.medium.entries().iter().filter(is_selected));
        if !self.is_in_inventory && entries.iter().any(|entry| entry.edited_from.is_some()) {
            let name = self.medium.label().name.clone();
            return Err(Error::EditedFilesUnverified(name));
        }
        verify::entries(&self.medium, &entries, trusted_cas, on_event)?;

        let lookups = stream::iter(&entries)
            .map(|entry| KeyState::look_up(self.client, entry))
            .buffered(LOOKUP_CONCURRENCY);
        let key_states: Vec<KeyState> = lookups.try_collect().await?;
        let mut plan = Plan {
            import: self,
            comparisons: BTreeMap::new(),
            pending: Vec::new(),
            new_instances: BTreeMap::new(),
        };
        for (entry, key_state) in entries.into_iter().zip(key_states) {
            let comparison = plan.comparisons.entry(entry.key.collection()).or_default();
            match key_state {
                KeyState::Absent => comparison.new += 1,
                KeyState::Identical => comparison.identical += 1,
                KeyState::Conflicting => comparison.conflicting += 1,
            }
            if key_state.should_store(entry, self.options) {
                plan.pending.push(entry);
            }
            if key_state == KeyState::Absent && entry.key.is_instance() {
                let study = entry.key.collection();
                plan.new_instances.entry(study).or_default().push(entry);
            }
        }
        self.check_identities(&plan.pending).await?;
        Ok(plan)
    }

    /// Fails if storing `pending` would revert an erasure or a correction.
    async fn check_identities(&self, pending: &[&Entry]) -> Result<(), RequestError> {
        let mut studies = BTreeMap::from_iter(
            pending
                .iter()
                .map(|entry| (ObjectScope::containing(&entry.key), Vec::new())),
        );
        for entry in self.medium.entries() {
            if let Some(entries) = studies.get_mut(&ObjectScope::containing(&entry.key)) {
                entries.push(entry);
            }
        }
        for (scope, entries) in studies {
            let correction = entries.iter().find(|entry| entry.is_correction());
            let is_edited = entries.iter().any(|entry| entry.edited_from.is_some());
            let copy = StudyCopy {
                first_stored_at: entries.iter().map(|entry| entry.time).min(),
                correction: correction.map(|entry| entry.version.0),
                edited_at: is_edited.then_some(self.medium.label().time),
            };
            Box::pin(copy.check(self.client, &scope)).await?;
        }
        Ok(())
    }
}

/// The verified files that an import will store.
pub struct Plan<'a> {
    import: &'a Import<'a>,
    comparisons: BTreeMap<Collection, Comparison>,
    pending: Vec<&'a Entry>,
    /// The pending instances that the cluster does not have, by study.
    new_instances: BTreeMap<Collection, Vec<&'a Entry>>,
}

impl Plan<'_> {
    /// Returns how the files of each selected study or bucket compare with the cluster.
    pub fn comparisons(&self) -> &BTreeMap<Collection, Comparison> {
        &self.comparisons
    }

    /// Returns whether there is nothing to store.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the total size of the files to store.
    pub fn size_bytes(&self) -> u64 {
        self.pending.iter().map(|entry| entry.size_bytes).sum()
    }

    /// Stores the files, and passes the size of each stored file to `on_stored`.
    ///
    /// # Errors
    /// Stops at the first file that cannot be stored. Files that were already stored are kept.
    pub async fn run(self, mut on_stored: impl FnMut(u64)) -> Result<Summary, Error> {
        let Import { client, medium, .. } = self.import;
        let mut summary = Summary::default();
        let mut record = |size_bytes: u64| {
            summary.files += 1;
            summary.bytes += size_bytes;
            on_stored(size_bytes);
        };
        let (corrections, mut others): (Vec<&Entry>, Vec<&Entry>) = self
            .pending
            .iter()
            .copied()
            .partition(|entry| entry.is_correction());
        let mut pack_results = PackResults::new();
        self.store_files(corrections, &pack_results, &mut record)
            .await?;

        let mut packs = stream::iter(self.packs())
            .map(|entries| async move {
                let result = Box::pin(store_pack(client, medium, &entries)).await;
                (entries, result)
            })
            .buffer_unordered(WRITE_CONCURRENCY);
        while let Some((entries, result)) = packs.next().await {
            for entry in entries {
                if result.is_ok() {
                    record(entry.size_bytes);
                }
                pack_results.insert(&entry.key, result.clone());
            }
        }

        others.retain(|entry| !matches!(pack_results.get(&entry.key), Some(Ok(()))));
        let rejected = self.store_files(others, &pack_results, &mut record).await?;
        client.coordinator().flush().await;
        Ok(Summary {
            rejected,
            ..summary
        })
    }

    /// Returns the groups of files that can each be stored as one pack.
    fn packs(&self) -> Vec<Vec<&Entry>> {
        let mut packs = Vec::new();
        for entries in self.new_instances.values() {
            let sizes = Vec::from_iter(entries.iter().map(|entry| (&entry.key, entry.size_bytes)));
            for positions in import::plan(self.import.client.mode(), &sizes) {
                packs.push(
                    positions
                        .iter()
                        .map(|position| entries[*position])
                        .collect(),
                );
            }
        }
        packs
    }

    /// Stores each file with its own write. Returns the number of rejected instances.
    async fn store_files(
        &self,
        entries: Vec<&Entry>,
        pack_results: &PackResults<'_>,
        on_stored: &mut impl FnMut(u64),
    ) -> Result<u64, Error> {
        let Import {
            client,
            options,
            medium,
            ..
        } = self.import;
        let mut writes = stream::iter(entries)
            .map(|entry| async move { (entry, store_file(client, medium, entry, options).await) })
            .buffer_unordered(WRITE_CONCURRENCY);
        let mut rejected = 0;
        while let Some((entry, stored)) = writes.next().await {
            match stored {
                Ok(Some(size_bytes)) => on_stored(size_bytes),
                Ok(None) => {}
                Err(Error::Request(error)) if error.code == ErrorCode::InstanceRejected => {
                    rejected += 1;
                }
                Err(Error::Request(error)) => {
                    let pack_result = pack_results.get(&entry.key);
                    let pack_error = pack_result.and_then(|result| result.as_ref().err());
                    return Err(import::fallback_error(pack_error, error).into());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(rejected)
    }
}

/// The result of the pack of each file that was part of one.
type PackResults<'a> = BTreeMap<&'a ObjectKey, Result<(), RequestError>>;

/// Rejects a medium that belongs to another tenant or does not match the inventory. Returns whether
/// the inventory contains it.
async fn check_origin(client: &Client, medium: &Medium, options: &Options) -> Result<bool, Error> {
    let label = medium.label();
    let client_tenant = &client.config().tenant;
    if label.tenant != *client_tenant {
        return Err(Error::OtherTenant {
            client: client_tenant.clone(),
            medium: label.tenant.clone(),
        });
    }
    let is_known = label.cluster == client.credentials().cluster()
        && inventory::contains(&client.governance().overview().await?.reports, medium)?;
    if is_known || options.allow_unknown {
        return Ok(is_known);
    }
    Err(Error::NotInInventory(label.name.clone()))
}

/// Stores one file and returns its size. Returns `None` if the key was written after the plan was
/// made and the file should no longer be stored.
async fn store_file(
    client: &Client,
    medium: &Arc<Medium>,
    entry: &Entry,
    options: &Options,
) -> Result<Option<u64>, Error> {
    let (header, source) = open_file(medium, entry).await?;
    let key_state = KeyState::look_up(client, entry).await?;
    if !key_state.should_store(entry, options) {
        return Ok(None);
    }
    if entry.key.is_instance() {
        client
            .store(&store_options(&header), &source, &|_| {})
            .await?;
    } else {
        #[expect(
            clippy::disallowed_methods,
            reason = "the file is not a DICOM instance"
        )]
        client.put(header, &source, &|_| {}).await?;
    }
    Ok(Some(entry.size_bytes))
}

async fn store_pack(
    client: &Client,
    medium: &Arc<Medium>,
    entries: &[&Entry],
) -> Result<(), RequestError> {
    let instances = stream::iter(entries)
        .then(|entry| open_file(medium, entry))
        .map_ok(|(header, source)| (store_options(&header), source))
        .map_err(|error| RequestError::new(Class::Reject, ErrorCode::FileError, error.to_string()));
    import::store_pack(client, instances, &|_| {}).await?;
    Ok(())
}

/// An instance keeps the issuer that it had, or its lack of one, because its corrections refer to it.
fn store_options(header: &PutHeader) -> StoreOptions {
    StoreOptions {
        default_issuer: Some(
            attribute_value(&header.attributes, tags::ISSUER_OF_PATIENT_ID).to_owned(),
        ),
        size_bytes: header.declared_size_bytes,
        digest: header.declared_digest,
        ..StoreOptions::default()
    }
}

/// Returns the header and the content with which a file is written.
async fn open_file(medium: &Arc<Medium>, entry: &Entry) -> Result<(PutHeader, Source), Error> {
    let medium = medium.clone();
    let owned_entry = entry.clone();
    let opened = spawn_blocking(move || {
        Ok((
            medium.describe(&owned_entry)?,
            medium.open_content(&owned_entry)?,
        ))
    })
    .await;
    let opened: Result<_, crate::Error> = opened.map_err(|_| Error::ReaderPanicked)?;
    let ((media_type, attributes), content) = opened?;
    let mut header = PutHeader::new(entry.key.clone(), media_type);
    header.attributes = attributes;
    header.declared_size_bytes = Some(entry.size_bytes);
    header.declared_digest = Some(entry.digest);
    Ok((header, Source::stream(chunk_stream(content))))
}

fn chunk_stream(content: ContentReader) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let next = |mut content: ContentReader| {
        let mut chunk = Vec::new();
        let count = (&mut content).take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        Ok((count > 0).then(|| (chunk.into(), content)))
    };
    stream::try_unfold(content, move |content| async move {
        spawn_blocking(move || next(content)).await?
    })
}
