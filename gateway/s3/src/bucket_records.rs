//! Reads and updates the catalog record of a bucket, including its named XML settings (tags, CORS
//! and lifecycle).
//!
//! The bucket, object and multipart operations all use this module.

use pacsvault_model::{
    catalog::buckets::SETTING_BYTES_MAX,
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::peer::ErrorCode;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error, xml};

use crate::{context::RequestContext, error::IntoS3Result};

/// Returns the current record of a bucket.
pub async fn get(context: &RequestContext, bucket: &str) -> S3Result<v1::BucketRecord> {
    context
        .client()
        .buckets()
        .get(&context.scope(bucket)?)
        .await
        .into_s3()?
        .ok_or_else(|| s3_error!(NoSuchBucket))
}

/// Returns the record of a bucket before an upload. Denies an unauthorized caller early, so that
/// the upload uses no space.
pub async fn get_for_write(context: &RequestContext, bucket: &str) -> S3Result<v1::BucketRecord> {
    context
        .client()
        .buckets()
        .get_for_write(&context.scope(bucket)?)
        .await
        .into_s3()?
        .ok_or_else(|| s3_error!(NoSuchBucket))
}

/// Applies a change to a bucket. Fails with `conflict_code` if the state of the bucket does not
/// allow the change.
pub async fn update(
    context: &RequestContext,
    bucket: &str,
    kind: Kind,
    conflict_code: S3ErrorCode,
) -> S3Result<()> {
    match context
        .client()
        .buckets()
        .update(&context.scope(bucket)?, kind)
        .await
    {
        Err(error) if error.code == ErrorCode::PreconditionFailed => {
            Err(S3Error::with_message(conflict_code, error.message))
        }
        result => result
            .map(drop)
            .into_s3_with_not_found(S3ErrorCode::NoSuchBucket),
    }
}

/// Parses the setting called `name`, if the bucket has one.
pub fn setting<T: for<'a> xml::Deserialize<'a>>(
    bucket: &v1::BucketRecord,
    name: &str,
) -> S3Result<Option<T>> {
    let parse = |entry: &v1::BucketSetting| {
        T::deserialize(&mut xml::Deserializer::new(entry.value.as_bytes()))
    };
    bucket
        .settings
        .iter()
        .find(|entry| entry.name == name)
        .map(parse)
        .transpose()
        .map_err(S3Error::internal_error)
}

/// Stores the setting called `name`, or removes it if `value` is `None`.
pub async fn put_setting<T: xml::Serialize + Sync>(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    value: Option<&T>,
) -> S3Result<()> {
    let mut serialized = Vec::new();
    value
        .iter()
        .try_for_each(|configuration| {
            configuration.serialize(&mut xml::Serializer::new(&mut serialized))
        })
        .map_err(S3Error::internal_error)?;
    if serialized.len() > SETTING_BYTES_MAX {
        return Err(s3_error!(
            MaxMessageLengthExceeded,
            "the configuration exceeds the limit of {SETTING_BYTES_MAX} bytes"
        ));
    }
    let setting = v1::BucketSetting {
        name: name.to_owned(),
        value: String::from_utf8_lossy(&serialized).into_owned(),
    };
    update(
        context,
        bucket,
        Kind::Setting(setting),
        S3ErrorCode::InvalidBucketState,
    )
    .await
}
