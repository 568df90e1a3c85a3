//! Arguments of the cold tier.

use std::time::Duration;

use clap::Subcommand;
use pacsvault_model::ids::{ProfileName, Uid};

use super::values::parse_period;

/// The cold tier.
#[derive(Debug, Subcommand)]
pub enum Tier {
    /// How much is cold and what that saves; or whether studies are hot, cooling, cold or recalling
    #[command(
        after_help = "Examples:\n  pacsvault tier status\n  pacsvault tier status 1.2.840.1\n  pacsvault tier status --list --json | jq -r 'select(.state == \"cold\") | .study'\n\nA study can be read in every state. Why one does not move on: `pacsvault status`."
    )]
    Status {
        /// Study Instance UIDs
        studies: Vec<Uid>,
        /// All studies of the tenant that are not hot
        #[arg(long, conflicts_with = "studies")]
        list: bool,
    },
    /// Let studies go cold that nobody reads or writes; without --yes, show what that changes
    #[command(
        after_help = "Examples:\n  pacsvault tier set --after 180d --yes                    compress them, in the default profile\n  pacsvault cluster set-profile archive=6+3:\"1 site\"\n  pacsvault tier set --after 180d --profile archive --yes\n\nSearches and backups do not count as reading. Which profile is cheaper where: docs/cold-tier.md."
    )]
    Set {
        /// After so long, such as 180d
        #[arg(long, value_name = "TIME", value_parser = parse_period)]
        after: Duration,
        /// Their profile, where it is cheaper than the one they have [default: the cluster's default profile]
        #[arg(long)]
        profile: Option<ProfileName>,
        /// Yes, put it in force
        #[arg(long)]
        yes: bool,
    },
    /// Let no more studies go cold by themselves. What is cold stays so until it is read or recalled
    #[command(after_help = "Example:\n  pacsvault tier off && pacsvault tier recall --all --yes")]
    Off,
    /// Have studies go cold now
    #[command(after_help = "Example:\n  pacsvault tier freeze 1.2.840.1 --wait")]
    Freeze {
        /// Study Instance UIDs
        #[arg(required = true)]
        studies: Vec<Uid>,
        /// Stay until they are cold
        #[arg(long)]
        wait: bool,
    },
    /// Bring studies back to the profile that they had, uncompressed. Reading one does that, too
    #[command(
        after_help = "Examples:\n  pacsvault tier recall 1.2.840.1 --wait\n  pacsvault tier recall --all      show how much room that takes"
    )]
    Recall {
        /// Study Instance UIDs
        #[arg(required_unless_present = "all")]
        studies: Vec<Uid>,
        /// All studies of the tenant that are cooling or cold
        #[arg(long, conflicts_with = "studies")]
        all: bool,
        /// Yes, all of them
        #[arg(long, conflicts_with = "studies")]
        yes: bool,
        /// Stay until they are hot
        #[arg(long)]
        wait: bool,
    },
}
