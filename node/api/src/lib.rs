//! Serves `pacsvault.dicom.v1`, the public gRPC API. This crate only converts messages. The DICOM rules
//! are in [`pacsvault_imaging`], and the node's guard authorizes and audits the requests that they make
//! for the caller.

mod find;
mod retrieve;

use std::sync::Arc;

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use pacsvault_api::{
    self as api,
    dicom_service_server::{DicomService, DicomServiceServer},
    store_request::Part,
};
use pacsvault_coordinator::{Coordinator, isolation::quorum_required};
use pacsvault_imaging::{
    accept::{self, Hold, StoreOptions},
    commitment::{self, Reference},
    storage::Archive,
};
use pacsvault_model::{
    config::{ClusterConfig, Right, check_issuer},
    ids::{ObjectKey, Tenant},
    layout::NodeState,
    limits::MESSAGE_BYTES_MAX,
    wire::{InvalidField, parse, parse_optional_text, parse_text, v1},
};
use pacsvault_net::{
    budget::{self, Account},
    fair::Owner,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, Freshness, RequestError},
    trace_context::{current_actor, current_connection},
};
use pacsvault_transport::{
    archive::{authenticated_caller, next_message},
    status::{CallError, error_from_status, invalid_argument, status_from_error},
};
use prost::Message;
use tonic::{Request, Response, Status, Streaming, service::Routes};

/// A quarter of this is available for headers, listings and edits (see [`budget::Allotments`]).
const BUDGET_BYTES: u64 = 2 << 30;

/// Returns the current cluster configuration.
pub type ConfigSource = Box<dyn Fn() -> Arc<ClusterConfig> + Send + Sync>;

/// Returns whether the node has detected that it cannot reach a quorum.
pub type IsolationSource = Box<dyn Fn() -> bool + Send + Sync>;

/// Returns the service, which uses the node's own `coordinator`.
pub fn routes(
    coordinator: Coordinator,
    env: SharedEnv,
    config: ConfigSource,
    is_isolated: IsolationSource,
) -> Routes {
    budget::install(BUDGET_BYTES, u64::MAX);
    let service = Service {
        coordinator,
        env,
        config,
        is_isolated,
    };
    Routes::new(DicomServiceServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

struct Service {
    coordinator: Coordinator,
    env: SharedEnv,
    config: ConfigSource,
    is_isolated: IsolationSource,
}

impl Service {
    /// Denies `right` to a DICOM peer whose record lacks it. The roles that the guard checks are coarser.
    fn require(&self, right: Right) -> Result<(), Status> {
        let config = (self.config)();
        let peer =
            current_actor().and_then(|actor| config.peers.get(actor.client.strip_prefix("ae/")?));
        match peer {
            Some(peer) if !peer.allow.contains(&right) => {
                let message = format!(
                    "the peer {} lacks the right `{}`; see `pacsvault gateway peer set`",
                    peer.ae_title,
                    right.as_str()
                );
                Err(status_from_error(&RequestError::new(
                    Class::Reject,
                    ErrorCode::PermissionDenied,
                    message,
                )))
            }
            _ => Ok(()),
        }
    }

    /// Runs `handler` in the name of the caller, and within its share of the memory.
    async fn serve<Q, A, F: Future<Output = Result<A, CallError>>>(
        &self,
        request: Request<Q>,
        handler: impl FnOnce(Archive, Q) -> F,
    ) -> Result<Response<A>, Status> {
        let coordinator = self
            .coordinator
            .acting_for(authenticated_caller(&request)?, "");
        let address = current_connection().and_then(|connection| connection.address);
        let owner = address.map_or_else(Owner::gateway, Owner::address);
        let response = async {
            coordinator.check_keys()?;
            let account = Account::begin_request(&owner)
                .await
                .map_err(RequestError::from)?;
            account
                .scope(handler(
                    Archive::direct(coordinator, self.env.clone()),
                    request.into_inner(),
                ))
                .await
        };
        response
            .await
            .map(Response::new)
            .map_err(|error| error.to_status())
    }
}

#[tonic::async_trait]
impl DicomService for Service {
    type RetrieveStream = BoxStream<'static, Result<api::RetrieveResponse, Status>>;

    async fn store(
        &self,
        request: Request<Streaming<api::StoreRequest>>,
    ) -> Result<Response<api::StoreResponse>, Status> {
        self.require(Right::Store)?;
        // The write would otherwise wait for the other sites, and could end with an unknown outcome.
        if (self.is_isolated)() {
            return Err(status_from_error(&quorum_required()));
        }
        self.serve(request, store).await
    }

    async fn find(
        &self,
        request: Request<api::FindRequest>,
    ) -> Result<Response<api::FindResponse>, Status> {
        self.require(Right::Query)?;
        self.serve(request, find::run).await
    }

    async fn retrieve(
        &self,
        request: Request<api::RetrieveRequest>,
    ) -> Result<Response<Self::RetrieveStream>, Status> {
        self.require(Right::Retrieve)?;
        self.serve(request, retrieve::start).await
    }

    async fn commit(
        &self,
        request: Request<api::CommitRequest>,
    ) -> Result<Response<api::CommitResponse>, Status> {
        self.require(Right::Commit)?;
        self.serve(request, |archive, request| {
            commit(archive, request, (self.config)())
        })
        .await
    }

    async fn get_receipt(
        &self,
        request: Request<api::GetReceiptRequest>,
    ) -> Result<Response<api::GetReceiptResponse>, Status> {
        self.serve(request, get_receipt).await
    }

    async fn read_feed(
        &self,
        request: Request<api::ReadFeedRequest>,
    ) -> Result<Response<api::ReadFeedResponse>, Status> {
        self.serve(request, read_feed).await
    }

    async fn list_nodes(
        &self,
        _: Request<api::ListNodesRequest>,
    ) -> Result<Response<api::ListNodesResponse>, Status> {
        list_nodes(&self.coordinator)
            .await
            .map(Response::new)
            .map_err(|error| error.to_status())
    }
}

async fn store(
    archive: Archive,
    mut requests: Streaming<api::StoreRequest>,
) -> Result<api::StoreResponse, CallError> {
    let Some(Part::Header(header)) = next_part(&mut requests).await? else {
        return Err(InvalidField::new("header", "must be the first message").into());
    };
    let tenant = parse_text("tenant", &header.tenant)?;
    if let Some(issuer) = &header.default_issuer {
        check_issuer(issuer).map_err(|reason| InvalidField::new("default_issuer", reason))?;
    }
    let options = StoreOptions {
        profile: parse_optional_text("profile", &header.profile)?,
        strict: header.strict,
        skip_receipt: header.skip_receipt,
        default_issuer: header.default_issuer,
        size_bytes: header.size_bytes,
        digest: None,
    };
    let file = stream::try_unfold(
        (requests, Box::<blake3::Hasher>::default()),
        |(mut requests, mut hasher)| async move {
            let (code, problem) = match next_part(&mut requests).await? {
                Some(Part::Data(chunk)) => {
                    hasher.update(&chunk);
                    return Ok(Some((chunk, (requests, hasher))));
                }
                Some(Part::Header(_)) => {
                    return Err(invalid_argument(&InvalidField::new(
                        "header",
                        "must be sent only once",
                    )));
                }
                None => (ErrorCode::SizeMismatch, "is not followed by a trailer"),
                Some(Part::Trailer(trailer)) if trailer.size_bytes != hasher.count() => {
                    (ErrorCode::SizeMismatch, "does not have its declared size")
                }
                Some(Part::Trailer(trailer))
                    if !trailer.digest.is_empty() && hasher.finalize() != trailer.digest[..] =>
                {
                    (
                        ErrorCode::DigestMismatch,
                        "does not have its declared digest",
                    )
                }
                Some(Part::Trailer(_)) => return Ok(None),
            };
            let message = format!(
                "the file of {} bytes {problem}; nothing was stored",
                hasher.count()
            );
            Err(RequestError::new(Class::Reject, code, message))
        },
    );
    let stored = accept::store_stream(&archive, &tenant, &options, file.boxed()).await?;
    let mut response = api::StoreResponse {
        created: stored.output.created,
        is_pending: !stored.output.receipt.key.is_instance(),
        is_equivalent: stored.is_equivalent,
        warnings: stored.warnings,
        ..Default::default()
    };
    if !options.skip_receipt {
        response.receipt = Some(convert(&v1::Receipt::from(&stored.output.receipt)));
        response.signed_receipt = stored.output.signed_receipt.into();
    }
    Ok(response)
}

async fn next_part(
    requests: &mut Streaming<api::StoreRequest>,
) -> Result<Option<Part>, RequestError> {
    let request = next_message(requests)
        .await
        .map_err(|status| error_from_status(&status, false))?;
    let empty = || {
        invalid_argument(&InvalidField::new(
            "part",
            "must be a header, data or a trailer",
        ))
    };
    request
        .map(|request| request.part.ok_or_else(empty))
        .transpose()
}

async fn commit(
    archive: Archive,
    request: api::CommitRequest,
    config: Arc<ClusterConfig>,
) -> Result<api::CommitResponse, CallError> {
    let tenant: Tenant = parse_text("tenant", &request.tenant)?;
    let access = v1::CheckAccessRequest {
        write_tenant: request.tenant,
        ..Default::default()
    };
    let subject = archive.call(access).await?.subject;
    let mut peer = config
        .peer_of(&subject, &tenant)
        .cloned()
        .unwrap_or_else(|| config.unlisted_peer(&tenant));
    // `commitment_senders` contains patterns, and an AE title can contain their wildcard.
    match subject.strip_prefix("ae/") {
        Some(ae_title) => ae_title.clone_into(&mut peer.ae_title),
        None => peer.commitment_senders.push(subject),
    }
    let references = Vec::from_iter(request.instances.iter().map(|reference| Reference {
        class: reference.sop_class.clone(),
        instance: reference.instance.clone(),
    }));
    // The instances may just have been stored through another node.
    archive.coordinator().call(Freshness::Linearizable).await?;
    let reasons = commitment::check(&archive, &peer, &references, Hold::begin()).await?;
    let mut response = api::CommitResponse::default();
    for (reference, reason) in request.instances.into_iter().zip(reasons) {
        match reason {
            None => response.committed.push(reference),
            Some(reason) => response.failed.push(api::CommitFailure {
                reference: Some(reference),
                reason: reason.into(),
            }),
        }
    }
    Ok(response)
}

async fn get_receipt(
    archive: Archive,
    request: api::GetReceiptRequest,
) -> Result<api::GetReceiptResponse, CallError> {
    let key: ObjectKey = parse("key", request.key.as_ref().map(convert::<v1::ObjectKey>))?;
    let version = archive
        .lookup_with_freshness(&key, None, Freshness::Linearizable)
        .await?;
    let (receipt, signed) = archive.coordinator().receipt(&version).await?;
    Ok(api::GetReceiptResponse {
        receipt: Some(convert(&v1::Receipt::from(&receipt))),
        signed_receipt: signed.into(),
    })
}

async fn read_feed(
    archive: Archive,
    request: api::ReadFeedRequest,
) -> Result<api::ReadFeedResponse, CallError> {
    Ok(convert(
        &archive
            .call(convert::<v1::ReadFeedRequest>(&request))
            .await?,
    ))
}

async fn list_nodes(coordinator: &Coordinator) -> Result<api::ListNodesResponse, CallError> {
    coordinator
        .call(Box::new(v1::CheckAccessRequest {
            require_role: true,
            ..Default::default()
        }))
        .await?;
    let layout = coordinator.recent_layout().await?;
    let mut nodes = Vec::from_iter(
        layout
            .nodes
            .values()
            .filter(|node| node.roles.storage && node.state != NodeState::Removed),
    );
    nodes.sort_by_key(|node| node.state != NodeState::Up);
    let nodes = nodes.into_iter().map(|node| api::Node {
        address: node.address.clone(),
        site: node.site.to_string(),
    });
    Ok(api::ListNodesResponse {
        nodes: nodes.collect(),
    })
}

/// Converts between a public message and the internal one that has the same field numbers.
fn convert<T: Message + Default>(message: &impl Message) -> T {
    T::decode(&message.encode_to_vec()[..]).expect("the messages have compatible encodings")
}
