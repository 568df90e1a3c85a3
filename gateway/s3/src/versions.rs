//! Looks up object versions and updates their mutable settings.
//!
//! # Invariants
//!
//! Every lookup is linearizable, so all gateways return the same result.

use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, VersionNumber},
    wire::v1::{self, bucket_change::Kind, update_version},
};
use pacsvault_ports::peer::{Class, Freshness};
use s3s::{S3ErrorCode, S3Result, s3_error};

use crate::{
    bucket_records,
    context::RequestContext,
    error::{IntoS3Result, with_headers},
    metadata::{is_delete_marker, object_name, version_id},
};

async fn lookup(
    context: &RequestContext,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> S3Result<Option<CommittedVersion>> {
    match context
        .client()
        .lookup_with_freshness(key, version, Freshness::Linearizable)
        .await
    {
        Err(error) if error.class == Class::NotFound => Ok(None),
        found => found.map(Some).into_s3(),
    }
}

/// Returns the current version, which may be a delete marker.
pub async fn current(
    context: &RequestContext,
    key: &ObjectKey,
) -> S3Result<Option<CommittedVersion>> {
    lookup(context, key, None).await
}

/// Returns at most `limit` versions of one object that match `predicate`, newest first.
pub async fn list(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    predicate: impl Fn(&CommittedVersion) -> bool,
    limit: usize,
) -> S3Result<Vec<pacsvault_client::buckets::ListedVersion>> {
    let scope = context.scope(bucket)?.to_string();
    let prefix = name.to_owned();
    let mut matching = Vec::new();
    let mut request = v1::ListObjectsRequest {
        scope,
        prefix,
        versions: true,
        exact: true,
        ..Default::default()
    };
    loop {
        let page = context
            .client()
            .buckets()
            .list_objects(request.clone())
            .await
            .into_s3_with_not_found(S3ErrorCode::NoSuchBucket)?;
        matching.extend(
            page.versions
                .into_iter()
                .filter(|version| predicate(&version.committed)),
        );
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || matching.len() >= limit {
            matching.truncate(limit);
            return Ok(matching);
        }
    }
}

/// Returns the version with this ID, or the current version if `id` is `None`. The result may be a
/// delete marker.
pub async fn find(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    id: Option<&str>,
) -> S3Result<CommittedVersion> {
    let found = match id {
        None => current(context, &context.object_key(bucket, name)?).await?,
        Some("null") => {
            context.object_key(bucket, name)?;
            list(context, bucket, name, |version| version.settings.is_null, 1)
                .await?
                .pop()
                .map(|null_version| null_version.committed)
        }
        Some(id) => {
            let number = id
                .parse()
                .ok()
                .filter(|number| *number > 0)
                .map(VersionNumber);
            let number = number.ok_or_else(|| s3_error!(InvalidArgument, "invalid version ID"))?;
            lookup(context, &context.object_key(bucket, name)?, Some(number)).await?
        }
    };
    if let Some(found) = found {
        return Ok(found);
    }
    bucket_records::get(context, bucket).await?;
    Err(if id.is_some() {
        s3_error!(NoSuchVersion)
    } else {
        s3_error!(NoSuchKey)
    })
}

/// Like [`find`], but fails if the version is a delete marker.
pub async fn find_object(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    id: Option<&str>,
) -> S3Result<CommittedVersion> {
    let committed = find(context, bucket, name, id).await?;
    if !is_delete_marker(&committed) {
        return Ok(committed);
    }
    let error = if id.is_some() {
        s3_error!(MethodNotAllowed)
    } else {
        s3_error!(NoSuchKey)
    };
    let marker = (s3s::header::X_AMZ_DELETE_MARKER, "true".to_owned());
    Err(with_headers(
        error,
        [
            marker,
            (s3s::header::X_AMZ_VERSION_ID, version_id(&committed)),
        ],
    ))
}

/// Changes the tags, retention or legal hold of a version, and returns its version ID. Returns
/// `None` for the null version, which S3 writes while versioning is not enabled.
pub async fn update_settings(
    context: &RequestContext,
    bucket: &str,
    committed: &CommittedVersion,
    kind: update_version::Kind,
    bypass_governance: bool,
) -> S3Result<Option<String>> {
    let version_name = Some(v1::VersionName {
        name: object_name(committed).to_owned(),
        version: committed.version.0,
    });
    let change = Kind::UpdateVersion(v1::UpdateVersion {
        version: version_name,
        kind: Some(kind),
        bypass_governance,
    });
    context
        .client()
        .buckets()
        .update(&context.scope(bucket)?, change)
        .await
        .into_s3()?;
    Ok(Some(version_id(committed)).filter(|id| id != "null"))
}
