//! Arguments of `pacsvault cluster host` and `pacsvault cluster create`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_model::{
    catalog::hosts::{CLIENT_ROLES, role_name},
    ids::{NodeName, SiteName, Tenant},
    wire::v1::{HostRole, JoinTerms},
};

use crate::{
    examples::examples,
    values::{ProfileArg, parse_duration},
};

#[derive(Debug, Subcommand)]
pub enum Host {
    /// Create join tokens for hosts, people and programs
    ///
    /// The output is the command to run on each machine. A token works once. Until then, treat it
    /// like the keys to which it leads.
    ///
    /// A person or a program has no access until you grant it roles. A token for a name that is
    /// already enrolled needs the approval of a second access administrator.
    #[command(after_help = examples(&[
        ("Add two nodes and a gateway", "pacsvault cluster host token node@west node@west gateway@west"),
        ("Add a gateway for two tenants", "pacsvault cluster host token gateway@east --tenants main,research"),
        ("Add an object store node", "pacsvault cluster host token node@cloud --without-keys"),
        ("Add a person and a backup job", "pacsvault cluster host token operator/alice backup/nightly"),
    ]))]
    Token {
        /// ROLE@SITE for a node, witness or gateway. ROLE/NAME for an operator, auditor, backup or
        /// application
        #[arg(required = true, value_name = "HOLDER", value_parser = parse_holder)]
        holders: Vec<JoinTerms>,
        /// Tenants whose keys the gateways and applications receive. DICOMweb uses the first one
        /// [default: the current tenant for a gateway, and none for an application]
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        tenants: Vec<Tenant>,
        /// Give the nodes no key that decrypts studies, for example at a cloud provider
        #[arg(long)]
        without_keys: bool,
        /// Validity period, at most 7d
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_duration)]
        valid_for: Duration,
    },
    /// Enroll this host, or a person or a program on it, with a join token
    ///
    /// The private key is generated on this host. The certificate and the keys are kept current
    /// automatically. For a node, a witness or a gateway, run the command as root; it starts the
    /// service, and waits until that is ready.
    ///
    /// After you have reinstalled the operating system of a node, pass its former disks. The node
    /// keeps its name and its data.
    #[command(after_help = examples(&[
        ("Add a storage node", "pacsvault cluster host join TOKEN --disk /srv/pacsvault/disk-1"),
        ("Add a gateway, a witness or yourself", "pacsvault cluster host join TOKEN"),
        ("Add an object store node", "pacsvault cluster host join TOKEN --settings bucket.toml"),
        ("Add an application", "pacsvault cluster host join TOKEN --out /etc/ris/pacsvault"),
    ]))]
    Join {
        /// Token from `pacsvault cluster host token`
        #[arg(env = "PACSVAULT_JOIN_TOKEN", hide_env_values = true)]
        token: String,
        /// Directory for the files of a person or a program [default: ~/.config/pacsvault]
        #[arg(long, short, value_name = "PATH", conflicts_with = "HostOptions")]
        out: Option<PathBuf>,
        #[command(flatten)]
        host: HostOptions,
    },
    /// Invalidate unused join tokens
    #[command(after_help = examples(&[("Invalidate all tokens", "pacsvault cluster host revoke-tokens")]))]
    RevokeTokens {
        /// IDs from `pacsvault access credentials` [default: all tokens]
        #[arg(value_name = "ID")]
        ids: Vec<String>,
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
    /// Profile to create instead of the built-in ones, as NAME=K+M:TARGET. Can be repeated
    #[arg(long = "profile-spec", value_name = "SPEC")]
    pub profiles: Vec<ProfileArg>,
    /// Accept a topology in which writes fail while one node is down
    #[arg(long)]
    pub allow_write_outage: bool,
    /// Start with a permissive access policy for development and tests. Do not use it for patient
    /// data
    #[arg(long)]
    pub development_policy: bool,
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
    /// TOML file with settings for the node's or the gateway's configuration file. Each setting or
    /// table in it replaces the generated one
    #[arg(long, value_name = "FILE")]
    pub settings: Option<PathBuf>,
    /// Write the files below this directory instead of /, accept any directory as a disk, and do not
    /// use systemd
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
}

/// Parses `ROLE@SITE` or `ROLE/NAME`.
pub(crate) fn parse_holder(text: &str) -> Result<JoinTerms, String> {
    const EXPECTED: &str = "expected node@SITE, witness@SITE, gateway@SITE, operator/NAME, \
                            auditor/NAME, backup/NAME or application/NAME";
    let find = |roles: &[HostRole], name: &str| {
        let role = roles.iter().find(|role| role_name(**role) == name);
        role.map(|role| i32::from(*role)).ok_or(EXPECTED)
    };
    let mut terms = JoinTerms::default();
    if let Some((role, site)) = text.split_once('@') {
        terms.role = find(
            &[HostRole::Node, HostRole::Witness, HostRole::Gateway],
            role,
        )?;
        terms.site = site
            .parse::<SiteName>()
            .map_err(|error| error.to_string())?
            .to_string();
    } else {
        let (role, name) = text.split_once('/').ok_or(EXPECTED)?;
        terms.role = find(&CLIENT_ROLES, role)?;
        terms.name = name
            .parse::<NodeName>()
            .map_err(|_| "a name consists of lowercase letters, digits and hyphens")?
            .to_string();
    }
    Ok(terms)
}
