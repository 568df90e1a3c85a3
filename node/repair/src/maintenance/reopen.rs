//! Returns a volume to service after an I/O error, as soon as its disk works again.
//!
//! An error can mean a failing disk, but also a path failover or a controller reset. The volume is
//! therefore always tried again. A disk that keeps failing after it has returned stays out of
//! service for longer each time, so that its shards are rebuilt elsewhere.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pacsvault_ports::{
    env::{SharedEnv, tick},
    retry::RetryPolicy,
};
use pacsvault_volume::{ShardVolume, Volume};

use super::volumes::ManagedVolume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an attempt that found the disk still failing.
const ATTEMPTS: RetryPolicy = RetryPolicy::new(Duration::from_millis(500), Duration::from_secs(5));
/// The pause before the first attempt, by the number of recent failures.
const RELAPSES: RetryPolicy =
    RetryPolicy::new(Duration::from_millis(250), Duration::from_secs(3_600));
/// Earlier failures no longer count after the volume has worked for this long.
const STABLE_AFTER: Duration = Duration::from_secs(3_600);

/// Reopens `disk` whenever it has failed. Never returns.
pub(super) async fn run(env: SharedEnv, managed: Arc<ManagedVolume>, disk: Volume) {
    let volume = disk.id();
    let mut failures = 0;
    loop {
        let working_since = env.now().0;
        while !disk.has_failed() {
            tick(env.as_ref(), POLL_INTERVAL).await;
        }
        if env.now().0.saturating_sub(working_since) >= STABLE_AFTER {
            failures = 0;
        }
        failures += 1;
        env.sleep(RELAPSES.delay(failures)).await;
        let mut attempts = 0_u32;
        while let Err(error) = disk.reopen().await {
            attempts = attempts.saturating_add(1);
            tracing::debug!(%volume, %error, "cannot reopen the volume yet");
            env.sleep(ATTEMPTS.delay(attempts)).await;
        }
        managed.reconciled.store(false, Ordering::Release);
        pacsvault_model::sometimes!("recovery: poisoned volume reopened");
        tracing::info!(%volume, "volume reopened; it accepts writes again");
    }
}
