//! Reads back the stripes of a write before that write replaces another copy of the same content.
//!
//! A Merkle proof shows only that a shard is the one that the writer intended. A faulty writer can
//! commit to parity that does not belong to the data, which would go unnoticed until a shard is
//! lost. Each stripe is therefore encoded again and compared with what the volumes have stored.
//! Only the `k` nearest shards cross the network. The others are hashed by their own nodes.
//!
//! # Invariants
//!
//! If a stripe is returned, then every shard that is recorded as durable is on its recorded volume
//! with the expected header and label, and any `k` shards with the recorded Merkle root decode to
//! the returned bytes.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_model::{
    catalog::CommittedVersion,
    codec::Coder,
    ids::{ShardIndex, StripeIndex},
    interleave::deinterleave,
    layout::Layout,
    shard::ShardHeader,
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, PeerExt, RequestError, ShardVerification, VerifyShards},
};

use crate::{
    cluster::{Cluster, shutdown_error},
    cluster_state::rpc_target,
    fetch::{ShardRead, Verification},
    memory::to_usize,
    stripe,
    throttle::Throttle,
};

/// The reason why a new copy of stored content was not accepted.
#[derive(Debug, Clone, thiserror::Error)]
pub enum VerifyError {
    /// The copy is wrong or incomplete, and must be discarded. The reason contains no object keys.
    #[error("{0}")]
    Invalid(String),
    /// The verification could not be completed, and can be repeated later.
    #[error("{0}")]
    Unavailable(RequestError),
}

impl From<RequestError> for VerifyError {
    fn from(error: RequestError) -> Self {
        Self::Unavailable(error)
    }
}

/// Verifies all durable shards of a stripe, and returns the stored bytes of the stripe. The caller
/// must not have a read reservation.
pub async fn read_back_stripe(
    cluster: &Arc<Cluster>,
    committed: &Arc<CommittedVersion>,
    stripe: StripeIndex,
    throttle: Throttle<'_>,
) -> Result<Bytes, VerifyError> {
    let code = committed.commit.code;
    let record = &committed.commit.stripes[stripe.0 as usize];
    let read_bytes = code.shard_bytes(record.stripe_bytes) * code.total() as u64;
    throttle(read_bytes).await?;
    // The stripe is in memory as it was read and as it is encoded again.
    let _reservation = cluster.reserve_read_memory(2 * read_bytes).await?;
    let shards = read_back_shards(cluster, committed, stripe, code.data()).await?;
    let coder = cluster.coder(code);
    let committed = committed.clone();
    let check = move || check_stripe(&coder, &committed, stripe, &shards);
    blocking(cluster.env.as_ref(), check)
        .await
        .ok_or_else(shutdown_error)?
        .map_err(|reason| VerifyError::Invalid(format!("stripe {stripe}: {reason}")))
}

/// Verifies that all durable shards of a stripe are on their volumes, match the Merkle root and have the
/// right label. Their data does not cross the network, so the caller must know that the root is correct.
pub async fn check_shards(
    cluster: &Arc<Cluster>,
    committed: &CommittedVersion,
    stripe: StripeIndex,
) -> Result<(), VerifyError> {
    let label = committed.shard_label(stripe).encode();
    for (header, _) in read_back_shards(cluster, committed, stripe, 0).await? {
        if header.label != label {
            return Err(VerifyError::Invalid(format!(
                "shard {} has a wrong label",
                header.id
            )));
        }
    }
    Ok(())
}

/// Returns the header of each durable shard of a stripe, and the data of the `data_count` nearest ones.
async fn read_back_shards(
    cluster: &Arc<Cluster>,
    committed: &CommittedVersion,
    stripe: StripeIndex,
    data_count: usize,
) -> Result<Vec<(ShardHeader, Option<Bytes>)>, VerifyError> {
    let record = &committed.commit.stripes[stripe.0 as usize];
    let layout = cluster.recent_layout().await?;
    let mut reads = Vec::new();
    for (volume, shard) in record
        .placement
        .iter()
        .take(committed.commit.code.total())
        .zip(0_u8..)
    {
        // The catalog checks the durability target without the other shards.
        if record.persisted & (1 << shard) != 0 {
            if !layout.is_available(*volume) {
                // A request could only time out, and would delay the verification of other writes.
                let message = format!("cannot read back a shard: volume {volume} is unavailable");
                return Err(
                    RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, message).into(),
                );
            }
            reads.push(ShardRead {
                verification: Verification::Deferred,
                ..ShardRead::full(committed, stripe, ShardIndex(shard), *volume)
            });
        }
    }
    reads.sort_by_key(|read| {
        layout.node_of(read.volume).map(|node| &node.site) != cluster.options.site.as_ref()
    });
    let mut calls = Vec::new();
    for (position, read) in reads.iter().enumerate() {
        calls.push(read_back_shard(
            cluster,
            &layout,
            read,
            position < data_count,
        ));
    }
    let responses = reads.iter().zip(join_all(calls).await);
    responses
        .map(|(read, response)| response.map_err(|error| shard_error(read, error)))
        .collect()
}

/// Returns the header of a shard. Its data is either returned too, or verified by its node.
async fn read_back_shard(
    cluster: &Cluster,
    layout: &Layout,
    read: &ShardRead,
    needs_data: bool,
) -> Result<(ShardHeader, Option<Bytes>), RequestError> {
    let Some(node) = layout.node_of(read.volume).filter(|_| !needs_data) else {
        let (header, data) = read.execute(cluster, layout).await?;
        return Ok((header, Some(data)));
    };
    let first_byte = ShardRead {
        columns: 0..1,
        ..*read
    };
    let (header, _) = first_byte.execute(cluster, layout).await?;
    let request = VerifyShards {
        volume: read.volume,
        shards: vec![read.id],
    };
    let results = cluster
        .peer
        .invoke(
            &rpc_target(node),
            request,
            cluster.options.operation_deadline,
        )
        .await?;
    if results != [ShardVerification::Valid(read.root)] {
        let message = format!("shard {} is corrupt", read.id.shard);
        return Err(RequestError::new(
            Class::Corrupt,
            ErrorCode::ShardCorrupt,
            message,
        ));
    }
    Ok((header, None))
}

fn shard_error(read: &ShardRead, error: RequestError) -> VerifyError {
    let message = format!(
        "cannot read back shard {} from volume {}: {error}",
        read.id, read.volume
    );
    if matches!(
        error.code,
        ErrorCode::ShardNotFound | ErrorCode::ShardCorrupt
    ) {
        VerifyError::Invalid(message)
    } else {
        VerifyError::Unavailable(RequestError::new(Class::Retry, error.code, message))
    }
}

fn check_stripe(
    coder: &Coder,
    committed: &CommittedVersion,
    stripe: StripeIndex,
    shards: &[(ShardHeader, Option<Bytes>)],
) -> Result<Bytes, String> {
    let commit = &committed.commit;
    let record = &commit.stripes[stripe.0 as usize];
    let mut slots = vec![None; commit.code.total()];
    for (header, data) in shards {
        slots[usize::from(header.id.shard.0)].clone_from(data);
    }
    let data_shards = coder
        .data_shards(&slots)
        .map_err(|error| error.to_string())?;
    let stripe_bytes = to_usize(record.stripe_bytes);
    let stored =
        || deinterleave(&data_shards, stripe_bytes).expect("entire shards cover the stripe");
    let label = committed.shard_label(stripe);
    let expected = stripe::encode(coder, commit.write_id, stripe, &label, stored())
        .map_err(|error| error.message)?;
    if expected.root != record.shard_root {
        return Err("encoding the data does not reproduce the Merkle root".to_owned());
    }
    for (header, data) in shards {
        let shard = header.id.shard;
        let (expected_header, expected_data) = &expected.shards[usize::from(shard.0)];
        if data.as_ref().is_some_and(|data| data != expected_data) {
            return Err(format!("shard {shard} is corrupt"));
        }
        if header != expected_header {
            return Err(format!(
                "shard {shard} has a wrong label or wrong checksums"
            ));
        }
    }
    drop(expected);
    Ok(stored().into())
}
