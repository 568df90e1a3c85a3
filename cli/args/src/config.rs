//! Arguments of `pacsvault cluster config`.

use std::path::PathBuf;

use clap::Subcommand;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Config {
    /// Show the cluster configuration
    ///
    /// Without arguments, prints the values that have been set, as a file that `cluster config apply`
    /// accepts.
    #[command(after_help = examples(&[
        ("Save the configuration", "pacsvault cluster config get > cluster.toml"),
        ("Print one value", "pacsvault cluster config get healing.down_after"),
        ("List the settings of one table", "pacsvault cluster config get healing"),
    ]))]
    Get {
        /// Setting or table to show
        #[arg(id = "setting", value_name = "KEY")]
        key: Option<String>,
        /// List every setting, including those with default values
        #[arg(long, conflicts_with = "setting")]
        all: bool,
    },
    /// Change settings on all nodes and gateways
    ///
    /// The values take effect together, or not at all. Separate the items of a list with commas.
    #[command(after_help = examples(&[
        ("Set the home issuer of a tenant", "pacsvault cluster config set tenants.main.issuer NORTH"),
        ("Change two settings", "pacsvault cluster config set healing.down_after=1m healing.repair_after=30m"),
    ]))]
    Set {
        /// Settings and their values. A single one can also be written as `KEY VALUE`
        #[arg(required = true, value_name = "KEY=VALUE")]
        assignments: Vec<String>,
    },
    /// Return settings to their defaults
    #[command(after_help = examples(&[("Remove the limit on repair", "pacsvault cluster config unset healing.repair_rate")]))]
    Unset {
        /// Settings to reset
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Validate a file, and show what applying it would change
    ///
    /// Exits with 0 if there is no difference, with 1 if there is one, and with 2 if the file is
    /// invalid.
    #[command(after_help = examples(&[("Preview a change", "pacsvault cluster config diff cluster.toml")]))]
    Diff {
        /// TOML file
        file: PathBuf,
    },
    /// Apply the settings and the peers in a file
    ///
    /// A setting or a peer is removed only if a file with the same name contained it before.
    /// Everything else is kept, including the peers that were added with `gateway peer add`.
    ///
    /// An outdated file could stop a modality, so removing or changing an existing peer, or a
    /// setting of the gateways or tenants, needs `--yes`.
    #[command(after_help = examples(&[("Apply a file from version control", "pacsvault cluster config apply cluster.toml")]))]
    Apply {
        /// TOML file
        file: PathBuf,
        /// Confirm changes to existing peers and to the settings of gateways and tenants
        #[arg(long)]
        yes: bool,
    },
    /// Show the last 100 changes and who made them
    #[command(after_help = examples(&[("Show the changes", "pacsvault cluster config history")]))]
    History,
}
