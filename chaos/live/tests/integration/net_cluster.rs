//! Tests that a cluster works on the emulated network, and that the loss of a site at most pauses writes.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use pacsvault_chaos_live::{
    driver::{
        Driver,
        local::{Local, Options, Timings},
    },
    net::{Conditions, SiteLatency},
    topology::Topology,
};
use pacsvault_client::{Client, Mode, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::ids::ObjectKey;
use pacsvault_testkit::{Operator, cluster::bin_dir};

const WAY: Duration = Duration::from_millis(10);
const PATIENCE: Duration = Duration::from_secs(60);

fn cluster(topology: &Topology, latency: &SiteLatency) -> anyhow::Result<Local> {
    Local::start(&Options {
        topology,
        bin: bin_dir()?,
        tmp: PathBuf::from(env!("CARGO_TARGET_TMPDIR")),
        previous: None,
        small_disks: false,
        timings: Timings::Default,
        latency: Some(latency),
    })
}

/// Stores content under `number` and reads it back, again until it works.
fn round(local: &Local, client: &Client, number: u32) -> anyhow::Result<()> {
    let key: ObjectKey = format!("main/1.2.840.77/@/document-{number}").parse()?;
    let content: Vec<u8> = (0..300_000_u32).flat_map(|at| (at ^ number).to_le_bytes()).collect();
    local.bed.until(PATIENCE, "a write and its reading", || {
        let read = local.bed.runtime.block_on(async {
            let source = Source::Bytes(content.clone().into());
            client.put(PutHeader::new(key.clone(), "text/plain"), &source, &|_| {}).await?;
            client.get(GetQuery::whole(key.clone())).await?.bytes().await
        })?;
        assert!(read == content, "{key} came back as something else");
        Ok(true)
    })
}

#[test]
fn cluster_survives_site_loss() -> anyhow::Result<()> {
    let topology = Topology::new(3, 2, false);
    let mut local = cluster(&topology, &latency())?;
    for node in &local.bed.cluster.nodes {
        let pid = local.bed.cluster.pid(&node.name).context("runs")?;
        let program = fs::read_to_string(format!("/proc/{pid}/comm"))?;
        ensure!(program.trim() == "pacsvault-node", "the pid of {} is that of {program}", node.name);
    }
    // Subject to the network's conditions, unlike the operator.
    let client = local.client(&topology, "a", Mode::Direct)?;
    round(&local, &client, 1)?;

    let (leader, _) = local.bed.leader()?;
    let (gone, rest) = (topology.hosts("c"), [topology.hosts("a"), topology.hosts("b")].concat());
    let mut conditions = Conditions::default();
    conditions.cut_between(gone.iter().map(String::as_str), rest.iter().map(String::as_str));
    local.shape(&conditions)?;
    println!("{}: site c is cut off, the leader was in site {leader}", local.network());
    round(&local, &client, 2)?;
    local.shape(&Conditions::default())?;
    local.bed.until_whole(PATIENCE)?;
    round(&local, &client, 3)
}

fn latency() -> SiteLatency {
    let pair = |from: &str, to: &str| ((from.to_owned(), to.to_owned()), WAY);
    [pair("a", "b"), pair("a", "c"), pair("b", "c")].into_iter().collect()
}

#[test]
fn two_sites_and_a_witness_are_a_cluster_by_plan() -> anyhow::Result<()> {
    let topology = Topology::new(2, 3, true);
    let local = cluster(&topology, &SiteLatency::new())?;
    let layout = local.bed.layout()?;
    let witness = layout.nodes.values().find(|node| node.name.as_str() == "c1").context("the witness is a member")?;
    ensure!(!layout.volumes.values().any(|volume| volume.node == witness.id), "the witness stores");
    round(&local, &local.client(&topology, "a", Mode::Direct)?, 1)
}
