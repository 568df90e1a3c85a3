//! The handler that counts the records and shards that remain of an erased study.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use pacsvault_catalog::objects;
use pacsvault_model::{
    ids::{ObjectScope, ShardIndex, StripeIndex, VolumeId},
    layout::NodeState,
    limits::LIST_ROWS_MAX,
    shard::ShardId,
    wire::{InvalidField, parse_text, v1},
};
use pacsvault_ports::peer::{Method, PeerExt, ShardVerification, Target, VerifyShards};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
};

/// The number of catalog records whose shards are checked for one page of the response.
const PAGE_RECORDS: usize = 200;

/// How long to wait for a node to report which of the shards it still stores.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn verify_erasure(
    context: &RequestContext<'_>,
    request: v1::VerifyErasureRequest,
) -> Result<Authorized<v1::VerifyErasureResponse>, Error> {
    let scope: ObjectScope = parse_text("scope", &request.scope)?;
    let permit = context
        .require(Method::VerifyErasure.permission(), Some(&scope))
        .await?;
    scope
        .study()
        .ok_or_else(|| InvalidField::new("scope", "must identify a study"))?;
    let keyring = context.node.parts.keys.for_read()?;
    let skipped_records = request
        .page_token
        .first_chunk()
        .copied()
        .map_or(0, usize::from_be_bytes);
    let catalog_scan = context.node.scan(move |view| {
        let versions = objects::all_versions(view, &scope)?;
        let mut response = v1::VerifyErasureResponse::default();
        let mut shards_by_volume: BTreeMap<VolumeId, Vec<ShardId>> = BTreeMap::new();
        for version in versions.iter().skip(skipped_records).take(PAGE_RECORDS) {
            response.records += 1;
            response.decryptable += u64::from(
                keyring
                    .unwrap_content_key(&version.commit.key, &version.commit.encryption)
                    .is_ok(),
            );
            for (stripe_record, stripe) in version.commit.stripes.iter().zip((0..).map(StripeIndex))
            {
                let former_locations = version
                    .relocations
                    .get(&stripe)
                    .into_iter()
                    .flat_map(|moved| moved.former.clone());
                for (shard, volume) in (0..)
                    .map(ShardIndex)
                    .zip(stripe_record.placement.iter().copied())
                    .chain(former_locations)
                {
                    shards_by_volume.entry(volume).or_default().push(ShardId {
                        write_id: version.commit.write_id,
                        stripe,
                        shard,
                    });
                }
            }
        }
        if versions.len().saturating_sub(skipped_records) > PAGE_RECORDS {
            response.next_page_token = (skipped_records + PAGE_RECORDS)
                .to_be_bytes()
                .to_vec()
                .into();
        } else {
            let shared_count = objects::all_shared_attributes(view, &scope)?.len() as u64;
            response.records += shared_count;
            response.decryptable += shared_count;
        }
        Ok((response, shards_by_volume))
    });
    let (mut response, shards_by_volume) = catalog_scan.await?;
    let batches = shards_by_volume.iter().flat_map(|(volume, volume_shards)| {
        volume_shards
            .chunks(LIST_ROWS_MAX)
            .map(|batch| (*volume, batch.to_vec()))
    });
    let counts: Vec<_> = batches
        .map(|(volume, shards)| count_shards(context, volume, shards))
        .collect();
    for (present, unreachable) in join_all(counts).await {
        response.shards += present;
        response.unreachable += unreachable;
    }
    Ok(Authorized::new(permit, response))
}

/// Returns how many of `shards` are still present on `volume`, and how many could not be checked.
/// Returns zero for both if the volume's node was removed or is unknown, because the volume is then
/// outside the cluster's control.
async fn count_shards(
    context: &RequestContext<'_>,
    volume: VolumeId,
    shards: Vec<ShardId>,
) -> (u64, u64) {
    let count = shards.len() as u64;
    let Some(layout) = context
        .node
        .replica()
        .ok()
        .and_then(|replica| replica.layout())
    else {
        return (0, count);
    };
    let Some(node) = layout
        .node_of(volume)
        .filter(|node| node.state != NodeState::Removed)
    else {
        return (0, 0);
    };
    let target = Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    };
    let response = context
        .node
        .parts
        .peer
        .invoke(&target, VerifyShards { volume, shards }, VERIFY_TIMEOUT)
        .await;
    let Ok(results) = response else {
        return (0, count);
    };
    let present = results
        .iter()
        .filter(|result| !matches!(result, ShardVerification::Missing(_)))
        .count();
    (present as u64, 0)
}
