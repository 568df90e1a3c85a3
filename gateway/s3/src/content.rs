//! Streams object content to and from the cluster. Objects, parts and delete markers are all
//! written by [`store`].
//!
//! # Invariants
//!
//! Content is forwarded as it arrives, but the end of the stream is forwarded only after the
//! checksums have been verified. Content with a wrong checksum is therefore never committed.

use std::{
    io,
    ops::Range,
    sync::{Arc, OnceLock},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use fast_md5::Md5;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_client::read::ContentStream;
use pacsvault_coordinator::{Download, PutHeader, ReadSequence};
use pacsvault_imaging::upload;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, VersionNumber, WallMillis},
    wire::v1,
};
use pacsvault_net::request_limits::BODY_STALLED;
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trace_context::TraceContext,
};
use s3s::{
    S3Error, S3ErrorCode, S3Result, TrailingHeaders, checksum::ChecksumHasher, dto, s3_error,
};

use crate::{
    context::RequestContext,
    error::{IntoS3Result, custom_error},
    guarantees::announced_trailers,
    metadata::{Algorithm, Checksum, ObjectMetadata, checksum_in},
    retried_write,
    values::hex,
};

/// Content to be stored, with its expected size and digests.
pub struct Content {
    pub chunks: BoxStream<'static, S3Result<Bytes>>,
    pub size_bytes: Option<u64>,
    /// The value of the `Content-MD5` header, in Base64.
    pub md5: Option<String>,
    /// The algorithm of the stored checksum, if `checksum` does not determine it. The default is
    /// CRC64NVME.
    pub algorithm: Option<Algorithm>,
    pub checksum: Option<Checksum>,
}

impl Content {
    /// Creates content of a known size that has no expected digests.
    pub fn new(chunks: BoxStream<'static, S3Result<Bytes>>, size_bytes: u64) -> Self {
        Self {
            chunks,
            size_bytes: Some(size_bytes),
            md5: None,
            algorithm: None,
            checksum: None,
        }
    }

    /// Creates content from the body of a request.
    pub fn from_body(body: Option<dto::StreamingBlob>, length: Option<i64>) -> Self {
        let chunks = stream::try_unfold(body, async |body| {
            let Some(mut body) = body else {
                return Ok(None);
            };
            let chunk = body
                .next()
                .await
                .transpose()
                .map_err(|error| body_error(&error.to_string()))?;
            let counter =
                metrics::counter!("pacsvault_gateway_s3_bytes_total", "direction" => "in");
            Ok(chunk
                .inspect(|chunk| counter.increment(chunk.len() as u64))
                .map(|chunk| (chunk, Some(body))))
        });
        Self {
            size_bytes: length.and_then(|length| u64::try_from(length).ok()),
            ..Self::new(chunks.boxed(), 0)
        }
    }
}

/// Returns the S3 error for a request body that ended early, or that failed its SHA-256 or
/// signature check.
///
/// `s3s` does not export `UploadStreamError` or `AwsChunkedStreamError`, so their text is matched
/// instead of their type. `tampered_bodies` in `tests/tests/tools/s3_scenarios.py` fails if that
/// text changes.
fn body_error(message: &str) -> S3Error {
    if message.contains("Sha256Mismatch") {
        let text = "the SHA-256 digest of the content does not match x-amz-content-sha256";
        return custom_error(
            "XAmzContentSHA256Mismatch",
            http::StatusCode::BAD_REQUEST,
            text,
        );
    }
    if message.contains(BODY_STALLED) {
        return s3_error!(RequestTimeout);
    }
    if message.contains("SignatureMismatch") {
        s3_error!(SignatureDoesNotMatch)
    } else {
        s3_error!(IncompleteBody, "{message}")
    }
}

/// Computes the digests of content as it is streamed, and compares them with the expected values.
struct Digests {
    metadata: ObjectMetadata,
    /// `None` if `metadata` already has an ETag.
    md5: Option<Md5>,
    /// `None` if `metadata` already has a checksum.
    hasher: Option<ChecksumHasher>,
    expected_md5: Option<Vec<u8>>,
    expected_checksum: Option<Checksum>,
    trailers: Option<TrailingHeaders>,
    announced_trailers: Vec<String>,
}

impl Digests {
    fn update(&mut self, chunk: &[u8]) {
        self.md5.iter_mut().for_each(|md5| md5.update(chunk));
        self.hasher
            .iter_mut()
            .for_each(|hasher| hasher.update(chunk));
    }

    /// Verifies the expected digests, including those in trailers, and returns the metadata with
    /// its ETag and checksum.
    fn finish(mut self) -> S3Result<ObjectMetadata> {
        if let Some(md5) = self.md5.map(Md5::finalize) {
            if self.expected_md5.is_some_and(|expected| expected != md5) {
                return Err(s3_error!(
                    BadDigest,
                    "the MD5 digest of the content does not match Content-MD5; the object was not \
                     stored"
                ));
            }
            self.metadata.etag = hex(&md5);
        }
        if let Some(computed) = self.hasher.map(ChecksumHasher::finalize) {
            self.metadata.checksum = checksum_in!(computed)?;
        }
        let trailers = self
            .trailers
            .and_then(|trailers| trailers.take())
            .unwrap_or_default();
        if let Some(name) = self
            .announced_trailers
            .iter()
            .find(|name| !trailers.contains_key(name.as_str()))
        {
            return Err(s3_error!(
                InvalidRequest,
                "the announced trailer {name} is missing; the object was not stored"
            ));
        }
        let trailer_checksums = Algorithm::ALL.into_iter().filter_map(|algorithm| {
            let value = trailers.get(format!(
                "x-amz-checksum-{}",
                algorithm.name().to_lowercase()
            ))?;
            Some(Checksum(
                algorithm,
                String::from_utf8_lossy(value.as_bytes()).into_owned(),
            ))
        });
        let computed = self
            .metadata
            .checksum
            .as_ref()
            .map(Checksum::without_part_count);
        match self
            .expected_checksum
            .into_iter()
            .chain(trailer_checksums)
            .find(|expected| Some(expected.without_part_count()) != computed)
        {
            Some(mismatch) => Err(s3_error!(
                BadDigest,
                "the {} checksum of the content does not match the value in the request; the \
                 object was not stored",
                mismatch.0.name()
            )),
            None => Ok(self.metadata),
        }
    }
}

pub struct StoredObject {
    /// `None` for the null version.
    version: Option<VersionNumber>,
    pub size_bytes: u64,
    pub time: WallMillis,
    pub metadata: ObjectMetadata,
}

impl StoredObject {
    /// Returns the version ID, or `None` for the null version that is written if versioning is not
    /// enabled.
    pub fn version_id(&self) -> Option<String> {
        self.version.map(|version| version.to_string())
    }
}

/// Stores `content` under `key`. Computes the ETag and the checksum while streaming, unless
/// `metadata` already has them.
#[expect(
    clippy::disallowed_methods,
    reason = "a bucket object is not a DICOM instance"
)]
pub async fn store(
    context: &RequestContext,
    key: ObjectKey,
    media_type: &str,
    content: Content,
    metadata: ObjectMetadata,
    options: v1::PutOptions,
) -> S3Result<StoredObject> {
    // `s3s` treats an empty header as absent.
    if context
        .headers
        .get("content-md5")
        .is_some_and(http::HeaderValue::is_empty)
    {
        return Err(s3_error!(InvalidDigest));
    }
    let decode_md5 = |text| {
        BASE64_STANDARD
            .decode(text)
            .ok()
            .filter(|md5| md5.len() == 16)
    };
    let algorithm = content
        .checksum
        .as_ref()
        .map(|expected| expected.0)
        .or(content.algorithm);
    let digests = Digests {
        md5: metadata.etag.is_empty().then(Md5::new),
        hasher: metadata
            .checksum
            .is_none()
            .then(|| algorithm.unwrap_or(Algorithm::Crc64Nvme).hasher()),
        expected_md5: content
            .md5
            .map(|text| decode_md5(text).ok_or_else(|| s3_error!(InvalidDigest)))
            .transpose()?,
        expected_checksum: content.checksum,
        trailers: context.trailers.clone(),
        announced_trailers: announced_trailers(&context.headers),
        metadata,
    };
    // The metadata is complete only at the end of the content, so the coordinator receives it
    // through this cell.
    let late_attributes = Arc::new(OnceLock::new());
    let (result_sender, mut result_receiver) = tokio::sync::oneshot::channel();
    let more_durable = Box::pin(retried_write::find_more_durable(context, &key, &options)).await;
    let state = (
        content.chunks,
        digests,
        late_attributes.clone(),
        more_durable.clone(),
        result_sender,
    );
    let verified_stream = stream::try_unfold(
        state,
        async |(mut chunks, mut digests, late_attributes, more_durable, result_sender)| {
            let result = match chunks.try_next().await {
                Ok(Some(chunk)) => {
                    digests.update(&chunk);
                    return Ok(Some((
                        chunk,
                        (
                            chunks,
                            digests,
                            late_attributes,
                            more_durable,
                            result_sender,
                        ),
                    )));
                }
                Ok(None) => digests.finish(),
                Err(error) => Err(error),
            };
            let may_commit = result.as_ref().is_ok_and(|metadata| {
                more_durable.is_none_or(|version| !retried_write::has_metadata(&version, metadata))
                    && late_attributes.set(vec![metadata.to_attribute()]).is_ok()
            });
            // If the receiver has been dropped, the write was canceled and the result is not
            // needed.
            let _ = result_sender.send(result);
            if may_commit {
                Ok(None)
            } else {
                Err(io::Error::other(
                    "the request body is incomplete, failed verification or is already stored",
                ))
            }
        },
    );
    let not_found_code = if options.upload.is_some() {
        S3ErrorCode::NoSuchUpload
    } else {
        S3ErrorCode::NoSuchBucket
    };
    let mut header = PutHeader::new(key.clone(), media_type);
    header.declared_size_bytes = content.size_bytes;
    header.bucket = Some(options.clone());
    header.late_attributes = Some(late_attributes);
    let put_result = upload::put(context.client(), header, verified_stream).await;
    // An error in the request body takes precedence over the write failure that it caused.
    let metadata = result_receiver
        .try_recv()
        .ok()
        .transpose()?
        .unwrap_or_default();
    let mut earlier =
        more_durable.filter(|version| retried_write::has_metadata(version, &metadata));
    if let (Err(error), None) = (&put_result, &earlier) {
        earlier = retried_write::find_earlier(context, error, &key, &metadata, &options).await;
    }
    if let Some(earlier) = earlier {
        return Ok(StoredObject {
            version: None,
            size_bytes: earlier.commit.size_bytes,
            time: earlier.time,
            metadata,
        });
    }
    let output = put_result.into_s3_with_not_found(not_found_code)?;
    Ok(StoredObject {
        version: (!output.is_null_version).then_some(output.receipt.version),
        size_bytes: output.receipt.size_bytes,
        time: output.receipt.time,
        metadata,
    })
}

/// Returns a stream of the verified bytes of a version in `range`.
#[expect(
    clippy::disallowed_methods,
    reason = "a bucket object is not a DICOM instance"
)]
pub fn read(
    context: &RequestContext,
    version: CommittedVersion,
    range: Range<u64>,
) -> S3Result<BoxStream<'static, S3Result<Bytes>>> {
    let coordinator = context.client().coordinator();
    let download = coordinator
        .read(version, range.start, Some(range.end - range.start))
        .into_s3()?;
    Ok(chunks_of(download))
}

/// Returns a stream of the concatenated `versions`. Each is fetched while the previous one is consumed.
#[expect(
    clippy::disallowed_methods,
    reason = "a bucket object is not a DICOM instance"
)]
pub fn concatenate(
    context: &RequestContext,
    versions: Vec<CommittedVersion>,
) -> BoxStream<'static, S3Result<Bytes>> {
    let mut sequence = ReadSequence::new(context.client().coordinator(), versions).peekable();
    let downloads = std::iter::from_fn(move || {
        let download = sequence.next()?;
        // A sequence does not read past a large object by itself.
        sequence.peek();
        Some(download.into_s3().map(chunks_of))
    });
    stream::iter(downloads).try_flatten().boxed()
}

fn chunks_of(download: Download) -> BoxStream<'static, S3Result<Bytes>> {
    let mut reader = ContentStream::from(download);
    let trace = TraceContext::current();
    let chunks = stream::poll_fn(move |cx| trace.enter(|| reader.poll_next_unpin(cx)));
    chunks
        .map(|chunk| chunk.map_err(read_error).into_s3())
        .boxed()
}

/// A version that disappears during a read may have been overwritten, so its key can still exist.
fn read_error(error: RequestError) -> RequestError {
    if error.class != Class::NotFound {
        return error;
    }
    RequestError::new(
        Class::Retry,
        ErrorCode::Conflict,
        "the object changed during the read; retry the request",
    )
}
