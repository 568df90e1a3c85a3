//! Tests that paused or slow clients delay only their own transfers.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::try_join_all;
use pacsvault_coordinator::{Coordinator, Download, GetQuery, PutHeader, Upload};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
    peer::{Class, ErrorCode, RequestError},
};
use pacsvault_runtime::TokioEnv;
use parking_lot::Mutex;

use crate::support::{TestCluster, content, key};

/// The time limit for each operation, which allows for a busy machine. The operations normally
/// finish within a few seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(50);

/// Returns a coordinator with memory for about four stripes being read and four being written.
fn low_memory_coordinator(cluster: &Arc<TestCluster>) -> Coordinator {
    cluster.coordinator(|options| options.stripe_memory_bytes = 16 << 20)
}

async fn read_to_end(mut download: Download, mut read: Vec<u8>) -> Result<Bytes, RequestError> {
    while let Some(piece) = download.next().await {
        read.extend_from_slice(&piece?);
    }
    Ok(read.into())
}

#[tokio::test]
async fn paused_readers_resume_after_eviction() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = low_memory_coordinator(&cluster);
    let large = content(5 << 20);
    let other = content(3 << 20);
    coordinator
        .put(PutHeader::new(key(1), "application/dicom"), large.clone())
        .await
        .expect("is stored");
    coordinator
        .put(PutHeader::new(key(2), "application/dicom"), other.clone())
        .await
        .expect("is stored");
    let mut paused = Vec::new();
    // Together, these readers need far more than the memory budget. Later readers therefore wait
    // until earlier ones are evicted, which means that their memory is reclaimed.
    for _ in 0..12 {
        let begin = async {
            let mut download = coordinator.get(GetQuery::whole(key(1))).await?;
            let first = download.next().await.expect("not empty")?;
            Ok::<_, RequestError>((download, first.to_vec()))
        };
        paused.push(
            tokio::time::timeout(TEST_TIMEOUT, begin)
                .await
                .expect("does not hang")
                .expect("begins"),
        );
    }
    let read = async {
        coordinator
            .get(GetQuery::whole(key(2)))
            .await?
            .bytes()
            .await
    };
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, read)
            .await
            .expect("does not hang")
            .expect("is read"),
        other
    );
    for (download, first) in paused {
        let read = tokio::time::timeout(TEST_TIMEOUT, read_to_end(download, first))
            .await
            .expect("does not hang");
        assert!(
            read.expect("resumes") == large,
            "no bytes are repeated or skipped"
        );
    }
}

#[tokio::test]
async fn paused_writers_are_evicted_with_retryable_error() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = low_memory_coordinator(&cluster);
    let mut paused = Vec::new();
    for number in 0..5 {
        let mut upload = coordinator.begin_put(PutHeader::new(key(number), "application/dicom"));
        let first_write =
            tokio::time::timeout(TEST_TIMEOUT, upload.write(content(1_000_000))).await;
        first_write.expect("does not hang").expect("is accepted");
        paused.push(upload);
    }
    let others = async {
        for number in 10..14 {
            let mut upload =
                coordinator.begin_put(PutHeader::new(key(number), "application/dicom"));
            for _ in 0..30 {
                upload.write(content(100_000)).await?;
            }
            upload.finish().await?;
        }
        Ok::<_, RequestError>(())
    };
    tokio::time::timeout(TEST_TIMEOUT, others)
        .await
        .expect("does not hang")
        .expect("are stored");
    let mut evicted_count = 0;
    for mut upload in paused {
        match upload.write(content(10)).await {
            Ok(()) => drop(
                upload
                    .finish()
                    .await
                    .expect("an upload that was not evicted completes"),
            ),
            Err(error) => {
                assert_eq!(
                    (error.class, error.code),
                    (Class::Retry, ErrorCode::UploadStalled),
                    "{error}"
                );
                evicted_count += 1;
            }
        }
    }
    assert!(
        (1..=5).contains(&evicted_count),
        "{evicted_count}: the budget cannot fit all uploads"
    );
}

/// A clock that only the test advances, so that a busy machine cannot cause timeouts.
struct ManualClock {
    env: Arc<TokioEnv>,
    now: Mutex<Duration>,
}

impl ManualClock {
    fn advance(&self, time: Duration) {
        *self.now.lock() += time;
    }
}

impl Env for ManualClock {
    fn now(&self) -> MonoTime {
        MonoTime(*self.now.lock())
    }

    fn wall(&self) -> WallMillis {
        self.env.wall()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.env.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.env.spawn(task);
    }

    fn run_blocking(&self, job: Job) {
        self.env.run_blocking(job);
    }

    fn random(&self) -> u64 {
        self.env.random()
    }
}

#[tokio::test]
async fn slow_but_steady_writers_all_complete() {
    let cluster = TestCluster::new(4, 2);
    let clock = Arc::new(ManualClock {
        env: TokioEnv::current(),
        now: Mutex::default(),
    });
    let coordinator = cluster.coordinator_with_env(clock.clone(), |options| {
        options.stripe_memory_bytes = 16 << 20;
        options.memory_timeout = Duration::from_secs(1);
        options.operation_deadline = Duration::from_secs(3_600);
    });
    let mut uploads = Vec::new();
    for number in 0..12 {
        let mut upload = coordinator.begin_put(PutHeader::new(key(number), "application/dicom"));
        upload
            .write(content(1_000))
            .await
            .expect("memory for the first bytes is available");
        uploads.push(upload);
    }
    // Each writer sends 50 kB at least every 3.6 s, so it is never idle for 5 s. Excluding waits
    // for memory, it fills a stripe in less than a minute. Together, the writers need more than
    // twice the budget.
    let write = async |mut upload: Upload| {
        for _ in 0..60 {
            clock.advance(Duration::from_millis(300));
            tokio::task::yield_now().await;
            upload.write(content(50_000)).await?;
        }
        upload.finish().await
    };
    let stored =
        tokio::time::timeout(TEST_TIMEOUT, try_join_all(uploads.into_iter().map(write))).await;
    assert_eq!(
        stored
            .expect("no upload hangs")
            .expect("no upload is evicted")
            .len(),
        12
    );
}
