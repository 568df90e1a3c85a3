//! Restores bucket and version settings into a cluster that is in use, with the same commands that
//! the S3 API uses.
//!
//! # Invariants
//!
//! - An existing bucket keeps its settings.
//! - Object Lock protection is never weakened, and existing tags are never replaced.

use std::sync::Arc;

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, buckets::BucketChange},
    ids::ObjectScope,
    wire::v1::{self, bucket_change::Kind, update_version},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use super::{
    proposal::propose,
    read::{load_json, read_blocking},
};
use crate::{
    Error,
    metadata::{self, SnapshotFiles, Version, VersionSettings},
};

/// Creates a bucket with the settings in the snapshot, unless the cluster already has a bucket with
/// that name.
pub(super) async fn create_if_missing(
    client: &Client,
    snapshot: &Arc<dyn SnapshotFiles>,
    scope: &ObjectScope,
) -> Result<(), Error> {
    if scope.bucket().is_none()
        || read_blocking(snapshot, |files| {
            metadata::list_sorted(files, metadata::CATALOG_DIR)
        })
        .await?
        .is_empty()
    {
        return Ok(());
    }
    let cluster: metadata::Cluster = load_json(snapshot, metadata::CLUSTER_FILE).await?;
    let Some(saved) = cluster
        .buckets
        .iter()
        .find(|bucket| bucket.scope == *scope)
        .map(metadata::Bucket::to_record)
    else {
        return Ok(());
    };
    // A bucket that was never created or configured through S3 does not need to be created.
    if (saved.created_millis == 0 && saved.versioning == 0 && saved.settings.is_empty())
        || client.buckets().get(scope).await?.is_some()
    {
        return Ok(());
    }
    let versioning =
        (saved.versioning() != v1::Versioning::Never).then_some(Kind::Versioning(saved.versioning));
    let kinds = [
        Some(Kind::Create(saved.lock.is_some())),
        versioning,
        saved.lock.map(Kind::Lock),
    ]
    .into_iter()
    .flatten();
    let changes = kinds.chain(saved.settings.into_iter().map(Kind::Setting));
    Ok(propose(
        client,
        changes.map(|kind| {
            Command::Bucket(Box::new(BucketChange {
                scope: scope.clone(),
                kind,
            }))
        }),
    )
    .await?)
}

/// Copies the tags and the legal hold of the `backed_up` version to the `existing` version if
/// `existing` lacks them. Also copies the retention if it has not expired and ends later than the
/// retention of `existing`.
pub(super) async fn add_missing_settings(
    client: &Client,
    backed_up: &Version,
    existing: &Version,
) -> Result<(), RequestError> {
    let Some(name) = backed_up.key.object_name() else {
        return Ok(());
    };
    let [saved, current] = [backed_up, existing].map(|version| {
        version
            .settings
            .as_ref()
            .map(VersionSettings::to_record)
            .unwrap_or_default()
    });
    let min_until_millis = current
        .retention
        .map_or(0, |retention| retention.until_millis)
        .max(client.env().wall().0);
    let updates = [
        (current.tags.is_empty() && !saved.tags.is_empty())
            .then(|| update_version::Kind::Tags(saved.tags.clone())),
        (current.legal_hold.is_none() && saved.legal_hold())
            .then_some(update_version::Kind::LegalHold(true)),
        saved
            .retention
            .filter(|retention| retention.until_millis > min_until_millis)
            .map(update_version::Kind::Retention),
    ];
    for kind in updates.into_iter().flatten() {
        let version_name = Some(v1::VersionName {
            name: name.as_str().to_owned(),
            version: existing.version,
        });
        let kind = Kind::UpdateVersion(v1::UpdateVersion {
            version: version_name,
            kind: Some(kind),
            bypass_governance: false,
        });
        match propose(
            client,
            [Command::Bucket(Box::new(BucketChange {
                scope: ObjectScope::containing(&backed_up.key),
                kind,
            }))],
        )
        .await
        {
            // The bucket's default retention already protects the version for longer, or in a
            // different mode.
            Err(error) if error.code == ErrorCode::UnderRetention => {}
            result => result?,
        }
    }
    Ok(())
}
