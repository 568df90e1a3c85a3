//! Arguments of `pacsvault pack`.

use std::time::Duration;

use clap::Subcommand;
use pacsvault_model::ids::Uid;

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Pack {
    /// Show the backlog, and the reason if packing is blocked
    #[command(after_help = examples(&[("Show the state of packing", "pacsvault pack status")]))]
    Status,
    /// Pack now, and wait for the result
    ///
    /// The command packs the instances that are stored when it starts, even if their study is not
    /// idle or packing is paused. It also rewrites the packs that contain purged instances. Packing
    /// still yields to clients and to repair. The command fails if packing stays blocked for a
    /// minute. It is safe to interrupt.
    #[command(after_help = examples(&[
        ("Pack the studies of all tenants", "pacsvault pack run"),
        ("Pack one study", "pacsvault pack run 1.2.840.1"),
    ]))]
    Run {
        /// Study Instance UID [default: all studies]
        #[arg(value_name = "UID")]
        study: Option<Uid>,
        /// Fail if packing has not finished after this time
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        timeout: Option<Duration>,
    },
    /// Pause automatic packing in the whole cluster
    ///
    /// Packs that are already being written are completed. The pause survives restarts. Purged
    /// instances stay in their packs until packing is resumed.
    #[command(after_help = examples(&[("Pause packing", "pacsvault pack pause")]))]
    Pause,
    /// Resume automatic packing
    #[command(after_help = examples(&[("Resume packing", "pacsvault pack resume")]))]
    Resume,
}
