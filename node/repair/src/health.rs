//! Reports the health of the cluster.
//!
//! # Invariants
//!
//! - Only the leader builds a health report. Other nodes forward the request.
//! - A report names the layout version that it is based on.

use std::{sync::Arc, time::Duration};

use pacsvault_catalog::{key_rotation::key_usage, repair, state::recovery};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    health::{
        RedundancyMargin, StripeTotals,
        report::{Health, VolumeHealth},
    },
    layout::{Layout, NodeState, VolumeState},
    wire::v1,
};
use pacsvault_planner::capacity::SpaceShortage;
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, GetHealth, Peer, PeerExt, RequestError, Warning},
};

use crate::{
    capacity::CapacityMonitor,
    forward::{FORWARD_DEADLINE, not_leader, remote_leader},
    leadership::{LeaderState, Leadership},
    lease::LeaseManager,
    pass::CatalogSurvey,
};

/// How long a request waits for a new leader to complete its first survey of the catalog (see
/// `CatalogSurvey`).
const FIRST_SURVEY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Builds health reports and capacity warnings from the state of the leader.
pub struct HealthReporter {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
    leases: Arc<LeaseManager>,
    capacity: Arc<CapacityMonitor>,
}

impl HealthReporter {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
        leases: Arc<LeaseManager>,
        capacity: Arc<CapacityMonitor>,
    ) -> Self {
        Self {
            env,
            peer,
            replica,
            leadership,
            leases,
            capacity,
        }
    }

    /// Returns the leader's health report, forwarding the request if necessary.
    ///
    /// # Errors
    ///
    /// Fails if there is no leader, or if the leader has not completed its first survey.
    pub async fn report(&self) -> Result<Health, RequestError> {
        let Some(target) = remote_leader(self.replica.as_ref())? else {
            return self.report_local().await;
        };
        self.peer
            .invoke(&target, GetHealth, FORWARD_DEADLINE)
            .await
            .map(|health| *health)
    }

    /// Builds the health report on this node.
    ///
    /// # Errors
    ///
    /// Fails if this node is not the leader, or if it does not complete its first survey in time.
    pub async fn report_local(&self) -> Result<Health, RequestError> {
        let started_at = self.env.now().0;
        let lease = self.leases.current_lease().await?;
        loop {
            let now = self.env.now().0;
            let report = self.leadership.with_state(|leader| {
                let report = leader
                    .last_survey
                    .clone()
                    .map(|catalog_survey| self.build_report(leader, &catalog_survey, now));
                report.map(|health| Health { lease, ..health })
            });
            match report {
                None => return Err(not_leader()),
                Some(Some(health)) => return Ok(health),
                Some(None) if now.saturating_sub(started_at) >= FIRST_SURVEY_TIMEOUT => {
                    let message = "the leader has not completed its first health check of the \
                                   catalog; retry shortly";
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::Unavailable,
                        message,
                    ));
                }
                Some(None) => self.env.sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns a warning for each shortage of disk space that requires operator action. The list is
    /// empty on a node that is not the leader.
    pub fn warnings(&self) -> Vec<Warning> {
        let catalog_survey = self
            .leadership
            .with_state(|leader| leader.last_survey.clone())
            .flatten();
        let Some(SpaceShortage {
            rejected_profiles,
            at_risk,
        }) = catalog_survey.map(|catalog_survey| catalog_survey.survey.shortage.clone())
        else {
            return Vec::new();
        };
        let mut messages: Vec<String> = rejected_profiles
            .iter()
            .map(|profile| {
                format!(
                    "writes with profile {profile} are rejected because too few volumes have free \
                     space"
                )
            })
            .collect();
        if at_risk.stripes > 0 {
            let stripes = at_risk.stripes;
            let mib = at_risk.content_bytes.div_ceil(1 << 20);
            messages.push(format!(
                "one more node failure could lose {mib} MiB in {stripes} stripes, and no volume \
                 has enough free space to repair them"
            ));
        }
        let action = "add volumes or nodes, or delete studies that are no longer needed; see \
                      docs/runbooks/low-disk-space.md";
        messages
            .into_iter()
            .map(|message| Warning::new(ErrorCode::NoWritableVolumes, message, action))
            .collect()
    }

    /// Returns the state of the stored data for the health checks, without waiting. Returns `None`
    /// if this node is not the leader, has no recent survey, or cannot read its catalog.
    pub fn data_evidence(&self) -> Option<v1::DataEvidence> {
        let now = self.env.now().0;
        let (catalog_survey, repair_failure, repaired_bytes) =
            self.leadership.with_state(|leader| {
                let recent_survey = leader
                    .last_survey
                    .clone()
                    .filter(|_| now <= leader.survey_expires_at);
                let repaired_bytes = leader.queue.progress.samples.until(now);
                Some((
                    recent_survey?,
                    leader.queue.failure_summary(now),
                    repaired_bytes,
                ))
            })??;
        let survey = &catalog_survey.survey;
        let amount = |totals: &StripeTotals| v1::DataAmount {
            stripes: totals.stripes,
            content_bytes: totals.content_bytes,
        };
        let view = self.replica.view();
        let recovery = recovery(view.as_ref()).ok()?;
        let versions_by_generation = key_usage(view.as_ref()).ok()?;
        Some(v1::DataEvidence {
            capacity: self.capacity.recent_report(&catalog_survey.groups),
            unreadable: survey
                .by_margin
                .0
                .get(&RedundancyMargin::Unreadable)
                .map(amount),
            below_target: Some(amount(&survey.below_target)),
            exposed_to_site_loss: Some(amount(&survey.exposed_to_site_loss)),
            without_site_target: Some(amount(&survey.without_site_target)),
            node_failures_tolerated: survey.by_margin.0.keys().find_map(|margin| match margin {
                RedundancyMargin::Unreadable => None,
                RedundancyMargin::Tolerates(failures) => Some(u32::from(*failures)),
            }),
            quarantined_stripes: catalog_survey.quarantined.1,
            repair_paused: catalog_survey.is_paused,
            blocked_reasons: survey.blocked_reasons.clone(),
            repair_failure: repair_failure.unwrap_or_default(),
            repaired_bytes: Some(repaired_bytes),
            rewrites_delayed: false,
            recovery_in_progress: recovery.is_some_and(|record| !record.ended),
            versions_with_old_keys: versions_by_generation.values().rev().skip(1).sum(),
        })
    }

    fn build_report(
        &self,
        leader: &mut LeaderState,
        catalog_survey: &CatalogSurvey,
        now: Duration,
    ) -> Health {
        let layout = &catalog_survey.inputs.layout;
        let survey = &catalog_survey.survey;
        let mut sites: Vec<_> = layout
            .nodes
            .values()
            .map(|node| node.site.clone())
            .collect();
        sites.sort_unstable();
        sites.dedup();
        let rate = leader.queue.progress.rate(now);
        let pending_bytes: u64 = survey
            .pending
            .values()
            .map(|totals| totals.shard_bytes)
            .sum();
        let mut delay_reasons: Vec<String> = survey.blocked_reasons.clone();
        delay_reasons.extend(
            leader
                .delay_reasons
                .iter()
                .filter(|reason| !survey.blocked_reasons.contains(reason))
                .cloned(),
        );
        delay_reasons.extend(leader.queue.failure_summary(now));
        Health {
            leader: self.replica.status().node,
            layout: layout.version,
            cluster_version: layout.cluster_version,
            by_margin: survey.by_margin.clone(),
            below_target: survey.below_target,
            lowest_margin: survey.lowest_margin,
            sites_down: sites
                .into_iter()
                .filter(|site| layout.is_site_down(site))
                .collect(),
            pending: survey.pending.clone(),
            in_progress: leader.queue.running_count() as u64,
            rate_bytes_per_s: rate,
            done_stripes: leader.queue.progress.done_stripes,
            done_bytes: leader.queue.progress.done_bytes,
            wan_bytes: leader.queue.progress.wan_bytes,
            eta_s: (pending_bytes > 0)
                .then(|| pending_bytes.checked_div(rate))
                .flatten(),
            blocked_reasons: delay_reasons,
            quarantined: catalog_survey.quarantined.0.clone(),
            quarantined_total: catalog_survey.quarantined.1,
            nodes: node_health(leader, layout, now),
            volumes: volume_health(leader, catalog_survey),
            lease: None,
        }
    }
}

fn node_health(leader: &LeaderState, layout: &Layout, now: Duration) -> Vec<v1::NodeHealth> {
    let heartbeats = leader.liveness.last_heartbeats();
    let age_ms = |received_at: Duration| {
        u64::try_from(now.saturating_sub(received_at).as_millis()).unwrap_or(u64::MAX)
    };
    let members = layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed);
    let health_of = |node: &pacsvault_model::layout::Node| v1::NodeHealth {
        node: node.id.0,
        heartbeat_age_millis: heartbeats
            .get(&node.id)
            .map(|(received_at, _)| age_ms(*received_at)),
    };
    members.map(health_of).collect()
}

fn volume_health(leader: &LeaderState, catalog_survey: &CatalogSurvey) -> Vec<VolumeHealth> {
    let totals = repair::totals_by_volume(&catalog_survey.groups);
    let heartbeats = leader.liveness.last_heartbeats();
    let health_of = |volume: &pacsvault_model::layout::Volume| {
        let heartbeat = heartbeats.get(&volume.node).map(|(_, heartbeat)| heartbeat);
        let status = heartbeat.and_then(|heartbeat| {
            heartbeat
                .volumes
                .iter()
                .find(|status| status.volume == volume.id)
        });
        // The volume of a replaced disk stays fenced permanently. Omit it once its node no longer
        // reports it.
        let is_listed = volume.state != VolumeState::Fenced || status.is_some();
        // The leader keeps the last heartbeat of a removed node, which still lists its volumes.
        let node = catalog_survey.inputs.layout.nodes.get(&volume.node)?;
        (is_listed && node.state != NodeState::Removed).then(|| VolumeHealth {
            volume: volume.id,
            catalog_bytes: totals
                .get(&volume.id)
                .map_or(0, |totals| totals.shard_bytes),
            used_bytes: status.map_or(0, |status| status.used_bytes),
            free_bytes: status.map_or(0, |status| status.free_bytes),
            scrub: status
                .map(|status| status.scrub.clone())
                .unwrap_or_default(),
        })
    };
    catalog_survey
        .inputs
        .layout
        .volumes
        .values()
        .filter_map(health_of)
        .collect()
}
