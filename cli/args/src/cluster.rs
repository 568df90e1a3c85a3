//! Arguments of `pacsvault cluster`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_model::config::MaintenanceTarget;

use crate::{
    examples::examples,
    values::{ProfileArg, parse_bounded_duration},
};

#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Create a cluster, with this host as its first node
    ///
    /// Generates the recovery shares, the key bundle and an administrator's certificate in the
    /// administration directory, then configures and starts the node in the site that `--site` names.
    /// Files that the directory already contains are used, so the command can be repeated.
    ///
    /// The built-in profiles are chosen for the planned topology; compare them with `pacsvault cluster
    /// plan`. The administrator receives the roles `operator` and `access-admin`. Everything else is
    /// denied until you allow it with `pacsvault access grant`.
    #[command(after_help = examples(&[(
        "Start a cluster that will have three sites of two nodes",
        "pacsvault cluster create --sites 2,2,2 --site east \\\n  --address 10.1.0.5 --disk /srv/pacsvault/disk-1",
    )]))]
    Create(crate::host::CreateCluster),
    /// Transfer Raft leadership to another voter
    #[command(after_help = examples(&[("Make west-1 the leader", "pacsvault cluster transfer-leader west-1")]))]
    TransferLeader {
        /// Name or ID of the new leader
        node: String,
    },
    /// Show which failures each profile survives
    ///
    /// The command evaluates the profiles of the running cluster. With `--sites`, it evaluates a
    /// planned topology instead and does not need a cluster. The exit code is 1 if a profile cannot
    /// meet its durability target.
    #[command(after_help = examples(&[
        ("Evaluate the profiles of this cluster", "pacsvault cluster plan"),
        ("Evaluate the built-in profiles for two sites and a witness", "pacsvault cluster plan --sites 3,3 --witness"),
        (
            "Evaluate a custom profile for three sites with four nodes each",
            "pacsvault cluster plan --sites 4,4,4 --profile-spec 'archive=8+4:1 site'",
        ),
    ]))]
    Plan(Plan),
    /// Predict the effect of losing sites, nodes or volumes
    ///
    /// The command uses the current placement of the data to report what would remain readable and
    /// writable. It changes nothing. The exit code is 0 if all data would remain readable, and 1
    /// (PV-WOULD-BE-UNREADABLE) otherwise.
    #[command(after_help = examples(&[
        ("Check the loss of a site", "pacsvault cluster what-if --lose-site east"),
        (
            "Check the loss of a node and a volume",
            "pacsvault cluster what-if --lose-node east-1 --lose-volume 13fd2e24",
        ),
    ]))]
    WhatIf(WhatIf),
    /// Announce that hosts or sites will be out of service for a limited time
    ///
    /// Until the time has passed, the cluster does not rebuild the shards of these nodes elsewhere,
    /// and `pacsvault health` reports their absence and the lower redundancy as expected. Data that
    /// one more failure would destroy is still repaired, and any other problem is still reported.
    /// The command stops nothing. Without a target, it lists what is in maintenance.
    #[command(after_help = examples(&[
        ("Reboot a gateway", "pacsvault cluster maintenance gateway/east-gw --for 15m"),
        ("Switch off a site for the night", "pacsvault cluster maintenance site/east --for 12h"),
        ("Finish early", "pacsvault cluster maintenance site/east --end"),
    ]))]
    Maintenance(Maintenance),
    /// Confirm that a jump of the nodes' clocks is correct
    ///
    /// Cluster time does not follow the clocks if they jump ahead by more than 30 days, or if the
    /// cluster was shut down for that long. This command lets it advance, but not beyond the
    /// clock of this host. Cluster time cannot be moved back.
    #[command(after_help = examples(&[
        ("Show the time that would be confirmed", "pacsvault cluster confirm-time"),
        ("Confirm it", "pacsvault cluster confirm-time --yes"),
    ]))]
    ConfirmTime {
        /// Confirm the time. Without this flag, the command only shows it
        #[arg(long)]
        yes: bool,
    },
    /// Run a Kubernetes webhook that delays unsafe pod evictions
    ///
    /// The validating webhook applies the check of `pacsvault node ok-to-stop` to each eviction. If
    /// the node cannot be stopped yet, or if the cluster does not respond, the webhook responds
    /// with HTTP 429 and `kubectl drain` retries. Evictions of other pods and dry runs are allowed.
    /// Pod names must match node names, and the command requires an operator certificate with the
    /// `evictor` role in all tenants.
    #[command(after_help = examples(&[
        (
            "Serve the webhook on port 8443",
            "pacsvault cluster eviction-webhook --listen 0.0.0.0:8443 \\\n  --tls-cert tls.crt --tls-key tls.key --token-file token",
        ),
    ]))]
    EvictionWebhook(EvictionWebhook),
}

#[derive(Debug, Args)]
pub struct Maintenance {
    /// `site/NAME`, `node/NAME` or `gateway/NAME`. A site includes its gateways
    #[arg(value_name = "TARGET")]
    pub targets: Vec<MaintenanceTarget>,
    /// Duration from now, at most 24h
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", requires = "targets", value_parser = parse_bounded_duration)]
    pub duration: Duration,
    /// End the maintenance of the targets now
    #[arg(long, requires = "targets", conflicts_with = "duration")]
    pub end: bool,
}

#[derive(Debug, Args)]
pub struct Plan {
    /// Number of storage nodes in each site, comma-separated [default: the topology of the running
    /// cluster]
    #[arg(long, value_name = "COUNTS", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=32))]
    pub sites: Vec<u8>,
    /// Plan for an additional witness site, which votes but stores no shards
    #[arg(long, requires = "sites")]
    pub witness: bool,
    /// Profile to evaluate instead of the existing or built-in ones, as NAME=K+M:TARGET. Can be
    /// repeated
    #[arg(long = "profile-spec", value_name = "SPEC")]
    pub profiles: Vec<ProfileArg>,
}

#[derive(Debug, Args)]
pub struct WhatIf {
    /// Assume that this site is lost. Can be repeated
    #[arg(long = "lose-site", value_name = "SITE", value_delimiter = ',')]
    pub sites: Vec<String>,
    /// Assume that the node with this name or ID is lost. Can be repeated
    #[arg(long = "lose-node", value_name = "NODE", value_delimiter = ',')]
    pub nodes: Vec<String>,
    /// Assume that the volume with this ID or ID prefix is lost. Can be repeated
    #[arg(long = "lose-volume", value_name = "VOLUME", value_delimiter = ',')]
    pub volumes: Vec<String>,
}

#[derive(Debug, Args)]
pub struct EvictionWebhook {
    /// Address to listen on
    #[arg(long, value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// Server certificate (PEM) that the Kubernetes API server trusts
    #[arg(long, value_name = "FILE")]
    pub tls_cert: PathBuf,
    /// Private key (PEM) of the server certificate
    #[arg(long, value_name = "FILE")]
    pub tls_key: PathBuf,
    /// File with the token that the API server must send as the path of its requests
    #[arg(long, value_name = "FILE")]
    pub token_file: PathBuf,
}
