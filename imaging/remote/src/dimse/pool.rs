//! Reuses associations between requests.
//!
//! # Invariants
//!
//! - Archives allow few associations, so the pool opens one only if none is idle or after it has
//!   released one. Their number never exceeds the highest number of concurrent requests.
//! - An association is reused only after its last request has received a final response.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_dicom::ae_title::validate_ae_title;
use pacsvault_dimse::connect::Destination;
use pacsvault_ports::task;
use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{contexts::Contexts, session::Session};
use crate::{error::RemoteError, settings::DimseSettings};

/// The idle time after which an association is released, and the interval of that check.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Pool {
    /// How long a request may make no progress.
    pub timeout: Duration,
    destination: Destination,
    idle: Arc<Mutex<Vec<IdleSession>>>,
    /// The task that releases idle associations. It starts on first use, because a pool can be
    /// created outside a runtime.
    expiry_task: OnceLock<JoinSet<()>>,
}

struct IdleSession {
    session: Session,
    since: Instant,
}

impl Pool {
    pub fn new(settings: &DimseSettings) -> Result<Self, RemoteError> {
        validate_ae_title(&settings.called_ae_title).map_err(RemoteError::Settings)?;
        validate_ae_title(&settings.calling_ae_title).map_err(RemoteError::Settings)?;
        let address = &settings.address;
        let has_port = address
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port {
            return Err(RemoteError::Settings(format!(
                "the address {address:?} has no valid port; use the form HOST:PORT"
            )));
        }
        Ok(Self {
            timeout: settings.timeout,
            destination: Destination {
                address: address.clone(),
                called_ae_title: settings.called_ae_title.clone(),
                calling_ae_title: settings.calling_ae_title.clone(),
                tls: settings.tls.client_config()?,
            },
            idle: Arc::default(),
            expiry_task: OnceLock::new(),
        })
    }

    /// Returns an association on which at least `contexts` were proposed.
    pub async fn acquire(&self, contexts: Contexts) -> Result<Session, RemoteError> {
        if let Some(session) = self.take_idle(&contexts) {
            if session.contexts.covers(&contexts) {
                return Ok(session);
            }
            session.release().await;
        }
        Session::open(&self.destination, contexts, self.timeout).await
    }

    pub fn put_back(&self, session: Session) {
        self.idle.lock().push(IdleSession {
            session,
            since: Instant::now(),
        });
        self.expiry_task.get_or_init(|| {
            let idle = self.idle.clone();
            let mut task = JoinSet::new();
            task.spawn(task::service("association expiry", async move {
                loop {
                    sleep(IDLE_TIMEOUT).await;
                    release_older_than(&idle, IDLE_TIMEOUT).await;
                }
            }));
            task
        });
    }

    pub async fn release_idle(&self) {
        release_older_than(&self.idle, Duration::ZERO).await;
    }

    /// Removes an idle association that covers `contexts`, or otherwise the oldest one.
    fn take_idle(&self, contexts: &Contexts) -> Option<Session> {
        let mut idle = self.idle.lock();
        idle.retain(|entry| entry.session.association().is_open());
        if idle.is_empty() {
            return None;
        }
        let index = idle
            .iter()
            .rposition(|entry| entry.session.contexts.covers(contexts));
        Some(idle.remove(index.unwrap_or(0)).session)
    }
}

async fn release_older_than(idle: &Mutex<Vec<IdleSession>>, age: Duration) {
    let expired: Vec<IdleSession> = idle
        .lock()
        .extract_if(.., |entry| entry.since.elapsed() >= age)
        .collect();
    for entry in expired {
        entry.session.release().await;
    }
}
