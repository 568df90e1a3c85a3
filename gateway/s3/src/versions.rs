//! Looks up object versions and updates their mutable settings.
//!
//! **Invariant.** Every lookup is linearizable, so all gateways return the same result.

use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, STUDIES, VersionNumber},
    wire::v1::{self, bucket_change::Kind, update_version},
};
use pacsvault_ports::peer::{Class, Freshness};
use s3s::{S3ErrorCode, S3Result, s3_error};

use crate::{
    bucket_records,
    context::RequestContext,
    error::{IntoS3Result, with_headers},
    metadata::{is_marker, name_of, version_id},
    studies,
};

async fn lookup(
    context: &RequestContext,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> S3Result<Option<CommittedVersion>> {
    match context.client().lookup_with_freshness(key, version, Freshness::Linearizable).await {
        Err(fault) if fault.class == Class::NotFound => Ok(None),
        found => found.map(Some).into_s3(),
    }
}

/// Returns the current version, which may be a delete marker.
pub async fn current(context: &RequestContext, key: &ObjectKey) -> S3Result<Option<CommittedVersion>> {
    lookup(context, key, None).await
}

/// Returns at most `most` versions of one object that match `wanted`, newest first.
pub async fn list(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    wanted: impl Fn(&CommittedVersion) -> bool,
    most: usize,
) -> S3Result<Vec<pacsvault_client::buckets::ListedVersion>> {
    let (extent, prefix, mut all) = (context.scope(bucket)?.to_string(), name.to_owned(), Vec::new());
    let mut asked = v1::ListObjectsRequest { scope: extent, prefix, versions: true, exact: true, ..Default::default() };
    loop {
        let page =
            context.client().buckets().list_objects(asked.clone()).await.or_missing(S3ErrorCode::NoSuchBucket)?;
        all.extend(page.versions.into_iter().filter(|version| wanted(&version.stored)));
        asked.page_token = page.next_page_token;
        if asked.page_token.is_empty() || all.len() >= most {
            all.truncate(most);
            return Ok(all);
        }
    }
}

/// Returns the version with this ID, or the current version if `id` is `None`. The result may be a delete
/// marker.
pub async fn find(context: &RequestContext, bucket: &str, name: &str, id: Option<&str>) -> S3Result<CommittedVersion> {
    let found = match (bucket, id) {
        (STUDIES, None | Some("null")) => match studies::key(&context.tenant, name) {
            Some(key) => current(context, &key).await?,
            None => None,
        },
        (STUDIES, Some(_)) => None,
        (_, None) => current(context, &context.object_key(bucket, name)?).await?,
        (_, Some("null")) => {
            context.object_key(bucket, name)?;
            list(context, bucket, name, |it| it.settings.is_null, 1).await?.pop().map(|null| null.stored)
        }
        (_, Some(id)) => {
            let number = id.parse().ok().filter(|number| *number > 0).map(VersionNumber);
            let number = number.ok_or_else(|| s3_error!(InvalidArgument, "invalid version ID"))?;
            lookup(context, &context.object_key(bucket, name)?, Some(number)).await?
        }
    };
    if let Some(found) = found {
        return Ok(found);
    }
    bucket_records::get(context, bucket).await?;
    Err(if id.is_some() { s3_error!(NoSuchVersion) } else { s3_error!(NoSuchKey) })
}

/// Like [`find`], but fails if the version is a delete marker.
pub async fn find_object(
    context: &RequestContext,
    bucket: &str,
    name: &str,
    id: Option<&str>,
) -> S3Result<CommittedVersion> {
    let sealed = find(context, bucket, name, id).await?;
    if !is_marker(&sealed) {
        return Ok(sealed);
    }
    let error = if id.is_some() { s3_error!(MethodNotAllowed) } else { s3_error!(NoSuchKey) };
    let marker = (s3s::header::X_AMZ_DELETE_MARKER, "true".to_owned());
    Err(with_headers(error, [marker, (s3s::header::X_AMZ_VERSION_ID, version_id(&sealed))]))
}

/// Changes the tags, retention or legal hold of a version, and returns its version ID.
pub async fn update_settings(
    context: &RequestContext,
    bucket: &str,
    sealed: &CommittedVersion,
    kind: update_version::Kind,
    bypass: bool,
) -> S3Result<Option<String>> {
    let of = Some(v1::VersionName { name: name_of(sealed).to_owned(), version: sealed.version.0 });
    let amend = Kind::UpdateVersion(v1::UpdateVersion { version: of, kind: Some(kind), bypass_governance: bypass });
    context.client().buckets().update(&context.writable_scope(bucket)?, amend).await.into_s3()?;
    Ok(Some(version_id(sealed)).filter(|id| id != "null"))
}
