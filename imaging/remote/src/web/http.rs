//! The HTTP requests of the DICOMweb client.
//!
//! # Invariants
//!
//! - Credentials are sent only over HTTPS or to the local host.
//! - Errors omit the URL of a request, because its query can identify a patient.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, TryStreamExt};
use pacsvault_ports::file_stream::FileStream;
use pacsvault_runtime::http::{USER_AGENT, cause_chain, is_local};
use reqwest::{
    Client, RequestBuilder, Response, StatusCode, Url,
    header::{ACCEPT, AUTHORIZATION, HeaderValue},
    redirect,
};
use tokio::time::timeout;

use crate::{
    error::{RemoteError, Status},
    query::Scope,
    settings::WebSettings,
};

pub(super) const DICOM_JSON: &str = "application/dicom+json";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Some archives close an idle connection after one second, which would race with its reuse.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct HttpClient {
    /// How long a request may make no progress.
    pub timeout: Duration,
    client: Client,
    /// The base URL without a trailing slash.
    base_url: String,
    authorization_file: Option<PathBuf>,
}

impl HttpClient {
    pub fn new(settings: WebSettings) -> Result<Self, RemoteError> {
        let url = parse_base_url(&settings)?;
        let builder = Client::builder()
            .redirect(redirect::Policy::none())
            .no_proxy()
            .user_agent(USER_AGENT)
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT);
        let builder = match settings.tls.client_config()? {
            Some(config) => builder.tls_backend_preconfigured(Arc::unwrap_or_clone(config)),
            None if url.scheme() == "https" => builder,
            // Unencrypted requests must also work on a host without CA certificates.
            None => builder.tls_certs_only([]),
        };
        let client = builder.build().map_err(|error| {
            RemoteError::Settings(format!(
                "cannot set up HTTPS: {}; specify the CA certificate of the archive",
                describe(error)
            ))
        })?;
        Ok(Self {
            timeout: settings.timeout,
            client,
            base_url: url.as_str().trim_end_matches('/').to_owned(),
            authorization_file: settings.authorization_file,
        })
    }

    /// Returns the URL of the resource that lists the entities in `scope`.
    pub fn collection_url(&self, scope: &Scope) -> String {
        let base = &self.base_url;
        match scope {
            Scope::Studies => format!("{base}/studies"),
            Scope::Series { study_uid } => format!("{base}/studies/{study_uid}/series"),
            Scope::Instances {
                study_uid,
                series_uid,
            } => format!("{base}/studies/{study_uid}/series/{series_uid}/instances"),
        }
    }

    /// Sends a GET request, and waits for the headers of its response.
    pub async fn get(
        &self,
        operation: &'static str,
        url: &str,
        accept: &str,
    ) -> Result<Response, RemoteError> {
        let request = self.client.get(url).header(ACCEPT, accept);
        let result = timeout(self.timeout, self.send(operation, request)).await;
        result.map_err(|_| RemoteError::timed_out(operation, self.timeout))?
    }

    pub fn post(&self, url: &str) -> RequestBuilder {
        self.client.post(url).header(ACCEPT, DICOM_JSON)
    }

    /// Sends a request with the credentials. The caller must limit the time.
    pub async fn send(
        &self,
        operation: &'static str,
        mut request: RequestBuilder,
    ) -> Result<Response, RemoteError> {
        if let Some(path) = &self.authorization_file {
            request = request.header(AUTHORIZATION, read_authorization(path).await?);
        }
        match request.send().await {
            Ok(response) if response.status() == StatusCode::UNAUTHORIZED => {
                Err(RemoteError::Denied { operation })
            }
            Ok(response) => Ok(response),
            Err(error) if error.is_connect() => Err(RemoteError::Connection {
                cause: format!("cannot connect to {}: {}", self.base_url, describe(error)),
            }),
            Err(error) => Err(RemoteError::interrupted(operation, describe(error))),
        }
    }
}

pub(super) fn status_error(operation: &'static str, status: StatusCode) -> RemoteError {
    RemoteError::Status {
        operation,
        status: Status::Http(status.as_u16()),
    }
}

pub(super) fn body_stream(response: Response) -> FileStream {
    response
        .bytes_stream()
        .map_err(|error| io::Error::other(describe(error)))
        .boxed()
}

/// Returns the body of a response, or `None` if it is larger than `bytes_max`.
pub(super) async fn read_body(response: Response, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut chunks = body_stream(response);
    let mut body = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        if body.len() + chunk.len() > bytes_max {
            return Ok(None);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Some(body))
}

fn describe(error: reqwest::Error) -> String {
    cause_chain(&error.without_url())
}

fn parse_base_url(settings: &WebSettings) -> Result<Url, RemoteError> {
    let url = Url::parse(&settings.base_url).ok().filter(|url| {
        matches!(url.scheme(), "http" | "https")
            && url.query().is_none()
            && url.fragment().is_none()
    });
    let url = url.ok_or_else(|| {
        RemoteError::settings("its URL is invalid; use the form https://HOST/PATH")
    })?;
    let is_encrypted = url.scheme() == "https";
    let defect = if !url.username().is_empty() || url.password().is_some() {
        "its URL contains credentials; put them in an authorization file"
    } else if !is_encrypted && settings.tls.ca.is_some() {
        "a CA certificate is specified for an unencrypted URL; use an https:// URL"
    } else if !is_encrypted && settings.authorization_file.is_some() && !is_local(&url) {
        "the credentials would be sent unencrypted; use an https:// URL"
    } else {
        return Ok(url);
    };
    Err(RemoteError::settings(defect))
}

async fn read_authorization(path: &Path) -> Result<HeaderValue, RemoteError> {
    let unusable = |cause: String| {
        RemoteError::Settings(format!(
            "cannot read the credentials in {}: {cause}; the file must contain one line, such as \
             `Bearer TOKEN`",
            path.display()
        ))
    };
    let text = tokio::fs::read_to_string(path)
        .await
        .map_err(|error| unusable(error.to_string()))?;
    let mut value =
        HeaderValue::from_str(text.trim()).map_err(|error| unusable(error.to_string()))?;
    value.set_sensitive(true);
    Ok(value)
}
