//! Sends and receives gRPC messages as HTTP/2 bodies without copying their payloads.
//!
//! A gRPC message consists of one flag byte (0 means uncompressed), a four-byte big-endian length,
//! and the protobuf message. If a message has a payload (bulk data, such as a shard), the payload
//! is its last field. Such a message is therefore a small encoded head followed by the unmodified
//! payload as its tail. Unless the tail is short, the two are sent as separate frames of one body.
//!
//! # Invariants
//!
//! - [`read_message`] rejects an announced length above the limit as soon as it has read the
//!   prefix, and fails at the first frame that exceeds the announced length.
//! - A payload that arrives in one HTTP/2 frame is passed on without a copy.

use std::{
    collections::VecDeque,
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use hyper::body::{Body, Frame, SizeHint};
use pacsvault_ports::peer::Encoded;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};

/// The size of the flag and length that precede each message.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The protobuf field number of the payload in every message that has one.
pub const PAYLOAD_TAG: u32 = 15;

/// A message that is ready to send: the prefix and encoded fields in `head`, followed by the
/// unmodified payload in `tail`.
#[derive(Debug, Clone, Default)]
pub struct Payload {
    head: Bytes,
    tail: Bytes,
}

impl Payload {
    /// Encodes a message that has no separate payload.
    pub fn new(message: &impl Message) -> Self {
        Self::with_tail(message, Bytes::new())
    }

    /// Encodes `message` with `tail` as the value of its payload field. That field (number 15, the
    /// highest) must be empty in `message`.
    pub fn with_tail(message: &impl Message, tail: Bytes) -> Self {
        let mut head = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len() + 12);
        head.put_bytes(0, PREFIX_BYTES);
        message
            .encode(&mut head)
            .expect("the buffer grows as needed");
        if !tail.is_empty() {
            encode_key(PAYLOAD_TAG, WireType::LengthDelimited, &mut head);
            encode_varint(tail.len() as u64, &mut head);
        }
        let length = u32::try_from(head.len() - PREFIX_BYTES + tail.len())
            .expect("messages are below 4 GiB");
        head[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        Self {
            head: head.freeze(),
            tail,
        }
    }

    /// Returns the size of the message without its prefix.
    pub fn message_bytes(&self) -> usize {
        self.head.len() - PREFIX_BYTES + self.tail.len()
    }

    fn next_frame(&mut self) -> Option<Bytes> {
        // Copying a short tail behind the head is cheaper than sending it as a separate frame.
        const JOINED_TAIL_BYTES_MAX: usize = 1024;
        if !self.head.is_empty() {
            let head = std::mem::take(&mut self.head);
            if self.tail.is_empty() || self.tail.len() > JOINED_TAIL_BYTES_MAX {
                return Some(head);
            }
            let mut joined = BytesMut::from(head);
            joined.extend_from_slice(&std::mem::take(&mut self.tail));
            return Some(joined.freeze());
        }
        (!self.tail.is_empty()).then(|| std::mem::take(&mut self.tail))
    }

    fn is_sent(&self) -> bool {
        self.head.is_empty() && self.tail.is_empty()
    }
}

impl Encoded for Payload {
    fn from_message(message: &impl Message, payload: Bytes) -> Self {
        Self::with_tail(message, payload)
    }
}

/// A `Payload` serves as the body of a unary request.
impl Body for Payload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.next_frame().map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_sent()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact((self.head.len() + self.tail.len()) as u64)
    }
}

/// The body of a successful unary response: the message, followed by the trailer `grpc-status: 0`.
#[derive(Debug)]
pub struct SuccessBody {
    payload: Payload,
    trailers_sent: bool,
}

impl SuccessBody {
    pub fn new(payload: Payload) -> Self {
        Self {
            payload,
            trailers_sent: false,
        }
    }
}

impl Body for SuccessBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(bytes) = self.payload.next_frame() {
            return Poll::Ready(Some(Ok(Frame::data(bytes))));
        }
        if self.trailers_sent {
            return Poll::Ready(None);
        }
        self.trailers_sent = true;
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.trailers_sent
    }
}

/// The received chunks of one message, in order.
#[derive(Debug, Default)]
pub struct Frames {
    chunks: VecDeque<Bytes>,
    remaining: usize,
}

impl Frames {
    /// Appends a chunk.
    pub fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.remaining += chunk.len();
            self.chunks.push_back(chunk);
        }
    }
}

impl Buf for Frames {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| chunk)
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.remaining, "cannot advance past the end");
        self.remaining -= count;
        while count > 0 {
            let chunk = self
                .chunks
                .front_mut()
                .expect("`remaining` is the total size of the chunks");
            let step = count.min(chunk.len());
            chunk.advance(step);
            count -= step;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        assert!(len <= self.remaining, "cannot take past the end");
        if let Some(chunk) = self.chunks.front_mut().filter(|chunk| chunk.len() >= len) {
            let bytes = chunk.split_to(len);
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
            self.remaining -= len;
            return bytes;
        }
        let mut joined = BytesMut::with_capacity(len);
        joined.put(self.take(len));
        joined.freeze()
    }
}

/// The reason why a message could not be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The connection or the stream failed.
    #[error("the stream failed: {0}")]
    Stream(#[source] hyper::Error),
    /// The body was empty or ended before the end of the message.
    #[error("the message was truncated after {received_bytes} bytes")]
    Truncated { received_bytes: usize },
    /// More data follows the message.
    #[error("more than one message in a unary call")]
    Trailing,
    /// The message is compressed, which is not supported.
    #[error("the message is compressed, but compression is not supported")]
    Compressed,
    /// The announced length exceeds the limit.
    #[error("the message size of {len_bytes} bytes exceeds the limit of {limit_bytes} bytes")]
    TooLarge {
        len_bytes: usize,
        limit_bytes: usize,
    },
    /// The receiver's memory budget is currently exhausted.
    #[error("the node has reached its memory limit for incoming requests")]
    BudgetExhausted,
}

/// Reads the only message of a unary body, and returns it with the trailers, if any.
///
/// `admit` is called once with the announced length, before the rest of the message is read.
///
/// # Errors
///
/// Returns [`ReadError::BudgetExhausted`] if `admit` returns `false`, and another [`ReadError`] if
/// the stream fails or the body is not exactly one uncompressed message of at most `limit_bytes`.
pub async fn read_message<B>(
    mut body: B,
    limit_bytes: usize,
    mut admit: impl FnMut(usize) -> bool,
) -> Result<(Frames, Option<HeaderMap>), ReadError>
where
    B: Body<Data = Bytes, Error = hyper::Error> + Unpin,
{
    let mut frames = Frames::default();
    let mut length: Option<usize> = None;
    let mut trailers = None;
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let frame = match frame.map_err(ReadError::Stream)?.into_data() {
            Ok(data) => data,
            Err(other) => {
                trailers = other.into_trailers().ok();
                continue;
            }
        };
        frames.push(frame);
        if length.is_none() && frames.remaining() >= PREFIX_BYTES {
            length = Some(parse_prefix(&mut frames, limit_bytes)?);
            if !admit(length.unwrap_or_default()) {
                return Err(ReadError::BudgetExhausted);
            }
        }
        if length.is_some_and(|length| frames.remaining() > length) {
            return Err(ReadError::Trailing);
        }
    }
    if length != Some(frames.remaining()) {
        // A failed call has trailers and no message. The caller checks the trailers first.
        if trailers.is_some() && length.is_none() && frames.remaining() == 0 {
            return Ok((frames, trailers));
        }
        return Err(ReadError::Truncated {
            received_bytes: frames.remaining(),
        });
    }
    Ok((frames, trailers))
}

fn parse_prefix(frames: &mut Frames, limit_bytes: usize) -> Result<usize, ReadError> {
    if frames.get_u8() != 0 {
        return Err(ReadError::Compressed);
    }
    let len_bytes = usize::try_from(frames.get_u32()).unwrap_or(usize::MAX);
    if len_bytes > limit_bytes {
        return Err(ReadError::TooLarge {
            len_bytes,
            limit_bytes,
        });
    }
    Ok(len_bytes)
}

#[cfg(test)]
mod tests {
    use pacsvault_model::wire::v1;

    use super::*;

    fn collect_frames(mut payload: Payload) -> Frames {
        let mut frames = Frames::default();
        while let Some(chunk) = payload.next_frame() {
            frames.push(chunk);
        }
        frames
    }

    /// A body that yields the given frames.
    struct FixedBody(std::vec::IntoIter<Frame<Bytes>>);

    impl Body for FixedBody {
        type Data = Bytes;
        type Error = hyper::Error;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
            Poll::Ready(self.0.next().map(Ok))
        }
    }

    /// A peer announces a message, and then sends trailers instead. The missing message must not be
    /// decoded as one whose fields all have their default values.
    #[tokio::test]
    async fn message_that_ends_after_its_prefix_is_truncated() {
        let frames = vec![
            Frame::data(Bytes::from_static(&[0, 0, 0, 0, 9])),
            Frame::trailers(HeaderMap::new()),
        ];
        let result = read_message(FixedBody(frames.into_iter()), 100, |_| true).await;
        assert!(matches!(result, Err(ReadError::Truncated { .. })));
    }

    #[test]
    fn head_and_tail_match_the_protobuf_encoding() {
        for len in [0, 1, 500, 70_000] {
            let data = Bytes::from(vec![7_u8; len]);
            let original = v1::PutShardRequest {
                volume: Bytes::from_static(b"v"),
                header: None,
                repair: true,
                background: false,
                data: data.clone(),
            };
            let mut frames = collect_frames(Payload::with_tail(
                &v1::PutShardRequest {
                    data: Bytes::new(),
                    ..original.clone()
                },
                data,
            ));
            assert_eq!(
                parse_prefix(&mut frames, 1 << 20).expect("a prefix"),
                original.encoded_len()
            );
            assert_eq!(
                v1::PutShardRequest::decode(frames).expect("decodes"),
                original
            );
        }
    }

    #[test]
    fn payload_in_one_chunk_is_not_copied() {
        let data = Bytes::from(vec![7_u8; 70_000]);
        let mut frames = collect_frames(Payload::with_tail(
            &v1::RaftMessage::default(),
            data.clone(),
        ));
        parse_prefix(&mut frames, 1 << 20).expect("a prefix");
        let message = v1::RaftMessage::decode(frames).expect("decodes");
        assert_eq!(message.payload.as_ptr(), data.as_ptr());
    }

    #[test]
    fn reads_do_not_depend_on_chunk_boundaries() {
        let original: Vec<u8> = (0..200).collect();
        for split in 1..199 {
            let mut frames = Frames::default();
            frames.push(Bytes::copy_from_slice(&original[..split]));
            frames.push(Bytes::copy_from_slice(&original[split..]));
            assert_eq!(frames.copy_to_bytes(100), original[..100]);
            assert_eq!(frames.copy_to_bytes(100), original[100..]);
            assert!(!frames.has_remaining());
        }
    }
}
