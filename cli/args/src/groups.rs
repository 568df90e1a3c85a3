//! The second level of the command tree. A group contains the verbs of its own noun, which are
//! flattened into it, and the related nouns.

use std::path::PathBuf;

use clap::Subcommand;
use clap_complete::Shell;

use crate::{
    access, access_key, audit,
    bench::Bench,
    cache::Cache,
    cluster::Cluster,
    config::Config,
    conflict::Conflict,
    examples::examples,
    feed::Feed,
    format::Format,
    gateway::Gateway,
    host::Host,
    job::Job,
    keys::Key,
    kubernetes::Kubernetes,
    label::Label,
    media, migrate,
    node::{Node, Volume},
    object::{Bucket, Object, Receipt},
    pack::Pack,
    patient::Patient,
    peer::Peer,
    pki::Pki,
    quota::Quota,
    repair::{Profile, Repair, ScrubCommand},
    research::Research,
    retention,
    rewind::Rewind,
    security::SecurityCommand,
    share,
    study::Study,
    tier,
};

#[derive(Debug, Subcommand)]
pub enum StudyGroup {
    #[command(flatten)]
    Study(Study),
    /// Group studies for searches and exports
    #[command(subcommand)]
    Label(Label),
}

#[derive(Debug, Subcommand)]
pub enum PatientGroup {
    #[command(flatten)]
    Patient(Patient),
    /// Review studies whose patient may be wrong
    ///
    /// A conflict is evidence of two people under one identity, of one image under two identities,
    /// or of an erased study that was stored again. It closes automatically when its cause has been
    /// corrected.
    #[command(subcommand)]
    Conflict(Conflict),
}

#[derive(Debug, Subcommand)]
pub enum ObjectGroup {
    #[command(flatten)]
    Object(Object),
    /// List S3 buckets
    #[command(subcommand)]
    Bucket(Bucket),
    /// Show, verify and download storage receipts
    ///
    /// A receipt is a signed statement that the cluster stored a version of an object with a
    /// particular digest.
    #[command(subcommand)]
    Receipt(Receipt),
}

#[derive(Debug, Subcommand)]
pub enum ExchangeGroup {
    /// Migrate studies from or to another archive, with a signed report
    #[command(subcommand)]
    Migrate(migrate::Migrate),
    /// Export studies to offline media, and import or verify such media
    #[command(subcommand)]
    Media(media::Media),
    /// Share a study with a consultant or a patient through a link
    #[command(subcommand)]
    Share(share::Share),
    /// Export de-identified studies for research
    #[command(subcommand)]
    Research(Research),
    /// Read the change feed, which reports new, changed and deleted studies
    #[command(subcommand)]
    Feed(Feed),
}

#[derive(Debug, Subcommand)]
pub enum RetentionGroup {
    #[command(flatten)]
    Rules(retention::Retention),
    /// Manage legal holds, which prevent deletion
    #[command(subcommand)]
    Hold(retention::Hold),
    /// List, restore and purge deleted data
    ///
    /// Deleted versions stay in the trash for 30 days by default, and use capacity until they are
    /// purged.
    #[command(subcommand)]
    Trash(retention::Trash),
}

#[derive(Debug, Subcommand)]
pub enum ClusterGroup {
    #[command(flatten)]
    Cluster(Cluster),
    /// Add nodes, witnesses and gateways with join tokens
    #[command(subcommand)]
    Host(Host),
    /// Show and change the settings that all nodes and gateways share
    #[command(subcommand)]
    Config(Config),
    /// Follow and control long operations
    ///
    /// Erasing, expiring, expunging, restoring, moving and sending are jobs that the cluster runs. A job
    /// continues if the command that started it is interrupted.
    #[command(subcommand)]
    Job(Job),
    /// Review the changes that a rewind has undone
    ///
    /// `pacsvault-node recover-catalog --to TIME` rewinds the cluster. Deciding a later change
    /// requires the `curator` role, or the `access-admin` role if it blocked a credential.
    #[command(subcommand)]
    Rewind(Rewind),
    /// Run the Kubernetes controller and back up its keys
    ///
    /// These commands run in the pods of the Helm chart. See docs/operations/kubernetes.md.
    #[command(subcommand)]
    Kubernetes(Kubernetes),
}

#[derive(Debug, Subcommand)]
pub enum NodeGroup {
    #[command(flatten)]
    Node(Node),
    /// Drain a volume or take it out of service
    ///
    /// To add or replace a disk, run `pacsvault-node add-volume` on its host.
    #[command(subcommand)]
    Volume(Volume),
}

#[derive(Debug, Subcommand)]
pub enum GatewayGroup {
    #[command(flatten)]
    Gateway(Gateway),
    /// Manage modalities and other DICOM and HL7 systems
    #[command(subcommand)]
    Peer(Peer),
}

#[derive(Debug, Subcommand)]
pub enum StorageGroup {
    /// Show the stored size, the usable space and the days until it is full
    ///
    /// The logical size is the size of the data as clients stored it. The stored size is its size
    /// after compression, including parity.
    ///
    /// For each profile, the command shows how much more data can be stored at the durability
    /// target, and which site runs out of space first. The profiles share the same disks, so their
    /// values do not add up. The estimate of the remaining days needs three days of history.
    #[command(after_help = examples(&[("Show the capacity", "pacsvault storage capacity")]))]
    Capacity,
    /// Report and limit the storage usage of tenants
    #[command(subcommand)]
    Quota(Quota),
    /// List and define storage profiles
    ///
    /// A profile combines an erasure code, such as 4+2, with the failures that data must survive,
    /// such as the loss of one site.
    #[command(subcommand)]
    Profile(Profile),
    /// Monitor automatic repair, and retry failed repairs
    #[command(subcommand)]
    Repair(Repair),
    /// Check stored shards for corruption
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Monitor and control the packing of studies
    ///
    /// The cluster automatically combines the instances of each idle study into packs, which use
    /// less memory and are faster to repair. Clients receive the same bytes as before.
    #[command(subcommand)]
    Pack(Pack),
    /// Move rarely used studies to the cold tier
    ///
    /// Cold studies use a profile with less storage overhead. They remain readable, and reading
    /// them does not move them back.
    #[command(subcommand)]
    Tier(tier::Tier),
    /// Inspect and fill the site caches
    ///
    /// A site with a cache reads its recent studies without the other sites.
    #[command(subcommand)]
    Cache(Cache),
    /// Find stored formats that may become unreadable
    #[command(subcommand)]
    Format(Format),
}

#[derive(Debug, Subcommand)]
pub enum AccessGroup {
    #[command(flatten)]
    Auth(access::Auth),
    #[command(flatten)]
    Access(access::Access),
    /// Manage S3 access keys and their roles
    #[command(subcommand)]
    Key(access_key::AccessKey),
    /// Review operations that require two-person approval
    ///
    /// If a tenant's policy sets `require_approval`, a destructive command creates a request
    /// instead of running. A different person must approve the request within a day.
    #[command(subcommand)]
    Approval(access::Approval),
    /// Show or replace the access and retention policy
    #[command(subcommand)]
    Policy(access::Policy),
}

#[derive(Debug, Subcommand)]
pub enum SecurityGroup {
    #[command(flatten)]
    Check(SecurityCommand),
    /// Show, verify, export and forward the audit log
    #[command(subcommand)]
    Audit(audit::Audit),
    /// Manage encryption keys and recovery shares
    ///
    /// These commands use the keyring that the global `--keyring` option selects.
    #[command(subcommand)]
    Key(Key),
    /// Create a certificate authority and issue certificates
    ///
    /// These commands work on local files and do not contact a cluster.
    #[command(subcommand)]
    Pki(Pki),
}

#[derive(Debug, Subcommand)]
pub enum ToolsGroup {
    /// Measure throughput, latency and failover time
    #[command(subcommand)]
    Bench(Bench),
    /// Print a shell completion script
    #[command(after_help = examples(&[
        ("Bash", "pacsvault tools completion bash > /etc/bash_completion.d/pacsvault"),
        ("Zsh", "pacsvault tools completion zsh > \"${fpath[1]}/_pacsvault\""),
        ("fish", "pacsvault tools completion fish > ~/.config/fish/completions/pacsvault.fish"),
    ]))]
    Completion {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Write a man page for every command
    ///
    /// Each page is named after its command, such as `pacsvault-study-put`. The pages of the `node`
    /// and `gateway` groups end in `-commands`, because the servers have pages of their own.
    #[command(after_help = examples(&[
        ("Install the pages and read one", "pacsvault tools man --out /usr/local/share/man/man1\nman pacsvault-study-put"),
    ]))]
    Man {
        /// Directory for the pages. It is created if necessary
        #[arg(long, short, value_name = "PATH")]
        out: PathBuf,
    },
    /// Describe the global options, configuration file and exit codes
    #[command(after_help = examples(&[("Show the options that every command accepts", "pacsvault tools options")]))]
    Options,
}
