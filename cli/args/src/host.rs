//! Arguments of `pacsvault cluster host` and `pacsvault cluster create`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_model::{
    catalog::hosts::role_name,
    ids::{NodeName, SiteName, Tenant},
    wire::v1::HostRole,
};

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Host {
    /// Create join tokens, and print the command to run on each new host
    ///
    /// A token works once. Until then, treat it like the encryption keys to which it leads.
    #[command(after_help = examples(&[
        ("Add two nodes and a gateway", "pacsvault cluster host token node@west node@west gateway@west"),
        ("Add a gateway for two tenants", "pacsvault cluster host token gateway@east --tenants main,research"),
    ]))]
    Token {
        /// Role and site of each host. The roles are node, witness and gateway
        #[arg(required = true, value_name = "ROLE@SITE", value_parser = parse_role_and_site)]
        hosts: Vec<(HostRole, SiteName)>,
        /// Tenants that the gateways serve. DICOMweb uses the first one [default: the current tenant]
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        tenants: Vec<Tenant>,
        /// Validity period, at most 7d
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_duration)]
        valid_for: Duration,
    },
    /// Add this host to a cluster, and start its service
    ///
    /// Run it as root. The private key is generated on this host, and the certificate is renewed
    /// automatically. The command waits until the service is ready.
    ///
    /// After you have reinstalled the operating system of a node, pass its former disks. The node
    /// keeps its name and its data.
    #[command(after_help = examples(&[
        ("Add a storage node", "pacsvault cluster host join TOKEN --disk /srv/pacsvault/disk-1"),
        ("Add a gateway or a witness", "pacsvault cluster host join TOKEN"),
    ]))]
    Join {
        /// Token from `pacsvault cluster host token`
        #[arg(env = "PACSVAULT_JOIN_TOKEN", hide_env_values = true)]
        token: String,
        #[command(flatten)]
        host: HostOptions,
    },
    /// Invalidate all unused join tokens
    #[command(after_help = examples(&[("Respond to a leaked token", "pacsvault cluster host revoke-tokens")]))]
    RevokeTokens,
    /// Let nodes join with certificates from `security pki issue` or an external CA
    ///
    /// Once a cluster has enrolled or admitted any host, other node certificates cannot join it.
    #[command(after_help = examples(&[("Admit an object store node", "pacsvault cluster host admit pki/node-cloud-1.pem")]))]
    Admit {
        /// Node certificates
        #[arg(required = true, value_name = "CERTIFICATE")]
        certificates: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub struct CreateCluster {
    /// Planned number of storage nodes in each site, which determines the erasure code
    #[arg(long, required = true, value_name = "COUNTS", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=32))]
    pub sites: Vec<u8>,
    /// Plan for another site that has only a witness
    #[arg(long)]
    pub witness: bool,
    /// Accept a topology in which writes fail while one node is down
    #[arg(long)]
    pub allow_write_outage: bool,
    /// Administration directory [default: ~/.config/pacsvault]
    #[arg(long, short, value_name = "PATH")]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    pub host: HostOptions,
}

#[derive(Debug, Args)]
pub struct HostOptions {
    /// Name in the cluster [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<NodeName>,
    /// IP address or DNS name at which the other hosts reach this one. The first host needs it
    /// [default: the address that leads to the cluster]
    #[arg(long, value_name = "ADDRESS")]
    pub address: Option<String>,
    /// Mount point of a disk for images. Repeat it for each disk of a storage node
    #[arg(long = "disk", value_name = "DIR")]
    pub disks: Vec<PathBuf>,
    /// Write the files below this directory instead of /, accept any directory as a disk, and do not
    /// use systemd
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
}

fn parse_role_and_site(text: &str) -> Result<(HostRole, SiteName), String> {
    let (name, site) = text.split_once('@').unwrap_or_default();
    let role = [HostRole::Node, HostRole::Witness, HostRole::Gateway]
        .into_iter()
        .find(|role| role_name(*role) == name)
        .ok_or("expected node@SITE, witness@SITE or gateway@SITE")?;
    Ok((role, site.parse().map_err(|error| format!("{error}"))?))
}
