//! The [`Driver`] trait, which controls the nodes of a local or a Kubernetes cluster and injects
//! faults into them.
//!
//! # Invariants
//!
//! An operation that a driver does not implement changes nothing, and fails with an error that
//! names the missing capability.

pub mod kubectl;
pub mod local;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use anyhow::bail;
pub use pacsvault_runtime::inject::FaultSettings;
use pacsvault_testkit::checks::ExpectedContents;

use crate::{
    net::{Conditions, Traffic},
    record::NodeInfo,
};

/// A group of operations that a driver may support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    /// Kill and restart nodes.
    Kill,
    /// Pause and resume nodes.
    Pause,
    /// Block links in both directions.
    Partition,
    /// Add latency or packet loss to links, or block them in one direction.
    LinkFaults,
    /// Erase all data of a node.
    Wipe,
    /// Corrupt bytes in a node's volume.
    Corrupt,
    /// Fill a node's disk.
    FillDisk,
    /// Step a node's clock, delay its disk operations, or fail an fsync.
    Inject,
    /// Add and remove nodes.
    Membership,
    /// Upgrade nodes from the previous release to the current one.
    Upgrade,
    /// Inspect the volumes of stopped nodes.
    InspectVolumes,
    /// Exhaust a node's file descriptors, detach its disk, or roll it back to a snapshot.
    HostFaults,
    /// Change the address of a node.
    ChangeAddress,
    /// Stall clients that read through a node.
    SlowReaders,
}

impl Capability {
    pub const ALL: [Self; 14] = [
        Self::Kill,
        Self::Pause,
        Self::Partition,
        Self::LinkFaults,
        Self::Wipe,
        Self::Corrupt,
        Self::FillDisk,
        Self::Inject,
        Self::Membership,
        Self::Upgrade,
        Self::InspectVolumes,
        Self::HostFaults,
        Self::ChangeAddress,
        Self::SlowReaders,
    ];
}

impl fmt::Display for Capability {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Kill => "kill nodes",
            Self::Pause => "pause nodes",
            Self::Partition => "partition the network",
            Self::LinkFaults => "slow down or block individual links",
            Self::Wipe => "wipe nodes",
            Self::Corrupt => "corrupt volumes",
            Self::FillDisk => "fill disks",
            Self::Inject => "inject clock and disk faults",
            Self::Membership => "add nodes",
            Self::Upgrade => "upgrade nodes",
            Self::InspectVolumes => "inspect the volumes of stopped nodes",
            Self::HostFaults => "modify a node's file descriptor limit and directories",
            Self::ChangeAddress => "change node addresses (requires --network direct)",
            Self::SlowReaders => "stall readers",
        })
    }
}

/// How a driver kills nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KillMode {
    /// SIGKILL, so the node cannot finish any work.
    Immediate,
    /// SIGTERM, followed by SIGKILL after one second. Reports call this fault a stop.
    GracePeriod,
}

/// Controls the nodes of a cluster and injects faults into them.
///
/// # Errors
/// A method fails if the driver lacks the required capability, or if the underlying process, file
/// or `kubectl` operation fails.
pub trait Driver: Send {
    /// Returns all nodes, including stopped ones.
    fn nodes(&self) -> Vec<NodeInfo>;

    fn capabilities(&self) -> BTreeSet<Capability>;

    /// Kills `nodes` as described by [`Driver::kill_mode`].
    fn kill(&mut self, nodes: &[String]) -> anyhow::Result<()>;

    fn kill_mode(&self) -> KillMode {
        KillMode::Immediate
    }

    /// Restarts nodes that were killed.
    fn start(&mut self, nodes: &[String]) -> anyhow::Result<()>;

    /// Pauses nodes with SIGSTOP.
    fn pause(&mut self, _nodes: &[String]) -> anyhow::Result<()> {
        unsupported(Capability::Pause)
    }

    /// Resumes paused nodes with SIGCONT.
    fn resume(&mut self, _nodes: &[String]) -> anyhow::Result<()> {
        unsupported(Capability::Pause)
    }

    /// Replaces the current network conditions.
    fn set_network_conditions(&mut self, _conditions: &Conditions) -> anyhow::Result<()> {
        unsupported(Capability::Partition)
    }

    /// Erases all data of a killed node. The node keeps its name.
    fn wipe(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::Wipe)
    }

    /// Corrupts the volume of a stopped node in the given number of locations, which the seed
    /// determines. Returns a description of the damage.
    fn corrupt(&mut self, _node: &str, _seed: u64, _locations: usize) -> anyhow::Result<String> {
        unsupported(Capability::Corrupt)
    }

    /// Allocates all free space on a node's disk.
    fn fill_disk(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::FillDisk)
    }

    /// Frees the space that [`Driver::fill_disk`] allocated.
    fn free_disk_space(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::FillDisk)
    }

    /// Lowers a running node's open file limit to the number of files that it has open, or restores
    /// the previous limit.
    fn set_fds_exhausted(&mut self, _node: &str, _exhausted: bool) -> anyhow::Result<()> {
        unsupported(Capability::HostFaults)
    }

    /// Replaces the volume directory of a running node with an empty directory.
    fn detach_disk(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::HostFaults)
    }

    /// Restores the directory that [`Driver::detach_disk`] replaced.
    ///
    /// # Errors
    /// Also fails if the node wrote to the empty directory.
    fn reattach_disk(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::HostFaults)
    }

    /// Copies the Raft log and the catalog of a stopped node.
    fn snapshot_metadata(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::HostFaults)
    }

    /// Replaces the Raft log and the catalog of a stopped node with the copy from
    /// [`Driver::snapshot_metadata`].
    fn roll_back_metadata(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::HostFaults)
    }

    /// Assigns a new address to a stopped node.
    fn change_address(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::ChangeAddress)
    }

    /// Writes the fault injection settings of a node.
    fn set_fault_settings(&mut self, _node: &str, _settings: &FaultSettings) -> anyhow::Result<()> {
        unsupported(Capability::Inject)
    }

    /// Returns whether a running node has acknowledged these fault injection settings.
    fn has_applied_fault_settings(
        &self,
        _node: &str,
        _settings: &FaultSettings,
    ) -> anyhow::Result<bool> {
        unsupported(Capability::Inject)
    }

    /// Returns the traffic that each link has delivered so far, or `None` if the network has no
    /// counters.
    fn traffic(&self) -> Option<Traffic> {
        None
    }

    /// Adds a node to a site, starts it, and returns its name.
    fn add_node(&mut self, _site: &str) -> anyhow::Result<String> {
        unsupported(Capability::Membership)
    }

    /// Returns whether another node can be added to a site.
    fn can_add_node(&self, _site: &str) -> bool {
        self.capabilities().contains(&Capability::Membership)
    }

    /// Stops and discards a node that has been removed from the cluster.
    fn remove_node(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::Membership)
    }

    /// Stops a node and restarts it on the current release.
    fn upgrade(&mut self, _node: &str) -> anyhow::Result<()> {
        unsupported(Capability::Upgrade)
    }

    /// Returns the nodes that still run the previous release.
    fn outdated_nodes(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the node addresses that bypass the emulated network, by node name. If the result is
    /// empty, the caller uses the addresses from the layout.
    fn addresses(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    /// Stops all nodes, reads their volumes, and verifies that the given writes meet their
    /// durability target. Returns a summary.
    ///
    /// # Errors
    /// Also fails if a write does not meet its durability target.
    fn verify_shards(&mut self, _acknowledged: &ExpectedContents) -> anyhow::Result<String> {
        unsupported(Capability::InspectVolumes)
    }

    /// Returns the panics that nodes have logged, including those that did not end the process.
    /// Returns `None` if the driver cannot determine them.
    fn panics(&self) -> anyhow::Result<Option<Vec<String>>> {
        Ok(None)
    }

    /// Returns the name and the exit cause of each node that exited unexpectedly or failed to shut
    /// down cleanly since the last call. Returns `None` if the driver cannot determine them.
    fn take_unexpected_exits(&mut self) -> anyhow::Result<Option<Vec<(String, String)>>> {
        Ok(None)
    }

    /// Refreshes any cached state, so that [`Driver::take_unexpected_exits`] includes all exits
    /// until now.
    fn refresh_status(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}

fn unsupported<T>(capability: Capability) -> anyhow::Result<T> {
    bail!("cannot {capability} in this environment")
}
