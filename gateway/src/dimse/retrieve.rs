//! C-MOVE and C-GET: sends the matching instances in C-STORE sub-operations (`SPEC: PS3.4 §C.4.2,
//! §C.4.3`).
//!
//! # Invariants
//!
//! - Each matching instance is first counted as remaining, and then exactly once as completed,
//!   failed or completed with a warning. After a cancellation, unsent instances stay in the
//!   remaining count.
//! - A retrieval by patient counts the instances whose patient is disputed as failed.
//! - The failure of one instance does not prevent the others from being sent.
//! - An instance is sent in its stored transfer syntax. It is transcoded only if the peer does not
//!   accept that syntax.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream, stream::BoxStream};
use pacsvault_client::{gateway::Task, outgoing::FileStream};
use pacsvault_coordinator::isolation::check_available;
use pacsvault_dicom::{
    Patient,
    dataset::DataSet,
    part10::locate_data_set,
    query::add_default_issuer,
    tags,
    transfer_syntax::{EXPLICIT_LITTLE, has_native_pixel_data},
    validation::UID_BYTES_MAX,
};
use pacsvault_dimse::{
    association::{Association, DimseRequest},
    command::{Command, SUBOPERATION_COUNT_TAGS, field, status},
    connect::{self, Destination},
};
use pacsvault_imaging::open::outgoing::{OutgoingView, StoredFile};
use pacsvault_model::config::Peer;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::Uid,
    study_view::REVIEW_NOTICE,
};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::peer::{Class, ErrorCode, Find, FindLevel, RequestError};
use tokio::time::timeout;

use super::{
    find::{error_status, has_level, parse_level, read_identifier},
    identifier::RequestKeys,
    move_batches::{self, Batch, Format},
};
use crate::{
    activity::RemoteSystem,
    convert,
    gateway::{Gateway, attribute_value},
    isolation::{STALE_NOTICE, Staleness},
    listing::{self, Intent, Selection},
    retrieval::{Opened, Priority, Retrieval},
    search::Search,
};

/// The unique key of each Query/Retrieve Level, from the top of the hierarchy down.
const UNIQUE_KEYS: [(FindLevel, u32); 4] = [
    (FindLevel::Patient, tags::PATIENT_ID),
    (FindLevel::Study, tags::STUDY_INSTANCE_UID),
    (FindLevel::Series, tags::SERIES_INSTANCE_UID),
    (FindLevel::Instance, tags::SOP_INSTANCE_UID),
];
/// How long a peer may take to respond to a C-STORE sub-operation.
pub(crate) const STORE_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of instances that are decoded and buffered ahead of sending.
const PREPARED_INSTANCES: usize = 3;
/// The number of studies whose views are looked up concurrently.
const LOOKUP_CONCURRENCY: usize = 16;
/// The minimum interval between the pending responses that report progress after a sub-operation.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between pending responses while the cluster or the destination is slow. Many peers
/// time out after 30 seconds without a response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The memory for the copies of one value in the list of a unique key.
const LIST_VALUE_MEMORY_BYTES: u64 = 128;
/// An instance of up to this size is read completely before it is sent, if the peer has memory to
/// spare.
const BUFFERED_INSTANCE_BYTES_MAX: u64 = 16 << 20;
/// The File Meta Information must end within this many bytes. It usually has a few hundred.
const FILE_META_BYTES_MAX: usize = 256 << 10;
/// A C-MOVE skips the rest of a batch after this many consecutive connection attempts that make no progress.
const FAILED_CONNECTIONS_MAX: usize = 3;

/// A study, or one of its series.
type Scope = (Uid, Option<Uid>);
type Views = BTreeMap<Uid, Result<OutgoingView, RequestError>>;

/// The instances that a request selects.
#[derive(Default)]
struct Matches {
    versions: Vec<CommittedVersion>,
    /// The view that covers all of `versions`, if they come from a single listing.
    view: Option<OutgoingView>,
    /// The matching instances that are not in `versions`, because their patient is disputed.
    withheld: Vec<Uid>,
    has_open_conflict: bool,
}

impl Matches {
    fn initial_counts(&self) -> SuboperationCounts {
        let mut counts = SuboperationCounts::new(self.versions.len());
        counts.has_open_conflict = self.has_open_conflict;
        for uid in &self.withheld {
            counts.record_failure(
                uid.as_str(),
                "the patient is under review; retrieve by Study Instance UID",
            );
        }
        counts
    }
}

/// The progress of the sub-operations of one request.
#[derive(Debug, Default)]
struct SuboperationCounts {
    remaining: u16,
    completed: u16,
    failed: u16,
    warning: u16,
    /// The instances that the receiver has accepted. Unlike the counts of a response, it is exact.
    accepted: u32,
    failed_instances: Vec<String>,
    /// The reason for the first failure, which becomes the Error Comment of the final response.
    first_error: Option<String>,
    has_open_conflict: bool,
}

impl SuboperationCounts {
    fn new(count: usize) -> Self {
        Self {
            remaining: u16::try_from(count).unwrap_or(u16::MAX),
            ..Self::default()
        }
    }

    /// Records the result of a sub-operation, which is the peer's status or an error message.
    fn record(&mut self, instance: &str, result: &Result<u16, String>) {
        self.remaining = self.remaining.saturating_sub(1);
        self.accepted += u32::from(matches!(result, Ok(status::SUCCESS | 0xb000..=0xbfff)));
        match result {
            Ok(status::SUCCESS) => self.completed = self.completed.saturating_add(1),
            // C-STORE warning statuses have the form Bxxx (`SPEC: PS3.4 §B.2.3`).
            Ok(code) if code >> 12 == 0xb => self.warning = self.warning.saturating_add(1),
            Ok(code) => {
                let reason = format!("the receiver responded to C-STORE with status {code:04X}");
                self.record_failure(instance, &reason);
            }
            Err(reason) => self.record_failure(instance, reason),
        }
    }

    fn record_failure(&mut self, instance: &str, reason: &str) {
        self.failed = self.failed.saturating_add(1);
        self.failed_instances.push(instance.to_owned());
        self.first_error.get_or_insert_with(|| reason.to_owned());
    }

    /// Returns a pending response to `request` with the current counts.
    fn pending(&self, request: &DimseRequest) -> Command {
        self.add_to(request.command.response(status::PENDING), false)
    }

    /// Adds the counts to a response.
    fn add_to(&self, mut response: Command, is_final: bool) -> Command {
        let counts = [self.remaining, self.completed, self.failed, self.warning];
        for (tag, count) in SUBOPERATION_COUNT_TAGS.into_iter().zip(counts) {
            // The final response omits the remaining count, unless a cancellation left it above
            // zero.
            if !(is_final && tag == SUBOPERATION_COUNT_TAGS[0] && count == 0) {
                response = response.with_u16(tag, count);
            }
        }
        response
    }
}

/// Sends C-STORE sub-operations on one association.
struct InstanceSender<'a> {
    association: &'a Arc<Association>,
    /// For a C-MOVE, the AE title of the requester and the Message ID of its request.
    originator: Option<(&'a str, u16)>,
}

/// Handles the C-GET and C-MOVE requests of one association.
pub(crate) struct RetrieveService {
    gateway: Arc<Gateway>,
    peer: Arc<Peer>,
}

/// The origin of a transfer, which receives its progress and can cancel it.
#[derive(Clone, Copy)]
enum Requester<'a> {
    Peer(&'a DimseRequest),
    Administrator(&'a Task),
}

impl Requester<'_> {
    fn is_cancelled(self) -> bool {
        match self {
            Self::Peer(request) => request.is_cancelled(),
            Self::Administrator(task) => task.result.is_closed(),
        }
    }

    async fn report(self, counts: &SuboperationCounts) -> io::Result<()> {
        match self {
            Self::Peer(request) => request.respond(&counts.pending(request)).await,
            Self::Administrator(task) => {
                task.result
                    .send_modify(|result| result.sent_instances = counts.accepted);
                Ok(())
            }
        }
    }
}

impl RetrieveService {
    pub(crate) fn new(gateway: Arc<Gateway>, peer: Arc<Peer>) -> Self {
        Self { gateway, peer }
    }

    /// Returns the current versions of the instances that `identifier` selects.
    async fn matching_instances(
        &self,
        identifier: &DataSet,
        sop_class: &str,
        intent: Intent,
    ) -> Result<Matches, RequestError> {
        let invalid =
            |reason: &str| RequestError::new(Class::Reject, ErrorCode::InvalidArgument, reason);
        let level =
            parse_level(&identifier.ascii(tags::QUERY_RETRIEVE_LEVEL)).ok_or_else(|| {
                invalid("Query/Retrieve Level must be PATIENT, STUDY, SERIES or IMAGE")
            })?;
        if !has_level(sop_class, level) {
            return Err(invalid(
                "the information model does not have this Query/Retrieve Level",
            ));
        }
        let mut filters = RequestKeys::parse(identifier, level).filters;
        // Use only the unique keys (`SPEC: PS3.4 §C.4.2.1.4.1`). A broader key could retrieve the
        // entire archive.
        let depth = UNIQUE_KEYS
            .iter()
            .position(|(key_level, _)| *key_level == level)
            .unwrap_or_default();
        filters.retain(|key| {
            key.tag == tags::ISSUER_OF_PATIENT_ID
                || UNIQUE_KEYS[..=depth].iter().any(|(_, tag)| *tag == key.tag)
        });
        let value_count = filters.iter().flat_map(|key| key.value.split('\\')).count();
        let _list_memory = budget::reserve(value_count as u64 * LIST_VALUE_MEMORY_BYTES).await?;
        // Remove empty list items, which would match every object that lacks the attribute.
        for key in &mut filters {
            let parts = key
                .value
                .split('\\')
                .map(str::trim)
                .filter(|part| !part.is_empty());
            key.value = parts.collect::<Vec<&str>>().join("\\");
        }
        filters.retain(|key| !key.value.is_empty());
        if attribute_value(&filters, UNIQUE_KEYS[depth].1).is_empty() {
            return Err(invalid(
                "the unique key for the Query/Retrieve Level is missing",
            ));
        }
        if filters.iter().any(|key| key.value.contains(['*', '?'])) {
            return Err(invalid("wildcards are not allowed in C-MOVE or C-GET keys"));
        }
        add_default_issuer(&mut filters, self.peer.default_issuer());
        let tenant = &self.peer.tenant;
        let uids = |tag: u32| {
            let list = attribute_value(&filters, tag)
                .split('\\')
                .filter(|uid| !uid.is_empty());
            list.map(str::to_owned).collect::<Vec<String>>()
        };
        let studies = uids(tags::STUDY_INSTANCE_UID);
        let series = uids(tags::SERIES_INSTANCE_UID);
        let instances = uids(tags::SOP_INSTANCE_UID);
        if level == FindLevel::Instance {
            let instances: Vec<Uid> = instances
                .iter()
                .filter_map(|uid| uid.parse().ok())
                .collect();
            let client = &self.gateway.client;
            let mut versions = listing::locate(client, tenant, &instances).await?;
            if versions.len() < instances.len() && !studies.is_empty() {
                // The UIDs of a nearline study are unknown until a request has waited for the study.
                for study in studies.iter().filter_map(|uid| uid.parse().ok()) {
                    listing::study_view(client, tenant, &study).await?;
                }
                versions = listing::locate(client, tenant, &instances).await?;
            }
            // If the request specifies studies or series, each instance must belong to them.
            let is_allowed = |list: &[String], uid: Option<&Uid>| {
                list.is_empty()
                    || uid.is_some_and(|uid| list.iter().any(|listed| listed == uid.as_str()))
            };
            versions.retain(|version| {
                is_allowed(&studies, version.commit.key.study())
                    && is_allowed(&series, version.commit.key.series())
            });
            let versions = self.restrict_to_patient(versions, &filters).await?;
            return Ok(Matches {
                versions,
                ..Matches::default()
            });
        }
        self.list_matches(level, &filters, intent).await
    }

    /// Searches for studies or series, and lists their visible instances.
    async fn list_matches(
        &self,
        level: FindLevel,
        filters: &[Attribute],
        intent: Intent,
    ) -> Result<Matches, RequestError> {
        let tenant = &self.peer.tenant;
        let list = |(study, series): Scope, intent: Intent| async move {
            let selection = Selection {
                tenant,
                study: &study,
                series: series.as_ref(),
            };
            listing::open_study(&self.gateway.client, selection, intent)
                .await
                .map(|study| (study.instances, study.view))
        };
        if let Some(scope) = only_scope(level, filters) {
            let (versions, view) = list(scope, intent).await?;
            let has_open_conflict = !view.open_conflicts.is_empty();
            return Ok(Matches {
                versions,
                view: Some(view),
                withheld: Vec::new(),
                has_open_conflict,
            });
        }
        let mut found = self.search(level, filters.to_vec()).await?;
        if level == FindLevel::Patient {
            retain_one_issuer(&mut found)?;
        }
        let names_patient = filters.iter().any(is_patient_key);
        let mut matches = Matches::default();
        for (scope, patients) in found {
            let (mut instances, view) = list(scope.clone(), Intent::Inspect).await?;
            instances.retain(|version| !names_patient || belongs_to(&patients, version, &view));
            matches.has_open_conflict |= !view.open_conflicts.is_empty();
            if level == FindLevel::Patient {
                let disputed =
                    listing::disputed_instances(&self.gateway.client, tenant, &scope.0).await?;
                let withheld = instances.extract_if(.., |version| {
                    version
                        .commit
                        .key
                        .instance()
                        .is_some_and(|uid| disputed.contains(uid))
                });
                matches
                    .withheld
                    .extend(withheld.filter_map(|version| version.commit.key.instance().cloned()));
            }
            matches.versions.extend(instances);
        }
        if level == FindLevel::Series {
            matches.versions = self.restrict_to_patient(matches.versions, filters).await?;
        }
        Ok(matches)
    }

    /// Returns the matching studies, or the matching series at the series level. Two patients can
    /// share a Study Instance UID, so each match comes with the patients that matched.
    async fn search(
        &self,
        level: FindLevel,
        filters: Vec<Attribute>,
    ) -> Result<BTreeMap<Scope, Vec<Patient>>, RequestError> {
        let mut patients_by_scope: BTreeMap<_, Vec<Patient>> = BTreeMap::new();
        let by_series = level == FindLevel::Series;
        let search_level = if by_series {
            FindLevel::Series
        } else {
            FindLevel::Study
        };
        let query = Find::new(&self.peer.tenant, search_level, filters, 1_000);
        let mut search = Search::new(&self.gateway.client, query);
        while search.has_more() {
            let (rows, memory) = search.next_page().await?;
            // The patients and UIDs of the rows are retained.
            memory.keep_for_request();
            for row in &rows {
                let series = by_series
                    .then(|| {
                        attribute_value(row, tags::SERIES_INSTANCE_UID)
                            .parse::<Uid>()
                            .ok()
                    })
                    .flatten();
                if let Ok(study) = attribute_value(row, tags::STUDY_INSTANCE_UID).parse::<Uid>() {
                    patients_by_scope
                        .entry((study, series))
                        .or_default()
                        .extend(Patient::from_attributes(row));
                }
            }
        }
        Ok(patients_by_scope)
    }

    /// Returns the visible instances that a request for their study would select with the patient keys in
    /// `filters`.
    async fn restrict_to_patient(
        &self,
        versions: Vec<CommittedVersion>,
        filters: &[Attribute],
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        let patient_keys = filters.iter().filter(|key| is_patient_key(key));
        let mut instances_by_study: BTreeMap<Uid, Vec<CommittedVersion>> = BTreeMap::new();
        for version in versions {
            if let Some(study) = version.commit.key.study().cloned() {
                instances_by_study.entry(study).or_default().push(version);
            }
        }
        let mut selected = Vec::new();
        for (study, mut instances) in instances_by_study {
            let mut keys: Vec<Attribute> = patient_keys.clone().cloned().collect();
            if keys.is_empty() {
                self.retain_patients(&mut instances, &study, &[]).await?;
                selected.extend(instances);
                continue;
            }
            keys.push(Attribute {
                tag: tags::STUDY_INSTANCE_UID,
                value: study.to_string(),
            });
            if let Some((_, patients)) = self.search(FindLevel::Study, keys).await?.pop_first() {
                self.retain_patients(&mut instances, &study, &patients)
                    .await?;
                selected.extend(instances);
            }
        }
        Ok(selected)
    }

    /// Removes the instances of `study` that are hidden. Unless `patients` is empty, also removes those
    /// that belong to none of them.
    async fn retain_patients(
        &self,
        instances: &mut Vec<CommittedVersion>,
        study: &Uid,
        patients: &[Patient],
    ) -> Result<(), RequestError> {
        let client = &self.gateway.client;
        let view = listing::apply_view(client, &self.peer.tenant, study, instances).await?;
        instances.retain(|version| belongs_to(patients, version, &view));
        Ok(())
    }

    /// Reads the identifier of `request` and returns the matching instances. On failure, sends the
    /// error response and returns `None`.
    async fn resolve_request(
        &self,
        request: &mut DimseRequest,
        intent: Intent,
    ) -> io::Result<Option<Matches>> {
        let encoding = request.context()?.encoding();
        let Some(data) = request.data.take() else {
            let response = request
                .command
                .response(status::DATA_SET_MISMATCH)
                .with_comment("the request has no Identifier");
            return request.respond(&response).await.map(|()| None);
        };
        let matches = match read_identifier(data, encoding).await {
            Ok(identifier) => {
                self.matching_instances(&identifier, &request.context()?.sop_class, intent)
                    .await
            }
            Err(error) => Err(error),
        };
        match matches {
            Ok(matches) => {
                let available = self.require_available(request, matches.versions).await?;
                Ok(available.map(|versions| Matches {
                    versions,
                    ..matches
                }))
            }
            Err(error) => {
                request.explain_failure(&error);
                let is_isolated = matches!(
                    error.code,
                    ErrorCode::SiteIsolated | ErrorCode::IsolationExpired
                );
                let status = if is_isolated {
                    status::MATCHING_FAILED
                } else {
                    error_status(&error)
                };
                let response = request.command.response(status).with_error(&error);
                request.respond(&response).await.map(|()| None)
            }
        }
    }

    /// Returns `versions`, unless the site is isolated and lacks some of them. In that case, fails
    /// all sub-operations, so that the peer cannot mistake a part of a study for all of it.
    async fn require_available(
        &self,
        request: &DimseRequest,
        versions: Vec<CommittedVersion>,
    ) -> io::Result<Option<Vec<CommittedVersion>>> {
        let client = &self.gateway.client;
        let Err(error) = check_available(client.coordinator(), &versions).await else {
            return Ok(Some(versions));
        };
        request.explain_failure(&error);
        let mut counts = SuboperationCounts::new(versions.len());
        counts.first_error = Some(format!("{}: {error}", error.code));
        self.send_final_response(request, counts, versions, Staleness::begin(client))
            .await?;
        Ok(None)
    }

    /// Handles a C-GET request, which returns the instances on the same association.
    pub(super) async fn handle_get(&self, mut request: DimseRequest) -> io::Result<()> {
        let staleness = Staleness::begin(&self.gateway.client);
        let Some(matches) = self.resolve_request(&mut request, Intent::Read).await? else {
            return Ok(());
        };
        let mut counts = matches.initial_counts();
        let Matches { versions, view, .. } = matches;
        let association = request.association.clone();
        let sender = InstanceSender {
            association: &association,
            originator: None,
        };
        let remaining = self
            .send_all(
                Requester::Peer(&request),
                &sender,
                versions,
                view,
                &mut counts,
            )
            .await?;
        self.send_final_response(&request, counts, remaining, staleness)
            .await
    }

    /// Handles a C-MOVE request, which sends the instances to the Move Destination on a new
    /// association.
    pub(super) async fn handle_move(&self, mut request: DimseRequest) -> io::Result<()> {
        let staleness = Staleness::begin(&self.gateway.client);
        let destination = request.command.0.ascii(tags::MOVE_DESTINATION);
        // An export must not be audited before its destination has been checked.
        let Some(matches) = self.resolve_request(&mut request, Intent::Inspect).await? else {
            return Ok(());
        };
        let config = self.gateway.config();
        let destination_peer = config
            .peers
            .get(&destination)
            .filter(|peer| peer.tenant == self.peer.tenant);
        let target = destination_peer
            .ok_or_else(|| format!("no address is configured for {destination}"))
            .and_then(|peer| self.gateway.destination(peer));
        let target = match target {
            Ok(target) => target,
            Err(reason) => {
                let response = request
                    .command
                    .response(status::MOVE_DESTINATION_UNKNOWN)
                    .with_comment(&reason);
                return request.respond(&response).await;
            }
        };
        let mut counts = matches.initial_counts();
        let Matches { versions, view, .. } = matches;
        let remaining = self
            .move_all(
                Requester::Peer(&request),
                &target,
                versions,
                view,
                &mut counts,
            )
            .await?;
        self.send_final_response(&request, counts, remaining, staleness)
            .await
    }

    /// Sends the visible instances of `study` to the peer of this service.
    pub(crate) async fn send_study(&self, study: &Uid, task: &Task) -> Result<(), String> {
        let target = self.gateway.destination(&self.peer)?;
        let selection = Selection {
            tenant: &self.peer.tenant,
            study,
            series: None,
        };
        let listing::Study {
            instances: versions,
            ..
        } = listing::open_study(&self.gateway.client, selection, Intent::Process)
            .await
            .map_err(|error| error.to_string())?;
        let total = u32::try_from(versions.len()).unwrap_or(u32::MAX);
        if total == 0 {
            return Err("the study does not exist, or all its instances are rejected".to_owned());
        }
        task.result
            .send_modify(|result| result.total_instances = total);
        let mut counts = SuboperationCounts::new(versions.len());
        self.move_all(
            Requester::Administrator(task),
            &target,
            versions,
            None,
            &mut counts,
        )
        .await
        .map_err(|error| error.to_string())?;
        task.result
            .send_modify(|result| result.sent_instances = counts.accepted);
        if counts.accepted == total {
            return Ok(());
        }
        Err(counts
            .first_error
            .unwrap_or_else(|| "the transfer was canceled".to_owned()))
    }

    /// Sends `versions` on new associations, and returns those that were not attempted.
    async fn move_all(
        &self,
        request: Requester<'_>,
        target: &Destination,
        versions: Vec<CommittedVersion>,
        mut view: Option<OutgoingView>,
        counts: &mut SuboperationCounts,
    ) -> io::Result<Vec<CommittedVersion>> {
        const OPERATION: &str = "outgoing C-STORE";
        // An instance that was withheld is not a failure of the receiver.
        let earlier_error = counts.first_error.take();
        let mut remaining = Vec::new();
        for batch in move_batches::divide(versions, format_of) {
            remaining.extend(
                self.move_batch(request, target, batch, view.take(), counts)
                    .await?,
            );
        }
        let receiver = RemoteSystem::peer(&target.called_ae_title);
        match &counts.first_error {
            Some(error) => self
                .gateway
                .activity
                .record_failure(&receiver, OPERATION, error),
            None if counts.accepted > 0 => {
                self.gateway.activity.record_success(&receiver, OPERATION)
            }
            None => {}
        }
        counts.first_error = counts.first_error.take().or(earlier_error);
        Ok(remaining)
    }

    /// Sends a batch to `target`, and reconnects if the association ends early. Returns the
    /// instances that were not attempted.
    async fn move_batch(
        &self,
        request: Requester<'_>,
        target: &Destination,
        batch: Batch<CommittedVersion>,
        mut view: Option<OutgoingView>,
        counts: &mut SuboperationCounts,
    ) -> io::Result<Vec<CommittedVersion>> {
        let mut remaining = batch.instances;
        let originator = match request {
            Requester::Peer(request) => Some((
                request.association.peer_ae_title.as_str(),
                request.command.message_id(),
            )),
            Requester::Administrator(_) => None,
        };
        let mut last_error = "the instances have no valid SOP Class UID".to_owned();
        let mut failed_connections = 0;
        while failed_connections < FAILED_CONNECTIONS_MAX
            && !batch.contexts.is_empty()
            && !remaining.is_empty()
            && !request.is_cancelled()
        {
            let remaining_before = remaining.len();
            let connecting = connect::connect(target, &batch.contexts, false);
            match with_keepalive(request, counts, connecting).await? {
                Ok(outgoing) => {
                    let sender = InstanceSender {
                        association: &outgoing.association,
                        originator,
                    };
                    remaining = self
                        .send_all(request, &sender, remaining, view.take(), counts)
                        .await?;
                    "the destination ended the association".clone_into(&mut last_error);
                    // Release the association before the final response, because some peers stop
                    // their listener when they receive that response.
                    outgoing.release().await;
                }
                Err(error) => last_error = error.cause,
            }
            failed_connections = if remaining.len() < remaining_before {
                0
            } else {
                failed_connections + 1
            };
        }
        if !remaining.is_empty() && !request.is_cancelled() {
            counts.first_error.get_or_insert(last_error);
        }
        Ok(remaining)
    }

    /// Sends instances sequentially. Returns the instances that were not attempted because the
    /// association ended or the peer canceled the request.
    async fn send_all(
        &self,
        request: Requester<'_>,
        sender: &InstanceSender<'_>,
        versions: Vec<CommittedVersion>,
        view: Option<OutgoingView>,
        counts: &mut SuboperationCounts,
    ) -> io::Result<Vec<CommittedVersion>> {
        let transcodes = versions
            .iter()
            .any(|version| sender.must_transcode(version));
        let studies: BTreeSet<Uid> = versions
            .iter()
            .filter_map(|version| version.commit.key.study().cloned())
            .collect();
        let mut retrieval = Retrieval::new(&self.gateway.client, versions, Priority::Throughput);
        let opening = async {
            match view.filter(OutgoingView::is_current) {
                Some(view) => {
                    let views = Views::from_iter(studies.first().cloned().zip(Some(Ok(view))));
                    (views, retrieval.open_next().await)
                }
                None => retrieval.open_with_views(self.views(studies)).await,
            }
        };
        let (views, first) = with_keepalive(request, counts, opening.boxed()).await?;
        let views = &views;
        let is_stopped = || request.is_cancelled() || !sender.association.is_open();
        let following = stream::unfold(&mut retrieval, |retrieval| async move {
            if is_stopped() {
                return None;
            }
            Some((retrieval.open_next().await?, retrieval))
        });
        let opened = stream::iter(first).chain(following).boxed();
        let prepare = |(version, content): Opened| async move {
            let file = prepare_file(&version, content, views, transcodes).await;
            (version, file.map_err(|error| error.to_string()))
        };
        let mut prepared = opened
            .map(prepare)
            .buffered(PREPARED_INSTANCES)
            .boxed()
            .peekable();
        let mut remaining = Vec::new();
        let mut last_progress_at: Option<Instant> = None;
        while let Some((version, file)) = with_keepalive(request, counts, prepared.next()).await? {
            if is_stopped() {
                remaining.push(version);
                continue;
            }
            let instance = version
                .commit
                .key
                .instance()
                .map(ToString::to_string)
                .unwrap_or_default();
            let result = match file {
                Ok(file) => {
                    // The next instance is decoded while the peer stores this one.
                    let next = Pin::new(&mut prepared).peek();
                    let sending = while_polling(sender.send_instance(&version, file), next);
                    with_keepalive(request, counts, sending).await?
                }
                Err(reason) => Err(reason),
            };
            if let Err(reason) = &result {
                tracing::warn!(%instance, error = reason, "C-STORE sub-operation failed");
            }
            counts.record(&instance, &result);
            metrics::counter!("pacsvault_gateway_sent_instances_total", "peer" => self.peer.ae_title.clone()).increment(1);
            if counts.remaining > 0
                && last_progress_at
                    .is_none_or(|last_progress_at| last_progress_at.elapsed() >= PROGRESS_INTERVAL)
            {
                last_progress_at = Some(Instant::now());
                request.report(counts).await?;
            }
        }
        drop(prepared);
        remaining.extend(retrieval.into_unopened());
        Ok(remaining)
    }

    /// Looks up the view of each study.
    async fn views(&self, studies: BTreeSet<Uid>) -> Views {
        let client = &self.gateway.client;
        let lookup = |study: Uid| async move {
            let view = listing::study_view(client, &self.peer.tenant, &study).await;
            (study, view)
        };
        stream::iter(studies)
            .map(lookup)
            .buffer_unordered(LOOKUP_CONCURRENCY)
            .collect()
            .await
    }

    /// Sends the final response. The `remaining` instances count as failed unless the request was
    /// canceled.
    async fn send_final_response(
        &self,
        request: &DimseRequest,
        mut counts: SuboperationCounts,
        remaining: Vec<CommittedVersion>,
        staleness: Staleness,
    ) -> io::Result<()> {
        let is_cancelled = request.is_cancelled() && !remaining.is_empty();
        for instance in remaining
            .iter()
            .filter(|_| !is_cancelled)
            .filter_map(|version| version.commit.key.instance())
        {
            counts.record(
                instance.as_str(),
                &Err("the sub-operation was not attempted".to_owned()),
            );
        }
        let sent_count = counts.completed.saturating_add(counts.warning);
        let status = if is_cancelled {
            status::CANCELLED
        } else if counts.failed == 0 && counts.warning == 0 {
            status::SUCCESS
        } else if sent_count == 0 {
            status::SUBOPERATIONS_FAILED
        } else {
            status::SUBOPERATIONS_WARNING
        };
        let mut response = counts.add_to(request.command.response(status), true);
        if let Some(reason) = &counts.first_error {
            request.explain_failure(reason);
            response = response.with_comment(reason);
        } else if staleness.is_stale() {
            response = response.with_comment(STALE_NOTICE);
        } else if counts.has_open_conflict {
            response = response.with_comment(REVIEW_NOTICE);
        }
        if counts.failed_instances.is_empty() {
            return request.respond(&response).await;
        }
        let mut failed = DataSet::default();
        failed.push_text(
            tags::FAILED_SOP_INSTANCE_UID_LIST,
            &counts.failed_instances.join("\\"),
            "",
        );
        request.respond_with_data(&response, &failed).await
    }
}

/// If a peer without an issuer has matched the patients of several, keeps those who have none either.
fn retain_one_issuer(found: &mut BTreeMap<Scope, Vec<Patient>>) -> Result<(), RequestError> {
    let issuer = |patient: &Patient| patient.id.clone().map(|id| id.issuer).unwrap_or_default();
    if BTreeSet::from_iter(found.values().flatten().map(issuer)).len() < 2 {
        return Ok(());
    }
    found.retain(|_, patients| {
        patients.retain(|patient| issuer(patient).is_empty());
        !patients.is_empty()
    });
    if found.is_empty() {
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::AmbiguousPatient,
            "add the Issuer of Patient ID; several issuers use this ID",
        ));
    }
    Ok(())
}

/// Returns the only study or series that `filters` name. Returns `None` if they also name a patient,
/// because the study of another patient must not appear in the audit log as accessed.
fn only_scope(level: FindLevel, filters: &[Attribute]) -> Option<Scope> {
    let uid = |tag: u32| attribute_value(filters, tag).parse::<Uid>().ok();
    let study = uid(tags::STUDY_INSTANCE_UID)?;
    match (level, filters.len()) {
        (FindLevel::Study, 1) => Some((study, None)),
        (FindLevel::Series, 2) => Some((study, Some(uid(tags::SERIES_INSTANCE_UID)?))),
        _ => None,
    }
}

fn is_patient_key(key: &Attribute) -> bool {
    matches!(key.tag, tags::PATIENT_ID | tags::ISSUER_OF_PATIENT_ID)
}

/// Returns whether an instance can belong to one of `patients`. An empty list matches every instance.
///
/// The demographics may have been updated between the search for `patients` and the view, so they
/// count only if an ID is missing.
fn belongs_to(patients: &[Patient], version: &CommittedVersion, view: &OutgoingView) -> bool {
    patients.is_empty()
        || Patient::from_attributes(&view.attributes(version.attributes())).is_none_or(|patient| {
            patients.iter().any(|requested| {
                (patient.has_id() && requested.id == patient.id)
                    || !requested.differs_from(&patient)
            })
        })
}

/// Applies the view of its study to an instance. `transcodes` is true if any instance of the
/// request must be transcoded.
async fn prepare_file(
    version: &CommittedVersion,
    content: Result<StoredFile, RequestError>,
    views: &Views,
    transcodes: bool,
) -> io::Result<FileStream> {
    let view = match version
        .commit
        .key
        .study()
        .and_then(|study| views.get(study))
    {
        Some(Ok(view)) => view,
        Some(Err(error)) => return Err(io::Error::other(error.clone())),
        None => return Err(io::Error::other("the object is not a DICOM instance")),
    };
    let file = view.apply(content.map_err(io::Error::other)?).await?;
    let size_bytes = version.commit.size_bytes;
    let mut memory = Reservation::empty();
    let can_buffer = size_bytes <= BUFFERED_INSTANCE_BYTES_MAX
        && (!transcodes || convert::can_read_instance_ahead(version));
    if !can_buffer || !memory.try_grow_spare_to(size_bytes) {
        return Ok(file);
    }
    // Buffer a small instance, so that a read error fails only this sub-operation. An error during
    // sending would abort the association.
    let chunks: Vec<Bytes> = file.try_collect().await?;
    let chunks = stream::iter(chunks).map(move |chunk| {
        memory.shrink_to(memory.bytes().saturating_sub(chunk.len() as u64));
        Ok(chunk)
    });
    Ok(chunks.boxed())
}

/// Waits for `work`, and polls `background` whenever `work` cannot proceed.
async fn while_polling<T>(work: impl Future<Output = T>, background: impl Future) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        biased;
        output = &mut work => output,
        () = background.map(drop) => work.await,
    }
}

/// Waits for `work`, and sends a pending response with `counts` every [`KEEPALIVE_INTERVAL`] until it
/// completes.
async fn with_keepalive<T>(
    request: Requester<'_>,
    counts: &SuboperationCounts,
    work: impl Future<Output = T>,
) -> io::Result<T> {
    let Requester::Peer(request) = request else {
        return Ok(work.await);
    };
    let mut work = std::pin::pin!(work);
    loop {
        if let Ok(output) = timeout(KEEPALIVE_INTERVAL, &mut work).await {
            return Ok(output);
        }
        // For a C-GET, `work` may hold the write lock of the same association. To avoid a deadlock,
        // `work` must be polled while the response waits for that lock. The response is sent by a
        // separate task, so it is never dropped partly written.
        let association = request.association.clone();
        let context_id = request.context_id;
        let pending = counts.pending(request);
        let send_task =
            tokio::spawn(async move { association.send(context_id, &pending, None).await });
        let mut send_task = std::pin::pin!(send_task);
        tokio::select! {
            joined = &mut send_task => joined.map_err(io::Error::other)??,
            output = &mut work => {
                send_task.await.map_err(io::Error::other)??;
                return Ok(output);
            }
        }
    }
}

fn format_of(version: &CommittedVersion) -> Format {
    Format {
        class: attribute_value(version.attributes(), tags::SOP_CLASS_UID).to_owned(),
        syntax: attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID).to_owned(),
    }
}

impl InstanceSender<'_> {
    /// Returns whether the peer accepts the SOP class of an instance, but not its stored syntax.
    fn must_transcode(&self, version: &CommittedVersion) -> bool {
        let class = attribute_value(version.attributes(), tags::SOP_CLASS_UID);
        let syntax = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID);
        let mut contexts = self.association.request_contexts(class).peekable();
        contexts.peek().is_some() && contexts.all(|(_, context)| context.transfer_syntax != syntax)
    }

    /// Sends one instance and returns the status of the peer's response.
    async fn send_instance(
        &self,
        version: &CommittedVersion,
        mut file: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<u16, String> {
        let instance = version
            .commit
            .key
            .instance()
            .map(ToString::to_string)
            .unwrap_or_default();
        if instance.len() > UID_BYTES_MAX {
            return Err("the SOP Instance UID exceeds the DICOM limit of 64 characters".to_owned());
        }
        let mut head = Bytes::new();
        let (syntax, data_offset) = loop {
            if let Some(location) =
                locate_data_set(&head).filter(|(_, offset)| *offset < head.len())
            {
                break location;
            }
            match file
                .next()
                .await
                .filter(|_| head.len() < FILE_META_BYTES_MAX)
            {
                Some(Ok(chunk)) if head.is_empty() => head = chunk,
                Some(Ok(chunk)) => head = [head, chunk].concat().into(),
                Some(Err(error)) => return Err(error.to_string()),
                None => return Err("the File Meta Information is missing or invalid".to_owned()),
            }
        };
        let class = attribute_value(version.attributes(), tags::SOP_CLASS_UID).to_owned();
        let mut contexts: Vec<_> = self.association.request_contexts(&class).collect();
        contexts.sort_by_key(|(id, context)| {
            (
                context.transfer_syntax != syntax,
                context.transfer_syntax != EXPLICIT_LITTLE,
                *id,
            )
        });
        let (context_id, context) = contexts
            .first()
            .copied()
            .ok_or_else(|| format!("the receiver rejected SOP Class {class}"))?;
        let data = if context.transfer_syntax == syntax {
            stream::iter([Ok(head.slice(data_offset..))])
                .chain(file)
                .boxed()
        } else {
            if !has_native_pixel_data(&context.transfer_syntax) {
                return Err(format!(
                    "cannot transcode from {syntax} to {}, the transfer syntax that the peer \
                     accepted",
                    context.transfer_syntax
                ));
            }
            let chunks = stream::iter([Ok(head)]).chain(file).boxed();
            convert::transcode(
                convert::InputFile {
                    chunks,
                    size_bytes: version.commit.size_bytes,
                    attributes: version.attributes().to_vec(),
                },
                &context.transfer_syntax,
            )
            .await
            .map_err(|error| error.to_string())?
        };
        let command = |message_id| {
            let command = Command::request(field::C_STORE, message_id).with_medium_priority();
            let command = command
                .with_text(tags::AFFECTED_SOP_CLASS_UID, &class)
                .with_text(tags::AFFECTED_SOP_INSTANCE_UID, &instance);
            match self.originator {
                Some((ae_title, move_message_id)) => {
                    command.with_move_originator(ae_title, move_message_id)
                }
                None => command,
            }
        };
        let response = self
            .association
            .request(context_id, command, Some(data), STORE_TIMEOUT)
            .await;
        response
            .map(|response| response.command.status())
            .map_err(|error| format!("the association failed: {error}"))
    }
}
