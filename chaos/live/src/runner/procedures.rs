//! Procedures of several steps on the nodes of the cluster, such as replacing a node or scrubbing its volumes.
//!
//! **Invariants.** A node that has lost its disk returns only after all of its shards have been rebuilt elsewhere, and it
//! returns as a new member.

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
pub(super) const SHOWN_WITHIN: Duration = Duration::from_secs(15);
/// How long a node has to respond to a request.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_millis(1_200);

/// Has nodes started again after something was done to them while they were stopped.
pub(super) fn while_stopped(
    cluster: &mut Supervisor<'_>,
    nodes: &[String],
    done: impl Fn(&mut dyn Driver, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster.driver.kill(nodes)?;
    let done = nodes.iter().try_for_each(|name| done(cluster.driver, name));
    cluster.driver.start(nodes)?;
    done
}

/// Kills a node, erases its disks and fences its volumes.
pub(super) fn destroy_node(cluster: &mut Supervisor<'_>, active: &mut ActiveFault) -> anyhow::Result<()> {
    let name = active.nodes.first().context("the fault has no target node")?.clone();
    let id = cluster.observer.member(&name)?;
    active.old = Some(id);
    cluster.driver.kill(&active.nodes)?;
    cluster.driver.wipe(&name)?;
    fence_volumes(cluster, id)
}

/// The operator's word that a node's volumes never come back, so that they are rebuilt at once.
fn fence_volumes(cluster: &mut Supervisor<'_>, node: NodeId) -> anyhow::Result<()> {
    for volume in cluster.observer.volumes_of(node)? {
        cluster
            .observer
            .order(&Command::SetVolumeState { volume, state: VolumeState::Fenced }, cluster.limits.served)?;
    }
    Ok(())
}

/// Corrupts the volumes of the nodes while they are stopped, and returns a description of the damage.
pub(super) fn corrupt_volumes(
    cluster: &mut Supervisor<'_>,
    active: &ActiveFault,
    seed: u64,
    places: usize,
) -> anyhow::Result<String> {
    cluster.driver.kill(&active.nodes)?;
    let mut details = Vec::new();
    for (name, number) in active.nodes.iter().zip(0..) {
        details.push(format!("{name}: {}", cluster.driver.damage(name, seed.wrapping_add(number), places)?));
    }
    cluster.driver.start(&active.nodes)?;
    Ok(details.join("; "))
}

/// Has nodes verify all they hold, and waits for it.
pub(super) fn scrub(cluster: &mut Supervisor<'_>, nodes: &[String]) -> anyhow::Result<()> {
    for name in nodes {
        let (observer, name) = (cluster.observer.clone(), name.clone());
        let within = Duration::from_secs(2);
        cluster.until(cluster.limits.whole, &format!("node {name} to start a scrub"), || {
            observer.ask(&name, Request::ScrubNow(None), within).err().map(|error| error.to_string())
        })?;
    }
    for name in nodes {
        let (observer, name) = (cluster.observer.clone(), name.clone());
        cluster.until(cluster.limits.healed, &format!("node {name} to finish its scrub"), || {
            match observer.ask(&name, Request::Status, Duration::from_secs(2)) {
                Ok(Reply::Status(status)) => {
                    let hurried = status.volumes.iter().any(|volume| volume.scrub.hurried);
                    hurried.then(|| "the scrub is still running".to_owned())
                }
                Ok(_) => Some("the node sent an unexpected response".to_owned()),
                Err(error) => Some(error.to_string()),
            }
        })?;
    }
    Ok(())
}

/// Retires the former life of a node, once nothing is left on it.
pub(super) fn remove_old_member(cluster: &mut Supervisor<'_>, active: &ActiveFault) -> anyhow::Result<()> {
    let id = active.old.context("the ID of the replaced node is unknown")?;
    let observer = cluster.observer.clone();
    cluster.until(cluster.limits.healed, "the drained node to be removed", || {
        let order = Command::SetNodeState { node: id, state: NodeState::Removed };
        observer.order(&order, Duration::from_secs(10)).err().map(|error| error.to_string())
    })
}

/// A node without its disk comes back empty, once all it held is elsewhere.
pub(super) fn replace_node(cluster: &mut Supervisor<'_>, active: &ActiveFault) -> anyhow::Result<()> {
    let name = active.nodes.first().context("the fault has no target node")?.clone();
    // Done already, unless the fault failed half-way.
    fence_volumes(cluster, active.old.context("the ID of the replaced node is unknown")?)?;
    cluster.healed(cluster.limits.healed)?;
    if active.fault != Fault::Wipe {
        cluster.driver.kill(&active.nodes)?;
        cluster.driver.wipe(&name)?;
    }
    remove_old_member(cluster, active)?;
    cluster.driver.start(&active.nodes)?;
    let (observer, old) = (cluster.observer.clone(), active.old);
    cluster.until(cluster.limits.whole, &format!("node {name} to rejoin the cluster"), || {
        match observer.member(&name) {
            Ok(id) if Some(id) != old => None,
            Ok(_) => Some("the node still has its previous ID".to_owned()),
            Err(error) => Some(error.to_string()),
        }
    })
}

/// Waits until a volume of a node is, by its own word, in such a state; all of them are looked at.
pub(super) fn wait_for_volumes(
    cluster: &mut Supervisor<'_>,
    node: &str,
    what: &str,
    wanted: impl Fn(VolumeState) -> bool,
) -> anyhow::Result<()> {
    let observer = cluster.observer.clone();
    cluster.until(SHOWN_WITHIN, &format!("node {node} to {what}"), || {
        match observer.ask(node, Request::Status, ANSWER_WITHIN) {
            Ok(Reply::Status(status))
                if !status.volumes.is_empty() && status.volumes.iter().all(|one| wanted(one.state)) =>
            {
                None
            }
            Ok(Reply::Status(status)) => {
                let told = status.volumes.iter().map(|volume| format!("{:?} {}", volume.state, volume.reason));
                Some(told.collect::<Vec<_>>().join(", "))
            }
            Ok(_) => Some("the node sent an unexpected response".to_owned()),
            Err(error) => Some(error.to_string()),
        }
    })
}

/// Waits until all volumes of nodes are in service: what befell the machine was not the death of a disk.
pub(super) fn wait_for_volumes_up(cluster: &mut Supervisor<'_>, nodes: &[String]) -> anyhow::Result<()> {
    nodes.iter().try_for_each(|name| {
        wait_for_volumes(cluster, name, "report that all its volumes are up", |state| state == VolumeState::Up)
    })
}

/// Waits until the cluster has given up all volumes of a node, by itself.
pub(super) fn wait_for_fencing(cluster: &mut Supervisor<'_>, active: &ActiveFault) -> anyhow::Result<()> {
    let (id, observer) = (active.old.context("the ID of the replaced node is unknown")?, cluster.observer.clone());
    cluster.until(cluster.limits.whole, "the volume with the failed fsync to be fenced", || {
        match observer.volumes_of(id) {
            Ok(left) => (!left.is_empty()).then(|| format!("{} volumes are still in service", left.len())),
            Err(error) => Some(error.to_string()),
        }
    })
}

/// Waits until nodes have applied the log up to here.
pub(super) fn wait_for_log_index(
    cluster: &mut Supervisor<'_>,
    nodes: &[String],
    target: LogIndex,
) -> anyhow::Result<()> {
    let (from, observer) = (cluster.observer.now_ms(), cluster.observer.clone());
    for name in nodes {
        cluster.until(cluster.limits.whole, &format!("node {name} to catch up with the Raft log"), || {
            let applied = observer.since(from).last().and_then(|look| Some(look.applied.get(name)?.0));
            (applied < Some(target))
                .then(|| format!("the node has applied {} of {target} entries", applied.unwrap_or_default()))
        })?;
    }
    Ok(())
}

/// Waits until the cluster knows nodes by the addresses that they have now.
pub(super) fn wait_for_new_addresses(cluster: &mut Supervisor<'_>, nodes: &[String]) -> anyhow::Result<()> {
    let (observer, addresses) = (cluster.observer.clone(), cluster.driver.addresses());
    for name in nodes {
        cluster.until(cluster.limits.whole, &format!("the cluster to learn the new address of node {name}"), || {
            let layout = observer.layout().map_err(|error| error.to_string());
            let layout = match layout {
                Ok(layout) => layout,
                Err(why) => return Some(why),
            };
            let known = layout.nodes.values().find(|node| node.name.as_str() == name && node.state == NodeState::Up);
            let address = known.map(|node| node.address.clone());
            (address.as_ref() != addresses.get(name))
                .then(|| format!("the registered address is {}", address.as_deref().unwrap_or("unknown")))
        })?;
    }
    Ok(())
}
