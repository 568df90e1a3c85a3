//! Tests two Raft groups behind one router in a single simulation, with independent faults in each
//! group.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::objects::lookup;
use pacsvault_chaos::{
    checks::workload::Workload,
    clients::Client,
    cluster::{Cluster, StopMode},
    exec::Sim,
    faults::Nemesis,
    scenario::{Fault, Scenario},
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader, Router};
use pacsvault_model::ids::ObjectKey;

const SEEDS: u64 = 6;
const STUDIES: u64 = 12;
const FAULT_DURATION: Duration = Duration::from_secs(20);
const HEALING_TIME: Duration = Duration::from_secs(30);

fn key(number: u64) -> ObjectKey {
    format!("main/1.2.{}/1.3/1.4.{number}", number % STUDIES)
        .parse()
        .expect("the key is valid")
}

fn group<'a>(router: &'a Router, key: &ObjectKey) -> &'a Coordinator {
    router.group(&key.tenant, &key.collection())
}

async fn put(router: &Router, key: &ObjectKey) -> bool {
    group(router, key)
        .put(
            PutHeader::new(key.clone(), "text/plain"),
            Bytes::from(key.to_string()),
        )
        .await
        .is_ok()
}

fn router(groups: &[Arc<Cluster>; 2], site: usize) -> Router {
    let coordinator =
        |group: &Arc<Cluster>| Client::new(&Workload::new(group.clone()), site).coordinator();
    Router::new(groups.iter().map(coordinator).collect()).expect("a router accepts two groups")
}

fn contains_key(group: &Cluster, key: &ObjectKey) -> bool {
    lookup(
        group
            .newest_replica()
            .expect("a replica is running")
            .view()
            .as_ref(),
        key,
        None,
    )
    .expect("the catalog is readable")
    .is_some()
}

async fn run_scenario(sim: Sim, groups: [Arc<Cluster>; 2]) {
    let nemeses = groups.each_ref().map(Nemesis::new);
    for group in &groups {
        group
            .initialize()
            .await
            .expect("the Raft group initializes");
    }
    let writer = router(&groups, 0);
    let until = sim.now() + FAULT_DURATION;
    let mut acked = Vec::new();
    let write_objects = async {
        for key in (STUDIES..).map(key).take_while(|_| sim.now() < until) {
            if put(&writer, &key).await {
                acked.push(key);
            }
            sim.wait(Duration::from_millis(50)).await;
        }
    };
    futures::join!(
        write_objects,
        nemeses[0].clone().run(until),
        nemeses[1].clone().run(until)
    );
    nemeses.iter().for_each(|nemesis| nemesis.heal());
    sim.wait(HEALING_TIME).await;
    assert!(!acked.is_empty(), "nothing was written under faults");

    let reader = router(&groups, 1);
    for key in (0..STUDIES).map(key) {
        assert!(put(&reader, &key).await, "{key} is not stored");
        acked.push(key);
    }
    for key in &acked {
        let download = group(&reader, key)
            .get(GetQuery::whole(key.clone()))
            .await
            .expect("an acknowledged object is readable");
        assert_eq!(
            download.bytes().await.expect("the content is readable"),
            key.to_string()
        );
        assert_ne!(
            contains_key(&groups[0], key),
            contains_key(&groups[1], key),
            "{key} must be in exactly one group"
        );
    }
    let uids: Vec<_> = acked
        .iter()
        .filter_map(|key| key.instance().cloned())
        .collect();
    let tenant = key(0).tenant;
    assert_eq!(
        reader
            .locate(&tenant, &uids)
            .await
            .expect("both groups respond")
            .len(),
        acked.len()
    );

    // One group keeps working while the other is down.
    let (second_group_keys, first_group_keys): (Vec<_>, Vec<_>) =
        acked.iter().partition(|key| contains_key(&groups[1], key));
    (0..groups[0].machine_count())
        .for_each(|machine| nemeses[0].supervisor.take_down(machine, StopMode::Power));
    assert!(put(&reader, second_group_keys[0]).await && !put(&reader, first_group_keys[0]).await);
    assert!(
        reader.locate(&tenant, &uids).await.is_err(),
        "a partial result was returned as complete"
    );
}

#[test]
fn two_raft_groups_store_studies_independently() {
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let faults = [Fault::Crash, Fault::PowerLoss, Fault::SitePowerLoss].into();
        let sim = Sim::new(seed);
        let scenario = Scenario {
            faults,
            ..Scenario::draw(seed)
        };
        let groups = [(), ()].map(|()| Cluster::new(&sim, scenario.clone()));
        sim.block_on(run_scenario(sim.clone(), groups.clone()));
        assert!(sim.panics().is_empty(), "{:?}", sim.panics());
        groups.iter().for_each(|group| group.shutdown());
        sim.shutdown();
    }
}
