//! Keeps a write idempotent while overwrites are denied.
//!
//! Without versioning, the retry of a write whose response was lost overwrites the result of the
//! first attempt. If the cluster denies that overwrite, the retry still succeeds, because the object
//! already is as the client requests.

use pacsvault_model::{
    catalog::CommittedVersion, ids::ObjectKey, layout::survival::covers, wire::v1,
};
use pacsvault_ports::{
    peer::{ErrorCode, RequestError},
    trace_context::TraceContext,
};

use crate::{context::RequestContext, metadata::ObjectMetadata, versions};

/// How long an identical write counts as a retry. A later one may be intended to renew the
/// modification time, on which lifecycle rules depend.
const RETRY_WINDOW_MS: u64 = 3_600_000;
const OVERWRITE_DENIALS: [ErrorCode; 5] = [
    ErrorCode::DeletionsSuspended,
    ErrorCode::TrashFull,
    ErrorCode::StorageQuotaExceeded,
    ErrorCode::LegalHold,
    ErrorCode::ApprovalRequired,
];

/// Returns the current version of `key` if `error` denied an overwrite, and the same caller has
/// recently stored that version with the same digests, metadata and tags.
pub async fn find_earlier(
    context: &RequestContext,
    error: &RequestError,
    key: &ObjectKey,
    metadata: &ObjectMetadata,
    options: &v1::PutOptions,
) -> Option<CommittedVersion> {
    if !OVERWRITE_DENIALS.contains(&error.code) || options.upload.is_some() {
        return None;
    }
    let tags =
        |settings: &v1::VersionSettings| context.decrypt::<serde_json::Value>(&settings.tags).ok();
    let requested_tags = tags(options.settings.as_ref()?)?;
    // The caller may lack read access. It learns only about a version that it wrote itself.
    let lookup = TraceContext::current()
        .with_actor(None)
        .attach(versions::current(context, key));
    let current = lookup.await.ok()??;
    let layout = context.client().coordinator().recent_layout().await.ok()?;
    let is_retry = current.origin.on_behalf_of == context.subject()?
        && context.now_millis().saturating_sub(current.time.0) <= RETRY_WINDOW_MS
        && current.commit.media_type == metadata.media_type()
        && current.settings.is_null
        && tags(&current.settings)? == requested_tags
        && ObjectMetadata::from_version(&current) == *metadata;
    if !is_retry {
        return None;
    }
    let minimum = &layout
        .profiles
        .get(&current.commit.profile)?
        .minimum_durability;
    let checked = context
        .client()
        .coordinator()
        .check_stored(current)
        .await
        .ok()?
        .version;
    covers(&checked.durability, minimum).then_some(checked)
}
