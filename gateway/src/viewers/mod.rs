//! Serves viewers that request the images of a series one at a time, without a round trip between
//! sites for each request.
//!
//! A *session* belongs to one user and one series. It reads the next instances ahead, and renews a
//! *lease* on the outgoing view of the study in the background.
//!
//! # Invariants
//!
//! - Every request looks up its instance, which authorizes and audits it. A buffered file is used
//!   only for the version that this lookup returns.
//! - A lease ends [`VIEW_LEASE_MILLIS`] after its view was requested, and a node waits longer than
//!   that before it acknowledges a rejection or an erasure. A request therefore sees every
//!   acknowledged one. The other parts of the view do not affect pixel data.
//! - Buffers use only the spare memory of their peer, and are dropped when their session has had no
//!   authorized request for [`IDLE_TIME_MAX`].

mod prediction;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::TryStreamExt;
use pacsvault_client::{Client, read::ContentStream};
use pacsvault_coordinator::{Download, ReadSequence, isolation::check_available};
use pacsvault_dicom::{attribute_value, tags};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, ObjectKey, Tenant, Uid},
    limits::VIEW_LEASE_MILLIS,
};
use pacsvault_net::budget::{self, Account, Reservation};
use pacsvault_ports::{
    peer::{Freshness, ListScope, RequestError},
    trace_context::{Actor, TraceContext, current_actor},
};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use self::prediction::{Predictor, RADIUS};
use crate::{
    listing::{self, Intent},
    retrieval,
};

const SESSIONS_MAX: usize = 256;
/// How long an unused session is kept.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);
/// The number of instances that a viewer must request before its series is read ahead.
const WARM_UP_INSTANCES: usize = 3;
/// The number of instances that are remembered while the series is being listed.
const EARLY_REQUESTS_MAX: usize = 2 * RADIUS;
/// The number of files that one session buffers. It exceeds the predictions for one request.
const FILES_MAX: usize = 2 * RADIUS + 8;
/// The size of the largest instance that is read ahead.
const FILE_BYTES_MAX: u64 = 2 << 20;
const LEASE_DURATION: Duration = Duration::from_millis(VIEW_LEASE_MILLIS);
const RENEWAL_AGE: Duration = Duration::from_millis(VIEW_LEASE_MILLIS / 4);

/// The sessions of all viewers.
#[derive(Default)]
pub struct Viewers {
    sessions: Mutex<Vec<Arc<Session>>>,
}

/// An instance that the current user may see.
pub struct VisibleInstance {
    pub version: CommittedVersion,
    /// The stored file, if it has been read ahead.
    pub file: Option<Bytes>,
}

#[derive(Clone, PartialEq, Eq)]
struct SessionId {
    series: Uid,
    study: Uid,
    tenant: Tenant,
    actor: Option<Arc<Actor>>,
}

struct Session {
    id: SessionId,
    client: Client,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    used_at: Option<Instant>,
    /// The first distinct instances that were requested.
    early_requests: Vec<ObjectKey>,
    series: Option<Series>,
    lease: Option<Lease>,
    is_renewing: bool,
}

struct Lease {
    requested_at: Instant,
    /// The log index that a replica must have applied to serve a lookup under this lease.
    index: LogIndex,
    hidden: BTreeSet<Uid>,
    _memory: Reservation,
}

/// The listing of a series, and the instances that have been read ahead.
struct Series {
    versions: Vec<CommittedVersion>,
    predictor: Predictor,
    files: VecDeque<PendingFile>,
    _memory: Reservation,
}

/// A read in the background, which is canceled when this value is dropped.
struct PendingFile {
    position: usize,
    task: JoinHandle<Option<Bytes>>,
}

impl Viewers {
    /// Looks up an instance whose pixel data is requested. Returns `None` if it is hidden.
    ///
    /// # Errors
    ///
    /// Fails if the instance does not exist, access is denied, or a request to the cluster fails.
    pub async fn resolve(
        &self,
        client: &Client,
        key: &ObjectKey,
    ) -> Result<Option<VisibleInstance>, RequestError> {
        let Some(id) = SessionId::of(key) else {
            return Ok(None);
        };
        let leased_index = self
            .sessions
            .lock()
            .iter()
            .find(|session| session.id == id)
            .and_then(|session| session.leased_index(key));
        let mut version = if let Some(index) = leased_index {
            client
                .lookup_with_freshness(key, None, Freshness::AtLeast(index))
                .await?
        } else {
            let (version, view) = listing::instance_with_view(client, key, &id.study).await?;
            if view.hides(&version) {
                return Ok(None);
            }
            version
        };
        check_available(client.coordinator(), std::slice::from_ref(&version)).await?;
        let session = self.find_or_start(client, id);
        let mut file = None;
        if let Some(mut pending) = session.and_then(|session| session.advance(&version)) {
            if leased_index.is_none() {
                // The first lookup may have run before the replica caught up with the leader.
                version = client.lookup(key, Some(version.version)).await?;
            }
            // After a failure, the caller reads the instance itself and reports the cause.
            file = (&mut pending.task).await.ok().flatten();
        }
        Ok(Some(VisibleInstance { version, file }))
    }

    /// Drops the unused sessions with their files. Call this regularly.
    pub fn expire(&self) {
        let is_recent = |time: Instant| time.elapsed() < IDLE_TIME_MAX;
        self.sessions
            .lock()
            .retain(|session| session.state.lock().used_at.is_none_or(is_recent));
    }

    fn find_or_start(&self, client: &Client, id: SessionId) -> Option<Arc<Session>> {
        let mut sessions = self.sessions.lock();
        if let Some(session) = sessions.iter().find(|session| session.id == id) {
            return Some(session.clone());
        }
        // One user must not take the sessions of all others.
        let own = sessions.iter().filter(|other| other.id.actor == id.actor);
        if own.count() >= SESSIONS_MAX - sessions.len() {
            return None;
        }
        let session = Arc::new(Session {
            id,
            client: client.clone(),
            state: Mutex::default(),
        });
        sessions.push(session.clone());
        Some(session)
    }
}

impl SessionId {
    fn of(key: &ObjectKey) -> Option<Self> {
        Some(Self {
            series: key.series()?.clone(),
            study: key.study()?.clone(),
            tenant: key.tenant.clone(),
            actor: current_actor(),
        })
    }
}

impl Session {
    /// Returns the log index of the lease, if it is valid and does not hide `key`.
    fn leased_index(&self, key: &ObjectKey) -> Option<LogIndex> {
        let state = self.state.lock();
        let lease = state.lease.as_ref()?;
        // A view has no index if the study has versions in the trash.
        let is_valid = lease.index > LogIndex(0) && lease.requested_at.elapsed() < LEASE_DURATION;
        (is_valid && !lease.hidden.contains(key.instance()?)).then_some(lease.index)
    }

    /// Records an authorized request, starts the work that prepares the next ones, and returns the
    /// read of `version` if there is one.
    fn advance(self: Arc<Self>, version: &CommittedVersion) -> Option<PendingFile> {
        let mut state = self.state.lock();
        let is_repeated = state.used_at.replace(Instant::now()).is_some();
        let lease = state.lease.as_ref();
        let is_due = lease.is_none_or(|lease| lease.requested_at.elapsed() >= RENEWAL_AGE);
        if is_repeated && is_due && !state.is_renewing {
            state.is_renewing = true;
            spawn(budget::current_peer(), self.clone().renew_lease());
        }
        if let Some(series) = &mut state.series {
            return series.advance(&self.client, version);
        }
        let key = &version.commit.key;
        if version.commit.size_bytes <= FILE_BYTES_MAX
            && state.early_requests.len() < EARLY_REQUESTS_MAX
            && !state.early_requests.contains(key)
        {
            state.early_requests.push(key.clone());
            if state.early_requests.len() == WARM_UP_INSTANCES {
                spawn(budget::current_peer(), self.clone().list_series());
            }
        }
        None
    }

    async fn renew_lease(self: Arc<Self>) {
        let requested_at = Instant::now();
        let view = listing::request_view(
            &self.client,
            &self.id.tenant,
            &self.id.study,
            Intent::Inspect,
        )
        .await;
        let mut state = self.state.lock();
        state.is_renewing = false;
        state.lease = view.ok().and_then(|(view, index)| {
            Some(Lease {
                _memory: spare_memory(listing::view_memory_bytes(&view))?,
                requested_at,
                index,
                hidden: view.hidden.clone(),
            })
        });
    }

    /// If the listing fails, the session does not read ahead.
    async fn list_series(self: Arc<Self>) {
        let scope = ListScope::Series(self.id.study.clone(), self.id.series.clone());
        let listed = listing::recent_instances(&self.client, &self.id.tenant, scope).await;
        let mut state = self.state.lock();
        let series = listed
            .ok()
            .and_then(|versions| Series::new(versions, &state.early_requests));
        state.series = series;
    }
}

impl Series {
    fn new(versions: Vec<CommittedVersion>, requested: &[ObjectKey]) -> Option<Self> {
        let memory = spare_memory(listing::memory_bytes(&versions))?;
        let number_of = |version: &CommittedVersion| {
            let text = attribute_value(version.attributes(), tags::INSTANCE_NUMBER);
            text.trim().parse().unwrap_or(0)
        };
        let numbers: Vec<i64> = versions.iter().map(number_of).collect();
        let mut predictor = Predictor::new(&numbers);
        for position in requested
            .iter()
            .filter_map(|key| position_of(&versions, key))
        {
            predictor.remember(position);
        }
        Some(Self {
            versions,
            predictor,
            files: VecDeque::new(),
            _memory: memory,
        })
    }

    fn advance(&mut self, client: &Client, requested: &CommittedVersion) -> Option<PendingFile> {
        let position = position_of(&self.versions, &requested.commit.key)?;
        let index = self.files.iter().position(|file| file.position == position);
        let file = index.and_then(|index| self.files.remove(index));
        let predicted = self.predictor.advance(position);
        self.read_ahead(client, predicted);
        let listed = &self.versions[position];
        file.filter(|_| {
            listed.version == requested.version
                && listed.commit.content_id == requested.commit.content_id
        })
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "only the pixel data of visible instances is served"
    )]
    fn read_ahead(&mut self, client: &Client, mut positions: Vec<usize>) {
        positions.retain(|position| self.versions[*position].commit.size_bytes <= FILE_BYTES_MAX);
        self.files
            .truncate(FILES_MAX.saturating_sub(positions.len()));
        let mut versions = Vec::new();
        let mut reads = Vec::new();
        for position in positions {
            let version = &self.versions[position];
            if let Some(memory) = spare_memory(version.commit.size_bytes) {
                versions.push(version.clone());
                reads.push((position, memory));
            }
        }
        // These downloads need no lookup, because the request that receives a file makes one.
        let mut downloads =
            (!versions.is_empty()).then(|| ReadSequence::new(client.coordinator(), versions));
        for (position, memory) in reads {
            let download = downloads
                .as_mut()
                .and_then(|downloads| downloads.next()?.ok());
            let version = self.versions[position].clone();
            let account = Account::for_peer(budget::current_peer().owner().clone());
            self.files.push_front(PendingFile {
                position,
                task: spawn(
                    account,
                    read_file(client.clone(), version, download, memory),
                ),
            });
        }
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn position_of(versions: &[CommittedVersion], key: &ObjectKey) -> Option<usize> {
    versions
        .iter()
        .position(|version| version.commit.key.instance() == key.instance())
}

#[expect(
    clippy::disallowed_methods,
    reason = "only the pixel data of visible instances is served"
)]
async fn read_file(
    client: Client,
    version: CommittedVersion,
    download: Option<Download>,
    memory: Reservation,
) -> Option<Bytes> {
    let mut chunks = match download {
        Some(download) => ContentStream::from(download),
        None => retrieval::open(&client, &version, 0, None)
            .await
            .ok()?
            .into_original(),
    };
    // A chunk can keep a larger buffer alive, so the content is copied.
    let mut file = Vec::with_capacity(usize::try_from(version.commit.size_bytes).ok()?);
    while let Some(chunk) = chunks.try_next().await.ok()? {
        file.extend_from_slice(&chunk);
    }
    Some(memory.attach(file.into()))
}

fn spare_memory(bytes: u64) -> Option<Reservation> {
    let mut memory = Reservation::empty();
    memory.try_grow_spare_to(bytes).then_some(memory)
}

/// Runs `task` on behalf of the current user. It can outlive the current request.
fn spawn<T: Send + 'static>(
    account: Account,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let trace = TraceContext::default().with_actor(current_actor().as_deref().cloned());
    tokio::spawn(account.scope(trace.attach(task)))
}
