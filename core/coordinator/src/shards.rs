//! Reads entire shards for repair and relocation.
//!
//! # Invariants
//!
//! - Every returned header has been verified against the `shard_root` in the given record.
//! - Returned bytes count against the coordinator's memory budget until the last reference to them
//!   is dropped.
//! - The record is used as given. The caller is responsible for looking it up again if it is stale.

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
    fetch::{FetchPlan, ShardRead, Verification, fetch_by_chunk, fetch_shards},
    memory::ReadReservation,
};

/// A buffer that keeps its memory reservation alive.
struct ReservedBytes {
    data: Bytes,
    _reservation: Arc<ReadReservation>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

fn with_reservation(data: Bytes, reservation: &Arc<ReadReservation>) -> Bytes {
    Bytes::from_owner(ReservedBytes {
        data,
        _reservation: reservation.clone(),
    })
}

fn check_stripe(committed: &CommittedVersion, stripe: StripeIndex) -> Result<(), RequestError> {
    if (stripe.0 as usize) < committed.commit.stripes.len() {
        return Ok(());
    }
    Err(RequestError::new(
        Class::Bug,
        ErrorCode::Internal,
        format!("{} has no stripe {stripe}", committed.commit.key),
    ))
}

/// Plans a fetch of `k` entire shards, and reserves the memory for them.
async fn plan_full_fetch<'a>(
    cluster: &Cluster,
    committed: &'a CommittedVersion,
    stripe: StripeIndex,
    exclude: &'a BTreeSet<ShardIndex>,
) -> Result<(FetchPlan<'a>, Arc<ReadReservation>), RequestError> {
    check_stripe(committed, stripe)?;
    let code = committed.commit.code;
    let shard_bytes = code.shard_bytes(committed.commit.stripes[stripe.0 as usize].stripe_bytes);
    let data_count = code.data() as u64;
    let parity_count = (code.total() - code.data()) as u64;
    let reservation = cluster
        .reserve_read_memory(shard_bytes * (data_count + parity_count.min(data_count)))
        .await?;
    let (content, working_memory) = reservation.split_at(shard_bytes * data_count);
    let content = Arc::new(content);
    let working_memory = Arc::new(working_memory);
    let plan = FetchPlan {
        committed,
        stripe,

        columns: 0..shard_bytes,
        verification: Verification::Deferred,
        exclude,
        working_memory,
    };
    Ok((plan, content))
}

/// Decodes the data shards of a stripe chunk by chunk, without hashing them.
pub(crate) async fn salvage_data_shards(
    cluster: &Arc<Cluster>,
    committed: &CommittedVersion,
    stripe: StripeIndex,
) -> Result<Vec<Bytes>, RequestError> {
    let exclude = BTreeSet::new();
    let (plan, content) = plan_full_fetch(cluster, committed, stripe, &exclude).await?;
    let layout = cluster.layout().await?;
    let shards = fetch_by_chunk(cluster, &layout, &plan)
        .await
        .map_err(|fetch_error| fetch_error.error)?;
    Ok(shards
        .into_iter()
        .map(|data| with_reservation(data, &content))
        .collect())
}

/// Reads any `k` entire shards of a stripe without hashing their data.
pub(crate) async fn read_unverified_shards(
    cluster: &Arc<Cluster>,
    committed: &CommittedVersion,
    stripe: StripeIndex,
    exclude: &BTreeSet<ShardIndex>,
) -> Result<Vec<(ShardHeader, Bytes)>, RequestError> {
    let (plan, content) = plan_full_fetch(cluster, committed, stripe, exclude).await?;
    let layout = cluster.layout().await?;
    let parts = fetch_shards(cluster, &layout, &plan)
        .await
        .map_err(|fetch_error| fetch_error.error)?;
    Ok(parts
        .into_iter()
        .map(|part| (part.header, with_reservation(part.data, &content)))
        .collect())
}

/// Reads and verifies one entire shard from a specific volume.
pub(crate) async fn read_shard(
    cluster: &Arc<Cluster>,
    committed: &CommittedVersion,
    stripe: StripeIndex,
    shard: ShardIndex,
    volume: VolumeId,
) -> Result<(ShardHeader, Bytes), RequestError> {
    check_stripe(committed, stripe)?;
    let read = ShardRead::full(committed, stripe, shard, volume);
    let reservation = Arc::new(cluster.reserve_read_memory(read.columns.end).await?);
    let mut layout = cluster.layout().await?;
    if layout.node_of(volume).is_none() {
        layout = cluster.refresh_layout().await?;
    }
    let (header, data) = read.execute(cluster, &layout).await?;
    Ok((header, with_reservation(data, &reservation)))
}
