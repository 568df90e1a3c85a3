//! Reclaims the space of deleted shards in the background. The `compaction_schedule` module selects
//! the segments.
//!
//! # Invariants
//!
//! - While the volume has free space, compaction runs in small steps and pauses longer when clients
//!   are active, unless it is falling behind.
//! - When the volume rejects writes because it is full, compaction runs with almost no pauses.
//! - A damaged shard is left in place and marked as suspect, so that the `damage` module verifies
//!   and reports it.

use std::{sync::Arc, time::Duration};

use metrics::{counter, gauge};
use pacsvault_model::{ids::VolumeId, layout::VolumeState};
use pacsvault_ports::{client_load::ClientLoad, env::SharedEnv};
use pacsvault_volume::{CompactionProgress, Error, Volume};

use super::{
    compaction_schedule::{CompactionSchedule, VolumeSample},
    damage::DamageReporter,
    volumes::ManagedVolumes,
};

/// The number of bytes that one step copies. A step blocks writers for about 10 ms.
const STEP_BYTES: u64 = 4 << 20;
/// The shortest pause after a step, which limits compaction to 200 MiB/s. The pause is at least as
/// long as the step, so compaction uses at most half of the disk's time.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The pause is this many times longer while clients are active.
const PAUSE_BUSY_FACTOR: u32 = 5;
/// The longest pause, which keeps one slow step from delaying compaction further.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The pause while the volume is too full to accept writes.
const PAUSE_VOLUME_FULL: Duration = Duration::from_millis(2);
/// The interval between checks of whether a volume needs compaction.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The interval between checks while space is waiting to be reclaimed.
const POLL_INTERVAL_WAITING: Duration = Duration::from_secs(1);

/// Compacts the volumes of this node.
pub(crate) struct Compactor {
    env: SharedEnv,
    volumes: Arc<ManagedVolumes>,
    load: Arc<ClientLoad>,
    damage: Arc<DamageReporter>,
}

impl Compactor {
    pub(crate) fn new(
        env: SharedEnv,
        volumes: Arc<ManagedVolumes>,
        load: Arc<ClientLoad>,
        damage: Arc<DamageReporter>,
    ) -> Self {
        Self {
            env,
            volumes,
            load,
            damage,
        }
    }

    /// Compacts volume `id` whenever it needs compaction, until the node stops.
    pub(crate) async fn run(self: Arc<Self>, id: VolumeId) {
        let managed = self.volumes.get(id);
        let Some(volume) = managed
            .as_ref()
            .and_then(|managed| managed.volume.as_disk())
        else {
            return;
        };
        let mut schedule =
            CompactionSchedule::new(volume.store().segment_bytes(), self.env.now().0);
        let mut needs_trim = false;
        let mut is_waiting = false;
        let mut previous_live_bytes = 0_u64;
        loop {
            let interval = if is_waiting {
                POLL_INTERVAL_WAITING
            } else {
                POLL_INTERVAL
            };
            self.env.sleep(interval).await;
            if !self.volumes.is_healthy(id) {
                continue;
            }
            let now = self.env.now().0;
            let status = volume.status();
            export_reclaimable(id, status.limits.reclaimable_bytes);
            let sample = VolumeSample {
                live_bytes: status.used_bytes,
                free_bytes: volume.client_free_bytes(),
                candidates: volume.store().compaction_candidates(),
            };
            // A deletion can free entire segments, which then become spares without any compaction.
            let deleted_bytes = previous_live_bytes.saturating_sub(sample.live_bytes);
            needs_trim |= schedule.is_significant(deleted_bytes);
            previous_live_bytes = sample.live_bytes;
            let batch = schedule.select(now, &sample);
            let result = if status.state == VolumeState::ReadOnly {
                // A full volume selects the segments whose copies are most likely to fit.
                self.compact(volume, &schedule, Vec::new()).await
            } else if !batch.is_empty() {
                needs_trim = true;
                self.compact(volume, &schedule, batch).await
            } else if needs_trim && schedule.is_quiet(now) {
                needs_trim = false;
                volume.trim().await
            } else {
                Ok(())
            };
            is_waiting = result.is_ok() && schedule.is_significant(status.limits.reclaimable_bytes);
            if let Err(error) = result {
                tracing::debug!(volume = %id, %error, "compaction deferred");
            }
        }
    }

    /// Compacts the segments in `batch`, and any others that are mostly obsolete.
    async fn compact(
        &self,
        volume: &Volume,
        schedule: &CompactionSchedule,
        batch: Vec<u64>,
    ) -> Result<(), Error> {
        let id = volume.id();
        volume.request_compaction(batch).await?;
        while self.volumes.is_healthy(id) {
            let started_at = self.env.now().0;
            let step = volume.compact_step(STEP_BYTES).await?;
            self.record_step(id, &step);
            let status = volume.status();
            let reclaimable_bytes = status.limits.reclaimable_bytes;
            export_reclaimable(id, reclaimable_bytes);
            if !step.has_more_work {
                break;
            }
            let idle_pause = self.env.now().0.saturating_sub(started_at).max(PAUSE_MIN);
            let pause = if status.state == VolumeState::ReadOnly {
                PAUSE_VOLUME_FULL
            } else if self.load.is_busy(self.env.now().0) && !schedule.is_behind(reclaimable_bytes)
            {
                idle_pause * PAUSE_BUSY_FACTOR
            } else {
                idle_pause
            };
            self.env.sleep(pause.min(PAUSE_MAX)).await;
        }
        Ok(())
    }

    fn record_step(&self, id: VolumeId, step: &CompactionProgress) {
        if step.moved_shards > 0 {
            pacsvault_model::sometimes!("recovery: compaction moved live shards");
        }
        if step.freed_segments > 0 {
            pacsvault_model::sometimes!("recovery: compaction freed a segment");
        }
        for shard in &step.corrupt_shards {
            self.damage.mark_suspect(id, *shard);
        }
        let label = id.to_string();
        counter!("pacsvault_compaction_moved_bytes_total", "volume" => label.clone())
            .increment(step.moved_bytes);
        counter!("pacsvault_compaction_moved_shards_total", "volume" => label.clone())
            .increment(step.moved_shards);
        counter!("pacsvault_compaction_freed_segments_total", "volume" => label)
            .increment(step.freed_segments);
    }
}

fn export_reclaimable(id: VolumeId, reclaimable_bytes: u64) {
    gauge!("pacsvault_volume_reclaimable_bytes", "volume" => id.to_string())
        .set(reclaimable_bytes as f64);
}
