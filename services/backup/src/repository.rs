//! Creates and opens restic repositories, and lists and removes their snapshots.
//!
//! # Invariants
//!
//! - A snapshot that is unreadable or was created by another program is listed as such, and does
//!   not prevent other snapshots from being listed.
//! - No restic lock is taken, because releasing it would require permission to delete.

use std::{sync::Arc, time::Duration};

use jiff::{Span, Timestamp};
use rustic_core::{
    ConfigOptions, Credentials, FileType, KeyOptions, OpenStatus, PruneOptions, RepositoryBackends,
    RepositoryOptions, RusticResult,
    repofile::{SnapshotFile, SnapshotId},
};

use crate::{
    Error, Location, Snapshot,
    backend::{AccessMode, Backend},
    entry::{SnapshotEntry, SnapshotInfo},
    metadata::to_wall_millis,
    pruning::{CLOCK_SKEW_MAX_MILLIS, SnapshotState, classify},
    remote::RemoteStore,
    snapshot::IndexedRepository,
    store::{LocalStore, Store},
};

/// The format version of [`SnapshotInfo`] and of the directory layout in a snapshot.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// A repository that has not yet been opened with a key.
type UnopenedRepository = rustic_core::Repository<()>;

/// An open repository.
pub struct Repository {
    store: Arc<dyn Store>,
    /// The master key, which was decrypted with the password.
    key: Credentials,
}

/// The space that [`Repository::forget`] reclaimed.
#[derive(Debug, Clone, Copy)]
pub struct PruneSummary {
    /// The space that this call freed.
    pub freed_bytes: u64,
    /// The unused space that a later call will free, after the grace period.
    pub pending_bytes: u64,
}

impl Repository {
    /// Creates a repository.
    ///
    /// # Errors
    /// Fails if a repository already exists at `location`, or if the location is not writable.
    pub fn init(location: &Location, password: &str) -> Result<Self, Error> {
        let (store, unopened, exists) = connect(location)?;
        if exists {
            return Err(Error::Repository(format!(
                "cannot create a repository at {location}: one already exists"
            )));
        }
        let repository = unopened.init(
            &Credentials::password(password),
            &KeyOptions::default(),
            &ConfigOptions::default(),
        );
        Ok(Self {
            store,
            key: Credentials::Masterkey(
                repository
                    .map_err(Error::repository("create the repository"))?
                    .key(),
            ),
        })
    }

    /// Opens an existing repository.
    ///
    /// # Errors
    /// Fails if the repository does not exist or is unreachable, or if the password is wrong.
    pub fn open(location: &Location, password: &str) -> Result<Self, Error> {
        let (store, unopened, exists) = connect(location)?;
        if !exists {
            let text = format!(
                "no repository found at {location}; check that it is mounted, or create one with \
                 `pacsvault backup init`"
            );
            return Err(Error::Repository(text));
        }
        match unopened.open(&Credentials::password(password)) {
            Ok(repository) => Ok(Self {
                store,
                key: Credentials::Masterkey(repository.key()),
            }),
            Err(error) if error.is_incorrect_password() => Err(Error::Repository(format!(
                "cannot open the repository at {location}: wrong password"
            ))),
            Err(error) => Err(Error::repository("open the repository")(error)),
        }
    }

    /// Returns all snapshots, sorted by the start time that they claim.
    ///
    /// # Errors
    /// Fails if the repository cannot be listed.
    pub fn snapshots(&self) -> Result<Vec<SnapshotEntry>, Error> {
        let (repository, _) = self.open_with_mode(AccessMode::Append)?;
        let files = self.store.list(FileType::Snapshot.dirname());
        let files = files
            .map_err(|error| Error::Repository(format!("cannot list the snapshots: {error}")))?;
        let mut entries = Vec::new();
        for stored_file in files {
            let Ok(id) = stored_file.name.parse::<SnapshotId>() else {
                continue;
            };
            let stored_at = stored_file
                .modified
                .and_then(|time| Timestamp::try_from(time).ok())
                .map(to_wall_millis)
                .unwrap_or_default();
            let file = repository.get_file::<SnapshotFile>(&id).ok();
            let info = file.as_ref().and_then(|file| {
                serde_json::from_str::<SnapshotInfo>(file.description.as_ref()?).ok()
            });
            entries.push(SnapshotEntry {
                id: stored_file.name,
                time: file
                    .as_ref()
                    .map_or(stored_at, |file| to_wall_millis(file.time.timestamp())),
                stored_at,
                info: info.filter(|info| info.format == FORMAT_VERSION),
                tree: file.map(|file| file.tree),
            });
        }
        entries.sort_by(|left, right| (left.time, &left.id).cmp(&(right.time, &right.id)));
        Ok(entries)
    }

    /// Opens the snapshot whose ID starts with `id`.
    ///
    /// If `id` is `None` or `latest`, the snapshot is chosen by [`find_latest`]. With `None`, it
    /// must also be in the state [`SnapshotState::Good`], so a suspicious snapshot is used only
    /// when it is requested explicitly.
    ///
    /// # Errors
    /// Fails if no suitable snapshot exists, or if the repository index cannot be read.
    pub fn snapshot(&self, id: Option<&str>) -> Result<Snapshot, Error> {
        let entries = self.snapshots()?;
        let entry = match id.filter(|id| *id != "latest") {
            Some(id) => find_by_prefix(&entries, id)?,
            None => find_latest(&entries, None)?,
        };
        let mut classified = entries
            .iter()
            .zip(classify(&entries, to_wall_millis(Timestamp::now())));
        match classified.find(|(candidate, state)| {
            id.is_none() && candidate.id == entry.id && *state != SnapshotState::Good
        }) {
            None => self.open_snapshot(entry),
            Some((_, state)) => Err(Error::Repository(format!(
                "the latest complete snapshot, {}, has the state {}; run `pacsvault backup list`, \
                 and choose a snapshot with --snapshot",
                entry.short_id(),
                state.name()
            ))),
        }
    }

    /// Opens a snapshot that [`Repository::snapshots`] returned.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt or was not created by pacsvault, or if the repository index
    /// cannot be read.
    pub fn open_snapshot(&self, entry: &SnapshotEntry) -> Result<Snapshot, Error> {
        let (Some(tree), Some(_)) = (entry.tree, &entry.info) else {
            let text = format!(
                "cannot read snapshot {}: it is corrupt or was created by another program; try \
                 restoring it with restic",
                entry.short_id()
            );
            return Err(Error::Repository(text));
        };
        Ok(Snapshot::new(
            entry.clone(),
            tree,
            self.open_indexed(AccessMode::Append)?.0,
        ))
    }

    /// Removes the snapshots in `entries` and the data that only they reference.
    ///
    /// Unused packs (the files in which restic stores data) are first only marked for deletion. A
    /// call that runs at least `grace` later deletes them, or recovers them if a concurrent backup
    /// has referenced them in the meantime.
    ///
    /// # Errors
    /// Fails if the credentials do not permit deletion, or if the repository is corrupt. Data that
    /// other snapshots reference is preserved.
    pub fn forget(
        &self,
        entries: &[&SnapshotEntry],
        grace: Duration,
    ) -> Result<PruneSummary, Error> {
        let (repository, _) = self.open_with_mode(AccessMode::Prune)?;
        let ids: RusticResult<Vec<SnapshotId>> =
            entries.iter().map(|entry| entry.id.parse()).collect();
        ids.and_then(|ids| repository.delete_snapshots(&ids))
            .map_err(Error::repository("remove the snapshots"))?;
        let grace = Span::try_from(grace).map_err(|error| {
            Error::Repository(format!("the --grace period is too long: {error}"))
        })?;
        let options = PruneOptions::default().keep_delete(grace);
        let plan = repository
            .prune_plan(&options)
            .map_err(Error::repository("find unused data in the repository"))?;
        let marked = plan.stats.size_to_delete;
        let unused = plan.stats.size_sum();
        let pending_bytes = marked.keep + unused.remove + unused.repack + plan.stats.size_unref;
        repository
            .prune(&options, plan)
            .map_err(Error::repository("prune unused data"))?;
        Ok(PruneSummary {
            freed_bytes: marked.remove,
            pending_bytes,
        })
    }

    pub(crate) fn open_with_mode(
        &self,
        mode: AccessMode,
    ) -> Result<(rustic_core::Repository<OpenStatus>, Arc<Backend>), Error> {
        let backend = Backend::new(self.store.clone(), mode);
        let repository = unopened_repository(backend.clone())?
            .open(&self.key)
            .map_err(Error::repository("open the repository"))?;
        Ok((repository, backend))
    }

    /// Opens the repository and loads its index. The caller must list the snapshots first, so that
    /// the index covers all data that they reference.
    pub(crate) fn open_indexed(
        &self,
        mode: AccessMode,
    ) -> Result<(Arc<IndexedRepository>, Arc<Backend>), Error> {
        let (repository, backend) = self.open_with_mode(mode)?;
        let indexed = repository
            .to_indexed()
            .map_err(Error::reading("the repository index"))?;
        Ok((Arc::new(indexed), backend))
    }
}

/// Returns the entry whose ID starts with `id`.
///
/// # Errors
/// Fails unless exactly one entry matches.
pub fn find_by_prefix<'a>(
    entries: &'a [SnapshotEntry],
    id: &str,
) -> Result<&'a SnapshotEntry, Error> {
    let matching = Vec::from_iter(
        entries
            .iter()
            .filter(|entry| !id.is_empty() && entry.id.starts_with(id)),
    );
    match matching[..] {
        [entry] => Ok(entry),
        [] => Err(Error::Repository(format!(
            "snapshot {id} not found; run `pacsvault backup list` to see all snapshots"
        ))),
        _ => Err(Error::Repository(format!(
            "snapshot ID {id} is ambiguous; specify more digits"
        ))),
    }
}

/// Returns the latest complete snapshot that contains `tenant` and is not dated in the future. If
/// `tenant` is `None`, a snapshot that covers all tenants is preferred over one that covers a
/// single tenant.
///
/// # Errors
/// Fails if there is no such snapshot.
pub fn find_latest<'a>(
    entries: &'a [SnapshotEntry],
    tenant: Option<&str>,
) -> Result<&'a SnapshotEntry, Error> {
    let candidates = entries
        .iter()
        .filter(|entry| has_plausible_time(entry))
        .filter_map(|entry| Some((entry, entry.info.as_ref()?)));
    candidates
        .filter(|(_, info)| {
            info.complete
                && tenant.is_none_or(|tenant| info.tenants.iter().any(|name| name == tenant))
        })
        .max_by_key(|(entry, info)| (tenant.is_some() || info.tenant_filter.is_none(), entry.time))
        .map(|(entry, _)| entry)
        .ok_or_else(|| {
            let tenant_clause = tenant
                .map(|tenant| format!(" of tenant {tenant}"))
                .unwrap_or_default();
            Error::Repository(format!(
                "the repository has no complete snapshot{tenant_clause}; run `pacsvault backup \
                 list` to see all snapshots"
            ))
        })
}

/// Returns whether the claimed start time precedes both the current time and the time at which the
/// snapshot file was written, allowing for clock skew.
pub(crate) fn has_plausible_time(entry: &SnapshotEntry) -> bool {
    let latest_possible = to_wall_millis(Timestamp::now()).min(entry.stored_at);
    entry.time.0 <= latest_possible.0.saturating_add(CLOCK_SKEW_MAX_MILLIS)
}

/// Connects to `location`. Returns the store, the unopened repository, and whether a repository
/// exists there.
fn connect(location: &Location) -> Result<(Arc<dyn Store>, UnopenedRepository, bool), Error> {
    let access_error = |error| Error::Repository(format!("cannot access {location}: {error}"));
    let store: Arc<dyn Store> = match location {
        Location::Local(path) => Arc::new(LocalStore(path.clone())),
        Location::S3 {
            endpoint,
            bucket,
            path,
        } => Arc::new(RemoteStore::s3(endpoint, bucket, path).map_err(access_error)?),
        Location::Sftp { destination, path } => {
            Arc::new(RemoteStore::sftp(destination, path).map_err(access_error)?)
        }
    };
    let exists = store
        .size(FileType::Config.dirname())
        .map_err(access_error)?
        .is_some();
    Ok((
        store.clone(),
        unopened_repository(Backend::new(store, AccessMode::Append))?,
        exists,
    ))
}

fn unopened_repository(backend: Arc<Backend>) -> Result<UnopenedRepository, Error> {
    // A cache would hide corruption in the store, and would leave study identifiers on the local
    // disk.
    let options = RepositoryOptions::default().no_cache(true);
    rustic_core::Repository::new(&options, &RepositoryBackends::new(backend, None))
        .map_err(Error::repository("set up the repository backend"))
}
