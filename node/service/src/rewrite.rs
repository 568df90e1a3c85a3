//! Connects the rewrite engine to the replica and the repair components of this node.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, View},
    config::PackingConfig,
    ids::{NodeId, Term, WallMillis},
    layout::Layout,
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Freshness, RequestError},
};
use pacsvault_repair::Healer;
use pacsvault_rewrite::Host;

/// Rewrites pause when a profile has less than this share of its space left, which is before nodes
/// reclaim young shards.
const LOW_SPACE_PERCENT: u64 = 15;
/// They continue while the recovery window uses at most this share, because waiting would not help.
const RETAINED_PERCENT_MAX: u64 = 1;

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
            self.catch_up().await?;
            self.replica.seal_packs(|_| true).await
        })
    }

    fn propose_as_leader(&self, commands: Vec<Command>) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move { self.replica.propose_own_local(commands).await.map(drop) })
    }

    fn is_repairing(&self) -> bool {
        self.healer.worker().task_count() > 0
    }

    fn usable_bytes(&self) -> Option<BTreeMap<String, u64>> {
        let report = self.healer.health().data_evidence()?.capacity?;
        let retained_bytes = report.usage.unwrap_or_default().retained_bytes;
        let profiles = report.profiles.iter().map(|capacity| {
            (
                capacity.profile.clone(),
                rewritable_bytes(capacity, retained_bytes),
            )
        });
        Some(profiles.collect())
    }
}

fn rewritable_bytes(capacity: &v1::ProfileCapacity, retained_bytes: u64) -> u64 {
    let percent_bytes = capacity.total_bytes / 100;
    let is_paused = capacity.usable_bytes < percent_bytes * LOW_SPACE_PERCENT
        && retained_bytes > percent_bytes * RETAINED_PERCENT_MAX;
    if is_paused { 0 } else { capacity.usable_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_pause_while_the_window_uses_scarce_space() {
        for (usable_bytes, retained_bytes, expected) in
            [(150, 500, 150), (149, 11, 0), (149, 10, 149)]
        {
            let capacity = v1::ProfileCapacity {
                usable_bytes,
                total_bytes: 1_000,
                ..Default::default()
            };
            assert_eq!(rewritable_bytes(&capacity, retained_bytes), expected);
        }
    }
}
