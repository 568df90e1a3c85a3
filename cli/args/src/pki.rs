//! Arguments of `pacsvault security pki`.

use std::path::PathBuf;

use clap::Subcommand;
use pacsvault_security::Role;

use crate::values::parse_days;
use crate::{examples::examples, values::parse_role};

#[derive(Debug, Subcommand)]
pub enum Pki {
    /// Create the intermediate CA with which storage nodes enroll hosts
    ///
    /// `pacsvault cluster create` does this for you.
    #[command(after_help = examples(&[("Write new-pki/host-ca.key", "pacsvault security pki host-ca new-pki")]))]
    HostCa {
        /// Directory of the root CA
        dir: PathBuf,
    },
    /// Create the certificate authority and encryption keys for Kubernetes Secrets
    ///
    /// The command generates a cluster ID and writes four files. Elsewhere, use `pacsvault cluster
    /// create`.
    #[command(after_help = examples(&[
        ("Create the files in ./pki", "pacsvault security pki init ./pki"),
        ("Create the next CA of a cluster on Kubernetes", "pacsvault security pki init ./pki-2 --replace --ca-dir ./pki"),
    ]))]
    Init {
        /// Directory for ca.pem, ca.key, keyring.toml and recovery.key
        dir: PathBuf,
        /// Create only a new CA, which will replace the one in --ca-dir
        #[arg(long, requires = "ca_dir")]
        replace: bool,
        /// Directory that contains the current ca.pem and ca.key
        #[arg(long, value_name = "DIR", requires = "replace")]
        ca_dir: Option<PathBuf>,
    },
    /// Issue a certificate and its private key
    ///
    /// Use it to regain access with the CA from the key bundle. Hosts and people normally enroll with
    /// `pacsvault cluster host token`, which also keeps their certificates and keys current.
    #[command(after_help = examples(&[
        ("Issue an operator certificate", "pacsvault security pki issue ./pki --role operator rescue"),
    ]))]
    Issue {
        /// Directory that contains ca.pem and ca.key, and receives the new files
        dir: PathBuf,
        /// Role of the certificate: node, gateway, operator, auditor or backup
        #[arg(long, value_name = "ROLE", value_parser = parse_role)]
        role: Role,
        /// Name of the node, gateway or person
        name: String,
        /// DNS name or IP address to include, for third-party clients that check host names. Can be
        /// repeated
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Validity period
        #[arg(long = "valid-for", value_name = "DURATION", default_value = "825d", value_parser = parse_days::<u32>)]
        days: u32,
    },
    /// Print the cluster's certificates as Kubernetes Secrets
    ///
    /// Use this command to keep the CA's private key outside Kubernetes, and install the Helm chart
    /// with secrets.generate=false.
    ///
    /// The output contains the Namespace and the Secrets pacsvault-nodes, pacsvault-operator,
    /// pacsvault-evictor and pacsvault-gateway-SITE. The CA, keys and certificates are created in
    /// the directory if they are missing and reused otherwise, so you can run the command again.
    /// Keep the directory safe.
    ///
    /// The nodes renew their own certificates. This command renews the others in their last 90 days.
    #[command(after_help = examples(&[
        (
            "Create the Secrets for three sites in one Kubernetes cluster",
            "pacsvault security pki secrets ./pki --disk-sites a,b,c | kubectl apply -f -",
        ),
        (
            "Create the Secrets for a site that has its own Kubernetes cluster",
            "pacsvault security pki secrets ./pki --disk-sites b | kubectl --context b apply -f -",
        ),
    ]))]
    Secrets {
        /// Directory for the CA, the keys and the certificates
        dir: PathBuf,
        /// Sites in this Kubernetes cluster that have disks, comma-separated
        #[arg(long, value_name = "SITE", value_delimiter = ',', required_unless_present_any = ["object_store_sites", "witness_sites"])]
        disk_sites: Vec<pacsvault_model::ids::SiteName>,
        /// Sites that serve a bucket, comma-separated. Each gets the Secret
        /// pacsvault-nodes-SITE, which has no keyring
        #[arg(long, value_name = "SITE", value_delimiter = ',')]
        object_store_sites: Vec<pacsvault_model::ids::SiteName>,
        /// Sites that have a witness, comma-separated. Each gets the Secret
        /// pacsvault-nodes-SITE, which has no keyring
        #[arg(long, value_name = "SITE", value_delimiter = ',')]
        witness_sites: Vec<pacsvault_model::ids::SiteName>,
        /// Kubernetes namespace
        #[arg(long, value_name = "NAMESPACE", default_value = "pacsvault")]
        namespace: String,
        /// Also print the certificate and the registration of the eviction webhook
        #[arg(long)]
        eviction_webhook: bool,
        /// Also print the Secret pacsvault-backup, for backups and restore tests
        #[arg(long)]
        backup: bool,
        /// Omit the keyring and the host CA. The nodes then cannot decrypt the data, and serve only
        /// clients that have the keyring
        #[arg(long)]
        without_keys: bool,
        /// Prefix of the names in the gateways' certificates. Roles and blocks apply to
        /// gateway/NAME-SITE. The Helm chart grants roles only to the default names
        #[arg(long, value_name = "NAME", default_value = "pacsvault")]
        gateway_name: String,
        /// Tenants that the gateways serve, comma-separated. Their keyring has the keys of no other
        /// tenant
        #[arg(
            long,
            value_name = "TENANT",
            value_delimiter = ',',
            default_value = "main"
        )]
        gateway_tenants: Vec<pacsvault_model::ids::Tenant>,
    },
    /// Replace the certificate authority of the running cluster
    ///
    /// All hosts first trust both CAs, then renew their certificates, and then stop trusting the old
    /// one. This takes about two minutes and causes no downtime. Hosts and people that are offline
    /// catch up when they next connect. The new CA's key is stored only in the key bundle.
    ///
    /// The command needs the access-admin role, and revokes all unused join tokens. If it is
    /// interrupted, run it again.
    #[command(after_help = examples(&[
        ("Read three shares from files", "pacsvault security pki rotate-ca share-1.txt share-4.txt share-5.txt"),
        ("Switch to your own CA, and type the shares", "pacsvault security pki rotate-ca --ca-dir ./next -"),
    ]))]
    RotateCa {
        /// Share files, or `-` for standard input
        #[arg(required = true, value_name = "SHARE")]
        shares: Vec<PathBuf>,
        /// Key bundle to update [default: keys.bundle in the administration directory]
        #[arg(long, value_name = "FILE")]
        bundle: Option<PathBuf>,
        /// Use the external CA whose ca.pem, host-ca.key, operator-admin.pem and operator-admin.key
        /// are in this directory
        #[arg(long, value_name = "DIR")]
        ca_dir: Option<PathBuf>,
    },
}
