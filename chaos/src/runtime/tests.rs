//! Tests of the executor and of the openraft runtime built on it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use openraft_rt::{
    AsyncRuntime as _, Instant as _, WatchReceiver as _, WatchSender as _, testing::Suite,
};

use super::{SimInstant, SimRuntime, SimWatch};
use crate::exec::{ClockSkew, ProcessId, Sim};

#[test]
fn openraft_runtime_suite_passes() {
    Suite::<SimRuntime>::test_all();
}

/// Runs ten tasks that sleep for random times and share a watch channel. Returns the order of their
/// steps and the trace hash.
fn run_interleaved_tasks(seed: u64) -> (Vec<u64>, u64) {
    let sim = Sim::new(seed);
    let order = sim.block_on(async {
        let (sender, receiver) = <SimWatch as openraft_rt::Watch>::channel(Vec::new());
        for task in 0..10_u64 {
            let sender = sender.clone();
            let mut receiver = receiver.clone();
            drop(SimRuntime::spawn(async move {
                for step in 0..5 {
                    sender.send_if_modified(|seen: &mut Vec<u64>| {
                        seen.push(task * 10 + step);
                        true
                    });
                    let pause = Sim::current().random(|rng| rng.micros(0, 3));
                    SimRuntime::sleep(pause).await;
                    receiver.changed().await.expect("a sender still exists");
                }
            }));
        }
        SimRuntime::sleep(Duration::from_secs(1)).await;
        receiver.borrow_watched().clone()
    });
    let hash = sim.trace_hash();
    sim.shutdown();
    (order, hash)
}

#[test]
fn seed_determines_trace() {
    assert_eq!(run_interleaved_tasks(3), run_interleaved_tasks(3));
    assert_ne!(run_interleaved_tasks(3).1, run_interleaved_tasks(4).1);
    assert_ne!(run_interleaved_tasks(3).0, run_interleaved_tasks(4).0);
}

struct DropCounter(Arc<AtomicU64>);

impl Drop for DropCounter {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn kill_drops_only_the_tasks_of_that_process() {
    let sim = Sim::new(1);
    let drops = Arc::new(AtomicU64::new(0));
    let ticks = Arc::new(AtomicU64::new(0));
    let killed = sim.start_process("victim", ClockSkew::default());
    let other = sim.start_process("other", ClockSkew::default());
    for process in [killed, other] {
        let drops = Arc::clone(&drops);
        let ticks = Arc::clone(&ticks);
        sim.spawn(
            process,
            Box::pin(async move {
                // A spawned task belongs to the process of its parent.
                drop(SimRuntime::spawn(async move {
                    let _counter = DropCounter(drops);
                    loop {
                        SimRuntime::sleep(Duration::from_millis(1)).await;
                        ticks.fetch_add(1, Ordering::Relaxed);
                    }
                }));
                std::future::pending::<()>().await;
            }),
        );
    }
    sim.block_on(async {
        SimRuntime::sleep(Duration::from_millis(10)).await;
        let sim = Sim::current();
        sim.kill(killed);
        assert_eq!(drops.load(Ordering::Relaxed), 1);
        let before = ticks.load(Ordering::Relaxed);
        SimRuntime::sleep(Duration::from_millis(10)).await;
        assert_eq!(ticks.load(Ordering::Relaxed) - before, 10);
        sim.spawn(
            killed,
            Box::pin(async { panic!("a dead process must not run tasks") }),
        );
        SimRuntime::sleep(Duration::from_millis(1)).await;
    });
    assert!(sim.panics().is_empty());
    sim.shutdown();
    assert_eq!(drops.load(Ordering::Relaxed), 2);
}

#[test]
fn fast_clock_shortens_sleep_in_true_time() {
    let sim = Sim::new(1);
    let fast = sim.start_process(
        "fast",
        ClockSkew {
            rate_ppm: 100_000,
            wall_offset_millis: -5_000,
        },
    );
    assert_eq!(
        sim.wall_millis(ProcessId::HARNESS) - sim.wall_millis(fast),
        5_000
    );
    let (sender, receiver) = tokio::sync::oneshot::channel();
    sim.spawn(
        fast,
        Box::pin(async move {
            let before = SimInstant::now();
            SimRuntime::sleep(Duration::from_millis(1_100)).await;
            let _ = sender.send((SimInstant::now() - before, Sim::current().now()));
        }),
    );
    let (local_elapsed, true_elapsed) = sim.block_on(receiver).expect("the task ends");
    assert!(local_elapsed >= Duration::from_millis(1_100));
    assert_eq!(true_elapsed.as_millis(), 1_000);
    sim.shutdown();
}

#[test]
fn task_panic_kills_its_process() {
    let sim = Sim::new(1);
    let process = sim.start_process("node", ClockSkew::default());
    sim.spawn(process, Box::pin(async { panic!("broken invariant") }));
    sim.block_on(async { SimRuntime::sleep(Duration::from_millis(1)).await });
    assert!(!sim.is_alive(process));
    assert_eq!(sim.panics(), vec![(process, "broken invariant".to_owned())]);
    sim.shutdown();
}
