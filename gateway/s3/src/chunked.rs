//! Validates the framing of `aws-chunked` request bodies before `s3s` reads them.
//!
//! `s3s` buffers each chunk in memory, and treats a body that ends between two chunks as complete.
//! This module therefore splits unsigned chunks into small ones, rejects large signed chunks, and
//! fails a body that is incomplete.
//!
//! SPEC: Amazon S3 API Reference, "Signature Calculations for the Authorization Header:
//! Transferring Payload in Multiple Chunks".

use std::io;

use axum::{body::Body, extract::Request};
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use pacsvault_imaging::upload::CHUNK_OVERHEAD_BYTES;
use pacsvault_net::budget::Reservation;

/// The maximum size of a signed chunk. Clients send chunks of 64 KiB to 1 MiB.
const SIGNED_CHUNK_BYTES_MAX: u64 = 16 << 20;
/// The maximum size of a chunk header, and of all trailers together.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// The framing state of one request body.
struct ChunkValidator {
    is_signed: bool,
    /// The part of `x-amz-decoded-content-length` that no chunk header has accounted for yet.
    content_remaining_bytes: u64,
    /// The lowercase name of the trailer that the request declared, or empty if there is none.
    trailer_name: String,
    /// The number of bytes that remain in the current chunk.
    chunk_remaining_bytes: u64,
    /// The line that is being read or, after the final chunk, all trailers.
    text: Vec<u8>,
    saw_final_chunk: bool,
}

/// The memory in which `s3s` collects a signed chunk before it verifies the signature.
struct ChunkMemory {
    /// Covers the largest chunk so far.
    reservation: Reservation,
    buffered_bytes: u64,
}

impl ChunkMemory {
    fn new() -> Self {
        Self {
            reservation: Reservation::empty(),
            buffered_bytes: 0,
        }
    }

    /// Accounts for `length` bytes of the body. If a chunk begins within them, they also complete
    /// the previous one.
    async fn add(&mut self, length: u64, began_chunk: bool) -> io::Result<()> {
        let added_bytes = length + CHUNK_OVERHEAD_BYTES;
        self.buffered_bytes += added_bytes;
        self.reservation.grow_to(self.buffered_bytes).await?;
        if began_chunk {
            self.buffered_bytes = added_bytes;
        }
        Ok(())
    }
}

fn malformed(message: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

impl ChunkValidator {
    /// Validates the next bytes of the body and returns the bytes to forward. A signed body is
    /// forwarded unchanged. An unsigned body is reframed so that no chunk is larger than `bytes`.
    fn process(&mut self, mut bytes: Bytes) -> io::Result<Vec<Bytes>> {
        let original = bytes.clone();
        let mut reframed = Vec::new();
        while !bytes.is_empty() {
            if self.chunk_remaining_bytes > 0 {
                let data = bytes.split_to(
                    usize::try_from(self.chunk_remaining_bytes)
                        .unwrap_or(usize::MAX)
                        .min(bytes.len()),
                );
                self.chunk_remaining_bytes -= data.len() as u64;
                reframed.extend([
                    format!("{:x}\r\n", data.len()).into(),
                    data,
                    Bytes::from_static(b"\r\n"),
                ]);
                continue;
            }
            let line_end = bytes
                .iter()
                .position(|byte| *byte == b'\n')
                .filter(|_| !self.saw_final_chunk);
            let text = bytes.split_to(line_end.map_or(bytes.len(), |index| index + 1));
            if self.text.len() + text.len() > TEXT_BYTES_MAX {
                return Err(malformed(
                    "invalid aws-chunked body: a chunk header or the trailer exceeds 8 KiB",
                ));
            }
            self.text.extend_from_slice(&text);
            if self.saw_final_chunk {
                reframed.push(text);
            } else if line_end.is_some() {
                self.begin_chunk()?;
                reframed.extend(self.saw_final_chunk.then_some(Bytes::from_static(b"0\r\n")));
            }
        }
        Ok(if self.is_signed {
            vec![original]
        } else {
            reframed
        })
    }

    /// Parses a chunk header, or skips the empty line that follows the data of a chunk.
    fn begin_chunk(&mut self) -> io::Result<()> {
        let line = String::from_utf8_lossy(&std::mem::take(&mut self.text)).into_owned();
        let digits = line.split(';').next().unwrap_or_default().trim();
        if digits.is_empty() {
            return Ok(());
        }
        self.chunk_remaining_bytes = u64::from_str_radix(digits, 16)
            .ok()
            .filter(|_| !digits.starts_with('+'))
            .ok_or_else(|| malformed("invalid aws-chunked body: cannot parse the chunk size"))?;
        self.content_remaining_bytes = self
            .content_remaining_bytes
            .checked_sub(self.chunk_remaining_bytes)
            .ok_or(malformed(
                "invalid aws-chunked body: the content is longer than x-amz-decoded-content-length",
            ))?;
        self.saw_final_chunk = self.chunk_remaining_bytes == 0;
        if self.is_signed && self.chunk_remaining_bytes > SIGNED_CHUNK_BYTES_MAX {
            return Err(malformed(
                "invalid aws-chunked body: a signed chunk exceeds 16 MiB",
            ));
        }
        Ok(())
    }

    /// Checks that the body contained the final chunk, the declared number of bytes and the
    /// declared trailer.
    fn finish(&self) -> io::Result<()> {
        let trailers = String::from_utf8_lossy(&self.text).to_lowercase();
        let has_trailer = self.trailer_name.is_empty()
            || trailers
                .lines()
                .any(|line| line.split(':').next() == Some(&self.trailer_name));
        let is_complete = self.saw_final_chunk && self.content_remaining_bytes == 0 && has_trailer;
        if is_complete {
            Ok(())
        } else {
            Err(malformed(
                "invalid aws-chunked body: the content or the trailer is incomplete",
            ))
        }
    }
}

/// If `request` has an `aws-chunked` body, wraps the body in a stream that validates its framing.
pub fn with_validated_framing(request: Request) -> Request {
    let header_text = |name: &str| {
        request
            .headers()
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let Some(kind) = header_text("x-amz-content-sha256").strip_prefix("STREAMING-") else {
        return request;
    };
    let validator = ChunkValidator {
        is_signed: !kind.starts_with("UNSIGNED"),
        content_remaining_bytes: header_text("x-amz-decoded-content-length")
            .parse()
            .unwrap_or(0),
        trailer_name: header_text("x-amz-trailer").trim().to_lowercase(),
        chunk_remaining_bytes: 0,
        text: Vec::new(),
        saw_final_chunk: false,
    };
    request.map(|body| {
        let chunks = stream::try_unfold(
            (body.into_data_stream(), validator, ChunkMemory::new()),
            async |(mut body, mut validator, mut memory)| {
                let Some(bytes) = body.try_next().await.map_err(io::Error::other)? else {
                    return validator.finish().map(|()| None);
                };
                let length = bytes.len() as u64;
                let remaining_before = validator.content_remaining_bytes;
                let forwarded = validator.process(bytes)?;
                if validator.is_signed {
                    let began_chunk = validator.content_remaining_bytes != remaining_before;
                    memory.add(length, began_chunk).await?;
                }
                Ok(Some((
                    stream::iter(forwarded.into_iter().map(io::Result::Ok)),
                    (body, validator, memory),
                )))
            },
        );
        Body::from_stream(chunks.try_flatten())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPLETE_BODY: &str = "6\r\nab\ncde\r\n0\r\nx-amz-checksum-crc32:AAAA\r\n\r\n";

    /// Feeds `body` to a validator in pieces of `read_bytes`. Returns the forwarded body, or `None`
    /// if the validator rejects it.
    fn run_validator(
        is_signed: bool,
        declared_bytes: u64,
        body: &str,
        read_bytes: usize,
    ) -> Option<String> {
        let trailer = "x-amz-checksum-crc32".to_owned();
        let mut validator = ChunkValidator {
            is_signed,
            content_remaining_bytes: declared_bytes,
            trailer_name: trailer,
            chunk_remaining_bytes: 0,
            text: Vec::new(),
            saw_final_chunk: false,
        };
        let mut output = Vec::new();
        for input in body.as_bytes().chunks(read_bytes) {
            output.extend(
                validator
                    .process(Bytes::copy_from_slice(input))
                    .ok()?
                    .concat(),
            );
        }
        validator
            .finish()
            .ok()
            .and_then(|()| String::from_utf8(output).ok())
    }

    #[test]
    fn complete_body_is_forwarded_in_bounded_chunks() {
        assert_eq!(
            run_validator(true, 6, COMPLETE_BODY, 1).as_deref(),
            Some(COMPLETE_BODY)
        );
        assert_eq!(
            run_validator(false, 6, COMPLETE_BODY, 100).as_deref(),
            Some(COMPLETE_BODY)
        );
        assert_eq!(
            run_validator(false, 6, COMPLETE_BODY, 5),
            Some(COMPLETE_BODY.replace("6\r\nab\n", "2\r\nab\r\n4\r\n\n"))
        );
    }

    #[test]
    fn truncated_body_is_rejected() {
        for end in 0..COMPLETE_BODY.find("32:").expect("a trailer") {
            assert_eq!(
                run_validator(false, 6, &COMPLETE_BODY[..end], 3),
                None,
                "{end}"
            );
        }
    }

    #[test]
    fn body_with_wrong_declared_length_is_rejected() {
        assert_eq!(
            [5, 7].map(|declared_bytes| run_validator(false, declared_bytes, COMPLETE_BODY, 3)),
            [None, None]
        );
    }

    #[test]
    fn oversized_signed_chunk_is_rejected() {
        let mut validator = ChunkValidator {
            is_signed: true,
            content_remaining_bytes: u64::MAX,
            trailer_name: String::new(),
            chunk_remaining_bytes: 0,
            text: Vec::new(),
            saw_final_chunk: false,
        };
        assert!(
            validator
                .process(Bytes::from_static(b"ffffffff;chunk-signature=00\r\n"))
                .is_err()
        );
    }
}
