//! Serves the requests to join shards (see [`pacsvault_model::join`]).
//!
//! A source that is on another volume is first copied to the joining volume, so that the second
//! request and the verifier find it there. Garbage collection treats it like any other stale copy.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_model::{
    ids::{Digest, VolumeId},
    join::{JoinShards, ShardPiece},
    limits::STRIPE_BYTES_MAX,
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, GetShard, PeerExt, PutShard, RequestError},
};

use crate::node::Node;

/// The number of sources that are read concurrently. Their copies then share syncs.
const CONCURRENT_READS_MAX: usize = 32;
/// The most bytes of sources that one request holds in memory.
const SOURCE_BYTES_MAX: usize = 256 << 20;
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the digest of the joined shard, which is durable if the request has a destination.
pub(crate) async fn join_shards(node: &Node, join: JoinShards) -> Result<Digest, RequestError> {
    let mut reads = Vec::new();
    for piece in join.sources() {
        reads.push(read_source(node, join.volume, piece.clone()));
    }
    let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX);
    let mut sources = BTreeMap::new();
    let mut source_bytes = 0;
    while let Some((id, data)) = reads.try_next().await? {
        source_bytes += data.len();
        if source_bytes > SOURCE_BYTES_MAX {
            return Err(invalid_request("the sources are too large"));
        }
        sources.insert(id, data);
    }
    let volume = join.volume;
    let concatenate = move || {
        let data = join.concatenate(&sources)?;
        let digest = Digest::of(&data);
        let header = match &join.destination {
            Some(destination) => Some(destination.header(&data, digest)?),
            None => None,
        };
        Some((digest, header, data))
    };
    let (digest, header, data) = blocking(node.shards.env.as_ref(), concatenate)
        .await
        .ok_or_else(RequestError::shutting_down)?
        .ok_or_else(|| {
            invalid_request("the pieces do not match their shards or the destination")
        })?;
    if let Some(header) = header {
        write(node, volume, header, data).await?;
    }
    Ok(digest)
}

/// Returns the verified shard that `piece` is a part of, after copying it to `volume` if necessary.
async fn read_source(
    node: &Node,
    volume: VolumeId,
    piece: ShardPiece,
) -> Result<(ShardId, Bytes), RequestError> {
    let is_local = piece.volume == volume || node.shards.volume(volume)?.contains(piece.id);
    let get = GetShard {
        volume: if is_local { volume } else { piece.volume },
        id: piece.id,
        offset_bytes: 0,
        len_bytes: STRIPE_BYTES_MAX,
        background: true,
        relay: false,
    };
    let shard = if is_local {
        node.shards.get_shard(get).await?
    } else {
        let owner = node.owner_of(piece.volume)?;
        node.peer.invoke(&owner, get, COPY_TIMEOUT).await?
    };
    if !piece.is_part_of(&shard.header, &shard.data) {
        let text = format!("shard {} does not match its Merkle root", piece.id);
        return Err(RequestError::new(
            Class::Corrupt,
            ErrorCode::ShardCorrupt,
            text,
        ));
    }
    if !is_local {
        write(node, volume, shard.header, shard.data.clone()).await?;
    }
    Ok((piece.id, shard.data))
}

async fn write(
    node: &Node,
    volume: VolumeId,
    header: ShardHeader,
    data: Bytes,
) -> Result<(), RequestError> {
    let put = PutShard {
        volume,
        header,
        data,
        repair: false,
        background: true,
    };
    node.shards.put_shard(put).await.map(drop)
}

fn invalid_request(reason: &str) -> RequestError {
    let text = format!("cannot join shards: {reason}");
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, text)
}
