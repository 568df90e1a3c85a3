//! Serves the requests to join shards (see [`pacsvault_model::join`]).
//!
//! A source that is on another volume is first copied to the joining volume, so that the second
//! request and the verifier find it there. Garbage collection treats it like any other stale copy.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_model::{
    ids::VolumeId,
    join::{Concatenation, JoinShards, JoinedShard, ShardPiece},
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
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Joins the pieces. The result is durable if the request has a destination.
pub(crate) async fn join_shards(
    node: &Node,
    join: JoinShards,
) -> Result<JoinedShard, RequestError> {
    let Some(destination) = &join.destination else {
        let (joined, data) = concatenate(node, &join).await?;
        node.recent_joins.insert(joined.digest, data);
        return Ok(joined);
    };
    let expected = destination.digest();
    let (digest, data) = match expected.and_then(|digest| node.recent_joins.take(digest)) {
        Some(recent) => recent,
        None => {
            let (joined, data) = concatenate(node, &join).await?;
            (joined.digest, data)
        }
    };
    let header = destination
        .header(&data, digest)
        .ok_or_else(|| invalid_request("the pieces do not match the destination"))?;
    write(node, join.volume, header, data).await?;
    let suffixes = Bytes::new();
    Ok(JoinedShard { digest, suffixes })
}

async fn concatenate(node: &Node, join: &JoinShards) -> Result<(JoinedShard, Bytes), RequestError> {
    let mut result = Concatenation::new(join);
    let mut reads = stream::iter(result.sources())
        .map(|piece| read_source(node, join.volume, piece))
        .buffer_unordered(CONCURRENT_READS_MAX);
    while let Some((id, data)) = reads.try_next().await? {
        let added = result.add(id, &data);
        added.ok_or_else(|| invalid_request("the pieces do not match their shards"))?;
    }
    let finished = blocking(node.shards.env.as_ref(), move || result.finish());
    finished.await.ok_or_else(RequestError::shutting_down)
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
        permit: Bytes::new(),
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
