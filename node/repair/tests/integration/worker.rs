//! Tests of single repair tasks: source selection, verification, outdated tasks and crash safety.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    collections::BTreeSet,
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use futures::FutureExt;
use pacsvault_model::config::HealingConfig;
use pacsvault_model::{
    catalog::{Command, Outcome},
    config::Size,
    health::report::RepairOutcome,
    ids::{ShardIndex, StripeIndex, VolumeId},
    layout::NodeState,
    shard::ShardId,
};
use pacsvault_ports::{
    crash,
    peer::{Class, ErrorCode, RequestError},
};
use pacsvault_repair::governor::Urgency;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::support::{
    STRIPE_BYTES, TestCluster, catalog, fast_config, node_id, volume, wait_until, write_id_at,
};

const SHARD_BYTES: u64 = STRIPE_BYTES as u64 / 4;

fn shard_id(number: u64, shard: u8) -> ShardId {
    ShardId {
        write_id: write_id_at(crate::support::START, number),
        stripe: StripeIndex(0),
        shard: ShardIndex(shard),
    }
}

/// Returns the bytes that a successful task wrote, read and transferred between sites.
fn expect_relocated(outcome: &RepairOutcome) -> (u64, u64, u64) {
    match outcome {
        RepairOutcome::Relocated {
            written_bytes,
            read_bytes,
            wan_bytes,
        } => (*written_bytes, *read_bytes, *wan_bytes),
        other => panic!("not relocated: {other:?}"),
    }
}

#[tokio::test]
async fn missing_shard_is_rebuilt_from_k_shards() {
    let cluster = TestCluster::new(false);
    let write_id = cluster.store(1, 0b01_1111);
    let healer = cluster.healer(5, fast_config());
    let outcome = healer
        .worker()
        .run(cluster.task(write_id, &[(5, volume(5))]))
        .await
        .unwrap();
    let (written, read, _) = expect_relocated(&outcome);
    assert_eq!((written, read), (SHARD_BYTES, 4 * SHARD_BYTES));
    assert!(cluster.is_fully_redundant(write_id));
}

#[tokio::test]
async fn moved_shard_is_copied_from_its_current_volume() {
    let cluster = TestCluster::new(true);
    let write_id = cluster.store(1, catalog::ALL);
    // Nodes 0 and 3 are in the same site.
    let healer = cluster.healer(3, fast_config());
    cluster.healer(0, fast_config());
    let outcome = healer
        .worker()
        .run(cluster.task(write_id, &[(0, catalog::spare(0))]))
        .await
        .unwrap();
    assert_eq!(
        expect_relocated(&outcome),
        (SHARD_BYTES, SHARD_BYTES, 0),
        "the shard is read once, within the site"
    );
    assert_eq!(
        cluster.committed_version(write_id).commit.stripes[0].placement[0],
        catalog::spare(0)
    );
    assert!(cluster.is_fully_redundant(write_id));
}

#[tokio::test]
async fn former_copy_on_target_volume_is_reused() {
    let cluster = TestCluster::new(true);
    let write_id = cluster.store(1, catalog::ALL);
    let healer = cluster.healer(0, fast_config());
    expect_relocated(
        &healer
            .worker()
            .run(cluster.task(write_id, &[(0, catalog::spare(0))]))
            .await
            .unwrap(),
    );
    // Only the former copy is left to read.
    cluster
        .shards()
        .retain(|(stored_on, shard), _| shard.shard != ShardIndex(0) || *stored_on == volume(0));
    let outcome = healer
        .worker()
        .run(cluster.task(write_id, &[(0, volume(0))]))
        .await
        .unwrap();
    assert_eq!(
        expect_relocated(&outcome),
        (SHARD_BYTES, SHARD_BYTES, 0),
        "only the former copy is read"
    );
    assert!(cluster.is_fully_redundant(write_id));
}

#[tokio::test]
async fn corrupt_shards_are_not_used_as_sources() {
    let cluster = TestCluster::new(true);
    let write_id = cluster.store(1, catalog::ALL);
    for shard in [0, 1] {
        cluster
            .shards()
            .get_mut(&(volume(shard), shard_id(1, shard)))
            .unwrap()
            .1 = Bytes::from(vec![9; 1_000]);
    }
    let healer = cluster.healer(0, fast_config());
    let outcome = healer
        .worker()
        .run(cluster.task(write_id, &[(0, catalog::spare(0)), (1, catalog::spare(1))]))
        .await
        .unwrap();
    assert_eq!(expect_relocated(&outcome).0, 2 * SHARD_BYTES);
    assert!(cluster.is_fully_redundant(write_id));
}

#[tokio::test]
async fn rebuild_tolerates_corruption_of_any_one_source_shard() {
    for corrupt_index in 0..5 {
        let cluster = TestCluster::new(false);
        let write_id = cluster.store(1, 0b01_1111);
        let location = (volume(corrupt_index), shard_id(1, corrupt_index));
        let intact = cluster.shards()[&location].clone();
        let mut bytes = intact.1.to_vec();
        bytes[7] ^= 1;
        cluster
            .shards()
            .insert(location, (intact.0.clone(), bytes.into()));
        expect_relocated(
            &cluster
                .healer(5, fast_config())
                .worker()
                .run(cluster.task(write_id, &[(5, volume(5))]))
                .await
                .unwrap(),
        );
        cluster.shards().insert(location, intact);
        assert!(
            cluster.is_fully_redundant(write_id),
            "with shard {corrupt_index} corrupt"
        );
    }
}

#[tokio::test]
async fn irreparable_stripe_reports_each_failed_shard() {
    let cluster = TestCluster::new(false);
    let write_id = cluster.store(1, 0b01_1111);
    cluster.shards().remove(&(volume(0), shard_id(1, 0)));
    cluster
        .shards()
        .get_mut(&(volume(1), shard_id(1, 1)))
        .unwrap()
        .1 = Bytes::from(vec![9; 1_000]);
    let healer = cluster.healer(5, fast_config());
    match healer
        .worker()
        .run(cluster.task(write_id, &[(5, volume(5))]))
        .await
        .unwrap()
    {
        RepairOutcome::Irreparable(reason) => {
            assert!(reason.starts_with("only 3 of the 4"), "{reason}");
            assert!(
                reason.contains("shard 0 on")
                    && reason.contains("shard 1 on")
                    && reason.contains("shard 5"),
                "{reason}"
            );
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unreachable_shards_cause_retryable_error() {
    let cluster = TestCluster::new(false);
    let write_id = cluster.store(1, 0b01_1111);
    (0..2).for_each(|node| cluster.set_partitioned(node, true));
    let healer = cluster.healer(5, fast_config());
    let error = healer
        .worker()
        .run(cluster.task(write_id, &[(5, volume(5))]))
        .await
        .unwrap_err();
    assert_eq!(
        (error.class, error.code),
        (Class::Retry, ErrorCode::RepairFailed)
    );
    assert_eq!(cluster.puts.load(Ordering::SeqCst), 0);
}

/// Starts a task that moves three shards of a stripe whose nodes are all unresponsive. Returns once
/// the task is waiting for those nodes.
async fn start_task_with_unresponsive_sources(
    cluster: &Arc<TestCluster>,
) -> JoinHandle<Result<RepairOutcome, RequestError>> {
    let write_id = cluster.store(1, catalog::ALL);
    (0..6).for_each(|number| cluster.set_unresponsive(number));
    let healer = cluster.healer(6, fast_config());
    let moves = [0, 1, 2].map(|shard| (shard, catalog::spare(shard)));
    let task = cluster.task(write_id, &moves);
    let handle = tokio::spawn(async move { healer.worker().run(task).await });
    wait_until("all three shards are requested", || {
        cluster.unresponsive_calls() == (3, 3)
    })
    .await;
    handle
}

#[tokio::test]
async fn unresponsive_sources_are_queried_concurrently() {
    let cluster = TestCluster::new(true);
    let handle = start_task_with_unresponsive_sources(&cluster).await;
    cluster.time_out_calls();
    wait_until("k shards are requested", || {
        cluster.unresponsive_calls() == (4, 7)
    })
    .await;
    cluster.time_out_calls();
    wait_until("the remaining shards are requested", || {
        cluster.unresponsive_calls() == (2, 9)
    })
    .await;
    cluster.time_out_calls();
    assert_eq!(handle.await.unwrap().unwrap_err().class, Class::Retry);
    assert_eq!(cluster.unresponsive_calls(), (0, 9));
}

#[tokio::test]
async fn running_task_skips_sources_marked_down() {
    let cluster = TestCluster::new(true);
    let handle = start_task_with_unresponsive_sources(&cluster).await;
    for number in 0..6 {
        let down = Command::SetNodeState {
            node: node_id(number),
            state: NodeState::Down,
        };
        assert_eq!(
            cluster.catalog().apply_one(crate::support::START, down),
            Outcome::Done
        );
    }
    cluster.time_out_calls();
    let error = handle.await.unwrap().unwrap_err();
    assert!(
        error.class == Class::Retry && error.message.contains("not up"),
        "{error}"
    );
    assert_eq!(cluster.unresponsive_calls(), (0, 3));
}

#[tokio::test]
async fn full_target_volume_does_not_block_repair_of_other_shards() {
    let cluster = TestCluster::new(true);
    let write_id = cluster.store(1, catalog::ALL);
    for shard in [4, 5] {
        cluster
            .shards()
            .remove(&(volume(shard), shard_id(1, shard)));
        let report = Command::ReportCorruption {
            volume: volume(shard),
            shards: vec![shard_id(1, shard)],
        };
        assert_eq!(
            cluster.catalog().apply_one(crate::support::START, report),
            Outcome::Done
        );
    }
    cluster.set_volume_full(volume(5));
    let healer = cluster.healer(4, fast_config());
    cluster.healer(5, fast_config());
    (0..4).for_each(|number| drop(cluster.healer(number, fast_config())));
    let outcome = healer
        .worker()
        .run(cluster.task(write_id, &[(4, volume(4)), (5, volume(5))]))
        .await
        .unwrap();
    assert_eq!(expect_relocated(&outcome).0, SHARD_BYTES);
    assert_eq!(
        cluster.committed_version(write_id).commit.stripes[0].persisted,
        0b01_1111
    );
    let error = healer
        .worker()
        .run(cluster.task(write_id, &[(5, volume(5))]))
        .await
        .unwrap_err();
    assert!(error.message.contains("PV-VOLUME-FULL"), "{error}");
}

#[tokio::test]
async fn outdated_task_writes_nothing() {
    let cluster = TestCluster::new(true);
    let write_id = cluster.store(1, catalog::ALL);
    let healer = cluster.healer(0, fast_config());
    let task = cluster.task(write_id, &[(0, catalog::spare(0))]);
    let mut mismatched_task = task.clone();
    mismatched_task.persisted = 0b01_1111;
    assert_eq!(
        healer.worker().run(mismatched_task).await.unwrap(),
        RepairOutcome::Outdated
    );
    let fence = Command::ForceFenceVolume {
        volume: catalog::spare(0),
    };
    assert_eq!(
        cluster.catalog().apply_one(crate::support::START, fence),
        Outcome::Done
    );
    assert_eq!(
        healer.worker().run(task.clone()).await.unwrap(),
        RepairOutcome::Outdated,
        "the target volume is fenced"
    );
    let delete = Command::Delete {
        key: cluster.committed_version(write_id).commit.key,
        version: None,
    };
    cluster.catalog().apply_one(crate::support::START, delete);
    assert_eq!(
        healer.worker().run(task).await.unwrap(),
        RepairOutcome::Outdated,
        "the version is deleted"
    );
    assert_eq!(cluster.puts.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn relocation_is_atomic_at_every_crash_point() {
    let source = include_str!("../../src/worker.rs");
    let tags: BTreeSet<&str> = crash::tags_in(source);
    assert_eq!(tags.len(), 3);
    for tag in tags {
        let cluster = TestCluster::new(true);
        let write_id = cluster.store(1, catalog::ALL);
        let task = cluster.task(write_id, &[(0, catalog::spare(0)), (1, catalog::spare(1))]);
        let placement = |cluster: &Arc<TestCluster>| -> Vec<VolumeId> {
            cluster
                .committed_version(write_id)
                .commit
                .stripes
                .remove(0)
                .placement
        };
        let before = placement(&cluster);
        let healer = cluster.healer(0, fast_config());
        cluster.healer(1, fast_config());
        let test_thread = std::thread::current().id();
        let armed_tag = Arc::new(Mutex::new(Some(tag.to_owned())));
        // Other tests in this process reach the same crash points on their own threads.
        let hook_guard = crash::install_hook(move |name| {
            let mut armed_tag = armed_tag.lock();
            if armed_tag.as_deref() == Some(name) && std::thread::current().id() == test_thread {
                *armed_tag = None;
                drop(armed_tag);
                println!("{}{name}", crash::CROSSED);
                std::panic::resume_unwind(Box::new("crash"));
            }
        });
        let crashed = AssertUnwindSafe(healer.worker().run(task.clone()))
            .catch_unwind()
            .await;
        drop(hook_guard);
        assert!(crashed.is_err(), "crash point {tag} is reached");
        assert!(
            cluster.is_fully_redundant(write_id),
            "{tag}: every recorded location has its shard"
        );
        let is_relocated = placement(&cluster) != before;
        assert_eq!(is_relocated, tag == "healing.3", "{tag}");
        // Retry on a new worker, as after a restart.
        let retried = cluster
            .healer(0, fast_config())
            .worker()
            .run(task)
            .await
            .unwrap();
        assert_eq!(
            retried == RepairOutcome::Outdated,
            is_relocated,
            "{tag}: {retried:?}"
        );
        assert!(
            cluster.is_fully_redundant(write_id) && placement(&cluster)[0] == catalog::spare(0),
            "{tag}"
        );
    }
}

#[tokio::test]
async fn canceled_request_does_not_delay_later_requests() {
    let healer = TestCluster::new(false).healer(
        5,
        HealingConfig {
            repair_rate: Size(64 << 10),
            ..fast_config()
        },
    );
    let throttle = |bytes| healer.worker().throttle(Urgency::Normal, bytes);
    throttle(32 << 10).await;
    assert!(
        throttle(1 << 30).now_or_never().is_none(),
        "the large request waits and is canceled"
    );
    tokio::time::timeout(crate::support::TEST_TIMEOUT, throttle(1))
        .await
        .expect("the last request waits only for the first");
}
