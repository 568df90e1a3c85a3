//! The `Archive` gRPC service, which runs the coordinator on behalf of thin clients: clients that
//! leave encryption and erasure coding to a node.
//!
//! A node without encryption keys rejects every request that would return content or its metadata.
//!
//! # Invariants
//!
//! - An upload becomes visible only through `Upload::finish`, which is called only after the
//!   request stream has ended cleanly. In every other case the upload is dropped, which abandons
//!   it.
//! - This module buffers at most one message per transfer. The coordinator and HTTP/2 flow control
//!   bound all other memory.

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;

use std::{collections::VecDeque, pin::Pin, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use pacsvault_coordinator::{
    CompletedWrite, Coordinator, Download, GetQuery, PackFindings, PutHeader, ShardCheck,
    ShardFinding,
};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    documents::is_alternative,
    ids::{Digest, LogIndex, ObjectKey, ObjectScope, Tenant, Uid},
    layout::{
        DurabilityTarget, Failures, Layout,
        survival::{PlacedShard, covers, max_tolerated_failures, survives},
    },
    limits::LIST_ROWS_MAX,
    origin::Principal,
    study_view::StudyView,
    wire::{
        InvalidField, copy_bytes, failure_set_messages, parse, parse_fixed, parse_on_behalf_of,
        parse_optional_text, parse_text, parse_version, required, v1,
    },
};
use pacsvault_ports::peer::{
    Class, ErrorCode, Freshness, List, ListScope, Lookup, RequestError, Service,
};
use pacsvault_proto::internal::v1::archive_server::Archive;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    limits,
    status::{CallError, status_from_error},
};

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Implements the `Archive` service with a coordinator.
pub struct ArchiveService {
    node: Arc<dyn Service>,
    coordinator: Coordinator,
}

impl ArchiveService {
    /// Creates the service. `node` is the node in which `coordinator` runs.
    pub fn new(node: Arc<dyn Service>, coordinator: Coordinator) -> Self {
        Self { node, coordinator }
    }

    async fn lookup_version(
        &self,
        key: Option<v1::ObjectKey>,
        version: Option<u32>,
        freshness: Option<v1::Freshness>,
    ) -> Result<CommittedVersion, CallError> {
        let lookup: Lookup = v1::LookupRequest {
            key,
            version,
            freshness,
        }
        .try_into()?;
        self.coordinator.check_keys()?;
        Ok(self
            .coordinator
            .lookup(&lookup.key, lookup.version, lookup.freshness)
            .await?)
    }

    /// A caller without the permission for originals can read an instance only if the outgoing view
    /// leaves it as it is stored.
    async fn authorize_stored_bytes(
        &self,
        caller: Principal,
        version: &CommittedVersion,
    ) -> Result<(), RequestError> {
        let key = &version.commit.key;
        if !(key.is_instance() || is_alternative(version))
            || self.node.check_originals(caller.clone(), key, false).await == Ok(true)
        {
            return Ok(());
        }
        let request = v1::GetStudyViewRequest {
            scope: ObjectScope::containing(key).to_string(),
            ..Default::default()
        };
        let view = StudyView::from(*self.coordinator.call(Box::new(request)).await?);
        if view.hides(version) || view.edit(version).is_some() {
            self.node.check_originals(caller, key, true).await?;
        }
        Ok(())
    }

    async fn receive_upload(
        &self,
        caller: Principal,
        mut stream: Streaming<v1::PutRequest>,
    ) -> Result<CompletedWrite, Status> {
        self.coordinator
            .check_keys()
            .map_err(|error| status_from_error(&error))?;
        let first = next_part(&mut stream).await?;
        let Some(v1::put_request::Part::Header(header)) = first else {
            return Err(
                CallError::from(InvalidField::new("header", "must be the first message"))
                    .to_status(),
            );
        };
        let header = parse_put_header(header).map_err(invalid_argument_status)?;
        self.node
            .before_upload(caller.clone(), &header.key.tenant)
            .await
            .map_err(|error| status_from_error(&error))?;
        if header.key.is_instance() {
            self.node
                .check_originals(caller.clone(), &header.key, true)
                .await
                .map_err(|error| status_from_error(&error))?;
        }
        let mut upload = self.coordinator.acting_for(caller, "").begin_put(header);
        while let Some(part) = next_part(&mut stream).await? {
            let v1::put_request::Part::Data(data) = part else {
                return Err(
                    CallError::from(InvalidField::new("header", "must be sent only once"))
                        .to_status(),
                );
            };
            upload
                .write(data)
                .await
                .map_err(|error| status_from_error(&error))?;
        }
        upload
            .finish()
            .await
            .map_err(|error| status_from_error(&error))
    }
}

/// Returns the next message of an upload, or `None` if the client has ended the stream cleanly.
/// `StrictBody` in `request_body` ensures that a reset stream produces an error and not
/// `None`.
pub async fn next_message<M>(stream: &mut Streaming<M>) -> Result<Option<M>, Status> {
    let Ok(message) = timeout(limits::UPLOAD_IDLE_TIMEOUT, stream.message()).await else {
        let text = format!(
            "upload timed out: no data was received for {} s; nothing was stored",
            limits::UPLOAD_IDLE_TIMEOUT.as_secs()
        );
        return Err(status_from_error(&RequestError::new(
            Class::Retry,
            ErrorCode::UploadStalled,
            text,
        )));
    };
    message
}

async fn next_part(
    stream: &mut Streaming<v1::PutRequest>,
) -> Result<Option<v1::put_request::Part>, Status> {
    match next_message(stream).await? {
        None => Ok(None),
        Some(v1::PutRequest { part: Some(part) }) => Ok(Some(part)),
        Some(v1::PutRequest { part: None }) => {
            Err(CallError::from(InvalidField::new("part", "must be a header or data")).to_status())
        }
    }
}

fn parse_put_header(message: v1::PutHeader) -> Result<PutHeader, InvalidField> {
    let key: ObjectKey = parse("key", message.key)?;
    let media_type = match (message.media_type.is_empty(), key.is_instance()) {
        (false, _) => message.media_type,
        (true, true) => "application/dicom".to_owned(),
        (true, false) => "application/octet-stream".to_owned(),
    };
    let mut header = PutHeader::new(key, media_type);
    header.attributes = message
        .attributes
        .into_iter()
        .map(Attribute::from)
        .collect();
    header.profile = parse_optional_text("profile", &message.profile)?;
    header.strict = message.strict;
    header.on_behalf_of = parse_on_behalf_of(message.on_behalf_of)?;
    header.declared_size_bytes = message.size_bytes;
    if !message.digest.is_empty() {
        header.declared_digest = Some(Digest(parse_fixed("digest", &message.digest)?));
    }
    Ok(header)
}

fn invalid_argument_status(invalid: InvalidField) -> Status {
    CallError::from(invalid).to_status()
}

/// Returns the caller that [`crate::dispatch`] has authenticated.
pub fn authenticated_caller<T>(request: &Request<T>) -> Result<Principal, Status> {
    let missing_caller = || {
        status_from_error(&RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            "internal error: the request has no authenticated caller",
        ))
    };
    request
        .extensions()
        .get::<Principal>()
        .cloned()
        .ok_or_else(missing_caller)
}

#[tonic::async_trait]
impl Archive for ArchiveService {
    type GetStream = ResponseStream<v1::GetResponse>;
    type VerifyStream = ResponseStream<v1::VerifyResponse>;

    async fn put(
        &self,
        request: Request<Streaming<v1::PutRequest>>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let completed = self.receive_upload(caller, request.into_inner()).await?;
        Ok(Response::new(v1::PutResponse {
            receipt: Some((&completed.receipt).into()),
            signed_receipt: completed.signed_receipt.into(),
            created: completed.created,
        }))
    }

    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<Self::GetStream>, Status> {
        let caller = authenticated_caller(&request)?;
        let query = parse_get_query(request.into_inner()).map_err(invalid_argument_status)?;
        let download = self
            .coordinator
            .get(query)
            .await
            .map_err(|error| status_from_error(&error))?;
        self.authorize_stored_bytes(caller, download.committed())
            .await
            .map_err(|error| status_from_error(&error))?;
        let range = download.range();
        let header = v1::GetHeader {
            stored: Some(download.committed().into()),
            offset_bytes: range.start,
            len_bytes: range.end - range.start,
        };
        let download_stream = DownloadStream {
            header: Some(header),
            download,
            failed: false,
        };
        let messages = stream::unfold(download_stream, DownloadStream::step);
        Ok(Response::new(with_keepalives(Box::pin(messages))))
    }

    async fn head(
        &self,
        request: Request<v1::HeadRequest>,
    ) -> Result<Response<v1::HeadResponse>, Status> {
        let message = request.into_inner();
        let committed = self
            .lookup_version(message.key, message.version, message.freshness)
            .await
            .map_err(|error| error.to_status())?;
        Ok(Response::new(v1::HeadResponse {
            stored: Some((&committed).into()),
        }))
    }

    async fn list(
        &self,
        request: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListResponse>, Status> {
        let list: List = request
            .into_inner()
            .try_into()
            .map_err(invalid_argument_status)?;
        self.coordinator
            .check_keys()
            .map_err(|error| status_from_error(&error))?;
        let page = self
            .coordinator
            .list(list)
            .await
            .map_err(|error| status_from_error(&error))?;
        Ok(Response::new((&page).into()))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let caller = authenticated_caller(&request)?;
        let message = request.into_inner();
        let parsed = parse("key", message.key).and_then(|key| {
            Ok((
                key,
                parse_version(message.version)?,
                parse_on_behalf_of(message.on_behalf_of)?,
            ))
        });
        let (key, version, on_behalf_of) = parsed.map_err(invalid_argument_status)?;
        let coordinator = self.coordinator.acting_for(caller, on_behalf_of);
        let versions = coordinator
            .delete(key, version)
            .await
            .map_err(|error| status_from_error(&error))?;
        Ok(Response::new(v1::DeleteResponse {
            versions: versions.iter().map(|version| version.0).collect(),
        }))
    }

    async fn verify(
        &self,
        request: Request<v1::VerifyRequest>,
    ) -> Result<Response<Self::VerifyStream>, Status> {
        let verification = start_verification(&self.coordinator, request.into_inner());
        let verification = verification.map_err(invalid_argument_status)?;
        Ok(Response::new(Box::pin(stream::unfold(
            verification,
            Verification::step,
        ))))
    }

    async fn receipt(
        &self,
        request: Request<v1::ReceiptRequest>,
    ) -> Result<Response<v1::ReceiptResponse>, Status> {
        let message = request.into_inner();
        let committed = self
            .lookup_version(message.key, message.version, message.freshness)
            .await
            .map_err(|error| error.to_status())?;
        let (receipt, signed) = self
            .coordinator
            .receipt(&committed)
            .await
            .map_err(|error| status_from_error(&error))?;
        let receipt = Some((&receipt).into());
        Ok(Response::new(v1::ReceiptResponse {
            receipt,
            signed_receipt: signed.into(),
        }))
    }
}

fn parse_get_query(message: v1::GetRequest) -> Result<GetQuery, InvalidField> {
    Ok(GetQuery {
        key: parse("key", message.key)?,
        version: parse_version(message.version)?,
        offset_bytes: message.offset_bytes,
        len_bytes: message.len_bytes,
        freshness: message.freshness.try_into()?,
    })
}

/// The response stream of a download. It buffers no content, so a client that pauses costs one
/// message of memory.
struct DownloadStream {
    header: Option<v1::GetHeader>,
    download: Download,
    failed: bool,
}

impl DownloadStream {
    /// Returns the next message and the remaining stream, for `stream::unfold`. The stream ends
    /// after the first error.
    async fn step(mut self) -> Option<(Result<v1::GetResponse, Status>, Self)> {
        if let Some(header) = self.header.take() {
            return Some((
                Ok(v1::GetResponse {
                    part: Some(v1::get_response::Part::Header(header)),
                }),
                self,
            ));
        }
        if self.failed {
            return None;
        }
        match self.download.next().await? {
            Ok(chunk) => Some((
                Ok(v1::GetResponse {
                    part: Some(v1::get_response::Part::Data(chunk)),
                }),
                self,
            )),
            Err(error) => {
                self.failed = true;
                Some((Err(status_from_error(&error)), self))
            }
        }
    }
}

/// Inserts empty chunks while a download waits, so that the client does not abandon a node that is
/// fetching a stripe over a slow link. The coordinator ends the download if the fetch stalls.
fn with_keepalives(messages: ResponseStream<v1::GetResponse>) -> ResponseStream<v1::GetResponse> {
    Box::pin(stream::unfold(messages, |mut messages| async move {
        let message = match timeout(limits::DOWNLOAD_KEEPALIVE_INTERVAL, messages.next()).await {
            Ok(message) => message?,
            Err(_) => Ok(v1::GetResponse {
                part: Some(v1::get_response::Part::Data(Bytes::new())),
            }),
        };
        Some((message, messages))
    }))
}

/// A verification in progress, of either one object or all objects of a study.
struct Verification {
    coordinator: Coordinator,
    /// The object to verify, if the request names a key.
    single_key: Option<ObjectKey>,
    /// The request for the next page of the study, if there is one.
    next_page: Option<List>,
    /// The versions that have been listed but not yet verified.
    pending: VecDeque<CommittedVersion>,
    pack_findings: PackFindings,
}

fn start_verification(
    coordinator: &Coordinator,
    message: v1::VerifyRequest,
) -> Result<Verification, InvalidField> {
    let coordinator = coordinator.clone();
    if message.key.is_some() {
        let key: ObjectKey = parse("key", message.key)?;
        let check_matches = |field: &str, actual: &str, expected: &str| match actual.is_empty()
            || actual == expected
        {
            true => Ok(()),
            false => Err(InvalidField::new(field, "does not match the key")),
        };
        check_matches("tenant", &message.tenant, key.tenant.as_str())?;
        check_matches("study", &message.study, key.study().map_or("", Uid::as_str))?;
        return Ok(Verification {
            coordinator,
            single_key: Some(key),
            next_page: None,
            pending: VecDeque::new(),
            pack_findings: PackFindings::default(),
        });
    }
    let tenant: Tenant = parse_text("tenant", &message.tenant)?;
    let study: Uid = required("study", parse_optional_text("study", &message.study)?)?;
    let list = List {
        tenant,
        scope: ListScope::Study(study),
        page_token: Vec::new(),
        rows_max: LIST_ROWS_MAX,
        freshness: Freshness::AtLeast(LogIndex(0)),
    };
    Ok(Verification {
        coordinator,
        single_key: None,
        next_page: Some(list),
        pending: VecDeque::new(),
        pack_findings: PackFindings::default(),
    })
}

impl Verification {
    /// Returns the next report and the remaining work, for `stream::unfold`. The stream ends after
    /// the first error.
    async fn step(mut self) -> Option<(Result<v1::VerifyResponse, Status>, Self)> {
        match self.verify_next().await {
            Ok(Some(response)) => Some((Ok(response), self)),
            Ok(None) => None,
            Err(error) => {
                self.single_key = None;
                self.next_page = None;
                self.pending.clear();
                Some((Err(status_from_error(&error)), self))
            }
        }
    }

    async fn verify_next(&mut self) -> Result<Option<v1::VerifyResponse>, RequestError> {
        if let Some(key) = self.single_key.take() {
            self.pending.push_back(
                self.coordinator
                    .lookup(&key, None, Freshness::AtLeast(LogIndex(0)))
                    .await?,
            );
        }
        while self.pending.is_empty() {
            let Some(list) = self.next_page.take() else {
                return Ok(None);
            };
            let page = self.coordinator.list(list.clone()).await?;
            self.pending.extend(page.versions);
            if !page.next_page_token.is_empty() {
                self.next_page = Some(List {
                    page_token: page.next_page_token,
                    ..list
                });
            }
        }
        let Some(committed) = self.pending.pop_front() else {
            return Ok(None);
        };
        let layout = self.coordinator.layout().await?;
        let (committed, checks) = self
            .coordinator
            .verify_latest(&committed, &mut self.pack_findings)
            .await?;
        Ok(Some(verify_response(&committed, &checks, &layout)))
    }
}

fn verify_response(
    committed: &CommittedVersion,
    checks: &[ShardCheck],
    layout: &Layout,
) -> v1::VerifyResponse {
    let durability = tolerated_failures(committed, checks, layout);
    let problems: Vec<v1::ShardReport> = checks.iter().filter_map(shard_report).collect();
    v1::VerifyResponse {
        key: Some((&committed.key()).into()),
        version: committed.version.0,
        fully_redundant: problems.is_empty(),
        readable: !durability.is_empty(),
        shards: u32::try_from(checks.len()).unwrap_or(u32::MAX),
        problems,
        durability: failure_set_messages(&durability),
    }
}

/// Returns the failure sets that every stripe survives with its verified shards. A set is omitted
/// if surviving another returned set implies surviving it.
fn tolerated_failures(
    committed: &CommittedVersion,
    checks: &[ShardCheck],
    layout: &Layout,
) -> Vec<Failures> {
    let k = committed.commit.code.data();
    let stripes: Vec<Vec<PlacedShard>> = checks
        .chunk_by(|left, right| left.stripe == right.stripe)
        .map(|stripe_checks| {
            stripe_checks
                .iter()
                .filter(|check| check.finding == ShardFinding::Verified)
                .map(|check| PlacedShard {
                    shard: check.shard,
                    volume: check.volume,
                })
                .collect()
        })
        .collect();
    let mut candidates: Vec<Failures> = stripes
        .iter()
        .flat_map(|shards| max_tolerated_failures(shards, k, layout))
        .collect();
    candidates.sort_unstable_by(|a, b| b.cmp(a));
    candidates.dedup();
    candidates.retain(|failures| {
        stripes
            .iter()
            .all(|shards| survives(shards, k, &DurabilityTarget::single(*failures), layout).is_ok())
    });
    // The candidates come from different stripes, so one candidate can imply another.
    let is_implied = |failures: Failures| {
        candidates.iter().any(|other| {
            *other != failures && covers(&[*other], &DurabilityTarget::single(failures))
        })
    };
    candidates
        .iter()
        .copied()
        .filter(|failures| !is_implied(*failures))
        .collect()
}

fn shard_report(check: &ShardCheck) -> Option<v1::ShardReport> {
    let (health, detail) = match &check.finding {
        ShardFinding::Verified => return None,
        ShardFinding::Missing => (
            v1::ShardHealth::Missing,
            "the shard had not been stored when the write was committed".to_owned(),
        ),
        ShardFinding::Unreachable(reason) => (v1::ShardHealth::Unreachable, reason.clone()),
        ShardFinding::Corrupt(reason) => (v1::ShardHealth::Corrupt, reason.clone()),
    };
    Some(v1::ShardReport {
        stripe: check.stripe.0,
        shard: check.shard.0.into(),
        volume: copy_bytes(&check.volume.0),
        health: health.into(),
        detail,
    })
}
