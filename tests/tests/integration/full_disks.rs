//! Disks that run full, under the shards and under the log: writes go elsewhere or are refused, what was acknowledged
//! stays, and the node comes back when there is room again.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use pacsvault_model::layout::VolumeState;
use pacsvault_testkit::{PATIENCE, Scene, Shape, TestCluster, disk::SmallDisk, refusal::says};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");

/// Mounts a small disk for `part` (`volume` or `data`) of node `name`. Requires root.
fn small_disk(bed: &mut TestCluster, name: &str, part: &str, mib: u32) -> anyhow::Result<()> {
    let home = bed.node(name).config.parent().unwrap_or(Path::new("/")).join(part);
    bed.disks.push(SmallDisk::mount(&home, mib)?);
    Ok(())
}

#[test]
fn a_full_disk_under_the_shards_loses_nothing_and_stops_nobody() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 2)?;
    small_disk(&mut bed, "c1", "volume", 96)?;
    bed.cluster.start(|_| true)?;
    bed.form()?;
    Scene::of(bed)?.run(|scene| {
        scene.begin(Shape { bytes_max: 4 << 30, ..Shape::default() });
        // Some content of its own, far from full; then a neighbour takes the rest, to the last byte.
        scene.load().until_acked(100, PATIENCE, "on the way to a full disk")?;
        let taken = scene.bed.disks[0].fill()?;
        eprintln!("a neighbour took the last {} MiB", taken >> 20);
        scene.load().until_acked(50, PATIENCE, "with a full disk")?;
        // It says so by itself, once what it had reserved before is used up: segments keep the room they were made with.
        scene.bed.until(PATIENCE, "c1 to say that it is full", || {
            let status = scene.bed.status_of("c1")?;
            let volume = status.volumes.first().context("c1 has a volume")?;
            Ok(volume.state != VolumeState::Up && !volume.reason.is_empty())
        })?;
        scene.quiet()?;
        scene.check()?;
        // Room again, which it notices while nobody writes; and a restart: the same shards are found.
        scene.bed.disks[0].relieve()?;
        scene.bed.until(PATIENCE, "c1 to say that it has room", || {
            let status = scene.bed.status_of("c1")?;
            Ok(status.volumes.iter().all(|volume| volume.state == VolumeState::Up))
        })?;
        scene.bed.cluster.kill(|node| node.name == "c1")?;
        scene.bed.cluster.start(|_| true)?;
        scene.settle()
    })
}

/// Writes that fill logs rather than volumes.
fn talkative() -> Shape {
    Shape { bytes_max: 32 << 20, large_per_mille: 0, attributes_bytes: 15 << 10, ..Shape::default() }
}

/// Waits until `name` has ended by itself, and returns the reason it gave.
fn ended(bed: &mut TestCluster, name: &str) -> anyhow::Result<String> {
    let began = Instant::now();
    loop {
        for (ended, status) in bed.cluster.reap()? {
            eprintln!("{ended} ended: {status}");
        }
        if bed.cluster.pid(name).is_none() {
            let log = fs::read_to_string(&bed.node(name).log)?;
            let reason = log.lines().rev().find(|line| line.starts_with("error: ") || line.starts_with("error["));
            return reason.map(str::to_owned).with_context(|| format!("{name} ended without a reason"));
        }
        anyhow::ensure!(began.elapsed() < PATIENCE, "{name} goes on, though its log cannot");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_full_disk_under_the_log_of_one_node_leaves_the_others_working() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 2)?;
    small_disk(&mut bed, "a1", "data", 192)?;
    bed.cluster.start(|_| true)?;
    bed.form()?;
    Scene::of(bed)?.run(|scene| {
        eprintln!("the leader is {}, the full disk will be a1's", scene.bed.leader()?.1);
        scene.begin(talkative());
        scene.load().until_acked(100, PATIENCE, "with room for the log")?;
        scene.bed.disks[0].fill()?;
        let reason = ended(&mut scene.bed, "a1")?;
        says(&reason, &["space"])?;
        scene.load().until_acked(50, PATIENCE, "without a1")?;
        scene.quiet()?;
        scene.check_reads()?;
        // Room again: a restart brings it back.
        scene.bed.disks[0].relieve()?;
        scene.bed.cluster.start(|_| true)?;
        scene.settle()
    })
}

#[test]
fn full_disks_under_all_logs_refuse_writes_and_keep_what_was_acknowledged() -> anyhow::Result<()> {
    let mut bed = TestCluster::prepared(TMP, 3, 1)?;
    for name in ["a1", "b1", "c1"] {
        small_disk(&mut bed, name, "data", 192)?;
    }
    bed.cluster.start(|_| true)?;
    bed.form()?;
    Scene::of(bed)?.run(|scene| {
        scene.begin(talkative());
        scene.load().until_acked(100, PATIENCE, "with room for the logs")?;
        for disk in &scene.bed.disks {
            disk.fill()?;
        }
        // Two of three end; the third alone can promise nothing. Whatever is answered now must be kept.
        let began = Instant::now();
        while scene.bed.cluster.pids().len() > 1 && began.elapsed() < PATIENCE {
            scene.bed.cluster.reap()?;
            thread::sleep(Duration::from_millis(50));
        }
        anyhow::ensure!(scene.bed.cluster.pids().len() <= 1, "nodes go on, though their logs cannot");
        for disk in &scene.bed.disks {
            disk.relieve()?;
        }
        scene.bed.cluster.kill(|_| true)?;
        scene.bed.cluster.start(|_| true)?;
        scene.quiet()?;
        scene.settle()
    })
}
