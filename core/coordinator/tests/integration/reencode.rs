//! Tests of re-encoding: successful replacements, and failures that leave the version unchanged.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use pacsvault_coordinator::{
    Coordinator, GetQuery, PutHeader, ShardFinding, Throttle, unthrottled,
};
use pacsvault_model::{
    catalog::{CommittedVersion, Outcome, Rejection, command::Attribute},
    ids::ShardIndex,
    layout::profile::Code,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, rejection_to_error};

use crate::support::{ScriptedResponse, TestCluster, content, key, packs::wait_for_every_shard};

/// The content size in bytes, which fills three stripes of at most 1 MiB.
const CONTENT_BYTES: usize = 2_500_000;

/// Runs all steps of a re-encoding on one coordinator.
pub async fn run_steps(
    coordinator: &Coordinator,
    old: &CommittedVersion,
    profile: &str,
    throttle: Throttle<'_>,
) -> Result<Option<CommittedVersion>, RequestError> {
    let reencoder = coordinator.reencoder();
    let profile = profile.parse().expect("a name");
    let Some(replace) = reencoder.write(old, &profile, throttle).await? else {
        return Ok(None);
    };
    reencoder.verify(old, &replace.commit, throttle).await?;
    reencoder.replace(replace).await
}

/// Stores `content` with code 4+2 and a searchable attribute, and returns its record.
async fn store(
    cluster: &TestCluster,
    coordinator: &Coordinator,
    content: &Bytes,
) -> CommittedVersion {
    let mut header = PutHeader::new(key(1), "application/dicom");
    header.attributes = vec![Attribute {
        tag: 0x0010_0020,
        value: "4711".to_owned(),
    }];
    coordinator
        .put(header, content.clone())
        .await
        .expect("is stored");
    cluster.state().versions[0].clone()
}

fn current_record(cluster: &TestCluster) -> CommittedVersion {
    cluster.state().versions[0].clone()
}

#[tokio::test]
async fn reencode_changes_only_the_encoding() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    for size in [CONTENT_BYTES, 1 << 20, 1, 0] {
        cluster.state().versions.clear();
        let content = content(size);
        let old = store(&cluster, &coordinator, &content).await;
        let outcome = run_steps(&coordinator, &old, "hot", &unthrottled)
            .await
            .expect("is re-encoded");
        assert!(outcome.is_some(), "{outcome:?}");
        let new = current_record(&cluster);
        assert_eq!(
            (new.commit.code, new.commit.profile_version),
            (Code::new(2, 4).expect("a code"), 3)
        );
        assert_eq!(
            (new.commit.profile.as_str(), new.version),
            ("hot", old.version)
        );
        assert_ne!(new.commit.write_id, old.commit.write_id);
        assert_eq!(
            (&new.commit.key, new.commit.size_bytes),
            (&old.commit.key, old.commit.size_bytes)
        );
        assert_eq!(
            (new.commit.content_id, &new.commit.media_type),
            (old.commit.content_id, &old.commit.media_type)
        );
        assert_eq!(new.commit.encryption, old.commit.encryption);
        cluster
            .state()
            .shards
            .retain(|(_, id), _| id.write_id != old.commit.write_id);
        let read = coordinator
            .get(GetQuery::whole(key(1)))
            .await
            .expect("begins")
            .bytes()
            .await
            .expect("is read");
        assert!(read == content, "{size} bytes");
        let checks = coordinator.verify(&new).await.expect("is verified");
        assert!(
            checks
                .iter()
                .all(|check| check.finding == ShardFinding::Verified)
        );
    }
}

#[tokio::test]
async fn reencode_skips_concurrently_deleted_or_replaced_version() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect("is re-encoded");
    let first = current_record(&cluster);
    let retried = run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect("returns an outcome");
    assert!(retried.is_none(), "{retried:?}");
    assert_eq!(
        current_record(&cluster),
        first,
        "the first replacement is kept"
    );
    cluster.state().versions.clear();
    let gone = run_steps(&coordinator, &first, "hot", &unthrottled)
        .await
        .expect("returns an outcome");
    assert!(gone.is_none(), "{gone:?}");
    cluster.state().shards.clear();
    let collected = run_steps(&coordinator, &first, "hot", &unthrottled)
        .await
        .expect("returns an outcome");
    assert!(collected.is_none(), "{collected:?}");
}

#[tokio::test]
async fn reencode_below_durability_target_is_not_proposed() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    // The volumes of two sites are full. They can still be read, but the durability target cannot
    // be met.
    cluster.state().full_nodes.extend([1, 4, 2, 5]);
    let calls = cluster.state().catalog_calls;
    let error = run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect_err("only one site is writable");
    assert_eq!(
        (error.class, error.code),
        (Class::Retry, ErrorCode::InsufficientRedundancy),
        "{error}"
    );
    assert_eq!(cluster.state().catalog_calls, calls);
    assert_eq!(current_record(&cluster), old);
    // The coordinator now knows which volumes are full, so a futile retry leaves no orphans on the
    // others.
    let shards = cluster.state().shards.len();
    let retried = run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect_err("only one site is writable");
    assert_eq!(
        (retried.class, retried.code),
        (Class::Retry, ErrorCode::InsufficientRedundancy),
        "{retried}"
    );
    assert_eq!(cluster.state().shards.len(), shards);
}

#[tokio::test]
async fn reencode_fails_on_merkle_root_mismatch() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let mut old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    old.commit.stripes[1].shard_root.0[0] ^= 1;
    let error = run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect_err("a root differs");
    assert_eq!(error.code, ErrorCode::ShardsMissing, "{error:?}");
    assert_eq!(
        current_record(&cluster).commit.write_id,
        old.commit.write_id
    );
}

#[tokio::test]
async fn rejected_reencode_reports_reason() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    let pending = Rejection::UpgradePending {
        needed: 2,
        present: 1,
    };
    cluster
        .state()
        .script
        .push_back(ScriptedResponse::Outcome(Outcome::Rejected(
            pending.clone(),
        )));
    let rejected = run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect_err("is rejected");
    assert_eq!(rejected.code, rejection_to_error(&pending).code);
    assert_eq!(current_record(&cluster), old);
}

#[tokio::test]
async fn throttle_is_charged_for_every_byte() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    let charged_bytes = Arc::new(AtomicU64::new(0));
    let counting_throttle = {
        let charged_bytes = charged_bytes.clone();
        move |bytes| -> pacsvault_ports::BoxFuture<'static, Result<(), RequestError>> {
            charged_bytes.fetch_add(bytes, Ordering::SeqCst);
            Box::pin(async { Ok(()) })
        }
    };
    run_steps(&coordinator, &old, "hot", &counting_throttle)
        .await
        .expect("is re-encoded");
    let stored: u64 = old
        .commit
        .stripes
        .iter()
        .map(|stripe| stripe.stripe_bytes)
        .sum();
    assert_eq!(
        charged_bytes.load(Ordering::SeqCst),
        7 * stored,
        "read once, written threefold, and read back"
    );
}

#[tokio::test]
async fn throttle_error_aborts_reencode() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect("is re-encoded");
    let second = current_record(&cluster);
    let failing_throttle = |_| -> pacsvault_ports::BoxFuture<'static, Result<(), RequestError>> {
        Box::pin(async {
            Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotLeader,
                "no longer the leader",
            ))
        })
    };
    let error = run_steps(&coordinator, &second, "standard", &failing_throttle)
        .await
        .expect_err("the throttle aborts the operation");
    assert_eq!(
        (error.code, current_record(&cluster)),
        (ErrorCode::NotLeader, second)
    );
}

#[tokio::test]
async fn consistent_encoding_of_other_bytes_fails_verification() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let mut old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    let reencoder = coordinator.reencoder();
    let profile = "hot".parse().expect("a name");
    let written = reencoder.write(&old, &profile, &unthrottled).await;
    let new = written.expect("is written").expect("is current").commit;
    old.commit.stripes[0].shard_root.0[0] ^= 1;
    let verified = reencoder.verify(&old, &new, &unthrottled).await;
    let error = verified.expect_err("the original differs");
    assert_eq!(error.code, ErrorCode::RepairFailed, "{error}");
}

#[tokio::test]
async fn reencode_tolerates_lost_shards() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| {});
    let old = store(&cluster, &coordinator, &content(CONTENT_BYTES)).await;
    cluster
        .state()
        .shards
        .retain(|(_, id), _| id.shard > ShardIndex(1));
    let outcome = run_steps(&coordinator, &old, "hot", &unthrottled)
        .await
        .expect("is re-encoded");
    assert!(outcome.is_some(), "{outcome:?}");
}

#[tokio::test]
async fn old_encoding_is_kept_if_verification_fails() {
    // A volume acknowledges a parity shard, and then loses or corrupts it.
    for is_lost in [false, true] {
        let cluster = TestCluster::new(4, 2);
        let coordinator = cluster.coordinator(wait_for_every_shard);
        let old = store(&cluster, &coordinator, &content(100_000)).await;
        let throttle = |bytes| {
            cluster.state().shards.retain(|(_, id), (_, data)| {
                if id.write_id == old.commit.write_id || id.shard != ShardIndex(5) {
                    return true;
                }
                *data = vec![0; data.len()].into();
                !is_lost
            });
            unthrottled(bytes)
        };
        let error = run_steps(&coordinator, &old, "hot", &throttle)
            .await
            .expect_err("the new encoding is damaged");
        assert_eq!(error.code, ErrorCode::RepairFailed, "{error}");
        assert_eq!(current_record(&cluster), old);
    }
}
