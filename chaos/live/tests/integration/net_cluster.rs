//! Tests that a cluster works on the emulated network, and that the loss of a site at most pauses
//! writes.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use pacsvault_chaos_live::{
    driver::{
        Driver,
        local::{LocalDriver, Options, Timings},
    },
    net::{Conditions, SiteLatency},
    topology::Topology,
};
use pacsvault_client::{Client, Mode, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::ids::ObjectKey;
use pacsvault_testkit::{Operator, cluster::bin_dir};

const SITE_LATENCY: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(60);

fn start_cluster(topology: &Topology, latency: &SiteLatency) -> anyhow::Result<LocalDriver> {
    LocalDriver::start(&Options {
        topology,
        bin_dir: bin_dir()?,
        tmp_dir: PathBuf::from(env!("CARGO_TARGET_TMPDIR")),
        previous_bin_dir: None,
        small_disks: false,
        timings: Timings::Default,
        latency: Some(latency),
    })
}

/// Stores an object that is derived from `number` and reads it back, retrying until both succeed.
fn write_and_read(driver: &LocalDriver, client: &Client, number: u32) -> anyhow::Result<()> {
    let key: ObjectKey = format!("main/1.2.840.77/@/document-{number}").parse()?;
    let content: Vec<u8> = (0..300_000_u32)
        .flat_map(|index| (index ^ number).to_le_bytes())
        .collect();
    driver
        .cluster
        .wait_until(TIMEOUT, "a write and a read to succeed", || {
            let read = driver.cluster.runtime.block_on(async {
                let source = Source::Bytes(content.clone().into());
                client
                    .put(PutHeader::new(key.clone(), "text/plain"), &source, &|_| {})
                    .await?;
                client
                    .get(GetQuery::whole(key.clone()))
                    .await?
                    .bytes()
                    .await
            })?;
            assert!(
                read == content,
                "{key} has different content than was written"
            );
            Ok(true)
        })
}

#[test]
fn cluster_survives_site_loss() -> anyhow::Result<()> {
    let topology = Topology::new(3, 2, false);
    let mut driver = start_cluster(&topology, &latency())?;
    for node in &driver.cluster.processes.nodes {
        let pid = driver
            .cluster
            .processes
            .pid(&node.name)
            .context("the node is not running")?;
        let process_name = fs::read_to_string(format!("/proc/{pid}/comm"))?;
        ensure!(
            process_name.trim() == "pacsvault-node",
            "the PID of node {} belongs to {process_name}",
            node.name
        );
    }
    // Unlike the operator's requests, this client's requests are subject to the network conditions.
    let client = driver.client(&topology, "a", Mode::Direct)?;
    write_and_read(&driver, &client, 1)?;

    let (leader_site, _) = driver.cluster.leader()?;
    let isolated = topology.hosts("c");
    let others = [topology.hosts("a"), topology.hosts("b")].concat();
    let mut conditions = Conditions::default();
    conditions.block_between(
        isolated.iter().map(String::as_str),
        others.iter().map(String::as_str),
    );
    driver.set_network_conditions(&conditions)?;
    println!(
        "{}: site c is isolated; the leader was in site {leader_site}",
        driver.network_name()
    );
    write_and_read(&driver, &client, 2)?;
    driver.set_network_conditions(&Conditions::default())?;
    driver.cluster.wait_until_ready(TIMEOUT)?;
    write_and_read(&driver, &client, 3)
}

fn latency() -> SiteLatency {
    let pair = |from: &str, to: &str| ((from.to_owned(), to.to_owned()), SITE_LATENCY);
    [pair("a", "b"), pair("a", "c"), pair("b", "c")]
        .into_iter()
        .collect()
}

#[test]
fn two_sites_with_witness_form_working_cluster() -> anyhow::Result<()> {
    let topology = Topology::new(2, 3, true);
    let driver = start_cluster(&topology, &SiteLatency::new())?;
    let layout = driver.cluster.layout()?;
    let witness = layout
        .nodes
        .values()
        .find(|node| node.name.as_str() == "c1")
        .context("the witness is not a member")?;
    ensure!(
        !layout
            .volumes
            .values()
            .any(|volume| volume.node == witness.id),
        "the witness must not have volumes"
    );
    write_and_read(&driver, &driver.client(&topology, "a", Mode::Direct)?, 1)
}
