//! Limits *pending* connections, which have not yet authenticated or requested an association.
//!
//! # Invariants
//!
//! - Each listener has at most `PENDING_MAX` pending connections, and each of them stays pending
//!   for at most [`PENDING_TIMEOUT`].
//! - A new connection is never rejected. Instead, the limiter closes the oldest pending connection
//!   of the address that has the most, so a client that opens many connections evicts its own.
//! - A connection is admitted only if its address is within its share of the authenticated
//!   connections. Otherwise it is still served, but remains pending.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::timeout,
};

use crate::{
    budget,
    fair::{Grant, Owner},
};

/// The maximum number of pending connections per listener. Three listeners and 256 associations fit
/// within the usual limit of 1,024 file descriptors.
const PENDING_MAX: usize = 192;
/// How long a connection may remain pending (`SPEC: PS3.8 §9.1.4`, ARTIM).
pub const PENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection is closed if its peer accepts no data for this long.
#[cfg(target_os = "linux")]
const SEND_TIMEOUT_MS: u32 = 300_000;
/// The delay after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The pending connections of each address, oldest first. Sending admits a connection; dropping the
/// sender evicts it.
type PendingByAddress = HashMap<Owner, BTreeMap<u64, oneshot::Sender<()>>>;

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
    owner: Owner,
    connection_id: u64,
    /// Counts the connection against the share of its address from its admission until it closes.
    slot: Arc<OnceLock<Grant>>,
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
        #[cfg(target_os = "linux")]
        let _ = rustix::net::sockopt::set_tcp_user_timeout(&stream, SEND_TIMEOUT_MS);
        let owner = Owner::address(remote_addr.ip());
        let mut pending = self.pending.lock();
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
            .entry(owner.clone())
            .or_default()
            .insert(self.last_connection_id, sender);
        let admission = AdmissionHandle {
            pending: self.pending.clone(),
            owner,
            connection_id: self.last_connection_id,
            slot: Arc::default(),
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
    /// Counts the connection against `address`, which a trusted proxy has reported as its client.
    /// Otherwise, one client of the proxy could evict the connections of all others.
    pub fn reassign(&mut self, address: IpAddr) {
        let mut pending = self.pending.lock();
        let sender = pending
            .get_mut(&self.owner)
            .and_then(|connections| connections.remove(&self.connection_id));
        self.owner = Owner::address(address);
        if let Some(sender) = sender {
            let connections = pending.entry(self.owner.clone()).or_default();
            connections.insert(self.connection_id, sender);
        }
    }

    /// Admits the connection, so that it is no longer evicted or timed out. This has no effect
    /// while its address has used its share of the connections.
    pub fn admit(&self) {
        if self.slot.get().is_some() {
            return;
        }
        let Some(slot) = budget::global().connections.try_acquire(&self.owner, 1) else {
            return;
        };
        self.slot.get_or_init(|| slot);
        if let Some(sender) = self
            .pending
            .lock()
            .get_mut(&self.owner)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// An authenticated client keeps opening connections, to use up the file descriptors.
    #[test]
    fn address_beyond_its_share_of_connections_remains_pending() {
        let connect = |host: u8| {
            let handle = AdmissionHandle {
                pending: Arc::default(),
                owner: Owner::address(IpAddr::from([192, 0, 2, host])),
                connection_id: 1,
                slot: Arc::default(),
            };
            handle.admit();
            handle.slot.get().is_some().then_some(handle)
        };
        let capacity = budget::global().connections.shares().capacity;
        let admitted: Vec<_> = std::iter::from_fn(|| connect(1)).collect();
        assert_eq!(admitted.len() as u64, capacity / 2);
        assert!(connect(2).is_some());
        drop(admitted);
        assert!(connect(1).is_some());
    }
}
