//! Nodes that start and stop on purpose: what probes say meanwhile, and that no two nodes are let go together.

use std::{fs, process::Command, time::Duration};

use anyhow::ensure;
use pacsvault_model::health::report::MayStop;
use pacsvault_ports::peer::{Reply, Request};
use pacsvault_testkit::{Operator, PATIENCE, TestCluster, scene::HASTE};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

#[test]
fn a_node_is_alive_long_before_its_volumes_are_open() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 1, 1)?;
    let port = bed.cluster.dir.join("inject.json");
    let slow = |millis: u64| -> anyhow::Result<()> {
        let next = port.with_extension("next");
        fs::write(&next, format!("{{\"disk_delay_ms\": {millis}}}"))?;
        Ok(fs::rename(next, &port)?)
    };
    // A volume is not opened in fewer than five steps.
    slow(3_000)?;
    bed.cluster.nodes[0].environment = vec![("PACSVAULT_INJECT".to_owned(), port.display().to_string())];
    let name = bed.cluster.nodes[0].name.clone();
    bed.cluster.start(|_| true)?;
    bed.run(|bed| {
        bed.until(PATIENCE, "the operations port", || Ok(bed.probe(&name, "/livez")?.0 == 200))?;
        for path in ["/startupz", "/readyz"] {
            ensure!(bed.probe(&name, path)? == (503, "opening volumes\n".to_owned()), "{path}");
        }
        slow(0)?;
        bed.until(PATIENCE, "the volumes to be open", || Ok(bed.probe(&name, "/startupz")?.0 == 200))?;
        // It waits to be let into a cluster: clients should not come, and nobody should kill it.
        let (ready, why) = bed.probe(&name, "/readyz")?;
        ensure!(ready == 503 && why.contains("not a member"), "{ready} {why}");
        ensure!(bed.probe(&name, "/livez")?.0 == 200);
        Ok(())
    })
}

/// What a preStop hook does: the node's own program, configuration and certificate.
fn leave(bed: &TestCluster, name: &str, wait: &str) -> anyhow::Result<(bool, String)> {
    let mut program = Command::new(bed.cluster.bin.join("pacsvault-node"));
    let output =
        program.arg("--config").arg(&bed.node(name).config).args(["--ok-to-stop", "--timeout", wait]).output()?;
    Ok((output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned()))
}

#[test]
fn nodes_are_let_go_one_at_a_time_and_the_leader_hands_over_first() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    bed.cluster.configure(HASTE)?;
    bed.cluster.start(|_| true)?;
    bed.form()?;
    bed.run(|bed| {
        let (_, first) = bed.leader()?;
        let others: Vec<String> =
            bed.cluster.nodes.iter().map(|node| node.name.clone()).filter(|it| *it != first).collect();
        let (granted, said) = leave(bed, &first, "60s")?;
        ensure!(granted, "{said}");
        let status = bed.status_of(&first)?;
        ensure!(status.leader.is_some() && status.leader != status.node, "it leads still: {status:?}");
        let ask = |bed: &TestCluster, of: &str, node: &str| -> anyhow::Result<MayStop> {
            match bed.ask(of, Request::MayStop(node.parse()?), Duration::from_secs(10))? {
                Reply::MayStop(answer) => Ok(answer),
                other => anyhow::bail!("answered {other:?}"),
            }
        };
        // Whoever is asked, the others wait for it, and it is told yes again.
        bed.until(PATIENCE, "the next leader to have heard all", || {
            let (granted, why) = leave(bed, &others[0], "0s")?;
            assert!(!granted, "two nodes are let go together");
            ensure!(why.contains(&format!("{first} holds the disruption lease")), "{why}");
            Ok(true)
        })?;
        ensure!(matches!(ask(bed, &first, &others[1])?, MayStop::NotYet(_)));
        ensure!(ask(bed, &others[1], &first)? == MayStop::Yes);
        let Reply::Health(health) = bed.ask(&others[0], Request::Health, Duration::from_secs(10))? else {
            anyhow::bail!("health answered something else");
        };
        ensure!(health.lease.map(|lease| lease.node) == status.node, "{health:?}");

        bed.cluster.stop(PATIENCE, |node| node.name == first)?;
        ensure!(matches!(ask(bed, &others[0], &others[1])?, MayStop::NotYet(_)));
        bed.cluster.start(|_| true)?;
        let (granted, said) = leave(bed, &others[0], "90s")?;
        ensure!(granted, "it is back, and the next one may go: {said}");

        // Of one that is down already it is no question any more.
        bed.cluster.kill(|node| node.name == others[1])?;
        bed.until(PATIENCE, "a dead node to hold up nobody", || Ok(ask(bed, &first, &others[1])? == MayStop::Yes))
    })
}
