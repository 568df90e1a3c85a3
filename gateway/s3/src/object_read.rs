//! GetObject, HeadObject and GetObjectAttributes.
//!
//! **Invariants.** The headers and the content of a response belong to the same version, which is looked up once.
//! If a read fails partway, the response is aborted, so that a client cannot mistake it for a complete one.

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
    metadata::{Checksum, ObjectMetadata, encryption, name_of, version_id, with_checksum},
    object_lock::{legal_hold_status, mode_of},
    tags,
    values::{signed, timestamp},
    versions,
};

/// A `$to` with these fields of `$from`. HeadObject is GetObject in types of its own.
macro_rules! retyped {
    ($from:expr => $to:ident: $($field:ident)*) => {
        dto::$to { $($field: $from.$field,)* ..Default::default() }
    };
}

/// The bytes that a request asks for; `None`: all.
fn part_of(input: &dto::GetObjectInput, description: &ObjectMetadata, size_bytes: u64) -> S3Result<Option<Range<u64>>> {
    let outside = || with_headers(s3_error!(InvalidRange), [(header::CONTENT_RANGE, format!("bytes */{size_bytes}"))]);
    match (input.range, input.part_number) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => {
            Err(s3_error!(InvalidRequest, "the Range header and the partNumber parameter cannot be used together"))
        }
        (Some(range), None) => {
            range.check(size_bytes).ok().filter(|range| !range.is_empty()).map(Some).ok_or_else(outside)
        }
        (None, Some(1)) if description.parts.is_empty() => Ok(None),
        (None, Some(number)) => {
            let part = usize::try_from(number).ok().and_then(|it| description.part_ranges().nth(it.checked_sub(1)?));
            let part = part.ok_or_else(|| s3_error!(InvalidPart, "part {number} does not exist in this object"))?;
            if part.is_empty() && size_bytes > 0 { Err(outside()) } else { Ok(Some(part).filter(|it| !it.is_empty())) }
        }
    }
}

/// Returns the response headers, the version and the byte range to send.
async fn prepare_response(
    context: &RequestContext,
    input: dto::GetObjectInput,
) -> S3Result<(dto::GetObjectOutput, CommittedVersion, Range<u64>)> {
    if input.sse_customer_algorithm.is_some() {
        return Err(s3_error!(
            InvalidRequest,
            "server-side encryption with customer-provided keys (SSE-C) is not supported"
        ));
    }
    let sealed = versions::find_object(context, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    let (description, size_bytes) = (ObjectMetadata::of(&sealed), sealed.commit.size_bytes);
    let part = part_of(&input, &description, size_bytes);
    let dto::GetObjectInput { if_match, if_none_match, if_modified_since, if_unmodified_since, .. } = input;
    Conditions { if_match, if_none_match, if_modified_since, if_unmodified_since }.check(&sealed, &description)?;
    let (part, header) = (part?, |name: &str| description.headers.get(name).cloned());
    let range = part.clone().unwrap_or(0..size_bytes);
    let of_part = input.part_number.and_then(|number| description.part_checksum(number));
    let checksum = if part.is_some() { &of_part } else { &description.checksum };
    let checksum = checksum.as_ref().filter(|_| input.checksum_mode.is_some());
    let (terms, parts) = (&sealed.settings, description.part_ranges().count() as u64);
    let output = dto::GetObjectOutput {
        accept_ranges: Some("bytes".to_owned()),
        content_length: Some(signed(range.end - range.start)),
        content_range: part.map(|part| format!("bytes {}-{}/{size_bytes}", part.start, part.end - 1)),
        e_tag: description.e_tag(),
        last_modified: Some(timestamp(sealed.time.0)),
        version_id: Some(version_id(&sealed)).filter(|id| id != "null" || input.version_id.is_some()),
        cache_control: header("cache-control"),
        content_disposition: header("content-disposition"),
        content_encoding: header("content-encoding"),
        content_language: header("content-language"),
        content_type: header("content-type").or_else(|| Some("binary/octet-stream".to_owned())),
        expires: header("expires").and_then(|millis| millis.parse().ok()).map(timestamp),
        metadata: Some(description.metadata.clone().into_iter().collect()),
        checksum_type: checksum.and(description.checksum.as_ref()).map(Checksum::kind),
        parts_count: (input.part_number.is_some() && parts > 0).then(|| signed(parts)),
        tag_count: Some(signed(tags::decrypt(context, terms)?.len() as u64)).filter(|count| *count > 0),
        object_lock_mode: terms.retention.map(|it| dto::ObjectLockMode::from_static(mode_of(it.compliance))),
        object_lock_retain_until_date: terms.retention.map(|retention| timestamp(retention.until_millis)),
        object_lock_legal_hold_status: terms.legal_hold.map(legal_hold_status),
        server_side_encryption: encryption(),
        ..Default::default()
    };
    Ok((with_checksum!(checksum, output), sealed, range))
}

pub async fn get_object(context: &RequestContext, input: dto::GetObjectInput) -> S3Result<dto::GetObjectOutput> {
    let (output, sealed, range) = prepare_response(context, input).await?;
    let mut pieces = content::read(context, sealed, range)?;
    // What cannot be read at all gets an error, not an answer that is cut off.
    let first = pieces.try_next().await?;
    let counter = metrics::counter!("pacsvault_gateway_s3_bytes_total", "direction" => "out");
    let all = futures::stream::iter(first.map(Ok)).chain(pieces).map_err(io::Error::other);
    let body = axum::body::Body::from_stream(all.inspect_ok(move |piece| counter.increment(piece.len() as u64)));
    Ok(dto::GetObjectOutput { body: Some(s3s::Body::http_body_unsync(body).into()), ..output })
}

/// With a header that `s3s` has no field for.
pub async fn head_object(
    context: &RequestContext,
    input: dto::HeadObjectInput,
) -> S3Result<S3Response<dto::HeadObjectOutput>> {
    let (name, is_current) = (input.bucket.clone(), input.version_id.is_none());
    let asked = retyped!(input => GetObjectInput: bucket key version_id range part_number checksum_mode sse_customer_algorithm
        if_match if_none_match if_modified_since if_unmodified_since);
    let ((head, sealed, _), bucket) =
        futures::try_join!(prepare_response(context, asked), bucket_records::get(context, &name))?;
    let expiration = lifecycle::expiration_header(
        context,
        &bucket,
        name_of(&sealed),
        sealed.commit.size_bytes,
        &sealed.settings,
        sealed.time.0,
    );
    let tag_count = head.tag_count.map(|count| (s3s::header::X_AMZ_TAGGING_COUNT, count.into()));
    let output = retyped!(head => HeadObjectOutput: accept_ranges content_length content_range e_tag last_modified version_id
        cache_control content_disposition content_encoding content_language content_type expires metadata parts_count
        checksum_type checksum_crc32 checksum_crc32c checksum_crc64nvme checksum_sha1 checksum_sha256
        object_lock_mode object_lock_retain_until_date object_lock_legal_hold_status server_side_encryption);
    let output = dto::HeadObjectOutput { expiration: expiration.filter(|_| is_current), ..output };
    Ok(S3Response::with_headers(output, tag_count.into_iter().collect()))
}

pub async fn get_object_attributes(
    context: &RequestContext,
    input: dto::GetObjectAttributesInput,
) -> S3Result<dto::GetObjectAttributesOutput> {
    let sealed = versions::find_object(context, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    let description = ObjectMetadata::of(&sealed);
    let is_asked = |name| input.object_attributes.iter().any(|all| all.as_str().split(',').any(|it| it.trim() == name));
    let checksum = description.checksum.as_ref().filter(|_| is_asked("Checksum")).map(|checksum| {
        with_checksum!(
            Some(&checksum.bare()),
            dto::Checksum { checksum_type: Some(checksum.kind()), ..Default::default() }
        )
    });
    let (after, most) = (input.part_number_marker.unwrap_or(0), input.max_parts.unwrap_or(1_000));
    let behind = (1..).zip(description.part_ranges()).filter(|(number, _)| *number > after);
    let part = |(number, range): (i32, Range<u64>)| {
        let size = Some(signed(range.end - range.start));
        let part = dto::ObjectPart { part_number: Some(number), size, ..Default::default() };
        with_checksum!(description.part_checksum(number).as_ref(), part)
    };
    let parts: Vec<_> = behind.take(usize::try_from(most).unwrap_or(0)).map(part).collect();
    let (count, last) = (signed(description.part_ranges().count() as u64), parts.last().and_then(|it| it.part_number));
    let object_parts = dto::GetObjectAttributesParts {
        is_truncated: Some(last.is_some_and(|last| last < count)),
        max_parts: Some(most),
        part_number_marker: Some(after),
        next_part_number_marker: last,
        parts: Some(parts),
        total_parts_count: Some(count),
    };
    Ok(dto::GetObjectAttributesOutput {
        checksum,
        e_tag: description.e_tag().filter(|_| is_asked("ETag")),
        object_parts: (count > 0 && is_asked("ObjectParts")).then_some(object_parts),
        object_size: is_asked("ObjectSize").then(|| signed(sealed.commit.size_bytes)),
        storage_class: is_asked("StorageClass").then(|| dto::StorageClass::from_static(dto::StorageClass::STANDARD)),
        last_modified: Some(timestamp(sealed.time.0)),
        version_id: Some(version_id(&sealed)).filter(|id| id != "null"),
        ..Default::default()
    })
}
