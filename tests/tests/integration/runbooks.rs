//! The commands of `docs/runbooks`, run as they stand there, by people who have `ssh` and `systemctl`: both are scripts here that reach
//! the processes of a cluster. Each page begins with what it is for, and everything stored is there at the end.

use anyhow::Context;
use pacsvault_model::layout::{NodeState, Volume};
use pacsvault_testkit::{
    Operator, PATIENCE, TestCluster,
    runbook::{follow, on_machines, shell},
};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

fn bed(nodes: usize) -> anyhow::Result<TestCluster> {
    on_machines(TestCluster::prepared(TMP, 3, nodes)?)
}

const STORE: &str = "pacsvault --config client.toml study generate study --slices 20 --frames 3 && pacsvault --config \
                     client.toml study put study";
const READ: &str = "rm -rf back; mkdir back; for study in $(pacsvault ls --json | jq -r .study | sort -u); do \
                    pacsvault --config client.toml study get $study --out back/$study; done; test $(find back -type f \
                    | wc -l) -eq $(find study -type f | wc -l)";

#[test]
fn what_people_do_with_nodes_works_as_the_runbooks_say() -> anyhow::Result<()> {
    bed(2)?.run(|bed| {
        shell(bed, "store", STORE, &[])?;
        follow(bed, "README", &[])?;
        follow(bed, "add-capacity", &[])?;
        let layout = bed.layout()?;
        let of_a1 = |volume: &&Volume| layout.node_of(volume.id).is_some_and(|node| node.name.as_str() == "a1");
        let volume = layout.volumes.values().find(of_a1).context("a1 has a volume")?.id.to_string();
        follow(bed, "replace-failed-disk", &[("VOLUME_ID", volume)])?;
        bed.cluster.kill(|node| node.name == "c2")?;
        bed.cluster.wipe("c2")?;
        bed.until(PATIENCE, "the others to miss it", || {
            Ok(bed.layout()?.nodes.values().any(|node| node.name.as_str() == "c2" && node.state == NodeState::Down))
        })?;
        follow(bed, "replace-lost-node", &[])?;
        bed.until_whole(PATIENCE)?;
        follow(bed, "rolling-upgrade", &[])?;
        bed.cluster.kill(|node| node.site == "a")?;
        follow(bed, "site-outage", &[])?;
        bed.cluster.start(|_| true)?;
        bed.until_whole(PATIENCE)?;
        follow(bed, "rotate-keys", &[])?;
        shell(bed, "loss", "rm */keyring.toml", &[])?;
        follow(bed, "keys-lost", &[])?;
        // Last: the test itself has a certificate of the old CA.
        follow(bed, "renew-certificates", &[])?;
        shell(bed, "read", READ, &[])
    })
}

#[test]
fn a_survivor_goes_on_when_the_quorum_is_lost() -> anyhow::Result<()> {
    bed(1)?.run(|bed| {
        shell(bed, "store", STORE, &[])?;
        bed.cluster.kill(|node| node.name != "a1")?;
        follow(bed, "quorum-lost", &[])?;
        shell(bed, "listed", "test -n \"$(pacsvault ls)\"", &[])?;
        // They are there after all, and together they were a majority. They join anew, with their shards.
        bed.cluster.start(|_| true)?;
        bed.until_whole(PATIENCE)?;
        shell(bed, "read", READ, &[])
    })
}
