//! Verifies suspect shards on this node's volumes and reports damage through the Raft log.
//!
//! Any component that finds a shard unreadable or missing marks it as suspect. A linearizable
//! catalog read then confirms that the shard is live and is recorded as durable on this volume. The
//! shard is verified from the device once more, and is reported if that verification also fails.
//!
//! # Invariants
//!
//! - Only shards that the catalog records on this volume are reported, each once until it is
//!   repaired.
//! - A report is only a hint, because a read error can be temporary. The shard stops counting toward
//!   redundancy, but readers and repair still try it. If repair finds it intact, it records the
//!   shard as durable again without rewriting it.
//! - If a suspect is dropped, the next read, reconciliation or scrub finds it again.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use metrics::counter;
use pacsvault_catalog::objects;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome, View},
    ids::VolumeId,
    shard::ShardId,
};
use pacsvault_ports::{
    crash,
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Freshness, RequestError, ShardVerification},
};
use pacsvault_volume::{Error, ShardVolume};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::volumes::{Eligibility, ManagedVolumes};
use crate::catalog_reader::catalog_read_failed;

/// The maximum number of shards in one report. The catalog accepts up to 1,000.
pub(crate) const SHARDS_PER_REPORT_MAX: usize = 500;
/// The maximum number of queued suspects. Each takes about 64 bytes.
const SUSPECTS_MAX: usize = 100_000;
/// The delay before a failed verification or report is retried.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Reads one shard from the device and verifies it.
///
/// # Errors
///
/// Fails if the volume cannot serve the request at the moment. Such an error does not indicate that
/// the shard is damaged.
pub async fn verify_shard(
    volume: &dyn ShardVolume,
    id: ShardId,
) -> Result<ShardVerification, Error> {
    match volume.verify(id).await {
        Ok(verified) => Ok(ShardVerification::Valid(verified.root)),
        Err(Error::NotFound { .. }) => Ok(ShardVerification::Missing(volume.epoch())),
        Err(error @ (Error::Corrupt { .. } | Error::Read { .. })) => Ok(
            ShardVerification::Corrupt(RequestError::from(error).message),
        ),
        Err(error) => Err(error),
    }
}

/// Returns whether `version` is live and records shard `id` as durable on `volume`.
pub(crate) fn is_recorded_on(version: &CommittedVersion, volume: VolumeId, id: ShardId) -> bool {
    let stripe = usize::try_from(id.stripe.0)
        .ok()
        .and_then(|index| version.commit.stripes.get(index));
    version.deleted.is_none()
        && stripe.is_some_and(|stripe| {
            let is_placed_here = stripe.placement.get(usize::from(id.shard.0)) == Some(&volume);
            is_placed_here && stripe.persisted & (1 << id.shard.0) != 0
        })
}

/// Returns whether the shard is intact and its root matches the stripe in `version`. An intact
/// shard also passes if `version` has no such stripe.
pub(crate) fn matches_catalog(
    version: &CommittedVersion,
    id: ShardId,
    verification: &ShardVerification,
) -> bool {
    let stripe = usize::try_from(id.stripe.0)
        .ok()
        .and_then(|index| version.commit.stripes.get(index));
    match (stripe, verification) {
        (Some(stripe), ShardVerification::Valid(root)) => stripe.shard_root == *root,
        (None, ShardVerification::Valid(_)) => true,
        (_, ShardVerification::Missing(_) | ShardVerification::Corrupt(_)) => false,
    }
}

/// Verifies suspect shards and reports the damaged ones to the catalog.
pub(crate) struct DamageReporter {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    volumes: Arc<ManagedVolumes>,
    /// Shards that may be damaged or missing.
    suspects: Mutex<BTreeSet<(VolumeId, ShardId)>>,
    suspect_added: Notify,
}

impl DamageReporter {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        volumes: Arc<ManagedVolumes>,
    ) -> Self {
        Self {
            suspects: Mutex::default(),
            suspect_added: Notify::new(),
            env,
            replica,
            volumes,
        }
    }

    fn suspects(&self) -> MutexGuard<'_, BTreeSet<(VolumeId, ShardId)>> {
        self.suspects.lock()
    }

    /// Schedules the verification of a shard that was unreadable or missing. Does nothing if the
    /// queue is full or the volume is not on this node.
    pub(crate) fn mark_suspect(&self, volume: VolumeId, shard: ShardId) {
        let mut suspects = self.suspects();
        if self.volumes.get(volume).is_some() && suspects.len() < SUSPECTS_MAX {
            suspects.insert((volume, shard));
            self.suspect_added.notify_one();
        }
    }

    /// Verifies queued suspects until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        // Export the counter at 0, so that the first corrupt shard appears as an increase.
        for id in self.volumes.ids() {
            counter!("pacsvault_scrub_corrupt_shards_total", "volume" => id.to_string())
                .increment(0);
        }
        loop {
            let Some((volume, shards)) = self.next_suspects() else {
                self.suspect_added.notified().await;
                continue;
            };
            let result = match self.volumes.eligibility(volume) {
                Eligibility::Ineligible => Ok(0),
                Eligibility::Pending => Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::UpgradePending,
                    "the volume is not in the cluster layout yet",
                )),
                Eligibility::Eligible => self.check_suspects(volume, shards.clone()).await,
            };
            if let Err(error) = result {
                tracing::debug!(%volume, code = %error.code, error = %error, "verification of suspect shards deferred");
                for shard in shards {
                    self.mark_suspect(volume, shard);
                }
                self.env.sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Removes and returns a batch of suspects that are on the same volume.
    fn next_suspects(&self) -> Option<(VolumeId, Vec<ShardId>)> {
        let mut suspects = self.suspects();
        let volume = suspects.first()?.0;
        let same_volume = suspects
            .iter()
            .take_while(|(suspect_volume, _)| *suspect_volume == volume)
            .take(SHARDS_PER_REPORT_MAX);
        let batch: Vec<ShardId> = same_volume.map(|(_, shard)| *shard).collect();
        for shard in &batch {
            suspects.remove(&(volume, *shard));
        }
        Some((volume, batch))
    }

    /// Like [`DamageReporter::verify_and_report`], but first drops the shards that the local
    /// replica does not record on `volume`. Readers with stale catalog records request many shards
    /// that have been moved, and the local check avoids a linearizable read for those shards.
    async fn check_suspects(
        &self,
        volume: VolumeId,
        shards: Vec<ShardId>,
    ) -> Result<u64, RequestError> {
        let view = self.replica.view();
        let query = move || recorded_shards(view.as_ref(), volume, &shards);
        let recorded = blocking(self.env.as_ref(), query)
            .await
            .ok_or_else(RequestError::shutting_down)??;
        let shards: Vec<ShardId> = recorded.into_iter().map(|(shard, _)| shard).collect();
        if shards.is_empty() {
            Ok(0)
        } else {
            self.verify_and_report(volume, shards).await
        }
    }

    /// Verifies `shards` on `volume`, and reports each missing or damaged shard that the catalog
    /// records on that volume. Returns the number of shards reported.
    ///
    /// # Errors
    ///
    /// Fails if the catalog, the volume or the Raft log is unavailable. It is safe to retry.
    pub(crate) async fn verify_and_report(
        &self,
        volume: VolumeId,
        shards: Vec<ShardId>,
    ) -> Result<u64, RequestError> {
        let Some(managed) = self.volumes.get(volume) else {
            return Ok(0);
        };
        self.replica.wait(Freshness::Linearizable).await?;
        if self.volumes.eligibility(volume) != Eligibility::Eligible {
            return Ok(0);
        }
        let view = self.replica.view();
        let query = move || recorded_shards(view.as_ref(), volume, &shards);
        let recorded = blocking(self.env.as_ref(), query)
            .await
            .ok_or_else(RequestError::shutting_down)??;
        let mut damaged = Vec::new();
        let mut interruption = None;
        for (shard, version) in recorded {
            // Verify after the catalog read, so that a shard that was written or moved in the
            // meantime is checked in its current state.
            let verification = match verify_shard(managed.volume.as_ref(), shard).await {
                Ok(verification) => verification,
                // An archived object is not lost, and the volume reports it in a warning.
                Err(error) if error.code() == ErrorCode::ObjectStoreUnsupported => continue,
                Err(error) => {
                    interruption = Some(error.into());
                    break;
                }
            };
            if !matches_catalog(&version, shard, &verification) {
                tracing::warn!(%volume, %shard, result = ?verification, "shard failed verification and will be repaired");
                damaged.push(shard);
            } else {
                pacsvault_model::sometimes!("recovery: suspect shard verified as intact");
            }
        }
        let mut count = 0;
        for shards in damaged.chunks(SHARDS_PER_REPORT_MAX) {
            // A report that fails may still have been committed, and a retry then skips its shards.
            // They are therefore counted in either case, although a retry may count them again.
            count += shards.len() as u64;
            if let Err(error) = self.report(volume, shards.to_vec()).await {
                interruption = Some(error);
                break;
            }
        }
        managed.scrub_status().corrupt += count;
        if count > 0 {
            managed.volume.record_damage(count);
        }
        counter!("pacsvault_scrub_corrupt_shards_total", "volume" => volume.to_string())
            .increment(count);
        interruption.map_or(Ok(count), Err)
    }

    async fn report(&self, volume: VolumeId, shards: Vec<ShardId>) -> Result<(), RequestError> {
        // CRASH(healing.damage.1): Nothing has been reported. A later read, reconciliation or scrub
        // finds the damage again.
        crash::point("healing.damage.1");
        let outcomes = self
            .replica
            .propose_own(vec![Command::ReportCorruption { volume, shards }])
            .await?;
        // CRASH(healing.damage.2): The report is in the log. Once it is applied, the catalog no
        // longer records the shard as durable, so it is not reported again.
        crash::point("healing.damage.2");
        match outcomes.into_iter().next() {
            Some(Outcome::Rejected(reason)) => Err(RequestError::new(
                Class::Retry,
                ErrorCode::Rejected,
                reason.to_string(),
            )),
            Some(_) => Ok(()),
            None => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "the Raft proposal returned no outcome",
            )),
        }
    }
}

/// Filters `shards` to the ones that the catalog records on `volume`, and returns each with its
/// object version.
fn recorded_shards(
    view: &dyn View,
    volume: VolumeId,
    shards: &[ShardId],
) -> Result<Vec<(ShardId, Arc<CommittedVersion>)>, RequestError> {
    let mut cached: Option<Arc<CommittedVersion>> = None;
    let mut recorded = Vec::new();
    for shard in shards {
        if cached
            .as_ref()
            .is_none_or(|cached| cached.commit.write_id != shard.write_id)
        {
            cached = objects::by_write_id(view, shard.write_id)
                .map_err(|error| catalog_read_failed(&error))?
                .map(Arc::new);
        }
        if let Some(version) = cached
            .as_ref()
            .filter(|version| is_recorded_on(version, volume, *shard))
        {
            recorded.push((*shard, version.clone()));
        }
    }
    Ok(recorded)
}
