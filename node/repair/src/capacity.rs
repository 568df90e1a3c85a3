//! Reports the usable capacity, exports it as metrics, and records the daily usage in the catalog.
//!
//! # Invariants
//!
//! Only the leader builds a report, because only it receives the free space of all volumes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use metrics::gauge;
use pacsvault_catalog::{packs, repair, tenant_usage, usage_history};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, Error, View},
    health::{StripeGroup, profiles_in_use, report::ServedVolume},
    ids::VolumeId,
    layout::{Layout, Profile, Topology, plan::tolerates_node_outage},
    wire::v1,
};
use pacsvault_planner::{growth, usable_space::ClusterSpace};
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Peer, PeerExt, RequestError},
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    catalog_reader::CatalogReader,
    forward::{FORWARD_DEADLINE, not_leader, remote_leader},
    leadership::Leadership,
};

/// The interval at which the leader refreshes the report for the health checks and the metrics.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The age up to which the health checks use a report.
const REPORT_AGE_MAX: Duration = Duration::from_secs(20);
/// The interval at which the leader checks whether the daily usage sample is due.
const SAMPLE_CHECK_INTERVAL: Duration = Duration::from_secs(15 * 60);
const DAY_SECONDS: f64 = 86_400.0;

/// Serves capacity reports.
pub struct CapacityMonitor {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    catalog: CatalogReader,
    leadership: Arc<Leadership>,
    /// The latest report, and the time at which its inputs were read.
    latest: Mutex<Option<(Duration, v1::CapacityReport)>>,
}

impl CapacityMonitor {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
    ) -> Self {
        Self {
            catalog: CatalogReader::new(env.clone(), replica.clone()),
            env,
            peer,
            replica,
            leadership,
            latest: Mutex::default(),
        }
    }

    /// Returns the leader's report, forwarding the request if necessary.
    ///
    /// # Errors
    ///
    /// Fails if there is no leader or the leader does not respond.
    pub async fn report(&self) -> Result<v1::CapacityReport, RequestError> {
        let Some(target) = remote_leader(self.replica.as_ref())? else {
            return self.report_local().await;
        };
        let request = Box::new(v1::GetCapacityRequest {});
        Ok(*self.peer.invoke(&target, request, FORWARD_DEADLINE).await?)
    }

    /// Builds the report on this node.
    ///
    /// # Errors
    ///
    /// Fails if this node is not the leader or cannot read the catalog.
    pub async fn report_local(&self) -> Result<v1::CapacityReport, RequestError> {
        let now = self.env.now().0;
        let (layout, volumes) = self.inputs().ok_or_else(not_leader)?;
        let query =
            move |view: &dyn View| build_report(view, &layout, &repair::groups(view)?, &volumes);
        let report = self.catalog.read(query).await?;
        *self.latest() = Some((now, report.clone()));
        Ok(report)
    }

    /// Returns a recent report for the health checks. A new leader has none yet, and builds one from
    /// `groups` so that an election does not make the result unknown.
    pub(crate) fn recent_report(&self, groups: &[StripeGroup]) -> Option<v1::CapacityReport> {
        let now = self.env.now().0;
        if let Some((built_at, report)) = &*self.latest()
            && now <= *built_at + REPORT_AGE_MAX
        {
            return Some(report.clone());
        }
        let (layout, volumes) = self.inputs()?;
        let report = build_report(self.replica.view().as_ref(), &layout, groups, &volumes).ok()?;
        *self.latest() = Some((now, report.clone()));
        Some(report)
    }

    /// Updates the metrics and the usage history until the node stops.
    pub(crate) async fn run(&self) {
        let mut exported = Vec::new();
        let mut checked_at = self.env.now().0;
        loop {
            tick(self.env.as_ref(), REFRESH_INTERVAL).await;
            let Ok(report) = self.report_local().await else {
                // A value of 0 would be mistaken for a full cluster.
                if !exported.is_empty() {
                    export_usage(v1::SpaceUsage::default(), |_| f64::NAN);
                }
                for profile in std::mem::take(&mut exported) {
                    export(&profile, |_| f64::NAN);
                }
                continue;
            };
            export_usage(report.usage.unwrap_or_default(), |value| value as f64);
            exported = report.profiles;
            for profile in &exported {
                export(profile, |value| value as f64);
            }
            if self.env.now().0.saturating_sub(checked_at) >= SAMPLE_CHECK_INTERVAL {
                checked_at = self.env.now().0;
                if let Err(error) = self.record_usage().await {
                    tracing::warn!(code = %error.code, %error, "cannot record the daily usage");
                }
            }
        }
    }

    /// Returns the layout and the reports on its volumes, if this node is the leader.
    fn inputs(&self) -> Option<(Arc<Layout>, BTreeMap<VolumeId, ServedVolume>)> {
        let layout = self.replica.layout()?;
        let volumes = self
            .leadership
            .with_state(|leader| leader.volume_reports(&layout))?;
        Some((layout, volumes))
    }

    fn latest(&self) -> MutexGuard<'_, Option<(Duration, v1::CapacityReport)>> {
        self.latest.lock()
    }

    async fn record_usage(&self) -> Result<(), RequestError> {
        let now = self.replica.catalog_time().max(self.env.wall());
        let commands = self.catalog.read(move |view| {
            if !usage_history::is_sample_due(view, now)? {
                return Ok(Vec::new());
            }
            let stored_bytes = growth::stored_bytes(&repair::groups(view)?);
            Ok(vec![Command::RecordUsage { stored_bytes }])
        });
        self.leadership.propose(commands.await?);
        Ok(())
    }
}

fn build_report(
    view: &dyn View,
    layout: &Layout,
    groups: &[StripeGroup],
    volumes: &BTreeMap<VolumeId, ServedVolume>,
) -> Result<v1::CapacityReport, Error> {
    let space = ClusterSpace::new(layout, volumes, &repair::totals_by_volume(groups));
    let growth_bytes_per_day = growth::bytes_per_day(&usage_history::samples(view)?);
    let in_use = profiles_in_use(layout, groups);
    let topology = Topology::after_drain(layout);
    let profile_capacity = |profile: &Profile| {
        let usable = space.usable(profile);
        let code = profile.code;
        let disk_bytes =
            (usable.content_bytes / code.data() as u64).saturating_mul(code.total() as u64);
        v1::ProfileCapacity {
            profile: profile.name.to_string(),
            code: code.to_string(),
            in_use: in_use.contains(&profile),
            achievable: usable.limiting_site.is_some(),
            usable_bytes: usable.content_bytes,
            total_bytes: space.total_bytes(profile).max(usable.content_bytes),
            limiting_site: usable
                .limiting_site
                .map(|site| site.to_string())
                .unwrap_or_default(),
            days_until_full: growth_bytes_per_day.and_then(|growth| disk_bytes.checked_div(growth)),
            tolerates_node_outage: tolerates_node_outage(profile, &topology),
        }
    };
    let sites = space
        .sites()
        .into_iter()
        .map(|(site, space)| v1::SiteCapacity {
            site: site.to_string(),
            used_bytes: space.used_bytes,
            available_bytes: space.available_bytes,
        });
    Ok(v1::CapacityReport {
        profiles: layout.profiles.values().map(profile_capacity).collect(),
        sites: sites.collect(),
        growth_bytes_per_day,
        estimated_volumes: space.estimated_volumes(),
        usage: Some(space_usage(view, groups, volumes)?),
    })
}

fn space_usage(
    view: &dyn View,
    groups: &[StripeGroup],
    volumes: &BTreeMap<VolumeId, ServedVolume>,
) -> Result<v1::SpaceUsage, Error> {
    let packed = packs::totals(view)?;
    let tenants = tenant_usage::all_totals(view)?;
    let compressed_bytes = groups
        .iter()
        .map(|group| group.totals.content_bytes)
        .fold(0, u64::saturating_add);
    Ok(v1::SpaceUsage {
        logical_bytes: tenants
            .iter()
            .map(|tenant| tenant.stored_bytes)
            .fold(0, u64::saturating_add),
        studies: tenants.iter().map(|tenant| tenant.studies).sum(),
        compressed_bytes,
        stored_bytes: growth::stored_bytes(groups),
        reclaimable_bytes: volumes
            .values()
            .map(|volume| volume.limits.reclaimable_bytes)
            .fold(0, u64::saturating_add),
        retained_bytes: volumes
            .values()
            .map(|volume| volume.limits.retained_bytes)
            .fold(0, u64::saturating_add),
        history_bytes: volumes
            .values()
            .map(|volume| volume.limits.history_bytes)
            .fold(0, u64::max),
        packs: packed.packs,
        packed_instances: packed.members,
        packed_logical_bytes: packed.content_bytes,
    })
}

/// Sets the gauges of the stored data to its sizes, as converted by `to_gauge`.
fn export_usage(usage: v1::SpaceUsage, to_gauge: fn(u64) -> f64) {
    gauge!("pacsvault_capacity_logical_bytes").set(to_gauge(usage.logical_bytes));
    gauge!("pacsvault_capacity_compressed_bytes").set(to_gauge(usage.compressed_bytes));
    gauge!("pacsvault_capacity_stored_bytes").set(to_gauge(usage.stored_bytes));
}

/// Sets the gauges of one profile to its values, as converted by `to_gauge`.
fn export(capacity: &v1::ProfileCapacity, to_gauge: fn(u64) -> f64) {
    let name = &capacity.profile;
    gauge!("pacsvault_capacity_usable_bytes", "profile" => name.clone())
        .set(to_gauge(capacity.usable_bytes));
    gauge!("pacsvault_capacity_until_full_seconds", "profile" => name.clone())
        .set(capacity.days_until_full.map_or(f64::NAN, to_gauge) * DAY_SECONDS);
}
