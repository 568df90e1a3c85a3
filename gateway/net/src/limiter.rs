//! Limits the connections that have not yet authenticated or requested an association.
//!
//! **Invariants.** Each listener has at most `PENDING_MAX` pending connections, and each of them stays pending
//! for at most [`PENDING_TIMEOUT`]. A new connection is never rejected. Instead, the limiter closes the oldest
//! pending connection of the address that has the most, so a client that opens many connections evicts its own.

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

/// The limit per listener. Three listeners and 256 associations fit within the usual limit of 1,024 file descriptors.
const PENDING_MAX: usize = 192;
/// How long a connection may remain pending (`SPEC: PS3.8 §9.1.4`, ARTIM).
pub const PENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The pending connections of each address, oldest first. Sending admits a connection; dropping the sender evicts it.
type Waiting = HashMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>;

/// A listener that limits its pending connections.
pub struct PreAuthLimiter {
    listener: TcpListener,
    waiting: Arc<Mutex<Waiting>>,
    count: u64,
}

/// A connection that has been accepted but not yet admitted.
pub struct PendingConnection {
    /// The address of the peer.
    pub from: SocketAddr,
    /// Admits this connection.
    pub admission: AdmissionHandle,
    admitted: oneshot::Receiver<()>,
}

/// Exempts one connection from the limit after it has authenticated.
#[derive(Clone)]
pub struct AdmissionHandle {
    waiting: Arc<Mutex<Waiting>>,
    address: IpAddr,
    number: u64,
}

fn lock(waiting: &Mutex<Waiting>) -> MutexGuard<'_, Waiting> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PreAuthLimiter {
    /// Creates a limiter for the connections of `listener`.
    pub fn new(listener: TcpListener) -> Self {
        Self { listener, waiting: Arc::default(), count: 0 }
    }

    /// Accepts the next connection. This method is cancellation safe.
    pub async fn accept(&mut self) -> (TcpStream, PendingConnection) {
        // In a burst of connections, let the earlier ones make progress before the later ones evict them.
        tokio::task::yield_now().await;
        let (stream, from) = loop {
            match self.listener.accept().await {
                Ok(accepted) => break accepted,
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        };
        // Answers are small, and the peer waits for each. A connection that refuses this is broken, which shows soon.
        let _ = stream.set_nodelay(true);
        let mut waiting = lock(&self.waiting);
        waiting.retain(|_, own| {
            own.retain(|_, sender| !sender.is_closed());
            !own.is_empty()
        });
        if waiting.values().map(BTreeMap::len).sum::<usize>() >= PENDING_MAX {
            waiting.values_mut().max_by_key(|own| own.len()).and_then(BTreeMap::pop_first);
        }
        let (sender, admitted) = oneshot::channel();
        self.count += 1;
        waiting.entry(from.ip()).or_default().insert(self.count, sender);
        let admission = AdmissionHandle { waiting: self.waiting.clone(), address: from.ip(), number: self.count };
        (stream, PendingConnection { from, admission, admitted })
    }
}

impl AdmissionHandle {
    /// Admits the connection, so that it is no longer evicted or timed out.
    pub fn admit(&self) {
        if let Some(sender) = lock(&self.waiting).get_mut(&self.address).and_then(|own| own.remove(&self.number)) {
            // It may have ended already.
            let _ = sender.send(());
        }
    }
}

impl PendingConnection {
    /// Runs `work`. Returns `None` if the connection is evicted or times out before it is admitted and `work` ends.
    pub async fn run<T>(self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            Ok(Err(_)) | Err(_) = timeout(PENDING_TIMEOUT, self.admitted) => None,
        }
    }
}
