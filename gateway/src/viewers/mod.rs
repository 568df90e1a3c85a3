//! Serves viewers that request the frames of a series one at a time, without a request to the cluster
//! for each of them.
//!
//! A *session* belongs to one user and one study. It renews a *lease* on the outgoing view in the
//! background, lists each series that is being viewed, and reads the next instances or frames ahead.
//!
//! # Invariants
//!
//! - A lease ends [`VIEW_LEASE_MILLIS`] after its view was requested, and a node waits longer than
//!   that before it acknowledges a rejection or a removal. A request therefore sees every
//!   acknowledged one. The other parts of the view do not affect pixel data.
//! - A listed record replaces a lookup only if the lease shows that the study has not changed since
//!   the listing, and if a lookup has authorized and audited a read within the duration of a lease.
//! - A buffer is used only for the version from which it was read.
//! - Buffers use only the spare memory of their peer, and are dropped when their series has had no
//!   authorized request for [`IDLE_TIME_MAX`].

mod prediction;
mod series;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_client::Client;
use pacsvault_coordinator::isolation::check_available;
use pacsvault_dicom::tags;
use pacsvault_imaging::open::outgoing::OutgoingView;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, ObjectKey, Tenant, Uid},
    limits::VIEW_LEASE_MILLIS,
};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::{
    peer::{Freshness, ListScope, RequestError},
    trace_context::{Actor, current_actor},
};
use parking_lot::Mutex;

pub use self::series::Buffer;
use self::series::{Series, spare_memory, spawn};
use crate::{instance_index::Entry, listing};

const SESSIONS_MAX: usize = 256;
/// The most series of one session that are read ahead.
const SERIES_MAX: usize = 16;
/// How long an unused session or series is kept.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);
/// How long the lease of an unused session is renewed. A viewer parses the metadata in this time.
const RENEWAL_TIME_MAX: Duration = Duration::from_secs(2);
const LEASE_DURATION: Duration = Duration::from_millis(VIEW_LEASE_MILLIS);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(VIEW_LEASE_MILLIS / 2);

/// The sessions of all viewers.
#[derive(Default)]
pub struct Viewers {
    sessions: Mutex<Vec<Arc<Session>>>,
}

/// An instance that the current user may read.
pub struct VisibleInstance {
    pub version: CommittedVersion,
    /// The stored file, if it has been read ahead.
    pub buffer: Option<Buffer>,
}

#[derive(PartialEq, Eq)]
struct SessionId {
    study: Uid,
    tenant: Tenant,
    actor: Option<Arc<Actor>>,
}

struct Session {
    id: SessionId,
    client: Client,
    state: Mutex<State>,
}

struct State {
    used_at: Instant,
    /// The start of the last successful lookup.
    looked_up_at: Option<Instant>,
    lease: Option<(OutgoingView, Reservation)>,
    is_renewing: bool,
    series: BTreeMap<Uid, Series>,
}

impl Viewers {
    /// Prepares for the frame requests that follow the metadata of the visible `instances`, and reads
    /// the first image ahead.
    pub fn open_study(&self, client: &Client, instances: &[CommittedVersion], view: &OutgoingView) {
        let first = instances.iter().min_by_key(|version| {
            [tags::SERIES_NUMBER, tags::INSTANCE_NUMBER].map(|tag| series::number(version, tag))
        });
        // A client that requests the metadata of each instance is not about to display them.
        if let Some(first) = first.filter(|_| instances.len() > 1)
            && let Some(uid) = first.commit.key.series()
            && let Some(session) = self.lease(client, &first.commit.key, view)
        {
            let mut state = session.state.lock();
            state
                .series_mut(uid)
                .read_instances(client, vec![first.clone()]);
        }
    }

    /// Authorizes a read of the pixel data of an instance. Returns `None` if it is hidden.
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
        let started_at = Instant::now();
        let leased = self.find(&id).and_then(|session| session.leased(key));
        let is_listed = matches!(leased, Some((_, Some(_))));
        let version = match leased {
            Some((_, Some(version))) => version,
            Some((freshness, None)) => client.lookup_with_freshness(key, None, freshness).await?,
            None => {
                let (version, view) = listing::instance_with_view(client, key, &id.study).await?;
                if view.hides(&version) {
                    return Ok(None);
                }
                self.lease(client, key, &view);
                // The first lookup may have run before the replica caught up with the leader.
                client.lookup(key, Some(version.version)).await?
            }
        };
        check_available(client.coordinator(), std::slice::from_ref(&version)).await?;
        let pending = self.find(&id).and_then(|session| {
            if !is_listed {
                session.state.lock().looked_up_at = Some(started_at);
            }
            session.advance(&version)
        });
        let buffer = series::wait(pending).await;
        Ok(Some(VisibleInstance { version, buffer }))
    }

    /// Returns the frame with the zero-based `index` if it has been read ahead, and reads its neighbors.
    /// `version` must come from [`Self::resolve`].
    pub async fn frame(
        &self,
        version: &CommittedVersion,
        entry: &Entry,
        index: usize,
    ) -> Option<Buffer> {
        let key = &version.commit.key;
        let session = self.find(&SessionId::of(key)?)?;
        let pending = {
            let mut state = session.state.lock();
            let series = state.series.get_mut(key.series()?)?;
            series.advance_frame(&session.client, version, entry, index)
        };
        series::wait(pending).await
    }

    /// Drops the unused sessions and series with their buffers. Call this regularly.
    pub fn expire(&self) {
        self.sessions.lock().retain(|session| {
            let mut state = session.state.lock();
            state
                .series
                .retain(|_, series| series.used_at.elapsed() < IDLE_TIME_MAX);
            state.used_at.elapsed() < IDLE_TIME_MAX
        });
    }

    /// Starts or extends the session for the study of `key`, whose `view` the user has just received.
    fn lease(&self, client: &Client, key: &ObjectKey, view: &OutgoingView) -> Option<Arc<Session>> {
        let session = self.find_or_start(client, SessionId::of(key)?)?;
        session.state.lock().set_lease(view);
        session.record_use();
        Some(session)
    }

    fn find(&self, id: &SessionId) -> Option<Arc<Session>> {
        let sessions = self.sessions.lock();
        sessions.iter().find(|session| session.id == *id).cloned()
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
            state: Mutex::new(State {
                used_at: Instant::now(),
                looked_up_at: None,
                lease: None,
                is_renewing: false,
                series: BTreeMap::new(),
            }),
        });
        sessions.push(session.clone());
        Some(session)
    }
}

impl SessionId {
    fn of(key: &ObjectKey) -> Option<Self> {
        Some(Self {
            study: key.study()?.clone(),
            tenant: key.tenant.clone(),
            actor: current_actor(),
        })
    }
}

impl State {
    fn series_mut(&mut self, uid: &Uid) -> &mut Series {
        if self.series.len() == SERIES_MAX && !self.series.contains_key(uid) {
            let oldest = self.series.values().map(|series| series.used_at).min();
            self.series
                .retain(|_, series| Some(series.used_at) != oldest);
        }
        self.series.entry(uid.clone()).or_insert_with(Series::new)
    }

    /// Replaces the lease, unless it is newer than `view`.
    fn set_lease(&mut self, view: &OutgoingView) {
        let lease = self.lease.as_ref();
        if lease.is_none_or(|(leased, _)| leased.requested_at < view.requested_at) {
            let memory = spare_memory(listing::view_memory_bytes(view));
            self.lease = memory.map(|memory| (view.clone(), memory));
        }
    }
}

impl Session {
    /// If the lease is valid and does not hide `key`, returns the freshness that a lookup needs, and
    /// the record if no lookup is needed.
    fn leased(&self, key: &ObjectKey) -> Option<(Freshness, Option<CommittedVersion>)> {
        let state = self.state.lock();
        let (view, _) = state.lease.as_ref()?;
        if view.covered_index == LogIndex(0)
            || !view.is_current()
            || view.hidden.contains(key.instance()?)
        {
            return None;
        }
        let freshness = Freshness::AtLeast(view.covered_index);
        let is_authorized = state
            .looked_up_at
            .is_some_and(|time| time.elapsed() < LEASE_DURATION);
        let includes_own_writes = self
            .client
            .coordinator()
            .required_freshness(Some(key), freshness)
            == freshness;
        let series = state
            .series
            .get(key.series()?)
            .filter(|_| is_authorized && includes_own_writes);
        let listed = series.and_then(|series| series.record(key, view));
        Some((freshness, listed.cloned()))
    }

    fn record_use(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.used_at = Instant::now();
        if !std::mem::replace(&mut state.is_renewing, true) {
            spawn(self.clone().renew_lease());
        }
    }

    /// Records an authorized request, starts the work that prepares the next ones, and returns the
    /// read of `version` if there is one.
    fn advance(self: Arc<Self>, version: &CommittedVersion) -> Option<series::PendingRead> {
        self.record_use();
        let uid = version.commit.key.series()?;
        let state = &mut *self.state.lock();
        let view = state.lease.as_ref().map(|(view, _)| view.clone());
        let series = state.series_mut(uid);
        let pending = series.advance(&self.client, version);
        if let Some(view) = &view
            && series.begin_listing(view)
        {
            spawn(self.clone().list_series(uid.clone(), view.covered_index));
        }
        pending
    }

    /// Renews the lease until the session is idle or a renewal fails.
    async fn renew_lease(self: Arc<Self>) {
        loop {
            let lease_age = self
                .state
                .lock()
                .lease
                .as_ref()
                .map(|(view, _)| view.requested_at.elapsed());
            tokio::time::sleep(RENEWAL_INTERVAL.saturating_sub(lease_age.unwrap_or_default()))
                .await;
            let view = listing::study_view(&self.client, &self.id.tenant, &self.id.study).await;
            let mut state = self.state.lock();
            match &view {
                Ok(view) => state.set_lease(view),
                Err(_) => state.lease = None,
            }
            if view.is_err() || state.used_at.elapsed() >= RENEWAL_TIME_MAX {
                state.is_renewing = false;
                return;
            }
        }
    }

    /// If the listing fails, the series is not read ahead.
    async fn list_series(self: Arc<Self>, uid: Uid, index: LogIndex) {
        let scope = ListScope::Series(self.id.study.clone(), uid.clone());
        let listed = listing::recent_instances(&self.client, &self.id.tenant, scope, index).await;
        if let (Ok(versions), Some(series)) = (listed, self.state.lock().series.get_mut(&uid)) {
            series.set_listing(versions, index);
        }
    }
}
