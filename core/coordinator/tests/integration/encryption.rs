//! Tests that an attacker who can modify the catalog and volumes, but has no keys, cannot make a
//! reader accept forged data.

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_keys::{Keyring, Keys, RootKey};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ClusterId, WallMillis},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::support::{TestCluster, content, key};

/// The content size in bytes, which fills three stripes of at most 1 MiB.
const CONTENT_BYTES: usize = 2_500_000;

async fn read(coordinator: &Coordinator, number: u32) -> Result<Bytes, RequestError> {
    coordinator
        .get(GetQuery::whole(key(number)))
        .await?
        .bytes()
        .await
}

#[tokio::test]
async fn tampered_records_are_rejected() {
    type Change = fn(&mut [CommittedVersion]);
    /// Swaps one field between the first two records.
    fn swap_field<T>(records: &mut [CommittedVersion], part: fn(&mut CommittedVersion) -> &mut T) {
        let (first, second) = records.split_at_mut(1);
        std::mem::swap(part(&mut first[0]), part(&mut second[0]));
    }
    let changes: [(&str, Change); 8] = [
        ("data key", |records| {
            swap_field(records, |record| &mut record.commit.encryption.key)
        }),
        ("details", |records| {
            swap_field(records, |record| &mut record.commit.encryption.details)
        }),
        ("all encryption metadata", |records| {
            swap_field(records, |record| &mut record.commit.encryption)
        }),
        ("name", |records| {
            swap_field(records, |record| &mut record.commit.key)
        }),
        ("content", |records| {
            swap_field(records, |record| &mut record.commit.stripes);
            swap_field(records, |record| &mut record.commit.write_id);
        }),
        ("order of stripes", |records| {
            records[0].commit.stripes.swap(0, 1)
        }),
        ("salts", |records| {
            swap_field(records, |record| &mut record.commit.stripes[0].salt)
        }),
        ("end", |records| {
            records[0].commit.stripes.truncate(2);
            records[0].commit.size_bytes = 2 * 16 * 65_520;
        }),
    ];
    for (case, change) in changes {
        let cluster = TestCluster::new(4, 2);
        let coordinator = cluster.coordinator(|_| {});
        for number in [1, 2] {
            let bytes = content(CONTENT_BYTES).slice(usize::try_from(number).expect("small")..);
            coordinator
                .put(PutHeader::new(key(number), "application/dicom"), bytes)
                .await
                .expect("is stored");
        }
        assert!(read(&coordinator, 1).await.is_ok());
        change(&mut cluster.state().versions);
        let Err(error) = read(&coordinator, 1).await else {
            panic!("{case}: the tampering was not detected")
        };
        // Shard verification detects some changes before decryption does.
        assert!(
            matches!(
                error.code,
                ErrorCode::DecryptionFailed | ErrorCode::ShardsMissing
            ),
            "{case}: {error}"
        );
    }
}

#[tokio::test]
async fn coordinator_without_keys_can_only_verify() {
    let cluster = TestCluster::new(4, 2);
    let with_keys = cluster.coordinator(|_| {});
    let stored = with_keys
        .put(PutHeader::new(key(1), ""), content(CONTENT_BYTES))
        .await
        .expect("is stored")
        .committed;
    let without_keys = cluster.coordinator(|options| options.keys = Keys::none());
    let write_error = without_keys
        .put(PutHeader::new(key(2), ""), content(10))
        .await
        .expect_err("plaintext must not be stored");
    let read_error = read(&without_keys, 1)
        .await
        .expect_err("decryption needs keys");
    for error in [write_error, read_error] {
        assert_eq!(
            (error.class, error.code),
            (Class::Retry, ErrorCode::KeysUnavailable),
            "{error}"
        );
        assert!(error.message.contains("keyring.toml"), "{error}");
    }
    assert_eq!(
        without_keys
            .verify(&stored)
            .await
            .expect("needs no keys")
            .len(),
        18
    );
}

#[tokio::test]
async fn volumes_contain_no_plaintext() {
    let cluster = TestCluster::new(4, 2);
    let needle = b"Zebulon^Wren, test patient";
    let bytes: Bytes = needle.repeat(20_000).into();
    cluster
        .coordinator(|_| {})
        .put(PutHeader::new(key(1), ""), bytes)
        .await
        .expect("is stored");
    for (_, data) in cluster.state().shards.values() {
        assert!(!data.windows(12).any(|part| part == &needle[..12]));
    }
}

#[tokio::test]
async fn rewrap_moves_data_keys_to_new_generation() {
    let cluster = TestCluster::new(4, 2);
    let before_rotation = cluster.coordinator(|_| {});
    for number in [1, 2] {
        before_rotation
            .put(PutHeader::new(key(number), ""), content(CONTENT_BYTES))
            .await
            .expect("is stored");
    }
    let root = RootKey::new([7; 32]);
    let mut keyring = Keyring::initial(ClusterId([1; 16]), &root)
        .with_generations(&root, 2)
        .expect("the root key matches");
    keyring.activated = 2;
    let after_rotation = cluster.coordinator(|options| options.keys = Keys::fixed(keyring.clone()));
    assert_eq!(after_rotation.rewrap().await.expect("is done"), 2);
    assert_eq!(
        after_rotation.rewrap().await.expect("is done"),
        0,
        "a second scan finds nothing"
    );
    assert!(
        read(&after_rotation, 1)
            .await
            .is_ok_and(|read| read == content(CONTENT_BYTES))
    );
    let error = read(&before_rotation, 1)
        .await
        .expect_err("the old keyring lacks the new generation");
    assert!(
        error.code == ErrorCode::KeysUnavailable && error.message.contains("latest keyring.toml"),
        "{error}"
    );
}

/// A receipt for old content needs its own signing time, because the signing certificate may have
/// been issued after the content was stored.
#[tokio::test]
async fn receipt_for_old_content_includes_signing_time() {
    let cluster = TestCluster::new(4, 2);
    let stored = cluster
        .coordinator(|_| {})
        .put(PutHeader::new(key(1), "application/dicom"), content(1))
        .await;
    let receipt = stored.expect("is stored").receipt;
    assert_eq!(receipt.time, WallMillis(1));
    assert!(receipt.signed_at() >= receipt.write_id.time());
}
