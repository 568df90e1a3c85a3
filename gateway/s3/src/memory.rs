//! Charges the buffers of S3 requests to the memory budget of their client.
//!
//! `s3s` reads an XML document or a POST form completely before it calls a handler, and it reads a
//! form before it authenticates the request. Only the handlers of uploads read a body as a stream.
//! All bytes that are read before a handler starts are therefore charged as they arrive, and stay
//! charged until the request ends.

use std::{
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use axum::{
    body::{Body, HttpBody},
    extract::Request,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use pacsvault_imaging::upload::CHUNK_OVERHEAD_BYTES;
use pacsvault_net::budget::{self, Exhausted, Reservation};
use pacsvault_ports::peer::RequestError;
use parking_lot::Mutex;
use s3s::{S3Error, S3Result};

use crate::error::IntoS3Result;

/// The memory for the parsed form of an XML element, for each of its tags.
const XML_TAG_MEMORY_BYTES: u64 = 256;
/// The estimate for one page of 1,000 objects or parts, and for the response that lists them.
const PAGE_MEMORY_BYTES: u64 = 7 << 20;

/// The state of the body of one request. It is also an extension of the request.
#[derive(Default)]
pub struct BodyState {
    /// Whether a handler reads the rest of the body as a stream.
    is_streamed: AtomicBool,
    /// The reason why reading failed. `s3s` would report it as an internal error.
    failure: OnceLock<Exhausted>,
    /// The chunks of the XML document that `s3s` has read.
    document: Mutex<Vec<Bytes>>,
}

impl BodyState {
    /// Stops charging for the body. Called when a handler starts. Returns the XML document of the
    /// request, if it has one.
    pub fn begin_streaming(&self) -> Vec<Bytes> {
        self.is_streamed.store(true, Ordering::Relaxed);
        std::mem::take(&mut *self.document.lock())
    }

    /// Returns the error if the body did not fit in the budget.
    pub fn check(&self) -> S3Result<()> {
        self.failure
            .get()
            .map_or(Ok(()), |error| Err(to_s3_error(*error)))
    }
}

pub fn to_s3_error(error: Exhausted) -> S3Error {
    let Err(error) = Err::<std::convert::Infallible, _>(RequestError::from(error)).into_s3();
    error
}

/// Wraps the body of `request`, so that it is charged until [`BodyState::begin_streaming`].
pub fn with_charged_body(mut request: Request, is_form: bool) -> (Request, Arc<BodyState>) {
    let state = Arc::new(BodyState::default());
    request.extensions_mut().insert(state.clone());
    let request = request.map(|body| {
        Body::new(ChargedBody {
            body,
            is_form,
            state: state.clone(),
            memory: Some(Reservation::empty()),
            charging: None,
        })
    });
    (request, state)
}

/// Reserves memory for an operation that handles pages of objects or parts, until its request ends.
pub async fn reserve_for_operation(name: &str) -> S3Result<()> {
    let handles_pages = name.starts_with("list_")
        || matches!(
            name,
            "complete_multipart_upload" | "delete_objects" | "get_object_attributes"
        );
    if handles_pages {
        let memory = budget::reserve(PAGE_MEMORY_BYTES).await;
        memory.map_err(to_s3_error)?.keep_for_request();
    }
    Ok(())
}

struct ChargedBody {
    body: Body,
    is_form: bool,
    state: Arc<BodyState>,
    /// The reservation, unless `charging` is growing it.
    memory: Option<Reservation>,
    /// Returns a chunk once its memory is reserved.
    charging: Option<BoxFuture<'static, Result<(Bytes, Reservation), Exhausted>>>,
}

impl ChargedBody {
    fn memory_bytes(&self, chunk: &[u8]) -> u64 {
        let length = chunk.len() as u64;
        if self.is_form {
            return length + length / 2 + CHUNK_OVERHEAD_BYTES;
        }
        // A document is buffered, joined and then copied into its values.
        let tag_count = chunk.iter().filter(|byte| **byte == b'<').count() as u64;
        3 * length + tag_count * XML_TAG_MEMORY_BYTES + CHUNK_OVERHEAD_BYTES
    }
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        loop {
            if let Some(charging) = &mut self.charging {
                let result = ready!(charging.as_mut().poll(cx));
                self.charging = None;
                return Poll::Ready(Some(match result {
                    Ok((chunk, memory)) => {
                        self.memory = Some(memory);
                        if !self.is_form {
                            self.state.document.lock().push(chunk.clone());
                        }
                        Ok(Frame::data(chunk))
                    }
                    Err(error) => {
                        self.state.failure.get_or_init(|| error);
                        Err(axum::Error::new(error))
                    }
                }));
            }
            let is_streamed = self.state.is_streamed.load(Ordering::Relaxed);
            let chunk = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if !is_streamed => match frame.into_data() {
                    Ok(chunk) => chunk,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                other => return Poll::Ready(other),
            };
            let Some(mut memory) = self.memory.take() else {
                return Poll::Ready(Some(Err(axum::Error::new(Exhausted::Busy))));
            };
            let added_bytes = self.memory_bytes(&chunk);
            self.charging = Some(Box::pin(async move {
                memory.grow_by(added_bytes).await?;
                Ok((chunk, memory))
            }));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.charging.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ChargedBody {
    /// `s3s` drops the body when it has read it, but keeps the content.
    fn drop(&mut self) {
        if let Some(memory) = self.memory.take() {
            memory.keep_for_request();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};

    use super::*;

    /// Returns whether 4 MiB of `<` can be read. As XML, they would have millions of elements.
    async fn can_read_tags(is_streamed: bool) -> bool {
        let chunk = Bytes::from(vec![b'<'; 1 << 20]);
        let chunks = stream::repeat(chunk).take(4).map(Ok::<_, std::io::Error>);
        let (request, state) = with_charged_body(Request::new(Body::from_stream(chunks)), false);
        if is_streamed {
            state.begin_streaming();
        }
        let result = axum::body::to_bytes(request.into_body(), usize::MAX).await;
        assert_eq!(result.is_ok(), state.check().is_ok());
        result.is_ok()
    }

    #[tokio::test]
    async fn buffered_body_is_charged_but_upload_is_not() {
        assert!(!can_read_tags(false).await);
        assert!(can_read_tags(true).await);
    }
}
