//! Keeps a write idempotent while an overwrite is denied, or would reduce redundancy.
//!
//! Without versioning, the retry of a write whose response was lost overwrites the result of the
//! first attempt. If the cluster denies that overwrite, the retry still succeeds, because the object
//! already is as the client requests. During an outage, the retry also keeps the first version,
//! which has shards in the missing site.

use pacsvault_coordinator::unless_nearline;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, ObjectScope},
    layout::{NodeState, VolumeState, survival::covers},
    wire::v1,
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
    if !OVERWRITE_DENIALS.contains(&error.code) {
        return None;
    }
    let current = recent_version(context, key, options).await?;
    if !has_metadata(&current, metadata) {
        return None;
    }
    let coordinator = context.client().coordinator();
    let layout = coordinator.recent_layout().await.ok()?;
    let profile = layout.profiles.get(&current.commit.profile)?;
    let checked = coordinator.check_stored(current).await.ok()?.version;
    covers(&checked.durability, &profile.minimum_durability).then_some(checked)
}

/// During an outage, returns the current version of `key` if it is fully redundant once the outage
/// ends, and an identical write would count as its retry.
pub async fn find_more_durable(
    context: &RequestContext,
    key: &ObjectKey,
    options: &v1::PutOptions,
) -> Option<CommittedVersion> {
    let client = context.client();
    let layout = client.coordinator().recent_layout().await.ok()?;
    let has_outage = layout.volumes.values().any(|volume| {
        let node = layout.node_of(volume.id);
        volume.state != VolumeState::Fenced
            && (volume.state == VolumeState::Down
                || node
                    .is_some_and(|node| ![NodeState::Up, NodeState::Removed].contains(&node.state)))
    });
    if !has_outage || options.expected.is_some() {
        return None;
    }
    let current = recent_version(context, key, options).await?;
    let current = current.with_current_durability(&layout);
    // This request also checks that the caller may still write.
    let scope = ObjectScope::containing(key);
    let bucket = client.buckets().get_for_write(&scope).await.ok()??;
    (bucket.versioning() != v1::Versioning::Enabled && current.is_surviving_outage(&layout))
        .then_some(current)
}

/// Returns whether `version` has the digests and the user metadata of `metadata`.
pub fn has_metadata(version: &CommittedVersion, metadata: &ObjectMetadata) -> bool {
    version.commit.media_type == metadata.media_type()
        && ObjectMetadata::from_version(version) == *metadata
}

/// Returns the current version of `key` if the same caller has recently stored it, without
/// versioning and with the same tags.
async fn recent_version(
    context: &RequestContext,
    key: &ObjectKey,
    options: &v1::PutOptions,
) -> Option<CommittedVersion> {
    if options.upload.is_some() {
        return None;
    }
    let tags =
        |settings: &v1::VersionSettings| context.decrypt::<serde_json::Value>(&settings.tags).ok();
    let requested_tags = tags(options.settings.as_ref()?)?;
    // The caller may lack read access. It learns only about a version that it wrote itself.
    let lookup = TraceContext::current()
        .with_actor(None)
        .attach(versions::current(context, key));
    let current = unless_nearline(lookup).await.ok()??;
    let is_retry = current.origin.on_behalf_of == context.subject()?
        && context.now_millis().saturating_sub(current.time.0) <= RETRY_WINDOW_MS
        && current.settings.is_null
        && tags(&current.settings)? == requested_tags;
    is_retry.then_some(current)
}
