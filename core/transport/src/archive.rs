//! The `Archive` service: the coordinator library behind gRPC, for thin clients.
//!
//! A node without keys refuses what would show content or its description.
//!
//! **Invariants.** An upload becomes visible only through `Upload::finish`, which is called only after the stream ended
//! cleanly; every other end drops the upload, which abandons it. Bytes are passed on as they come: per transfer one
//! message is held here, the rest is bounded by the coordinator and by HTTP/2 windows.

use std::{collections::VecDeque, pin::Pin, sync::Arc};

use futures::{Stream, stream};
use pacsvault_coordinator::{Coordinator, Download, GetQuery, PutHeader, ShardCheck, ShardFinding, Stored};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{Digest, LogIndex, ObjectKey, Tenant, Uid},
    layout::{
        DurabilityTarget, Failures, Layout,
        survival::{Held, covers, strongest, survives},
    },
    limits::LIST_ROWS_MAX,
    origin::Principal,
    wire::{Invalid, failures_messages, fixed, on_behalf_of, optional_text, parse, raw, required, text, v1, version},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, List, Lookup, RequestError, Scope, Service};
use pacsvault_proto::v1::archive_server::Archive;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    fault::{Refusal, status_of},
    limits,
};

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The service over one coordinator.
pub struct ArchiveService {
    node: Arc<dyn Service>,
    coordinator: Coordinator,
}

impl ArchiveService {
    /// A service of `coordinator`, which runs in `node`.
    pub fn new(node: Arc<dyn Service>, coordinator: Coordinator) -> Self {
        Self { node, coordinator }
    }

    async fn find(
        &self,
        key: Option<v1::ObjectKey>,
        version: Option<u32>,
        freshness: Option<v1::Freshness>,
    ) -> Result<CommittedVersion, Refusal> {
        let lookup: Lookup = v1::LookupRequest { key, version, freshness }.try_into()?;
        self.coordinator.check_keys()?;
        Ok(self.coordinator.lookup(&lookup.key, lookup.version, lookup.freshness).await?)
    }

    async fn receive(&self, caller: Principal, mut stream: Streaming<v1::PutRequest>) -> Result<Stored, Status> {
        self.coordinator.check_keys().map_err(|fault| status_of(&fault))?;
        let first = next_part(&mut stream).await?;
        let Some(v1::put_request::Part::Header(header)) = first else {
            return Err(Refusal::from(Invalid::new("header", "must be the first message")).status());
        };
        let header = put_header(header).map_err(refused)?;
        self.node.before_upload(caller.clone(), &header.key.tenant).await.map_err(|fault| status_of(&fault))?;
        let mut upload = self.coordinator.acting_for(caller, "").begin_put(header);
        while let Some(part) = next_part(&mut stream).await? {
            let v1::put_request::Part::Data(data) = part else {
                return Err(Refusal::from(Invalid::new("header", "must be sent only once")).status());
            };
            upload.write(data).await.map_err(|fault| status_of(&fault))?;
        }
        upload.finish().await.map_err(|fault| status_of(&fault))
    }
}

/// The next part; `None` when the client has ended its stream cleanly, which the body sees to (`Whole` in [`crate::dispatch`]).
async fn next_part(stream: &mut Streaming<v1::PutRequest>) -> Result<Option<v1::put_request::Part>, Status> {
    let Ok(message) = timeout(limits::UPLOAD_SILENCE, stream.message()).await else {
        let text = format!(
            "upload timed out: no data was received for {} s; nothing was stored",
            limits::UPLOAD_SILENCE.as_secs()
        );
        return Err(status_of(&RequestError::new(Class::Retry, ErrorCode::UploadStalled, text)));
    };
    match message? {
        None => Ok(None),
        Some(v1::PutRequest { part: Some(part) }) => Ok(Some(part)),
        Some(v1::PutRequest { part: None }) => {
            Err(Refusal::from(Invalid::new("part", "must be a header or data")).status())
        }
    }
}

fn put_header(message: v1::PutHeader) -> Result<PutHeader, Invalid> {
    let key: ObjectKey = parse("key", message.key)?;
    let media_type = match (message.media_type.is_empty(), key.is_instance()) {
        (false, _) => message.media_type,
        (true, true) => "application/dicom".to_owned(),
        (true, false) => "application/octet-stream".to_owned(),
    };
    let mut header = PutHeader::new(key, media_type);
    header.attributes = message.attributes.into_iter().map(Attribute::from).collect();
    header.profile = optional_text("profile", &message.profile)?;
    header.strict = message.strict;
    header.on_behalf_of = on_behalf_of(message.on_behalf_of)?;
    header.declared_size_bytes = message.size_bytes;
    if !message.digest.is_empty() {
        header.declared_digest = Some(Digest(fixed("digest", &message.digest)?));
    }
    Ok(header)
}

fn refused(invalid: Invalid) -> Status {
    Refusal::from(invalid).status()
}

/// Who asks, as [`crate::dispatch`] has found out.
fn caller_of<T>(request: &Request<T>) -> Result<Principal, Status> {
    let unknown = || {
        status_of(&RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            "internal error: the request has no authenticated caller",
        ))
    };
    request.extensions().get::<Principal>().cloned().ok_or_else(unknown)
}

#[tonic::async_trait]
impl Archive for ArchiveService {
    type GetStream = Replies<v1::GetResponse>;
    type VerifyStream = Replies<v1::VerifyResponse>;

    async fn put(&self, request: Request<Streaming<v1::PutRequest>>) -> Result<Response<v1::PutResponse>, Status> {
        let caller = caller_of(&request)?;
        let stored = self.receive(caller, request.into_inner()).await?;
        Ok(Response::new(v1::PutResponse {
            receipt: Some((&stored.receipt).into()),
            signed_receipt: stored.signed.into(),
            created: stored.first,
        }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<Self::GetStream>, Status> {
        let query = get_query(request.into_inner()).map_err(refused)?;
        let download = self.coordinator.get(query).await.map_err(|fault| status_of(&fault))?;
        let range = download.range();
        let header = v1::GetHeader {
            stored: Some(download.sealed().into()),
            offset_bytes: range.start,
            len_bytes: range.end - range.start,
        };
        let sending = Sending { header: Some(header), download, over: false };
        Ok(Response::new(Box::pin(stream::unfold(sending, Sending::step))))
    }

    async fn head(&self, request: Request<v1::HeadRequest>) -> Result<Response<v1::HeadResponse>, Status> {
        let asked = request.into_inner();
        let sealed = self.find(asked.key, asked.version, asked.freshness).await.map_err(|refusal| refusal.status())?;
        Ok(Response::new(v1::HeadResponse { stored: Some((&sealed).into()) }))
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListResponse>, Status> {
        let list: List = request.into_inner().try_into().map_err(refused)?;
        self.coordinator.check_keys().map_err(|fault| status_of(&fault))?;
        let page = self.coordinator.list(list).await.map_err(|fault| status_of(&fault))?;
        Ok(Response::new((&page).into()))
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteResponse>, Status> {
        let caller = caller_of(&request)?;
        let asked = request.into_inner();
        let parsed = parse("key", asked.key)
            .and_then(|key| Ok((key, version(asked.version)?, on_behalf_of(asked.on_behalf_of)?)));
        let (key, version, somebody) = parsed.map_err(refused)?;
        let coordinator = self.coordinator.acting_for(caller, somebody);
        let versions = coordinator.delete(key, version).await.map_err(|fault| status_of(&fault))?;
        Ok(Response::new(v1::DeleteResponse { versions: versions.iter().map(|version| version.0).collect() }))
    }

    async fn verify(&self, request: Request<v1::VerifyRequest>) -> Result<Response<Self::VerifyStream>, Status> {
        let walk = verify_walk(&self.coordinator, request.into_inner());
        let walk = walk.map_err(refused)?;
        Ok(Response::new(Box::pin(stream::unfold(walk, Walk::step))))
    }

    async fn receipt(&self, request: Request<v1::ReceiptRequest>) -> Result<Response<v1::ReceiptResponse>, Status> {
        let asked = request.into_inner();
        let sealed = self.find(asked.key, asked.version, asked.freshness).await.map_err(|refusal| refusal.status())?;
        let (receipt, signed) = self.coordinator.receipt(&sealed).await.map_err(|fault| status_of(&fault))?;
        let receipt = Some((&receipt).into());
        Ok(Response::new(v1::ReceiptResponse { receipt, signed_receipt: signed.into() }))
    }
}

fn get_query(message: v1::GetRequest) -> Result<GetQuery, Invalid> {
    Ok(GetQuery {
        key: parse("key", message.key)?,
        version: version(message.version)?,
        offset_bytes: message.offset_bytes,
        len_bytes: message.len_bytes,
        freshness: message.freshness.try_into()?,
    })
}

/// A download on its way out. Nothing of its content is kept here: a client that pauses costs one message.
struct Sending {
    header: Option<v1::GetHeader>,
    download: Download,
    over: bool,
}

impl Sending {
    async fn step(mut self) -> Option<(Result<v1::GetResponse, Status>, Self)> {
        if let Some(header) = self.header.take() {
            return Some((Ok(v1::GetResponse { part: Some(v1::get_response::Part::Header(header)) }), self));
        }
        if self.over {
            return None;
        }
        match self.download.next().await? {
            Ok(piece) => Some((Ok(v1::GetResponse { part: Some(v1::get_response::Part::Data(piece)) }), self)),
            Err(fault) => {
                self.over = true;
                Some((Err(status_of(&fault)), self))
            }
        }
    }
}

/// A verification in progress: the instances of the page at hand, and how to get the next page.
struct Walk {
    coordinator: Coordinator,
    only: Option<ObjectKey>,
    list: Option<List>,
    found: VecDeque<CommittedVersion>,
}

fn verify_walk(coordinator: &Coordinator, message: v1::VerifyRequest) -> Result<Walk, Invalid> {
    let coordinator = coordinator.clone();
    if message.key.is_some() {
        let only: ObjectKey = parse("key", message.key)?;
        let agrees = |field: &str, text: &str, own: &str| match text.is_empty() || text == own {
            true => Ok(()),
            false => Err(Invalid::new(field, "does not match the key")),
        };
        agrees("tenant", &message.tenant, only.tenant.as_str())?;
        agrees("study", &message.study, only.study().map_or("", Uid::as_str))?;
        return Ok(Walk { coordinator, only: Some(only), list: None, found: VecDeque::new() });
    }
    let tenant: Tenant = text("tenant", &message.tenant)?;
    let study: Uid = required("study", optional_text("study", &message.study)?)?;
    let list = List {
        tenant,
        scope: Scope::Study(study),
        page_token: Vec::new(),
        rows_max: LIST_ROWS_MAX,
        freshness: Freshness::AtLeast(LogIndex(0)),
    };
    Ok(Walk { coordinator, only: None, list: Some(list), found: VecDeque::new() })
}

impl Walk {
    async fn step(mut self) -> Option<(Result<v1::VerifyResponse, Status>, Self)> {
        match self.next().await {
            Ok(Some(reply)) => Some((Ok(reply), self)),
            Ok(None) => None,
            Err(fault) => {
                (self.only, self.list) = (None, None);
                self.found.clear();
                Some((Err(status_of(&fault)), self))
            }
        }
    }

    async fn next(&mut self) -> Result<Option<v1::VerifyResponse>, RequestError> {
        if let Some(key) = self.only.take() {
            self.found.push_back(self.coordinator.lookup(&key, None, Freshness::AtLeast(LogIndex(0))).await?);
        }
        while self.found.is_empty() {
            let Some(list) = self.list.take() else { return Ok(None) };
            let page = self.coordinator.list(list.clone()).await?;
            self.found.extend(page.instances);
            if !page.next_page_token.is_empty() {
                self.list = Some(List { page_token: page.next_page_token, ..list });
            }
        }
        let Some(sealed) = self.found.pop_front() else { return Ok(None) };
        let layout = self.coordinator.layout().await?;
        let checks = self.coordinator.verify(&sealed).await?;
        Ok(Some(verify_message(&sealed, &checks, &layout)))
    }
}

fn verify_message(sealed: &CommittedVersion, checks: &[ShardCheck], layout: &Layout) -> v1::VerifyResponse {
    let claims = claims(sealed, checks, layout);
    let faults: Vec<v1::ShardReport> = checks.iter().filter_map(shard_report).collect();
    v1::VerifyResponse {
        key: Some((&sealed.key()).into()),
        version: sealed.version.0,
        fully_redundant: faults.is_empty(),
        readable: !claims.is_empty(),
        shards: u32::try_from(checks.len()).unwrap_or(u32::MAX),
        problems: faults,
        durability: failures_messages(&claims),
    }
}

/// What every stripe survives with the shards that were proven.
fn claims(sealed: &CommittedVersion, checks: &[ShardCheck], layout: &Layout) -> Vec<Failures> {
    let k = sealed.commit.code.data();
    let stripes: Vec<Vec<Held>> = (0_u32..)
        .zip(&sealed.commit.stripes)
        .map(|(stripe, _)| {
            let proven =
                checks.iter().filter(|check| check.stripe.0 == stripe && check.finding == ShardFinding::Proven);
            proven.map(|check| Held { shard: check.shard, volume: check.volume }).collect()
        })
        .collect();
    let mut claims: Vec<Failures> = stripes.iter().flat_map(|held| strongest(held, k, layout)).collect();
    claims.sort_unstable_by(|a, b| b.cmp(a));
    claims.dedup();
    claims.retain(|claim| stripes.iter().all(|held| survives(held, k, &DurabilityTarget::one(*claim), layout).is_ok()));
    // A claim of one stripe may be implied by a weaker stripe's other claim.
    let implied = |claim: Failures| {
        claims.iter().any(|other| *other != claim && covers(&[*other], &DurabilityTarget::one(claim)))
    };
    claims.iter().copied().filter(|claim| !implied(*claim)).collect()
}

fn shard_report(check: &ShardCheck) -> Option<v1::ShardReport> {
    let (health, detail) = match &check.finding {
        ShardFinding::Proven => return None,
        ShardFinding::Missing => {
            (v1::ShardHealth::Missing, "the shard had not been stored when the write was committed".to_owned())
        }
        ShardFinding::Away(why) => (v1::ShardHealth::Unreachable, why.clone()),
        ShardFinding::Damaged(why) => (v1::ShardHealth::Corrupt, why.clone()),
    };
    Some(v1::ShardReport {
        stripe: check.stripe.0,
        shard: check.shard.0.into(),
        volume: raw(&check.volume.0),
        health: health.into(),
        detail,
    })
}
