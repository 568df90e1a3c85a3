//! Shared helpers for the transport tests: certificates, an echo service and servers on the
//! loopback interface.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{Lease, Outcome},
    health::{
        Cause, FailureScenario, QuarantinedStripe, RedundancyMargin, StripeTotals, TotalsByMargin,
        report::{
            DrainPlan, Health, RepairOutcome, ScrubStatus, StopDecision, VolumeHealth, WhatIf,
            WriteImpact,
        },
    },
    ids::{
        ClusterId, Collection, Digest, LayoutVersion, LogIndex, NodeId, ShardIndex, StripeIndex,
        Term, VolumeId, WallMillis, WriteId,
    },
    layout::{Failures, VolumeState, profile::Code},
    shard::{DurableShard, ShardHeader, ShardId},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    kv::CheckpointFile,
    peer::{
        Accepted, Class, CollectionRow, ErrorCode, GetShard, JoinResult, ListPage, ListScope,
        LookupResult, Method, NodeStatus, Principal, PutShard, Reply, Request, RequestError,
        Service, ShardData, ShardVerification, Target, TransferLeader, VerifyShards, VolumeStatus,
        Warning,
    },
};
use pacsvault_security::{Authority, Credentials, Role, pki};
use pacsvault_transport::{Counters, Server, ServerTls, TonicPeer};
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::oneshot, task::JoinHandle};

/// A timeout that is long enough for a heavily loaded machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub fn now() -> WallMillis {
    let millis = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("after 1970")
        .as_millis();
    WallMillis(u64::try_from(millis).expect("fits in u64"))
}

/// The certificate authority of a test cluster.
pub struct Pki(pub Authority);

impl Pki {
    pub fn new() -> Self {
        Self(Authority::generate(now()).expect("generate a CA"))
    }

    pub fn pem(&self, role: Role, name: &str) -> pki::IssuedCertificate {
        let hosts = [pacsvault_security::tls::SERVER_NAME.to_owned()];
        let request = pki::CertificateRequest {
            role,
            name,
            hosts: &hosts,
            now: now(),
            days: 2,
        };
        self.0.certify(&request).expect("a valid request")
    }

    pub fn credentials(&self, role: Role, name: &str) -> Arc<Credentials> {
        let pem = self.pem(role, name);
        let loaded = Credentials::from_pem(
            self.0.certificate_pem(),
            &pem.certificate_pem,
            &pem.key_pem,
            now(),
        );
        Arc::new(loaded.expect("valid credentials"))
    }

    pub fn peer(&self, role: Role, name: &str) -> TonicPeer {
        TonicPeer::new(self.credentials(role, name))
    }
}

/// A server on the loopback interface. It stops when it is dropped.
pub struct TestServer {
    pub target: Target,
    pub counters: Arc<Counters>,
    pub tls: Arc<ServerTls>,
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl TestServer {
    pub async fn start(
        pki: &Pki,
        name: &str,
        service: Arc<dyn Service>,
        archive: Option<Coordinator>,
    ) -> Self {
        Self::start_at(pki, name, service, archive, "127.0.0.1:0").await
    }

    pub async fn start_at(
        pki: &Pki,
        name: &str,
        service: Arc<dyn Service>,
        archive: Option<Coordinator>,
        address: &str,
    ) -> Self {
        let tls = ServerTls::new(&pki.credentials(Role::Node, name)).expect("a node's credentials");
        let server = Server::new(tls.clone(), service, archive).expect("create the server");
        Self::serve(server, tls, name, address).await
    }

    /// Runs a server that the test has configured.
    pub async fn serve(server: Server, tls: Arc<ServerTls>, name: &str, address: &str) -> Self {
        let counters = server.counters();
        let listener = TcpListener::bind(address).await.expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        let (stop, stopped) = oneshot::channel::<()>();
        let task = tokio::spawn(server.serve(listener, async move {
            // Dropping the sender also stops the server.
            let _ = stopped.await;
        }));
        let target = Target {
            address,
            name: Some(name.parse().expect("a name")),
        };
        Self {
            target,
            counters,
            tls,
            stop: Some(stop),
            task,
        }
    }

    /// Stops the server and waits until its port is free.
    pub async fn stop(mut self) {
        drop(self.stop.take());
        (&mut self.task).await.expect("the server does not panic");
    }
}

pub fn shard_header(shard_bytes: u64) -> ShardHeader {
    ShardHeader {
        id: ShardId {
            write_id: WriteId([1; 16]),
            stripe: StripeIndex(70_000),
            shard: ShardIndex(5),
        },
        code: Code::new(4, 2).expect("a code"),
        stripe_bytes: 4 * shard_bytes,
        digest: Digest([3; 32]),
        merkle_path: vec![Digest([4; 32]), Digest([5; 32]), Digest([6; 32])],
        chunk_crcs: vec![7, u32::MAX, 0],
        label: Bytes::from_static(b"label"),
    }
}

pub fn put_shard(data: Bytes) -> Request {
    let header = shard_header(data.len() as u64);
    Request::PutShard(Box::new(PutShard {
        volume: VolumeId([9; 16]),
        header,
        data,
        repair: false,
        background: false,
    }))
}

pub fn status() -> NodeStatus {
    NodeStatus {
        node: Some(NodeId(7)),
        name: "node-1".parse().expect("a name"),
        site: "site-a".parse().expect("a name"),
        address: "a1:7400".to_owned(),
        binary_version: "1.2.3".to_owned(),
        cluster: ClusterId([8; 16]),
        leader: None,
        term: Term(3),
        last_log: LogIndex(90),
        last_term: Term(1),
        applied: LogIndex(89),
        state_digest: Digest([2; 32]),
        voters: vec![NodeId(7), NodeId(9)],
        learners: vec![NodeId(11)],
        volumes: vec![VolumeStatus {
            path: String::new(),
            volume: VolumeId([9; 16]),
            state: VolumeState::ReadOnly,
            reason: "nearly full".to_owned(),
            shards: 5,
            used_bytes: 6,
            free_bytes: 7,
            limits: Default::default(),
            capacity_bytes: 8,
            scrub: scrub_status(),
        }],
        warnings: vec![Warning::new(
            ErrorCode::ClockSkew,
            "its clock is wrong",
            "set it",
        )],
    }
}

pub fn scrub_status() -> ScrubStatus {
    ScrubStatus {
        histogram: [1, 2, 3, 4, 5, 6, 7],
        oldest: Some(WallMillis(8)),
        corrupt: 9,
        verified: u64::MAX,
        manual: true,
    }
}

fn stripe_totals(number: u64) -> StripeTotals {
    StripeTotals {
        stripes: number,
        content_bytes: number << 20,
        shard_bytes: number << 18,
    }
}

fn totals_by_margin() -> TotalsByMargin {
    TotalsByMargin(
        [
            (RedundancyMargin::Unreadable, stripe_totals(1)),
            (RedundancyMargin::Tolerates(0), stripe_totals(2)),
            (RedundancyMargin::Tolerates(2), stripe_totals(3)),
        ]
        .into(),
    )
}

pub fn health() -> Health {
    Health {
        leader: NodeId(7),
        layout: LayoutVersion(44),
        cluster_version: 1,
        by_margin: totals_by_margin(),
        below_target: stripe_totals(4),
        lowest_margin: Some(RedundancyMargin::Unreadable),
        sites_down: vec!["site-b".parse().expect("a name")],
        pending: [
            (Cause::Repair, stripe_totals(5)),
            (Cause::Drain, stripe_totals(6)),
        ]
        .into(),
        in_progress: 7,
        rate_bytes_per_s: 8,
        done_stripes: 9,
        done_bytes: 10,
        wan_bytes: 11,
        eta_s: None,
        blocked_reasons: vec!["site-b is unreachable".to_owned()],
        quarantined: vec![QuarantinedStripe {
            scope: "main/1.2.840.1".parse().ok(),
            write_id: WriteId([3; 16]),
            stripe: StripeIndex(12),
            reason: "3 of 4 shards".to_owned(),
            since: WallMillis(13),
            layout: LayoutVersion(14),
        }],
        quarantined_total: 15,
        nodes: vec![
            v1::NodeHealth {
                node: 7,
                heartbeat_age_millis: Some(0),
            },
            v1::NodeHealth {
                node: 9,
                heartbeat_age_millis: None,
            },
        ],
        volumes: vec![VolumeHealth {
            volume: VolumeId([9; 16]),
            catalog_bytes: 17,
            used_bytes: 18,
            free_bytes: 19,
            scrub: scrub_status(),
        }],
        lease: Some(Lease {
            node: NodeId(9),
            process_started_at: WallMillis(20),
            until: WallMillis(21),
        }),
    }
}

pub fn what_if(scenario: FailureScenario) -> WhatIf {
    WhatIf {
        scenario,
        nodes_lost: vec![NodeId(1), NodeId(2)],
        by_margin: totals_by_margin(),
        meets_target: stripe_totals(1),
        below_target: stripe_totals(2),
        all_readable: true,
        quorum: true,
        voters: (3, 5),
        writes: vec![WriteImpact {
            profile: "standard".parse().expect("a name"),
            durability: vec![Failures { sites: 0, nodes: 2 }],
            meets_target: false,
            reason: "one site is left out".to_owned(),
        }],
        rebuild: stripe_totals(3),
        urgent_bytes: 4,
        shortfall_bytes: 9,
        wan_bytes: 5,
        single_providers: vec!["cloud".parse().expect("a site name")],
        repair_s: Some(6),
        rate_bytes_per_s: 7,
    }
}

/// The service never responds to a leadership transfer to this node.
pub const UNRESPONSIVE_NODE: NodeId = NodeId(404);
/// The service responds to a leadership transfer to this node with the error that the test has set.
pub const FAILING_NODE: NodeId = NodeId(403);

/// A service that records each request and derives the response from it, so that tests can check
/// what was transmitted. [`UNRESPONSIVE_NODE`], [`FAILING_NODE`] and an empty read trigger failures, and
/// `ReadIndex` never gets a response.
#[derive(Default)]
pub struct EchoService {
    pub callers: Mutex<Vec<Principal>>,
    pub requests: Mutex<Vec<Request>>,
    pub error: Mutex<Option<RequestError>>,
    pub revoked_key: Mutex<Option<Digest>>,
}

impl Service for EchoService {
    fn is_revoked(&self, _: &Principal, key: Digest) -> bool {
        *self.revoked_key.lock() == Some(key)
    }

    fn admit_revoked(
        &self,
        _: &Principal,
        _: Digest,
        _: Option<Method>,
    ) -> Result<(), RequestError> {
        Err(RequestError::new(
            Class::Reject,
            ErrorCode::PermissionDenied,
            "the key is revoked",
        ))
    }

    fn handle(
        &self,
        caller: Principal,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        self.callers.lock().push(caller);
        self.requests.lock().push(request.clone());
        if matches!(
            request,
            Request::ReadIndex
                | Request::TransferLeader(TransferLeader {
                    to: UNRESPONSIVE_NODE
                })
        ) {
            return Box::pin(std::future::pending());
        }
        let reply = match &request {
            Request::TransferLeader(TransferLeader { to: FAILING_NODE })
            | Request::GetShard(GetShard { len_bytes: 0, .. }) => Err(self
                .error
                .lock()
                .clone()
                .expect("the test has set an error")),
            _ => reply_to(request),
        };
        Box::pin(std::future::ready(reply))
    }
}

fn reply_to(request: Request) -> Result<Reply, RequestError> {
    Ok(match request {
        Request::PutShard(put) => {
            let digest = Digest::of(&put.data);
            Reply::PutShard(DurableShard {
                id: put.header.id,
                volume: put.volume,
                digest,
                epoch: 0,
            })
        }
        Request::GetShard(get) => {
            let data = Bytes::from(vec![6; usize::try_from(get.len_bytes).expect("small")]);
            let header = shard_header(get.len_bytes);
            Reply::GetShard(Box::new(ShardData {
                header,
                offset_bytes: get.offset_bytes,
                data,
            }))
        }
        Request::Lookup(_) => Reply::Lookup(LookupResult {
            committed: None,
            applied: LogIndex(12),
        }),
        Request::List(list) => {
            let ListScope::Series(study, _) = list.scope else {
                panic!("expected a series scope")
            };
            let collections = vec![CollectionRow {
                collection: Collection::Study(study),
                objects: 2,
                size_bytes: 3,
                changed_index: LogIndex(4),
            }];
            Reply::List(Box::new(ListPage {
                collections,
                versions: vec![],
                next_page_token: list.page_token,
            }))
        }
        Request::Propose(proposal) => Reply::Propose(vec![Outcome::Done; proposal.commands.len()]),
        Request::Raft(payload) => Reply::Raft(payload),
        Request::SnapshotFiles(v1::SnapshotFilesRequest { id }) => {
            Reply::SnapshotFiles(vec![CheckpointFile {
                name: id,
                len_bytes: 5,
                digest: [1; 32],
            }])
        }
        Request::SnapshotRead(v1::SnapshotReadRequest { name, .. }) => {
            Reply::SnapshotRead(name.into())
        }
        Request::Status => Reply::Status(Box::new(status())),
        Request::Join(join) => Reply::Join(JoinResult {
            node: NodeId(4),
            cluster: ClusterId([8; 16]),
            incarnation: join.incarnation,
        }),
        Request::TransferLeader(_) => Reply::TransferLeader(Accepted),
        Request::Heartbeat(_) => Reply::Heartbeat(Accepted),
        Request::StartScrub(_) => Reply::StartScrub(Accepted),
        Request::Repair(task) => Reply::Repair(RepairOutcome::Relocated {
            written_bytes: task.write_bytes,
            read_bytes: 1,
            wan_bytes: 2,
        }),
        Request::Health => Reply::Health(Box::new(health())),
        Request::WhatIf(scenario) => Reply::WhatIf(Box::new(what_if(scenario))),
        Request::DrainPlan(target) => Reply::DrainPlan(Box::new(DrainPlan {
            target,
            volumes: vec![VolumeId([1; 16]), VolumeId([2; 16])],
            safe: false,
            reasons: vec!["standard v1: 1 site is left".to_owned()],
            moves: stripe_totals(8),
            free_elsewhere_bytes: 9,
            duration_s: Some(10),
            rate_bytes_per_s: 11,
            empty: false,
            removal_risks: Vec::new(),
        })),
        Request::OkToStop(stop) => {
            let name = &stop.node;
            Reply::OkToStop(StopDecision::Deferred(format!("{name} waits for a1")))
        }
        Request::VerifyShards(VerifyShards { shards, .. }) => {
            let verify = |id: &ShardId| match id.shard.0 {
                0 => ShardVerification::Valid(Digest([7; 32])),
                1 => ShardVerification::Missing(7),
                _ => ShardVerification::Corrupt("chunk 3".to_owned()),
            };
            Reply::VerifyShards(shards.iter().map(verify).collect())
        }
        _ => {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::Unsupported,
                "not echoed",
            ));
        }
    })
}
