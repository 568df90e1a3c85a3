//! Tests moving studies between the hot and cold tiers in simulated clusters with node crashes,
//! partitions and leader changes.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::{audit, objects, tiering};
use pacsvault_chaos::{
    checks::workload::Workload,
    clients::Client,
    cluster::Cluster,
    exec::Sim,
    faults::Nemesis,
    scenario::{Fault, Scenario},
};
use pacsvault_coordinator::{Coordinator, GetQuery, Packing, PutHeader, ShardFinding};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, command::GovernanceCommand},
    ids::{ObjectKey, ObjectScope},
    origin::{Origin, Principal, RequestId},
    policy::Policy,
    wire::{
        Proposal,
        v1::{self, TierState},
    },
};
use pacsvault_ports::peer::{PeerExt, check_outcomes};

const SEEDS: u64 = 3;
const STUDIES: u64 = 4;
const FAULT_DURATION: Duration = Duration::from_secs(60);
/// Time within which all studies must reach a tier. A study that failed repeatedly backs off for
/// several minutes.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(600);

async fn propose_as_operator(cluster: &Cluster, command: Command) {
    let proposal = Proposal::new(
        Origin::new(Principal::Operator("operator".into()), RequestId::new(1)),
        [command],
    );
    for machine in (0..cluster.machine_count()).cycle().take(3_000) {
        let response = cluster
            .operator()
            .invoke(
                &cluster.target(machine),
                proposal.clone(),
                Duration::from_secs(1),
            )
            .await;
        if response.is_ok_and(|outcomes| check_outcomes(&outcomes).is_ok()) {
            return;
        }
        cluster.sim.wait(Duration::from_millis(50)).await;
    }
    panic!("no node accepted the command");
}

/// Sets the time after which studies move to the cold tier. With `None`, they return to the hot
/// tier. `version` is the version of the policy that is replaced.
async fn set_tiering_policy(cluster: &Cluster, version: u64, cold_after_s: Option<u32>) {
    let cold_profile = cluster
        .scenario
        .alternate_profile
        .as_ref()
        .map(|profile| profile.name.to_string());
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        cold_after_s,
        cold_profile,
        ..Default::default()
    }];
    let policy = v1::Policy {
        version,
        tenants,
        ..Policy::development().message().clone()
    };
    propose_as_operator(
        cluster,
        GovernanceCommand::SetPolicy(policy.try_into().expect("the policy is valid")).into(),
    )
    .await;
}

fn object(number: u64) -> (ObjectKey, Bytes) {
    let key = format!("main/1.2.{}/1.3/1.4.{number}", number % STUDIES)
        .parse()
        .expect("the key is valid");
    (
        key,
        (0..1_500 + number)
            .flat_map(|index| [(index * number).to_le_bytes()[0], 4])
            .collect(),
    )
}

/// Returns whether the object could be read from `offset`. Panics if the content is wrong.
async fn can_read(client: &Coordinator, number: u64, offset: usize) -> bool {
    let (key, content) = object(number);
    let Ok(download) = client
        .get(GetQuery {
            offset_bytes: offset as u64,
            ..GetQuery::whole(key)
        })
        .await
    else {
        return false;
    };
    download
        .bytes()
        .await
        .inspect(|bytes| {
            assert!(
                *bytes == content[offset..],
                "object {number} has the wrong content"
            )
        })
        .is_ok()
}

/// Waits until the studies of the `stored` objects are in `state`, and returns the records of those
/// objects.
async fn wait_for_tier(
    cluster: &Cluster,
    state: TierState,
    stored: &[u64],
) -> Vec<CommittedVersion> {
    let deadline = cluster.sim.now() + TRANSITION_TIMEOUT;
    loop {
        cluster.sim.wait(Duration::from_secs(1)).await;
        let view = cluster
            .newest_replica()
            .expect("a replica is running")
            .view();
        let keys = stored.iter().map(|number| object(*number).0);
        if keys.clone().all(|key| {
            tiering::tier_record(view.as_ref(), &ObjectScope::containing(&key))
                .expect("the tier record is readable")
                .state()
                == state
        }) {
            return keys
                .map(|key| {
                    objects::lookup(view.as_ref(), &key, None)
                        .ok()
                        .flatten()
                        .expect("the object is stored")
                })
                .collect();
        }
        assert!(
            cluster.sim.now() < deadline,
            "not all studies are {state:?}: {:?}",
            tiering::totals(view.as_ref(), None)
        );
    }
}

/// Returns the number of versions that were re-encoded while faults were active or in the five
/// seconds after the faults ended.
async fn run_scenario(sim: Sim, cluster: Arc<Cluster>) -> usize {
    let nemesis = Nemesis::new(&cluster);
    let workload = Workload::new(cluster.clone());
    cluster.initialize().await.expect("the cluster initializes");
    set_tiering_policy(&cluster, 0, Some(3)).await;
    let client = Client::new(&workload, 0);
    let client = client.coordinator();
    let until = sim.now() + FAULT_DURATION;
    let mut stored = Vec::new();
    let client_activity = async {
        for number in (0..).take_while(|_| sim.now() < until) {
            if stored.len() < 2 * usize::try_from(STUDIES).expect("the count fits in usize") {
                let (key, content) = object(number);
                stored.extend(
                    client
                        .put(PutHeader::new(key, "application/dicom"), content)
                        .await
                        .ok()
                        .map(|_| number),
                );
            } else {
                let index = usize::try_from(number * 7).expect("the index fits in usize");
                can_read(&client, stored[index % stored.len()], index % 3_000).await;
                sim.wait(Duration::from_secs(2)).await;
            }
        }
    };
    let inject_and_heal = async {
        nemesis.clone().run(until).await;
        nemesis.heal();
    };
    futures::join!(client_activity, inject_and_heal);
    sim.wait(Duration::from_secs(5)).await;
    let (records, _) = audit::page(
        cluster
            .newest_replica()
            .expect("a replica is running")
            .view()
            .as_ref(),
        None,
        0..audit_log_size(&cluster),
    )
    .expect("the audit log is readable");

    let cold = wait_for_tier(&cluster, TierState::Cold, &stored).await;
    assert!(
        cold.iter()
            .all(|version| Packing::from_commit(&version.commit) == Packing::Compressed)
    );
    // Allow time for the previous encodings to be garbage collected.
    sim.wait(Duration::from_secs(30)).await;
    for version in &cold {
        let checks = client.verify(version).await.expect("verification succeeds");
        assert!(
            !checks
                .iter()
                .any(|check| matches!(check.finding, ShardFinding::Corrupt(_))),
            "{checks:?}"
        );
    }
    set_tiering_policy(&cluster, 1, None).await;
    // Read every object twice: first while the studies are cold or moving back, and again after
    // all of them have reached the hot tier.
    for state in [TierState::Cold, TierState::Hot] {
        for number in &stored {
            // Some simulated clients deliberately drop some of their own requests, so retry once.
            assert!(
                can_read(&client, *number, 0).await || can_read(&client, *number, 0).await,
                "{state:?} {number} is unreadable"
            );
        }
        let hot = wait_for_tier(&cluster, TierState::Hot, &stored).await;
        assert!(hot.iter().all(
            |version| Packing::from_commit(&version.commit) == Packing::Plain
                && version.commit.profile.as_str() == "standard"
        ));
    }
    records
        .iter()
        .filter(|(record, _)| record.action == "re-encode")
        .count()
}

fn audit_log_size(cluster: &Cluster) -> u64 {
    audit::size(
        cluster
            .newest_replica()
            .expect("a replica is running")
            .view()
            .as_ref(),
    )
    .expect("the audit log is readable")
}

#[test]
fn tier_transitions_preserve_content_under_faults() {
    let mut reencoded = 0;
    let seed_multiplier = if std::env::var_os("PACSVAULT_FULL").is_some() {
        16
    } else {
        1
    };
    for seed in 0..SEEDS * seed_multiplier {
        let faults = [
            Fault::Crash,
            Fault::PowerLoss,
            Fault::LeaderCrash,
            Fault::TransferLeader,
            Fault::IsolateSite,
            Fault::Bridge,
        ];
        let sim = Sim::new(seed);
        // Remove the clock offsets. If clocks were off by an hour, cluster time could stall for
        // that long, and no study would become cold.
        let cluster = Cluster::new(
            &sim,
            Scenario {
                faults: faults.into(),
                clock_offset_millis: 0,
                ..Scenario::draw(seed)
            },
        );
        let count = sim.block_on(run_scenario(sim.clone(), cluster.clone()));
        println!("seed {seed}: {count} versions were re-encoded under faults");
        reencoded += count;
        assert!(sim.panics().is_empty(), "{:?}", sim.panics());
        cluster.shutdown();
        sim.shutdown();
    }
    assert!(
        reencoded >= 20,
        "only {reencoded} versions moved while faults lasted"
    );
}
