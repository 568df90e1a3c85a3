//! Another release's programs and these ones in one cluster, under load: node by node is stopped and started again
//! with the new program on the same data, as the operator's guide says. Meanwhile nothing acknowledged is lost, both
//! releases make the same catalog of the same log, and what the older one could not understand is refused. Afterwards the
//! new version is in force by itself, the old program is no member any more, and what was stored before the upgrade heals
//! like everything else, also while all nodes are restarted once more.
//!
//! `PACSVAULT_PREVIOUS_BIN_DIR` names the folder of the other release's programs. Without it there is nothing to test.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use pacsvault_model::{
    catalog::{COMMANDS_VERSION, Command, Outcome, Rejection},
    ids::LogIndex,
    layout::{Layout, NodeState, VolumeState},
};
use pacsvault_ports::peer::{Freshness, Peer, Reply, Request, Target};
use pacsvault_testkit::{
    Operator, PATIENCE, Scene, Shape, TestCluster,
    cluster::credentials,
    operator::ordered,
    refusal::{refused, says},
    scene::HASTE,
};
use pacsvault_transport::TonicPeer;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// How long healing may take here; it takes seconds.
const HEALED_WITHIN: Duration = Duration::from_secs(300);

/// Six nodes of the previous release, founded.
fn previous_cluster(previous: &Path) -> anyhow::Result<Scene> {
    let mut bed = TestCluster::prepared(TMP, 3, 2)?;
    for node in &mut bed.cluster.nodes {
        node.bin = Some(previous.to_path_buf());
    }
    bed.cluster.start(|_| true)?;
    bed.form()?;
    Scene::of(bed)
}

/// Puts load on the cluster.
fn load(scene: &mut Scene) {
    scene.begin(Shape { bytes_max: 192 << 20, large_per_mille: 4, ..Shape::default() });
}

/// Stops one node and starts it again with its present program, until it serves and has caught up.
fn restart(scene: &mut Scene, name: &str) -> anyhow::Result<()> {
    scene.bed.cluster.stop(PATIENCE, |node| node.name == name)?;
    scene.bed.cluster.start(|node| node.name == name)?;
    scene.bed.until(PATIENCE, &format!("{name} to catch up"), || {
        let statuses = scene.bed.statuses();
        let furthest = statuses.values().map(|status| status.applied.0).max().unwrap_or(0);
        let own = statuses.get(name).map(|status| (status.leader.is_some(), status.applied.0));
        ensure!(own.is_some_and(|(led, at)| led && at + 200 >= furthest), "{own:?} of {furthest}");
        Ok(true)
    })?;
    scene.load().until_acked(3, PATIENCE, &format!("after the restart of {name}"))?;
    alive(scene)
}

/// Fails when a process ended by itself: a replica stops when its catalog differs from the others'.
fn alive(scene: &mut Scene) -> anyhow::Result<()> {
    let ended = scene.bed.cluster.reap()?;
    ensure!(ended.is_empty(), "{ended:?} ended by themselves");
    Ok(())
}

/// From the next start on the node runs the new program; with timings that the old one would not know.
fn replace_program(scene: &mut Scene, name: &str) -> anyhow::Result<()> {
    let nodes = &mut scene.bed.cluster.nodes;
    let node = nodes.iter_mut().find(|node| node.name == name).context("a node of this cluster")?;
    node.bin = None;
    let present = fs::read_to_string(&node.config)?;
    Ok(fs::write(&node.config, format!("{present}\n{HASTE}"))?)
}

/// Until all nodes run this release, what an older one could not understand stays out of the log.
fn expect_pending(scene: &Scene, at: &str, before: u32) -> anyhow::Result<()> {
    let present = layout_at(scene, at)?.format;
    ensure!(present == before, "version {present} is in force too early");
    let needed = COMMANDS_VERSION + 1;
    // Only nodes propose that.
    let peer = TonicPeer::new(credentials(&scene.bed.cluster.pki(), &format!("node-{at}"))?);
    let target = Target { address: scene.bed.node(at).address.clone(), name: Some(at.parse()?) };
    let request = ordered(&Command::Activate { version: needed });
    let answer = scene.bed.runtime.block_on(async { peer.call(&target, request, Duration::from_secs(30)).await })?;
    let Reply::Propose(outcomes) = answer else { bail!("proposed to, {at} answered {answer:?}") };
    ensure!(outcomes == [Outcome::Rejected(Rejection::UpgradePending { needed, present })], "{at}: {outcomes:?}");
    Ok(())
}

fn layout_at(scene: &Scene, name: &str) -> anyhow::Result<Arc<Layout>> {
    match scene.bed.ask(name, Request::Layout(Freshness::AtLeast(LogIndex(0))), Duration::from_secs(5))? {
        Reply::Layout(layout) => Ok(layout),
        other => bail!("asked for the layout, {name} answered {other:?}"),
    }
}

/// One node after the other; returns when the new version is in force everywhere.
fn upgrade(scene: &mut Scene) -> anyhow::Result<()> {
    let names: Vec<String> = scene.bed.cluster.nodes.iter().map(|node| node.name.clone()).collect();
    let before = layout_at(scene, &names[0])?.format;
    for (turn, name) in names.iter().enumerate() {
        replace_program(scene, name)?;
        restart(scene, name)?;
        if turn + 1 < names.len() {
            expect_pending(scene, name, before)?;
        }
        if turn + 1 == names.len() / 2 {
            scene.quiet()?;
            let index = scene.bed.until_equal(PATIENCE)?;
            eprintln!("half of the nodes upgraded: all replicas are equal at entry {index}");
            load(scene);
        }
    }
    scene.bed.until(PATIENCE, "the new version to be in force", || {
        for name in &names {
            let format = layout_at(scene, name)?.format;
            ensure!(format == COMMANDS_VERSION, "version {format} is in force at {name}");
        }
        Ok(true)
    })?;
    scene.load().until_acked(10, PATIENCE, "with the new version in force")?;
    alive(scene)
}

/// The old program wants in, as a new node: it is told that it is too old.
fn expect_too_old(scene: &mut Scene, previous: &Path) -> anyhow::Result<()> {
    let added = scene.bed.cluster.add("a", None)?;
    let reason = refused(previous, &scene.bed.node(&added).config)?;
    eprintln!("the previous release is told: {reason}");
    scene.bed.cluster.nodes.retain(|node| node.name != added);
    says(&reason, &["version"])
}

/// A node burns; while what it held is rebuilt, all others are restarted one by one.
fn restart_while_repairing(scene: &mut Scene) -> anyhow::Result<()> {
    let (_, leader) = scene.bed.leader()?;
    let names = scene.bed.cluster.nodes.iter().map(|node| node.name.clone());
    let (others, victims): (Vec<String>, Vec<String>) = names.partition(|name| *name == leader || !name.ends_with('2'));
    let victim = victims.first().context("a node that does not lead")?.clone();
    let old = scene.bed.member(&victim)?;
    scene.bed.cluster.kill(|node| node.name == victim)?;
    scene.bed.cluster.wipe(&victim)?;
    for volume in scene.bed.volumes_of(old)? {
        scene.bed.order(&Command::SetVolumeState { volume, state: VolumeState::Fenced }, PATIENCE)?;
    }
    for name in others.iter().chain(&victims[1..]) {
        restart(scene, name)?;
    }
    scene.until_healed(HEALED_WITHIN)?;
    scene.bed.order(&Command::SetNodeState { node: old, state: NodeState::Removed }, PATIENCE)?;
    scene.bed.cluster.start(|node| node.name == victim)?;
    scene.bed.until(PATIENCE, "the burnt node to be back as a new one", || {
        Ok(scene.bed.member(&victim)? != old && scene.bed.statuses().len() == 6)
    })?;
    scene.quiet()?;
    scene.until_healed(HEALED_WITHIN)
}

#[test]
#[ignore = "needs the binaries of an earlier commit, which `cargo xtask test --full` builds"]
fn an_upgrade_node_by_node_loses_nothing_and_ends_in_the_new_version() -> anyhow::Result<()> {
    let previous = std::env::var_os("PACSVAULT_PREVIOUS_BIN_DIR").map(PathBuf::from);
    let previous = previous.ok_or_else(|| anyhow::anyhow!("PACSVAULT_PREVIOUS_BIN_DIR is not set"))?;
    previous_cluster(&previous)?.run(|scene| {
        load(scene);
        scene.load().until_acked(20, PATIENCE, "with the previous release")?;
        let before = layout_at(scene, &scene.bed.cluster.nodes[0].name)?.format;
        upgrade(scene)?;
        if before < COMMANDS_VERSION {
            expect_too_old(scene, &previous)?;
        }
        scene.quiet()?;
        scene.check()?;
        let index = scene.bed.until_equal(PATIENCE)?;
        eprintln!("all nodes upgraded: all replicas are equal at entry {index}");
        load(scene);
        restart_while_repairing(scene)?;
        scene.prove()
    })
}
