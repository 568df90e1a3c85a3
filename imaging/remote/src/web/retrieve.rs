//! WADO-RS (`SPEC: PS3.18 §10.4`).

use std::{io, sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_net::multipart_reader::{MultipartReader, parse_boundary};
use pacsvault_ports::file_stream::FileStream;
use parking_lot::Mutex;
use reqwest::{Response, StatusCode, header::CONTENT_TYPE};

use super::http::{HttpClient, body_stream, status_error};
use crate::{
    error::{RemoteError, Status, run_step},
    file::with_stall_limit,
    retrieval::{IncomingInstance, InstanceSink, RetrieveSummary, Selection, SinkError},
};

const OPERATION: &str = "WADO-RS";
const AS_STORED: &str = "multipart/related; type=\"application/dicom\"; transfer-syntax=*";
const IN_DEFAULT_SYNTAX: &str = "multipart/related; type=\"application/dicom\"";

pub(super) async fn run(
    client: &HttpClient,
    selection: &Selection,
    sink: &dyn InstanceSink,
) -> Result<RetrieveSummary, RemoteError> {
    let (scope, uids) = selection.requests();
    let collection_url = client.collection_url(&scope);
    let mut summary = RetrieveSummary::default();
    for uid in uids {
        let url = format!("{collection_url}/{uid}");
        let mut response = client.get(OPERATION, &url, AS_STORED).await?;
        if response.status() == StatusCode::NOT_ACCEPTABLE {
            response = client.get(OPERATION, &url, IN_DEFAULT_SYNTAX).await?;
        }
        let status = response.status();
        match status {
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => {
                summary.received_count += receive_parts(response, sink, client.timeout).await?;
            }
            // An overloaded archive must not receive the remaining requests.
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                return Err(status_error(OPERATION, status));
            }
            _ => {}
        }
        if status != StatusCode::OK {
            summary.reported_failure = Some(Status::Http(status.as_u16()).to_string());
        }
    }
    Ok(summary)
}

/// Passes each part of a response to the sink, and returns their number.
async fn receive_parts(
    response: Response,
    sink: &dyn InstanceSink,
    time_limit: Duration,
) -> Result<u64, RemoteError> {
    let content_type = response.headers().get(CONTENT_TYPE);
    let boundary = content_type.and_then(|value| parse_boundary(value.to_str().ok()?));
    let boundary = boundary.ok_or(RemoteError::Protocol {
        operation: OPERATION,
        cause: "the response is not a multipart message",
    })?;
    let mut parts = MultipartReader::new(body_stream(response), boundary);
    let mut count = 0;
    while let Some(part) = run_step(OPERATION, time_limit, next_part(&mut parts)).await? {
        count += 1;
        let part = Arc::new(Mutex::new(with_stall_limit(part, time_limit)));
        let instance = IncomingInstance {
            announced: None,
            file: shared_reader(part.clone()),
        };
        if sink.receive(instance).await == Err(SinkError::Stop) {
            return Err(RemoteError::Stopped);
        }
        // The multipart reader cannot skip the rest of a large part that the sink has rejected.
        run_step(OPERATION, time_limit, discard(shared_reader(part))).await?;
    }
    Ok(count)
}

async fn next_part(parts: &mut MultipartReader) -> io::Result<Option<FileStream>> {
    let part = parts.next_part().await.map_err(|_| invalid_body())?;
    Ok(part.map(|part| part.map_err(|_| invalid_body()).boxed()))
}

/// Replaces the errors of the multipart parser, which can quote the response.
fn invalid_body() -> io::Error {
    io::Error::other("the multipart response is incomplete or malformed")
}

fn shared_reader(part: Arc<Mutex<FileStream>>) -> FileStream {
    stream::poll_fn(move |cx| part.lock().poll_next_unpin(cx)).boxed()
}

async fn discard(mut file: FileStream) -> io::Result<()> {
    while file.try_next().await?.is_some() {}
    Ok(())
}
