//! DeleteObject and DeleteObjects.
//!
//! # Invariants
//!
//! A deletion names the versions to delete. A proposal that is delayed or duplicated therefore
//! cannot delete a version that was stored later. For the same reason, a request selects versions
//! again only if it has definitely deleted nothing.

use std::time::Duration;

use futures::{StreamExt, stream};
use pacsvault_authz::{Permission, policy::bucket_grants_allow};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome},
    documents::DELETE_MARKER,
    ids::ObjectKey,
    limits::{COMMANDS_PER_ENTRY_MAX, LIST_ROWS_MAX},
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::peer::check_outcomes;
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use crate::{
    bucket_records,
    content::{self, Content, StoredObject},
    context::RequestContext,
    error::IntoS3Result,
    metadata::{ObjectMetadata, is_delete_marker, object_name, version_id},
    values::{millis, to_signed},
    versions,
};

/// The number of objects that one DeleteObjects request deletes concurrently. Their proposals share
/// Raft log entries.
const CONCURRENT_DELETES: usize = 32;
/// The number of attempts to delete an object that other clients are modifying concurrently.
const ATTEMPTS_MAX: usize = 8;
/// The cluster's retention clock can lag a few seconds behind. A denied deletion is retried until
/// this long after the end of the retention period.
const CLOCK_LAG_MILLIS: u64 = 5_000;
/// The interval between retries while the retention clock catches up.
const CLOCK_LAG_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// An object or version to delete, and the preconditions that it must meet.
struct DeleteTarget {
    name: String,
    version_id: Option<String>,
    e_tag: Option<dto::ETagCondition>,
    last_modified: Option<dto::Timestamp>,
    size_bytes: Option<i64>,
}

impl DeleteTarget {
    fn has_conditions(&self) -> bool {
        self.e_tag.is_some() || self.last_modified.is_some() || self.size_bytes.is_some()
    }

    fn check_conditions(&self, committed: &CommittedVersion) -> S3Result<()> {
        let is_satisfied = self
            .e_tag
            .as_ref()
            .is_none_or(|condition| ObjectMetadata::from_version(committed).matches(condition))
            && self
                .last_modified
                .as_ref()
                .is_none_or(|date| millis(date) / 1_000 == committed.time.0 / 1_000)
            && self
                .size_bytes
                .is_none_or(|size| size == to_signed::<i64>(committed.commit.size_bytes));
        if is_satisfied {
            Ok(())
        } else {
            Err(s3_error!(PreconditionFailed))
        }
    }
}

/// Deletes these versions. Returns `false` only if other requests had already deleted all of them.
pub async fn remove_versions(
    context: &RequestContext,
    versions: &[&CommittedVersion],
) -> S3Result<bool> {
    let delete = |committed: &&CommittedVersion| Command::Delete {
        key: committed.commit.key.clone(),
        version: Some(committed.version),
    };
    let mut any_deleted = false;
    for batch in versions.chunks(COMMANDS_PER_ENTRY_MAX) {
        let response = context
            .client()
            .coordinator()
            .propose_detailed(batch.iter().map(delete).collect())
            .await
            .into_s3()?;
        check_outcomes(&response.reply).into_s3()?;
        any_deleted |= response.maybe_duplicated;
        any_deleted |= response.reply.iter().any(
            |outcome| matches!(outcome, Outcome::Deleted { versions, .. } if !versions.is_empty()),
        );
    }
    Ok(any_deleted)
}

/// Stores a delete marker. If `expected_version` is set, the write fails unless that version is
/// still current, where 0 means that the object must not exist.
pub async fn put_delete_marker(
    context: &RequestContext,
    key: ObjectKey,
    expected_version: Option<u32>,
) -> S3Result<StoredObject> {
    let content = Content::new(stream::empty().boxed(), 0);
    let options = v1::PutOptions {
        expected: expected_version,
        ..Default::default()
    };
    content::store(
        &context.without_trailers(),
        key,
        DELETE_MARKER,
        content,
        ObjectMetadata::default(),
        options,
    )
    .await
}

/// Deletes the version that `target` names. Without a version ID, stores a delete marker, or
/// deletes the object if versioning has never been enabled for the bucket.
async fn delete_target(
    context: &RequestContext,
    bucket: &v1::BucketRecord,
    target: &DeleteTarget,
    bypass_governance: bool,
) -> S3Result<dto::DeletedObject> {
    check_delete_permission(context, &bucket.name)?;
    let key = context.object_key(&bucket.name, &target.name)?;
    let deleted = dto::DeletedObject {
        key: Some(target.name.clone()),
        ..Default::default()
    };
    let marker_version_id = match &target.version_id {
        Some(id) => delete_version(context, &bucket.name, target, id, bypass_governance)
            .await?
            .filter(is_delete_marker)
            .as_ref()
            .map(version_id),
        None if bucket.versioning() == v1::Versioning::Never => {
            delete_all_versions(context, &bucket.name, target)
                .await
                .map(|()| None)?
        }
        None => {
            let current = if target.has_conditions() {
                versions::current(context, &key).await?
            } else {
                None
            };
            let current = current.filter(|current| !is_delete_marker(current));
            current
                .iter()
                .try_for_each(|current| target.check_conditions(current))?;
            let expected_version = target
                .has_conditions()
                .then(|| current.map_or(0, |current| current.version.0));
            Some(
                put_delete_marker(context, key, expected_version)
                    .await?
                    .version_id()
                    .unwrap_or_else(|| "null".to_owned()),
            )
        }
    };
    Ok(dto::DeletedObject {
        version_id: target.version_id.clone(),
        delete_marker: marker_version_id.is_some().then_some(true),
        delete_marker_version_id: marker_version_id,
        ..deleted
    })
}

/// Deletes one version and returns it. Returns `None` if the version does not exist.
async fn delete_version(
    context: &RequestContext,
    bucket: &str,
    target: &DeleteTarget,
    id: &str,
    bypass_governance: bool,
) -> S3Result<Option<CommittedVersion>> {
    let committed = match versions::find(context, bucket, &target.name, Some(id)).await {
        Err(error) if *error.code() == S3ErrorCode::NoSuchVersion => return Ok(None),
        found => found?,
    };
    target.check_conditions(&committed)?;
    let can_bypass = bypass_governance
        && committed
            .settings
            .retention
            .is_some_and(|retention| !retention.compliance);
    match remove_with_retention_retry(context, &committed).await {
        // Bypassing governance retention requires an additional permission, so it is attempted only
        // after a normal deletion is denied.
        Err(error) if can_bypass && *error.code() == S3ErrorCode::AccessDenied => {
            let version_name = v1::VersionName {
                name: object_name(&committed).to_owned(),
                version: committed.version.0,
            };
            bucket_records::update(
                context,
                bucket,
                Kind::Delete(version_name),
                S3ErrorCode::PreconditionFailed,
            )
            .await?;
        }
        result => result?,
    }
    Ok(Some(committed))
}

/// Deletes a version. If its retention has just ended, retries until the cluster's retention clock
/// has caught up.
async fn remove_with_retention_retry(
    context: &RequestContext,
    committed: &CommittedVersion,
) -> S3Result<()> {
    let lag_millis = || {
        context
            .now_millis()
            .checked_sub(committed.settings.retention?.until_millis)
    };
    loop {
        match remove_versions(context, &[committed]).await {
            Err(error)
                if *error.code() == S3ErrorCode::AccessDenied
                    && lag_millis().is_some_and(|lag_millis| lag_millis < CLOCK_LAG_MILLIS) =>
            {
                tokio::time::sleep(CLOCK_LAG_RETRY_INTERVAL).await;
            }
            result => return result.map(drop),
        }
    }
}

/// Checks the delete permission in the gateway. If there is nothing to delete, no command reaches
/// the cluster, but an unauthorized caller must still be denied.
fn check_delete_permission(context: &RequestContext, bucket: &str) -> S3Result<()> {
    if bucket_grants_allow(context.grants(), Permission::DELETE, bucket) {
        Ok(())
    } else {
        Err(s3_error!(
            AccessDenied,
            "cannot delete objects in bucket {bucket}: the access key does not have the curator \
             role"
        ))
    }
}

/// Deletes all versions of an object in a bucket without versioning. Such an object has several
/// versions only after a restore or a write through another interface.
async fn delete_all_versions(
    context: &RequestContext,
    bucket: &str,
    target: &DeleteTarget,
) -> S3Result<()> {
    for _ in 0..ATTEMPTS_MAX {
        let listed = versions::list(context, bucket, &target.name, |_| true, usize::MAX).await?;
        listed
            .iter()
            .filter(|version| version.is_current)
            .try_for_each(|current| target.check_conditions(&current.committed))?;
        if listed.is_empty() {
            return Ok(());
        }
        // Delete the oldest version first, so that an older version never becomes current in the
        // meantime.
        if remove_versions(
            context,
            &Vec::from_iter(listed.iter().rev().map(|version| &version.committed)),
        )
        .await?
        {
            return Ok(());
        }
    }
    Err(s3_error!(
        ConditionalRequestConflict,
        "cannot delete the object because of concurrent writes; retry the request"
    ))
}

pub async fn delete_object(
    context: &RequestContext,
    input: dto::DeleteObjectInput,
) -> S3Result<dto::DeleteObjectOutput> {
    let target = DeleteTarget {
        name: input.key,
        version_id: input.version_id,
        e_tag: input.if_match,
        last_modified: input.if_match_last_modified_time,
        size_bytes: input.if_match_size,
    };
    let bypass_governance = input.bypass_governance_retention == Some(true);
    let deleted = delete_target(
        context,
        &bucket_records::get(context, &input.bucket).await?,
        &target,
        bypass_governance,
    )
    .await?;
    let version_id = deleted.version_id.or(deleted.delete_marker_version_id);
    Ok(dto::DeleteObjectOutput {
        delete_marker: deleted.delete_marker,
        version_id,
        ..Default::default()
    })
}

pub async fn delete_objects(
    context: &RequestContext,
    input: dto::DeleteObjectsInput,
) -> S3Result<dto::DeleteObjectsOutput> {
    if input.delete.objects.len() > LIST_ROWS_MAX {
        return Err(s3_error!(
            MalformedXML,
            "a DeleteObjects request can contain at most {LIST_ROWS_MAX} objects"
        ));
    }
    let bucket = &bucket_records::get(context, &input.bucket).await?;
    let bypass_governance = input.bypass_governance_retention == Some(true);
    let delete_entry = |identifier: dto::ObjectIdentifier| async move {
        let e_tag = identifier.e_tag.map(|tag| {
            if tag.value() == "*" {
                dto::ETagCondition::Any
            } else {
                dto::ETagCondition::ETag(tag)
            }
        });
        let target = DeleteTarget {
            name: identifier.key,
            version_id: identifier.version_id,
            e_tag,
            last_modified: identifier.last_modified_time,
            size_bytes: identifier.size,
        };
        delete_target(context, bucket, &target, bypass_governance)
            .await
            .map_err(|error| dto::Error {
                code: Some(error.code().as_str().to_owned()),
                message: error.message().map(str::to_owned),
                key: Some(target.name),
                version_id: target.version_id,
            })
    };
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for outcome in stream::iter(input.delete.objects)
        .map(delete_entry)
        .buffered(CONCURRENT_DELETES)
        .collect::<Vec<_>>()
        .await
    {
        match outcome {
            Ok(object) => deleted.extend((input.delete.quiet != Some(true)).then_some(object)),
            Err(error) => errors.push(error),
        }
    }
    Ok(dto::DeleteObjectsOutput {
        deleted: Some(deleted),
        errors: Some(errors),
        ..Default::default()
    })
}
