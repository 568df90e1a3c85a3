//! Deleting, restoring and sweeping in simulated clusters, while nodes crash, links break and disks rot. The window is seconds long, so
//! that restores race with purges. Beside that, writers race for one object of a bucket, each on the condition that it is as they saw it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_catalog::objects;
use pacsvault_chaos::{
    checks::{orphans, replicas::compare_rows, work::Work},
    clients::Client,
    cluster::Cluster,
    exec::Sim,
    faults::Nemesis,
    scenario::Fault,
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{Command, buckets::Change, command::Govern, history::Point},
    ids::{Extent, ObjectKey, VersionNumber, WallMillis},
    policy::Policy,
    receipt::Receipt,
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::peer::{Class, Freshness, accepted};

const SEEDS: u64 = 28;
const FAULTS_FOR: Duration = Duration::from_secs(60);
const SWEPT_WITHIN: Duration = Duration::from_secs(900);
const RACED: &str = "main/@plans/raced";
const WINDOW_S: u32 = 2;
/// Longest pause before a restore. The clock of the trash lags while leaders change.
const PAUSE_MS_MAX: u64 = 12_000;

/// `Ok(None)`: it is surely not there.
async fn read(client: &Coordinator, key: &ObjectKey, freshness: Freshness) -> Result<Option<Bytes>, String> {
    match client.get(GetQuery { freshness, ..GetQuery::whole(key.clone()) }).await {
        Ok(download) => download.bytes().await.map(Some).map_err(|fault| fault.to_string()),
        Err(fault) if fault.class == Class::NotFound => Ok(None),
        Err(fault) => Err(fault.to_string()),
    }
}

fn content(key: &ObjectKey) -> Bytes {
    key.to_string().into()
}

/// Stores an object, attacks it, and restores it after a pause. Answers its receipt, and whether it is back; `None` when nobody knows.
async fn story(sim: &Sim, client: &Coordinator, number: u64) -> Option<(Receipt, bool)> {
    let key: ObjectKey = format!("main/1.2.{}/1.3/1.4.{number}", number / 4).parse().expect("a key");
    let put = |content| client.put(PutHeader::new(key.clone(), "application/dicom"), content);
    let receipt = put(content(&key)).await.ok()?.receipt;
    let then: WallMillis = receipt.time;
    sim.wait(Duration::from_secs(1)).await;
    // Catalog time may stand still. What shares the millisecond of the write is a part of that moment.
    if put("ransom".into()).await.ok()?.receipt.time == then {
        return None;
    }
    if !number.is_multiple_of(3) {
        client.delete(key.clone(), None).await.ok()?;
    }
    if let Ok(Some(past)) = read(client, &key, Freshness::AsOf(then)).await {
        assert_eq!(past, content(&key), "the past of {key}");
    }
    sim.wait(Duration::from_millis(number * 1_700 % PAUSE_MS_MAX)).await;
    let outcomes = client.propose(vec![Govern::Revert(key.clone(), Point::Time(then)).into()]).await.ok()?;
    match accepted(&outcomes) {
        Ok(()) => Some((receipt, true)),
        Err(fault) => {
            assert!(fault.class == Class::NotFound && !number.is_multiple_of(3), "{key} is not restored: {fault}");
            Some((receipt, false))
        }
    }
}

/// Overwrites the object that all writers race for, unless another was faster. Answers the version that it was told, and the content.
async fn overwrite(client: &Coordinator, content: String) -> Option<(u32, String)> {
    let key: ObjectKey = RACED.parse().expect("a key");
    let seen = match client.lookup(&key, None, Freshness::Linearizable).await {
        Ok(found) => found.version.0,
        Err(fault) => (fault.class == Class::NotFound).then_some(0)?,
    };
    let mut header = PutHeader::new(key, "text/plain");
    header.bucket = Some(v1::PutOptions { expected: Some(seen), ..Default::default() });
    let stored = client.put(header, content.clone().into()).await.ok()?;
    assert_eq!(stored.receipt.version.0, seen + 1, "an overwrite went past its condition");
    Some((seen + 1, content))
}

/// Answers how many objects came back, how many were purged first, and how many overwrites won.
async fn play(sim: Sim, cluster: Arc<Cluster>) -> [usize; 3] {
    let (faults, work) = (Nemesis::new(&cluster), Work::new(cluster.clone()));
    let tenants =
        vec![v1::TenantPolicy { name: "main".into(), trash_retention_s: Some(WINDOW_S), ..Default::default() }];
    crate::support::found(&cluster, v1::Policy { tenants, ..Policy::first().message().clone() }).await;
    let (client, until) = (Client::new(&work, 0), sim.now() + FAULTS_FOR);
    let (client, sim) = (&client.coordinator(), &sim);
    let curator = |first: u64| async move {
        let mut told = Vec::new();
        for number in (first..).step_by(5).take_while(|_| sim.now() < until) {
            sim.wait(Duration::from_millis(100)).await;
            told.extend(story(sim, client, number).await);
        }
        told
    };
    let create = Change { extent: Extent::of(&RACED.parse().expect("a key")), kind: Kind::Create(false) };
    client.propose(vec![Command::Bucket(Box::new(create))]).await.and_then(|it| accepted(&it)).expect("a bucket");
    let writer = |name: u8| async move {
        let mut won = Vec::new();
        while sim.now() < until {
            won.extend(overwrite(client, format!("{name} at {:?}", sim.now())).await);
            // All wake in the same moment.
            sim.wait(Duration::from_millis(2_000 - u64::from(sim.now().subsec_millis()))).await;
        }
        won
    };
    let healing = async {
        faults.clone().run(until).await;
        faults.heal();
    };
    let (told, won, ()) = futures::join!(join_all((0..5).map(curator)), join_all((0..3).map(writer)), healing);
    let (told, won) = (told.concat(), won.concat());
    let by_version = BTreeMap::from_iter(won.iter().cloned());
    assert_eq!(by_version.len(), won.len(), "two writers have won the same race");
    let purged = BTreeMap::from_iter(told.iter().filter(|(_, is_back)| !is_back).map(|(it, _)| (it.write_id, &it.key)));

    let deadline = sim.now() + SWEPT_WITHIN;
    loop {
        sim.wait(Duration::from_secs(30)).await;
        let replica = cluster.newest().expect("a replica");
        let left = orphans::orphans(&cluster, replica.as_ref(), &replica.layout().expect("a layout")).expect("volumes");
        let Some(left) = left.iter().find(|one| matches!(one.why, orphans::Why::Deleted(_))) else { break };
        assert!(sim.now() < deadline, "what was purged is not swept: {left:?}");
    }
    let view = cluster.newest().expect("a replica").view();
    for (receipt, is_back) in &told {
        let found = read(client, &receipt.key, Freshness::Linearizable).await;
        assert_eq!(found, Ok(is_back.then(|| content(&receipt.key))), "{}", receipt.key);
        let record = objects::by_instance(view.as_ref(), receipt.write_id).expect("a catalog").expect("a record");
        assert_eq!(record.deleted.is_none(), *is_back, "{} came back as a copy", receipt.key);
    }
    if let Some((last, content)) = by_version.last_key_value() {
        let key = RACED.parse().expect("a key");
        let current = objects::lookup(view.as_ref(), &key, None).expect("a catalog").expect("the object").version.0;
        let found = read(client, &key, Freshness::Linearizable).await.expect("the object is readable");
        // A later one may have won without hearing of it.
        assert!(current > *last || (current == *last && found == Some(content.clone().into())), "an overwrite is lost");
        let replaced = (1..current).map(|number| objects::lookup(view.as_ref(), &key, Some(VersionNumber(number))));
        assert!(replaced.into_iter().all(|found| found == Ok(None)), "a version outlives its overwrite");
    }
    compare_rows(&cluster).expect("equal replicas");
    [told.len() - purged.len(), purged.len(), won.len()]
}

#[test]
fn under_faults_what_is_restored_stays_and_what_was_purged_is_swept() {
    let faults = [
        Fault::Crash,
        Fault::PowerLoss,
        Fault::SitePowerLoss,
        Fault::LeaderCrash,
        Fault::IsolateSite,
        Fault::Bridge,
        Fault::ClockJump,
        Fault::BitRot,
    ];
    let counts = crate::support::each_seed(SEEDS, &faults, play);
    let [back, purged, won] = [0, 1, 2].map(|at| counts.iter().map(|count| count[at]).sum::<usize>());
    println!("{back} restored, {purged} purged first, {won} overwrites");
    assert!(back > 100 && purged > 20 && won > 100, "the runs show too little");
}
