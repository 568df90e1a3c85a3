//! Tests of the write and read paths on an in-memory cluster whose volumes are slow, full, missing
//! shards or returning forged data.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{CommittedVersion, Outcome, Rejection},
    ids::{Digest, LayoutVersion, NodeId},
    layout::{Failures, Layout},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use proptest::{prelude::*, sample::Index};

use crate::support::{NODES, ScriptedResponse, TestCluster, content, key, wait_until};

const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough that a busy machine does not miss it.
const DEADLINE: Duration = Duration::from_secs(2);

async fn put(
    coordinator: &Coordinator,
    content: &Bytes,
) -> Result<pacsvault_coordinator::CompletedWrite, RequestError> {
    coordinator
        .put(PutHeader::new(key(1), "application/dicom"), content.clone())
        .await
}

async fn read(coordinator: &Coordinator) -> Result<Bytes, RequestError> {
    coordinator
        .get(GetQuery::whole(key(1)))
        .await?
        .bytes()
        .await
}

fn scripted_error(class: Class, code: ErrorCode) -> ScriptedResponse {
    ScriptedResponse::Error(RequestError::new(class, code, "as scripted"))
}

#[tokio::test]
async fn slow_node_is_suspected_after_hedged_read_completes() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| options.shard_deadline = DEADLINE);
    let content = content(700_000);
    let stored = put(&coordinator, &content).await.expect("is stored");
    let slow_node = stored.committed.commit.stripes[0].placement[0].0[0];
    cluster.state().shard_delays.insert(slow_node, LONG_TIMEOUT);
    cluster.state().shard_requests.clear();
    assert_eq!(read(&coordinator).await.expect("is read"), content);
    assert!(
        cluster.state().shard_requests.len() > 4,
        "an additional shard was requested"
    );
    let suspected = || coordinator.suspects().contains(&NodeId(slow_node.into()));
    assert!(!suspected(), "the read finished before the slow request");
    wait_until("the slow request times out after the read", suspected).await;
}

#[tokio::test]
async fn read_treats_missing_corrupt_or_forged_shards_as_lost() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(700_001);
    put(&coordinator, &content).await.expect("is stored");
    let shard_keys: Vec<_> = cluster.state().shards.keys().copied().collect();
    cluster.state().shards.remove(&shard_keys[0]);
    if let Some((_, data)) = cluster.state().shards.get_mut(&shard_keys[1]) {
        let mut bytes = data.to_vec();
        bytes[70_000] ^= 1;
        *data = bytes.into();
    }
    assert_eq!(
        read(&coordinator).await.expect("four valid shards remain"),
        content
    );
    // This shard has valid data and a valid Merkle proof, but its header claims a longer stripe.
    if let Some((header, _)) = cluster.state().shards.get_mut(&shard_keys[2]) {
        header.stripe_bytes += 4 << 16;
    }
    let error = read(&coordinator)
        .await
        .expect_err("only three valid shards remain");
    assert_eq!(
        (error.class, error.code),
        (Class::Retry, ErrorCode::ShardsMissing),
        "{error}"
    );
}

#[tokio::test]
async fn shard_with_forged_checksums_is_reconstructed() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| options.stripe_bytes = 4 << 20);
    let content = content(2_000_000);
    put(&coordinator, &content).await.expect("is stored");
    if let Some((header, data)) = cluster
        .state()
        .shards
        .values_mut()
        .find(|(header, _)| header.id.shard.0 == 3)
    {
        let mut bytes = data.to_vec();
        bytes[400_000] ^= 1;
        header.chunk_crcs = pacsvault_model::checksum::chunk_crcs(&bytes);
        *data = bytes.into();
    }
    assert!(read(&coordinator).await.expect("five valid shards remain") == content);
    let query = GetQuery {
        offset_bytes: 1_602_000,
        len_bytes: Some(2_000),
        ..GetQuery::whole(key(1))
    };
    let part = coordinator
        .get(query)
        .await
        .expect("is found")
        .bytes()
        .await
        .expect("five valid shards remain");
    assert!(part == content[1_602_000..1_604_000]);
}

#[tokio::test]
async fn rejected_shard_is_placed_on_another_volume() {
    let cluster = TestCluster::new(2, 1);
    let coordinator = cluster.coordinator(|_| {});
    cluster.state().full_nodes.insert(1);
    let content = content(500_000);
    for number in 0..4 {
        let header = PutHeader::new(key(number), "application/dicom");
        let stored = coordinator
            .put(header, content.clone())
            .await
            .expect("other volumes have free space");
        let stripe = &stored.committed.commit.stripes[0];
        assert_eq!(stripe.persisted, 0b111);
        assert!(stripe.placement.iter().all(|volume| volume.0[0] != 1));
    }
}

#[tokio::test]
async fn write_fails_if_too_many_volumes_are_full() {
    let cluster = TestCluster::new(2, 1);
    let content = content(500_000);
    // Two sites are full. Shards in the remaining site survive the loss of a node, but not of the
    // site.
    cluster.state().full_nodes.extend([1, 4, 2, 5]);
    let mut header = PutHeader::new(key(8), "application/dicom");
    header.strict = true;
    let error = cluster
        .coordinator(|_| {})
        .put(header, content.clone())
        .await
        .expect_err("a strict write needs the durability target");
    assert_eq!(
        (error.class, error.code),
        (Class::Retry, ErrorCode::InsufficientRedundancy),
        "{error}"
    );
    cluster.state().full_nodes.extend(1..=NODES);
    let error = put(&cluster.coordinator(|_| {}), &content)
        .await
        .expect_err("all volumes are full");
    assert_eq!(error.code, ErrorCode::InsufficientRedundancy, "{error}");
}

#[tokio::test]
async fn straggler_does_not_delay_write() {
    let cluster = TestCluster::new(2, 4);
    let coordinator = cluster.coordinator(|options| {
        options.straggler_grace = Duration::from_millis(5);
        options.shard_deadline = DEADLINE;
    });
    cluster.state().shard_delays.insert(3, LONG_TIMEOUT);
    let content = content(300_000);
    let stored = put(&coordinator, &content).await.expect("is stored");
    let suspected = || coordinator.suspects().contains(&NodeId(3));
    assert!(!suspected(), "did not wait for the deadline");
    let stripe = &stored.committed.commit.stripes[0];
    let shard_index = stripe
        .placement
        .iter()
        .position(|volume| volume.0[0] == 3)
        .expect("every node has a shard");
    assert_eq!(stripe.persisted, 0b11_1111 & !(1 << shard_index));
    wait_until("the slow request times out after the write", suspected).await;
}

#[tokio::test]
async fn suspect_node_is_probed_at_its_new_address() {
    let cluster = TestCluster::new(2, 4);
    let coordinator = cluster.coordinator(|options| options.layout_age_max = Duration::ZERO);
    cluster.state().shard_delays.insert(3, LONG_TIMEOUT);
    put(&coordinator, &content(1_000)).await.expect("is stored");
    let suspected = || coordinator.suspects().contains(&NodeId(3));
    wait_until("the node is suspected", suspected).await;
    let mut moved = Layout::clone(&cluster.layout);
    moved.version = LayoutVersion(2);
    moved.nodes.get_mut(&NodeId(3)).expect("known").address = "33".to_owned();
    let moved = Arc::new(moved);
    cluster
        .state()
        .partitioned_nodes
        .extend((1..=NODES).map(|node| (node, moved.clone())));
    coordinator
        .layout()
        .await
        .expect("starts a background refresh");
    wait_until("the node responds to a probe", || !suspected()).await;
}

#[tokio::test]
async fn only_success_is_definite_after_unknown_attempt() {
    let rejection = Rejection::InsufficientRedundancy {
        stripe: 0,
        reason: "as scripted".to_owned(),
    };
    let rejected = ScriptedResponse::Outcome(Outcome::Rejected(rejection));
    let timed_out = || scripted_error(Class::Unknown, ErrorCode::Timeout);
    let content = content(1_000);
    for second_response in [
        scripted_error(Class::Reject, ErrorCode::PermissionDenied),
        scripted_error(Class::Bug, ErrorCode::Internal),
        rejected.clone(),
    ] {
        let cluster = TestCluster::new(4, 2);
        cluster
            .state()
            .script
            .extend([timed_out(), second_response]);
        let unknown = put(&cluster.coordinator(|_| {}), &content)
            .await
            .expect_err("the outcome is unknown");
        assert_eq!(
            (unknown.class, unknown.code),
            (Class::Unknown, ErrorCode::UnknownOutcome)
        );
        assert!(unknown.message.contains("as scripted"), "{unknown}");
    }
    let cluster = TestCluster::new(4, 2);
    cluster.state().script.push_back(rejected);
    let definite = put(&cluster.coordinator(|_| {}), &content)
        .await
        .expect_err("is rejected");
    assert_eq!(
        (definite.class, definite.code),
        (Class::Retry, ErrorCode::InsufficientRedundancy)
    );
    cluster.state().script.push_back(timed_out());
    assert!(put(&cluster.coordinator(|_| {}), &content).await.is_ok());
}

#[tokio::test]
async fn retried_write_with_insufficient_durability_is_not_acknowledged() {
    let cluster = TestCluster::new(4, 2);
    let content = content(1_000);
    let coordinator = cluster.coordinator(|_| {});
    let stored = put(&coordinator, &content).await.expect("is stored");
    let script_duplicate_commit = |nodes, lost_shards: u32| {
        let durability = vec![Failures { sites: 0, nodes }];
        let mut committed = Box::new(CommittedVersion {
            durability,
            degraded: true,
            ..stored.committed.clone()
        });
        committed.commit.stripes[0].persisted >>= lost_shards;
        cluster
            .state()
            .script
            .push_back(ScriptedResponse::Outcome(Outcome::Committed {
                version: committed,
                created: false,
            }));
    };
    script_duplicate_commit(0, 0);
    put(&coordinator, &content)
        .await
        .expect("the shards return when the outage ends");
    script_duplicate_commit(0, 2);
    let error = put(&coordinator, &content)
        .await
        .expect_err("the minimum durability is the loss of one node");
    assert_eq!(
        (error.class, error.code),
        (Class::Unknown, ErrorCode::UnknownOutcome),
        "{error}"
    );
    assert!(error.message.contains("required redundancy"), "{error}");
    script_duplicate_commit(1, 1);
    let degraded = put(&coordinator, &content)
        .await
        .expect("the minimum durability is met");
    assert!(degraded.receipt.degraded && !degraded.created);
    script_duplicate_commit(1, 1);
    let mut header = PutHeader::new(key(1), "application/dicom");
    header.strict = true;
    let error = coordinator
        .put(header, content.clone())
        .await
        .expect_err("the durability target is not met");
    assert_eq!(
        (error.class, error.code),
        (Class::Unknown, ErrorCode::UnknownOutcome),
        "{error}"
    );
    assert!(error.message.contains("required redundancy"), "{error}");
}

#[tokio::test]
async fn only_writes_have_unknown_outcome_on_timeout() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    cluster.state().permanent_error = Some(RequestError::new(
        Class::Unknown,
        ErrorCode::Timeout,
        "no quorum",
    ));
    let unavailable = coordinator
        .lookup(&key(1), None, Freshness::Linearizable)
        .await
        .expect_err("no quorum");
    assert_eq!(
        (unavailable.class, unavailable.code),
        (Class::Retry, ErrorCode::Unavailable)
    );
    assert!(unavailable.message.contains("no quorum"), "{unavailable}");
    let unknown = put(&coordinator, &content(10))
        .await
        .expect_err("no quorum");
    assert_eq!(
        (unknown.class, unknown.code),
        (Class::Unknown, ErrorCode::UnknownOutcome)
    );
}

#[tokio::test]
async fn untrusted_certificate_on_all_nodes_fails_immediately() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| options.operation_deadline = LONG_TIMEOUT);
    coordinator.layout().await.expect("the layout is available");
    cluster.state().permanent_error = Some(RequestError::new(
        Class::Retry,
        ErrorCode::UntrustedCertificate,
        "another cluster",
    ));
    let untrusted = coordinator
        .lookup(&key(1), None, Freshness::Linearizable)
        .await
        .expect_err("the certificate is untrusted");
    assert_eq!(
        (untrusted.class, untrusted.code),
        (Class::Reject, ErrorCode::UntrustedCertificate)
    );
    assert_eq!(
        cluster.state().catalog_calls,
        usize::from(NODES),
        "each node is tried once"
    );
    // An unreachable node might have accepted the request, so another round is needed.
    cluster
        .state()
        .script
        .push_back(scripted_error(Class::Retry, ErrorCode::NodeUnreachable));
    let second_error = coordinator
        .lookup(&key(1), None, Freshness::Linearizable)
        .await
        .expect_err("the certificate is untrusted");
    assert_eq!(
        (second_error.code, cluster.state().catalog_calls),
        (ErrorCode::UntrustedCertificate, 3 * usize::from(NODES))
    );
}

#[tokio::test]
async fn size_or_digest_mismatch_stores_nothing() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let content = content(2_500_000);
    for (size, digest, code) in [
        (2_500_001, Digest::of(&content), ErrorCode::SizeMismatch),
        (2_499_999, Digest::of(&content), ErrorCode::SizeMismatch),
        (2_500_000, Digest::of(b"other"), ErrorCode::DigestMismatch),
    ] {
        let mut header = PutHeader::new(key(1), "application/dicom");
        header.declared_size_bytes = Some(size);
        header.declared_digest = Some(digest);
        let error = coordinator
            .put(header, content.clone())
            .await
            .expect_err("is rejected");
        assert_eq!((error.class, error.code), (Class::Reject, code));
    }
    assert!(cluster.state().versions.is_empty());
}

#[tokio::test]
async fn idle_or_abandoned_transfers_do_not_exhaust_memory() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| {
        options.stripe_memory_bytes = 16 << 20;
        options.stripe_bytes = 4 << 20;
    });
    let mut idle = Vec::new();
    for number in 0..40 {
        let mut upload =
            coordinator.begin_put(PutHeader::new(key(100 + number), "application/dicom"));
        upload
            .write(Bytes::from_static(b"D"))
            .await
            .expect("is accepted");
        idle.push(upload);
    }
    let content = content(9_000_000);
    put(&coordinator, &content).await.expect("is not blocked");
    for _ in 0..5 {
        let mut abandoned = coordinator
            .get(GetQuery::whole(key(1)))
            .await
            .expect("begins");
        assert!(abandoned.next().await.expect("a piece").is_ok());
    }
    assert_eq!(read(&coordinator).await.expect("is not blocked"), content);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn any_range_is_readable_with_lost_shards(
        len in 1_usize..2_600_000, from in any::<Index>(), part in any::<Index>(), piece in 1_usize..400_000,
        lost in proptest::collection::btree_set(0_usize..6, 0..=2), declares_size in any::<bool>(),
    ) {
        // Stripes of 1 MiB at k = 4 have shards of four chunks.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        runtime.block_on(async {
            let cluster = TestCluster::new(4, 2);
            let coordinator = cluster.coordinator(|_| {});
            let content = content(len);
            let mut header = PutHeader::new(key(1), "application/dicom");
            header.declared_size_bytes = declares_size.then_some(len as u64);
            let mut upload = coordinator.begin_put(header);
            for start in (0..len).step_by(piece) {
                upload.write(content.slice(start..len.min(start + piece))).await.expect("is accepted");
            }
            upload.finish().await.expect("is stored");
            cluster.state().shards.retain(|(_, id), _| !lost.contains(&usize::from(id.shard.0)));
            let start = from.index(len + 1);
            let count = part.index(len - start + 1);
            let query = GetQuery {
                offset_bytes: start as u64,
                len_bytes: Some(count as u64),
                ..GetQuery::whole(key(1))
            };
            let read = coordinator.get(query).await.expect("begins").bytes().await.expect("reads");
            prop_assert!(read == content.slice(start..start + count));
            Ok(())
        })?;
    }
}
