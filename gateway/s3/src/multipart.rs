//! Multipart uploads.
//!
//! Each part is a separate object, committed with the durability target of its bucket. Completing an upload reads
//! the parts and writes one object. The content is written twice, but the result is an ordinary object with one
//! digest, one receipt and one record to lock, repair and back up.
//!
//! **Invariants.** One Raft log entry commits the object and deletes its parts. After any earlier failure the parts
//! remain, and any gateway can complete the upload.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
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
use pacsvault_ports::trail::Trail;
use s3s::{
    S3Error, S3ErrorCode, S3Result,
    crypto::{Checksum as _, Md5},
    dto, s3_error,
};
use serde::{Deserialize, Serialize};

use crate::{
    bucket_records,
    conditions::{self, source_conditions},
    content::{self, Content, Stored},
    context::RequestContext,
    error::IntoS3Result,
    listing::{Encoding, rows_max},
    metadata::{Algorithm, Checksum, ObjectMetadata, checksum_in, encryption, name_of, version_id, with_checksum},
    object_write::{self, object_options},
    values::{hex, signed, timestamp},
    versions,
};

/// Smallest part but the last: that of S3.
const PART_BYTES_MIN: u64 = 5 << 20;
/// A completion that takes longer is answered with 200 and spaces until it ends, as S3 does. Clients wait 60 s for a first byte.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

/// What an upload is to become.
#[derive(Default, Serialize, Deserialize)]
struct Plan {
    description: ObjectMetadata,
    algorithm: Option<Algorithm>,
    /// Its checksum is of the checksums of its parts, not of its content.
    is_composite: bool,
}

impl Plan {
    fn checksum(&self) -> (Option<dto::ChecksumAlgorithm>, Option<dto::ChecksumType>) {
        let kind = if self.is_composite { dto::ChecksumType::COMPOSITE } else { dto::ChecksumType::FULL_OBJECT };
        self.algorithm
            .map(|it| (dto::ChecksumAlgorithm::from_static(it.name()), dto::ChecksumType::from_static(kind)))
            .unzip()
    }
}

/// Whether a checksum is to be that of the parts' checksums.
fn is_composite(algorithm: Option<Algorithm>, kind: Option<&dto::ChecksumType>) -> S3Result<bool> {
    use Algorithm::{Crc32, Crc32c, Crc64Nvme, Sha1, Sha256};
    match (algorithm, kind.map(dto::ChecksumType::as_str)) {
        (None | Some(Crc64Nvme), None) | (Some(Crc32 | Crc32c | Crc64Nvme), Some(dto::ChecksumType::FULL_OBJECT)) => {
            Ok(false)
        }
        (Some(Crc32 | Crc32c | Sha1 | Sha256), None | Some(dto::ChecksumType::COMPOSITE)) => Ok(true),
        _ => Err(s3_error!(InvalidRequest, "the checksum type is not valid for this checksum algorithm")),
    }
}

/// What the completions of one upload take turns by. A client that tries again must not have its content copied twice at once.
fn turns(upload_id: &str) -> Arc<tokio::sync::Mutex<()>> {
    static ALL: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>> = Mutex::new(BTreeMap::new());
    let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|_, turns| turns.strong_count() > 0);
    let turns = all.get(upload_id).and_then(Weak::upgrade).unwrap_or_default();
    all.insert(upload_id.to_owned(), Arc::downgrade(&turns));
    turns
}

/// Only what names it.
fn named(upload: &v1::UploadRecord) -> v1::UploadRecord {
    v1::UploadRecord { name: upload.name.clone(), id: upload.id.clone(), ..Default::default() }
}

fn initiator(upload: &v1::UploadRecord) -> Option<dto::Initiator> {
    Some(dto::Initiator { display_name: Some(upload.created_by.clone()), id: Some(upload.created_by.clone()) })
}

fn standard() -> Option<dto::StorageClass> {
    Some(dto::StorageClass::from_static(dto::StorageClass::STANDARD))
}

/// The parts that a client has listed, if they are those that are stored.
fn chosen(
    listed: &[dto::CompletedPart],
    mut stored: BTreeMap<i32, CommittedVersion>,
) -> S3Result<Vec<(CommittedVersion, ObjectMetadata)>> {
    if listed.is_empty() {
        return Err(s3_error!(MalformedXML, "CompleteMultipartUpload requires at least one part"));
    }
    if !listed.is_sorted_by(|one, next| one.part_number < next.part_number) {
        return Err(s3_error!(InvalidPartOrder));
    }
    let one = |listed: &dto::CompletedPart| {
        let number = listed.part_number.unwrap_or(0);
        let other = || s3_error!(InvalidPart, "part {number} was not uploaded, or its ETag or checksum does not match");
        let sealed = stored.remove(&number).ok_or_else(other)?;
        let description = ObjectMetadata::of(&sealed);
        let is_same = listed.e_tag.as_ref().is_some_and(|e_tag| e_tag.value().trim_matches('"') == description.etag)
            && checksum_in!(listed)?.is_none_or(|given| description.checksum == Some(given));
        if is_same { Ok((sealed, description)) } else { Err(other()) }
    };
    let parts: Vec<_> = listed.iter().map(one).collect::<S3Result<_>>()?;
    if parts.iter().rev().skip(1).any(|(sealed, _)| sealed.commit.size_bytes < PART_BYTES_MIN) {
        return Err(s3_error!(EntityTooSmall, "every part except the last must be at least 5 MiB"));
    }
    Ok(parts)
}

/// The ETag of an object whose parts have these.
fn joined_etag<'a>(etags: impl ExactSizeIterator<Item = &'a str>) -> String {
    let (count, mut md5) = (etags.len(), Md5::new());
    etags.for_each(|etag| md5.update(&u128::from_str_radix(etag, 16).unwrap_or(0).to_be_bytes()));
    format!("{}-{count}", hex(&md5.finalize()))
}

/// The description of the object that these parts make.
fn joined(
    key: &ObjectKey,
    id: &str,
    plan: Plan,
    parts: &[(CommittedVersion, ObjectMetadata)],
) -> S3Result<ObjectMetadata> {
    let composite = |algorithm| {
        let made = Checksum::composite(algorithm, parts.iter().map(|(_, part)| part.checksum.as_ref()));
        made.ok_or_else(|| {
            s3_error!(InvalidPart, "the checksum algorithm of a part does not match that of the multipart upload")
        })
    };
    let runs = parts.chunk_by(|(one, _), (next, _)| one.commit.size_bytes == next.commit.size_bytes);
    let of_part = |(_, part): &(_, ObjectMetadata)| {
        part.checksum.clone().filter(|it| Some(it.0) == plan.algorithm).map(|it| it.1)
    };
    let mut description = ObjectMetadata {
        part_checksums: parts.iter().map(of_part).collect::<Option<_>>().unwrap_or_default(),
        etag: joined_etag(parts.iter().map(|(_, part)| part.etag.as_str())),
        checksum: plan.algorithm.filter(|_| plan.is_composite).map(composite).transpose()?,
        upload: id.to_owned(),
        parts: runs.map(|run| (signed(run.len() as u64), run[0].0.commit.size_bytes)).collect(),
        ..plan.description
    };
    if !description.fits(key) {
        description.part_checksums.clear();
    }
    Ok(if description.fits(key) { description } else { ObjectMetadata { parts: Vec::new(), ..description } })
}

async fn find_upload(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    id: &str,
) -> S3Result<(v1::UploadRecord, Plan)> {
    let (extent, prefix) = (context.writable_scope(bucket)?.to_string(), name.to_owned());
    let asked = v1::ListUploadsRequest { scope: extent, prefix, id: id.to_owned(), after: None };
    let found = context.client().call(asked).await.or_missing(S3ErrorCode::NoSuchBucket)?.uploads.pop();
    let upload = found.filter(|upload| upload.id == id).ok_or_else(|| s3_error!(NoSuchUpload))?;
    context.decrypt(&upload.description).map(|plan| (upload, plan))
}

/// Returns one page of the uploads that follow `after`.
pub async fn upload_page(
    context: &RequestContext,
    bucket: &str,
    prefix: &str,
    after: Option<v1::UploadRecord>,
) -> S3Result<v1::ListUploadsResponse> {
    let (extent, prefix) = (context.scope(bucket)?.to_string(), prefix.to_owned());
    let asked = v1::ListUploadsRequest { scope: extent, prefix, id: String::new(), after: after.as_ref().map(named) };
    context.client().call(asked).await.or_missing(S3ErrorCode::NoSuchBucket)
}

/// Aborts the uploads that match `is_due`, and returns their number.
pub async fn abort_uploads(
    context: &RequestContext,
    bucket: &str,
    is_due: impl Fn(&v1::UploadRecord) -> bool,
) -> S3Result<u64> {
    let (mut after, mut count) = (None, 0);
    loop {
        let mut page = upload_page(context, bucket, "", after).await?;
        for upload in &page.uploads {
            if is_due(upload) {
                bucket_records::update(context, bucket, Kind::AbortUpload(named(upload)), S3ErrorCode::NoSuchUpload)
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

/// Returns the parts that follow part number `after`. Stops after the first page that exceeds `most` parts.
async fn stored_parts(
    context: &RequestContext,
    bucket: &str,
    id: &str,
    after: i32,
    most: usize,
) -> S3Result<BTreeMap<i32, CommittedVersion>> {
    let (extent, prefix, mut parts) = (context.scope(bucket)?.to_string(), parts_prefix(id), BTreeMap::new());
    let after = Some(v1::VersionName { name: format!("{prefix}{:05}", after.clamp(0, 99_999)), version: 0 });
    let mut asked = v1::ListObjectsRequest { scope: extent, prefix, after, ..Default::default() };
    loop {
        let page =
            context.client().buckets().list_objects(asked.clone()).await.or_missing(S3ErrorCode::NoSuchBucket)?;
        let numbered =
            |sealed: CommittedVersion| Some((name_of(&sealed).strip_prefix(&asked.prefix)?.parse().ok()?, sealed));
        parts.extend(page.versions.into_iter().filter_map(|part| numbered(part.stored)));
        asked.page_token = page.next_page_token;
        if asked.page_token.is_empty() || parts.len() > most {
            return Ok(parts);
        }
    }
}

pub async fn create_multipart_upload(
    context: &RequestContext,
    input: dto::CreateMultipartUploadInput,
) -> S3Result<dto::CreateMultipartUploadOutput> {
    let (key, asked) = (context.object_key(&input.bucket, &input.key)?, object_options!(input));
    let (description, terms) = object_write::validate_options(
        context,
        &object_write::target_bucket(context, &input.bucket, &asked).await?,
        &key,
        asked,
    )?;
    let algorithm = Algorithm::named(input.checksum_algorithm.as_ref())?;
    let plan = Plan { description, algorithm, is_composite: is_composite(algorithm, input.checksum_type.as_ref())? };
    let env = context.client().env();
    let id = hex(&WriteId::new(env.wall(), u128::from(env.random()) << 64 | u128::from(env.random())).0);
    let (name, description) = (input.key.clone(), context.encrypt(&plan)?);
    let upload = v1::UploadRecord { name, id: id.clone(), description, settings: Some(terms), ..Default::default() };
    bucket_records::update(context, &input.bucket, Kind::BeginUpload(upload), S3ErrorCode::InvalidRequest).await?;
    let (checksum_algorithm, checksum_type) = plan.checksum();
    Ok(dto::CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(id),
        checksum_algorithm,
        checksum_type,
        server_side_encryption: encryption(),
        ..Default::default()
    })
}

/// Stores one part. Also returns its checksum, if the request or the upload specifies an algorithm.
async fn store_part(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    id: &str,
    number: i32,
    content: Content,
) -> S3Result<(Stored, Option<Checksum>)> {
    if !u32::try_from(number).is_ok_and(|number| (1..=PARTS_MAX).contains(&number)) {
        return Err(s3_error!(InvalidArgument, "the part number must be between 1 and {PARTS_MAX}"));
    }
    bucket_records::get_for_write(context, bucket).await?;
    let (upload, plan) = find_upload(context, bucket, name, id).await?;
    let own = content.checksum.as_ref().map(|given| given.0).or(content.algorithm);
    if plan.is_composite && own.is_some_and(|own| Some(own) != plan.algorithm) {
        return Err(s3_error!(
            InvalidRequest,
            "the checksum algorithm of the part does not match that of the multipart upload"
        ));
    }
    let (key, algorithm) =
        (context.internal_key(bucket, &format!("{}{number:05}", parts_prefix(id)))?, own.or(plan.algorithm));
    let options = v1::PutOptions { upload: Some(named(&upload)), ..Default::default() };
    let stored =
        content::store(context, key, SCRATCH, Content { algorithm, ..content }, ObjectMetadata::default(), options)
            .await?;
    let checksum = stored.description.checksum.clone().filter(|_| algorithm.is_some());
    Ok((stored, checksum))
}

pub async fn upload_part(context: &RequestContext, input: dto::UploadPartInput) -> S3Result<dto::UploadPartOutput> {
    let (algorithm, checksum) = (Algorithm::named(input.checksum_algorithm.as_ref())?, checksum_in!(input)?);
    let content =
        Content { md5: input.content_md5, algorithm, checksum, ..Content::sent(input.body, input.content_length) };
    let (part, checksum) =
        store_part(context, &input.bucket, &input.key, &input.upload_id, input.part_number, content).await?;
    let output = dto::UploadPartOutput {
        e_tag: part.description.e_tag(),
        server_side_encryption: encryption(),
        ..Default::default()
    };
    Ok(with_checksum!(checksum.as_ref(), output))
}

pub async fn upload_part_copy(
    context: &RequestContext,
    input: dto::UploadPartCopyInput,
) -> S3Result<dto::UploadPartCopyOutput> {
    let (source, copy_source_version_id) =
        object_write::find_copy_source(context, &input.copy_source, &source_conditions!(input)).await?;
    let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..source.commit.size_bytes,
        Some(Ok(dto::Range::Int { first, last: Some(last) })) if last < source.commit.size_bytes => first..last + 1,
        Some(Ok(dto::Range::Int { last: Some(_), .. })) => return Err(s3_error!(InvalidRange)),
        Some(_) => {
            return Err(s3_error!(InvalidArgument, "x-amz-copy-source-range must have the form bytes=FIRST-LAST"));
        }
    };
    let content = Content::of(content::read(context, source, range.clone())?, range.end - range.start);
    let (part, checksum) =
        store_part(context, &input.bucket, &input.key, &input.upload_id, input.part_number, content).await?;
    let last_modified = Some(timestamp(part.acked.receipt.time.0));
    let result = dto::CopyPartResult { e_tag: part.description.e_tag(), last_modified, ..Default::default() };
    let copy_part_result = Some(with_checksum!(checksum.as_ref(), result));
    Ok(dto::UploadPartCopyOutput { copy_part_result, copy_source_version_id, ..Default::default() })
}

pub async fn complete_multipart_upload(
    context: &RequestContext,
    input: dto::CompleteMultipartUploadInput,
) -> S3Result<dto::CompleteMultipartUploadOutput> {
    let context = context.without_trailers();
    // It goes on when its client has gone, who finds it done at the next try.
    let completing = tokio::spawn(Trail::current().follow(async move { complete(&context, input).await }));
    let mut completing = Box::pin(async { completing.await.map_err(S3Error::internal_error)? });
    match tokio::time::timeout(ANSWER_WITHIN, &mut completing).await {
        Ok(completed) => completed,
        Err(_) => Ok(dto::CompleteMultipartUploadOutput { future: Some(completing), ..Default::default() }),
    }
}

async fn complete(
    context: &RequestContext,
    input: dto::CompleteMultipartUploadInput,
) -> S3Result<dto::CompleteMultipartUploadOutput> {
    let key = context.object_key(&input.bucket, &input.key)?;
    bucket_records::get_for_write(context, &input.bucket).await?;
    let _turn = turns(&input.upload_id).lock_owned().await;
    let listed = input.multipart_upload.clone().and_then(|upload| upload.parts).unwrap_or_default();
    let (description, version_id) = match join_parts(context, &key, &input, &listed).await {
        Ok(stored) => (stored.description.clone(), stored.version_id()),
        // An earlier try, whose answer was lost, may have completed it with the same parts.
        Err(error) => {
            // As the gateway: who has stored it need not be a reader.
            let current = Trail::current().acting(None).follow(versions::current(context, &key)).await;
            let etag =
                joined_etag(listed.iter().map(|it| it.e_tag.as_ref().map_or("", |it| it.value().trim_matches('"'))));
            let current = current.ok().flatten().map(|it| (ObjectMetadata::of(&it), version_id(&it)));
            let (description, id) =
                current.filter(|(it, _)| it.upload == input.upload_id && it.etag == etag).ok_or(error)?;
            (description, Some(id).filter(|id| id != "null"))
        }
    };
    let output = dto::CompleteMultipartUploadOutput {
        location: Some(format!("/{}/{}", input.bucket, input.key)),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: description.e_tag(),
        checksum_type: description.checksum.as_ref().map(Checksum::kind),
        server_side_encryption: encryption(),
        version_id,
        ..Default::default()
    };
    Ok(with_checksum!(description.checksum.as_ref(), output))
}

/// Writes the listed parts as one object.
async fn join_parts(
    context: &RequestContext,
    key: &ObjectKey,
    input: &dto::CompleteMultipartUploadInput,
    listed: &[dto::CompletedPart],
) -> S3Result<Stored> {
    let (upload, plan) = find_upload(context, &input.bucket, &input.key, &input.upload_id).await?;
    let parts = chosen(listed, stored_parts(context, &input.bucket, &upload.id, 0, usize::MAX).await?)?;
    let size_bytes: u64 = parts.iter().map(|(part, _)| part.commit.size_bytes).sum();
    if size_bytes > content_bytes(STRIPE_BYTES_MAX) * u64::from(STRIPES_MAX) {
        return Err(s3_error!(EntityTooLarge, "the object exceeds the maximum size of 1,023 GiB"));
    }
    if input.mpu_object_size.is_some_and(|given| given != signed::<i64>(size_bytes)) {
        return Err(s3_error!(
            InvalidRequest,
            "x-amz-mp-object-size does not match the total size of the parts, {size_bytes} bytes"
        ));
    }
    let expected =
        conditions::expected_version(context, key, input.if_match.as_ref(), input.if_none_match.as_ref()).await?;
    let algorithm = plan.algorithm;
    let description = joined(key, &upload.id, plan, &parts)?;
    let reader = context.clone();
    let read = move |(part, _): (CommittedVersion, ObjectMetadata)| {
        let size_bytes = part.commit.size_bytes;
        content::read(&reader, part, 0..size_bytes)
    };
    let content = Content::of(stream::iter(parts).map(read).try_flatten().boxed(), size_bytes);
    let content = Content { algorithm, checksum: checksum_in!(input)?, ..content };
    let options = v1::PutOptions { expected, upload: Some(named(&upload)), settings: upload.settings };
    content::store(context, key.clone(), description.clone().media_type(), content, description, options).await
}

pub async fn abort_multipart_upload(
    context: &RequestContext,
    input: dto::AbortMultipartUploadInput,
) -> S3Result<dto::AbortMultipartUploadOutput> {
    let (upload, _) = find_upload(context, &input.bucket, &input.key, &input.upload_id).await?;
    bucket_records::update(context, &input.bucket, Kind::AbortUpload(named(&upload)), S3ErrorCode::NoSuchUpload)
        .await?;
    Ok(dto::AbortMultipartUploadOutput::default())
}

pub async fn list_parts(context: &RequestContext, input: dto::ListPartsInput) -> S3Result<dto::ListPartsOutput> {
    let (upload, plan) = find_upload(context, &input.bucket, &input.key, &input.upload_id).await?;
    let (after, most) = (input.part_number_marker.unwrap_or(0), rows_max(input.max_parts)?);
    let stored = stored_parts(context, &input.bucket, &upload.id, after, most).await?;
    let part = |(number, sealed): (&i32, &CommittedVersion)| {
        let description = ObjectMetadata::of(sealed);
        let (size, last_modified) = (Some(signed(sealed.commit.size_bytes)), Some(timestamp(sealed.time.0)));
        let part = dto::Part {
            part_number: Some(*number),
            e_tag: description.e_tag(),
            size,
            last_modified,
            ..Default::default()
        };
        with_checksum!(description.checksum.as_ref().filter(|_| plan.algorithm.is_some()), part)
    };
    let parts: Vec<dto::Part> = stored.iter().take(most).map(part).collect();
    let (checksum_algorithm, checksum_type) = plan.checksum();
    Ok(dto::ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        is_truncated: Some(stored.len() > most),
        max_parts: Some(signed(most as u64)),
        part_number_marker: Some(after),
        next_part_number_marker: parts.last().and_then(|last| last.part_number),
        parts: Some(parts),
        initiator: initiator(&upload),
        owner: Some(context.owner()),
        storage_class: standard(),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}

pub async fn list_multipart_uploads(
    context: &RequestContext,
    input: dto::ListMultipartUploadsInput,
) -> S3Result<dto::ListMultipartUploadsOutput> {
    let (encoding, most) = (Encoding::of(input.encoding_type.as_ref())?, rows_max(input.max_uploads)?);
    let (prefix, delimiter) =
        (input.prefix.as_deref().unwrap_or_default(), input.delimiter.as_deref().unwrap_or_default());
    let (name, id) = (input.key_marker.clone().unwrap_or_default(), input.upload_id_marker.clone().unwrap_or_default());
    let mut last = v1::UploadRecord { name, id, ..Default::default() };
    let (mut uploads, mut prefixes, mut after, mut is_truncated) = (Vec::new(), Vec::new(), Some(last.clone()), false);
    while after.is_some() && !is_truncated {
        let page = upload_page(context, &input.bucket, prefix, after).await?;
        after = page.uploads.last().filter(|_| page.truncated).cloned();
        for upload in page.uploads {
            let common = common_prefix(&upload.name, prefix, delimiter);
            if common.is_some_and(|common| common <= last.name.as_str()) {
                continue;
            }
            is_truncated = uploads.len() + prefixes.len() == most;
            if is_truncated {
                break;
            }
            last = common
                .map_or_else(|| named(&upload), |it| v1::UploadRecord { name: it.to_owned(), ..Default::default() });
            match common {
                Some(common) => prefixes.push(common.to_owned()),
                None => uploads.push(dto::MultipartUpload {
                    key: Some(encoding.text(&upload.name)),
                    initiated: Some(timestamp(upload.created_millis)),
                    initiator: initiator(&upload),
                    owner: Some(context.owner()),
                    storage_class: standard(),
                    upload_id: Some(upload.id),
                    ..Default::default()
                }),
            }
        }
    }
    Ok(dto::ListMultipartUploadsOutput {
        uploads: Some(uploads),
        common_prefixes: encoding.prefixes(&prefixes),
        is_truncated: Some(is_truncated),
        next_key_marker: is_truncated.then(|| encoding.text(&last.name)),
        next_upload_id_marker: is_truncated.then_some(last.id),
        key_marker: encoding.optional(input.key_marker.as_deref()),
        prefix: encoding.optional(Some(prefix)),
        delimiter: encoding.optional(Some(delimiter)),
        max_uploads: input.max_uploads.or(Some(signed(LIST_ROWS_MAX as u64))),
        upload_id_marker: input.upload_id_marker,
        bucket: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}
