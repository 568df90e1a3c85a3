//! Two Raft groups behind one router, in one simulated world, each with faults of its own.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::objects::lookup;
use pacsvault_chaos::{
    checks::work::Work,
    clients::Client,
    cluster::{Cluster, Stop},
    exec::Sim,
    faults::Nemesis,
    scenario::{Fault, Scenario},
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader, Router};
use pacsvault_model::ids::ObjectKey;

const SEEDS: u64 = 6;
const STUDIES: u64 = 12;
const FAULTS_FOR: Duration = Duration::from_secs(20);
const HEALED_AFTER: Duration = Duration::from_secs(30);

fn key(number: u64) -> ObjectKey {
    format!("main/1.2.{}/1.3/1.4.{number}", number % STUDIES).parse().expect("a key")
}

fn group<'a>(router: &'a Router, key: &ObjectKey) -> &'a Coordinator {
    router.group(&key.tenant, &key.collection())
}

async fn put(router: &Router, key: &ObjectKey) -> bool {
    group(router, key).put(PutHeader::new(key.clone(), "text/plain"), Bytes::from(key.to_string())).await.is_ok()
}

fn router(groups: &[Arc<Cluster>; 2], site: usize) -> Router {
    let coordinator = |group: &Arc<Cluster>| Client::new(&Work::new(group.clone()), site).coordinator();
    Router::new(groups.iter().map(coordinator).collect()).expect("two groups")
}

fn has(group: &Cluster, key: &ObjectKey) -> bool {
    lookup(group.newest().expect("a replica").view().as_ref(), key, None).expect("a catalog").is_some()
}

async fn play(sim: Sim, groups: [Arc<Cluster>; 2]) {
    let faults = groups.each_ref().map(Nemesis::new);
    for group in &groups {
        group.found().await.expect("a group");
    }
    let (writer, until, mut acked) = (router(&groups, 0), sim.now() + FAULTS_FOR, Vec::new());
    let writing = async {
        for key in (STUDIES..).map(key).take_while(|_| sim.now() < until) {
            if put(&writer, &key).await {
                acked.push(key);
            }
            sim.wait(Duration::from_millis(50)).await;
        }
    };
    futures::join!(writing, faults[0].clone().run(until), faults[1].clone().run(until));
    faults.iter().for_each(|faults| faults.heal());
    sim.wait(HEALED_AFTER).await;
    assert!(!acked.is_empty(), "nothing was written under faults");

    let reader = router(&groups, 1);
    for key in (0..STUDIES).map(key) {
        assert!(put(&reader, &key).await, "{key} is not stored");
        acked.push(key);
    }
    for key in &acked {
        let download = group(&reader, key).get(GetQuery::whole(key.clone())).await.expect("it was acknowledged");
        assert_eq!(download.bytes().await.expect("its content"), key.to_string());
        assert_ne!(has(&groups[0], key), has(&groups[1], key), "{key} is in one group");
    }
    let uids: Vec<_> = acked.iter().filter_map(|key| key.instance().cloned()).collect();
    let tenant = key(0).tenant;
    assert_eq!(reader.locate(&tenant, &uids).await.expect("both answer").len(), acked.len());

    // One group goes on without the other.
    let (second, first): (Vec<_>, Vec<_>) = acked.iter().partition(|key| has(&groups[1], key));
    (0..groups[0].count()).for_each(|at| faults[0].supervisor.down(at, Stop::Power));
    assert!(put(&reader, second[0]).await && !put(&reader, first[0]).await);
    assert!(reader.locate(&tenant, &uids).await.is_err(), "a part was given for the whole");
}

#[test]
fn two_groups_share_the_studies_lose_nothing_and_do_not_need_each_other() {
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let faults = [Fault::Crash, Fault::PowerLoss, Fault::SitePowerLoss].into();
        let (sim, scenario) = (Sim::new(seed), Scenario { faults, ..Scenario::draw(seed) });
        let groups = [(), ()].map(|()| Cluster::new(&sim, scenario.clone()));
        sim.block_on(play(sim.clone(), groups.clone()));
        assert!(sim.panics().is_empty(), "{:?}", sim.panics());
        groups.iter().for_each(|group| group.end());
        sim.end();
    }
}
