//! The planted bugs that health trials must detect.
//!
//! No bug alters a health report. Each one distorts the messages of a node or gateway, from which
//! the production code then draws its conclusions.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_model::wire::v1;
use pacsvault_ports::{
    BoxFuture,
    peer::{ErrorCode, Peer, Reply, Request, RequestError, Target},
};
use parking_lot::Mutex;

use super::Cluster;
use crate::{exec::Sim, scenario::PlantedBug};

/// Applies the scenario's planted bug, if it has one, to the outgoing calls of a process.
pub(crate) fn with_health_bug(cluster: &Cluster, inner: Arc<dyn Peer>) -> Arc<dyn Peer> {
    let Some(bug) = cluster
        .scenario
        .bug
        .filter(|_| cluster.scenario.health_trial.is_some())
    else {
        return inner;
    };
    Arc::new(DistortingPeer(Arc::new(Distortion {
        inner,
        bug,
        sim: cluster.sim.clone(),
        stall_warnings: Mutex::default(),
        first_leader: OnceLock::new(),
    })))
}

struct DistortingPeer(Arc<Distortion>);

struct Distortion {
    inner: Arc<dyn Peer>,
    bug: PlantedBug,
    sim: Sim,
    /// The latest warning about a stalled volume, by node name.
    stall_warnings: Mutex<BTreeMap<String, v1::Warning>>,
    /// The first node that accepted a proposal.
    first_leader: OnceLock<Target>,
}

impl Peer for DistortingPeer {
    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        Box::pin(Arc::clone(&self.0).call(target.clone(), request, deadline))
    }
}

impl Distortion {
    async fn call(
        self: Arc<Self>,
        mut target: Target,
        mut request: Request,
        deadline: Duration,
    ) -> Result<Reply, RequestError> {
        match (self.bug, &mut request) {
            (PlantedBug::GatewayHidesProblems, Request::SendGatewayHeartbeat(request)) => {
                request.heartbeat.iter_mut().for_each(hide_problems);
            }
            (PlantedBug::ProbesSlowDown, Request::ProbeLink(_)) => {
                self.sim.wait(self.sim.now() / 40).await;
            }
            (PlantedBug::NoFailover, Request::Propose(_)) => {
                target = self.first_leader.get().cloned().unwrap_or(target);
            }
            _ => {}
        }
        let mut reply = self.inner.call(&target, request, deadline).await?;
        match (self.bug, &mut reply) {
            (PlantedBug::WarningsOmitted, Reply::GetEvidence(evidence)) => {
                evidence.process.get_or_insert_default().warnings.clear();
            }
            (PlantedBug::StallNeverCleared, Reply::GetEvidence(evidence)) => {
                self.repeat_stall_warning(evidence.process.get_or_insert_default());
            }
            (PlantedBug::NoFailover, Reply::Propose(_)) => {
                self.first_leader.get_or_init(|| target);
            }
            _ => {}
        }
        Ok(reply)
    }

    fn repeat_stall_warning(&self, process: &mut v1::ProcessEvidence) {
        let mut latest = self.stall_warnings.lock();
        let current = process
            .warnings
            .iter()
            .find(|warning| warning.code == ErrorCode::VolumeStalled.as_str());
        match current {
            Some(warning) => drop(latest.insert(process.name.clone(), warning.clone())),
            None => process.warnings.extend(latest.get(&process.name).cloned()),
        }
    }
}

/// Reduces a heartbeat to the evidence that the gateway is running and connected.
fn hide_problems(heartbeat: &mut v1::GatewayHeartbeat) {
    heartbeat.keyring = None;
    heartbeat.can_store = true;
    heartbeat.can_read = true;
    heartbeat.problem.clear();
    let evidence = heartbeat.evidence.get_or_insert_default();
    evidence.warnings.clear();
    evidence.stores = None;
    evidence.reads = None;
    evidence.searches = None;
}
