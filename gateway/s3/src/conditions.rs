//! Evaluates the preconditions of conditional reads, copies and writes.
//!
//! A write condition is converted to an expected version number, which the cluster checks when it commits the
//! write.

use http::header;
use pacsvault_model::{catalog::CommittedVersion, ids::ObjectKey};
use s3s::{S3Result, dto, s3_error};

use crate::{
    context::RequestContext,
    error::with_headers,
    metadata::{ObjectMetadata, is_marker},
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
    ($it:expr) => {
        $crate::conditions::Conditions {
            if_match: $it.copy_source_if_match.clone(),
            if_none_match: $it.copy_source_if_none_match.clone(),
            if_modified_since: $it.copy_source_if_modified_since.clone(),
            if_unmodified_since: $it.copy_source_if_unmodified_since.clone(),
        }
    };
}
pub(crate) use source_conditions;

impl Conditions {
    /// In the order of `SPEC: RFC 9110 §13.2.2`. Dates of HTTP have whole seconds.
    pub fn check(&self, sealed: &CommittedVersion, description: &ObjectMetadata) -> S3Result<()> {
        let is_newer = |date: &dto::Timestamp| sealed.time.0 / 1_000 > millis(date) / 1_000;
        let is_other = match &self.if_match {
            Some(wanted) => !description.matches(wanted),
            None => self.if_unmodified_since.as_ref().is_some_and(is_newer),
        };
        let is_known = match &self.if_none_match {
            Some(known) => description.matches(known),
            None => self.if_modified_since.as_ref().is_some_and(|date| !is_newer(date)),
        };
        if is_other {
            return Err(s3_error!(PreconditionFailed));
        }
        let etag = || (header::ETAG, format!("\"{}\"", description.etag));
        if is_known { Err(with_headers(s3_error!(NotModified), [etag()])) } else { Ok(()) }
    }
}

/// Returns the version that must still be current when a conditional write commits. 0 means that the object
/// must not exist.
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
    let Some(current) = versions::current(context, key).await?.filter(|current| !is_marker(current)) else {
        return if if_match.is_some() { Err(s3_error!(NoSuchKey)) } else { Ok(Some(0)) };
    };
    let description = ObjectMetadata::of(&current);
    let holds =
        if_match.is_none_or(|it| description.matches(it)) && !if_none_match.is_some_and(|it| description.matches(it));
    if holds { Ok(Some(current.version.0)) } else { Err(s3_error!(PreconditionFailed)) }
}
