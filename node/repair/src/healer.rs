//! Assembles and starts the repair components of one node.
//!
//! The simulator replays a run from its seed, so the order in which [`Healer::run`] polls the components determines
//! the outcome of a seed.

use std::sync::Arc;

use pacsvault_consensus::Replica;
use pacsvault_keys::Keys;
use pacsvault_model::ids::{Incarnation, NodeName, SiteName};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Peer, Target},
};

use crate::{
    failure_detector::FailureDetector,
    forecast::Forecaster,
    health::HealthReporter,
    heartbeat::{HeartbeatSender, Served},
    leadership::Leadership,
    lease::LeaseManager,
    pending_commits::CommitResolver,
    rewrite::RewriteService,
    scheduler::Scheduler,
    worker::Worker,
};

/// The dependencies of a [`Healer`].
#[derive(Clone)]
pub struct Parts {
    /// Clock, randomness, tasks.
    pub env: SharedEnv,
    /// Reaches other nodes, and this one without a detour.
    pub peer: Arc<dyn Peer>,
    /// The catalog and the log.
    pub replica: Arc<dyn Replica>,
    /// This node's volumes.
    pub served: Arc<dyn Served>,
    /// Its name.
    pub name: NodeName,
    /// `host:port` that it is dialled at.
    pub address: String,
    /// Where other nodes may be, while there is no layout to tell.
    pub seeds: Vec<Target>,
    /// Its site.
    pub site: SiteName,
    /// This life of its data.
    pub incarnation: Incarnation,
    /// Timings and limits.
    pub pace: Pace,
    /// Only to compress and expand what changes its tier. All else needs none.
    pub keys: Arc<Keys>,
}

/// The repair components of one node.
pub struct Healer {
    worker: Arc<Worker>,
    heartbeats: Arc<HeartbeatSender>,
    failure_detector: Arc<FailureDetector>,
    scheduler: Arc<Scheduler>,
    rewrites: Arc<RewriteService>,
    commit_resolver: CommitResolver,
    leases: Arc<LeaseManager>,
    health: HealthReporter,
    forecaster: Forecaster,
}

impl Healer {
    /// Creates the components without starting them.
    pub fn new(parts: Parts) -> Arc<Self> {
        let Parts { env, peer, replica, served, name, address, seeds, site, incarnation, pace, keys } = parts;
        let own = Target { address, name: Some(name) };
        let worker =
            Arc::new(Worker::new(env.clone(), peer.clone(), replica.clone(), own, site, pace.repair_rate, keys));
        let leadership = Arc::new(Leadership::new(env.clone(), replica.clone(), pace.clone()));
        let failure_detector =
            Arc::new(FailureDetector::new(env.clone(), replica.clone(), pace.clone(), leadership.clone()));
        let heartbeats = Arc::new(HeartbeatSender {
            env: env.clone(),
            peer: peer.clone(),
            replica: replica.clone(),
            pace: pace.clone(),
            served,
            worker: worker.clone(),
            detector: failure_detector.clone(),
            seeds,
            incarnation,
            began: env.wall(),
        });
        let leases =
            Arc::new(LeaseManager::new(env.clone(), peer.clone(), replica.clone(), pace.clone(), leadership.clone()));
        let scheduler = Arc::new(Scheduler::new(
            env.clone(),
            peer.clone(),
            replica.clone(),
            pace.clone(),
            leadership.clone(),
            leases.clone(),
        ));
        let rewrites =
            Arc::new(RewriteService::new(env.clone(), replica.clone(), pace, leadership.clone(), worker.clone()));
        let commit_resolver = CommitResolver::new(env.clone(), peer.clone(), replica.clone());
        let health = HealthReporter::new(
            env.clone(),
            peer.clone(),
            replica.clone(),
            leadership.clone(),
            leases.clone(),
            rewrites.clone(),
        );
        let forecaster = Forecaster::new(env, peer, replica, leadership);
        Arc::new(Self {
            worker,
            heartbeats,
            failure_detector,
            scheduler,
            rewrites,
            commit_resolver,
            leases,
            health,
            forecaster,
        })
    }

    /// Runs all background loops until the node stops.
    pub async fn run(self: Arc<Self>) {
        futures::join!(
            self.heartbeats.clone().run(),
            self.failure_detector.run(),
            self.rewrites.run(),
            self.commit_resolver.run(),
            self.scheduler.clone().run(),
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

    /// Returns the component that serves what-if analyses and drain plans.
    pub fn forecaster(&self) -> &Forecaster {
        &self.forecaster
    }
}
