//! The process state that all endpoints share: the cluster client, the configuration, the instance
//! index and the shutdown signal.

use std::{
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::{Duration, Instant},
};

use pacsvault_client::{
    Client, PutOutput,
    gateway::{self, GatewayMonitor},
};
use pacsvault_dicom::Header;
pub use pacsvault_dicom::attribute_value;
use pacsvault_model::{catalog::command::Attribute, ids::Tenant, limits::LIST_ROWS_MAX, wire::v1};
use pacsvault_net::budget;
use pacsvault_ports::peer::{Find, FindLevel, Freshness, RequestError, Warning};
use tokio::sync::watch;

use crate::{
    config::{Config, Peer},
    instance_index::InstanceIndex,
    overload::OverloadDetector,
    viewers::Viewers,
};

/// How long an upload waits for its preliminary access check.
const ACCESS_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a gateway toward its exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Serving,
    /// The gateway reports that it is not ready, but still accepts connections.
    ShutdownDelay,
    /// The listeners are closed, and open connections finish their work.
    Draining,
}

/// The shared state of one gateway process.
pub struct Gateway {
    pub client: Client,
    pub index: InstanceIndex,
    pub(crate) viewers: Viewers,
    pub monitor: Arc<GatewayMonitor>,
    /// The latest result of [`crate::file_checks`].
    pub file_warnings: watch::Sender<Vec<Warning>>,
    config: RwLock<Arc<Config>>,
    pub(crate) phase: watch::Sender<Phase>,
}

impl Gateway {
    pub fn new(client: Client, config: Config) -> Arc<Self> {
        let index = InstanceIndex::new(client.clone());
        let (file_warnings, latest_warnings) = watch::channel(Vec::new());
        let overload = Mutex::new(OverloadDetector::default());
        let monitor = gateway::monitor(&client, config.instance(), move || {
            let mut warnings: Vec<Warning> = latest_warnings.borrow().clone();
            let mut detector = overload.lock().unwrap_or_else(PoisonError::into_inner);
            warnings.extend(detector.observe(budget::exhaustion_count(), Instant::now()));
            warnings
        });
        prefetch_peer_addresses(&config);
        let config = RwLock::new(Arc::new(config));
        Arc::new(Self {
            client,
            index,
            viewers: Viewers::default(),
            monitor,
            file_warnings,
            config,
            phase: watch::Sender::new(Phase::Serving),
        })
    }

    /// Returns a snapshot of the current configuration.
    pub fn config(&self) -> Arc<Config> {
        self.config
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Replaces the configuration. Established associations keep the peer settings that they
    /// started with.
    pub fn set_config(&self, config: Config) {
        prefetch_peer_addresses(&config);
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(config);
    }

    /// Resolves when the endpoints must stop accepting connections.
    pub async fn stopped(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase == Phase::Draining)
            .await;
    }

    /// Checks that the caller may write to `tenant`, so that an unauthorized upload is denied
    /// before it uses storage space.
    ///
    /// This check is only an optimization, because the cluster authorizes each write again at
    /// commit time. A timeout or any error other than a denial therefore lets the upload proceed.
    ///
    /// # Errors
    ///
    /// Returns the error if the cluster denies access.
    pub async fn check_write_access(&self, tenant: &Tenant) -> Result<(), RequestError> {
        let request = self.client.call(v1::CheckAccessRequest {
            write_tenant: tenant.to_string(),
            require_role: false,
        });
        let response = tokio::time::timeout(ACCESS_CHECK_TIMEOUT, request).await;
        response
            .ok()
            .and_then(Result::err)
            .filter(RequestError::is_denial)
            .map_or(Ok(()), Err)
    }

    /// Updates the metrics for a stored instance. Logs a warning if the instance is malformed, or
    /// if it replaces different content with the same SOP Instance UID.
    pub fn record_stored(&self, peer: &Peer, header: &Header, output: &PutOutput) {
        metrics::counter!("pacsvault_gateway_stored_instances_total", "peer" => peer.ae_title.clone()).increment(1);
        metrics::counter!("pacsvault_gateway_stored_bytes_total", "peer" => peer.ae_title.clone())
            .increment(output.receipt.size_bytes);
        if !header.warnings.is_empty() {
            metrics::counter!("pacsvault_gateway_malformed_instances_total", "peer" => peer.ae_title.clone()).increment(1);
            let problems = header.warnings.join("; ");
            tracing::warn!(instance = %header.instance, problems, "stored a malformed instance unchanged");
        }
        if output.created && output.receipt.version.0 > 1 {
            metrics::counter!("pacsvault_gateway_changed_instances_total").increment(1);
            tracing::warn!(
                instance = %header.instance,
                version = %output.receipt.version,
                "received different content for an existing SOP Instance UID; stored it as a new version"
            );
        }
    }

    /// Periodically removes unused entries from the instance index, and idle viewers. Never returns.
    pub async fn run_maintenance(&self) {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            self.index.expire();
            self.viewers.expire();
        }
    }
}

/// Lets the first C-MOVE or storage commitment report to a TLS peer succeed during a DNS outage.
fn prefetch_peer_addresses(config: &Config) {
    for address in config
        .peers
        .values()
        .filter(|peer| peer.tls_ca.is_some())
        .filter_map(|peer| peer.address.as_ref())
    {
        pacsvault_runtime::dns::prefetch(address);
    }
}

/// Builds a linearizable search request with default options.
pub fn search_request(
    tenant: &Tenant,
    level: FindLevel,
    filters: Vec<Attribute>,
    rows_max: usize,
) -> Find {
    Find {
        tenant: tenant.clone(),
        level,
        filters,
        fuzzy: false,
        order: None,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: rows_max.min(LIST_ROWS_MAX),
        count: false,
        freshness: Freshness::Linearizable,
    }
}
