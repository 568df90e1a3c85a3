//! Tests reads and writes through the `Archive` service of a node, over real TLS. The node's
//! coordinator uses a fake cluster whose catalog stores a single version.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use pacsvault_client::{Client, Config, Mode, PutOutput, Source};
use pacsvault_coordinator::{Coordinator, GetQuery, Options, PutHeader};
use pacsvault_keys::{Keyring, Keys, RootKey};
use pacsvault_model::{
    catalog::{Command, CommitRecord, CommittedVersion, Outcome},
    ids::{
        ClusterId, Incarnation, LayoutVersion, LogIndex, NodeId, ObjectKey, Term, VersionNumber,
        VolumeId, WallMillis,
    },
    layout::{
        DurabilityTarget, Failures, Layout, Node, NodeState, Profile, Roles, Volume, VolumeState,
        profile::Code,
    },
    origin::{Origin, RequestId},
    shard::{DurableShard, ShardHeader, ShardId},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{
        Class, ErrorCode, Freshness, LookupResult, Peer, Principal, Reply, Request, RequestError,
        Service, ShardData, Target,
    },
};
use pacsvault_runtime::TokioEnv;
use pacsvault_security::{Authority, Credentials, Role, pki, tls::SERVER_NAME};
use pacsvault_transport::{CertificateSigner, Server, ServerTls};
use parking_lot::Mutex;
use tokio::net::TcpListener;

/// The log index at which every write is committed.
const COMMIT_INDEX: LogIndex = LogIndex(77);
const ONE_NODE: Failures = Failures { sites: 0, nodes: 1 };

/// An in-memory cluster that serves both the client and the node's coordinator.
struct FakeCluster {
    layout: Arc<Layout>,
    committed: Mutex<Option<CommittedVersion>>,
    /// The consistency level of each lookup that was served.
    served_lookups: Mutex<Vec<Freshness>>,
    /// The number of further lookups by the coordinator that find the version. Later lookups behave
    /// as if it had been deleted.
    lookups_until_deleted: AtomicUsize,
    shards: Mutex<BTreeMap<ShardId, (ShardHeader, Bytes)>>,
    /// The number of shard reads that will still fail. Reads of the first stripe never fail.
    read_failures_left: AtomicUsize,
}

fn wall_now() -> WallMillis {
    let millis = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock is after 1970")
        .as_millis();
    WallMillis(u64::try_from(millis).expect("the time fits in 64 bits"))
}

fn layout(cluster: ClusterId, address: &str) -> Layout {
    let nodes = (1..=3_u8).map(|number| Node {
        id: NodeId(number.into()),
        name: format!("node-{number}").parse().expect("a name"),
        site: "east".parse().expect("a name"),
        address: address.to_owned(),
        roles: Roles {
            storage: true,
            voter: true,
            object_store: false,
        },
        state: NodeState::Up,
        incarnation: Incarnation([number; 16]),
        version: 1,
        draining: false,
    });
    let volumes = (1..=3_u8).map(|number| Volume {
        id: VolumeId([number; 16]),
        node: NodeId(number.into()),
        capacity_bytes: 1 << 30,
        state: VolumeState::Up,
        draining: false,
        fenced_automatically: false,
    });
    let standard = Profile {
        name: "standard".parse().expect("a name"),
        version: 1,
        code: Code::new(2, 1).expect("a code"),
        durability_target: DurabilityTarget::single(ONE_NODE),
        minimum_durability: DurabilityTarget::single(ONE_NODE),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    };
    Layout {
        cluster,
        version: LayoutVersion(3),
        cluster_version: 1,
        key_generation: 0,
        nodes: nodes.map(|node| (node.id, node)).collect(),
        volumes: volumes.map(|volume| (volume.id, volume)).collect(),
        default_profile: standard.name.clone(),
        profiles: BTreeMap::from([(standard.name.clone(), standard)]),
    }
}

impl FakeCluster {
    fn commit(&self, commit: CommitRecord) -> Outcome {
        let committed = CommittedVersion {
            commit,
            version: VersionNumber(1),
            durability: vec![ONE_NODE],
            degraded: false,
            durability_target: DurabilityTarget::single(ONE_NODE),
            term: Term(1),
            index: COMMIT_INDEX,
            time: wall_now(),
            origin: Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(1)),
            deleted: None,
            highest_version: None,
            settings: pacsvault_model::wire::v1::VersionSettings::default(),
            relocations: BTreeMap::new(),
            details: None,
        };
        *self.committed.lock() = Some(committed.clone());
        Outcome::Committed {
            version: Box::new(committed),
            created: true,
        }
    }

    fn respond(&self, request: Request) -> Result<Reply, RequestError> {
        Ok(match request {
            Request::GetLayout(_) => Reply::GetLayout(self.layout.clone()),
            Request::PutShard(put) => {
                let durable = DurableShard {
                    id: put.header.id,
                    volume: put.volume,
                    digest: put.header.digest,
                    epoch: 0,
                };
                self.shards
                    .lock()
                    .insert(put.header.id, (put.header, put.data));
                Reply::PutShard(durable)
            }
            Request::GetShard(get) => {
                let decrement = |count: usize| count.checked_sub(1);
                if get.id.stripe.0 > 0
                    && self
                        .read_failures_left
                        .try_update(Ordering::SeqCst, Ordering::SeqCst, decrement)
                        .is_ok()
                {
                    return Err(RequestError::new(
                        Class::Exhausted,
                        ErrorCode::VolumeBusy,
                        "injected failure",
                    ));
                }
                let (header, data) = self.shards.lock()[&get.id].clone();
                Reply::GetShard(Box::new(ShardData {
                    header,
                    offset_bytes: 0,
                    data,
                }))
            }
            Request::Propose(proposal) => {
                let outcome = |command| match command {
                    Command::Commit(commit) => self.commit(*commit),
                    _ => Outcome::Done,
                };
                Reply::Propose(proposal.iter().cloned().map(outcome).collect())
            }
            Request::Lookup(lookup) => {
                self.served_lookups.lock().push(lookup.freshness);
                let committed = self.committed.lock().clone();
                Reply::Lookup(LookupResult {
                    committed: committed.map(Box::new),
                    applied: COMMIT_INDEX,
                })
            }
            _ => {
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::Unsupported,
                    "not supported by the fake cluster",
                ));
            }
        })
    }
}

/// Serves the requests that clients send to the node.
struct FakeService(Arc<FakeCluster>);

impl Service for FakeService {
    fn handle(
        &self,
        _: Principal,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        Box::pin(std::future::ready(self.0.respond(request)))
    }
}

/// Serves the requests of the node's coordinator in process.
struct InProcessPeer(Arc<FakeCluster>);

impl Peer for InProcessPeer {
    fn call(
        &self,
        _: &Target,
        request: Request,
        _: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let decrement = |count: usize| count.checked_sub(1);
        let is_deleted = matches!(request, Request::Lookup(_))
            && self
                .0
                .lookups_until_deleted
                .try_update(Ordering::SeqCst, Ordering::SeqCst, decrement)
                .is_err();
        let not_found = Ok(Reply::Lookup(LookupResult {
            committed: None,
            applied: COMMIT_INDEX,
        }));
        Box::pin(std::future::ready(if is_deleted {
            not_found
        } else {
            self.0.respond(request)
        }))
    }
}

/// Starts a node that is backed by a fake cluster. Returns the cluster and a gateway client that
/// uses the node.
async fn start_node(dir: &Path) -> (Arc<FakeCluster>, Client) {
    let now = wall_now();
    let authority = Authority::generate(now).expect("the CA is generated");
    let hosts = [SERVER_NAME.to_owned()];
    let certify = |role, name| {
        authority
            .certify(&pki::CertificateRequest {
                role,
                name,
                hosts: &hosts,
                now,
                days: 60,
            })
            .expect("a valid request")
    };
    let node = certify(Role::Node, "node-1");
    let credentials = Credentials::from_pem(
        authority.certificate_pem(),
        &node.certificate_pem,
        &node.key_pem,
        now,
    )
    .expect("the credentials are consistent");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let layout = Arc::new(layout(credentials.cluster(), &address));
    let cluster = Arc::new(FakeCluster {
        layout,
        committed: Mutex::default(),
        served_lookups: Mutex::default(),
        lookups_until_deleted: usize::MAX.into(),
        shards: Mutex::default(),
        read_failures_left: 0.into(),
    });
    let signer = Arc::new(CertificateSigner::new(&credentials).expect("a node may sign"));
    let target = Target {
        address: address.clone(),
        name: None,
    };
    let mut options = Options::new(
        Principal::Node("node-1".parse().expect("a name")),
        vec![target],
    );
    options.stripe_bytes = 100_000;
    options.keys = Keys::fixed(Keyring::initial(ClusterId([1; 16]), &RootKey::new([7; 32])));
    let coordinator = Coordinator::new(
        options,
        TokioEnv::current(),
        Arc::new(InProcessPeer(cluster.clone())),
        signer,
    );
    let tls = ServerTls::new(&credentials).expect("a node's credentials");
    let server = Server::new(
        tls,
        Arc::new(FakeService(cluster.clone())),
        Some(coordinator),
    )
    .expect("the server is created");
    tokio::spawn(server.serve(listener, std::future::pending()));

    let gateway = certify(Role::Gateway, "main");
    let file = |name: &str, text: &str| {
        std::fs::write(dir.join(name), text).expect("written");
        dir.join(name)
    };
    let client = Client::connect(Config {
        remembers_members: false,
        endpoints: vec![address],
        ca: file("ca.pem", authority.certificate_pem()),
        cert: file("main.pem", &gateway.certificate_pem),
        key: file("main.key", &gateway.key_pem),
        site: None,
        tenant: "main".parse().expect("a tenant"),
        via_node: true,
        keyring: None,
        source_address: None,
    });
    (cluster, client.expect("the configuration is valid"))
}

async fn put_small_object(client: &Client, key: &ObjectKey) -> PutOutput {
    let content = Source::Bytes(Bytes::from_static(b"content"));
    client
        .put(
            PutHeader::new(key.clone(), "application/dicom"),
            &content,
            &|_| (),
        )
        .await
        .expect("the write succeeds")
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_reflects_own_write_through_node() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cluster, client) = start_node(dir.path()).await;
    assert_eq!(client.mode(), Mode::ViaNode);
    let key: ObjectKey = "main/1.2.3/1.2.4/1.2.5".parse().expect("a key");
    let output = put_small_object(&client, &key).await;
    assert_eq!(output.receipt.index, COMMIT_INDEX);
    let found = client.lookup(&key, None).await.expect("the object exists");
    assert_eq!(found.version, output.receipt.version);
    // A lagging replica must wait or fail instead of returning the previous version.
    assert_eq!(
        *cluster.served_lookups.lock(),
        [Freshness::AtLeast(COMMIT_INDEX)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn current_version_deleted_after_lookup_is_retryable_conflict() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cluster, client) = start_node(dir.path()).await;
    let key: ObjectKey = "main/1.2.3/1.2.4/1.2.5".parse().expect("a key");
    let version = put_small_object(&client, &key).await.receipt.version;
    cluster.lookups_until_deleted.store(1, Ordering::SeqCst);
    let current_error = client
        .get(GetQuery::whole(key.clone()))
        .await
        .err()
        .expect("the version was deleted after the lookup");
    assert_eq!(
        (current_error.class, current_error.code),
        (Class::Retry, ErrorCode::Conflict),
        "{current_error}"
    );
    let version_error = client
        .get(GetQuery {
            version: Some(version),
            ..GetQuery::whole(key)
        })
        .await
        .err()
        .expect("the version was deleted");
    assert_eq!(version_error.class, Class::NotFound, "{version_error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_read_resumes_at_same_offset() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cluster, client) = start_node(dir.path()).await;
    let key: ObjectKey = "main/1.2.3/1.2.4/1.2.5".parse().expect("a key");
    let content: Bytes = (0..450_000_u32)
        .map(|offset| offset.to_le_bytes()[usize::from(offset % 3 == 0)])
        .collect();
    let source = Source::Bytes(content.clone());
    client
        .put(
            PutHeader::new(key.clone(), "application/dicom"),
            &source,
            &|_| (),
        )
        .await
        .expect("the write succeeds");
    // Two stripes are read concurrently, and the read of a stripe fails after three shard failures.
    cluster.read_failures_left.store(10, Ordering::SeqCst);
    let read = client
        .get(GetQuery::whole(key))
        .await
        .expect("the read starts")
        .bytes()
        .await
        .expect("the read resumes");
    assert!(read == content, "the content differs");
    assert_eq!(cluster.read_failures_left.load(Ordering::SeqCst), 0);
}
