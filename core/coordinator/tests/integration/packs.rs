//! Tests of writing packs and of reading their members.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use futures::stream;
use pacsvault_coordinator::{
    PackFindings, ShardFinding,
    pack::{ExcerptReader, NewMember, Piece},
    unthrottled,
};
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::CommittedVersion, checksum::chunk_crcs, encryption::PackState, ids::Digest,
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use crate::{
    reencode::run_steps,
    support::{
        TestCluster, content, key,
        packs::{PackedStudy, attributes, begin_pack, image, wait_for_every_shard},
    },
};

async fn read(
    study: &PackedStudy,
    member: &CommittedVersion,
    range: Range<usize>,
) -> Result<Bytes, RequestError> {
    let download =
        study
            .coordinator
            .read(member.clone(), range.start as u64, Some(range.len() as u64))?;
    download.bytes().await
}

/// Returns the number of shard requests and of shard bytes since the previous call.
fn take_traffic(study: &PackedStudy) -> (usize, usize) {
    let mut state = study.cluster.state();
    let requests = std::mem::take(&mut state.shard_requests).len();
    (requests, std::mem::take(&mut state.sent_shard_bytes))
}

/// Re-encodes the pack from 4+2 to 2+4 without keys.
async fn reencode(study: &mut PackedStudy) {
    let keyless = study.cluster.coordinator(|options| {
        wait_for_every_shard(options);
        options.keys = Keys::none();
    });
    let replaced = run_steps(&keyless, &study.pack, "hot", &unthrottled).await;
    study.pack = replaced.unwrap().unwrap();
}

#[tokio::test]
async fn every_range_equals_the_original_before_and_after_packing() {
    let contents = [
        image(700_000),
        Bytes::new(),
        content(1),
        content(1 << 20),
        vec![0; 300_001].into(),
    ];
    for stripe_bytes in [100_003, 1 << 20] {
        let study =
            PackedStudy::new(&contents, |options| options.stripe_bytes = stripe_bytes).await;
        study.verify().await.unwrap();
        let members = study
            .manifest
            .members
            .iter()
            .map(|member| member.to_version(&study.pack));
        let versions: Vec<_> = members.chain(study.originals.clone()).collect();
        for (member, content) in versions.iter().zip(contents.iter().cycle()) {
            let size = content.len();
            let edges = [0, 65_535, 65_536, 400_000, size.saturating_sub(1), size];
            for start in edges {
                for end in edges.into_iter().filter(|end| (start..=size).contains(end)) {
                    let bytes = read(&study, member, start..end).await.unwrap();
                    assert!(bytes == content[start..end], "{start}..{end} of {size}");
                }
            }
        }
    }
}

#[tokio::test]
async fn slice_costs_about_its_compressed_size_with_any_site_down() {
    let slice = image(512 << 10);
    for stopped_nodes in [vec![], vec![1, 4], vec![2, 5], vec![3, 6]] {
        let study = PackedStudy::new(&vec![slice.clone(); 8], |options| {
            options.stripe_bytes = 16 << 20
        })
        .await;
        study.cluster.state().stopped_nodes = stopped_nodes.iter().copied().collect();
        for member in study.activate() {
            take_traffic(&study);
            assert!(read(&study, &member, 0..slice.len()).await.unwrap() == slice);
            let (requests, bytes) = take_traffic(&study);
            let extent = member.commit.encryption.extent;
            assert!(requests <= 4 + stopped_nodes.len(), "{requests} requests");
            assert!(
                bytes as u64 <= extent.length + 128 && bytes < slice.len(),
                "{bytes} bytes for {extent:?} without nodes {stopped_nodes:?}"
            );
        }
    }
}

#[tokio::test]
async fn block_table_is_fetched_once_for_all_frames() {
    const FRAME_BYTES: usize = 512 << 10;
    let frames = image(4 << 20);
    let study = PackedStudy::new(std::slice::from_ref(&frames), |options| {
        options.stripe_bytes = 16 << 20
    })
    .await;
    let member = &study.activate()[0];
    for (frame, expected_requests) in [(5, 8), (1, 4), (6, 4)] {
        let range = frame * FRAME_BYTES + 200..(frame + 1) * FRAME_BYTES + 200;
        take_traffic(&study);
        assert!(read(&study, member, range.clone()).await.unwrap() == frames[range]);
        let (requests, bytes) = take_traffic(&study);
        assert_eq!(requests, expected_requests, "frame {frame}");
        assert!(
            bytes <= FRAME_BYTES * 5 / 4,
            "{bytes} bytes for frame {frame}"
        );
    }
}

#[tokio::test]
async fn corrupt_shards_are_bypassed_until_too_few_remain() {
    let contents = [image(300_000), image(500_000), image(300_000)];
    let study = PackedStudy::new(&contents, |_| {}).await;
    let member = &study.activate()[1];
    for shard in 0..3 {
        for (header, data) in study.cluster.state().shards.values_mut() {
            if header.id.shard.0 == shard {
                *data = data.iter().map(|byte| byte ^ 1).collect();
                header.chunk_crcs = chunk_crcs(data);
            }
        }
        for range in [0..contents[1].len(), 250_000..250_010] {
            let result = read(&study, member, range.clone()).await;
            if shard < 2 {
                assert!(result.unwrap() == contents[1][range]);
            } else {
                assert_eq!(result.unwrap_err().code, ErrorCode::ShardsMissing);
            }
        }
    }
}

#[tokio::test]
async fn member_with_forged_extent_is_not_read() {
    let study = PackedStudy::new(&[vec![1; 500].into(), vec![2; 500].into()], |_| {}).await;
    let mut members = study.activate();
    members[0].commit.encryption.extent = members[1].commit.encryption.extent;
    let error = read(&study, &members[0], 0..10).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::DecryptionFailed);
}

#[tokio::test]
async fn forged_stripe_length_cannot_shift_a_read_into_another_member() {
    let contents = [content(5_000), vec![1; 50].into(), vec![2; 50].into()];
    let study = PackedStudy::new(&contents, |options| options.stripe_bytes = 4_000).await;
    let mut member = study.activate().remove(1);
    let offsets = [1, 2].map(|index| study.manifest.members[index].extent.offset);
    member.commit.stripes[0].stripe_bytes -= offsets[1] - offsets[0];
    let error = read(&study, &member, 0..10).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::DecryptionFailed);
}

#[tokio::test]
async fn download_resumes_wherever_its_content_moves() {
    let contents = [content(1_000), image(2_000_000)];
    // The stripes are small, so that the download cannot prefetch all of them.
    let mut study = PackedStudy::new(&contents, |options| options.stripe_bytes = 40_000).await;
    let mut download = study
        .coordinator
        .read(study.originals[1].clone(), 0, None)
        .unwrap();
    let mut received = download.next().await.unwrap().unwrap().to_vec();
    for step in ["pack", "rewrite", "re-encode"] {
        if step == "rewrite" {
            let kept = study.activate().split_off(1);
            study = PackedStudy::from_versions(study.cluster, study.coordinator, kept).await;
        } else if step == "re-encode" {
            reencode(&mut study).await;
            study.originals.clear();
        }
        study.verify().await.expect(step);
        study.activate();
        while download.committed().commit.write_id != study.pack.commit.write_id {
            received.extend_from_slice(&download.next().await.expect(step).expect(step));
        }
    }
    assert_eq!(
        download.committed().digest(),
        Some(Digest::of(&contents[1]))
    );
    received.extend_from_slice(&download.bytes().await.unwrap());
    assert!(received == contents[1]);
}

#[tokio::test]
async fn shards_are_joined_unless_they_must_be_encoded_again() {
    let contents = [image(200_001), image(300_002), image(100_003)];
    let mut study = PackedStudy::new(&contents, |_| {}).await;
    for (step, is_joined) in [("pack", true), ("purge", true), ("change the code", false)] {
        if step == "change the code" {
            reencode(&mut study).await;
        }
        if step != "pack" {
            let kept = study.activate().split_off(1);
            study = PackedStudy::from_versions(study.cluster, study.coordinator, kept).await;
        }
        study.verify().await.expect(step);
        let (_, read_bytes) = take_traffic(&study);
        assert_eq!(read_bytes < 5_000, is_joined, "{step}: {read_bytes} bytes");
        let last = study
            .manifest
            .members
            .last()
            .unwrap()
            .to_version(&study.pack);
        assert!(read(&study, &last, 0..contents[2].len()).await.unwrap() == contents[2]);
        take_traffic(&study);
    }
}

#[tokio::test]
async fn joining_needs_no_request_for_each_member() {
    let mut request_counts = BTreeSet::new();
    for member_count in [2, 20] {
        let study = PackedStudy::new(&vec![image(3_001); member_count], |_| {}).await;
        study.verify().await.unwrap();
        let (requests, _) = take_traffic(&study);
        request_counts.insert(requests - member_count * study.pack.commit.code.total());
    }
    assert_eq!(request_counts.len(), 1, "{request_counts:?}");
}

#[tokio::test]
async fn member_cannot_be_reencoded_alone() {
    let study = PackedStudy::new(&[content(10)], |_| {}).await;
    let member = &study.activate()[0];
    let outcome = run_steps(&study.coordinator, member, "hot", &unthrottled).await;
    assert_eq!(outcome.unwrap_err().code, ErrorCode::InvalidArgument);
}

#[tokio::test]
async fn packing_completes_with_less_memory_than_one_stripe() {
    let mut contents = vec![content(90_000); 20];
    contents[3] = content(9 << 20);
    let study =
        PackedStudy::new(&contents, |options| options.stripe_memory_bytes = 256 << 10).await;
    study.verify().await.unwrap();
}

#[tokio::test]
async fn unreadable_source_is_identified() {
    let study = PackedStudy::new(&[content(10), content(20), content(30)], |_| {}).await;
    let lost = study.originals[1].commit.write_id;
    study
        .cluster
        .state()
        .shards
        .retain(|(_, id), _| id.write_id != lost);
    let mut writer = begin_pack(&study.coordinator).await;
    let failure = writer.add_versions(&study.originals).await.unwrap_err();
    assert!(failure.message.contains(&lost.to_string()), "{failure}");
    assert_eq!(failure.code, ErrorCode::DataUnavailable);
    assert!(!failure.message.contains("1.2.3"), "{failure}");
    assert!(writer.finish().await.is_err());
}

fn new_member(number: u32, content: &[u8]) -> NewMember {
    NewMember {
        key: key(number),
        media_type: "application/dicom".to_owned(),
        attributes: attributes(number),
        declared_digest: Some(Digest::of(content)),
    }
}

#[tokio::test]
async fn new_content_is_written_directly_into_a_pack() {
    let contents = [image(1_300_000), Bytes::new(), content(1 << 20)];
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(wait_for_every_shard);
    let mut writer = begin_pack(&coordinator).await;
    for (number, content) in (1..).zip(&contents) {
        let pieces = content.chunks(70_001).map(Bytes::copy_from_slice).map(Ok);
        writer
            .add_new(new_member(number, content), stream::iter(pieces))
            .await
            .unwrap();
    }
    let study = PackedStudy::from_written(cluster, coordinator, writer.finish().await.unwrap());
    study.verify().await.unwrap();
    for (member, content) in study.activate().iter().zip(contents) {
        assert!(read(&study, member, 0..content.len()).await.unwrap() == content);
    }
}

#[tokio::test]
async fn new_content_must_match_its_declared_digest() {
    let coordinator = TestCluster::new(4, 2).coordinator(wait_for_every_shard);
    let mut writer = begin_pack(&coordinator).await;
    let added = writer
        .add_new(new_member(1, b"other"), stream::iter([Ok(content(5))]))
        .await;
    assert_eq!(added.unwrap_err().code, ErrorCode::DigestMismatch);
}

#[tokio::test]
async fn verifying_all_members_reads_each_shard_once() {
    let contents = vec![image(100_000); 8];
    let study = PackedStudy::new(&contents, |options| options.stripe_bytes = 65_536).await;
    let members = study.activate();
    take_traffic(&study);
    let mut findings = PackFindings::default();
    let mut shards = BTreeSet::new();
    for member in &members {
        let (_, checks) = study
            .coordinator
            .verify_latest(member, &mut findings)
            .await
            .unwrap();
        assert!(checks.len() < 6 * member.commit.stripes.len());
        for check in checks {
            assert_eq!(check.finding, ShardFinding::Verified);
            shards.insert(check.shard_id(member));
        }
    }
    assert_eq!(take_traffic(&study).0, shards.len());
}

#[tokio::test]
async fn excerpt_of_an_image_is_its_header() {
    let file = image(100_000);
    let study = PackedStudy::new(&[content(999), file.clone()], |_| {}).await;
    let pieces = read_excerpt(&study, study.activate().remove(1)).await;
    assert_eq!(pieces[0].bytes, file[..file.len() - 100_000]);
}

#[tokio::test]
async fn large_image_is_stored_as_a_complete_pack() {
    let file = image(9_000_000);
    let study = PackedStudy::new(&[image(5_000_000), file.clone()], |_| {}).await;
    let states = [0, 1].map(|index| study.originals[index].commit.encryption.pack_state);
    assert_eq!(states, [PackState::Loose, PackState::Standalone]);
    let pieces = read_excerpt(&study, study.originals[1].clone()).await;
    assert_eq!(pieces[0].bytes, file[..file.len() - 9_000_000]);
}

#[tokio::test]
async fn excerpt_of_a_new_slide_locates_every_tile() {
    const TILES: usize = 50_000;
    let mut file = vec![0; 128];
    file.extend(b"DICM\x02\0\0\0UL\x04\0\x1e\0\0\0\x02\0\x10\0UI\x16\x001.2.840.10008.1.2.4.50");
    file.extend(b"\xe0\x7f\x10\0OB\0\0\xff\xff\xff\xff\xfe\xff\0\xe0\0\0\0\0");
    for tile in content(100 * TILES).chunks(100) {
        file.extend(b"\xfe\xff\0\xe0\x64\0\0\0");
        file.extend(tile);
    }
    file.extend(b"\xfe\xff\xdd\xe0\0\0\0\0");
    let study = PackedStudy::new(&[file.into()], |_| {}).await;
    let pieces = read_excerpt(&study, study.originals[0].clone()).await;
    assert_eq!(pieces.len(), TILES + 1);
}

async fn read_excerpt(study: &PackedStudy, version: CommittedVersion) -> Vec<Piece> {
    let download = study.coordinator.read(version, 0, None).unwrap();
    let member = download.committed();
    let reader = ExcerptReader::open(&study.coordinator, member)
        .await
        .unwrap()
        .unwrap();
    let group = reader.group_of(member).unwrap();
    let excerpts = group.decode(&reader.read(group).await.unwrap()).unwrap();
    let excerpt = excerpts.last().unwrap();
    assert_eq!(
        excerpt.extent_offset,
        member.commit.encryption.extent.offset
    );
    excerpt.pieces.clone()
}
