//! `docs/runbooks/disaster-recovery.md`, as it stands: all is destroyed but the repository, the bundle and three shares, and all comes back.
//! What is stored, and how it is compared, is in `tools/bare_restore.sh`; of buckets as S3 has them, in `bare_restore_buckets.rs`.

use std::{fs, time::Instant};

use pacsvault_testkit::{
    Operator, PATIENCE, TestCluster, full,
    runbook::{blocks, on_machines, shell},
};

use crate::bare_restore_buckets as buckets;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const TOOLS: &str = concat!("source ", env!("CARGO_MANIFEST_DIR"), "/tests/tools/bare_restore.sh");
/// It keeps its disks, and is not a node of the new cluster.
const SURVIVOR: &str = "a2";
const NODES: [&str; 3] = ["a1", "b1", "c1"];

fn step(bed: &mut TestCluster, name: &str) -> anyhow::Result<()> {
    let variables = [("FULL", if full() { "1" } else { "" }.to_owned())];
    shell(bed, name, &format!("{TOOLS}\n{name}"), &variables)
}

fn destroy(bed: &mut TestCluster) -> anyhow::Result<()> {
    bed.cluster.kill(|_| true)?;
    NODES.iter().try_for_each(|node| bed.cluster.wipe(node))?;
    step(bed, "burn")
}

#[test]
fn empty_machines_the_backup_and_three_shares_give_back_the_whole_service() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    bed.cluster.add("a", None)?;
    on_machines(bed)?.run(|bed| {
        let runbook = blocks("disaster-recovery")?;
        let [create_bundle, restore_keys, start_nodes, initialize, show_plan, recover] = &runbook[..] else {
            anyhow::bail!("expected 6 sh blocks in disaster-recovery.md, found {}", runbook.len());
        };
        let create_cluster = format!("{restore_keys}\n{start_nodes}\n{initialize}");
        let endpoints = NODES.map(|node| format!("{:?}", bed.node(node).advertise)).join(", ");
        let variables = [("NODES", NODES.join(" ")), ("SITES", "1,1,1".to_owned()), ("ENDPOINTS", endpoints)];
        step(bed, "live")?;
        buckets::fill(bed)?;
        let before = buckets::look(bed)?;
        step(bed, "back_up")?;
        shell(bed, "beforehand", &format!("{TOOLS}\n{create_bundle}"), &[])?;
        destroy(bed)?;

        let began = Instant::now();
        shell(bed, "runbook", &format!("{create_cluster}\n{show_plan}\n{recover}"), &variables)?;
        let (took, size) = (began.elapsed(), fs::read_to_string(bed.cluster.dir.join("outside/size"))?);
        println!("bare restore of {}: {:.1} s", size.trim(), took.as_secs_f64());
        bed.cluster.start(|node| node.name == SURVIVOR)?;
        step(bed, "compare")?;
        buckets::compare(bed, &before)?;
        step(bed, "go_on")?;
        buckets::lose_one(bed)?;
        step(bed, "one_bucket_back")?;
        buckets::compare_one(bed, &before)?;
        bed.until(PATIENCE, "the survivor to be refused", || {
            Ok(fs::read_to_string(&bed.node(SURVIVOR).log)?.contains("node/a2 is blocked"))
        })?;
        anyhow::ensure!(bed.layout()?.nodes.len() == NODES.len(), "the survivor has joined");

        destroy(bed)?;
        shell(bed, "again", &create_cluster, &variables)?;
        step(bed, "by_restic_with_damage_and_a_kill")?;
        step(bed, "compare")?;
        buckets::compare(bed, &before)?;
        step(bed, "back_up_again")
    })
}
