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

use crate::{error::Error, trust::tls_config};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A call fails if its node has been silent for this long and then does not answer a ping within
/// [`PING_TIMEOUT`]. A call has no deadline, because a file can have any size.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// No attempt starts later than this after the first failure.
const RETRY_WINDOW: Duration = Duration::from_secs(60);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);

/// The settings of a [`Client`](crate::Client).
#[derive(Clone, Default)]
pub struct Config {
    /// The addresses of some nodes, as `HOST:PORT`. List one in each site.
    pub endpoints: Vec<String>,
    /// The site in which the application runs. The client prefers its nodes.
    pub site: Option<String>,
    /// The cluster's CA certificates.
    pub ca_pem: Vec<u8>,
    /// A certificate with the role `gateway` or `operator`.
    pub certificate_pem: Vec<u8>,
    /// The private key of that certificate.
    pub key_pem: Vec<u8>,
}

pub type Stub = DicomServiceClient<Channel>;

pub struct Nodes {
    pub config: Config,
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
}

impl Nodes {
    pub fn new(config: Config) -> Result<Self, Error> {
        if config.endpoints.is_empty() {
            return Err(Error::Config("there are no endpoints".to_owned()));
        }
        let tls = tls_config(&config.ca_pem, &config.certificate_pem, &config.key_pem)
            .map_err(|error| Error::Config(error.to_string()))?;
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
            self.state().next_discovery_at = now + CONNECT_TIMEOUT;
            if let Ok(Ok(())) = timeout(CONNECT_TIMEOUT, self.discover()).await {
                self.state().next_discovery_at = now + DISCOVERY_INTERVAL;
            }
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
        if !error.is_transient() || failing_for > RETRY_WINDOW {
            return Err(error);
        }
        self.state()
            .stubs
            .sort_by_key(|(other, _)| other == address);
        sleep((failing_for / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
        Ok(())
    }

    async fn discover(&self) -> Result<(), Error> {
        let stubs = self.state().stubs.clone();
        let requests = stubs.into_iter().map(|(address, mut stub)| {
            Box::pin(async move {
                stub.list_nodes(ListNodesRequest {})
                    .await
                    .map(|response| (address, response.into_inner().nodes))
            })
        });
        let ((responder, nodes), _) = futures::future::select_ok(requests).await?;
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
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT);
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
