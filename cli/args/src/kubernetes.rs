//! Arguments of `pacsvault cluster kubernetes`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::Subcommand;
use pacsvault_model::ids::SiteName;

use crate::{examples::examples, values::parse_bounded_duration};

#[derive(Debug, Subcommand)]
pub enum Kubernetes {
    /// Run the controller of a Kubernetes installation
    ///
    /// The controller creates the Secrets, initializes the cluster, admits the nodes, grants
    /// the configured roles and updates the nodes one at a time. It is ready when all of this is
    /// complete. The cluster serves clients even while the controller is down.
    #[command(after_help = examples(&[
        ("Run the controller", "pacsvault cluster kubernetes controller /config/controller.toml"),
    ]))]
    Controller {
        /// Configuration file, which the Helm chart generates
        file: PathBuf,
        /// Address for /livez, /readyz and /metrics
        #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:9400")]
        listen: SocketAddr,
    },
    /// Generate the key of a node, and report its digest
    ///
    /// This is the init container of a node's pod. It creates the files that --key and --cert name,
    /// unless they exist.
    #[command(after_help = examples(&[
        ("Prepare a node", "pacsvault cluster kubernetes create-key pacsvault-a-0 pacsvault.imaging.svc"),
    ]))]
    CreateKey {
        /// Name of the node
        node: String,
        /// DNS names for the node's certificate
        hosts: Vec<String>,
    },
    /// Print a backup of the CA and the encryption keys
    ///
    /// Run this command in the controller's pod with `kubectl exec`, and redirect its output to a
    /// new file. The output is the manifest of the Secret pacsvault-keys. It is not encrypted, so
    /// store it offline. To restore the keys, pass the file to `kubectl create -f` before you
    /// install the chart.
    #[command(after_help = examples(&[("Print the keys", "pacsvault cluster kubernetes export-keys")]))]
    ExportKeys,
    /// Verify a backup of the keys, and remove the root key from Kubernetes
    ///
    /// Run this command in the controller's pod with `kubectl exec -i`, and pass the saved output
    /// of `pacsvault cluster kubernetes export-keys` on standard input. If the backup is complete, the
    /// cluster stops warning that its keys have not been exported. The backup then has the only
    /// copy of the root key, which you need to rotate the keys and to create recovery shares.
    #[command(after_help = examples(&[
        ("Verify the backup on standard input", "pacsvault cluster kubernetes confirm-key-backup"),
    ]))]
    ConfirmKeyBackup,
    /// Check that an installation can serve clients
    ///
    /// This is the command that `helm test` runs. It waits until the nodes are up, the gateways
    /// report that they can store and read, and no health check is critical. It stores no study.
    #[command(after_help = examples(&[
        ("Check three sites", "pacsvault cluster kubernetes test --node-count 6 --gateway-sites a,b,c"),
    ]))]
    Test {
        /// Number of nodes that must be up, including any witness
        #[arg(long, value_name = "N")]
        node_count: usize,
        /// Sites that must have a ready gateway, comma-separated
        #[arg(long, value_name = "SITE", value_delimiter = ',')]
        gateway_sites: Vec<SiteName>,
        /// Host and port that must accept TCP connections. Can be repeated
        #[arg(long, value_name = "ADDRESS")]
        connect: Vec<String>,
        /// How long to wait for the checks to pass
        #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_bounded_duration)]
        timeout: Duration,
    },
}
