//! Arguments of `pacsvault tier`.

use std::time::Duration;

use clap::Subcommand;
use pacsvault_model::ids::{ProfileName, Uid};

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Tier {
    /// Show cold tier usage, or the state of studies
    ///
    /// A study is hot, cooling or cold, and can be read in every state. If a study remains in the
    /// cooling state, `pacsvault status` shows the reason.
    #[command(after_help = examples(&[
        ("Show how much data is cold", "pacsvault tier status"),
        ("Show the state of one study", "pacsvault tier status 1.2.840.1"),
        ("List all studies that are not hot", "pacsvault tier status --list"),
    ]))]
    Status {
        /// Study Instance UIDs
        #[arg(value_name = "UID")]
        studies: Vec<Uid>,
        /// List all studies of the tenant that are not hot
        #[arg(long, conflicts_with = "studies")]
        list: bool,
    },
    /// Move unused studies to the cold tier automatically
    ///
    /// A study moves when it has not been read or written for the given time. Searches and backups
    /// do not count as reads. For help with choosing a profile, see docs/operations/cold-tier.md.
    #[command(after_help = examples(&[
        ("Use the default profile after 180 days", "pacsvault tier enable --after 180d --yes"),
        (
            "Use a dedicated profile for cold studies",
            "pacsvault profile set 'archive=6+3:1 site'\npacsvault tier enable --after 180d --profile archive --yes",
        ),
    ]))]
    Enable {
        /// Time since the last read or write, such as 180d
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        after: Duration,
        /// Profile for cold studies, used only where it has less overhead than their current
        /// profile [default: the cluster's default profile]
        #[arg(long, value_name = "PROFILE")]
        profile: Option<ProfileName>,
        /// Apply the change. Without this flag, the command only shows it
        #[arg(long)]
        yes: bool,
    },
    /// Stop moving studies to the cold tier automatically
    ///
    /// Studies that are already cold stay cold. To give one of them another profile, use
    /// `pacsvault study set-profile`.
    #[command(after_help = examples(&[
        ("Disable automatic tiering", "pacsvault tier disable"),
    ]))]
    Disable,
    /// Move studies to the cold tier now
    #[command(after_help = examples(&[
        ("Move a study and wait for the result", "pacsvault tier freeze 1.2.840.1 --wait"),
    ]))]
    Freeze {
        /// Study Instance UIDs
        #[arg(required = true, value_name = "UID")]
        studies: Vec<Uid>,
        /// Wait until the studies are cold
        #[arg(long)]
        wait: bool,
    },
}
