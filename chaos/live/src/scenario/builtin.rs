//! The built-in scenarios, and the functions that generate their steps.

use std::time::Duration;

use super::{
    definition::Scenario,
    generator::Generator,
    plan::{Expectation, Fault, FaultTarget, Recovery, SecondaryFault, Step, Trigger},
};
use crate::driver::Capability;

/// The default settings: three sites with two nodes each.
const DEFAULTS: Scenario = Scenario {
    name: "",
    summary: "",
    description: "",
    expectations: "",
    storage_site_count: 3,
    nodes_per_site: 2,
    has_witness: false,
    main_fault_kinds: &["kill", "partition", "pause"],
    required_capabilities: &[Capability::Kill],
    starts_on_previous_release: false,
    small_disks: false,
    next_step: site_outage,
};

/// All scenarios, in the order in which `pacsvault-chaos list` prints them.
pub(super) const ALL: &[Scenario] = &[
    Scenario {
        name: "site-outage",
        summary: "Kill, isolate or pause one site at a time",
        description: "A random site is killed, isolated or paused, and restored a few seconds \
                      later. This repeats until the run ends. Clock steps, slow disks and slow \
                      links are injected at the same time.",
        expectations: "Writes and reads resume within 20 s of each outage. Degraded writes are \
                       repaired after the site returns.",
        next_step: site_outage,
        ..DEFAULTS
    },
    Scenario {
        name: "rolling-site-outages",
        summary: "Take the sites down in turn, without waiting for repair",
        description: "Each site in turn is killed, isolated or paused. The next outage starts as \
                      soon as all nodes are up, without waiting for repair to finish.",
        expectations: "Writes and reads resume within 20 s of each outage.",
        next_step: rolling_site_outages,
        ..DEFAULTS
    },
    Scenario {
        name: "leader-site-flap",
        summary: "Repeatedly take down the leader or its site",
        description: "The current leader or its whole site is briefly killed, isolated or paused, \
                      to force an election.",
        expectations: "A leader is elected, and writes and reads resume within 20 s.",
        next_step: leader_flap,
        ..DEFAULTS
    },
    Scenario {
        name: "asymmetric-partition",
        summary: "Drop traffic in one direction, or between two of three sites",
        description: "Traffic to or from one site is dropped in one direction only. In some \
                      steps, two sites are partitioned from each other for 24 to 30 s while both \
                      can still reach the third site.",
        expectations: "Writes and reads resume within 20 s in every site except the one with a \
                       one-way partition. When two sites are partitioned from each other, \
                       leadership moves to a node that can reach both, and both sites stay \
                       available.",
        main_fault_kinds: &["one-way partition", "partial partition"],
        required_capabilities: &[Capability::LinkFaults],
        next_step: asymmetric_partition,
        ..DEFAULTS
    },
    Scenario {
        name: "three-way-partition",
        summary: "Isolate all sites from each other",
        description: "All traffic between sites is repeatedly dropped for a few seconds. Nodes \
                      are also killed or paused during some partitions.",
        expectations: "No write that starts during a partition is acknowledged until the \
                       partition ends. Writes and reads then resume within 20 s.",
        main_fault_kinds: &["full partition"],
        required_capabilities: &[Capability::Partition],
        next_step: three_way_partition,
        ..DEFAULTS
    },
    Scenario {
        name: "site-outage-during-repair",
        summary: "Take sites down while a lost node's data is being rebuilt",
        description: "A node's disks are erased and its volumes are fenced. While its shards are \
                      being rebuilt, two sites are killed, isolated or paused.",
        expectations: "The cluster may be unavailable during the outages, but no data is lost, \
                       and repair finishes after the sites return. At least one outage must \
                       overlap a repair.",
        main_fault_kinds: &["wipe"],
        required_capabilities: &[Capability::Kill, Capability::Wipe],
        next_step: outage_during_repair,
        ..DEFAULTS
    },
    Scenario {
        name: "full-cluster-crash",
        summary: "Kill all nodes at the same time",
        description: "All nodes are killed with SIGKILL at the same time and restarted. The next \
                      crash sometimes follows before the cluster has fully recovered.",
        expectations: "No acknowledged write is lost. Writes and reads resume within 20 s of the \
                       restart.",
        main_fault_kinds: &["kill"],
        next_step: full_cluster_crash,
        ..DEFAULTS
    },
    Scenario {
        name: "node-wipe",
        summary: "Erase a node's disks or fail an fsync, then replace the node",
        description: "A node loses its volume, either because its disks are erased or because one \
                      fsync fails. After its shards are rebuilt on other nodes, it rejoins as a \
                      new, empty node. Between these steps, the leader or its site is briefly \
                      taken down.",
        expectations: "Writes and reads resume within 20 s. A volume whose fsync failed is taken \
                       out of service and is not used again. Full redundancy is restored before \
                       the next node loses its volume.",
        main_fault_kinds: &["wipe", "failed sync"],
        required_capabilities: &[Capability::Kill, Capability::Wipe],
        next_step: node_wipe,
        ..DEFAULTS
    },
    Scenario {
        name: "bit-rot",
        summary: "Corrupt the volumes of one site at a time",
        description: "The nodes of one site are stopped, each of their volumes is corrupted in 10 \
                      to 49 locations, and the nodes are restarted and scrubbed. Slow links, slow \
                      disks and clock steps are injected at the same time. The Raft log and the \
                      catalog are not corrupted.",
        expectations: "Corrupt data is never returned to a client. The corruption is detected and \
                       repaired before the next site is corrupted.",
        main_fault_kinds: &["bit rot"],
        required_capabilities: &[Capability::Corrupt],
        next_step: bit_rot,
        ..DEFAULTS
    },
    Scenario {
        name: "disk-full",
        summary: "Fill the file system of a volume (requires root)",
        description: "The file system that holds a node's volume is filled completely, and the \
                      space is freed later. The scenario mounts small file systems, which \
                      requires root. The disk that holds the Raft log and the catalog is not \
                      filled.",
        expectations: "The node reports that the volume is full, and writes go to other volumes. \
                       The volume accepts writes again automatically when space is freed.",
        main_fault_kinds: &["full disk"],
        required_capabilities: &[Capability::FillDisk],
        small_disks: true,
        next_step: disk_full,
        ..DEFAULTS
    },
    Scenario {
        name: "slow-site",
        summary: "Slow down the links, disks or processes of one site",
        description: "One site gets up to 450 ms of extra latency with packet loss, slow disks, \
                      or short process pauses.",
        expectations: "Writes and reads resume within 20 s, whichever site is slow.",
        main_fault_kinds: &["slow network", "slow disk", "pause"],
        required_capabilities: &[Capability::Pause],
        next_step: slow_site,
        ..DEFAULTS
    },
    Scenario {
        name: "membership-churn",
        summary: "Add and remove nodes while other nodes fail",
        description: "Nodes are repeatedly added, and drained and removed. During and between \
                      these changes, other nodes are killed, isolated or paused.",
        expectations: "Writes and reads resume within 20 s of each change.",
        main_fault_kinds: &["add node", "remove node"],
        required_capabilities: &[Capability::Kill, Capability::Membership],
        next_step: membership_churn,
        ..DEFAULTS
    },
    Scenario {
        name: "rolling-upgrade",
        summary: "Upgrade the nodes one at a time while other nodes fail",
        description: "The cluster starts on the release in PACSVAULT_PREVIOUS_BIN_DIR. The nodes \
                      are restarted on the current release one at a time. Between upgrades, nodes \
                      are killed or paused.",
        expectations: "Writes and reads resume within 20 s. Both releases build the same catalog \
                       from the same Raft log, and the new cluster version is active at the end.",
        main_fault_kinds: &["upgrade"],
        required_capabilities: &[Capability::Kill, Capability::Upgrade],
        starts_on_previous_release: true,
        next_step: rolling_upgrade,
        ..DEFAULTS
    },
    Scenario {
        name: "fd-exhaustion",
        summary: "Exhaust the file descriptors of the nodes in one site",
        description: "For a few seconds, the nodes of one site cannot open files or accept \
                      connections. This can happen when a misbehaving client opens thousands of \
                      connections.",
        expectations: "Writes and reads resume within 20 s. All volumes are in service as soon as \
                       file descriptors are available again.",
        main_fault_kinds: &["no file descriptors"],
        required_capabilities: &[Capability::HostFaults],
        next_step: fd_exhaustion,
        ..DEFAULTS
    },
    Scenario {
        name: "detached-disk",
        summary: "Detach a volume's disk from a running node",
        description: "The volume directory of a running node is replaced with an empty directory, \
                      as happens after a lazy unmount. Later the directory is restored and the \
                      node is restarted.",
        expectations: "Writes and reads resume within 20 s. The node writes nothing to the empty \
                       directory, and no acknowledged write is lost.",
        main_fault_kinds: &["detached disk"],
        required_capabilities: &[Capability::HostFaults],
        next_step: detached_disk,
        ..DEFAULTS
    },
    Scenario {
        name: "snapshot-rollback",
        summary: "Roll back a node's Raft log and catalog to an older snapshot",
        description: "A node's Raft log and catalog are copied. After a few more seconds of \
                      writes, the node is killed and restarted from the copy.",
        expectations: "Writes and reads resume within 20 s. The node catches up with the Raft log \
                       before the next fault.",
        main_fault_kinds: &["restored snapshot"],
        required_capabilities: &[Capability::Kill, Capability::HostFaults],
        next_step: snapshot_rollback,
        ..DEFAULTS
    },
    Scenario {
        name: "address-change",
        summary: "Restart nodes, including the leader, with new addresses",
        description: "The leader, a follower or a whole site is killed and restarted on different \
                      ports. The other nodes are not reconfigured.",
        expectations: "Writes and reads resume within 20 s. The cluster learns the new addresses \
                       automatically.",
        main_fault_kinds: &["changed address"],
        required_capabilities: &[Capability::Kill, Capability::ChangeAddress],
        next_step: address_change,
        ..DEFAULTS
    },
    Scenario {
        name: "slow-readers",
        summary: "Stall many readers in the middle of a large object",
        description: "Between 40 and 79 clients read a 40 MiB object through one node and wait 5 \
                      s after each chunk.",
        expectations: "A small read through the same node completes within 20 s, and other \
                       clients continue to write and read.",
        main_fault_kinds: &["slow readers"],
        required_capabilities: &[Capability::SlowReaders],
        next_step: slow_readers,
        ..DEFAULTS
    },
    Scenario {
        name: "clock-step",
        summary: "Step a node's clock by days or years",
        description: "The wall clock of one node, usually the leader, is stepped forward or \
                      backward by two days to ten years, and corrected a few seconds later.",
        expectations: "Writes and reads resume within 20 s, both while the clock is wrong and \
                       after it is corrected.",
        main_fault_kinds: &["clock step"],
        required_capabilities: &[Capability::Inject],
        next_step: clock_step,
        ..DEFAULTS
    },
    Scenario {
        name: "witness-loss",
        summary: "Take down one site of a cluster with two sites and a witness",
        description: "The witness or one of the two storage sites is killed, isolated or paused.",
        expectations: "Writes and reads resume within 20 s of each outage.",
        storage_site_count: 2,
        nodes_per_site: 3,
        has_witness: true,
        next_step: witness_loss,
        ..DEFAULTS
    },
];

fn default_step(generator: &mut Generator, fault: Fault, target: FaultTarget) -> Step {
    let delay = generator.millis(500..1500);
    let duration = generator.fault_duration(3000..6000);
    Step {
        delay,
        fault,
        target,
        duration,
        expectation: Expectation::Available,
        recovery: Recovery::AllNodesUp,
        secondary: Vec::new(),
    }
}

/// Chooses a fault that makes nodes unreachable without destroying data.
fn random_outage(generator: &mut Generator) -> Fault {
    match generator.below(5) {
        0 | 1 if generator.supports(Capability::Partition) => Fault::Isolate,
        2 if generator.supports(Capability::Pause) => Fault::Pause,
        _ => Fault::Kill,
    }
}

/// Chooses a minor fault that leaves all nodes reachable.
fn random_minor_fault(generator: &mut Generator, target: FaultTarget) -> SecondaryFault {
    let delay = generator.millis(300..2500);
    let has_link_faults = generator.supports(Capability::LinkFaults);
    let has_injection = generator.supports(Capability::Inject);
    let fault = match generator.below(4) {
        0 if has_injection => Fault::SlowDisk {
            delay_ms: 5 + generator.below(40) as u64,
        },
        1 if has_injection => Fault::ClockStep {
            step_ms: [-3_600_000, -90_000, -1_500, 700, 45_000, 7_200_000][generator.below(6)],
        },
        2 if has_injection && !has_link_faults => Fault::SlowDisk { delay_ms: 20 },
        _ => Fault::SlowNetwork {
            delay_ms: 5 + generator.below(76) as u64,
            jitter_ms: generator.below(40) as u64,
            loss_per_mille: u16::try_from(generator.below(10)).unwrap_or(0),
        },
    };
    SecondaryFault {
        delay,
        trigger: Trigger::None,
        fault,
        target,
    }
}

/// Adds one or two minor faults on random storage nodes to `step`.
fn with_minor_faults(generator: &mut Generator, mut step: Step) -> Step {
    for _ in 0..=generator.below(2) {
        let node = generator.pick_storage_node();
        let target = FaultTarget::Node(node);
        let secondary = random_minor_fault(generator, target);
        step.secondary.push(secondary);
    }
    step
}

fn site_outage(generator: &mut Generator) -> Step {
    let fault = random_outage(generator);
    let site = generator.pick_storage_site();
    let step = default_step(generator, fault, FaultTarget::Site(site));
    let step = Step {
        recovery: Recovery::FullyRedundant,
        ..step
    };
    with_minor_faults(generator, step)
}

fn rolling_site_outages(generator: &mut Generator) -> Step {
    let fault = random_outage(generator);
    let sites = generator.topology.storage_sites();
    let site = sites[generator.step_index % sites.len()].clone();
    let step = default_step(generator, fault, FaultTarget::Site(site));
    with_minor_faults(generator, step)
}

fn leader_flap(generator: &mut Generator) -> Step {
    let fault = random_outage(generator);
    let target = if generator.below(4) == 0 {
        FaultTarget::Leader
    } else {
        FaultTarget::LeaderSite
    };
    let mut step = default_step(generator, fault, target);
    step.duration = generator.millis(1000..5000);
    with_minor_faults(generator, step)
}

fn asymmetric_partition(generator: &mut Generator) -> Step {
    let fault = match generator.below(5) {
        0 | 1 => Fault::DropInbound,
        2 | 3 => Fault::DropOutbound,
        _ => Fault::PartialPartition {
            selector: generator.random_number(),
        },
    };
    let site = generator.pick_storage_site();
    let target = if generator.below(2) == 0 {
        FaultTarget::LeaderSite
    } else {
        FaultTarget::Site(site)
    };
    let mut step = default_step(generator, fault, target);
    // A partial partition must last long enough to observe leadership moving to a node that reaches
    // both sites.
    let moves_leader = matches!(step.fault, Fault::PartialPartition { .. });
    step.duration = if moves_leader {
        generator.millis(24_000..30_000)
    } else {
        generator.fault_duration(3000..8000)
    };
    with_minor_faults(generator, step)
}

fn three_way_partition(generator: &mut Generator) -> Step {
    let mut step = default_step(generator, Fault::FullPartition, FaultTarget::AllNodes);
    step.expectation = Expectation::NoWritesAcked;
    if generator.below(2) == 0 {
        let delay = generator.millis(300..1500);
        let selector = generator.random_number();
        let fault = if generator.below(2) == 0 {
            Fault::Kill
        } else {
            Fault::Pause
        };
        step.secondary.push(SecondaryFault {
            delay,
            trigger: Trigger::None,
            fault,
            target: FaultTarget::Follower(selector),
        });
    }
    with_minor_faults(generator, step)
}

/// Generates cycles of three steps: a node is wiped and rebuilt during site outages, and two
/// ordinary outages follow.
fn outage_during_repair(generator: &mut Generator) -> Step {
    if !generator.step_index.is_multiple_of(3) {
        return leader_flap(generator);
    }
    let target = FaultTarget::Follower(generator.random_number());
    let mut step = default_step(generator, Fault::Wipe, target);
    step.recovery = Recovery::FullyRedundant;
    // A wiped node plus a site outage exceeds the durability target. Reads may stall, but no data
    // may be lost.
    step.expectation = Expectation::Unconstrained;
    let mut sites = generator.topology.storage_sites();
    // The first outage starts when the repair starts. The two outages affect different sites.
    for trigger in [Trigger::Repair, Trigger::None] {
        let delay = if trigger == Trigger::Repair {
            Duration::ZERO
        } else {
            generator.millis(200..2500)
        };
        let fault = match generator.below(3) {
            0 if generator.supports(Capability::Partition) => Fault::Isolate,
            1 => Fault::Kill,
            _ => Fault::Pause,
        };
        let site = sites.swap_remove(generator.below(sites.len()));
        step.secondary.push(SecondaryFault {
            delay,
            trigger,
            fault,
            target: FaultTarget::Site(site),
        });
    }
    step
}

fn full_cluster_crash(generator: &mut Generator) -> Step {
    let mut step = default_step(generator, Fault::Kill, FaultTarget::AllNodes);
    step.duration = generator.millis(50..1500);
    step.expectation = Expectation::Unconstrained;
    // In half of the steps, the next crash does not wait for all nodes to be up.
    step.recovery = if generator.below(2) == 0 {
        Recovery::Available
    } else {
        Recovery::AllNodesUp
    };
    step
}

fn node_wipe(generator: &mut Generator) -> Step {
    let fault = match generator.step_index % 4 {
        2 if generator.supports(Capability::Inject) => Fault::FailSync,
        0 | 2 => Fault::Wipe,
        _ => return leader_flap(generator),
    };
    let target = FaultTarget::Follower(generator.random_number());
    let step = default_step(generator, fault, target);
    let step = Step {
        recovery: Recovery::FullyRedundant,
        ..step
    };
    with_minor_faults(generator, step)
}

fn bit_rot(generator: &mut Generator) -> Step {
    let site = generator.pick_storage_site();
    let seed = generator.random_number();
    let locations = 10 + generator.below(40);
    let mut step = default_step(
        generator,
        Fault::BitRot { seed, locations },
        FaultTarget::Site(site),
    );
    step.duration = generator.millis(1000..2000);
    step.recovery = Recovery::FullyRedundant;
    with_minor_faults(generator, step)
}

fn disk_full(generator: &mut Generator) -> Step {
    let node = generator.pick_storage_node();
    let mut step = default_step(generator, Fault::FillDisk, FaultTarget::Node(node));
    step.recovery = Recovery::FullyRedundant;
    with_minor_faults(generator, step)
}

fn slow_site(generator: &mut Generator) -> Step {
    let site = generator.pick_storage_site();
    let fault = match generator.below(4) {
        0 | 1 if generator.supports(Capability::LinkFaults) => Fault::SlowNetwork {
            delay_ms: 50 + generator.below(400) as u64,
            jitter_ms: generator.below(100) as u64,
            loss_per_mille: u16::try_from(generator.below(30)).unwrap_or(0),
        },
        2 if generator.supports(Capability::Inject) => Fault::SlowDisk {
            delay_ms: 20 + generator.below(300) as u64,
        },
        _ => Fault::Pause,
    };
    let mut step = default_step(generator, fault, FaultTarget::Site(site));
    if step.fault == Fault::Pause {
        step.duration = generator.millis(200..1500);
    }
    with_minor_faults(generator, step)
}

/// Generates cycles of five steps: one node is added, three outages follow, and one node is
/// removed.
fn membership_churn(generator: &mut Generator) -> Step {
    let site = generator.pick_storage_site();
    let mut step = match generator.step_index % 5 {
        0 => default_step(generator, Fault::AddNode, FaultTarget::Site(site)),
        4 => default_step(generator, Fault::RemoveNode, FaultTarget::Site(site)),
        _ => {
            let fault = random_outage(generator);
            let target = if generator.below(2) == 0 {
                FaultTarget::Leader
            } else {
                FaultTarget::Follower(generator.random_number())
            };
            return default_step(generator, fault, target);
        }
    };
    step.recovery = Recovery::FullyRedundant;
    // Another node fails during the change. It is restored before the step waits for the data to
    // move.
    let fault = random_outage(generator);
    let delay = generator.millis(100..1_000);
    let target = FaultTarget::Unaffected(generator.random_number());
    step.secondary.push(SecondaryFault {
        delay,
        trigger: Trigger::None,
        fault,
        target,
    });
    step
}

fn rolling_upgrade(generator: &mut Generator) -> Step {
    let nodes = generator.topology.nodes();
    let node_index = generator.step_index / 3;
    if generator.step_index.is_multiple_of(3) && node_index < nodes.len() {
        let mut step = default_step(
            generator,
            Fault::Upgrade,
            FaultTarget::Node(nodes[node_index].clone()),
        );
        step.duration = Duration::from_millis(500);
        return step;
    }
    let fault = if generator.below(2) == 0 {
        Fault::Kill
    } else {
        Fault::Pause
    };
    let target = match generator.below(3) {
        0 => FaultTarget::Leader,
        1 => FaultTarget::LeaderSite,
        _ => FaultTarget::Follower(generator.random_number()),
    };
    let mut step = default_step(generator, fault, target);
    step.duration = generator.millis(500..3000);
    step
}

/// Chooses a random site or the leader's site.
fn random_site_target(generator: &mut Generator) -> FaultTarget {
    let site = generator.pick_storage_site();
    if generator.below(3) == 0 {
        FaultTarget::LeaderSite
    } else {
        FaultTarget::Site(site)
    }
}

/// Chooses the leader or a follower.
fn random_node_target(generator: &mut Generator) -> FaultTarget {
    let follower = FaultTarget::Follower(generator.random_number());
    if generator.below(2) == 0 {
        FaultTarget::Leader
    } else {
        follower
    }
}

fn fd_exhaustion(generator: &mut Generator) -> Step {
    let target = random_site_target(generator);
    let step = default_step(generator, Fault::ExhaustFds, target);
    with_minor_faults(
        generator,
        Step {
            recovery: Recovery::FullyRedundant,
            ..step
        },
    )
}

fn detached_disk(generator: &mut Generator) -> Step {
    let target = random_node_target(generator);
    let step = default_step(generator, Fault::DetachDisk, target);
    with_minor_faults(
        generator,
        Step {
            recovery: Recovery::FullyRedundant,
            ..step
        },
    )
}

fn snapshot_rollback(generator: &mut Generator) -> Step {
    let target = random_node_target(generator);
    let step = default_step(generator, Fault::RollBack, target);
    // Roll back only one node at a time. A rolled-back voter forgets Raft entries that it
    // acknowledged. With five voters, two rolled-back voters and one unreachable voter would leave
    // no intact majority.
    with_minor_faults(
        generator,
        Step {
            recovery: Recovery::FullyRedundant,
            ..step
        },
    )
}

fn address_change(generator: &mut Generator) -> Step {
    let target = if generator.below(4) == 0 {
        random_site_target(generator)
    } else {
        random_node_target(generator)
    };
    let mut step = default_step(generator, Fault::ChangeAddress, target);
    step.duration = generator.millis(500..2500);
    with_minor_faults(generator, step)
}

fn slow_readers(generator: &mut Generator) -> Step {
    let count = 40 + generator.below(40);
    let target = FaultTarget::AllNodes;
    let step = default_step(generator, Fault::SlowReaders { count }, target);
    with_minor_faults(generator, step)
}

fn clock_step(generator: &mut Generator) -> Step {
    const DAY_MS: i64 = 24 * 3_600_000;
    let days = generator.pick(&[2, 30, 365, 3_650, -2, -365, -3_650]);
    let target = if generator.below(4) == 0 {
        FaultTarget::Follower(generator.random_number())
    } else {
        FaultTarget::Leader
    };
    let step = default_step(
        generator,
        Fault::ClockStep {
            step_ms: days * DAY_MS,
        },
        target,
    );
    let mut step = Step {
        recovery: Recovery::FullyRedundant,
        ..step
    };
    let delay = generator.millis(300..2500);
    let node = generator.pick_storage_node();
    let fault = if generator.supports(Capability::Pause) {
        Fault::Pause
    } else {
        Fault::SlowDisk { delay_ms: 20 }
    };
    step.secondary.push(SecondaryFault {
        delay,
        trigger: Trigger::None,
        fault,
        target: FaultTarget::Node(node),
    });
    step
}

fn witness_loss(generator: &mut Generator) -> Step {
    let sites: Vec<String> = generator.topology.sites.keys().cloned().collect();
    let site = match generator.topology.witnesses.iter().next() {
        Some(witness) if generator.below(2) == 0 => witness.clone(),
        _ => generator.pick(&sites),
    };
    let fault = random_outage(generator);
    let mut step = default_step(generator, fault, FaultTarget::Site(site));
    step.recovery = Recovery::FullyRedundant;
    with_minor_faults(generator, step)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{scenario::plan::merge_conditions, topology::Topology};

    fn all_capabilities() -> BTreeSet<Capability> {
        Capability::ALL.into()
    }

    fn topology(scenario: &Scenario) -> Topology {
        Topology::new(
            scenario.storage_site_count,
            scenario.nodes_per_site,
            scenario.has_witness,
        )
    }

    #[test]
    fn seed_determines_plan() {
        for scenario in ALL {
            let topology = topology(scenario);
            let plan = |seed| scenario.plan(seed, 3.0, &topology, &all_capabilities());
            assert_eq!(plan(7), plan(7), "{}", scenario.name);
            assert_ne!(plan(7), plan(8), "{}", scenario.name);
        }
    }

    #[test]
    fn three_minute_plan_has_at_least_twenty_faults() {
        for scenario in ALL {
            let plan = scenario.plan(1, 3.0, &topology(scenario), &all_capabilities());
            assert!(
                plan.fault_count() >= 20,
                "{}: {}",
                scenario.name,
                plan.fault_count()
            );
        }
    }

    #[test]
    fn every_kind_of_fault_is_in_some_scenario() {
        let mut kinds = BTreeSet::new();
        for scenario in ALL {
            for step in scenario
                .plan(1, 10.0, &topology(scenario), &all_capabilities())
                .steps
            {
                kinds.insert(step.fault.kind());
                kinds.extend(
                    step.secondary
                        .iter()
                        .map(|secondary| secondary.fault.kind()),
                );
            }
        }
        let expected = [
            "kill",
            "pause",
            "partition",
            "one-way partition",
            "full partition",
            "partial partition",
            "slow network",
            "wipe",
            "bit rot",
            "full disk",
            "slow disk",
            "failed sync",
            "clock step",
            "add node",
            "remove node",
            "upgrade",
            "no file descriptors",
            "detached disk",
            "restored snapshot",
            "changed address",
            "slow readers",
        ];
        assert_eq!(kinds, expected.into());
    }

    #[test]
    fn missing_capabilities_are_reported() {
        let outage = &ALL[0];
        assert!(
            outage
                .missing_capabilities(1, 3.0, &topology(outage), &all_capabilities())
                .is_empty()
        );
        let limited: BTreeSet<Capability> = [Capability::Kill, Capability::Pause].into();
        let unsupported = outage.missing_capabilities(1, 3.0, &topology(outage), &limited);
        assert_eq!(
            unsupported,
            [
                Capability::Partition,
                Capability::LinkFaults,
                Capability::Inject
            ]
            .into()
        );
    }

    #[test]
    fn topology_without_required_sites_is_rejected() {
        for scenario in ALL {
            scenario
                .check_topology(&topology(scenario))
                .expect("the default topology is valid");
            assert!(
                scenario
                    .check_topology(&Topology::new(2, 3, false))
                    .is_err(),
                "{}",
                scenario.name
            );
            assert_eq!(
                scenario
                    .check_topology(&Topology::new(3, 2, false))
                    .is_err(),
                scenario.has_witness,
                "{}",
                scenario.name
            );
        }
    }

    #[test]
    fn plan_uses_only_supported_capabilities() {
        let limited: BTreeSet<Capability> = [Capability::Kill, Capability::Pause].into();
        for scenario in ALL {
            let capabilities: BTreeSet<Capability> = limited
                .iter()
                .chain(scenario.required_capabilities)
                .copied()
                .collect();
            for seed in 0..20 {
                let required = scenario
                    .plan(seed, 2.0, &topology(scenario), &capabilities)
                    .required_capabilities();
                assert!(
                    required.is_subset(&capabilities),
                    "{} requires {required:?}",
                    scenario.name
                );
            }
        }
    }

    #[test]
    fn partitions_are_symmetric_without_link_faults() {
        let capabilities: BTreeSet<Capability> =
            [Capability::Kill, Capability::Pause, Capability::Partition].into();
        let mut blocked_links = 0;
        for scenario in ALL.iter().filter(|scenario| {
            scenario
                .required_capabilities
                .iter()
                .all(|capability| capabilities.contains(capability))
        }) {
            for seed in 0..20 {
                let topology = topology(scenario);
                for step in scenario.plan(seed, 2.0, &topology, &capabilities).steps {
                    let faults = step
                        .secondary
                        .iter()
                        .map(|secondary| &secondary.fault)
                        .chain([&step.fault]);
                    let sites = [topology.storage_sites()[0].clone()].into();
                    for links in faults.map(|fault| fault.conditions(&topology, &sites).links) {
                        blocked_links += links.len();
                        let is_symmetric = |((from, to), _): (&(String, String), _)| {
                            links[&(to.clone(), from.clone())].blocked
                        };
                        assert!(links.iter().all(is_symmetric), "{}", scenario.name);
                    }
                }
            }
        }
        assert!(blocked_links > 0);
    }

    #[test]
    fn destructive_step_waits_for_full_redundancy() {
        for scenario in ALL {
            for step in scenario
                .plan(3, 10.0, &topology(scenario), &all_capabilities())
                .steps
            {
                let destroys_data = |fault: &Fault| {
                    matches!(fault, Fault::Wipe | Fault::FailSync | Fault::BitRot { .. })
                };
                if destroys_data(&step.fault)
                    || matches!(step.fault, Fault::RemoveNode | Fault::FillDisk)
                {
                    assert_eq!(step.recovery, Recovery::FullyRedundant, "{}", scenario.name);
                }
                assert!(
                    !step
                        .secondary
                        .iter()
                        .any(|secondary| destroys_data(&secondary.fault)),
                    "{}",
                    scenario.name
                );
            }
        }
    }

    #[test]
    fn plan_starts_with_main_fault() {
        for scenario in ALL {
            for seed in 0..20 {
                let plan = scenario.plan(seed, 0.01, &topology(scenario), &all_capabilities());
                let first = plan
                    .steps
                    .first()
                    .expect("every plan has at least one step");
                assert!(
                    scenario.main_fault_kinds.contains(&first.fault.kind()),
                    "{}: {:?}",
                    scenario.name,
                    first.fault
                );
                for secondary in &first.secondary {
                    assert!(
                        !matches!(secondary.fault, Fault::SlowNetwork { delay_ms: 0, .. }),
                        "{}",
                        scenario.name
                    );
                }
            }
        }
    }

    #[test]
    fn only_repair_scenario_waits_for_repair() {
        for scenario in ALL {
            let plan = scenario.plan(3, 3.0, &topology(scenario), &all_capabilities());
            assert_eq!(
                plan.expects_repair_overlap(),
                scenario.name == "site-outage-during-repair",
                "{}",
                scenario.name
            );
        }
    }

    #[test]
    fn outages_during_repair_affect_two_different_sites() {
        let scenario = ALL
            .iter()
            .find(|scenario| scenario.name == "site-outage-during-repair")
            .expect("the scenario exists");
        for seed in 0..50 {
            let plan = scenario.plan(seed, 3.0, &topology(scenario), &all_capabilities());
            for step in plan.steps.iter().filter(|step| step.fault == Fault::Wipe) {
                let sites: BTreeSet<String> = step
                    .secondary
                    .iter()
                    .map(|secondary| secondary.target.to_string())
                    .collect();
                assert_eq!(sites.len(), 2, "seed {seed}");
            }
        }
    }

    #[test]
    fn another_node_fails_during_membership_change() {
        let scenario = ALL
            .iter()
            .find(|scenario| scenario.name == "membership-churn")
            .expect("the scenario exists");
        for step in scenario
            .plan(1, 5.0, &topology(scenario), &all_capabilities())
            .steps
        {
            if matches!(step.fault, Fault::AddNode | Fault::RemoveNode) {
                assert!(
                    step.secondary
                        .iter()
                        .any(|secondary| matches!(secondary.target, FaultTarget::Unaffected(_))),
                    "{step:?}"
                );
                assert!(
                    step.secondary
                        .iter()
                        .all(|secondary| secondary.delay < step.duration),
                    "{step:?}"
                );
            }
        }
    }

    #[test]
    fn only_long_runs_have_long_outages() {
        let longest = |scenario: &Scenario, minutes| {
            let plan = scenario.plan(1, minutes, &topology(scenario), &all_capabilities());
            plan.steps.iter().map(|step| step.duration.as_secs()).max()
        };
        for (name, short_limit_s) in [
            ("site-outage", 10),
            ("rolling-site-outages", 10),
            ("witness-loss", 10),
            ("asymmetric-partition", 30),
        ] {
            let scenario = ALL
                .iter()
                .find(|scenario| scenario.name == name)
                .expect("the scenario exists");
            assert!(longest(scenario, 3.0) < Some(short_limit_s), "{name}");
            assert!(longest(scenario, 20.0) >= Some(30), "{name}");
        }
    }

    #[test]
    fn partial_partition_leaves_third_site_reachable() {
        let topology = Topology::new(3, 2, false);
        let site_a: BTreeSet<String> = ["a".to_owned()].into();
        for (selector, other, third) in [(0, "b", "c"), (1, "c", "b")] {
            let fault = Fault::PartialPartition { selector };
            assert_eq!(
                fault
                    .partitioned_peer_site(&topology, &site_a)
                    .map(String::as_str),
                Some(other)
            );
            let links = fault.conditions(&topology, &site_a).links;
            assert_eq!(links.len(), 2 * 9);
            assert!(links.values().all(|link| link.blocked));
            let link = ("a1".to_owned(), format!("{other}2"));
            assert!(
                links.contains_key(&link) && links.contains_key(&(link.1.clone(), link.0.clone()))
            );
            let third = topology.hosts(third);
            assert!(
                !links
                    .keys()
                    .any(|(from, to)| third.contains(from) || third.contains(to))
            );
        }
    }

    #[test]
    fn partitions_block_expected_directions_between_sites() {
        let topology = Topology::new(3, 2, false);
        let site_a: BTreeSet<String> = ["a".to_owned()].into();
        let link = |from: &str, to: &str| (from.to_owned(), to.to_owned());
        let inbound = Fault::DropInbound.conditions(&topology, &site_a).links;
        assert!(inbound[&link("b1", "a1")].blocked && inbound[&link("client-b", "a2")].blocked);
        assert!(
            !inbound.contains_key(&link("a1", "b1")) && !inbound.contains_key(&link("a1", "a2"))
        );
        let outbound = Fault::DropOutbound.conditions(&topology, &site_a).links;
        assert!(outbound[&link("a1", "b1")].blocked && !outbound.contains_key(&link("b1", "a1")));
        let full_partition = Fault::FullPartition
            .conditions(&topology, &BTreeSet::new())
            .links;
        assert_eq!(full_partition.len(), 6 * 9);
        assert!(
            !full_partition.contains_key(&link("a1", "a2"))
                && !full_partition.contains_key(&link("client-a", "a2"))
        );
        let combined = merge_conditions([
            Fault::DropInbound.conditions(&topology, &site_a),
            Fault::DropOutbound.conditions(&topology, &site_a),
        ]);
        assert_eq!(combined, Fault::Isolate.conditions(&topology, &site_a));
    }
}
