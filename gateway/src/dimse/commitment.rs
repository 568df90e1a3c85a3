//! Storage commitment, by which a modality obtains confirmation that the instances it has sent are
//! stored safely, so that it can delete its copies (`SPEC: PS3.4 Annex J`).
//!
//! The peer sends an N-ACTION request that lists instances, and later receives the result in an
//! N-EVENT-REPORT.
//!
//! # Invariants
//!
//! - A request succeeds only after it is durably stored in the cluster. If the peer has a
//!   configured address, any gateway can then deliver the report, even if the gateway that accepted
//!   the request stops, and delivery is retried for 48 hours. A peer without an address can receive
//!   the report only on the association of its request.
//! - Each reference in the request appears exactly once in the report, as either committed or
//!   failed.
//! - An instance is reported as committed only if, when the report is built, the catalog shows that
//!   it meets the peer's [`CommitmentPolicy`].

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use pacsvault_client::Source;
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_dicom::{
    Encoding,
    dataset::DataSet,
    parser::strict,
    tags,
    transfer_syntax::{EXPLICIT_LITTLE, IMPLICIT_LITTLE},
};
use pacsvault_gateway_net::tls;
use pacsvault_model::{
    documents::SCRATCH,
    ids::{BucketName, ObjectKey, ObjectLocation, Tenant, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, ListScope, RequestError};
use pacsvault_runtime::wall_now;
use serde::{Deserialize, Serialize};

use super::{
    association::{Association, DimseRequest},
    command::{Command, field, status},
    connect::{self, Destination},
};
use crate::{
    config::CommitmentPolicy,
    gateway::{Gateway, attribute_value},
};

/// The SOP Class UID of the Storage Commitment Push Model.
pub const STORAGE_COMMITMENT_CLASS: &str = "1.2.840.10008.1.20.1";
/// The well-known SOP Instance UID of that class.
const STORAGE_COMMITMENT_INSTANCE: &str = "1.2.840.10008.1.20.1.1";
/// The Failure Reason values of a report (`SPEC: PS3.3 §C.14.1.1`).
mod reason {
    pub const NO_SUCH_OBJECT_INSTANCE: u16 = 0x0112;
    pub const CLASS_INSTANCE_CONFLICT: u16 = 0x0119;
    /// The instance is stored, but does not currently meet the commitment policy.
    pub const RESOURCE_LIMITATION: u16 = 0x0213;
}

/// The bucket that stores each request until its report has been delivered.
const BUCKET: &str = "dicom-commitments";
/// The delay before a report is sent on the association of the request. Most peers release that
/// association immediately, and the delay lets them do so before the report is sent.
const SAME_ASSOCIATION_DELAY: Duration = Duration::from_millis(500);
/// How long a peer may take to respond to a report.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the stored requests are checked for reports that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of peers to which reports are sent concurrently.
const REPORT_CONCURRENCY: usize = 32;
/// The initial retry delay. It doubles with each attempt, up to [`RETRY_MAX_MS`].
const RETRY_INITIAL_MS: u64 = 60_000;
const RETRY_MAX_MS: u64 = 1_800_000;
/// A request is discarded if its report still cannot be delivered this long after it was accepted.
const REQUEST_EXPIRY_MS: u64 = 48 * 3_600_000;

/// An accepted request whose report has not been delivered. It is stored as JSON, so the serialized
/// field names are part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PendingRequest {
    /// The AE title of the peer.
    #[serde(rename = "peer")]
    peer_ae_title: String,
    /// The AE title by which the peer addressed the gateway.
    #[serde(rename = "own")]
    local_ae_title: String,
    /// The Transaction UID, by which the peer matches the report to its request.
    transaction: String,
    /// The SOP Class UID and SOP Instance UID of each referenced instance.
    instances: Vec<(String, String)>,
    /// The time at which the request was accepted.
    #[serde(rename = "asked_millis")]
    accepted_millis: u64,
    /// The time of the last recorded delivery attempt, or of acceptance if there is none.
    #[serde(rename = "tried_millis")]
    last_attempt_millis: u64,
    /// The number of recorded delivery attempts.
    #[serde(rename = "tries")]
    attempt_count: u32,
}

impl PendingRequest {
    fn parse(
        action_information: &DataSet,
        peer_ae_title: &str,
        local_ae_title: &str,
    ) -> Result<Self, &'static str> {
        let transaction = action_information.ascii(tags::TRANSACTION_UID);
        if transaction.parse::<Uid>().is_err() {
            return Err("Transaction UID is missing or invalid");
        }
        let instances: Vec<(String, String)> = action_information
            .items(tags::REFERENCED_SOP_SEQUENCE)
            .iter()
            .map(|item| {
                (
                    item.ascii(tags::REFERENCED_SOP_CLASS_UID),
                    item.ascii(tags::REFERENCED_SOP_INSTANCE_UID),
                )
            })
            .collect();
        if instances.is_empty() {
            return Err("Referenced SOP Sequence is missing or empty");
        }
        let now_millis = wall_now().0;
        let peer_ae_title = peer_ae_title.to_owned();
        let local_ae_title = local_ae_title.to_owned();
        Ok(Self {
            peer_ae_title,
            local_ae_title,
            transaction,
            instances,
            accepted_millis: now_millis,
            last_attempt_millis: now_millis,
            attempt_count: 0,
        })
    }

    fn key(&self, tenant: &Tenant) -> Result<ObjectKey, RequestError> {
        let invalid =
            |error: String| RequestError::new(Class::Reject, ErrorCode::InvalidArgument, error);
        let bucket: BucketName = BUCKET
            .parse()
            .map_err(|error| invalid(format!("{error}")))?;
        // An AE title can contain characters that are not valid in an object name.
        let peer: String = self
            .peer_ae_title
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
            .collect();
        let name = format!("{peer}/{}", self.transaction)
            .parse()
            .map_err(|error| invalid(format!("{error}")))?;
        Ok(ObjectKey {
            tenant: tenant.clone(),
            location: ObjectLocation::Bucket { bucket, name },
        })
    }

    fn is_due(&self, now_millis: u64) -> bool {
        let delay_ms = (RETRY_INITIAL_MS << self.attempt_count.min(10)).min(RETRY_MAX_MS);
        now_millis >= self.last_attempt_millis + delay_ms
    }
}

/// Handles the storage commitment requests of one association.
pub(super) struct CommitmentService {
    reporter: Reporter,
    tenant: Tenant,
}

impl CommitmentService {
    pub(super) fn new(gateway: Arc<Gateway>, tenant: Tenant) -> Self {
        Self {
            reporter: Reporter::new(gateway),
            tenant,
        }
    }

    /// Handles an N-ACTION request: stores it, responds, and starts the first delivery attempt in
    /// the background.
    pub(super) async fn handle(&self, mut request: DimseRequest) -> io::Result<()> {
        let encoding = request.context()?.encoding();
        let action = request
            .command
            .0
            .u16(tags::ACTION_TYPE_ID, Encoding::IMPLICIT_LITTLE);
        if action != Some(1) {
            return request
                .respond(&request.command.response(status::NO_SUCH_ACTION))
                .await;
        }
        let bytes = match request.data.take() {
            Some(data) => data.read_to_end().await?,
            None => bytes::Bytes::new(),
        };
        let association = request.association.clone();
        let action_information = strict::parse(&bytes, encoding)
            .map_err(|_| "cannot parse the Action Information data set");
        let pending = match action_information.and_then(|action_information| {
            PendingRequest::parse(
                &action_information,
                &association.peer_ae_title,
                &association.local_ae_title,
            )
        }) {
            Ok(pending) => pending,
            Err(reason) => {
                return request
                    .respond(
                        &request
                            .command
                            .response(status::INVALID_ARGUMENT_VALUE)
                            .with_comment(reason),
                    )
                    .await;
            }
        };
        if let Err(error) = self.reporter.save_request(&self.tenant, &pending).await {
            tracing::warn!(peer = pending.peer_ae_title, error = %error, "cannot store the storage commitment request");
            let response = request
                .command
                .response(status::PROCESSING_FAILURE)
                .with_error(&error);
            return request.respond(&response).await;
        }
        let context_id = request.context_id;
        let reporter = self.reporter.clone();
        let tenant = self.tenant.clone();
        request
            .respond(
                &request
                    .command
                    .response(status::SUCCESS)
                    .with_u16(tags::ACTION_TYPE_ID, 1),
            )
            .await?;
        tokio::spawn(async move {
            reporter
                .deliver_report(&tenant, pending, Some((association, context_id)))
                .await
        });
        Ok(())
    }
}

/// Stores pending storage commitment requests in the cluster, and delivers their reports.
#[derive(Clone)]
pub struct Reporter {
    gateway: Arc<Gateway>,
}

impl Reporter {
    /// Creates a reporter that uses the client and the configuration of `gateway`.
    pub fn new(gateway: Arc<Gateway>) -> Self {
        Self { gateway }
    }

    async fn save_request(
        &self,
        tenant: &Tenant,
        pending: &PendingRequest,
    ) -> Result<(), RequestError> {
        let internal_error = |error: serde_json::Error| {
            RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string())
        };
        let text = serde_json::to_vec(pending).map_err(internal_error)?;
        let header = PutHeader::new(pending.key(tenant)?, SCRATCH);
        self.gateway
            .client
            .put(header, &Source::from(bytes::Bytes::from(text)), &|_| {})
            .await
            .map(drop)
    }

    /// Sends the reports that are due, including those for requests that another gateway accepted.
    /// Never returns.
    pub async fn run(self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let config = self.gateway.config();
            let tenants: HashSet<Tenant> = config
                .peers
                .values()
                .chain([&config.default_peer])
                .map(|peer| peer.tenant.clone())
                .collect();
            for tenant in tenants {
                let mut requests = match self.list_pending(&tenant).await {
                    Ok(requests) => requests,
                    Err(error) => {
                        tracing::warn!(%tenant, error = %error, "cannot list pending storage commitment requests; will retry");
                        continue;
                    }
                };
                requests.sort_by_key(|pending| pending.last_attempt_millis);
                // Group the requests by peer, so that an unreachable peer delays only its own
                // reports.
                let mut by_peer: BTreeMap<String, Vec<PendingRequest>> = BTreeMap::new();
                for pending in requests
                    .into_iter()
                    .filter(|pending| pending.is_due(wall_now().0))
                {
                    by_peer
                        .entry(pending.peer_ae_title.clone())
                        .or_default()
                        .push(pending);
                }
                let deliveries = stream::iter(by_peer.into_values()).for_each_concurrent(
                    REPORT_CONCURRENCY,
                    |requests| async {
                        // Limit the time per peer, because the next poll starts only after all
                        // these deliveries have ended. Skipped reports remain due.
                        let started_at = Instant::now();
                        for pending in requests
                            .into_iter()
                            .take_while(|_| started_at.elapsed() < POLL_INTERVAL)
                        {
                            self.deliver_report(&tenant, pending, None).await;
                        }
                    },
                );
                deliveries.await;
            }
        }
    }

    async fn list_pending(&self, tenant: &Tenant) -> Result<Vec<PendingRequest>, RequestError> {
        let Ok(bucket) = BUCKET.parse() else {
            return Ok(Vec::new());
        };
        let scope = ListScope::Bucket {
            bucket,
            prefix: String::new(),
        };
        let mut requests = Vec::new();
        let mut page_token = Vec::new();
        loop {
            let page = self
                .gateway
                .client
                .list_in_tenant(tenant, scope.clone(), page_token)
                .await?;
            for version in page.versions {
                let read = async {
                    self.gateway
                        .client
                        .get(GetQuery::whole(version.key()))
                        .await?
                        .bytes()
                        .await
                };
                match read
                    .await
                    .map(|bytes| serde_json::from_slice::<PendingRequest>(&bytes))
                {
                    Ok(Ok(pending)) => requests.push(pending),
                    // The request was deleted after the listing, because its report was delivered.
                    Err(error) if error.class == Class::NotFound => {}
                    Ok(Err(error)) => {
                        tracing::warn!(key = %version.key(), %error, "cannot parse a stored storage commitment request")
                    }
                    Err(error) => {
                        tracing::warn!(key = %version.key(), error = %error, "cannot read a stored storage commitment request; will retry")
                    }
                }
            }
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(requests);
            }
        }
    }

    /// Attempts to deliver the report for a request, and deletes the request if that succeeds or
    /// the request has expired. `original_association` is set only for the first attempt.
    async fn deliver_report(
        &self,
        tenant: &Tenant,
        mut pending: PendingRequest,
        original_association: Option<(Arc<Association>, u8)>,
    ) {
        // Record a retry before it starts, so that other gateways do not consider the report due.
        pending.attempt_count += 1;
        pending.last_attempt_millis = wall_now().0;
        if original_association.is_none() && self.save_request(tenant, &pending).await.is_err() {
            return;
        }
        let result = self
            .send_report(tenant, &pending, original_association)
            .await;
        let is_expired = wall_now().0.saturating_sub(pending.accepted_millis) > REQUEST_EXPIRY_MS;
        match result {
            Ok(()) => {
                tracing::info!(
                    peer = pending.peer_ae_title,
                    transaction = pending.transaction,
                    "storage commitment report delivered"
                )
            }
            Err(reason) if is_expired => {
                tracing::error!(
                    peer = pending.peer_ae_title,
                    transaction = pending.transaction,
                    error = reason,
                    "cannot deliver the storage commitment report; giving up after 48 hours"
                );
            }
            Err(reason) => {
                tracing::warn!(
                    peer = pending.peer_ae_title,
                    transaction = pending.transaction,
                    error = reason,
                    "cannot deliver the storage commitment report; will retry"
                );
                metrics::counter!("pacsvault_gateway_commitment_report_failures_total")
                    .increment(1);
                return;
            }
        }
        if let Ok(key) = pending.key(tenant) {
            // If the deletion fails, the report is sent again, which is harmless.
            let _ = self.gateway.client.delete(key, None).await;
        }
    }

    /// Sends the report on a new association if the peer has a configured address, and otherwise on
    /// the association of the request.
    async fn send_report(
        &self,
        tenant: &Tenant,
        pending: &PendingRequest,
        original_association: Option<(Arc<Association>, u8)>,
    ) -> Result<(), String> {
        let config = self.gateway.config();
        let peer = config.peer(&pending.peer_ae_title).clone();
        let (event_type, report) = self
            .build_report(tenant, pending, peer.commitment_policy)
            .await
            .map_err(|error| error.to_string())?;
        let command = |message_id| {
            let command = Command::request(field::N_EVENT_REPORT, message_id)
                .with_text(tags::AFFECTED_SOP_CLASS_UID, STORAGE_COMMITMENT_CLASS);
            command
                .with_text(tags::AFFECTED_SOP_INSTANCE_UID, STORAGE_COMMITMENT_INSTANCE)
                .with_u16(tags::EVENT_TYPE_ID, event_type)
        };
        let outgoing;
        let (association, context_id) = match &peer.address {
            Some(address) => {
                let tls = tls::client_config(config.dicom.tls.as_ref(), peer.tls_ca.as_deref())?;
                let destination = Destination {
                    address: address.clone(),
                    called_ae_title: pending.peer_ae_title.clone(),
                    calling_ae_title: pending.local_ae_title.clone(),
                    tls,
                };
                let classes = [(
                    STORAGE_COMMITMENT_CLASS.to_owned(),
                    vec![EXPLICIT_LITTLE.to_owned(), IMPLICIT_LITTLE.to_owned()],
                )];
                outgoing = connect::connect(&destination, &classes, true).await?;
                let association = outgoing.0.clone();
                let context_id = association
                    .request_contexts(STORAGE_COMMITMENT_CLASS)
                    .next()
                    .map(|(id, _)| id);
                (
                    association,
                    context_id
                        .ok_or("the peer rejected the Storage Commitment presentation context")?,
                )
            }
            None => {
                let (association, context_id) = original_association.ok_or(
                    "no address is configured for the peer; set its `address` under [[peers]]",
                )?;
                tokio::time::sleep(SAME_ASSOCIATION_DELAY).await;
                (association, context_id)
            }
        };
        let encoding = association
            .contexts
            .get(&context_id)
            .ok_or("the presentation context of the request is no longer available")?
            .encoding();
        let data = report.write(encoding);
        let data = futures::StreamExt::boxed(futures::stream::iter([Ok(bytes::Bytes::from(data))]));
        let response = association
            .request(context_id, command, Some(data), REPORT_TIMEOUT)
            .await;
        match response
            .map_err(|error| error.to_string())?
            .command
            .status()
        {
            status::SUCCESS => Ok(()),
            other => Err(format!("the peer responded with status {other:#06x}")),
        }
    }

    /// Returns the Event Type ID and the data set of the report. The type is 1 if all instances are
    /// committed, and 2 otherwise. The running time is linear in the number of instances.
    async fn build_report(
        &self,
        tenant: &Tenant,
        pending: &PendingRequest,
        policy: CommitmentPolicy,
    ) -> Result<(u16, DataSet), RequestError> {
        let uids: Vec<Uid> = pending
            .instances
            .iter()
            .filter_map(|(_, uid)| uid.parse().ok())
            .collect();
        let versions = self.gateway.client.locate(tenant, &uids).await?;
        let layout = self.gateway.client.coordinator().recent_layout().await?;
        let mut stored: HashMap<String, Vec<InstanceState>> = HashMap::new();
        for version in versions {
            let version = version.with_current_durability(&layout);
            let uid = version
                .commit
                .key
                .instance()
                .map(ToString::to_string)
                .unwrap_or_default();
            let class = attribute_value(version.attributes(), tags::SOP_CLASS_UID).to_owned();
            let is_readable = !version.durability.is_empty();
            let is_fully_redundant = !version.degraded;
            stored.entry(uid).or_default().push(InstanceState {
                class,
                is_readable,
                is_fully_redundant,
            });
        }
        let mut committed = Vec::new();
        let mut failed = Vec::new();
        for (class, uid) in &pending.instances {
            let mut item = DataSet::default();
            item.push_text(tags::REFERENCED_SOP_CLASS_UID, class, "");
            item.push_text(tags::REFERENCED_SOP_INSTANCE_UID, uid, "");
            match failure_reason(
                stored.get(uid).map(Vec::as_slice).unwrap_or_default(),
                class,
                policy,
            ) {
                None => committed.push(item),
                Some(reason) => {
                    item.push_u16(tags::FAILURE_REASON, reason);
                    failed.push(item);
                }
            }
        }
        let event_type = if failed.is_empty() { 1 } else { 2 };
        let mut report = DataSet::default();
        report.push_text(tags::TRANSACTION_UID, &pending.transaction, "");
        for (tag, items) in BTreeMap::from([
            (tags::REFERENCED_SOP_SEQUENCE, committed),
            (tags::FAILED_SOP_SEQUENCE, failed),
        ]) {
            if !items.is_empty() {
                report.push_items(tag, items);
            }
        }
        Ok((event_type, report))
    }
}

/// The current state of one stored object with a referenced SOP Instance UID.
struct InstanceState {
    class: String,
    /// Whether enough shards are available under the current layout.
    is_readable: bool,
    /// Whether the object meets the durability target of its profile.
    is_fully_redundant: bool,
}

/// Returns the Failure Reason for an instance, or `None` if it is committed. `stored` lists all
/// objects with its SOP Instance UID.
fn failure_reason(stored: &[InstanceState], class: &str, policy: CommitmentPolicy) -> Option<u16> {
    if stored.is_empty() {
        return Some(reason::NO_SUCH_OBJECT_INSTANCE);
    }
    let mut same_class = stored
        .iter()
        .filter(|instance| instance.class.is_empty() || instance.class == class)
        .peekable();
    if same_class.peek().is_none() {
        return Some(reason::CLASS_INSTANCE_CONFLICT);
    }
    let meets_policy = same_class.all(|instance| {
        instance.is_readable
            && (instance.is_fully_redundant || policy == CommitmentPolicy::AllowDegraded)
    });
    (!meets_policy).then_some(reason::RESOURCE_LIMITATION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stored_instances_that_meet_the_policy_are_committed() {
        let ct = |is_fully_redundant| {
            let class = "1.2.840.10008.5.1.4.1.1.2".to_owned();
            vec![InstanceState {
                class,
                is_readable: true,
                is_fully_redundant,
            }]
        };
        let reason_for =
            |stored: &[InstanceState], class: &str, policy| failure_reason(stored, class, policy);
        let class = "1.2.840.10008.5.1.4.1.1.2";
        assert_eq!(
            reason_for(&[], class, CommitmentPolicy::AllowDegraded),
            Some(reason::NO_SUCH_OBJECT_INSTANCE)
        );
        assert_eq!(
            reason_for(&ct(true), "1.2.3", CommitmentPolicy::FullyRedundant),
            Some(reason::CLASS_INSTANCE_CONFLICT)
        );
        assert_eq!(
            reason_for(&ct(false), class, CommitmentPolicy::FullyRedundant),
            Some(reason::RESOURCE_LIMITATION)
        );
        assert_eq!(
            reason_for(&ct(false), class, CommitmentPolicy::AllowDegraded),
            None
        );
        assert_eq!(
            reason_for(&ct(true), class, CommitmentPolicy::FullyRedundant),
            None
        );
        let lost = [InstanceState {
            is_readable: false,
            ..ct(false).remove(0)
        }];
        assert_eq!(
            reason_for(&lost, class, CommitmentPolicy::AllowDegraded),
            Some(reason::RESOURCE_LIMITATION)
        );
    }

    #[test]
    fn retry_delay_grows_up_to_the_maximum() {
        assert!(!request_after_attempts(0).is_due(1_000_000 + 59_999));
        assert!(request_after_attempts(0).is_due(1_000_000 + 60_000));
        assert!(!request_after_attempts(9).is_due(1_000_000 + RETRY_MAX_MS - 1));
        assert!(request_after_attempts(40).is_due(1_000_000 + RETRY_MAX_MS));
    }

    #[test]
    fn object_key_replaces_special_characters_in_the_ae_title() {
        let key = request_after_attempts(0)
            .key(&"main".parse().expect("a name"))
            .expect("a key");
        assert_eq!(key.to_string(), "main/@dicom-commitments/CT_1/1.2.3");
    }

    fn request_after_attempts(attempt_count: u32) -> PendingRequest {
        PendingRequest {
            peer_ae_title: "CT 1".to_owned(),
            local_ae_title: "VAULT".to_owned(),
            transaction: "1.2.3".to_owned(),
            instances: Vec::new(),
            accepted_millis: 0,
            last_attempt_millis: 1_000_000,
            attempt_count,
        }
    }
}
