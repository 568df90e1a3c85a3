//! Tests of reads while shards are moved, re-encoded or deleted, and of the shard reads that repair
//! uses.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use pacsvault_coordinator::{
    CompletedWrite, Coordinator, Download, GetQuery, PutHeader, ShardFinding, unthrottled,
};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Relocation},
    ids::{Digest, LogIndex, ShardIndex, SiteName, StripeIndex, VolumeId},
    merkle,
    shard::ShardId,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};

use crate::{
    reencode::run_steps,
    support::{TestCluster, content, key},
};

/// The content size in bytes, which fills three stripes of at most 1 MiB.
const CONTENT_BYTES: usize = 2_500_000;

async fn put(coordinator: &Coordinator, number: u32, content: &Bytes) -> CompletedWrite {
    let header = PutHeader::new(key(number), "application/dicom");
    coordinator
        .put(header, content.clone())
        .await
        .expect("is stored")
}

/// Starts a download and returns it with its first piece.
async fn start_download(coordinator: &Coordinator, query: GetQuery) -> (Download, Vec<u8>) {
    let mut download = coordinator.get(query).await.expect("begins");
    let first = download.next().await.expect("not empty").expect("is read");
    (download, first.to_vec())
}

async fn read_to_end(mut download: Download, mut read: Vec<u8>) -> Result<Vec<u8>, RequestError> {
    while let Some(piece) = download.next().await {
        read.extend_from_slice(&piece?);
    }
    Ok(read)
}

#[tokio::test]
async fn download_follows_repeated_shard_moves() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(CONTENT_BYTES);
    put(&coordinator, 1, &content).await;
    let (mut download, mut read) = start_download(&coordinator, GetQuery::whole(key(1))).await;
    for _ in 0..2 {
        cluster.move_shards(&[0, 2, 3, 5]);
        read.extend_from_slice(&download.next().await.expect("more").expect("is read"));
    }
    cluster.move_shards(&[1, 2, 4]);
    assert!(read_to_end(download, read).await.expect("is read") == content);
    // A range within one data shard also follows a move.
    let query = GetQuery {
        offset_bytes: 70_000,
        len_bytes: Some(60_000),
        ..GetQuery::whole(key(1))
    };
    let download = coordinator.get(query).await.expect("begins");
    cluster.move_shards(&[0, 1, 2, 3, 4, 5]);
    assert!(read_to_end(download, Vec::new()).await.expect("is read") == content[70_000..130_000]);
}

#[tokio::test]
async fn damage_report_is_not_mistaken_for_a_move() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    put(&coordinator, 1, &content(1_000)).await;
    cluster.state().shards.clear();
    let download = coordinator
        .get(GetQuery::whole(key(1)))
        .await
        .expect("begins");
    cluster.state().versions[0].commit.stripes[0].persisted &= !1;
    cluster.state().lookups.clear();
    let error = download.bytes().await.expect_err("has no shards");
    assert_eq!(error.code, ErrorCode::ShardsMissing);
    assert_eq!(cluster.state().lookups.len(), 1);
}

#[tokio::test]
async fn read_falls_back_to_former_shard_locations() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(CONTENT_BYTES);
    put(&coordinator, 1, &content).await;
    // Three shards of each stripe were moved and then lost. Their old copies still exist.
    let relocate = |committed: &mut CommittedVersion| {
        for (stripe, index) in committed.commit.stripes.iter_mut().zip(0..) {
            let former =
                [0, 2, 5].map(|shard| (ShardIndex(shard), stripe.placement[usize::from(shard)]));
            former
                .iter()
                .for_each(|(shard, _)| stripe.placement[usize::from(shard.0)] = VolumeId([99; 16]));
            committed.relocations.insert(
                StripeIndex(index),
                Relocation {
                    index: LogIndex(9),
                    former: former.into(),
                },
            );
        }
    };
    relocate(&mut cluster.state().versions[0]);
    let part = GetQuery {
        offset_bytes: 70_000,
        len_bytes: Some(60_000),
        ..GetQuery::whole(key(1))
    };
    for (query, expected) in [
        (GetQuery::whole(key(1)), content.slice(..)),
        (part, content.slice(70_000..130_000)),
    ] {
        assert!(
            coordinator
                .get(query)
                .await
                .expect("begins")
                .bytes()
                .await
                .expect("is read")
                == expected
        );
    }
}

/// Re-encodes key 1 and removes its old shards.
async fn reencode(cluster: &TestCluster, coordinator: &Coordinator, profile: &str) {
    let old = cluster.state().versions[0].clone();
    run_steps(coordinator, &old, profile, &unthrottled)
        .await
        .expect("is re-encoded");
    cluster
        .state()
        .shards
        .retain(|(_, id), _| id.write_id != old.commit.write_id);
}

/// Replaces the record of key 1 with that of key `from`, as a re-encoding would, and removes the
/// old shards.
fn replace(cluster: &TestCluster, from: u32) {
    let mut state = cluster.state();
    let old = state
        .versions
        .iter()
        .position(|committed| committed.commit.key == key(1))
        .expect("the version exists");
    let old = state.versions.remove(old);
    let new = state
        .versions
        .iter_mut()
        .find(|committed| committed.commit.key == key(from))
        .expect("the version exists");
    new.commit.key = key(1);
    state
        .shards
        .retain(|(_, id), _| id.write_id != old.commit.write_id);
}

#[tokio::test]
async fn download_continues_after_reencode() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(CONTENT_BYTES);
    put(&coordinator, 1, &content).await;
    let (download, read) = start_download(&coordinator, GetQuery::whole(key(1))).await;
    reencode(&cluster, &coordinator, "hot").await;
    assert!(
        read_to_end(download, read)
            .await
            .expect("is read, and its digest checked")
            == content
    );
    let query = GetQuery {
        offset_bytes: 1_000_000,
        len_bytes: Some(1_400_000),
        ..GetQuery::whole(key(1))
    };
    let (download, read) = start_download(&coordinator, query).await;
    reencode(&cluster, &coordinator, "standard").await;
    assert!(read_to_end(download, read).await.expect("is read") == content[1_000_000..2_400_000]);
}

#[tokio::test]
async fn download_fails_if_content_changes() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(CONTENT_BYTES);
    put(&coordinator, 1, &content).await;
    put(&coordinator, 2, &content.slice(1..)).await;
    let (download, read) = start_download(&coordinator, GetQuery::whole(key(1))).await;
    replace(&cluster, 2);
    let error = read_to_end(download, read)
        .await
        .expect_err("the content changed");
    assert_eq!(error.class, Class::Bug, "{error}");
}

#[tokio::test]
async fn download_fails_if_too_many_shards_are_lost() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(CONTENT_BYTES);
    put(&coordinator, 1, &content).await;
    let (download, read) = start_download(&coordinator, GetQuery::whole(key(1))).await;
    cluster.state().shards.retain(|(_, id), _| id.shard.0 > 2);
    cluster.state().lookups.clear();
    let lost = read_to_end(download, read)
        .await
        .expect_err("only three shards remain");
    assert_eq!(
        (lost.class, lost.code),
        (Class::Retry, ErrorCode::ShardsMissing),
        "{lost}"
    );
    let lookups: Vec<_> = cluster
        .state()
        .lookups
        .iter()
        .map(|(_, freshness)| *freshness)
        .collect();
    assert_eq!(
        lookups,
        [Freshness::Linearizable],
        "an unchanged record is looked up only once"
    );
}

#[tokio::test]
async fn download_fails_if_version_is_deleted() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(CONTENT_BYTES);
    put(&coordinator, 2, &content).await;
    let (download, read) = start_download(&coordinator, GetQuery::whole(key(2))).await;
    cluster.state().shards.clear();
    cluster.state().versions.clear();
    let deleted = read_to_end(download, read).await.expect_err("deleted");
    assert_eq!(
        (deleted.class, deleted.code),
        (Class::NotFound, ErrorCode::NotFound)
    );
}

#[tokio::test]
async fn verify_uses_current_shard_locations() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(CONTENT_BYTES);
    let stored = put(&coordinator, 1, &content).await;
    cluster.move_shards(&[1, 4]);
    let lost_shard = ShardId {
        write_id: stored.committed.commit.write_id,
        stripe: StripeIndex(1),
        shard: ShardIndex(3),
    };
    cluster
        .state()
        .shards
        .retain(|(_, id), _| *id != lost_shard);
    let current = cluster.state().versions[0].clone();
    let checks = coordinator
        .verify(&stored.committed)
        .await
        .expect("is verified");
    assert_eq!(checks.len(), 18);
    for check in checks {
        let volume =
            current.commit.stripes[check.stripe.0 as usize].placement[usize::from(check.shard.0)];
        assert_eq!(check.volume, volume);
        let is_lost = (check.stripe, check.shard) == (lost_shard.stripe, lost_shard.shard);
        assert_eq!(
            check.finding == ShardFinding::Verified,
            !is_lost,
            "{check:?}"
        );
    }
    // Verification also follows a re-encoding.
    reencode(&cluster, &coordinator, "hot").await;
    let checks = coordinator
        .verify(&stored.committed)
        .await
        .expect("is verified");
    assert_eq!(checks.len(), 18);
    assert!(
        checks
            .iter()
            .all(|check| check.finding == ShardFinding::Verified)
    );
}

/// All senders of a gateway share its coordinator, so the limit of one must not degrade the writes
/// of the others.
#[tokio::test]
async fn rejection_of_one_sender_does_not_exclude_the_volume() {
    let cluster = TestCluster::new(2, 4);
    let coordinator = cluster.coordinator(|_| {});
    cluster.state().over_quota_nodes.insert(1);
    put(&coordinator, 1, &content(1_000)).await;
    cluster.state().over_quota_nodes.clear();
    let committed = put(&coordinator, 2, &content(1_000)).await.committed;
    let placement = &committed.commit.stripes[0].placement;
    assert!(placement.iter().any(|volume| volume.0[0] == 1));
}

#[tokio::test]
async fn shard_read_prefers_local_shards_unless_excluded() {
    let cluster = TestCluster::new(2, 4);
    let site: SiteName = "site-1".parse().expect("a name");
    let coordinator = cluster.coordinator(|options| options.site = Some(site));
    let committed = put(&coordinator, 1, &content(300_000)).await.committed;
    let is_local = |shard: &ShardIndex| {
        committed.commit.stripes[0].placement[usize::from(shard.0)].0[0] % 3 == 1
    };
    let all_shards: BTreeSet<ShardIndex> = (0..6).map(ShardIndex).collect();
    let shard_indexes = |shards: Vec<(pacsvault_model::shard::ShardHeader, Bytes)>| {
        BTreeSet::from_iter(shards.iter().map(|(header, _)| header.id.shard))
    };
    let local_shards: BTreeSet<_> = all_shards
        .iter()
        .filter(|shard| is_local(shard))
        .copied()
        .collect();
    let read = coordinator
        .read_unverified_shards(&committed, StripeIndex(0), &BTreeSet::new())
        .await
        .expect("reads");
    assert!(read.iter().all(|(_, data)| data.len() == 150_066));
    assert_eq!(shard_indexes(read), local_shards, "two shards are local");
    let read = coordinator
        .read_unverified_shards(&committed, StripeIndex(0), &local_shards)
        .await
        .expect("reads");
    assert!(shard_indexes(read).is_disjoint(&local_shards));
    let all_but_one: BTreeSet<_> = all_shards.iter().skip(1).copied().collect();
    let error = coordinator
        .read_unverified_shards(&committed, StripeIndex(0), &all_but_one)
        .await
        .expect_err("only one shard is not excluded");
    assert_eq!(
        (error.class, error.code),
        (Class::Retry, ErrorCode::DataUnavailable),
        "{error}"
    );
    assert_eq!(
        coordinator
            .read_unverified_shards(&committed, StripeIndex(1), &local_shards)
            .await
            .expect_err("the stripe does not exist")
            .code,
        ErrorCode::Internal
    );
}

#[tokio::test]
async fn read_shard_verifies_shard_on_any_volume() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let committed = put(&coordinator, 1, &content(CONTENT_BYTES))
        .await
        .committed;
    let stripe = StripeIndex(1);
    let shard = ShardIndex(5);
    let old_volume = committed.commit.stripes[1].placement[5];
    cluster.move_shards(&[5]);
    let new_volume = cluster.state().versions[0].commit.stripes[1].placement[5];
    let (header, data) = coordinator
        .read_shard(&committed, stripe, shard, new_volume)
        .await
        .expect("the shard exists");
    assert_eq!(Digest::of(&data), header.digest);
    let root = committed.commit.stripes[1].shard_root;
    assert!(merkle::verify(
        root,
        header.digest,
        shard,
        committed.commit.code.total(),
        &header.merkle_path
    ));
    let moved_error = coordinator
        .read_shard(&committed, stripe, shard, old_volume)
        .await
        .expect_err("the shard was moved");
    assert_eq!(moved_error.code, ErrorCode::ShardNotFound);
    let unknown_volume_error = coordinator
        .read_shard(&committed, stripe, shard, VolumeId([99; 16]))
        .await
        .expect_err("the volume is unknown");
    assert_eq!(
        (unknown_volume_error.class, unknown_volume_error.code),
        (Class::NotFound, ErrorCode::UnknownVolume)
    );
    for ((_, id), (_, data)) in &mut cluster.state().shards {
        if id.shard == shard {
            let mut bytes = data.to_vec();
            bytes[1] ^= 1;
            *data = bytes.into();
        }
    }
    let corruption_error = coordinator
        .read_shard(&committed, stripe, shard, new_volume)
        .await
        .expect_err("the shard is corrupt");
    assert_eq!(
        (corruption_error.class, corruption_error.code),
        (Class::Corrupt, ErrorCode::ShardCorrupt)
    );
}

#[tokio::test]
async fn shards_keep_memory_reserved_until_dropped() {
    let cluster = TestCluster::new(4, 2);
    let coordinator =
        Arc::new(cluster.coordinator(|options| options.stripe_memory_bytes = 4 << 20));
    let committed = put(&coordinator, 1, &content(1 << 20)).await.committed;
    let first = coordinator
        .read_unverified_shards(&committed, StripeIndex(0), &BTreeSet::new())
        .await
        .expect("fits");
    let waiting = tokio::spawn({
        let coordinator = coordinator.clone();
        let committed = committed.clone();
        async move {
            coordinator
                .read_unverified_shards(&committed, StripeIndex(0), &BTreeSet::new())
                .await
                .map(|read| read.len())
        }
    });
    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    assert!(
        !waiting.is_finished(),
        "the read budget of 2 MiB fits only one reservation of 1.5 MiB"
    );
    drop(first);
    assert_eq!(waiting.await.expect("ends").expect("reads"), 4);
}
