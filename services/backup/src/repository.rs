//! Creates and opens restic repositories, and lists and removes their snapshots.
//!
//! # Invariants
//!
//! - A snapshot that is unreadable or was created by another program is listed as such, and does
//!   not prevent other snapshots from being listed.
//! - No restic lock is taken, because releasing it would require permission to delete.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_model::ids::Date;
use rustic_core::jiff::{Span, Timestamp};
use rustic_core::{
    ConfigOptions, Credentials, FileType, KeyOptions, LimitOption, PruneOptions, RusticResult,
    repofile::{SnapshotFile, SnapshotId},
};

use crate::{
    Error, Location, Snapshot,
    backend::{AccessMode, Backend},
    entry::{SnapshotEntry, SnapshotInfo},
    manifest::{MANIFEST_FILE, Manifest},
    metadata::to_wall_millis,
    parallel,
    pruning::{CLOCK_SKEW_MAX_MILLIS, SnapshotState, classify},
    remote::RemoteStore,
    restic::{self, Restic},
    store::{LocalStore, Store},
};

/// The format version of [`SnapshotInfo`] and of the directory layout in a snapshot.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// A repository that has not yet been opened with a key.
type UnopenedRepository = rustic_core::Repository<()>;

/// An open backup repository, with all of its parts.
pub struct Repository {
    pub(crate) root: Restic,
}

/// The space that [`Repository::forget`] reclaimed.
#[derive(Debug, Clone, Copy, Default)]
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
        let key = repository
            .map_err(Error::repository("create the repository"))?
            .key();
        Ok(Self {
            root: Restic::root(store, Credentials::Masterkey(key)),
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
                root: Restic::root(store, Credentials::Masterkey(repository.key())),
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
        list_snapshots(&self.root)
    }

    /// Opens the snapshot that [`select`] returns.
    ///
    /// # Errors
    /// Fails if no suitable snapshot exists, or if the repository index cannot be read. Without `id`,
    /// also fails if there is a warning about the snapshot.
    pub fn snapshot(&self, id: Option<&str>) -> Result<Snapshot, Error> {
        let entries = self.snapshots()?;
        match select(&entries, id)? {
            (_, Some(warning)) if id.is_none() => Err(Error::Repository(warning)),
            (entry, _) => self.open_snapshot(entry),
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
            self.root.open_indexed()?,
        ))
    }

    /// Removes the snapshots in `entries` and the data that only they reference.
    ///
    /// Packs (the files in which restic stores data) and the snapshots of parts are kept for `grace`
    /// after they were stored, because a concurrent backup may be about to reference them. Older
    /// unused packs are first only marked for deletion. A call that runs at least `grace` later
    /// deletes them, or recovers them if a backup has referenced them in the meantime.
    ///
    /// # Errors
    /// Fails if the credentials do not permit deletion, or if the repository is corrupt. Data that
    /// other snapshots reference is preserved.
    pub fn forget(
        &self,
        entries: &[&SnapshotEntry],
        grace: Duration,
    ) -> Result<PruneSummary, Error> {
        let cutoff = Timestamp::now()
            .checked_sub(grace)
            .map_or(0, |time| to_wall_millis(time).0);
        let grace = Span::try_from(grace).map_err(|error| {
            Error::Repository(format!("the --grace period is too long: {error}"))
        })?;
        let mut summary = PruneSummary::default();
        prune(&self.root, entries, grace, &mut summary)?;
        let mut referenced = BTreeSet::new();
        for (entry, manifest) in self.manifests()? {
            let manifest = manifest.map_err(|error| {
                let id = entry.short_id();
                Error::Corrupt(format!(
                    "cannot find the data that snapshot {id} needs: {error}; if it is corrupt, \
                     remove it with --snapshot"
                ))
            })?;
            referenced.extend(
                manifest
                    .parts
                    .into_iter()
                    .filter_map(|part| Some((part.number, part.snapshot?))),
            );
        }
        let mut numbers = BTreeSet::from_iter(1..self.root.unused_part_after(0)?);
        numbers.extend(referenced.iter().map(|(number, _)| *number));
        for number in numbers {
            let part = self.root.part(number);
            if part.exists()? {
                part.replace_keys(&self.root)?;
                let snapshots = list_snapshots(&part)?;
                let unused = snapshots.iter().filter(|entry| {
                    entry.stored_at.0 <= cutoff && !referenced.contains(&(number, entry.id.clone()))
                });
                prune(&part, &Vec::from_iter(unused), grace, &mut summary)?;
            }
        }
        Ok(summary)
    }

    /// Returns each snapshot with its manifest, which is empty for a snapshot that has none.
    pub(crate) fn manifests(
        &self,
    ) -> Result<impl Iterator<Item = (SnapshotEntry, Result<Manifest, Error>)>, Error> {
        let entries = self.snapshots()?;
        let indexed = self.root.open_indexed()?;
        let manifests = parallel::map(&entries, self.root.read_concurrency(), |entry| {
            let snapshot = Snapshot::load(&indexed, &entry.id)?;
            match snapshot.size(MANIFEST_FILE)? {
                Some(_) => Manifest::read(&snapshot).map_err(Error::corrupt),
                None => Ok(Manifest::default()),
            }
        });
        Ok(entries.into_iter().zip(manifests))
    }
}

/// Returns the snapshots of the root or of a part, sorted by the start time that they claim.
pub(crate) fn list_snapshots(restic: &Restic) -> Result<Vec<SnapshotEntry>, Error> {
    let (repository, _) = restic.open(AccessMode::Append)?;
    let files = restic.list(FileType::Snapshot)?;
    let mut entries = parallel::map(&files, restic.read_concurrency(), |stored_file| {
        let stored_at = stored_file
            .modified
            .and_then(|time| Timestamp::try_from(time).ok())
            .map(to_wall_millis)
            .unwrap_or_default();
        let id = stored_file.name.parse::<SnapshotId>();
        let file = id
            .and_then(|id| repository.get_file::<SnapshotFile>(&id))
            .ok();
        let info = file
            .as_ref()
            .and_then(|file| serde_json::from_str::<SnapshotInfo>(file.description.as_ref()?).ok());
        SnapshotEntry {
            id: stored_file.name.clone(),
            time: file
                .as_ref()
                .map_or(stored_at, |file| to_wall_millis(file.time.timestamp())),
            stored_at,
            info: info.filter(|info| info.format == FORMAT_VERSION),
            tree: file.map(|file| file.tree),
        }
    });
    entries.sort_by(|left, right| (left.time, &left.id).cmp(&(right.time, &right.id)));
    Ok(entries)
}

/// Removes snapshots and unused data from the root or from a part.
fn prune(
    restic: &Restic,
    entries: &[&SnapshotEntry],
    grace: Span,
    summary: &mut PruneSummary,
) -> Result<(), Error> {
    let (repository, _) = restic.open(AccessMode::Prune)?;
    let ids: RusticResult<Vec<SnapshotId>> = entries.iter().map(|entry| entry.id.parse()).collect();
    ids.and_then(|ids| repository.delete_snapshots(&ids))
        .map_err(Error::repository("remove the snapshots"))?;
    // No unused data is tolerated, because it can belong to an erased study.
    let options = PruneOptions::default()
        .keep_pack(grace)
        .keep_delete(grace)
        .max_unused(LimitOption::Percentage(0))
        .max_repack(LimitOption::Unlimited);
    let plan = repository
        .prune_plan(&options)
        .map_err(Error::repository("find unused data in the repository"))?;
    let marked = plan.stats.size_to_delete;
    let unused = plan.stats.size_sum();
    summary.freed_bytes += marked.remove;
    summary.pending_bytes += marked.keep + unused.remove + unused.repack + plan.stats.size_unref;
    repository
        .prune(&options, plan)
        .map_err(Error::repository("prune unused data"))
}

/// Returns the entry whose ID starts with `id`, or the result of [`find_latest`] if `id` is `None` or
/// `latest`. Also returns a warning if the snapshot is not good, if it is the latest only because later
/// ones are unusable, or if it is the latest of clusters that were in use at the same time.
///
/// # Errors
/// Fails if there is no such snapshot.
pub fn select<'a>(
    entries: &'a [SnapshotEntry],
    id: Option<&str>,
) -> Result<(&'a SnapshotEntry, Option<String>), Error> {
    let id = id.filter(|id| *id != "latest");
    let entry = id.map_or_else(|| find_latest(entries), |id| find_by_prefix(entries, id))?;
    let states = classify(entries, to_wall_millis(Timestamp::now()));
    let problem = entries.iter().zip(states).rev().find_map(|(other, state)| {
        let is_skipped = id.is_none()
            && other.time > entry.time
            && matches!(state, SnapshotState::Incomplete | SnapshotState::Unreadable);
        if is_skipped {
            return Some(format!(
                "the latest complete snapshot, {}, is from {}, but snapshot {} from {} is {}",
                entry.short_id(),
                Date(entry.time),
                other.short_id(),
                Date(other.time),
                state.name()
            ));
        }
        let is_rival = |(own, other_info): (&SnapshotInfo, &SnapshotInfo)| {
            own.incarnation != other_info.incarnation && other.time.0 > own.incarnation.since_millis
        };
        let infos = entry.info.as_ref().zip(other.info.as_ref());
        if id.is_none() && has_plausible_time(other) && infos.is_some_and(is_rival) {
            return Some(format!(
                "snapshots {} and {} are from different clusters that were in use at the same \
                 time, so one of them may be from a rehearsal",
                entry.short_id(),
                other.short_id()
            ));
        }
        (other.id == entry.id && state != SnapshotState::Good).then(|| {
            format!(
                "snapshot {} has the state {}",
                entry.short_id(),
                state.name()
            )
        })
    });
    let advise = |problem| {
        format!("{problem}; run `pacsvault backup list`, and choose a snapshot with --snapshot")
    };
    Ok((entry, problem.map(advise)))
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

/// Returns the latest complete snapshot that is not dated in the future.
///
/// # Errors
/// Fails if there is no such snapshot.
pub fn find_latest(entries: &[SnapshotEntry]) -> Result<&SnapshotEntry, Error> {
    entries
        .iter()
        .filter(|entry| has_plausible_time(entry))
        .filter(|entry| entry.info.as_ref().is_some_and(|info| info.complete))
        .max_by_key(|entry| entry.time)
        .ok_or_else(|| {
            let text = "the repository has no complete snapshot; run `pacsvault backup list` to \
                        see all snapshots";
            Error::Repository(text.to_owned())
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
        restic::unopened(Backend::new(store, "", AccessMode::Append))?,
        exists,
    ))
}
