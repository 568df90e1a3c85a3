//! Tests of scheduling, failure handling and throttling.

use std::time::Duration;

use pacsvault_catalog::packs::queue;
use pacsvault_model::{
    catalog::{Command, Outcome, command::GovernanceCommand},
    config::PackingConfig,
    ids::NodeId,
    layout::{DurabilityTarget, Failures, NodeState, Profile, profile::Code},
    origin::Principal,
    pack::is_member,
    wire::v1::{self, PackingState},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_rewrite::Host;

use crate::{catalog, cluster::TestCluster};

/// The instances of a study with two series.
const STUDY: [&str; 3] = ["main/1.1/2.1/3.1", "main/1.1/2.1/3.2", "main/1.1/2.2/3.3"];
/// The first leader, node 0, has no keyring.
const KEY_HOLDERS: [u8; 2] = [1, 2];
const MINUTE: Duration = Duration::from_secs(60);

fn config() -> PackingConfig {
    PackingConfig {
        idle_after: MINUTE,
        max_wait: 3 * MINUTE,
        ..PackingConfig::default()
    }
}

async fn cluster_with_study() -> TestCluster {
    let cluster = TestCluster::new();
    cluster.start(&config(), &KEY_HOLDERS);
    for key in STUDY {
        cluster.store(key).await;
    }
    cluster
}

async fn assert_packed(cluster: &TestCluster, keys: &[&str]) {
    for key in keys {
        assert!(is_member(&cluster.record(key).commit), "{key} is loose");
        cluster.assert_readable(key).await;
    }
}

fn command_names(cluster: &TestCluster) -> Vec<&'static str> {
    cluster
        .state()
        .history
        .iter()
        .map(|(_, name, _)| *name)
        .collect()
}

/// The test catalog has no trash, so a deletion purges the instance.
fn purge(cluster: &TestCluster, key: &str) {
    cluster.apply(Command::Delete {
        key: catalog::key(key),
        version: None,
    });
}

fn set_last_site(cluster: &TestCluster, state: NodeState) {
    for node in [NodeId(3), NodeId(6)] {
        cluster.apply(Command::SetNodeState { node, state });
    }
}

/// Assigns the study a profile with another erasure code.
fn assign_profile(cluster: &TestCluster) {
    let profile = Profile {
        name: "hot".parse().expect("a name"),
        code: Code::new(2, 4).expect("a code"),
        durability_target: DurabilityTarget::single(Failures { sites: 2, nodes: 0 }),
        ..catalog::profile()
    };
    let assignment = Command::SetStudyProfile {
        tenant: "main".parse().expect("a name"),
        study: "1.1".parse().expect("a UID"),
        profile: Some(profile.name.clone()),
    };
    cluster.apply(Command::SetProfile {
        profile,
        make_default: false,
    });
    cluster.apply(assignment);
}

async fn wait_for_assigned_profile(cluster: &TestCluster) {
    for key in STUDY {
        cluster
            .wait_for(|_| cluster.record(key).commit.profile.as_str() == "hot")
            .await;
        cluster.assert_readable(key).await;
    }
}

/// Records a client request on both nodes of a site that has no key holder.
fn load_first_site(cluster: &TestCluster, bytes: u64) {
    for node in [0, 3] {
        cluster
            .rewriter(node)
            .record_client_request(Duration::from_millis(3), bytes);
    }
}

#[tokio::test]
async fn leader_commits_the_encodings_of_nodes_without_keys() {
    let cluster = cluster_with_study().await;
    cluster.wait_until_packed().await;
    cluster.start(&config(), &[]);
    cluster.store("main/1.1/2.1/3.4").await;
    assign_profile(&cluster);
    wait_for_assigned_profile(&cluster).await;
    assert_eq!(command_names(&cluster)[2..], ["replace", "replace"]);
    let leader = Principal::Node(catalog::join(1).name);
    assert_eq!(cluster.state().history[2].0, leader);
}

#[tokio::test]
async fn due_instances_are_packed_directly_with_the_assigned_profile() {
    let cluster = cluster_with_study().await;
    cluster.apply(Command::SetPackingPaused(true));
    cluster.env.sleep(2 * MINUTE).await;
    cluster.apply(Command::SetPackingPaused(false));
    assign_profile(&cluster);
    wait_for_assigned_profile(&cluster).await;
    assert_eq!(command_names(&cluster), ["prepare", "activate"]);
}

#[tokio::test]
async fn reencoding_waits_until_the_durability_target_can_be_met() {
    let cluster = cluster_with_study().await;
    cluster.wait_until_packed().await;
    let shard_count = cluster.state().shards.len();
    assign_profile(&cluster);
    set_last_site(&cluster, NodeState::Down);
    cluster.env.sleep(MINUTE).await;
    let reasons = || cluster.leading_rewriter().delay_reasons().concat();
    assert!(
        reasons().contains("profile hot is delayed"),
        "{}",
        reasons()
    );
    assert_eq!(cluster.state().shards.len(), shard_count);
    set_last_site(&cluster, NodeState::Up);
    wait_for_assigned_profile(&cluster).await;
    assert_eq!(reasons(), "");
}

#[tokio::test]
async fn reencoding_waits_for_free_space() {
    let cluster = cluster_with_study().await;
    cluster.wait_until_packed().await;
    let shard_count = cluster.state().shards.len();
    let usable_bytes = std::mem::take(&mut cluster.state().usable_bytes);
    assign_profile(&cluster);
    cluster.env.sleep(MINUTE).await;
    let reasons = cluster.leading_rewriter().delay_reasons().concat();
    assert!(reasons.contains("free space"), "{reasons}");
    assert_eq!(cluster.state().shards.len(), shard_count);
    cluster.state().usable_bytes = usable_bytes;
    wait_for_assigned_profile(&cluster).await;
}

#[tokio::test]
async fn idle_study_becomes_one_pack() {
    let cluster = cluster_with_study().await;
    cluster.env.sleep(MINUTE - Duration::from_secs(1)).await;
    let waiting = cluster.status().await;
    assert_eq!(waiting.state(), PackingState::Waiting);
    assert_eq!(waiting.backlog_instances, 3);
    assert_eq!(waiting.backlog_bytes, 4_800);

    let packed = cluster.wait_until_packed().await;
    assert_eq!((packed.packs, packed.packed_instances), (1, 3));
    assert_eq!(command_names(&cluster), ["prepare", "activate"]);
    assert_packed(&cluster, &STUDY).await;
    let queued = queue::studies(cluster.view().as_ref(), None, 1);
    assert_eq!(queued.expect("the catalog is readable"), []);
}

#[tokio::test]
async fn empty_queue_causes_no_requests() {
    let cluster = cluster_with_study().await;
    cluster.wait_until_packed().await;
    cluster.env.sleep(MINUTE).await;
    cluster.state().node_requests = 0;
    cluster.env.sleep(10 * MINUTE).await;
    assert_eq!(cluster.state().node_requests, 0);
}

#[tokio::test]
async fn large_study_is_split_between_its_series() {
    let cluster = cluster_with_study().await;
    let limited = PackingConfig {
        max_instances: 2,
        ..config()
    };
    cluster.start(&limited, &KEY_HOLDERS);
    assert_eq!(cluster.wait_until_packed().await.packs, 2);
    let packs = STUDY.map(|key| cluster.record(key).commit.write_id);
    assert_eq!(packs[0], packs[1]);
}

#[tokio::test]
async fn busy_series_delays_its_study_only_until_max_wait() {
    let cluster = cluster_with_study().await;
    for number in 1..=10 {
        cluster.env.sleep(MINUTE / 2).await;
        cluster.store(&format!("main/1.1/2.9/4.{number}")).await;
        assert!(number >= 8 || command_names(&cluster).is_empty());
    }
    assert_packed(&cluster, &STUDY).await;
    assert_packed(&cluster, &["main/1.1/2.9/4.1"]).await;
}

#[tokio::test]
async fn late_arrival_is_merged_with_a_small_pack() {
    let cluster = cluster_with_study().await;
    cluster.wait_until_packed().await;
    cluster.store("main/1.1/2.1/3.4").await;
    let status = cluster.wait_until_packed().await;
    assert_eq!((status.packs, status.packed_instances), (1, 4));
    assert_packed(&cluster, &STUDY).await;
}

#[tokio::test]
async fn purge_causes_a_rewrite() {
    let cluster = cluster_with_study().await;
    cluster.wait_until_packed().await;
    let old_pack = cluster.record(STUDY[1]).commit.write_id;
    purge(&cluster, STUDY[0]);
    assert_eq!(cluster.status().await.packs_to_rewrite, 1);
    let status = cluster.wait_until_packed().await;
    assert_eq!((status.packs, status.packed_instances), (1, 2));
    assert_ne!(cluster.record(STUDY[1]).commit.write_id, old_pack);
    assert_packed(&cluster, &STUDY[1..]).await;
}

#[tokio::test]
async fn erasure_stops_a_running_task_before_it_writes() {
    let cluster = cluster_with_study().await;
    let shard_count = cluster.state().shards.len();
    cluster.env.sleep(MINUTE).await;
    // The step is shorter than the time that the task needs to read its sources.
    let step = Duration::from_millis(5);
    while cluster.status().await.running_tasks == 0 {
        assert!(cluster.env.now().0 < 2 * MINUTE, "no task has started");
        cluster.env.sleep(step).await;
    }
    cluster.env.sleep(step).await;
    for key in STUDY {
        purge(&cluster, key);
    }
    let study = "main/1.1".parse().expect("the scope is valid");
    cluster.apply(GovernanceCommand::erase_deleted(study).into());
    cluster.wait_for(|status| status.running_tasks == 0).await;
    assert_eq!(cluster.state().shards.len(), shard_count);
}

#[test]
fn packing_resumes_after_a_crash_at_every_write() {
    // A pack of three stripes needs 18 shard writes and two proposals.
    for completed_writes in 0..20 {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.expect("the runtime starts").block_on(async {
            let cluster = cluster_with_study().await;
            cluster.state().writes_until_crash = Some(completed_writes);
            cluster
                .wait_for(|_| cluster.state().writes_until_crash.is_none())
                .await;
            for key in STUDY {
                cluster.assert_readable(key).await;
            }
            cluster.start(&config(), &KEY_HOLDERS);
            cluster.wait_until_packed().await;
            assert_eq!(
                command_names(&cluster),
                ["prepare", "activate"],
                "{completed_writes}"
            );
            assert_packed(&cluster, &STUDY).await;
        });
    }
}

#[tokio::test]
async fn invalid_pack_is_written_again_by_another_node() {
    let cluster = cluster_with_study().await;
    cluster.state().corrupts_next_pack = true;
    cluster.wait_until_packed().await;
    // The verifier avoids the volume of the corrupt shard for a few seconds. A pack that it writes
    // in that time is less redundant than the originals, so the catalog rejects it.
    cluster.state().history.retain(|(_, _, outcome)| {
        let Outcome::Rejected(rejection) = outcome else {
            return true;
        };
        !rejection.to_string().contains("would no longer survive")
    });
    assert_eq!(
        command_names(&cluster),
        ["prepare", "discard", "prepare", "activate"]
    );
    let history = cluster.state().history.clone();
    assert_ne!(history[0].0, history[2].0);
    assert_eq!(cluster.warning_codes(), [ErrorCode::PackVerificationFailed]);
    assert_packed(&cluster, &STUDY).await;
}

#[tokio::test]
async fn pending_pack_without_a_verifier_is_discarded() {
    let cluster = cluster_with_study().await;
    cluster.state().writes_until_crash = Some(18);
    cluster.wait_for(|status| status.packs_to_verify == 1).await;
    cluster.start(&config(), &[]);
    cluster.env.sleep(config().retry_after_max + MINUTE).await;
    assert_eq!(command_names(&cluster), ["prepare", "discard"]);
    cluster.assert_readable(STUDY[0]).await;
}

#[tokio::test]
async fn unreadable_instance_does_not_block_its_study() {
    let cluster = cluster_with_study().await;
    let lost = cluster.record(STUDY[2]).commit.write_id;
    cluster
        .state()
        .shards
        .retain(|(_, id), _| id.write_id != lost);
    cluster
        .wait_for(|status| status.backlog_instances == 1)
        .await;
    assert_packed(&cluster, &STUDY[..2]).await;

    let shard_count = cluster.state().shards.len();
    cluster.env.sleep(2 * MINUTE).await;
    let status = cluster.status().await;
    assert!(
        status.blocked_reasons.concat().contains(&lost.to_string()),
        "{status:?}"
    );
    assert_eq!(
        cluster.state().shards.len(),
        shard_count,
        "retries leave no orphans"
    );
}

#[tokio::test]
async fn study_that_keeps_failing_does_not_raise_the_duty_cycle() {
    let cluster = cluster_with_study().await;
    let config = PackingConfig {
        busy_duty_percent: 5,
        ..config()
    };
    cluster.start(&config, &KEY_HOLDERS);
    cluster.state().shards.clear();
    cluster.env.sleep(30 * MINUTE).await;
    cluster.store("main/1.2/2.3/3.4").await;
    cluster.env.sleep(MINUTE - Duration::from_secs(5)).await;
    let mut duty_percent = 0;
    for _ in 0..400 {
        load_first_site(&cluster, 600_000);
        let status = cluster.status().await;
        if status.packs_to_verify > 0 {
            duty_percent = duty_percent.max(status.duty_percent);
        }
        cluster.env.sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(duty_percent, config.busy_duty_percent);
}

#[tokio::test]
async fn lack_of_space_makes_packs_smaller() {
    let cluster = cluster_with_study().await;
    // The share of one task fits two of the three instances.
    cluster.state().usable_bytes = 12_000;
    assert_eq!(cluster.wait_until_packed().await.packs, 2);
}

/// Checks that packing reports `reason` and writes nothing until the obstacle is removed.
async fn assert_blocked_by(reason: &str, add_obstacle: impl Fn(&TestCluster)) {
    let cluster = cluster_with_study().await;
    let usable_bytes = cluster.state().usable_bytes;
    let shard_count = cluster.state().shards.len();
    add_obstacle(&cluster);
    cluster.env.sleep(2 * MINUTE).await;
    let status = cluster
        .wait_for(|status| status.state() == PackingState::Blocked)
        .await;
    assert!(
        status.blocked_reasons.concat().contains(reason),
        "{status:?}"
    );
    assert_eq!(cluster.state().shards.len(), shard_count);

    cluster.state().usable_bytes = usable_bytes;
    set_last_site(&cluster, NodeState::Up);
    cluster.wait_until_packed().await;
}

#[tokio::test]
async fn packing_waits_until_the_durability_target_can_be_met() {
    assert_blocked_by("durability target", |cluster| {
        set_last_site(cluster, NodeState::Down);
        cluster.start(&config(), &[0, 1]);
    })
    .await;
}

#[tokio::test]
async fn packing_waits_for_free_space() {
    assert_blocked_by("free space", |cluster| cluster.state().usable_bytes = 0).await;
}

#[tokio::test]
async fn stall_is_reported_after_an_hour() {
    let cluster = cluster_with_study().await;
    set_last_site(&cluster, NodeState::Down);
    cluster.env.sleep(60 * MINUTE).await;
    assert_eq!(cluster.warning_codes(), []);
    cluster.env.sleep(2 * MINUTE).await;
    assert_eq!(cluster.warning_codes(), [ErrorCode::PackingStalled]);
    set_last_site(&cluster, NodeState::Up);
    cluster
        .wait_for(|_| cluster.warning_codes().is_empty())
        .await;
}

#[tokio::test]
async fn single_key_holder_disables_packing_without_a_warning() {
    let cluster = cluster_with_study().await;
    cluster.start(&config(), &[1]);
    cluster.env.sleep(90 * MINUTE).await;
    assert_eq!(cluster.status().await.state(), PackingState::Disabled);
    assert!(command_names(&cluster).is_empty());
    assert_eq!(cluster.warning_codes(), []);
}

#[tokio::test]
async fn pause_survives_a_restart() {
    let cluster = cluster_with_study().await;
    cluster.apply(Command::SetPackingPaused(true));
    cluster.start(&config(), &KEY_HOLDERS);
    cluster.env.sleep(90 * MINUTE).await;
    assert_eq!(cluster.status().await.state(), PackingState::Paused);
    assert!(command_names(&cluster).is_empty());
    assert_eq!(cluster.warning_codes(), []);
    cluster.apply(Command::SetPackingPaused(false));
    cluster.wait_until_packed().await;
}

#[tokio::test]
async fn purged_data_is_reported_while_packing_is_paused() {
    let cluster = cluster_with_study().await;
    cluster.wait_until_packed().await;
    cluster.apply(Command::SetPackingPaused(true));
    purge(&cluster, STUDY[0]);
    cluster.env.sleep(62 * MINUTE).await;
    assert_eq!(cluster.warning_codes(), [ErrorCode::PackingStalled]);
}

#[tokio::test]
async fn request_packs_its_scope_immediately() {
    let cluster = cluster_with_study().await;
    cluster.store("main/1.2/2.3/3.4").await;
    cluster.apply(Command::SetPackingPaused(true));
    for (scope, expected_backlog) in [("main/1.1", 1), ("", 0)] {
        let mut request = v1::RequestPackingRequest {
            scope: scope.to_owned(),
            cutoff_millis: 0,
        };
        loop {
            let response = cluster
                .leading_rewriter()
                .request(request.clone(), false)
                .await;
            let response = response.expect("the request is valid");
            if response.complete {
                break;
            }
            assert!(cluster.env.now().0 < MINUTE, "{response:?}");
            request.cutoff_millis = response.cutoff_millis;
            cluster.env.sleep(Duration::from_millis(250)).await;
        }
        assert_eq!(cluster.status().await.backlog_instances, expected_backlog);
    }
}

#[tokio::test]
async fn only_heavy_load_or_repair_slows_packing_down() {
    let cluster = TestCluster::new();
    cluster.start(&config(), &KEY_HOLDERS);
    let mut running_samples = Vec::new();
    let cases = [
        (None, false),
        (Some(43_000), false),
        (Some(600_000), false),
        (None, true),
    ];
    for (number, (request_bytes, is_repairing)) in (1..).zip(cases) {
        let key = format!("main/1.{number}/2.{number}/3.{number}");
        cluster.store(&key).await;
        cluster.state().is_repairing = is_repairing;
        cluster.env.sleep(MINUTE - Duration::from_secs(3)).await;
        let mut samples = 0;
        for step in 0..1_500 {
            if let Some(bytes) = request_bytes.filter(|_| step % 10 == 0) {
                load_first_site(&cluster, bytes);
            }
            samples += cluster.status().await.running_tasks;
            cluster.env.sleep(Duration::from_millis(10)).await;
        }
        assert_packed(&cluster, &[&key]).await;
        running_samples.push(samples);
    }
    let slowdown = |case: usize| running_samples[case] / running_samples[0];
    assert!(
        slowdown(1) < 2 && slowdown(2) >= 4 && slowdown(3) >= 3,
        "{running_samples:?}"
    );
}

#[tokio::test]
async fn only_the_leader_assigns_tasks() {
    let cluster = cluster_with_study().await;
    let follower = Principal::Node(catalog::join(3).name);
    let response = cluster
        .rewriter(1)
        .run_task(&follower, v1::RunRewriteTaskRequest::default())
        .await;
    assert_eq!(
        response.expect_err("the caller is a follower").code,
        ErrorCode::NotLeader
    );
}
