//! Tests of paused processes and drifting clocks in the simulator's executor.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pacsvault_chaos::exec::{ClockSkew, ProcessId, Sim};

const TICK: Duration = Duration::from_millis(100);

/// Starts a process that increments a counter every [`TICK`].
fn spawn_ticker(sim: &Sim) -> (ProcessId, Arc<AtomicU64>) {
    let process = sim.start_process("node", ClockSkew::default());
    let ticks = Arc::new(AtomicU64::new(0));
    let task_sim = sim.clone();
    let counter = Arc::clone(&ticks);
    let task = async move {
        loop {
            task_sim.sleep(process, TICK).await;
            counter.fetch_add(1, Ordering::Relaxed);
        }
    };
    sim.spawn(process, Box::pin(task));
    (process, ticks)
}

async fn sleep_millis(sim: &Sim, millis: u64) {
    sim.sleep(ProcessId::HARNESS, Duration::from_millis(millis))
        .await;
}

#[test]
fn pause_stops_tasks_but_not_the_clock() {
    let sim = Sim::new(1);
    let (process, ticks) = spawn_ticker(&sim);
    sim.clone().block_on(async {
        sleep_millis(&sim, 350).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 3);
        sim.pause(process);
        let paused_at = sim.monotonic_nanos(process);
        sleep_millis(&sim, 5_000).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 3);
        assert_eq!(sim.monotonic_nanos(process) - paused_at, 5_000_000_000);
        sim.resume(process);
        sleep_millis(&sim, 250).await;
        assert_eq!(
            ticks.load(Ordering::Relaxed),
            6,
            "expected the overdue tick and two more"
        );
    });
    sim.shutdown();
}

#[test]
fn resuming_killed_process_has_no_effect() {
    let sim = Sim::new(1);
    let (process, ticks) = spawn_ticker(&sim);
    sim.clone().block_on(async {
        sim.pause(process);
        sleep_millis(&sim, 350).await;
        sim.kill(process);
        sim.resume(process);
        sleep_millis(&sim, 350).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 0);
    });
    sim.shutdown();
}

#[test]
fn sleep_follows_changes_in_clock_rate() {
    let sim = Sim::new(1);
    let process = sim.start_process("node", ClockSkew::default());
    sim.clone().block_on(async {
        let sleep = sim.sleep(process, Duration::from_secs(10));
        let started = sim.monotonic_nanos(process);
        let slow_down = async {
            sleep_millis(&sim, 5_000).await;
            sim.set_clock_rate(process, -500_000);
        };
        futures::future::join(sleep, slow_down).await;
        assert!(sim.monotonic_nanos(process) - started >= 10_000_000_000);
        assert_eq!(sim.now(), Duration::from_secs(15));
        sim.set_clock_rate(process, 1_000_000);
        sim.sleep(process, Duration::from_secs(10)).await;
        assert_eq!(sim.now(), Duration::from_secs(20));
    });
    sim.shutdown();
}

#[test]
fn task_can_wake_itself_during_its_final_poll() {
    let sim = Sim::new(1);
    let process = sim.start_process("node", ClockSkew::default());
    let task = std::future::poll_fn(|context| {
        context.waker().wake_by_ref();
        std::task::Poll::Ready(())
    });
    sim.spawn(process, Box::pin(task));
    sim.block_on(sim.wait(Duration::from_secs(1)));
    assert!(sim.panics().is_empty());
    sim.shutdown();
}
