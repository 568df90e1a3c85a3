//! Forwards the instances that were queued while a site was isolated.
//!
//! Each instance passes through [`ingest`] as its original sender, with the settings that the peer
//! had when the instance arrived. It therefore gets the checks and side effects of a C-STORE.
//!
//! A gateway with `store_and_forward` peers polls the nodes of its own site frequently. Every DIMSE
//! gateway also polls all nodes occasionally, so that entries are still forwarded after the setting
//! has been turned off or the gateways of their site have been lost.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use futures::TryStreamExt;
use pacsvault_coordinator::queue::{Delivery, Destination, QueueClient, Reach, Stored, forward};
use pacsvault_model::config::Peer;
use pacsvault_model::ids::Tenant;
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, RequestError},
    retry::{Backoff, RetryPolicy},
};

use crate::{
    gateway::Gateway,
    ingest::{IngestOptions, ingest},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// One in this many polls includes all nodes and tenants.
const POLLS_PER_CLUSTER_POLL: u64 = 30;
/// The pause of a tenant that is out of storage quota. The shards of each rejected write count for a
/// day toward the limit on uncommitted shards, so the pause doubles with each attempt.
const QUOTA_RETRY: RetryPolicy = RetryPolicy::new(POLL_INTERVAL, Duration::from_secs(15 * 60));

/// Forwards queued instances until the process exits. Returns if DIMSE is not enabled.
pub async fn run(gateway: Arc<Gateway>) {
    let dicom = &gateway.host.dicom;
    if dicom.listen.or(dicom.listen_tls).is_none() {
        return;
    }
    let queue = QueueClient::new(gateway.client.coordinator());
    let destination = Ingestion(gateway.clone());
    let started_at = tokio::time::Instant::now();
    let mut pauses = Backoff::<Tenant>::default();
    for poll in 1_u64.. {
        tokio::time::sleep(POLL_INTERVAL).await;
        if gateway.client.coordinator().isolation().current().is_some() {
            continue;
        }
        let reach = if poll.is_multiple_of(POLLS_PER_CLUSTER_POLL) {
            Reach::Cluster
        } else {
            Reach::Site
        };
        for tenant in tenants_to_poll(&gateway, reach) {
            if !pauses.is_ready(&tenant, started_at.elapsed()) {
                continue;
            }
            match forward(&queue, &tenant, reach, &destination).await {
                Ok(0) => {}
                Ok(count) => {
                    pauses.remove(&tenant);
                    tracing::info!(%tenant, count, "forwarded queued instances");
                }
                Err(error) => {
                    tracing::warn!(%tenant, %error, "cannot forward all queued instances; will retry");
                    if error.code == ErrorCode::StorageQuotaExceeded {
                        let now = started_at.elapsed();
                        pauses.record_failure(tenant, QUOTA_RETRY, now, error.message);
                    }
                }
            }
        }
    }
}

fn tenants_to_poll(gateway: &Gateway, reach: Reach) -> BTreeSet<Tenant> {
    let config = gateway.config();
    let unlisted = config.unlisted_peer(gateway.tenant());
    config
        .peers
        .values()
        .chain([&unlisted])
        .filter(|peer| reach == Reach::Cluster || gateway.can_queue_for(peer))
        .map(|peer| peer.tenant.clone())
        .filter(|tenant| gateway.has_keys_of(tenant))
        .collect()
}

struct Ingestion(Arc<Gateway>);

impl Destination for Ingestion {
    fn store(&self, delivery: Delivery) -> BoxFuture<'_, Result<Stored, RequestError>> {
        Box::pin(store(&self.0, delivery))
    }
}

async fn store(gateway: &Gateway, delivery: Delivery) -> Result<Stored, RequestError> {
    let Delivery {
        header,
        sender,
        content,
    } = delivery;
    let peer = Peer {
        ae_title: sender.peer,
        tenant: header.key.tenant.clone(),
        profile: header.profile.clone(),
        accept_private: sender.accept_private,
        ..Peer::default()
    };
    let options = IngestOptions {
        peer: &peer,
        expected_study: header.key.study().cloned(),
        command: None,
        default_issuer: &sender.default_issuer,
        may_reject: sender.may_reject,
        started_at: header.started_at,
    };
    let stored = ingest(gateway, content.map_err(io::Error::other), options).await;
    let output = stored.map_err(RequestError::from)?.output.ok_or_else(|| {
        let text = "internal error: a forwarded instance has no receipt";
        RequestError::new(Class::Bug, ErrorCode::Internal, text)
    })?;
    metrics::counter!("pacsvault_gateway_forwarded_instances_total").increment(1);
    let key = gateway
        .client
        .coordinator()
        .keyring()?
        .catalog_key(&output.receipt.key)?;
    Ok(Stored {
        pending_key: (key != header.key).then(|| key.to_string()),
        version: output.receipt.version,
        // `ingest` acknowledges other bytes only after it has compared the two data sets.
        is_equivalent: key != header.key || header.declared_digest != Some(output.receipt.digest),
    })
}
