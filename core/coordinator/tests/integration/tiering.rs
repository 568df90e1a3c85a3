//! Tests of the cold tier. A version must read the same after a tier change, and the new encoding
//! replaces the old one only after verification.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_coordinator::{
    Coordinator, GetQuery, Packing, PutHeader, ReencodeOutcome,
    compress::{Decompressor, compress, max_content_bytes},
    unthrottled,
};
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{Command, CommitRecord, CommittedVersion},
    encryption::content_bytes,
    ids::ShardIndex,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{ErrorCode, RequestError},
};
use proptest::{collection::vec, prelude::*, sample::Index};

use crate::support::{TestCluster, content, key};

/// A timeout that lets all shards of a write arrive, even on a busy machine.
const SHARD_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns 16-bit pixels that follow a random walk.
fn pixels(len: usize) -> Vec<u8> {
    let mut value = 1_000_u16;
    let step = |noise: &u8| {
        value = value.wrapping_add(u16::from(noise % 16)).wrapping_sub(7);
        value.to_le_bytes()
    };
    content(len / 2 + 1)
        .iter()
        .flat_map(step)
        .take(len)
        .collect()
}

/// Returns three stripes of content with an odd length: pixels, then at least a stripe's worth of
/// noise, then zeros.
fn image() -> Bytes {
    [
        pixels(1_000_000),
        content(1_150_000).to_vec(),
        vec![0; 300_001],
    ]
    .concat()
    .into()
}

fn current_record(cluster: &TestCluster) -> CommittedVersion {
    cluster.state().versions[0].clone()
}

async fn cluster_with_content(content: &Bytes) -> (Arc<TestCluster>, Coordinator) {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| {
        options.shard_deadline = SHARD_TIMEOUT;
        options.straggler_grace = SHARD_TIMEOUT;
    });
    coordinator
        .put(PutHeader::new(key(1), "application/dicom"), content.clone())
        .await
        .unwrap();
    (cluster, coordinator)
}

/// Changes the tier of the stored version and removes the shards of its old encoding.
async fn change_tier(
    cluster: &TestCluster,
    coordinator: &Coordinator,
    profile: &str,
    packing: Packing,
) -> ReencodeOutcome {
    let outcome = coordinator
        .change_tier(
            &current_record(cluster),
            &profile.parse().unwrap(),
            packing,
            &unthrottled,
        )
        .await
        .unwrap();
    let write_id = current_record(cluster).commit.write_id;
    cluster
        .state()
        .shards
        .retain(|(_, id), _| id.write_id == write_id);
    outcome
}

async fn read(
    coordinator: &Coordinator,
    offset_bytes: u64,
    len_bytes: Option<u64>,
) -> Result<Bytes, RequestError> {
    coordinator
        .get(GetQuery {
            offset_bytes,
            len_bytes,
            ..GetQuery::whole(key(1))
        })
        .await?
        .bytes()
        .await
}

fn decompress(blocks: &[u8], piece_bytes: usize, skip: usize) -> Option<Vec<u8>> {
    let mut decompressor = Decompressor::skipping(skip);
    let mut content = Vec::new();
    for piece in blocks.chunks(piece_bytes) {
        decompressor.push(piece);
        while let Some(block) = decompressor.pop().ok()? {
            assert!(block.len() <= 256 << 10);
            content.extend(block);
        }
    }
    Some(content)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn compression_round_trips_from_any_offset(
        parts in vec((0..3_u8, 0..200_000_usize), 0..4), piece_bytes in 1..100_000_usize, skip in any::<Index>(),
    ) {
        let part = |(kind, len)| match kind { 0 => pixels(len), 1 => content(len).to_vec(), _ => vec![7; len] };
        let content: Vec<u8> = parts.into_iter().flat_map(part).collect();
        let blocks = compress(&content);
        let skip = skip.index(content.len() + 1);
        prop_assert!(decompress(&blocks, piece_bytes, skip).as_deref() == Some(&content[skip..]));
    }

    #[test]
    fn corrupt_blocks_never_exceed_block_size(index in any::<Index>(), flip in 1..=u8::MAX) {
        let mut blocks = compress(&[0; 300_000]);
        let index = index.index(blocks.len());
        blocks[index] ^= flip;
        decompress(&blocks, 7, 0);
    }
}

#[test]
fn invalid_blocks_are_rejected() {
    let bomb = zstd::bulk::compress(&vec![0; 64 << 20], 1).unwrap();
    let block = |method: u8, content_bytes: u32| {
        [
            &[method][..],
            &content_bytes.to_be_bytes(),
            &u32::try_from(bomb.len()).unwrap().to_be_bytes(),
            &bomb,
        ]
        .concat()
    };
    for block in [
        block(1, 64 << 20),
        block(1, 256 << 10),
        block(2, 256 << 10),
        block(3, bomb.len().try_into().unwrap()),
    ] {
        assert_eq!(decompress(&block, 1_000, 0), None);
    }
}

#[test]
fn incompressible_content_fits_its_stripe() {
    for capacity_bytes in [100, 262_144, 262_150, 600_000] {
        assert!(
            compress(&content(
                max_content_bytes(capacity_bytes).try_into().unwrap()
            ))
            .len() as u64
                <= capacity_bytes
        );
    }
}

#[tokio::test]
async fn compression_preserves_content_across_tier_changes() {
    let image = image();
    let (cluster, coordinator) = cluster_with_content(&image).await;
    let hot = current_record(&cluster).commit;
    change_tier(&cluster, &coordinator, "hot", Packing::Compressed).await;
    let cold = current_record(&cluster).commit;
    let stored_bytes = |commit: &CommitRecord| {
        commit
            .stripes
            .iter()
            .map(|stripe| stripe.stripe_bytes)
            .sum::<u64>()
    };
    assert!(
        stored_bytes(&cold) < stored_bytes(&hot) * 2 / 3
            && cold
                .stripes
                .iter()
                .all(|stripe| stripe.stripe_bytes <= 1 << 20)
    );
    assert_eq!(
        (
            cold.content_id,
            &cold.encryption.key,
            cold.encryption.write_id
        ),
        (hot.content_id, &hot.encryption.key, hot.write_id)
    );

    let size = image.len() as u64;
    let stripe_content_bytes = cold.encryption.compressed_stripe_bytes.unwrap().get();
    let edges = [
        0,
        1,
        262_143,
        262_144,
        stripe_content_bytes - 1,
        stripe_content_bytes,
        stripe_content_bytes + 262_145,
        2 * stripe_content_bytes,
        size - 1,
        size,
    ];
    for (from, to) in edges
        .iter()
        .enumerate()
        .flat_map(|(index, from)| edges[index..].iter().take(4).map(move |to| (*from, *to)))
    {
        let expected = image.slice(usize::try_from(from).unwrap()..usize::try_from(to).unwrap());
        assert!(
            read(&coordinator, from, Some(to - from)).await.unwrap() == expected,
            "{from}..{to}"
        );
    }
    // Without keys, the variable-length stripes are re-encoded but stay compressed.
    let keyless = cluster.coordinator(|options| options.keys = Keys::none());
    assert!(matches!(
        change_tier(&cluster, &keyless, "hot", Packing::Plain).await,
        ReencodeOutcome::Unchanged
    ));
    change_tier(&cluster, &keyless, "standard", Packing::Plain).await;
    assert_eq!(
        (
            current_record(&cluster).commit.code,
            current_record(&cluster).commit.encryption
        ),
        (hot.code, cold.encryption)
    );
    assert!(read(&coordinator, 0, None).await.unwrap() == image);

    change_tier(&cluster, &coordinator, "standard", Packing::Plain).await;
    let roots = |commit: &CommitRecord| {
        Vec::from_iter(commit.stripes.iter().map(|stripe| stripe.shard_root))
    };
    assert_eq!(
        (
            roots(&current_record(&cluster).commit),
            current_record(&cluster).commit.encryption
        ),
        (roots(&hot), hot.encryption)
    );
}

#[tokio::test]
async fn download_continues_after_packing_changes() {
    let image = Bytes::from(pixels(1_200_000));
    let (cluster, _) = cluster_with_content(&Bytes::new()).await;
    cluster.state().versions.clear();
    // Use many stripes, so that the download cannot prefetch all of them.
    let coordinator = cluster.coordinator(|options| options.stripe_bytes = 100_000);
    coordinator
        .put(PutHeader::new(key(1), "application/dicom"), image.clone())
        .await
        .unwrap();
    for packing in [Packing::Compressed, Packing::Plain] {
        let mut download = coordinator.get(GetQuery::whole(key(1))).await.unwrap();
        let mut received = download.next().await.unwrap().unwrap().to_vec();
        change_tier(&cluster, &coordinator, "standard", packing).await;
        while let Some(piece) = download.next().await {
            received.extend(piece.unwrap());
        }
        assert!(
            received == image && Packing::from_commit(&download.committed().commit) == packing,
            "{packing:?}"
        );
    }
}

#[tokio::test]
async fn compression_is_skipped_if_it_saves_too_little() {
    for content in [
        content(200_000),
        Bytes::new(),
        [content(95_000).to_vec(), vec![0; 5_000]].concat().into(),
    ] {
        let (cluster, coordinator) = cluster_with_content(&content).await;
        let before = cluster.state().shards.len();
        let outcome = coordinator
            .change_tier(
                &current_record(&cluster),
                &"standard".parse().unwrap(),
                Packing::Compressed,
                &unthrottled,
            )
            .await;
        assert!(
            matches!(outcome, Ok(ReencodeOutcome::Unchanged))
                && cluster.state().shards.len() == before,
            "{outcome:?}"
        );
        change_tier(&cluster, &coordinator, "hot", Packing::Compressed).await;
        assert_eq!(
            (
                current_record(&cluster).commit.profile.as_str(),
                Packing::from_commit(&current_record(&cluster).commit)
            ),
            ("hot", Packing::Plain)
        );
    }
}

#[tokio::test]
async fn forged_compression_metadata_fails_decryption() {
    let (cluster, coordinator) = cluster_with_content(&image()).await;
    change_tier(&cluster, &coordinator, "standard", Packing::Compressed).await;
    let forgeries: [fn(&mut CommitRecord); 4] = [
        // This is how a client of the previous release sees the record.
        |commit| commit.encryption.compressed_stripe_bytes = None,
        |commit| {
            commit.encryption.compressed_stripe_bytes = None;
            commit.size_bytes = commit
                .stripes
                .iter()
                .map(|stripe| content_bytes(stripe.stripe_bytes))
                .sum();
        },
        |commit| commit.size_bytes -= 1,
        |commit| {
            commit.encryption.compressed_stripe_bytes = commit
                .encryption
                .compressed_stripe_bytes
                .and_then(|stripe_content_bytes| NonZeroU64::new(stripe_content_bytes.get() - 1));
            commit.size_bytes -= 2;
        },
    ];
    let original = current_record(&cluster);
    for (number, forge) in forgeries.into_iter().enumerate() {
        let mut forged = original.clone();
        forge(&mut forged.commit);
        let near_the_end = forged.commit.size_bytes - 9;
        cluster.state().versions[0] = forged;
        assert_eq!(
            read(&coordinator, near_the_end, None)
                .await
                .unwrap_err()
                .code,
            ErrorCode::DecryptionFailed,
            "forgery {number}"
        );
    }
}

#[tokio::test]
async fn old_encoding_is_kept_if_verification_fails() {
    // A volume acknowledges a parity shard and then corrupts or loses it. In the "loses late" case,
    // all new shards are lost between shard verification and reading the content back.
    for (has_keys, fault) in [
        (true, "corrupts"),
        (false, "corrupts"),
        (true, "loses"),
        (true, "loses late"),
        (false, "loses late"),
    ] {
        let image = Bytes::from(pixels(100_000));
        let (cluster, coordinator) = cluster_with_content(&image).await;
        let keyless = cluster.coordinator(|options| {
            options.keys = Keys::none();
            options.straggler_grace = SHARD_TIMEOUT;
        });
        let reencoder = if has_keys {
            coordinator.clone()
        } else {
            keyless
        };
        let old = current_record(&cluster);
        let faulty_cluster = cluster.clone();
        let is_new = move |write_id| write_id != old.commit.write_id;
        let throttle = move |bytes| -> BoxFuture<'static, Result<(), RequestError>> {
            let mut state = faulty_cluster.state();
            let last = state
                .shards
                .keys()
                .copied()
                .find(|(_, id)| is_new(id.write_id) && id.shard == ShardIndex(5));
            match (last, fault) {
                (Some(last), "corrupts") => {
                    let (_, data) = state.shards.get_mut(&last).unwrap();
                    *data = data.iter().map(|_| 0).collect();
                }
                (Some(last), "loses") => drop(state.shards.remove(&last)),
                (Some(_), _) => state.lose_after_reads = Some(6),
                (None, _) => {}
            }
            unthrottled(bytes)
        };
        let old = current_record(&cluster);
        let error = reencoder
            .change_tier(
                &old,
                &"hot".parse().unwrap(),
                Packing::Compressed,
                &throttle,
            )
            .await
            .unwrap_err();
        assert_eq!(error.code, ErrorCode::ReencodeFailed, "{fault}: {error}");
        assert_eq!(
            error.message.contains("reading the copy"),
            fault == "loses late",
            "{error}"
        );
        assert!(
            !cluster
                .state()
                .proposed
                .iter()
                .any(|command| matches!(command, Command::Replace(_)))
        );
        assert!(
            current_record(&cluster) == old && read(&coordinator, 0, None).await.unwrap() == image
        );
    }
}
