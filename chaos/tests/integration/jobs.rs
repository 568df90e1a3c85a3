//! Cuts the power of the leader at every step of a job.

use std::{sync::Arc, time::Duration};

use pacsvault_catalog::{audit, jobs, objects};
use pacsvault_chaos::{
    checks::workload::Workload,
    clients::Client,
    cluster::{Cluster, StopMode},
    exec::Sim,
};
use pacsvault_coordinator::{Coordinator, PutHeader};
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    ids::ObjectScope,
    policy::Policy,
    wire::{
        parse_all,
        v1::{self, JobKind, JobState},
    },
};

use crate::support::{init_cluster, leader, run_with_faults, seed_count};

const STUDIES: u64 = 3;
const INSTANCES: u64 = 3;
const JOB_TIMEOUT: Duration = Duration::from_secs(300);

fn studies() -> impl Iterator<Item = ObjectScope> {
    (0..STUDIES).map(|number| {
        format!("main/1.{number}")
            .parse()
            .expect("the scope is valid")
    })
}

/// Runs a job for all studies. The leader fails `delay` after it has applied the start or a step.
async fn run_job(
    cluster: &Arc<Cluster>,
    client: &Coordinator,
    id: String,
    request: v1::PlanJobRequest,
    delay: Duration,
) {
    let sim = &cluster.sim;
    let deadline = sim.now() + JOB_TIMEOUT;
    let mut steps = Vec::new();
    for study in studies() {
        let plan = client
            .call(Box::new(v1::PlanJobRequest {
                scope: study.to_string(),
                ..request.clone()
            }))
            .await;
        steps.extend(plan.expect("the job is planned").steps);
    }
    let start = GovernanceCommand::StartJob {
        id: id.clone(),
        kind: request.kind(),
        steps: parse_all("steps", steps).expect("the steps are valid"),
    };
    while !cluster.propose_to_leader(start.clone().into()).await {
        assert!(sim.now() < deadline, "{id} does not start");
        sim.wait(Duration::from_secs(1)).await;
    }
    let mut interrupted_at = None;
    loop {
        assert!(
            sim.now() < deadline,
            "{id} is stuck after {interrupted_at:?}"
        );
        sim.wait(Duration::from_millis(2)).await;
        let Some(leader) = leader(cluster) else {
            continue;
        };
        let view = cluster
            .replica(leader)
            .expect("the leader is running")
            .view();
        for study in studies() {
            let count =
                objects::object_count(view.as_ref(), &study).expect("the catalog is readable");
            assert!([0, INSTANCES].contains(&count), "{study} is incomplete");
        }
        let Some(job) = jobs::get(view.as_ref(), &id).expect("the catalog is readable") else {
            continue;
        };
        if interrupted_at < Some(job.done) {
            interrupted_at = Some(job.done);
            drop(view);
            sim.wait(delay).await;
            cluster.stop(leader, StopMode::Power);
            cluster.start(leader);
        } else if job.state() != JobState::Running {
            assert_eq!(
                (job.state(), job.done),
                (JobState::Succeeded, STUDIES),
                "{job:?}"
            );
            return;
        }
    }
}

async fn run_scenario(sim: Sim, cluster: Arc<Cluster>, delay: Duration) {
    init_cluster(&cluster, Policy::development().message().clone()).await;
    let client = Client::new(&Workload::new(cluster.clone()), 0).coordinator();
    let mut stored_at = None;
    for study in studies() {
        for number in 0..INSTANCES {
            let key = format!("{study}/1.3/1.4.{number}")
                .parse()
                .expect("the key is valid");
            let stored = client
                .put(PutHeader::new(key, "application/dicom"), "pixels".into())
                .await;
            stored_at = Some(stored.expect("the write succeeds").receipt.time.0);
        }
    }
    // Catalog time can stall while clocks are skewed, and the first deletion must be later.
    while cluster
        .newest_replica()
        .map(|replica| replica.catalog_time().0)
        <= stored_at
    {
        sim.wait(Duration::from_secs(1)).await;
        cluster.propose_to_leader(Command::RetryQuarantined).await;
    }
    let operations = [
        (JobKind::Delete, None, 0),
        (JobKind::Restore, None, INSTANCES),
        (JobKind::Delete, None, 0),
        (JobKind::Restore, stored_at, INSTANCES),
        (JobKind::Erase, None, 0),
    ];
    let view = || {
        cluster
            .newest_replica()
            .expect("a replica is running")
            .view()
    };
    for (number, (kind, as_of_millis, expected)) in operations.into_iter().enumerate() {
        sim.wait(Duration::from_secs(10)).await;
        let request = v1::PlanJobRequest {
            kind: kind.into(),
            as_of_millis,
            ..Default::default()
        };
        run_job(&cluster, &client, format!("job-{number}"), request, delay).await;
        assert!(
            studies()
                .all(|study| objects::object_count(view().as_ref(), &study).ok() == Some(expected))
        );
    }
    for study in studies() {
        let size = audit::size(view().as_ref()).expect("the catalog is readable");
        let page =
            audit::page(view().as_ref(), Some(&study), 0..size).expect("the catalog is readable");
        let records = page
            .0
            .into_iter()
            .map(|entry| entry.0)
            .filter(|record| record.principal == "operator/operator");
        assert_eq!(
            Vec::from_iter(records.map(|record| record.action)),
            ["delete", "restore", "delete", "restore", "erase"]
        );
    }
}

#[test]
fn interrupted_jobs_execute_each_step_once() {
    for seed in 0..seed_count(3, 48) {
        // The delay moves the failure through the replication of the next step.
        let delay = Duration::from_millis(seed % 12 * 3);
        run_with_faults(seed, &[], |sim, cluster| run_scenario(sim, cluster, delay));
    }
}
