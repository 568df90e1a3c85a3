//! Reads and verifies every shard of a volume within a deadline (`scrub_interval`), and marks the
//! shards that fail as suspect.
//!
//! Each pass visits the shards in ID order. It spreads the reads over four fifths of the deadline,
//! which leaves time to catch up; small volumes finish sooner. The scrub pauses while clients are
//! active, unless it is behind schedule. Its position is saved on the volume about every 30 seconds
//! ([`super::scrub_history`]), and it resumes from there after a restart.
//!
//! # Invariants
//!
//! - Reads bypass every cache.
//! - A shard with a valid checksum must also match the root that the catalog records for its
//!   stripe.
//! - The scrub counts a shard as verified only after it has tried to read it. The count includes
//!   the shards that failed the check.
//! - A restart repeats only the work that was done since the position was last saved.

use std::{sync::Arc, time::Duration};

use futures::future::select;
use metrics::{counter, gauge};
use pacsvault_catalog::objects;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    ids::{VolumeId, WallMillis},
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::{
    client_load::ClientLoad,
    crash,
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, RequestError, ShardVerification},
};
use pacsvault_volume::Error;

use super::{
    damage::{DamageReporter, matches_catalog},
    pacing::pass_interval,
    scrub_history::{AgeHistogram, ScrubHistory, ScrubPass},
    volumes::{ManagedVolume, ManagedVolumes, ScrubRequest},
};
use crate::catalog_reader::catalog_read_failed;

/// The name of the volume's state file that stores the scrub history.
const HISTORY_STATE_FILE: &str = "scrub";
/// The number of shard IDs per index query during a pass.
const PAGE_SHARDS: usize = 128;
/// The number of shard IDs per index query when the age histogram is computed.
const AGE_PAGE_SHARDS: usize = 10_000;
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between updates of the age histogram, before [`pass_interval`] extends it.
const AGE_UPDATE_INTERVAL: Duration = Duration::from_secs(30);
/// The number of marks (see [`super::scrub_history`]) in a pass that takes its full target
/// duration. With a deadline of 14 days, ages are accurate to 40 minutes.
const MARKS_PER_PASS: u32 = 400;
/// The fraction of the deadline in which a pass should complete, as numerator and denominator.
const TARGET_FRACTION: (u32, u32) = (4, 5);
/// The minimum rate of a scheduled pass, in bytes per second. It covers about 2 TiB in eleven days.
const RATE_MIN: u64 = 2 << 20;
/// The maximum rate of a scheduled pass, in bytes per second. A busy disk can spare this much.
const RATE_MAX: u64 = 128 << 20;
/// The rate of a pass that an operator requested, in bytes per second, while clients are idle.
const RATE_ON_DEMAND: u64 = 1 << 30;
/// The rate of a pass that an operator requested, in bytes per second, while clients are active.
const RATE_ON_DEMAND_BUSY: u64 = 64 << 20;
/// The polling interval while the scrub yields to clients.
const BUSY_PAUSE: Duration = Duration::from_millis(500);
/// The shortest throttling pause. Shorter delays are accumulated until they reach this duration.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest time that the scrub sleeps before it checks for work again.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The space that a shard occupies in addition to its data: the record header, the Merkle paths and
/// padding.
const RECORD_OVERHEAD_BYTES: u64 = 1 << 10;

/// The state of the scrub loop of one volume.
struct VolumeScrub<'a> {
    scrubber: &'a Scrubber,
    request: &'a ScrubRequest,
    managed: &'a ManagedVolume,
    id: VolumeId,
    history: ScrubHistory,
    saved_at: Duration,
    ages_updated_at: Option<Duration>,
    /// The accumulated throttling delay. The scrub sleeps when it reaches `PAUSE_MIN`.
    pending_pause: Duration,
}

/// The progress of the current pass.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    started_at: WallMillis,
    on_demand: bool,
    bytes: u64,
}

/// The result of one step of the scrub loop.
enum Step {
    /// Run the next step immediately.
    Continue,
    /// There is no work for the given time.
    Sleep(Duration),
}

/// Scrubs the volumes of this node.
pub(crate) struct Scrubber {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    volumes: Arc<ManagedVolumes>,
    load: Arc<ClientLoad>,
    damage: Arc<DamageReporter>,
}

impl Scrubber {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        volumes: Arc<ManagedVolumes>,
        load: Arc<ClientLoad>,
        damage: Arc<DamageReporter>,
    ) -> Self {
        Self {
            env,
            replica,
            volumes,
            load,
            damage,
        }
    }

    /// Restarts the scrub of one volume, or of all volumes, from the first shard and at full speed.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not on this node.
    pub(crate) fn scrub_now(&self, volume: Option<VolumeId>) -> Result<(), RequestError> {
        if let Some(unknown) = volume.filter(|volume| self.volumes.get(*volume).is_none()) {
            let message = format!(
                "cannot start a scrub: volume {unknown} is not on this node; send the request to \
                 the node that owns it"
            );
            return Err(RequestError::new(
                Class::NotFound,
                ErrorCode::UnknownVolume,
                message,
            ));
        }
        for id in self
            .volumes
            .ids()
            .filter(|id| volume.is_none_or(|requested| requested == *id))
        {
            if let Some(managed) = self.volumes.get(id) {
                *managed.scrub_request.pending() = true;
                managed.scrub_status().manual = true;
                managed.scrub_request.wake.notify_one();
            }
        }
        Ok(())
    }

    /// Sleeps for `duration`, or until an operator requests a scrub.
    async fn sleep_or_wake(&self, request: &ScrubRequest, duration: Duration) {
        let woken = std::pin::pin!(request.wake.notified());
        select(woken, self.env.sleep(duration)).await;
    }

    /// Scrubs volume `id` repeatedly until the node stops.
    pub(crate) async fn run(self: Arc<Self>, id: VolumeId) {
        let Some(managed) = &self.volumes.get(id) else {
            return;
        };
        let request = &managed.scrub_request;
        // A volume in object storage can be read only after its bucket has been listed.
        while managed.volume.as_disk().is_none() && managed.volume.list(None, 0).await.is_err() {
            self.env.sleep(BUSY_PAUSE).await;
        }
        let now = self.env.wall();
        let saved_history = managed
            .volume
            .load_state_file(HISTORY_STATE_FILE)
            .await
            .ok()
            .flatten();
        let history = saved_history
            .and_then(|bytes| ScrubHistory::decode(&bytes))
            .map(|history| history.discard_if_in_future(now));
        let is_new = history.is_none();
        let history = history.unwrap_or_else(|| ScrubHistory::new(now));
        let saved_at = self.env.now().0;
        let mut scrub = VolumeScrub {
            scrubber: &self,
            request,
            managed,
            id,
            history,
            saved_at,
            ages_updated_at: None,
            pending_pause: Duration::ZERO,
        };
        if is_new {
            // Save the start of the history. Shards that are written from now on count as verified
            // at their write time.
            scrub.save().await;
        }
        loop {
            match scrub.step().await {
                Ok(Step::Continue) => {}
                Ok(Step::Sleep(duration)) => self.sleep_or_wake(request, duration).await,
                Err(error) => {
                    tracing::debug!(volume = %id, code = %error.code, error = %error, "scrub deferred");
                    self.sleep_or_wake(request, POLL_INTERVAL_MAX).await;
                }
            }
        }
    }
}

impl VolumeScrub<'_> {
    fn wall(&self) -> WallMillis {
        self.scrubber.env.wall()
    }

    async fn step(&mut self) -> Result<Step, RequestError> {
        self.update_ages_if_due().await?;
        if !self.scrubber.volumes.is_healthy(self.id) {
            return Ok(Step::Sleep(POLL_INTERVAL_MAX));
        }
        if let Some(pause) = self.start_pass_if_due() {
            return Ok(Step::Sleep(pause));
        }
        let page = self
            .managed
            .volume
            .list(self.history.cursor(), PAGE_SHARDS)
            .await
            .map_err(RequestError::from)?;
        if page.is_empty() {
            // Also verify the copies of the segment metadata, which are otherwise read only at the
            // next startup.
            if let Some(disk) = self.managed.volume.as_disk() {
                disk.repair_segment_metadata().await?;
            }
            self.history.finish();
            self.save().await;
            self.ages_updated_at = None;
            self.managed.scrub_status().manual = *self.request.pending();
            tracing::info!(volume = %self.id, bytes = self.progress().bytes, "scrub completed");
            return Ok(Step::Continue);
        }
        for shard in page {
            if *self.request.pending() {
                break;
            }
            self.wait_for_clients().await;
            let bytes = self.verify(shard).await?;
            self.history.advance(shard, bytes);
            self.throttle(bytes).await;
            if self.scrubber.env.now().0.saturating_sub(self.saved_at) >= SAVE_INTERVAL {
                self.save().await;
            }
        }
        Ok(Step::Continue)
    }

    fn progress(&self) -> Progress {
        let progress_of = |pass: &ScrubPass| Progress {
            started_at: pass.started_at,
            on_demand: pass.on_demand,
            bytes: pass.bytes,
        };
        self.history
            .current_pass()
            .map(progress_of)
            .unwrap_or_default()
    }

    /// Returns the time in which a pass should complete.
    fn target_duration(&self) -> Duration {
        self.scrubber.replica.config().healing.scrub_interval / TARGET_FRACTION.1
            * TARGET_FRACTION.0
    }

    /// Starts a pass if one is due or requested. Returns `None` if a pass is now in progress, and
    /// otherwise the time to sleep.
    fn start_pass_if_due(&mut self) -> Option<Duration> {
        let now = self.wall();
        if std::mem::take(&mut *self.request.pending()) {
            self.history.start_pass(now, true);
            self.managed.scrub_status().manual = true;
            return None;
        }
        let Some(current) = self.history.current_pass() else {
            self.history.start_pass(now, false);
            return None;
        };
        if !current.complete {
            // A new request may have arrived since the check above. Keep the flag set in that case,
            // so that a waiting operator does not conclude that the scrub is complete.
            self.managed.scrub_status().manual = current.on_demand || *self.request.pending();
            return None;
        }
        let remaining = current.time_until_next(now, self.target_duration());
        if remaining.is_none() {
            self.history.start_pass(now, false);
        }
        remaining.map(|remaining| remaining.min(POLL_INTERVAL_MAX))
    }

    /// Verifies one shard, and marks it as suspect if it is damaged. Returns the bytes to count
    /// toward the progress of the pass: the approximate size of its record, or less if the shard is
    /// unreadable or absent.
    async fn verify(&mut self, shard: ShardId) -> Result<u64, RequestError> {
        let (verification, bytes) = match self.managed.volume.scrub(shard).await {
            Ok(verified) => (
                ShardVerification::Valid(verified.root),
                record_bytes(&verified.header),
            ),
            // The shard was deleted or moved after it was listed, or object storage has lost it.
            Err(Error::NotFound { .. }) => {
                self.scrubber.damage.mark_suspect(self.id, shard);
                return Ok(0);
            }
            Err(error @ (Error::Corrupt { .. } | Error::Read { .. })) => (
                ShardVerification::Corrupt(RequestError::from(error).message),
                RECORD_OVERHEAD_BYTES,
            ),
            // An archived object must not stop the pass. The volume reports it in a warning.
            Err(error) if error.code() == ErrorCode::ObjectStoreUnsupported => return Ok(0),
            Err(error) => return Err(error.into()),
        };
        let view = self.scrubber.replica.view();
        // A stale read is safe. A lagging replica may not know the version, but the root of a
        // stripe never changes.
        let query = move || objects::by_write_id(view.as_ref(), shard.write_id);
        let version = blocking(self.scrubber.env.as_ref(), query)
            .await
            .ok_or_else(RequestError::shutting_down)?;
        let version = version.map_err(|error| catalog_read_failed(&error))?;
        let is_intact = match (&version, &verification) {
            (Some(version), verification) => matches_catalog(version, shard, verification),
            (None, ShardVerification::Valid(_)) => true,
            (None, ShardVerification::Missing(_) | ShardVerification::Corrupt(_)) => false,
        };
        if !is_intact {
            pacsvault_model::sometimes!("recovery: scrub found damage");
            tracing::warn!(volume = %self.id, %shard, result = ?verification, "scrub found a corrupt shard");
            self.scrubber.damage.mark_suspect(self.id, shard);
        }
        self.managed.scrub_status().verified += 1;
        let label = self.id.to_string();
        counter!("pacsvault_scrub_verified_shards_total", "volume" => label.clone()).increment(1);
        counter!("pacsvault_scrub_verified_bytes_total", "volume" => label).increment(bytes);
        Ok(bytes)
    }

    /// Returns the bytes that the pass should have verified by now, and the rate in bytes per
    /// second that it needs to finish on time.
    fn schedule(&self) -> (u64, u64) {
        let pass = self.progress();
        let total_bytes = self.managed.volume.status().used_bytes.max(pass.bytes);
        let target_duration = self.target_duration();
        let elapsed = elapsed_since(pass.started_at, self.wall());
        let due_bytes = u128::from(total_bytes) * elapsed.min(target_duration).as_millis()
            / target_duration.as_millis().max(1);
        let remaining_s = target_duration.saturating_sub(elapsed).as_secs().max(1);
        (
            u64::try_from(due_bytes).unwrap_or(u64::MAX),
            (total_bytes - pass.bytes) / remaining_s,
        )
    }

    /// Waits while clients are active, unless the pass is behind schedule or an operator has
    /// requested a scrub.
    async fn wait_for_clients(&self) {
        while self.scrubber.load.is_busy(self.scrubber.env.now().0)
            && !self.progress().on_demand
            && !*self.request.pending()
        {
            if self.progress().bytes < self.schedule().0 {
                return;
            }
            self.scrubber.env.sleep(BUSY_PAUSE).await;
        }
    }

    /// Sleeps for the time that reading `bytes` takes at the current rate limit.
    async fn throttle(&mut self, bytes: u64) {
        let rate = match (
            self.progress().on_demand,
            self.scrubber.load.is_busy(self.scrubber.env.now().0),
        ) {
            (true, false) => RATE_ON_DEMAND,
            (true, true) => RATE_ON_DEMAND_BUSY,
            (false, _) => self.schedule().1.clamp(RATE_MIN, RATE_MAX),
        };
        self.pending_pause += Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate);
        if self.pending_pause >= PAUSE_MIN {
            let pause = std::mem::take(&mut self.pending_pause).min(POLL_INTERVAL_MAX);
            self.scrubber.sleep_or_wake(self.request, pause).await;
        }
    }

    /// Adds a mark at the current position and saves the history on the volume.
    async fn save(&mut self) {
        self.saved_at = self.scrubber.env.now().0;
        let mark_interval_ms = u64::try_from((self.target_duration() / MARKS_PER_PASS).as_millis())
            .unwrap_or(u64::MAX);
        self.history.mark(self.wall(), mark_interval_ms);
        // CRASH(healing.scrub.1): Either the previous state file or the new one survives. With the
        // previous file, the shards that were verified since it was saved are verified again.
        crash::point("healing.scrub.1");
        if let Err(error) = self
            .managed
            .volume
            .save_state_file(HISTORY_STATE_FILE, self.history.encode())
            .await
        {
            tracing::warn!(volume = %self.id, %error, "cannot save the scrub position");
        }
    }

    /// Recomputes the histogram of verification ages if it is due. This reads only the index.
    async fn update_ages_if_due(&mut self) -> Result<(), RequestError> {
        let now = self.scrubber.env.now().0;
        let shards = self.managed.volume.status().shards;
        let interval = pass_interval(AGE_UPDATE_INTERVAL, shards);
        if self
            .ages_updated_at
            .is_some_and(|updated_at| now.saturating_sub(updated_at) < interval)
        {
            return Ok(());
        }
        let wall = self.wall();
        let mut histogram = AgeHistogram::default();
        let mut after = None;
        loop {
            let page = self
                .managed
                .volume
                .list(after, AGE_PAGE_SHARDS)
                .await
                .map_err(RequestError::from)?;
            page.iter()
                .for_each(|shard| histogram.add_shard(&self.history, *shard, wall));
            after = page.last().copied();
            if page.len() < AGE_PAGE_SHARDS {
                break;
            }
        }
        self.ages_updated_at = Some(now);
        let mut status = self.managed.scrub_status();
        histogram.write_to(&mut status);
        let oldest_age_s = status
            .oldest
            .map_or(0, |oldest| wall.0.saturating_sub(oldest.0) / 1_000);
        gauge!("pacsvault_scrub_oldest_age_seconds", "volume" => self.id.to_string())
            .set(oldest_age_s as f64);
        Ok(())
    }
}

/// Returns the time since `started_at`, or zero if the clock has moved backward.
fn elapsed_since(started_at: WallMillis, now: WallMillis) -> Duration {
    Duration::from_millis(now.0.saturating_sub(started_at.0))
}

fn record_bytes(header: &ShardHeader) -> u64 {
    header.shard_bytes() + RECORD_OVERHEAD_BYTES
}
