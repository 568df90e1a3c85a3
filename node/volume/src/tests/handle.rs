//! Tests of the asynchronous handle: group commit, queue limits and concurrency.

use std::{collections::VecDeque, time::Duration};

use futures::{FutureExt, executor::block_on, future::join_all};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
};
use pacsvault_simdisk::OpKind;
use parking_lot::Mutex;

use super::*;
use crate::{
    Purpose, Volume,
    worker::{QUEUED_WRITES_MAX, REPAIR_READS_MAX},
};

/// An environment that queues blocking jobs until the test runs them.
#[derive(Default)]
struct ManualEnv(Mutex<VecDeque<Job>>);

impl ManualEnv {
    fn run_all(&self) {
        loop {
            let job = self.0.lock().pop_front();
            match job {
                Some(job) => job(),
                None => return,
            }
        }
    }
}

impl Env for ManualEnv {
    fn now(&self) -> MonoTime {
        MonoTime::default()
    }
    fn wall(&self) -> WallMillis {
        WallMillis(0)
    }
    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    fn spawn(&self, _: BoxFuture<'static, ()>) {}
    fn run_blocking(&self, job: Job) {
        self.0.lock().push_back(job);
    }
    fn random(&self) -> u64 {
        0
    }
}

/// An environment that runs each job on its own thread.
struct ThreadEnv;

impl Env for ThreadEnv {
    fn now(&self) -> MonoTime {
        MonoTime::default()
    }
    fn wall(&self) -> WallMillis {
        WallMillis(0)
    }
    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    fn spawn(&self, _: BoxFuture<'static, ()>) {}
    fn run_blocking(&self, job: Job) {
        std::thread::spawn(job);
    }
    fn random(&self) -> u64 {
        0
    }
}

/// Completes `future` by running its job and any jobs that this job starts.
fn run_to_completion<T>(env: &ManualEnv, mut future: BoxFuture<'static, T>) -> T {
    if let Some(output) = (&mut future).now_or_never() {
        return output;
    }
    env.run_all();
    block_on(future)
}

#[test]
fn checkpoints_are_saved_while_volume_is_in_use() {
    let disk = formatted_disk();
    let env = Arc::new(ManualEnv::default());
    let volume = Volume::new(open(&disk, 1).unwrap().0, env.clone());
    let checkpoints = || {
        disk.list_files()
            .unwrap()
            .iter()
            .filter(|name| name.starts_with("index-"))
            .count()
    };
    for number in 1..=11 {
        let (header, data) = shard(number, 20_000);
        run_to_completion(&env, volume.put(header, data, Purpose::Client))
            .map(drop_durable)
            .unwrap();
    }
    assert_eq!(
        (segment_files(&disk).len(), checkpoints()),
        (3, 2),
        "after writes"
    );
    run_to_completion(
        &env,
        volume.delete(
            (2..=11).filter(|number| number % 5 > 0).map(id).collect(),
            LogIndex(1),
        ),
    )
    .unwrap();
    assert!(
        run_to_completion(&env, volume.compact_step(1))
            .unwrap()
            .moved_shards
            > 0
    );
    assert_eq!(
        checkpoints(),
        segment_files(&disk).len() - 1,
        "after compaction"
    );
}

#[test]
fn queued_writes_share_one_sync() {
    let disk = formatted_disk();
    let (store, _) = open(&disk, 1).unwrap();
    put(&store, 1, 10).unwrap();
    // Otherwise a background job would create a spare segment and add disk operations.
    store.prepare_spare().unwrap();
    let env = Arc::new(ManualEnv::default());
    let volume = Volume::new(store, env.clone());
    let before = disk.op_count();
    let puts: Vec<_> = (10..20)
        .map(|number| {
            let (header, data) = shard(number, 1000);
            volume.put(header, data, Purpose::Client)
        })
        .collect();
    assert_eq!(
        disk.op_count(),
        before,
        "nothing is written before the job runs"
    );
    env.run_all();
    assert!(block_on(join_all(puts)).iter().all(Result::is_ok));
    let kinds: Vec<_> = disk
        .log()
        .into_iter()
        .filter(|op| op.number > before)
        .map(|op| op.kind)
        .collect();
    assert_eq!(kinds, [OpKind::Write, OpKind::Sync]);
    let read = volume.get(id(12), 0, u64::MAX, Purpose::Client);
    let read = std::thread::spawn(move || block_on(read));
    while !read.is_finished() {
        env.run_all();
        std::thread::yield_now();
    }
    assert_eq!(read.join().unwrap().unwrap().data, shard(12, 1000).1);
}

#[test]
fn concurrent_repair_reads_are_limited() {
    let (store, _) = open(&formatted_disk(), 1).unwrap();
    put(&store, 1, 10).unwrap();
    let env = Arc::new(ManualEnv::default());
    let volume = Volume::new(store, env.clone());
    let purposes = [Purpose::Repair; 2 * REPAIR_READS_MAX]
        .into_iter()
        .chain([Purpose::Client]);
    let mut reads = join_all(purposes.map(|purpose| volume.get(id(1), 0, u64::MAX, purpose)));
    for jobs in [REPAIR_READS_MAX + 1, REPAIR_READS_MAX] {
        assert!((&mut reads).now_or_never().is_none());
        assert_eq!(env.0.lock().len(), jobs);
        env.run_all();
    }
    assert!(block_on(reads).iter().all(Result::is_ok));
}

#[test]
fn full_queue_rejects_writes() {
    let disk = formatted_disk();
    let env = Arc::new(ManualEnv::default());
    let volume = Volume::new(open(&disk, 1).unwrap().0, env.clone());
    let puts: Vec<_> = (0..QUEUED_WRITES_MAX as u64 + 5)
        .map(|number| {
            let (header, data) = shard(number, 10);
            volume.put(header, data, Purpose::Client)
        })
        .collect();
    env.run_all();
    let results = block_on(join_all(puts));
    let busy = results
        .iter()
        .filter(|result| matches!(result, Err(Error::Busy { .. })))
        .count();
    assert_eq!(busy, 5);
    assert_eq!(
        results.iter().filter(|result| result.is_ok()).count(),
        QUEUED_WRITES_MAX
    );
}

#[test]
fn concurrent_operations_match_recovered_state() {
    let disk = formatted_disk();
    let volume = Volume::new(open(&disk, 1).unwrap().0, Arc::new(ThreadEnv));
    let writers: Vec<_> = (0..6_u64)
        .map(|writer| {
            let volume = volume.clone();
            std::thread::spawn(move || {
                for round in 0..40 {
                    let number = 1000 * writer + round;
                    let (header, data) = shard(number, 9000);
                    // Send each shard twice concurrently, as a retry might.
                    let first = volume.put(header.clone(), data.clone(), Purpose::Client);
                    let second = volume.put(header, data.clone(), Purpose::Client);
                    let (first, second) = block_on(futures::future::join(first, second));
                    assert_eq!(first.unwrap(), second.unwrap());
                    assert_eq!(
                        block_on(volume.get(id(number), 0, u64::MAX, Purpose::Client))
                            .unwrap()
                            .data,
                        data
                    );
                    if round % 2 == 0 {
                        assert_eq!(
                            block_on(volume.delete(vec![id(number)], LogIndex(round))).unwrap(),
                            1
                        );
                        let read_after_delete =
                            block_on(volume.get(id(number), 0, u64::MAX, Purpose::Client));
                        assert!(matches!(read_after_delete, Err(Error::NotFound { .. })));
                    }
                }
            })
        })
        .collect();
    writers
        .into_iter()
        .for_each(|writer| writer.join().unwrap());
    let stored = volume.store().list(None, 1000);
    assert_eq!(stored.len(), 120);
    let (reopened, recovery) = open(&disk.crash(1), 2).unwrap();
    assert_eq!(reopened.list(None, 1000), stored);
    assert_eq!(recovery.void_records, 0);
}

#[test]
fn writes_reach_detached_disk_instead_of_mount_point() {
    use crate::{FileDisk, file_disk::FileDiskOptions};
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("disk");
    let detached = root.path().join("detached");
    let disk = Arc::new(FileDisk::open(&path, FileDiskOptions::default()).unwrap());
    Store::format(&*disk, &identity()).unwrap();
    let (store, _) = Store::open(disk, &owner(), options(1)).unwrap();
    put(&store, 1, 50_000).unwrap();
    assert_eq!(store.path_mismatch(), None);
    // Simulate `umount -l`, after which the path refers to another directory.
    std::fs::rename(&path, &detached).unwrap();
    std::fs::create_dir(&path).unwrap();
    // Create, compact, free and remove segments, and save a state file.
    (10..40).for_each(|number| put(&store, number, 50_000).unwrap());
    store
        .delete(&(10..35).map(id).collect::<Vec<_>>(), LogIndex(1))
        .unwrap();
    super::compaction::compact(&store);
    store.save_state_file("scrub", b"note").unwrap();
    store.refresh_free_space().unwrap();
    assert!(
        store
            .path_mismatch()
            .unwrap()
            .contains("the path now refers to a different directory")
    );
    assert_eq!(
        std::fs::read_dir(&path).unwrap().count(),
        0,
        "nothing was written at the path"
    );
    drop(store);
    std::fs::remove_dir(&path).unwrap();
    std::fs::rename(&detached, &path).unwrap();
    let disk = Arc::new(FileDisk::open(&path, FileDiskOptions::default()).unwrap());
    let (store, _) = Store::open(disk, &owner(), options(2)).unwrap();
    for number in [1].into_iter().chain(35..40) {
        assert_eq!(read_data(&store, number).unwrap(), shard(number, 50_000).1);
    }
}
