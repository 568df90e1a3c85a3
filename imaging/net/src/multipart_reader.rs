//! Reads a multipart body in bounded memory.
//!
//! `multer` buffers all input that is available, and it buffers the preamble and the headers of a
//! part until it finds their end. This module gives it another chunk only when it cannot continue
//! without one, and fails the request if too much input yields no output.

use std::{
    future::poll_fn,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use multer::Multipart;

/// No further chunk is read after this much input has yielded neither a part nor content.
const UNPRODUCTIVE_BYTES_MAX: usize = 256 << 10;

/// The parts of a request or response body.
pub struct MultipartReader {
    parts: Multipart<'static>,
    demand: Arc<Demand>,
}

/// Controls when `multer` receives input. Only one task uses it.
#[derive(Default)]
struct Demand {
    /// Whether the body may yield one more chunk.
    is_open: AtomicBool,
    /// The bytes that the body has yielded since the last output.
    unproductive_bytes: AtomicUsize,
}

impl Demand {
    /// Polls `multer` through `poll_parser`, and allows one chunk of input at a time until there is
    /// output or the body is pending.
    fn poll<T>(
        &self,
        cx: &mut Context<'_>,
        mut poll_parser: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        loop {
            if let Poll::Ready(output) = poll_parser(cx) {
                self.is_open.store(false, Ordering::Relaxed);
                self.unproductive_bytes.store(0, Ordering::Relaxed);
                return Poll::Ready(output);
            }
            // If the body was already allowed to yield, it is pending and will wake this task.
            if self.is_open.swap(true, Ordering::Relaxed) {
                return Poll::Pending;
            }
        }
    }
}

impl MultipartReader {
    pub fn new(
        body: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
        boundary: String,
    ) -> Self {
        let demand = Arc::new(Demand::default());
        let body_demand = demand.clone();
        let mut body = body.boxed();
        let input = stream::poll_fn(move |cx| {
            if !body_demand.is_open.load(Ordering::Relaxed) {
                return Poll::Pending;
            }
            if body_demand.unproductive_bytes.load(Ordering::Relaxed) > UNPRODUCTIVE_BYTES_MAX {
                let message = "the preamble or the headers of a part exceed 256 KiB";
                return Poll::Ready(Some(Err(io::Error::other(message))));
            }
            let next = ready!(body.poll_next_unpin(cx));
            if let Some(Ok(chunk)) = &next {
                body_demand.is_open.store(false, Ordering::Relaxed);
                body_demand
                    .unproductive_bytes
                    .fetch_add(chunk.len(), Ordering::Relaxed);
            }
            Poll::Ready(next)
        });
        Self {
            parts: Multipart::new(input, boundary),
            demand,
        }
    }

    /// Returns the content of the next part. The previous part must have been dropped.
    ///
    /// # Errors
    ///
    /// Fails if the body is interrupted or malformed.
    pub async fn next_part(
        &mut self,
    ) -> Result<Option<stream::BoxStream<'static, io::Result<Bytes>>>, multer::Error> {
        let demand = self.demand.clone();
        let mut next = pin!(self.parts.next_field());
        let Some(mut field) = poll_fn(|cx| demand.poll(cx, |cx| next.as_mut().poll(cx))).await?
        else {
            return Ok(None);
        };
        let content = stream::poll_fn(move |cx| {
            demand
                .poll(cx, |cx| field.poll_next_unpin(cx))
                .map_err(io::Error::other)
        });
        Ok(Some(content.boxed()))
    }
}

/// Returns the `boundary` parameter of a `Content-Type` header, without any quotes.
pub fn parse_boundary(content_type: &str) -> Option<String> {
    let parameters = content_type
        .split(';')
        .skip(1)
        .filter_map(|part| part.split_once('='));
    let mut boundaries =
        parameters.filter(|(name, _)| name.trim().eq_ignore_ascii_case("boundary"));
    boundaries
        .next()
        .map(|(_, value)| value.trim().trim_matches('"').to_owned())
        .filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;

    #[tokio::test]
    async fn parts_do_not_depend_on_chunk_boundaries() {
        let body = b"--b\r\nA: 1\r\n\r\nfirst\r\n--b\r\nA: 2\r\n\r\nsecond\r\n--b--\r\n";
        for chunk_bytes in [1, 7, body.len()] {
            let chunks = body.chunks(chunk_bytes).map(Bytes::from_static).map(Ok);
            let mut reader = MultipartReader::new(stream::iter(chunks), "b".to_owned());
            let mut contents = Vec::new();
            while let Some(part) = reader.next_part().await.expect("the body is valid") {
                let chunks: Vec<Bytes> = part.try_collect().await.expect("the part is complete");
                contents.push(chunks.concat());
            }
            assert_eq!(contents, [&b"first"[..], b"second"]);
        }
    }

    /// A client sends a preamble, or the headers of a part, without end.
    #[tokio::test]
    async fn endless_preamble_or_headers_are_rejected() {
        for start in ["", "--b\r\nName: "] {
            let filler = stream::repeat(Bytes::from(vec![b'a'; 64 << 10]));
            let body = stream::iter([Bytes::from(start)]).chain(filler).map(Ok);
            let mut reader = MultipartReader::new(body, "b".to_owned());
            assert!(reader.next_part().await.is_err());
        }
    }
}
