//! Tests erasures and their sweeps in simulated clusters with node crashes, power losses,
//! partitions and leader changes.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::{erasure, objects};
use pacsvault_chaos::{
    checks::{disks::contains_text, workload::Workload},
    clients::Client,
    cluster::Cluster,
    exec::{ProcessId, Sim},
    faults::Nemesis,
    scenario::{Fault, Scenario},
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader, ShardFinding};
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    ids::{ObjectKey, ObjectScope},
    origin::{Origin, Principal, RequestId},
    policy::Policy,
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{PeerExt, check_outcomes};

use crate::support::{init_cluster, simulate};

const FAULTS: [Fault; 6] = [
    Fault::Crash,
    Fault::PowerLoss,
    Fault::LeaderCrash,
    Fault::TransferLeader,
    Fault::IsolateSite,
    Fault::Bridge,
];
const FAULT_DURATION: Duration = Duration::from_secs(45);
/// The time within which a healed cluster must complete its sweeps.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(180);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The UID of each erased study starts with this text, which shard labels contain in plaintext.
const ERASED_UID_PREFIX: &str = "1.987654321.";
const KEPT_STUDY: &str = "1.123456789";

fn key(study: &str, number: u64) -> ObjectKey {
    let text = format!("main/{study}/1.3/1.4.{number}");
    text.parse().expect("the key is valid")
}

fn content(key: &ObjectKey) -> Bytes {
    key.to_string().repeat(150).into()
}

/// Returns whether the write was acknowledged.
async fn put(client: &Coordinator, key: &ObjectKey) -> bool {
    let header = PutHeader::new(key.clone(), "application/dicom");
    client.put(header, content(key)).await.is_ok()
}

/// Deletes `key` and erases its study in one log entry, trying each node once. Returns whether the
/// erasure was acknowledged.
async fn try_erase(cluster: &Cluster, key: &ObjectKey) -> bool {
    let delete = Command::Delete {
        key: key.clone(),
        version: None,
    };
    let erase = GovernanceCommand::erase_deleted(ObjectScope::containing(key)).into();
    let origin = Origin::new(Principal::Operator("operator".into()), RequestId::new(1));
    let proposal = Proposal::new(origin, [delete, erase]);
    for machine in 0..cluster.machine_count() {
        let target = cluster.target(machine);
        let response = cluster
            .operator()
            .invoke(&target, proposal.clone(), REQUEST_TIMEOUT);
        if let Ok(outcomes) = response.await {
            return check_outcomes(&outcomes[1..]).is_ok();
        }
    }
    false
}

async fn locations(
    cluster: &Cluster,
    study: &ObjectScope,
) -> Result<Vec<v1::ErasureLocation>, String> {
    let request = Box::new(v1::VerifyErasureRequest {
        scope: study.to_string(),
    });
    let response = cluster
        .operator()
        .invoke(&cluster.target(0), request, REQUEST_TIMEOUT);
    Ok(response.await.map_err(|error| error.message)?.locations)
}

/// Fails unless all nodes report that the data of `study` is gone.
async fn check_complete(cluster: &Cluster, study: &ObjectScope) -> Result<(), String> {
    let locations = locations(cluster, study).await?;
    let is_swept =
        |location: &v1::ErasureLocation| location.state() == v1::ErasureLocationState::Swept;
    if !locations.is_empty() && locations.iter().all(is_swept) {
        Ok(())
    } else {
        Err(format!("{locations:?}"))
    }
}

fn disks_contain(cluster: &Cluster, text: &str) -> bool {
    let machines = cluster.machines();
    let mut volumes = machines.iter().flat_map(|machine| &machine.volumes);
    volumes.any(|volume| contains_text(&volume.disk, text))
}

/// Returns the number of erasures that were acknowledged while faults were active.
async fn run_scenario(sim: Sim, cluster: Arc<Cluster>) -> usize {
    let nemesis = Nemesis::new(&cluster);
    let workload = Workload::new(cluster.clone());
    init_cluster(&cluster, Policy::development().message().clone()).await;
    let client = Client::new(&workload, 0).coordinator();
    let until = sim.now() + FAULT_DURATION;
    let mut acknowledged = Vec::new();
    let mut to_erase = Vec::new();
    let mut erasure_count = 0;
    let client_activity = async {
        for number in (0..).take_while(|_| sim.now() < until) {
            // The second write is a duplicate, whose shards are never committed.
            let erased = key(&format!("{ERASED_UID_PREFIX}{number}"), 1);
            put(&client, &erased).await;
            let kept = key(KEPT_STUDY, number);
            acknowledged.extend(put(&client, &kept).await.then_some(kept));
            put(&client, &erased).await;
            sim.wait(Duration::from_secs(1)).await;
            erasure_count += usize::from(try_erase(&cluster, &erased).await);
            to_erase.push(erased);

            // A write that overlaps with the erasure of its study must fail or remain readable.
            let study = format!("1.5.{number}");
            let first = key(&study, 1);
            let racing = key(&study, 2);
            put(&client, &first).await;
            let (is_stored, _) = futures::join!(put(&client, &racing), try_erase(&cluster, &first));
            acknowledged.extend(is_stored.then_some(racing));
        }
    };
    let inject_and_heal = async {
        nemesis.clone().run(until).await;
        nemesis.heal();
    };
    futures::join!(client_activity, inject_and_heal);
    sim.wait(Duration::from_secs(30)).await;

    let view = || {
        cluster
            .newest_replica()
            .expect("a replica is running")
            .view()
    };
    for erased in &to_erase {
        while !try_erase(&cluster, erased).await {
            sim.wait(Duration::from_secs(1)).await;
        }
    }
    let last = ObjectScope::containing(to_erase.last().expect("a study was written"));
    let deadline = sim.now() + SWEEP_TIMEOUT;
    while let Err(status) = check_complete(&cluster, &last).await {
        assert!(sim.now() < deadline, "the erasure is incomplete: {status}");
        sim.wait(Duration::from_secs(2)).await;
    }
    assert!(!disks_contain(&cluster, ERASED_UID_PREFIX));
    assert!(
        disks_contain(&cluster, KEPT_STUDY),
        "the search finds labels"
    );
    let latest = erasure::latest(view().as_ref()).expect("the catalog is readable");
    for machine in 0..cluster.machine_count() {
        let replica = cluster.replica(machine).expect("the replica is running");
        assert!(replica.swept().await.covers(latest));
    }

    for key in &acknowledged {
        let version = objects::lookup(view().as_ref(), key, None);
        let version = version
            .expect("the catalog is readable")
            .expect("the object is stored");
        let checks = client
            .verify(&version)
            .await
            .expect("verification succeeds");
        let is_damaged = |finding: &ShardFinding| matches!(finding, ShardFinding::Corrupt(_));
        assert!(
            !checks.iter().any(|check| is_damaged(&check.finding)),
            "{checks:?}"
        );
        let read = async || {
            client
                .get(GetQuery::whole(key.clone()))
                .await?
                .bytes()
                .await
        };
        // Some simulated clients deliberately drop some of their own requests, so retry once.
        let bytes = match read().await {
            Ok(bytes) => bytes,
            Err(_) => read()
                .await
                .unwrap_or_else(|error| panic!("{key}: {error}")),
        };
        assert_eq!(bytes, content(key));
    }
    erasure_count
}

/// Later erasures, whose shards are still kept, must not postpone the date.
#[test]
fn erased_data_leaves_the_disks_on_the_reported_date() {
    const WINDOW: Duration = Duration::from_secs(70);
    /// Covers one more segment of the history, and the sweeps themselves.
    const TOLERANCE_MILLIS: u64 = 20_000;
    let mut scenario = Scenario {
        faults: [].into(),
        clock_offset_millis: 0,
        clock_ppm: 0,
        gc_interval: Duration::from_millis(500),
        recovery_window: WINDOW,
        ..Scenario::draw(0)
    };
    scenario.resize(1);
    scenario.packing.disable();
    simulate(scenario, |sim, cluster| async move {
        init_cluster(&cluster, Policy::development().message().clone()).await;
        let client = Client::new(&Workload::new(cluster.clone()), 0).coordinator();
        let store_and_erase = async |key: &ObjectKey| {
            assert!(put(&client, key).await);
            sim.wait(Duration::from_secs(4)).await;
            assert!(try_erase(&cluster, key).await);
        };
        let erased = key(&format!("{ERASED_UID_PREFIX}1"), 1);
        let study = ObjectScope::containing(&erased);
        store_and_erase(&erased).await;
        let window_end = sim.now() + WINDOW;
        let pending = locations(&cluster, &study).await.expect("a status");
        let dates = pending
            .iter()
            .filter_map(|place| place.expected_gone_millis);
        let expected_millis = dates.max().expect("a date is reported");

        let now_millis = || sim.wall_millis(ProcessId::HARNESS);
        let mut number = 0;
        while let Err(status) = check_complete(&cluster, &study).await {
            assert!(
                now_millis() < expected_millis + TOLERANCE_MILLIS,
                "{status}"
            );
            assert!(sim.now() >= window_end || disks_contain(&cluster, ERASED_UID_PREFIX));
            number += 1;
            store_and_erase(&key(&format!("1.5.{number}"), 1)).await;
        }
        assert!(sim.now() >= window_end);
        assert!(expected_millis < now_millis() + TOLERANCE_MILLIS);
        assert!(!disks_contain(&cluster, ERASED_UID_PREFIX));
    });
}

#[test]
fn sweeps_under_faults_remove_only_erased_data() {
    let mut erasure_count = 0;
    for seed in 0..crate::support::seed_count(7, 48) {
        // Without clock offsets, no write appears to have started after a later erasure.
        let scenario = Scenario {
            faults: FAULTS.into(),
            clock_offset_millis: 0,
            ..Scenario::draw(seed)
        };
        erasure_count += simulate(scenario, run_scenario);
    }
    assert!(
        erasure_count >= 10,
        "only {erasure_count} erasures overlapped with faults"
    );
}
