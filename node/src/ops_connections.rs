//! Limits the connections of the operations endpoint.
//!
//! A new connection is never rejected, because it may be a health probe. At the limit, the oldest
//! connection of the address that has the most is closed instead. A client that opens many
//! connections therefore evicts only its own. An IPv6 /64 network counts as one address.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
};

use pacsvault_ports::client_network::client_network;
use tokio::task::AbortHandle;

/// The maximum number of open connections. It allows for probes and a few metrics scrapers, and
/// bounds the file descriptors that they take from storage.
const CONNECTIONS_MAX: usize = 256;

/// The tasks that serve the open connections, oldest first.
#[derive(Default)]
pub(crate) struct Connections(VecDeque<(IpAddr, AbortHandle)>);

impl Connections {
    /// Runs `serve`, which serves a connection from `address`.
    pub(crate) fn spawn(
        &mut self,
        address: IpAddr,
        serve: impl Future<Output = ()> + Send + 'static,
    ) {
        self.0.retain(|(_, task)| !task.is_finished());
        if self.0.len() >= CONNECTIONS_MAX
            && let Some(index) = self.oldest_of_busiest_address()
            && let Some((_, task)) = self.0.remove(index)
        {
            task.abort();
        }
        self.0
            .push_back((client_network(address), tokio::spawn(serve).abort_handle()));
    }

    fn oldest_of_busiest_address(&self) -> Option<usize> {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (address, _) in &self.0 {
            *counts.entry(*address).or_default() += 1;
        }
        let (busiest, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        self.0.iter().position(|(address, _)| *address == busiest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An attacker opens idle connections, so that health probes fail and the node is restarted.
    #[tokio::test]
    async fn connection_flood_evicts_only_its_own_connections() {
        let probe = IpAddr::from([192, 0, 2, 1]);
        let mut connections = Connections::default();
        for _ in 0..2 {
            connections.spawn(probe, std::future::pending());
            for host in (0_u16..).take(CONNECTIONS_MAX) {
                let attacker = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, host]);
                connections.spawn(attacker, std::future::pending());
            }
        }
        let addresses = connections.0.iter().map(|(address, _)| *address);
        assert_eq!(addresses.len(), CONNECTIONS_MAX);
        assert_eq!(addresses.filter(|address| *address == probe).count(), 2);
    }
}
