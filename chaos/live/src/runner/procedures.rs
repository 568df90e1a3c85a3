//! Multi-step procedures on the nodes of the cluster, such as replacing a node or scrubbing its
//! volumes.
//!
//! # Invariants
//!
//! A node that has lost its disk returns only after all of its shards have been rebuilt elsewhere,
//! and it returns as a new member.

use std::time::Duration;

use anyhow::Context;
use pacsvault_model::{
    catalog::Command,
    ids::{LogIndex, NodeId},
    layout::{NodeState, VolumeState},
};
use pacsvault_ports::peer::{Reply, Request};
use pacsvault_testkit::Operator;

use super::{active::ActiveFault, supervisor::Supervisor};
use crate::{driver::Driver, scenario::plan::Fault};

/// How long an effect may take to become visible.
pub(super) const EFFECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node has to respond to a request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_200);

/// Kills `nodes`, applies `action` to each, and restarts them even if the action fails.
pub(super) fn while_stopped(
    supervisor: &mut Supervisor<'_>,
    nodes: &[String],
    action: impl Fn(&mut dyn Driver, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    supervisor.driver.kill(nodes)?;
    let result = nodes
        .iter()
        .try_for_each(|name| action(supervisor.driver, name));
    supervisor.driver.start(nodes)?;
    result
}

/// Kills a node, erases its disks and fences its volumes.
pub(super) fn destroy_node(
    supervisor: &mut Supervisor<'_>,
    active: &mut ActiveFault,
) -> anyhow::Result<()> {
    let name = active
        .nodes
        .first()
        .context("the fault has no target node")?
        .clone();
    let node_id = supervisor.observer.member_id(&name)?;
    active.old_node_id = Some(node_id);
    supervisor.driver.kill(&active.nodes)?;
    supervisor.driver.wipe(&name)?;
    fence_volumes(supervisor, node_id)
}

/// Fences all volumes of a node as an operator would, so that their shards are rebuilt immediately.
fn fence_volumes(supervisor: &mut Supervisor<'_>, node: NodeId) -> anyhow::Result<()> {
    for volume in supervisor.observer.unfenced_volumes(node)? {
        supervisor.observer.propose(
            &Command::ForceFenceVolume { volume },
            supervisor.limits.max_service_gap,
        )?;
    }
    Ok(())
}

/// Corrupts the volumes of the nodes while they are stopped, and returns a description of the
/// damage.
pub(super) fn corrupt_volumes(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFault,
    seed: u64,
    locations: usize,
) -> anyhow::Result<String> {
    supervisor.driver.kill(&active.nodes)?;
    let mut details = Vec::new();
    for (name, number) in active.nodes.iter().zip(0..) {
        details.push(format!(
            "{name}: {}",
            supervisor
                .driver
                .corrupt(name, seed.wrapping_add(number), locations)?
        ));
    }
    supervisor.driver.start(&active.nodes)?;
    Ok(details.join("; "))
}

/// Starts a scrub on each node, and waits until all scrubs have finished.
pub(super) fn scrub(supervisor: &mut Supervisor<'_>, nodes: &[String]) -> anyhow::Result<()> {
    for name in nodes {
        let observer = supervisor.observer.clone();
        let name = name.clone();
        let timeout = Duration::from_secs(2);
        supervisor.wait_until(
            supervisor.limits.nodes_up_timeout,
            &format!("node {name} to start a scrub"),
            || {
                observer
                    .call_node(&name, Request::StartScrub(None), timeout)
                    .err()
                    .map(|error| error.to_string())
            },
        )?;
    }
    for name in nodes {
        let observer = supervisor.observer.clone();
        let name = name.clone();
        supervisor.wait_until(
            supervisor.limits.redundancy_timeout,
            &format!("node {name} to finish its scrub"),
            || match observer.call_node(&name, Request::Status, Duration::from_secs(2)) {
                Ok(Reply::Status(status)) => {
                    let running = status.volumes.iter().any(|volume| volume.scrub.manual);
                    running.then(|| "the scrub is still running".to_owned())
                }
                Ok(_) => Some("the node sent an unexpected response".to_owned()),
                Err(error) => Some(error.to_string()),
            },
        )?;
    }
    Ok(())
}

/// Removes the node's old ID from the cluster. The command is retried until the node has no shards
/// left.
pub(super) fn remove_old_member(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFault,
) -> anyhow::Result<()> {
    let node_id = active
        .old_node_id
        .context("the ID of the replaced node is unknown")?;
    let observer = supervisor.observer.clone();
    supervisor.wait_until(
        supervisor.limits.redundancy_timeout,
        "the drained node to be removed",
        || {
            let command = Command::SetNodeState {
                node: node_id,
                state: NodeState::Removed,
            };
            observer
                .propose(&command, Duration::from_secs(10))
                .err()
                .map(|error| error.to_string())
        },
    )
}

/// Waits until the shards of a node that lost its disk have been rebuilt, and then restarts the
/// node as a new, empty member.
pub(super) fn replace_node(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFault,
) -> anyhow::Result<()> {
    let name = active
        .nodes
        .first()
        .context("the fault has no target node")?
        .clone();
    // The volumes are already fenced, unless the injection failed halfway.
    fence_volumes(
        supervisor,
        active
            .old_node_id
            .context("the ID of the replaced node is unknown")?,
    )?;
    supervisor.wait_for_full_redundancy(supervisor.limits.redundancy_timeout)?;
    if active.fault != Fault::Wipe {
        supervisor.driver.kill(&active.nodes)?;
        supervisor.driver.wipe(&name)?;
    }
    remove_old_member(supervisor, active)?;
    supervisor.driver.start(&active.nodes)?;
    let observer = supervisor.observer.clone();
    let old_id = active.old_node_id;
    supervisor.wait_until(
        supervisor.limits.nodes_up_timeout,
        &format!("node {name} to rejoin the cluster"),
        || match observer.member_id(&name) {
            Ok(node_id) if Some(node_id) != old_id => None,
            Ok(_) => Some("the node still has its previous ID".to_owned()),
            Err(error) => Some(error.to_string()),
        },
    )
}

/// Waits until a node reports at least one volume, and the state of every volume satisfies
/// `is_expected`.
pub(super) fn wait_for_volumes(
    supervisor: &mut Supervisor<'_>,
    node: &str,
    description: &str,
    is_expected: impl Fn(VolumeState) -> bool,
) -> anyhow::Result<()> {
    let observer = supervisor.observer.clone();
    supervisor.wait_until(
        EFFECT_TIMEOUT,
        &format!("node {node} to {description}"),
        || match observer.call_node(node, Request::Status, REQUEST_TIMEOUT) {
            Ok(Reply::Status(status))
                if !status.volumes.is_empty()
                    && status
                        .volumes
                        .iter()
                        .all(|volume| is_expected(volume.state)) =>
            {
                None
            }
            Ok(Reply::Status(status)) => {
                let states = status
                    .volumes
                    .iter()
                    .map(|volume| format!("{:?} {}", volume.state, volume.reason));
                Some(states.collect::<Vec<_>>().join(", "))
            }
            Ok(_) => Some("the node sent an unexpected response".to_owned()),
            Err(error) => Some(error.to_string()),
        },
    )
}

/// Waits until all volumes of `nodes` are up. This checks that a node does not treat a temporary
/// host fault, such as exhausted file descriptors, as a disk failure.
pub(super) fn wait_for_volumes_up(
    supervisor: &mut Supervisor<'_>,
    nodes: &[String],
) -> anyhow::Result<()> {
    nodes.iter().try_for_each(|name| {
        wait_for_volumes(
            supervisor,
            name,
            "report that all its volumes are up",
            |state| state == VolumeState::Up,
        )
    })
}

/// Waits until the cluster has automatically fenced all volumes of the fault's node.
pub(super) fn wait_for_fencing(
    supervisor: &mut Supervisor<'_>,
    active: &ActiveFault,
) -> anyhow::Result<()> {
    let node_id = active
        .old_node_id
        .context("the ID of the replaced node is unknown")?;
    let observer = supervisor.observer.clone();
    supervisor.wait_until(
        supervisor.limits.nodes_up_timeout,
        "the volume with the failed fsync to be fenced",
        || match observer.unfenced_volumes(node_id) {
            Ok(remaining) => (!remaining.is_empty())
                .then(|| format!("{} volumes are still in service", remaining.len())),
            Err(error) => Some(error.to_string()),
        },
    )
}

/// Waits until `nodes` have applied the Raft log up to `target`.
pub(super) fn wait_for_log_index(
    supervisor: &mut Supervisor<'_>,
    nodes: &[String],
    target: LogIndex,
) -> anyhow::Result<()> {
    let from_ms = supervisor.observer.now_ms();
    let observer = supervisor.observer.clone();
    for name in nodes {
        supervisor.wait_until(
            supervisor.limits.nodes_up_timeout,
            &format!("node {name} to catch up with the Raft log"),
            || {
                let applied = observer
                    .since(from_ms)
                    .last()
                    .and_then(|observation| Some(observation.applied.get(name)?.0));
                (applied < Some(target)).then(|| {
                    format!(
                        "the node has applied {} of {target} entries",
                        applied.unwrap_or_default()
                    )
                })
            },
        )?;
    }
    Ok(())
}

/// Waits until the layout contains the current addresses of `nodes`.
pub(super) fn wait_for_new_addresses(
    supervisor: &mut Supervisor<'_>,
    nodes: &[String],
) -> anyhow::Result<()> {
    let observer = supervisor.observer.clone();
    let addresses = supervisor.driver.addresses();
    for name in nodes {
        supervisor.wait_until(
            supervisor.limits.nodes_up_timeout,
            &format!("the cluster to learn the new address of node {name}"),
            || {
                let layout = observer.layout().map_err(|error| error.to_string());
                let layout = match layout {
                    Ok(layout) => layout,
                    Err(reason) => return Some(reason),
                };
                let member = layout
                    .nodes
                    .values()
                    .find(|node| node.name.as_str() == name && node.state == NodeState::Up);
                let address = member.map(|node| node.address.clone());
                (address.as_ref() != addresses.get(name)).then(|| {
                    format!(
                        "the registered address is {}",
                        address.as_deref().unwrap_or("unknown")
                    )
                })
            },
        )?;
    }
    Ok(())
}
