//! GetObject, HeadObject and GetObjectAttributes.
//!
//! # Invariants
//!
//! - The headers and the content of a response belong to the same version, which is looked up once.
//! - If a read fails partway, the response is aborted, so that a client cannot mistake it for a
//!   complete one.

use std::{io, ops::Range};

use futures::{StreamExt, TryStreamExt};
use http::header;
use pacsvault_model::catalog::CommittedVersion;
use s3s::{S3Response, S3Result, dto, s3_error};

use crate::{
    bucket_records,
    conditions::Conditions,
    content,
    context::RequestContext,
    error::with_headers,
    lifecycle,
    metadata::{Checksum, ObjectMetadata, object_name, sse_algorithm, version_id, with_checksum},
    object_lock::{legal_hold_status, retention_mode_name},
    tags,
    values::{timestamp, to_signed},
    versions,
};

/// Builds a `$to` from the listed fields of `$from`. HeadObject has the same fields as GetObject,
/// but separate types.
macro_rules! copy_fields {
    ($from:expr => $to:ident: $($field:ident)*) => {
        dto::$to { $($field: $from.$field,)* ..Default::default() }
    };
}

/// Returns the byte range that the `Range` header or the part number selects, or `None` for the
/// entire object.
fn requested_range(
    input: &dto::GetObjectInput,
    metadata: &ObjectMetadata,
    size_bytes: u64,
) -> S3Result<Option<Range<u64>>> {
    let invalid_range = || {
        with_headers(
            s3_error!(InvalidRange),
            [(header::CONTENT_RANGE, format!("bytes */{size_bytes}"))],
        )
    };
    match (input.range, input.part_number) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(s3_error!(
            InvalidRequest,
            "the Range header and the partNumber parameter cannot be used together"
        )),
        (Some(range), None) => range
            .check(size_bytes)
            .ok()
            .filter(|range| !range.is_empty())
            .map(Some)
            .ok_or_else(invalid_range),
        (None, Some(1)) if metadata.parts.is_empty() => Ok(None),
        (None, Some(number)) => {
            let part = usize::try_from(number)
                .ok()
                .and_then(|number| metadata.part_ranges().nth(number.checked_sub(1)?));
            let part = part.ok_or_else(|| {
                s3_error!(InvalidPart, "part {number} does not exist in this object")
            })?;
            if part.is_empty() && size_bytes > 0 {
                Err(invalid_range())
            } else {
                Ok(Some(part).filter(|range| !range.is_empty()))
            }
        }
    }
}

/// Returns the response headers, the version and the byte range to send.
async fn prepare_response(
    context: &RequestContext,
    input: dto::GetObjectInput,
) -> S3Result<(dto::GetObjectOutput, CommittedVersion, Range<u64>)> {
    let committed = versions::find_object(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let metadata = ObjectMetadata::from_version(&committed);
    let size_bytes = committed.commit.size_bytes;
    let selected_range = requested_range(&input, &metadata, size_bytes);
    let dto::GetObjectInput {
        if_match,
        if_none_match,
        if_modified_since,
        if_unmodified_since,
        ..
    } = input;
    Conditions {
        if_match,
        if_none_match,
        if_modified_since,
        if_unmodified_since,
    }
    .check(&committed, &metadata)?;
    let selected_range = selected_range?;
    let header = |name: &str| metadata.headers.get(name).cloned();
    let range = selected_range.clone().unwrap_or(0..size_bytes);
    let part_checksum = input
        .part_number
        .and_then(|number| metadata.part_checksum(number));
    let checksum = if selected_range.is_some() {
        &part_checksum
    } else {
        &metadata.checksum
    };
    let checksum = checksum.as_ref().filter(|_| input.checksum_mode.is_some());
    let settings = &committed.settings;
    let part_count = metadata.part_ranges().count() as u64;
    let output = dto::GetObjectOutput {
        accept_ranges: Some("bytes".to_owned()),
        content_length: Some(to_signed(range.end - range.start)),
        content_range: selected_range.map(|selected_range| {
            format!(
                "bytes {}-{}/{size_bytes}",
                selected_range.start,
                selected_range.end - 1
            )
        }),
        e_tag: metadata.e_tag(),
        last_modified: Some(timestamp(committed.time.0)),
        version_id: Some(version_id(&committed))
            .filter(|id| id != "null" || input.version_id.is_some()),
        cache_control: header("cache-control"),
        content_disposition: header("content-disposition"),
        content_encoding: header("content-encoding"),
        content_language: header("content-language"),
        content_type: header("content-type").or_else(|| Some("binary/octet-stream".to_owned())),
        expires: header("expires"),
        metadata: Some(metadata.user_metadata.clone().into_iter().collect()),
        checksum_type: checksum
            .and(metadata.checksum.as_ref())
            .map(Checksum::checksum_type),
        parts_count: (input.part_number.is_some() && part_count > 0).then(|| to_signed(part_count)),
        tag_count: Some(to_signed(tags::decrypt(context, settings)?.len() as u64))
            .filter(|count| *count > 0),
        object_lock_mode: settings.retention.map(|retention| {
            dto::ObjectLockMode::from_static(retention_mode_name(retention.compliance))
        }),
        object_lock_retain_until_date: settings
            .retention
            .map(|retention| timestamp(retention.until_millis)),
        object_lock_legal_hold_status: settings.legal_hold.map(legal_hold_status),
        server_side_encryption: sse_algorithm(),
        ..Default::default()
    };
    Ok((with_checksum!(checksum, output), committed, range))
}

pub async fn get_object(
    context: &RequestContext,
    input: dto::GetObjectInput,
) -> S3Result<dto::GetObjectOutput> {
    let (output, committed, range) = prepare_response(context, input).await?;
    let mut chunks = content::read(context, committed, range)?;
    // Read the first chunk before responding, so that an unreadable object causes an error response
    // instead of a truncated body.
    let first_chunk = chunks.try_next().await?;
    let counter = metrics::counter!("pacsvault_gateway_s3_bytes_total", "direction" => "out");
    let all_chunks = futures::stream::iter(first_chunk.map(Ok))
        .chain(chunks)
        .map_err(io::Error::other);
    let body = axum::body::Body::from_stream(
        all_chunks.inspect_ok(move |chunk| counter.increment(chunk.len() as u64)),
    );
    Ok(dto::GetObjectOutput {
        body: Some(s3s::Body::http_body_unsync(body).into()),
        ..output
    })
}

/// Handles HeadObject. Unlike the other handlers, it returns an `S3Response`, because the output
/// type of `s3s` has no field for the `x-amz-tagging-count` header.
pub async fn head_object(
    context: &RequestContext,
    input: dto::HeadObjectInput,
) -> S3Result<S3Response<dto::HeadObjectOutput>> {
    let bucket_name = input.bucket.clone();
    let is_current = input.version_id.is_none();
    let get_input = copy_fields!(input => GetObjectInput: bucket key version_id range part_number checksum_mode
        if_match if_none_match if_modified_since if_unmodified_since);
    let ((head, committed, _), bucket) = futures::try_join!(
        prepare_response(context, get_input),
        bucket_records::get(context, &bucket_name)
    )?;
    let expiration = lifecycle::expiration_header(
        context,
        &bucket,
        object_name(&committed),
        committed.commit.size_bytes,
        &committed.settings,
        committed.time.0,
    );
    let tag_count = head
        .tag_count
        .map(|count| (s3s::header::X_AMZ_TAGGING_COUNT, count.into()));
    let output = copy_fields!(head => HeadObjectOutput: accept_ranges content_length content_range e_tag last_modified version_id
        cache_control content_disposition content_encoding content_language content_type expires metadata parts_count
        checksum_type checksum_crc32 checksum_crc32c checksum_crc64nvme checksum_sha1 checksum_sha256
        object_lock_mode object_lock_retain_until_date object_lock_legal_hold_status server_side_encryption);
    let output = dto::HeadObjectOutput {
        expiration: expiration.filter(|_| is_current),
        ..output
    };
    Ok(S3Response::with_headers(
        output,
        tag_count.into_iter().collect(),
    ))
}

pub async fn get_object_attributes(
    context: &RequestContext,
    input: dto::GetObjectAttributesInput,
) -> S3Result<dto::GetObjectAttributesOutput> {
    let committed = versions::find_object(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let metadata = ObjectMetadata::from_version(&committed);
    let is_requested = |name| {
        input
            .object_attributes
            .iter()
            .any(|list| list.as_str().split(',').any(|item| item.trim() == name))
    };
    let checksum = metadata
        .checksum
        .as_ref()
        .filter(|_| is_requested("Checksum"))
        .map(|checksum| {
            with_checksum!(
                Some(&checksum.without_part_count()),
                dto::Checksum {
                    checksum_type: Some(checksum.checksum_type()),
                    ..Default::default()
                }
            )
        });
    let after = input.part_number_marker.unwrap_or(0);
    let limit = input.max_parts.unwrap_or(1_000);
    let remaining_parts = (1..)
        .zip(metadata.part_ranges())
        .filter(|(number, _)| *number > after);
    let part = |(number, range): (i32, Range<u64>)| {
        let size = Some(to_signed(range.end - range.start));
        let part = dto::ObjectPart {
            part_number: Some(number),
            size,
            ..Default::default()
        };
        with_checksum!(metadata.part_checksum(number).as_ref(), part)
    };
    let parts: Vec<_> = remaining_parts
        .take(usize::try_from(limit).unwrap_or(0))
        .map(part)
        .collect();
    let count = to_signed(metadata.part_ranges().count() as u64);
    let last = parts.last().and_then(|part| part.part_number);
    let object_parts = dto::GetObjectAttributesParts {
        is_truncated: Some(last.is_some_and(|last| last < count)),
        max_parts: Some(limit),
        part_number_marker: Some(after),
        next_part_number_marker: last,
        parts: Some(parts),
        total_parts_count: Some(count),
    };
    Ok(dto::GetObjectAttributesOutput {
        checksum,
        e_tag: metadata.e_tag().filter(|_| is_requested("ETag")),
        object_parts: (count > 0 && is_requested("ObjectParts")).then_some(object_parts),
        object_size: is_requested("ObjectSize").then(|| to_signed(committed.commit.size_bytes)),
        storage_class: is_requested("StorageClass")
            .then(|| dto::StorageClass::from_static(dto::StorageClass::STANDARD)),
        last_modified: Some(timestamp(committed.time.0)),
        version_id: Some(version_id(&committed)).filter(|id| id != "null"),
        ..Default::default()
    })
}
