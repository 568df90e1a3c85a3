//! Streams object content to and from the cluster. Objects, parts and delete markers are all written by [`store`].
//!
//! **Invariant.** Content is forwarded as it arrives, but the end of the stream is forwarded only after the
//! checksums have been verified. Content with a wrong checksum is therefore never committed.

use std::{
    io,
    ops::Range,
    sync::{Arc, OnceLock},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_client::{PutOutput, Source, read::ContentStream};
use pacsvault_coordinator::PutHeader;
use pacsvault_model::{catalog::CommittedVersion, ids::ObjectKey, wire::v1};
use pacsvault_ports::trail::Trail;
use s3s::{
    S3Error, S3ErrorCode, S3Result, TrailingHeaders,
    checksum::ChecksumHasher,
    crypto::{Checksum as _, Md5},
    dto, s3_error,
};

use crate::{
    context::RequestContext,
    error::{IntoS3Result, custom_error},
    metadata::{Algorithm, Checksum, ObjectMetadata, checksum_in},
    values::hex,
};

/// A client that sends nothing for so long is given up.
const SILENT_FOR: Duration = Duration::from_secs(60);

/// Content on its way in, and what it must turn out to be.
pub struct Content {
    pub pieces: BoxStream<'static, S3Result<Bytes>>,
    pub size_bytes: Option<u64>,
    /// In Base64.
    pub md5: Option<String>,
    /// Of the checksum that is kept; CRC64NVME unless one is named or given.
    pub algorithm: Option<Algorithm>,
    pub checksum: Option<Checksum>,
}

impl Content {
    /// Of which nothing is known in advance but its size.
    pub fn of(pieces: BoxStream<'static, S3Result<Bytes>>, size_bytes: u64) -> Self {
        Self { pieces, size_bytes: Some(size_bytes), md5: None, algorithm: None, checksum: None }
    }

    /// The body of a request.
    pub fn sent(body: Option<dto::StreamingBlob>, length: Option<i64>) -> Self {
        let pieces = stream::try_unfold(body, async |body| {
            let Some(mut body) = body else { return Ok(None) };
            let next = tokio::time::timeout(SILENT_FOR, body.next()).await.map_err(|_| s3_error!(RequestTimeout))?;
            let piece = next.transpose().map_err(|error| broken(&error.to_string()))?;
            let counter = metrics::counter!("pacsvault_gateway_s3_bytes_total", "direction" => "in");
            Ok(piece.inspect(|piece| counter.increment(piece.len() as u64)).map(|piece| (piece, Some(body))))
        });
        Self { size_bytes: length.and_then(|length| u64::try_from(length).ok()), ..Self::of(pieces.boxed(), 0) }
    }
}

/// Returns the S3 error for a request body that ended early.
///
/// `s3s` does not export `UploadStreamError` or `AwsChunkedStreamError`, so their text is matched instead of their type.
/// `tampered_bodies` in `tests/tests/tools/s3_door.py` fails if that text changes.
fn broken(why: &str) -> S3Error {
    if why.contains("Sha256Mismatch") {
        let text = "the SHA-256 digest of the content does not match x-amz-content-sha256";
        return custom_error("XAmzContentSHA256Mismatch", http::StatusCode::BAD_REQUEST, text);
    }
    if why.contains("SignatureMismatch") {
        s3_error!(SignatureDoesNotMatch)
    } else {
        s3_error!(IncompleteBody, "{why}")
    }
}

/// The digests of content that passes.
struct Digests {
    description: ObjectMetadata,
    /// Absent where the description has an ETag, or a checksum, already.
    md5: Option<Md5>,
    hasher: Option<ChecksumHasher>,
    md5_given: Option<Vec<u8>>,
    checksum_given: Option<Checksum>,
    trailers: Option<TrailingHeaders>,
}

impl Digests {
    fn update(&mut self, piece: &[u8]) {
        self.md5.iter_mut().for_each(|md5| md5.update(piece));
        self.hasher.iter_mut().for_each(|hasher| hasher.update(piece));
    }

    /// The whole description, if the content is what it was said to be.
    fn finish(mut self) -> S3Result<ObjectMetadata> {
        if let Some(md5) = self.md5.map(Md5::finalize) {
            if self.md5_given.is_some_and(|given| given != md5) {
                return Err(s3_error!(
                    BadDigest,
                    "the MD5 digest of the content does not match Content-MD5; the object was not stored"
                ));
            }
            self.description.etag = hex(&md5);
        }
        if let Some(made) = self.hasher.map(ChecksumHasher::finalize) {
            self.description.checksum = checksum_in!(made)?;
        }
        let trailers = self.trailers.and_then(|trailers| trailers.take()).unwrap_or_default();
        let trailing = Algorithm::ALL.into_iter().filter_map(|algorithm| {
            let value = trailers.get(format!("x-amz-checksum-{}", algorithm.name().to_lowercase()))?;
            Some(Checksum(algorithm, String::from_utf8_lossy(value.as_bytes()).into_owned()))
        });
        let made = self.description.checksum.as_ref().map(Checksum::bare);
        match self.checksum_given.into_iter().chain(trailing).find(|given| Some(given.bare()) != made) {
            Some(wrong) => Err(s3_error!(
                BadDigest,
                "the {} checksum of the content does not match the value in the request; the object was not stored",
                wrong.0.name()
            )),
            None => Ok(self.description),
        }
    }
}

/// An object that was stored.
pub struct Stored {
    pub acked: PutOutput,
    pub description: ObjectMetadata,
}

impl Stored {
    /// None while its bucket keeps no versions.
    pub fn version_id(&self) -> Option<String> {
        (!self.acked.is_null_version).then(|| self.acked.receipt.version.to_string())
    }
}

/// Stores `content` under `key`. Computes the ETag and the checksum while streaming, unless `description`
/// already has them.
pub async fn store(
    context: &RequestContext,
    key: ObjectKey,
    media_type: &str,
    content: Content,
    description: ObjectMetadata,
    options: v1::PutOptions,
) -> S3Result<Stored> {
    // `s3s` takes an empty header for none.
    if context.headers.get("content-md5").is_some_and(http::HeaderValue::is_empty) {
        return Err(s3_error!(InvalidDigest));
    }
    let is_md5 = |text| BASE64_STANDARD.decode(text).ok().filter(|md5| md5.len() == 16);
    let algorithm = content.checksum.as_ref().map(|given| given.0).or(content.algorithm);
    let digests = Digests {
        md5: description.etag.is_empty().then(Md5::new),
        hasher: description.checksum.is_none().then(|| algorithm.unwrap_or(Algorithm::Crc64Nvme).hasher()),
        md5_given: content.md5.map(|text| is_md5(text).ok_or_else(|| s3_error!(InvalidDigest))).transpose()?,
        checksum_given: content.checksum,
        trailers: context.trailers.clone(),
        description,
    };
    let (late, (tell, mut ended)) = (Arc::new(OnceLock::new()), tokio::sync::oneshot::channel());
    let state = (content.pieces, digests, late.clone(), tell);
    let checked = stream::try_unfold(state, async |(mut pieces, mut digests, late, tell)| {
        let end = match pieces.try_next().await {
            Ok(Some(piece)) => {
                digests.update(&piece);
                return Ok(Some((piece, (pieces, digests, late, tell))));
            }
            Ok(None) => digests.finish(),
            Err(error) => Err(error),
        };
        let is_whole = end.as_ref().is_ok_and(|description| late.set(vec![description.attribute()]).is_ok());
        // Who has given the write up does not ask how it ended.
        let _ = tell.send(end);
        if is_whole { Ok(None) } else { Err(io::Error::other("the request body is incomplete or failed verification")) }
    });
    let missing = if options.upload.is_some() { S3ErrorCode::NoSuchUpload } else { S3ErrorCode::NoSuchBucket };
    let mut header = PutHeader::new(key, media_type);
    (header.declared_size_bytes, header.bucket, header.late_attributes) =
        (content.size_bytes, Some(options), Some(late));
    let acked = context.client().put(header, &Source::stream(checked), &|_| ()).await;
    let description = ended.try_recv().ok().transpose()?;
    Ok(Stored { acked: acked.or_missing(missing)?, description: description.unwrap_or_default() })
}

/// Returns a stream of the verified bytes of a version in `range`.
pub fn read(
    context: &RequestContext,
    sealed: CommittedVersion,
    range: Range<u64>,
) -> S3Result<BoxStream<'static, S3Result<Bytes>>> {
    let download = context.client().coordinator().read(sealed, range.start, Some(range.end - range.start));
    let (mut reading, trail) = (ContentStream::from(download.into_s3()?), Trail::current());
    Ok(futures::stream::poll_fn(move |cx| trail.enter(|| reading.poll_next_unpin(cx)))
        .map(IntoS3Result::into_s3)
        .boxed())
}
