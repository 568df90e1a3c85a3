//! STOW-RS (`SPEC: PS3.18 §10.5`).

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_security::http_auth::generate_token;
use reqwest::{Body, RequestBuilder, StatusCode, header::CONTENT_TYPE};
use tokio::{sync::Notify, time::sleep};

use super::{
    http::{HttpClient, read_body, status_error},
    json,
};
use crate::{
    error::{RemoteError, Status, run_step},
    file::{OutgoingFile, Stored, prepend},
    query::Scope,
};

const OPERATION: &str = "STOW-RS";
const RESPONSE_BYTES_MAX: usize = 256 << 10;

pub(super) async fn run(client: &HttpClient, file: OutgoingFile) -> Result<Stored, RemoteError> {
    let progress = Arc::new(Notify::new());
    let request = client.post(&client.collection_url(&Scope::Studies));
    let request = with_body(request, file, progress.clone());
    let mut exchange = pin!(client.send(OPERATION, request));
    let response = loop {
        tokio::select! {
            response = &mut exchange => break response?,
            () = progress.notified() => {}
            () = sleep(client.timeout) => {
                return Err(RemoteError::timed_out(OPERATION, client.timeout));
            }
        }
    };
    let status = response.status();
    let body = run_step(
        OPERATION,
        client.timeout,
        read_body(response, RESPONSE_BYTES_MAX),
    )
    .await?;
    match body.as_deref().and_then(json::parse_store_response) {
        Some(Err(reason)) => Err(RemoteError::Status {
            operation: OPERATION,
            status: Status::Dimse(reason),
        }),
        _ if !matches!(status, StatusCode::OK | StatusCode::ACCEPTED) => {
            Err(status_error(OPERATION, status))
        }
        Some(Ok(stored)) => Ok(stored),
        // The sign-in page of a proxy also has the status 200.
        None => Err(RemoteError::Protocol {
            operation: OPERATION,
            cause: "the response does not confirm the instance",
        }),
    }
}

/// Adds a multipart body that notifies `progress` whenever a chunk is sent.
fn with_body(request: RequestBuilder, file: OutgoingFile, progress: Arc<Notify>) -> RequestBuilder {
    // The boundary is random, so that the content of an instance cannot add parts.
    let boundary = generate_token();
    let head = format!("--{boundary}\r\nContent-Type: application/dicom\r\n\r\n");
    let end = Bytes::from(format!("\r\n--{boundary}--\r\n"));
    let body = prepend(head.into(), prepend(file.prefix, file.data_set))
        .chain(stream::iter([Ok(end)]))
        .inspect(move |_| progress.notify_one());
    let content_type =
        format!("multipart/related; type=\"application/dicom\"; boundary={boundary}");
    request
        .header(CONTENT_TYPE, content_type)
        .body(Body::wrap_stream(body))
}
