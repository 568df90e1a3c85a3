//! PutObject and CopyObject, and the options of a new object, which multipart uploads also use.

use std::collections::BTreeMap;

use pacsvault_model::{catalog::CommittedVersion, ids::ObjectKey, wire::v1};
use s3s::{S3Result, dto, s3_error};

use crate::{
    bucket_records,
    conditions::{self, Conditions, source_conditions},
    content::{self, Content},
    context::RequestContext,
    lifecycle,
    metadata::{Algorithm, Checksum, ObjectMetadata, checksum_in, encryption, is_marker, version_id, with_checksum},
    object_lock::{check_lock, retention},
    tags::{self, parse_tags},
    values::timestamp,
    versions,
};

/// The options that a request specifies for a new object.
pub struct ObjectOptions {
    pub headers: [(&'static str, Option<String>); 6],
    pub metadata: Option<dto::Metadata>,
    pub tagging: Option<String>,
    pub mode: Option<String>,
    pub until: Option<dto::Timestamp>,
    pub legal_hold: Option<String>,
    /// The first thing that it asks for and cannot have.
    pub unsupported: Option<&'static str>,
}

/// Builds [`ObjectOptions`] from the fields that PutObject, CopyObject and CreateMultipartUpload share.
macro_rules! object_options {
    ($it:expr) => {{
        use $crate::{acl::is_private, object_write};
        let grants = [&$it.grant_full_control, &$it.grant_read, &$it.grant_read_acp, &$it.grant_write_acp];
        let is_other_encryption = $it.server_side_encryption.as_ref().is_some_and(|it| it.as_str() != "AES256");
        let unsupported = [
            (!is_private($it.acl.as_ref().map(|acl| acl.as_str()), &grants), "ACLs other than private"),
            (
                is_other_encryption || $it.sse_customer_algorithm.is_some(),
                "customer-provided and KMS encryption keys (SSE-C, SSE-KMS)",
            ),
            (
                $it.storage_class.as_ref().is_some_and(|class| class.as_str() != "STANDARD"),
                "storage classes other than STANDARD",
            ),
            ($it.website_redirect_location.is_some(), "website redirects"),
        ];
        object_write::ObjectOptions {
            headers: [
                ("cache-control", $it.cache_control.clone()),
                ("content-disposition", $it.content_disposition.clone()),
                ("content-encoding", $it.content_encoding.as_deref().and_then(object_write::without_chunks)),
                ("content-language", $it.content_language.clone()),
                ("content-type", $it.content_type.clone()),
                ("expires", $it.expires.as_ref().map(|date| $crate::values::millis(date).to_string())),
            ],
            metadata: $it.metadata.clone(),
            tagging: $it.tagging.clone(),
            mode: $it.object_lock_mode.as_ref().map(|mode| mode.as_str().to_owned()),
            until: $it.object_lock_retain_until_date.clone(),
            legal_hold: $it.object_lock_legal_hold_status.as_ref().map(|status| status.as_str().to_owned()),
            unsupported: unsupported.into_iter().find(|(is_asked, _)| *is_asked).map(|(_, what)| what),
        }
    }};
}
pub(crate) use object_options;

/// A Content-Encoding without what only tells how this request travels.
pub fn without_chunks(encoding: &str) -> Option<String> {
    let others: Vec<&str> = encoding.split(',').filter(|one| one.trim() != "aws-chunked").collect();
    Some(others.join(",").trim().to_owned()).filter(|left| !left.is_empty())
}

/// Validates the options of a new object, and returns its metadata and version settings.
pub fn validate_options(
    context: &RequestContext,
    bucket: &v1::BucketRecord,
    key: &ObjectKey,
    asked: ObjectOptions,
) -> S3Result<(ObjectMetadata, v1::VersionSettings)> {
    if let Some(what) = asked.unsupported {
        return Err(s3_error!(NotImplemented, "{what} are not supported"));
    }
    let headers = asked.headers.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    let metadata = BTreeMap::from_iter(asked.metadata.unwrap_or_default());
    let description = ObjectMetadata { headers, metadata, ..ObjectMetadata::default() };
    description.check_size(key)?;
    let retention = retention(asked.mode.as_deref(), asked.until.as_ref(), context.now_millis())?;
    let legal_hold = match asked.legal_hold.as_deref() {
        None => None,
        Some(status @ ("ON" | "OFF")) => Some(status == "ON"),
        Some(_) => return Err(s3_error!(InvalidArgument, "the legal hold status must be ON or OFF")),
    };
    if retention.is_some() || legal_hold.is_some() {
        check_lock(bucket)?;
    }
    let tags = tags::encrypt(context, &parse_tags(asked.tagging.as_deref().unwrap_or_default())?)?;
    Ok((description, v1::VersionSettings { is_null: false, retention, legal_hold, tags }))
}

/// Returns the bucket to write to. Reads it again if the request needs Object Lock, because the first node may
/// not know yet that Object Lock was enabled.
pub async fn target_bucket(
    context: &RequestContext,
    bucket: &str,
    asked: &ObjectOptions,
) -> S3Result<v1::BucketRecord> {
    let found = bucket_records::get_for_write(context, bucket).await?;
    let wants_lock = asked.mode.is_some() || asked.legal_hold.is_some();
    if wants_lock && found.lock.is_none() { bucket_records::get(context, bucket).await } else { Ok(found) }
}

pub async fn put_object(context: &RequestContext, input: dto::PutObjectInput) -> S3Result<dto::PutObjectOutput> {
    if input.write_offset_bytes.is_some() {
        return Err(s3_error!(NotImplemented, "appending to an object (x-amz-write-offset-bytes) is not supported"));
    }
    let (key, asked) = (context.object_key(&input.bucket, &input.key)?, object_options!(input));
    let bucket = target_bucket(context, &input.bucket, &asked).await?;
    let (description, terms) = validate_options(context, &bucket, &key, asked)?;
    let expected =
        conditions::expected_version(context, &key, input.if_match.as_ref(), input.if_none_match.as_ref()).await?;
    let (algorithm, checksum) = (Algorithm::named(input.checksum_algorithm.as_ref())?, checksum_in!(input)?);
    let content =
        Content { md5: input.content_md5, algorithm, checksum, ..Content::sent(input.body, input.content_length) };
    let options = v1::PutOptions { expected, settings: Some(terms.clone()), upload: None };
    let stored = content::store(context, key, description.clone().media_type(), content, description, options).await?;
    let checksum = stored.description.checksum.as_ref();
    let receipt = &stored.acked.receipt;
    let output = dto::PutObjectOutput {
        expiration: lifecycle::expiration_header(
            context,
            &bucket,
            &input.key,
            receipt.size_bytes,
            &terms,
            receipt.time.0,
        ),
        e_tag: stored.description.e_tag(),
        version_id: stored.version_id(),
        checksum_type: checksum.map(Checksum::kind),
        server_side_encryption: encryption(),
        ..Default::default()
    };
    Ok(with_checksum!(checksum, output))
}

/// Returns the source version of a copy and its version ID, if the source meets `conditions`.
pub async fn find_copy_source(
    context: &RequestContext,
    source: &dto::CopySource,
    conditions: &Conditions,
) -> S3Result<(CommittedVersion, Option<String>)> {
    let dto::CopySource::Bucket { bucket, key, version_id: wanted } = source else {
        return Err(s3_error!(NotImplemented, "access points are not supported"));
    };
    let sealed = versions::find(context, bucket, key, wanted.as_deref()).await?;
    if is_marker(&sealed) {
        return Err(if wanted.is_some() {
            s3_error!(InvalidRequest, "the copy source must not be a delete marker")
        } else {
            s3_error!(NoSuchKey)
        });
    }
    conditions.check(&sealed, &ObjectMetadata::of(&sealed)).map_err(|_| s3_error!(PreconditionFailed))?;
    let id = Some(version_id(&sealed)).filter(|id| id != "null");
    Ok((sealed, id))
}

pub async fn copy_object(context: &RequestContext, input: dto::CopyObjectInput) -> S3Result<dto::CopyObjectOutput> {
    let (key, asked) = (context.object_key(&input.bucket, &input.key)?, object_options!(input));
    let (mut description, mut terms) =
        validate_options(context, &target_bucket(context, &input.bucket, &asked).await?, &key, asked)?;
    let (source, copy_source_version_id) =
        find_copy_source(context, &input.copy_source, &source_conditions!(input)).await?;
    let (old, algorithm) = (ObjectMetadata::of(&source), Algorithm::named(input.checksum_algorithm.as_ref())?);
    if input.metadata_directive.is_none_or(|it| it.as_str() != dto::MetadataDirective::REPLACE) {
        let names_version = matches!(input.copy_source, dto::CopySource::Bucket { version_id: Some(_), .. });
        if source.commit.key == key && !names_version && algorithm.is_none() {
            return Err(s3_error!(
                InvalidRequest,
                "cannot copy an object to itself without replacing its metadata; set x-amz-metadata-directive to \
                 REPLACE"
            ));
        }
        description = ObjectMetadata { headers: old.headers, metadata: old.metadata, ..ObjectMetadata::default() };
        description.check_size(&key)?;
    }
    if input.tagging_directive.is_none_or(|it| it.as_str() != dto::TaggingDirective::REPLACE) {
        terms.tags = source.settings.tags.clone();
    }
    let condition = |name| {
        let parsed = context.headers.get(name).map(|value| dto::ETagCondition::parse_http_header(value.as_bytes()));
        parsed
            .transpose()
            .map_err(|_| s3_error!(InvalidArgument, "If-Match and If-None-Match must contain an ETag or *"))
    };
    let (if_match, if_none_match) = (condition(http::header::IF_MATCH)?, condition(http::header::IF_NONE_MATCH)?);
    let expected = conditions::expected_version(context, &key, if_match.as_ref(), if_none_match.as_ref()).await?;
    let size_bytes = source.commit.size_bytes;
    let content = Content::of(content::read(context, source, 0..size_bytes)?, size_bytes);
    let content = Content { algorithm: algorithm.or(old.checksum.map(|old| old.0)), ..content };
    let options = v1::PutOptions { expected, settings: Some(terms), upload: None };
    let stored = content::store(context, key, description.clone().media_type(), content, description, options).await?;
    let checksum = stored.description.checksum.as_ref();
    let result = dto::CopyObjectResult {
        e_tag: stored.description.e_tag(),
        last_modified: Some(timestamp(stored.acked.receipt.time.0)),
        checksum_type: checksum.map(Checksum::kind),
        ..Default::default()
    };
    Ok(dto::CopyObjectOutput {
        copy_object_result: Some(with_checksum!(checksum, result)),
        copy_source_version_id,
        version_id: stored.version_id(),
        server_side_encryption: encryption(),
        ..Default::default()
    })
}
