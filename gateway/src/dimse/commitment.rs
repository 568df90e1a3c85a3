//! Storage commitment: a modality asks whether it may delete what it has sent (`SPEC: PS3.4 Annex J`).
//!
//! **Invariants.** A request is answered with success when it lies durably in the vault, where any gateway finds it: its report comes,
//! whichever process stops. Every instance that was named is in one of the two lists of the report, once for each time it was named. It is
//! among the committed ones only if the catalog says of it, at that moment, what the peer's rule asks for.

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
    ids::{BucketName, ObjectKey, Place, Tenant, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, Scope};
use pacsvault_runtime::wall_now;
use serde::{Deserialize, Serialize};

use super::{
    association::{Association, Request},
    command::{Command, field, status},
    connect::{self, Way},
};
use crate::{
    config::Commitment,
    gateway::{Gateway, value},
};

/// The SOP Class UID of the Storage Commitment Push Model.
pub const COMMITMENT: &str = "1.2.840.10008.1.20.1";
/// The one instance of the class.
const INSTANCE: &str = "1.2.840.10008.1.20.1.1";
/// Why an instance is not committed (`SPEC: PS3.3 §C.14.1.1`).
mod reason {
    pub const NOT_STORED: u16 = 0x0112;
    pub const OTHER_CLASS: u16 = 0x0119;
    pub const NOT_SAFE_YET: u16 = 0x0213;
}

/// Where requests lie until they are answered.
const BUCKET: &str = "dicom-commitments";
/// A peer that keeps its association open gets the report there; most end it at once.
const GRACE: Duration = Duration::from_millis(500);
/// How long a peer may take to answer a report.
pub(crate) const REPORT_FOR: Duration = Duration::from_secs(60);
/// How often open requests are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// Peers that are reported to at once.
const PEERS_AT_ONCE: usize = 32;
/// After a try another one comes after this, then twice that, up to [`RETRY_MAX`].
const RETRY_FIRST_MS: u64 = 60_000;
const RETRY_MAX_MS: u64 = 1_800_000;
/// A report that nobody took for so long is given up.
const GIVEN_UP_AFTER_MS: u64 = 48 * 3_600_000;

/// A request that was accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Job {
    peer: String,
    /// Title that it called.
    own: String,
    transaction: String,
    /// Class and instance, as named.
    instances: Vec<(String, String)>,
    asked_millis: u64,
    tried_millis: u64,
    tries: u32,
}

impl Job {
    fn read(identifier: &DataSet, peer: &str, own: &str) -> Result<Self, &'static str> {
        let transaction = identifier.ascii(tags::TRANSACTION_UID);
        if transaction.parse::<Uid>().is_err() {
            return Err("Transaction UID is missing or invalid");
        }
        let instances: Vec<(String, String)> = identifier
            .items(tags::REFERENCED_SOP_SEQUENCE)
            .iter()
            .map(|item| (item.ascii(tags::REFERENCED_SOP_CLASS_UID), item.ascii(tags::REFERENCED_SOP_INSTANCE_UID)))
            .collect();
        if instances.is_empty() {
            return Err("Referenced SOP Sequence is missing or empty");
        }
        let now = wall_now().0;
        let (peer, own) = (peer.to_owned(), own.to_owned());
        Ok(Self { peer, own, transaction, instances, asked_millis: now, tried_millis: now, tries: 0 })
    }

    fn key(&self, tenant: &Tenant) -> Result<ObjectKey, RequestError> {
        let bad = |error: String| RequestError::new(Class::Reject, ErrorCode::InvalidArgument, error);
        let bucket: BucketName = BUCKET.parse().map_err(|error| bad(format!("{error}")))?;
        // A title may have characters that names do not.
        let peer: String = self.peer.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
        let name = format!("{peer}/{}", self.transaction).parse().map_err(|error| bad(format!("{error}")))?;
        Ok(ObjectKey { tenant: tenant.clone(), place: Place::Bucket { bucket, name } })
    }

    fn is_due(&self, now: u64) -> bool {
        let pause = (RETRY_FIRST_MS << self.tries.min(10)).min(RETRY_MAX_MS);
        now >= self.tried_millis + pause
    }
}

/// Handles the storage commitment requests of one association.
pub(super) struct CommitmentService {
    reporter: Reporter,
    tenant: Tenant,
}

impl CommitmentService {
    pub(super) fn new(gateway: Arc<Gateway>, tenant: Tenant) -> Self {
        Self { reporter: Reporter::new(gateway), tenant }
    }

    /// Answers a request for commitment.
    pub(super) async fn commit(&self, mut request: Request) -> io::Result<()> {
        let form = request.context()?.form();
        let action = request.command.0.u16(tags::ACTION_TYPE_ID, Encoding::IMPLICIT_LITTLE);
        if action != Some(1) {
            return request.answer(&request.command.answer(status::NO_SUCH_ACTION)).await;
        }
        let bytes = match request.data.take() {
            Some(data) => data.whole().await?,
            None => bytes::Bytes::new(),
        };
        let association = request.association.clone();
        let identifier = strict::parse(&bytes, form).map_err(|_| "cannot parse the Action Information data set");
        let job = match identifier.and_then(|identifier| Job::read(&identifier, &association.peer, &association.own)) {
            Ok(job) => job,
            Err(why) => return request.answer(&request.command.answer(status::BAD_ARGUMENT).comment(why)).await,
        };
        if let Err(fault) = self.reporter.keep(&self.tenant, &job).await {
            tracing::warn!(peer = job.peer, error = %fault, "cannot store the storage commitment request");
            let answer = request.command.answer(status::FAILED).error_comment(&fault);
            return request.answer(&answer).await;
        }
        let context = request.context;
        let reporter = self.reporter.clone();
        let tenant = self.tenant.clone();
        request.answer(&request.command.answer(status::SUCCESS).number(tags::ACTION_TYPE_ID, 1)).await?;
        tokio::spawn(async move { reporter.report(&tenant, job, Some((association, context))).await });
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

    async fn keep(&self, tenant: &Tenant, job: &Job) -> Result<(), RequestError> {
        let failed = |error: serde_json::Error| RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string());
        let text = serde_json::to_vec(job).map_err(failed)?;
        let header = PutHeader::new(job.key(tenant)?, SCRATCH);
        self.gateway.client.put(header, &Source::from(bytes::Bytes::from(text)), &|_| {}).await.map(drop)
    }

    /// Sends the reports that are due, including those for requests that another gateway accepted. Never returns.
    pub async fn run(self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let config = self.gateway.config();
            let tenants: HashSet<Tenant> =
                config.peers.values().chain([&config.others]).map(|peer| peer.tenant.clone()).collect();
            for tenant in tenants {
                let mut jobs = match self.open_jobs(&tenant).await {
                    Ok(jobs) => jobs,
                    Err(fault) => {
                        tracing::warn!(%tenant, error = %fault, "cannot list pending storage commitment requests; will retry");
                        continue;
                    }
                };
                jobs.sort_by_key(|job| job.tried_millis);
                // One peer that is switched off holds up its own reports only.
                let mut by_peer: BTreeMap<String, Vec<Job>> = BTreeMap::new();
                for job in jobs.into_iter().filter(|job| job.is_due(wall_now().0)) {
                    by_peer.entry(job.peer.clone()).or_default().push(job);
                }
                let peers = stream::iter(by_peer.into_values()).for_each_concurrent(PEERS_AT_ONCE, |jobs| async {
                    // The others wait for the end of this look. What is left is still due at the next one.
                    let began = Instant::now();
                    for job in jobs.into_iter().take_while(|_| began.elapsed() < LOOK_EVERY) {
                        self.report(&tenant, job, None).await;
                    }
                });
                peers.await;
            }
        }
    }

    async fn open_jobs(&self, tenant: &Tenant) -> Result<Vec<Job>, RequestError> {
        let Ok(bucket) = BUCKET.parse() else { return Ok(Vec::new()) };
        let scope = Scope::Bucket { bucket, prefix: String::new() };
        let (mut jobs, mut token) = (Vec::new(), Vec::new());
        loop {
            let page = self.gateway.client.list_in_tenant(tenant, scope.clone(), token).await?;
            for sealed in page.instances {
                let read = async { self.gateway.client.get(GetQuery::whole(sealed.key())).await?.bytes().await };
                match read.await.map(|bytes| serde_json::from_slice::<Job>(&bytes)) {
                    Ok(Ok(job)) => jobs.push(job),
                    // It was reported meanwhile.
                    Err(fault) if fault.class == Class::NotFound => {}
                    Ok(Err(error)) => {
                        tracing::warn!(key = %sealed.key(), %error, "cannot parse a stored storage commitment request")
                    }
                    Err(fault) => {
                        tracing::warn!(key = %sealed.key(), error = %fault, "cannot read a stored storage commitment request; will retry")
                    }
                }
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(jobs);
            }
        }
    }

    /// Sends the report of one request, on the association that it came on or on a new one.
    async fn report(&self, tenant: &Tenant, mut job: Job, same: Option<(Arc<Association>, u8)>) {
        // Noted first, so that other gateways wait.
        (job.tries, job.tried_millis) = (job.tries + 1, wall_now().0);
        if same.is_none() && self.keep(tenant, &job).await.is_err() {
            return;
        }
        let sent = self.try_report(tenant, &job, same).await;
        let is_old = wall_now().0.saturating_sub(job.asked_millis) > GIVEN_UP_AFTER_MS;
        match sent {
            Ok(()) => {
                tracing::info!(peer = job.peer, transaction = job.transaction, "storage commitment report delivered")
            }
            Err(why) if is_old => {
                tracing::error!(
                    peer = job.peer,
                    transaction = job.transaction,
                    error = why,
                    "cannot deliver the storage commitment report; giving up after 48 hours"
                );
            }
            Err(why) => {
                tracing::warn!(
                    peer = job.peer,
                    transaction = job.transaction,
                    error = why,
                    "cannot deliver the storage commitment report; will retry"
                );
                metrics::counter!("pacsvault_gateway_commitment_report_failures_total").increment(1);
                return;
            }
        }
        if let Ok(key) = job.key(tenant) {
            // Otherwise it is sent twice, which does no harm.
            let _ = self.gateway.client.delete(key, None).await;
        }
    }

    async fn try_report(&self, tenant: &Tenant, job: &Job, same: Option<(Arc<Association>, u8)>) -> Result<(), String> {
        let config = self.gateway.config();
        let peer = config.peer(&job.peer).clone();
        let (event, report) = self.judge(tenant, job, peer.commitment).await.map_err(|fault| fault.to_string())?;
        let command = |message| {
            let command = Command::request(field::EVENT, message).text(tags::AFFECTED_SOP_CLASS_UID, COMMITMENT);
            command.text(tags::AFFECTED_SOP_INSTANCE_UID, INSTANCE).number(tags::EVENT_TYPE_ID, event)
        };
        let connected;
        let (association, context) = match &peer.address {
            Some(address) => {
                let tls = tls::client(config.dicom.tls.as_ref(), peer.tls_ca.as_deref())?;
                let way = Way { address: address.clone(), called: job.peer.clone(), calling: job.own.clone(), tls };
                let classes = [(COMMITMENT.to_owned(), vec![EXPLICIT_LITTLE.to_owned(), IMPLICIT_LITTLE.to_owned()])];
                connected = connect::connect(&way, &classes, true).await?;
                let association = connected.0.clone();
                let context = association.asking(COMMITMENT).next().map(|(id, _)| id);
                (association, context.ok_or("the peer rejected the Storage Commitment presentation context")?)
            }
            None => {
                let (association, context) =
                    same.ok_or("no address is configured for the peer; set its `address` under [[peers]]")?;
                tokio::time::sleep(GRACE).await;
                (association, context)
            }
        };
        let form = association
            .contexts
            .get(&context)
            .ok_or("the presentation context of the request is no longer available")?
            .form();
        let data = report.write(form);
        let data = futures::StreamExt::boxed(futures::stream::iter([Ok(bytes::Bytes::from(data))]));
        let answer = association.request(context, command, Some(data), REPORT_FOR).await;
        match answer.map_err(|error| error.to_string())?.command.status() {
            status::SUCCESS => Ok(()),
            other => Err(format!("the peer responded with status {other:#06x}")),
        }
    }

    /// The report: kind of event, and its data set. Takes time in proportion to the number of instances.
    async fn judge(&self, tenant: &Tenant, job: &Job, rule: Commitment) -> Result<(u16, DataSet), RequestError> {
        let uids: Vec<Uid> = job.instances.iter().filter_map(|(_, uid)| uid.parse().ok()).collect();
        let found = self.gateway.client.locate(tenant, &uids).await?;
        let layout = self.gateway.client.coordinator().recent_layout().await?;
        let mut stored: HashMap<String, Vec<Stored>> = HashMap::new();
        for sealed in found {
            let sealed = sealed.now(&layout);
            let uid = sealed.commit.key.instance().map(ToString::to_string).unwrap_or_default();
            let class = value(sealed.attributes(), tags::SOP_CLASS_UID).to_owned();
            let (is_readable, is_whole) = (!sealed.durability.is_empty(), !sealed.degraded);
            stored.entry(uid).or_default().push(Stored { class, is_readable, is_whole });
        }
        let (mut committed, mut failed) = (Vec::new(), Vec::new());
        for (class, uid) in &job.instances {
            let mut item = DataSet::default();
            item.push_text(tags::REFERENCED_SOP_CLASS_UID, class, "");
            item.push_text(tags::REFERENCED_SOP_INSTANCE_UID, uid, "");
            match verdict(stored.get(uid).map(Vec::as_slice).unwrap_or_default(), class, rule) {
                None => committed.push(item),
                Some(reason) => {
                    item.push_u16(tags::FAILURE_REASON, reason);
                    failed.push(item);
                }
            }
        }
        let event = if failed.is_empty() { 1 } else { 2 };
        let mut report = DataSet::default();
        report.push_text(tags::TRANSACTION_UID, &job.transaction, "");
        for (tag, items) in
            BTreeMap::from([(tags::REFERENCED_SOP_SEQUENCE, committed), (tags::FAILED_SOP_SEQUENCE, failed)])
        {
            if !items.is_empty() {
                report.push_items(tag, items);
            }
        }
        Ok((event, report))
    }
}

/// An instance as it is now.
struct Stored {
    class: String,
    /// It can be read, by the nodes that are there.
    is_readable: bool,
    /// It survives all that its profile promises.
    is_whole: bool,
}

/// Why an instance is not committed, given what is stored under its UID.
fn verdict(stored: &[Stored], class: &str, rule: Commitment) -> Option<u16> {
    if stored.is_empty() {
        return Some(reason::NOT_STORED);
    }
    let mut same = stored.iter().filter(|one| one.class.is_empty() || one.class == class).peekable();
    if same.peek().is_none() {
        return Some(reason::OTHER_CLASS);
    }
    let is_safe = same.all(|one| one.is_readable && (one.is_whole || rule == Commitment::AllowDegraded));
    (!is_safe).then_some(reason::NOT_SAFE_YET)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_stored_and_safe_is_committed() {
        let ct = |is_whole| {
            let class = "1.2.840.10008.5.1.4.1.1.2".to_owned();
            vec![Stored { class, is_readable: true, is_whole }]
        };
        let of = |stored: &[Stored], class: &str, rule| verdict(stored, class, rule);
        let class = "1.2.840.10008.5.1.4.1.1.2";
        assert_eq!(of(&[], class, Commitment::AllowDegraded), Some(reason::NOT_STORED));
        assert_eq!(of(&ct(true), "1.2.3", Commitment::FullyRedundant), Some(reason::OTHER_CLASS));
        assert_eq!(of(&ct(false), class, Commitment::FullyRedundant), Some(reason::NOT_SAFE_YET));
        assert_eq!(of(&ct(false), class, Commitment::AllowDegraded), None);
        assert_eq!(of(&ct(true), class, Commitment::FullyRedundant), None);
        let lost = [Stored { is_readable: false, ..ct(false).remove(0) }];
        assert_eq!(of(&lost, class, Commitment::AllowDegraded), Some(reason::NOT_SAFE_YET));
    }

    #[test]
    fn reports_are_sent_again_less_and_less_often() {
        let job = |tries| Job {
            peer: "CT 1".to_owned(),
            own: "VAULT".to_owned(),
            transaction: "1.2.3".to_owned(),
            instances: Vec::new(),
            asked_millis: 0,
            tried_millis: 1_000_000,
            tries,
        };
        assert!(!job(0).is_due(1_000_000 + 59_999) && job(0).is_due(1_000_000 + 60_000));
        assert!(!job(9).is_due(1_000_000 + RETRY_MAX_MS - 1) && job(40).is_due(1_000_000 + RETRY_MAX_MS));
        let key = job(0).key(&"main".parse().expect("a name")).expect("a key");
        assert_eq!(key.to_string(), "main/@dicom-commitments/CT_1/1.2.3");
    }
}
