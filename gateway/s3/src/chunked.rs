//! Validates the framing of `aws-chunked` request bodies before `s3s` reads them.
//!
//! `s3s` buffers each chunk in memory, and treats a body that ends between two chunks as complete. This module
//! therefore splits unsigned chunks into small ones, rejects large signed chunks, and fails a body that is
//! incomplete.
//!
//! SPEC: Amazon S3 API Reference, "Signature Calculations for the Authorization Header: Transferring Payload in
//! Multiple Chunks".

use std::io;

use axum::{body::Body, extract::Request};
use bytes::Bytes;
use futures::{TryStreamExt, stream};

/// Largest chunk with a signature. Clients send 64 KiB to 1 MiB.
const SIGNED_BYTES_MAX: u64 = 16 << 20;
/// Longest line in front of a chunk, and all trailers together.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// Follows the frames of one body.
struct Frames {
    is_signed: bool,
    /// Content bytes that were announced, and that no chunk has claimed yet.
    unclaimed: u64,
    /// Name of the trailer that was announced, in small letters.
    trailer: String,
    /// Of the present chunk.
    left: u64,
    /// The line that is being read; behind the last chunk, all that follows.
    text: Vec<u8>,
    has_ended: bool,
}

fn malformed(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl Frames {
    /// What is passed on for the next bytes of the body.
    fn take(&mut self, mut bytes: Bytes) -> io::Result<Vec<Bytes>> {
        let (whole, mut cut) = (bytes.clone(), Vec::new());
        while !bytes.is_empty() {
            if self.left > 0 {
                let data = bytes.split_to(usize::try_from(self.left).unwrap_or(usize::MAX).min(bytes.len()));
                self.left -= data.len() as u64;
                cut.extend([format!("{:x}\r\n", data.len()).into(), data, Bytes::from_static(b"\r\n")]);
                continue;
            }
            let line_end = bytes.iter().position(|byte| *byte == b'\n').filter(|_| !self.has_ended);
            let text = bytes.split_to(line_end.map_or(bytes.len(), |at| at + 1));
            if self.text.len() + text.len() > TEXT_BYTES_MAX {
                return Err(malformed("invalid aws-chunked body: a chunk header or the trailer exceeds 8 KiB"));
            }
            self.text.extend_from_slice(&text);
            if self.has_ended {
                cut.push(text);
            } else if line_end.is_some() {
                self.begin_chunk()?;
                cut.extend(self.has_ended.then_some(Bytes::from_static(b"0\r\n")));
            }
        }
        Ok(if self.is_signed { vec![whole] } else { cut })
    }

    /// Reads the line in front of a chunk, or the empty one behind it.
    fn begin_chunk(&mut self) -> io::Result<()> {
        let line = String::from_utf8_lossy(&std::mem::take(&mut self.text)).into_owned();
        let digits = line.split(';').next().unwrap_or_default().trim();
        if digits.is_empty() {
            return Ok(());
        }
        self.left = u64::from_str_radix(digits, 16)
            .map_err(|_| malformed("invalid aws-chunked body: cannot parse the chunk size"))?;
        self.unclaimed = self
            .unclaimed
            .checked_sub(self.left)
            .ok_or(malformed("invalid aws-chunked body: the content is longer than x-amz-decoded-content-length"))?;
        self.has_ended = self.left == 0;
        if self.is_signed && self.left > SIGNED_BYTES_MAX {
            return Err(malformed("invalid aws-chunked body: a signed chunk exceeds 16 MiB"));
        }
        Ok(())
    }

    fn end(&self) -> io::Result<()> {
        let trailers = String::from_utf8_lossy(&self.text).to_lowercase();
        let has_trailer =
            self.trailer.is_empty() || trailers.lines().any(|line| line.split(':').next() == Some(&self.trailer));
        let is_whole = self.has_ended && self.unclaimed == 0 && has_trailer;
        if is_whole {
            Ok(())
        } else {
            Err(malformed("invalid aws-chunked body: the content or the trailer is incomplete"))
        }
    }
}

/// The same request. If its body comes in chunks, that is checked as it passes.
pub fn checked(request: Request) -> Request {
    let text = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let Some(kind) = text("x-amz-content-sha256").strip_prefix("STREAMING-") else { return request };
    let frames = Frames {
        is_signed: !kind.starts_with("UNSIGNED"),
        unclaimed: text("x-amz-decoded-content-length").parse().unwrap_or(0),
        trailer: text("x-amz-trailer").trim().to_lowercase(),
        left: 0,
        text: Vec::new(),
        has_ended: false,
    };
    request.map(|body| {
        let pieces = stream::try_unfold((body.into_data_stream(), frames), async |(mut body, mut frames)| {
            let Some(bytes) = body.try_next().await.map_err(io::Error::other)? else {
                return frames.end().map(|()| None);
            };
            Ok(Some((stream::iter(frames.take(bytes)?.into_iter().map(io::Result::Ok)), (body, frames))))
        });
        Body::from_stream(pieces.try_flatten())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHOLE: &str = "6\r\nab\ncde\r\n0\r\nx-amz-checksum-crc32:AAAA\r\n\r\n";

    fn passed(is_signed: bool, announced: u64, body: &str, piece_bytes: usize) -> Option<String> {
        let trailer = "x-amz-checksum-crc32".to_owned();
        let mut frames =
            Frames { is_signed, unclaimed: announced, trailer, left: 0, text: Vec::new(), has_ended: false };
        let mut all = Vec::new();
        for piece in body.as_bytes().chunks(piece_bytes) {
            all.extend(frames.take(Bytes::copy_from_slice(piece)).ok()?.concat());
        }
        frames.end().ok().and_then(|()| String::from_utf8(all).ok())
    }

    #[test]
    fn only_a_whole_body_ends_well_and_no_large_chunk_is_passed_on() {
        assert_eq!(passed(true, 6, WHOLE, 1).as_deref(), Some(WHOLE));
        assert_eq!(passed(false, 6, WHOLE, 100).as_deref(), Some(WHOLE));
        assert_eq!(passed(false, 6, WHOLE, 5), Some(WHOLE.replace("6\r\nab\n", "2\r\nab\r\n4\r\n\n")));
        for end in 0..WHOLE.find("32:").expect("a trailer") {
            assert_eq!(passed(false, 6, &WHOLE[..end], 3), None, "{end}");
        }
        assert_eq!([5, 7].map(|announced| passed(false, announced, WHOLE, 3)), [None, None]);
        let mut frames = Frames {
            is_signed: true,
            unclaimed: u64::MAX,
            trailer: String::new(),
            left: 0,
            text: Vec::new(),
            has_ended: false,
        };
        assert!(frames.take(Bytes::from_static(b"ffffffff;chunk-signature=00\r\n")).is_err());
    }
}
