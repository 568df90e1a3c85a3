//! Arguments of `pacsvault storage tier`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::{
    ids::{ProfileName, StudyLabel, Uid},
    policy::cold_rules::DEFAULT_RULE,
};

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Tier {
    /// Show the cold tier rules and usage, or the state of studies
    ///
    /// A study is hot, cooling or cold, and can be read in every state. If a study remains in the
    /// cooling state, `pacsvault status` shows the reason.
    #[command(after_help = examples(&[
        ("Show how much data is cold", "pacsvault storage tier status"),
        ("Show the state of one study", "pacsvault storage tier status 1.2.840.1"),
        ("List all studies that are not hot", "pacsvault storage tier status --list"),
    ]))]
    Status {
        /// Study Instance UIDs
        #[arg(value_name = "UID")]
        studies: Vec<Uid>,
        /// List all studies of the tenant that are not hot
        #[arg(long, conflicts_with = "studies")]
        list: bool,
    },
    /// Add or replace a rule that moves studies to the cold tier automatically
    ///
    /// A study moves when it meets all conditions of at least one rule. Searches and backups do not
    /// count as reads. For help with choosing a profile, see docs/operations/cold-tier.md.
    #[command(after_help = examples(&[
        ("Use the default profile after 180 days", "pacsvault storage tier enable --after 180d --yes"),
        (
            "Use a dedicated profile for cold studies",
            "pacsvault storage profile set 'archive=6+3:1 site'\npacsvault storage tier enable --after 180d --profile archive --yes",
        ),
        (
            "Also move CT and MR studies that are two years old and unused for 30 days",
            "pacsvault storage tier enable --rule old-scans --older-than 730d --after 30d --modality CT,MR --yes",
        ),
    ]))]
    Enable {
        /// Name of the rule. An existing rule with this name is replaced
        #[arg(long, value_name = "NAME", default_value = DEFAULT_RULE)]
        rule: String,
        #[command(flatten)]
        conditions: ColdConditions,
        /// Profile for the cold studies of all rules, used only where it moves data from disks to
        /// object storage, or has less overhead on the same media [default: unchanged if the tenant
        /// has other rules, otherwise the cluster's default profile]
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
        ("Disable automatic tiering", "pacsvault storage tier disable"),
        ("Remove one rule", "pacsvault storage tier disable --rule old-scans"),
    ]))]
    Disable {
        /// Remove only this rule [default: all rules]
        #[arg(long, value_name = "NAME")]
        rule: Option<String>,
    },
    /// Move studies to the cold tier now
    #[command(after_help = examples(&[
        ("Move a study and wait for the result", "pacsvault storage tier freeze 1.2.840.1 --wait"),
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

// The conditions of a cold tier rule. A doc comment would replace the help text of the command.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct ColdConditions {
    /// Minimum time since the last read or write, such as 180d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub after: Option<Duration>,
    /// Minimum time since the Study Date, such as 730d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub older_than: Option<Duration>,
    /// Require a series with one of these modalities, such as CT,MR
    #[arg(long = "modality", value_name = "MODALITY", value_delimiter = ',')]
    pub modalities: Vec<String>,
    /// Require one of these study labels
    #[arg(long = "label", value_name = "LABEL", value_delimiter = ',')]
    pub labels: Vec<StudyLabel>,
}
