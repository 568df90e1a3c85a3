//! The process state that all endpoints share: the cluster client, the configuration, the series index and the
//! shutdown signal.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};

use pacsvault_client::{Client, PutOutput};
use pacsvault_dicom::{Header, tags};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Tenant, Uid},
    limits::LIST_ROWS_MAX,
    wire::v1,
};
use pacsvault_ports::peer::{Find, FindLevel, FoundPage, Freshness, RequestError};
use tokio::sync::watch;

use crate::{
    config::{Config, Peer},
    series_index::{Index, QUIET},
};

/// Studies remembered whose patients were compared.
const STUDIES_COMPARED_MAX: usize = 100_000;
/// How long an upload waits to hear that it is in vain.
const ASKED_WITHIN: Duration = Duration::from_secs(3);

/// One gateway process.
pub struct Gateway {
    /// The vault.
    pub client: Client,
    /// What viewers ask of series.
    pub index: Index,
    config: RwLock<Arc<Config>>,
    /// Studies in which images of two patients were found, and told of.
    mixed: Mutex<HashSet<(Tenant, Uid)>>,
    /// True when it is told to stop.
    pub stopping: watch::Sender<bool>,
}

impl Gateway {
    /// One that knows where the vault is.
    pub fn new(client: Client, config: Config) -> Arc<Self> {
        let index = Index::new(client.clone());
        let (config, mixed) = (RwLock::new(Arc::new(config)), Mutex::default());
        Arc::new(Self { client, index, config, mixed, stopping: watch::Sender::new(false) })
    }

    /// The configuration of now.
    pub fn config(&self) -> Arc<Config> {
        self.config.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Takes another configuration: associations that exist go on with the old one.
    pub fn set_config(&self, config: Config) {
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(config);
    }

    /// Resolves when the gateway is to stop.
    pub async fn stopped(&self) {
        // The sender lives as long as this does.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Refuses early whoever may not store in `tenant`, so that their images take no room. Each seal decides again.
    ///
    /// # Errors
    /// A denial.
    pub async fn before_upload(&self, tenant: &Tenant) -> Result<(), RequestError> {
        let asked = self.client.call(v1::CheckAccessRequest { write_tenant: tenant.to_string(), require_role: false });
        let answer = tokio::time::timeout(ASKED_WITHIN, asked).await;
        answer.ok().and_then(Result::err).filter(RequestError::is_denial).map_or(Ok(()), Err)
    }

    /// Returns the corrected attributes of a study, which are empty if it has no correction. `for_image` selects
    /// those that apply to one instance.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn correction(&self, tenant: &Tenant, study: &Uid) -> Result<Vec<Attribute>, RequestError> {
        let found = self.client.corrections().current(tenant, study).await?;
        Ok(found.map(|found| found.attributes().to_vec()).unwrap_or_default())
    }

    /// Counts an image, and tells when it contradicts what was there.
    pub fn note_stored(&self, peer: &Peer, header: &Header, acked: &PutOutput) {
        metrics::counter!("pacsvault_gateway_stored_instances_total", "peer" => peer.title.clone()).increment(1);
        metrics::counter!("pacsvault_gateway_stored_bytes_total", "peer" => peer.title.clone())
            .increment(acked.receipt.size_bytes);
        if !header.notes.is_empty() {
            metrics::counter!("pacsvault_gateway_malformed_instances_total", "peer" => peer.title.clone()).increment(1);
            let problems = header.notes.join("; ");
            tracing::warn!(instance = %header.instance, problems, "stored a malformed instance unchanged");
        }
        if acked.created && acked.receipt.version.0 > 1 {
            metrics::counter!("pacsvault_gateway_changed_instances_total").increment(1);
            tracing::warn!(
                instance = %header.instance,
                version = %acked.receipt.version,
                "received different content for an existing SOP Instance UID; stored it as a new version"
            );
        }
    }

    /// Looks after what came in: keeps the indexes of series, and compares patients; for ever.
    pub async fn look_after(&self) {
        loop {
            tokio::time::sleep(QUIET / 3).await;
            for (tenant, study, _) in self.index.flush(QUIET).await {
                self.compare_patients(&tenant, &study).await;
            }
        }
    }

    /// Looks whether a study has images of two patients, and tells it once.
    async fn compare_patients(&self, tenant: &Tenant, study: &Uid) {
        let wanted = vec![Attribute { tag: tags::STUDY_INSTANCE_UID, value: study.to_string() }];
        let Ok(found) = self.find(tenant, FindLevel::Study, wanted, 2).await else { return };
        if found.rows.len() < 2 {
            return;
        }
        let mut mixed = self.mixed.lock().unwrap_or_else(PoisonError::into_inner);
        if mixed.len() >= STUDIES_COMPARED_MAX {
            mixed.clear();
        }
        if mixed.insert((tenant.clone(), study.clone())) {
            metrics::counter!("pacsvault_gateway_patient_mismatch_studies_total").increment(1);
            tracing::warn!(%study, "study contains instances of more than one patient; queries return one result per patient");
        }
    }

    /// The first rows that match.
    ///
    /// # Errors
    /// `PV-SEARCH-UNAVAILABLE`, or nobody answers.
    pub async fn find(
        &self,
        tenant: &Tenant,
        level: FindLevel,
        wanted: Vec<Attribute>,
        rows_max: usize,
    ) -> Result<FoundPage, RequestError> {
        self.client.search(question(tenant, level, wanted, rows_max)).await
    }
}

/// A search as most are.
pub fn question(tenant: &Tenant, level: FindLevel, wanted: Vec<Attribute>, rows_max: usize) -> Find {
    Find {
        tenant: tenant.clone(),
        level,
        filters: wanted,
        fuzzy: false,
        order: None,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: rows_max.min(LIST_ROWS_MAX),
        count: false,
        freshness: Freshness::Linearizable,
    }
}

/// The value of an attribute; empty when it is not there.
pub fn value(attributes: &[Attribute], tag: u32) -> &str {
    attributes.iter().find(|attribute| attribute.tag == tag).map_or("", |attribute| &attribute.value)
}
