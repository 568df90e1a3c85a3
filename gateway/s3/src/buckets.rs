//! The bucket operations: create, list and delete buckets, and configure their versioning, tags and
//! encryption.

use pacsvault_model::wire::v1::{self, bucket_change::Kind};
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use crate::{
    acl::check_private,
    bucket_records::{self, setting},
    context::RequestContext,
    error::IntoS3Result,
    listing, multipart,
    tags::{key_and_value, tag_set, validate_tags},
    values::timestamp,
};

/// The maximum number of tags on a bucket, as in Amazon S3.
const TAGS_MAX: usize = 50;
/// The name of the bucket setting that stores the tags.
const TAGGING_SETTING: &str = "tagging";
/// The region for which S3 returns an empty location constraint.
const DEFAULT_REGION: &str = "us-east-1";

pub async fn list_buckets(
    context: &RequestContext,
    input: dto::ListBucketsInput,
    region: &str,
) -> S3Result<dto::ListBucketsOutput> {
    let mut records = context
        .client()
        .buckets()
        .list(&context.tenant)
        .await
        .into_s3()?;
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let after = input.continuation_token.unwrap_or_default();
    records.retain(|bucket| bucket.name.starts_with(prefix) && bucket.name > after);
    let limit = input
        .max_buckets
        .and_then(|limit| usize::try_from(limit).ok())
        .unwrap_or(usize::MAX)
        .max(1);
    let to_entry = |record: &v1::BucketRecord| dto::Bucket {
        bucket_arn: None,
        bucket_region: Some(region.to_owned()),
        creation_date: Some(timestamp(record.created_millis)),
        name: Some(record.name.clone()),
    };
    Ok(dto::ListBucketsOutput {
        buckets: Some(records.iter().take(limit).map(to_entry).collect()),
        continuation_token: (records.len() > limit).then(|| records[limit - 1].name.clone()),
        owner: Some(context.owner()),
        prefix: input.prefix,
    })
}

/// Creates a bucket. Creating a bucket that already exists succeeds, as it does in the `us-east-1`
/// region of Amazon S3. If the caller is not allowed to create the existing bucket, the request
/// fails with `BucketAlreadyOwnedByYou`.
pub async fn create_bucket(
    context: &RequestContext,
    input: dto::CreateBucketInput,
) -> S3Result<dto::CreateBucketOutput> {
    check_private!(input)?;
    let kind = Kind::Create(input.object_lock_enabled_for_bucket == Some(true));
    match bucket_records::update(
        context,
        &input.bucket,
        kind,
        S3ErrorCode::BucketAlreadyOwnedByYou,
    )
    .await
    {
        // Tools call CreateBucket to ensure that their bucket exists, even with an access key that
        // can only write objects.
        Err(error)
            if *error.code() == S3ErrorCode::AccessDenied
                && bucket_records::get(context, &input.bucket).await.is_ok() =>
        {
            Err(s3_error!(BucketAlreadyOwnedByYou))
        }
        result => result.map(|()| dto::CreateBucketOutput {
            bucket_arn: None,
            location: Some(format!("/{}", input.bucket)),
        }),
    }
}

pub async fn head_bucket(
    context: &RequestContext,
    input: dto::HeadBucketInput,
    region: &str,
) -> S3Result<dto::HeadBucketOutput> {
    bucket_records::get(context, &input.bucket).await?;
    Ok(dto::HeadBucketOutput {
        bucket_region: Some(region.to_owned()),
        ..Default::default()
    })
}

/// Deletes an empty bucket. Incomplete multipart uploads do not prevent the deletion and are
/// aborted.
pub async fn delete_bucket(
    context: &RequestContext,
    input: dto::DeleteBucketInput,
) -> S3Result<dto::DeleteBucketOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let remove = || {
        bucket_records::update(
            context,
            &input.bucket,
            Kind::Remove(true),
            S3ErrorCode::BucketNotEmpty,
        )
    };
    match remove().await {
        Err(error)
            if *error.code() == S3ErrorCode::BucketNotEmpty
                && has_no_objects(context, &input.bucket).await? =>
        {
            multipart::abort_uploads(context, &input.bucket, |_| true).await?;
            remove().await?;
        }
        result => result?,
    }
    Ok(dto::DeleteBucketOutput::default())
}

async fn has_no_objects(context: &RequestContext, bucket: &str) -> S3Result<bool> {
    let request = dto::ListObjectVersionsInput {
        bucket: bucket.to_owned(),
        max_keys: Some(1),
        ..Default::default()
    };
    let page = listing::list_object_versions(context, request)
        .await?
        .output;
    Ok(page.versions.unwrap_or_default().is_empty()
        && page.delete_markers.unwrap_or_default().is_empty())
}

pub async fn get_bucket_location(
    context: &RequestContext,
    input: dto::GetBucketLocationInput,
    region: &str,
) -> S3Result<dto::GetBucketLocationOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let location_constraint = (region != DEFAULT_REGION).then(|| region.to_owned().into());
    Ok(dto::GetBucketLocationOutput {
        location_constraint,
    })
}

pub async fn get_bucket_versioning(
    context: &RequestContext,
    input: dto::GetBucketVersioningInput,
) -> S3Result<dto::GetBucketVersioningOutput> {
    let status = match bucket_records::get(context, &input.bucket)
        .await?
        .versioning()
    {
        v1::Versioning::Never => None,
        v1::Versioning::Enabled => Some(dto::BucketVersioningStatus::ENABLED),
        v1::Versioning::Suspended => Some(dto::BucketVersioningStatus::SUSPENDED),
    };
    Ok(dto::GetBucketVersioningOutput {
        status: status.map(dto::BucketVersioningStatus::from_static),
        mfa_delete: None,
    })
}

pub async fn put_bucket_versioning(
    context: &RequestContext,
    input: dto::PutBucketVersioningInput,
) -> S3Result<dto::PutBucketVersioningOutput> {
    let configuration = input.versioning_configuration;
    if configuration
        .mfa_delete
        .is_some_and(|mfa_delete| mfa_delete.as_str() == dto::MFADelete::ENABLED)
    {
        return Err(s3_error!(
            NotImplemented,
            "MFA delete is not supported; use Object Lock to protect versions from deletion"
        ));
    }
    let versioning = match configuration
        .status
        .as_ref()
        .map(dto::BucketVersioningStatus::as_str)
    {
        Some(dto::BucketVersioningStatus::ENABLED) => v1::Versioning::Enabled,
        Some(dto::BucketVersioningStatus::SUSPENDED) => v1::Versioning::Suspended,
        _ => {
            return Err(s3_error!(
                MalformedXML,
                "the versioning status must be Enabled or Suspended"
            ));
        }
    };
    bucket_records::update(
        context,
        &input.bucket,
        Kind::Versioning(versioning.into()),
        S3ErrorCode::InvalidBucketState,
    )
    .await?;
    Ok(dto::PutBucketVersioningOutput::default())
}

pub async fn get_bucket_tagging(
    context: &RequestContext,
    input: dto::GetBucketTaggingInput,
) -> S3Result<dto::GetBucketTaggingOutput> {
    let tagging: Option<dto::Tagging> = setting(
        &bucket_records::get(context, &input.bucket).await?,
        TAGGING_SETTING,
    )?;
    Ok(dto::GetBucketTaggingOutput {
        tag_set: tagging.ok_or_else(|| s3_error!(NoSuchTagSet))?.tag_set,
    })
}

pub async fn put_bucket_tagging(
    context: &RequestContext,
    input: dto::PutBucketTaggingInput,
) -> S3Result<dto::PutBucketTaggingOutput> {
    let tagging = dto::Tagging {
        tag_set: tag_set(validate_tags(
            input.tagging.tag_set.iter().map(key_and_value),
            TAGS_MAX,
        )?),
    };
    bucket_records::put_setting(
        context,
        &input.bucket,
        TAGGING_SETTING,
        Some(&tagging).filter(|tagging| !tagging.tag_set.is_empty()),
    )
    .await?;
    Ok(dto::PutBucketTaggingOutput::default())
}

pub async fn delete_bucket_tagging(
    context: &RequestContext,
    input: dto::DeleteBucketTaggingInput,
) -> S3Result<dto::DeleteBucketTaggingOutput> {
    bucket_records::put_setting::<dto::Tagging>(context, &input.bucket, TAGGING_SETTING, None)
        .await
        .map(|()| Default::default())
}

pub async fn get_bucket_encryption(
    context: &RequestContext,
    input: dto::GetBucketEncryptionInput,
) -> S3Result<dto::GetBucketEncryptionOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let sse_algorithm = dto::ServerSideEncryption::from_static(dto::ServerSideEncryption::AES256);
    let default = Some(dto::ServerSideEncryptionByDefault {
        kms_master_key_id: None,
        sse_algorithm,
    });
    let rules = vec![dto::ServerSideEncryptionRule {
        apply_server_side_encryption_by_default: default,
        ..Default::default()
    }];
    let server_side_encryption_configuration =
        Some(dto::ServerSideEncryptionConfiguration { rules });
    Ok(dto::GetBucketEncryptionOutput {
        server_side_encryption_configuration,
    })
}

/// Accepts only the AES256 configuration that every bucket already has, and changes nothing.
pub async fn put_bucket_encryption(
    context: &RequestContext,
    input: dto::PutBucketEncryptionInput,
) -> S3Result<dto::PutBucketEncryptionOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let rules = input.server_side_encryption_configuration.rules;
    let mut defaults = rules
        .iter()
        .filter_map(|rule| rule.apply_server_side_encryption_by_default.as_ref());
    if defaults.any(|default| {
        default.sse_algorithm.as_str() != dto::ServerSideEncryption::AES256
            || default.kms_master_key_id.is_some()
    }) {
        return Err(s3_error!(
            NotImplemented,
            "only AES256 server-side encryption with cluster-managed keys is supported"
        ));
    }
    Ok(dto::PutBucketEncryptionOutput::default())
}

pub async fn get_bucket_policy(
    context: &RequestContext,
    input: dto::GetBucketPolicyInput,
) -> S3Result<dto::GetBucketPolicyOutput> {
    bucket_records::get(context, &input.bucket).await?;
    Err(s3_error!(NoSuchBucketPolicy))
}
