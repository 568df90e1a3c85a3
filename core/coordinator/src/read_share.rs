//! Limits the read memory that the downloads of one client can hold or wait for.
//!
//! The read pool serves its waiters in order of arrival, and a stalled download keeps its buffer
//! until it is evicted. Without a limit per client, a client that opens many downloads and reads
//! none of them would delay every other client by one eviction after another. With the limit, the
//! excess downloads wait for their own client's share, and not in the queue of the pool.
//!
//! Work that has no client, such as repair or a command-line download, has no share.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Weak},
};

use pacsvault_model::origin::Principal;
use pacsvault_ports::{client_network::client_network, trace_context::Actor};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    /// The caller of a node's `Archive` service. The client address that it states is unverified.
    Certificate(Principal),
    /// The client of a gateway.
    Network(IpAddr),
}

/// The shares of the clients that have a download in progress.
pub struct ReadShares {
    capacity_kib: u32,
    by_client: Mutex<BTreeMap<Client, Weak<Semaphore>>>,
}

/// The share of one client, in which each permit represents 1 KiB.
#[derive(Clone)]
pub struct ReadShare {
    permits: Arc<Semaphore>,
    capacity_kib: u32,
}

impl ReadShares {
    /// Creates shares of `capacity_kib` each.
    pub fn new(capacity_kib: u32) -> Self {
        Self {
            capacity_kib: capacity_kib.max(1),
            by_client: Mutex::default(),
        }
    }

    /// Returns the share of the client for which `actor` works, if it names one.
    pub fn of(&self, actor: &Actor) -> Option<ReadShare> {
        let client = match &actor.principal {
            Some(principal) => Client::Certificate(principal.clone()),
            None => Client::Network(client_network(actor.client_endpoint.address?)),
        };
        let mut by_client = self.by_client.lock();
        let existing = by_client.get(&client).and_then(Weak::upgrade);
        let permits = existing.unwrap_or_else(|| {
            by_client.retain(|_, permits| permits.strong_count() > 0);
            let permits = Arc::new(Semaphore::new(self.capacity_kib as usize));
            by_client.insert(client, Arc::downgrade(&permits));
            permits
        });
        Some(ReadShare {
            permits,
            capacity_kib: self.capacity_kib,
        })
    }
}

impl ReadShare {
    /// Waits for `kib` permits. An oversized request takes the entire share.
    pub async fn acquire(&self, kib: u32) -> OwnedSemaphorePermit {
        self.permits
            .clone()
            .acquire_many_owned(kib.min(self.capacity_kib))
            .await
            .expect("the semaphore is never closed")
    }

    /// Returns `kib` permits if they are available now.
    pub fn try_acquire(&self, kib: u32) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_many_owned(kib).ok()
    }
}
