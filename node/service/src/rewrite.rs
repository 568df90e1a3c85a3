//! Connects the rewrite engine to the replica and the repair components of this node.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, View},
    config::PackingConfig,
    ids::{NodeId, Term, WallMillis},
    layout::Layout,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Freshness, RequestError},
};
use pacsvault_repair::Healer;
use pacsvault_rewrite::Host;

use crate::queries::wait_for_staged_commits;

pub(crate) struct RewriteHost {
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) healer: Arc<Healer>,
}

impl Host for RewriteHost {
    fn config(&self) -> PackingConfig {
        self.replica.config().packing.clone()
    }

    fn leader(&self) -> Option<(NodeId, Term)> {
        let status = self.replica.status();
        let leader = status.current_leader().filter(|_| status.fatal.is_none())?;
        Some((leader, status.term))
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        self.replica.layout()
    }

    fn view(&self) -> Arc<dyn View> {
        self.replica.view()
    }

    fn catalog_time(&self) -> WallMillis {
        self.replica.catalog_time()
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move { self.replica.wait(Freshness::Linearizable).await.map(drop) })
    }

    fn wait_for_acknowledged_writes(&self) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            wait_for_staged_commits(self.replica.as_ref(), Freshness::Linearizable, |_| true)
                .await
                .map(drop)
        })
    }

    fn propose_as_leader(&self, commands: Vec<Command>) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move { self.replica.propose_own_local(commands).await.map(drop) })
    }

    fn is_repairing(&self) -> bool {
        self.healer.worker().task_count() > 0
    }

    fn usable_bytes(&self) -> Option<BTreeMap<String, u64>> {
        let profiles = self
            .healer
            .health()
            .data_evidence()?
            .capacity?
            .profiles
            .into_iter();
        Some(
            profiles
                .map(|capacity| (capacity.profile, capacity.usable_bytes))
                .collect(),
        )
    }
}
