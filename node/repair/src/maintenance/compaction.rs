//! Reclaims the space of deleted shards in the background.
//!
//! # Invariants
//!
//! - While the volume has free space, compaction runs in small steps and pauses longer when clients
//!   are active.
//! - When the volume rejects writes because it is full, compaction runs with almost no pauses.
//! - A damaged shard is left in place and marked as suspect, so that the `damage` module verifies
//!   and reports it.

use std::{sync::Arc, time::Duration};

use metrics::{counter, gauge};
use pacsvault_model::{ids::VolumeId, layout::VolumeState};
use pacsvault_ports::env::SharedEnv;
use pacsvault_volume::CompactionProgress;

use super::{
    activity::ClientActivity,
    damage::DamageReporter,
    volumes::{ManagedVolume, ManagedVolumes},
};

/// The number of bytes that one step copies. A step blocks writers for about 10 ms.
const STEP_BYTES: u64 = 4 << 20;
/// The pause after a step, which limits compaction to about 40 MiB/s.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause while clients are active, which limits compaction to 4 MiB/s.
const PAUSE_BUSY: Duration = Duration::from_secs(1);
/// The pause while the volume is too full to accept writes.
const PAUSE_VOLUME_FULL: Duration = Duration::from_millis(2);
/// The interval between checks of whether a volume needs compaction.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Compaction starts when the reclaimable bytes exceed this percentage of the used bytes.
const RECLAIMABLE_PERCENT: u64 = 20;

/// Compacts the volumes of this node.
pub(crate) struct Compactor {
    env: SharedEnv,
    volumes: Arc<ManagedVolumes>,
    activity: Arc<ClientActivity>,
    damage: Arc<DamageReporter>,
}

impl Compactor {
    pub(crate) fn new(
        env: SharedEnv,
        volumes: Arc<ManagedVolumes>,
        activity: Arc<ClientActivity>,
        damage: Arc<DamageReporter>,
    ) -> Self {
        Self {
            env,
            volumes,
            activity,
            damage,
        }
    }

    /// Compacts volume `id` whenever it needs compaction, until the node stops.
    pub(crate) async fn run(self: Arc<Self>, id: VolumeId) {
        let Some(managed) = self.volumes.get(id) else {
            return;
        };
        loop {
            self.env.sleep(POLL_INTERVAL).await;
            while self.volumes.is_healthy(id) && needs_compaction(managed) {
                match managed.volume.compact_step(STEP_BYTES).await {
                    Ok(step) => {
                        self.record_step(id, &step);
                        if !step.has_more_work {
                            break;
                        }
                    }
                    Err(error) => {
                        tracing::debug!(volume = %id, %error, "compaction deferred");
                        break;
                    }
                }
                self.env.sleep(self.pause(managed)).await;
            }
        }
    }

    fn pause(&self, managed: &ManagedVolume) -> Duration {
        if managed.volume.status().state == VolumeState::ReadOnly {
            PAUSE_VOLUME_FULL
        } else if self.activity.is_active() {
            PAUSE_BUSY
        } else {
            PAUSE
        }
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

/// Returns whether the volume is full or has enough reclaimable bytes. Also exports the reclaimable
/// bytes as a metric.
fn needs_compaction(managed: &ManagedVolume) -> bool {
    let status = managed.volume.status();
    // Measure only the volume's own files. Compaction cannot reclaim space that other processes use
    // on the same disk.
    let reclaimable_bytes = managed.volume.reclaimable_bytes();
    gauge!("pacsvault_volume_reclaimable_bytes", "volume" => status.volume.to_string())
        .set(reclaimable_bytes as f64);
    status.state == VolumeState::ReadOnly
        || reclaimable_bytes > status.used_bytes / 100 * RECLAIMABLE_PERCENT
}
