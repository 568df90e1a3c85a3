//! Multipart uploads.
//!
//! Each part is a separate object, committed with the durability target of its bucket. Completing
//! an upload reads the parts and writes one object. The content is written twice, but the result is
//! an ordinary object with one digest, one receipt and one record to lock, repair and back up.
//!
//! # Invariants
//!
//! One Raft log entry commits the object and deletes its parts. After any earlier failure the parts
//! remain, and any gateway can complete the upload.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use fast_md5::Md5;
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        buckets::{PARTS_MAX, common_prefix, parts_prefix},
    },
    documents::SCRATCH,
    encryption::content_bytes,
    ids::{ObjectKey, WriteId},
    limits::{LIST_ROWS_MAX, STRIPE_BYTES_MAX, STRIPES_MAX},
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_net::budget;
use pacsvault_ports::trace_context::TraceContext;
use parking_lot::Mutex;
use s3s::{S3Error, S3ErrorCode, S3Result, dto, s3_error};
use serde::{Deserialize, Serialize};

use crate::{
    bucket_records,
    conditions::{self, source_conditions},
    content::{self, Content, StoredObject},
    context::RequestContext,
    error::IntoS3Result,
    keep_alive::SlowOperation,
    listing::{NameEncoding, page_size},
    metadata::{
        Algorithm, Checksum, ObjectMetadata, checksum_in, object_name, sse_algorithm, version_id,
        with_checksum,
    },
    object_write::{self, object_options},
    values::{hex, timestamp, to_signed},
    versions,
};

/// The minimum size of every part except the last, as in Amazon S3.
const PART_BYTES_MIN: u64 = 5 << 20;

/// The metadata and checksum settings of the object that an upload will create. It is stored
/// encrypted in the upload record.
#[derive(Default, Serialize, Deserialize)]
struct UploadSpec {
    #[serde(rename = "description")]
    metadata: ObjectMetadata,
    algorithm: Option<Algorithm>,
    /// Whether the checksum of the object is computed from the checksums of its parts instead of
    /// from its content.
    is_composite: bool,
}

impl UploadSpec {
    /// Returns the checksum algorithm and type for a response, or neither if the upload specified
    /// no algorithm.
    fn checksum_fields(&self) -> (Option<dto::ChecksumAlgorithm>, Option<dto::ChecksumType>) {
        let kind = if self.is_composite {
            dto::ChecksumType::COMPOSITE
        } else {
            dto::ChecksumType::FULL_OBJECT
        };
        self.algorithm
            .map(|algorithm| {
                (
                    dto::ChecksumAlgorithm::from_static(algorithm.name()),
                    dto::ChecksumType::from_static(kind),
                )
            })
            .unzip()
    }
}

/// Returns whether an upload uses a composite checksum. Fails if the algorithm does not support the
/// checksum type.
fn is_composite(algorithm: Option<Algorithm>, kind: Option<&dto::ChecksumType>) -> S3Result<bool> {
    use Algorithm::{Crc32, Crc32c, Crc64Nvme, Sha1, Sha256};
    match (algorithm, kind.map(dto::ChecksumType::as_str)) {
        (None | Some(Crc64Nvme), None)
        | (Some(Crc32 | Crc32c | Crc64Nvme), Some(dto::ChecksumType::FULL_OBJECT)) => Ok(false),
        (Some(Crc32 | Crc32c | Sha1 | Sha256), None | Some(dto::ChecksumType::COMPOSITE)) => {
            Ok(true)
        }
        _ => Err(s3_error!(
            InvalidRequest,
            "the checksum type is not valid for this checksum algorithm"
        )),
    }
}

/// Returns the lock that serializes the completions of one upload within this gateway, so that a
/// client's retry does not copy the content a second time concurrently.
fn completion_lock(upload_id: &str) -> Arc<tokio::sync::Mutex<()>> {
    static LOCKS: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>> =
        Mutex::new(BTreeMap::new());
    let mut locks = LOCKS.lock();
    locks.retain(|_, lock| lock.strong_count() > 0);
    let lock = locks
        .get(upload_id)
        .and_then(Weak::upgrade)
        .unwrap_or_default();
    locks.insert(upload_id.to_owned(), Arc::downgrade(&lock));
    lock
}

/// Returns a record with only the fields that identify `upload`.
fn upload_ref(upload: &v1::UploadRecord) -> v1::UploadRecord {
    v1::UploadRecord {
        name: upload.name.clone(),
        id: upload.id.clone(),
        ..Default::default()
    }
}

fn initiator(upload: &v1::UploadRecord) -> Option<dto::Initiator> {
    Some(dto::Initiator {
        display_name: Some(upload.created_by.clone()),
        id: Some(upload.created_by.clone()),
    })
}

fn standard_storage_class() -> Option<dto::StorageClass> {
    Some(dto::StorageClass::from_static(dto::StorageClass::STANDARD))
}

/// Checks the part list of a completion request against the stored parts, and returns the listed
/// parts with their metadata.
fn resolve_parts(
    listed: &[dto::CompletedPart],
    mut stored: BTreeMap<i32, CommittedVersion>,
) -> S3Result<Vec<(CommittedVersion, ObjectMetadata)>> {
    if listed.is_empty() {
        return Err(s3_error!(
            MalformedXML,
            "CompleteMultipartUpload requires at least one part"
        ));
    }
    if !listed.is_sorted_by(|previous, next| previous.part_number < next.part_number) {
        return Err(s3_error!(InvalidPartOrder));
    }
    let resolve = |listed: &dto::CompletedPart| {
        let number = listed.part_number.unwrap_or(0);
        let invalid_part = || {
            s3_error!(
                InvalidPart,
                "part {number} was not uploaded, or its ETag or checksum does not match"
            )
        };
        let committed = stored.remove(&number).ok_or_else(invalid_part)?;
        let metadata = ObjectMetadata::from_version(&committed);
        let is_match = listed
            .e_tag
            .as_ref()
            .is_some_and(|e_tag| e_tag.value().trim_matches('"') == metadata.etag)
            && checksum_in!(listed)?.is_none_or(|expected| metadata.checksum == Some(expected));
        if is_match {
            Ok((committed, metadata))
        } else {
            Err(invalid_part())
        }
    };
    let parts: Vec<_> = listed.iter().map(resolve).collect::<S3Result<_>>()?;
    if parts
        .iter()
        .rev()
        .skip(1)
        .any(|(committed, _)| committed.commit.size_bytes < PART_BYTES_MIN)
    {
        return Err(s3_error!(
            EntityTooSmall,
            "every part except the last must be at least 5 MiB"
        ));
    }
    Ok(parts)
}

/// Computes the ETag of a multipart object from the ETags of its parts.
fn multipart_etag<'a>(etags: impl ExactSizeIterator<Item = &'a str>) -> String {
    let count = etags.len();
    let mut md5 = Md5::new();
    etags.for_each(|etag| md5.update(&u128::from_str_radix(etag, 16).unwrap_or(0).to_be_bytes()));
    format!("{}-{count}", hex(&md5.finalize()))
}

/// Builds the metadata of the object that consists of `parts`. If it does not fit in the catalog
/// record, the part checksums are omitted, and then the part sizes.
fn multipart_metadata(
    key: &ObjectKey,
    upload_id: &str,
    spec: UploadSpec,
    parts: &[(CommittedVersion, ObjectMetadata)],
) -> S3Result<ObjectMetadata> {
    let composite = |algorithm| {
        let checksum = Checksum::composite(
            algorithm,
            parts.iter().map(|(_, part)| part.checksum.as_ref()),
        );
        checksum.ok_or_else(|| {
            s3_error!(
                InvalidPart,
                "the checksum algorithm of a part does not match that of the multipart upload"
            )
        })
    };
    let runs = parts
        .chunk_by(|(previous, _), (next, _)| previous.commit.size_bytes == next.commit.size_bytes);
    let part_checksum = |(_, part): &(_, ObjectMetadata)| {
        part.checksum
            .clone()
            .filter(|checksum| Some(checksum.0) == spec.algorithm)
            .map(|checksum| checksum.1)
    };
    let mut metadata = ObjectMetadata {
        part_checksums: parts
            .iter()
            .map(part_checksum)
            .collect::<Option<_>>()
            .unwrap_or_default(),
        etag: multipart_etag(parts.iter().map(|(_, part)| part.etag.as_str())),
        checksum: spec
            .algorithm
            .filter(|_| spec.is_composite)
            .map(composite)
            .transpose()?,
        upload_id: upload_id.to_owned(),
        parts: runs
            .map(|run| (to_signed(run.len() as u64), run[0].0.commit.size_bytes))
            .collect(),
        ..spec.metadata
    };
    if !metadata.fits(key) {
        metadata.part_checksums.clear();
    }
    Ok(if metadata.fits(key) {
        metadata
    } else {
        ObjectMetadata {
            parts: Vec::new(),
            ..metadata
        }
    })
}

async fn find_upload(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    upload_id: &str,
) -> S3Result<(v1::UploadRecord, UploadSpec)> {
    let scope = context.scope(bucket)?.to_string();
    let prefix = name.to_owned();
    let request = v1::ListUploadsRequest {
        scope,
        prefix,
        id: upload_id.to_owned(),
        after: None,
    };
    let found = context
        .client()
        .call(request)
        .await
        .into_s3_with_not_found(S3ErrorCode::NoSuchBucket)?
        .uploads
        .pop();
    let upload = found
        .filter(|upload| upload.id == upload_id)
        .ok_or_else(|| s3_error!(NoSuchUpload))?;
    context
        .decrypt(&upload.description)
        .map(|spec| (upload, spec))
}

/// Returns one page of the uploads that follow `after`.
pub async fn list_upload_page(
    context: &RequestContext,
    bucket: &str,
    prefix: &str,
    after: Option<v1::UploadRecord>,
) -> S3Result<v1::ListUploadsResponse> {
    let scope = context.scope(bucket)?.to_string();
    let prefix = prefix.to_owned();
    let request = v1::ListUploadsRequest {
        scope,
        prefix,
        id: String::new(),
        after: after.as_ref().map(upload_ref),
    };
    context
        .client()
        .call(request)
        .await
        .into_s3_with_not_found(S3ErrorCode::NoSuchBucket)
}

/// Aborts the uploads for which `should_abort` is true, and returns their number.
pub async fn abort_uploads(
    context: &RequestContext,
    bucket: &str,
    should_abort: impl Fn(&v1::UploadRecord) -> bool,
) -> S3Result<u64> {
    let mut after = None;
    let mut count = 0;
    loop {
        let mut page = list_upload_page(context, bucket, "", after).await?;
        for upload in &page.uploads {
            if should_abort(upload) {
                bucket_records::update(
                    context,
                    bucket,
                    Kind::AbortUpload(upload_ref(upload)),
                    S3ErrorCode::NoSuchUpload,
                )
                .await?;
                count += 1;
            }
        }
        after = page.uploads.pop();
        if !page.truncated {
            return Ok(count);
        }
    }
}

/// Returns the parts that follow part number `after`. Stops after the page that brings the total
/// above `limit`, so the result can contain more than `limit` parts.
async fn list_stored_parts(
    context: &RequestContext,
    bucket: &str,
    upload_id: &str,
    after: i32,
    limit: usize,
) -> S3Result<BTreeMap<i32, CommittedVersion>> {
    let scope = context.scope(bucket)?.to_string();
    let prefix = parts_prefix(upload_id);
    let mut parts = BTreeMap::new();
    let after = Some(v1::VersionName {
        name: format!("{prefix}{:05}", after.clamp(0, 99_999)),
        version: 0,
    });
    let mut request = v1::ListObjectsRequest {
        scope,
        prefix,
        after,
        ..Default::default()
    };
    loop {
        let page = context
            .client()
            .buckets()
            .list_objects(request.clone())
            .await
            .into_s3_with_not_found(S3ErrorCode::NoSuchBucket)?;
        let with_part_number = |committed: CommittedVersion| {
            Some((
                object_name(&committed)
                    .strip_prefix(&request.prefix)?
                    .parse()
                    .ok()?,
                committed,
            ))
        };
        parts.extend(
            page.versions
                .into_iter()
                .filter_map(|part| with_part_number(part.committed)),
        );
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || parts.len() > limit {
            return Ok(parts);
        }
    }
}

pub async fn create_multipart_upload(
    context: &RequestContext,
    input: dto::CreateMultipartUploadInput,
) -> S3Result<dto::CreateMultipartUploadOutput> {
    let key = context.object_key(&input.bucket, &input.key)?;
    let options = object_options!(input);
    let bucket = object_write::target_bucket(context, &input.bucket, &options).await?;
    let (metadata, settings) = object_write::validate_options(context, &bucket, &key, options)?;
    let algorithm = Algorithm::from_request(input.checksum_algorithm.as_ref())?;
    let spec = UploadSpec {
        metadata,
        algorithm,
        is_composite: is_composite(algorithm, input.checksum_type.as_ref())?,
    };
    let env = context.client().env();
    let upload_id = hex(&WriteId::new(
        env.wall(),
        u128::from(env.random()) << 64 | u128::from(env.random()),
    )
    .0);
    let name = input.key.clone();
    let encrypted_spec = context.encrypt(&spec)?;
    let upload = v1::UploadRecord {
        name,
        id: upload_id.clone(),
        description: encrypted_spec,
        settings: Some(settings),
        ..Default::default()
    };
    bucket_records::update(
        context,
        &input.bucket,
        Kind::BeginUpload(upload),
        S3ErrorCode::InvalidRequest,
    )
    .await?;
    let (checksum_algorithm, checksum_type) = spec.checksum_fields();
    Ok(dto::CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(upload_id),
        checksum_algorithm,
        checksum_type,
        server_side_encryption: sse_algorithm(),
        ..Default::default()
    })
}

/// Stores one part. Also returns its checksum, if the request or the upload specifies an algorithm.
async fn store_part(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    upload_id: &str,
    number: i32,
    content: Content,
) -> S3Result<(StoredObject, Option<Checksum>)> {
    if !u32::try_from(number).is_ok_and(|number| (1..=PARTS_MAX).contains(&number)) {
        return Err(s3_error!(
            InvalidArgument,
            "the part number must be between 1 and {PARTS_MAX}"
        ));
    }
    bucket_records::get_for_write(context, bucket).await?;
    let (upload, spec) = find_upload(context, bucket, name, upload_id).await?;
    let part_algorithm = content
        .checksum
        .as_ref()
        .map(|expected| expected.0)
        .or(content.algorithm);
    if spec.is_composite
        && part_algorithm.is_some_and(|part_algorithm| Some(part_algorithm) != spec.algorithm)
    {
        return Err(s3_error!(
            InvalidRequest,
            "the checksum algorithm of the part does not match that of the multipart upload"
        ));
    }
    let key = context.internal_key(bucket, &format!("{}{number:05}", parts_prefix(upload_id)))?;
    let algorithm = part_algorithm.or(spec.algorithm);
    let options = v1::PutOptions {
        upload: Some(upload_ref(&upload)),
        ..Default::default()
    };
    let stored = content::store(
        context,
        key,
        SCRATCH,
        Content {
            algorithm,
            ..content
        },
        ObjectMetadata::default(),
        options,
    )
    .await?;
    let checksum = stored
        .metadata
        .checksum
        .clone()
        .filter(|_| algorithm.is_some());
    Ok((stored, checksum))
}

pub async fn upload_part(
    context: &RequestContext,
    input: dto::UploadPartInput,
) -> S3Result<dto::UploadPartOutput> {
    let algorithm = Algorithm::from_request(input.checksum_algorithm.as_ref())?;
    let checksum = checksum_in!(input)?;
    let content = Content {
        md5: input.content_md5,
        algorithm,
        checksum,
        ..Content::from_body(input.body, input.content_length)
    };
    let (part, checksum) = store_part(
        context,
        &input.bucket,
        &input.key,
        &input.upload_id,
        input.part_number,
        content,
    )
    .await?;
    let output = dto::UploadPartOutput {
        e_tag: part.metadata.e_tag(),
        server_side_encryption: sse_algorithm(),
        ..Default::default()
    };
    Ok(with_checksum!(checksum.as_ref(), output))
}

pub async fn upload_part_copy(
    context: &RequestContext,
    input: dto::UploadPartCopyInput,
) -> S3Result<dto::UploadPartCopyOutput> {
    let (source, copy_source_version_id) =
        object_write::find_copy_source(context, &input.copy_source, &source_conditions!(input))
            .await?;
    let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..source.commit.size_bytes,
        Some(Ok(dto::Range::Int {
            first,
            last: Some(last),
        })) if last < source.commit.size_bytes => first..last + 1,
        Some(Ok(dto::Range::Int { last: Some(_), .. })) => return Err(s3_error!(InvalidRange)),
        Some(_) => {
            return Err(s3_error!(
                InvalidArgument,
                "x-amz-copy-source-range must have the form bytes=FIRST-LAST"
            ));
        }
    };
    context.allow_keep_alive(SlowOperation {
        target: None,
        copy_source_version_id: copy_source_version_id.clone(),
    });
    let content = Content::new(
        content::read(context, source, range.clone())?,
        range.end - range.start,
    );
    let (part, checksum) = store_part(
        context,
        &input.bucket,
        &input.key,
        &input.upload_id,
        input.part_number,
        content,
    )
    .await?;
    let last_modified = Some(timestamp(part.time.0));
    let result = dto::CopyPartResult {
        e_tag: part.metadata.e_tag(),
        last_modified,
        ..Default::default()
    };
    let copy_part_result = Some(with_checksum!(checksum.as_ref(), result));
    Ok(dto::UploadPartCopyOutput {
        copy_part_result,
        copy_source_version_id,
        ..Default::default()
    })
}

pub async fn complete_multipart_upload(
    context: &RequestContext,
    input: dto::CompleteMultipartUploadInput,
) -> S3Result<dto::CompleteMultipartUploadOutput> {
    let context = context.without_trailers();
    // The completion continues if the client disconnects. A retry then finds that the upload is
    // complete.
    let completion = async move { complete_upload(&context, input).await };
    let completion = budget::current_peer().scope(TraceContext::current().attach(completion));
    tokio::spawn(completion)
        .await
        .map_err(S3Error::internal_error)?
}

/// Completes an upload. Also succeeds if an earlier attempt has already completed it with the same
/// parts.
async fn complete_upload(
    context: &RequestContext,
    input: dto::CompleteMultipartUploadInput,
) -> S3Result<dto::CompleteMultipartUploadOutput> {
    let key = context.object_key(&input.bucket, &input.key)?;
    bucket_records::get_for_write(context, &input.bucket).await?;
    context.allow_keep_alive(SlowOperation {
        target: Some(key.clone()),
        copy_source_version_id: None,
    });
    let _guard = completion_lock(&input.upload_id).lock_owned().await;
    let listed_parts = input
        .multipart_upload
        .clone()
        .and_then(|upload| upload.parts)
        .unwrap_or_default();
    let (metadata, version_id) = match join_parts(context, &key, &input, &listed_parts).await {
        Ok(stored) => (stored.metadata.clone(), stored.version_id()),
        // An earlier attempt whose response was lost may have completed the upload with the same
        // parts.
        Err(error) => {
            let etags = listed_parts.iter().map(|part| {
                part.e_tag
                    .as_ref()
                    .map_or("", |tag| tag.value().trim_matches('"'))
            });
            let etag = multipart_etag(etags);
            let is_result = |committed: &CommittedVersion| {
                let metadata = ObjectMetadata::from_version(committed);
                metadata.upload_id == input.upload_id && metadata.etag == etag
            };
            // List the versions as the gateway, because a caller with write access does not
            // necessarily have read access.
            let listed = TraceContext::current()
                .with_actor(None)
                .attach(versions::list(
                    context,
                    &input.bucket,
                    &input.key,
                    is_result,
                    1,
                ))
                .await;
            let committed = listed.unwrap_or_default().pop().ok_or(error)?.committed;
            let id = Some(version_id(&committed)).filter(|id| id != "null");
            (ObjectMetadata::from_version(&committed), id)
        }
    };
    let output = dto::CompleteMultipartUploadOutput {
        location: Some(format!("/{}/{}", input.bucket, input.key)),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: metadata.e_tag(),
        checksum_type: metadata.checksum.as_ref().map(Checksum::checksum_type),
        server_side_encryption: sse_algorithm(),
        version_id,
        ..Default::default()
    };
    Ok(with_checksum!(metadata.checksum.as_ref(), output))
}

/// Writes the listed parts as one object.
async fn join_parts(
    context: &RequestContext,
    key: &ObjectKey,
    input: &dto::CompleteMultipartUploadInput,
    listed: &[dto::CompletedPart],
) -> S3Result<StoredObject> {
    let (upload, spec) = find_upload(context, &input.bucket, &input.key, &input.upload_id).await?;
    let parts = resolve_parts(
        listed,
        list_stored_parts(context, &input.bucket, &upload.id, 0, usize::MAX).await?,
    )?;
    let size_bytes: u64 = parts.iter().map(|(part, _)| part.commit.size_bytes).sum();
    if size_bytes > content_bytes(STRIPE_BYTES_MAX) * u64::from(STRIPES_MAX) {
        return Err(s3_error!(
            EntityTooLarge,
            "the object exceeds the maximum size of 1,023 GiB"
        ));
    }
    if input
        .mpu_object_size
        .is_some_and(|expected| expected != to_signed::<i64>(size_bytes))
    {
        return Err(s3_error!(
            InvalidRequest,
            "x-amz-mp-object-size does not match the total size of the parts, {size_bytes} bytes"
        ));
    }
    let expected = conditions::expected_version(
        context,
        key,
        input.if_match.as_ref(),
        input.if_none_match.as_ref(),
    )
    .await?;
    let algorithm = spec.algorithm;
    let metadata = multipart_metadata(key, &upload.id, spec, &parts)?;
    let versions = parts.into_iter().map(|(part, _)| part).collect();
    let content = Content::new(content::concatenate(context, versions), size_bytes);
    let content = Content {
        algorithm,
        checksum: checksum_in!(input)?,
        ..content
    };
    let options = v1::PutOptions {
        expected,
        upload: Some(upload_ref(&upload)),
        settings: upload.settings,
        original: None,
    };
    content::store(
        context,
        key.clone(),
        metadata.clone().media_type(),
        content,
        metadata,
        options,
    )
    .await
}

pub async fn abort_multipart_upload(
    context: &RequestContext,
    input: dto::AbortMultipartUploadInput,
) -> S3Result<dto::AbortMultipartUploadOutput> {
    let (upload, _) = find_upload(context, &input.bucket, &input.key, &input.upload_id).await?;
    bucket_records::update(
        context,
        &input.bucket,
        Kind::AbortUpload(upload_ref(&upload)),
        S3ErrorCode::NoSuchUpload,
    )
    .await?;
    Ok(dto::AbortMultipartUploadOutput::default())
}

pub async fn list_parts(
    context: &RequestContext,
    input: dto::ListPartsInput,
) -> S3Result<dto::ListPartsOutput> {
    let (upload, spec) = find_upload(context, &input.bucket, &input.key, &input.upload_id).await?;
    let after = input.part_number_marker.unwrap_or(0);
    let limit = page_size(input.max_parts)?;
    let stored = list_stored_parts(context, &input.bucket, &upload.id, after, limit).await?;
    let part = |(number, committed): (&i32, &CommittedVersion)| {
        let metadata = ObjectMetadata::from_version(committed);
        let size = Some(to_signed(committed.commit.size_bytes));
        let last_modified = Some(timestamp(committed.time.0));
        let part = dto::Part {
            part_number: Some(*number),
            e_tag: metadata.e_tag(),
            size,
            last_modified,
            ..Default::default()
        };
        with_checksum!(
            metadata
                .checksum
                .as_ref()
                .filter(|_| spec.algorithm.is_some()),
            part
        )
    };
    let parts: Vec<dto::Part> = stored.iter().take(limit).map(part).collect();
    let (checksum_algorithm, checksum_type) = spec.checksum_fields();
    Ok(dto::ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        is_truncated: Some(stored.len() > limit),
        max_parts: Some(to_signed(limit as u64)),
        part_number_marker: Some(after),
        next_part_number_marker: parts.last().and_then(|last| last.part_number),
        parts: Some(parts),
        initiator: initiator(&upload),
        owner: Some(context.owner()),
        storage_class: standard_storage_class(),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}

pub async fn list_multipart_uploads(
    context: &RequestContext,
    input: dto::ListMultipartUploadsInput,
) -> S3Result<dto::ListMultipartUploadsOutput> {
    let encoding = NameEncoding::from_request(input.encoding_type.as_ref())?;
    let limit = page_size(input.max_uploads)?;
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let delimiter = input.delimiter.as_deref().unwrap_or_default();
    let name = input.key_marker.clone().unwrap_or_default();
    let id = input.upload_id_marker.clone().unwrap_or_default();
    let mut last_entry = v1::UploadRecord {
        name,
        id,
        ..Default::default()
    };
    let mut uploads = Vec::new();
    let mut prefixes = Vec::new();
    let mut after = Some(last_entry.clone());
    let mut is_truncated = false;
    while after.is_some() && !is_truncated {
        let page = list_upload_page(context, &input.bucket, prefix, after).await?;
        after = page.uploads.last().filter(|_| page.truncated).cloned();
        for upload in page.uploads {
            let common = common_prefix(&upload.name, prefix, delimiter);
            if common.is_some_and(|common| common <= last_entry.name.as_str()) {
                continue;
            }
            is_truncated = uploads.len() + prefixes.len() == limit;
            if is_truncated {
                break;
            }
            last_entry = common.map_or_else(
                || upload_ref(&upload),
                |common| v1::UploadRecord {
                    name: common.to_owned(),
                    ..Default::default()
                },
            );
            match common {
                Some(common) => prefixes.push(common.to_owned()),
                None => uploads.push(dto::MultipartUpload {
                    key: Some(encoding.encode(&upload.name)),
                    initiated: Some(timestamp(upload.created_millis)),
                    initiator: initiator(&upload),
                    owner: Some(context.owner()),
                    storage_class: standard_storage_class(),
                    upload_id: Some(upload.id),
                    ..Default::default()
                }),
            }
        }
    }
    Ok(dto::ListMultipartUploadsOutput {
        uploads: Some(uploads),
        common_prefixes: encoding.encode_prefixes(&prefixes),
        is_truncated: Some(is_truncated),
        next_key_marker: is_truncated.then(|| encoding.encode(&last_entry.name)),
        next_upload_id_marker: is_truncated.then_some(last_entry.id),
        key_marker: encoding.encode_non_empty(input.key_marker.as_deref()),
        prefix: encoding.encode_non_empty(Some(prefix)),
        delimiter: encoding.encode_non_empty(Some(delimiter)),
        max_uploads: input.max_uploads.or(Some(to_signed(LIST_ROWS_MAX as u64))),
        upload_id_marker: input.upload_id_marker,
        bucket: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}
