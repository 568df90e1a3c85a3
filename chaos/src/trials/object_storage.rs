//! The object storage trial: two sites, and an object store node that is also the witness.
//!
//! A client writes and reads while the provider fails and the object store node crashes. That node
//! is then replaced by one with an empty data directory. Finally, a site or the bucket is lost.
//!
//! # Checked properties
//!
//! - No read returns wrong data.
//! - Every acknowledged write is readable after the faults, and without a site or the bucket.
//! - Only shards of packs are ever uploaded.
//! - After each failure, every instance is eventually in a pack that has one intact shard of each
//!   stripe in each site and in the bucket.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pacsvault_catalog::{objects, packs};
use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion},
    ids::{ObjectKey, ObjectScope, ShardIndex, StripeIndex},
    layout::{Layout, VolumeState},
    pack::is_member,
    shard::ShardId,
};

use super::{
    instances::{ATTEMPTS_MAX, Instance, POLL_INTERVAL, read_all},
    requests::verification_failures,
};
use crate::{
    checks::workload::Workload,
    clients::Client,
    cluster::{Cluster, StopMode, bucket::BucketFault},
    faults::{Nemesis, operator::Operator},
    rng::SimRng,
    scenario::ObjectStorageTrial,
};

const CLOUD_SITE: usize = ObjectStorageTrial::CLOUD_SITE;
const STUDIES: usize = 4;
/// Simulated time within which the cluster must reach each expected state.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// How often the operator retries quarantined stripes, which would otherwise wait for an hour.
const INTERVENTION_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
enum TrialFault {
    Provider(BucketFault),
    MissingObjects,
    AlteredObjects,
    Crash,
}

struct Trial<'a> {
    workload: &'a Arc<Workload>,
    cluster: &'a Arc<Cluster>,
    nemesis: &'a Nemesis,
    /// The machine of the object store node.
    machine: usize,
}

/// Runs the trial on an initialized cluster, and reports its violations to `workload`.
pub async fn run_trial(workload: &Arc<Workload>, nemesis: &Nemesis, variant: ObjectStorageTrial) {
    let cluster = &workload.cluster;
    let trial = Trial {
        workload,
        cluster,
        nemesis,
        machine: cluster.machines_in_site(CLOUD_SITE)[0],
    };
    if let Err(violation) = trial.run(variant).await {
        workload.report_violation(violation);
    }
}

impl Trial<'_> {
    async fn run(&self, variant: ObjectStorageTrial) -> Result<(), String> {
        let sim = &self.cluster.sim;
        let mut rng = sim.random(SimRng::fork);
        let client_site = rng.index(CLOUD_SITE);
        let client = Client::new(self.workload, client_site).coordinator();
        let mut instances = Vec::new();

        sim.phase("first packs");
        for number in 0..ATTEMPTS_MAX {
            instances.extend(self.write(&client, number, &mut rng).await);
        }
        if instances.is_empty() {
            return Err("the new cluster accepts no writes".to_owned());
        }
        self.wait_for_redundancy(&client, &instances).await?;

        sim.phase("provider faults");
        let faults_ended = AtomicBool::new(false);
        let mut fault_rng = rng.fork();
        let faults = async {
            self.inject_faults(&mut fault_rng).await;
            let replaced = self.replace_node(variant.reuses_name).await;
            faults_ended.store(true, Ordering::Relaxed);
            replaced
        };
        let requests = async {
            let numbers = ATTEMPTS_MAX..usize::MAX;
            for number in numbers.take_while(|_| !faults_ended.load(Ordering::Relaxed)) {
                instances.extend(self.write(&client, number, &mut rng).await);
                // A read may fail during the faults, but `read` still reports wrong data.
                drop(rng.pick(&instances).read(self.workload, &client).await);
                sim.wait(rng.micros(200_000, 800_000)).await;
            }
        };
        let (replaced, ()) = futures::join!(faults, requests);
        replaced?;

        sim.phase("healing");
        self.wait_for_redundancy(&client, &instances).await?;
        read_all(self.workload, &client, &instances, "after healing").await?;
        if variant.deletes_bucket {
            self.lose_bucket(&client, &instances).await?;
        } else {
            self.lose_site(1 - client_site, &client, &instances).await?;
        }
        sim.phase("healing");
        self.wait_for_redundancy(&client, &instances).await?;
        read_all(self.workload, &client, &instances, "at the end").await
    }

    /// Injects each fault once, in a random order.
    async fn inject_faults(&self, rng: &mut SimRng) {
        let Cluster { sim, bucket, .. } = self.cluster.as_ref();
        let supervisor = &self.nemesis.supervisor;
        let mut remaining = vec![
            TrialFault::Provider(BucketFault::Throttling),
            TrialFault::Provider(BucketFault::Timeouts),
            TrialFault::Provider(BucketFault::Denied),
            TrialFault::MissingObjects,
            TrialFault::AlteredObjects,
            TrialFault::Crash,
        ];
        while !remaining.is_empty() {
            let fault = remaining.swap_remove(rng.index(remaining.len()));
            sim.event("object storage", &[], || format!("{fault:?}"));
            let damaged_count = rng.range(1, 4);
            match fault {
                TrialFault::Provider(fault) => bucket.set_fault(Some(fault)),
                TrialFault::MissingObjects => {
                    (0..damaged_count).for_each(|_| bucket.remove_random_shard());
                }
                TrialFault::AlteredObjects => {
                    (0..damaged_count).for_each(|_| bucket.alter_random_shard());
                }
                TrialFault::Crash => {
                    let mode = *rng.pick(&[StopMode::Process, StopMode::Power]);
                    supervisor.take_down(self.machine, mode);
                }
            }
            sim.wait(rng.micros(1_500_000, 4_000_000)).await;
            bucket.set_fault(None);
            supervisor.bring_up(self.machine);
            sim.wait(rng.micros(0, 1_500_000)).await;
        }
    }

    /// Destroys the object store node, and waits until a new one has taken over its volume.
    async fn replace_node(&self, reuses_name: bool) -> Result<(), String> {
        let cluster = self.cluster;
        self.wait_for_quorum_without(CLOUD_SITE).await?;
        let volume = cluster.machines()[self.machine].object_volume;
        cluster.wipe(self.machine);
        cluster.reprovision(self.machine, reuses_name);
        cluster.start(self.machine);
        let incarnation = cluster.machines()[self.machine].incarnation;
        self.wait_until("the new node does not take over the volume", async || {
            let layout = cluster.layout().ok_or("there is no layout")?;
            match volume.and_then(|volume| layout.node_of(volume)) {
                Some(owner) if owner.incarnation == incarnation => Ok(()),
                owner => Err(format!("its node is {owner:?}")),
            }
        })
        .await?;
        cluster.sim.hit("object storage: volume taken over");
        Ok(())
    }

    /// Reads everything while `site` has no power and the bucket is slow.
    async fn lose_site(
        &self,
        site: usize,
        client: &Coordinator,
        instances: &[Instance],
    ) -> Result<(), String> {
        let cluster = self.cluster;
        self.wait_for_quorum_without(site).await?;
        cluster.sim.phase("site outage");
        cluster.bucket.set_fault(Some(BucketFault::Slow));
        for machine in cluster.machines_in_site(site) {
            self.nemesis.supervisor.take_down(machine, StopMode::Power);
        }
        read_all(self.workload, client, instances, "without a site").await?;
        cluster.sim.hit("object storage: read without a site");
        cluster.bucket.set_fault(None);
        for machine in cluster.machines_in_site(site) {
            self.nemesis.supervisor.bring_up(machine);
        }
        Ok(())
    }

    /// Deletes the bucket, reads everything, and restarts the node with an empty bucket.
    async fn lose_bucket(
        &self,
        client: &Coordinator,
        instances: &[Instance],
    ) -> Result<(), String> {
        let cluster = self.cluster;
        cluster.sim.phase("bucket deletion");
        cluster.bucket.destroy();
        read_all(self.workload, client, instances, "without the bucket").await?;
        cluster.sim.hit("object storage: read without the bucket");
        let volume = cluster.machines()[self.machine].object_volume;
        self.wait_until("the volume of a deleted bucket is not fenced", async || {
            let layout = cluster.layout().ok_or("there is no layout")?;
            match volume.and_then(|volume| layout.volumes.get(&volume)) {
                Some(volume) if volume.state == VolumeState::Fenced => Ok(()),
                volume => Err(format!("it is {volume:?}")),
            }
        })
        .await?;
        cluster.stop(self.machine, StopMode::Process);
        cluster.forget_object_volume(self.machine);
        cluster.bucket.recreate();
        cluster.start(self.machine);
        Ok(())
    }

    /// Writes a new instance, and returns it if the write was acknowledged.
    async fn write(
        &self,
        client: &Coordinator,
        number: usize,
        rng: &mut SimRng,
    ) -> Option<Instance> {
        let study = number % STUDIES;
        let key: ObjectKey = format!("main/1.2.{study}/1.3/1.4.{number}")
            .parse()
            .expect("a valid key");
        let size_bytes = 200 + rng.index(2_000);
        let content = Bytes::from(rng.bytes(size_bytes));
        Instance::write(self.workload, client, key, content)
            .await
            .ok()
    }

    /// Waits until `check` succeeds. On timeout, returns `violation` with the latest reason.
    async fn wait_until(
        &self,
        violation: &str,
        check: impl AsyncFn() -> Result<(), String>,
    ) -> Result<(), String> {
        let sim = &self.cluster.sim;
        let deadline = sim.now() + RECOVERY_TIMEOUT;
        let mut next_intervention = sim.now() + INTERVENTION_INTERVAL;
        while let Err(reason) = check().await {
            if sim.now() > deadline {
                return Err(format!("{violation}: {reason}"));
            }
            if sim.now() > next_intervention {
                next_intervention = sim.now() + INTERVENTION_INTERVAL;
                self.nemesis.operator.spawn_job(Operator::retry_quarantined);
            }
            sim.wait(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the running nodes outside `site` are a majority of the voters.
    async fn wait_for_quorum_without(&self, site: usize) -> Result<(), String> {
        let cluster = self.cluster;
        let excluded = cluster.machines_in_site(site);
        self.wait_until(
            "the voters do not tolerate the loss of a site",
            async || {
                let status = cluster.newest_replica().ok_or("no replica runs")?.status();
                let remaining_count = (0..cluster.machine_count())
                    .filter(|machine| !excluded.contains(machine))
                    .filter_map(|machine| cluster.replica(machine))
                    .filter(|replica| status.voters.contains(&replica.status().node))
                    .count();
                if status.joint || 2 * remaining_count <= status.voters.len() {
                    return Err(format!("they are {:?}", status.voters));
                }
                Ok(())
            },
        )
        .await
    }

    async fn wait_for_redundancy(
        &self,
        client: &Coordinator,
        instances: &[Instance],
    ) -> Result<(), String> {
        self.wait_until("the cluster does not restore redundancy", async || {
            // Verification would reveal damage to the nodes, so it starts only after they have found
            // and repaired all damage in the bucket.
            for member in self.check_placement(instances)? {
                if let Some(problem) = verification_failures(client, &member).await.pop() {
                    return Err(format!("{}: {problem}", member.commit.key));
                }
            }
            self.check_placement(instances).map(drop)
        })
        .await?;
        self.check_uploads(instances)
    }

    /// Checks that all instances are in fully redundant packs, and returns their records.
    fn check_placement(&self, instances: &[Instance]) -> Result<Vec<CommittedVersion>, String> {
        let cluster = self.cluster;
        if cluster.bucket.has_late_requests() {
            return Err("a request to the bucket has yet to take effect".to_owned());
        }
        let replica = cluster.newest_replica().ok_or("no replica runs")?;
        let layout = replica.layout().ok_or("there is no layout")?;
        let view = replica.view();
        let mut members = Vec::new();
        let mut studies = BTreeSet::new();
        for Instance { key, .. } in instances {
            let record = objects::lookup(view.as_ref(), key, None);
            let member = record
                .map_err(|error| error.to_string())?
                .filter(|record| is_member(&record.commit));
            members.push(member.ok_or_else(|| format!("{key} is not in a pack"))?);
            studies.insert(ObjectScope::containing(key));
        }
        let intact_shards = cluster.bucket.intact_shards();
        for study in &studies {
            for pack in packs::of_study(view.as_ref(), study).map_err(|error| error.to_string())? {
                check_pack(&pack.commit, &layout, &intact_shards)?;
            }
        }
        Ok(members)
    }

    /// Checks that the bucket has never received a shard of a write that is known to be loose. A
    /// pack whose upload failed is in neither the log nor the catalog.
    fn check_uploads(&self, instances: &[Instance]) -> Result<(), String> {
        let cluster = self.cluster;
        let view = cluster.newest_replica().ok_or("no replica runs")?.view();
        for write_id in cluster.bucket.uploaded_writes() {
            let is_known = instances.iter().any(|loose| loose.write_id == write_id)
                || matches!(objects::by_write_id(view.as_ref(), write_id), Ok(Some(_)));
            if is_known && !cluster.logs.is_pack(write_id) {
                return Err(format!("the bucket received a loose write: {write_id}"));
            }
        }
        Ok(())
    }
}

/// Checks that each stripe has an available shard in every site, and that the shard which the
/// catalog places in the bucket is among `intact_shards`.
fn check_pack(
    pack: &CommitRecord,
    layout: &Layout,
    intact_shards: &BTreeSet<ShardId>,
) -> Result<(), String> {
    for (stripe, stripe_index) in pack.stripes.iter().zip(0_u32..) {
        let mut sites = BTreeSet::new();
        for (volume, shard_index) in stripe.placement.iter().zip(0_u8..) {
            let shard = ShardId {
                write_id: pack.write_id,
                stripe: StripeIndex(stripe_index),
                shard: ShardIndex(shard_index),
            };
            if stripe.persisted & (1 << shard_index) == 0 || !layout.is_available(*volume) {
                return Err(format!("shard {shard} is unavailable on volume {volume}"));
            }
            if layout.is_object_store(*volume) && !intact_shards.contains(&shard) {
                return Err(format!("shard {shard} is missing or altered in the bucket"));
            }
            sites.extend(layout.node_of(*volume).map(|node| &node.site));
        }
        if sites.len() <= CLOUD_SITE {
            let write_id = pack.write_id;
            return Err(format!(
                "stripe {stripe_index} of {write_id} is only in {sites:?}"
            ));
        }
    }
    Ok(())
}
