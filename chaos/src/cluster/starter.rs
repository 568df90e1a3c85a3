//! Starts a machine's Raft replica on its simulated stores.
//!
//! The replica uses the production options, except for shorter timeouts and the values that the
//! scenario selects.

use std::{sync::Arc, time::Duration};

use pacsvault_consensus::{Replica, history::History};
use pacsvault_model::ids::NodeId;
use pacsvault_ports::{
    BoxFuture,
    env::SharedEnv,
    kv::Kv,
    peer::{Class, ErrorCode, Peer, RequestError},
};
use pacsvault_service::{MemberIdentity, ReplicaStarter};
use pacsvault_simdisk::kv::SimKvMedia;

use super::{log_history::LogHistory, power_loss::PowerLossCountdown, wrappers::FaultyKv};
use crate::{
    runtime::SimRuntime,
    scenario::{PlantedBug, Scenario},
};

/// The dependencies of a machine's replica.
pub(super) struct SimReplicaStarter {
    pub(super) member: MemberIdentity,
    pub(super) env: SharedEnv,
    pub(super) log_env: SharedEnv,
    pub(super) peer: Arc<dyn Peer>,
    pub(super) log: SimKvMedia,
    pub(super) state: SimKvMedia,
    pub(super) history: Option<Arc<History>>,
    pub(super) power_loss: Arc<PowerLossCountdown>,
    pub(super) log_history: Arc<LogHistory>,
    pub(super) scenario: Scenario,
}

impl ReplicaStarter for SimReplicaStarter {
    fn start(&self, node: NodeId) -> BoxFuture<'static, Result<Arc<dyn Replica>, RequestError>> {
        let skip_sync = self.scenario.bug == Some(PlantedBug::LogAcksBeforeSync);
        let wrap_store = |inner: Arc<dyn Kv>, skip_sync, log_history| {
            let power_loss = Arc::clone(&self.power_loss);
            Arc::new(FaultyKv {
                inner,
                power_loss,
                skip_sync,
                log_history,
            }) as Arc<dyn Kv>
        };
        let log = wrap_store(
            self.log.open(),
            skip_sync,
            Some(Arc::clone(&self.log_history)),
        );
        let state = wrap_store(self.state.open(), false, None);
        let member = &self.member;
        let mut options = pacsvault_consensus::Options::new(
            node,
            member.cluster,
            member.incarnation,
            member.name.clone(),
            member.site.clone(),
            member.address.clone(),
        );
        options.history.clone_from(&self.history);
        options.snapshot_every = self.scenario.snapshot_interval_entries;
        options.log_keep = self.scenario.retained_log_entries;
        options.deadline = Duration::from_secs(4);
        options.config_override = Some(Arc::new(self.scenario.cluster_config()));
        options.leader_settle = Duration::from_secs(2);
        let tuning = &self.scenario.tuning;
        options.payload_entries_max = tuning.payload_entries_max;
        options.snapshot_chunk_bytes = tuning.snapshot_chunk_bytes;
        options.cache_bytes_max = tuning.cache_bytes_max;
        options.linger = Duration::from_micros(tuning.linger_micros);
        options.compare_every = Duration::from_millis(tuning.digest_interval_millis);
        let env = self.env.clone();
        let log_env = self.log_env.clone();
        let peer = Arc::clone(&self.peer);
        Box::pin(async move {
            let result = pacsvault_consensus::start_with_log_env::<SimRuntime>(
                options, env, log_env, peer, log, state,
            )
            .await;
            let replica = result.map_err(|error| {
                RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string())
            })?;
            Ok(Arc::new(replica) as Arc<dyn Replica>)
        })
    }
}
