//! Arguments of `pacsvault storage cache`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::ids::{SiteName, Uid};

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Cache {
    /// Show the size and the hit rate of each node's cache
    #[command(after_help = examples(&[("Show the caches of all sites", "pacsvault storage cache status")]))]
    Status,
    /// Copy a study to the cache of a site
    ///
    /// The copy continues in the background if the command ends or is interrupted. The study can be
    /// evicted later, like any other.
    #[command(after_help = examples(&[
        ("Cache a study and wait for the copy", "pacsvault storage cache warm 1.2.840.1 --in-site east --wait"),
        ("Check whether a study is cached", "pacsvault storage cache warm 1.2.840.1 --in-site east --check"),
    ]))]
    Warm(Warm),
}

#[derive(Debug, Args)]
pub struct Warm {
    /// Study Instance UID
    #[arg(value_name = "UID")]
    pub study: Uid,
    /// Site that should cache the study
    #[arg(long, value_name = "SITE")]
    pub in_site: SiteName,
    /// Copy nothing, and fail unless the study is completely cached
    #[arg(long)]
    pub check: bool,
    /// Wait until the study is completely cached and synced to disk
    #[arg(long)]
    pub wait: bool,
    /// Longest time to wait with --wait
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "10m")]
    pub timeout: Duration,
}
