//! S3 Object Lock: the configuration of a bucket, and the retention and legal hold of a version.
//!
//! This module validates and converts requests. The cluster enforces the locks.

use pacsvault_model::{
    catalog::CommittedVersion,
    wire::v1::{self, bucket_change::Kind, update_version},
};
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use crate::{
    bucket_records,
    context::RequestContext,
    error::custom_error,
    values::{millis, timestamp},
    versions,
};

pub fn retention_mode_name(is_compliance: bool) -> &'static str {
    if is_compliance {
        dto::ObjectLockMode::COMPLIANCE
    } else {
        dto::ObjectLockMode::GOVERNANCE
    }
}

/// Returns whether `mode` is `COMPLIANCE` as opposed to `GOVERNANCE`, or `None` if it is neither.
fn is_compliance(mode: &str) -> Option<bool> {
    [false, true]
        .into_iter()
        .find(|is_compliance| retention_mode_name(*is_compliance) == mode)
}

pub fn legal_hold_status(is_on: bool) -> dto::ObjectLockLegalHoldStatus {
    dto::ObjectLockLegalHoldStatus::from_static(if is_on { "ON" } else { "OFF" })
}

/// Converts a retention mode and a retain-until date. Returns `None` if neither is given.
pub fn parse_retention(
    mode: Option<&str>,
    until: Option<&dto::Timestamp>,
    now_millis: u64,
) -> S3Result<Option<v1::RetainUntil>> {
    match (mode.map(is_compliance), until.map(millis)) {
        (None, None) => Ok(None),
        (Some(Some(compliance)), Some(until_millis)) if until_millis > now_millis => {
            Ok(Some(v1::RetainUntil {
                until_millis,
                compliance,
            }))
        }
        _ => Err(s3_error!(
            InvalidArgument,
            "retention requires both a mode (GOVERNANCE or COMPLIANCE) and a retain-until date in \
             the future"
        )),
    }
}

pub fn check_lock_enabled(bucket: &v1::BucketRecord) -> S3Result<()> {
    bucket.lock.map(drop).ok_or_else(|| {
        s3_error!(
            InvalidRequest,
            "Bucket is missing Object Lock Configuration"
        )
    })
}

fn parse_default_retention(default: &dto::DefaultRetention) -> S3Result<v1::ObjectLock> {
    let compliance = default
        .mode
        .as_ref()
        .and_then(|mode| is_compliance(mode.as_str()));
    let (Some(compliance), (Some(count), None) | (None, Some(count))) =
        (compliance, (default.days, default.years))
    else {
        return Err(s3_error!(
            MalformedXML,
            "default retention requires a mode and either Days or Years"
        ));
    };
    let invalid_period = || {
        custom_error(
            "InvalidRetentionPeriod",
            http::StatusCode::BAD_REQUEST,
            "the default retention period must be at least one day",
        )
    };
    let count = u32::try_from(count)
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(invalid_period)?;
    let (days, years) = if default.days.is_some() {
        (count, 0)
    } else {
        (0, count)
    };
    Ok(v1::ObjectLock {
        compliance,
        days,
        years,
    })
}

/// Returns a version, and fails if its bucket does not have Object Lock enabled.
async fn find_lockable(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    id: Option<&str>,
) -> S3Result<CommittedVersion> {
    check_lock_enabled(&bucket_records::get(context, bucket).await?)?;
    versions::find_object(context, bucket, name, id).await
}

pub async fn get_object_lock_configuration(
    context: &RequestContext,
    input: dto::GetObjectLockConfigurationInput,
) -> S3Result<dto::GetObjectLockConfigurationOutput> {
    let lock = bucket_records::get(context, &input.bucket)
        .await?
        .lock
        .ok_or_else(|| s3_error!(ObjectLockConfigurationNotFoundError))?;
    let [days, years] =
        [lock.days, lock.years].map(|count| i32::try_from(count).ok().filter(|count| *count > 0));
    let mode = Some(dto::ObjectLockRetentionMode::from_static(
        retention_mode_name(lock.compliance),
    ));
    let rule = days.or(years).map(|_| dto::ObjectLockRule {
        default_retention: Some(dto::DefaultRetention { days, mode, years }),
    });
    let object_lock_enabled = Some(dto::ObjectLockEnabled::from_static(
        dto::ObjectLockEnabled::ENABLED,
    ));
    let object_lock_configuration = Some(dto::ObjectLockConfiguration {
        object_lock_enabled,
        rule,
    });
    Ok(dto::GetObjectLockConfigurationOutput {
        object_lock_configuration,
    })
}

pub async fn put_object_lock_configuration(
    context: &RequestContext,
    input: dto::PutObjectLockConfigurationInput,
) -> S3Result<dto::PutObjectLockConfigurationOutput> {
    let configuration = input.object_lock_configuration.unwrap_or_default();
    if configuration
        .object_lock_enabled
        .is_none_or(|enabled| enabled.as_str() != dto::ObjectLockEnabled::ENABLED)
    {
        return Err(s3_error!(MalformedXML, "ObjectLockEnabled must be Enabled"));
    }
    let lock = configuration
        .rule
        .map(|rule| parse_default_retention(&rule.default_retention.unwrap_or_default()))
        .transpose()?;
    bucket_records::update(
        context,
        &input.bucket,
        Kind::Lock(lock.unwrap_or_default()),
        S3ErrorCode::InvalidBucketState,
    )
    .await?;
    Ok(dto::PutObjectLockConfigurationOutput::default())
}

pub async fn get_object_retention(
    context: &RequestContext,
    input: dto::GetObjectRetentionInput,
) -> S3Result<dto::GetObjectRetentionOutput> {
    let committed = find_lockable(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let retention = committed
        .settings
        .retention
        .ok_or_else(|| s3_error!(NoSuchObjectLockConfiguration))?;
    let mode = Some(dto::ObjectLockRetentionMode::from_static(
        retention_mode_name(retention.compliance),
    ));
    let retention = Some(dto::ObjectLockRetention {
        mode,
        retain_until_date: Some(timestamp(retention.until_millis)),
    });
    Ok(dto::GetObjectRetentionOutput { retention })
}

pub async fn put_object_retention(
    context: &RequestContext,
    input: dto::PutObjectRetentionInput,
) -> S3Result<dto::PutObjectRetentionOutput> {
    let committed = find_lockable(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let requested = input.retention.unwrap_or_default();
    let mode = requested
        .mode
        .as_ref()
        .map(dto::ObjectLockRetentionMode::as_str);
    if mode.is_some_and(|mode| is_compliance(mode).is_none()) {
        return Err(s3_error!(
            MalformedXML,
            "the retention mode must be GOVERNANCE or COMPLIANCE"
        ));
    }
    let kind = update_version::Kind::Retention(
        parse_retention(
            mode,
            requested.retain_until_date.as_ref(),
            context.now_millis(),
        )?
        .unwrap_or_default(),
    );
    match versions::update_settings(context, &input.bucket, &committed, kind.clone(), false).await {
        // Bypassing governance retention requires an additional permission, so it is attempted only
        // after a normal update is denied.
        Err(error)
            if input.bypass_governance_retention == Some(true)
                && *error.code() == S3ErrorCode::AccessDenied =>
        {
            versions::update_settings(context, &input.bucket, &committed, kind, true).await?
        }
        result => result?,
    };
    Ok(dto::PutObjectRetentionOutput::default())
}

pub async fn get_object_legal_hold(
    context: &RequestContext,
    input: dto::GetObjectLegalHoldInput,
) -> S3Result<dto::GetObjectLegalHoldOutput> {
    let committed = find_lockable(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let is_on = committed
        .settings
        .legal_hold
        .ok_or_else(|| s3_error!(NoSuchObjectLockConfiguration))?;
    Ok(dto::GetObjectLegalHoldOutput {
        legal_hold: Some(dto::ObjectLockLegalHold {
            status: Some(legal_hold_status(is_on)),
        }),
    })
}

pub async fn put_object_legal_hold(
    context: &RequestContext,
    input: dto::PutObjectLegalHoldInput,
) -> S3Result<dto::PutObjectLegalHoldOutput> {
    let committed = find_lockable(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let status = input.legal_hold.and_then(|hold| hold.status);
    let is_on = [false, true]
        .into_iter()
        .find(|is_on| status == Some(legal_hold_status(*is_on)));
    let is_on =
        is_on.ok_or_else(|| s3_error!(MalformedXML, "the legal hold status must be ON or OFF"))?;
    versions::update_settings(
        context,
        &input.bucket,
        &committed,
        update_version::Kind::LegalHold(is_on),
        false,
    )
    .await?;
    Ok(dto::PutObjectLegalHoldOutput::default())
}
