//! Checks that an isolated site can read content, before a response promises it.

use std::{collections::BTreeSet, sync::Arc};

use futures::{TryStreamExt, stream::FuturesUnordered};
use pacsvault_model::{catalog::CommittedVersion, ids::StripeIndex, limits::CHUNK_BYTES};
use pacsvault_ports::peer::RequestError;

use crate::{
    cluster::Cluster,
    coordinator::Coordinator,
    fetch::{FetchPlan, Verification, fetch_shards},
};

/// The maximum number of stripes that one check probes concurrently.
const CONCURRENT_PROBES_MAX: usize = 16;

/// Checks that enough shards of all `versions` are reachable. Does nothing unless the site is
/// isolated.
///
/// # Errors
///
/// Returns `PV-NOT-AVAILABLE-LOCALLY` if any part of any version cannot be read.
pub async fn check_available(
    coordinator: &Coordinator,
    versions: &[CommittedVersion],
) -> Result<(), RequestError> {
    if coordinator.isolation().current().is_none() {
        return Ok(());
    }
    let cluster = &coordinator.committer.cluster;
    // The members of a pack share its stripes.
    let mut probed = BTreeSet::new();
    let mut probes = FuturesUnordered::new();
    for version in versions {
        for stripe in content_stripes(version) {
            if probed.insert((version.commit.write_id, stripe)) {
                probes.push(probe(cluster, version, stripe));
            }
            if probes.len() == CONCURRENT_PROBES_MAX {
                probes.try_next().await?;
            }
        }
    }
    while probes.try_next().await?.is_some() {}
    Ok(())
}

fn content_stripes(version: &CommittedVersion) -> Vec<StripeIndex> {
    let count = version.commit.content_stripes().len();
    let required = version.commit.required_stripes().map(|(index, _)| index);
    required
        .filter(|index| (index.0 as usize) < count)
        .collect()
}

/// Reads the first byte of `k` shards of a stripe.
async fn probe(
    cluster: &Arc<Cluster>,
    committed: &CommittedVersion,
    stripe: StripeIndex,
) -> Result<(), RequestError> {
    let id = (committed.commit.write_id, stripe);
    if cluster
        .state()
        .probed_stripes
        .contains(id, cluster.env.now())
    {
        return Ok(());
    }
    let layout = cluster.layout().await?;
    let working_memory = cluster.reserve_read_memory(CHUNK_BYTES as u64).await?;
    let plan = FetchPlan {
        committed,
        stripe,

        columns: 0..1,
        verification: Verification::Deferred,
        exclude: &BTreeSet::new(),
        working_memory: Arc::new(working_memory),
    };
    match fetch_shards(cluster, &layout, &plan).await {
        Ok(_) => {
            cluster.state().probed_stripes.insert(id, cluster.env.now());
            Ok(())
        }
        Err(failure) => Err(cluster.catalog.isolation.explain_read_error(failure.error)),
    }
}
