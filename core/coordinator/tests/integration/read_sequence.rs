//! Tests of reading many objects in order with read-ahead.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, Options, ReadSequence};
use pacsvault_ports::env::SharedEnv;

use crate::support::{
    NODES, content,
    packs::{PackedStudy, image, wait_for_every_shard},
    virtual_time::virtual_time_env,
};

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// Returns `count` different objects of 100 kB.
fn slices(count: usize) -> Vec<Bytes> {
    let bytes = content(100_000 + count);
    (0..count)
        .map(|start| bytes.slice(start..start + 100_000))
        .collect()
}

/// Returns a coordinator that is one round trip away from every node.
fn distant_reader(env: &SharedEnv, study: &PackedStudy, memory_bytes: u64) -> Coordinator {
    study.cluster.state().shard_delays = (1..=NODES).map(|node| (node, ROUND_TRIP)).collect();
    study.cluster.coordinator_with_env(env.clone(), |options| {
        wait_for_every_shard(options);
        options.stripe_memory_bytes = memory_bytes;
    })
}

async fn assert_reads(sequence: &mut ReadSequence, contents: &[Bytes]) {
    for content in contents {
        let download = sequence.next().unwrap().unwrap();
        assert!(download.bytes().await.unwrap() == content);
    }
}

#[tokio::test]
async fn sequence_returns_every_object_with_any_memory_budget() {
    let contents = [
        image(700_000),
        Bytes::new(),
        content(1),
        content(9),
        content(400_000),
    ];
    for memory_bytes in [1 << 20, 4 << 20, 512 << 20] {
        let study = PackedStudy::new(&contents, |options| options.stripe_bytes = 300_003).await;
        let reader = distant_reader(&virtual_time_env(), &study, memory_bytes);
        assert_reads(
            &mut ReadSequence::new(&reader, study.originals.clone()),
            &contents,
        )
        .await;
        // After the switch-over, the records of the originals are stale.
        for versions in [study.activate(), study.originals.clone()] {
            let mut sequence = ReadSequence::new(&reader, versions);
            assert_reads(&mut sequence, &contents).await;
            assert!(sequence.next().is_none());
        }
    }
}

#[tokio::test]
async fn neighboring_members_are_fetched_together() {
    let contents = slices(10);
    let study = PackedStudy::new(&contents, |_| {}).await;
    let mut sequence = ReadSequence::new(&study.coordinator, study.activate());
    study.cluster.state().shard_requests.clear();
    assert_reads(&mut sequence, &contents).await;
    assert_eq!(study.cluster.state().shard_requests.len(), 4);
}

#[tokio::test]
async fn corrupt_read_ahead_data_is_reconstructed() {
    let contents = slices(3);
    let study = PackedStudy::new(&contents, |_| {}).await;
    let mut sequence = ReadSequence::new(&study.coordinator, study.activate());
    for ((_, id), (_, data)) in &mut study.cluster.state().shards {
        if id.shard.0 == 0 {
            *data = vec![0; data.len()].into();
        }
    }
    assert_reads(&mut sequence, &contents).await;
}

#[tokio::test]
async fn past_outage_does_not_fail_later_objects() {
    let contents = slices(3);
    let study = PackedStudy::new(&contents, |_| {}).await;
    let env = virtual_time_env();
    let reader = distant_reader(&env, &study, Options::DEFAULT_STRIPE_MEMORY_BYTES);
    let mut sequence = ReadSequence::new(&reader, study.originals.clone());
    study.cluster.state().stopped_nodes.extend(1..=NODES);
    sequence.next().unwrap().unwrap().bytes().await.unwrap_err();
    env.sleep(Duration::from_secs(1)).await;
    study.cluster.state().stopped_nodes.clear();
    assert_reads(&mut sequence, &contents[1..]).await;
}

#[tokio::test]
async fn stalled_sequences_do_not_keep_others_from_reading_ahead() {
    let contents = slices(20);
    let study = PackedStudy::new(&contents, |_| {}).await;
    let env = virtual_time_env();
    let reader = distant_reader(&env, &study, 32 << 20);
    let open = || ReadSequence::new(&reader, study.originals.clone());
    let mut stalled: Vec<ReadSequence> = (0..10).map(|_| open()).collect();
    for sequence in &mut stalled {
        assert_reads(sequence, &contents[..1]).await;
    }
    env.sleep(Duration::from_secs(3)).await;
    let started_at = env.now().0;
    assert_reads(&mut open(), &contents).await;
    assert_eq!(env.now().0, started_at + ROUND_TRIP);
    for sequence in &mut stalled {
        assert_reads(sequence, &contents[1..]).await;
    }
}
