//! Arguments of `pacsvault storage profile`, `pacsvault storage repair` and `pacsvault storage scrub`.

use clap::{Args, Subcommand};

use crate::{examples::examples, values::ProfileArg};

#[derive(Debug, Subcommand)]
pub enum Profile {
    /// List the cluster's profiles
    #[command(after_help = examples(&[("List the profiles", "pacsvault storage profile list")]))]
    List,
    /// Add a profile, or change a profile for new writes
    ///
    /// The profile is rejected if the cluster's topology cannot meet its durability target. To
    /// apply a profile to a stored study, use `pacsvault study set-profile`.
    #[command(after_help = examples(&[
        (
            "Add a profile that survives the loss of a site, and make it the default",
            "pacsvault storage profile set 'archive=4+2:1 site' --default",
        ),
        (
            "Add a profile for packs in two sites and a provider bucket",
            "pacsvault storage profile set 'hybrid=2+1:1 site' --media hybrid",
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
        /// Kinds of volume that store the shards. Object storage holds only packs
        #[arg(long, value_enum, default_value = "disks")]
        media: MediaArg,
        /// With `--media object-store`, accept that durability depends on one provider
        #[arg(long)]
        accept_single_provider: bool,
        /// Profile with which the instances of this profile are packed
        #[arg(long, value_name = "NAME")]
        pack_profile: Option<pacsvault_model::ids::ProfileName>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum MediaArg {
    /// Only disks
    Disks,
    /// Disks and object storage
    Hybrid,
    /// Only object storage
    ObjectStore,
}

#[derive(Debug, Subcommand)]
pub enum Repair {
    /// Show repair and rebalancing progress, and quarantined stripes
    #[command(after_help = examples(&[("Show the progress", "pacsvault storage repair status")]))]
    Status,
    /// List the studies that have too few available shards to be read
    ///
    /// The command checks every study of the tenant against the catalog. It reads no shards, so it
    /// causes no egress, and it knows only about damage that has already been detected. A study is
    /// also listed while the nodes that store it are merely down.
    #[command(after_help = examples(&[("List the affected studies", "pacsvault storage repair unreadable")]))]
    Unreadable,
    /// Permanently remove the records of data that cannot be rebuilt
    ///
    /// This is the last resort after the destruction of too many disks. First send again every
    /// instance of which you have a copy, which repairs it. The command then lists the lost versions
    /// of the tenant, up to 20,000 at a time. A second operator must approve their removal, which
    /// overrides legal holds, retention dates and Object Lock. The audit log records each version.
    #[command(after_help = examples(&[
        ("List the lost versions", "pacsvault storage repair declare-lost"),
        ("Request their removal", "pacsvault storage repair declare-lost --yes"),
    ]))]
    DeclareLost {
        /// Create the approval request. Without this flag, the command only lists the data
        #[arg(long)]
        yes: bool,
    },
    /// Retry the repair of quarantined stripes
    ///
    /// A stripe is quarantined when too few intact shards are reachable to rebuild it. Its repair
    /// is retried automatically when the cluster changes. This command retries it now, for example
    /// after you reconnect a disk.
    #[command(after_help = examples(&[("Retry all quarantined stripes", "pacsvault storage repair retry")]))]
    Retry,
    /// Pause repair, drains and rebalancing in the whole cluster
    ///
    /// Running tasks finish. Lost redundancy is not restored until you resume repair, so `pacsvault
    /// health` reports a warning in the meantime.
    #[command(after_help = examples(&[("Pause repair", "pacsvault storage repair pause")]))]
    Pause,
    /// Resume repair, drains and rebalancing
    #[command(after_help = examples(&[("Resume repair", "pacsvault storage repair resume")]))]
    Resume,
}

#[derive(Debug, Subcommand)]
pub enum ScrubCommand {
    /// Verify the shards on disk now
    ///
    /// Nodes normally verify every shard in the background within two weeks. This command starts a
    /// pass immediately. Corrupt shards are repaired automatically. With `--wait`, the exit code is
    /// 1 (PV-SHARD-CORRUPT) if any were found.
    #[command(after_help = examples(&[
        ("Scrub the whole cluster and wait for the result", "pacsvault storage scrub start --wait"),
        ("Scrub one node", "pacsvault storage scrub start --node east-1"),
    ]))]
    Start(Scrub),
    /// Show when the shards of each volume were last verified
    #[command(after_help = examples(&[("Show all volumes", "pacsvault storage scrub status")]))]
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
