//! Whether what the catalog says is durable is so: everything stored keeps the contract of its profile.
//!
//! **Invariants.** Judged on what a power failure at this instant would leave on the disks; of the code under test only
//! the catalog's words are believed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pacsvault_catalog::{objects, repair};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{self, CommittedVersion},
    ids::{LogIndex, ProfileName, ShardIndex, StripeIndex, VersionNumber, VolumeId, WriteId},
    layout::{DurabilityTarget, Layout, NodeState, Profile, VolumeState, survival::covers},
    shard::ShardId,
};
use pacsvault_ports::peer::Freshness;

use super::{
    disks::{Located, expected, persisted, sound, survives, survivors},
    model::{Attempt, Live},
    orphans::{Orphan, orphans},
    work::Work,
};
use crate::{
    cluster::Cluster,
    keys::keyring,
    scenario::{key_name, study_of},
};

/// Between two looks behind the catalog while faults go on.
const LOOK_EVERY: Duration = Duration::from_millis(2_500);

/// The record of an instance in this replica's catalog, deleted or not.
pub(crate) fn record(replica: &dyn Replica, instance: WriteId) -> Option<CommittedVersion> {
    objects::by_instance(replica.view().as_ref(), instance).ok().flatten()
}

/// How a version is kept now, by this replica's catalog: perhaps in another encoding than its receipt says.
pub(crate) fn kept(replica: &dyn Replica, live: &Live) -> Option<CommittedVersion> {
    objects::lookup(replica.view().as_ref(), &live.acked.commit.key, Some(live.acked.version)).ok().flatten()
}

/// Names of shards that count: what a record says is durable, where, and since which relocation.
type Named = BTreeSet<(ShardId, VolumeId, Option<LogIndex>)>;

fn named(sealed: &CommittedVersion) -> Named {
    let instance = sealed.commit.write_id;
    let of = |(stripe, index): (&pacsvault_model::catalog::StripeRecord, u32)| {
        let since = sealed.moved.get(&StripeIndex(index)).map(|moved| moved.index);
        let id = move |shard| ShardId { instance, stripe: StripeIndex(index), shard: ShardIndex(shard) };
        persisted(stripe).map(move |(shard, volume)| (id(shard), volume, since)).collect::<Vec<_>>()
    };
    sealed.commit.stripes.iter().zip(0_u32..).flat_map(of).collect()
}

/// All that must live, as it is kept now, and its names.
fn all_named(work: &Work, replica: &dyn Replica) -> BTreeMap<(usize, VersionNumber), (Live, CommittedVersion, Named)> {
    let live = work.model(|model| model.must_live());
    let of = |live: Live| {
        let record = kept(replica, &live)?;
        let names = named(&record);
        Some(((live.key, live.acked.version), (live, record, names)))
    };
    live.into_iter().filter_map(of).collect()
}

/// A volume that the record was sealed on although it had been given up before.
fn on_a_fenced_volume(
    cluster: &Cluster,
    layout: &Layout,
    record: &CommittedVersion,
    names: &Named,
) -> Option<VolumeId> {
    let gone = |volume: &VolumeId| layout.volumes.get(volume).is_some_and(|known| known.state == VolumeState::Fenced);
    let before = |volume: &VolumeId| cluster.logs.fenced_by(*volume).is_some_and(|by| record.index > by);
    let mut sealed = names.iter().filter(|(_, _, since)| since.is_none()).map(|(_, volume, _)| *volume);
    sealed.find(|volume| gone(volume) && before(volume))
}

/// Looks behind the catalog for ever: what it calls durable and no fault can have hurt is there, byte for byte, and
/// nothing was sealed on a volume that had been given up.
///
/// What is named before the look and, by a linearizable read, still named after it, was named at that instant.
pub async fn watch_promises(work: Arc<Work>) {
    let cluster = &work.cluster;
    loop {
        cluster.sim.wait(LOOK_EVERY).await;
        let Some(replica) = cluster.newest() else { continue };
        let before = all_named(&work, replica.as_ref());
        let stores = survivors(cluster);
        let names = before.values().flat_map(|(_, _, names)| names);
        let hurt: BTreeSet<(ShardId, VolumeId)> = names
            .filter(|(id, volume, _)| cluster.hurt().may_be_hurt(*volume, id.instance))
            .map(|(id, volume, _)| (*id, *volume))
            .collect();
        if replica.wait(Freshness::Linearizable).await.is_err() {
            continue;
        }
        let after = all_named(&work, replica.as_ref());
        cluster.sim.hit("catalog compared with the disks");
        let Some(layout) = replica.layout() else { continue };
        for (version, (live, record, names)) in &before {
            let Some((_, _, still)) = after.get(version) else { continue };
            if let Some(volume) = on_a_fenced_volume(cluster, &layout, record, names) {
                let (index, instance) = (record.index, record.commit.write_id);
                return work.violation(format!("entry {index} sealed {instance} on volume {volume}, fenced before"));
            }
            let shards = expected(&live.content, record);
            for (id, volume, _) in names.intersection(still).filter(|(id, volume, _)| !hurt.contains(&(*id, *volume))) {
                let bytes = &shards[id.stripe.0 as usize][usize::from(id.shard.0)];
                if let Err(why) = sound(&stores, *volume, *id, bytes) {
                    work.violation(format!("the catalog names shard {id} on volume {volume}, where it is not: {why}"));
                    return;
                }
            }
        }
    }
}

/// Proves that everything stored keeps the contract of its profile: by the catalog, and by the disks. Answers the
/// shards that nothing names; each is due to be swept.
///
/// What nobody was told of counts too: the next fault is drawn as if every stripe had all its shards.
///
/// # Errors
/// The first thing that is not so.
pub fn whole(work: &Work) -> Result<Vec<Orphan>, String> {
    let cluster = &work.cluster;
    let replica = cluster.newest().ok_or("no replica runs")?;
    let layout = replica.layout().ok_or("no layout")?;
    for node in layout.nodes.values().filter(|node| node.state != NodeState::Removed) {
        if node.state != NodeState::Up || node.draining {
            return Err(format!("node {} is {:?}, draining {}", node.name, node.state, node.draining));
        }
    }
    let (quarantined, count) = repair::quarantined(replica.view().as_ref(), 1).map_err(|error| error.to_string())?;
    if count > 0 {
        return Err(format!("{count} stripes are quarantined, such as {quarantined:?}"));
    }
    if let Some(key) = replica.staged().keys().next() {
        return Err(format!("a seal of {key} is staged"));
    }
    let mut records = Vec::new();
    for live in work.model(|model| model.must_live()) {
        let (key, version) = (live.key, live.acked.version);
        let now =
            kept(replica.as_ref(), &live).ok_or_else(|| format!("version {version} of key {key} has no record"))?;
        records.push((live, now));
    }
    let others = unpromised(work, replica.as_ref(), &records).map_err(|error| error.to_string())?;
    let has_others = !others.is_empty();
    records.extend(others);
    for (_, now) in &records {
        let instance = now.commit.write_id;
        for (stripe, index) in now.commit.stripes.iter().zip(0_u32..) {
            let name = format!("stripe {instance}/{index} on {:?}", stripe.placement);
            if stripe.persisted.count_ones() as usize != now.commit.code.total() {
                return Err(format!("{name} has shards {:b}", stripe.persisted));
            }
            if let Some(volume) = stripe.placement.iter().find(|volume| !layout.counts(**volume)) {
                return Err(format!("{name} counts on volume {volume}, which does not count"));
            }
        }
    }
    prove(work, &records)?;
    if has_others {
        cluster.sim.hit("version that need not live proven on the disks");
    }
    orphans(cluster, replica.as_ref(), &layout)
}

/// What clients wrote and the catalog keeps besides the `promised`: writes that were never acknowledged, and versions that a
/// delete may have taken and did not. Each record stands for its own receipt.
fn unpromised(
    work: &Work,
    replica: &dyn Replica,
    promised: &[(Live, CommittedVersion)],
) -> Result<Vec<(Live, CommittedVersion)>, catalog::Error> {
    let view = replica.view();
    let mut seen: BTreeSet<WriteId> = promised.iter().map(|(_, record)| record.commit.write_id).collect();
    let mut records = Vec::new();
    for group in repair::groups(view.as_ref())? {
        for (instance, _) in repair::group_stripes(view.as_ref(), group.placement, None, usize::MAX)? {
            if seen.insert(instance) {
                records
                    .extend(objects::by_instance(view.as_ref(), instance)?.filter(|record| record.deleted.is_none()));
            }
        }
    }
    let written = |record: CommittedVersion| {
        let digest = keyring().details(&record.commit).expect("it opens with its key").digest;
        let is_its = |attempt: &&Attempt| attempt.digest == digest && key_name(attempt.key) == record.commit.key;
        let Attempt { key, content, .. } = work.model(|model| model.attempts().iter().find(is_its).cloned())?;
        Some((Live { key, acked: record.clone(), content }, record))
    };
    Ok(records.into_iter().filter_map(written).collect())
}

fn prove(work: &Work, records: &[(Live, CommittedVersion)]) -> Result<(), String> {
    let cluster = &work.cluster;
    let (homes, stores) = (cluster.homes(), survivors(cluster));
    cluster.sim.hit("everything proven on the disks");
    for (live, record) in records {
        let instance = record.commit.write_id;
        let asked = cluster.asked(study_of(&record.commit.key));
        let owed = promised(&live.acked, record, &asked, cluster.scenario.profiles())?;
        for ((stripe, index), shards) in record.commit.stripes.iter().zip(0_u32..).zip(expected(&live.content, record))
        {
            let mut located: Vec<Located> = Vec::new();
            for (shard, volume) in persisted(stripe) {
                let id = ShardId { instance, stripe: StripeIndex(index), shard: ShardIndex(shard) };
                sound(&stores, volume, id, &shards[usize::from(shard)])
                    .map_err(|why| format!("shard {id} on volume {volume}: {why}"))?;
                let (at, site) = homes[&volume];
                located.push((shard, at, site));
            }
            if stripe.placement.iter().collect::<BTreeSet<_>>().len() < stripe.placement.len() {
                cluster.sim.hit("two shards of a healed stripe on one volume");
            }
            for failures in owed.iter().flat_map(|contract| contract.failures()) {
                if !survives(&located, record.commit.code.data(), *failures, cluster.extent()) {
                    return Err(format!("stripe {instance}/{index} does not survive {failures}: {located:?}"));
                }
            }
        }
        if instance != live.acked.commit.write_id {
            cluster.sim.hit("other encoding of what was acknowledged proven on the disks");
        }
    }
    Ok(())
}

/// What a version must keep that was acknowledged as `acked` and is kept as `record` now: the contract of the profile
/// it is in, and that of its receipt's profile, unless people asked for one that promises less.
///
/// # Errors
/// It is not that content, or kept in a profile that neither its writer nor anybody asked for.
fn promised<'a>(
    acked: &CommittedVersion,
    record: &CommittedVersion,
    asked: &BTreeSet<ProfileName>,
    profiles: impl Iterator<Item = &'a Profile> + Clone,
) -> Result<Vec<DurabilityTarget>, String> {
    let of = |what: &str| format!("version {} of {}: {what}", acked.version, acked.commit.key);
    let (was, is) = (&acked.commit, &record.commit);
    if (&was.key, was.content_id, was.size_bytes, acked.version)
        != (&is.key, is.content_id, is.size_bytes, record.version)
    {
        return Err(of("its record is of other content than its receipt"));
    }
    if was.profile != is.profile && !asked.contains(&is.profile) {
        return Err(of(&format!("it is kept in profile {}, which nobody asked for", is.profile)));
    }
    let contract = |name: &ProfileName| {
        let profile = profiles.clone().find(|profile| profile.name == *name);
        profile
            .map(|profile| profile.durability_target.clone())
            .ok_or_else(|| of(&format!("there is no profile {name}")))
    };
    let (receipt, present) = (contract(&was.profile)?, contract(&is.profile)?);
    let mut weaker = false;
    for name in asked {
        weaker |= !covers(contract(name)?.failures(), &receipt);
    }
    Ok(if weaker { vec![present] } else { vec![present, receipt] })
}

/// One version that must live, and what is left of it.
pub(crate) struct Standing {
    /// Of which key.
    pub key: usize,
    /// Its record now.
    pub sealed: CommittedVersion,
    /// Every stripe has enough sound shards where the catalog names them.
    pub readable: bool,
    /// Every stripe has enough sound shards, those of former homes counted: they stay until the new homes keep the
    /// contract.
    pub recoverable: bool,
    /// Stripes of which too few sound shards are left anywhere they were placed.
    pub lost: Vec<StripeIndex>,
}

/// What is left on the disks of all that must live; `None` when no replica runs.
pub(crate) fn standing(work: &Work) -> Option<Vec<Standing>> {
    standing_on(work, |_| true)
}

/// As [`standing`], with nothing but the disks and replicas of machines that are `wanted`.
pub(crate) fn standing_on(work: &Work, wanted: impl Fn(usize) -> bool) -> Option<Vec<Standing>> {
    let replica = work.cluster.newest_of(&wanted)?;
    let (mut stores, homes) = (survivors(&work.cluster), work.cluster.homes());
    stores.retain(|volume, _| homes.get(volume).is_some_and(|(at, _)| wanted(*at)));
    let of = |live: Live| {
        let sealed = kept(replica.as_ref(), &live)?;
        let shards = expected(&live.content, &sealed);
        let (mut readable, mut recoverable, mut lost) = (true, true, Vec::new());
        for (stripe, index) in sealed.commit.stripes.iter().zip(0_u32..) {
            let bytes = &shards[index as usize];
            let left = |shard: u8, volume: VolumeId| {
                let id =
                    ShardId { instance: sealed.commit.write_id, stripe: StripeIndex(index), shard: ShardIndex(shard) };
                sound(&stores, volume, id, &bytes[usize::from(shard)]).is_ok()
            };
            let needed = sealed.commit.code.data();
            let named: BTreeSet<u8> =
                persisted(stripe).filter(|(shard, volume)| left(*shard, *volume)).map(|(shard, _)| shard).collect();
            let former = sealed.moved.get(&StripeIndex(index)).map(|moved| &moved.former).into_iter().flatten();
            let former = former.filter(|(shard, volume)| left(shard.0, **volume)).map(|(shard, _)| shard.0);
            let anywhere: BTreeSet<u8> = named.iter().copied().chain(former).collect();
            let placed = (0_u8..).zip(&stripe.placement).filter(|(shard, volume)| left(*shard, **volume)).count();
            readable &= named.len() >= needed;
            recoverable &= anywhere.len() >= needed;
            if placed < needed {
                lost.push(StripeIndex(index));
            }
        }
        Some(Standing { key: live.key, sealed, readable, recoverable, lost })
    };
    Some(work.model(|model| model.must_live()).into_iter().filter_map(of).collect())
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::{
        Failures,
        profile::{Code, ReadPreference},
    };

    use super::*;
    use crate::testing::record;

    fn profile(name: &str, sites: u8, nodes: u8) -> Profile {
        let contract = DurabilityTarget::one(Failures { sites, nodes });
        Profile {
            name: name.parse().expect("a name"),
            version: 1,
            code: Code::new(2, 1).expect("a code"),
            minimum_durability: contract.clone(),
            durability_target: contract,
            read_preference: ReadPreference::OwnSite,
        }
    }

    /// What is owed to a version acknowledged in the standard profile, one site, and kept in `profile` now.
    fn owed(kept: &str, asked: &[&str]) -> Result<Vec<DurabilityTarget>, String> {
        let profiles = [profile("standard", 1, 0), profile("strong", 1, 1), profile("weak", 0, 1)];
        let asked = asked.iter().map(|name| name.parse().expect("a name")).collect();
        let mut now = record(90, 1, b"content");
        now.commit.profile = kept.parse().expect("a name");
        promised(&record(1, 1, b"content"), &now, &asked, profiles.iter())
    }

    #[test]
    fn a_version_owes_its_receipt_unless_people_asked_for_less() {
        let (site, more) = (Failures { sites: 1, nodes: 0 }, Failures { sites: 1, nodes: 1 });
        let node = Failures { sites: 0, nodes: 1 };
        let contracts =
            |list: &[Failures]| Ok::<_, String>(list.iter().map(|one| DurabilityTarget::one(*one)).collect::<Vec<_>>());
        assert_eq!(owed("standard", &[]), contracts(&[site, site]));
        assert_eq!(owed("strong", &["strong"]), contracts(&[more, site]));
        assert_eq!(owed("weak", &["strong", "weak"]), contracts(&[node]));
        assert_eq!(owed("standard", &["weak"]), contracts(&[site]), "it may be on its way");
        assert!(owed("weak", &["strong"]).is_err_and(|why| why.contains("nobody asked for")));
    }

    #[test]
    fn a_record_of_other_content_than_its_receipt_is_told() {
        let asked = BTreeSet::new();
        let profiles = [profile("standard", 1, 0)];
        let mut other = record(1, 1, b"contents");
        assert!(promised(&record(1, 1, b"content"), &other, &asked, profiles.iter()).is_err());
        other.commit.content_id = record(1, 1, b"content").commit.content_id;
        assert!(promised(&record(1, 1, b"content"), &other, &asked, profiles.iter()).is_err(), "of another size");
    }
}
