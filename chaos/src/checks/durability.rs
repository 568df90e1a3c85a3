//! Checks that the shards listed in the catalog exist on disk and meet the durability target of
//! their profile.
//!
//! The checks use the data that a power failure at this instant would leave on the disks. They read
//! the catalog, but do not rely on the cluster's health reports.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use pacsvault_catalog::{objects, packs, repair};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{self, CommittedVersion},
    ids::{LogIndex, ProfileName, ShardIndex, StripeIndex, VersionNumber, VolumeId, WriteId},
    layout::{DurabilityTarget, Layout, NodeState, Profile, VolumeState, survival::covers},
    pack::{is_member, is_pack},
    shard::ShardId,
};
use pacsvault_ports::peer::Freshness;

use super::{
    disks::{ExpectedShards, ShardLocation, Stores, open_crash_images, persisted_shards, survives},
    model::{AttemptOutcome, RequiredVersion, WriteAttempt},
    orphans::{Orphan, find_orphans_in},
    packs::{check_activations, decode_member, read_stripes},
    workload::Workload,
};
use crate::{cluster::Cluster, keys::keyring, scenario::key_name};

/// Interval between comparisons of the catalog with the disks while faults are being injected.
const CHECK_INTERVAL: Duration = Duration::from_millis(2_500);

/// Returns the record of a write in this replica's catalog, even if the version is marked deleted.
pub(crate) fn record_by_write_id(
    replica: &dyn Replica,
    write_id: WriteId,
) -> Option<CommittedVersion> {
    objects::by_write_id(replica.view().as_ref(), write_id)
        .ok()
        .flatten()
}

/// Returns this replica's current record of a version. It differs from the receipt if the version
/// has been moved or re-encoded.
pub(crate) fn current_record(
    replica: &dyn Replica,
    required_version: &RequiredVersion,
) -> Option<CommittedVersion> {
    objects::lookup(
        replica.view().as_ref(),
        &required_version.acked_record.commit.key,
        Some(required_version.acked_record.version),
    )
    .ok()
    .flatten()
}

/// The shards that a record marks as persisted, each with its volume and the log index of its
/// stripe's last relocation.
type ListedShards = BTreeSet<(ShardId, VolumeId, Option<LogIndex>)>;

fn listed_shards(committed: &CommittedVersion) -> ListedShards {
    let write_id = committed.commit.write_id;
    let stripe_shards = |(stripe, index): (&pacsvault_model::catalog::StripeRecord, u32)| {
        let moved_at = committed
            .relocations
            .get(&StripeIndex(index))
            .map(|moved| moved.index);
        let id = move |shard| ShardId {
            write_id,
            stripe: StripeIndex(index),
            shard: ShardIndex(shard),
        };
        persisted_shards(stripe)
            .map(move |(shard, volume)| (id(shard), volume, moved_at))
            .collect::<Vec<_>>()
    };
    committed
        .commit
        .stripes
        .iter()
        .zip(0_u32..)
        .flat_map(stripe_shards)
        .collect()
}

/// Returns the current record and listed shards of every version that must be readable. Versions
/// for which `replica` has no record are omitted.
fn listed_shards_by_version(
    workload: &Workload,
    replica: &dyn Replica,
) -> BTreeMap<(usize, VersionNumber), (RequiredVersion, CommittedVersion, ListedShards)> {
    let required_versions = workload.with_model(|model| model.required_versions());
    let with_record = |required_version: RequiredVersion| {
        let record = current_record(replica, &required_version)?;
        let listed = listed_shards(&record);
        Some((
            (required_version.key, required_version.acked_record.version),
            (required_version, record, listed),
        ))
    };
    required_versions
        .into_iter()
        .filter_map(with_record)
        .collect()
}

/// Returns a volume to which `record` was committed although the volume was already fenced. Ignores
/// relocated stripes and volumes that are no longer fenced.
fn find_volume_fenced_before_commit(
    cluster: &Cluster,
    layout: &Layout,
    record: &CommittedVersion,
    listed: &ListedShards,
) -> Option<VolumeId> {
    let is_fenced = |volume: &VolumeId| {
        layout
            .volumes
            .get(volume)
            .is_some_and(|entry| entry.state == VolumeState::Fenced)
    };
    let fenced_before_commit = |volume: &VolumeId| {
        cluster
            .logs
            .fenced_by(*volume)
            .is_some_and(|fenced_at| record.index > fenced_at)
    };
    let mut original_volumes = listed
        .iter()
        .filter(|(_, _, moved_at)| moved_at.is_none())
        .map(|(_, volume, _)| *volume);
    original_volumes.find(|volume| is_fenced(volume) && fenced_before_commit(volume))
}

/// Periodically compares the catalog with the disks.
///
/// Every shard that the catalog marks as persisted must exist with the expected bytes, unless a
/// fault may have damaged it. No write may be committed to a volume that was already fenced.
///
/// The catalog is read before the disks are captured, and again afterward with a linearizable read.
/// A shard that both reads list was therefore listed when the disks were captured.
pub async fn monitor_durability(workload: Arc<Workload>) {
    let cluster = &workload.cluster;
    loop {
        cluster.sim.wait(CHECK_INTERVAL).await;
        check_activations(&workload);
        let Some(replica) = cluster.newest_replica() else {
            continue;
        };
        let before = listed_shards_by_version(&workload, replica.as_ref());
        let stores = open_crash_images(cluster);
        let listed = before.values().flat_map(|(_, _, listed)| listed);
        let maybe_damaged: BTreeSet<(ShardId, VolumeId)> = listed
            .filter(|(id, volume, _)| cluster.corruption().may_affect_write(*volume, id.write_id))
            .map(|(id, volume, _)| (*id, *volume))
            .collect();
        if replica.wait(Freshness::Linearizable).await.is_err() {
            continue;
        }
        let after = listed_shards_by_version(&workload, replica.as_ref());
        cluster.sim.hit("catalog compared with the disks");
        let Some(layout) = replica.layout() else {
            continue;
        };
        // The members of a pack share its shards.
        let mut verified = BTreeSet::new();
        for (version_id, (required_version, record, listed)) in &before {
            let Some((_, _, still_listed)) = after.get(version_id) else {
                continue;
            };
            if let Some(volume) = find_volume_fenced_before_commit(cluster, &layout, record, listed)
            {
                let index = record.index;
                let write_id = record.commit.write_id;
                return workload.report_violation(format!(
                    "entry {index} committed {write_id} to volume {volume}, which was fenced \
                     before that entry"
                ));
            }
            let shards = ExpectedShards::new(&required_version.content, record);
            for (id, volume, _) in listed
                .intersection(still_listed)
                .filter(|(id, volume, _)| !maybe_damaged.contains(&(*id, *volume)))
            {
                if verified.insert((*id, *volume))
                    && let Err(reason) = shards.verify(&stores, *volume, *id)
                {
                    workload.report_violation(format!(
                        "the catalog lists shard {id} on volume {volume}, but it is missing or \
                         corrupt: {reason}"
                    ));
                    return;
                }
            }
        }
    }
}

/// Checks, against both the catalog and the disks, that all stored data is fully redundant. Returns
/// the orphaned shards, which garbage collection must eventually free.
///
/// Unacknowledged writes are included, because the next fault is chosen on the assumption that
/// every stripe has all of its shards.
///
/// # Errors
///
/// Returns a description of the first condition that is not met.
pub fn check_full_redundancy(workload: &Workload) -> Result<Vec<Orphan>, String> {
    let cluster = &workload.cluster;
    let replica = cluster.newest_replica().ok_or("no replica is running")?;
    let layout = replica.layout().ok_or("no layout")?;
    for node in layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed)
    {
        if node.state != NodeState::Up || node.draining {
            return Err(format!(
                "node {} is {:?}, draining {}",
                node.name, node.state, node.draining
            ));
        }
    }
    let (quarantined, count) =
        repair::quarantined(replica.view().as_ref(), 1).map_err(|error| error.to_string())?;
    if count > 0 {
        return Err(format!(
            "{count} stripes are quarantined, such as {quarantined:?}"
        ));
    }
    if let Some(study) = replica.open_packs().keys().next() {
        return Err(format!("{study} has an open pack"));
    }
    let mut records = Vec::new();
    for required_version in workload.with_model(|model| model.required_versions()) {
        let key = required_version.key;
        let version = required_version.acked_record.version;
        let record = current_record(replica.as_ref(), &required_version)
            .ok_or_else(|| format!("version {version} of key {key} has no record"))?;
        records.push((required_version, record));
    }
    let unrequired = unrequired_versions(workload, replica.as_ref(), &records)
        .map_err(|error| error.to_string())?;
    let has_unrequired = !unrequired.is_empty();
    records.extend(unrequired);
    for (_, record) in &records {
        let write_id = record.commit.write_id;
        for (stripe, index) in record.commit.stripes.iter().zip(0_u32..) {
            let name = format!("stripe {write_id}/{index} on {:?}", stripe.placement);
            if stripe.persisted.count_ones() as usize != record.commit.code.total() {
                return Err(format!("{name} has shards {:b}", stripe.persisted));
            }
            if let Some(volume) = stripe
                .placement
                .iter()
                .find(|volume| !layout.is_available(**volume))
            {
                return Err(format!("{name} depends on unavailable volume {volume}"));
            }
        }
    }
    let stores = open_crash_images(cluster);
    verify_on_disks(workload, &stores, &records)?;
    verify_members(cluster, &stores, &records)?;
    if has_unrequired {
        cluster.sim.hit("optional version verified on disk");
    }
    find_orphans_in(&stores, replica.as_ref(), &layout)
}

/// Returns the undeleted, client-written versions in the catalog other than `required`:
/// unacknowledged writes, and versions that a delete could have removed but did not. The current
/// record of each version is also used as its `acked_record`.
fn unrequired_versions(
    workload: &Workload,
    replica: &dyn Replica,
    required: &[(RequiredVersion, CommittedVersion)],
) -> Result<Vec<(RequiredVersion, CommittedVersion)>, catalog::Error> {
    let view = replica.view();
    let mut seen: BTreeSet<WriteId> = BTreeSet::new();
    let mut records = Vec::new();
    for group in repair::groups(view.as_ref())? {
        for (write_id, _) in
            repair::group_stripes(view.as_ref(), group.placement, None, usize::MAX)?
        {
            if seen.insert(write_id)
                && let Some(record) = objects::by_write_id(view.as_ref(), write_id)?
                && record.deleted.is_none()
            {
                if is_pack(&record.commit) {
                    records.extend(packs::members(view.as_ref(), &record)?);
                } else {
                    records.push(record);
                }
            }
        }
    }
    records.retain(|record| {
        !required.iter().any(|(_, other)| {
            other.version == record.version && other.commit.key == record.commit.key
        })
    });
    let with_content = |record: CommittedVersion| {
        let digest = keyring()
            .decrypt_details(&record.commit)
            .expect("the keyring decrypts the record")
            .digest;
        let is_source = |attempt: &&WriteAttempt| {
            attempt.digest == digest && key_name(attempt.key) == record.commit.key
        };
        let WriteAttempt { key, content, .. } =
            workload.with_model(|model| model.attempts().iter().find(is_source).cloned())?;
        Some((
            RequiredVersion {
                key,
                acked_record: record.clone(),
                content,
            },
            record,
        ))
    };
    Ok(records.into_iter().filter_map(with_content).collect())
}

/// Checks that every persisted shard of `records` is intact on disk, and that each stripe meets its
/// required durability targets.
fn verify_on_disks(
    workload: &Workload,
    stores: &Stores,
    records: &[(RequiredVersion, CommittedVersion)],
) -> Result<(), String> {
    let cluster = &workload.cluster;
    let volume_locations = cluster.volume_locations();
    let mut verified = Vec::new();
    cluster.sim.hit("all versions verified on disk");
    for (required_version, record) in records {
        let write_id = record.commit.write_id;
        let study = record.commit.key.study();
        let requested_profiles =
            study.map_or_else(BTreeSet::new, |study| cluster.requested_profiles(study));
        let required_targets = required_durability(
            &required_version.acked_record,
            record,
            &requested_profiles,
            cluster.scenario.profiles(),
        )?;
        // The members of a pack share its shards, but their receipts can have different targets.
        let requirement = (write_id, required_targets.clone());
        if verified.contains(&requirement) {
            continue;
        }
        verified.push(requirement);
        let shards = ExpectedShards::new(&required_version.content, record);
        for (stripe, index) in record.commit.stripes.iter().zip(0_u32..) {
            let mut locations: Vec<ShardLocation> = Vec::new();
            for (shard, volume) in persisted_shards(stripe) {
                let id = ShardId {
                    write_id,
                    stripe: StripeIndex(index),
                    shard: ShardIndex(shard),
                };
                shards
                    .verify(stores, volume, id)
                    .map_err(|reason| format!("shard {id} on volume {volume}: {reason}"))?;
                let (machine, site) = volume_locations[&volume];
                locations.push((shard, machine, site));
            }
            if stripe.placement.iter().collect::<BTreeSet<_>>().len() < stripe.placement.len() {
                cluster
                    .sim
                    .hit("two shards of a healed stripe on one volume");
            }
            let (site_count, node_count) = cluster.dimensions();
            for failures in required_targets.iter().flat_map(|target| target.failures()) {
                if !survives(
                    &locations,
                    record.commit.code.data(),
                    *failures,
                    site_count,
                    node_count,
                ) {
                    return Err(format!(
                        "stripe {write_id}/{index} does not survive {failures}: {locations:?}"
                    ));
                }
            }
        }
        if write_id != record.commit.encryption.write_id {
            cluster.sim.hit("re-encoded version verified on disk");
        }
    }
    Ok(())
}

/// Checks that the pack of each member among `records` contains the bytes that the client wrote.
fn verify_members(
    cluster: &Cluster,
    stores: &Stores,
    records: &[(RequiredVersion, CommittedVersion)],
) -> Result<(), String> {
    let mut packs: BTreeMap<WriteId, Vec<Vec<u8>>> = BTreeMap::new();
    for (required_version, record) in records {
        let commit = &record.commit;
        if !is_member(commit) {
            continue;
        }
        let extent = commit.encryption.extent;
        let stripes = match packs.entry(commit.write_id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(read_stripes(stores, commit)?),
        };
        if decode_member(stripes, commit).is_none_or(|content| content != required_version.content)
        {
            return Err(format!(
                "{extent:?} of pack {} is not the content of version {} of {}",
                commit.write_id, record.version, commit.key
            ));
        }
        cluster.sim.hit("packing: member verified on disk");
        if commit.write_id != commit.encryption.write_id {
            cluster
                .sim
                .hit("packing: re-encoded member verified on disk");
        }
    }
    Ok(())
}

/// Returns the durability targets that a version must meet, given the record in its receipt
/// (`acked_record`) and its current `record`.
///
/// The target of the current profile always applies. The target of the receipt's profile also
/// applies, unless an operator has requested a weaker profile.
///
/// # Errors
///
/// Fails if the record describes different content than the receipt, if it uses a profile that
/// neither the writer nor an operator requested, or if a profile is not in `profiles`.
fn required_durability<'a>(
    acked_record: &CommittedVersion,
    record: &CommittedVersion,
    requested_profiles: &BTreeSet<ProfileName>,
    profiles: impl Iterator<Item = &'a Profile> + Clone,
) -> Result<Vec<DurabilityTarget>, String> {
    let describe = |problem: &str| {
        format!(
            "version {} of {}: {problem}",
            acked_record.version, acked_record.commit.key
        )
    };
    let original = &acked_record.commit;
    let current = &record.commit;
    let has_same_content = original.key == current.key
        && original.content_id == current.content_id
        && original.size_bytes == current.size_bytes
        && acked_record.version == record.version;
    if !has_same_content {
        return Err(describe(
            "its record and its receipt describe different content",
        ));
    }
    if original.profile != current.profile && !requested_profiles.contains(&current.profile) {
        return Err(describe(&format!(
            "it is stored with profile {}, which was never requested",
            current.profile
        )));
    }
    let target_of = |name: &ProfileName| {
        let profile = profiles.clone().find(|profile| profile.name == *name);
        profile
            .map(|profile| profile.durability_target.clone())
            .ok_or_else(|| describe(&format!("there is no profile {name}")))
    };
    let receipt_target = target_of(&original.profile)?;
    let current_target = target_of(&current.profile)?;
    let mut weaker_requested = false;
    for name in requested_profiles {
        weaker_requested |= !covers(target_of(name)?.failures(), &receipt_target);
    }
    Ok(if weaker_requested {
        vec![current_target]
    } else {
        vec![current_target, receipt_target]
    })
}

/// The on-disk state of a version.
pub(crate) struct VersionHealth {
    /// The index of the key in the scenario.
    pub key: usize,
    /// The current catalog record.
    pub record: CommittedVersion,
    /// Whether every stripe has enough intact shards on the volumes that the catalog lists.
    pub readable: bool,
    /// Whether every stripe has enough intact shards if former locations are included. Shards stay
    /// in a former location until the new locations meet the durability target.
    pub recoverable: bool,
    /// The stripes that have too few intact shards in their placement, even when shards that are
    /// not marked as persisted are counted.
    pub lost_stripes: Vec<StripeIndex>,
}

/// Returns the on-disk state of every version that must be readable, or `None` if no replica is
/// running.
pub(crate) fn version_health(workload: &Workload) -> Option<Vec<VersionHealth>> {
    version_health_on(workload, |_| true)
}

/// Like [`version_health`], but uses only the disks and replicas of the machines for which
/// `include` returns `true`.
pub(crate) fn version_health_on(
    workload: &Workload,
    include: impl Fn(usize) -> bool,
) -> Option<Vec<VersionHealth>> {
    let versions = workload.with_model(|model| model.required_versions());
    inspect_versions(workload, versions, include, current_record)
}

/// Returns the lost versions that ADR 0005 permits: the leader recovered a member without all
/// of its shards, no client received a receipt for the version, and too few shards remain.
pub(crate) fn lost_unacknowledged_versions(workload: &Workload) -> Vec<VersionHealth> {
    let cluster = &workload.cluster;
    let Some(replica) = cluster.newest_replica() else {
        return Vec::new();
    };
    let attempts = workload.with_model(|model| model.attempts().to_vec());
    let unacknowledged_version = |attempt: &WriteAttempt| {
        let committed = record_by_write_id(replica.as_ref(), attempt.write_id)?;
        let is_acked = attempts.iter().any(|other| {
            matches!(&other.outcome, AttemptOutcome::Acked { record, .. }
                if other.key == attempt.key && record.version == committed.version)
        });
        (!is_acked).then(|| RequiredVersion {
            key: attempt.key,
            acked_record: committed,
            content: attempt.content.clone(),
        })
    };
    let versions = attempts
        .iter()
        .filter(|attempt| cluster.logs.is_incomplete_write(attempt.write_id))
        .filter_map(unacknowledged_version)
        .collect();
    // A version in the trash has no current record, but it is repaired until it is purged.
    let unpurged_record = |replica: &dyn Replica, version: &RequiredVersion| {
        let record = &version.acked_record;
        current_record(replica, version)
            .or_else(|| record.deleted.is_none().then(|| record.clone()))
    };
    let mut lost =
        inspect_versions(workload, versions, |_| true, unpurged_record).unwrap_or_default();
    lost.retain(|health| !health.recoverable && !health.lost_stripes.is_empty());
    lost
}

fn inspect_versions(
    workload: &Workload,
    versions: Vec<RequiredVersion>,
    include: impl Fn(usize) -> bool,
    record_of: impl Fn(&dyn Replica, &RequiredVersion) -> Option<CommittedVersion>,
) -> Option<Vec<VersionHealth>> {
    let replica = workload.cluster.newest_replica_among(&include)?;
    let mut stores = open_crash_images(&workload.cluster);
    let volume_locations = workload.cluster.volume_locations();
    stores.retain(|volume, _| {
        volume_locations
            .get(volume)
            .is_some_and(|(machine, _)| include(*machine))
    });
    // The members of a pack share its shards, so each shard is read only once.
    let results = RefCell::new(BTreeMap::new());
    let inspect = |required_version: RequiredVersion| {
        let committed = record_of(replica.as_ref(), &required_version)?;
        let shards = ExpectedShards::new(&required_version.content, &committed);
        let mut readable = true;
        let mut recoverable = true;
        let mut lost_stripes = Vec::new();
        for (stripe, index) in committed.commit.stripes.iter().zip(0_u32..) {
            let is_intact = |shard: u8, volume: VolumeId| {
                let id = ShardId {
                    write_id: committed.commit.write_id,
                    stripe: StripeIndex(index),
                    shard: ShardIndex(shard),
                };
                *results
                    .borrow_mut()
                    .entry((id, volume))
                    .or_insert_with(|| shards.verify(&stores, volume, id).is_ok())
            };
            let needed = committed.commit.code.data();
            let listed: BTreeSet<u8> = persisted_shards(stripe)
                .filter(|(shard, volume)| is_intact(*shard, *volume))
                .map(|(shard, _)| shard)
                .collect();
            let former = committed
                .relocations
                .get(&StripeIndex(index))
                .map(|moved| &moved.former)
                .into_iter()
                .flatten();
            let former = former
                .filter(|(shard, volume)| is_intact(shard.0, **volume))
                .map(|(shard, _)| shard.0);
            let listed_or_former: BTreeSet<u8> = listed.iter().copied().chain(former).collect();
            let placed_count = (0_u8..)
                .zip(&stripe.placement)
                .filter(|(shard, volume)| is_intact(*shard, **volume))
                .count();
            readable &= listed.len() >= needed;
            recoverable &= listed_or_former.len() >= needed;
            if placed_count < needed {
                lost_stripes.push(StripeIndex(index));
            }
        }
        Some(VersionHealth {
            key: required_version.key,
            record: committed,
            readable,
            recoverable,
            lost_stripes,
        })
    };
    Some(versions.into_iter().filter_map(inspect).collect())
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::{Failures, profile::Code};

    use super::*;
    use crate::testing::record;

    fn profile(name: &str, sites: u8, nodes: u8) -> Profile {
        let target = DurabilityTarget::single(Failures { sites, nodes });
        Profile {
            name: name.parse().expect("the name is valid"),
            version: 1,
            code: Code::new(2, 1).expect("2+1 is a valid code"),
            minimum_durability: target.clone(),
            durability_target: target,
            media: pacsvault_model::layout::Media::Disks,
            pack_profile: None,
        }
    }

    /// Returns the targets for a version that was acknowledged with the standard profile and is now
    /// stored with `current_profile`.
    fn targets_for(
        current_profile: &str,
        requested_profiles: &[&str],
    ) -> Result<Vec<DurabilityTarget>, String> {
        let profiles = [
            profile("standard", 1, 0),
            profile("strong", 1, 1),
            profile("weak", 0, 1),
        ];
        let requested_profiles = requested_profiles
            .iter()
            .map(|name| name.parse().expect("the name is valid"))
            .collect();
        let mut current = record(90, 1, b"content");
        current.commit.profile = current_profile.parse().expect("the name is valid");
        required_durability(
            &record(1, 1, b"content"),
            &current,
            &requested_profiles,
            profiles.iter(),
        )
    }

    #[test]
    fn receipt_target_applies_unless_weaker_profile_was_requested() {
        let site = Failures { sites: 1, nodes: 0 };
        let site_and_node = Failures { sites: 1, nodes: 1 };
        let node = Failures { sites: 0, nodes: 1 };
        let targets = |list: &[Failures]| {
            Ok::<_, String>(
                list.iter()
                    .map(|failures| DurabilityTarget::single(*failures))
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(targets_for("standard", &[]), targets(&[site, site]));
        assert_eq!(
            targets_for("strong", &["strong"]),
            targets(&[site_and_node, site])
        );
        assert_eq!(targets_for("weak", &["strong", "weak"]), targets(&[node]));
        assert_eq!(
            targets_for("standard", &["weak"]),
            targets(&[site]),
            "re-encoding may be in progress"
        );
        assert!(
            targets_for("weak", &["strong"])
                .is_err_and(|reason| reason.contains("was never requested"))
        );
    }

    #[test]
    fn record_that_differs_from_receipt_is_reported() {
        let requested_profiles = BTreeSet::new();
        let profiles = [profile("standard", 1, 0)];
        let mut other = record(1, 1, b"contents");
        assert!(
            required_durability(
                &record(1, 1, b"content"),
                &other,
                &requested_profiles,
                profiles.iter()
            )
            .is_err()
        );
        other.commit.content_id = record(1, 1, b"content").commit.content_id;
        assert!(
            required_durability(
                &record(1, 1, b"content"),
                &other,
                &requested_profiles,
                profiles.iter()
            )
            .is_err(),
            "the sizes differ"
        );
    }
}
