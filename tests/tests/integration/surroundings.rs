//! What happens around a node is not the death of its disks: descriptors run out, directories are taken away, volumes are fenced
//! together, machines are set back. What was acknowledged stays readable, and all comes back. Needs no root.

use std::{
    fs,
    path::PathBuf,
    process::Command as Process,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use pacsvault_model::{catalog::Command, layout::VolumeState};
use pacsvault_ports::peer::{ErrorCode, Reply, Request, Warning};
use pacsvault_testkit::{Operator, Scene, Shape, TestCluster, disk};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// For whatever takes seconds.
const SOON: Duration = Duration::from_secs(90);

/// Three sites with a node each, and volumes of small segments.
fn small() -> anyhow::Result<Scene> {
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    bed.cluster.shrink("640MiB")?;
    bed.cluster.start(|_| true)?;
    bed.form()?;
    Scene::of(bed)
}

/// Lets every node have as many descriptors as it has open now and `more`, or as it had at first.
fn limit(bed: &TestCluster, more: Option<usize>) -> anyhow::Result<()> {
    for pid in bed.cluster.pids() {
        let soft = match more {
            Some(more) => fs::read_dir(format!("/proc/{pid}/fd"))?.count() + more,
            None => 4_096,
        };
        let mut prlimit = Process::new("prlimit");
        pacsvault_harness::output(prlimit.args(["--pid", &pid.to_string(), &format!("--nofile={soft}:")]))?;
    }
    Ok(())
}

fn warnings(bed: &TestCluster) -> Vec<Warning> {
    bed.statuses().into_values().flat_map(|status| status.warnings).collect()
}

fn all_up(bed: &TestCluster) -> anyhow::Result<bool> {
    let layout = bed.layout()?;
    let states: Vec<VolumeState> = layout.volumes.values().map(|volume| volume.state).collect();
    ensure!(states.iter().all(|state| *state == VolumeState::Up), "volumes are {states:?}");
    let told = warnings(bed);
    ensure!(told.is_empty(), "{told:?}");
    Ok(true)
}

#[test]
fn nodes_without_descriptors_keep_their_volumes_and_fenced_ones_come_back() -> anyhow::Result<()> {
    small()?.run(|scene| {
        scene.begin(Shape { bytes_max: 4 << 30, ..Shape::default() });
        scene.load().until_acked(50, SOON, "before descriptors run out")?;
        limit(&scene.bed, Some(0))?;
        scene.bed.until(SOON, "a volume to need a file that it cannot make", || {
            Ok(warnings(&scene.bed).iter().any(|one| one.code == ErrorCode::TooManyOpenFiles))
        })?;
        limit(&scene.bed, None)?;
        scene.load().until_acked(50, SOON, "with descriptors again")?;
        scene.bed.until(SOON, "all volumes to be up and nothing to be told", || all_up(&scene.bed))?;
        scene.quiet()?;
        scene.check()?;

        // All of them fenced, by whatever they had in common: everything is read, and nothing is given up.
        let volumes: Vec<_> = scene.bed.layout()?.volumes.keys().copied().collect();
        for &volume in &volumes {
            scene.bed.order(&Command::SetVolumeState { volume, state: VolumeState::Fenced }, SOON)?;
        }
        scene.bed.until(SOON, "the leader to judge what is only on fenced volumes", || {
            let Reply::Health(health) =
                scene.bed.ask(&scene.bed.leader()?.1, Request::Health, Duration::from_secs(10))?
            else {
                anyhow::bail!("health was answered with something else");
            };
            ensure!(health.quarantined_total == 0, "given up: {:?}", health.quarantined);
            Ok(health.held_back.iter().any(|why| why.contains("readable only with shards on fenced volumes")))
        })?;
        scene.bed.until(SOON, "all nodes to say so", || {
            let fenced = warnings(&scene.bed);
            ensure!(fenced.iter().filter(|one| one.code == ErrorCode::VolumeFenced).count() == 3, "{fenced:?}");
            Ok(scene.bed.statuses().values().flat_map(|one| &one.volumes).all(|one| one.free_bytes == 0))
        })?;
        scene.check_reads()?;
        // One that really failed a write, as its store leaves it; then its node is restarted, as people are told to do.
        let failed = scene.bed.cluster.nodes[0].name.clone();
        scene.bed.cluster.kill(|node| node.name == failed)?;
        fs::write(scene.bed.node(&failed).config.with_file_name("volume").join("volume.poisoned"), b"")?;
        scene.bed.cluster.start(|node| node.name == failed)?;
        scene.bed.until_whole(SOON)?;
        for &volume in &volumes {
            scene.bed.order(&Command::UnfenceVolume { volume }, SOON)?;
        }
        scene.bed.until(SOON, "the volumes to count again", || all_up(&scene.bed))?;
        scene.check()
    })
}

#[test]
fn disks_that_are_taken_away_under_their_nodes_are_written_to_or_nothing_is() -> anyhow::Result<()> {
    small()?.run(|scene| {
        scene.begin(Shape { bytes_max: 4 << 30, ..Shape::default() });
        scene.load().until_acked(20, SOON, "with all disks")?;
        let homes: Vec<PathBuf> =
            scene.bed.cluster.nodes.iter().filter_map(|node| Some(node.config.parent()?.to_path_buf())).collect();
        for home in &homes[..2] {
            disk::detach(&home.join("volume"))?;
        }
        scene.bed.until(SOON, "both nodes to say so", || {
            Ok(warnings(&scene.bed).iter().filter(|one| one.code == ErrorCode::VolumeUnmounted).count() == 2)
        })?;
        scene.load().until_acked(200, SOON, "with two disks detached")?;
        scene.quiet()?;

        // The catalog's directory of one that does not lead: that node ends, and says why.
        let leader = scene.bed.leader()?.1;
        let at = scene.bed.cluster.nodes.iter().position(|node| node.name != leader).context("three nodes")?;
        let name = scene.bed.cluster.nodes[at].name.clone();
        disk::detach(&homes[at].join("data"))?;
        let began = Instant::now();
        while scene.bed.cluster.pid(&name).is_some() {
            scene.bed.cluster.reap()?;
            ensure!(began.elapsed() < SOON, "{name} goes on without its data_dir");
            std::thread::sleep(Duration::from_millis(50));
        }
        let log = fs::read_to_string(&scene.bed.node(&name).log)?;
        let reason = log
            .lines()
            .rev()
            .find(|line| line.starts_with("error: ") || line.starts_with("error["))
            .context("it ended without a reason")?;
        ensure!(reason.contains("data_dir was unmounted or replaced"), "{reason}");

        scene.bed.cluster.kill(|_| true)?;
        disk::attach(&homes[at].join("data"))?;
        for home in &homes[..2] {
            disk::attach(&home.join("volume"))?;
        }
        scene.bed.cluster.start(|_| true)?;
        scene.bed.until_whole(SOON)?;
        scene.check()
    })
}

#[test]
fn a_node_that_was_set_back_to_an_older_state_begins_anew_by_itself() -> anyhow::Result<()> {
    small()?.run(|scene| {
        let name = scene.bed.cluster.nodes[2].name.clone();
        let data = scene.bed.node(&name).config.with_file_name("data");
        let older = data.with_extension("older");
        let halt = |scene: &mut Scene| -> anyhow::Result<()> {
            let unclean = scene.bed.cluster.stop(SOON, |node| node.name == name)?;
            ensure!(unclean.is_empty(), "{unclean:?}");
            Ok(())
        };
        halt(scene)?;
        pacsvault_harness::output(Process::new("cp").arg("-a").args([&data, &older]))?;
        scene.bed.cluster.start(|node| node.name == name)?;
        scene.bed.until_whole(SOON)?;
        scene.begin(Shape::default());
        scene.load().until_acked(50, SOON, "that the older state lacks")?;
        scene.quiet()?;
        scene.bed.until_equal(SOON)?;
        halt(scene)?;
        fs::remove_dir_all(&data)?;
        fs::rename(&older, &data)?;
        scene.bed.cluster.start(|node| node.name == name)?;
        let pid = scene.bed.cluster.pid(&name);
        let log = scene.bed.node(&name).log.clone();
        scene.bed.until(SOON, "it to begin anew", || {
            Ok(fs::read_to_string(&log)?.contains("resetting the rolled-back replica"))
        })?;
        scene.bed.until_whole(SOON)?;
        scene.bed.until_equal(SOON)?;
        scene.bed.until(SOON, "nothing to be told", || all_up(&scene.bed))?;
        ensure!(scene.bed.cluster.reap()?.is_empty() && scene.bed.cluster.pid(&name) == pid, "the process went on");
        scene.check()
    })
}
