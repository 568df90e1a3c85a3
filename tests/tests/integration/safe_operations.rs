//! Tests the operations that can cost a small cluster its writes or its site redundancy: filling a
//! site, stopping a node, and removing the last node of a site.

use std::fs;

use anyhow::{Context, ensure};
use pacsvault_harness::output;
use pacsvault_model::layout::NodeState;
use pacsvault_testkit::{
    Operator, TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, health::wait_for_check,
    history::Content, scenario::FAST_HEALING_CONFIG,
};
use serde_json::Value;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const OBJECT_BYTES: usize = 1 << 20;

/// Runs the CLI in the cluster directory. Spaces separate the arguments, and `_` stands for a space
/// within an argument.
fn admin(cluster: &TestCluster, arguments: &str) -> anyhow::Result<String> {
    let mut command = cluster.processes.admin();
    command.args(arguments.split(' ').map(|word| word.replace('_', " ")));
    output(command.current_dir(&cluster.processes.dir))
}

fn ensure_rejected(
    cluster: &TestCluster,
    arguments: &str,
    expected: &[&str],
) -> anyhow::Result<()> {
    let error = admin(cluster, arguments)
        .err()
        .with_context(|| format!("`{arguments}` succeeded"))?;
    ensure_contains(&format!("{error:#}"), expected)
}

fn store(cluster: &TestCluster, number: u64) -> anyhow::Result<()> {
    let (_, bytes) = Content::generate(number, OBJECT_BYTES);
    fs::write(cluster.processes.dir.join("content"), bytes)?;
    admin(
        cluster,
        &format!("object put content --study 1.2.3 --name n{number}"),
    )
    .map(drop)
}

/// Returns the entry of the default profile in `pacsvault storage capacity`, once all volumes have reported.
fn standard_capacity(cluster: &TestCluster) -> anyhow::Result<Value> {
    let mut report = Value::Null;
    cluster.wait_until(WAIT_TIMEOUT, "all volumes to report their space", || {
        report = serde_json::from_str(&admin(cluster, "storage capacity --json")?)?;
        Ok(report["estimated_volumes"] == 0)
    })?;
    let mut profiles = report["profiles"].as_array().into_iter().flatten();
    let standard = profiles.find(|profile| profile["profile"] == "standard");
    standard.cloned().context("the default profile is missing")
}

/// One site is much smaller than the others.
#[test]
fn full_site_is_reported_before_it_costs_site_redundancy() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 2, 2)?;
    cluster.processes.add_node("c")?;
    cluster.processes.set_volume_capacity("400MiB");
    cluster.processes.node_mut("c1").capacity = "24MiB".to_owned();
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let capacity = standard_capacity(cluster)?;
        ensure!(capacity["limiting_site"] == "c", "{capacity}");
        ensure_contains(&admin(cluster, "storage capacity")?, &["site c", "unknown"])?;
        wait_for_check(cluster, "capacity", "ok")?;

        // The check must change from a warning to critical near the predicted amount.
        let usable_bytes = capacity["usable_bytes"].as_u64().context("a size")?;
        let predicted_count = usable_bytes / OBJECT_BYTES as u64;
        let nearly_full_count = predicted_count * 87 / 100;
        for number in 0..nearly_full_count {
            store(cluster, number)?;
        }
        let check = wait_for_check(cluster, "capacity", "warning")?;
        ensure_contains(&check.to_string(), &["limited by site c"])?;

        for number in nearly_full_count..=predicted_count {
            store(cluster, number)?;
        }
        let check = wait_for_check(cluster, "capacity", "critical")?;
        ensure_contains(&check.to_string(), &["Site c is out of space"])?;
        wait_for_check(cluster, "site-redundancy", "critical")?;
        ensure!(standard_capacity(cluster)?["usable_bytes"] == 0);
        Ok(())
    })
}

#[test]
fn capacity_report_waits_for_an_election() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.start(|_| true)?;
    cluster.initialize()?;
    cluster.run(|cluster| {
        let (_, leader) = cluster.leader()?;
        cluster.processes.kill(|node| node.name == leader)?;
        admin(cluster, "storage capacity").map(drop)
    })
}

/// A node is stopped for maintenance and never returns.
#[test]
fn three_single_node_sites_can_be_maintained_safely() -> anyhow::Result<()> {
    let mut cluster = TestCluster::prepare(TMP, 3, 1)?;
    cluster.processes.create_options = "--sites=1,1,1 --development-policy";
    cluster.processes.start(|_| true)?;
    cluster.run(|cluster| {
        let cheap = "cluster create --sites 1,1,1 --profile-spec cheap=2+1:1_site";
        ensure_rejected(cluster, cheap, &["PV-WRITE-OUTAGE", "2+2"])?;
        for sites in ["1,1 --witness", "2,1 --witness", "2,2"] {
            let create = format!("cluster create --sites {sites}");
            ensure_rejected(cluster, &create, &["PV-WRITE-OUTAGE", "two sites"])?;
        }
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        cluster.processes.configure(FAST_HEALING_CONFIG)?;
        store(cluster, 0)?;
        stop_node_without_interrupting_writes(cluster)?;
        replace_last_node_of_site(cluster)
    })
}

fn stop_node_without_interrupting_writes(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let set_cheap_profile = "storage profile set cheap=2+1:1_site --default";
    ensure_rejected(cluster, set_cheap_profile, &["PV-WRITE-OUTAGE"])?;
    admin(
        cluster,
        &format!("{set_cheap_profile} --allow-write-outage"),
    )?;
    let ok_to_stop = "node ok-to-stop c1 --timeout 90s";
    ensure_rejected(cluster, ok_to_stop, &["PV-WRITE-OUTAGE", "profile cheap"])?;
    let volume = cluster.unfenced_volumes(cluster.member_id("c1")?)?[0];
    let fence = format!("node volume fence {volume} --yes");
    ensure_rejected(cluster, &fence, &["PV-TARGET-UNACHIEVABLE", "--force"])?;

    admin(cluster, "storage profile set standard=2+2:1_site --default")?;
    admin(cluster, ok_to_stop)?;
    cluster.processes.kill(|node| node.name == "c1")?;
    store(cluster, 1)
}

fn replace_last_node_of_site(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let lost_id = cluster.member_id("c1")?;
    cluster.processes.wipe("c1")?;
    cluster.wait_until(WAIT_TIMEOUT, "c1 to be marked down", || {
        Ok(cluster.layout()?.nodes[&lost_id].state == NodeState::Down)
    })?;
    let remove = "node remove c1 --lost --yes --wait";
    ensure_rejected(
        cluster,
        remove,
        &["last node of site c", "voters", "--force"],
    )?;
    ensure!(
        !cluster.unfenced_volumes(lost_id)?.is_empty(),
        "a rejected removal must not fence volumes"
    );

    admin(cluster, &format!("{remove} --force"))?;
    cluster.wait_until(WAIT_TIMEOUT, "c1 to leave the Raft group", || {
        Ok(!cluster.node_status("a1")?.voters.contains(&lost_id))
    })?;
    let check = wait_for_check(cluster, "site-redundancy", "warning")?;
    ensure_contains(&check.to_string(), &["not a quorum"])?;

    cluster.processes.start(|node| node.name == "c1")?;
    cluster.wait_until_ready(WAIT_TIMEOUT)?;
    wait_for_check(cluster, "site-redundancy", "ok")?;
    for number in 0..2 {
        admin(
            cluster,
            &format!("object get main/1.2.3/@/n{number} --out copy{number}"),
        )?;
    }
    Ok(())
}
