//! Verifies that a stripe is fully redundant, without relying on the catalog's word.
//!
//! The catalog only says where to look. The number of shards and their Merkle root come from this
//! node's own copy, and each node reads its shard from the disk. A forged relocation therefore
//! cannot end the recovery window of the copy that it has displaced.

use std::time::Duration;

use futures::future::join_all;
use pacsvault_model::{
    ids::{ShardIndex, VolumeId},
    layout::Layout,
    merkle::root_from_path,
    shard::ShardId,
};
use pacsvault_ports::peer::{Peer, PeerExt, ShardVerification, Target, VerifyShards};
use pacsvault_volume::ShardVolume;

const VERIFY_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether each volume of `placement` has its shard of the stripe to which `copy` belongs.
/// `copy` is a stale copy on `volume`.
pub(crate) async fn is_fully_redundant(
    peer: &dyn Peer,
    layout: &Layout,
    volume: &dyn ShardVolume,
    copy: ShardId,
    placement: &[VolumeId],
) -> bool {
    let Ok(header) = volume.header(copy).await else {
        return false;
    };
    let total = header.code.total();
    let root = root_from_path(header.digest, copy.shard, total, &header.merkle_path);
    let verify = async |(index, volume): (u8, VolumeId)| {
        let node = layout.node_of(volume)?;
        let target = Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        };
        let shard = ShardIndex(index);
        let shards = vec![ShardId { shard, ..copy }];
        let request = VerifyShards { volume, shards };
        let results = peer.invoke(&target, request, VERIFY_TIMEOUT).await.ok()?;
        matches!(results[..], [ShardVerification::Valid(found)] if Some(found) == root)
            .then_some(())
    };
    let results = join_all((0..=u8::MAX).zip(placement.iter().copied()).map(verify)).await;
    results.len() == total && results.iter().all(Option::is_some)
}
