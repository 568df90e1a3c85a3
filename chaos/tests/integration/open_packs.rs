//! Kills a gateway while its pack is open, and checks that the next operation covers every
//! acknowledged instance.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::{objects, rejections};
use pacsvault_chaos::{
    checks::workload::Workload,
    clients::Client,
    cluster::{Cluster, StopMode, supervisor::Supervisor},
    exec::ProcessId,
    keys::CURRENT_GENERATION,
    scenario::{Scenario, overrides::Overrides, study_of},
    trials::rewind::rewind_cluster,
};
use pacsvault_coordinator::PutHeader;
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand, InstanceRejection},
        removal::{Removal, RemovalMode},
    },
    ids::{LogIndex, ObjectKey, ObjectScope, WallMillis},
    origin::{Origin, Principal, RequestId},
    policy::Policy,
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{Call, PeerExt};

use crate::support::{
    init_cluster,
    requests::{assert_readable, content, eventually, must_commit, replay_writes, replica},
    seed_count, set_policy, simulate,
};

const INSTANCES_MAX: usize = 100;
const UNCOMMITTED_MIN: usize = 2;
const GATEWAY_SITE: usize = 1;
/// The time in which the cluster marks a node as down, or recovers an abandoned pack.
const REACTION_TIME: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Hold,
    Rejection,
    Erasure,
    Quota,
    KeyRetirement,
    Backup,
    Rewind,
}

const OPERATIONS: [Operation; 7] = [
    Operation::Hold,
    Operation::Rejection,
    Operation::Erasure,
    Operation::Quota,
    Operation::KeyRetirement,
    Operation::Backup,
    Operation::Rewind,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// The site of the gateway loses power when the gateway is killed.
    OwnSite,
    /// Another site is down while the series arrives.
    OtherSite,
    /// The third site is a bucket, and only the gateway fails.
    NoneWithBucket,
}

const OUTAGES: [Outage; 3] = [Outage::OwnSite, Outage::OtherSite, Outage::NoneWithBucket];

struct Test {
    cluster: Arc<Cluster>,
    workload: Arc<Workload>,
    study: ObjectScope,
    acknowledged: Vec<ObjectKey>,
}

impl Test {
    fn committed_count(&self) -> usize {
        let view = replica(&self.cluster).view();
        let lookup = |key| objects::lookup(view.as_ref(), key, None).expect("the read succeeds");
        self.acknowledged.iter().filter_map(lookup).count()
    }

    fn power_off(&self, site: usize) {
        for machine in self.cluster.machines_in_site(site) {
            self.cluster.stop(machine, StopMode::Power);
        }
    }

    /// Sends instances until some are acknowledged but not committed, and kills the gateway.
    async fn abandon_series(&mut self) {
        let gateway = Client::new(&self.workload, GATEWAY_SITE);
        let coordinator = gateway.coordinator();
        for number in 0..INSTANCES_MAX {
            let key = format!("{}/1.3/1.4.{number}", self.study);
            let request = Box::new(v1::DescribeArrivalRequest {
                key: key.clone(),
                ..Default::default()
            });
            let arrival = coordinator.call(request).await.expect("a node responds");
            let key: ObjectKey = key.parse().expect("the key is valid");
            let mut header = PutHeader::new(key.clone(), "application/dicom");
            header.unused_at = Some(LogIndex(arrival.unused_index));
            let stored = coordinator.put(header, content(&key)).await;
            stored.expect("the write succeeds");
            self.acknowledged.push(key);
            if self.committed_count() + UNCOMMITTED_MIN <= self.acknowledged.len() {
                return self.cluster.sim.kill(gateway.process);
            }
        }
        panic!("no instance was acknowledged before its commit");
    }

    /// Calls a running node as an operator, and repeats the call while there is no leader.
    async fn call<C: Call + Clone>(&self, request: C) -> C::Reply {
        let cluster = &self.cluster;
        let machine = (0..cluster.machine_count()).find(|machine| !cluster.is_down(*machine));
        let target = cluster.target(machine.expect("a node is running"));
        eventually(&cluster.sim, "call a node", async || {
            let operator = cluster.operator();
            let reply = operator.invoke(&target, request.clone(), REACTION_TIME);
            reply.await.map_err(|error| error.to_string())
        })
        .await
    }

    async fn propose(&self, command: impl Into<Command>) -> Outcome {
        let origin = Origin::new(Principal::Operator("operator".into()), RequestId::new(1));
        let proposal = Proposal::new(origin, [command.into()]);
        self.call(proposal).await.remove(0)
    }

    async fn erase(&self) -> Outcome {
        let removal = Removal {
            study: self.study.clone(),
            mode: RemovalMode::Erase(None),
            contents: None,
        };
        self.propose(GovernanceCommand::Remove(removal)).await
    }

    async fn run(&mut self, operation: Operation, point: WallMillis) {
        let cluster = &self.cluster;
        let count = self.acknowledged.len() as u64;
        match operation {
            Operation::Hold => {
                let hold = GovernanceCommand::Hold(self.study.clone(), "1".into(), Bytes::new());
                must_commit(cluster, hold).await;
                let outcome = self.erase().await;
                let is_held = matches!(outcome, Outcome::Rejected(Rejection::LegalHold(_)));
                assert!(is_held, "{outcome:?}");
            }
            Operation::Rejection => {
                let last = self.acknowledged.last().expect("an instance was sent");
                let rejection = InstanceRejection {
                    study: study_of(last).clone(),
                    reason: v1::RejectionReason::PatientSafety,
                    note: None,
                    instances: Vec::from_iter(last.instance().cloned()),
                };
                let command = IdentityCommand {
                    tenant: last.tenant.clone(),
                    kind: IdentityChange::Reject(rejection),
                };
                let outcome = self.propose(GovernanceCommand::Identity(command)).await;
                assert_eq!(outcome, Outcome::Done);
                let reason = rejections::reason(replica(cluster).view().as_ref(), last);
                assert!(reason.expect("the read succeeds").is_some());
            }
            Operation::Erasure => {
                let outcome = self.erase().await;
                assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
                cluster.sim.wait(REACTION_TIME).await;
                assert_eq!(self.committed_count(), 0);
                self.acknowledged.clear();
            }
            Operation::Quota => {
                let mut policy = replica(cluster).policy().message().clone();
                policy.tenants = vec![v1::TenantPolicy {
                    name: "main".into(),
                    hard_quota_bytes: Some(1),
                    ..Default::default()
                }];
                set_policy(cluster, policy).await;
            }
            Operation::KeyRetirement => {
                let usage = self.call(Box::<v1::GetKeyUsageRequest>::default()).await;
                assert!(usage.versions[&CURRENT_GENERATION] >= count, "{usage:?}");
            }
            Operation::Backup => {
                let request = Box::new(v1::ExportChangesRequest {
                    tenant: "main".into(),
                    ..Default::default()
                });
                assert_eq!(self.call(request).await.collections[0].objects, count);
            }
            Operation::Rewind => {
                rewind_cluster(cluster, point).expect("the rewind succeeds");
                // A node can exit to discard its log, and relies on its service manager to restart it.
                let supervisor = Box::pin(Supervisor::new(cluster).run());
                cluster.sim.spawn(ProcessId::HARNESS, supervisor);
                cluster.sim.wait(REACTION_TIME).await;
                assert_eq!(self.committed_count(), 0);
                replay_writes(cluster).await;
            }
        }
    }
}

async fn run_scenario(cluster: Arc<Cluster>, operation: Operation, outage: Outage) {
    let sim = &cluster.sim;
    init_cluster(&cluster, Policy::development().message().clone()).await;
    sim.wait(REACTION_TIME).await;
    let point = WallMillis(sim.wall_millis(ProcessId::HARNESS));
    let mut test = Test {
        workload: Workload::new(cluster.clone()),
        cluster: cluster.clone(),
        study: "main/1.2".parse().expect("the scope is valid"),
        acknowledged: Vec::new(),
    };
    if outage == Outage::OtherSite {
        test.power_off(GATEWAY_SITE + 1);
    }
    sim.wait(REACTION_TIME).await;
    test.abandon_series().await;
    if outage == Outage::OwnSite {
        test.power_off(GATEWAY_SITE);
    }
    test.run(operation, point).await;
    // No request seals the pack during this time.
    sim.wait(REACTION_TIME).await;
    assert_eq!(test.committed_count(), test.acknowledged.len());
    let reader = Client::new(&test.workload, 0).coordinator();
    assert_readable(sim, &reader, &test.acknowledged).await;
}

/// The numbers of operations and outages are coprime, so 21 seeds have every combination.
#[test]
fn operation_covers_the_members_of_an_abandoned_pack() {
    let cases = std::iter::zip(OPERATIONS.iter().cycle(), OUTAGES.iter().cycle());
    for (seed, (&operation, &outage)) in (0..seed_count(21, 210)).zip(cases) {
        println!("{operation:?} with outage {outage:?}");
        let overrides = Overrides {
            nodes: Some(2),
            object_storage_trial: outage == Outage::NoneWithBucket,
            ..Overrides::default()
        };
        let mut scenario = Scenario {
            faults: BTreeSet::new(),
            clock_offset_millis: 0,
            recovery_window: Duration::from_secs(300),
            ..overrides.draw(seed)
        };
        scenario.packing.keyless_machines.clear();
        simulate(scenario, |_, cluster| {
            run_scenario(cluster, operation, outage)
        });
    }
}
