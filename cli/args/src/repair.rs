//! Arguments of `pacsvault profile`, `pacsvault repair` and `pacsvault scrub`.

use clap::{Args, Subcommand};

use crate::{examples::examples, values::ProfileArg};

#[derive(Debug, Subcommand)]
pub enum Profile {
    /// List the cluster's profiles
    #[command(after_help = examples(&[("List the profiles", "pacsvault profile list")]))]
    List,
    /// Add a profile, or change a profile for new writes
    ///
    /// The profile is rejected if the cluster's topology cannot meet its durability target. To
    /// apply a profile to a stored study, use `pacsvault study set-profile`.
    #[command(after_help = examples(&[
        (
            "Add a profile that survives the loss of a site, and make it the default",
            "pacsvault profile set 'archive=4+2:1 site' --default",
        ),
    ]))]
    Set {
        /// Profile as NAME=K+M:TARGET, with K data shards, M parity shards and the failures to
        /// survive
        #[arg(value_name = "SPEC")]
        profile: ProfileArg,
        /// Use this profile for writes that do not specify one
        #[arg(long)]
        default: bool,
        /// Accept a profile that rejects writes while one node is down
        #[arg(long)]
        allow_write_outage: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum Repair {
    /// Show repair and rebalancing progress, and quarantined stripes
    #[command(after_help = examples(&[("Show the progress", "pacsvault repair status")]))]
    Status,
    /// Retry the repair of quarantined stripes
    ///
    /// A stripe is quarantined when too few intact shards are reachable to rebuild it. Its repair
    /// is retried automatically when the cluster changes. This command retries it now, for example
    /// after you reconnect a disk.
    #[command(after_help = examples(&[("Retry all quarantined stripes", "pacsvault repair retry")]))]
    Retry,
}

#[derive(Debug, Subcommand)]
pub enum ScrubCommand {
    /// Verify the shards on disk now
    ///
    /// Nodes normally verify every shard in the background within two weeks. This command starts a
    /// pass immediately. Corrupt shards are repaired automatically. With `--wait`, the exit code is
    /// 1 (PV-CORRUPTION-DETECTED) if any were found.
    #[command(after_help = examples(&[
        ("Scrub the whole cluster and wait for the result", "pacsvault scrub start --wait"),
        ("Scrub one node", "pacsvault scrub start --node east-1"),
    ]))]
    Start(Scrub),
    /// Show when the shards of each volume were last verified
    #[command(after_help = examples(&[("Show all volumes", "pacsvault scrub status")]))]
    Status,
}

#[derive(Debug, Args)]
pub struct Scrub {
    /// Scrub only the node with this name or ID. Can be repeated
    #[arg(long = "node", value_name = "NODE", value_delimiter = ',')]
    pub nodes: Vec<String>,
    /// Scrub only the volume with this ID or ID prefix. Can be repeated
    #[arg(long = "volume", value_name = "VOLUME", value_delimiter = ',')]
    pub volumes: Vec<String>,
    /// Wait until the scrub has finished
    #[arg(long)]
    pub wait: bool,
}
