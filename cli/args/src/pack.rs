//! Arguments of `pacsvault storage pack`.

use std::time::Duration;

use clap::Subcommand;
use pacsvault_model::ids::Collection;

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Pack {
    /// Show the backlog, and the reason if packing is blocked
    #[command(after_help = examples(&[("Show the state of packing", "pacsvault storage pack status")]))]
    Status,
    /// Pack now, and wait for the result
    ///
    /// The command packs the objects that are stored when it starts, even if their study is not
    /// idle or packing is paused. It also rewrites the packs that contain purged versions. Packing
    /// still yields to clients and to repair. The command fails if packing stays blocked for a
    /// minute. It is safe to interrupt.
    #[command(after_help = examples(&[
        ("Pack the studies and buckets of all tenants", "pacsvault storage pack run"),
        ("Pack one study", "pacsvault storage pack run 1.2.840.1"),
    ]))]
    Run {
        /// Study or bucket [default: all studies and buckets]
        #[arg(value_name = "UID|@BUCKET")]
        collection: Option<Collection>,
        /// Fail if packing has not finished after this time
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        timeout: Option<Duration>,
    },
    /// Pause automatic packing in the whole cluster
    ///
    /// Packs that are already being written are completed. The pause survives restarts. Purged
    /// instances stay in their packs until packing is resumed.
    #[command(after_help = examples(&[("Pause packing", "pacsvault storage pack pause")]))]
    Pause,
    /// Resume automatic packing
    #[command(after_help = examples(&[("Resume packing", "pacsvault storage pack resume")]))]
    Resume,
}
