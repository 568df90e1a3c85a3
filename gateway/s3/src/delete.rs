//! DeleteObject and DeleteObjects.
//!
//! **Invariant.** A deletion names the versions to delete. A proposal that is delayed or duplicated therefore
//! cannot delete a version that was stored later.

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
use pacsvault_ports::peer::accepted;
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use crate::{
    bucket_records,
    content::{self, Content, Stored},
    context::RequestContext,
    error::IntoS3Result,
    metadata::{ObjectMetadata, is_marker, name_of, version_id},
    values::{millis, signed},
    versions,
};

/// Objects of one request that are deleted at once. Their proposals share entries of the log.
const AT_ONCE: usize = 32;
/// How often an object is looked up that others keep changing.
const LOOKS_MAX: usize = 8;
/// The retention clock moves some seconds after a retention has ended. For so long a deletion waits for it, and asks this often.
const CLOCK_LAG_MILLIS: u64 = 5_000;
const ASK_EVERY: Duration = Duration::from_millis(500);

/// What is to be deleted, and what it must be.
struct DeleteTarget {
    name: String,
    version_id: Option<String>,
    e_tag: Option<dto::ETagCondition>,
    modified: Option<dto::Timestamp>,
    size_bytes: Option<i64>,
}

impl DeleteTarget {
    fn has_conditions(&self) -> bool {
        self.e_tag.is_some() || self.modified.is_some() || self.size_bytes.is_some()
    }

    fn check(&self, sealed: &CommittedVersion) -> S3Result<()> {
        let holds = self.e_tag.as_ref().is_none_or(|wanted| ObjectMetadata::of(sealed).matches(wanted))
            && self.modified.as_ref().is_none_or(|date| millis(date) / 1_000 == sealed.time.0 / 1_000)
            && self.size_bytes.is_none_or(|size| size == signed::<i64>(sealed.commit.size_bytes));
        if holds { Ok(()) } else { Err(s3_error!(PreconditionFailed)) }
    }
}

/// Deletes these versions. Returns whether any of them still existed.
pub async fn remove_versions(context: &RequestContext, versions: &[&CommittedVersion]) -> S3Result<bool> {
    let delete = |it: &&CommittedVersion| Command::Delete { key: it.commit.key.clone(), version: Some(it.version) };
    let mut was_there = false;
    for some in versions.chunks(COMMANDS_PER_ENTRY_MAX) {
        let outcomes = context.client().coordinator().propose(some.iter().map(delete).collect()).await.into_s3()?;
        accepted(&outcomes).into_s3()?;
        was_there |= outcomes.iter().any(|it| matches!(it, Outcome::Deleted { versions, .. } if !versions.is_empty()));
    }
    Ok(was_there)
}

/// Stores a delete marker, if `expected` is `None` or names the current version.
pub async fn put_delete_marker(context: &RequestContext, key: ObjectKey, expected: Option<u32>) -> S3Result<Stored> {
    let (content, options) =
        (Content::of(stream::empty().boxed(), 0), v1::PutOptions { expected, ..Default::default() });
    content::store(&context.without_trailers(), key, DELETE_MARKER, content, ObjectMetadata::default(), options).await
}

async fn delete_one(
    context: &RequestContext,
    bucket: &v1::BucketRecord,
    target: &DeleteTarget,
    bypass: bool,
) -> S3Result<dto::DeletedObject> {
    check_may_delete(context, &bucket.name)?;
    let key = context.object_key(&bucket.name, &target.name)?;
    let deleted = dto::DeletedObject { key: Some(target.name.clone()), ..Default::default() };
    let marker = match &target.version_id {
        Some(id) => {
            delete_version(context, &bucket.name, target, id, bypass).await?.filter(is_marker).as_ref().map(version_id)
        }
        None if bucket.versioning() == v1::Versioning::Never => {
            delete_all(context, &bucket.name, target).await.map(|()| None)?
        }
        None => {
            let current = if target.has_conditions() { versions::current(context, &key).await? } else { None };
            let current = current.filter(|current| !is_marker(current));
            current.iter().try_for_each(|current| target.check(current))?;
            let expected = target.has_conditions().then(|| current.map_or(0, |current| current.version.0));
            Some(put_delete_marker(context, key, expected).await?.version_id().unwrap_or_else(|| "null".to_owned()))
        }
    };
    Ok(dto::DeletedObject {
        version_id: target.version_id.clone(),
        delete_marker: marker.is_some().then_some(true),
        delete_marker_version_id: marker,
        ..deleted
    })
}

/// Deletes one version and returns it. Returns `None` if the version does not exist.
async fn delete_version(
    context: &RequestContext,
    bucket: &str,
    target: &DeleteTarget,
    id: &str,
    bypass: bool,
) -> S3Result<Option<CommittedVersion>> {
    let sealed = match versions::find(context, bucket, &target.name, Some(id)).await {
        Err(error) if *error.code() == S3ErrorCode::NoSuchVersion => return Ok(None),
        found => found?,
    };
    target.check(&sealed)?;
    let overrides = bypass && sealed.settings.retention.is_some_and(|retention| !retention.compliance);
    match remove_in_time(context, &sealed).await {
        // Only what needs overriding needs the role for it.
        Err(error) if overrides && *error.code() == S3ErrorCode::AccessDenied => {
            let named = v1::VersionName { name: name_of(&sealed).to_owned(), version: sealed.version.0 };
            bucket_records::update(context, bucket, Kind::Delete(named), S3ErrorCode::PreconditionFailed).await?;
        }
        removed => removed?,
    }
    Ok(Some(sealed))
}

/// Deletes a version, also one whose retention has just ended.
async fn remove_in_time(context: &RequestContext, sealed: &CommittedVersion) -> S3Result<()> {
    let lag = || context.now_millis().checked_sub(sealed.settings.retention?.until_millis);
    loop {
        match remove_versions(context, &[sealed]).await {
            Err(error)
                if *error.code() == S3ErrorCode::AccessDenied && lag().is_some_and(|lag| lag < CLOCK_LAG_MILLIS) =>
            {
                tokio::time::sleep(ASK_EVERY).await;
            }
            removed => return removed.map(drop),
        }
    }
}

/// Where there is nothing to delete, the vault is not asked. Who may not delete is refused all the same.
fn check_may_delete(context: &RequestContext, bucket: &str) -> S3Result<()> {
    if bucket_grants_allow(context.grants(), Permission::DELETE, bucket) {
        Ok(())
    } else {
        Err(s3_error!(
            AccessDenied,
            "cannot delete objects in bucket {bucket}: the access key does not have the curator role"
        ))
    }
}

/// In a bucket without versioning. More than one version is there only after a restore, or through another door.
async fn delete_all(context: &RequestContext, bucket: &str, target: &DeleteTarget) -> S3Result<()> {
    for _ in 0..LOOKS_MAX {
        let all = versions::list(context, bucket, &target.name, |_| true, usize::MAX).await?;
        all.iter().filter(|version| version.is_current).try_for_each(|current| target.check(&current.stored))?;
        if all.is_empty() {
            return Ok(());
        }
        // The oldest first: none of them shows meanwhile.
        if remove_versions(context, &Vec::from_iter(all.iter().rev().map(|version| &version.stored))).await? {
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
    context.writable_scope(&input.bucket)?;
    let target = DeleteTarget {
        name: input.key,
        version_id: input.version_id,
        e_tag: input.if_match,
        modified: input.if_match_last_modified_time,
        size_bytes: input.if_match_size,
    };
    let bypass = input.bypass_governance_retention == Some(true);
    let deleted = delete_one(context, &bucket_records::get(context, &input.bucket).await?, &target, bypass).await?;
    let version_id = deleted.version_id.or(deleted.delete_marker_version_id);
    Ok(dto::DeleteObjectOutput { delete_marker: deleted.delete_marker, version_id, ..Default::default() })
}

pub async fn delete_objects(
    context: &RequestContext,
    input: dto::DeleteObjectsInput,
) -> S3Result<dto::DeleteObjectsOutput> {
    context.writable_scope(&input.bucket)?;
    if input.delete.objects.len() > LIST_ROWS_MAX {
        return Err(s3_error!(MalformedXML, "a DeleteObjects request can contain at most {LIST_ROWS_MAX} objects"));
    }
    let (bucket, bypass) =
        (&bucket_records::get(context, &input.bucket).await?, input.bypass_governance_retention == Some(true));
    let one = |it: dto::ObjectIdentifier| async move {
        let e_tag =
            it.e_tag.map(|it| if it.value() == "*" { dto::ETagCondition::Any } else { dto::ETagCondition::ETag(it) });
        let target = DeleteTarget {
            name: it.key,
            version_id: it.version_id,
            e_tag,
            modified: it.last_modified_time,
            size_bytes: it.size,
        };
        delete_one(context, bucket, &target, bypass).await.map_err(|error| dto::Error {
            code: Some(error.code().as_str().to_owned()),
            message: error.message().map(str::to_owned),
            key: Some(target.name),
            version_id: target.version_id,
        })
    };
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for outcome in stream::iter(input.delete.objects).map(one).buffered(AT_ONCE).collect::<Vec<_>>().await {
        match outcome {
            Ok(done) => deleted.extend(Some(done).filter(|_| input.delete.quiet != Some(true))),
            Err(error) => errors.push(error),
        }
    }
    Ok(dto::DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
}
