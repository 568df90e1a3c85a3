//! Reads every shard of a version in full, and verifies it against the Merkle root in the catalog.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::{StreamExt, stream};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{NodeId, ShardIndex, SiteName, StripeIndex, VolumeId},
    layout::Layout,
    pack::{is_member, is_pack},
    shard::ShardId,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{
    cluster::{Cluster, RECORD_REFRESHES_MAX},
    fetch::ShardRead,
};

/// The maximum number of concurrent shard reads per verification, so that verification does not
/// crowd out client reads.
const CONCURRENT_READS_MAX: usize = 4;
/// [`PackFindings`] is emptied when it has reached this number of shards.
const PACK_FINDINGS_MAX: usize = 1 << 14;

/// The result of verifying one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardFinding {
    /// The shard was read in full and is intact.
    Verified,
    /// The shard was not durable when the write was committed, and is awaiting repair.
    Missing,
    /// The shard's volume is currently unreachable.
    Unreachable(String),
    /// The shard is corrupt, or its volume has lost it.
    Corrupt(String),
}

/// The location and verification result of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardCheck {
    pub stripe: StripeIndex,
    pub shard: ShardIndex,
    /// The volume on which the record places the shard.
    pub volume: VolumeId,
    /// The node of that volume, if the volume is in the layout.
    pub node: Option<NodeId>,
    /// The site of that node.
    pub site: Option<SiteName>,
    pub finding: ShardFinding,
}

/// The results for the shards of packs that one verification has already read. The members of a
/// pack share its shards, which would otherwise be read once for each member.
#[derive(Debug, Default)]
pub struct PackFindings {
    checks: BTreeMap<(ShardId, VolumeId), ShardCheck>,
}

impl ShardCheck {
    /// Returns the ID of the shard. `version` is the record that was verified.
    pub fn shard_id(&self, version: &CommittedVersion) -> ShardId {
        ShardId {
            write_id: version.commit.write_id,
            stripe: self.stripe,
            shard: self.shard,
        }
    }
}

impl PackFindings {
    /// Returns the result for the copy of a shard on `volume`.
    pub fn get(&self, id: ShardId, volume: VolumeId) -> Option<&ShardCheck> {
        self.checks.get(&(id, volume))
    }

    /// Returns the results for the shards of `version`, if all of them are known.
    pub fn checks_of(&self, version: &CommittedVersion) -> Option<Vec<ShardCheck>> {
        shard_locations(version)
            .iter()
            .map(|location| self.at(version, location))
            .collect()
    }

    /// Keeps the results for `version` if it is a member of a pack.
    pub fn record(&mut self, version: &CommittedVersion, checks: &[ShardCheck]) {
        if !is_member(&version.commit) {
            return;
        }
        if self.checks.len() >= PACK_FINDINGS_MAX {
            self.checks.clear();
        }
        for check in checks {
            self.checks
                .insert((check.shard_id(version), check.volume), check.clone());
        }
    }

    fn at(&self, version: &CommittedVersion, location: &ShardLocation) -> Option<ShardCheck> {
        let id = ShardId {
            write_id: version.commit.write_id,
            stripe: location.stripe,
            shard: location.shard,
        };
        self.get(id, location.volume).cloned()
    }
}

/// Verifies the shards that a version requires, in order. Shards that were moved concurrently are
/// verified at their new locations. The results refer to the returned record.
pub async fn verify(
    cluster: &Arc<Cluster>,
    committed: &CommittedVersion,
    known: &mut PackFindings,
) -> Result<(CommittedVersion, Vec<ShardCheck>), RequestError> {
    let mut record = Arc::new(committed.clone());
    let mut results = check_unknown(cluster, &record, known).await?;
    for _ in 0..RECORD_REFRESHES_MAX {
        // A lookup never returns the record of a pack itself.
        if is_pack(&record.commit) || !results.iter().any(|(_, may_be_stale)| *may_be_stale) {
            break;
        }
        let Some(refreshed) = cluster
            .refresh_record(&record, pacsvault_ports::peer::Freshness::Linearizable)
            .await?
        else {
            break;
        };
        let refreshed = Arc::new(refreshed);
        if refreshed.commit.write_id == record.commit.write_id {
            // A shard that has not moved keeps its result, unless that result may have been due to
            // a stale record.
            let old_locations: BTreeSet<ShardLocation> =
                shard_locations(&record).into_iter().collect();
            let new_locations = shard_locations(&refreshed);
            let rechecks =
                new_locations
                    .iter()
                    .zip(&results)
                    .filter(|(location, (_, may_be_stale))| {
                        *may_be_stale || !old_locations.contains(location)
                    });
            let rechecks = check_all(
                cluster,
                rechecks.map(|(location, _)| *location).collect(),
                &refreshed,
            )
            .await?;
            for (check, may_be_stale) in rechecks {
                let index = new_locations.iter().position(|location| {
                    (location.stripe, location.shard) == (check.stripe, check.shard)
                });
                results[index.expect("the shard was taken from this list")] = (check, may_be_stale);
            }
        } else {
            results = check_unknown(cluster, &refreshed, known).await?;
        }
        record = refreshed;
    }
    let checks: Vec<ShardCheck> = results.into_iter().map(|(check, _)| check).collect();
    known.record(&record, &checks);
    Ok((Arc::unwrap_or_clone(record), checks))
}

/// Like [`check_all`] for all shards of `record`, but reads only those that are not in `known`.
async fn check_unknown(
    cluster: &Arc<Cluster>,
    record: &Arc<CommittedVersion>,
    known: &PackFindings,
) -> Result<Vec<(ShardCheck, bool)>, RequestError> {
    let mut results = Vec::new();
    let mut unknown = Vec::new();
    for location in shard_locations(record) {
        match known.at(record, &location) {
            Some(check) => results.push((check, false)),
            None => unknown.push(location),
        }
    }
    results.extend(check_all(cluster, unknown, record).await?);
    results.sort_by_key(|(check, _)| (check.stripe, check.shard));
    Ok(results)
}

/// The recorded location of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ShardLocation {
    stripe: StripeIndex,
    shard: ShardIndex,
    volume: VolumeId,
    persisted: bool,
}

fn shard_locations(committed: &CommittedVersion) -> Vec<ShardLocation> {
    let mut locations = Vec::new();
    for (index, stripe) in committed.commit.required_stripes() {
        for (volume, shard) in stripe.placement.iter().zip(0_u8..) {
            let persisted = stripe.persisted & (1 << shard) != 0;
            locations.push(ShardLocation {
                stripe: index,
                shard: ShardIndex(shard),
                volume: *volume,
                persisted,
            });
        }
    }
    locations
}

/// Verifies the shards in order. Each result is paired with whether it may be due to a stale
/// record.
async fn check_all(
    cluster: &Arc<Cluster>,
    locations: Vec<ShardLocation>,
    committed: &Arc<CommittedVersion>,
) -> Result<Vec<(ShardCheck, bool)>, RequestError> {
    let layout = cluster.layout().await?;
    // The futures own their arguments so that the verification future is `Send`.
    let checks = stream::iter(locations)
        .map(|location| check_shard(cluster.clone(), layout.clone(), committed.clone(), location));
    Ok(checks.buffered(CONCURRENT_READS_MAX).collect().await)
}

async fn check_shard(
    cluster: Arc<Cluster>,
    layout: Arc<Layout>,
    committed: Arc<CommittedVersion>,
    location: ShardLocation,
) -> (ShardCheck, bool) {
    let mut finding = ShardFinding::Missing;
    let mut may_be_stale = false;
    if location.persisted {
        let response =
            ShardRead::full(&committed, location.stripe, location.shard, location.volume)
                .execute(&cluster, &layout)
                .await;
        may_be_stale = response
            .as_ref()
            .is_err_and(|error| error.class == Class::NotFound);
        finding = classify(response);
    }
    let node = layout.node_of(location.volume);
    let check = ShardCheck {
        stripe: location.stripe,
        shard: location.shard,
        volume: location.volume,
        node: node.map(|node| node.id),
        site: node.map(|node| node.site.clone()),
        finding,
    };
    (check, may_be_stale)
}

fn classify<T>(response: Result<T, RequestError>) -> ShardFinding {
    match response {
        Ok(_) => ShardFinding::Verified,
        Err(error) => match error.class {
            Class::Retry | Class::Unknown | Class::Exhausted => {
                ShardFinding::Unreachable(error.message)
            }
            Class::NotFound if error.code == ErrorCode::UnknownVolume => {
                ShardFinding::Unreachable(error.message)
            }
            Class::Reject | Class::NotFound | Class::Corrupt | Class::Bug => {
                ShardFinding::Corrupt(error.message)
            }
        },
    }
}
