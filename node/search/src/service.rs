//! The search service of a node: keeps the database up to date with the catalog, and admits and runs searches.
//!
//! **Invariants.** A search waits until the database contains the log entry that it requires, or it fails. Searches
//! continue on the old database while the database for the next key generation is being built.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use futures::future::select;
use pacsvault_catalog::digest::remembered_digest;
use pacsvault_consensus::Replica;
use pacsvault_keys::{Keyring, Keys};
use pacsvault_model::ids::LogIndex;
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking, tick, timeout},
    peer::{Class, ErrorCode, Find, FoundPage, Freshness, RequestError, Search},
};
use tokio::sync::{Notify, Semaphore, oneshot, watch};

use crate::{
    database::{Database, READERS},
    follow::catch_up,
    page::Searching,
    past::PastCache,
    query::Error,
};

/// How long a search waits for the database to have what it asks for. Others may have it sooner.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long it waits for what else the replica has by then.
const EXTRA_PATIENCE: Duration = Duration::from_millis(200);
/// Pause after something failed: it is tried again for as long as the node runs.
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// How often a node without keys looks whether it has some.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How long changes are gathered when nobody searches. One transaction for each entry of the log took more time of the processor than
/// all else that a follower does for a write.
const GATHER: Duration = Duration::from_secs(1);

/// The database that answers, and the entry of the log that it is right up to.
struct Present {
    database: Arc<Database>,
    applied: LogIndex,
}

/// A database and what it is right up to.
struct Following {
    database: Arc<Database>,
    generation: u32,
    applied: LogIndex,
}

type Making = oneshot::Receiver<Result<Following, String>>;

/// The search database of one node.
pub struct SearchDatabase {
    env: SharedEnv,
    keys: Arc<Keys>,
    dir: PathBuf,
    /// One for each search at work: it holds memory and a thread, also when nobody waits for it any more.
    places: Arc<Semaphore>,
    /// What answers, once there is one.
    present: watch::Sender<Option<Present>>,
    /// Somebody searches: the database is to have what the replica has.
    asked: Notify,
    replica: watch::Sender<Option<Arc<dyn Replica>>>,
    past: PastCache,
}

impl SearchDatabase {
    /// One in `dir`, which is its own. It answers once [`SearchDatabase::follow`] runs.
    pub fn new(env: SharedEnv, keys: Arc<Keys>, dir: PathBuf) -> Arc<Self> {
        let (present, replica) = (watch::Sender::new(None), watch::Sender::new(None));
        let places = Arc::new(Semaphore::new(READERS));
        let asked = Notify::new();
        let past = PastCache::new(env.clone(), dir.clone());
        Arc::new(Self { env, keys, dir, places, present, asked, replica, past })
    }

    /// The database, when it has entry `at_least`; and with what else the replica has by now, if that does not take long.
    async fn ready(&self, at_least: LogIndex) -> Result<Arc<Database>, RequestError> {
        let at_least = at_least.max(LogIndex(1));
        let newest = self.replica.borrow().as_ref().map_or(at_least, |replica| replica.status().applied.max(at_least));
        for (wanted, patience) in [(at_least, PATIENCE), (newest, EXTRA_PATIENCE)] {
            // Whatever comes of it, what counts is how far it is then.
            let _ = timeout(self.env.as_ref(), patience, self.reaches(wanted)).await;
        }
        let present = self.present.borrow();
        let applied = present.as_ref().map_or(LogIndex(0), |present| present.applied);
        let enough = present.as_ref().filter(|_| applied >= at_least);
        enough.map(|present| present.database.clone()).ok_or_else(|| {
            let text = format!(
                "the search database on this node has applied log entry {applied}, but the request needs entry \
                 {at_least}; the database is being rebuilt or the node is busy, so retry later or try another node"
            );
            RequestError::new(Class::Retry, ErrorCode::ReplicaLagging, text)
        })
    }

    /// Waits until the database has entry `wanted`, and has it look for changes at once.
    async fn reaches(&self, wanted: LogIndex) {
        let mut present = self.present.subscribe();
        while present.borrow_and_update().as_ref().is_none_or(|present| present.applied < wanted) {
            // Each time: it may have looked before the entry came.
            self.asked.notify_one();
            if present.changed().await.is_err() {
                return;
            }
        }
    }

    /// Follows `replica` for as long as the process runs.
    pub async fn follow(self: Arc<Self>, replica: Arc<dyn Replica>) {
        self.replica.send_replace(Some(replica.clone()));
        let (mut following, mut making) = (None, None);
        loop {
            if let Err(why) = self.step(&replica, &mut following, &mut making).await {
                tracing::warn!(reason = %why, "search database failed; reopening it");
                (following, making) = (None, None);
                self.env.sleep(RETRY_EVERY).await;
            }
        }
    }

    /// Waits for a change and writes it down.
    async fn step(
        self: &Arc<Self>,
        replica: &Arc<dyn Replica>,
        following: &mut Option<Following>,
        making: &mut Option<Making>,
    ) -> Result<(), String> {
        self.past.evict_idle();
        let Ok(keyring) = self.keys.to_read() else {
            tick(self.env.as_ref(), LOOK_EVERY).await;
            return Ok(());
        };
        let newest = keyring.present(self.env.wall());
        let is_old = following.as_ref().is_none_or(|following| following.generation != newest);
        if is_old {
            let making_now = making.get_or_insert_with(|| self.clone().make(replica.clone(), keyring.clone()));
            let made = match following {
                None => Some(making_now.await.map_err(|_| "the node is shutting down")?),
                Some(_) => making_now.try_recv().ok(),
            };
            if let Some(made) = made {
                *making = None;
                self.serve(following.insert(made?));
            }
        }
        let Some(following) = following else { return Ok(()) };
        let asked = std::pin::pin!(self.asked.notified());
        select(asked, tick(self.env.as_ref(), GATHER)).await;
        if replica.status().applied <= following.applied {
            return Ok(());
        }
        let (database, from, replica) = (following.database.clone(), following.applied, replica.clone());
        // In this order: the view has that entry, and maybe more.
        let (applied, view) = (replica.status().applied, replica.view());
        let work = move || catch_up(&database, view.as_ref(), applied, &keyring, from);
        following.applied = blocking(self.env.as_ref(), work).await.ok_or("the node is shutting down")??;
        self.serve(following);
        Ok(())
    }

    fn serve(&self, following: &Following) {
        let Following { database, applied, .. } = following;
        self.present.send_replace(Some(Present { database: database.clone(), applied: *applied }));
    }

    /// Opens the database of the present generation of keys, and fills it if it is new.
    fn make(self: Arc<Self>, replica: Arc<dyn Replica>, keyring: Arc<Keyring>) -> Making {
        let (done, made) = oneshot::channel();
        let env = self.env.clone();
        env.spawn(Box::pin(async move {
            // Whoever waits for it may have given up.
            let _ = done.send(self.open(&replica, keyring).await);
        }));
        made
    }

    async fn open(&self, replica: &Arc<dyn Replica>, keyring: Arc<Keyring>) -> Result<Following, String> {
        let node = replica.status().node;
        let (generation, key) = keyring.for_search(self.env.wall(), &node.0.to_be_bytes());
        // Each generation has a folder of its own, since that of the last one is in use.
        let (root, dir) = (self.dir.clone(), self.dir.join(generation.to_string()));
        let owner = format!("node {node}");
        let open = move || {
            for entry in fs::read_dir(&root).into_iter().flatten().flatten() {
                // What another generation left behind may still be read: its open file lives on.
                if entry.path() != dir {
                    let _ = fs::remove_dir_all(entry.path());
                }
            }
            fs::create_dir_all(&dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
            let opened = Database::open(&dir, &key, &owner).and_then(|database| Ok((database.mark()?, database)));
            opened.map_err(|error| format!("cannot open the search database in {}: {error}", dir.display()))
        };
        let (mark, database) = blocking(self.env.as_ref(), open).await.ok_or("the node is shutting down")??;
        let database = Arc::new(database);
        let following = |applied| Following { database: database.clone(), generation, applied };
        let Some(mark) = mark else {
            let (new, replica) = (database.clone(), replica.clone());
            let work = move || catch_up(&new, replica.view().as_ref(), replica.status().applied, &keyring, LogIndex(0));
            return Ok(following(blocking(self.env.as_ref(), work).await.ok_or("the node is shutting down")??));
        };
        // After a crash the replica reads the end of its log again.
        let reached = replica.wait(Freshness::AtLeast(mark.applied)).await.is_ok();
        let remembered = remembered_digest(replica.view().as_ref(), mark.applied).map_err(|error| error.to_string())?;
        if !reached || remembered.is_some_and(|(_, digest)| digest != mark.digest) {
            database.forget().map_err(|error| error.to_string())?;
            return Err("the search database was built from a different catalog and will be rebuilt".to_owned());
        }
        Ok(following(mark.applied))
    }
}

/// Answers searches with a [`SearchDatabase`].
pub struct Answers(pub Arc<SearchDatabase>);

impl Search for Answers {
    fn find(&self, find: Find, at_least: LogIndex) -> BoxFuture<'static, Result<FoundPage, RequestError>> {
        let this = self.0.clone();
        Box::pin(async move {
            // Keys that were withdrawn withdraw names, too.
            let keyring = this.keys.to_read()?;
            let database = this.ready(at_least).await?;
            let place = timeout(this.env.as_ref(), PATIENCE, this.places.clone().acquire_owned()).await;
            let busy = || {
                RequestError::new(
                    Class::Exhausted,
                    ErrorCode::Overloaded,
                    "too many searches are running on this node; try another node",
                )
            };
            let place = place.and_then(Result::ok).ok_or_else(busy)?;
            let replica = this.replica.borrow().clone();
            let (env, keys) = (this.env.clone(), this.keys.clone());
            let stopping = || {
                RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down; try another node")
            };
            let work = move || {
                let _place = place;
                let searching = Searching { find: &find, keys: &keys, replica: replica.as_deref() };
                let turn_back = |(time, replica): (_, &Arc<dyn Replica>)| {
                    this.past.get(&database, (replica.view().as_ref(), &keyring), &find.tenant, time)
                };
                let past = find
                    .freshness
                    .as_of()
                    .map(|time| Ok((time, replica.as_ref().ok_or("the node is starting")?)).and_then(turn_back));
                let past = past.transpose().map_err(|why| {
                    RequestError::new(
                        Class::Retry,
                        ErrorCode::SearchFailed,
                        format!("cannot run a point-in-time search on this node: {why}; try another node"),
                    )
                })?;
                let database = past.as_ref().map_or(&*database, |past| &past.database);
                database.read(|connection| searching.page(connection)).map_err(fault)
            };
            blocking(env.as_ref(), work).await.ok_or_else(stopping)?
        })
    }
}

fn fault(error: Error) -> RequestError {
    match error {
        Error::Key(_) | Error::Question(_) => {
            RequestError::new(Class::Reject, ErrorCode::InvalidArgument, error.to_string())
        }
        // It is looked into when it is written to next.
        Error::Database(error) => {
            let text = format!("cannot query the search database on this node: {error}; try another node");
            RequestError::new(Class::Retry, ErrorCode::SearchFailed, text)
        }
    }
}
