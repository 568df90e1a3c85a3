//! Builds a stripe of a pack by having each of its volumes join the shards of the members (see
//! [`pacsvault_model::join`]). Only a shard that is on another volume crosses the network.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::join_all;
use pacsvault_model::{
    catalog::{CommitRecord, StripeRecord},
    encryption::Salt,
    health::persisted_shards,
    ids::{Digest, ShardIndex, StripeIndex, VolumeId},
    interleave::{columns, gather},
    join::{Destination, JoinShards, JoinedShard, ShardPiece},
    layout::{
        DurabilityTarget, Layout, Profile,
        placement::study_seed,
        profile::Code,
        survival::{covers, max_tolerated_failures},
    },
    limits::STRIPE_BYTES_MAX,
    merkle,
    shard::{Label, ShardId},
};
use pacsvault_ports::peer::{Class, ErrorCode, PeerExt, RequestError};

use super::sources::{SourceSection, StoredExcerpts};
use crate::{
    cluster::Cluster, cluster_state::rpc_target, memory::to_usize, stripe_writer::StripePlan,
};

/// A stripe that consists of sections of existing versions.
pub struct JoinedStripe<'a> {
    pub sections: &'a [SourceSection],
    pub stripe_bytes: u64,
}

impl JoinedStripe<'_> {
    /// Joins the stripe as stripe `index` of a pack. Returns `None`, and writes no shard of the pack, if the
    /// sections must be encoded again instead: they have another profile, or a shard is unavailable.
    pub async fn write(
        &self,
        cluster: &Arc<Cluster>,
        plan: &StripePlan,
        index: StripeIndex,
        salt: Salt,
        excerpts: &mut StoredExcerpts,
    ) -> Result<Option<StripeRecord>, RequestError> {
        let profile = &plan.profile;
        let layout = &*cluster.layout().await?;
        let is_usable = |source: &SourceSection| {
            let commit = &source.version.commit;
            let mut volumes = source.stripe().placement.iter();
            (&commit.profile, commit.profile_version) == (&profile.name, profile.version)
                && volumes.all(|volume| layout.is_available(*volume))
        };
        if !self.consists_of_rows(profile.code) || !self.sections.iter().all(is_usable) {
            return Ok(None);
        }
        let Some(placement) = self.choose_placement(cluster, layout, profile) else {
            return Ok(None);
        };
        let mut requests = self.requests(&placement);
        let digests = match send(cluster, layout, requests.clone()).await {
            Ok(shards) => self.collect(&shards, excerpts),
            Err(error) => {
                tracing::info!(code = %error.code, %error, "cannot join a stripe; encoding it instead");
                return Ok(None);
            }
        };
        let label = Label {
            key: plan.key.clone(),
            salt,
            object: None,
        };
        for (shard, request) in (0..).map(ShardIndex).zip(&mut requests) {
            request.destination = Some(Destination {
                id: ShardId {
                    write_id: plan.write_id,
                    stripe: index,
                    shard,
                },
                code: profile.code,
                stripe_bytes: self.stripe_bytes,
                digests: digests.clone(),
                label: label.encode(),
            });
        }
        send(cluster, layout, requests).await?;
        Ok(Some(StripeRecord {
            stripe_bytes: self.stripe_bytes,
            salt,
            shard_root: merkle::root(&digests),
            persisted: all_shards(profile.code),
            placement,
        }))
    }

    /// Returns whether the volumes of `record`, a stripe of `pack`, confirm that its Merkle root is that of
    /// the joined sections.
    pub async fn has_root_of(
        &self,
        cluster: &Cluster,
        layout: &Layout,
        pack: &CommitRecord,
        record: &StripeRecord,
        excerpts: &mut StoredExcerpts,
    ) -> bool {
        let mut volumes = record.placement.iter();
        if !self.consists_of_rows(pack.code)
            || record.persisted != all_shards(pack.code)
            || !volumes.all(|volume| layout.is_available(*volume))
        {
            return false;
        }
        let mut requests = self.requests(&record.placement);
        for request in &mut requests {
            // Verification copies no shards.
            for piece in &mut request.pieces {
                piece.volume = request.volume;
            }
        }
        let shards = send(cluster, layout, requests).await;
        shards
            .is_ok_and(|shards| merkle::root(&self.collect(&shards, excerpts)) == record.shard_root)
    }

    /// Adds the excerpts in the suffixes of `shards` to `excerpts`, and returns the digests.
    fn collect(&self, shards: &[JoinedShard], excerpts: &mut StoredExcerpts) -> Vec<Digest> {
        let mut offset = 0;
        for source in self.sections {
            let Some(stored) = source.small_excerpt() else {
                continue;
            };
            let commit = &source.version.commit;
            let columns = columns(commit.code, &stored);
            let data_shards = shards.iter().take(commit.code.data());
            let suffixes =
                data_shards.map(|shard| shard.suffixes.get(offset..).unwrap_or_default());
            let range = to_usize(stored.start)..to_usize(stored.end);
            let excerpt = gather(&Vec::from_iter(suffixes), to_usize(columns.start), range);
            excerpts.extend(excerpt.map(|excerpt| (commit.write_id, excerpt.into())));
            offset += to_usize(columns.end - columns.start);
        }
        shards.iter().map(|shard| shard.digest).collect()
    }

    /// Returns whether the stripe is the concatenation of whole rows of stripes with `code`.
    fn consists_of_rows(&self, code: Code) -> bool {
        let row_bytes = code.data() as u64;
        let mut end = 0;
        for source in self.sections {
            let commit = &source.version.commit;
            let is_aligned = source.section.stored.start % row_bytes == 0 && source.offset == end;
            if commit.code != code || !is_aligned {
                return false;
            }
            end += padded_bytes(code, source.section.stored_bytes(), source.section.is_last);
        }
        end > 0 && end.min(STRIPE_BYTES_MAX) == self.stripe_bytes
    }

    /// Returns the volumes that have most of the bytes, unless new writes would get better ones.
    fn choose_placement(
        &self,
        cluster: &Cluster,
        layout: &Layout,
        profile: &Profile,
    ) -> Option<Vec<VolumeId>> {
        let avoid = cluster.volumes_to_avoid(layout);
        let placer = cluster.placer(layout, profile, &avoid).ok();
        let placer = placer.filter(|placer| !placer.is_degraded())?;
        let mut bytes_by_placement = BTreeMap::<_, u64>::new();
        for source in self.sections {
            *bytes_by_placement
                .entry(&source.stripe().placement)
                .or_default() += source.section.stored_bytes();
        }
        let (common, _) = bytes_by_placement
            .into_iter()
            .max_by_key(|(_, bytes)| *bytes)?;
        let shards = persisted_shards(common, all_shards(profile.code));
        let tolerated = max_tolerated_failures(&shards, profile.code.data(), layout);
        let is_writable =
            |volume: &VolumeId| layout.is_writable(*volume) && !avoid.contains(volume);
        let is_covered = |failures: &_| covers(&tolerated, &DurabilityTarget::single(*failures));
        if common.iter().all(is_writable) && placer.durability().iter().all(is_covered) {
            return Some(common.clone());
        }
        let seed = study_seed(&self.sections[0].version.commit.key);
        Some(placer.place(seed, StripeIndex(0)))
    }

    /// Returns the request for each volume of `placement`, without a destination.
    fn requests(&self, placement: &[VolumeId]) -> Vec<JoinShards> {
        let request = |(shard, volume): (ShardIndex, &VolumeId)| {
            let piece = |source: &SourceSection| {
                let commit = &source.version.commit;
                let is_data = usize::from(shard.0) < commit.code.data();
                let excerpt = source.small_excerpt().filter(|_| is_data);
                let suffix = columns(commit.code, &excerpt.unwrap_or_default());
                ShardPiece {
                    id: ShardId {
                        write_id: commit.write_id,
                        stripe: source.section.stripe,
                        shard,
                    },
                    volume: source.stripe().placement[usize::from(shard.0)],
                    root: source.stripe().shard_root,
                    columns: columns(commit.code, &source.section.stored),
                    suffix_bytes: suffix.end - suffix.start,
                }
            };
            JoinShards {
                volume: *volume,
                pieces: self.sections.iter().map(piece).collect(),
                destination: None,
            }
        };
        (0..).map(ShardIndex).zip(placement).map(request).collect()
    }
}

/// Returns the space that a section of `stored_bytes` takes in a pack. The last section of an extent
/// is padded to whole rows, and any other one ends its stripe.
pub fn padded_bytes(code: Code, stored_bytes: u64, is_last: bool) -> u64 {
    if is_last {
        stored_bytes.next_multiple_of(code.data() as u64)
    } else {
        stored_bytes
    }
}

fn all_shards(code: Code) -> u32 {
    u32::MAX >> (u32::BITS as usize - code.total())
}

/// Sends the requests concurrently.
async fn send(
    cluster: &Cluster,
    layout: &Layout,
    requests: Vec<JoinShards>,
) -> Result<Vec<JoinedShard>, RequestError> {
    let mut calls = Vec::new();
    for request in requests {
        let target = layout
            .node_of(request.volume)
            .map(rpc_target)
            .ok_or_else(|| {
                let message = format!("volume {} is not in the cluster layout", request.volume);
                RequestError::new(Class::Retry, ErrorCode::UnknownVolume, message)
            })?;
        let deadline = cluster.options.operation_deadline;
        calls.push(async move {
            cluster
                .peer
                .invoke(&target, Box::new(request), deadline)
                .await
        });
    }
    join_all(calls).await.into_iter().collect()
}
