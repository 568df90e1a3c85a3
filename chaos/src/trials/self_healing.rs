//! The self-healing trials: the cluster's reaction to an event must not make the situation worse.
//!
//! Each trial runs a `4+2` profile on three sites of two nodes. Several events exceed the failures
//! that the profile tolerates, but destroy no data.
//!
//! # Checked properties
//!
//! - Data that is intact on the disks is readable.
//! - An acknowledged write is on disks that still have it after a restart.
//! - Background work neither reduces redundancy nor stops ingest.
//! - Packing continues during a repair and under a light, steady load.
//! - In the end, every stripe has two intact shards in each site, without an operator's help. They
//!   are on different nodes, unless one of these is full. Health is OK.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::objects;
use pacsvault_coordinator::{Coordinator, GetQuery};
use pacsvault_model::{
    catalog::{Command, CommittedVersion},
    health::persisted_shards,
    ids::ObjectKey,
    limits::CHUNK_BYTES,
    pack::is_member,
};
use pacsvault_ports::{disk::Disk as _, peer::VolumeStatus};
use pacsvault_simdisk::SimDisk;

use super::{
    instances::{Instance, POLL_INTERVAL, read_all, require},
    requests::verification_failures,
    rewind::rewind_cluster,
};
use crate::{
    checks::{health::wait_until_ok, workload::Workload},
    clients::Client,
    cluster::{Cluster, StopMode},
    faults::{Nemesis, corrupt::corrupt_chunk},
    rng::SimRng,
    scenario::HealingTrial,
};

const MACHINES: usize = 6;
const STUDY_INSTANCES: usize = 4;
const SMALL_INSTANCE_BYTES: usize = 2_000;
/// The size of an instance whose shards have three chunks each.
const LARGE_INSTANCE_BYTES: usize = 11 * CHUNK_BYTES;
/// Simulated time within which the cluster must reach each expected state. Repair may need the
/// space of stale copies, which are kept for several minutes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(900);
/// With more than this usage, a volume may have no space for a repaired shard.
const FULL_PERCENT: u64 = 83;
/// Simulated time in which background work that is due has its effect.
const REACTION_TIME: Duration = Duration::from_secs(20);
/// Simulated time after which the record of an acknowledged write is in every replica.
const CONFIRMATION_TIME: Duration = Duration::from_secs(1);

struct Trial<'a> {
    workload: &'a Arc<Workload>,
    cluster: &'a Arc<Cluster>,
    nemesis: &'a Nemesis,
    rng: SimRng,
    client: Coordinator,
    client_site: usize,
    instances: Vec<Instance>,
}

/// Runs the trial on an initialized cluster, and reports its violations to `workload`.
pub async fn run_trial(workload: &Arc<Workload>, nemesis: &Nemesis, kind: HealingTrial) {
    // Writes that avoid a node which is still joining would start a repair before the event.
    Arc::clone(workload).record_settling_time().await;
    let cluster = &workload.cluster;
    let mut rng = cluster.sim.random(SimRng::fork);
    let client_site = rng.index(cluster.scenario.sites);
    let mut trial = Trial {
        workload,
        cluster,
        nemesis,
        rng,
        client: Client::new(workload, client_site).coordinator(),
        client_site,
        instances: Vec::new(),
    };
    if let Err(violation) = trial.run(kind).await {
        workload.report_violation(violation);
    }
}

impl Trial<'_> {
    async fn run(&mut self, kind: HealingTrial) -> Result<(), String> {
        self.wait_for_voters().await?;
        self.cluster.sim.phase("faults");
        match kind {
            HealingTrial::ReadErrors => self.fail_reads().await?,
            HealingTrial::SiteIoErrors => self.fail_disks_of_sites().await?,
            HealingTrial::ReadOnlyMounts => self.mount_read_only().await?,
            HealingTrial::LostMetadata => self.lose_data_directory().await?,
            HealingTrial::PowerFailure => self.power_off_for_long().await?,
            HealingTrial::CutLink => self.cut_link().await?,
            HealingTrial::ResendInOutage => self.resend_in_outage().await?,
            HealingTrial::RewindAfterRepair => self.rewind_after_repair().await?,
            HealingTrial::CorruptChunks => self.corrupt_chunks().await?,
            HealingTrial::DeletedFiles => self.delete_files().await?,
            HealingTrial::FullDisks => self.lose_site_with_full_disks().await?,
            HealingTrial::Reboot => self.reboot_during_packing().await?,
            HealingTrial::Duplicates => self.send_duplicates().await?,
            HealingTrial::PausedRepair => self.pause_repair().await?,
            HealingTrial::SlowRepair => self.pack_during_repair().await?,
        }
        self.cluster.sim.phase("healing");
        self.read_all("after the event").await?;
        self.wait_for_redundancy().await?;
        self.write(SMALL_INSTANCE_BYTES, "at the end").await?;
        if kind == HealingTrial::FullDisks {
            return Ok(());
        }
        let health = wait_until_ok(self.cluster, RECOVERY_TIMEOUT).await;
        health.map_err(|report| format!("health does not return to OK: {report}"))
    }

    async fn fail_disks_of_sites(&mut self) -> Result<(), String> {
        let records = self.write_packed_study().await?;
        for site in [self.client_site, self.remote_site(1)] {
            let machines = self.cluster.machines_in_site(site);
            let disks: Vec<_> = machines.iter().map(|machine| self.disk(*machine)).collect();
            let set_failing = |is_failing| {
                for disk in &disks {
                    disk.set_unreadable(is_failing);
                    disk.set_read_only(is_failing);
                }
            };
            set_failing(true);
            self.write(SMALL_INSTANCE_BYTES, "without the disks of a site")
                .await?;
            self.resend().await?;
            let duration = self.rng.micros(8_000_000, 200_000_000);
            self.cluster.sim.wait(duration).await;
            self.read_all("without the disks of a site").await?;
            set_failing(false);
            self.wait_for_redundancy().await?;
        }
        self.check_not_rebuilt(&records)
    }

    async fn mount_read_only(&mut self) -> Result<(), String> {
        self.write_packed_and_loose_instances().await?;
        let machines = self.stop_site(self.remote_site(2));
        for machine in &machines {
            self.disk(*machine).set_read_only(true);
        }
        self.start(&machines);
        self.cluster.sim.wait(3 * REACTION_TIME).await;
        let stopped = self.stop_site(self.remote_site(1));
        self.read_all("from read-only disks").await?;
        self.start(&stopped);
        for machine in &machines {
            self.disk(*machine).set_read_only(false);
        }
        Ok(())
    }

    async fn lose_data_directory(&mut self) -> Result<(), String> {
        let records = self.write_packed_study().await?;
        let machine = self.rng.index(MACHINES);
        self.nemesis.supervisor.take_down(machine, StopMode::Power);
        let duration = self.rng.micros(1_000_000, 100_000_000);
        self.cluster.sim.wait(duration).await;
        self.cluster.replace_data_directory(machine);
        self.start(&[machine]);
        self.wait_for_redundancy().await?;
        self.check_not_rebuilt(&records)
    }

    async fn power_off_for_long(&mut self) -> Result<(), String> {
        self.write_packed_and_loose_instances().await?;
        let machines: Vec<_> = (0..3).flat_map(|site| self.stop_site(site)).collect();
        let hours = *self.rng.pick(&[22, 60, 400]);
        for machine in &machines {
            self.cluster.set_wall_offset(*machine, hours * 3_600_000);
        }
        self.start(&machines);
        // The client keeps the old time, so it must also adapt to that of the cluster.
        self.write_study().await
    }

    async fn cut_link(&mut self) -> Result<(), String> {
        let client = Client::new(self.workload, self.client_site);
        let writer_site = self.remote_site(1);
        let writer = Client::new(self.workload, writer_site);
        let hosts_with = |client: &Client, site| {
            let machines = self.cluster.machines_in_site(site).into_iter();
            let hosts = machines.map(|machine| self.cluster.machines()[machine].host);
            hosts.chain([client.host]).collect::<Vec<_>>()
        };
        for near in hosts_with(&client, self.client_site) {
            for far in hosts_with(&writer, writer_site) {
                self.cluster.net.cut(near, far);
                self.cluster.net.cut(far, near);
            }
        }
        self.cluster.sim.wait(REACTION_TIME).await;
        self.client = writer.coordinator();
        for _ in 0..STUDY_INSTANCES {
            self.write(SMALL_INSTANCE_BYTES, "with a cut link").await?;
        }
        self.client = client.coordinator();
        self.read_all("across a cut link").await?;
        self.cluster.net.heal();
        Ok(())
    }

    async fn resend(&self) -> Result<(), String> {
        for Instance { key, content, .. } in &self.instances {
            let deadline = self.cluster.sim.now() + REACTION_TIME / 2;
            self.put(key, content, "for a duplicate").await?;
            if self.cluster.sim.now() > deadline {
                return Err(format!("the duplicate of {key} had to wait"));
            }
        }
        Ok(())
    }

    async fn resend_in_outage(&mut self) -> Result<(), String> {
        self.write_packed_and_loose_instances().await?;
        let first = self.stop_site(self.remote_site(1));
        self.cluster.sim.wait(3 * REACTION_TIME).await;
        self.resend().await?;
        let second = self.stop_site(self.remote_site(2));
        self.start(&first);
        self.read_all("after the second site has failed").await?;
        self.start(&second);
        Ok(())
    }

    async fn rewind_after_repair(&mut self) -> Result<(), String> {
        self.write_packed_study().await?;
        self.cluster.sim.wait(REACTION_TIME).await;
        let replica = self.cluster.newest_replica().ok_or("no replica runs")?;
        let point = replica.catalog_time();
        drop(replica);
        self.cluster.sim.wait(REACTION_TIME).await;
        self.replace_disk(self.cluster.machines_in_site(self.client_site)[0]);
        self.cluster.sim.wait(REACTION_TIME).await;
        self.wait_for_redundancy().await?;
        rewind_cluster(self.cluster, point).map_err(|error| error.to_string())?;
        self.wait_for_voters().await?;
        let stopped = self.stop_site(self.remote_site(1));
        self.read_all("after a rewind").await?;
        self.start(&stopped);
        Ok(())
    }

    async fn fail_reads(&mut self) -> Result<(), String> {
        self.write_packed_and_loose_instances().await?;
        let count = 3 + self.rng.index(4);
        let machines = self.choose_machines(count);
        machines
            .iter()
            .for_each(|machine| self.disk(*machine).set_unreadable(true));
        let sim = &self.cluster.sim;
        let until = sim.now() + self.rng.micros(2_000_000, 30_000_000);
        while sim.now() < until {
            self.attempt_reads().await;
            sim.wait(Duration::from_secs(2)).await;
        }
        machines
            .iter()
            .for_each(|machine| self.disk(*machine).set_unreadable(false));
        Ok(())
    }

    async fn corrupt_chunks(&mut self) -> Result<(), String> {
        self.write(LARGE_INSTANCE_BYTES, "at the start").await?;
        self.wait_for_redundancy().await?;
        let count = 3 + self.rng.index(4);
        for (number, machine) in self.choose_machines(count).into_iter().enumerate() {
            self.corrupt(machine, number % 3)?;
        }
        self.read_all("with different chunks corrupt").await?;
        self.wait_for_redundancy().await?;

        let stopped = self.stop_site(self.remote_site(1));
        self.corrupt(self.cluster.machines_in_site(self.client_site)[0], 2)?;
        self.cluster.sim.wait(REACTION_TIME / 2).await;
        self.attempt_reads().await;
        self.cluster.sim.wait(REACTION_TIME / 2).await;
        let instance = &self.instances[0];
        let query = GetQuery {
            len_bytes: Some(100),
            ..GetQuery::whole(instance.key.clone())
        };
        let read_start = || async { self.client.get(query.clone()).await?.bytes().await };
        let start = require(
            self.workload,
            "an intact chunk of a corrupt shard is unreadable",
            read_start,
        )
        .await?;
        if start != instance.content[..100] {
            return Err("a read returned wrong data".to_owned());
        }
        self.start(&stopped);
        Ok(())
    }

    async fn delete_files(&mut self) -> Result<(), String> {
        self.write_packed_and_loose_instances().await?;
        let machines = self.choose_machines(3);
        for machine in &machines {
            let disk = self.disk(*machine);
            disk.list_files()
                .and_then(|names| names.iter().try_for_each(|name| disk.remove(name)))
                .map_err(|error| error.to_string())?;
        }
        let record = self.records()?.swap_remove(0);
        if self
            .client
            .check_stored(record)
            .await
            .is_ok_and(|checked| !checked.version.durability.is_empty())
        {
            return Err("shards in deleted files are confirmed as durable".to_owned());
        }
        self.write(SMALL_INSTANCE_BYTES, "without three volumes")
            .await?;
        self.cluster.sim.wait(REACTION_TIME).await;
        machines
            .iter()
            .for_each(|machine| self.replace_disk(*machine));
        Ok(())
    }

    async fn lose_site_with_full_disks(&mut self) -> Result<(), String> {
        let used_percent = self.rng.range(60, 88);
        let has_space = |volume: &VolumeStatus| is_used_less_than(volume, used_percent);
        while self.volumes().iter().all(has_space) {
            self.write(90_000, "below 90% usage").await?;
        }
        let Cluster { sim, scenario, .. } = self.cluster.as_ref();
        self.wait_for_redundancy().await?;
        let stopped = self.stop_site(self.remote_site(1));
        let shard_count = self.shard_count();
        sim.wait(scenario.healing.lost_after - REACTION_TIME / 2)
            .await;
        if self.shard_count() > shard_count {
            return Err("repair rebuilds a site that is not lost".to_owned());
        }
        sim.wait(2 * REACTION_TIME).await;
        self.write(SMALL_INSTANCE_BYTES, "after repair has used the free space")
            .await?;
        self.read_all("without a site").await?;
        // Near its limit, repair has no space to move shards of the degraded write to the site.
        if used_percent > 80 {
            self.instances.pop();
        }
        if used_percent < 70 {
            // The rebuilt shards must make room again when the site returns.
            let mut number = 0;
            while self.try_write(number).await.is_ok() {
                number += 1;
            }
            self.start(&stopped);
            return self
                .wait_until(
                    "writes do not resume after the site has returned",
                    async || self.try_write(number).await,
                )
                .await;
        }
        self.start(&stopped);
        Ok(())
    }

    async fn try_write(&self, number: usize) -> Result<(), String> {
        let key = format!("main/1.5/1.6/1.7.{number}")
            .parse()
            .expect("a valid key");
        let write = Instance::write(self.workload, &self.client, key, vec![0; 90_000].into());
        write.await.map(drop).map_err(|error| error.to_string())
    }

    async fn reboot_during_packing(&mut self) -> Result<(), String> {
        self.write_study().await?;
        let machine = self.rng.index(MACHINES);
        self.nemesis
            .supervisor
            .take_down(machine, StopMode::Process);
        self.cluster.sim.wait(2 * REACTION_TIME).await;
        self.check_placement()
            .map_err(|reason| format!("background work has reduced redundancy: {reason}"))?;
        self.write(SMALL_INSTANCE_BYTES, "during a reboot").await?;
        self.start(&[machine]);
        self.wait_for_packs().await
    }

    async fn send_duplicates(&mut self) -> Result<(), String> {
        self.write_packed_study().await?;
        let collection_time = self.cluster.scenario.recovery_window + REACTION_TIME;
        self.cluster.sim.wait(collection_time).await;
        let shard_count = self.shard_count();
        for Instance { key, content, .. } in self.instances.iter().cycle().take(5 * STUDY_INSTANCES)
        {
            self.put(key, content, "for a duplicate").await?;
        }
        self.cluster.sim.wait(collection_time).await;
        if self.shard_count() > shard_count {
            return Err("duplicates still occupy space".to_owned());
        }
        Ok(())
    }

    async fn pause_repair(&mut self) -> Result<(), String> {
        self.write_study().await?;
        self.set_repair_paused(true).await?;
        let machine = self.rng.index(MACHINES);
        self.corrupt(machine, 0)?;
        // Verification makes the node report the damage.
        drop(self.verify().await);
        self.cluster.sim.wait(REACTION_TIME).await;
        if self.verify().await.is_ok() {
            return Err("repair continues while it is paused".to_owned());
        }
        self.set_repair_paused(false).await
    }

    async fn pack_during_repair(&mut self) -> Result<(), String> {
        let sim = &self.cluster.sim;
        for _ in 0..40 * STUDY_INSTANCES {
            self.write(SMALL_INSTANCE_BYTES, "at the start").await?;
            sim.wait(Duration::from_millis(50)).await;
        }
        sim.wait(CONFIRMATION_TIME).await;
        let records = self.records()?;
        let packed = records.iter().filter(|record| is_member(&record.commit));
        if packed.count() < records.len() / 3 {
            return Err("packing does not keep up with a light load".to_owned());
        }
        sim.wait(REACTION_TIME).await;
        let machine = self.rng.index(MACHINES);
        let volume = self.cluster.machines()[machine].volumes[0].id;
        let count_damaged = |mut records: Vec<CommittedVersion>| {
            records.retain(|record| record.commit.stripes[0].placement.contains(&volume));
            records.len()
        };
        let damaged = count_damaged(self.records()?);
        self.replace_disk(machine);
        self.wait_until("repair does not start", async || {
            let has_started = count_damaged(self.records()?) < damaged;
            has_started.then_some(()).ok_or_else(String::new)
        })
        .await?;
        let deadline = sim.now() + 2 * REACTION_TIME;
        while sim.now() < deadline && count_damaged(self.records()?) > 0 {
            self.write(SMALL_INSTANCE_BYTES, "during a repair").await?;
            sim.wait(CONFIRMATION_TIME).await;
            if is_member(&self.records()?[records.len()].commit) {
                return Ok(());
            }
        }
        Err("packing waits for repair".to_owned())
    }

    async fn wait_for_voters(&self) -> Result<(), String> {
        self.wait_until("the cluster does not have five voters", async || match self
            .cluster
            .voter_count()
        {
            5 => Ok(()),
            count => Err(format!("it has {count}")),
        })
        .await
    }

    /// Follows the runbook for a failed disk.
    fn replace_disk(&self, machine: usize) {
        let volume = self.cluster.machines()[machine].volumes[0].id;
        self.cluster.stop(machine, StopMode::Process);
        self.cluster.replace_volume(machine, volume);
        self.start(&[machine]);
        let operator = &self.nemesis.operator;
        operator.spawn_job(|operator| operator.fence_volume(volume));
    }

    async fn set_repair_paused(&self, paused: bool) -> Result<(), String> {
        self.wait_until("repair cannot be paused or resumed", async || {
            let accepted = self
                .cluster
                .propose_to_leader(Command::SetRepairPaused(paused))
                .await;
            accepted
                .then_some(())
                .ok_or_else(|| "the proposal failed".to_owned())
        })
        .await
    }

    fn choose_machines(&mut self, count: usize) -> Vec<usize> {
        let mut remaining: Vec<usize> = (0..MACHINES).collect();
        (0..count)
            .map(|_| remaining.swap_remove(self.rng.index(remaining.len())))
            .collect()
    }

    /// Returns the first or second site other than the client's.
    fn remote_site(&self, number: usize) -> usize {
        (self.client_site + number) % self.cluster.scenario.sites
    }

    /// Powers off a site, and returns its machines.
    fn stop_site(&self, site: usize) -> Vec<usize> {
        let machines = self.cluster.machines_in_site(site);
        for machine in &machines {
            self.nemesis.supervisor.take_down(*machine, StopMode::Power);
        }
        machines
    }

    fn start(&self, machines: &[usize]) {
        for machine in machines {
            self.nemesis.supervisor.bring_up(*machine);
        }
    }

    fn disk(&self, machine: usize) -> SimDisk {
        self.cluster.machines()[machine].volumes[0].disk.clone()
    }

    fn corrupt(&self, machine: usize, chunk: usize) -> Result<(), String> {
        let volume = self.cluster.machines()[machine].volumes[0].id;
        self.cluster.corruption().distrust(volume);
        corrupt_chunk(&self.disk(machine), chunk).map_err(|error| error.to_string())
    }

    /// Returns the volumes of the running nodes.
    fn volumes(&self) -> Vec<VolumeStatus> {
        let nodes = (0..MACHINES).filter_map(|machine| self.cluster.node(machine));
        nodes
            .flat_map(|node| node.volumes().local_statuses())
            .collect()
    }

    fn shard_count(&self) -> u64 {
        self.volumes().iter().map(|volume| volume.shards).sum()
    }

    async fn put(&self, key: &ObjectKey, content: &Bytes, phase: &str) -> Result<Instance, String> {
        let write = || Instance::write(self.workload, &self.client, key.clone(), content.clone());
        require(
            self.workload,
            &format!("no write is accepted {phase}"),
            write,
        )
        .await
    }

    async fn write(&mut self, size_bytes: usize, phase: &str) -> Result<(), String> {
        let number = self.instances.len();
        let key = format!("main/1.2.{}/1.3/1.4.{number}", number / STUDY_INSTANCES)
            .parse()
            .expect("a valid key");
        let content = self.rng.bytes(size_bytes).into();
        let instance = self.put(&key, &content, phase).await?;
        self.instances.push(instance);
        Ok(())
    }

    async fn write_study(&mut self) -> Result<(), String> {
        for _ in 0..STUDY_INSTANCES {
            self.write(SMALL_INSTANCE_BYTES, "at the start").await?;
        }
        self.wait_for_redundancy().await
    }

    /// Returns the records of the study.
    async fn write_packed_study(&mut self) -> Result<Vec<CommittedVersion>, String> {
        self.write_study().await?;
        self.wait_for_packs().await?;
        self.wait_for_redundancy().await?;
        self.records()
    }

    fn check_not_rebuilt(&self, earlier: &[CommittedVersion]) -> Result<(), String> {
        let mut pairs = earlier.iter().zip(self.records()?);
        match pairs.find(|(old, new)| old.commit.stripes != new.commit.stripes) {
            Some((old, _)) => Err(format!("intact shards of {} were rebuilt", old.commit.key)),
            None => Ok(()),
        }
    }

    async fn write_packed_and_loose_instances(&mut self) -> Result<(), String> {
        self.write_packed_study().await?;
        self.write_study().await
    }

    /// Reads every instance. A read may fail, but must not return wrong data.
    async fn attempt_reads(&self) {
        for instance in &self.instances {
            drop(instance.read(self.workload, &self.client).await);
        }
    }

    async fn read_all(&self, phase: &str) -> Result<(), String> {
        read_all(self.workload, &self.client, &self.instances, phase).await
    }

    fn records(&self) -> Result<Vec<CommittedVersion>, String> {
        let view = self
            .cluster
            .newest_replica()
            .ok_or("no replica runs")?
            .view();
        let lookup = |Instance { key, .. }: &Instance| {
            let record =
                objects::lookup(view.as_ref(), key, None).map_err(|error| error.to_string())?;
            record.ok_or_else(|| format!("{key} has no record"))
        };
        self.instances.iter().map(lookup).collect()
    }

    /// Checks that the catalog places two shards of every stripe in each site, and one on each
    /// volume that is not full.
    fn check_placement(&self) -> Result<(), String> {
        let locations = self.cluster.volume_locations();
        let mut full = self.volumes();
        full.retain(|volume| !is_used_less_than(volume, FULL_PERCENT));
        for CommittedVersion { commit, .. } in self.records()? {
            for stripe in &commit.stripes {
                let shards = persisted_shards(&stripe.placement, stripe.persisted);
                let mut sites: Vec<usize> = shards
                    .iter()
                    .map(|shard| locations[&shard.volume].1)
                    .collect();
                sites.sort_unstable();
                if sites != [0, 0, 1, 1, 2, 2] {
                    return Err(format!("{} is in sites {sites:?}", commit.key));
                }
                let mut volumes: BTreeSet<_> = shards.iter().map(|shard| shard.volume).collect();
                volumes.extend(full.iter().map(|status| status.volume));
                if volumes.len() < MACHINES {
                    return Err(format!("{} has two shards on one node", commit.key));
                }
            }
        }
        Ok(())
    }

    async fn verify(&self) -> Result<(), String> {
        for record in self.records()? {
            if let Some(problem) = verification_failures(&self.client, &record).await.pop() {
                return Err(format!("{}: {problem}", record.commit.key));
            }
        }
        Ok(())
    }

    async fn wait_for_redundancy(&self) -> Result<(), String> {
        self.wait_until("the cluster does not restore redundancy", async || {
            self.check_placement()?;
            self.verify().await
        })
        .await
    }

    /// Waits until the first study is packed.
    async fn wait_for_packs(&self) -> Result<(), String> {
        self.wait_until("a study is not packed", async || {
            let records = self.records()?;
            let loose = records[..STUDY_INSTANCES]
                .iter()
                .find(|record| !is_member(&record.commit));
            loose.map_or(Ok(()), |record| Err(record.commit.key.to_string()))
        })
        .await
    }

    /// Waits until `check` succeeds. On timeout, returns `violation` with the latest reason.
    async fn wait_until(
        &self,
        violation: &str,
        check: impl AsyncFn() -> Result<(), String>,
    ) -> Result<(), String> {
        let sim = &self.cluster.sim;
        let deadline = sim.now() + RECOVERY_TIMEOUT;
        while let Err(reason) = check().await {
            if sim.now() > deadline {
                let space =
                    |volume: &VolumeStatus| (volume.shards, volume.used_bytes, volume.free_bytes);
                let volumes: Vec<_> = self.volumes().iter().map(space).collect();
                return Err(format!(
                    "{violation}: {reason}; shards, used and free bytes by volume: {volumes:?}"
                ));
            }
            sim.wait(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

fn is_used_less_than(volume: &VolumeStatus, percent: u64) -> bool {
    volume.free_bytes * 100 > volume.capacity_bytes * (100 - percent)
}
