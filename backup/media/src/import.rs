//! Stores the contents of a medium in a cluster.
//!
//! **Invariants.** Nothing is stored until all selected files have passed every check. Each file is checked again while
//! it is written, and is rejected unless it has the digest of its receipt. Different content in the cluster stays
//! current unless [`Options::replace`] is set. Corrections are stored before instances, so no instance is ever shown
//! under the wrong name.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::PutHeader;
use pacsvault_model::ids::{Collection, Tenant, Uid};
use pacsvault_ports::peer::{Class, Freshness, RequestError};
use tokio::task::spawn_blocking;

use crate::{Content, Entry, Medium, register, verify};

const LOOKUPS_AT_ONCE: usize = 16;
const WRITES_AT_ONCE: usize = 4;
const PIECE_BYTES: u64 = 1 << 20;

/// The medium to import, and the data to take from it.
#[derive(Debug)]
pub struct Options {
    /// The directory of the medium.
    pub dir: PathBuf,
    /// The studies to import. If this is empty, the whole medium is imported.
    pub studies: Vec<Uid>,
    /// Whether a file becomes the current version if the cluster has different content under its key.
    pub replace: bool,
    /// Whether a medium that is not in the inventory is accepted.
    pub allow_unknown: bool,
}

/// The files of a study or bucket, compared with the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct Comparison {
    /// Files whose key does not exist in the cluster.
    pub new: u64,
    /// Files whose content is already the current version.
    pub identical: u64,
    /// Files for which the cluster has different content.
    pub conflicting: u64,
}

/// The totals of an import.
#[derive(Debug, Clone, Copy, Default)]
pub struct Summary {
    /// Files that were stored.
    pub files: u64,
    /// The size of these files.
    pub bytes: u64,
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
    /// A selected study is not on the medium.
    #[error("the medium does not contain study {0}")]
    StudyNotFound(Uid),
    /// The thread that reads the medium panicked.
    #[error("cannot read the medium: the worker thread stopped unexpectedly")]
    ReaderPanicked,
}

/// What the vault has under the key of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Nothing,
    Same,
    Other,
}

impl Standing {
    async fn of(client: &Client, entry: &Entry) -> Result<Self, RequestError> {
        match client.lookup_with_freshness(&entry.key, None, Freshness::Linearizable).await {
            Ok(current) if current.digest() == Some(entry.digest) => Ok(Self::Same),
            Ok(_) => Ok(Self::Other),
            Err(fault) if fault.class == Class::NotFound => Ok(Self::Nothing),
            Err(fault) => Err(fault),
        }
    }

    fn is_wanted(self, options: &Options) -> bool {
        self == Self::Nothing || (self == Self::Other && options.replace)
    }
}

/// A medium that may be imported into the cluster.
pub struct Import<'a> {
    client: &'a Client,
    options: &'a Options,
    medium: Arc<Medium>,
}

impl<'a> Import<'a> {
    /// Opens the medium and compares it with the inventory.
    ///
    /// # Errors
    /// Fails if the medium is invalid, unknown or of another tenant, or if it lacks a selected study.
    pub async fn open(client: &'a Client, options: &'a Options) -> Result<Self, Error> {
        let medium = Arc::new(Medium::open(&options.dir)?);
        admit(client, &medium, options).await?;
        let entries = medium.entries();
        if let Some(study) =
            options.studies.iter().find(|study| entries.iter().all(|entry| entry.key.study() != Some(study)))
        {
            return Err(Error::StudyNotFound(study.clone()));
        }
        if options.studies.is_empty() {
            medium.check_own()?;
        }
        Ok(Self { client, options, medium })
    }

    /// Verifies the selected files with the `trusted` CA certificates, and compares them with the cluster.
    ///
    /// # Errors
    /// Fails if a file does not pass the verification, or if the cluster is unavailable.
    pub async fn plan(&self, trusted: &[String], on_event: &mut dyn FnMut(verify::Event)) -> Result<Plan<'_>, Error> {
        let studies = &self.options.studies;
        let is_selected =
            |entry: &&Entry| studies.is_empty() || entry.key.study().is_some_and(|it| studies.contains(it));
        let entries = Vec::from_iter(self.medium.entries().iter().filter(is_selected));
        verify::entries(&self.medium, &entries, trusted, on_event)?;

        let lookups = stream::iter(&entries).map(|entry| Standing::of(self.client, entry)).buffered(LOOKUPS_AT_ONCE);
        let standings: Vec<Standing> = lookups.try_collect().await?;
        let mut plan = Plan { import: self, comparisons: BTreeMap::new(), pending: Vec::new() };
        for (entry, standing) in entries.into_iter().zip(standings) {
            let comparison = plan.comparisons.entry(entry.key.collection()).or_default();
            match standing {
                Standing::Nothing => comparison.new += 1,
                Standing::Same => comparison.identical += 1,
                Standing::Other => comparison.conflicting += 1,
            }
            if standing.is_wanted(self.options) {
                plan.pending.push(entry);
            }
        }
        Ok(plan)
    }
}

/// The verified files that an import will store.
pub struct Plan<'a> {
    import: &'a Import<'a>,
    comparisons: BTreeMap<Collection, Comparison>,
    pending: Vec<&'a Entry>,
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
        let Import { client, options, medium } = self.import;
        let (corrections, others): (Vec<_>, Vec<_>) = self.pending.into_iter().partition(|entry| entry.is_correction());
        let mut summary = Summary::default();
        for pass in [corrections, others] {
            let mut writes =
                stream::iter(pass).map(|entry| store(client, medium, entry, options)).buffer_unordered(WRITES_AT_ONCE);
            while let Some(stored) = writes.next().await {
                let Some(size_bytes) = stored? else { continue };
                summary.files += 1;
                summary.bytes += size_bytes;
                on_stored(size_bytes);
            }
        }
        client.coordinator().flush().await;
        Ok(summary)
    }
}

/// Refuses another tenant's medium, and one that is not as the register knows it.
async fn admit(client: &Client, medium: &Medium, options: &Options) -> Result<(), Error> {
    let (label, own) = (medium.label(), &client.config().tenant);
    if label.tenant != *own {
        return Err(Error::OtherTenant { client: own.clone(), medium: label.tenant.clone() });
    }
    let is_known = label.cluster == client.credentials().cluster()
        && register::knows(&client.governance().overview().await?.reports, medium)?;
    if is_known || options.allow_unknown {
        return Ok(());
    }
    Err(Error::NotInInventory(label.name.clone()))
}

/// Stores one file and answers its size, unless the vault has got something under its key since the plan.
async fn store(client: &Client, medium: &Arc<Medium>, entry: &Entry, options: &Options) -> Result<Option<u64>, Error> {
    let (medium, own) = (medium.clone(), entry.clone());
    let opened = spawn_blocking(move || Ok((medium.describe(&own)?, medium.content(&own)?))).await;
    let opened: Result<_, crate::Error> = opened.map_err(|_| Error::ReaderPanicked)?;
    let ((media_type, attributes), content) = opened?;
    if !Standing::of(client, entry).await?.is_wanted(options) {
        return Ok(None);
    }
    let mut header = PutHeader::new(entry.key.clone(), media_type);
    header.attributes = attributes;
    (header.declared_size_bytes, header.declared_digest) = (Some(entry.size_bytes), Some(entry.digest));
    client.put(header, &Source::stream(pieces(content)), &|_| {}).await?;
    Ok(Some(entry.size_bytes))
}

fn pieces(content: Content) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let next = |mut content: Content| {
        let mut piece = Vec::new();
        let count = (&mut content).take(PIECE_BYTES).read_to_end(&mut piece)?;
        Ok((count > 0).then(|| (piece.into(), content)))
    };
    stream::try_unfold(content, move |content| async move { spawn_blocking(move || next(content)).await? })
}
