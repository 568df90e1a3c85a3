//! Arguments of `pacsvault node` and `pacsvault node volume`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::ids::VolumeId;

use crate::{
    examples::examples,
    requests::{Drain, Target},
    values::parse_bounded_duration,
};

#[derive(Debug, Subcommand)]
pub enum Node {
    /// Move all data off a node
    ///
    /// The command first shows whether the drain is safe, how much data will move and how long that
    /// will take. It is rejected (PV-TARGET-UNACHIEVABLE) if the remaining nodes cannot meet a
    /// profile's durability target. Redundancy is not reduced during the drain, because each shard
    /// is deleted only after its new copy is durable.
    ///
    /// Afterward, run `pacsvault node remove`, or `pacsvault node undrain` to use the node again.
    #[command(after_help = examples(&[
        ("Show the plan", "pacsvault node drain east-1 --dry-run"),
        ("Drain a node and wait until it is empty", "pacsvault node drain east-1 --yes --wait"),
    ]))]
    Drain {
        /// Name or ID of the node
        node: String,
        #[command(flatten)]
        options: DrainOptions,
    },
    /// Cancel a drain and store data on the node again
    #[command(after_help = examples(&[("Return a node to service", "pacsvault node undrain east-1")]))]
    Undrain {
        /// Name or ID of the node
        node: String,
    },
    /// Permanently remove a drained or lost node
    ///
    /// A node that still stores shards cannot be removed. Drain it first or, if
    /// it has been destroyed, use `--lost`. Removal cannot be undone, and the node's ID is never
    /// reused.
    ///
    /// Without `--force`, the removal is rejected (PV-TARGET-UNACHIEVABLE) if the node is the last
    /// one in its site, if a profile needs it, or if a majority of the voters would be in one site.
    #[command(after_help = examples(&[
        ("Decommission a working node", "pacsvault node drain east-1 --yes --wait\npacsvault node remove east-1 --yes"),
        (
            "Rebuild the data of a destroyed node, and then remove the node",
            "pacsvault node remove east-1 --lost --yes --wait",
        ),
    ]))]
    Remove(Remove),
    /// Check whether a node can be stopped safely
    ///
    /// A node can be stopped if all data remains readable, a quorum of voters remains, and writes
    /// continue with every profile in use. The check takes into account the nodes, volumes and
    /// links that are already unavailable. The cluster gives this permission to one node at a time,
    /// and denies it to other nodes until that node is back.
    ///
    /// If stopping is unsafe, the exit code is 1 and the message gives the reason. The error is
    /// PV-UNSAFE-TO-STOP if waiting can help, and PV-WRITE-OUTAGE otherwise. The check is advisory:
    /// it does not prevent you from stopping the node.
    #[command(after_help = examples(&[
        (
            "Restart a node as soon as that is safe",
            "pacsvault node ok-to-stop east-1 --timeout 5m &&\n  systemctl restart pacsvault-node",
        ),
    ]))]
    OkToStop {
        /// Name or ID of the node
        node: String,
        /// Keep checking for up to this long, from 100ms to 24h [default: check once]
        #[arg(long, value_name = "DURATION", value_parser = parse_bounded_duration)]
        timeout: Option<Duration>,
        /// Accept that writes are rejected while the node is down. The other checks still apply
        #[arg(long)]
        allow_write_outage: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum Volume {
    /// Move all data off a volume
    ///
    /// The checks and guarantees are the same as for `pacsvault node drain`. When the volume is
    /// empty, fence it and remove it from the node's configuration.
    #[command(after_help = examples(&[
        ("Show the plan", "pacsvault node volume drain 13fd2e24 --dry-run"),
        ("Drain a volume and wait until it is empty", "pacsvault node volume drain 13fd2e24 --yes --wait"),
    ]))]
    Drain {
        /// Volume ID, or a unique prefix of at least four digits
        volume: String,
        #[command(flatten)]
        options: DrainOptions,
    },
    /// Cancel a drain and store data on the volume again
    #[command(after_help = examples(&[("Return a volume to service", "pacsvault node volume undrain 13fd2e24")]))]
    Undrain {
        /// Volume ID, or a unique prefix of at least four digits
        volume: String,
    },
    /// Take a volume out of service
    ///
    /// The volume's shards immediately stop counting toward redundancy and are rebuilt on other
    /// volumes. Repair can still read from the disk, so leave it in place until `pacsvault storage repair
    /// status` shows no pending work.
    #[command(after_help = examples(&[
        ("Print the full volume IDs", "pacsvault status --json | jq -r '.health.volumes[] | [.id, .node] | @tsv'"),
        ("Fence a volume", "pacsvault node volume fence 13fd2e242d1787ba5a623992e1784da1 --yes"),
    ]))]
    Fence {
        /// Full volume ID
        volume: VolumeId,
        /// Confirm the operation
        #[arg(long, required = true)]
        yes: bool,
        /// Fence a working volume even if stored data or a profile depends on it
        #[arg(long)]
        force: bool,
    },
    /// Return a fenced volume to service
    ///
    /// Use this command only if the disk is intact. The volume counts toward redundancy again after
    /// its node has verified it.
    #[command(after_help = examples(&[
        ("Unfence a volume", "pacsvault node volume unfence 13fd2e242d1787ba5a623992e1784da1"),
    ]))]
    Unfence {
        /// Full volume ID
        volume: VolumeId,
    },
}

#[derive(Debug, Args)]
pub struct DrainOptions {
    /// Show the plan without starting the drain
    #[arg(long, conflicts_with_all = ["yes", "wait"])]
    dry_run: bool,
    /// Confirm the drain
    #[arg(long)]
    yes: bool,
    /// Wait until all data has been moved
    #[arg(long)]
    wait: bool,
}

impl DrainOptions {
    pub fn for_target(self, target: Target) -> Drain {
        Drain {
            target,
            dry_run: self.dry_run,
            yes: self.yes,
            wait: self.wait,
        }
    }
}

#[derive(Debug, Args)]
pub struct Remove {
    /// Name or ID of the node
    pub node: String,
    /// Confirm the removal
    #[arg(long)]
    pub yes: bool,
    /// Declare the node permanently lost. Its volumes are fenced, and rebuilding their shards
    /// starts immediately
    #[arg(long)]
    pub lost: bool,
    /// With `--lost`, wait until the shards are rebuilt and then remove the node
    #[arg(long, requires_all = ["lost", "yes"])]
    pub wait: bool,
    /// Remove the node even if the cluster loses a site or cannot meet a durability target
    #[arg(long)]
    pub force: bool,
}
