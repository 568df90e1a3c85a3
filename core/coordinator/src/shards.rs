//! Whole shards for those who rebuild or move them.
//!
//! **Invariants.** Every header returned leads to the `shard_root` in the record given. Bytes hold memory of this coordinator until the
//! last reference to them is dropped. The record is believed as it is: who holds it looks it up again.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ShardIndex, StripeIndex, VolumeId},
    shard::ShardHeader,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{
    cluster::Cluster,
    fetch::{Goal, Proof, Question, gather},
    memory::ReadHold,
};

/// Bytes with the memory they hold.
struct Held {
    data: Bytes,
    _hold: Arc<ReadHold>,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

fn held(data: Bytes, hold: &Arc<ReadHold>) -> Bytes {
    Bytes::from_owner(Held { data, _hold: hold.clone() })
}

fn check_stripe(sealed: &CommittedVersion, stripe: StripeIndex) -> Result<(), RequestError> {
    if (stripe.0 as usize) < sealed.commit.stripes.len() {
        return Ok(());
    }
    Err(RequestError::new(Class::Bug, ErrorCode::Internal, format!("{} has no stripe {stripe}", sealed.commit.key)))
}

/// Reads any `k` entire shards of a stripe without hashing their data.
pub(crate) async fn read_unproven_shards(
    cluster: &Arc<Cluster>,
    sealed: &CommittedVersion,
    stripe: StripeIndex,
    exclude: &BTreeSet<ShardIndex>,
) -> Result<Vec<(ShardHeader, Bytes)>, RequestError> {
    check_stripe(sealed, stripe)?;
    let code = sealed.commit.code;
    let shard_bytes = code.shard_bytes(sealed.commit.stripes[stripe.0 as usize].stripe_bytes);
    let (data, parity) = (code.data() as u64, (code.total() - code.data()) as u64);
    let hold = cluster.read_memory(shard_bytes * (data + parity.min(data))).await?;
    let (content, work) = hold.split_at(shard_bytes * data);
    let (content, work) = (Arc::new(content), Arc::new(work));
    let (data, columns) = ((0..code.data_u8()).collect(), 0..shard_bytes);
    let goal = Goal { sealed, stripe, data, columns, proof: Proof::Caller, exclude, work };
    let layout = cluster.layout().await?;
    let parts = gather(cluster, &layout, &goal).await.map_err(|unread| unread.fault)?;
    Ok(parts.into_iter().map(|part| (part.header, held(part.data, &content))).collect())
}

/// Reads and verifies one entire shard from a specific volume.
pub(crate) async fn read_shard(
    cluster: &Arc<Cluster>,
    sealed: &CommittedVersion,
    stripe: StripeIndex,
    shard: ShardIndex,
    volume: VolumeId,
) -> Result<(ShardHeader, Bytes), RequestError> {
    check_stripe(sealed, stripe)?;
    let question = Question::whole(sealed, stripe, shard, volume);
    let hold = Arc::new(cluster.read_memory(question.columns.end).await?);
    let mut layout = cluster.layout().await?;
    if layout.node_of(volume).is_none() {
        layout = cluster.refresh_layout().await?;
    }
    let (header, data) = question.ask(cluster, &layout).await?;
    Ok((header, held(data, &hold)))
}
