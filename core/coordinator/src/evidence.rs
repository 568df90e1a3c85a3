//! Checks a stored version on its volumes before the cluster confirms its storage to a sender.
//!
//! The catalog records that a shard was durable when it was written, and a scrub can take weeks to
//! notice that this is no longer true. Each volume therefore verifies the chunks that hold the
//! version. No shard data crosses the network.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_model::{
    catalog::{CommittedVersion, Section},
    health::persisted_shards,
    interleave,
    layout::Layout,
    shard::ShardId,
};
use pacsvault_ports::peer::{CheckShard, ErrorCode, GetShard, PeerExt, RequestError};

use crate::{cluster::Cluster, cluster_state::rpc_target};

/// A version whose shards have just been checked.
#[derive(Debug, Clone)]
pub struct CheckedVersion {
    /// The record, with the durability that the confirmed shards provide.
    pub version: CommittedVersion,
    /// Whether a volume has contradicted the record. Either its shard is damaged, which its node
    /// then reports to the catalog, or the record is outdated.
    pub is_contradicted: bool,
    /// Whether every volume that is in service has confirmed its shards.
    pub is_complete: bool,
}

#[derive(PartialEq)]
enum Finding {
    Confirmed,
    Unreachable,
    Contradicted,
}

pub(crate) async fn check_stored(
    cluster: &Arc<Cluster>,
    mut version: CommittedVersion,
) -> Result<CheckedVersion, RequestError> {
    let layout = cluster.recent_layout().await?;
    let mut is_contradicted = false;
    let mut is_complete = true;
    let mut may_relay = true;
    let code = version.commit.code;
    for Section { stripe, stored, .. } in version.commit.extent_sections() {
        let columns = interleave::columns(code, &stored);
        let write_id = version.commit.write_id;
        let record = &mut version.commit.stripes[stripe.0 as usize];
        let shards = persisted_shards(&record.placement, record.persisted);
        let check_all = |relay| {
            join_all(shards.iter().map(|placed| {
                let range = GetShard {
                    volume: placed.volume,
                    id: ShardId {
                        write_id,
                        stripe,
                        shard: placed.shard,
                    },
                    offset_bytes: columns.start,
                    len_bytes: columns.end - columns.start,
                    background: false,
                    relay,
                    permit: Bytes::new(),
                };
                check_shard(cluster, &layout, range)
            }))
        };
        let is_readable = |findings: &[Finding]| {
            findings
                .iter()
                .filter(|finding| **finding == Finding::Confirmed)
                .count()
                >= code.data()
        };
        let mut findings = check_all(false).await;
        // The shards may be behind a cut link. If they are not, each attempt costs a timeout.
        if may_relay && !is_readable(&findings) {
            for (finding, relayed) in findings.iter_mut().zip(check_all(true).await) {
                if *finding == Finding::Unreachable {
                    *finding = relayed;
                }
            }
            may_relay = is_readable(&findings);
        }
        for (placed, finding) in shards.iter().zip(findings) {
            is_contradicted |= matches!(finding, Finding::Contradicted);
            if !matches!(finding, Finding::Confirmed) {
                is_complete &= !layout.is_available(placed.volume);
                record.persisted &= !(1 << placed.shard.0);
            }
        }
    }
    Ok(CheckedVersion {
        version: version.with_current_durability(&layout),
        is_contradicted,
        is_complete,
    })
}

async fn check_shard(cluster: &Cluster, layout: &Layout, range: GetShard) -> Finding {
    let volume = range.volume;
    let is_relayed = range.relay;
    let node = if is_relayed {
        cluster.choose_relay(layout, range.id.shard, volume)
    } else {
        // An unresponsive node would cost a timeout for every stripe.
        layout
            .node_of(volume)
            .filter(|node| !cluster.links.is_down(node.id))
    };
    let node = node.filter(|_| layout.is_available(volume));
    let Some(target) = node.map(rpc_target) else {
        return Finding::Unreachable;
    };
    let deadline = cluster.options.shard_deadline;
    let Err(error) = cluster
        .peer
        .invoke(&target, CheckShard(range), deadline)
        .await
    else {
        return Finding::Confirmed;
    };
    if !is_relayed {
        cluster.record_shard_failure(layout, volume, &error);
    }
    // An I/O error says nothing about the shard, and may end like any other outage.
    if matches!(
        error.code,
        ErrorCode::ShardCorrupt | ErrorCode::ShardNotFound | ErrorCode::ObjectStoreMissing
    ) {
        Finding::Contradicted
    } else {
        Finding::Unreachable
    }
}
