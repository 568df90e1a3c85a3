//! Limits *pending* connections, which have not yet authenticated or requested an association.
//!
//! # Invariants
//!
//! - Each listener has at most `PENDING_MAX` pending connections, and each of them stays pending
//!   for at most [`PENDING_TIMEOUT`].
//! - A new connection is never rejected. Instead, the limiter closes the oldest pending connection
//!   of the address that has the most, so a client that opens many connections evicts its own.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::timeout,
};

/// The maximum number of pending connections per listener. Three listeners and 256 associations fit
/// within the usual limit of 1,024 file descriptors.
const PENDING_MAX: usize = 192;
/// How long a connection may remain pending (`SPEC: PS3.8 §9.1.4`, ARTIM).
pub const PENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The pending connections of each address, oldest first. Sending admits a connection; dropping the
/// sender evicts it.
type PendingByAddress = HashMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>;

/// A listener that limits its pending connections.
pub struct PreAuthLimiter {
    listener: TcpListener,
    pending: Arc<Mutex<PendingByAddress>>,
    last_connection_id: u64,
}

/// A connection that has been accepted but not yet admitted.
pub struct PendingConnection {
    pub remote_addr: SocketAddr,
    /// Admits this connection.
    pub admission: AdmissionHandle,
    admitted: oneshot::Receiver<()>,
}

/// Exempts one connection from the limit after it has authenticated.
#[derive(Clone)]
pub struct AdmissionHandle {
    pending: Arc<Mutex<PendingByAddress>>,
    address: IpAddr,
    connection_id: u64,
}

fn lock(pending: &Mutex<PendingByAddress>) -> MutexGuard<'_, PendingByAddress> {
    pending.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PreAuthLimiter {
    pub fn new(listener: TcpListener) -> Self {
        Self {
            listener,
            pending: Arc::default(),
            last_connection_id: 0,
        }
    }

    /// Accepts the next connection. This method is cancellation safe.
    pub async fn accept(&mut self) -> (TcpStream, PendingConnection) {
        // In a burst of connections, let the earlier ones make progress before the later ones evict
        // them.
        tokio::task::yield_now().await;
        let (stream, remote_addr) = loop {
            match self.listener.accept().await {
                Ok(accepted) => break accepted,
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        };
        // Responses are small and the peer waits for each one, so disable Nagle's algorithm. If
        // that fails, the connection is broken and the next read reports it.
        let _ = stream.set_nodelay(true);
        let mut pending = lock(&self.pending);
        pending.retain(|_, connections| {
            connections.retain(|_, sender| !sender.is_closed());
            !connections.is_empty()
        });
        if pending.values().map(BTreeMap::len).sum::<usize>() >= PENDING_MAX {
            pending
                .values_mut()
                .max_by_key(|connections| connections.len())
                .and_then(BTreeMap::pop_first);
        }
        let (sender, admitted) = oneshot::channel();
        self.last_connection_id += 1;
        pending
            .entry(remote_addr.ip())
            .or_default()
            .insert(self.last_connection_id, sender);
        let admission = AdmissionHandle {
            pending: self.pending.clone(),
            address: remote_addr.ip(),
            connection_id: self.last_connection_id,
        };
        (
            stream,
            PendingConnection {
                remote_addr,
                admission,
                admitted,
            },
        )
    }
}

impl AdmissionHandle {
    /// Admits the connection, so that it is no longer evicted or timed out.
    pub fn admit(&self) {
        if let Some(sender) = lock(&self.pending)
            .get_mut(&self.address)
            .and_then(|connections| connections.remove(&self.connection_id))
        {
            // The connection may already have closed.
            let _ = sender.send(());
        }
    }
}

impl PendingConnection {
    /// Runs `work`, which serves the connection. Returns `None` and drops `work` if the connection
    /// is evicted or times out while it is still pending.
    pub async fn run<T>(self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            Ok(Err(_)) | Err(_) = timeout(PENDING_TIMEOUT, self.admitted) => None,
        }
    }
}
