//! An [`ObjectStore`] on an S3-compatible service.
//!
//! An upload is one `PUT` with an MD5 checksum, so the provider confirms only the bytes that were
//! sent.

use std::{
    fs,
    ops::Range,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Context;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use opendal::{ErrorKind, HttpTransporter, Metadata, Operator, services::S3};
use opendal_http_transport_reqwest::ReqwestTransport;
use pacsvault_object_volume::{Failure, FailureKind, ObjectInfo, ObjectStore};
use pacsvault_ports::BoxFuture;
use parking_lot::Mutex;

use super::config::ObjectStoreConfig;

/// The number of objects that one listing request returns.
const PAGE_OBJECTS: usize = 1_000;
/// How often the credential files are read again.
const CREDENTIALS_INTERVAL: Duration = Duration::from_secs(2);
/// The longest part of a provider's response that appears in a warning.
const DETAIL_CHARS_MAX: usize = 300;

/// An access key ID and its secret.
type AccessKey = (String, String);

struct Connection {
    operator: Operator,
    access_key: Option<AccessKey>,
    checked_at: Instant,
}

pub(super) struct S3Store {
    config: ObjectStoreConfig,
    connection: Mutex<Option<Connection>>,
}

impl S3Store {
    pub(super) fn new(config: ObjectStoreConfig) -> anyhow::Result<Self> {
        let mut builder = reqwest::Client::builder();
        if config.endpoint.starts_with("http://") {
            builder = builder.tls_certs_only([]);
        }
        let client = builder.build().context(
            "cannot set up HTTPS for object storage; install the ca-certificates package, or set \
             SSL_CERT_FILE to the CA certificate of the endpoint",
        )?;
        HttpTransporter::install_default(ReqwestTransport::new(client));
        Ok(Self {
            config,
            connection: Mutex::default(),
        })
    }

    /// Returns a client with the current content of the credential files.
    fn operator(&self) -> Result<Operator, Failure> {
        let mut connection = self.connection.lock();
        if let Some(current) = connection.as_ref()
            && current.checked_at.elapsed() < CREDENTIALS_INTERVAL
        {
            return Ok(current.operator.clone());
        }
        let access_key = match &self.config.credentials {
            Some(files) => Some((
                read_credential(&files.access_key_id)?,
                read_credential(&files.secret_access_key)?,
            )),
            None => None,
        };
        let operator = match connection
            .take()
            .filter(|current| current.access_key == access_key)
        {
            Some(current) => current.operator,
            None => self.connect(access_key.as_ref())?,
        };
        *connection = Some(Connection {
            operator: operator.clone(),
            access_key,
            checked_at: Instant::now(),
        });
        Ok(operator)
    }

    fn connect(&self, access_key: Option<&AccessKey>) -> Result<Operator, Failure> {
        let config = &self.config;
        let mut service = S3::default()
            .endpoint(&config.endpoint)
            .region(&config.region)
            .bucket(&config.options.bucket)
            .root(&config.prefix)
            .checksum_algorithm("md5");
        if let Some((id, secret)) = access_key {
            service = service
                .access_key_id(id)
                .secret_access_key(secret)
                .disable_config_load()
                .disable_ec2_metadata();
        }
        if let Some(class) = &config.storage_class {
            service = service.default_storage_class(class);
        }
        Operator::new(service)
            .map_err(|error| Failure::new(FailureKind::Unsupported, error.message()))
    }

    fn send<T, F>(
        &self,
        name: &str,
        request: impl FnOnce(Operator, String) -> F,
    ) -> BoxFuture<'static, Result<T, Failure>>
    where
        F: Future<Output = opendal::Result<T>> + Send + 'static,
    {
        let response = self
            .operator()
            .map(|operator| request(operator, name.to_owned()));
        Box::pin(async move { response?.await.map_err(|error| classify(&error)) })
    }
}

impl ObjectStore for S3Store {
    fn put(
        &self,
        name: &str,
        parts: Vec<Bytes>,
    ) -> BoxFuture<'static, Result<ObjectInfo, Failure>> {
        let size_bytes = parts.iter().map(|part| part.len() as u64).sum();
        let upload = self.send(name, async move |operator, name| {
            operator.write(&name, parts).await
        });
        let name = name.to_owned();
        Box::pin(async move {
            let metadata = upload.await?;
            if metadata.version().is_some_and(|version| version != "null") {
                let detail = "the bucket has versioning enabled, so deleted and erased data would remain in it";
                return Err(Failure::new(FailureKind::Unsupported, detail));
            }
            Ok(ObjectInfo {
                size_bytes,
                ..describe(name, &metadata)
            })
        })
    }

    fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        self.send(name, async move |operator, name| {
            let buffer = match range {
                Some(range) => operator.read_with(&name).range(range).await?,
                None => operator.read(&name).await?,
            };
            Ok(buffer.to_bytes())
        })
    }

    fn head(&self, name: &str) -> BoxFuture<'static, Result<ObjectInfo, Failure>> {
        self.send(name, async move |operator, name| {
            let metadata = operator.stat(&name).await?;
            Ok(describe(name, &metadata))
        })
    }

    fn list(
        &self,
        directory: &str,
        after: Option<&str>,
    ) -> BoxFuture<'static, Result<Vec<ObjectInfo>, Failure>> {
        let after = after.map(str::to_owned);
        self.send(directory, async move |operator, directory| {
            let mut listing = operator
                .lister_with(&directory)
                .recursive(true)
                .limit(PAGE_OBJECTS);
            if let Some(after) = &after {
                listing = listing.start_after(after);
            }
            let entries: Vec<opendal::Entry> =
                listing.await?.take(PAGE_OBJECTS).try_collect().await?;
            let files = entries.iter().filter(|entry| entry.metadata().is_file());
            Ok(files
                .map(|entry| describe(entry.path().to_owned(), entry.metadata()))
                .collect())
        })
    }

    fn delete(&self, name: &str) -> BoxFuture<'static, Result<(), Failure>> {
        self.send(name, async move |operator, name| {
            operator.delete(&name).await
        })
    }
}

fn describe(name: String, metadata: &Metadata) -> ObjectInfo {
    ObjectInfo {
        name,
        size_bytes: metadata.content_length(),
        etag: metadata.etag().unwrap_or_default().to_owned(),
    }
}

fn read_credential(path: &Path) -> Result<String, Failure> {
    let denied = |reason: String| {
        Failure::new(
            FailureKind::Denied,
            format!("cannot read {}: {reason}", path.display()),
        )
    };
    let text = fs::read_to_string(path).map_err(|error| denied(error.to_string()))?;
    if text.trim().is_empty() {
        return Err(denied("the file is empty".to_owned()));
    }
    Ok(text.trim().to_owned())
}

fn classify(error: &opendal::Error) -> Failure {
    // OpenDAL exposes the error code of S3 only in its message.
    let field = |name: &str| {
        let (_, rest) = error.message().split_once(&format!("{name}: \""))?;
        rest.split_once('"').map(|(value, _)| value)
    };
    let kind = match (field("code"), error.kind()) {
        (Some("NoSuchBucket"), _) => FailureKind::VolumeMissing,
        (Some("InvalidObjectState" | "InvalidStorageClass" | "NotImplemented"), _) => {
            FailureKind::Unsupported
        }
        (Some("ExpiredToken" | "InvalidToken" | "TokenRefreshRequired"), _)
        | (_, ErrorKind::PermissionDenied) => FailureKind::Denied,
        (Some("SlowDownRead" | "SlowDownWrite"), _) | (_, ErrorKind::RateLimited) => {
            FailureKind::Throttled
        }
        (_, ErrorKind::NotFound) => FailureKind::NotFound,
        (_, ErrorKind::RangeNotSatisfied) => FailureKind::TooShort,
        // The response was complete, but covered less than the requested range.
        _ if error.message() == "reader got too little data" => FailureKind::TooShort,
        _ => FailureKind::Unreachable,
    };
    let mut detail = match field("code") {
        Some(code) => format!("{code}: {}", field("message").unwrap_or_default()),
        None => format!("{}: {}", error.kind(), error.message()),
    };
    let mut cause = std::error::Error::source(error);
    while let Some(source) = cause {
        detail = format!("{detail}: {source}");
        cause = source.source();
    }
    let printable = detail.chars().filter(|character| !character.is_control());
    Failure::new(kind, printable.take(DETAIL_CHARS_MAX).collect::<String>())
}
