//! The handler that counts the records and shards that remain of an erased study.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use pacsvault_catalog::objects;
use pacsvault_model::{
    ids::{Extent, ShardIndex, StripeIndex, VolumeId},
    layout::NodeState,
    limits::LIST_ROWS_MAX,
    shard::ShardId,
    wire::{Invalid, text, v1},
};
use pacsvault_ports::peer::{Method, PeerExt, ShardProof, Target, VerifyShards};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
};

/// Records whose shards are looked for in one page, and how long their holders have.
const PAGE_RECORDS: usize = 200;

const HOLDERS_WITHIN: Duration = Duration::from_secs(3);

pub async fn verify_erasure(
    context: &RequestContext<'_>,
    request: v1::VerifyErasureRequest,
) -> Result<Authorized<v1::VerifyErasureResponse>, Error> {
    let extent: Extent = text("scope", &request.scope)?;
    let permit = context.require(Method::Remains.permission(), Some(&extent)).await?;
    extent.study().ok_or_else(|| Invalid::new("scope", "must identify a study"))?;
    let keyring = context.node.parts.keys.to_read()?;
    let skip = request.page_token.first_chunk().copied().map_or(0, usize::from_be_bytes);
    let found = context.node.scan(move |view| {
        let (all, mut reply) = (objects::ever_stored(view, &extent)?, v1::VerifyErasureResponse::default());
        let mut places: BTreeMap<VolumeId, Vec<ShardId>> = BTreeMap::new();
        for sealed in all.iter().skip(skip).take(PAGE_RECORDS) {
            reply.records += 1;
            reply.decryptable += u64::from(keyring.open(&sealed.commit.key, &sealed.commit.encryption).is_ok());
            for (one, stripe) in sealed.commit.stripes.iter().zip((0..).map(StripeIndex)) {
                let former = sealed.moved.get(&stripe).into_iter().flat_map(|moved| moved.former.clone());
                for (shard, volume) in (0..).map(ShardIndex).zip(one.placement.iter().copied()).chain(former) {
                    places.entry(volume).or_default().push(ShardId { instance: sealed.commit.write_id, stripe, shard });
                }
            }
        }
        if all.len().saturating_sub(skip) > PAGE_RECORDS {
            reply.next_page_token = (skip + PAGE_RECORDS).to_be_bytes().to_vec().into();
        } else {
            let shared = objects::ever_shared(view, &extent)?.len() as u64;
            (reply.records, reply.decryptable) = (reply.records + shared, reply.decryptable + shared);
        }
        Ok((reply, places))
    });
    let (mut reply, places) = found.await?;
    let lists = places.iter().flat_map(|(volume, all)| all.chunks(LIST_ROWS_MAX).map(|some| (*volume, some.to_vec())));
    let counts: Vec<_> = lists.map(|(volume, shards)| count_shards(context, volume, shards)).collect();
    for (there, unheard) in join_all(counts).await {
        (reply.shards, reply.unreachable) = (reply.shards + there, reply.unreachable + unheard);
    }
    Ok(Authorized::new(permit, reply))
}

/// How many of these shards a volume has, and of how many it says nothing. Disks of removed nodes are beyond the cluster.
async fn count_shards(context: &RequestContext<'_>, volume: VolumeId, shards: Vec<ShardId>) -> (u64, u64) {
    let count = shards.len() as u64;
    let Some(layout) = context.node.replica().ok().and_then(|replica| replica.layout()) else {
        return (0, count);
    };
    let Some(node) = layout.node_of(volume).filter(|node| node.state != NodeState::Removed) else { return (0, 0) };
    let target = Target { address: node.address.clone(), name: Some(node.name.clone()) };
    let proofs = context.node.parts.peer.ask(&target, VerifyShards { volume, shards }, HOLDERS_WITHIN).await;
    proofs.map_or((0, count), |all| (all.iter().filter(|it| !matches!(it, ShardProof::Missing(_))).count() as u64, 0))
}
