//! Request bodies for the services that tonic implements. tonic buffers each message without a
//! memory budget or a time limit, so these bodies apply the limits.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use pacsvault_model::{ids::Digest, limits::MESSAGE_BYTES_MAX, wire::InvalidField};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use tokio::{sync::mpsc, time::timeout};
use tonic::Status;

use crate::{
    call::MeteredRequestBody,
    frames::{PREFIX_BYTES, ReadError},
    lane_budget::{LaneBudget, LanePermit},
    limits,
    status::{CallError, status_from_error},
};

/// A request of at most [`limits::SMALL_REQUEST_BYTES_MAX`] that must end within
/// [`limits::RECEIVE_TIMEOUT`].
///
/// A separate task receives the request. Otherwise, a caller that does not read its responses could
/// stall the service and then fill the stream's flow control window.
pub struct SmallBody(mpsc::UnboundedReceiver<Result<Bytes, Status>>);

impl SmallBody {
    pub fn new(body: MeteredRequestBody) -> Self {
        // The size limit of the request bounds the channel.
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let receive = receive_small(StrictBody(body), &sender);
            let result = tokio::select! {
                result = timeout(limits::RECEIVE_TIMEOUT, receive) => result,
                () = sender.closed() => return,
            };
            if let Err(status) = result.unwrap_or_else(|_| Err(receive_timeout_error().to_status()))
            {
                // Sending fails only if the call has already ended.
                let _ = sender.send(Err(status));
            }
        });
        Self(receiver)
    }
}

impl Body for SmallBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_recv(cx).map_ok(Frame::data)
    }
}

async fn receive_small(
    mut body: StrictBody,
    sender: &mpsc::UnboundedSender<Result<Bytes, Status>>,
) -> Result<(), Status> {
    let mut len_bytes = 0;
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let data = frame?.into_data().unwrap_or_default();
        len_bytes += data.len();
        if len_bytes > limits::SMALL_REQUEST_BYTES_MAX {
            let error = ReadError::TooLarge {
                len_bytes,
                limit_bytes: limits::SMALL_REQUEST_BYTES_MAX,
            };
            return Err(convert_read_error(&error).to_status());
        }
        // The copy releases the connection's read buffer, which can be much larger.
        if !data.is_empty() && sender.send(Ok(Bytes::copy_from_slice(&data))).is_err() {
            break;
        }
    }
    Ok(())
}

/// The request of an upload. It reserves the size of its largest message so far, because tonic keeps
/// a buffer of that size until the call ends.
pub struct UploadBody {
    body: StrictBody,
    budget: LaneBudget,
    key: Digest,
    scanner: PrefixScanner,
    reserved_bytes: usize,
    reservation: Option<LanePermit>,
}

impl UploadBody {
    pub fn new(body: MeteredRequestBody, budget: LaneBudget, key: Digest) -> Self {
        Self {
            body: StrictBody(body),
            budget,
            key,
            scanner: PrefixScanner::default(),
            reserved_bytes: 0,
            reservation: None,
        }
    }

    fn reserve_for(&mut self, data: &[u8]) -> Result<(), ReadError> {
        // tonic rejects a message above the limit when it reads the prefix.
        let len_bytes = self.scanner.largest_announced(data).min(MESSAGE_BYTES_MAX);
        if len_bytes > self.reserved_bytes {
            self.reservation = None;
            let permit = self.budget.try_reserve(self.key, len_bytes);
            self.reservation = Some(permit.ok_or(ReadError::BudgetExhausted)?);
            self.reserved_bytes = len_bytes;
        }
        Ok(())
    }
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(error) = self.reserve_for(data)
        {
            return Poll::Ready(Some(Err(convert_read_error(&error).to_status())));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Finds the length prefixes in a stream of gRPC messages.
#[derive(Default)]
struct PrefixScanner {
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    /// The number of bytes until the next prefix.
    remaining_bytes: usize,
}

impl PrefixScanner {
    /// Consumes the next part of the stream, and returns the largest length that it announces.
    fn largest_announced(&mut self, mut data: &[u8]) -> usize {
        let mut largest = 0;
        loop {
            let skipped = self.remaining_bytes.min(data.len());
            self.remaining_bytes -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else {
                return largest;
            };
            data = rest;
            self.prefix[self.prefix_len] = *byte;
            self.prefix_len += 1;
            if self.prefix_len == PREFIX_BYTES {
                let [_, length @ ..] = self.prefix;
                self.prefix_len = 0;
                self.remaining_bytes = u32::from_be_bytes(length) as usize;
                largest = largest.max(self.remaining_bytes);
            }
        }
    }
}

/// A request body for tonic services that ends cleanly only if the client ended the stream.
///
/// hyper treats a reset with `NO_ERROR` as a clean end. tonic does the same for a reset with
/// `CANCEL`, and for trailers in the middle of a message, although no gRPC request has trailers. In
/// each case, a partial upload would be committed as if it were complete. This wrapper reports all
/// of these cases, and a lost connection, as errors.
struct StrictBody(MeteredRequestBody);

impl Body for StrictBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let truncated = |reason: &str| {
            let text = format!("the request was truncated ({reason}) and was not processed");
            Poll::Ready(Some(Err(status_from_error(&RequestError::new(
                Class::Retry,
                ErrorCode::ConnectionLost,
                text,
            )))))
        };
        match ready!(Pin::new(&mut self.0).poll_frame(cx)) {
            Some(Ok(frame)) if frame.is_trailers() => truncated("unexpected trailers"),
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame))),
            Some(Err(error)) => truncated(&error.to_string()),
            None if self.0.is_end_stream() => Poll::Ready(None),
            None => truncated("the stream was reset"),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

pub(crate) fn receive_timeout_error() -> CallError {
    let text = "the request arrived too slowly and was not processed";
    RequestError::new(Class::Retry, ErrorCode::ConnectionLost, text).into()
}

pub(crate) fn convert_read_error(error: &ReadError) -> CallError {
    let text = error.to_string();
    match error {
        ReadError::TooLarge { .. } => {
            RequestError::new(Class::Reject, ErrorCode::RequestTooLarge, text).into()
        }
        ReadError::BudgetExhausted => {
            RequestError::new(Class::Exhausted, ErrorCode::Overloaded, text).into()
        }
        // The sender is unlikely to receive this error. The request was not processed.
        ReadError::Stream(_) => {
            RequestError::new(Class::Retry, ErrorCode::ConnectionLost, text).into()
        }
        ReadError::Truncated { .. } | ReadError::Trailing | ReadError::Compressed => {
            InvalidField::new("message", text).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announced_length_is_found_at_any_frame_size() {
        let stream = [
            &[0, 0, 0, 0, 2, 255, 255][..],
            &[0; 5],
            &[0, 0, 1, 0, 0, 255],
        ]
        .concat();
        for frame_bytes in 1..=stream.len() {
            let mut scanner = PrefixScanner::default();
            let largest = stream
                .chunks(frame_bytes)
                .map(|data| scanner.largest_announced(data))
                .max();
            assert_eq!(largest, Some(1 << 16), "{frame_bytes}");
        }
    }
}
