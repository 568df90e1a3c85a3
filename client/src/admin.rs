//! Cluster administration: health, failure analysis, drains, profiles, scrubs and planned
//! maintenance.
//!
//! Queries do not change the cluster. Except for `status`, which contacts all nodes, they are sent
//! to one node after another until one responds, for at most [`QUERY_TIMEOUT`]. Catalog changes go
//! through the Raft log, are safe to repeat, and succeed only after the catalog has accepted them.
//! Unless stated otherwise, changes require an operator certificate and the `operator` role for the
//! cluster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_model::{
    catalog::{Command, Outcome, command::DrainTarget, gateways::GatewayName},
    health::{
        FailureScenario,
        report::{DrainPlan, Health, StopRequest, WhatIf},
    },
    ids::{NodeId, ProfileName, Uid, VolumeId, WallMillis},
    layout::{NodeState, Profile, VolumeState},
    wire::v1,
};
use pacsvault_ports::peer::{
    Call, Class, ErrorCode, GetHealth, PeerExt, RequestError, Target, rejection_to_error,
};
use pacsvault_view::ClusterView;
use tokio::time::timeout;

use crate::{connection::Connection, status};

/// The timeout for one node, which may have to forward the query to a leader in a distant site.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after which a query is also sent to the next node.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// The timeout for one node's health checks, which wait 3 seconds for unresponsive nodes.
const HEALTH_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// The hedge delay for the health checks, which is longer because each attempt queries every node.
const HEALTH_HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The total time allowed for a query, across all nodes.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(12);

/// Monitors and administers a cluster. Returned by [`Client::admin`](crate::Client::admin).
pub struct ClusterAdmin {
    connection: Arc<Connection>,
}

impl ClusterAdmin {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self { connection }
    }

    /// Queries all nodes and combines their responses. Unreachable nodes and other failures are
    /// reported in the result.
    pub async fn status(&self) -> ClusterView {
        status::gather(&self.connection).await
    }

    /// Runs the health checks on any node that responds. The cluster does not need a leader.
    ///
    /// # Errors
    /// Fails if no node responds or the request is denied. A check that fails is not an error.
    pub async fn check_health(&self) -> Result<v1::HealthReport, RequestError> {
        let request = Box::new(v1::CheckHealthRequest {});
        self.query_with_timeouts(request, HEALTH_HEDGE_DELAY, HEALTH_ATTEMPT_TIMEOUT)
            .await
            .map(|report| *report)
    }

    /// Removes a gateway from the registry. A gateway that is still running registers again.
    ///
    /// # Errors
    /// Fails if the caller is not an operator or the cluster is unavailable.
    pub async fn forget_gateway(&self, name: GatewayName) -> Result<(), RequestError> {
        self.propose_change(Command::ForgetGateway(name)).await
    }

    /// Makes the catalog reject new objects that use a key generation before `oldest`.
    ///
    /// # Errors
    /// Fails if the caller is not an operator or the cluster is unavailable.
    pub async fn set_oldest_key_generation(&self, oldest: u32) -> Result<(), RequestError> {
        self.propose_change(Command::SetOldestKeyGeneration(oldest))
            .await
    }

    /// Returns the leader's view of data redundancy and repair progress.
    ///
    /// # Errors
    /// Fails if no node responds or the cluster has no leader.
    pub async fn health(&self) -> Result<Health, RequestError> {
        self.query_any_node(GetHealth).await.map(|health| *health)
    }

    /// Predicts the effect of losing the given sites, nodes and volumes at the same time.
    ///
    /// # Errors
    /// Fails if a site, node or volume does not exist, or if no leader can be reached.
    pub async fn what_if(&self, loss: FailureScenario) -> Result<WhatIf, RequestError> {
        self.query_any_node(loss).await.map(|what_if| *what_if)
    }

    /// Returns the backlog and the state of automatic packing.
    ///
    /// # Errors
    /// Fails if no leader can be reached.
    pub async fn packing_status(&self) -> Result<v1::PackingStatus, RequestError> {
        let request = Box::new(v1::GetPackingStatusRequest {});
        self.query_any_node(request).await.map(|status| *status)
    }

    /// Starts to pack studies without waiting until they are idle, and returns the progress. Repeat
    /// the request with the cutoff of the first response until the work is complete.
    ///
    /// # Errors
    /// Fails if the caller is not an operator or no leader can be reached.
    pub async fn request_packing(
        &self,
        request: v1::RequestPackingRequest,
    ) -> Result<v1::RequestPackingResponse, RequestError> {
        self.query_any_node(Box::new(request))
            .await
            .map(|response| *response)
    }

    /// Pauses or resumes automatic packing.
    ///
    /// # Errors
    /// Fails if the caller is not an operator or the cluster is unavailable.
    pub async fn set_packing_paused(&self, paused: bool) -> Result<(), RequestError> {
        self.propose_change(Command::SetPackingPaused(paused)).await
    }

    /// Returns the usable capacity of each profile and the disk space of each site.
    ///
    /// # Errors
    /// Fails if no leader can be reached.
    pub async fn capacity(&self) -> Result<v1::CapacityReport, RequestError> {
        let request = Box::new(v1::GetCapacityRequest {});
        self.query_any_node(request).await.map(|report| *report)
    }

    /// Checks whether a node or volume can be drained safely, and estimates the remaining work.
    ///
    /// # Errors
    /// Fails if the target does not exist or no leader can be reached.
    pub async fn drain_plan(&self, target: DrainTarget) -> Result<DrainPlan, RequestError> {
        self.query_any_node(target).await.map(|plan| *plan)
    }

    /// Returns the number of stored versions that depend on each key generation.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn keys_in_use(&self) -> Result<BTreeMap<u32, u64>, RequestError> {
        let request = Box::<v1::GetKeyUsageRequest>::default();
        let usage = self.query_any_node(request).await?;
        Ok(usage.versions.into_iter().collect())
    }

    /// Returns whether any attributes that instances share need a key generation before
    /// `generation`. [`ClusterAdmin::keys_in_use`] does not account for all of them. The nodes scan
    /// these attributes in every study.
    ///
    /// # Errors
    /// Fails if no node responds. Requires the `operator` role for the cluster.
    pub async fn has_shared_attributes_before(
        &self,
        generation: u32,
    ) -> Result<bool, RequestError> {
        let mut page_token = String::new();
        loop {
            let request = Box::new(v1::GetKeyUsageRequest {
                scan_before_generation: generation,
                page_token,
            });
            let page = self.query_any_node(request).await?;
            if page.next_page_token.is_empty() {
                return Ok(page.has_older_shared_attributes);
            }
            page_token = page.next_page_token;
        }
    }

    /// Returns the key generation that encrypts the secret of each S3 access key, by name.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn access_key_generations(&self) -> Result<BTreeMap<String, u32>, RequestError> {
        let request = Box::<v1::GetKeyUsageRequest>::default();
        let usage = self.query_any_node(request).await?;
        Ok(usage.access_key_generations.into_iter().collect())
    }

    /// Starts moving all shards off a node or volume. Use [`ClusterAdmin::drain_plan`] to follow
    /// the progress.
    ///
    /// # Errors
    /// Returns `PV-TARGET-UNACHIEVABLE` if a durability target could not be met without the node or
    /// volume.
    pub async fn drain(&self, target: DrainTarget) -> Result<(), RequestError> {
        self.propose_change(Command::SetDrain {
            target,
            draining: true,
        })
        .await
    }

    /// Cancels a drain. Shards that have already been moved stay in their new locations.
    ///
    /// # Errors
    /// Fails if the target does not exist or no leader can be reached.
    pub async fn undrain(&self, target: DrainTarget) -> Result<(), RequestError> {
        self.propose_change(Command::SetDrain {
            target,
            draining: false,
        })
        .await
    }

    /// Permanently removes a node from the cluster. This is a destructive operation.
    ///
    /// # Errors
    /// Fails if one of the node's volumes still stores shards, or if the cluster would lose one of
    /// the guarantees in [`DrainPlan::removal_risks`].
    pub async fn remove_node(&self, node: NodeId) -> Result<(), RequestError> {
        self.propose_change(Command::SetNodeState {
            node,
            state: NodeState::Removed,
        })
        .await
    }

    /// Like [`ClusterAdmin::remove_node`], but accepts the [`DrainPlan::removal_risks`].
    ///
    /// # Errors
    /// Fails if the node still stores shards or is the last voter.
    pub async fn force_remove_node(&self, node: NodeId) -> Result<(), RequestError> {
        self.propose_change(Command::ForceRemoveNode { node }).await
    }

    /// Takes a volume out of service. This is a destructive operation.
    ///
    /// The volume's shards no longer contribute to durability and are recreated on other volumes.
    /// They are copied if the volume is still readable, and rebuilt otherwise.
    ///
    /// # Errors
    /// Unless `force` is true, returns `PV-TARGET-UNACHIEVABLE` if the volume works and stored data
    /// or a profile depends on it.
    pub async fn fence_volume(&self, volume: VolumeId, force: bool) -> Result<(), RequestError> {
        if force {
            return self
                .propose_change(Command::ForceFenceVolume { volume })
                .await;
        }
        self.propose_change(Command::SetVolumeState {
            volume,
            state: VolumeState::Fenced,
        })
        .await
    }

    /// Returns a fenced volume to service. The volume is used again after its node has checked that
    /// it is writable and contains the expected shards.
    ///
    /// # Errors
    /// Fails if the volume's node has been removed or no leader can be reached.
    pub async fn unfence_volume(&self, volume: VolumeId) -> Result<(), RequestError> {
        self.propose_change(Command::UnfenceVolume { volume }).await
    }

    /// Pauses or resumes repair, drains and rebalancing in the whole cluster.
    ///
    /// # Errors
    /// Fails if the caller is not an operator or the cluster is unavailable.
    pub async fn set_repair_paused(&self, paused: bool) -> Result<(), RequestError> {
        self.propose_change(Command::SetRepairPaused(paused)).await
    }

    /// Lets cluster time follow a jump of the nodes' clocks, up to `time`. This cannot be undone.
    ///
    /// # Errors
    /// Fails if the caller is not an operator or the cluster is unavailable.
    pub async fn confirm_time(&self, time: WallMillis) -> Result<(), RequestError> {
        self.propose_change(Command::ConfirmTime(time)).await
    }

    /// Retries the repair of all quarantined stripes.
    ///
    /// # Errors
    /// Fails if no leader can be reached.
    pub async fn retry_quarantined(&self) -> Result<(), RequestError> {
        self.propose_change(Command::RetryQuarantined).await
    }

    /// Assigns a profile to a study, which is then re-encoded in the background. `None` removes the
    /// assignment and keeps the current encoding. Requires the `operator` role in the client's
    /// tenant.
    ///
    /// # Errors
    /// Fails if the profile does not exist or no leader can be reached.
    pub async fn set_study_profile(
        &self,
        study: Uid,
        profile: Option<ProfileName>,
    ) -> Result<(), RequestError> {
        let tenant = self.connection.config.tenant.clone();
        self.propose_change(Command::SetStudyProfile {
            tenant,
            study,
            profile,
        })
        .await
    }

    /// Creates a profile or updates it for future writes. If `make_default` is true, it becomes the
    /// default profile.
    ///
    /// # Errors
    /// Returns `PV-TARGET-UNACHIEVABLE` if the current layout cannot meet the profile's durability
    /// target.
    pub async fn set_profile(
        &self,
        profile: Profile,
        make_default: bool,
    ) -> Result<(), RequestError> {
        self.propose_change(Command::SetProfile {
            profile,
            make_default,
        })
        .await
    }

    /// Starts an unthrottled scrub of one volume or, if `volume` is `None`, of all volumes of
    /// `node`. Returns as soon as the scrub has started. [`ClusterAdmin::status`] reports the
    /// progress.
    ///
    /// # Errors
    /// Fails if the node is unreachable or does not have the volume.
    pub async fn start_scrub(
        &self,
        node: &Target,
        volume: Option<VolumeId>,
    ) -> Result<(), RequestError> {
        self.connection
            .call_node(node, volume, ATTEMPT_TIMEOUT)
            .await
            .map(|_| ())
    }

    /// Waits up to `wait` until a node can be stopped safely, and acquires the disruption lease for
    /// it.
    ///
    /// `on_wait` is called with each new reason for waiting. No other node is granted the lease
    /// until this node returns or the lease expires after 15 minutes.
    ///
    /// # Errors
    /// Returns `PV-UNSAFE-TO-STOP` with the last reason if the time runs out, and `PV-WRITE-OUTAGE`
    /// if even a healthy cluster would reject writes without the node.
    pub async fn ok_to_stop(
        &self,
        request: &StopRequest,
        wait: Duration,
        on_wait: impl FnMut(&str),
    ) -> Result<(), RequestError> {
        let members = self
            .connection
            .coordinator
            .coordinator_nodes(|_| true)
            .await;
        pacsvault_transport::wait_until_safe_to_stop(
            self.connection.peer.as_ref(),
            &members,
            request,
            wait,
            on_wait,
        )
        .await
    }

    /// Proposes one command and converts a rejection into an error.
    async fn propose_change(&self, command: Command) -> Result<(), RequestError> {
        match self
            .connection
            .coordinator
            .propose(vec![command])
            .await?
            .into_iter()
            .next()
        {
            Some(Outcome::Done) => Ok(()),
            Some(Outcome::Rejected(rejection)) => Err(rejection_to_error(&rejection)),
            other => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("internal error: unexpected response to a catalog change: {other:?}"),
            )),
        }
    }

    /// Sends a query to one node after another until one returns a result or a permanent error.
    async fn query_any_node<C: Call>(&self, call: C) -> Result<C::Reply, RequestError> {
        self.query_with_timeouts(call, HEDGE_DELAY, ATTEMPT_TIMEOUT)
            .await
    }

    async fn query_with_timeouts<C: Call>(
        &self,
        call: C,
        hedge_delay: Duration,
        attempt_timeout: Duration,
    ) -> Result<C::Reply, RequestError> {
        let send = |host: Target| {
            let call = call.clone();
            async move {
                self.connection
                    .peer
                    .invoke(&host, call, attempt_timeout)
                    .await
            }
        };
        let result = timeout(
            QUERY_TIMEOUT,
            self.connection
                .call_any_node(hedge_delay, attempt_timeout, send),
        )
        .await;
        result.unwrap_or_else(|_| {
            let message =
                "no node responded before the timeout; check the cluster with `pacsvault status`";
            Err(RequestError::new(
                Class::Retry,
                ErrorCode::Unavailable,
                message,
            ))
        })
    }
}
