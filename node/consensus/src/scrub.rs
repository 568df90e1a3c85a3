//! Verifies the checksums of the log store and the state store in the background, so that
//! corruption is also found in the parts that no request reads.
//!
//! A pass runs shortly after the replica starts, after each snapshot transfer, and once a day.
//! [`crate::storage`] records the corruption that a pass finds.
//!
//! # Invariants
//!
//! - The stores are not kept open between two steps.
//! - The files of a replaced replica are removed only after a complete pass that started when this
//!   replica was up to date and durable (see [`crate::replacement`]).

use std::{
    pin::pin,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use futures::future::select;
use openraft::AsyncRuntime;
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    kv::Kv,
    peer::Freshness,
};

use crate::{
    local_replica::LocalReplica,
    storage::{Observations, Storage},
};

/// The pause before each pass, including the first pass and the repetition of a failed one.
const PASS_DELAY: Duration = Duration::from_secs(5);
/// The pause between two complete passes.
const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The size of the rows that one step verifies.
const STEP_BYTES: usize = 512 << 10;
/// The pause between two steps. It limits a pass to 5 MiB/s, or about 400 GiB per day.
const STEP_PAUSE: Duration = Duration::from_millis(100);
const SHUTTING_DOWN: &str = "the node is shutting down";

/// The scrub task of one replica.
pub(crate) struct Scrubber<R: AsyncRuntime> {
    pub(crate) replica: Weak<LocalReplica<R>>,
    pub(crate) observations: Arc<Observations>,
    pub(crate) env: SharedEnv,
}

impl<R: AsyncRuntime> Scrubber<R> {
    /// Runs until the replica has stopped or is known to be corrupt.
    pub(crate) async fn run(self) {
        loop {
            self.env.sleep(PASS_DELAY).await;
            match self.run_pass().await {
                Ok(()) => {
                    let requested = pin!(self.observations.scrub_requested.notified());
                    select(requested, self.env.sleep(PASS_INTERVAL)).await;
                }
                Err(_) if self.running_replica().is_err() => return,
                Err(reason) => {
                    tracing::warn!(reason = %reason, "cannot scrub the catalog replica; retrying")
                }
            }
        }
    }

    async fn run_pass(&self) -> Result<(), String> {
        let replica = self.running_replica()?;
        let quarantine = replica
            .options
            .quarantine
            .clone()
            .filter(|quarantine| quarantine.has_copy());
        if quarantine.is_some() {
            replica
                .wait(Freshness::Linearizable)
                .await
                .map_err(|error| error.message)?;
            let state = replica.state.clone();
            self.run_blocking(move || state.flush()).await?;
        }
        drop(replica);
        let started_at = self.env.now();
        self.verify(|storage| storage.log.clone()).await?;
        self.verify(|storage| storage.state.clone()).await?;
        let duration_ms = self.env.now().0.saturating_sub(started_at.0).as_millis();
        tracing::info!(duration_ms, "verified the checksums of the catalog replica");
        if let Some(quarantine) = quarantine {
            self.running_replica()?;
            self.run_blocking(move || quarantine.remove_copies())
                .await?;
            tracing::info!("replaced the catalog replica and removed its old files");
        }
        Ok(())
    }

    async fn verify(&self, select_store: fn(&Storage) -> Arc<dyn Kv>) -> Result<(), String> {
        let mut position = Some(Vec::new());
        while let Some(from) = position {
            self.env.sleep(STEP_PAUSE).await;
            let store = select_store(&self.running_replica()?.net.storage);
            position = self
                .run_blocking(move || store.verify(&from, STEP_BYTES))
                .await?;
        }
        Ok(())
    }

    /// Returns the replica, unless it has stopped or is known to be corrupt.
    fn running_replica(&self) -> Result<Arc<LocalReplica<R>>, String> {
        let replica = self
            .replica
            .upgrade()
            .filter(|replica| !replica.stopped.load(Ordering::SeqCst))
            .ok_or(SHUTTING_DOWN)?;
        replica.ensure_running().map_err(|error| error.message)?;
        replica
            .net
            .storage
            .ensure_intact()
            .map_err(|error| error.message)?;
        Ok(replica)
    }

    async fn run_blocking<T: Send + 'static, E: ToString + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, String> {
        let result = blocking(self.env.as_ref(), work)
            .await
            .ok_or(SHUTTING_DOWN)?;
        result.map_err(|error| error.to_string())
    }
}
