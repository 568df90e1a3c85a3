//! Isolates a site while its clients store and read, and reconnects it.
//!
//! The site loses power while it is isolated, and again while it catches up. Meanwhile, an operator
//! in another site erases one of its cached studies and merges one of its patients. The trial
//! replaces all phases of a run. `docs/internals/simulation.md` lists its invariants.

use std::{fmt::Display, sync::Arc, time::Duration};

use pacsvault_model::pack::is_member;
use pacsvault_ports::peer::{Class, ErrorCode, Freshness};
use parking_lot::MutexGuard;

use self::{
    evidence::{check_audit_log, check_redundancy, find_remains, lookup},
    gateway::{Gateway, GatewayHost},
    operator::RemoteOperator,
    site::Site,
    studies::{Instance, Ledger, Study},
};
use crate::{
    checks::{health, replicas::wait_converged, workload::Workload},
    cluster::{Cluster, site_stores::SiteStore},
    exec::ProcessId,
    faults::Nemesis,
    scenario::IsolationTrial,
};

mod evidence;
mod gateway;
mod operator;
mod site;
mod studies;

/// The time within which reads must resume after the link has failed or the power has returned.
const RESUME_TIME: Duration = Duration::from_secs(10);
/// The time within which an isolated site must serve or reject a read.
const RESPONSE_TIME: Duration = Duration::from_secs(1);
/// The time within which each kind of background work must finish.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

struct Trial {
    variant: IsolationTrial,
    cluster: Arc<Cluster>,
    site: Site,
    /// A gateway in the operator's site.
    remote: Arc<Gateway>,
    operator: RemoteOperator,
}

/// Runs an isolation trial on a cluster that has just been initialized.
pub async fn run_trial(workload: &Arc<Workload>, nemesis: &Nemesis, variant: IsolationTrial) {
    let run = async {
        health::wait_until_ok(&workload.cluster, PROGRESS_TIMEOUT)
            .await
            .map_err(violation("the health of a new cluster is not OK"))?;
        let mut trial = Trial::new(workload, nemesis, variant);
        trial.fill_cache().await?;
        trial.isolate(workload).await?;
        trial.reconnect().await;
        trial.check_outcome().await?;
        wait_converged(workload).await;
        Ok::<(), String>(())
    };
    if let Err(text) = run.await {
        workload.report_violation(text);
    }
}

impl Trial {
    fn new(workload: &Arc<Workload>, nemesis: &Nemesis, variant: IsolationTrial) -> Self {
        let cluster = &workload.cluster;
        let leader_site = nemesis
            .leader_machine()
            .map(|leader| cluster.machines()[leader].site);
        let mut sites: Vec<usize> = (0..cluster.scenario.sites)
            .filter(|site| !cluster.scenario.is_witness(*site))
            .collect();
        let rotation = cluster.sim.random(|rng| rng.index(sites.len()));
        sites.rotate_left(rotation);
        sites.sort_by_key(|site| (Some(*site) == leader_site) != variant.isolates_leader);
        let isolated_site = sites[0];
        let remote_site = sites[1];
        let ledger = Arc::default();
        let start_gateway =
            |site, number| GatewayHost::new(workload, &ledger, site, number).start();
        Self {
            variant,
            cluster: Arc::clone(cluster),
            site: Site {
                cluster: Arc::clone(cluster),
                supervisor: Arc::clone(&nemesis.supervisor),
                index: isolated_site,
                gateways: [0, 1].map(|number| start_gateway(isolated_site, number)),
            },
            remote: start_gateway(remote_site, 0),
            operator: RemoteOperator {
                cluster: Arc::clone(cluster),
                machine: cluster.machines_in_site(remote_site)[0],
            },
        }
    }

    /// Stores the initial studies through another site, and waits until they are cached.
    async fn fill_cache(&self) -> Result<(), String> {
        self.cluster.sim.phase("filling the cache");
        let studies = Study::CACHED.into_iter().chain([Study::Uncached]);
        let instances: Vec<Instance> = studies.flat_map(Study::initial_instances).collect();
        for &instance in &instances {
            self.eventually("a new cluster accepts no write", async || {
                self.remote.store(instance).await
            })
            .await?;
        }
        self.wait_for_redundancy(&instances).await?;
        if self.variant.packs {
            let is_loose = |instance: &&Instance| {
                lookup(&self.cluster, **instance).is_none_or(|version| !is_member(&version.commit))
            };
            self.eventually("an instance is not packed", async || {
                match instances.iter().find(is_loose) {
                    Some(instance) => Err(instance.key()),
                    None => Ok(()),
                }
            })
            .await?;
        }
        self.local()
            .read(Study::Viewed.instance(0))
            .await
            .map_err(violation("a new cluster serves no read"))?;
        for study in Study::CACHED {
            let check_only = study == Study::Viewed;
            self.eventually("a study is not cached", async || {
                self.operator.warm(study, self.site.index, check_only).await
            })
            .await?;
        }
        Ok(())
    }

    async fn isolate(&mut self, workload: &Arc<Workload>) -> Result<(), String> {
        let sim = self.cluster.sim.clone();
        self.site.gateways.iter().for_each(Gateway::start_traffic);
        sim.wait(sim.random(|rng| rng.micros(0, 4_000_000))).await;
        sim.phase("isolation");
        let machines = self.cluster.machines_in_site(self.site.index);
        let replicas = machines
            .into_iter()
            .filter_map(|machine| self.cluster.replica(machine));
        if replicas
            .map(|replica| replica.status())
            .any(|status| status.leader == Some(status.node))
        {
            sim.hit("isolation: leader isolated");
        }
        self.site.cut_link();
        let expires_at = sim.now() + self.variant.node_config().max_duration;
        // A connected node saves its last contact only once a minute, so this power loss could
        // consume all of a short period.
        if !self.variant.outlasts_period && sim.random(|rng| rng.chance(500)) {
            sim.wait(sim.random(|rng| rng.micros(0, 4_000_000))).await;
            sim.hit("isolation: power lost before detection");
            self.site.lose_power().await;
        }
        self.check_reads_resume().await?;
        self.check_nothing_is_acknowledged().await?;
        self.eventually("the majority cannot erase", async || {
            self.operator.erase(Study::Erased).await
        })
        .await?;
        let monitor = monitor_erasure(Arc::clone(workload), self.operator.clone(), Study::Erased);
        sim.spawn(ProcessId::HARNESS, Box::pin(monitor));
        self.eventually("the majority cannot merge", async || {
            self.operator.merge_patients().await
        })
        .await?;

        sim.phase("power loss during the isolation");
        let tag = "isolation: power lost while journaling";
        self.site.lose_power_in(SiteStore::Journal, 10, tag).await;
        self.check_reads_resume().await?;
        self.check_nothing_is_acknowledged().await?;

        if self.variant.outlasts_period {
            sim.phase("end of stale reads");
            sim.wait((expires_at + RESPONSE_TIME).saturating_sub(sim.now()))
                .await;
            self.check_expired().await?;
            self.site.lose_power().await;
            sim.wait(RESUME_TIME).await;
            self.check_expired().await?;
        }
        Ok(())
    }

    /// Checks the reads of the site. Call this when the link fails or the power returns.
    async fn check_reads_resume(&self) -> Result<(), String> {
        let sim = &self.cluster.sim;
        let deadline = sim.now() + RESUME_TIME;
        sim.wait(RESUME_TIME - RESPONSE_TIME).await;
        for gateway in &self.site.gateways {
            for instance in Study::CACHED.into_iter().flat_map(Study::initial_instances) {
                gateway
                    .read(instance)
                    .await
                    .map_err(violation("a cached study is unreadable"))?;
            }
        }
        if sim.now() > deadline {
            return Err(format!(
                "reads resumed too late: by {:?}",
                sim.now() - deadline
            ));
        }
        // With some profiles, the site's own volumes have enough shards.
        let started_at = sim.now();
        if let Err(error) = self.local().read(Study::Uncached.instance(0)).await {
            let elapsed = sim.now() - started_at;
            if error.code != ErrorCode::NotAvailableLocally || elapsed > RESPONSE_TIME {
                return Err(format!(
                    "an uncached study does not fail promptly and clearly: after {elapsed:?}: {error}"
                ));
            }
            sim.hit("isolation: uncached study rejected");
        }
        Ok(())
    }

    /// Checks that the site confirms no instance, and promptly rejects a write as temporary.
    async fn check_nothing_is_acknowledged(&self) -> Result<(), String> {
        // Storage commitment depends on this kind of lookup.
        for study in [Study::Viewed, Study::Merged] {
            let key = study.instance(0).key();
            let coordinator = &self.local().coordinator;
            let result = coordinator
                .lookup(&key, None, Freshness::Linearizable)
                .await;
            if !result.is_err_and(|error| error.class != Class::NotFound) {
                return Err(format!(
                    "a linearizable lookup was served without a quorum: {key}"
                ));
            }
        }
        let sim = &self.cluster.sim;
        let started_at = sim.now();
        let result = self.local().store(Study::Merged.instance(0)).await;
        let elapsed = sim.now() - started_at;
        let is_temporary = result.as_ref().is_err_and(|error| {
            error.class == Class::Retry && error.code == ErrorCode::SiteIsolated
        });
        if !is_temporary || elapsed > RESPONSE_TIME {
            return Err(format!(
                "a write does not fail promptly with a temporary error: after {elapsed:?}: {result:?}"
            ));
        }
        Ok(())
    }

    async fn check_expired(&self) -> Result<(), String> {
        let cached = self.local().read(Study::Viewed.instance(0)).await;
        let is_expired = cached
            .as_ref()
            .is_err_and(|error| error.code == ErrorCode::IsolationExpired);
        if !is_expired {
            return Err(format!(
                "stale reads did not end with their period: {cached:?}"
            ));
        }
        self.cluster.sim.hit("isolation: stale reads expired");
        Ok(())
    }

    async fn reconnect(&mut self) {
        let sim = self.cluster.sim.clone();
        sim.phase("reconnection");
        if self.variant.link_flaps {
            self.site.flap_link().await;
        }
        self.site.restore_link();
        // Without clients, the disk operations of the stores are those of catching up.
        self.ledger().are_clients_stopped = true;
        if sim.random(|rng| rng.chance(700)) {
            self.site.lose_power_while_merging().await;
        } else {
            let tag = "isolation: power lost while updating the cache";
            self.site.lose_power_in(SiteStore::Cache, 3, tag).await;
        }
    }

    async fn check_outcome(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        cluster.sim.phase("catching up");
        self.eventually(
            "a rejected write fails after the reconnection",
            async || self.local().store(Study::Merged.instance(0)).await,
        )
        .await?;
        self.check_committed().await?;
        self.eventually("the merge misses a resent instance", async || {
            self.operator.verify_merge().await
        })
        .await?;
        self.eventually("an erasure does not complete", async || {
            self.operator.verify_erasure(Study::Erased).await
        })
        .await?;
        check_erased(cluster, Study::Erased)?;
        // Health is OK only after the journals have been merged.
        let recovery = health::check_recovery(cluster).await;
        self.eventually("the audit log differs from the accesses", async || {
            check_audit_log(cluster, &self.ledger())
        })
        .await?;
        recovery
    }

    /// Checks that another site reads the acknowledged instances that were not erased, and that
    /// they are durable.
    async fn check_committed(&self) -> Result<(), String> {
        let mut instances: Vec<Instance> = self.ledger().stored.iter().copied().collect();
        instances.retain(|instance| instance.study != Study::Erased);
        for &instance in &instances {
            self.remote
                .read(instance)
                .await
                .map_err(violation("an acknowledged instance is lost"))?;
        }
        self.wait_for_redundancy(&instances).await
    }

    async fn wait_for_redundancy(&self, instances: &[Instance]) -> Result<(), String> {
        self.eventually(
            "the volumes do not meet the durability target",
            async || check_redundancy(&self.cluster, instances),
        )
        .await
    }

    /// Repeats `attempt` until it succeeds. After [`PROGRESS_TIMEOUT`], returns the violation `kind`.
    async fn eventually<T, E: Display>(
        &self,
        kind: &'static str,
        attempt: impl AsyncFn() -> Result<T, E>,
    ) -> Result<T, String> {
        let sim = &self.cluster.sim;
        let deadline = sim.now() + PROGRESS_TIMEOUT;
        loop {
            let result = attempt().await;
            if result.is_ok() || sim.now() >= deadline {
                return result.map_err(violation(kind));
            }
            sim.wait(POLL_INTERVAL).await;
        }
    }

    fn local(&self) -> &Gateway {
        &self.site.gateways[0]
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.remote.ledger()
    }
}

/// Inspects the disks as soon as the cluster reports that the erasure of `study` is complete.
async fn monitor_erasure(workload: Arc<Workload>, operator: RemoteOperator, study: Study) {
    while operator.verify_erasure(study).await.is_err() {
        workload.cluster.sim.wait(POLL_INTERVAL).await;
    }
    if let Err(text) = check_erased(&workload.cluster, study) {
        workload.report_violation(text);
    }
}

fn check_erased(cluster: &Cluster, study: Study) -> Result<(), String> {
    let mut instances = study.initial_instances();
    if let Some(instance) = instances.find(|instance| lookup(cluster, *instance).is_some()) {
        return Err(format!("an erased study has returned: {instance:?}"));
    }
    match find_remains(cluster, study) {
        Some(place) => Err(format!(
            "an erasure is reported as complete too early: {place} has {study:?}"
        )),
        None => Ok(()),
    }
}

fn violation<E: Display>(kind: &'static str) -> impl FnOnce(E) -> String {
    move |cause| format!("{kind}: {cause}")
}
