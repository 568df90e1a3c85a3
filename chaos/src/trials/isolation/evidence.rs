//! The checks that inspect the catalog and the disks directly.

use std::{collections::BTreeSet, sync::Arc};

use pacsvault_catalog::{audit, objects};
use pacsvault_model::{
    catalog::{CommittedVersion, View},
    ids::{ShardIndex, StripeIndex},
    shard::ShardId,
};

use super::{
    gateway::VIEWER_PREFIX,
    studies::{Instance, Ledger, Study},
};
use crate::{
    checks::disks::{ExpectedShards, contains_text, open_crash_images, persisted_shards, survives},
    cluster::{Cluster, site_stores::SiteStore},
    rng::SimRng,
};

/// Returns the current version with the key of `instance`.
pub(super) fn lookup(cluster: &Cluster, instance: Instance) -> Option<CommittedVersion> {
    objects::lookup(newest_view(cluster).as_ref(), &instance.key(), None)
        .expect("the catalog is readable")
}

/// Checks that every shard that the catalog counts is on a volume, and that these shards alone meet
/// the durability target. A cached copy satisfies neither condition.
pub(super) fn check_redundancy(cluster: &Cluster, instances: &[Instance]) -> Result<(), String> {
    let stores = open_crash_images(cluster);
    let locations = cluster.volume_locations();
    let (site_count, node_count) = cluster.dimensions();
    for &instance in instances {
        let version =
            lookup(cluster, instance).ok_or_else(|| format!("{instance:?} has no record"))?;
        let expected = ExpectedShards::new(&instance.content(), &version);
        let commit = &version.commit;
        for (stripe, index) in commit.stripes.iter().zip(0_u32..) {
            let mut durable = Vec::new();
            for (shard, volume) in persisted_shards(stripe) {
                let id = ShardId {
                    write_id: commit.write_id,
                    stripe: StripeIndex(index),
                    shard: ShardIndex(shard),
                };
                expected
                    .verify(&stores, volume, id)
                    .map_err(|error| format!("shard {id} on volume {volume}: {error}"))?;
                let (machine, site) = locations[&volume];
                durable.push((shard, machine, site));
            }
            for failures in version.durability_target.failures() {
                if !survives(
                    &durable,
                    commit.code.data(),
                    *failures,
                    site_count,
                    node_count,
                ) {
                    return Err(format!("{instance:?} does not survive {failures}"));
                }
            }
        }
    }
    Ok(())
}

/// Returns a volume or cache that has data of `study`, or could have after a power loss.
/// Audit journals are exempt, because an erasure leaves the UID in the audit log.
pub(super) fn find_remains(cluster: &Cluster, study: Study) -> Option<String> {
    let uid = study.uid();
    for machine in cluster.machines().iter() {
        let cache = ("cache", &machine.site_disks[&SiteStore::Cache]);
        let volumes = machine
            .volumes
            .iter()
            .map(|volume| ("volume", &volume.disk));
        for (kind, disk) in volumes.chain([cache]) {
            let crash_image = disk.crash_image(cluster.sim.random(SimRng::bits));
            if contains_text(&crash_image, &uid) {
                return Some(format!("the {kind} of node {}", machine.name));
            }
        }
    }
    None
}

/// Checks that the audit log has every access that was served, and has no journal entry twice.
///
/// A gateway repeats a lookup whose reply was lost. That is another access, and its record has
/// another node or time.
pub(super) fn check_audit_log(cluster: &Cluster, ledger: &Ledger) -> Result<(), String> {
    let view = newest_view(cluster);
    let size = audit::size(view.as_ref()).expect("the catalog is readable");
    let mut records = Vec::new();
    let mut next = 0;
    while next < size {
        let (page, end) =
            audit::page(view.as_ref(), None, next..size).expect("the catalog is readable");
        records.extend(page.into_iter().map(|(record, _)| record));
        next = end;
    }
    let mut unrecorded = ledger.served.clone();
    let mut accesses = BTreeSet::new();
    for record in &records {
        let viewer = &record.on_behalf_of;
        if record.action != "read" || record.denied || !viewer.starts_with(VIEWER_PREFIX) {
            continue;
        }
        if !accesses.insert((viewer, &record.journaled_by, &record.accessed_at)) {
            return Err(format!("the read of {viewer} is recorded twice"));
        }
        let study = unrecorded.get(viewer);
        if study.is_some_and(|study| study.scope().to_string() == record.resource) {
            unrecorded.remove(viewer);
        }
    }
    if let Some((viewer, study)) = unrecorded.first_key_value() {
        return Err(format!("the read of {study:?} by {viewer} is not recorded"));
    }
    match records.iter().find(|record| record.action == "audit-gap") {
        Some(gap) => Err(format!("a journal has a gap at {}", gap.detail)),
        None => Ok(()),
    }
}

fn newest_view(cluster: &Cluster) -> Arc<dyn View> {
    cluster
        .newest_replica()
        .expect("a replica is running")
        .view()
}
