//! A restic repository: making and opening it, its snapshots, and removing some.
//!
//! **Invariants.** A snapshot that cannot be read, or that another program made, is listed as such and hides no other. No lock is
//! taken: that would need the right to delete.

use std::{sync::Arc, time::Duration};

use jiff::{Span, Timestamp};
use rustic_core::{
    ConfigOptions, Credentials, FileType, KeyOptions, OpenStatus, PruneOptions, RepositoryBackends, RepositoryOptions,
    RusticResult,
    repofile::{SnapshotFile, SnapshotId},
};

use crate::{
    Error, Location, Snapshot,
    backend::{Backend, Use},
    entry::{About, Entry},
    facts::millis,
    remote::Remote,
    retention::{AHEAD_MAX_MILLIS, State, states},
    snapshot::Indexed,
    store::{Folder, Store},
};

/// Of [`About`], and of the folders in a snapshot.
pub(crate) const FORMAT: u32 = 1;

/// A repository before its key is known.
type Closed = rustic_core::Repository<()>;

/// An open repository.
pub struct Repository {
    store: Arc<dyn Store>,
    /// The key that the password has opened.
    key: Credentials,
}

/// What [`Repository::forget`] did with the space.
#[derive(Debug, Clone, Copy)]
pub struct Pruned {
    /// Given back now.
    pub freed_bytes: u64,
    /// Not needed any more, and given back by a later call when the grace is over.
    pub waiting_bytes: u64,
}

impl Repository {
    /// Makes a new one.
    ///
    /// # Errors
    /// There is one already, or nothing can be written there.
    pub fn init(location: &Location, password: &str) -> Result<Self, Error> {
        let (store, closed, exists) = reach(location)?;
        if exists {
            return Err(Error::Repository(format!("cannot create a repository at {location}: one already exists")));
        }
        let open = closed.init(&Credentials::password(password), &KeyOptions::default(), &ConfigOptions::default());
        Ok(Self { store, key: Credentials::Masterkey(open.map_err(Error::of("create the repository"))?.key()) })
    }

    /// Opens one.
    ///
    /// # Errors
    /// There is none, it cannot be reached, or the password is wrong.
    pub fn open(location: &Location, password: &str) -> Result<Self, Error> {
        let (store, closed, exists) = reach(location)?;
        if !exists {
            let text = format!(
                "no repository found at {location}; check that it is mounted, or create one with `pacsvault backup \
                 init`"
            );
            return Err(Error::Repository(text));
        }
        match closed.open(&Credentials::password(password)) {
            Ok(open) => Ok(Self { store, key: Credentials::Masterkey(open.key()) }),
            Err(error) if error.is_incorrect_password() => {
                Err(Error::Repository(format!("cannot open the repository at {location}: wrong password")))
            }
            Err(error) => Err(Error::of("open the repository")(error)),
        }
    }

    /// All snapshots, by the time that they claim.
    ///
    /// # Errors
    /// The repository cannot be listed.
    pub fn snapshots(&self) -> Result<Vec<Entry>, Error> {
        let (open, _) = self.using(Use::Add)?;
        let files = self.store.list(FileType::Snapshot.dirname());
        let files = files.map_err(|error| Error::Repository(format!("cannot list the snapshots: {error}")))?;
        let mut entries = Vec::new();
        for stored in files {
            let Ok(id) = stored.name.parse::<SnapshotId>() else { continue };
            let at = stored.time.and_then(|time| Timestamp::try_from(time).ok()).map(millis).unwrap_or_default();
            let file = open.get_file::<SnapshotFile>(&id).ok();
            let about = file.as_ref().and_then(|file| serde_json::from_str::<About>(file.description.as_ref()?).ok());
            entries.push(Entry {
                id: stored.name,
                time: file.as_ref().map_or(at, |file| millis(file.time.timestamp())),
                stored: at,
                about: about.filter(|about| about.format == FORMAT),
                tree: file.map(|file| file.tree),
            });
        }
        entries.sort_by(|one, other| (one.time, &one.id).cmp(&(other.time, &other.id)));
        Ok(entries)
    }

    /// The snapshot whose id begins so. Without an id, the newest complete one that is not dated in the future: of all tenants, if
    /// there is such a one. It must be good: one that is suspect has to be named.
    ///
    /// # Errors
    /// There is none, or the repository's index cannot be read.
    pub fn snapshot(&self, id: Option<&str>) -> Result<Snapshot, Error> {
        let entries = self.snapshots()?;
        let entry = match id.filter(|id| *id != "latest") {
            Some(id) => named(&entries, id)?,
            None => newest(&entries, None)?,
        };
        let mut all = entries.iter().zip(states(&entries, millis(Timestamp::now())));
        match all.find(|(one, state)| id.is_none() && one.id == entry.id && *state != State::Good) {
            None => self.read(entry),
            Some((_, state)) => Err(Error::Repository(format!(
                "the latest complete snapshot, {}, has the state {}; run `pacsvault backup list`, and choose a \
                 snapshot with --snapshot",
                entry.short_id(),
                state.name()
            ))),
        }
    }

    /// One of [`Repository::snapshots`].
    ///
    /// # Errors
    /// It is none of ours, or the repository's index cannot be read.
    pub fn read(&self, entry: &Entry) -> Result<Snapshot, Error> {
        let (Some(tree), Some(_)) = (entry.tree, &entry.about) else {
            let text = format!(
                "cannot read snapshot {}: it is corrupt or was created by another program; try restoring it with \
                 restic",
                entry.short_id()
            );
            return Err(Error::Repository(text));
        };
        Ok(Snapshot::new(entry.clone(), tree, self.indexed(Use::Add)?.0))
    }

    /// Removes these snapshots, and what only they needed. Packs that are not needed are marked first. They are removed by a call
    /// that comes at least `grace` later, or brought back if a backup that ran meanwhile needs them.
    ///
    /// # Errors
    /// The credentials may not delete, or the repository is damaged. What other snapshots need is still there.
    pub fn forget(&self, entries: &[&Entry], grace: Duration) -> Result<Pruned, Error> {
        let (open, _) = self.using(Use::Forget)?;
        let ids: RusticResult<Vec<SnapshotId>> = entries.iter().map(|entry| entry.id.parse()).collect();
        ids.and_then(|ids| open.delete_snapshots(&ids)).map_err(Error::of("remove the snapshots"))?;
        let grace = Span::try_from(grace)
            .map_err(|error| Error::Repository(format!("the --grace period is too long: {error}")))?;
        let options = PruneOptions::default().keep_delete(grace);
        let plan = open.prune_plan(&options).map_err(Error::of("find unused data in the repository"))?;
        let (marked, unused) = (plan.stats.size_to_delete, plan.stats.size_sum());
        let waiting_bytes = marked.keep + unused.remove + unused.repack + plan.stats.size_unref;
        open.prune(&options, plan).map_err(Error::of("prune unused data"))?;
        Ok(Pruned { freed_bytes: marked.remove, waiting_bytes })
    }

    pub(crate) fn using(&self, purpose: Use) -> Result<(rustic_core::Repository<OpenStatus>, Arc<Backend>), Error> {
        let backend = Backend::new(self.store.clone(), purpose);
        Ok((closed(backend.clone())?.open(&self.key).map_err(Error::of("open the repository"))?, backend))
    }

    /// With its index. List snapshots before: the index then has all that they need.
    pub(crate) fn indexed(&self, purpose: Use) -> Result<(Arc<Indexed>, Arc<Backend>), Error> {
        let (open, backend) = self.using(purpose)?;
        Ok((Arc::new(open.to_indexed().map_err(Error::reading("the repository index"))?), backend))
    }
}

/// The one of `entries` whose id begins so.
///
/// # Errors
/// There is none, or more than one.
pub fn named<'a>(entries: &'a [Entry], id: &str) -> Result<&'a Entry, Error> {
    match Vec::from_iter(entries.iter().filter(|entry| !id.is_empty() && entry.id.starts_with(id)))[..] {
        [entry] => Ok(entry),
        [] => {
            Err(Error::Repository(format!("snapshot {id} not found; run `pacsvault backup list` to see all snapshots")))
        }
        _ => Err(Error::Repository(format!("snapshot ID {id} is ambiguous; specify more digits"))),
    }
}

/// The newest complete snapshot that is not dated in the future and has `tenant`. Without a tenant, those of all tenants go first.
///
/// # Errors
/// There is none.
pub fn newest<'a>(entries: &'a [Entry], tenant: Option<&str>) -> Result<&'a Entry, Error> {
    let fit = entries.iter().filter(|entry| is_past(entry)).filter_map(|entry| Some((entry, entry.about.as_ref()?)));
    fit.filter(|(_, about)| about.complete && tenant.is_none_or(|tenant| about.tenants.iter().any(|one| one == tenant)))
        .max_by_key(|(entry, about)| (tenant.is_some() || about.only.is_none(), entry.time))
        .map(|(entry, _)| entry)
        .ok_or_else(|| {
            let of = tenant.map(|tenant| format!(" of tenant {tenant}")).unwrap_or_default();
            Error::Repository(format!(
                "the repository has no complete snapshot{of}; run `pacsvault backup list` to see all snapshots"
            ))
        })
}

/// Whether it is dated before now, and before its file was written.
pub(crate) fn is_past(entry: &Entry) -> bool {
    entry.time.0 <= millis(Timestamp::now()).min(entry.stored).0.saturating_add(AHEAD_MAX_MILLIS)
}

/// The store, and whether it holds a repository.
fn reach(location: &Location) -> Result<(Arc<dyn Store>, Closed, bool), Error> {
    let unreachable = |error| Error::Repository(format!("cannot access {location}: {error}"));
    let store: Arc<dyn Store> = match location {
        Location::Folder(path) => Arc::new(Folder(path.clone())),
        Location::S3 { endpoint, bucket, path } => Arc::new(Remote::s3(endpoint, bucket, path).map_err(unreachable)?),
        Location::Sftp { destination, path } => Arc::new(Remote::sftp(destination, path).map_err(unreachable)?),
    };
    let exists = store.size(FileType::Config.dirname()).map_err(unreachable)?.is_some();
    Ok((store.clone(), closed(Backend::new(store, Use::Add))?, exists))
}

fn closed(backend: Arc<Backend>) -> Result<Closed, Error> {
    // A cache would hide damage, and leave names of studies on this machine.
    let options = RepositoryOptions::default().no_cache(true);
    rustic_core::Repository::new(&options, &RepositoryBackends::new(backend, None))
        .map_err(Error::of("set up the repository backend"))
}
