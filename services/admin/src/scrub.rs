//! Starts a manual scrub of some volumes, and waits for it to finish.
//!
//! # Invariants
//!
//! [`ManualScrub::wait`] succeeds only if every selected volume has completed a full pass and is
//! still reachable.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_client::{Client, target_of};
use pacsvault_model::{
    ids::{NodeName, VolumeId},
    layout::Node,
};
use pacsvault_ports::peer::{GetStatus, RequestError, VolumeStatus};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Waiting fails if a node has not responded for this long.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The volumes to scrub on one node.
pub struct ScrubTarget<'a> {
    pub node: &'a Node,
    /// The volumes to scrub. An empty set selects all volumes of the node.
    pub volumes: BTreeSet<VolumeId>,
}

/// The result of a scrub on one volume.
#[derive(Debug)]
pub struct VolumeResult {
    pub volume: VolumeId,
    /// The number of shards that were verified since the scrub started.
    pub verified: u64,
    /// The number of corrupt shards that were found since the scrub started.
    pub corrupt: u64,
}

/// The reason why waiting ended before the scrub did.
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    /// A node did not report its status for a minute.
    #[error("cannot finish the scrub: node {node} stopped responding: {source}")]
    NodeUnresponsive {
        node: NodeName,
        /// The last error.
        source: RequestError,
    },
    /// The caller stopped waiting.
    #[error("stopped waiting; the scrub continues in the background")]
    Interrupted,
}

/// A manual scrub that has been started.
pub struct ManualScrub<'a> {
    client: &'a Client,
    targets: Vec<ScrubTarget<'a>>,
    initial_statuses: BTreeMap<VolumeId, VolumeStatus>,
}

impl<'a> ManualScrub<'a> {
    /// Starts a scrub of each target.
    pub async fn start(
        client: &'a Client,
        targets: Vec<ScrubTarget<'a>>,
    ) -> Result<Self, RequestError> {
        let mut initial_statuses = BTreeMap::new();
        for target in &targets {
            initial_statuses.extend(volume_statuses(client, target).await?);
            let node = target_of(target.node);
            if target.volumes.is_empty() {
                client.admin().start_scrub(&node, None).await?;
            }
            for volume in &target.volumes {
                client.admin().start_scrub(&node, Some(*volume)).await?;
            }
        }
        Ok(Self {
            client,
            targets,
            initial_statuses,
        })
    }

    /// Returns the status that each selected volume had when the scrub started.
    pub fn initial_statuses(&self) -> &BTreeMap<VolumeId, VolumeStatus> {
        &self.initial_statuses
    }

    /// Waits until the scrub has finished or `interrupted` resolves. `on_progress` receives the
    /// total number of shards that have been verified.
    pub async fn wait(
        &self,
        interrupted: impl Future,
        on_progress: impl Fn(u64),
    ) -> Result<Vec<VolumeResult>, WaitError> {
        let mut all_responded_at = Instant::now();
        // The same future is polled in every iteration. If it were created again each time, a
        // signal that arrived between two iterations would be lost.
        let mut interrupted = std::pin::pin!(interrupted);
        loop {
            let mut statuses = BTreeMap::new();
            let mut unresponsive = None;
            for target in &self.targets {
                match volume_statuses(self.client, target).await {
                    Ok(volumes) => statuses.extend(volumes),
                    Err(error) => unresponsive = Some((target.node.name.clone(), error)),
                }
            }
            match unresponsive {
                None => all_responded_at = Instant::now(),
                Some((node, source)) if all_responded_at.elapsed() > UNRESPONSIVE_TIMEOUT => {
                    return Err(WaitError::NodeUnresponsive { node, source });
                }
                Some(_) => {}
            }
            let results: Vec<VolumeResult> = statuses
                .values()
                .map(|status| self.volume_result(status))
                .collect();
            on_progress(results.iter().map(|result| result.verified).sum());
            if statuses.len() >= self.initial_statuses.len()
                && !statuses.values().any(|volume| volume.scrub.manual)
            {
                return Ok(results);
            }
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                _ = &mut interrupted => return Err(WaitError::Interrupted),
            }
        }
    }

    fn volume_result(&self, status: &VolumeStatus) -> VolumeResult {
        let initial = self
            .initial_statuses
            .get(&status.volume)
            .map(|volume| &volume.scrub);
        VolumeResult {
            volume: status.volume,
            verified: status
                .scrub
                .verified
                .saturating_sub(initial.map_or(0, |scrub| scrub.verified)),
            corrupt: status
                .scrub
                .corrupt
                .saturating_sub(initial.map_or(0, |scrub| scrub.corrupt)),
        }
    }
}

async fn volume_statuses(
    client: &Client,
    target: &ScrubTarget<'_>,
) -> Result<BTreeMap<VolumeId, VolumeStatus>, RequestError> {
    let status = client
        .call_node(&target_of(target.node), GetStatus, STATUS_TIMEOUT)
        .await?
        .response;
    let is_selected = |volume: &VolumeStatus| {
        target.volumes.is_empty() || target.volumes.contains(&volume.volume)
    };
    Ok(status
        .volumes
        .into_iter()
        .filter(is_selected)
        .map(|volume| (volume.volume, volume))
        .collect())
}
