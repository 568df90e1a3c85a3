//! Runs the administration commands as processes against a mock single-node cluster. The sockets,
//! TLS and catalog messages are real; only the node's responses are scripted.

use std::{
    collections::BTreeMap,
    path::Path,
    process::Output,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use pacsvault_keys::{Keyring, KeyringFile, RootKey, file::KEYRING_FILE};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Outcome, Rejection,
        command::{DrainTarget, StripeRecord},
    },
    encryption::Encryption,
    health::{
        RedundancyMargin, StripeTotals, TotalsByMargin,
        report::{DrainPlan, Health, ScrubStatus, WhatIf},
    },
    ids::{
        ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, NodeId, Term, VersionNumber,
        VolumeId, WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Layout, Node, NodeState, Profile, Roles, Volume, VolumeState,
        profile::Code,
    },
    origin::{Origin, RequestId},
    wire::v1::{HealthReport, HealthStatus},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{
        Accepted, Class, ErrorCode, Freshness, ListPage, LookupResult, NodeStatus, Principal,
        Reply, Request, RequestError, Service, ShardVerification, VerifyShards, VolumeStatus,
    },
};
use pacsvault_runtime::files::IfExists;
use pacsvault_security::{Authority, Credentials, Role, pki};
use pacsvault_transport::{Server, ServerTls};
use parking_lot::Mutex;
use tokio::net::TcpListener;

/// A node that returns scripted responses and records the changes that it receives.
struct MockNode {
    layout: Layout,
    /// The layout of a lagging replica. If set, it is returned unless the read is linearizable.
    stale_layout: Option<Layout>,
    version: Mutex<CommittedVersion>,
    /// The number of stripes left to move. Each drain plan request decrements it.
    stripes_to_move: Mutex<u64>,
    /// The results of the next health requests. The last result is repeated.
    health_results: Mutex<Vec<Result<HealthStatus, RequestError>>>,
    is_drain_safe: bool,
    is_readable_after_loss: bool,
    rejection: Option<Rejection>,
    /// The indexes of the corrupt shards.
    corrupt_shards: Vec<u8>,
    /// The volume to which shard 1 moves when its verification is first requested.
    move_destination: Mutex<Option<VolumeId>>,
    proposed_commands: Mutex<Vec<Command>>,
    /// The volume of each scrub request that was received. `None` selects all volumes.
    scrub_requests: Mutex<Vec<Option<VolumeId>>>,
}

fn volume(number: u8) -> VolumeId {
    VolumeId([number; 16])
}

fn failures(nodes: u8) -> Failures {
    Failures { sites: 0, nodes }
}

fn layout(cluster: ClusterId, address: &str) -> Layout {
    let node = Node {
        id: NodeId(1),
        name: "node-1".parse().expect("a name"),
        site: "east".parse().expect("a name"),
        address: address.to_owned(),
        roles: Roles {
            storage: true,
            voter: true,
            object_store: false,
        },
        state: NodeState::Up,
        incarnation: Incarnation([1; 16]),
        version: 1,
        draining: false,
    };
    let volumes = (1..=4).map(|number| Volume {
        id: volume(number),
        node: NodeId(1),
        capacity_bytes: 1 << 30,
        state: VolumeState::Up,
        draining: false,
        fenced_automatically: false,
    });
    let standard = Profile {
        name: "standard".parse().expect("a name"),
        version: 1,
        code: Code::new(2, 1).expect("a code"),
        durability_target: DurabilityTarget::single(failures(1)),
        minimum_durability: DurabilityTarget::single(failures(1)),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    };
    Layout {
        cluster,
        version: LayoutVersion(3),
        cluster_version: 1,
        key_generation: 0,
        nodes: BTreeMap::from([(node.id, node)]),
        volumes: volumes.map(|volume| (volume.id, volume)).collect(),
        default_profile: standard.name.clone(),
        profiles: BTreeMap::from([(standard.name.clone(), standard)]),
    }
}

fn committed_version() -> CommittedVersion {
    let code = Code::new(2, 1).expect("a code");
    let stripe = StripeRecord {
        stripe_bytes: 1016,
        salt: [1; 16],
        shard_root: Digest([7; 32]),
        placement: vec![volume(1), volume(2), volume(3)],
        persisted: 0b111,
    };
    CommittedVersion {
        commit: CommitRecord {
            write_id: WriteId([9; 16]),
            key: "main/1.2.3/1.2.4/1.2.5".parse().expect("a key"),
            size_bytes: 1000,
            content_id: Digest([8; 32]),
            profile: "standard".parse().expect("a name"),
            profile_version: 1,
            code,
            layout: LayoutVersion(3),
            stripes: vec![stripe],
            media_type: "application/dicom".to_owned(),
            encryption: Encryption::placeholder(WriteId([9; 16])),
            strict: false,
            coordinator: "main".to_owned(),
        },
        version: VersionNumber(1),
        durability: vec![failures(1)],
        degraded: false,
        durability_target: DurabilityTarget::single(failures(0)),
        term: Term(1),
        index: LogIndex(5),
        time: WallMillis(1_700_000_000_000),
        origin: Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(1)),
        deleted: None,
        highest_version: None,
        settings: pacsvault_model::wire::v1::VersionSettings::default(),
        relocations: BTreeMap::new(),
        details: None,
    }
}

impl MockNode {
    fn new(cluster: ClusterId, address: &str) -> Self {
        Self {
            layout: layout(cluster, address),
            stale_layout: None,
            version: Mutex::new(committed_version()),
            stripes_to_move: Mutex::new(3),
            health_results: Mutex::new(vec![Ok(HealthStatus::Ok)]),
            is_drain_safe: true,
            is_readable_after_loss: true,
            rejection: None,
            corrupt_shards: Vec::new(),
            move_destination: Mutex::new(None),
            proposed_commands: Mutex::default(),
            scrub_requests: Mutex::default(),
        }
    }

    fn stripe_totals(stripes: u64) -> StripeTotals {
        StripeTotals {
            stripes,
            content_bytes: stripes << 20,
            shard_bytes: stripes << 19,
        }
    }

    fn status(&self) -> NodeStatus {
        let scrub_count = self.scrub_requests.lock().len() as u64;
        let volumes = self.layout.volumes.keys().map(|volume| VolumeStatus {
            path: String::new(),
            volume: *volume,
            state: VolumeState::Up,
            reason: String::new(),
            shards: 10,
            used_bytes: 1,
            free_bytes: 2,
            limits: Default::default(),
            capacity_bytes: 1 << 30,
            scrub: ScrubStatus {
                verified: 10 * scrub_count,
                corrupt: scrub_count * u64::from(!self.corrupt_shards.is_empty()),
                ..ScrubStatus::default()
            },
        });
        NodeStatus {
            node: Some(NodeId(1)),
            name: "node-1".parse().expect("a name"),
            site: "east".parse().expect("a name"),
            address: String::new(),
            binary_version: "0.2.0".to_owned(),
            cluster: self.layout.cluster,
            leader: Some(NodeId(1)),
            term: Term(1),
            last_log: LogIndex(5),
            last_term: Term(1),
            applied: LogIndex(5),
            state_digest: Digest([0; 32]),
            voters: vec![NodeId(1)],
            learners: Vec::new(),
            volumes: volumes.collect(),
            warnings: Vec::new(),
        }
    }

    fn drain_plan(&self, target: DrainTarget) -> DrainPlan {
        let mut stripes_to_move = self.stripes_to_move.lock();
        let remaining = *stripes_to_move;
        *stripes_to_move = remaining.saturating_sub(1);
        DrainPlan {
            target,
            volumes: self.layout.volumes.keys().copied().collect(),
            safe: self.is_drain_safe,
            reasons: vec!["standard v1: 3 shards need 2 nodes, 0 are left".to_owned()],
            moves: Self::stripe_totals(remaining),
            free_elsewhere_bytes: 1 << 40,
            duration_s: Some(remaining),
            rate_bytes_per_s: 1 << 20,
            empty: remaining == 0,
            removal_risks: Vec::new(),
        }
    }

    fn health_report(&self) -> Result<HealthReport, RequestError> {
        let mut results = self.health_results.lock();
        let result = if results.len() > 1 {
            results.remove(0)
        } else {
            results[0].clone()
        };
        Ok(HealthReport {
            status: result?.into(),
            ..HealthReport::default()
        })
    }

    fn verify_shard(&self, requested_volume: VolumeId, shard: u8) -> ShardVerification {
        if shard == 1
            && let Some(destination) = self.move_destination.lock().take()
        {
            self.version.lock().commit.stripes[0].placement[1] = destination;
            return ShardVerification::Missing(7);
        }
        let current_volume = self.version.lock().commit.stripes[0].placement[usize::from(shard)];
        match (
            current_volume == requested_volume,
            self.corrupt_shards.contains(&shard),
        ) {
            (false, _) => ShardVerification::Missing(7),
            (true, true) => ShardVerification::Corrupt("chunk 0 fails its checksum".to_owned()),
            (true, false) => ShardVerification::Valid(Digest([7; 32])),
        }
    }

    fn respond(&self, request: Request) -> Result<Reply, RequestError> {
        Ok(match request {
            Request::GetLayout(freshness) => {
                let layout = match &self.stale_layout {
                    Some(stale_layout) if freshness != Freshness::Linearizable => stale_layout,
                    _ => &self.layout,
                };
                Reply::GetLayout(Arc::new(layout.clone()))
            }
            Request::Status => Reply::Status(Box::new(self.status())),
            Request::CheckHealth(_) => Reply::CheckHealth(Box::new(self.health_report()?)),
            Request::Health => Reply::Health(Box::new(Health {
                leader: NodeId(1),
                cluster_version: 1,
                by_margin: TotalsByMargin(
                    [(RedundancyMargin::Tolerates(0), Self::stripe_totals(2))].into(),
                ),
                lowest_margin: Some(RedundancyMargin::Tolerates(0)),
                blocked_reasons: vec!["no free space".to_owned()],
                ..Health::default()
            })),
            Request::WhatIf(scenario) => {
                let margin = if self.is_readable_after_loss {
                    RedundancyMargin::Tolerates(1)
                } else {
                    RedundancyMargin::Unreadable
                };
                let by_margin = TotalsByMargin([(margin, Self::stripe_totals(2))].into());
                Reply::WhatIf(Box::new(WhatIf {
                    scenario,
                    by_margin,
                    all_readable: self.is_readable_after_loss,
                    ..WhatIf::default()
                }))
            }
            Request::DrainPlan(target) => Reply::DrainPlan(Box::new(self.drain_plan(target))),
            Request::StartScrub(volume) => {
                self.scrub_requests.lock().push(volume);
                Reply::StartScrub(Accepted)
            }
            Request::Propose(proposal) => {
                let outcome = self
                    .rejection
                    .clone()
                    .map_or(Outcome::Done, Outcome::Rejected);
                let outcomes = vec![outcome; proposal.commands.len()];
                self.proposed_commands
                    .lock()
                    .extend(proposal.iter().cloned());
                Reply::Propose(outcomes)
            }
            Request::List(_) => {
                let versions = vec![self.version.lock().clone()];
                Reply::List(Box::new(ListPage {
                    versions,
                    ..ListPage::default()
                }))
            }
            Request::Lookup(_) => {
                let version = Some(Box::new(self.version.lock().clone()));
                Reply::Lookup(LookupResult {
                    committed: version,
                    applied: LogIndex(5),
                })
            }
            Request::VerifyShards(VerifyShards { volume, shards }) => Reply::VerifyShards(
                shards
                    .iter()
                    .map(|id| self.verify_shard(volume, id.shard.0))
                    .collect(),
            ),
            Request::Forward { node, request } if node.as_str() == "node-1" => {
                return self.respond(*request);
            }
            _ => {
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::Unsupported,
                    "not in the script",
                ));
            }
        })
    }
}

impl Service for MockNode {
    fn handle(
        &self,
        _: Principal,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        Box::pin(std::future::ready(self.respond(request)))
    }
}

/// A running mock node, and a directory with the configuration and credentials of an operator.
struct TestCluster {
    dir: tempfile::TempDir,
    node: Arc<MockNode>,
}

impl TestCluster {
    async fn start(configure: impl FnOnce(&mut MockNode)) -> Self {
        let millis = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("after 1970")
            .as_millis();
        let now = WallMillis(u64::try_from(millis).expect("the time fits in 64 bits"));
        let authority = Authority::generate(now).expect("the CA is generated");
        let hosts = [pacsvault_security::tls::SERVER_NAME.to_owned()];
        let certify = |role, name| {
            let request = pki::CertificateRequest {
                role,
                name,
                hosts: &hosts,
                now,
                days: 60,
            };
            authority.certify(&request).expect("a valid request")
        };
        let node = certify(Role::Node, "node-1");
        let credentials = Credentials::from_pem(
            authority.certificate_pem(),
            &node.certificate_pem,
            &node.key_pem,
            now,
        )
        .expect("the credentials are valid");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener
            .local_addr()
            .expect("the listener is bound")
            .to_string();
        let mut mock = MockNode::new(credentials.cluster(), &address);
        configure(&mut mock);
        let mock = Arc::new(mock);
        let tls = ServerTls::new(&credentials).expect("a node's credentials");
        let server = Server::new(tls, mock.clone(), None).expect("the server is created");
        tokio::spawn(server.serve(listener, std::future::pending()));

        let dir = tempfile::tempdir().expect("a directory");
        let operator = certify(Role::Operator, "alice");
        let write =
            |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("written");
        write("ca.pem", authority.certificate_pem());
        let keyring = Keyring::initial(authority.cluster(), &RootKey::generate());
        let keyring_file = KeyringFile {
            keyring,
            provider: None,
        };
        keyring_file
            .save(&dir.path().join(KEYRING_FILE), IfExists::Fail)
            .expect("written");
        write("alice.pem", &operator.certificate_pem);
        write("alice.key", &operator.key_pem);
        let config = format!(
            "endpoints = [\"{address}\"]\nca = \"ca.pem\"\ncert = \"alice.pem\"\nkey = \
             \"alice.key\"\n"
        );
        write("pacsvault.toml", &config);
        Self { dir, node: mock }
    }

    /// Runs `pacsvault --json` with the space-separated arguments in `line`.
    async fn run(&self, line: &str) -> CommandResult {
        let dir = self.dir.path().to_owned();
        let arguments = line.to_owned();
        let result = tokio::task::spawn_blocking(move || pacsvault(&dir, &arguments))
            .await
            .expect("the task does not panic");
        CommandResult::from(result)
    }

    fn take_proposed(&self) -> Vec<Command> {
        std::mem::take(&mut *self.node.proposed_commands.lock())
    }
}

fn pacsvault(dir: &Path, arguments: &str) -> Output {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_pacsvault"));
    command
        .current_dir(dir)
        .env_clear()
        .env("HOME", dir)
        .arg("--json")
        .args(arguments.split(' '));
    command.output().expect("the binary runs")
}

/// The exit code, the JSON objects on standard output, and the error of a finished command.
struct CommandResult {
    exit_code: Option<i32>,
    values: Vec<serde_json::Value>,
    error_code: Option<String>,
    message: String,
}

impl From<Output> for CommandResult {
    fn from(output: Output) -> Self {
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let values = text
            .lines()
            .map(|line| serde_json::from_str(line).expect("one object per line"))
            .collect();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let mut objects = stderr
            .lines()
            .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let error = objects.next_back().unwrap_or_default();
        let error_field = |name: &str| error["error"][name].as_str().map(str::to_owned);
        Self {
            exit_code: output.status.code(),
            values,
            error_code: error_field("code"),
            message: error_field("message").unwrap_or(stderr),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_nodes_and_health_in_one_json_object() {
    let cluster = TestCluster::start(|_| ()).await;
    let result = cluster.run("status").await;
    assert_eq!(result.exit_code, Some(0), "{}", result.message);
    let value = &result.values[0];
    assert_eq!(
        (&value["leader"], &value["cluster_version"]),
        (&"node-1".into(), &1.into())
    );
    assert_eq!(value["health"]["redundancy"][0]["failures_tolerated"], 0);
    assert_eq!(
        (
            &value["health"]["lowest_redundancy"]["failures_tolerated"],
            &value["health"]["wait_reasons"][0]
        ),
        (&0.into(), &"no free space".into())
    );
    assert_eq!(value["nodes"][0]["layout_state"], "up");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_ignores_the_node_state_of_a_lagging_replica() {
    let cluster = TestCluster::start(|mock| {
        mock.stale_layout = Some(mock.layout.clone());
        mock.layout.version.0 += 1;
        for node in mock.layout.nodes.values_mut() {
            node.state = NodeState::Suspect;
        }
    })
    .await;
    let result = cluster.run("status").await;
    assert_eq!(result.values[0]["nodes"][0]["layout_state"], "suspect");
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_follow_the_health_report() {
    let denial = RequestError::new(Class::Reject, ErrorCode::PermissionDenied, "denied");
    let outage = RequestError::new(Class::Retry, ErrorCode::Unavailable, "unavailable");
    for (result, health_exit_code, status_exit_code) in [
        (Ok(HealthStatus::Ok), 0, 0),
        (Ok(HealthStatus::Warning), 1, 1),
        (Ok(HealthStatus::Critical), 2, 1),
        (Ok(HealthStatus::Unspecified), 3, 1),
        (Err(outage), 2, 1),
        (Err(denial), 3, 1),
    ] {
        let results = Mutex::new(vec![result.clone()]);
        let cluster = TestCluster::start(|mock| mock.health_results = results).await;
        for command in ["health", "health --wait --timeout 100ms"] {
            let health = cluster.run(command).await;
            assert_eq!(health.exit_code, Some(health_exit_code), "{result:?}");
        }
        let status = cluster.run("status").await;
        assert_eq!(status.exit_code, Some(status_exit_code), "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn health_waits_until_the_cluster_has_recovered() {
    let results = Mutex::new(vec![Ok(HealthStatus::Critical), Ok(HealthStatus::Ok)]);
    let cluster = TestCluster::start(|mock| mock.health_results = results).await;
    let result = cluster.run("health --wait").await;
    assert_eq!(result.exit_code, Some(0), "{}", result.message);
    assert_eq!(result.values.len(), 1);
    assert_eq!(result.values[0]["status"], "ok");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_to_an_unreachable_address_are_relayed() {
    // The client cannot reach the address that the layout lists for the node, as is the case behind
    // a load balancer.
    let use_unreachable_address = |mock: &mut MockNode| {
        for node in mock.layout.nodes.values_mut() {
            node.address = "127.0.0.1:1".to_owned();
        }
    };
    let cluster = TestCluster::start(use_unreachable_address).await;
    let status = cluster.run("status").await;
    assert_eq!(
        (status.exit_code, &status.values[0]["leader"]),
        (Some(0), &"node-1".into()),
        "{}",
        status.message
    );
    let node = &status.values[0]["nodes"][0];
    assert_eq!(node["state"], "up");
    assert!(
        node["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("is not directly reachable")),
        "{node}"
    );
    let verified = cluster.run("study verify 1.2.3").await;
    assert_eq!(verified.exit_code, Some(0), "{}", verified.message);
    assert_eq!(
        cluster.run("storage scrub start --wait").await.exit_code,
        Some(0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_if_succeeds_only_if_all_data_stays_readable() {
    let healthy_cluster = TestCluster::start(|_| ()).await;
    let result = healthy_cluster
        .run("cluster what-if --lose-site east --lose-volume 0202")
        .await;
    assert_eq!(
        (result.exit_code, &result.values[0]["all_readable"]),
        (Some(0), &true.into()),
        "{}",
        result.message
    );
    assert_eq!(result.values[0]["loss"]["sites"][0], "east");
    let failing_cluster = TestCluster::start(|mock| mock.is_readable_after_loss = false).await;
    let result = failing_cluster
        .run("cluster what-if --lose-node node-1")
        .await;
    assert_eq!(
        (result.exit_code, result.error_code.as_deref()),
        (Some(1), Some("PV-WOULD-BE-UNREADABLE"))
    );
    assert_eq!(result.values[0]["redundancy"][0]["readable"], false);
    let own_site = healthy_cluster
        .run("cluster what-if --site east --lose-node node-1")
        .await;
    assert_eq!(
        own_site.exit_code,
        Some(2),
        "--site must not be mistaken for --lose-site"
    );
    let unknown_site = healthy_cluster
        .run("cluster what-if --lose-site mars")
        .await;
    assert_eq!(
        (unknown_site.exit_code, unknown_site.error_code.as_deref()),
        (Some(2), Some("PV-USAGE"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_starts_only_after_confirmation() {
    let cluster = TestCluster::start(|_| ()).await;
    let dry_run = cluster.run("node drain node-1 --dry-run").await;
    assert_eq!(
        (dry_run.exit_code, &dry_run.values[0]["safe"]),
        (Some(0), &true.into())
    );
    let unconfirmed = cluster.run("node drain node-1").await;
    assert_eq!(unconfirmed.exit_code, Some(2), "{}", unconfirmed.message);
    assert!(
        cluster.take_proposed().is_empty(),
        "nothing happens without --yes"
    );
    let result = cluster.run("node volume drain 0202 --yes --wait").await;
    assert_eq!(result.exit_code, Some(0), "{}", result.message);
    assert_eq!(
        cluster.take_proposed(),
        [Command::SetDrain {
            target: DrainTarget::Volume(volume(2)),
            draining: true
        }]
    );
    assert!(
        result
            .values
            .last()
            .is_some_and(|value| value["drained"].is_string())
    );
    assert_eq!(cluster.run("node undrain node-1").await.exit_code, Some(0));
    assert_eq!(
        cluster.take_proposed(),
        [Command::SetDrain {
            target: DrainTarget::Node(NodeId(1)),
            draining: false
        }]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_can_be_rejected_by_the_plan_or_the_catalog() {
    let cluster = TestCluster::start(|mock| mock.is_drain_safe = false).await;
    let rejected = cluster.run("node drain node-1 --yes").await;
    assert_eq!(
        (rejected.exit_code, rejected.error_code.as_deref()),
        (Some(1), Some("PV-TARGET-UNACHIEVABLE"))
    );
    assert!(
        rejected
            .message
            .contains("3 shards need 2 nodes, 0 are left"),
        "{}",
        rejected.message
    );
    assert!(cluster.take_proposed().is_empty());
    let rejection = Rejection::UpgradePending {
        needed: 2,
        present: 1,
    };
    let outdated_cluster = TestCluster::start(|mock| mock.rejection = Some(rejection)).await;
    let rejected = outdated_cluster.run("node drain node-1 --yes").await;
    assert_eq!(
        (rejected.exit_code, rejected.error_code.as_deref()),
        (Some(1), Some("PV-UPGRADE-PENDING"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_empty_node_can_be_removed() {
    let cluster = TestCluster::start(|_| ()).await;
    let rejected = cluster.run("node remove node-1 --yes").await;
    assert_eq!(
        (rejected.exit_code, rejected.error_code.as_deref()),
        (Some(1), Some("PV-REJECTED"))
    );
    assert!(rejected.message.contains("it still stores"));
    assert!(cluster.take_proposed().is_empty());
    let empty_cluster = TestCluster::start(|mock| mock.stripes_to_move = Mutex::new(0)).await;
    assert_eq!(
        empty_cluster.run("node remove node-1").await.exit_code,
        Some(2),
        "removal requires --yes"
    );
    assert_eq!(
        empty_cluster
            .run("node remove node-1 --yes")
            .await
            .exit_code,
        Some(0)
    );
    assert_eq!(
        empty_cluster.take_proposed(),
        [Command::SetNodeState {
            node: NodeId(1),
            state: NodeState::Removed
        }]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn study_verify_distinguishes_moved_shards_from_corrupt_shards() {
    let cluster =
        TestCluster::start(|mock| mock.move_destination = Mutex::new(Some(volume(4)))).await;
    let verified = cluster.run("study verify 1.2.3").await;
    assert_eq!(verified.exit_code, Some(0), "{}", verified.message);
    assert_eq!(
        (
            &verified.values[0]["fully_redundant"],
            &verified.values[1]["summary"]["fully_redundant"]
        ),
        (&true.into(), &1.into())
    );
    let cluster = TestCluster::start(|mock| mock.corrupt_shards = vec![2]).await;
    let corrupt = cluster.run("study verify 1.2.3").await;
    assert_eq!(
        (corrupt.exit_code, corrupt.error_code.as_deref()),
        (Some(1), Some("PV-SHARD-CORRUPT"))
    );
    let shard_error = &corrupt.values[0]["shard_errors"][0];
    assert_eq!(
        (&shard_error["shard"], &shard_error["reason"]),
        (&2.into(), &"chunk 0 fails its checksum".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_reports_results_for_the_selected_volumes() {
    let cluster = TestCluster::start(|_| ()).await;
    let result = cluster
        .run("storage scrub start --volume 0202 --wait")
        .await;
    assert_eq!(result.exit_code, Some(0), "{}", result.message);
    assert_eq!(
        (result.values.len(), &result.values[0]["verified"]),
        (1, &10.into())
    );
    assert_eq!(*cluster.node.scrub_requests.lock(), [Some(volume(2))]);
    let corrupt_cluster = TestCluster::start(|mock| mock.corrupt_shards = vec![0]).await;
    let corrupt_result = corrupt_cluster.run("storage scrub start --wait").await;
    assert_eq!(
        (
            corrupt_result.exit_code,
            corrupt_result.error_code.as_deref()
        ),
        (Some(1), Some("PV-SHARD-CORRUPT"))
    );
    assert_eq!(*corrupt_cluster.node.scrub_requests.lock(), [None]);
    let scrub_status = cluster.run("storage scrub status").await;
    assert_eq!(
        (scrub_status.exit_code, scrub_status.values.len()),
        (Some(0), 4)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_retry_proposes_retrying_quarantined_stripes() {
    let cluster = TestCluster::start(|_| ()).await;
    assert_eq!(
        cluster.run("storage repair status").await.values[0]["lowest_redundancy"]["failures_tolerated"],
        0
    );
    assert_eq!(cluster.run("storage repair retry").await.exit_code, Some(0));
    assert_eq!(cluster.take_proposed(), [Command::RetryQuarantined]);
}

#[tokio::test(flavor = "multi_thread")]
async fn set_profile_proposes_only_valid_assignments() {
    let cluster = TestCluster::start(|_| ()).await;
    assert_eq!(
        cluster.run("storage profile list").await.values[0]["name"],
        "standard"
    );
    assert_eq!(
        cluster.run("study set-profile 1.2.3 gold").await.exit_code,
        Some(2),
        "unknown profile"
    );
    assert_eq!(
        cluster
            .run("study set-profile 1.2.3 --clear")
            .await
            .exit_code,
        Some(0)
    );
    let tenant = "main".parse().expect("a name");
    let study = "1.2.3".parse().expect("a UID");
    assert_eq!(
        cluster.take_proposed(),
        [Command::SetStudyProfile {
            tenant,
            study,
            profile: None
        }]
    );
}
