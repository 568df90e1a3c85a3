//! Tests moving studies between the hot and cold tiers in simulated clusters with node crashes,
//! partitions and leader changes, while the studies are being packed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::{objects, tiering};
use pacsvault_chaos::{
    checks::workload::Workload,
    clients::Client,
    cluster::Cluster,
    exec::Sim,
    faults::Nemesis,
    scenario::{Fault, Scenario, study_of},
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader, ShardFinding};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, command::GovernanceCommand},
    ids::{ObjectKey, ObjectScope, ProfileName},
    origin::{Origin, Principal, RequestId},
    pack::is_member,
    policy::Policy,
    wire::{
        Proposal,
        v1::{self, TierState},
    },
};
use pacsvault_ports::peer::{PeerExt, check_outcomes};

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

/// Makes studies move to `cold_profile` after three seconds without use.
async fn set_tiering_policy(cluster: &Cluster, cold_profile: &ProfileName) {
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        cold_after_s: Some(3),
        cold_profile: Some(cold_profile.to_string()),
        ..Default::default()
    }];
    let policy = v1::Policy {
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

/// Returns the records of those `stored` objects that are packed with `profile`, and whose studies
/// are in `state`.
fn arrived(
    cluster: &Cluster,
    state: TierState,
    profile: &ProfileName,
    stored: &[u64],
) -> Vec<CommittedVersion> {
    let view = cluster
        .newest_replica()
        .expect("a replica is running")
        .view();
    let mut records = Vec::new();
    for number in stored {
        let (key, _) = object(*number);
        let tier = tiering::tier_record(view.as_ref(), &ObjectScope::containing(&key))
            .expect("the tier record is readable");
        let record = objects::lookup(view.as_ref(), &key, None).expect("the catalog is readable");
        records.extend(record.filter(|record| {
            tier.state() == state && record.commit.profile == *profile && is_member(&record.commit)
        }));
    }
    records
}

/// Waits until all `stored` objects have [`arrived`], and returns their records.
async fn wait_for_tier(
    cluster: &Cluster,
    state: TierState,
    profile: &ProfileName,
    stored: &[u64],
) -> Vec<CommittedVersion> {
    let deadline = cluster.sim.now() + TRANSITION_TIMEOUT;
    loop {
        cluster.sim.wait(Duration::from_secs(1)).await;
        let records = arrived(cluster, state, profile, stored);
        if records.len() == stored.len() {
            return records;
        }
        assert!(
            cluster.sim.now() < deadline,
            "only {} of {} objects are packed, {state:?} and stored with {profile}",
            records.len(),
            stored.len()
        );
    }
}

async fn assert_readable(client: &Coordinator, stored: &[u64], phase: &str) {
    for number in stored {
        // Some simulated clients deliberately drop some of their own requests, so retry once.
        assert!(
            can_read(client, *number, 0).await || can_read(client, *number, 0).await,
            "object {number} is unreadable {phase}"
        );
    }
}

/// Returns the number of versions that became cold while faults were active or in the five seconds
/// after the faults ended.
async fn run_scenario(sim: Sim, cluster: Arc<Cluster>) -> usize {
    let nemesis = Nemesis::new(&cluster);
    let workload = Workload::new(cluster.clone());
    cluster.initialize().await.expect("the cluster initializes");
    let hot_profile = &cluster.scenario.profile.name;
    let cold_profile = &cluster
        .scenario
        .alternate_profile
        .as_ref()
        .expect("the scenario has a cold profile")
        .name;
    set_tiering_policy(&cluster, cold_profile).await;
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
    let moved_count = arrived(&cluster, TierState::Cold, cold_profile, &stored).len();

    let cold = wait_for_tier(&cluster, TierState::Cold, cold_profile, &stored).await;
    assert_readable(&client, &stored, "in the cold tier").await;
    // Allow time for the previous encodings to be garbage collected.
    sim.wait(Duration::from_secs(30)).await;
    let write_ids = |records: &[CommittedVersion]| {
        Vec::from_iter(records.iter().map(|record| record.commit.write_id))
    };
    let after_reads = arrived(&cluster, TierState::Cold, cold_profile, &stored);
    assert_eq!(
        write_ids(&after_reads),
        write_ids(&cold),
        "reading must not cause a rewrite"
    );
    for version in &cold {
        let checks = client.verify(version).await.expect("verification succeeds");
        assert!(
            !checks
                .iter()
                .any(|check| matches!(check.finding, ShardFinding::Corrupt(_))),
            "{checks:?}"
        );
    }
    for version in &cold {
        let key = &version.commit.key;
        let pin = Command::SetStudyProfile {
            tenant: key.tenant.clone(),
            study: study_of(key).clone(),
            profile: Some(hot_profile.clone()),
        };
        propose_as_operator(&cluster, pin).await;
    }
    assert_readable(&client, &stored, "while it moves back").await;
    wait_for_tier(&cluster, TierState::Hot, hot_profile, &stored).await;
    assert_readable(&client, &stored, "in the hot tier").await;
    moved_count
}

/// Whether the scenario packs promptly, and has a second profile that needs less space.
fn has_cold_profile(scenario: &Scenario) -> bool {
    scenario.packing.has_short_idle_time()
        && scenario
            .alternate_profile
            .as_ref()
            .is_some_and(|alternate| alternate.code.is_cheaper_than(scenario.profile.code))
}

#[test]
fn tier_transitions_preserve_content_under_faults() {
    let mut moved_count = 0;
    let scenarios = (0..u64::MAX).map(Scenario::draw).filter(has_cold_profile);
    for (_, scenario) in (0..crate::support::seed_count(3, 48)).zip(scenarios) {
        let seed = scenario.seed;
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
                ..scenario
            },
        );
        let count = sim.block_on(run_scenario(sim.clone(), cluster.clone()));
        println!("seed {seed}: {count} versions became cold under faults");
        moved_count += count;
        assert!(sim.panics().is_empty(), "{:?}", sim.panics());
        cluster.shutdown();
        sim.shutdown();
    }
    assert!(
        moved_count >= 10,
        "only {moved_count} versions moved while faults lasted"
    );
}
