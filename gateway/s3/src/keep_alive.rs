//! Keeps the connection of a slow copy or multipart completion active.
//!
//! Clients and proxies time out if a response does not start within about a minute. Like Amazon S3,
//! the gateway therefore sends status 200 and the headers early, then whitespace, and finally the
//! result or an error document.
//!
//! # Invariants
//!
//! A successful response never has a wrong version ID. The early headers contain the ID that the
//! next version of the object will get. If a concurrent write takes that ID, the response ends with
//! an error that clients retry.

use std::{convert::Infallible, time::Duration};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture, stream};
use http::{HeaderMap, HeaderValue, header};
use pacsvault_client::Client;
use pacsvault_model::{
    ids::{ObjectKey, ObjectScope},
    wire::v1,
};
use pacsvault_ports::peer::RequestError;
use s3s::header::{X_AMZ_COPY_SOURCE_VERSION_ID, X_AMZ_SERVER_SIDE_ENCRYPTION, X_AMZ_VERSION_ID};
use tokio::{sync::mpsc, time};

const WHITESPACE_INTERVAL: Duration = Duration::from_secs(1);
/// The attempts to determine the version ID. After the last one, the response is not started early.
const LOOKUP_ATTEMPTS_MAX: usize = 30;
const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RESULT_BYTES_MAX: usize = 64 << 10;
const XML_DECLARATION: &[u8] = br#"<?xml version="1.0" encoding="UTF-8"?>"#;
const RETRY_ERROR: &str = "<Error><Code>InternalError</Code><Message>the object or its bucket was \
                           changed concurrently; retry the request</Message></Error>";

/// An operation whose response may start early.
pub struct SlowOperation {
    /// The object of which the operation creates a version, if any.
    pub target: Option<ObjectKey>,
    pub copy_source_version_id: Option<String>,
}

/// The request extension through which a handler allows an early response.
#[derive(Clone)]
pub struct KeepAlive(mpsc::Sender<SlowOperation>);

/// The server's end of a [`KeepAlive`].
pub struct Responder(mpsc::Receiver<SlowOperation>);

pub fn channel() -> (KeepAlive, Responder) {
    let (sender, receiver) = mpsc::channel(1);
    (KeepAlive(sender), Responder(receiver))
}

impl KeepAlive {
    pub fn allow(&self, operation: SlowOperation) {
        // Sending fails only if the client has disconnected.
        let _ = self.0.try_send(operation);
    }
}

impl Responder {
    /// Returns the result of `response`, or an early response if the handler allows one and is still
    /// running `delay` later.
    pub async fn respond(
        self,
        client: &Client,
        delay: Duration,
        mut response: BoxFuture<'static, Response>,
    ) -> Response {
        let headers = tokio::select! {
            biased;
            finished = &mut response => return finished,
            Some(headers) = self.early_headers(client, delay) => headers,
        };
        early_response(headers, response)
    }

    async fn early_headers(mut self, client: &Client, delay: Duration) -> Option<HeaderMap> {
        let operation = self.0.recv().await?;
        time::sleep(delay).await;
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            if let Ok(headers) = Box::pin(operation.headers(client)).await {
                return Some(headers);
            }
            time::sleep(LOOKUP_RETRY_INTERVAL).await;
        }
        None
    }
}

impl SlowOperation {
    async fn headers(&self, client: &Client) -> Result<HeaderMap, RequestError> {
        let mut headers = HeaderMap::new();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/xml"),
        );
        headers.insert(
            X_AMZ_SERVER_SIDE_ENCRYPTION,
            HeaderValue::from_static("AES256"),
        );
        if let Some(Ok(id)) = self
            .copy_source_version_id
            .as_deref()
            .map(HeaderValue::from_str)
        {
            headers.insert(X_AMZ_COPY_SOURCE_VERSION_ID, id);
        }
        if let Some(key) = &self.target
            && let Some(version) = next_version(client, key).await?
        {
            headers.insert(X_AMZ_VERSION_ID, HeaderValue::from(version));
        }
        Ok(headers)
    }
}

/// Returns the number of the next version of `key`, or `None` if versioning is not enabled.
async fn next_version(client: &Client, key: &ObjectKey) -> Result<Option<u32>, RequestError> {
    let scope = ObjectScope::containing(key);
    let request = v1::ListObjectsRequest {
        scope: scope.to_string(),
        prefix: key
            .object_name()
            .map_or("", |name| name.as_str())
            .to_owned(),
        exact: true,
        ..Default::default()
    };
    let highest_version = client.call(request).await?.highest_version;
    let bucket = client.buckets().get(&scope).await?;
    let is_versioned = bucket.is_some_and(|bucket| bucket.versioning() == v1::Versioning::Enabled);
    Ok(is_versioned.then_some(highest_version.saturating_add(1)))
}

fn early_response(headers: HeaderMap, response: BoxFuture<'static, Response>) -> Response {
    let result = final_document(headers.get(X_AMZ_VERSION_ID).cloned(), response).boxed();
    let rest = stream::unfold(Some(result), |pending| async move {
        let mut result = pending?;
        Some(
            match time::timeout(WHITESPACE_INTERVAL, &mut result).await {
                Ok(document) => (document, None),
                Err(_) => (Bytes::from_static(b" "), Some(result)),
            },
        )
    });
    let chunks = stream::iter([Bytes::from_static(XML_DECLARATION)]).chain(rest.fuse());
    let mut early = Response::new(Body::from_stream(chunks.map(Ok::<_, Infallible>)));
    *early.headers_mut() = headers;
    early
}

/// Returns the document that ends an early response, without its XML declaration.
async fn final_document(
    announced_id: Option<HeaderValue>,
    response: BoxFuture<'static, Response>,
) -> Bytes {
    let (head, body) = response.await.into_parts();
    let has_other_id =
        head.status.is_success() && head.headers.get(X_AMZ_VERSION_ID) != announced_id.as_ref();
    match axum::body::to_bytes(body, RESULT_BYTES_MAX).await {
        Ok(document) if !has_other_id => document.slice_ref(
            document
                .strip_prefix(XML_DECLARATION)
                .unwrap_or(&document[..]),
        ),
        _ => Bytes::from_static(RETRY_ERROR.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;

    use super::*;

    fn version_headers(version: u32) -> HeaderMap {
        HeaderMap::from_iter([(X_AMZ_VERSION_ID, HeaderValue::from(version))])
    }

    fn success(version: u32) -> Response {
        let mut response = Response::new(Body::from([XML_DECLARATION, b"<Result/>"].concat()));
        *response.headers_mut() = version_headers(version);
        response
    }

    #[tokio::test]
    async fn whitespace_is_sent_until_the_operation_ends() {
        let (finish, finished) = oneshot::channel::<()>();
        let response = early_response(version_headers(7), finished.map(|_| success(7)).boxed());
        let mut chunks = response
            .into_body()
            .into_data_stream()
            .map(|chunk| chunk.expect("a chunk"));
        assert_eq!(chunks.next().await.as_deref(), Some(XML_DECLARATION));
        assert_eq!(chunks.next().await, Some(Bytes::from(" ")));
        drop(finish);
        assert_eq!(chunks.next().await, Some(Bytes::from("<Result/>")));
    }

    #[tokio::test]
    async fn wrong_version_id_ends_in_an_error() {
        let document = final_document(Some(HeaderValue::from(7_u32)), async { success(8) }.boxed());
        assert_eq!(document.await, RETRY_ERROR);
    }
}
