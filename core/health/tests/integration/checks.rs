//! Evaluates the evidence of a healthy cluster of three sites, with one fault at a time.

use std::{sync::Arc, time::Duration};

use pacsvault_health::{
    Check, ClusterEvidence, NodeEvidence, evaluate, recent_gateway_evidence, unreachable_report,
};
use pacsvault_model::{
    config::MaintenanceWindow,
    ids::{Digest, LogIndex, NodeId, Term, WallMillis},
    layout::{Layout, Node, NodeState, VolumeState, testing},
    wire::v1::{self, HealthStatus},
};
use pacsvault_ports::peer::{Class, ErrorCode, NodeStatus, RequestError, VolumeStatus};

const LEADER: u64 = 0;
/// The first node of `site-2`.
const FOLLOWER: u64 = 4;
const SOME_DATA: Option<v1::DataAmount> = Some(v1::DataAmount {
    stripes: 1,
    content_bytes: 1 << 20,
});

struct Fixture(ClusterEvidence);

impl Fixture {
    fn healthy() -> Self {
        Self::new(&[2, 2, 2], "1 site")
    }

    fn new(sites: &[usize], target: &str) -> Self {
        let mut layout = testing::cluster(sites, 1);
        let profile = testing::profile("4+2", target);
        layout.default_profile = profile.name.clone();
        layout.profiles.insert(profile.name.clone(), profile);
        let nodes = layout
            .nodes
            .values()
            .map(|node| (node.id, Ok(healthy_node(&layout, node))))
            .collect();
        Self(ClusterEvidence {
            evaluated_by: "node-0".to_owned(),
            layout: Arc::new(layout),
            nodes,
            gateways: Vec::new(),
            maintenance: Vec::new(),
        })
    }

    fn node(&mut self, id: u64) -> &mut NodeEvidence {
        let response = self.0.nodes.get_mut(&NodeId(id)).expect("a member");
        response.as_mut().expect("a response")
    }

    fn layout(&mut self) -> &mut Layout {
        Arc::make_mut(&mut self.0.layout)
    }

    fn member(&mut self, id: u64) -> &mut Node {
        self.layout().nodes.get_mut(&NodeId(id)).expect("a member")
    }

    fn data(&mut self) -> &mut v1::DataEvidence {
        self.node(LEADER).data.as_mut().expect("a survey")
    }

    fn warn(&mut self, code: ErrorCode) {
        self.node(FOLLOWER).process.warnings.push(v1::Warning {
            code: code.to_string(),
            ..Default::default()
        });
    }

    /// Registers a gateway in `site-2`, and returns the list of the received heartbeats.
    fn register_gateway(&mut self) -> &mut Vec<v1::ReceivedHeartbeat> {
        let known = self.node(LEADER).gateways.insert(v1::GatewayEvidence {
            applied_index: 1,
            registrations: vec![Default::default()],
            ..Default::default()
        });
        known.registrations[0].name = "dicom".to_owned();
        known.registrations[0].site = "site-2".to_owned();
        &mut known.heartbeats
    }

    /// Injects a fault that `check` must report.
    fn inject_fault(&mut self, check: Check) {
        match check {
            Check::ObjectStorage => self.warn(ErrorCode::ObjectStoreDenied),
            Check::DiskStalls => self.warn(ErrorCode::DiskStalled),
            Check::Certificates => self.warn(ErrorCode::CertificateExpiring),
            Check::Keyrings => self.warn(ErrorCode::KeysUnavailable),
            Check::Clocks => self.warn(ErrorCode::ClockSkew),
            Check::Capacity => self.warn(ErrorCode::DataDirFull),
            Check::Backups => self.warn(ErrorCode::BackupJobOverdue),
            Check::NodeWarnings => self.warn(ErrorCode::Unrecognized),
            Check::Nodes => self.member(FOLLOWER).state = NodeState::Suspect,
            Check::Links => {
                self.node(FOLLOWER).process.transfers[0].sent = Some(v1::TransferResult {
                    impaired: true,
                    throughput_bytes_per_s: Some(1_250_000),
                });
            }
            Check::Volumes => self.node(FOLLOWER).status.volumes.clear(),
            Check::UnfinishedOperations => self.data().recovery_in_progress = true,
            Check::Quorum => self.node(LEADER).log_stalled_for = Duration::from_secs(30),
            Check::CatalogReplicas => self.node(FOLLOWER).process.catalog = failed_probe(),
            Check::Gateways => self.register_gateway().clear(),
            Check::DataAvailability => self.data().unreadable = SOME_DATA,
            Check::SiteRedundancy => self.data().exposed_to_site_loss = SOME_DATA,
            Check::DurabilityTarget => self.data().below_target = SOME_DATA,
            Check::Repair => self.data().quarantined_stripes = 1,
            Check::SiteWrites => self.node(FOLLOWER).process.stores = outcomes(0, 3),
            Check::SiteReads => self.node(FOLLOWER).process.reads = outcomes(0, 3),
            Check::ClientRequests => self.node(FOLLOWER).process.searches = outcomes(1_000, 2),
        }
    }

    fn report(&self) -> v1::HealthReport {
        let mut evidence = self.0.clone();
        evidence.gateways = recent_gateway_evidence(&evidence);
        evaluate(&evidence)
    }

    fn result(&self, check: Check) -> v1::HealthCheck {
        let mut results = self.report().checks.into_iter();
        results
            .find(|result| result.name == check.name())
            .expect("every check has a result")
    }

    #[track_caller]
    fn assert_result(&self, check: Check, status: HealthStatus, text: &str) {
        let result = self.result(check);
        assert_eq!(result.status(), status, "{result:?}");
        assert!(result.summary.contains(text), "{result:?}");
    }

    fn can_store(&self) -> Vec<Option<bool>> {
        self.report()
            .sites
            .iter()
            .map(|site| site.can_store)
            .collect()
    }
}

fn healthy_node(layout: &Layout, node: &Node) -> NodeEvidence {
    let voters = [0, 2, 4].map(NodeId);
    let fast = Some(v1::TransferResult {
        impaired: false,
        throughput_bytes_per_s: Some(100 << 20),
    });
    let transfers = voters.map(|partner| v1::TransferEvidence {
        node: layout.name_of(partner),
        sent: fast,
        received: fast,
        loses_packets: false,
        min_throughput_bytes_per_s: 1_875_000,
    });
    NodeEvidence {
        status: NodeStatus {
            node: Some(node.id),
            name: node.name.clone(),
            site: node.site.clone(),
            address: node.address.clone(),
            binary_version: "1.0.0".to_owned(),
            cluster: layout.cluster,
            leader: Some(NodeId(LEADER)),
            term: Term(1),
            last_log: LogIndex(9),
            last_term: Term(1),
            applied: LogIndex(9),
            state_digest: Digest([0; 32]),
            voters: voters.to_vec(),
            learners: Vec::new(),
            volumes: vec![VolumeStatus {
                path: String::new(),
                volume: testing::volume(node.id.0),
                state: VolumeState::Up,
                reason: String::new(),
                shards: 0,
                used_bytes: 0,
                free_bytes: 1 << 40,
                capacity_bytes: 1 << 40,
                scrub: Default::default(),
                limits: Default::default(),
            }],
            warnings: Vec::new(),
        },
        process: v1::ProcessEvidence {
            name: node.name.to_string(),
            site: node.site.to_string(),
            catalog: Some(v1::ProbeResult::default()),
            transfers: transfers.to_vec(),
            ..Default::default()
        },
        gateways: Some(v1::GatewayEvidence::default()),
        keyring: None,
        data: (node.id.0 == LEADER).then(|| v1::DataEvidence {
            capacity: Some(v1::CapacityReport::default()),
            ..Default::default()
        }),
        log_stalled_for: Duration::ZERO,
    }
}

fn outcomes(succeeded: u64, failed: u64) -> Option<v1::OperationEvidence> {
    Some(v1::OperationEvidence {
        succeeded,
        failed,
        ..Default::default()
    })
}

fn failed_probe() -> Option<v1::ProbeResult> {
    Some(v1::ProbeResult {
        error_code: ErrorCode::NoLeader.to_string(),
    })
}

fn timeout_error() -> RequestError {
    RequestError::new(Class::Retry, ErrorCode::Timeout, "timed out")
}

#[test]
fn healthy_cluster_is_ok() {
    let report = Fixture::healthy().report();
    assert_eq!(report.status(), HealthStatus::Ok, "{report:#?}");
    assert_eq!(report.survives_site_loss, Some(true));
    assert_eq!(report.links.len(), 6);
    assert_eq!(report.sites.len(), 3);
    for site in report.sites {
        assert_eq!([site.can_store, site.can_read], [Some(true); 2]);
    }
}

#[test]
fn every_check_can_fail() {
    for &check in Check::ALL {
        let mut fixture = Fixture::healthy();
        fixture.inject_fault(check);
        let result = fixture.result(check);
        assert!(result.status() >= HealthStatus::Warning, "{result:?}");
        assert!(!result.next_step.is_empty(), "{result:?}");
        assert!(fixture.report().status() >= result.status());
    }
}

#[test]
fn site_outage_is_one_cause_with_its_effect() {
    let mut fixture = Fixture::healthy();
    for id in [4, 5] {
        fixture.member(id).state = NodeState::Down;
        fixture.0.nodes.insert(NodeId(id), Err(timeout_error()));
    }
    fixture.data().below_target = SOME_DATA;
    fixture.data().node_failures_tolerated = Some(0);
    let report = fixture.report();
    let headline = report.headline.expect("a headline");
    assert_eq!(headline.cause, "Site site-2 is down.");
    assert_eq!(
        headline.effect,
        "All studies are readable, and the other sites accept images. Data does not survive another failure until site site-2 returns."
    );
    let failed = report.checks[1..]
        .iter()
        .filter(|check| check.status() >= HealthStatus::Warning);
    assert!(
        failed.clone().count() > 1 && failed.clone().all(|check| check.caused_by == "nodes"),
        "{:?}",
        report.checks
    );

    fixture.0.nodes.insert(NodeId(1), Err(timeout_error()));
    let headline = fixture.report().headline.expect("a headline");
    assert!(
        headline.cause.contains("node-1") && headline.next_step.starts_with("Start node node-1")
    );

    fixture.data().unreadable = SOME_DATA;
    assert!(
        fixture
            .report()
            .headline
            .expect("a headline")
            .effect
            .contains("cannot be read")
    );
}

#[test]
fn next_step_belongs_to_the_finding() {
    let mut fixture = Fixture::healthy();
    fixture.warn(ErrorCode::DataDirFull);
    fixture.node(FOLLOWER).process.warnings[0].action = "enlarge the catalog disk".to_owned();
    assert_eq!(
        fixture.report().headline.expect("a headline").next_step,
        "Enlarge the catalog disk."
    );
}

#[test]
fn work_items_do_not_affect_the_health() {
    let mut fixture = Fixture::healthy();
    fixture.warn(ErrorCode::PeerFailing);
    fixture.warn(ErrorCode::JobIncomplete);
    let report = fixture.report();
    assert_eq!(
        (report.status(), report.work_items.len()),
        (HealthStatus::Ok, 2)
    );
}

#[test]
fn maintenance_silences_only_the_expected_findings() {
    use HealthStatus::{Critical, Ok, Warning};

    // The target, the nodes that are down, whether the gateway of site-2 is down, and the status.
    let cases: [(&str, &[u64], bool, HealthStatus); 7] = [
        ("gateway/dicom", &[], true, Ok),
        ("node/node-5", &[5], false, Ok),
        ("site/site-2", &[4, 5], true, Ok),
        ("node/node-5", &[5], true, Critical),
        ("node/node-5", &[3], false, Warning),
        ("gateway/dicom", &[5], true, Warning),
        ("site/site-2", &[3, 4, 5], true, Critical),
    ];
    for (target, down, is_gateway_down, expected) in cases {
        let mut fixture = Fixture::healthy();
        fixture.0.maintenance.push(MaintenanceWindow {
            target: target.parse().expect("a valid target"),
            until: WallMillis(1),
        });
        if is_gateway_down {
            fixture.register_gateway();
        }
        for &node in down {
            fixture.member(node).state = NodeState::Down;
            fixture.0.nodes.insert(NodeId(node), Err(timeout_error()));
            fixture.data().exposed_to_site_loss = SOME_DATA;
            fixture.data().below_target = SOME_DATA;
            fixture.data().blocked_reasons = vec!["a node is down".to_owned()];
        }
        let report = fixture.report();
        assert_eq!(report.status(), expected, "{target} {down:?}: {report:#?}");
        assert_eq!(report.survives_site_loss, Some(down.is_empty()));
        fixture.data().unreadable = SOME_DATA;
        assert_eq!(fixture.report().status(), Critical);
    }
}

#[test]
fn no_check_passes_without_evidence() {
    let mut fixture = Fixture::healthy();
    fixture.0.nodes.clear();
    for (report, status) in [
        (fixture.report(), HealthStatus::Warning),
        (unreachable_report(&timeout_error()), HealthStatus::Critical),
    ] {
        assert_eq!(report.status(), status);
        assert_eq!(report.survives_site_loss, None);
        assert_eq!(report.checks.len(), Check::ALL.len());
        for result in report.checks {
            assert_ne!(result.status(), HealthStatus::Ok, "{result:?}");
        }
    }
}

#[test]
fn unresponsive_node_makes_site_redundancy_unknown() {
    let mut fixture = Fixture::healthy();
    fixture
        .0
        .nodes
        .insert(NodeId(FOLLOWER), Err(timeout_error()));
    fixture.assert_result(Check::Nodes, HealthStatus::Warning, "node-4 in site site-2");
    assert_eq!(fixture.report().survives_site_loss, None);
}

#[test]
fn slow_link_is_named_as_the_cause_of_failed_writes() {
    let mut fixture = Fixture::healthy();
    fixture.inject_fault(Check::Links);
    fixture.inject_fault(Check::SiteWrites);
    let cause =
        "site site-2 to site site-0: the throughput from node node-4 to node node-0 is 10.0 Mbit/s";
    fixture.assert_result(Check::Links, HealthStatus::Warning, cause);
    let links = fixture.report().links;
    let slow = links
        .iter()
        .find(|link| !link.problem.is_empty())
        .expect("a slow link");
    assert_eq!(slow.throughput_bytes_per_s, Some(1_250_000));
    let report = fixture.report();
    assert_eq!(report.checks[0].name, Check::Links.name());
    assert_eq!(report.status(), HealthStatus::Critical);
}

#[test]
fn site_can_store_while_any_of_its_nodes_can() {
    let mut fixture = Fixture::healthy();
    fixture.node(4).process.catalog = failed_probe();
    assert_eq!(fixture.can_store(), [Some(true); 3]);
    fixture.node(5).process.catalog = None;
    assert_eq!(fixture.can_store(), [Some(true), Some(true), None]);
    fixture.node(5).process.catalog = failed_probe();
    assert_eq!(fixture.can_store(), [Some(true), Some(true), Some(false)]);
}

#[test]
fn lost_large_probes_are_an_outage_only_if_writes_fail() {
    let mut fixture = Fixture::healthy();
    for id in [4, 5] {
        for transfer in &mut fixture.node(id).process.transfers {
            transfer.sent = Some(v1::TransferResult {
                impaired: true,
                throughput_bytes_per_s: None,
            });
        }
    }
    assert_eq!(fixture.can_store()[2], None);
    fixture.inject_fault(Check::SiteWrites);
    assert_eq!(fixture.can_store()[2], Some(false));
}

#[test]
fn site_with_a_gateway_depends_on_that_gateway() {
    let mut fixture = Fixture::healthy();
    fixture.register_gateway();
    assert_eq!(fixture.can_store(), [Some(false); 3]);
    for can_store in [false, true] {
        let heartbeat = v1::GatewayHeartbeat {
            evidence: Some(v1::ProcessEvidence {
                name: "dicom".to_owned(),
                ..fixture.node(FOLLOWER).process.clone()
            }),
            can_store,
            can_read: true,
            ..Default::default()
        };
        fixture.register_gateway().push(v1::ReceivedHeartbeat {
            heartbeat: Some(heartbeat),
            age_millis: 0,
        });
        // The other sites have no gateway, so they also depend on this one.
        assert_eq!(fixture.can_store(), [Some(can_store); 3]);
        assert_eq!(fixture.report().sites[2].can_read, Some(true));
    }
}

#[test]
fn no_site_can_store_without_a_leader() {
    // The followers have not noticed that the leader has lost its majority.
    let mut fixture = Fixture::healthy();
    fixture.node(LEADER).status.leader = None;
    fixture.assert_result(Check::Quorum, HealthStatus::Critical, "no leader");
    assert_eq!(fixture.can_store(), [Some(false); 3]);
}

#[test]
fn lasting_loss_of_site_redundancy_is_critical() {
    let mut full = Fixture::healthy();
    let mut removed = Fixture::healthy();
    let mut down = Fixture::healthy();
    // The result must not become less severe while the leader's evidence is missing.
    down.0.nodes.clear();
    let mut restarting = Fixture::healthy();
    for id in [4, 5] {
        let volume = full.layout().volumes.get_mut(&testing::volume(id));
        volume.expect("a volume").state = VolumeState::ReadOnly;
        removed.member(id).state = NodeState::Removed;
        down.member(id).state = NodeState::Down;
        restarting.member(id).state = NodeState::Suspect;
    }
    for (fixture, status) in [
        (full, HealthStatus::Critical),
        (removed, HealthStatus::Critical),
        (down, HealthStatus::Critical),
        (restarting, HealthStatus::Warning),
    ] {
        fixture.assert_result(
            Check::SiteRedundancy,
            status,
            "site-2 has no writable volume",
        );
        assert_eq!(fixture.report().survives_site_loss, Some(false));
    }
}

#[test]
fn majority_of_voters_in_one_site_is_reported() {
    let mut fixture = Fixture::healthy();
    fixture.node(LEADER).status.voters = [0, 1, 2].map(NodeId).to_vec();
    fixture.assert_result(
        Check::SiteRedundancy,
        HealthStatus::Warning,
        "1 of 3 voters",
    );
    assert_eq!(fixture.report().survives_site_loss, Some(false));
}

#[test]
fn voter_with_a_failed_replica_does_not_count() {
    let mut fixture = Fixture::healthy();
    fixture.inject_fault(Check::CatalogReplicas);
    fixture.assert_result(
        Check::SiteRedundancy,
        HealthStatus::Warning,
        "1 of 3 voters",
    );
    assert!(
        fixture
            .report()
            .headline
            .expect("a headline")
            .effect
            .ends_with("the service could stop.")
    );
}

#[test]
fn volume_that_has_just_failed_makes_site_redundancy_unknown() {
    let mut fixture = Fixture::healthy();
    fixture.inject_fault(Check::Volumes);
    fixture.assert_result(Check::SiteRedundancy, HealthStatus::Unknown, "a volume");
}

#[test]
fn single_site_is_ok_without_claiming_site_redundancy() {
    let fixture = Fixture::new(&[6], "2 nodes");
    fixture.assert_result(Check::SiteRedundancy, HealthStatus::Ok, "would not survive");
    assert_eq!(fixture.report().status(), HealthStatus::Ok);
    assert_eq!(fixture.report().survives_site_loss, Some(false));
}

#[test]
fn every_unfinished_operation_is_named() {
    let mut fixture = Fixture::healthy();
    fixture.data().recovery_in_progress = true;
    fixture.data().versions_with_old_keys = 7;
    fixture.data().rewrites_delayed = true;
    fixture.member(1).draining = true;
    fixture.node(2).status.binary_version = "1.1.0".to_owned();
    let check = Check::UnfinishedOperations;
    fixture.assert_result(check, HealthStatus::Critical, "disaster recovery");
    assert!(fixture.result(check).next_step.contains("backup recover"));
    let details = fixture.result(check).details.concat();
    for text in [
        "key rotation",
        "re-encoding",
        "node-1 is being drained",
        "1.1.0 on node-2",
    ] {
        assert!(details.contains(text), "{details}");
    }
}

#[test]
fn severity_follows_the_share_of_failed_requests() {
    for (succeeded, failed, status) in [
        (100, 1, HealthStatus::Ok),
        (0, 1, HealthStatus::Warning),
        (100, 5, HealthStatus::Warning),
        (5, 5, HealthStatus::Critical),
        (u64::MAX, u64::MAX, HealthStatus::Critical),
    ] {
        let mut fixture = Fixture::healthy();
        fixture.node(FOLLOWER).process.stores = outcomes(succeeded, failed);
        assert_eq!(fixture.result(Check::ClientRequests).status(), status);
    }
}

#[test]
fn findings_are_bounded() {
    let mut fixture = Fixture::healthy();
    for number in 0..100 {
        fixture.node(FOLLOWER).process.warnings.push(v1::Warning {
            message: format!("{number}\u{1b}é").repeat(1_000),
            ..Default::default()
        });
    }
    let result = fixture.result(Check::NodeWarnings);
    assert_eq!(result.details.len(), 11);
    assert!(result.summary.chars().count() < 410);
    assert!(!result.summary.contains(char::is_control));
}
