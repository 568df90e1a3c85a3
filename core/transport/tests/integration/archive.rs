//! Tests the `Archive` service over TLS with the real coordinator. The cluster behind it is an
//! in-memory fake with six volumes in three sites and a catalog that accepts every commit.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use hyper::body::{Body, Frame};
use pacsvault_coordinator::{Coordinator, GetQuery, Options, PutHeader, ReceiptSigner};
use pacsvault_keys::{Keyring, Keys, RootKey};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome},
    ids::{
        ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, NodeId, ObjectKey, ShardIndex,
        Term, VersionNumber, VolumeId, WallMillis,
    },
    layout::{
        DurabilityTarget, Failures, Layout, Node, NodeState, Profile, Roles, Volume, VolumeState,
        profile::Code,
    },
    limits::CHUNK_BYTES,
    origin::{Origin, Principal},
    shard::{DurableShard, ShardHeader, ShardId},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{
        Class, ErrorCode, ListPage, ListScope, LookupResult, Peer, Reply, Request, RequestError,
        ShardData, Target,
    },
    trace_context::{RequestId, TraceContext, current_request_id},
};
use pacsvault_proto::internal::v1::archive_client::ArchiveClient;
use pacsvault_runtime::TokioEnv;
use pacsvault_security::Role;
use pacsvault_transport::{ThinArchive, ThinDownload, TonicPeer};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code as Status;
use tower::Service;

use crate::support::{EchoService, Pki, TEST_TIMEOUT, TestServer};

/// The shards and committed versions of the fake cluster.
#[derive(Default)]
struct ClusterState {
    shards: BTreeMap<(VolumeId, ShardId), (ShardHeader, Bytes)>,
    committed: Vec<CommittedVersion>,
    /// The request ID of each shard request and proposal.
    request_ids: Vec<Option<RequestId>>,
}

struct FakeCluster {
    layout: Arc<Layout>,
    state: Mutex<ClusterState>,
}

fn layout() -> Layout {
    let nodes = (1..=6_u8).map(|number| {
        let node = Node {
            id: NodeId(number.into()),
            name: format!("node-{number}").parse().expect("a name"),
            site: format!("site-{}", number % 3).parse().expect("a name"),
            address: format!("10.0.0.{number}:7400"),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            state: NodeState::Up,
            incarnation: Incarnation([number; 16]),
            version: 1,
            draining: false,
        };
        (node.id, node)
    });
    let volumes = (1..=6_u8).map(|number| {
        let id = VolumeId([number; 16]);
        let node = NodeId(number.into());
        (
            id,
            Volume {
                id,
                node,
                capacity_bytes: 1 << 40,
                state: VolumeState::Up,
                draining: false,
                fenced_automatically: false,
            },
        )
    });
    let profile = Profile {
        name: "standard".parse().expect("a name"),
        version: 1,
        code: Code::new(4, 2).expect("a code"),
        durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    };
    Layout {
        cluster: ClusterId([1; 16]),
        version: LayoutVersion(1),
        cluster_version: 1,
        key_generation: 0,
        nodes: nodes.collect(),
        volumes: volumes.collect(),
        default_profile: profile.name.clone(),
        profiles: BTreeMap::from([(profile.name.clone(), profile)]),
    }
}

impl FakeCluster {
    fn state(&self) -> MutexGuard<'_, ClusterState> {
        self.state.lock()
    }

    fn apply(&self, command: Command) -> Outcome {
        let mut state = self.state();
        match command {
            Command::Commit(commit) => {
                let index =
                    LogIndex(u64::try_from(state.committed.len()).expect("fits in u64") + 1);
                let committed = CommittedVersion {
                    durability: vec![Failures { sites: 1, nodes: 0 }],
                    version: VersionNumber(1),
                    degraded: false,
                    term: Term(1),
                    index,
                    time: WallMillis(1),
                    origin: Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(1)),
                    deleted: None,
                    highest_version: None,
                    settings: pacsvault_model::wire::v1::VersionSettings::default(),
                    relocations: std::collections::BTreeMap::new(),
                    details: None,
                    durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
                    commit: *commit,
                };
                state.committed.push(committed.clone());
                Outcome::Committed {
                    version: Box::new(committed),
                    created: true,
                }
            }
            Command::Delete { key, .. } => {
                state
                    .committed
                    .retain(|committed| committed.commit.key != key);
                Outcome::Deleted {
                    versions: vec![VersionNumber(1)],
                    index: LogIndex(1),
                }
            }
            _ => Outcome::Done,
        }
    }

    fn handle(&self, request: Request) -> Result<Reply, RequestError> {
        Ok(match request {
            Request::GetLayout(_) => Reply::GetLayout(self.layout.clone()),
            Request::PutShard(put) => {
                let durable = DurableShard {
                    id: put.header.id,
                    volume: put.volume,
                    digest: put.header.digest,
                    epoch: 0,
                };
                self.state()
                    .shards
                    .insert((put.volume, put.header.id), (put.header, put.data));
                Reply::PutShard(durable)
            }
            Request::GetShard(get) => {
                let state = self.state();
                let Some((header, data)) = state.shards.get(&(get.volume, get.id)) else {
                    return Err(RequestError::new(
                        Class::NotFound,
                        ErrorCode::ShardNotFound,
                        "no such shard",
                    ));
                };
                let start =
                    usize::try_from(get.offset_bytes).expect("small") / CHUNK_BYTES * CHUNK_BYTES;
                let end = usize::try_from(get.offset_bytes + get.len_bytes).expect("small");
                let end = end.next_multiple_of(CHUNK_BYTES).min(data.len());
                let header = header.clone();
                let data = data.slice(start..end);
                Reply::GetShard(Box::new(ShardData {
                    header,
                    offset_bytes: start as u64,
                    data,
                }))
            }
            Request::Propose(proposal) => Reply::Propose(
                proposal
                    .iter()
                    .map(|command| self.apply(command.clone()))
                    .collect(),
            ),
            Request::Lookup(lookup) => {
                let found = self
                    .state()
                    .committed
                    .iter()
                    .find(|committed| committed.commit.key == lookup.key)
                    .cloned();
                Reply::Lookup(LookupResult {
                    committed: found.map(Box::new),
                    applied: LogIndex(99),
                })
            }
            Request::List(list) => {
                let is_in_study = |committed: &&CommittedVersion| {
                    committed
                        .commit
                        .key
                        .study()
                        .is_some_and(|study| list.scope == ListScope::Study(study.clone()))
                };
                let versions = self
                    .state()
                    .committed
                    .iter()
                    .filter(is_in_study)
                    .cloned()
                    .collect();
                Reply::List(Box::new(ListPage {
                    versions,
                    ..ListPage::default()
                }))
            }
            _ => {
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::Unsupported,
                    "not part of this test",
                ));
            }
        })
    }
}

/// A `Peer` that calls the fake cluster directly, without a network.
struct DirectPeer(Arc<FakeCluster>);

impl Peer for DirectPeer {
    fn call(
        &self,
        _: &Target,
        request: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        if matches!(
            request,
            Request::PutShard(_) | Request::GetShard(_) | Request::Propose(_)
        ) {
            self.0.state().request_ids.push(current_request_id());
        }
        let response = self.0.handle(request);
        Box::pin(async move {
            tokio::task::yield_now().await;
            response
        })
    }
}

struct NoopSigner;

impl ReceiptSigner for NoopSigner {
    fn name(&self) -> String {
        "node/node-1".to_owned()
    }
    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String> {
        Ok(payload.to_vec())
    }
}

struct Fixture {
    cluster: Arc<FakeCluster>,
    server: TestServer,
    thin_client: ThinArchive,
    grpc_client: ArchiveClient<pacsvault_transport::thin::Channel>,
    peer: TonicPeer,
}

async fn start_fixture() -> Fixture {
    let cluster = Arc::new(FakeCluster {
        layout: Arc::new(layout()),
        state: Mutex::default(),
    });
    let seed = Target {
        address: "10.0.0.1:7400".to_owned(),
        name: None,
    };
    let mut options = Options::new(
        Principal::Node("node-1".parse().expect("a name")),
        vec![seed],
    );
    options.stripe_bytes = 1 << 20;
    options.keys = Keys::fixed(Keyring::initial(ClusterId([1; 16]), &RootKey::new([7; 32])));
    let coordinator = Coordinator::new(
        options,
        TokioEnv::current(),
        Arc::new(DirectPeer(cluster.clone())),
        Arc::new(NoopSigner),
    );
    let pki = Pki::new();
    let server = TestServer::start(
        &pki,
        "node-1",
        Arc::new(EchoService::default()),
        Some(coordinator),
    )
    .await;
    let peer = pki.peer(Role::Gateway, "gateway-1");
    let thin = peer.archive(&server.target).expect("a client");
    let (channel, origin) = peer.channel(&server.target).expect("a channel");
    Fixture {
        cluster,
        server,
        thin_client: thin,
        grpc_client: ArchiveClient::with_origin(channel, origin),
        peer,
    }
}

fn key(instance_number: u32) -> ObjectKey {
    format!("main/1.2.3/1.2.4/1.2.5.{instance_number}")
        .parse()
        .expect("a key")
}

/// Returns incompressible bytes, which fill stripes of the same length.
fn content(len: usize) -> Bytes {
    (0_u32..)
        .flat_map(|block| Digest::of(&block.to_le_bytes()).0)
        .take(len)
        .collect()
}

fn chunk_stream(
    content: &Bytes,
    chunk_bytes: usize,
) -> impl futures::Stream<Item = Bytes> + Send + 'static {
    let starts = (0..content.len()).step_by(chunk_bytes);
    let chunks: Vec<Bytes> = starts
        .map(|start| content.slice(start..content.len().min(start + chunk_bytes)))
        .collect();
    stream::iter(chunks)
}

async fn read_to_end(mut download: ThinDownload) -> Bytes {
    let mut bytes = Vec::new();
    while let Some(chunk) = download.next().await {
        bytes.extend_from_slice(&chunk.expect("the download succeeds"));
    }
    bytes.into()
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_content_is_readable_in_full_or_by_range() {
    let fixture = start_fixture().await;
    for (number, len) in [(1, 0), (2, 1), (3, 300_000), (4, 5_000_001)] {
        let content = content(len);
        let mut header = PutHeader::new(key(number), "application/dicom");
        header.declared_size_bytes = Some(len as u64);
        header.declared_digest = Some(Digest::of(&content));
        let stored = fixture
            .thin_client
            .put(header, chunk_stream(&content, 200_000))
            .await
            .expect("the upload succeeds");
        assert_eq!(
            (stored.digest, stored.degraded, stored.created),
            (Digest::of(&content), false, true)
        );
        assert!(!stored.signed_receipt.is_empty());
        let download = fixture
            .thin_client
            .get(GetQuery::whole(key(number)))
            .await
            .expect("the object exists");
        assert_eq!(
            (download.size_bytes, download.digest),
            (len as u64, Digest::of(&content))
        );
        assert_eq!(read_to_end(download).await, content);
    }
    let query = GetQuery {
        offset_bytes: 1_000_000,
        len_bytes: Some(2_345_678),
        ..GetQuery::whole(key(4))
    };
    let part = read_to_end(
        fixture
            .thin_client
            .get(query)
            .await
            .expect("the object exists"),
    )
    .await;
    assert_eq!(part, content(5_000_001).slice(1_000_000..3_345_678));
    let out_of_range = GetQuery {
        offset_bytes: 5_000_002,
        ..GetQuery::whole(key(4))
    };
    assert_eq!(
        fixture
            .thin_client
            .get(out_of_range)
            .await
            .err()
            .expect("the range is invalid")
            .code,
        ErrorCode::InvalidRange
    );
    let not_found = fixture
        .thin_client
        .get(GetQuery::whole(key(9)))
        .await
        .err()
        .expect("the object does not exist");
    assert_eq!(
        (not_found.class, not_found.code),
        (Class::NotFound, ErrorCode::NotFound)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn request_id_propagates_to_all_derived_requests() {
    let fixture = start_fixture().await;
    let id = RequestId::new(7);
    let content = content(3_000_000);
    let round_trip = async {
        let header = PutHeader::new(key(1), "application/dicom");
        fixture
            .thin_client
            .put(header, chunk_stream(&content, 200_000))
            .await
            .expect("the upload succeeds");
        read_to_end(
            fixture
                .thin_client
                .get(GetQuery::whole(key(1)))
                .await
                .expect("the object exists"),
        )
        .await
    };
    assert_eq!(
        TraceContext::new(id.clone(), "Test")
            .attach(round_trip)
            .await,
        content
    );
    let request_ids = std::mem::take(&mut fixture.cluster.state().request_ids);
    assert!(
        request_ids.len() > 3 * (6 + 4),
        "expected writes and reads of three stripes, and a commit: {}",
        request_ids.len()
    );
    assert!(
        request_ids
            .iter()
            .all(|request_id| request_id.as_ref() == Some(&id)),
        "{request_ids:?}"
    );

    // A caller that sends no request ID receives the ID that the server generated.
    let request = v1::HeadRequest {
        key: Some((&key(1)).into()),
        version: None,
        freshness: None,
    };
    let reply = fixture
        .grpc_client
        .clone()
        .head(request.clone())
        .await
        .expect("the object exists");
    let generated_id = reply
        .metadata()
        .get("x-request-id")
        .expect("an id")
        .to_str()
        .expect("text");
    assert!(RequestId::parse(generated_id).is_some(), "{generated_id}");
    let reply_with_id = TraceContext::new(id, "Test")
        .attach(fixture.grpc_client.clone().head(request))
        .await
        .expect("the object exists");
    assert!(reply_with_id.metadata().get("x-request-id").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_with_wrong_size_or_digest_stores_nothing() {
    let fixture = start_fixture().await;
    let content = content(700_000);
    let header_declaring = |size: u64, digest: Digest| {
        let mut header = PutHeader::new(key(1), "application/dicom");
        header.declared_size_bytes = Some(size);
        header.declared_digest = Some(digest);
        header
    };
    let correct_digest = Digest::of(&content);
    for (header, code) in [
        (
            header_declaring(700_001, correct_digest),
            ErrorCode::SizeMismatch,
        ),
        (
            header_declaring(699_999, correct_digest),
            ErrorCode::SizeMismatch,
        ),
        (
            header_declaring(700_000, Digest::of(b"other")),
            ErrorCode::DigestMismatch,
        ),
    ] {
        let error = fixture
            .thin_client
            .put(header, chunk_stream(&content, 100_000))
            .await
            .expect_err("the upload is rejected");
        assert_eq!((error.class, error.code), (Class::Reject, code), "{error}");
    }
    assert!(fixture.cluster.state().committed.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_upload_stores_nothing() {
    let fixture = start_fixture().await;
    let (sender, receiver) = mpsc::channel::<Bytes>(1);
    let thin = fixture.thin_client.clone();
    let upload = tokio::spawn(async move {
        let header = PutHeader::new(key(1), "application/dicom");
        thin.put(header, ReceiverStream::new(receiver)).await
    });
    for _ in 0..30 {
        sender
            .send(content(100_000))
            .await
            .expect("the upload accepts data");
    }
    upload.abort();
    assert!(upload.await.is_err());
    // A later write to the same key is not affected.
    let stored = fixture
        .thin_client
        .put(
            PutHeader::new(key(1), "application/dicom"),
            chunk_stream(&content(10), 10),
        )
        .await;
    assert_eq!(
        stored.expect("the upload succeeds").digest,
        Digest::of(&content(10))
    );
    assert_eq!(fixture.cluster.state().committed.len(), 1);
    drop(sender);
}

/// The upload must not commit even though a complete stripe is durable when the client disconnects.
#[tokio::test(flavor = "multi_thread")]
async fn upload_canceled_between_stripes_stores_nothing() {
    let fixture = start_fixture().await;
    // Keep the senders alive, because closing a content stream would complete its upload.
    let mut open_senders = Vec::new();
    for number in 1..=20_u32 {
        let (sender, receiver) = mpsc::channel::<Bytes>(1);
        let thin = fixture.thin_client.clone();
        let upload = tokio::spawn(async move {
            let header = PutHeader::new(key(number), "application/dicom");
            thin.put(header, ReceiverStream::new(receiver)).await
        });
        // Send one byte more than a stripe. The last stripe also describes the entire content, so
        // the coordinator holds back a full stripe until it knows that more content follows.
        sender
            .send(content((1 << 20) + 1))
            .await
            .expect("the upload accepts data");
        let expected_shards = 6 * usize::try_from(number).expect("small");
        let wait_for_stripe = async {
            while fixture.cluster.state().shards.len() < expected_shards {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, wait_for_stripe)
            .await
            .expect("the stripe is durable");
        upload.abort();
        assert!(upload.await.is_err());
        open_senders.push(sender);
    }
    // This upload uses the same connection, so it follows all the canceled ones.
    let stored = fixture
        .thin_client
        .put(
            PutHeader::new(key(99), "application/dicom"),
            chunk_stream(&content(10), 10),
        )
        .await;
    assert_eq!(
        stored.expect("the upload succeeds").digest,
        Digest::of(&content(10))
    );
    let committed: Vec<ObjectKey> = fixture
        .cluster
        .state()
        .committed
        .iter()
        .map(|committed| committed.commit.key.clone())
        .collect();
    assert_eq!(committed, [key(99)]);
}

/// A body that sends the given frames even if they violate the protocol.
struct RawBody(VecDeque<Frame<Bytes>>);

impl Body for RawBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(Ok))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_within_a_message_do_not_complete_an_upload() {
    let fixture = start_fixture().await;
    let message = |part: v1::put_request::Part| {
        let encoded = v1::PutRequest { part: Some(part) }.encode_to_vec();
        let len = u32::try_from(encoded.len()).expect("small").to_be_bytes();
        Bytes::from([&[0][..], &len, &encoded].concat())
    };
    let header = v1::PutHeader {
        key: Some((&key(1)).into()),
        ..Default::default()
    };
    let stripe = message(v1::put_request::Part::Data(content(1 << 20)));
    let trailers = http::HeaderMap::from_iter([(
        http::HeaderName::from_static("x-late"),
        "word".parse().expect("a value"),
    )]);
    let frames = VecDeque::from([
        Frame::data(message(v1::put_request::Part::Header(header))),
        Frame::data(stripe.clone()),
        Frame::data(stripe.slice(..1_000)),
        Frame::trailers(trailers),
    ]);
    let (mut channel, origin) = fixture
        .peer
        .channel(&fixture.server.target)
        .expect("a channel");
    let request = http::Request::post(format!("{}pacsvault.internal.v1.Archive/Put", origin))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::new(RawBody(frames)))
        .expect("a request");
    let response = channel.call(request).await.expect("the server responds");
    let status = tonic::Status::from_header_map(response.headers())
        .expect("an error response has its status in the headers");
    assert_eq!(status.code(), Status::Unavailable, "{status:?}");
    assert!(fixture.cluster.state().committed.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_upload_error_names_the_field() {
    let mut fixture = start_fixture().await;
    let valid_key = v1::ObjectKey::from(&key(1));
    let header = |key: v1::ObjectKey| v1::PutRequest {
        part: Some(v1::put_request::Part::Header(v1::PutHeader {
            key: Some(key),
            ..Default::default()
        })),
    };
    let data = || v1::PutRequest {
        part: Some(v1::put_request::Part::Data(Bytes::from_static(b"x"))),
    };
    let bad_name = v1::InstanceName {
        study: "x.1.2".to_owned(),
        series: "1.2.4".to_owned(),
        instance: "1.2.5".to_owned(),
    };
    let bad_uid = v1::ObjectKey {
        name: Some(v1::object_key::Name::Instance(bad_name)),
        ..valid_key.clone()
    };
    for (parts, field) in [
        (vec![], "header"),
        (vec![data()], "header"),
        (vec![header(bad_uid), data()], "study"),
        (
            vec![header(valid_key.clone()), data(), header(valid_key.clone())],
            "header",
        ),
        (
            vec![header(valid_key.clone()), v1::PutRequest { part: None }],
            "part",
        ),
    ] {
        let status = fixture
            .grpc_client
            .put(stream::iter(parts))
            .await
            .expect_err("the upload is rejected");
        assert_eq!(status.code(), Status::InvalidArgument, "{status:?}");
        assert!(status.message().contains(field), "{status:?}");
    }
    assert!(fixture.cluster.state().committed.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_methods_reflect_the_state_of_an_object() {
    let mut fixture = start_fixture().await;
    fixture
        .thin_client
        .put(
            PutHeader::new(key(1), "application/dicom"),
            chunk_stream(&content(900_000), 90_000),
        )
        .await
        .expect("the upload succeeds");
    let wire_key = Some((&key(1)).into());
    let request = v1::HeadRequest {
        key: wire_key.clone(),
        version: None,
        freshness: None,
    };
    let head = fixture
        .grpc_client
        .head(request)
        .await
        .expect("the object exists")
        .into_inner()
        .stored
        .expect("the response contains the version");
    let commit = head.commit.expect("a commit record");
    assert_eq!(
        (commit.size_bytes, head.version, commit.profile.as_str()),
        (900_000, 1, "standard")
    );

    let request = v1::ListRequest {
        tenant: "main".into(),
        study: "1.2.3".into(),
        ..Default::default()
    };
    let page = fixture
        .grpc_client
        .list(request)
        .await
        .expect("the listing succeeds")
        .into_inner();
    assert_eq!(page.stored.len(), 1);

    let request = v1::ReceiptRequest {
        key: wire_key.clone(),
        version: None,
        freshness: None,
    };
    let receipt = fixture
        .grpc_client
        .receipt(request)
        .await
        .expect("the receipt is signed")
        .into_inner();
    assert_eq!(
        receipt.receipt.expect("a decoded receipt").stripes[0]
            .shards
            .len(),
        6
    );

    let request = v1::VerifyRequest {
        tenant: "main".into(),
        study: "1.2.3".into(),
        key: None,
    };
    let reports: Vec<_> = fixture
        .grpc_client
        .verify(request.clone())
        .await
        .expect("the verification starts")
        .into_inner()
        .collect()
        .await;
    let report = reports[0].as_ref().expect("a report");
    assert_eq!(
        (
            reports.len(),
            report.shards,
            report.fully_redundant,
            report.readable
        ),
        (1, 6, true, true)
    );
    assert_eq!(
        report.durability,
        [
            v1::FailureSet { sites: 1, nodes: 0 },
            v1::FailureSet { sites: 0, nodes: 2 }
        ]
    );

    fixture
        .cluster
        .state()
        .shards
        .retain(|(_, id), _| id.shard != ShardIndex(2));
    let mut reports = fixture
        .grpc_client
        .verify(request)
        .await
        .expect("the verification starts")
        .into_inner();
    let report = reports
        .message()
        .await
        .expect("the stream is readable")
        .expect("a report");
    assert_eq!(
        (
            report.fully_redundant,
            report.readable,
            report.problems.len()
        ),
        (false, true, 1)
    );
    assert_eq!(
        (report.problems[0].shard, report.problems[0].health()),
        (2, v1::ShardHealth::Corrupt)
    );
    assert_eq!(report.durability, [v1::FailureSet { sites: 0, nodes: 1 }]);

    let request = v1::DeleteRequest {
        key: wire_key.clone(),
        version: None,
        on_behalf_of: String::new(),
    };
    assert_eq!(
        fixture
            .grpc_client
            .delete(request)
            .await
            .expect("the delete succeeds")
            .into_inner()
            .versions,
        [1]
    );
    let request = v1::HeadRequest {
        key: wire_key,
        version: None,
        freshness: None,
    };
    assert_eq!(
        fixture
            .grpc_client
            .head(request)
            .await
            .expect_err("the object was deleted")
            .code(),
        Status::NotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn archive_call_requires_an_allowed_role_and_a_coordinator() {
    let pki = Pki::new();
    let server = TestServer::start(&pki, "node-1", Arc::new(EchoService::default()), None).await;
    let auditor = pki
        .peer(Role::Auditor, "someone")
        .archive(&server.target)
        .expect("a client");
    let error = auditor
        .get(GetQuery::whole(key(1)))
        .await
        .err()
        .expect("the auditor is denied");
    assert_eq!(
        (error.class, error.code),
        (Class::Reject, ErrorCode::PermissionDenied)
    );
    // A node without a coordinator rejects the call.
    let gateway = pki
        .peer(Role::Gateway, "someone")
        .archive(&server.target)
        .expect("a client");
    let put = gateway.put(PutHeader::new(key(1), ""), chunk_stream(&content(10), 10));
    let error = tokio::time::timeout(TEST_TIMEOUT, put)
        .await
        .expect("the server responds")
        .expect_err("the node has no Archive service");
    assert_eq!(error.class, Class::Reject);
}
