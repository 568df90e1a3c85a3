//! A [`Store`] on S3 or SFTP.
//!
//! # Invariants
//!
//! - Adding a file does not require permission to delete. On S3, it is a single `PUT` with the MD5
//!   checksum that Object Lock requires. On SFTP, it is a write to a temporary name followed by a
//!   rename.
//! - Credentials come from the same places as in restic: the `AWS_*` environment variables, or the
//!   `ssh` configuration.

use std::{env, io, ops::Range, sync::mpsc, thread, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use opendal::{
    ErrorKind, HttpTransporter, Operator,
    layers::{RetryLayer, TimeoutLayer},
    services::{S3, Sftp},
};
use opendal_http_transport_reqwest::ReqwestTransport;
use rustic_core::Id;
use tokio::runtime::{Builder, Runtime};

use crate::store::{READ_CONCURRENCY, Store, StoredFile};

/// The timeout for an operation that transfers no file content.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a transfer, sufficient for a 100 MiB pack (a restic data file) at 1 Mbit/s.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(900);
/// The number of retries. The delay starts at one second and doubles, for a total of about 30
/// seconds.
const RETRIES_MAX: usize = 5;
/// Each read has its own SSH connection, and OpenSSH starts to drop new ones at ten concurrent logins.
const SFTP_READ_CONCURRENCY: usize = 8;

/// A connection to remote storage. It has its own runtime, so its blocking methods can be called
/// from any thread.
pub struct RemoteStore {
    operator: Operator,
    /// Whether the storage is a file system, which has directories and exposes partially written
    /// files.
    is_file_system: bool,
    runtime: Option<Runtime>,
}

impl RemoteStore {
    pub fn s3(endpoint: &str, bucket: &str, path: &str) -> io::Result<Self> {
        HttpTransporter::install_default(ReqwestTransport::new(http_client(endpoint)?));
        let region = ["AWS_REGION", "AWS_DEFAULT_REGION"]
            .iter()
            .find_map(|name| env::var(name).ok());
        let endpoint_region = endpoint
            .strip_prefix("https://s3.")
            .and_then(|rest| rest.strip_suffix(".amazonaws.com"));
        let region = region.as_deref().or(endpoint_region).unwrap_or("us-east-1");
        let service = S3::default()
            .endpoint(endpoint)
            .bucket(bucket)
            .root(path)
            .region(region);
        Self::new(
            Operator::new(service.checksum_algorithm("md5")).map_err(to_io_error)?,
            false,
        )
    }

    pub fn sftp(destination: &str, path: &str) -> io::Result<Self> {
        Self::new(
            Operator::new(Sftp::default().endpoint(destination).root(path)).map_err(to_io_error)?,
            true,
        )
    }

    fn new(operator: Operator, is_file_system: bool) -> io::Result<Self> {
        let operator = operator
            .layer(
                TimeoutLayer::new()
                    .with_timeout(OPERATION_TIMEOUT)
                    .with_io_timeout(TRANSFER_TIMEOUT),
            )
            .layer(RetryLayer::new().with_max_times(RETRIES_MAX));
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        Ok(Self {
            operator,
            is_file_system,
            runtime: Some(runtime),
        })
    }

    fn block_on<T: Send + 'static, F: Future<Output = opendal::Result<T>> + Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(Operator, String) -> F,
    ) -> io::Result<T> {
        let work = work(self.operator.clone(), path.to_owned());
        let (sender, receiver) = mpsc::channel();
        let runtime = self
            .runtime
            .as_ref()
            .expect("the runtime exists until the store is dropped");
        runtime.spawn(async move { sender.send(work.await).is_ok() });
        receiver
            .recv()
            .map_err(|_| {
                io::Error::other("internal error: the storage client stopped unexpectedly")
            })?
            .map_err(to_io_error)
    }
}

impl Drop for RemoteStore {
    /// Shuts down the runtime, which also terminates the `ssh` processes. A runtime cannot be
    /// dropped inside another runtime, so this uses a separate thread.
    fn drop(&mut self) {
        let runtime = self.runtime.take();
        let _ = thread::spawn(move || drop(runtime)).join();
    }
}

impl Store for RemoteStore {
    fn create_dir(&self, dir: &str) -> io::Result<()> {
        if !self.is_file_system {
            return Ok(());
        }
        self.block_on(&format!("{dir}/"), async |operator, dir| {
            operator.create_dir(&dir).await
        })
    }

    fn list(&self, dir: &str) -> io::Result<Vec<StoredFile>> {
        self.block_on(&format!("{dir}/"), async |operator, dir| {
            let mut entries = operator.lister_with(&dir).recursive(true).await?;
            let mut files = Vec::new();
            while let Some(entry) = entries.try_next().await? {
                let file_metadata = entry.metadata();
                if file_metadata.is_file() {
                    let time = file_metadata
                        .last_modified()
                        .map(|time| time.into_inner().into());
                    files.push(StoredFile {
                        name: entry.name().to_owned(),
                        size_bytes: file_metadata.content_length(),
                        modified: time,
                    });
                }
            }
            Ok(files)
        })
    }

    fn size(&self, path: &str) -> io::Result<Option<u64>> {
        self.block_on(path, async |operator, path| {
            match operator.stat(&path).await {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                other => Ok(Some(other?.content_length())),
            }
        })
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let read = self.block_on(path, async |operator, path| match range {
            Some(range) => operator.read_with(&path).range(range).await,
            None => operator.read(&path).await,
        });
        Ok(read?.to_bytes())
    }

    fn add(&self, path: &str, chunks: Vec<Bytes>) -> io::Result<()> {
        let temp_path = self
            .is_file_system
            .then(|| format!("{path}-draft-{}", Id::random()));
        self.block_on(path, async |operator, path| {
            operator
                .write(temp_path.as_ref().unwrap_or(&path), chunks)
                .await?;
            match temp_path {
                Some(temp_path) => operator.rename(&temp_path, &path).await,
                None => Ok(()),
            }
        })
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.block_on(path, async |operator, path| operator.delete(&path).await)
    }

    fn read_concurrency(&self) -> usize {
        if self.is_file_system {
            SFTP_READ_CONCURRENCY
        } else {
            READ_CONCURRENCY
        }
    }
}

/// Returns a client that trusts the CA certificates of the system. The default client of `opendal`
/// panics if there are none, although a plain HTTP endpoint does not need any.
fn http_client(endpoint: &str) -> io::Result<reqwest::Client> {
    match reqwest::Client::builder().build() {
        Ok(client) => Ok(client),
        Err(_) if endpoint.starts_with("http://") => reqwest::Client::builder()
            .tls_certs_only([])
            .build()
            .map_err(io::Error::other),
        Err(error) => Err(io::Error::other(format!(
            "cannot set up HTTPS: {}; install the ca-certificates package, or set SSL_CERT_FILE to a \
             file that contains the CA certificate of the endpoint",
            std::error::Error::source(&error).unwrap_or(&error)
        ))),
    }
}

/// Converts an error to one line that includes its causes but omits the request headers.
fn to_io_error(error: opendal::Error) -> io::Error {
    let mut text = format!("{}: {}", error.kind(), error.message());
    let mut cause = std::error::Error::source(&error);
    while let Some(source) = cause {
        text = format!("{text}: {source}");
        cause = source.source();
    }
    io::Error::new(io::Error::from(error).kind(), text.replace('\n', " "))
}
