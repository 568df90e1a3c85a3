//! Tests of task ordering, assignment and retries.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::{
    health::{Cause, RedundancyMargin, Task, report::RepairOutcome},
    ids::{
        ClusterId, Incarnation, LayoutVersion, NodeId, ShardIndex, StripeIndex, VolumeId,
        WallMillis, WriteId,
    },
    layout::{Layout, Node, NodeState, Roles, Volume, VolumeState},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use super::*;

/// Returns a layout of `nodes` nodes, numbered from 0. Each has one volume with the same number.
fn layout(nodes: u8) -> Layout {
    let node = |number: u8| Node {
        id: NodeId(number.into()),
        name: format!("node-{number}").parse().expect("the name is valid"),
        site: "here".parse().expect("the name is valid"),
        address: "here:1".to_owned(),
        roles: Roles {
            storage: true,
            voter: true,
            object_store: false,
        },
        state: NodeState::Up,
        incarnation: Incarnation([number; 16]),
        version: 1,
        draining: false,
    };
    let volume = |number: u8| Volume {
        id: VolumeId([number; 16]),
        node: NodeId(number.into()),
        capacity_bytes: 1 << 40,
        state: VolumeState::Up,
        draining: false,
        fenced_automatically: false,
    };
    Layout {
        cluster: ClusterId([7; 16]),
        version: LayoutVersion(1),
        cluster_version: 1,
        key_generation: 0,
        nodes: (0..nodes)
            .map(|number| (NodeId(number.into()), node(number)))
            .collect(),
        volumes: (0..nodes)
            .map(|number| (VolumeId([number; 16]), volume(number)))
            .collect(),
        profiles: BTreeMap::new(),
        default_profile: "standard".parse().expect("the name is valid"),
    }
}

fn task(number: u128, targets: &[u8], margin: RedundancyMargin, cause: Cause) -> Task {
    Task {
        write_id: WriteId::new(WallMillis(1), number),
        stripe: StripeIndex(0),
        expected: Vec::new(),
        persisted: 0,
        moves: (0_u8..)
            .map(ShardIndex)
            .zip(targets.iter().map(|target| VolumeId([*target; 16])))
            .collect(),
        cause,
        margin,
        write_bytes: 4 << 20,
    }
}

fn repair_task(number: u128, target: u8) -> Task {
    task(
        number,
        &[target],
        RedundancyMargin::Tolerates(1),
        Cause::Repair,
    )
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn fail_task(
    queue: &mut TaskQueue,
    layout: &Layout,
    now: Duration,
    error: &RequestError,
) -> FollowUp {
    queue.add(vec![repair_task(1, 0)]);
    queue.assign_next(9, now, layout).expect("a task is ready");
    queue.finish(9, now, &Err(error.clone()))
}

#[test]
fn most_urgent_task_with_available_worker_starts_first() {
    let layout = layout(3);
    let mut queue = TaskQueue::new(1);
    queue.add(vec![
        task(1, &[0], RedundancyMargin::Tolerates(1), Cause::Drain),
        repair_task(2, 0),
        task(3, &[0], RedundancyMargin::Tolerates(0), Cause::Repair),
        task(4, &[1], RedundancyMargin::Tolerates(1), Cause::Misplaced),
    ]);
    let mut order = Vec::new();
    for id in 0..2 {
        order.push(
            queue
                .assign_next(id, secs(0), &layout)
                .expect("a worker is free")
                .task
                .write_id,
        );
    }
    let write_id = |number| WriteId::new(WallMillis(1), number);
    assert_eq!(
        order,
        [write_id(3), write_id(4)],
        "the busy node 0 must not delay tasks for other nodes"
    );
    assert!(queue.assign_next(2, secs(0), &layout).is_none());
    queue.finish(0, secs(0), &Ok(RepairOutcome::Outdated));
    assert_eq!(
        queue
            .assign_next(3, secs(0), &layout)
            .expect("node 0 has capacity again")
            .task
            .write_id,
        write_id(2)
    );
}

#[test]
fn task_is_assigned_to_least_loaded_target_node() {
    let layout = layout(3);
    let mut queue = TaskQueue::new(2);
    queue.add(
        (0..6)
            .map(|number| Task {
                write_bytes: 2 << 20,
                ..task(
                    number,
                    &[0, 1],
                    RedundancyMargin::Tolerates(1),
                    Cause::Repair,
                )
            })
            .collect(),
    );
    let workers: Vec<u64> = (0..5)
        .filter_map(|id| queue.assign_next(id, secs(0), &layout))
        .map(|assignment| assignment.worker.0)
        .collect();
    assert_eq!(workers, [0, 1, 0, 1]);
}

/// Returns how many tasks one worker runs concurrently after 3,000 tasks. `latency` gives the
/// duration of a task from the number of running tasks and the time.
fn steady_state_concurrency(
    write_bytes: u64,
    latency: impl Fn(u32, Duration) -> Duration,
) -> usize {
    let layout = layout(1);
    let mut queue = TaskQueue::new(16);
    let mut now = secs(0);
    let mut next_id = 0;
    let mut completions = BTreeSet::new();
    for _ in 0..3_000 {
        loop {
            queue.add(vec![Task {
                write_bytes,
                ..repair_task(next_id.into(), 0)
            }]);
            if queue.assign_next(next_id, now, &layout).is_none() {
                break;
            }
            let running = u32::try_from(queue.running_count()).expect("the count fits in a u32");
            completions.insert((now + latency(running, now), next_id));
            next_id += 1;
        }
        let (end, id) = completions
            .pop_first()
            .expect("an idle worker always receives a task");
        now = end;
        queue.finish(
            id,
            now,
            &Ok(RepairOutcome::Relocated {
                written_bytes: 0,
                read_bytes: 0,
                wan_bytes: 0,
            }),
        );
    }
    queue.running_count() + 1
}

#[test]
fn concurrency_adapts_to_task_size_and_latency() {
    let millis = Duration::from_millis;
    assert_eq!(
        [128 << 10, 2 << 20, 16 << 20]
            .map(|bytes| steady_state_concurrency(bytes, |_, _| millis(400))),
        [128, 32, 16]
    );
    type Latency<'a> = &'a dyn Fn(u32, Duration) -> Duration;
    let cases: [(&str, Latency<'_>, _); 4] = [
        (
            "a saturated disk",
            &|running, _| millis(50) * running,
            8..=24,
        ),
        (
            "a link that 20 tasks saturate",
            &|running, _| millis(5) * running.max(20),
            20..=60,
        ),
        (
            "a change to distant sources",
            &|_, now| if now < secs(1) { millis(100) } else { secs(1) },
            128..=128,
        ),
        ("late tasks", &|running, _| secs(100) * running, 1..=1),
    ];
    for (name, latency, expected) in cases {
        let concurrency = steady_state_concurrency(128 << 10, latency);
        assert!(expected.contains(&concurrency), "{name}: {concurrency}");
    }
}

#[test]
fn urgent_task_does_not_wait_for_lower_priority_tasks() {
    let layout = layout(1);
    let mut queue = TaskQueue::new(2);
    queue.add(
        (0..300)
            .map(|number| task(number, &[0], RedundancyMargin::Tolerates(2), Cause::Drain))
            .collect(),
    );
    assert_eq!(
        (
            queue.free_slots(Priority::Move),
            queue.free_slots(Priority::Urgent)
        ),
        (0, READY_MAX)
    );
    assert!(queue.assign_next(0, secs(0), &layout).is_some());
    assert!(
        queue.assign_next(2, secs(0), &layout).is_none(),
        "the worker's window is full"
    );
    let urgent = |number| task(number, &[0], RedundancyMargin::Tolerates(0), Cause::Repair);
    assert!(queue.ready_by_worker(&layout, Priority::Urgent).is_empty());
    assert_eq!(
        queue.stripes_to_skip(secs(0), Priority::Urgent).len(),
        1,
        "only running tasks are skipped"
    );
    queue.add(vec![urgent(200), urgent(1_000)]);
    assert_eq!(
        (
            queue.free_slots(Priority::Move),
            queue.free_slots(Priority::Urgent)
        ),
        (0, READY_MAX - 2)
    );
    let assignment = queue
        .assign_next(3, secs(0), &layout)
        .expect("one slot is reserved for an urgent task");
    assert_eq!(
        (assignment.task.write_id, assignment.task.cause),
        (WriteId::new(WallMillis(1), 200), Cause::Repair)
    );
    assert!(queue.assign_next(4, secs(0), &layout).is_none());
    queue.finish(3, secs(0), &Ok(RepairOutcome::Outdated));
    assert_eq!(
        queue
            .assign_next(5, secs(0), &layout)
            .map(|assignment| assignment.task.write_id.0),
        Some(urgent(1_000).write_id.0)
    );
}

#[test]
fn stripe_has_at_most_one_task() {
    let layout = layout(2);
    let mut queue = TaskQueue::new(8);
    queue.add(vec![repair_task(1, 0), repair_task(1, 1)]);
    queue.add(vec![repair_task(1, 1)]);
    queue
        .assign_next(0, secs(0), &layout)
        .expect("a task is ready");
    queue.add(vec![repair_task(1, 1)]);
    assert!(queue.assign_next(1, secs(0), &layout).is_none());
    assert_eq!(queue.stripes_to_skip(secs(0), Priority::Move).len(), 1);
}

#[test]
fn failing_stripe_is_retried_with_backoff_until_found_irreparable() {
    let layout = layout(1);
    let mut queue = TaskQueue::new(8);
    let error = RequestError::new(Class::Retry, ErrorCode::RepairFailed, "the volume is full");
    let mut now = secs(0);
    assert_eq!(queue.failure_summary(now), None);
    for pause in [1, 2, 4, 8, 16, 32].into_iter().chain([60; 40]) {
        assert_eq!(
            fail_task(&mut queue, &layout, now, &error),
            FollowUp::Nothing
        );
        assert!(
            !queue
                .stripes_to_skip(now + secs(pause) - Duration::from_millis(1), Priority::Move)
                .is_empty()
        );
        assert!(
            queue
                .stripes_to_skip(now + secs(pause), Priority::Move)
                .is_empty()
        );
        now += secs(pause);
        let summary = queue
            .failure_summary(now)
            .expect("the failing stripe is reported");
        assert!(
            summary.starts_with("repair of 1 stripes") && summary.ends_with("the volume is full"),
            "{summary}"
        );
    }
    assert_eq!(
        queue.failure_summary(now + secs(121)),
        None,
        "a stripe that is no longer planned is not reported"
    );
    queue.add(vec![repair_task(1, 0)]);
    queue.assign_next(9, now, &layout).expect("a task is ready");
    let irreparable = RepairOutcome::Irreparable("lost".to_owned());
    assert!(
        matches!(queue.finish(9, now, &Ok(irreparable)), FollowUp::Quarantine(_, reason) if reason == "lost")
    );
}

#[test]
fn repeatedly_outdated_task_is_reported() {
    let layout = layout(1);
    let mut queue = TaskQueue::new(8);
    for round in 0..5 {
        assert_eq!(queue.failure_summary(secs(round * 60)), None);
        queue.add(vec![repair_task(1, 0)]);
        queue
            .assign_next(9, secs(round * 60), &layout)
            .expect("a task is ready");
        queue.finish(9, secs(round * 60), &Ok(RepairOutcome::Outdated));
    }
    assert!(
        queue
            .failure_summary(secs(241))
            .is_some_and(|summary| summary.contains("changed before each repair attempt"))
    );
}

#[test]
fn unreachable_worker_is_suspended_without_quarantining_stripe() {
    let layout = layout(2);
    let mut queue = TaskQueue::new(8);
    let error = RequestError::new(
        Class::Retry,
        ErrorCode::NodeUnreachable,
        "connection refused",
    );
    for round in 0..20 {
        assert_eq!(
            fail_task(&mut queue, &layout, secs(round * 100), &error),
            FollowUp::Nothing
        );
    }
    queue.add(vec![repair_task(2, 0), repair_task(3, 1)]);
    assert_eq!(
        queue
            .assign_next(1, secs(1_900), &layout)
            .map(|assignment| assignment.worker),
        Some(NodeId(1)),
        "node 0 is suspended"
    );
    assert_eq!(
        queue
            .assign_next(2, secs(1_903), &layout)
            .map(|assignment| assignment.worker),
        Some(NodeId(0))
    );
}

#[test]
fn tasks_of_down_node_are_abandoned() {
    let mut layout = layout(2);
    let mut queue = TaskQueue::new(8);
    queue.add(vec![
        repair_task(1, 0),
        repair_task(2, 1),
        repair_task(3, 1),
    ]);
    queue
        .assign_next(0, secs(0), &layout)
        .expect("node 0 has a ready task");
    queue
        .assign_next(1, secs(0), &layout)
        .expect("node 1 has a ready task");
    layout
        .nodes
        .get_mut(&NodeId(0))
        .expect("the node exists")
        .state = NodeState::Down;
    queue.layout_changed(&layout);
    assert_eq!(
        (queue.running_count(), queue.free_slots(Priority::Move)),
        (1, READY_MAX)
    );
    let late_outcome = RepairOutcome::Relocated {
        written_bytes: 5,
        read_bytes: 5,
        wan_bytes: 0,
    };
    assert_eq!(
        queue.finish(0, secs(1), &Ok(late_outcome)),
        FollowUp::Nothing
    );
    assert_eq!(queue.progress.done_stripes, 0);
}

#[test]
fn rate_is_averaged_over_last_ten_seconds() {
    let layout = layout(1);
    let mut queue = TaskQueue::new(8);
    for number in 0..20 {
        queue.add(vec![repair_task(number, 0)]);
        queue
            .assign_next(1, secs(0), &layout)
            .expect("a task is ready");
        let outcome = RepairOutcome::Relocated {
            written_bytes: 100,
            read_bytes: 400,
            wan_bytes: 50,
        };
        queue.finish(
            1,
            secs(u64::try_from(number).expect("the number fits in a u64")),
            &Ok(outcome),
        );
    }
    assert_eq!(queue.progress.rate(secs(19)), 110);
    assert_eq!(queue.progress.rate(secs(25)), 50);
    assert_eq!(queue.progress.rate(secs(60)), 0);
    assert_eq!(
        (
            queue.progress.done_stripes,
            queue.progress.done_bytes,
            queue.progress.wan_bytes
        ),
        (20, 2_000, 1_000)
    );
}
