//! A cluster under load, and what ends every scenario: everything settled, every promise checked, and, where
//! the cluster healed, full contract proven from the volumes themselves.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use pacsvault_client::Client;
use pacsvault_model::health::{
    Loss,
    report::{Health, WhatIf},
};
use pacsvault_ports::peer::{Reply, Request};

use crate::{
    cluster::TestCluster,
    history::Recorder,
    load::{Load, Shape},
    operator::{Operator, unhealed},
    promises,
    proof::Inventory,
    settings::{PATIENCE, full, seed},
};

/// Sessions at a time; every other one writes and reads through nodes.
const SESSIONS: usize = 8;

/// The longest a single write may take until it is told how it ended, with all repetitions.
pub const WRITE_LIMIT: Duration = Duration::from_secs(120);
/// Healing in seconds instead of minutes. Scrub and rebalance have their say, too.
pub const HASTE: &str = "[healing]\nheartbeat_interval = \"300ms\"\nsuspect_after = \"2s\"\nurgent_repair_after = \
                         \"3s\"\ndown_after = \"4s\"\nrepair_after = \"1s\"\nup_after = \"1s\"\nreconcile_interval = \
                         \"5s\"\nscrub_interval = \"60s\"\nrebalance_threshold_percent = 1\n";

/// Seconds of load, more when the run is long.
pub fn moments(seconds: u64) -> Duration {
    Duration::from_secs(if full() { seconds * 10 } else { seconds })
}

/// A cluster under load.
pub struct Scene {
    /// The cluster.
    pub bed: TestCluster,
    /// What clients were told.
    pub recorder: Arc<Recorder>,
    /// A coordinator, and a client through nodes.
    pub clients: Vec<Client>,
    load: Option<Load>,
    seed: u64,
    /// Loads so far.
    loads: u64,
}

impl Scene {
    /// A cluster of `sites` × `nodes` under load; `configuration` is appended to each node's.
    pub fn set(tmp: &str, sites: usize, nodes: usize, configuration: &str, shape: Shape) -> anyhow::Result<Self> {
        let mut bed = TestCluster::prepared(tmp, sites, nodes)?;
        bed.cluster.configure(configuration)?;
        if !configuration.is_empty() {
            // On disks of 64 GiB nothing that is written here would make a difference in fullness.
            bed.cluster.shrink("512MiB")?;
        }
        bed.cluster.start(|_| true)?;
        bed.form()?;
        let mut scene = Self::of(bed)?;
        scene.begin(shape);
        scene.load().until_acked(20, PATIENCE, "in peace")?;
        scene.load().run_for(moments(2));
        Ok(scene)
    }

    /// A running cluster without load.
    pub fn of(bed: TestCluster) -> anyhow::Result<Self> {
        let recorder = Arc::new(Recorder::new(Instant::now(), &bed.cluster.dir.join("history.jsonl"))?);
        let clients = vec![bed.client(false)?, bed.client(true)?];
        Ok(Self { bed, recorder, clients, load: None, seed: seed(), loads: 0 })
    }

    /// Puts load on the cluster.
    pub fn begin(&mut self, shape: Shape) {
        let clients = self.clients.iter().cycle().take(SESSIONS).cloned().collect();
        let shape = Shape { seed: self.seed.wrapping_add(self.loads), run: self.loads, ..shape };
        self.loads += 1;
        self.load = Some(Load::start(self.bed.runtime.handle(), clients, &self.recorder, shape));
    }

    /// The running load.
    ///
    /// # Panics
    /// After [`Scene::quiet`]: a broken test.
    pub fn load(&self) -> &Load {
        self.load.as_ref().expect("the load runs until the end")
    }

    /// Ends the load; nothing is asked of the cluster any more.
    pub fn quiet(&mut self) -> anyhow::Result<()> {
        let Some(load) = self.load.take() else { return Ok(()) };
        let ended = self.bed.runtime.block_on(load.stop(WRITE_LIMIT)).map_err(anyhow::Error::msg)?;
        eprintln!("{ended} ended, {} versions are acknowledged", self.recorder.acked());
        Ok(())
    }

    /// Checks every promise against the running cluster, whose nodes are all there.
    pub fn check(&self) -> anyhow::Result<()> {
        self.check_reads()?;
        let shards = self.bed.runtime.block_on(promises::shards(&self.clients[0], &self.recorder));
        eprintln!("{}", shards.map_err(anyhow::Error::msg)?);
        Ok(())
    }

    /// The same with nodes away: without single shards.
    pub fn check_reads(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.recorder.acked() > 0, "there is nothing to check");
        let checks = [
            self.bed.runtime.block_on(promises::reread(&self.clients, &self.recorder)),
            promises::judged(&self.recorder.history()?),
            promises::unbroken(&self.recorder),
            promises::receipts(&self.recorder, &self.bed.ca_pem()?).map(|(_, detail)| detail),
        ];
        for check in checks {
            eprintln!("{}", check.map_err(anyhow::Error::msg)?);
        }
        Ok(())
    }

    /// Ends the load, waits until the cluster is whole and of one mind, and checks every promise.
    pub fn settle(&mut self) -> anyhow::Result<()> {
        self.quiet()?;
        self.bed.until_whole(PATIENCE)?;
        self.check()?;
        let index = self.bed.until_equal(PATIENCE)?;
        eprintln!("all replicas are equal at entry {index}");
        Ok(())
    }

    /// Runs `test`; when it fails, shows the logs.
    pub fn run(mut self, test: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let result = test(&mut self);
        if result.is_err() {
            self.bed.show_logs();
        }
        result
    }

    /// The leader's view of the cluster's health, from whichever node answers.
    pub fn health(&self) -> anyhow::Result<Health> {
        let mut last = None;
        for node in &self.bed.cluster.nodes {
            match self.bed.ask(&node.name, Request::Health, Duration::from_secs(3)) {
                Ok(Reply::Health(health)) => return Ok(*health),
                Ok(other) => anyhow::bail!("health answered {other:?}"),
                Err(fault) => last = Some(fault),
            }
        }
        Err(last.context("no node")?.into())
    }

    /// What would be if this were lost, from whichever node answers.
    pub fn what_if(&self, loss: Loss) -> anyhow::Result<WhatIf> {
        let mut found = None;
        self.bed.until(PATIENCE, "an answer to what-if", || {
            for node in &self.bed.cluster.nodes {
                let asked = self.bed.ask(&node.name, Request::WhatIf(loss.clone()), Duration::from_secs(5));
                if let Ok(Reply::WhatIf(answer)) = asked {
                    found = Some(*answer);
                    return Ok(true);
                }
            }
            Ok(false)
        })?;
        found.context("no answer")
    }

    /// Waits until everything stored keeps the contract of its profile and nothing is left to repair, move or empty.
    pub fn until_healed(&self, limit: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut quiet = 0;
        self.bed.until(limit, "full contract", || {
            if let Some(why) = unhealed(&self.health()?) {
                quiet = 0;
                anyhow::bail!(why);
            }
            quiet += 1;
            // A survey of the moment before may not know of what has just been found: look more than once.
            Ok(quiet >= 40)
        })?;
        eprintln!("healed after {:.1} s", began.elapsed().as_secs_f64());
        Ok(())
    }

    /// Checks every promise, stops all nodes, and proves full contract from the sound shards on the volumes.
    pub fn prove(&mut self) -> anyhow::Result<()> {
        self.quiet()?;
        self.check()?;
        let (promised, _) = promises::receipts(&self.recorder, &self.bed.ca_pem()?).map_err(anyhow::Error::msg)?;
        self.bed.cluster.stop(PATIENCE, |_| true)?;
        let inventory = Inventory::read(&self.bed.cluster)?;
        let proven = inventory.prove(&promised)?;
        // Damage may be left in what nobody needs: deleted content and former copies that are not swept yet.
        eprintln!("{} damaged shards are left besides", inventory.damaged.len());
        anyhow::ensure!(proven.instances > 0, "nothing was proven");
        eprintln!("proven from the volumes: {proven:?}");
        Ok(())
    }
}
