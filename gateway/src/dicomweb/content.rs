//! Reads a part of a stored instance, such as a frame, a document or a video, and serves it as a
//! response.
//!
//! # Invariants
//!
//! - The bytes are those of Explicit VR Little Endian: a deflated data set is inflated, and
//!   big-endian words are reversed.
//! - Except in [`Content::read`], memory use does not depend on the length of the content.
//! - A stream fails unless it has delivered every requested byte.

use std::{io, sync::Arc};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::{Buf, Bytes};
use futures::{
    StreamExt, TryStreamExt, future,
    stream::{self, BoxStream},
};
use pacsvault_client::{Client, read::ContentStream};
use pacsvault_dicom::transfer_syntax;
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use super::{
    media::MediaRange,
    multipart::{self, Part},
    response::{HttpError, not_modified},
    state::WebState,
};
use crate::{inflate::Inflater, instance_index::Entry, retrieval, viewers::Buffer};

/// The most bytes that are inflated or reversed at a time.
const STEP_BYTES: usize = 128 << 10;

pub type Chunks = BoxStream<'static, Result<Bytes, RequestError>>;

/// The concatenation of byte ranges of an instance.
pub struct Content {
    file: File,
    /// The offset and length of each range, counted like the offsets of an [`Entry`].
    ranges: Vec<(u64, u64)>,
    /// The size of the words whose bytes are reversed.
    word_bytes: u8,
}

/// How the reads of a file are authorized.
#[derive(Clone)]
pub enum Access {
    /// Each read looks up the instance.
    Lookup,
    /// The request has been authorized and audited. A part of the file may have been read ahead.
    Authorized(Option<Buffer>),
}

#[derive(Clone)]
struct File {
    client: Client,
    version: Arc<CommittedVersion>,
    access: Access,
    /// The offset of the data set, if it is deflated.
    deflated_offset: Option<u64>,
}

impl Content {
    /// Returns the entire file as it is stored.
    pub fn stored_file(state: &WebState, version: &CommittedVersion) -> Self {
        let size_bytes = version.commit.size_bytes;
        Self {
            file: File {
                client: state.gateway.client.clone(),
                version: Arc::new(version.clone()),
                access: Access::Lookup,
                deflated_offset: None,
            },
            ranges: vec![(0, size_bytes)],
            word_bytes: 1,
        }
    }

    /// Returns `ranges` of the data set of an instance.
    pub fn new(
        state: &WebState,
        version: &CommittedVersion,
        entry: &Entry,
        ranges: Vec<(u64, u64)>,
    ) -> Self {
        let mut content = Self::stored_file(state, version);
        content.ranges = ranges;
        if entry.syntax == transfer_syntax::DEFLATED {
            content.file.deflated_offset = Some(entry.data_offset);
        }
        content
    }

    pub fn with_access(mut self, access: Access) -> Self {
        self.file.access = access;
        self
    }

    /// Declares that the content consists of big-endian words of `word_bytes`.
    pub fn with_word_bytes(mut self, word_bytes: u8) -> Self {
        self.word_bytes = word_bytes.max(1);
        self
    }

    pub fn length(&self) -> u64 {
        let lengths = self.ranges.iter().map(|(_, length)| *length);
        lengths.fold(0, u64::saturating_add)
    }

    /// Streams the entire content.
    pub async fn open(&self) -> Result<Chunks, RequestError> {
        self.open_range(0, self.length()).await
    }

    /// Reads `length` bytes at `offset` into memory, and returns them with their reservation.
    pub async fn read(
        &self,
        offset: u64,
        length: u64,
    ) -> Result<(Bytes, Reservation), RequestError> {
        let memory = budget::reserve(length).await?;
        let mut chunks = self.open_range(offset, length).await?;
        let first = chunks.try_next().await?.unwrap_or_default();
        // A buffer that was read ahead has its own reservation, so a part of it need not be copied.
        if first.len() as u64 == length && matches!(self.file.access, Access::Authorized(Some(_))) {
            return Ok((first, memory));
        }
        let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
        bytes.extend_from_slice(&first);
        while let Some(chunk) = chunks.try_next().await? {
            bytes.extend_from_slice(&chunk);
        }
        Ok((bytes.into(), memory))
    }

    /// Returns the content as `media_type`: in a multipart response if `media` names one, and
    /// otherwise as a single part. `location` is the URL of the content.
    pub async fn respond(
        &self,
        headers: &HeaderMap,
        media: &MediaRange,
        media_type: &str,
        location: String,
    ) -> Result<Response, HttpError> {
        if !media.requires_multipart() {
            return self.single_part_response(headers, media_type).await;
        }
        let part = Part {
            content_type: media_type.to_owned(),
            location,
            content: self.open().await?.map_err(io::Error::other).boxed(),
        };
        let part_type = media_type.split(';').next().unwrap_or_default();
        Ok(multipart::response(part_type, stream::iter([Ok(part)])))
    }

    /// Returns the content as a response that honors the `If-None-Match` and `Range` headers.
    pub async fn single_part_response(
        &self,
        headers: &HeaderMap,
        content_type: &str,
    ) -> Result<Response, HttpError> {
        let etag = format!("\"{}\"", self.file.version.commit.content_id);
        if let Some(response) = not_modified(headers, &etag) {
            return Ok(response);
        }
        let length = self.length();
        // A range of an earlier version must not be continued with the bytes of this one.
        let if_range = headers.get(header::IF_RANGE);
        let requested_range = parse_range(headers, length)
            .filter(|_| if_range.is_none_or(|if_range| *if_range == etag))
            .transpose()?;
        let (start, count) = requested_range.unwrap_or((0, length));
        let chunks = self.open_range(start, count).await?;
        let headers = [
            (header::CONTENT_TYPE, content_type.to_owned()),
            (header::CONTENT_LENGTH, count.to_string()),
            (header::ACCEPT_RANGES, "bytes".to_owned()),
            (header::ETAG, etag),
        ];
        let body = Body::from_stream(chunks.map_err(io::Error::other));
        let mut response = (headers, body).into_response();
        if requested_range.is_some() {
            let text = format!("bytes {start}-{}/{length}", start + count - 1);
            if let Ok(value) = HeaderValue::from_str(&text) {
                response.headers_mut().insert(header::CONTENT_RANGE, value);
            }
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response)
    }

    /// Streams `length` bytes at `offset` in the content. The first range is opened immediately, so
    /// that a failure can be reported as an HTTP status.
    async fn open_range(&self, offset: u64, length: u64) -> Result<Chunks, RequestError> {
        let word_bytes = u64::from(self.word_bytes);
        let start = offset - offset % word_bytes;
        let end = offset.saturating_add(length);
        let end = end.checked_next_multiple_of(word_bytes).unwrap_or(end);
        let mut ranges = select_ranges(&self.ranges, start, end).into_iter();
        let first = match ranges.next() {
            Some(range) => self.file.clone().open(range).await?,
            None => stream::empty().boxed(),
        };
        let file = self.file.clone();
        let rest = stream::iter(ranges).then(move |range| file.clone().open(range));
        let mut chunks = first.chain(rest.try_flatten()).boxed();
        if word_bytes > 1 {
            chunks = reverse_words(chunks, self.word_bytes.into());
        }
        Ok(take_exactly(chunks, offset - start, length))
    }
}

impl File {
    #[expect(
        clippy::disallowed_methods,
        reason = "the caller has checked that the view leaves these bytes unchanged"
    )]
    async fn open(self, (offset, length): (u64, u64)) -> Result<Chunks, RequestError> {
        if let Some(data_offset) = self.deflated_offset {
            let deflated = retrieval::open(&self.client, &self.version, data_offset, None).await?;
            let inflated = inflate(deflated.into_original().boxed());
            return Ok(take_exactly(
                inflated,
                offset.saturating_sub(data_offset),
                length,
            ));
        }
        if offset.saturating_add(length) > self.version.commit.size_bytes {
            return Err(truncated());
        }
        if let Access::Authorized(buffer) = self.access {
            if let Some(bytes) = buffer.and_then(|buffer| buffer.get(offset, length)) {
                return Ok(stream::iter([Ok(bytes)]).boxed());
            }
            let version = Arc::unwrap_or_clone(self.version);
            let download = self
                .client
                .coordinator()
                .read(version, offset, Some(length))?;
            return Ok(ContentStream::from(download).boxed());
        }
        let content = retrieval::open(&self.client, &self.version, offset, Some(length)).await?;
        Ok(content.into_original().boxed())
    }
}

/// Parses a `Range` header of the form `bytes=a-b`, `bytes=a-` or `bytes=-n` for content of
/// `size_bytes`. Returns the offset and length, an error if the range is outside the content, or
/// `None` if the header is absent, is malformed or has several ranges.
pub fn parse_range(headers: &HeaderMap, size_bytes: u64) -> Option<Result<(u64, u64), HttpError>> {
    let text = headers.get(header::RANGE)?.to_str().ok()?;
    let range = match text.trim().strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix_bytes) => size_bytes.saturating_sub(suffix_bytes.parse().ok()?)..size_bytes,
        (from, "") => from.parse().ok()?..size_bytes,
        (from, to) => from.parse().ok()?..to.parse::<u64>().ok()?.saturating_add(1).min(size_bytes),
    };
    Some(if range.is_empty() {
        Err(HttpError::new(
            StatusCode::RANGE_NOT_SATISFIABLE,
            format!("the requested range is outside the content, which is {size_bytes} bytes long"),
        ))
    } else {
        Ok((range.start, range.end - range.start))
    })
}

/// Splits the chunks of `chunks` so that none is longer than `bytes_max`.
pub fn split_chunks<E: Send + 'static>(
    chunks: BoxStream<'static, Result<Bytes, E>>,
    bytes_max: usize,
) -> BoxStream<'static, Result<Bytes, E>> {
    let split = move |mut chunk: Bytes| {
        let next = move || (!chunk.is_empty()).then(|| chunk.split_to(chunk.len().min(bytes_max)));
        stream::iter(std::iter::from_fn(next).map(Ok))
    };
    chunks.map_ok(split).try_flatten().boxed()
}

fn truncated() -> RequestError {
    let message = "cannot read the requested content: it extends beyond the end of the instance";
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, message)
}

/// Returns the parts of `ranges` that form the bytes from `start` to `end` of their concatenation.
fn select_ranges(ranges: &[(u64, u64)], start: u64, end: u64) -> Vec<(u64, u64)> {
    let mut position = 0_u64;
    let select = |(offset, length): &(u64, u64)| {
        let from = start.saturating_sub(position);
        let to = end.saturating_sub(position).min(*length);
        position = position.saturating_add(*length);
        (from < to).then(|| (offset.saturating_add(from), to - from))
    };
    ranges.iter().filter_map(select).collect()
}

/// Returns the `length` bytes that follow the first `skipped_bytes` of `chunks`.
fn take_exactly(chunks: Chunks, skipped_bytes: u64, length: u64) -> Chunks {
    let at_most = |chunk: &Bytes, count| {
        usize::try_from(count)
            .unwrap_or(usize::MAX)
            .min(chunk.len())
    };
    let next = move |(mut chunks, mut skipped_bytes, length): (Chunks, u64, u64)| async move {
        if length == 0 {
            return Ok(None);
        }
        loop {
            let mut chunk = chunks.try_next().await?.ok_or_else(truncated)?;
            let skipped = chunk.split_to(at_most(&chunk, skipped_bytes));
            skipped_bytes -= skipped.len() as u64;
            chunk.truncate(at_most(&chunk, length));
            if !chunk.is_empty() {
                let missing_bytes = length - chunk.len() as u64;
                return Ok(Some((chunk, (chunks, 0, missing_bytes))));
            }
        }
    };
    stream::try_unfold((chunks, skipped_bytes, length), next).boxed()
}

/// Reverses the bytes of each word. An incomplete last word is unchanged.
fn reverse_words(chunks: Chunks, word_bytes: usize) -> Chunks {
    let end = stream::once(future::ready(Ok(None)));
    let mut incomplete_word = Vec::new();
    let reverse = move |chunk: Option<Bytes>| {
        let mut bytes = std::mem::take(&mut incomplete_word);
        if let Some(chunk) = chunk {
            bytes.extend_from_slice(&chunk);
            incomplete_word = bytes.split_off(bytes.len() - bytes.len() % word_bytes);
            bytes.chunks_mut(word_bytes).for_each(<[u8]>::reverse);
        }
        Bytes::from(bytes)
    };
    let chunks = split_chunks(chunks, STEP_BYTES).map_ok(Some);
    chunks.chain(end).map_ok(reverse).boxed()
}

fn inflate(deflated: Chunks) -> Chunks {
    let next = |(mut deflated, mut inflater, mut input): (Chunks, Inflater, Bytes)| async move {
        loop {
            let step = move || {
                let mut output = vec![0; STEP_BYTES];
                let mut rest = &input[..];
                let written_bytes = inflater.step(&mut rest, &mut output);
                output.truncate(written_bytes);
                input.advance(input.len() - rest.len());
                (inflater, input, output)
            };
            let output;
            (inflater, input, output) = budget::run_parser(step).await;
            if !output.is_empty() {
                return Ok(Some((Bytes::from(output), (deflated, inflater, input))));
            }
            if inflater.has_ended() {
                return Ok(None);
            }
            match deflated.try_next().await? {
                Some(chunk) => input = chunk,
                None => return Ok(None),
            }
        }
    };
    stream::try_unfold((deflated, Inflater::new(), Bytes::new()), next).boxed()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::DeflateEncoder};

    use super::*;

    fn in_chunks(bytes: &[u8], chunk_bytes: usize) -> Chunks {
        let chunk = Bytes::copy_from_slice(bytes);
        split_chunks(stream::iter([Ok(chunk)]).boxed(), chunk_bytes)
    }

    async fn collect(chunks: Chunks) -> Result<Vec<u8>, RequestError> {
        Ok(chunks.try_collect::<Vec<Bytes>>().await?.concat())
    }

    #[test]
    fn byte_range_can_span_fragments() {
        let fragments = [(100, 10), (118, 10), (136, 10)];
        assert_eq!(select_ranges(&fragments, 5, 12), [(105, 5), (118, 2)]);
        assert_eq!(select_ranges(&fragments, 20, 99), [(136, 10)]);
    }

    #[tokio::test]
    async fn words_are_reversed_across_chunks() -> anyhow::Result<()> {
        for chunk_bytes in 1..10 {
            let chunks = in_chunks(&[1, 2, 3, 4, 5, 6, 7, 8, 9], chunk_bytes);
            let reversed = collect(reverse_words(chunks, 4)).await?;
            assert_eq!(reversed, [4, 3, 2, 1, 8, 7, 6, 5, 9]);
        }
        Ok(())
    }

    #[tokio::test]
    async fn range_beyond_the_inflated_data_set_fails() -> anyhow::Result<()> {
        let data: Vec<u8> = (0..=250).cycle().take(300_000).collect();
        let mut deflated = DeflateEncoder::new(Vec::new(), Compression::fast());
        deflated.write_all(&data)?;
        let deflated = deflated.finish()?;
        let read = |length| collect(take_exactly(inflate(in_chunks(&deflated, 999)), 7, length));
        assert_eq!(read(299_993).await?, data[7..]);
        assert!(read(299_994).await.is_err());
        Ok(())
    }
}
