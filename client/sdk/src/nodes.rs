//! The connections to the nodes, and the order in which they are tried.

use std::{io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use pacsvault_api::{ListNodesRequest, dicom_service_client::DicomServiceClient};
use parking_lot::{Mutex, MutexGuard};
use rustls_pki_types::ServerName;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::{
    builder::Builder,
    error::Error,
    trust::{client_chain, tls_config},
};

/// A node is pinged if it has been silent for this long during a call.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);

pub type Stub = DicomServiceClient<Channel>;

pub struct Nodes {
    pub config: Builder,
    tls: TlsConnector,
    state: Mutex<State>,
}

struct State {
    /// The nodes by address, in order of preference. It always includes the configured endpoints.
    stubs: Vec<(String, Stub)>,
    next_discovery_at: Instant,
}

/// The consecutive failures of one operation.
#[derive(Default)]
pub struct Retries {
    first_failure_at: Option<Instant>,
    tls_failure_count: usize,
    /// Whether the operation cannot be repeated.
    pub is_final: bool,
}

impl Nodes {
    pub fn new(config: Builder) -> Result<Self, Error> {
        if config.endpoints.is_empty() {
            return Err(Error::Config("there are no endpoints".to_owned()));
        }
        let tls = tls_config(&config).map_err(|error| Error::Certificate(error.to_string()))?;
        let state = State {
            stubs: Vec::new(),
            next_discovery_at: Instant::now(),
        };
        let nodes = Self {
            config,
            tls: Arc::new(tls).into(),
            state: Mutex::new(state),
        };
        nodes.set_addresses(Vec::new())?;
        Ok(nodes)
    }

    /// Returns the address and the stub of the node to try next. Refreshes the list if that is due.
    pub async fn preferred(&self) -> (String, Stub) {
        let now = Instant::now();
        if self.state().next_discovery_at <= now {
            self.state().next_discovery_at = now + self.config.connect_timeout;
            // After a failure, the known nodes remain in use.
            let _ = timeout(self.config.connect_timeout, self.discover()).await;
        }
        self.state().stubs[0].clone()
    }

    /// Handles a failed attempt on the node at `address`. Returns the error unless another may follow.
    pub async fn fail_over(
        &self,
        address: &str,
        error: Error,
        retries: &mut Retries,
    ) -> Result<(), Error> {
        let failing_for = retries
            .first_failure_at
            .get_or_insert_with(Instant::now)
            .elapsed();
        if !error.is_transient() {
            return Err(error);
        }
        self.state()
            .stubs
            .sort_by_key(|(other, _)| other == address);
        if error.code().is_none() {
            client_chain(&self.config).map_err(|error| Error::Certificate(error.to_string()))?;
        }
        // One node can have an expired certificate, so all of them are tried.
        let tls_failure = error.tls_failure();
        retries.tls_failure_count = tls_failure
            .as_ref()
            .map_or(0, |_| retries.tls_failure_count + 1);
        if let Some(cause) = tls_failure
            && retries.tls_failure_count >= self.state().stubs.len()
        {
            return Err(Error::Certificate(cause));
        }
        if retries.is_final || failing_for >= self.config.retry_timeout {
            return Err(error);
        }
        sleep((failing_for / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
        Ok(())
    }

    pub async fn discover(&self) -> Result<(), Error> {
        let stubs = self.state().stubs.clone();
        let requests = stubs.into_iter().map(|(address, mut stub)| {
            Box::pin(async move {
                stub.list_nodes(ListNodesRequest {})
                    .await
                    .map(|response| (address, response.into_inner().nodes))
            })
        });
        let ((responder, nodes), _) =
            futures::future::select_ok(requests)
                .await
                .map_err(|status| {
                    let error = Error::from(status);
                    error.tls_failure().map_or(error, Error::Certificate)
                })?;
        self.state().next_discovery_at = Instant::now() + DISCOVERY_INTERVAL;
        // The addresses that the nodes use among themselves may be unreachable from here.
        let (local, remote): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|node| Some(&node.site) == self.config.site.as_ref());
        let addresses = local
            .into_iter()
            .map(|node| node.address)
            .chain([responder])
            .chain(remote.into_iter().map(|node| node.address));
        self.set_addresses(addresses.collect())
    }

    fn set_addresses(&self, discovered: Vec<String>) -> Result<(), Error> {
        let mut state = self.state();
        let mut stubs: Vec<(String, Stub)> = Vec::new();
        for address in discovered.iter().chain(&self.config.endpoints) {
            if stubs.iter().all(|(other, _)| other != address) {
                stubs.push(
                    match state.stubs.iter().find(|(other, _)| other == address) {
                        Some(existing) => existing.clone(),
                        None => (address.clone(), self.connect_lazily(address.clone())?),
                    },
                );
            }
        }
        state.stubs = stubs;
        Ok(())
    }

    fn connect_lazily(&self, address: String) -> Result<Stub, Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()
            .filter(|endpoint| endpoint.uri().port().is_some())
            .ok_or_else(|| Error::Config(format!("{address:?} is not HOST:PORT")))?
            .connect_timeout(self.config.connect_timeout)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(self.config.keep_alive_timeout);
        let tls = self.tls.clone();
        let connector = tower::service_fn(move |_| {
            let tls = tls.clone();
            let socket = TcpStream::connect(address.clone());
            async move {
                let socket = socket.await?;
                socket.set_nodelay(true)?;
                let name = ServerName::from(socket.peer_addr()?.ip());
                io::Result::Ok(TokioIo::new(tls.connect(name, socket).await?))
            }
        });
        Ok(Stub::new(endpoint.connect_with_connector_lazy(connector)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
