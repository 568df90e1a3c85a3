//! Arguments of `pacsvault storage quota`.

use clap::Subcommand;

use crate::{examples::examples, values::parse_size};

#[derive(Debug, Subcommand)]
pub enum Quota {
    /// Report the usage and the limits of each tenant
    ///
    /// The report covers every tenant whose usage you are allowed to see. The stored size includes
    /// earlier versions and the trash. All sizes exclude parity and are taken before compression.
    #[command(after_help = examples(&[
        ("Show the usage of all tenants", "pacsvault storage quota list"),
        ("Export a month for chargeback", "pacsvault storage quota list --month 2026-03 --csv"),
    ]))]
    List {
        /// Also show the average and the peak of the daily samples in this month (UTC)
        #[arg(long, value_name = "YYYY-MM")]
        month: Option<String>,
        /// Print comma-separated values, with sizes in bytes
        #[arg(long)]
        csv: bool,
    },
    /// Limit the stored size of a tenant
    ///
    /// A limit that you omit keeps its value. No data is deleted if the tenant already stores more.
    #[command(after_help = examples(&[
        ("Warn above 40 TiB and reject writes above 50 TiB", "pacsvault storage quota set --soft 40TiB --hard 50TiB --yes"),
        ("Set a limit for another tenant", "pacsvault storage quota set --tenant research --hard 5TiB --yes"),
    ]))]
    Set {
        /// Stored size above which the cluster reports a warning
        #[arg(long, value_name = "SIZE", value_parser = parse_size, required_unless_present = "hard")]
        soft: Option<u64>,
        /// Stored size that writes cannot exceed
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        hard: Option<u64>,
        /// Apply the change. Without this flag, the command only shows it
        #[arg(long)]
        yes: bool,
    },
    /// Remove both limits of a tenant
    #[command(after_help = examples(&[("Remove the limits of a tenant", "pacsvault storage quota clear --tenant research --yes")]))]
    Clear {
        /// Apply the change. Without this flag, the command only shows it
        #[arg(long)]
        yes: bool,
    },
}
