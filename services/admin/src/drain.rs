//! Plans and monitors the drain of nodes and volumes, and the rebuild of lost nodes.
//!
//! Each procedure has a planning step that changes nothing, so that the caller can request
//! confirmation before the step that changes the cluster.
//!
//! # Invariants
//!
//! - A target is reported as empty only when the cluster's drain plan shows that it is empty.
//! - A node is declared lost only if it does not respond and all data is readable without it.
//! - A removal that requires force is rejected before any volume is fenced.

use std::time::Duration;

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::command::DrainTarget,
    health::{
        FailureScenario,
        report::{DrainPlan, WhatIf},
    },
    ids::VolumeId,
    layout::{Layout, Node, NodeState, VolumeState},
    text::size_text,
};
use pacsvault_ports::peer::{Class, RequestError};
use pacsvault_view::text::count_text;
use tokio::time::Instant;

use crate::retry;

/// The delay between calls to [`Monitor::poll`].
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a [`Monitor`] tolerates retryable errors. This is longer than a leader election.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why a drain or a node removal was rejected or failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The remaining volumes could not meet a durability target.
    #[error("cannot drain {target} safely: {}", .reasons.join("; "))]
    Unsafe {
        /// The display name of the node or volume.
        target: String,
        /// The reasons from the drain plan.
        reasons: Vec<String>,
    },
    /// The cluster would lose a guarantee, and the operation was not forced.
    #[error("cannot remove node {node}: {}", .risks.join("; "))]
    StillRequired { node: String, risks: Vec<String> },
    /// The node to be declared lost is still running.
    #[error(
        "cannot declare node {node} lost: {}",
        if *responds { "it still responds" } else { "the leader received a heartbeat from it recently" }
    )]
    NodeStillRunning {
        node: String,
        /// Whether the node responded to this client. If not, the leader still receives its
        /// heartbeats.
        responds: bool,
    },
    /// Some data cannot be read without the node to be declared lost.
    #[error("cannot declare node {0} lost: some data cannot be read or rebuilt without it")]
    WouldBeUnreadable(String),
    /// The node to be removed still stores shards.
    #[error("cannot remove node {node}: it still stores {} in {}", size_text(*size_bytes), count_text(*stripes, "stripe"))]
    NodeNotEmpty {
        node: String,
        /// The state of the node, which determines how it can be emptied.
        state: NodeState,
        /// The total size of its shards.
        size_bytes: u64,
        /// The number of stripes that have a shard on it.
        stripes: u64,
    },
}

/// A rebuild of the shards of a permanently lost node. A value exists only after the safety checks
/// have passed.
#[derive(Debug)]
pub struct Rebuild {
    /// The amount of data to rebuild.
    pub plan: DrainPlan,
    unfenced_volumes: Vec<VolumeId>,
    force: bool,
}

impl Rebuild {
    /// Checks that `node` is not running and that its shards can be rebuilt from other nodes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NodeStillRunning`], [`Error::WouldBeUnreadable`] or, unless `force` is
    /// true, [`Error::StillRequired`]. Returns [`Error::Request`] if the cluster cannot be queried.
    pub async fn plan(
        client: &Client,
        layout: &Layout,
        node: &Node,
        force: bool,
    ) -> Result<Self, Error> {
        let responds = client
            .admin()
            .status()
            .await
            .nodes
            .iter()
            .any(|view| view.id == Some(node.id) && view.status.is_ok());
        check_stopped(node, responds)?;
        let loss = FailureScenario {
            nodes: vec![node.id],
            ..FailureScenario::default()
        };
        let what_if =
            retry::during_election(async || client.admin().what_if(loss.clone()).await).await?;
        check_rebuildable(&what_if, node)?;
        let plan = plan(client, DrainTarget::Node(node.id)).await?;
        if !force && !plan.removal_risks.is_empty() {
            return Err(Error::StillRequired {
                node: node.name.to_string(),
                risks: plan.removal_risks,
            });
        }
        let volumes = layout
            .volumes
            .values()
            .filter(|volume| volume.node == node.id && volume.state != VolumeState::Fenced);
        Ok(Self {
            plan,
            unfenced_volumes: volumes.map(|volume| volume.id).collect(),
            force,
        })
    }

    /// Fences the volumes of the node, which makes the cluster rebuild their shards. The volumes
    /// stay out of service even if the node returns, unless an operator unfences them.
    pub async fn start(&self, client: &Client) -> Result<(), Error> {
        for volume in &self.unfenced_volumes {
            client.admin().fence_volume(*volume, self.force).await?;
        }
        Ok(())
    }
}

/// The result of [`Monitor::poll`].
#[derive(Debug)]
pub enum Progress {
    /// The target is empty. The value is the time since the monitor was created.
    Empty(Duration),
    /// The target still stores shards.
    Moving {
        /// The current plan, which lists the remaining data.
        plan: DrainPlan,
        /// The largest amount of remaining data that the monitor has seen.
        total_bytes: u64,
    },
    /// The cluster is temporarily unable to report progress.
    Unavailable,
}

/// Tracks a drain or a rebuild until its target is empty.
#[derive(Debug)]
pub struct Monitor {
    target: DrainTarget,
    started_at: Instant,
    last_response_at: Instant,
    total_bytes: u64,
}

impl Monitor {
    /// Creates a monitor for `target`, from which `total_bytes` remain to be moved.
    pub fn new(target: DrainTarget, total_bytes: u64) -> Self {
        let now = Instant::now();
        Self {
            target,
            started_at: now,
            last_response_at: now,
            total_bytes,
        }
    }

    /// Requests the current progress.
    ///
    /// # Errors
    /// Fails if the request fails with an error that is not retryable, or if no request has
    /// succeeded for a minute. The drain continues in both cases.
    pub async fn poll(&mut self, client: &Client) -> Result<Progress, RequestError> {
        match client.admin().drain_plan(self.target).await {
            Ok(plan) if plan.empty => Ok(Progress::Empty(self.started_at.elapsed())),
            Ok(plan) => {
                self.last_response_at = Instant::now();
                // Writes that were in progress when the drain started can still add shards to the
                // target.
                self.total_bytes = self.total_bytes.max(plan.moves.shard_bytes);
                Ok(Progress::Moving {
                    plan,
                    total_bytes: self.total_bytes,
                })
            }
            Err(error)
                if error.class == Class::Retry
                    && self.last_response_at.elapsed() < UNAVAILABLE_TIMEOUT =>
            {
                Ok(Progress::Unavailable)
            }
            Err(error) => Err(error),
        }
    }
}

/// Requests the drain plan for `target`, and retries during a leader election.
pub async fn plan(client: &Client, target: DrainTarget) -> Result<DrainPlan, RequestError> {
    retry::during_election(async || client.admin().drain_plan(target).await).await
}

/// Rejects a drain that would violate a durability target. `name` is the display name of the node
/// or volume.
pub fn check_safe(plan: &DrainPlan, name: &str) -> Result<(), Error> {
    if plan.safe {
        return Ok(());
    }
    Err(Error::Unsafe {
        target: name.to_owned(),
        reasons: plan.reasons.clone(),
    })
}

/// Rejects the removal of a node that still stores shards.
pub fn check_empty(plan: &DrainPlan, node: &Node) -> Result<(), Error> {
    if plan.empty {
        return Ok(());
    }
    Err(Error::NodeNotEmpty {
        node: node.name.to_string(),
        state: node.state,
        size_bytes: plan.moves.shard_bytes,
        stripes: plan.moves.stripes,
    })
}

/// Rejects declaring a node lost while it responds to this client or sends heartbeats to the
/// leader.
pub fn check_stopped(node: &Node, responds: bool) -> Result<(), Error> {
    if node.state != NodeState::Up && !responds {
        return Ok(());
    }
    Err(Error::NodeStillRunning {
        node: node.name.to_string(),
        responds,
    })
}

/// Rejects declaring a node lost if some data is unreadable without it. Such a node may still
/// return with its shards, so its volumes must not be fenced.
pub fn check_rebuildable(what_if: &WhatIf, node: &Node) -> Result<(), Error> {
    if what_if.all_readable {
        return Ok(());
    }
    Err(Error::WouldBeUnreadable(node.name.to_string()))
}
