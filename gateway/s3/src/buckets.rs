//! The bucket operations: create, list and delete buckets, and configure their versioning, tags and encryption.

use pacsvault_model::{
    ids::STUDIES,
    wire::v1::{self, bucket_change::Kind},
};
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use crate::{
    acl::check_private,
    bucket_records::{self, setting},
    context::RequestContext,
    error::IntoS3Result,
    listing, multipart,
    tags::{checked_tags, pair, tag_set},
    values::timestamp,
};

/// Most tags of a bucket: that of S3.
const TAGS_MAX: usize = 50;
const TAGGING: &str = "tagging";
/// The region that S3 tells as none.
const FIRST_REGION: &str = "us-east-1";

pub async fn list_buckets(
    context: &RequestContext,
    input: dto::ListBucketsInput,
    region: &str,
) -> S3Result<dto::ListBucketsOutput> {
    let mut all = context.client().buckets().list(&context.tenant).await.into_s3()?;
    all.retain(|bucket| bucket.name != STUDIES);
    if context.grants().any(|grant| grant.bucket == STUDIES) {
        all.push(v1::BucketRecord { name: STUDIES.to_owned(), ..Default::default() });
        all.sort_by(|one, other| one.name.cmp(&other.name));
    }
    let (prefix, after) = (input.prefix.as_deref().unwrap_or_default(), input.continuation_token.unwrap_or_default());
    all.retain(|bucket| bucket.name.starts_with(prefix) && bucket.name > after);
    let most = input.max_buckets.and_then(|most| usize::try_from(most).ok()).unwrap_or(usize::MAX).max(1);
    let bucket = |it: &v1::BucketRecord| dto::Bucket {
        bucket_region: Some(region.to_owned()),
        creation_date: Some(timestamp(it.created_millis)),
        name: Some(it.name.clone()),
    };
    Ok(dto::ListBucketsOutput {
        buckets: Some(all.iter().take(most).map(bucket).collect()),
        continuation_token: (all.len() > most).then(|| all[most - 1].name.clone()),
        owner: Some(context.owner()),
        prefix: input.prefix,
    })
}

/// Making a bucket that is there succeeds, as in the first region of S3.
pub async fn create_bucket(
    context: &RequestContext,
    input: dto::CreateBucketInput,
) -> S3Result<dto::CreateBucketOutput> {
    check_private!(input)?;
    let kind = Kind::Create(input.object_lock_enabled_for_bucket == Some(true));
    match bucket_records::update(context, &input.bucket, kind, S3ErrorCode::BucketAlreadyOwnedByYou).await {
        // Tools make sure of their bucket so, also with a key pair that may only store in it.
        Err(error)
            if *error.code() == S3ErrorCode::AccessDenied
                && bucket_records::get(context, &input.bucket).await.is_ok() =>
        {
            Err(s3_error!(BucketAlreadyOwnedByYou))
        }
        made => made.map(|()| dto::CreateBucketOutput { location: Some(format!("/{}", input.bucket)) }),
    }
}

pub async fn head_bucket(
    context: &RequestContext,
    input: dto::HeadBucketInput,
    region: &str,
) -> S3Result<dto::HeadBucketOutput> {
    bucket_records::get(context, &input.bucket).await?;
    Ok(dto::HeadBucketOutput { bucket_region: Some(region.to_owned()), ..Default::default() })
}

/// Uploads that have not ended do not keep a bucket.
pub async fn delete_bucket(
    context: &RequestContext,
    input: dto::DeleteBucketInput,
) -> S3Result<dto::DeleteBucketOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let remove = || bucket_records::update(context, &input.bucket, Kind::Remove(true), S3ErrorCode::BucketNotEmpty);
    match remove().await {
        Err(error)
            if *error.code() == S3ErrorCode::BucketNotEmpty && has_no_objects(context, &input.bucket).await? =>
        {
            multipart::abort_uploads(context, &input.bucket, |_| true).await?;
            remove().await?;
        }
        removed => removed?,
    }
    Ok(dto::DeleteBucketOutput::default())
}

async fn has_no_objects(context: &RequestContext, bucket: &str) -> S3Result<bool> {
    let asked = dto::ListObjectVersionsInput { bucket: bucket.to_owned(), max_keys: Some(1), ..Default::default() };
    let page = listing::list_object_versions(context, asked).await?;
    Ok(page.versions.unwrap_or_default().is_empty() && page.delete_markers.unwrap_or_default().is_empty())
}

pub async fn get_bucket_location(
    context: &RequestContext,
    input: dto::GetBucketLocationInput,
    region: &str,
) -> S3Result<dto::GetBucketLocationOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let location_constraint = (region != FIRST_REGION).then(|| region.to_owned().into());
    Ok(dto::GetBucketLocationOutput { location_constraint })
}

pub async fn get_bucket_versioning(
    context: &RequestContext,
    input: dto::GetBucketVersioningInput,
) -> S3Result<dto::GetBucketVersioningOutput> {
    let status = match bucket_records::get(context, &input.bucket).await?.versioning() {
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
    let asked = input.versioning_configuration;
    if asked.mfa_delete.is_some_and(|it| it.as_str() == dto::MFADelete::ENABLED) {
        return Err(s3_error!(
            NotImplemented,
            "MFA delete is not supported; use Object Lock to protect versions from deletion"
        ));
    }
    let wanted = match asked.status.as_ref().map(dto::BucketVersioningStatus::as_str) {
        Some(dto::BucketVersioningStatus::ENABLED) => v1::Versioning::Enabled,
        Some(dto::BucketVersioningStatus::SUSPENDED) => v1::Versioning::Suspended,
        _ => return Err(s3_error!(MalformedXML, "the versioning status must be Enabled or Suspended")),
    };
    bucket_records::update(context, &input.bucket, Kind::Versioning(wanted.into()), S3ErrorCode::InvalidBucketState)
        .await?;
    Ok(dto::PutBucketVersioningOutput::default())
}

pub async fn get_bucket_tagging(
    context: &RequestContext,
    input: dto::GetBucketTaggingInput,
) -> S3Result<dto::GetBucketTaggingOutput> {
    let tagging: Option<dto::Tagging> = setting(&bucket_records::get(context, &input.bucket).await?, TAGGING)?;
    Ok(dto::GetBucketTaggingOutput { tag_set: tagging.ok_or_else(|| s3_error!(NoSuchTagSet))?.tag_set })
}

pub async fn put_bucket_tagging(
    context: &RequestContext,
    input: dto::PutBucketTaggingInput,
) -> S3Result<dto::PutBucketTaggingOutput> {
    let tagging = dto::Tagging { tag_set: tag_set(checked_tags(input.tagging.tag_set.iter().map(pair), TAGS_MAX)?) };
    bucket_records::put_setting(context, &input.bucket, TAGGING, Some(&tagging).filter(|it| !it.tag_set.is_empty()))
        .await?;
    Ok(dto::PutBucketTaggingOutput::default())
}

pub async fn delete_bucket_tagging(
    context: &RequestContext,
    input: dto::DeleteBucketTaggingInput,
) -> S3Result<dto::DeleteBucketTaggingOutput> {
    bucket_records::put_setting::<dto::Tagging>(context, &input.bucket, TAGGING, None)
        .await
        .map(|()| Default::default())
}

pub async fn get_bucket_encryption(
    context: &RequestContext,
    input: dto::GetBucketEncryptionInput,
) -> S3Result<dto::GetBucketEncryptionOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let sse_algorithm = dto::ServerSideEncryption::from_static(dto::ServerSideEncryption::AES256);
    let default = Some(dto::ServerSideEncryptionByDefault { kms_master_key_id: None, sse_algorithm });
    let rules =
        vec![dto::ServerSideEncryptionRule { apply_server_side_encryption_by_default: default, ..Default::default() }];
    let server_side_encryption_configuration = Some(dto::ServerSideEncryptionConfiguration { rules });
    Ok(dto::GetBucketEncryptionOutput { server_side_encryption_configuration })
}

/// Asking for what every bucket has changes nothing.
pub async fn put_bucket_encryption(
    context: &RequestContext,
    input: dto::PutBucketEncryptionInput,
) -> S3Result<dto::PutBucketEncryptionOutput> {
    bucket_records::get(context, &input.bucket).await?;
    let rules = input.server_side_encryption_configuration.rules;
    let mut asked = rules.iter().filter_map(|rule| rule.apply_server_side_encryption_by_default.as_ref());
    if asked.any(|it| it.sse_algorithm.as_str() != dto::ServerSideEncryption::AES256 || it.kms_master_key_id.is_some())
    {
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
