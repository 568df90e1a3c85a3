//! Sends requests to a bucket with a timeout and retries, and records their metrics and failures.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use metrics::counter;
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, timeout},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::{
    Failure, FailureKind, ObjectInfo, ObjectStore, Options,
    condition::{Condition, is_transient},
};

const CONCURRENT_REQUESTS_MAX: usize = 64;
const ATTEMPTS_MAX: u32 = 3;
/// The shortest delay before the first retry. It is four times as long for each further retry.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Client {
    store: Arc<dyn ObjectStore>,
    env: SharedEnv,
    bucket: String,
    request_timeout: Duration,
    permits: Semaphore,
    condition: Mutex<Condition>,
}

impl Client {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, env: SharedEnv, options: &Options) -> Self {
        Self {
            store,
            env,
            bucket: options.bucket.clone(),
            request_timeout: options.request_timeout,
            permits: Semaphore::new(CONCURRENT_REQUESTS_MAX),
            condition: Mutex::new(Condition::new(options)),
        }
    }

    pub(crate) fn condition(&self) -> MutexGuard<'_, Condition> {
        self.condition.lock()
    }

    pub(crate) async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<ObjectInfo, Failure> {
        let result = self
            .send("put", ATTEMPTS_MAX, || self.store.put(name, parts.clone()))
            .await;
        match &result {
            Ok(_) => self.condition().upload_failure = None,
            Err(failure) if is_transient(failure.kind) => {}
            Err(failure) => self.condition().upload_failure = Some(failure.clone()),
        }
        let info = result?;
        self.count_bytes("put", info.size_bytes);
        Ok(info)
    }

    pub(crate) async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Bytes, Failure> {
        let bytes = self
            .send("get", ATTEMPTS_MAX, || self.store.get(name, range.clone()))
            .await?;
        self.count_bytes("get", bytes.len() as u64);
        if range.is_some_and(|range| range.end - range.start != bytes.len() as u64) {
            return Err(Failure::new(
                FailureKind::TooShort,
                "the response has the wrong length",
            ));
        }
        Ok(bytes)
    }

    pub(crate) async fn head(&self, name: &str) -> Result<ObjectInfo, Failure> {
        self.send("head", ATTEMPTS_MAX, || self.store.head(name))
            .await
    }

    pub(crate) async fn list(
        &self,
        directory: &str,
        after: Option<&str>,
    ) -> Result<Vec<ObjectInfo>, Failure> {
        self.send("list", ATTEMPTS_MAX, || self.store.list(directory, after))
            .await
    }

    /// Makes only one attempt, so that success shows that no deletion is still on its way.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.send("delete", 1, || self.store.delete(name)).await
    }

    async fn send<T: Send>(
        &self,
        operation: &'static str,
        attempts_max: u32,
        request: impl Fn() -> BoxFuture<'static, Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut attempt = 1;
        loop {
            let limited = async {
                let _permit = self.permits.acquire().await;
                timeout(self.env.as_ref(), self.request_timeout, request()).await
            };
            let result = limited.await.unwrap_or_else(|| {
                let detail = format!("a request timed out after {:?}", self.request_timeout);
                Err(Failure::new(FailureKind::Unreachable, detail))
            });
            let failure = result.as_ref().err().filter(|failure| {
                !matches!(failure.kind, FailureKind::NotFound | FailureKind::TooShort)
            });
            counter!(
                "pacsvault_object_store_requests_total",
                "bucket" => self.bucket.clone(),
                "operation" => operation,
                "result" => failure.map_or("ok", |failure| failure.kind.code().as_str()),
            )
            .increment(1);
            let Some(failure) = failure else {
                return result;
            };
            let is_final = attempt >= attempts_max || !is_transient(failure.kind);
            self.condition()
                .record_failure(failure, is_final, self.env.now().0);
            if is_final {
                return result;
            }
            let delay = RETRY_DELAY * 4_u32.pow(attempt - 1);
            let jitter_percent = u32::try_from(self.env.random() % 100).unwrap_or(0);
            self.env.sleep(delay + delay * jitter_percent / 100).await;
            attempt += 1;
        }
    }

    fn count_bytes(&self, operation: &'static str, bytes: u64) {
        counter!(
            "pacsvault_object_store_bytes_total",
            "bucket" => self.bucket.clone(),
            "operation" => operation,
        )
        .increment(bytes);
    }
}
