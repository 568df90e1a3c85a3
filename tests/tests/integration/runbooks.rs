//! Runs the commands in `docs/runbooks` exactly as they are written, with `ssh` and `systemctl`
//! replaced by scripts. Each test creates the situation that a runbook addresses, follows the
//! runbook, and finally checks that all stored data is readable.

use anyhow::Context;
use pacsvault_harness::output;
use pacsvault_model::layout::{NodeState, Volume};
use pacsvault_testkit::{
    Operator, TestCluster, WAIT_TIMEOUT,
    assertions::ensure_contains,
    runbook::{run_runbook, run_script, start_with_simulated_hosts},
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

fn start_cluster(nodes_per_site: usize) -> anyhow::Result<TestCluster> {
    start_with_simulated_hosts(TestCluster::prepare(TMP, 3, nodes_per_site)?)
}

const STORE_SCRIPT: &str = "pacsvault --config client.toml study generate study --slices 20 \
                            --frames 3 && pacsvault --config client.toml study put study";
const READ_SCRIPT: &str = "rm -rf back; mkdir back; for study in $(pacsvault ls --json | jq -r \
                           .study | sort -u); do pacsvault --config client.toml study get $study \
                           --out back/$study; done; test $(find back -type f | wc -l) -eq $(find \
                           study -type f | wc -l)";

#[test]
fn maintenance_runbooks_work_as_documented() -> anyhow::Result<()> {
    start_cluster(2)?.run(|cluster| {
        run_script(cluster, "store", STORE_SCRIPT, &[])?;
        run_runbook(cluster, "README", &[])?;
        run_runbook(cluster, "gateway-unavailable", &[])?;
        run_runbook(cluster, "keyring-outdated", &[])?;
        run_runbook(cluster, "add-capacity", &[])?;
        let layout = cluster.layout()?;
        let is_on_a1 = |volume: &&Volume| {
            layout
                .node_of(volume.id)
                .is_some_and(|node| node.name.as_str() == "a1")
        };
        let volume = layout
            .volumes
            .values()
            .find(is_on_a1)
            .context("a1 has a volume")?
            .id
            .to_string();
        run_runbook(cluster, "replace-failed-disk", &[("VOLUME_ID", volume)])?;
        cluster.processes.kill(|node| node.name == "c2")?;
        cluster.processes.wipe("c2")?;
        cluster.wait_until(WAIT_TIMEOUT, "c2 to be marked down", || {
            Ok(cluster
                .layout()?
                .nodes
                .values()
                .any(|node| node.name.as_str() == "c2" && node.state == NodeState::Down))
        })?;
        run_runbook(cluster, "replace-lost-node", &[])?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        cluster.wait_until(
            WAIT_TIMEOUT,
            "only the new volume of c2 to be listed",
            || {
                let status = cluster.processes.status()?;
                let volumes = status["health"]["volumes"].as_array().into_iter().flatten();
                let states: Vec<_> = volumes
                    .filter(|volume| volume["node"] == "c2")
                    .map(|volume| &volume["state"])
                    .collect();
                Ok(states.len() == 1 && states[0] == "up")
            },
        )?;
        run_runbook(cluster, "rolling-upgrade", &[])?;
        cluster.processes.kill(|node| node.site == "a")?;
        run_runbook(cluster, "site-outage", &[])?;
        cluster.processes.start(|_| true)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        run_script(
            cluster,
            "loss",
            "rm pki/keyring.toml */etc/pacsvault/node/keyring.toml",
            &[],
        )?;
        run_runbook(cluster, "keys-lost", &[])?;
        run_script(cluster, "read", READ_SCRIPT, &[])
    })
}

#[test]
fn quorum_lost_runbook_recovers_from_single_survivor() -> anyhow::Result<()> {
    start_cluster(1)?.run(|cluster| {
        run_script(cluster, "store", STORE_SCRIPT, &[])?;
        cluster.processes.kill(|node| node.name != "a1")?;
        run_runbook(cluster, "quorum-lost", &[])?;
        cluster.wait_until(WAIT_TIMEOUT, "a leader", || Ok(cluster.leader().is_ok()))?;
        run_script(cluster, "listed", "test -n \"$(pacsvault ls)\"", &[])?;
        // The other two nodes return. Although they form a majority of the old voters, they must
        // rejoin the recovered cluster and keep their shards.
        cluster.processes.start(|_| true)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        run_script(cluster, "read", READ_SCRIPT, &[])
    })
}

/// Runs the CLI in the cluster directory with the certificate `<stem>.pem`.
fn run_as(cluster: &TestCluster, stem: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = cluster.processes.admin();
    command
        .current_dir(&cluster.processes.dir)
        .args(["--cert", &format!("{stem}.pem")])
        .args(["--key", &format!("{stem}.key")])
        .args(arguments);
    output(&mut command)
}

/// An attacker has the certificates of a gateway, an operator and a node. After the incident
/// runbooks, none of them works, and another gateway can read all data.
#[test]
fn incident_runbooks_revoke_stolen_credentials() -> anyhow::Result<()> {
    const SETUP_SCRIPT: &str = "pacsvault security pki issue pki --role gateway east; pacsvault security pki issue \
                                pki --role operator alice; pacsvault access key create pacs; cp -r pki compromised";
    let stolen_credentials: [(&str, &[&str], &str); 3] = [
        ("gateway-east", &["ls"], "PV-PERMISSION-DENIED"),
        (
            "operator-alice",
            &["access", "policy", "show"],
            "PV-PERMISSION-DENIED",
        ),
        ("node-c2", &["status"], "revoked its certificate"),
    ];
    start_cluster(2)?.run(|cluster| {
        run_script(cluster, "store", STORE_SCRIPT, &[])?;
        run_script(cluster, "setup", SETUP_SCRIPT, &[])?;
        run_as(cluster, "pki/gateway-east", &["ls"])?;
        run_as(cluster, "pki/operator-alice", &["access", "policy", "show"])?;

        run_runbook(cluster, "stolen-gateway", &[])?;
        run_runbook(cluster, "leaked-credential", &[])?;
        cluster.processes.kill(|node| node.name == "c2")?;
        cluster.wait_until(WAIT_TIMEOUT, "c2 to be marked down", || {
            Ok(cluster
                .layout()?
                .nodes
                .values()
                .any(|node| node.name.as_str() == "c2" && node.state == NodeState::Down))
        })?;
        run_runbook(cluster, "stolen-node", &[])?;

        for (name, arguments, denial) in stolen_credentials {
            // A follower denies a credential only after it has applied the change.
            cluster.wait_until(WAIT_TIMEOUT, &format!("{name} to be denied"), || {
                let Err(error) = run_as(cluster, &format!("compromised/{name}"), arguments) else {
                    return Ok(false);
                };
                ensure_contains(&format!("{error:#}"), &[denial])?;
                Ok(true)
            })?;
        }
        run_script(cluster, "read", READ_SCRIPT, &[])
    })
}
