//! Arguments of `pacsvault gateway`.

use clap::Subcommand;
use pacsvault_model::catalog::gateways::GatewayName;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Gateway {
    /// List the gateways and their state
    ///
    /// A gateway registers when it starts, and deregisters during a graceful shutdown. A gateway that
    /// stops in any other way remains listed, as does the last gateway of a site.
    #[command(after_help = examples(&[("List all gateways", "pacsvault gateway list")]))]
    List,
    /// Stop reporting a gateway that no longer exists
    ///
    /// This command does not revoke the gateway's certificate. A gateway that is still running
    /// registers again.
    #[command(after_help = examples(&[
        ("Forget a gateway whose host was lost", "pacsvault gateway forget main@pacs-gw1:11112"),
    ]))]
    Forget {
        /// Name of the gateway, as shown by `pacsvault gateway list`
        name: GatewayName,
    },
}
