//! A bucket, from a snapshot into a cluster that is in use: by the changes that S3 has, too.
//!
//! **Invariants.** A bucket that is there keeps its settings. No lock gets weaker, and no tags are replaced.

use std::sync::Arc;

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, buckets::Change},
    ids::Extent,
    wire::v1::{self, bucket_change::Kind, update_version},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use super::{json, propose, read};
use crate::{
    Error,
    facts::{self, Snapshot, Terms, Version},
};

/// Makes a bucket as the snapshot has it, unless the cluster has one of that name.
pub(super) async fn set_up(client: &Client, snapshot: &Arc<dyn Snapshot>, extent: &Extent) -> Result<(), Error> {
    if extent.bucket().is_none() || read(snapshot, |it| facts::names(it, facts::CATALOG)).await?.is_empty() {
        return Ok(());
    }
    let cluster: facts::Cluster = json(snapshot, facts::CLUSTER).await?;
    let Some(old) = cluster.buckets.iter().find(|it| it.extent == *extent).map(facts::Bucket::to_record) else {
        return Ok(());
    };
    // One that only other doors than S3 have used needs no making.
    if (old.created_millis == 0 && old.versioning == 0 && old.settings.is_empty())
        || client.buckets().get(extent).await?.is_some()
    {
        return Ok(());
    }
    let versioning = (old.versioning() != v1::Versioning::Never).then_some(Kind::Versioning(old.versioning));
    let kinds = [Some(Kind::Create(old.lock.is_some())), versioning, old.lock.map(Kind::Lock)].into_iter().flatten();
    let changes = kinds.chain(old.settings.into_iter().map(Kind::Setting));
    Ok(propose(client, changes.map(|kind| Command::Bucket(Box::new(Change { extent: extent.clone(), kind })))).await?)
}

/// Gives the version that the cluster `has` what it lacks of the terms of the one that is `wanted`.
pub(super) async fn add_terms(client: &Client, wanted: &Version, has: &Version) -> Result<(), RequestError> {
    let Some(name) = wanted.key.object() else { return Ok(()) };
    let [old, now] = [wanted, has].map(|it| it.terms.as_ref().map(Terms::to_record).unwrap_or_default());
    let floor = now.retention.map_or(0, |it| it.until_millis).max(client.env().wall().0);
    let lacking = [
        (now.tags.is_empty() && !old.tags.is_empty()).then(|| update_version::Kind::Tags(old.tags.clone())),
        (now.legal_hold.is_none() && old.legal_hold()).then_some(update_version::Kind::LegalHold(true)),
        old.retention.filter(|it| it.until_millis > floor).map(update_version::Kind::Retention),
    ];
    for kind in lacking.into_iter().flatten() {
        let of = Some(v1::VersionName { name: name.as_str().to_owned(), version: has.version });
        let kind = Kind::UpdateVersion(v1::UpdateVersion { version: of, kind: Some(kind), bypass_governance: false });
        match propose(client, [Command::Bucket(Box::new(Change { extent: Extent::of(&wanted.key), kind }))]).await {
            // The default of its bucket keeps it longer, or in another mode.
            Err(fault) if fault.code == ErrorCode::UnderRetention => {}
            done => done?,
        }
    }
    Ok(())
}
