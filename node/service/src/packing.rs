//! Connects the packing service to the replica and the repair components of this node.

use std::sync::Arc;

use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::View,
    config::PackingConfig,
    ids::{NodeId, Term, WallMillis},
    layout::Layout,
};
use pacsvault_packer::{ClusterConditions, Host};
use pacsvault_ports::{
    BoxFuture,
    peer::{Freshness, RequestError},
};
use pacsvault_repair::Healer;

use crate::queries::wait_for_staged_commits;

pub(crate) struct PackingHost {
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) healer: Arc<Healer>,
}

impl Host for PackingHost {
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

    fn conditions(&self) -> BoxFuture<'_, Option<ClusterConditions>> {
        Box::pin(async move {
            let evidence = self.healer.health().data_evidence()?;
            // Data that repair cannot restore must not block packing indefinitely.
            let is_repairing = evidence.below_target?.stripes > 0
                && self
                    .healer
                    .health()
                    .report_local()
                    .await
                    .ok()?
                    .rate_bytes_per_s
                    > 0;
            let profiles = evidence.capacity?.profiles.into_iter();
            Some(ClusterConditions {
                is_repairing,
                usable_bytes: profiles
                    .map(|capacity| (capacity.profile, capacity.usable_bytes))
                    .collect(),
            })
        })
    }
}
