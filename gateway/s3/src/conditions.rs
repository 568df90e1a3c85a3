//! Evaluates the preconditions of conditional reads, copies and writes.
//!
//! A write condition is converted to an expected version number, which the cluster checks when it
//! commits the write.

use http::header;
use pacsvault_model::{catalog::CommittedVersion, ids::ObjectKey};
use s3s::{S3Result, dto, s3_error};

use crate::{
    context::RequestContext,
    error::with_headers,
    metadata::{ObjectMetadata, is_delete_marker},
    values::millis,
    versions,
};

/// The preconditions of a read (`SPEC: RFC 9110 §13.1`).
pub struct Conditions {
    pub if_match: Option<dto::ETagCondition>,
    pub if_none_match: Option<dto::ETagCondition>,
    pub if_modified_since: Option<dto::Timestamp>,
    pub if_unmodified_since: Option<dto::Timestamp>,
}

/// Builds the [`Conditions`] that a copy request places on its source.
macro_rules! source_conditions {
    ($input:expr) => {
        $crate::conditions::Conditions {
            if_match: $input.copy_source_if_match.clone(),
            if_none_match: $input.copy_source_if_none_match.clone(),
            if_modified_since: $input.copy_source_if_modified_since.clone(),
            if_unmodified_since: $input.copy_source_if_unmodified_since.clone(),
        }
    };
}
pub(crate) use source_conditions;

impl Conditions {
    /// Evaluates the preconditions in the order of `SPEC: RFC 9110 §13.2.2`. Times are compared in
    /// seconds, which is the resolution of HTTP dates.
    pub fn check(&self, version: &CommittedVersion, metadata: &ObjectMetadata) -> S3Result<()> {
        let is_newer = |date: &dto::Timestamp| version.time.0 / 1_000 > millis(date) / 1_000;
        let precondition_failed = match &self.if_match {
            Some(condition) => !metadata.matches(condition),
            None => self.if_unmodified_since.as_ref().is_some_and(is_newer),
        };
        let not_modified = match &self.if_none_match {
            Some(condition) => metadata.matches(condition),
            None => self
                .if_modified_since
                .as_ref()
                .is_some_and(|date| !is_newer(date)),
        };
        if precondition_failed {
            return Err(s3_error!(PreconditionFailed));
        }
        let etag = || (header::ETAG, format!("\"{}\"", metadata.etag));
        if not_modified {
            Err(with_headers(s3_error!(NotModified), [etag()]))
        } else {
            Ok(())
        }
    }
}

/// Evaluates the conditions of a write. Returns the version number that must still be current when
/// the write commits, where 0 means that the object must not exist, or `None` if the write is
/// unconditional.
pub async fn expected_version(
    context: &RequestContext,
    key: &ObjectKey,
    if_match: Option<&dto::ETagCondition>,
    if_none_match: Option<&dto::ETagCondition>,
) -> S3Result<Option<u32>> {
    match (if_match, if_none_match) {
        (None, None) => return Ok(None),
        (None, Some(dto::ETagCondition::Any)) => return Ok(Some(0)),
        _ => {}
    }
    let Some(current) = versions::current(context, key)
        .await?
        .filter(|current| !is_delete_marker(current))
    else {
        return if if_match.is_some() {
            Err(s3_error!(NoSuchKey))
        } else {
            Ok(Some(0))
        };
    };
    let metadata = ObjectMetadata::from_version(&current);
    let is_satisfied = if_match.is_none_or(|condition| metadata.matches(condition))
        && !if_none_match.is_some_and(|condition| metadata.matches(condition));
    if is_satisfied {
        Ok(Some(current.version.0))
    } else {
        Err(s3_error!(PreconditionFailed))
    }
}
