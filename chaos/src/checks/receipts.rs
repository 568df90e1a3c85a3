//! Checks the claims of a receipt against the catalog record and the disks.
//!
//! The check runs as soon as the client receives the receipt, because the claims must hold at that
//! instant.

use std::collections::BTreeMap;

use pacsvault_coordinator::CompletedWrite;
use pacsvault_model::{
    ids::{Digest, ShardIndex, StripeIndex, VolumeId},
    layout::survival::covers,
    shard::ShardId,
};
use pacsvault_volume::Store;

use super::{
    disks::{ShardLocation, open_crash_image, persisted_shards, survives},
    durability::record_by_write_id,
    workload::Workload,
};

/// Fraction of receipts that are checked on disk. Only a sample is checked, because each check
/// reopens every volume involved.
const CHECKED_PER_MILLE: u64 = 350;

/// Checks that a receipt matches its record and profile and, for a random sample, that the disks
/// provide the durability that it claims.
pub fn check_receipt(workload: &Workload, key: usize, write: &CompletedWrite) {
    let cluster = &workload.cluster;
    if write.receipt.durability != write.committed.durability
        || write.receipt.degraded != write.committed.degraded
    {
        workload.report_violation("a receipt differs from the catalog's record");
    }
    let committed = &write.committed;
    let receipt = &write.receipt;
    let is_earlier_copy_in_outage = !write.created
        && cluster
            .layout()
            .is_some_and(|layout| committed.is_surviving_outage(&layout));
    match cluster
        .scenario
        .profiles()
        .find(|profile| profile.name == committed.commit.profile)
    {
        Some(profile) if profile.durability_target != committed.durability_target => {
            workload.report_violation(
                "the durability target of a receipt differs from that of its profile",
            );
        }
        Some(profile)
            if !covers(&committed.durability, &profile.minimum_durability)
                && !is_earlier_copy_in_outage =>
        {
            workload.report_violation(format!(
                "write {} was acknowledged below the minimum durability of its profile",
                committed.commit.write_id
            ));
        }
        Some(_) => {}
        None => workload.report_violation("a receipt refers to a profile that does not exist"),
    }
    if committed.degraded == covers(&committed.durability, &committed.durability_target) {
        workload.report_violation(format!(
            "the degraded flag of a receipt contradicts its durability: the flag is {}",
            committed.degraded
        ));
    }
    let commit = &committed.commit;
    let identity_matches = receipt.key == committed.key()
        && receipt.version == committed.version
        && receipt.write_id == commit.write_id
        && receipt.size_bytes == commit.size_bytes
        && Some(receipt.digest) == committed.digest();
    let encoding_matches = receipt.profile == commit.profile
        && receipt.profile_version == commit.profile_version
        && receipt.code == commit.code
        && receipt.durability_target == committed.durability_target;
    let position_matches = receipt.cluster == cluster.id()
        && receipt.layout == commit.layout
        && receipt.term == committed.term
        && receipt.index == committed.index
        && receipt.time == committed.time;
    if !(identity_matches && encoding_matches && position_matches) {
        workload.report_violation(format!(
            "the receipt of write {} differs from its record",
            commit.write_id
        ));
    }
    if !cluster.sim.random(|rng| rng.chance(CHECKED_PER_MILLE))
        || workload.with_model(|model| model.may_be_deleted_now(key, &write.committed))
    {
        return;
    }
    // Repair may have moved the shards before the response arrived.
    let current = cluster
        .newest_replica()
        .and_then(|replica| record_by_write_id(replica.as_ref(), write.committed.commit.write_id));
    if current.is_some_and(|current| current.relocations != write.committed.relocations) {
        cluster.sim.hit("receipt check skipped: shards relocated");
        return;
    }
    // The version may also have been re-encoded. The nodes that applied the re-encoding may have
    // freed the old shards and then gone down, so consult the recorded Raft logs instead of a
    // running replica.
    if cluster.logs.is_replaced(write.committed.commit.write_id) {
        cluster.sim.hit("receipt check skipped: version re-encoded");
        return;
    }
    if cluster
        .logs
        .is_released_by_pack(write.committed.commit.write_id)
    {
        cluster.sim.hit("receipt check skipped: version packed");
        return;
    }
    cluster.sim.hit("receipt verified on disk");
    let volume_locations = cluster.volume_locations();
    let mut stores: BTreeMap<VolumeId, Option<Store>> = BTreeMap::new();
    let commit = &write.committed.commit;
    for (stripe, index) in commit.stripes.iter().zip(0_u32..) {
        let mut durable: Vec<ShardLocation> = Vec::new();
        for (shard, volume) in persisted_shards(stripe) {
            let store = stores
                .entry(volume)
                .or_insert_with(|| open_crash_image(cluster, volume));
            let id = ShardId {
                write_id: commit.write_id,
                stripe: StripeIndex(index),
                shard: ShardIndex(shard),
            };
            if cluster
                .corruption()
                .may_affect_write(volume, commit.write_id)
            {
                // The claim assumes intact disks, so count a shard that an injected fault may have
                // damaged as durable.
                let (machine, site) = volume_locations[&volume];
                durable.push((shard, machine, site));
                continue;
            }
            match store.as_ref().map(|store| store.read(id, 0, u64::MAX)) {
                Some(Ok(read)) if Digest::of(&read.data) == read.header.digest => {
                    let (machine, site) = volume_locations[&volume];
                    durable.push((shard, machine, site));
                }
                Some(Ok(_)) => workload.report_violation(format!(
                    "shard {id} on volume {volume} does not match its digest"
                )),
                Some(Err(error)) => {
                    workload.report_violation(format!(
                        "shard {id} was reported as durable on volume {volume}, but would not \
                         survive a power loss: {error}"
                    ));
                }
                None => workload
                    .report_violation(format!("volume {volume} fails to open after a power loss")),
            }
        }
        let (site_count, node_count) = cluster.dimensions();
        for claim in &write.committed.durability {
            if !survives(&durable, commit.code.data(), *claim, site_count, node_count) {
                workload.report_violation(format!(
                    "stripe {index} of {} does not survive {claim}, although its receipt claims \
                     that it does",
                    commit.write_id
                ));
            }
        }
    }
}
