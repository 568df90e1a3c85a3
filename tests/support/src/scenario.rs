//! A cluster under load, and the checks that end each test scenario.
//!
//! At its end, a scenario stops the load, waits for the cluster to settle, and checks all
//! acknowledged writes. A test in which the cluster had to repair data can also call
//! `Scenario::verify_volumes`, which verifies full redundancy directly from the volumes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use pacsvault_client::Client;
use pacsvault_model::health::{
    FailureScenario,
    report::{Health, WhatIf},
};
use pacsvault_ports::peer::{Reply, Request};

use crate::{
    checks,
    cluster::TestCluster,
    history::Recorder,
    inventory::Inventory,
    load::{Load, LoadConfig},
    operator::{Operator, outstanding_repairs},
    settings::{MANUAL_PACKING_CONFIG, WAIT_TIMEOUT, is_full_run, test_seed},
};

/// Number of concurrent sessions. Half of them are their own coordinator, and half read and write
/// through a node.
const SESSIONS: usize = 8;

/// A health report reflects the leader's last survey, and an idle leader surveys every five seconds.
/// Only a longer run of healthy reports includes the damage that was detected in the meantime.
const HEALTHY_PERIOD: Duration = Duration::from_secs(7);

/// The maximum time that a write may take to return a result, including all retries.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// Configuration that makes failure detection, repair, scrubbing and rebalancing act within
/// seconds instead of minutes.
pub const FAST_HEALING_CONFIG: &str = r#"
[healing]
suspect_after = "2s"
down_after = "4s"
repair_after = "1s"
reconcile_interval = "5s"
scrub_interval = "60s"
rebalance_threshold_percent = 1
"#;

/// Returns a duration of `seconds`, or ten times as much in a full run.
pub fn load_duration(seconds: u64) -> Duration {
    Duration::from_secs(if is_full_run() { seconds * 10 } else { seconds })
}

/// A test cluster with a workload and its recorded history.
pub struct Scenario {
    pub cluster: TestCluster,
    pub recorder: Arc<Recorder>,
    /// A client that is its own coordinator, followed by a client that works through a node.
    pub clients: Vec<Client>,
    load: Option<Load>,
    seed: u64,
    /// The number of workloads that have been started.
    load_count: u64,
}

impl Scenario {
    /// Starts a cluster and a workload, and waits until the workload has written some data.
    /// `node_config` is applied to the cluster configuration. If it is not empty, the
    /// capacity of each volume is also set to 512 MiB.
    pub fn start_with_load(
        tmp_dir: &str,
        site_count: usize,
        nodes_per_site: usize,
        node_config: &str,
        load_config: LoadConfig,
    ) -> anyhow::Result<Self> {
        let mut cluster = TestCluster::prepare(tmp_dir, site_count, nodes_per_site)?;
        cluster.processes.add_settings(node_config);
        if !node_config.contains("[packing]") {
            cluster.processes.add_settings(MANUAL_PACKING_CONFIG);
        }
        if !node_config.is_empty() {
            // With the default capacity, the test data would be too small to affect the utilization
            // of a volume.
            cluster.processes.set_volume_capacity("512MiB");
        }
        cluster.processes.start(|_| true)?;
        cluster.initialize()?;
        let mut scenario = Self::new(cluster)?;
        scenario.start_load(load_config);
        scenario
            .load()
            .wait_for_acks(20, WAIT_TIMEOUT, "before any fault")?;
        scenario.load().run_for(load_duration(2));
        Ok(scenario)
    }

    /// Wraps a running cluster without starting a workload.
    pub fn new(cluster: TestCluster) -> anyhow::Result<Self> {
        let clients = vec![cluster.client(false)?, cluster.client(true)?];
        Ok(Self {
            cluster,
            recorder: Arc::default(),
            clients,
            load: None,
            seed: test_seed(),
            load_count: 0,
        })
    }

    /// Starts a workload. The seed and the run number in `load_config` are replaced, so that each
    /// workload writes different keys.
    pub fn start_load(&mut self, load_config: LoadConfig) {
        let clients = self
            .clients
            .iter()
            .cycle()
            .take(SESSIONS)
            .cloned()
            .collect();
        let load_config = LoadConfig {
            seed: self.seed.wrapping_add(self.load_count),
            run: self.load_count,
            ..load_config
        };
        self.load_count += 1;
        self.load = Some(Load::start(
            self.cluster.runtime.handle(),
            clients,
            &self.recorder,
            load_config,
        ));
    }

    /// Returns the running workload.
    ///
    /// # Panics
    /// Panics if no workload is running.
    pub fn load(&self) -> &Load {
        self.load.as_ref().expect("a workload is running")
    }

    /// Stops the workload, if one is running, and waits for its operations to finish.
    pub fn stop_load(&mut self) -> anyhow::Result<()> {
        let Some(load) = self.load.take() else {
            return Ok(());
        };
        let summary = self
            .cluster
            .runtime
            .block_on(load.stop(WRITE_TIMEOUT))
            .map_err(anyhow::Error::msg)?;
        eprintln!(
            "{summary} ended, {} versions are acknowledged",
            self.recorder.acked_count()
        );
        Ok(())
    }

    /// Runs [`Self::check_reads`] and verifies a sample of shards. All nodes must be running.
    pub fn check_all(&self) -> anyhow::Result<()> {
        self.check_reads()?;
        let shards = self
            .cluster
            .runtime
            .block_on(checks::verify_shards(&self.clients[0], &self.recorder));
        eprintln!("{}", shards.map_err(anyhow::Error::msg)?);
        Ok(())
    }

    /// Reads all acknowledged writes, and checks the history and the receipts. This works while
    /// some nodes are down.
    pub fn check_reads(&self) -> anyhow::Result<()> {
        anyhow::ensure!(self.recorder.acked_count() > 0, "there is nothing to check");
        let results = [
            self.cluster
                .runtime
                .block_on(checks::verify_reads(&self.clients, &self.recorder)),
            checks::check_history(&self.recorder.history()),
            checks::check_no_violations(&self.recorder),
            checks::verify_receipts(&self.recorder, &self.cluster.ca_pem()?)
                .map(|(_, detail)| detail),
        ];
        for result in results {
            eprintln!("{}", result.map_err(anyhow::Error::msg)?);
        }
        Ok(())
    }

    /// Stops the workload, waits for all nodes to be up, runs all checks, and waits for the
    /// replicas to converge.
    pub fn settle_and_check(&mut self) -> anyhow::Result<()> {
        self.stop_load()?;
        self.cluster.wait_until_ready(WAIT_TIMEOUT)?;
        self.check_all()?;
        let index = self.cluster.wait_until_converged(WAIT_TIMEOUT)?;
        eprintln!("all replicas are equal at entry {index}");
        Ok(())
    }

    /// Runs `test`, and prints the error and the node logs if it fails.
    pub fn run(mut self, test: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let result = test(&mut self);
        if let Err(error) = &result {
            self.cluster.print_failure(error);
        }
        result
    }

    /// Returns the leader's health report, requested through the first node that responds.
    pub fn health(&self) -> anyhow::Result<Health> {
        let mut last_error = None;
        for node in &self.cluster.processes.nodes {
            match self
                .cluster
                .call_node(&node.name, Request::Health, Duration::from_secs(3))
            {
                Ok(Reply::Health(health)) => return Ok(*health),
                Ok(other) => anyhow::bail!("unexpected response to a health request: {other:?}"),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.context("no node")?.into())
    }

    /// Returns the cluster's prediction of the effect of `loss`, from the first node that responds.
    pub fn what_if(&self, loss: FailureScenario) -> anyhow::Result<WhatIf> {
        let mut response = None;
        self.cluster
            .wait_until(WAIT_TIMEOUT, "a response to the what-if request", || {
                for node in &self.cluster.processes.nodes {
                    let result = self.cluster.call_node(
                        &node.name,
                        Request::WhatIf(loss.clone()),
                        Duration::from_secs(5),
                    );
                    if let Ok(Reply::WhatIf(prediction)) = result {
                        response = Some(*prediction);
                        return Ok(true);
                    }
                }
                Ok(false)
            })?;
        response.context("no response")
    }

    /// Waits until all data is fully redundant and nothing remains to be repaired, moved or
    /// drained.
    pub fn wait_until_healed(&self, timeout: Duration) -> anyhow::Result<()> {
        let started_at = Instant::now();
        let mut healthy_since = None;
        self.cluster.wait_until(timeout, "full redundancy", || {
            if let Some(outstanding) = outstanding_repairs(&self.health()?) {
                healthy_since = None;
                anyhow::bail!(outstanding);
            }
            let since = healthy_since.get_or_insert_with(Instant::now);
            Ok(since.elapsed() >= HEALTHY_PERIOD)
        })?;
        eprintln!("healed after {:.1} s", started_at.elapsed().as_secs_f64());
        Ok(())
    }

    /// Runs all checks, stops all nodes, and verifies full redundancy from the intact shards on the
    /// volumes.
    pub fn verify_volumes(&mut self) -> anyhow::Result<()> {
        self.stop_load()?;
        self.check_all()?;
        let (expected, _) = checks::verify_receipts(&self.recorder, &self.cluster.ca_pem()?)
            .map_err(anyhow::Error::msg)?;
        self.cluster.processes.stop(WAIT_TIMEOUT, |_| true)?;
        let inventory = Inventory::read(&self.cluster.processes)?;
        let stats = inventory.verify_redundancy(&expected)?;
        // Corruption may remain in unreferenced shards, such as deleted content and old copies that
        // await garbage collection.
        eprintln!(
            "{} unreferenced corrupt shards remain",
            inventory.corrupt_shards.len()
        );
        anyhow::ensure!(stats.writes > 0, "no writes were verified");
        eprintln!("verified from the volumes: {stats:?}");
        Ok(())
    }
}
