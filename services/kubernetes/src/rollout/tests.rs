//! Tests the decisions against the model. `World::run` checks in every step that the controllers
//! have at most one node down.

use proptest::{collection::vec, prelude::*, sample::select};

use super::{
    decision::Status,
    model::{Behavior, World},
};

/// The number of Kubernetes clusters, and the number of nodes in each site.
const TOPOLOGIES: [(usize, usize); 4] = [(1, 1), (1, 2), (3, 1), (3, 2)];
const BAD_BEHAVIORS: [Behavior; 3] = [
    Behavior::BrokenImage,
    Behavior::NeverReady,
    Behavior::CrashesAfterReady,
];

#[derive(Debug, Clone)]
enum Event {
    Upgrade(Behavior),
    RollBack(usize),
    /// A GitOps controller restores every field of the latest release, including the partition.
    Reapply,
    EditTemplate(usize, Behavior),
    ScaleUp(usize),
    LosePod(usize),
    OverwriteStatus,
    CrashController(usize, u64),
    DuplicateController(usize, u64),
}

fn any_behavior() -> impl Strategy<Value = Behavior> {
    prop_oneof![Just(Behavior::Good), select(BAD_BEHAVIORS.to_vec())]
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        any_behavior().prop_map(Event::Upgrade),
        (0..8_usize).prop_map(Event::RollBack),
        Just(Event::Reapply),
        (0..3_usize, any_behavior())
            .prop_map(|(site, behavior)| Event::EditTemplate(site, behavior)),
        (0..3_usize).prop_map(Event::ScaleUp),
        (0..12_usize).prop_map(Event::LosePod),
        Just(Event::OverwriteStatus),
        (0..12_usize, 0..200_u64).prop_map(|(choice, time)| Event::CrashController(choice, time)),
        (0..12_usize, 0..30_u64)
            .prop_map(|(choice, time)| Event::DuplicateController(choice, time)),
    ]
}

fn running_cluster((namespace_count, replicas): (usize, usize)) -> World {
    let mut world = World::install(namespace_count, replicas, Behavior::Good);
    world.run(40);
    assert!(world.has_converged_to(0));
    world.has_lost_quorum = false;
    world
}

fn has_failed(world: &World) -> bool {
    world.all_report(|status| matches!(status, Status::Failed(_)))
}

proptest! {
    #[test]
    fn cluster_recovers_from_any_history(
        topology in select(TOPOLOGIES.to_vec()),
        first_upgrade in any_behavior(),
        events in vec((prop_oneof![0..10_u64, 0..80_u64], any_event()), 0..12),
        is_unattended in any::<bool>(),
    ) {
        let mut world = running_cluster(topology);
        let mut releases = vec![0, world.upgrade(first_upgrade)];
        for (delay, event) in events {
            world.run(delay);
            match event {
                Event::Upgrade(behavior) => releases.push(world.upgrade(behavior)),
                Event::RollBack(choice) => {
                    let release = releases[choice % releases.len()];
                    releases.push(release);
                    world.apply(release);
                }
                Event::Reapply => world.apply(releases[releases.len() - 1]),
                Event::EditTemplate(site, behavior) => world.edit_template(site, behavior),
                Event::ScaleUp(site) => world.scale_up(site),
                Event::LosePod(choice) => world.lose_pod(choice),
                Event::OverwriteStatus => world.overwrite_status(),
                Event::CrashController(choice, time) => world.crash_controller(choice, time),
                Event::DuplicateController(choice, time) => {
                    world.duplicate_controller(choice, time);
                }
            }
        }
        if is_unattended {
            world.run_until(|world| {
                world.is_healthy()
                    && world.all_report(|status| !matches!(status, Status::InProgress(_)))
            });
        }
        let mut release = world.upgrade(Behavior::Good);
        world.run_until(World::is_healthy);
        // A good revision times out if lost pods keep the cluster without a quorum for too long.
        if world.has_lost_quorum {
            release = world.upgrade(Behavior::Good);
        }
        world.run_until(|world| world.has_converged_to(release));
    }
}

#[test]
fn good_revision_restarts_each_node_once() {
    for topology in TOPOLOGIES {
        let mut world = running_cluster(topology);
        let release = world.upgrade(Behavior::Good);
        world.run_until(|world| world.has_converged_to(release));
        assert_eq!(world.stop_count, 3 * topology.1);
    }
}

#[test]
fn bad_revision_is_tried_once_per_kubernetes_cluster() {
    for topology in TOPOLOGIES {
        for behavior in BAD_BEHAVIORS {
            let mut world = running_cluster(topology);
            for site in 0..3 {
                world.edit_template(site, behavior);
            }
            world.run_until(has_failed);
            world.crash_controller(0, 0);
            world.lose_pod(1);
            world.run(400);
            assert!(has_failed(&world));
            assert_eq!(world.count_pods(0), 3 * topology.1);
            assert_eq!(world.stop_count, topology.0);
        }
    }
}

#[test]
fn delayed_controller_does_not_miss_a_restart() {
    for start in (0..40).step_by(2) {
        let mut world = running_cluster((3, 1));
        world.upgrade(Behavior::CrashesAfterReady);
        world.run(start);
        world.duplicate_controller(3, 28);
        world.run_until(has_failed);
    }
}

#[test]
fn release_whose_controller_cannot_start_stops_no_node() {
    let mut world = running_cluster((1, 2));
    world.upgrade(Behavior::BrokenImage);
    world.lose_pod(0);
    world.run(400);
    assert!(world.is_healthy());
    assert_eq!(world.stop_count, 0);
}

#[test]
fn upgrade_repairs_broken_first_installation() {
    for (namespace_count, replicas) in TOPOLOGIES {
        for behavior in BAD_BEHAVIORS {
            let mut world = World::install(namespace_count, replicas, behavior);
            world.run(200);
            let release = world.upgrade(Behavior::Good);
            world.run_until(|world| world.has_converged_to(release));
        }
    }
}

#[test]
fn pause_stops_no_further_node() {
    let mut world = running_cluster((1, 2));
    let release = world.upgrade(Behavior::Good);
    world.run_until(|world| world.count_pods(release) == 1);
    world.is_paused = true;
    world.run(400);
    assert_eq!(world.stop_count, 1);
}

#[test]
fn old_revision_is_not_used_after_cluster_version_activation() {
    let mut world = running_cluster((1, 2));
    let release = world.upgrade(Behavior::Good);
    world.run_until(|world| world.count_pods(release) == 6);
    world.cluster_version += 1;
    world.run(6);
    world.lose_pod(4);
    world.run(4);
    world.lose_pod(5);
    world.run(4);
    assert_eq!(world.count_pods(release), 6);
}
