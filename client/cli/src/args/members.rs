//! Arguments about who belongs to a cluster and what it promises: certificates, membership, profiles.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_model::ids::VolumeId;
use pacsvault_security::Role;

use super::values::{ProfileArg, SiteNodes, parse_role, parse_span};

/// Certificates.
#[derive(Debug, Subcommand)]
pub enum Pki {
    /// Draw a new cluster id, and make its certificate authority and its keys
    #[command(
        after_help = "Example:\n  pacsvault pki init ./pki\n\nKeep ca.key off the nodes: whoever holds it can make any member. keyring.toml goes to gateways, and to\nnodes that serve clients without keys. recovery.key stays offline: `pacsvault key export` puts it on paper."
    )]
    Init {
        /// Folder for ca.pem, ca.key, keyring.toml and recovery.key
        dir: PathBuf,
    },
    /// Make a certificate and its key
    #[command(
        after_help = "Examples:\n  pacsvault pki issue ./pki --role node east-1 --host 10.1.0.5 --host east-1.hospital.example\n  pacsvault pki issue ./pki --role gateway main\n  pacsvault pki issue ./pki --role operator alice\n  pacsvault pki issue ./pki --role backup main\n  pacsvault pki issue ./out --ca-dir ./pki --role node east-2\n\nRoles: node (stores, votes), gateway (writes, reads, signs receipts), operator (administers),\nauditor (looks), backup (reads all and reports; can neither store nor delete)."
    )]
    Issue {
        /// Folder for the new files; ca.pem and ca.key are there too, unless --ca-dir names their folder
        dir: PathBuf,
        /// Folder with ca.pem and ca.key
        #[arg(long, value_name = "DIR")]
        ca_dir: Option<PathBuf>,
        /// What the holder may do
        #[arg(long, value_parser = parse_role, value_name = "node|gateway|operator|auditor|backup")]
        role: Role,
        /// Name of the holder: a node's name, a gateway's, a person's
        name: String,
        /// DNS name or address under which it is reached (for other tools; may be repeated)
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Validity
        #[arg(long, default_value_t = pacsvault_security::pki::MEMBER_DAYS_DEFAULT)]
        days: u32,
    },
    /// Make certificates anew, with new keys, for the same holders and hosts
    #[command(
        after_help = "Example:\n  pacsvault pki renew ./next --ca-dir ./pki ./pki/node-east-1.pem ./pki/node-west-1.pem\n\nPut the two files of each holder in the place of its old ones; a node reads them on SIGHUP\n(`systemctl reload pacsvault-node`)."
    )]
    Renew {
        /// Folder for the new files
        dir: PathBuf,
        /// Folder with ca.pem and ca.key
        #[arg(long, value_name = "DIR")]
        ca_dir: PathBuf,
        /// The present certificates
        #[arg(required = true, value_name = "CERTIFICATE")]
        certificates: Vec<PathBuf>,
        /// Validity
        #[arg(long, default_value_t = pacsvault_security::pki::MEMBER_DAYS_DEFAULT)]
        days: u32,
    },
    /// Show whose certificates there are and when they end; exit code 1 when one ends within 30 days
    #[command(
        after_help = "Examples:\n  pacsvault pki list ./pki\n  pacsvault pki list /etc/pacsvault/node-east-1.pem --json"
    )]
    List {
        /// Certificates, or folders with them
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// Print the certificates of a cluster on Kubernetes as Secrets; makes those that are missing, the CA too
    #[command(
        after_help = "Examples:\n  pacsvault pki secrets ./pki --nodes a=2,b=2,c=2 | kubectl apply -f -\n  pacsvault pki secrets ./pki --nodes b=2 | kubectl --context b apply -f -    one cluster per site\n\nThe folder has the CA and every certificate afterwards: keep it safe, and give it again next time.\nWhat is in it is used as it is, so the command may be repeated. To renew: `pacsvault pki renew` into\nanother folder, move the files over the old ones, and repeat this; running nodes notice by themselves.\n\nSecrets: pacsvault-nodes (for the nodes), pacsvault-operator, pacsvault-gateway (ca.pem, cert.pem,\nkey.pem, keyring.toml). The Namespace comes first."
    )]
    Secrets {
        /// Folder for the CA, the keys and the certificates
        dir: PathBuf,
        /// Storage nodes of each site of this Kubernetes cluster, as a=2,b=2,c=2; a witness is a node, too
        #[arg(long, required = true, value_delimiter = ',', value_name = "SITE=NODES")]
        nodes: Vec<SiteNodes>,
        /// Where the manifests put pacsvault
        #[arg(long, default_value = "pacsvault")]
        namespace: String,
        /// Also what makes Kubernetes ask before it evicts a node's pod: a certificate and the webhook's registration
        #[arg(long)]
        eviction_webhook: bool,
        /// Also the Secret pacsvault-backup, with the certificate of backups and drills
        #[arg(long)]
        backup: bool,
        /// Leave out keyring.toml: these nodes store what they cannot read, and serve only clients that have the keys
        #[arg(long)]
        without_keys: bool,
    },
    /// Make the CA that is to take the place of the present one, for the same cluster
    #[command(
        after_help = "Example:\n  pacsvault pki rotate-ca ./pki ./pki-2\n\nNothing stops meanwhile: first everybody trusts both, then everybody gets a new certificate, then\nnobody trusts the old one. The steps are printed, and told in operations.md, \"A new CA\"."
    )]
    RotateCa {
        /// Folder with the present ca.pem and ca.key
        from: PathBuf,
        /// Folder for the next ones
        to: PathBuf,
    },
}

/// Membership.
#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Make a new cluster of one node; the others join it
    #[command(
        after_help = "Examples:\n  pacsvault cluster init --endpoints 10.1.0.5:7400\n  pacsvault cluster init --sites 3,3 --witness\n  pacsvault cluster init --sites 3,3,3 --profile archive=6+3:\"1 site\"\n  pacsvault cluster init --once --endpoints 10.1.0.5:7400,10.2.0.5:7400,10.3.0.5:7400\n\nSay with --sites how many storage nodes each site will have: the built-in profiles are made for\nthem, and a profile that could not keep its contract there is refused (`pacsvault plan` shows the\narithmetic). The first profile is the default of writes that name none."
    )]
    Init {
        /// Storage nodes that each site will have
        #[arg(long, value_delimiter = ',', value_name = "NODES", default_value = "2,2,2", value_parser = clap::value_parser!(u8).range(1..=32))]
        sites: Vec<u8>,
        /// And one more site that only votes
        #[arg(long)]
        witness: bool,
        /// NAME=K+M:CONTRACT, as standard=4+2:"1 site" (may be repeated)
        #[arg(long = "profile", value_name = "PROFILE")]
        profiles: Vec<ProfileArg>,
        /// The node to begin with [default: the first endpoint]
        #[arg(long, value_name = "HOST:PORT")]
        node: Option<String>,
        /// For scripts: wait until every endpoint answers, and make the cluster only if none of them belongs to one. Done, too,
        /// when there is one already
        #[arg(long)]
        once: bool,
        /// How long --once waits
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_span, requires = "once")]
        within: Duration,
    },
    /// Let a node in: it asks the cluster behind SEED
    #[command(after_help = "Example:\n  pacsvault cluster join 10.2.0.5:7400 --via 10.1.0.5:7400")]
    Join {
        /// Address of the node that is not a member yet
        #[arg(value_name = "HOST:PORT")]
        node: String,
        /// Members of the cluster (may be repeated)
        #[arg(long, required = true, value_name = "HOST:PORT", value_delimiter = ',')]
        via: Vec<String>,
    },
    /// Add a profile, or change one for new writes; refused when this cluster cannot keep its contract
    #[command(after_help = "Example:\n  pacsvault cluster set-profile archive=4+2:\"1 site\" --default")]
    SetProfile {
        /// NAME=K+M:CONTRACT
        profile: ProfileArg,
        /// Use it for writes that name none
        #[arg(long)]
        default: bool,
    },
    /// Take a volume out of service: its shards count no more and are brought elsewhere
    #[command(
        after_help = "Example:\n  pacsvault status --json | jq -r '.nodes[].volumes[].id'\n  pacsvault cluster fence-volume 13fd2e242d1787ba5a623992e1784da1 --yes"
    )]
    FenceVolume {
        /// Id of the volume
        volume: VolumeId,
        /// Do it
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Take a fenced volume back whose disk is sound: it counts once its node has proven it
    #[command(after_help = "Example:\n  pacsvault cluster unfence-volume 13fd2e242d1787ba5a623992e1784da1")]
    UnfenceVolume {
        /// Id of the volume
        volume: VolumeId,
    },
    /// Ask whether a node may be stopped now; yes makes others wait until it is back
    #[command(
        after_help = "Examples:\n  pacsvault cluster may-stop east-1 --wait 5min && systemctl restart pacsvault-node\n  pacsvault cluster may-stop east-1 --json\n\nYes when everything stays readable without it and without all that are away, and a majority of the\nvoters is left. One node at a time, whoever asks: kubelets of several clusters, scripts, people.\nExit code 1 (PV-MAY-NOT-STOP) says whom it waits for. Nothing keeps you from stopping it all the same."
    )]
    MayStop {
        /// Name or id of a node
        node: String,
        /// How long to wait for a yes [default: ask once]
        #[arg(long, value_name = "TIME", value_parser = parse_span)]
        wait: Option<Duration>,
    },
    /// Hand leadership to another voter
    #[command(after_help = "Example:\n  pacsvault cluster transfer-leader west-1")]
    TransferLeader {
        /// Name or id of a node
        node: String,
    },
}

/// Evictions.
#[derive(Debug, Args)]
pub struct EvictionWebhook {
    /// Where to answer
    #[arg(long, value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// Certificate (PEM) that Kubernetes trusts for this service
    #[arg(long, value_name = "FILE")]
    pub tls_cert: PathBuf,
    /// Its private key (PEM)
    #[arg(long, value_name = "FILE")]
    pub tls_key: PathBuf,
}

/// Arithmetic.
#[derive(Debug, Args)]
pub struct Plan {
    /// Storage nodes of each site, as 2,2,2; without it, this cluster
    #[arg(long, value_delimiter = ',', value_name = "NODES", value_parser = clap::value_parser!(u8).range(1..=32))]
    pub sites: Vec<u8>,
    /// And one more site that only votes
    #[arg(long, requires = "sites")]
    pub witness: bool,
    /// Judge this profile instead, as archive=8+4:"1 site" (may be repeated)
    #[arg(long = "profile", value_name = "PROFILE")]
    pub profiles: Vec<ProfileArg>,
}
