//! Checks that a volume holds every shard that the catalog records on it.
//!
//! Reconciliation runs at startup, when an operator unfences a volume, and periodically. It iterates over the stripes
//! that the catalog places on the volume. A shard that is absent from the volume's index is passed to
//! [`super::damage`], which verifies and reports it.
//!
//! **Invariants.** The catalog is read before the index. A shard was durable before the catalog recorded it, so an
//! absent shard has been moved, deleted or lost, and a second, linearizable read determines which. Memory use is
//! bounded by one page. A volume that was out of service is not reported as up until it has been reconciled. The node
//! serves reads in the meantime: readers verify every byte, so an absent shard only causes a miss.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use metrics::counter;
use pacsvault_catalog::{objects, repair};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{CommittedVersion, View, query::StripePosition},
    ids::VolumeId,
    layout::VolumeState,
    shard::ShardId,
};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Freshness, RequestError},
};

use super::{
    damage::{DamageReporter, REPORT_MAX, counts_on},
    scrub::Scrubber,
    volumes::{ManagedVolume, ManagedVolumes, Standing, Trusted},
};
use crate::catalog_reader::{stopping, unreadable};

/// Stripes per page: some milliseconds of reading.
const PAGE_STRIPES: usize = 500;
/// Pause between pages: the walk takes a part of one core at most.
const PAGE_PAUSE: Duration = Duration::from_millis(5);
/// The longest pause between two checks of whether a volume needs a write test or a reconciliation.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The minimum number of these checks within `lost_after`. The leader fences a volume that stays out of service for that
/// long, so an unfenced volume must be noticed, tested and reconciled well before then.
const POLLS_BEFORE_LOST: u32 = 4;

/// Compares the volumes of this node with the catalog.
pub(crate) struct Reconciler {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    pace: Pace,
    volumes: Arc<ManagedVolumes>,
    trusted: Arc<dyn Trusted>,
    damage: Arc<DamageReporter>,
    scrubber: Arc<Scrubber>,
    /// Whether each volume has been reconciled since it was last fenced and since this node started.
    reconciled: BTreeMap<VolumeId, AtomicBool>,
}

impl Reconciler {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        pace: Pace,
        volumes: Arc<ManagedVolumes>,
        trusted: Arc<dyn Trusted>,
        damage: Arc<DamageReporter>,
        scrubber: Arc<Scrubber>,
    ) -> Self {
        Self {
            reconciled: volumes.ids().map(|id| (id, AtomicBool::new(false))).collect(),
            env,
            replica,
            pace,
            volumes,
            trusted,
            damage,
            scrubber,
        }
    }

    /// Returns whether `volume` has been reconciled since it was last out of service.
    pub(crate) fn is_reconciled(&self, volume: VolumeId) -> bool {
        self.reconciled.get(&volume).is_some_and(|reconciled| reconciled.load(Ordering::Acquire))
    }

    /// Reconciles a volume when it comes into service and from time to time, for ever.
    pub(crate) async fn run(self: Arc<Self>, id: VolumeId) {
        let Some(kept) = self.volumes.get(id) else { return };
        let Some(reconciled) = self.reconciled.get(&id) else { return };
        let poll_interval = POLL_INTERVAL_MAX.min(self.pace.lost_after / POLLS_BEFORE_LOST);
        let mut due = Duration::ZERO;
        loop {
            self.regain(id, kept).await;
            if self.volumes.known_as(id) == Some(VolumeState::Fenced) {
                reconciled.store(false, Ordering::Release);
            }
            let compared = reconciled.load(Ordering::Acquire);
            if self.volumes.standing(id) == Standing::Ours && (!compared || self.env.now().0 >= due) {
                match self.reconcile(id).await {
                    Ok(missing) => {
                        if missing > 0 {
                            pacsvault_model::sometimes!("recovery: volume lacked shards that the catalog named");
                            tracing::warn!(volume = %id, missing, "volume is missing shards that are listed in the catalog");
                        }
                        reconciled.store(true, Ordering::Release);
                        due = self.env.now().0 + self.pace.reconcile_every;
                    }
                    Err(fault) => {
                        tracing::debug!(volume = %id, code = %fault.code, error = %fault, "reconciliation deferred")
                    }
                }
            }
            self.env.sleep(poll_interval).await;
        }
    }

    /// Finds out whether a volume that failed in an earlier life takes writes, once an operator lets it back; then has all of it read.
    async fn regain(&self, id: VolumeId, kept: &ManagedVolume) {
        if self.trusted.trusted(id) || self.volumes.known_as(id) != Some(VolumeState::Away) {
            return;
        }
        match kept.volume.try_writes().await {
            Ok(()) => {
                pacsvault_model::sometimes!("recovery: volume trusted again that had failed");
                tracing::info!(volume = %id, "volume accepts writes again");
                self.trusted.trust(id);
                if let Err(fault) = self.scrubber.scrub_now(Some(id)) {
                    tracing::warn!(volume = %id, error = %fault, "cannot start a scrub of the volume");
                }
            }
            Err(error) => tracing::warn!(volume = %id, %error, "volume still fails the write test"),
        }
    }

    /// One walk over a volume; says how many shards were reported.
    ///
    /// # Errors
    /// The catalog, the volume or the log could not serve; what was reported stays so.
    async fn reconcile(&self, id: VolumeId) -> Result<u64, RequestError> {
        let Some(kept) = self.volumes.get(id) else { return Ok(0) };
        // Only so that a replica that was away for long does not suspect everything that was moved meanwhile.
        self.replica.wait(Freshness::Linearizable).await?;
        let (mut after, mut reported) = (None, 0);
        loop {
            let view = self.replica.view();
            let page = blocking(self.env.as_ref(), move || page(view.as_ref(), id, after)).await;
            let (expected, last) = page.ok_or_else(stopping)??;
            let store = kept.volume.store();
            let missing: Vec<ShardId> = expected.into_iter().filter(|shard| !store.contains(*shard)).collect();
            for shards in missing.chunks(REPORT_MAX) {
                reported += self.damage.settle(id, shards.to_vec()).await?;
            }
            if last.is_none() {
                counter!("pacsvault_reconcile_passes_total").increment(1);
                counter!("pacsvault_reconcile_missing_shards_total").increment(reported);
                return Ok(reported);
            }
            after = last;
            self.env.sleep(PAGE_PAUSE).await;
        }
    }
}

/// Shards that count on the volume among a page of stripes, and where the next page begins.
fn page(
    view: &dyn View,
    volume: VolumeId,
    after: Option<StripePosition>,
) -> Result<(Vec<ShardId>, Option<StripePosition>), RequestError> {
    let stripes = repair::stripes_on(view, volume, after, PAGE_STRIPES).map_err(|error| unreadable(&error))?;
    let last = stripes.last().map(|stripe| stripe.position);
    let mut known: Option<CommittedVersion> = None;
    let mut expected = Vec::new();
    for stripe in stripes {
        let instance = stripe.position.instance;
        if known.as_ref().is_none_or(|known| known.commit.write_id != instance) {
            known = objects::by_instance(view, instance).map_err(|error| unreadable(&error))?;
        }
        let Some(sealed) = &known else { continue };
        let ids = stripe.shards.iter().map(|shard| ShardId { instance, stripe: stripe.position.stripe, shard: *shard });
        expected.extend(ids.filter(|id| counts_on(sealed, volume, *id)));
    }
    Ok((expected, last))
}
