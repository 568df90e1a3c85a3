//! Tests deletion, restoration and garbage collection in simulated clusters with node crashes,
//! partitions and bit rot.
//!
//! The trash retains versions for only seconds, so restores race with purges. Meanwhile, several
//! writers compete for one bucket object with conditional writes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_catalog::objects;
use pacsvault_chaos::{
    checks::{orphans, replicas::compare_rows, workload::Workload},
    clients::Client,
    cluster::Cluster,
    exec::Sim,
    faults::Nemesis,
    scenario::Fault,
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{Command, buckets::BucketChange, command::GovernanceCommand, history::RestorePoint},
    ids::{ObjectKey, ObjectScope, VersionNumber, WallMillis},
    pack::is_member,
    policy::Policy,
    receipt::Receipt,
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::peer::{Class, Freshness, check_outcomes};

use crate::support::{init_cluster, is_full_run, run_with_faults};

/// The standard run ends as soon as every outcome has occurred.
const SEEDS_MAX: u64 = 448;
const FAULT_DURATION: Duration = Duration::from_secs(60);
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(900);
const CONTENDED_KEY: &str = "main/@plans/raced";
const TRASH_RETENTION_S: u32 = 2;
/// Longest pause before a restore. It far exceeds the trash retention, because the retention clock,
/// by which the catalog expires the trash, lags during leader changes.
const PAUSE_MS_MAX: u64 = 12_000;

/// Reads an object. Returns `Ok(None)` if it definitely does not exist.
async fn read(
    client: &Coordinator,
    key: &ObjectKey,
    freshness: Freshness,
) -> Result<Option<Bytes>, String> {
    match client
        .get(GetQuery {
            freshness,
            ..GetQuery::whole(key.clone())
        })
        .await
    {
        Ok(download) => download
            .bytes()
            .await
            .map(Some)
            .map_err(|error| error.to_string()),
        Err(error) if error.class == Class::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

fn content(key: &ObjectKey) -> Bytes {
    key.to_string().into()
}

/// Stores an object, overwrites it as ransomware would, usually deletes it, and restores it after a
/// pause.
///
/// Returns the original receipt and whether the restore succeeded, or `None` if the result is
/// inconclusive.
async fn attack_and_restore(
    sim: &Sim,
    client: &Coordinator,
    number: u64,
) -> Option<(Receipt, bool)> {
    let key: ObjectKey = format!("main/1.2.{}/1.3/1.4.{number}", number / 4)
        .parse()
        .expect("the key is valid");
    let put = |content| client.put(PutHeader::new(key.clone(), "application/dicom"), content);
    let receipt = put(content(&key)).await.ok()?.receipt;
    let stored_at: WallMillis = receipt.time;
    sim.wait(Duration::from_secs(1)).await;
    // Cluster time can stall. An overwrite in the same millisecond as the original would be part of
    // the restore point, so the restore would not undo it.
    if put("ransom".into()).await.ok()?.receipt.time == stored_at {
        return None;
    }
    if !number.is_multiple_of(3) {
        client.delete(key.clone(), None).await.ok()?;
    }
    if let Ok(Some(past_content)) = read(client, &key, Freshness::AsOf(stored_at)).await {
        assert_eq!(past_content, content(&key), "point-in-time read of {key}");
    }
    sim.wait(Duration::from_millis(number * 1_700 % PAUSE_MS_MAX))
        .await;
    let outcomes = client
        .propose(vec![
            GovernanceCommand::Revert(key.clone(), RestorePoint::Time(stored_at)).into(),
        ])
        .await
        .ok()?;
    match check_outcomes(&outcomes) {
        Ok(()) => Some((receipt, true)),
        Err(error) => {
            assert!(
                error.class == Class::NotFound && !number.is_multiple_of(3),
                "{key} is not restored: {error}"
            );
            Some((receipt, false))
        }
    }
}

/// Overwrites the contended object on the condition that its version has not changed. Returns the
/// new version and content on success.
async fn overwrite(client: &Coordinator, content: String) -> Option<(u32, String)> {
    let key: ObjectKey = CONTENDED_KEY.parse().expect("the key is valid");
    let expected_version = match client.lookup(&key, None, Freshness::Linearizable).await {
        Ok(found) => found.version.0,
        Err(error) => (error.class == Class::NotFound).then_some(0)?,
    };
    let mut header = PutHeader::new(key, "text/plain");
    header.bucket = Some(v1::PutOptions {
        expected: Some(expected_version),
        ..Default::default()
    });
    let stored = client.put(header, content.clone().into()).await.ok()?;
    assert_eq!(
        stored.receipt.version.0,
        expected_version + 1,
        "an overwrite ignored its precondition"
    );
    Some((expected_version + 1, content))
}

/// Returns three counts: the objects that were restored, the objects that were purged before they
/// could be restored, and the successful overwrites.
async fn run_scenario(sim: Sim, cluster: Arc<Cluster>) -> [usize; 3] {
    let nemesis = Nemesis::new(&cluster);
    let workload = Workload::new(cluster.clone());
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        trash_retention_s: Some(TRASH_RETENTION_S),
        ..Default::default()
    }];
    init_cluster(
        &cluster,
        v1::Policy {
            tenants,
            ..Policy::development().message().clone()
        },
    )
    .await;
    let client = Client::new(&workload, 0);
    let until = sim.now() + FAULT_DURATION;
    let client = &client.coordinator();
    let sim = &sim;
    let curator = |first: u64| async move {
        let mut restores = Vec::new();
        for number in (first..).step_by(5).take_while(|_| sim.now() < until) {
            sim.wait(Duration::from_millis(100)).await;
            restores.extend(attack_and_restore(sim, client, number).await);
        }
        restores
    };
    let create = BucketChange {
        scope: ObjectScope::containing(&CONTENDED_KEY.parse().expect("the key is valid")),
        kind: Kind::Create(false),
    };
    client
        .propose(vec![Command::Bucket(Box::new(create))])
        .await
        .and_then(|outcomes| check_outcomes(&outcomes))
        .expect("the bucket is created");
    let writer = |name: u8| async move {
        let mut overwrites = Vec::new();
        while sim.now() < until {
            overwrites.extend(overwrite(client, format!("{name} at {:?}", sim.now())).await);
            // Sleep until the start of a second, so that writers that finished within the same
            // second wake together.
            sim.wait(Duration::from_millis(
                2_000 - u64::from(sim.now().subsec_millis()),
            ))
            .await;
        }
        overwrites
    };
    let inject_and_heal = async {
        nemesis.clone().run(until).await;
        nemesis.heal();
    };
    let (restores, overwrites, ()) = futures::join!(
        join_all((0..5).map(curator)),
        join_all((0..3).map(writer)),
        inject_and_heal
    );
    let restores = restores.concat();
    let overwrites = overwrites.concat();
    let by_version = BTreeMap::from_iter(overwrites.iter().cloned());
    assert_eq!(
        by_version.len(),
        overwrites.len(),
        "two conditional writes created the same version"
    );
    let purged = BTreeMap::from_iter(
        restores
            .iter()
            .filter(|(_, is_restored)| !is_restored)
            .map(|(receipt, _)| (receipt.write_id, &receipt.key)),
    );

    let deadline = sim.now() + COLLECTION_TIMEOUT;
    loop {
        sim.wait(Duration::from_secs(30)).await;
        let replica = cluster.newest_replica().expect("a replica is running");
        let remaining = orphans::find_orphans(
            &cluster,
            replica.as_ref(),
            &replica.layout().expect("the replica has a layout"),
        )
        .expect("the volumes can be listed");
        let Some(remaining) = remaining
            .iter()
            .find(|orphan| matches!(orphan.reason, orphans::OrphanReason::Deleted(_)))
        else {
            break;
        };
        assert!(
            sim.now() < deadline,
            "a purged shard was not garbage collected: {remaining:?}"
        );
    }
    let view = cluster
        .newest_replica()
        .expect("a replica is running")
        .view();
    for (receipt, is_restored) in &restores {
        let found = read(client, &receipt.key, Freshness::Linearizable).await;
        assert_eq!(
            found,
            Ok(is_restored.then(|| content(&receipt.key))),
            "{}",
            receipt.key
        );
        let current =
            objects::lookup(view.as_ref(), &receipt.key, None).expect("the catalog is readable");
        assert_eq!(
            current.as_ref().map(|current| current.version),
            is_restored.then_some(receipt.version),
            "{} was restored as a copy",
            receipt.key
        );
        let original = objects::by_write_id(view.as_ref(), receipt.write_id)
            .expect("the catalog is readable")
            .expect("the write has a catalog record");
        assert_eq!(
            original.deleted.is_none(),
            current.is_some_and(|current| !is_member(&current.commit)),
            "the write of {} must be live exactly if it is restored and not packed",
            receipt.key
        );
    }
    if let Some((last, content)) = by_version.last_key_value() {
        let key = CONTENDED_KEY.parse().expect("the key is valid");
        let current = objects::lookup(view.as_ref(), &key, None)
            .expect("the catalog is readable")
            .expect("the contended object exists")
            .version
            .0;
        let found = read(client, &key, Freshness::Linearizable)
            .await
            .expect("the object is readable");
        // A later overwrite may have succeeded without being acknowledged.
        assert!(
            current > *last || (current == *last && found == Some(content.clone().into())),
            "an overwrite is lost"
        );
        let replaced = (1..current)
            .map(|number| objects::lookup(view.as_ref(), &key, Some(VersionNumber(number))));
        assert!(
            replaced.into_iter().all(|found| found == Ok(None)),
            "an overwritten version is still visible"
        );
    }
    compare_rows(&cluster).expect("the replicas are equal");
    [
        restores.len() - purged.len(),
        purged.len(),
        overwrites.len(),
    ]
}

#[test]
fn restores_race_safely_with_purges_under_faults() {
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
    // Purges are rare, because the retention clock lags after each leader change.
    let [mut restored, mut purged, mut overwrites] = [0; 3];
    for seed in 0..SEEDS_MAX {
        let counts = run_with_faults(seed, &faults, run_scenario);
        restored += counts[0];
        purged += counts[1];
        overwrites += counts[2];
        println!("{restored} restored, {purged} purged first, {overwrites} overwrites");
        if !is_full_run() && restored > 0 && purged > 0 && overwrites > 0 {
            return;
        }
    }
    assert!(
        restored > 100 && purged > 20 && overwrites > 100,
        "the runs covered too few cases"
    );
}
