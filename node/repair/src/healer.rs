//! Assembles and starts the repair components of one node.
//!
//! The simulator replays a run from its seed, so changing the order in which [`Healer::run`] polls
//! the components changes the run that a given seed produces.

use std::sync::Arc;

use pacsvault_consensus::Replica;
use pacsvault_model::ids::{Incarnation, NodeName, SiteName};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Peer, Target},
    task,
};

use crate::{
    capacity::CapacityMonitor,
    failure_detector::FailureDetector,
    forecast::Forecaster,
    health::HealthReporter,
    heartbeat::{HeartbeatSender, VolumeStatusSource},
    leadership::Leadership,
    lease::LeaseManager,
    pack_recovery::PackRecovery,
    scheduler::Scheduler,
    worker::Worker,
};

/// The dependencies of a [`Healer`].
#[derive(Clone)]
pub struct HealerParts {
    pub env: SharedEnv,
    /// Sends requests to any node. Requests to this node bypass the network.
    pub peer: Arc<dyn Peer>,
    /// The local replica of the catalog and the Raft log.
    pub replica: Arc<dyn Replica>,
    pub volume_status: Arc<dyn VolumeStatusSource>,
    pub name: NodeName,
    /// The `host:port` at which other nodes reach this node.
    pub address: String,
    /// The addresses to which heartbeats are sent until this node has received the layout.
    pub seeds: Vec<Target>,
    pub site: SiteName,
    /// The incarnation of this node's data directory.
    pub incarnation: Incarnation,
}

/// The repair components of one node.
pub struct Healer {
    worker: Arc<Worker>,
    heartbeats: Arc<HeartbeatSender>,
    failure_detector: Arc<FailureDetector>,
    scheduler: Arc<Scheduler>,
    pack_recovery: PackRecovery,
    leases: Arc<LeaseManager>,
    health: HealthReporter,
    forecaster: Forecaster,
    capacity: Arc<CapacityMonitor>,
}

impl Healer {
    /// Creates the components without starting them.
    pub fn new(parts: HealerParts) -> Arc<Self> {
        let HealerParts {
            env,
            peer,
            replica,
            volume_status,
            name,
            address,
            seeds,
            site,
            incarnation,
        } = parts;
        let own_target = Target {
            address,
            name: Some(name),
        };
        let worker = Arc::new(Worker::new(
            env.clone(),
            peer.clone(),
            replica.clone(),
            own_target,
            site,
        ));
        let leadership = Arc::new(Leadership::new(env.clone(), replica.clone()));
        let failure_detector = Arc::new(FailureDetector::new(
            env.clone(),
            replica.clone(),
            leadership.clone(),
        ));
        let heartbeats = Arc::new(HeartbeatSender {
            env: env.clone(),
            peer: peer.clone(),
            replica: replica.clone(),
            volume_status,
            worker: worker.clone(),
            detector: failure_detector.clone(),
            seeds,
            incarnation,
            started_at: env.wall(),
        });
        let leases = Arc::new(LeaseManager::new(
            env.clone(),
            peer.clone(),
            replica.clone(),
            leadership.clone(),
        ));
        let scheduler = Arc::new(Scheduler::new(
            env.clone(),
            peer.clone(),
            replica.clone(),
            leadership.clone(),
            leases.clone(),
        ));
        let pack_recovery = PackRecovery::new(env.clone(), peer.clone(), replica.clone());
        let capacity = Arc::new(CapacityMonitor::new(
            env.clone(),
            peer.clone(),
            replica.clone(),
            leadership.clone(),
        ));
        let health = HealthReporter::new(
            env.clone(),
            peer.clone(),
            replica.clone(),
            leadership.clone(),
            leases.clone(),
            capacity.clone(),
        );
        let forecaster = Forecaster::new(env, peer, replica, leadership);
        Arc::new(Self {
            worker,
            heartbeats,
            failure_detector,
            scheduler,
            pack_recovery,
            leases,
            health,
            forecaster,
            capacity,
        })
    }

    /// Runs all background loops until the node stops.
    pub async fn run(self: Arc<Self>) {
        futures::join!(
            task::service("heartbeats", self.heartbeats.clone().run()),
            task::service("failure detection", self.failure_detector.run()),
            task::service("pack recovery", self.pack_recovery.run()),
            task::service("repair", self.scheduler.clone().run()),
            task::service("capacity", self.capacity.run()),
        );
    }

    /// Returns the component that executes repair tasks and limits the rate of background work.
    pub fn worker(&self) -> &Worker {
        &self.worker
    }

    /// Returns the component that receives heartbeats.
    pub fn failure_detector(&self) -> &FailureDetector {
        &self.failure_detector
    }

    /// Returns the component that decides whether a node may be stopped.
    pub fn leases(&self) -> &LeaseManager {
        &self.leases
    }

    /// Returns the component that reports cluster health.
    pub fn health(&self) -> &HealthReporter {
        &self.health
    }

    /// Returns the component that reports the usable space.
    pub fn capacity(&self) -> &CapacityMonitor {
        &self.capacity
    }

    /// Returns the component that serves what-if analyses and drain plans.
    pub fn forecaster(&self) -> &Forecaster {
        &self.forecaster
    }
}
