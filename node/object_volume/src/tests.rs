//! Tests the volume against a bucket in memory. The end-to-end tests use a real S3 server.

use std::{collections::BTreeMap, future::ready, ops::Range, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::object_store::ObjectStoreKey;
use pacsvault_model::{
    ids::{Digest, Incarnation, LogIndex, StripeIndex, WriteId},
    layout::VolumeState,
    limits::{LABEL_BYTES_MAX, STRIPE_BYTES_MAX},
    shard::{ShardHeader, build_headers},
};
use pacsvault_ports::{BoxFuture, peer::ErrorCode};
use pacsvault_runtime::TokioEnv;
use pacsvault_volume::{Error, Purpose, ShardVolume};
use parking_lot::Mutex;

use crate::{
    Failure, FailureKind, ObjectInfo, ObjectStore, ObjectVolume, Options,
    format::{IDENTITY_NAME, shard_name},
    index::Index,
};

const LABEL: &[u8] = b"main/2.25.7";

type Alteration<'a> = &'a (dyn Fn(&mut Vec<u8>) + Sync);
type Objects = BTreeMap<String, Vec<u8>>;
type Response<T> = BoxFuture<'static, Result<T, Failure>>;

#[derive(Default)]
struct Bucket {
    objects: Mutex<Objects>,
    failure: Mutex<Option<FailureKind>>,
}

impl Bucket {
    fn respond<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Objects) -> Result<T, FailureKind>,
    ) -> Response<T> {
        let result = match *self.failure.lock() {
            Some(kind) => Err(kind),
            None => request(&mut self.objects.lock()),
        };
        Box::pin(ready(result.map_err(|kind| Failure::new(kind, "injected"))))
    }
}

fn describe(name: &str, content: &[u8]) -> ObjectInfo {
    ObjectInfo {
        name: name.to_owned(),
        size_bytes: content.len() as u64,
        etag: Digest::of(content).to_string(),
    }
}

impl ObjectStore for Bucket {
    fn put(&self, name: &str, parts: Vec<Bytes>) -> Response<ObjectInfo> {
        self.respond(|objects| {
            objects.insert(name.to_owned(), parts.concat());
            Ok(describe(name, &objects[name]))
        })
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> Response<Bytes> {
        self.respond(|objects| {
            let content = objects.get(name).ok_or(FailureKind::NotFound)?;
            let position = |offset| usize::try_from(offset).expect("a small offset");
            let range = range.map_or(0..content.len(), |range| {
                position(range.start)..position(range.end)
            });
            content
                .get(range)
                .map(Bytes::copy_from_slice)
                .ok_or(FailureKind::TooShort)
        })
    }

    fn head(&self, name: &str) -> Response<ObjectInfo> {
        self.respond(|objects| {
            Ok(describe(
                name,
                objects.get(name).ok_or(FailureKind::NotFound)?,
            ))
        })
    }

    fn list(&self, directory: &str, after: Option<&str>) -> Response<Vec<ObjectInfo>> {
        self.respond(|objects| {
            let following = objects
                .iter()
                .filter(|(name, _)| name.starts_with(directory) && Some(name.as_str()) > after);
            Ok(following
                .take(2)
                .map(|(name, content)| describe(name, content))
                .collect())
        })
    }

    fn delete(&self, name: &str) -> Response<()> {
        self.respond(|objects| {
            objects.remove(name);
            Ok(())
        })
    }
}

fn key(digit: &str) -> ObjectStoreKey {
    ObjectStoreKey::from_text(&digit.repeat(64)).expect("a valid key")
}

fn options() -> Options {
    Options::new("archive".to_owned(), 1 << 30)
}

async fn open(bucket: &Arc<Bucket>, options: Options) -> ObjectVolume {
    let id = ObjectVolume::find_or_create(
        bucket.clone(),
        &key("1"),
        &options,
        Incarnation([1; 16]),
        TokioEnv::current(),
    )
    .await;
    let volume = ObjectVolume::open(
        id.expect("a volume"),
        bucket.clone(),
        key("1"),
        options,
        TokioEnv::current(),
    );
    volume.refresh_index(true).await.expect("a listing");
    volume
}

fn shard(number: u8, size_bytes: u64, label: &[u8]) -> (ShardHeader, Bytes) {
    let data: Bytes = (0..size_bytes)
        .map(|offset| (offset % 251).to_le_bytes()[0] ^ number)
        .collect();
    let code = "1+1".parse().expect("a code");
    let label = Bytes::copy_from_slice(label);
    let (_, mut headers) = build_headers(
        WriteId([number; 16]),
        StripeIndex(0),
        code,
        size_bytes,
        &label,
        &[&data, &data],
    );
    (headers.remove(0), data)
}

async fn store(volume: &ObjectVolume, number: u8, size_bytes: u64) -> (ShardHeader, Bytes) {
    let (header, data) = shard(number, size_bytes, LABEL);
    volume
        .put(header.clone(), data.clone(), Purpose::Client)
        .await
        .expect("an upload");
    (header, data)
}

fn warning_codes(volume: &ObjectVolume) -> Vec<ErrorCode> {
    volume
        .warnings()
        .iter()
        .map(|warning| warning.code)
        .collect()
}

#[tokio::test]
async fn every_range_is_read_from_the_bucket_alone() {
    let bucket = Arc::new(Bucket::default());
    let first = open(&bucket, options()).await;
    let sizes = [1, 65_500, 65_536, 65_537, 200_000];
    for (number, size_bytes) in (0..).zip(sizes) {
        store(&first, number, size_bytes).await;
    }
    bucket.objects.lock().remove(IDENTITY_NAME);
    for (number, size_bytes) in (0..).zip(sizes) {
        let (header, data) = shard(number, size_bytes, LABEL);
        for offset in [0, size_bytes / 2, size_bytes - 1, size_bytes] {
            for length in [0, 1, 70_000, u64::MAX] {
                let second = open(&bucket, options()).await;
                assert_eq!((second.id(), second.status().shards), (first.id(), 5));
                // The second read uses the cached header.
                for _ in 0..2 {
                    let read = second
                        .get(header.id, offset, length, Purpose::Client)
                        .await
                        .expect("a read");
                    assert_eq!(read.header, header);
                    let skipped = data
                        .iter()
                        .skip(usize::try_from(offset).expect("a small offset"));
                    let expected = skipped.take(usize::try_from(length).unwrap_or(usize::MAX));
                    assert!(read.trimmed(offset, length).data.iter().eq(expected));
                }
            }
        }
    }
}

#[tokio::test]
async fn largest_header_is_readable() {
    let volume = open(&Arc::default(), options()).await;
    let (header, data) = shard(1, STRIPE_BYTES_MAX, &[7; LABEL_BYTES_MAX]);
    volume
        .put(header.clone(), data, Purpose::Client)
        .await
        .expect("an upload");
    assert_eq!(volume.header(header.id).await.expect("a header"), header);
}

#[tokio::test]
async fn provider_cannot_read_labels() {
    let bucket = Arc::new(Bucket::default());
    // The data stands for the manifest of a pack, which is not encrypted on disks.
    let (_, data) = store(&open(&bucket, options()).await, 1, 100).await;
    for content in bucket.objects.lock().values() {
        let mut windows = content.windows(LABEL.len());
        assert!(!windows.any(|window| window == LABEL || data.starts_with(window)));
    }
    let result = ObjectVolume::find_or_create(
        bucket,
        &key("2"),
        &options(),
        Incarnation([2; 16]),
        TokioEnv::current(),
    )
    .await;
    assert_eq!(
        result.map_err(|failure| failure.kind),
        Err(FailureKind::Foreign)
    );
}

#[tokio::test]
async fn altered_object_is_reported_as_corrupt_until_it_is_replaced() {
    let bucket = Arc::new(Bucket::default());
    let volume = open(&bucket, options()).await;
    let (other, _) = store(&volume, 2, 100_000).await;
    let other_object = bucket.objects.lock()[&shard_name(other.id)].clone();
    let alterations: [Alteration<'_>; 6] = [
        &|content| content[5] ^= 1,
        &|content| content[100_020] ^= 1,
        &|content| content.truncate(50_000),
        &|content| content.clear(),
        &|content| content.push(0),
        &|content| content.clone_from(&other_object),
    ];
    for alter in alterations {
        let (header, _) = store(&volume, 1, 100_000).await;
        volume.verify(header.id).await.expect("an intact shard");
        alter(
            bucket
                .objects
                .lock()
                .get_mut(&shard_name(header.id))
                .expect("an object"),
        );
        assert_eq!(
            volume.refresh_index(true).await.expect("a listing"),
            [header.id]
        );
        assert!(matches!(
            volume.verify(header.id).await,
            Err(Error::Corrupt { .. })
        ));
    }
}

#[tokio::test]
async fn failed_request_is_a_warning_and_never_damage() {
    for kind in [
        FailureKind::Throttled,
        FailureKind::Unreachable,
        FailureKind::Denied,
        FailureKind::Unsupported,
    ] {
        let bucket = Arc::new(Bucket::default());
        let volume = open(&bucket, options()).await;
        let (header, data) = store(&volume, 1, 100).await;
        *bucket.failure.lock() = Some(kind);
        let errors = [
            volume.verify(header.id).await.err(),
            volume.put(header, data, Purpose::Client).await.err(),
        ];
        assert_eq!(
            errors.map(|error| error.map(|error| error.code())),
            [Some(kind.code()); 2]
        );
        assert_eq!(warning_codes(&volume), [kind.code()]);
    }
}

#[tokio::test]
async fn emptied_bucket_fences_the_volume_instead_of_losing_single_shards() {
    let bucket = Arc::new(Bucket::default());
    let volume = open(&bucket, options()).await;
    let (first, _) = store(&volume, 1, 100).await;
    let (second, _) = store(&volume, 2, 100).await;
    bucket.objects.lock().remove(&shard_name(first.id));
    assert!(matches!(
        volume.verify(first.id).await,
        Err(Error::NotFound { .. })
    ));
    bucket.objects.lock().clear();
    let error = volume.verify(second.id).await.expect_err("no shard");
    assert_eq!(error.code(), ErrorCode::ObjectStoreMissing);
    assert_eq!(volume.status().state, VolumeState::Fenced);
}

#[tokio::test]
async fn budgets_limit_only_background_reads() {
    let limited = Options {
        scrub_egress_bytes_per_day: 0,
        repair_egress_bytes_per_day: 15_000,
        ..options()
    };
    let volume = open(&Arc::default(), limited).await;
    let id = store(&volume, 1, 10_000).await.0.id;
    assert_eq!(
        volume.scrub(id).await.expect_err("no budget").code(),
        ErrorCode::EgressBudget
    );
    assert_eq!(warning_codes(&volume), []);
    volume.verify(id).await.expect("the read-back is free");
    volume.verify(id).await.expect("the budget suffices once");
    assert!(volume.get(id, 0, 10_000, Purpose::Repair).await.is_err());
    assert_eq!(warning_codes(&volume), [ErrorCode::EgressBudget]);
    volume
        .get(id, 0, 10_000, Purpose::Client)
        .await
        .expect("clients are not limited");
}

#[tokio::test]
async fn shard_is_not_accepted_while_its_deletion_may_still_arrive() {
    let bucket = Arc::new(Bucket::default());
    let volume = open(&bucket, options()).await;
    let (header, data) = store(&volume, 1, 100).await;
    *bucket.failure.lock() = Some(FailureKind::Unreachable);
    assert!(volume.delete(vec![header.id], LogIndex(1)).await.is_err());
    *bucket.failure.lock() = None;
    assert_eq!(
        volume
            .delete(vec![header.id], LogIndex(1))
            .await
            .expect("a deletion"),
        1
    );
    let error = volume
        .put(header, data, Purpose::Repair)
        .await
        .expect_err("a rejection");
    assert_eq!(error.code(), ErrorCode::VolumeBusy);
}

#[tokio::test]
async fn stored_shard_keeps_its_data_and_label() {
    let volume = open(&Arc::default(), options()).await;
    let (header, data) = store(&volume, 1, 100).await;
    let (other_header, other_data) = shard(2, 100, LABEL);
    let conflicting = ShardHeader {
        id: header.id,
        ..other_header
    };
    let forged = ShardHeader {
        digest: header.digest,
        ..conflicting.clone()
    };
    for rejected in [conflicting, forged] {
        assert!(
            volume
                .put(rejected, other_data.clone(), Purpose::Client)
                .await
                .is_err()
        );
    }
    let relabeled = shard(1, 100, b"other").0;
    volume
        .put(relabeled, data, Purpose::Client)
        .await
        .expect("a repeated upload");
    assert_eq!(
        volume
            .verify(header.id)
            .await
            .expect("an intact shard")
            .header,
        header
    );
}

#[test]
fn listing_keeps_an_upload_that_it_may_have_missed() {
    let [older, newer] = [1, 2].map(|number| shard(number, 1, LABEL).0.id);
    let mut index = Index::default();
    index.insert(older, &describe("", b"x"), true);
    let requested_at = index.begin_page();
    index.insert(newer, &describe("", b"x"), true);
    index.merge_page(requested_at, None, &BTreeMap::new());
    assert_eq!((index.list(None, 10), index.used_bytes()), (vec![newer], 1));
}
