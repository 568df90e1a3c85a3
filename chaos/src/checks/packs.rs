//! Checks the switch-over from the originals to a pack, and the content of packs.
//!
//! # Checked properties
//!
//! Only an activation authorizes the deletion of originals (see [`crate::cluster::log_history`]).
//! Before any activation enters a Raft log:
//!
//! - A node other than the packer has received every durable shard of the pack, or has had it hashed
//!   by its volume. That node sends the activation.
//! - The shards that volumes have written meet the durability target of the pack. They also meet
//!   the target of every original.
//! - The pack has none of the defects that a faulty packer introduces.

use std::collections::BTreeSet;

use bytes::Bytes;
use pacsvault_coordinator::pack_format::decode_extent;
use pacsvault_model::{
    catalog::CommitRecord,
    codec::Coder,
    encryption::FRAME_BYTES,
    ids::{ShardIndex, StripeIndex},
    interleave::{deinterleave, interleave},
    shard::ShardId,
};

use super::{
    disks::{ShardLocation, Stores, read_shard, survives},
    workload::Workload,
};
use crate::{
    cluster::{Cluster, log_history::packs::Activation},
    keys::keyring,
};

/// Checks the activations that have entered a log since the previous call.
pub fn check_activations(workload: &Workload) {
    let cluster = &workload.cluster;
    for activation in cluster.logs.take_activations() {
        let pack = &activation.pack;
        let write_id = pack.commit.write_id;
        let report = |problem: &str, details: String| {
            workload.report_violation(format!(
                "a pack was activated {problem}: {details} (pack {write_id}, written by {}, \
                 activated by {} in entry {})",
                pack.writer, activation.verifier, activation.index
            ));
        };
        if activation.verifier == pack.writer {
            report(
                "by its own packer",
                "no second node was involved".to_owned(),
            );
        }
        if let Some(defect) = cluster.packing_faults.defect_of(write_id) {
            report("despite a defect", format!("{defect:?}"));
        }
        if let Err(details) = check_targets(cluster, &activation) {
            report("below its durability target", details);
        }
        if let Some(shard) = activation.shards.iter().find(|shard| !shard.is_read_back) {
            let details = format!("shard {} on volume {} was not read", shard.id, shard.volume);
            report("without verification", details);
        }
        record_coverage(cluster, &activation);
    }
}

fn check_targets(cluster: &Cluster, activation: &Activation) -> Result<(), String> {
    let commit = &activation.pack.commit;
    let mut profiles = BTreeSet::from([&commit.profile]);
    profiles.extend(&activation.source_profiles);
    let required = cluster
        .scenario
        .profiles()
        .filter(|profile| profiles.contains(&profile.name))
        .flat_map(|profile| profile.durability_target.failures());
    let volume_locations = cluster.volume_locations();
    let (site_count, node_count) = cluster.dimensions();
    for failures in required {
        for stripe in (0_u32..).take(commit.stripes.len()) {
            let locations: Vec<ShardLocation> = activation
                .shards
                .iter()
                .filter(|shard| shard.is_written && shard.id.stripe.0 == stripe)
                .map(|shard| {
                    let (machine, site) = volume_locations[&shard.volume];
                    (shard.id.shard.0, machine, site)
                })
                .collect();
            if !survives(
                &locations,
                commit.code.data(),
                *failures,
                site_count,
                node_count,
            ) {
                return Err(format!(
                    "stripe {stripe} does not survive {failures} with (shard, machine, site) \
                     {locations:?}"
                ));
            }
        }
    }
    Ok(())
}

fn record_coverage(cluster: &Cluster, activation: &Activation) {
    let pack = &activation.pack;
    let carried_count = pack
        .sources()
        .filter(|source| cluster.logs.is_pack(*source))
        .count();
    let earlier_count: usize = activation
        .source_packs
        .iter()
        .map(|source| source.members.len())
        .sum();
    let cases = [
        (true, "packing: activation checked"),
        (
            pack.commit.content_stripes().len() > 2,
            "packing: pack of several content stripes",
        ),
        (
            pack.members
                .windows(2)
                .any(|pair| pair[0].key == pair[1].key),
            "packing: pack with two versions of an instance",
        ),
        (
            (1..pack.members.len()).contains(&carried_count),
            "packing: late arrival merged into a pack",
        ),
        (
            carried_count < earlier_count,
            "packing: pack rewritten without its dead members",
        ),
        (
            pack.members
                .iter()
                .any(|member| member.extent.length < member.size_bytes),
            "packing: member compressed",
        ),
    ];
    for (_, tag) in cases.into_iter().filter(|(applies, _)| *applies) {
        cluster.sim.hit(tag);
    }
}

/// Reads the stripes of a pack directly from the disks, and checks that the parity of each belongs to
/// its data. All shards must be present.
///
/// # Errors
///
/// Describes the first stripe that is incomplete or wrong.
pub(crate) fn read_stripes(stores: &Stores, commit: &CommitRecord) -> Result<Vec<Vec<u8>>, String> {
    let coder = Coder::new(commit.code);
    let mut stripes = Vec::new();
    for (stripe, index) in commit.stripes.iter().zip(0_u32..) {
        let describe =
            |problem: &str| format!("stripe {index} of pack {}: {problem}", commit.write_id);
        let mut shards: Vec<Bytes> = Vec::new();
        for (volume, shard) in stripe.placement.iter().zip(0_u8..) {
            let id = ShardId {
                write_id: commit.write_id,
                stripe: StripeIndex(index),
                shard: ShardIndex(shard),
            };
            let (_, data) = read_shard(stores, *volume, id).map_err(|reason| describe(&reason))?;
            shards.push(data);
        }
        let data_shards = &shards[..commit.code.data()];
        let stored = deinterleave(data_shards, to_usize(stripe.stripe_bytes))
            .ok_or_else(|| describe("its shards are too short"))?;
        if !coder
            .encode(interleave(commit.code, &stored).into())
            .is_ok_and(|encoded| encoded == shards)
        {
            return Err(describe("its parity does not belong to its data"));
        }
        stripes.push(stored);
    }
    Ok(stripes)
}

/// Returns the content of `member`, given the `stripes` of its pack.
pub(crate) fn decode_member(stripes: &[Vec<u8>], member: &CommitRecord) -> Option<Vec<u8>> {
    let key = keyring().extent_key(member).ok()?;
    let mut extent = Vec::new();
    for section in member.extent_sections() {
        let range = to_usize(section.stored.start)..to_usize(section.stored.end);
        let frames = stripes[section.stripe.0 as usize][range].chunks(to_usize(FRAME_BYTES));
        let frame_count = frames.len();
        let key = key.section_key(&section.salt, section.plaintext.start);
        for (frame, number) in frames.zip(0_u32..) {
            let is_last = section.is_last && number as usize + 1 == frame_count;
            key.decrypt(number, is_last, frame, &mut extent).ok()?;
        }
    }
    decode_extent(&extent, member.size_bytes).ok()
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("simulated objects fit in memory")
}
