//! Checks that a volume stores every shard that the catalog records on it.
//!
//! Reconciliation runs at startup, when a volume is reopened or unfenced, and periodically. It
//! iterates over the stripes that the catalog places on the volume. A shard that is absent from the
//! volume's index is passed to [`super::damage`], which verifies and reports it.
//!
//! # Invariants
//!
//! - The catalog is read before the index. A shard was durable before the catalog recorded it, so
//!   an absent shard has been moved, deleted or lost, and a second, linearizable read determines
//!   which.
//! - Memory use is bounded by one page of stripes.
//! - A volume that was out of service is not reported as up until it has been reconciled. The node
//!   serves reads in the meantime: readers verify every byte, and a reader that finds a shard
//!   absent uses the other shards of the stripe.

use std::{
    sync::{Arc, atomic::Ordering},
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
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Freshness, RequestError},
    worker::{self, Worker, WorkerState},
};
use pacsvault_volume::ShardVolume;

use super::{
    damage::{DamageReporter, SHARDS_PER_REPORT_MAX, is_recorded_on},
    pacing::{PASS_PAGE_PAUSE, pass_interval},
    volumes::{Eligibility, ManagedVolume, ManagedVolumes},
};
use crate::catalog_reader::catalog_read_failed;

/// The number of stripes per page. Reading a page takes a few milliseconds.
const PAGE_STRIPES: usize = 500;
/// The pause between pages while the volume waits to enter service.
const PAGE_PAUSE: Duration = Duration::from_millis(5);
/// The longest pause between two checks of whether a volume needs a reconciliation.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The minimum number of times that each volume is polled within `lost_after`. The leader fences a
/// volume that stays out of service for that long, so an unfenced volume must be noticed and
/// reconciled well before then.
const POLLS_BEFORE_LOST: u32 = 4;

/// Compares the volumes of this node with the catalog.
pub(crate) struct Reconciler {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    volumes: Arc<ManagedVolumes>,
    damage: Arc<DamageReporter>,
}

impl Reconciler {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        volumes: Arc<ManagedVolumes>,
        damage: Arc<DamageReporter>,
    ) -> Self {
        Self {
            env,
            replica,
            volumes,
            damage,
        }
    }

    /// Returns whether `volume` has been reconciled since it was last out of service.
    pub(crate) fn is_reconciled(&self, volume: VolumeId) -> bool {
        self.volumes
            .get(volume)
            .is_some_and(|managed| managed.reconciled.load(Ordering::Acquire))
    }

    /// Reconciles volume `id` when it enters service and then periodically, until the node stops.
    pub(crate) async fn run(self: Arc<Self>, id: VolumeId) {
        let Some(managed) = &self.volumes.get(id) else {
            return;
        };
        let task = ReconcileWorker {
            reconciler: &self,
            id,
            managed,
            reconciled_at: Duration::ZERO,
        };
        worker::run(self.env.as_ref(), task).await;
    }

    /// Compares one volume with the catalog. Returns the number of shards that were reported as
    /// missing.
    ///
    /// # Errors
    ///
    /// Fails if the catalog, the volume or the Raft log is unavailable. Reports that were already
    /// made remain in effect.
    async fn reconcile(&self, id: VolumeId) -> Result<u64, RequestError> {
        let Some(managed) = &self.volumes.get(id) else {
            return Ok(0);
        };
        // This wait is only an optimization: a replica that lags far behind would suspect every
        // shard that has since been moved.
        self.replica.wait(Freshness::Linearizable).await?;
        for altered in managed
            .volume
            .refresh_index(!self.is_reconciled(id))
            .await?
        {
            self.damage.mark_suspect(id, altered);
        }
        let mut cursor = None;
        let mut reported = 0;
        loop {
            let view = self.replica.view();
            let volume = managed.volume.clone();
            let page = blocking(self.env.as_ref(), move || {
                absent_shards_page(view.as_ref(), volume.as_ref(), cursor)
            })
            .await;
            let (missing, next_cursor) = page.ok_or_else(RequestError::shutting_down)??;
            for shards in missing.chunks(SHARDS_PER_REPORT_MAX) {
                reported += self.damage.verify_and_report(id, shards.to_vec()).await?;
            }
            if next_cursor.is_none() {
                counter!("pacsvault_reconcile_passes_total").increment(1);
                counter!("pacsvault_reconcile_missing_shards_total").increment(reported);
                return Ok(reported);
            }
            cursor = next_cursor;
            let pause = if self.is_reconciled(id) {
                PASS_PAGE_PAUSE
            } else {
                PAGE_PAUSE
            };
            self.env.sleep(pause).await;
        }
    }
}

/// Returns the shards in one page of stripes that the catalog records on `volume` but that are absent
/// from it, and the position after which the next page starts.
fn absent_shards_page(
    view: &dyn View,
    volume: &dyn ShardVolume,
    cursor: Option<StripePosition>,
) -> Result<(Vec<ShardId>, Option<StripePosition>), RequestError> {
    let stripes = repair::stripes_on(view, volume.id(), cursor, PAGE_STRIPES)
        .map_err(|error| catalog_read_failed(&error))?;
    let next_cursor = stripes.last().map(|stripe| stripe.position);
    let mut cached: Option<CommittedVersion> = None;
    let mut absent = Vec::new();
    for stripe in stripes {
        let write_id = stripe.position.write_id;
        let ids = stripe.shards.iter().map(|shard| ShardId {
            write_id,
            stripe: stripe.position.stripe,
            shard: *shard,
        });
        let mut ids = ids.filter(|id| !volume.contains(*id)).peekable();
        // Reading a record costs far more than the rest of the check.
        if ids.peek().is_none() {
            continue;
        }
        if cached
            .as_ref()
            .is_none_or(|cached| cached.commit.write_id != write_id)
        {
            cached = objects::by_write_id(view, write_id)
                .map_err(|error| catalog_read_failed(&error))?;
        }
        let Some(version) = &cached else { continue };
        absent.extend(ids.filter(|id| is_recorded_on(version, volume.id(), *id)));
    }
    Ok((absent, next_cursor))
}

struct ReconcileWorker<'a> {
    reconciler: &'a Reconciler,
    id: VolumeId,
    managed: &'a ManagedVolume,
    reconciled_at: Duration,
}

impl Worker for ReconcileWorker<'_> {
    const NAME: &'static str = "reconciliation";

    fn interval(&self) -> Duration {
        let config = self.reconciler.replica.config();
        POLL_INTERVAL_MAX.min(config.healing.lost_after / POLLS_BEFORE_LOST)
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        let Self { reconciler, id, .. } = *self;
        let reconciled = &self.managed.reconciled;
        let interval = reconciler.replica.config().healing.reconcile_interval;
        let next_due =
            self.reconciled_at + pass_interval(interval, self.managed.volume.status().shards);
        if reconciler.volumes.layout_state(id) == Some(VolumeState::Fenced) {
            reconciled.store(false, Ordering::Release);
        }
        if reconciler.volumes.eligibility(id) == Eligibility::Eligible
            && (!reconciled.load(Ordering::Acquire) || reconciler.env.now().0 >= next_due)
        {
            let missing = reconciler.reconcile(id).await?;
            if missing > 0 {
                pacsvault_model::sometimes!("recovery: volume lacked shards listed in the catalog");
                tracing::warn!(volume = %id, missing, "volume is missing shards that are listed in the catalog");
            }
            reconciled.store(true, Ordering::Release);
            self.reconciled_at = reconciler.env.now().0;
        }
        Ok(WorkerState::Idle)
    }
}
