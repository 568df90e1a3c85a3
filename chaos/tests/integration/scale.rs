//! Checks that no request and no routine task reads more of the catalog as the archive grows, and
//! that the cost per instance does not grow with its study.
//!
//! Two clusters of different sizes go through ingest, repair, packing and deletions. Their clocks
//! then advance until the queues have been consumed. The cost of an operation is the number of rows
//! and tombstones that all nodes read during it and in the following seconds.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream};
use pacsvault_catalog::{audit_batches, packs, purged_studies, repair, trash};
use pacsvault_chaos::{
    checks::workload::Workload,
    clients::Client,
    cluster::Cluster,
    exec::Sim,
    scenario::{HealingTrial, overrides::Overrides, study_of},
};
use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{
        Command, Error, View,
        command::{Attribute, GovernanceCommand},
        identity::{IdentityChange, IdentityCommand, InstanceRejection},
        removal::{Removal, RemovalMode},
    },
    config::{GcConfig, PackingConfig},
    documents::{CORRECTION, correction_key},
    ids::{ObjectKey, ObjectScope, ShardIndex, StripeIndex},
    policy::Policy,
    shard::ShardId,
    wire::v1,
};
use pacsvault_ports::peer::{
    Call, Freshness, GetHealth, GetStatus, List, ListScope, Locate, PeerExt,
};

use crate::support::{init_cluster, leader};

const SMALL_STUDIES: u64 = 24;
const LARGE_STUDIES: u64 = 344;
const INSTANCES: u64 = 2;
/// The permitted growth of the cost in one table, which covers differences in the timing of polls.
/// It is less than a single scan of the additional studies that are deleted or that remain.
const GROWTH_MAX: u64 = (LARGE_STUDIES - SMALL_STUDIES) / 4;
/// A reader of the audit log may read all uncompressed records, whose number cycles from 0 to this.
const AUDIT_RING_ROWS: u64 = 256;
/// Each operation runs this often and its lowest cost counts, because a bounded batch of work, such
/// as closing a segment of the audit log, can coincide with any run.
const RUNS: u64 = 2;
const SMALL_STUDY_INSTANCES: u64 = 200;
const LARGE_STUDY_INSTANCES: u64 = 2_400;
/// The one operation on a study whose cost must not depend on the size of the study at all.
const ARRIVAL: &str = "an arrival after a correction and a rejection";
/// The time after which the background tasks have reacted to an operation.
const REACTION_TIME: Duration = Duration::from_secs(10);
const CLOCK_ADVANCE_MILLIS: i64 = 8 * 86_400_000;
const PATIENT_NAME: u32 = 0x0010_0010;
const PATIENT_ID: u32 = 0x0010_0020;

/// The cost of each operation in each table.
type Costs = BTreeMap<(&'static str, String), u64>;

struct Archive {
    cluster: Arc<Cluster>,
    client: Coordinator,
}

impl Archive {
    async fn fill(cluster: Arc<Cluster>, study_count: u64) -> Self {
        let tenant = v1::TenantPolicy {
            name: "main".into(),
            trash_retention_s: Some(4),
            study_stable_after_s: Some(2),
            feed_retention_s: Some(4),
            ..Default::default()
        };
        let policy = v1::Policy {
            tenants: vec![tenant],
            ..Policy::development().message().clone()
        };
        init_cluster(&cluster, policy).await;
        let mut client = Client::new(&Workload::new(cluster.clone()), 0);
        let archive = Self {
            cluster: cluster.clone(),
            client: client.coordinator(),
        };
        archive.take_costs();

        for_each(0..study_count, |study| archive.store_damaged(study)).await;
        archive
            .wait_until("repair and packing", |view| {
                Ok(repair::missing_shards(view, None, 1)?.is_empty()
                    && packs::queue::totals(view)?.instances == 0)
            })
            .await;
        for_each(study_count / 2..study_count, |study| archive.delete(study)).await;
        archive
            .wait_until("purging", |view| Ok(trash::next_purge(view)?.is_none()))
            .await;

        cluster.advance_clocks(CLOCK_ADVANCE_MILLIS).await;
        client.set_clock(CLOCK_ADVANCE_MILLIS);
        archive
            .wait_until("expiry", |view| {
                Ok(packs::next_expiry(view)?.is_none()
                    && audit_batches::next_expiry(view)?.is_none()
                    && purged_studies::next_due(view)?.is_none())
            })
            .await;
        archive
    }

    async fn wait_until(&self, task: &str, is_done: impl Fn(&dyn View) -> Result<bool, Error>) {
        for _ in 0..100 {
            self.cluster.sim.wait(REACTION_TIME).await;
            let replica = self.cluster.newest_replica().expect("a replica is running");
            if is_done(replica.view().as_ref()).expect("the catalog is readable") {
                return;
            }
        }
        panic!("{task} did not finish");
    }

    async fn store(&self, study: u64) {
        for instance in 0..INSTANCES {
            self.put(study, key(study, instance), "application/dicom")
                .await;
        }
    }

    async fn put(&self, study: u64, key: ObjectKey, media_type: &str) {
        let mut header = PutHeader::new(key, media_type);
        header.attributes = patient(study);
        self.client
            .put(header, "pixels".into())
            .await
            .expect("the write succeeds");
    }

    async fn arrive(&self, study: u64, instance: u64) {
        self.call(Box::new(v1::DescribeArrivalRequest {
            key: key(study, instance).to_string(),
            patient: patient(study).iter().map(Into::into).collect(),
            ..Default::default()
        }))
        .await;
        self.put(study, key(study, instance), "application/dicom")
            .await;
    }

    async fn reject(&self, study: u64, instances: Range<u64>) {
        let uids = instances.filter_map(|instance| key(study, instance).instance().cloned());
        let rejection = InstanceRejection {
            study: study_of(&key(study, 0)).clone(),
            reason: v1::RejectionReason::Quality,
            note: None,
            instances: uids.collect(),
        };
        let command = IdentityCommand {
            tenant: key(study, 0).tenant,
            kind: IdentityChange::Reject(rejection),
        };
        self.propose(GovernanceCommand::Identity(command).into())
            .await;
    }

    async fn erase(&self, study: u64) {
        self.call(Box::new(v1::PlanJobRequest {
            kind: v1::JobKind::Erase.into(),
            scope: "main".into(),
            patient: format!("P{study}"),
            ..Default::default()
        }))
        .await;
        let removal = Removal {
            study: scope(study),
            mode: RemovalMode::Erase(None),
            contents: None,
        };
        self.propose(GovernanceCommand::Remove(removal).into())
            .await;
        let scope = scope(study).to_string();
        self.call(Box::new(v1::VerifyErasureRequest { scope }))
            .await;
    }

    /// Stores a study, and has the first node report one of its shards as corrupt.
    async fn store_damaged(&self, study: u64) {
        self.store(study).await;
        let version = self
            .client
            .lookup(&key(study, 0), None, Freshness::Linearizable)
            .await;
        let commit = version.expect("the instance exists").commit;
        let volume = self.cluster.machines()[0].volumes[0].id;
        let shards = (0..)
            .zip(&commit.stripes[0].placement)
            .filter(|(_, placed)| **placed == volume)
            .map(|(shard, _)| ShardId {
                write_id: commit.write_id,
                stripe: StripeIndex(0),
                shard: ShardIndex(shard),
            })
            .collect();
        let replica = self.cluster.replica(0).expect("the node is running");
        let process = self.cluster.process(0).expect("the node is running");
        let report = async move {
            let commands = vec![Command::ReportCorruption { volume, shards }];
            replica
                .propose_own(commands)
                .await
                .expect("the report is accepted");
        };
        self.cluster.sim.spawn(process, Box::pin(report));
    }

    async fn retrieve(&self, study: u64) {
        self.call(Box::new(v1::GetStudyViewRequest {
            scope: scope(study).to_string(),
            ..Default::default()
        }))
        .await;
        for instance in 0..INSTANCES {
            let download = self.client.get(GetQuery::whole(key(study, instance))).await;
            download
                .expect("the instance exists")
                .bytes()
                .await
                .expect("the read succeeds");
        }
    }

    async fn list(&self, scope: ListScope) {
        self.call(List {
            tenant: key(0, 0).tenant,
            scope,
            page_token: Vec::new(),
            rows_max: 10,
            freshness: Freshness::Linearizable,
        })
        .await;
    }

    async fn locate(&self, study: u64) {
        let key = key(study, 0);
        self.call(Locate {
            instances: Vec::from_iter(key.instance().cloned()),
            tenant: key.tenant,
            freshness: Freshness::Linearizable,
        })
        .await;
    }

    async fn update_patient(&self, study: u64) {
        self.call(Box::new(v1::ChangePatientRequest {
            tenant: "main".into(),
            patient: format!("P{study}"),
            change: Some(v1::change_patient_request::Change::Update(true)),
            demographics: vec![v1::Attribute {
                tag: PATIENT_NAME,
                value: "New^Name".into(),
            }],
            ..Default::default()
        }))
        .await;
    }

    async fn assign_profile(&self, study: u64) {
        let key = key(study, 0);
        self.propose(Command::SetStudyProfile {
            study: study_of(&key).clone(),
            tenant: key.tenant,
            profile: Some(self.cluster.scenario.profile.name.clone()),
        })
        .await;
    }

    async fn delete(&self, study: u64) {
        for instance in 0..INSTANCES {
            self.propose(Command::Delete {
                key: key(study, instance),
                version: None,
            })
            .await;
        }
    }

    async fn purge(&self, study: u64) {
        self.delete(study).await;
        self.propose(GovernanceCommand::Purge(scope(study)).into())
            .await;
    }

    async fn read_status(&self) {
        self.call(GetStatus).await;
        self.call(GetHealth).await;
        self.call(Box::<v1::GetPackingStatusRequest>::default())
            .await;
        self.call(Box::<v1::GetProtectionStatusRequest>::default())
            .await;
        self.call(Box::<v1::GetKeyUsageRequest>::default()).await;
        self.call(Box::<v1::GetUsageRequest>::default()).await;
    }

    async fn propose(&self, command: Command) {
        assert!(
            self.cluster.propose_to_leader(command.clone()).await,
            "{command:?} failed"
        );
    }

    async fn call(&self, request: impl Call) {
        let target = self
            .cluster
            .target(leader(&self.cluster).expect("there is a leader"));
        self.cluster
            .operator()
            .invoke(&target, request, REACTION_TIME)
            .await
            .expect("the request succeeds");
    }

    /// Returns the reads of all nodes since the previous call, by table.
    fn take_costs(&self) -> BTreeMap<String, u64> {
        let mut costs = BTreeMap::new();
        for machine in self.cluster.machines().iter() {
            for (prefix, count) in machine.state.take_read_counts() {
                *costs.entry(table_name(prefix)).or_default() += count;
            }
            *costs.entry("the Raft log".into()).or_default() +=
                machine.log.take_read_counts().values().sum::<u64>();
        }
        costs
    }

    /// Runs each operation once. No study is used in two runs.
    async fn measure(&self, run: u64) -> Costs {
        let study = 2 * run;
        let feed = v1::ReadFeedRequest {
            tenant: "main".into(),
            limit: 10,
            ..Default::default()
        };
        let audit = v1::ReadAuditLogRequest {
            scope: scope(study).to_string(),
            ..Default::default()
        };
        let operations: Vec<(_, BoxFuture<'_, ()>)> = vec![
            (
                "an idle minute",
                Box::pin(async { self.cluster.sim.wait(REACTION_TIME * 5).await }),
            ),
            (
                "storing and packing",
                Box::pin(self.store(LARGE_STUDIES + run)),
            ),
            ("storing a duplicate", Box::pin(self.store(study))),
            ("a lookup by UID", Box::pin(self.locate(study))),
            ("listing studies", Box::pin(self.list(ListScope::Studies))),
            (
                "listing a study",
                Box::pin(self.list(ListScope::Study(study_of(&key(study, 0)).clone()))),
            ),
            ("a retrieval", Box::pin(self.retrieve(study))),
            ("a patient update", Box::pin(self.update_patient(study))),
            ("assigning a profile", Box::pin(self.assign_profile(study))),
            ("reading the feed", Box::pin(self.call(Box::new(feed)))),
            ("auditing a study", Box::pin(self.call(Box::new(audit)))),
            ("a deletion", Box::pin(self.delete(study))),
            ("a purge", Box::pin(self.purge(study + 1))),
            ("status", Box::pin(self.read_status())),
            (
                "health",
                Box::pin(self.call(Box::<v1::CheckHealthRequest>::default())),
            ),
            (
                "capacity",
                Box::pin(self.call(Box::<v1::GetCapacityRequest>::default())),
            ),
        ];
        self.costs_of(operations).await
    }

    /// Takes one packed study from its correction to its erasure.
    async fn measure_study(&self, instance_count: u64) -> Costs {
        let study = LARGE_STUDIES;
        let first = key(study, 0);
        let put = |instance| self.put(study, key(study, instance), "application/dicom");
        for_each(0..instance_count, put).await;
        self.wait_until("packing", |view| {
            Ok(packs::queue::totals(view)?.instances == 0)
        })
        .await;
        let correction = correction_key(&first.tenant, study_of(&first));
        let rejected = 0..instance_count / 2;
        self.costs_of(vec![
            (
                "a correction",
                Box::pin(self.put(study, correction, CORRECTION)),
            ),
            ("a patient update", Box::pin(self.update_patient(study))),
            ("a retrieval", Box::pin(self.retrieve(study))),
            ("a rejection", Box::pin(self.reject(study, rejected))),
            (ARRIVAL, Box::pin(self.arrive(study, instance_count))),
            ("an erasure", Box::pin(self.erase(study))),
        ])
        .await
    }

    async fn costs_of(&self, operations: Vec<(&'static str, BoxFuture<'_, ()>)>) -> Costs {
        let mut costs = Costs::new();
        self.take_costs();
        for (name, operation) in operations {
            operation.await;
            let mut own = self.take_costs();
            self.cluster.sim.wait(REACTION_TIME).await;
            // The tasks that react to arrivals read the whole study, once for many arrivals.
            for (table, cost) in self.take_costs().into_iter().filter(|_| name != ARRIVAL) {
                *own.entry(table).or_default() += cost;
            }
            costs.extend(own.into_iter().map(|(table, cost)| ((name, table), cost)));
        }
        costs
    }
}

fn patient(study: u64) -> Vec<Attribute> {
    Vec::from([PATIENT_NAME, PATIENT_ID].map(|tag| Attribute {
        tag,
        value: format!("P{study}"),
    }))
}

fn key(study: u64, instance: u64) -> ObjectKey {
    // UIDs of equal length sort by their number.
    let uid = format!("1.{}", 1_000 + study);
    format!("main/{uid}/{uid}.1/{uid}.1.{instance}")
        .parse()
        .expect("the key is valid")
}

fn scope(study: u64) -> ObjectScope {
    ObjectScope::containing(&key(study, 0))
}

async fn for_each<F: Future<Output = ()>>(studies: Range<u64>, action: impl FnMut(u64) -> F) {
    stream::iter(studies).for_each_concurrent(16, action).await;
}

/// Finds the name of the table with this key prefix in the source code of the catalog.
fn table_name([kind, table]: [u8; 2]) -> String {
    let tables = include_str!("../../../node/catalog/src/tables.rs");
    let kinds = concat!(
        include_str!("../../../node/catalog/src/keys.rs"),
        include_str!("../../../core/model/src/catalog/query.rs")
    );
    let find =
        |source: &'static str, value: String| source.split_once(&value)?.0.rsplit(' ').next();
    match find(kinds, format!(": u8 = {kind:#04x};")) {
        Some("TABLES") => find(tables, format!(" = {table},"))
            .unwrap_or("TABLES")
            .to_owned(),
        Some(name) => name.to_owned(),
        None => format!("prefix {kind:#04x}"),
    }
}

fn simulate(
    study_count: u64,
    measure: impl FnOnce(Archive) -> BoxFuture<'static, Costs> + Send + 'static,
) -> Costs {
    // This trial has three sites and the production settings.
    let overrides = Overrides {
        healing_trial: Some(HealingTrial::Reboot),
        ..Overrides::default()
    };
    let mut scenario = overrides.draw(0);
    scenario.resize(1);
    scenario.latency_micros = vec![vec![500; scenario.sites]; scenario.sites];
    scenario.clock_ppm = 0;
    scenario.snapshot_interval_entries = 1_000;
    scenario.gc_interval = GcConfig::default().interval;
    scenario.packing.config = PackingConfig {
        idle_after: Duration::from_secs(4),
        ..PackingConfig::default()
    };
    let sim = Sim::new(0);
    let cluster = Cluster::new(&sim, scenario);
    let archive = Archive::fill(cluster.clone(), study_count);
    let costs = sim.block_on(async move { measure(archive.await).await });
    assert!(sim.panics().is_empty(), "{:?}", sim.panics());
    cluster.shutdown();
    sim.shutdown();
    costs
}

async fn lowest_costs(archive: Archive) -> Costs {
    let mut lowest = archive.measure(0).await;
    for run in 1..RUNS {
        let costs = archive.measure(run).await;
        for (item, cost) in &mut lowest {
            *cost = costs.get(item).copied().unwrap_or(0).min(*cost);
        }
    }
    lowest
}

#[test]
fn reads_do_not_grow_with_the_archive() {
    let [small, large] = [SMALL_STUDIES, LARGE_STUDIES]
        .map(|count| simulate(count, |archive| Box::pin(lowest_costs(archive))));
    assert!(large.values().any(|cost| *cost > 0), "no read was counted");
    let mut failures = Vec::new();
    for (item @ (operation, table), cost) in &large {
        let baseline = if (*operation, table.as_str()) == ("auditing a study", "AuditRing") {
            AUDIT_RING_ROWS
        } else {
            small.get(item).copied().unwrap_or(0)
        };
        if *cost > baseline + GROWTH_MAX {
            failures.push(format!(
                "{operation}: reads of {table} grow from {baseline} to {cost}"
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn reads_per_instance_do_not_grow_with_the_study() {
    let [small, large] = [SMALL_STUDY_INSTANCES, LARGE_STUDY_INSTANCES].map(|count| {
        simulate(0, move |archive| {
            Box::pin(async move { archive.measure_study(count).await })
        })
    });
    let mut failures = Vec::new();
    for (item @ (operation, table), cost) in &large {
        let baseline = small.get(item).copied().unwrap_or(0);
        let factor = if *operation == ARRIVAL {
            1
        } else {
            // The margin covers work that is done in batches.
            3 * LARGE_STUDY_INSTANCES / SMALL_STUDY_INSTANCES / 2
        };
        if *cost > baseline * factor + GROWTH_MAX {
            failures.push(format!(
                "{operation}: reads of {table} grow from {baseline} to {cost}"
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
