//! Arguments of `pacsvault exchange forward`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pacsvault_model::ids::Uid;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Forward {
    /// Run the forwarder
    ///
    /// The command runs until it is stopped, and continues from the same position when it is
    /// started again. A new route starts at the end of the change feed. Requires the `reader` role.
    #[command(after_help = examples(&[
        ("Run the routes in a file", "pacsvault exchange forward run --routes routes.toml"),
    ]))]
    Run(RoutesFile),
    /// Show the lag and the failing deliveries of each route
    ///
    /// The command reads the forwarder's state directory, and does not contact the cluster.
    #[command(after_help = examples(&[
        ("Show all routes", "pacsvault exchange forward status --routes routes.toml"),
    ]))]
    Status(RoutesFile),
    /// Remove queued events from a route without delivering them
    ///
    /// An attempt that is in progress is not interrupted. Stored studies are not affected.
    #[command(after_help = examples(&[
        ("Stop retrying one study", "pacsvault exchange forward discard analysis 2.25.7 --yes"),
    ]))]
    Discard {
        /// Name of the route
        route: String,
        /// Study Instance UID. Without it, all queued events of the route are selected
        study: Option<Uid>,
        /// Remove the events. Without this flag, the command only counts them
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        file: RoutesFile,
    },
    /// Move a route to another position in the change feed
    ///
    /// Events that are already queued stay in the queue. The forwarder does not need a restart.
    #[command(after_help = examples(&[
        ("Handle all events that the feed still contains", "pacsvault exchange forward seek health-record oldest --yes"),
    ]))]
    Seek {
        /// Name of the route
        route: String,
        /// `oldest`, `latest`, or the cursor of the event after which the route continues
        cursor: String,
        /// Move the route. Without this flag, the command only describes the effect
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        file: RoutesFile,
    },
}

#[derive(Debug, Args)]
pub struct RoutesFile {
    /// Configuration file of the forwarder
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/pacsvault/routes.toml"
    )]
    pub routes: PathBuf,
}
