//! Studies go cold and come back all the time in simulated clusters, while nodes crash, links break and leaders change.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::{audit, objects, tiering};
use pacsvault_chaos::{
    checks::work::Work,
    clients::Client,
    cluster::Cluster,
    exec::Sim,
    faults::Nemesis,
    scenario::{Fault, Scenario},
};
use pacsvault_coordinator::{Coordinator, GetQuery, Packing, PutHeader, ShardFinding};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, command::Govern},
    ids::{Extent, ObjectKey},
    origin::{Origin, Principal, RequestId},
    policy::Policy,
    wire::{
        Proposal,
        v1::{self, TierState},
    },
};
use pacsvault_ports::peer::{PeerExt, accepted};

const SEEDS: u64 = 3;
const STUDIES: u64 = 4;
const FAULTS_FOR: Duration = Duration::from_secs(60);
/// A study that failed again and again meanwhile rests for some minutes.
const ARRIVES_WITHIN: Duration = Duration::from_secs(600);

async fn order(cluster: &Cluster, command: Command) {
    let proposal = Proposal::new(Origin::new(Principal::Operator("operator".into()), RequestId::new(1)), [command]);
    for at in (0..cluster.count()).cycle().take(3_000) {
        let asked = cluster.operator().ask(&cluster.target(at), proposal.clone(), Duration::from_secs(1)).await;
        if asked.is_ok_and(|outcomes| accepted(&outcomes).is_ok()) {
            return;
        }
        cluster.sim.wait(Duration::from_millis(50)).await;
    }
    panic!("nobody takes the order");
}

async fn set_tier(cluster: &Cluster, version: u64, cold_after_s: Option<u32>) {
    let cold_profile = cluster.scenario.other.as_ref().map(|other| other.name.to_string());
    let tenants = vec![v1::TenantPolicy { name: "main".into(), cold_after_s, cold_profile, ..Default::default() }];
    let policy = v1::Policy { version, tenants, ..Policy::first().message().clone() };
    order(cluster, Govern::SetPolicy(policy.try_into().expect("a sound policy")).into()).await;
}

fn object(number: u64) -> (ObjectKey, Bytes) {
    let key = format!("main/1.2.{}/1.3/1.4.{number}", number % STUDIES).parse().expect("a key");
    (key, (0..1_500 + number).flat_map(|at| [(at * number).to_le_bytes()[0], 4]).collect())
}

/// Whether it could be read. What is read is what was written.
async fn reads(client: &Coordinator, number: u64, from: usize) -> bool {
    let (key, content) = object(number);
    let Ok(download) = client.get(GetQuery { offset_bytes: from as u64, ..GetQuery::whole(key) }).await else {
        return false;
    };
    download
        .bytes()
        .await
        .inspect(|bytes| assert!(*bytes == content[from..], "object {number} reads otherwise"))
        .is_ok()
}

/// Waits until all studies are in this state, and answers the records of these objects.
async fn until_all(cluster: &Cluster, state: TierState, stored: &[u64]) -> Vec<CommittedVersion> {
    let end = cluster.sim.now() + ARRIVES_WITHIN;
    loop {
        cluster.sim.wait(Duration::from_secs(1)).await;
        let view = cluster.newest().expect("a replica").view();
        let keys = stored.iter().map(|number| object(*number).0);
        if keys.clone().all(|key| tiering::record(view.as_ref(), &Extent::of(&key)).expect("a record").state() == state)
        {
            return keys
                .map(|key| objects::lookup(view.as_ref(), &key, None).ok().flatten().expect("it is stored"))
                .collect();
        }
        assert!(cluster.sim.now() < end, "not all are {state:?}: {:?}", tiering::sums(view.as_ref(), None));
    }
}

/// Answers how many versions were re-encoded while faults lasted.
async fn play(sim: Sim, cluster: Arc<Cluster>) -> usize {
    let (faults, work) = (Nemesis::new(&cluster), Work::new(cluster.clone()));
    cluster.found().await.expect("a cluster");
    set_tier(&cluster, 0, Some(3)).await;
    let client = Client::new(&work, 0);
    let (client, until, mut stored) = (client.coordinator(), sim.now() + FAULTS_FOR, Vec::new());
    let using = async {
        for number in (0..).take_while(|_| sim.now() < until) {
            if stored.len() < 2 * usize::try_from(STUDIES).expect("few") {
                let (key, content) = object(number);
                stored.extend(client.put(PutHeader::new(key, "application/dicom"), content).await.ok().map(|_| number));
            } else {
                let at = usize::try_from(number * 7).expect("few");
                reads(&client, stored[at % stored.len()], at % 3_000).await;
                sim.wait(Duration::from_secs(2)).await;
            }
        }
    };
    let healing = async {
        faults.clone().run(until).await;
        faults.heal();
    };
    futures::join!(using, healing);
    sim.wait(Duration::from_secs(5)).await;
    let (records, _) =
        audit::page(cluster.newest().expect("a replica").view().as_ref(), None, 0..log_size(&cluster)).expect("a log");

    let cold = until_all(&cluster, TierState::Cold, &stored).await;
    assert!(cold.iter().all(|one| Packing::of(&one.commit) == Packing::Compressed));
    // What they were is swept by then.
    sim.wait(Duration::from_secs(30)).await;
    for one in &cold {
        let checks = client.verify(one).await.expect("it is verified");
        assert!(!checks.iter().any(|check| matches!(check.finding, ShardFinding::Damaged(_))), "{checks:?}");
    }
    set_tier(&cluster, 1, None).await;
    for state in [TierState::Cold, TierState::Hot] {
        for number in &stored {
            // Some simulated clients lose messages of their own.
            assert!(reads(&client, *number, 0).await || reads(&client, *number, 0).await, "{state:?} {number} is gone");
        }
        let hot = until_all(&cluster, TierState::Hot, &stored).await;
        assert!(
            hot.iter()
                .all(|one| Packing::of(&one.commit) == Packing::Plain && one.commit.profile.as_str() == "standard")
        );
    }
    records.iter().filter(|(record, _)| record.action == "re-encode").count()
}

fn log_size(cluster: &Cluster) -> u64 {
    audit::size(cluster.newest().expect("a replica").view().as_ref()).expect("a log")
}

#[test]
fn under_faults_what_goes_cold_and_comes_back_reads_as_it_was_written() {
    let mut recoded = 0;
    for seed in 0..SEEDS * if std::env::var_os("PACSVAULT_FULL").is_some() { 16 } else { 1 } {
        let faults = [
            Fault::Crash,
            Fault::PowerLoss,
            Fault::LeaderCrash,
            Fault::TransferLeader,
            Fault::IsolateSite,
            Fault::Bridge,
        ];
        let sim = Sim::new(seed);
        // Among clocks that are wrong by an hour, catalog time may stand still for as long, and nothing grows old.
        let cluster =
            Cluster::new(&sim, Scenario { faults: faults.into(), clock_off_millis: 0, ..Scenario::draw(seed) });
        let count = sim.block_on(play(sim.clone(), cluster.clone()));
        println!("seed {seed}: {count} versions were re-encoded under faults");
        recoded += count;
        assert!(sim.panics().is_empty(), "{:?}", sim.panics());
        cluster.end();
        sim.end();
    }
    assert!(recoded >= 20, "only {recoded} versions moved while faults lasted");
}
