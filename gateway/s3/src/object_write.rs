//! PutObject and CopyObject, and the options of a new object, which multipart uploads also use.

use std::collections::BTreeMap;

use pacsvault_model::{catalog::CommittedVersion, ids::ObjectKey, wire::v1};
use s3s::{S3Result, dto, s3_error};

use crate::{
    bucket_records,
    conditions::{self, Conditions, source_conditions},
    content::{self, Content},
    context::RequestContext,
    keep_alive::SlowOperation,
    lifecycle,
    metadata::{
        Algorithm, Checksum, ObjectMetadata, checksum_in, is_delete_marker, sse_algorithm,
        version_id, with_checksum,
    },
    object_lock::{check_lock_enabled, parse_retention},
    tags::{self, parse_tags},
    values::timestamp,
    versions,
};

/// The storage classes that are accepted and stored as `STANDARD`. None of them promises more than
/// that class does.
pub const STORAGE_CLASSES: [&str; 5] = [
    "STANDARD",
    "REDUCED_REDUNDANCY",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
];

/// The options that a request specifies for a new object.
pub struct ObjectOptions {
    pub headers: [(&'static str, Option<String>); 6],
    pub metadata: Option<dto::Metadata>,
    pub tagging: Option<String>,
    pub mode: Option<String>,
    pub until: Option<dto::Timestamp>,
    pub legal_hold: Option<String>,
    /// A description of the first unsupported feature that the request uses.
    pub unsupported: Option<&'static str>,
}

/// Builds [`ObjectOptions`] from the fields that PutObject, CopyObject and CreateMultipartUpload
/// share.
macro_rules! object_options {
    ($input:expr) => {{
        use $crate::{acl::is_private, object_write};
        let grants = [
            &$input.grant_full_control,
            &$input.grant_read,
            &$input.grant_read_acp,
            &$input.grant_write_acp,
        ];
        let is_other_encryption = $input
            .server_side_encryption
            .as_ref()
            .is_some_and(|sse| sse.as_str() != "AES256");
        let unsupported = [
            (
                !is_private($input.acl.as_ref().map(|acl| acl.as_str()), &grants),
                "ACLs other than private",
            ),
            (
                is_other_encryption || $input.sse_customer_algorithm.is_some(),
                "customer-provided and KMS encryption keys (SSE-C, SSE-KMS)",
            ),
            (
                $input
                    .storage_class
                    .as_ref()
                    .is_some_and(|class| !object_write::STORAGE_CLASSES.contains(&class.as_str())),
                "archival and unknown storage classes",
            ),
            (
                $input.website_redirect_location.is_some(),
                "website redirects",
            ),
        ];
        object_write::ObjectOptions {
            headers: [
                ("cache-control", $input.cache_control.clone()),
                ("content-disposition", $input.content_disposition.clone()),
                (
                    "content-encoding",
                    $input
                        .content_encoding
                        .as_deref()
                        .and_then(object_write::strip_aws_chunked),
                ),
                ("content-language", $input.content_language.clone()),
                ("content-type", $input.content_type.clone()),
                ("expires", $input.expires.clone()),
            ],
            metadata: $input.metadata.clone(),
            tagging: $input.tagging.clone(),
            mode: $input
                .object_lock_mode
                .as_ref()
                .map(|mode| mode.as_str().to_owned()),
            until: $input.object_lock_retain_until_date.clone(),
            legal_hold: $input
                .object_lock_legal_hold_status
                .as_ref()
                .map(|status| status.as_str().to_owned()),
            unsupported: unsupported
                .into_iter()
                .find(|(is_used, _)| *is_used)
                .map(|(_, feature)| feature),
        }
    }};
}
pub(crate) use object_options;

/// Removes `aws-chunked` from a `Content-Encoding` value, because it describes the request and not
/// the object. Returns `None` if no encoding remains.
pub fn strip_aws_chunked(encoding: &str) -> Option<String> {
    let other_codings: Vec<&str> = encoding
        .split(',')
        .filter(|coding| coding.trim() != "aws-chunked")
        .collect();
    Some(other_codings.join(",").trim().to_owned()).filter(|remaining| !remaining.is_empty())
}

/// Validates the options of a new object, and returns its metadata and version settings.
pub fn validate_options(
    context: &RequestContext,
    bucket: &v1::BucketRecord,
    key: &ObjectKey,
    object_options: ObjectOptions,
) -> S3Result<(ObjectMetadata, v1::VersionSettings)> {
    if let Some(feature) = object_options.unsupported {
        return Err(s3_error!(NotImplemented, "{feature} are not supported"));
    }
    let headers = object_options
        .headers
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();
    let user_metadata = BTreeMap::from_iter(object_options.metadata.unwrap_or_default());
    let metadata = ObjectMetadata {
        headers,
        user_metadata,
        ..ObjectMetadata::default()
    };
    metadata.check_size(key)?;
    let retention = parse_retention(
        object_options.mode.as_deref(),
        object_options.until.as_ref(),
        context.now_millis(),
    )?;
    let legal_hold = match object_options.legal_hold.as_deref() {
        None => None,
        Some(status @ ("ON" | "OFF")) => Some(status == "ON"),
        Some(_) => {
            return Err(s3_error!(
                InvalidArgument,
                "the legal hold status must be ON or OFF"
            ));
        }
    };
    if retention.is_some() || legal_hold.is_some() {
        check_lock_enabled(bucket)?;
    }
    let tags = tags::encrypt(
        context,
        &parse_tags(object_options.tagging.as_deref().unwrap_or_default())?,
    )?;
    Ok((
        metadata,
        v1::VersionSettings {
            is_null: false,
            retention,
            legal_hold,
            tags,
        },
    ))
}

/// Returns the bucket to write to. The record from `get_for_write` can be slightly out of date, so
/// if the request needs Object Lock and that record has none, the bucket is read again
/// linearizably.
pub async fn target_bucket(
    context: &RequestContext,
    bucket: &str,
    object_options: &ObjectOptions,
) -> S3Result<v1::BucketRecord> {
    let record = bucket_records::get_for_write(context, bucket).await?;
    let needs_lock = object_options.mode.is_some() || object_options.legal_hold.is_some();
    if needs_lock && record.lock.is_none() {
        bucket_records::get(context, bucket).await
    } else {
        Ok(record)
    }
}

pub async fn put_object(
    context: &RequestContext,
    input: dto::PutObjectInput,
) -> S3Result<dto::PutObjectOutput> {
    if input.write_offset_bytes.is_some() {
        return Err(s3_error!(
            NotImplemented,
            "appending to an object (x-amz-write-offset-bytes) is not supported"
        ));
    }
    let key = context.object_key(&input.bucket, &input.key)?;
    let object_options = object_options!(input);
    let bucket = target_bucket(context, &input.bucket, &object_options).await?;
    let (metadata, settings) = validate_options(context, &bucket, &key, object_options)?;
    let expected_version = conditions::expected_version(
        context,
        &key,
        input.if_match.as_ref(),
        input.if_none_match.as_ref(),
    )
    .await?;
    let algorithm = Algorithm::from_request(input.checksum_algorithm.as_ref())?;
    let checksum = checksum_in!(input)?;
    let content = Content {
        md5: input.content_md5,
        algorithm,
        checksum,
        ..Content::from_body(input.body, input.content_length)
    };
    let options = v1::PutOptions {
        expected: expected_version,
        settings: Some(settings.clone()),
        ..Default::default()
    };
    let stored = content::store(
        context,
        key,
        metadata.clone().media_type(),
        content,
        metadata,
        options,
    )
    .await?;
    let checksum = stored.metadata.checksum.as_ref();
    let output = dto::PutObjectOutput {
        expiration: lifecycle::expiration_header(
            context,
            &bucket,
            &input.key,
            stored.size_bytes,
            &settings,
            stored.time.0,
        ),
        e_tag: stored.metadata.e_tag(),
        version_id: stored.version_id(),
        checksum_type: checksum.map(Checksum::checksum_type),
        server_side_encryption: sse_algorithm(),
        ..Default::default()
    };
    Ok(with_checksum!(checksum, output))
}

/// Returns the source of a copy and its version ID, if the source meets `conditions`.
pub async fn find_copy_source(
    context: &RequestContext,
    source: &dto::CopySource,
    conditions: &Conditions,
) -> S3Result<(CommittedVersion, Option<String>)> {
    let dto::CopySource::Bucket {
        bucket,
        key,
        version_id: requested_id,
    } = source
    else {
        return Err(s3_error!(NotImplemented, "access points are not supported"));
    };
    let committed = versions::find(context, bucket, key, requested_id.as_deref()).await?;
    if is_delete_marker(&committed) {
        return Err(if requested_id.is_some() {
            s3_error!(
                InvalidRequest,
                "the copy source must not be a delete marker"
            )
        } else {
            s3_error!(NoSuchKey)
        });
    }
    conditions
        .check(&committed, &ObjectMetadata::from_version(&committed))
        .map_err(|_| s3_error!(PreconditionFailed))?;
    let id = Some(version_id(&committed)).filter(|id| id != "null");
    Ok((committed, id))
}

pub async fn copy_object(
    context: &RequestContext,
    input: dto::CopyObjectInput,
) -> S3Result<dto::CopyObjectOutput> {
    let key = context.object_key(&input.bucket, &input.key)?;
    let object_options = object_options!(input);
    let (mut metadata, mut settings) = validate_options(
        context,
        &target_bucket(context, &input.bucket, &object_options).await?,
        &key,
        object_options,
    )?;
    let (source, copy_source_version_id) =
        find_copy_source(context, &input.copy_source, &source_conditions!(input)).await?;
    let source_metadata = ObjectMetadata::from_version(&source);
    let algorithm = Algorithm::from_request(input.checksum_algorithm.as_ref())?;
    if input
        .metadata_directive
        .is_none_or(|directive| directive.as_str() != dto::MetadataDirective::REPLACE)
    {
        let has_source_version_id = matches!(
            input.copy_source,
            dto::CopySource::Bucket {
                version_id: Some(_),
                ..
            }
        );
        if source.commit.key == key && !has_source_version_id && algorithm.is_none() {
            return Err(s3_error!(
                InvalidRequest,
                "cannot copy an object to itself without replacing its metadata; set \
                 x-amz-metadata-directive to REPLACE"
            ));
        }
        metadata = ObjectMetadata {
            headers: source_metadata.headers,
            user_metadata: source_metadata.user_metadata,
            ..ObjectMetadata::default()
        };
        metadata.check_size(&key)?;
    }
    if input
        .tagging_directive
        .is_none_or(|directive| directive.as_str() != dto::TaggingDirective::REPLACE)
    {
        settings.tags = source.settings.tags.clone();
    }
    let condition = |name| {
        let parsed = context
            .headers
            .get(name)
            .map(|value| dto::ETagCondition::parse_http_header(value.as_bytes()));
        parsed.transpose().map_err(|_| {
            s3_error!(
                InvalidArgument,
                "If-Match and If-None-Match must contain an ETag or *"
            )
        })
    };
    let if_match = condition(http::header::IF_MATCH)?;
    let if_none_match = condition(http::header::IF_NONE_MATCH)?;
    let expected_version =
        conditions::expected_version(context, &key, if_match.as_ref(), if_none_match.as_ref())
            .await?;
    context.allow_keep_alive(SlowOperation {
        target: Some(key.clone()),
        copy_source_version_id: copy_source_version_id.clone(),
    });
    let size_bytes = source.commit.size_bytes;
    let content = Content::new(content::read(context, source, 0..size_bytes)?, size_bytes);
    let content = Content {
        algorithm: algorithm.or(source_metadata.checksum.map(|checksum| checksum.0)),
        ..content
    };
    let options = v1::PutOptions {
        expected: expected_version,
        settings: Some(settings),
        ..Default::default()
    };
    let stored = content::store(
        context,
        key,
        metadata.clone().media_type(),
        content,
        metadata,
        options,
    )
    .await?;
    let checksum = stored.metadata.checksum.as_ref();
    let result = dto::CopyObjectResult {
        e_tag: stored.metadata.e_tag(),
        last_modified: Some(timestamp(stored.time.0)),
        checksum_type: checksum.map(Checksum::checksum_type),
        ..Default::default()
    };
    Ok(dto::CopyObjectOutput {
        copy_object_result: Some(with_checksum!(checksum, result)),
        copy_source_version_id,
        version_id: stored.version_id(),
        server_side_encryption: sse_algorithm(),
        ..Default::default()
    })
}
