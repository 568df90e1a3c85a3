//! Follows the change feed of simulated clusters through crashes and partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pacsvault_chaos::{
    checks::workload::Workload, clients::Client, cluster::Cluster, exec::Sim, faults::Nemesis,
    scenario::Fault,
};
use pacsvault_coordinator::{Coordinator, PutHeader};
use pacsvault_model::{
    ids::{ObjectKey, WallMillis},
    policy::Policy,
    wire::v1::{self, FeedEventType},
};
use pacsvault_ports::peer::ErrorCode;

const FAULT_DURATION: Duration = Duration::from_secs(30);
const HEALING_TIME: Duration = Duration::from_secs(30);
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
const INSTANCES_PER_STUDY: u64 = 8;
const STABLE_AFTER_S: u32 = 2;
/// The time within which the leader must report a study that has become stable.
const REPORTING_TIME: Duration = Duration::from_secs(10);

fn policy(version: u64) -> v1::Policy {
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        study_stable_after_s: Some(STABLE_AFTER_S),
        ..Default::default()
    }];
    v1::Policy {
        version,
        tenants,
        ..Policy::development().message().clone()
    }
}

/// Returns the SOP Instance UIDs of the acknowledged writes, in order.
async fn write_instances(sim: &Sim, client: &Coordinator) -> Vec<String> {
    let until = sim.now() + FAULT_DURATION;
    let mut acknowledged = Vec::new();
    for number in (0_u64..).take_while(|_| sim.now() < until) {
        let instance = format!("1.4.{number}");
        let name = format!("main/1.2.{}/1.3/{instance}", number / INSTANCES_PER_STUDY);
        let key: ObjectKey = name.parse().expect("the key is valid");
        let header = PutHeader::new(key, "application/dicom");
        if client.put(header, name.into()).await.is_ok() {
            acknowledged.push(instance);
        }
        sim.wait(REQUEST_INTERVAL).await;
    }
    acknowledged
}

/// Appends the next events to `events`. Returns whether that has reached the end of the feed.
async fn poll(client: &Coordinator, events: &mut Vec<v1::FeedEvent>) -> bool {
    let request = v1::ReadFeedRequest {
        tenant: "main".into(),
        cursor: events
            .last()
            .map(|event| event.cursor.clone())
            .unwrap_or_default(),
        limit: 16,
    };
    match client.call(Box::new(request)).await {
        Ok(page) => {
            events.extend(page.events);
            page.next_sequence > page.latest_sequence
        }
        Err(error) => {
            assert_ne!(error.code, ErrorCode::CursorExpired, "{error}");
            false
        }
    }
}

async fn read_to_end(client: &Coordinator, events: &mut Vec<v1::FeedEvent>) {
    // Some simulated clients deliberately drop some of their own requests.
    for _ in 0..100 {
        if poll(client, events).await {
            return;
        }
    }
    panic!("the healed cluster does not serve the feed");
}

/// Returns the number of acknowledged writes.
async fn run_scenario(sim: Sim, cluster: Arc<Cluster>) -> usize {
    let nemesis = Nemesis::new(&cluster);
    let workload = Workload::new(cluster.clone());
    crate::support::init_cluster(&cluster, policy(0)).await;
    let clients = [0, 1, 2].map(|site| Client::new(&workload, site));
    let coordinators = clients.each_ref().map(Client::coordinator);
    let until = sim.now() + FAULT_DURATION;
    let mut events = Vec::new();
    // Each cursor is presented to another site, whose replica may be behind.
    let consume = async {
        for turn in (0_usize..).take_while(|_| sim.now() < until) {
            poll(&coordinators[turn % coordinators.len()], &mut events).await;
            sim.wait(REQUEST_INTERVAL).await;
        }
    };
    let inject_and_heal = async {
        nemesis.clone().run(until).await;
        nemesis.heal();
    };
    let write = write_instances(&sim, &coordinators[0]);
    let (acknowledged, (), ()) = futures::join!(write, consume, inject_and_heal);
    sim.wait(HEALING_TIME).await;
    // Catalog time pauses if the new voters have slower clocks. A log entry shows how far it has
    // advanced.
    crate::support::set_policy(&cluster, policy(1)).await;
    let healed_at = cluster
        .newest_replica()
        .expect("a replica is running")
        .catalog_time();
    sim.wait(REPORTING_TIME).await;
    read_to_end(&coordinators[0], &mut events).await;

    let mut replayed = Vec::new();
    read_to_end(&coordinators[1], &mut replayed).await;
    assert_eq!(events, replayed);
    check_events(&events, &acknowledged, healed_at);
    acknowledged.len()
}

fn check_events(events: &[v1::FeedEvent], acknowledged: &[String], healed_at: WallMillis) {
    let mut stored = BTreeSet::new();
    let mut arriving = BTreeMap::new();
    for (event, sequence) in events.iter().zip(1_u64..) {
        assert_eq!(event.sequence, sequence);
        match event.kind() {
            FeedEventType::Stored => {
                assert!(stored.insert(event.instance()), "duplicate: {event:?}");
                let stable_millis = event.time_millis + u64::from(STABLE_AFTER_S) * 1_000;
                arriving.insert(&event.study, stable_millis);
            }
            FeedEventType::StudyStable => {
                let stable_millis = arriving
                    .remove(&event.study)
                    .expect("the study has new instances");
                assert!(stable_millis <= event.time_millis, "too early: {event:?}");
            }
            _ => panic!("unexpected event: {event:?}"),
        }
    }
    arriving.retain(|_, stable_millis| *stable_millis <= healed_at.0);
    assert!(arriving.is_empty(), "never stable: {arriving:?}");
    for instance in acknowledged {
        assert!(
            stored.contains(instance.as_str()),
            "{instance} has no event"
        );
    }
}

#[test]
fn feed_consumer_misses_no_event_under_faults() {
    let fault_kinds = [
        Fault::Crash,
        Fault::PowerLoss,
        Fault::SitePowerLoss,
        Fault::IsolateSite,
        Fault::Bridge,
    ];
    let seeds = crate::support::seed_count(3, 96);
    let write_counts: Vec<usize> = (0..seeds)
        .map(|seed| crate::support::run_with_faults(seed, &fault_kinds, run_scenario))
        .collect();
    assert!(
        write_counts.iter().sum::<usize>() >= 9 * write_counts.len(),
        "{write_counts:?}"
    );
}
