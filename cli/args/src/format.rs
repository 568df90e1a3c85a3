//! Arguments of `pacsvault storage format`.

use clap::Subcommand;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Format {
    /// Count the stored instances by SOP class, transfer syntax and year
    ///
    /// The command flags retired, private and undecodable formats. It lists every study of the
    /// tenant, but reads no images.
    #[command(after_help = examples(&[
        ("Show all formats", "pacsvault storage format inventory"),
        ("Show only the flagged formats", "pacsvault storage format inventory --flagged"),
    ]))]
    Inventory {
        /// Show only retired, private, unknown and undecodable formats
        #[arg(long)]
        flagged: bool,
    },
}
