//! The search service of a node: keeps the database up to date with the catalog, and admits and
//! runs searches.
//!
//! # Invariants
//!
//! - A search waits until the database contains the log entry that it requires, or it fails.
//! - Searches continue on the old database while its replacement is being built, after a key
//!   rotation or for a sweep. Such a build is throttled, as is that of a node that has just joined.
//! - While the keyring lacks a generation that stored data uses, searches fail and indexing pauses.
//!   Both would otherwise omit studies without an error.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::select;
use pacsvault_catalog::{digest::digest_at, erasure, key_rotation::key_usage};
use pacsvault_consensus::Replica;
use pacsvault_keys::{Keyring, Keys, Secret};
use pacsvault_model::{
    catalog::{View, erasure::ErasurePoint},
    ids::LogIndex,
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking, tick, timeout},
    peer::{Class, ErrorCode, Find, FindPage, Freshness, RequestError, Search},
    task,
};
use tokio::sync::{Notify, Semaphore, oneshot, watch};

use crate::{
    database::{CatalogCheckpoint, Database, READERS_MAX},
    directory::{self, DatabaseName},
    indexer::catch_up,
    page::SearchContext,
    query::Error,
    stall::SearchMonitor,
};

/// How long a search waits for its required log entry, and then again for one of the
/// `SearchDatabase::permits`. After that, the client should try another node.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How much longer a search waits for newer entries that the replica has applied but the search
/// does not require.
const LATEST_ENTRY_TIMEOUT: Duration = Duration::from_millis(200);
/// The delay after a failure. The service retries for as long as the node runs.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node without keys checks whether they have become available.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long changes are batched while no search is waiting. With one transaction per log entry,
/// indexing used more CPU time than all of a follower's other work for a write.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A build reads the catalog this many times: all studies first, and then those that changed during
/// the previous pass. Searches would otherwise wait for these changes once the database is published.
const BUILD_PASSES: usize = 3;
/// How often a sweep checks whether the old database is gone, and a new node whether it has a catalog.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a sweep waits for the new database. The rebuild continues after this time.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The database that serves searches, and the last log entry that it includes.
struct PublishedDatabase {
    database: Arc<Database>,
    applied: LogIndex,
}

/// The database that is being kept up to date, with its name and the last log entry that it
/// includes.
struct ActiveDatabase {
    database: Arc<Database>,
    name: DatabaseName,
    applied: LogIndex,
}

/// Receives a database that is being opened or built in the background.
type PendingDatabase = oneshot::Receiver<Result<ActiveDatabase, String>>;

/// The search database of one node.
pub struct SearchDatabase {
    env: SharedEnv,
    keys: Arc<Keys>,
    dir: PathBuf,
    /// One permit for each running search. A search keeps its permit after its caller cancels,
    /// because it still uses memory and a thread.
    permits: Arc<Semaphore>,
    /// The database that serves searches, or `None` until the first one is ready.
    published: watch::Sender<Option<PublishedDatabase>>,
    /// Whether a database is being built while no other one is kept up to date.
    is_in_first_build: AtomicBool,
    /// Whether the replica started without a catalog, in which case other nodes serve searches.
    has_joined: AtomicBool,
    /// Notified when a search is waiting, which ends the current batch interval.
    update_requested: Notify,
    replica: watch::Sender<Option<Arc<dyn Replica>>>,
    /// The erasure whose data is being removed from the files, or the default value.
    sweep_target: watch::Sender<ErasurePoint>,
    pub monitor: Arc<SearchMonitor>,
}

impl SearchDatabase {
    /// Creates a search database that has exclusive use of `dir`. It can serve searches only while
    /// [`SearchDatabase::run_indexer`] runs.
    pub fn new(env: SharedEnv, keys: Arc<Keys>, dir: PathBuf) -> Arc<Self> {
        let published = watch::Sender::new(None);
        let replica = watch::Sender::new(None);
        let permits = Arc::new(Semaphore::new(READERS_MAX));
        let update_requested = Notify::new();
        Arc::new(Self {
            env,
            keys,
            monitor: SearchMonitor::new(dir.clone()),
            dir,
            permits,
            published,
            is_in_first_build: AtomicBool::new(false),
            has_joined: AtomicBool::new(false),
            update_requested,
            replica,
            sweep_target: watch::Sender::default(),
        })
    }

    /// Waits until the database includes the entry `at_least`, and returns the database. This
    /// method also waits briefly for any newer entries that the replica has applied.
    async fn wait_until_ready(&self, at_least: LogIndex) -> Result<Arc<Database>, RequestError> {
        let at_least = at_least.max(LogIndex(1));
        let newest = self
            .replica
            .borrow()
            .as_ref()
            .map_or(at_least, |replica| replica.status().applied.max(at_least));
        for (index, limit) in [(at_least, WAIT_TIMEOUT), (newest, LATEST_ENTRY_TIMEOUT)] {
            // A build can take minutes, so the client should try another node immediately.
            if self.is_in_first_build.load(Ordering::Relaxed) {
                break;
            }
            // A timeout is not an error here. The applied index is checked below.
            let _ = timeout(self.env.as_ref(), limit, self.wait_for_entry(index)).await;
        }
        let published = self.published.borrow();
        let applied = published
            .as_ref()
            .map_or(LogIndex(0), |published| published.applied);
        let usable = published.as_ref().filter(|_| applied >= at_least);
        usable
            .map(|published| published.database.clone())
            .ok_or_else(|| {
                let message = format!(
                    "the search database on this node has applied log entry {applied}, but the \
                     request needs entry {at_least}; the database is being rebuilt or the node is \
                     busy, so retry later or try another node"
                );
                RequestError::new(Class::Retry, ErrorCode::ReplicaLagging, message)
            })
    }

    /// Requests updates until the database includes the entry `index`.
    async fn wait_for_entry(&self, index: LogIndex) {
        let mut published = self.published.subscribe();
        while published
            .borrow_and_update()
            .as_ref()
            .is_none_or(|published| published.applied < index)
        {
            // Notify in every iteration, because the previous update may have run before the
            // replica applied the entry.
            self.update_requested.notify_one();
            if published.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps the database up to date with `replica`. This future never completes.
    pub async fn run_indexer(self: Arc<Self>, replica: Arc<dyn Replica>) {
        self.replica.send_replace(Some(replica.clone()));
        let service = self.clone();
        let monitored_replica = replica.clone();
        let behind_at = move || {
            // The indexer is idle without keys, which the node reports separately.
            service.keys.for_read().ok()?;
            let indexed = service.published.borrow().as_ref()?.applied;
            (indexed < monitored_replica.status().applied).then_some(indexed)
        };
        let monitoring = self.monitor.clone().run(self.env.clone(), behind_at);
        self.env
            .spawn(task::service("search stall detection", monitoring));
        // A new node may be about to receive a snapshot, which a build indexes much faster than updates.
        while replica.status().applied == LogIndex(0) {
            self.has_joined.store(true, Ordering::Relaxed);
            tick(self.env.as_ref(), POLL_INTERVAL).await;
        }
        let mut active = None;
        let mut pending = None;
        loop {
            let result = self.update_once(&replica, &mut active, &mut pending).await;
            self.monitor
                .has_failed
                .store(result.is_err(), Ordering::Relaxed);
            if let Err(reason) = result {
                tracing::warn!(reason = %reason, "search database failed; reopening it");
                active = None;
                pending = None;
                self.env.sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Opens a new database if the key generation has changed or a sweep requires it, waits for a
    /// search or the batch interval, and applies the catalog's changes.
    async fn update_once(
        self: &Arc<Self>,
        replica: &Arc<dyn Replica>,
        active: &mut Option<ActiveDatabase>,
        pending: &mut Option<PendingDatabase>,
    ) -> Result<(), String> {
        let sweep_target = *self.sweep_target.borrow();
        let is_swept = |active: &ActiveDatabase| active.name.swept.covers(sweep_target);
        let is_current =
            |keyring: &Arc<Keyring>| check_keyring(replica.view().as_ref(), keyring).is_ok();
        let Some(keyring) = self.keys.for_read().ok().filter(is_current) else {
            // A new database cannot be built without keys, but the old one can be removed.
            if !active.as_ref().is_some_and(is_swept) && !self.is_swept(sweep_target).await {
                *active = None;
                *pending = None;
                self.published.send_replace(None);
                self.remove_all_except(None).await;
            }
            tick(self.env.as_ref(), KEY_POLL_INTERVAL).await;
            return Ok(());
        };
        let current_generation = keyring.active_generation();
        let needs_open = active
            .as_ref()
            .is_none_or(|active| active.name.generation != current_generation || !is_swept(active));
        if needs_open {
            let is_first = active.is_none();
            let receiver = pending.get_or_insert_with(|| {
                self.clone()
                    .spawn_open(replica.clone(), keyring.clone(), is_first)
            });
            let opened = match active {
                None => Some(receiver.await.map_err(|_| "the node is shutting down")?),
                Some(_) => receiver.try_recv().ok(),
            };
            if let Some(opened) = opened {
                *pending = None;
                let opened = active.insert(opened?);
                self.publish(opened);
                self.remove_all_except(Some(opened.name)).await;
            }
        } else if sweep_target != ErasurePoint::default() {
            // The previous database may still exist, because its removal can fail.
            let keep = active.as_ref().map(|active| active.name);
            if self.is_swept(sweep_target).await {
                self.sweep_target.send_modify(|target| {
                    if *target == sweep_target {
                        *target = ErasurePoint::default();
                    }
                });
            } else {
                self.remove_all_except(keep).await;
            }
        }
        let Some(active) = active else { return Ok(()) };
        let update_requested = std::pin::pin!(self.update_requested.notified());
        select(update_requested, tick(self.env.as_ref(), BATCH_INTERVAL)).await;
        if replica.status().applied <= active.applied {
            return Ok(());
        }
        let database = active.database.clone();
        let from = Some(active.applied);
        let replica = replica.clone();
        // Read the applied index before taking the view, so that the view includes at least that
        // entry.
        let applied = replica.status().applied;
        let view = replica.view();
        if check_keyring(view.as_ref(), &keyring).is_err() {
            return Ok(());
        }
        let work = move || catch_up(&database, view.as_ref(), applied, &keyring, from);
        active.applied = blocking(self.env.as_ref(), work)
            .await
            .ok_or("the node is shutting down")??;
        self.publish(active);
        Ok(())
    }

    async fn is_swept(&self, erasure: ErasurePoint) -> bool {
        let root = self.dir.clone();
        let check = move || directory::is_swept(&root, erasure);
        blocking(self.env.as_ref(), check).await.unwrap_or(false)
    }

    /// Removes all databases except `keep`.
    async fn remove_all_except(&self, keep: Option<DatabaseName>) {
        let root = self.dir.clone();
        let remove = move || directory::remove_all_except(&root, keep);
        // The result is `None` only during shutdown.
        let _ = blocking(self.env.as_ref(), remove).await;
    }

    fn publish(&self, active: &ActiveDatabase) {
        let ActiveDatabase {
            database, applied, ..
        } = active;
        self.published.send_replace(Some(PublishedDatabase {
            database: database.clone(),
            applied: *applied,
        }));
    }

    /// Starts a task that opens the database of the current key generation, and loads it if it is
    /// new. Only the first open, when no database is in use, can continue with an existing one.
    fn spawn_open(
        self: Arc<Self>,
        replica: Arc<dyn Replica>,
        keyring: Arc<Keyring>,
        is_first: bool,
    ) -> PendingDatabase {
        let (sender, receiver) = oneshot::channel();
        let env = self.env.clone();
        env.spawn(Box::pin(async move {
            // The receiver may have been dropped.
            let _ = sender.send(self.open(&replica, keyring, is_first).await);
        }));
        receiver
    }

    async fn open(
        &self,
        replica: &Arc<dyn Replica>,
        keyring: Arc<Keyring>,
        is_first: bool,
    ) -> Result<ActiveDatabase, String> {
        let node = replica.status().node;
        let (generation, key) = keyring
            .search_key(&node.0.to_be_bytes())
            .map_err(|error| error.to_string())?;
        // The initial load reads the catalog after this call, so it finds no data of this erasure.
        let swept = erasure::latest(replica.view().as_ref()).map_err(|error| error.to_string())?;
        let root = self.dir.clone();
        let owner = format!("node {node}");
        let open = move || {
            if is_first {
                let existing = directory::newest(&root, generation);
                directory::remove_all_except(&root, existing);
                if let Some(name) = existing {
                    let (checkpoint, database) = open_database(&name.path(&root), &key, &owner)?;
                    if checkpoint.is_some() {
                        return Ok((name, checkpoint, database));
                    }
                    drop(database);
                    directory::remove_all_except(&root, None);
                }
            }
            let name = DatabaseName { generation, swept };
            open_database(&name.path(&root), &key, &owner)
                .map(|(checkpoint, database)| (name, checkpoint, database))
        };
        let (name, checkpoint, database) = blocking(self.env.as_ref(), open)
            .await
            .ok_or("the node is shutting down")??;
        let database = Arc::new(database);
        let active_at = |applied| ActiveDatabase {
            database: database.clone(),
            name,
            applied,
        };
        let Some(checkpoint) = checkpoint else {
            let empty_database = database.clone();
            let replica = replica.clone();
            let is_throttled = !is_first || self.has_joined.load(Ordering::Relaxed);
            let work = move || {
                if is_throttled {
                    empty_database
                        .throttle_load()
                        .map_err(|error| error.to_string())?;
                }
                build(&empty_database, replica.as_ref(), &keyring)
            };
            self.is_in_first_build.store(is_first, Ordering::Relaxed);
            let built = blocking(self.env.as_ref(), work).await;
            self.is_in_first_build.store(false, Ordering::Relaxed);
            return Ok(active_at(built.ok_or("the node is shutting down")??));
        };
        // After a crash the replica replays the end of its log, so it may be behind the database.
        let has_caught_up = replica
            .wait(Freshness::AtLeast(checkpoint.applied))
            .await
            .is_ok();
        let catalog_digest = digest_at(replica.view().as_ref(), checkpoint.applied)
            .map_err(|error| error.to_string())?;
        if !has_caught_up || catalog_digest.is_some_and(|(_, digest)| digest != checkpoint.digest) {
            database.invalidate().map_err(|error| error.to_string())?;
            return Err(
                "the search database was built from a different catalog and will be rebuilt"
                    .to_owned(),
            );
        }
        Ok(active_at(checkpoint.applied))
    }
}

/// Fills an empty database, and returns the last log entry that it includes.
fn build(
    database: &Database,
    replica: &dyn Replica,
    keyring: &Keyring,
) -> Result<LogIndex, String> {
    let mut indexed = None;
    for _ in 0..BUILD_PASSES {
        let applied = replica.status().applied;
        let view = replica.view();
        check_keyring(view.as_ref(), keyring).map_err(|error| error.to_string())?;
        indexed = Some(catch_up(
            database,
            view.as_ref(),
            applied,
            keyring,
            indexed,
        )?);
    }
    Ok(indexed.unwrap_or(LogIndex(0)))
}

/// Fails if stored data uses a key generation that `keyring` lacks. The client then tries another
/// node.
fn check_keyring(view: &dyn View, keyring: &Keyring) -> Result<(), RequestError> {
    let failure = |code, cause: String| {
        RequestError::new(
            Class::Retry,
            code,
            format!("cannot search on this node: {cause}"),
        )
    };
    let in_use =
        key_usage(view).map_err(|error| failure(ErrorCode::SearchFailed, error.to_string()))?;
    keyring
        .check_generations(in_use.into_keys())
        .map_err(|error| failure(ErrorCode::KeysUnavailable, error.to_string()))
}

/// Opens or creates the database in `dir`, and returns it with its checkpoint.
fn open_database(
    dir: &Path,
    key: &Secret,
    owner: &str,
) -> Result<(Option<CatalogCheckpoint>, Database), String> {
    fs::create_dir_all(dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    Database::open(dir, key, owner)
        .and_then(|database| Ok((database.checkpoint()?, database)))
        .map_err(|error| {
            format!(
                "cannot open the search database in {}: {error}",
                dir.display()
            )
        })
}

/// Implements the [`Search`] port with a [`SearchDatabase`].
pub struct SearchService(pub Arc<SearchDatabase>);

impl Search for SearchService {
    fn sweep(&self, erasure: ErasurePoint) -> BoxFuture<'static, Result<(), String>> {
        let service = self.0.clone();
        Box::pin(async move {
            service.sweep_target.send_replace(erasure);
            service.update_requested.notify_one();
            let swept = async {
                while !service.is_swept(erasure).await {
                    service.env.sleep(POLL_INTERVAL).await;
                }
            };
            let finished = timeout(service.env.as_ref(), SWEEP_TIMEOUT, swept).await;
            finished.ok_or_else(|| {
                "the search database has not been rebuilt yet; see the node's log".to_owned()
            })
        })
    }

    fn is_swept(&self, erasure: ErasurePoint) -> BoxFuture<'static, bool> {
        let service = self.0.clone();
        Box::pin(async move { service.is_swept(erasure).await })
    }

    fn find(
        &self,
        request: Find,
        at_least: LogIndex,
    ) -> BoxFuture<'static, Result<FindPage, RequestError>> {
        let service = self.0.clone();
        Box::pin(async move {
            // A node whose keys have been withdrawn must not return patient data from its database.
            let keyring = service.keys.for_read()?;
            let view = service
                .replica
                .borrow()
                .as_ref()
                .map(|replica| replica.view());
            if let Some(view) = view {
                check_keyring(view.as_ref(), &keyring)?;
            }
            service.monitor.ensure_responsive()?;
            let database = service.wait_until_ready(at_least).await?;
            let permit = timeout(
                service.env.as_ref(),
                WAIT_TIMEOUT,
                service.permits.clone().acquire_owned(),
            )
            .await;
            let overloaded_error = || {
                RequestError::new(
                    Class::Exhausted,
                    ErrorCode::Overloaded,
                    "too many searches are running on this node; try another node",
                )
            };
            let permit = permit.and_then(Result::ok).ok_or_else(overloaded_error)?;
            let replica = service.replica.borrow().clone();
            let env = service.env.clone();
            let keys = service.keys.clone();
            let shutdown_error = || {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::ShuttingDown,
                    "the node is shutting down; try another node",
                )
            };
            let work = move || {
                let _permit = permit;
                let context = SearchContext {
                    request: &request,
                    keys: &keys,
                    replica: replica.as_deref(),
                    last_view: None.into(),
                };
                database
                    .read(|connection| context.fetch_page(connection))
                    .map_err(to_request_error)
            };
            blocking(env.as_ref(), work)
                .await
                .ok_or_else(shutdown_error)?
        })
    }
}

fn to_request_error(error: Error) -> RequestError {
    match error {
        Error::InvalidKey(_) | Error::Rejected(_) => {
            RequestError::new(Class::Reject, ErrorCode::InvalidArgument, error.to_string())
        }
        // The database is reopened only if its next update also fails.
        Error::Database(error) => {
            let message =
                format!("cannot query the search database on this node: {error}; try another node");
            RequestError::new(Class::Retry, ErrorCode::SearchFailed, message)
        }
    }
}
