//! Inspects the data that a power failure at this instant would leave on the disks.
//!
//! The checks do not rely on the cluster's own reports. They open each volume through its normal
//! crash recovery, recompute the expected shards from the content that clients wrote, compare them
//! byte for byte, and evaluate failure tolerance by brute force.
//!
//! The shards of a pack depend on more than one version, so they are compared with the Merkle roots
//! in its record. [`super::packs`] compares their content with what the clients wrote.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use pacsvault_coordinator::pack_format::MemberEncoder;
use pacsvault_model::{
    catalog::{CommittedVersion, StripeRecord},
    codec::Coder,
    encryption::content_bytes,
    ids::{Digest, VolumeId},
    interleave::interleave,
    layout::Failures,
    merkle,
    pack::is_loose,
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::disk::Disk;
use pacsvault_volume::{Options as VolumeOptions, Owner, Store};

use crate::{cluster::Cluster, keys::keyring, probes, rng::SimRng};

/// The store of each volume after a simulated power failure, or `None` if it fails to open.
pub(crate) type Stores = BTreeMap<VolumeId, Option<Store>>;

/// Opens a copy of `volume` as a power failure would leave it now. Returns `None` if the volume
/// does not exist or fails to open.
pub(crate) fn open_crash_image(cluster: &Cluster, volume: VolumeId) -> Option<Store> {
    let (crash_image, node) = {
        let machines = cluster.machines();
        let machine = machines.iter().find(|machine| {
            machine
                .volumes
                .iter()
                .any(|candidate| candidate.id == volume)
        })?;
        let candidate = machine
            .volumes
            .iter()
            .find(|candidate| candidate.id == volume)?;
        (
            candidate.disk.crash_image(cluster.sim.random(SimRng::bits)),
            machine.name.clone(),
        )
    };
    let owner = Owner {
        cluster: cluster.id(),
        node,
    };
    let options = VolumeOptions::new(cluster.sim.random(SimRng::bits));
    probes::without_probes(|| Store::open(Arc::new(crash_image), &owner, options))
        .ok()
        .map(|(store, _)| store)
}

/// Opens a crash image of every volume at this instant.
pub(crate) fn open_crash_images(cluster: &Cluster) -> Stores {
    let ids: Vec<VolumeId> = {
        let machines = cluster.machines();
        machines
            .iter()
            .flat_map(|machine| machine.volumes.iter().map(|volume| volume.id))
            .collect()
    };
    ids.into_iter()
        .map(|id| (id, open_crash_image(cluster, id)))
        .collect()
}

/// Returns whether any file on `disk` contains `text`.
pub fn contains_text(disk: &dyn Disk, text: &str) -> bool {
    let names = disk.list_files().expect("the disk is readable");
    names.iter().any(|name| {
        let file = disk.open(name).expect("the file exists");
        let len = file.len().expect("the file has a length");
        let mut bytes = vec![0; usize::try_from(len).expect("the file fits in memory")];
        file.read_at(0, &mut bytes).expect("the file is readable");
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

/// Compresses, encrypts and encodes `content` as recorded in `version`, and returns the expected
/// shards of each stripe.
fn encode_shards(content: &Bytes, version: &CommittedVersion) -> Vec<Vec<Bytes>> {
    let commit = &version.commit;
    let coder = Coder::new(commit.code);
    let key = keyring().unwrap_content_key(&commit.key, &commit.encryption);
    let key = key.expect("the keyring decrypts the data key");
    let key = key.extent_key(&commit.stripes[0].salt);
    let mut extent = Vec::new();
    let mut encoder = MemberEncoder::default();
    encoder.push(content, &mut extent);
    encoder.finish(&mut extent);
    let mut offset = 0;
    let last = commit.stripes.len() - 1;
    let mut encode_stripe = |(position, stripe): (usize, &StripeRecord)| {
        let end =
            offset + usize::try_from(content_bytes(stripe.stripe_bytes)).unwrap_or(usize::MAX);
        let plaintext = extent.get(offset..end).unwrap_or_default();
        let ciphertext = key
            .section_key(&stripe.salt, offset as u64)
            .encrypt(plaintext, position == last);
        offset = end;
        coder
            .encode(interleave(commit.code, &ciphertext).into())
            .expect("the stripe is within the size limit")
    };
    commit
        .stripes
        .iter()
        .enumerate()
        .map(&mut encode_stripe)
        .collect()
}

/// The shards that the write of a version must have.
pub(crate) enum ExpectedShards {
    /// The bytes of each shard of each stripe.
    Bytes(Vec<Vec<Bytes>>),
    /// The Merkle root of each stripe of a pack.
    Roots(Vec<Digest>),
}

impl ExpectedShards {
    pub(crate) fn new(content: &Bytes, version: &CommittedVersion) -> Self {
        if !is_loose(&version.commit) {
            Self::Roots(
                version
                    .commit
                    .stripes
                    .iter()
                    .map(|stripe| stripe.shard_root)
                    .collect(),
            )
        } else {
            Self::Bytes(encode_shards(content, version))
        }
    }

    /// Checks that `volume` stores shard `id` with exactly the expected bytes.
    ///
    /// # Errors
    ///
    /// Describes why the shard is missing or differs.
    pub(crate) fn verify(
        &self,
        stores: &Stores,
        volume: VolumeId,
        id: ShardId,
    ) -> Result<(), String> {
        let (header, data) = read_shard(stores, volume, id)?;
        let stripe = id.stripe.0 as usize;
        let is_expected = match self {
            Self::Bytes(stripes) => data == stripes[stripe][usize::from(id.shard.0)],
            Self::Roots(roots) => merkle::verify(
                roots[stripe],
                Digest::of(&data),
                id.shard,
                header.code.total(),
                &header.merkle_path,
            ),
        };
        if is_expected {
            Ok(())
        } else {
            Err("its content differs from what was written".to_owned())
        }
    }
}

/// Reads an entire shard.
///
/// # Errors
///
/// Describes why the shard is missing.
pub(crate) fn read_shard(
    stores: &Stores,
    volume: VolumeId,
    id: ShardId,
) -> Result<(ShardHeader, Bytes), String> {
    let store = match stores.get(&volume) {
        None => return Err("the volume no longer exists".to_owned()),
        Some(None) => return Err("the volume fails to open".to_owned()),
        Some(Some(store)) => store,
    };
    let read = store
        .read(id, 0, u64::MAX)
        .map_err(|error| error.to_string())?;
    Ok((read.header, read.data))
}

/// The physical location of a shard, as `(shard index, machine, site)`.
pub(crate) type ShardLocation = (u8, usize, usize);

/// Returns whether at least `k` distinct shards remain after every combination of site and node
/// losses that `failures` allows.
pub fn survives(
    shards: &[ShardLocation],
    k: usize,
    failures: Failures,
    site_count: usize,
    node_count: usize,
) -> bool {
    let subsets = |universe: usize, count: u8| {
        (0_u32..1 << universe)
            .filter(move |set| set.count_ones() == u32::from(count))
            .collect::<Vec<_>>()
    };
    let node_sets = subsets(node_count, failures.nodes);
    subsets(site_count, failures.sites)
        .iter()
        .all(|failed_sites| {
            node_sets.iter().all(|failed_nodes| {
                let remaining_mask = shards
                    .iter()
                    .filter(|(_, node, site)| {
                        failed_sites & (1 << site) == 0 && failed_nodes & (1 << node) == 0
                    })
                    .fold(0_u32, |mask, (shard, _, _)| mask | 1 << shard);
                remaining_mask.count_ones() as usize >= k
            })
        })
}

/// Returns the index and volume of each shard that the stripe's record marks as persisted.
pub(crate) fn persisted_shards(stripe: &StripeRecord) -> impl Iterator<Item = (u8, VolumeId)> + '_ {
    (0_u8..32)
        .zip(&stripe.placement)
        .filter(|(shard, _)| stripe.persisted & (1 << shard) != 0)
        .map(|(shard, volume)| (shard, *volume))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survival_check_finds_fatal_failure_combination() {
        // A 4+2 stripe on three sites, each with two single-volume nodes.
        let spread: Vec<ShardLocation> = (0..6_u8)
            .map(|shard| (shard, usize::from(shard), usize::from(shard) / 2))
            .collect();
        let one_site = Failures { sites: 1, nodes: 0 };
        assert!(survives(&spread, 4, one_site, 3, 6));
        assert!(!survives(&spread[1..], 4, one_site, 3, 6));
        assert!(survives(&spread, 4, Failures { sites: 0, nodes: 2 }, 3, 6));
        assert!(!survives(&spread, 4, Failures { sites: 1, nodes: 1 }, 3, 6));
        // Two copies of the same shard count only once.
        let duplicated: Vec<ShardLocation> = spread
            .iter()
            .map(|&(shard, node, site)| (shard.min(4), node, site))
            .collect();
        assert!(!survives(&duplicated, 4, one_site, 3, 6));
    }
}
