//! Copies the shards that a study still lacks from the other sites.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use metrics::counter;
use pacsvault_model::{
    catalog::CommitRecord,
    ids::{ObjectScope, ShardIndex, StripeIndex, VolumeId},
    shard::ShardId,
    site_cache::missing_count,
};
use pacsvault_ports::peer::{Class, ErrorCode, GetShard, PeerExt, RequestError};
use parking_lot::Mutex;

use crate::cache::{
    contents::{Contents, Survey},
    target_of, unavailable,
};

/// The number of shards that are in flight, and therefore in memory.
const CONCURRENCY: usize = 8;
/// A fill continues after a damaged stripe, but ends if the link or the disk seems to have failed.
const CONSECUTIVE_FAILURES_MAX: usize = 8;
const SHARD_DEADLINE: Duration = Duration::from_secs(5);

/// Makes the cached shards of `study` match its current versions. The replica must be up to date,
/// because the shards of writes that it does not know are removed. Returns false if the study has
/// changed meanwhile and needs another pass.
pub(crate) async fn reconcile(
    contents: &Arc<Contents>,
    study: &ObjectScope,
) -> Result<bool, RequestError> {
    let fill = Fill {
        contents,
        study,
        failed_volumes: Mutex::default(),
    };
    let filled = fill.run().await;
    // Obsolete shards are removed last, because reads that are in progress may still use them.
    contents.prune(study.clone()).await?;
    filled?;
    Ok(contents.survey(study).await?.incomplete.is_empty())
}

/// Fails if a study cannot fit, so that it does not evict the other studies in vain.
pub(crate) fn check_fits(contents: &Contents, survey: &Survey) -> Result<(), RequestError> {
    if survey.required_bytes < contents.size_bytes {
        return Ok(());
    }
    let message = format!(
        "cannot cache the study: it needs {} bytes, but the cache of node {} holds {} bytes; \
         increase site_cache.size",
        survey.required_bytes, contents.host.name, contents.size_bytes
    );
    Err(RequestError::new(
        Class::Reject,
        ErrorCode::InvalidArgument,
        message,
    ))
}

struct Fill<'a> {
    contents: &'a Arc<Contents>,
    study: &'a ObjectScope,
    /// The volumes that are tried last, because a read from them has failed.
    failed_volumes: Mutex<BTreeSet<VolumeId>>,
}

impl Fill<'_> {
    async fn run(&self) -> Result<(), RequestError> {
        let survey = self.contents.survey(self.study).await?;
        check_fits(self.contents, &survey)?;
        let mut copies = FuturesUnordered::new();
        let mut stripes = survey.incomplete.into_iter();
        let mut outcome = Ok(());
        let mut consecutive_failures = 0;
        while consecutive_failures < CONSECUTIVE_FAILURES_MAX {
            for (commit, stripe) in stripes.by_ref().take(CONCURRENCY - copies.len()) {
                copies.push(self.copy_stripe(commit, stripe));
            }
            match copies.next().await {
                None => break,
                Some(Ok(())) => consecutive_failures = 0,
                Some(Err(error)) => {
                    consecutive_failures += 1;
                    outcome = Err(error);
                }
            }
        }
        outcome
    }

    async fn copy_stripe(
        &self,
        commit: Arc<CommitRecord>,
        stripe: StripeIndex,
    ) -> Result<(), RequestError> {
        let host = &self.contents.host;
        let layout = host.catalog.layout()?;
        let record = &commit.stripes[stripe.0 as usize];
        // Data shards have the lowest indexes. They are preferred, because they need no decoding.
        let mut sources: Vec<(u8, VolumeId)> =
            (0..).zip(record.placement.iter().copied()).collect();
        sources.sort_by_key(|(_, volume)| {
            let has_failed = self.failed_volumes.lock().contains(volume);
            (
                has_failed || !layout.is_available(*volume),
                layout.is_object_store(*volume),
            )
        });
        let mut sources = sources.into_iter();
        loop {
            // A reader may have offered shards in the meantime.
            let present = self.contents.shards_in_site(&layout, &commit, stripe);
            if missing_count(&commit, present) == 0 {
                return Ok(());
            }
            let useful = record.persisted & !present;
            let Some((index, volume)) = sources.find(|(index, _)| useful & (1 << *index) != 0)
            else {
                return Err(unavailable(format!(
                    "too few shards of write {} are readable in the other sites",
                    commit.write_id
                )));
            };
            let Some(target) = layout.node_of(volume).map(target_of) else {
                continue;
            };
            let get = GetShard {
                volume,
                id: ShardId {
                    write_id: commit.write_id,
                    stripe,
                    shard: ShardIndex(index),
                },
                offset_bytes: 0,
                len_bytes: commit.code.shard_bytes(record.stripe_bytes),
                // A fill serves clients, so it must not spend the egress budget of repair.
                background: !layout.is_object_store(volume),
                relay: false,
                permit: Bytes::new(),
            };
            let Ok(shard) = host.peer.invoke(&target, get, SHARD_DEADLINE).await else {
                self.failed_volumes.lock().insert(volume);
                continue;
            };
            let bytes = self
                .contents
                .admit(self.study.clone(), vec![*shard])
                .await?;
            counter!("pacsvault_site_cache_added_bytes_total", "source" => "fill").increment(bytes);
        }
    }
}
