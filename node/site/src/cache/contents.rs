//! Keeps the store in agreement with the local catalog replica.
//!
//! # Invariants
//!
//! A shard is checked against the catalog and written under the same lock that a sweep holds. A
//! shard of an erased study is therefore either written before the sweep, which removes it, or
//! checked after the erasure, which rejects it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_catalog::{erasure, objects, packs};
use pacsvault_model::{
    catalog::{CommitRecord, Error, View, erasure::ErasurePoint, query::ListScope},
    checksum::chunk_crcs,
    ids::{Digest, ObjectScope, StripeIndex, WriteId},
    layout::Layout,
    limits::LIST_ROWS_MAX,
    merkle,
    shard::Label,
    site_cache::{local_shards, missing_count},
};
use pacsvault_ports::{
    env::blocking,
    peer::{ErrorCode, RequestError, ShardData, Warning},
};
use parking_lot::Mutex;

use crate::cache::{
    Host,
    store::{Store, Writer},
    unavailable,
};

/// How long a failure is reported. A later success proves little, because it may not write anything.
const WARNING_DURATION: Duration = Duration::from_secs(600);

/// How much of a study is in the site.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) stripe_count: u64,
    /// The size of the shards that the cache needs for the entire study.
    pub(crate) required_bytes: u64,
    /// The stripes of which the site has too few shards.
    pub(crate) incomplete: Vec<(Arc<CommitRecord>, StripeIndex)>,
}

pub(crate) struct Contents {
    pub(crate) host: Host,
    pub(crate) store: Arc<Store>,
    pub(crate) size_bytes: u64,
    /// `None` until the files have been loaded.
    writer: Arc<tokio::sync::Mutex<Option<Writer>>>,
    /// The latest erasure whose data is gone. It is not stored, because every start sweeps again.
    swept: Mutex<ErasurePoint>,
    /// The latest failure to change the files, and the time until which it is reported.
    failure: Mutex<Option<(String, Duration)>>,
}

impl Contents {
    pub(crate) fn new(host: Host, store: Arc<Store>, size_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            host,
            store,
            size_bytes,
            writer: Arc::default(),
            swept: Mutex::default(),
            failure: Mutex::default(),
        })
    }

    /// Runs a blocking query on the catalog.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn View) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let view = self.host.catalog.view()?;
        let result = blocking(self.host.env.as_ref(), move || query(view.as_ref())).await;
        result.ok_or_else(shutting_down)?.map_err(unavailable)
    }

    /// Returns the shards of a stripe that are on the site's volumes or in this cache.
    pub(crate) fn shards_in_site(
        &self,
        layout: &Layout,
        commit: &CommitRecord,
        stripe: StripeIndex,
    ) -> u32 {
        let local = local_shards(layout, &self.host.site, &commit.stripes[stripe.0 as usize]);
        local | self.store.shards(commit.write_id, stripe)
    }

    pub(crate) async fn survey(&self, study: &ObjectScope) -> Result<Survey, RequestError> {
        let study = study.clone();
        let writes = self.query(move |view| current_writes(view, &study)).await?;
        let layout = self.host.catalog.layout()?;
        let mut survey = Survey::default();
        for commit in writes.into_values().map(Arc::new) {
            for (index, stripe) in (0..).map(StripeIndex).zip(&commit.stripes) {
                let remote_count =
                    missing_count(&commit, local_shards(&layout, &self.host.site, stripe));
                survey.stripe_count += 1;
                survey.required_bytes +=
                    remote_count as u64 * commit.code.shard_bytes(stripe.stripe_bytes);
                if missing_count(&commit, self.shards_in_site(&layout, &commit, index)) > 0 {
                    survey.incomplete.push((commit.clone(), index));
                }
            }
        }
        Ok(survey)
    }

    /// Adds the shards that match a live write of `study` and that the site needs. Ignores the
    /// others. Returns the number of bytes added.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        study: ObjectScope,
        shards: Vec<ShardData>,
    ) -> Result<u64, RequestError> {
        self.write(move |contents, writer| {
            let view = contents.host.catalog.view()?;
            let layout = contents.host.catalog.layout()?;
            let mut added_bytes = 0;
            for shard in shards {
                let id = shard.header.id;
                let commit = live_write(view.as_ref(), id.write_id).map_err(unavailable)?;
                let Some(commit) =
                    commit.filter(|commit| ObjectScope::containing(&commit.key) == study)
                else {
                    continue;
                };
                let Some(shard) = verified(&commit, shard) else {
                    continue;
                };
                let present = contents.shards_in_site(&layout, &commit, id.stripe);
                if present & (1 << id.shard.0) == 0 && missing_count(&commit, present) > 0 {
                    writer.append(&study, &shard).map_err(unavailable)?;
                    added_bytes += shard.data.len() as u64;
                }
            }
            Ok(added_bytes)
        })
        .await
    }

    pub(crate) async fn sync(self: &Arc<Self>) -> Result<(), RequestError> {
        self.write(|_, writer| writer.sync().map_err(unavailable))
            .await
    }

    /// Removes the shards that the current versions of `study` do not need, and syncs the rest.
    pub(crate) async fn prune(self: &Arc<Self>, study: ObjectScope) -> Result<(), RequestError> {
        self.write(move |contents, writer| {
            let view = contents.host.catalog.view()?;
            prune(view.as_ref(), writer, &study)
        })
        .await
    }

    /// Removes the data of all erasures that the local replica has applied.
    pub(crate) async fn sweep(self: &Arc<Self>) -> Result<(), RequestError> {
        self.write(|contents, writer| {
            let view = contents.host.catalog.view()?;
            let latest = erasure::latest(view.as_ref()).map_err(unavailable)?;
            for study in contents.store.studies() {
                let erased = erasure::of_study(view.as_ref(), &study).map_err(unavailable)?;
                if erased.is_some_and(|erased| !contents.is_swept(erased)) {
                    prune(view.as_ref(), writer, &study)?;
                }
            }
            // The eviction of an erased study may not be durable yet.
            writer.sync().map_err(unavailable)?;
            *contents.swept.lock() = latest;
            Ok(())
        })
        .await
    }

    pub(crate) fn is_swept(&self, erasure: ErasurePoint) -> bool {
        self.swept.lock().covers(erasure)
    }

    /// Runs blocking work with the writer, loading the files first if necessary. The work keeps the
    /// lock even if the future is dropped.
    async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &mut Writer) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let mut slot = self.writer.clone().lock_owned().await;
        let contents = self.clone();
        let job = move || {
            let writer = match slot.take() {
                Some(writer) => writer,
                None => Writer::load(contents.store.clone(), contents.size_bytes)
                    .map_err(unavailable)?,
            };
            work(&contents, slot.insert(writer))
        };
        let result = blocking(self.host.env.as_ref(), job)
            .await
            .ok_or_else(shutting_down)?;
        if let Err(error) = &result
            && error.code == ErrorCode::Unavailable
        {
            *self.failure.lock() = Some((
                error.message.clone(),
                self.host.env.now().0 + WARNING_DURATION,
            ));
        }
        result
    }

    pub(crate) fn warning(&self) -> Option<Warning> {
        let (message, until) = self.failure.lock().clone()?;
        let action = "check the disk of the site-cache directory";
        (self.host.env.now().0 < until)
            .then(|| Warning::new(ErrorCode::ComponentFailed, message, action))
    }
}

fn shutting_down() -> RequestError {
    unavailable("the node is shutting down")
}

fn prune(view: &dyn View, writer: &mut Writer, study: &ObjectScope) -> Result<(), RequestError> {
    let writes = current_writes(view, study).map_err(unavailable)?;
    writer
        .retain(study, |id| writes.contains_key(&id.write_id))
        .map_err(unavailable)
}

/// Returns the writes that contain the current instances and documents of `study`. Pending packs
/// are included, so that copying can start before readers switch to them.
fn current_writes(
    view: &dyn View,
    study: &ObjectScope,
) -> Result<BTreeMap<WriteId, CommitRecord>, Error> {
    let mut writes = BTreeMap::new();
    let Some(uid) = study.study() else {
        return Ok(writes);
    };
    // A pack can be activated at any time, so the pending ones must be read first.
    for pack in packs::pending(view)? {
        if pack.study == *study
            && let Some(commit) = live_write(view, pack.write_id)?
        {
            writes.insert(pack.write_id, commit);
        }
    }
    let scope = ListScope::Study(uid.clone());
    let mut token = Vec::new();
    loop {
        let page = objects::list(view, &study.tenant, &scope, &token, LIST_ROWS_MAX)?;
        for version in page.versions {
            writes.insert(version.commit.write_id, version.commit);
        }
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(writes);
        }
    }
}

/// Returns the record of a write that is a pending pack, or is committed and not released.
fn live_write(view: &dyn View, write_id: WriteId) -> Result<Option<CommitRecord>, Error> {
    let pending = packs::pending_pack(view, write_id)?.map(|(pack, _)| pack);
    let record = objects::by_write_id(view, write_id)?.or(pending);
    Ok(record
        .filter(|record| record.deleted.is_none())
        .map(|record| record.commit))
}

/// Verifies a shard against `commit`, and replaces the fields that the Merkle root does not cover.
/// The new label determines who may read the shard, and contains no wrapped key.
fn verified(commit: &CommitRecord, mut shard: ShardData) -> Option<ShardData> {
    let header = &mut shard.header;
    let stripe = commit.stripes.get(header.id.stripe.0 as usize)?;
    header.code = commit.code;
    header.stripe_bytes = stripe.stripe_bytes;
    header.digest = Digest::of(&shard.data);
    header.chunk_crcs = chunk_crcs(&shard.data);
    let label = Label {
        key: commit.key.clone(),
        salt: stripe.salt,
        object: None,
    };
    header.label = label.encode();
    let is_valid = shard.data.len() as u64 == header.shard_bytes()
        && merkle::verify(
            stripe.shard_root,
            header.digest,
            header.id.shard,
            commit.code.total(),
            &header.merkle_path,
        );
    is_valid.then_some(shard)
}
