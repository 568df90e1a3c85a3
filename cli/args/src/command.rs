//! The top-level commands and the global options.

use std::path::PathBuf;

use clap::{ArgAction, Args, Parser, Subcommand};
use clap_complete::Shell;

use crate::{
    access, access_key, audit, backup,
    bench::Bench,
    browse::{Find, Health, Ls, Status},
    cache::Cache,
    cluster::Cluster,
    config::Config,
    conflict::Conflict,
    dev,
    examples::examples,
    feed::Feed,
    format::Format,
    forward::Forward,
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
    queue::Queue,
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

/// Store medical images in a pacsvault cluster, and operate the cluster
#[derive(Debug, Parser)]
#[command(
    name = "pacsvault",
    version,
    max_term_width = 100,
    subcommand_required = true,
    arg_required_else_help = true
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// The options that every command accepts.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Comma-separated addresses of one or more nodes. The other nodes are discovered automatically
    /// [env: PACSVAULT_ENDPOINTS]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub endpoints: Vec<String>,
    /// CA certificate of the cluster [env: PACSVAULT_CA]
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Client certificate [env: PACSVAULT_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key of the client certificate [env: PACSVAULT_KEY]
    #[arg(id = "key-file", long = "key", global = true, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Keyring with the cluster's encryption keys [env: PACSVAULT_KEYRING] [default: keyring.toml
    /// next to the CA certificate, if it exists]
    #[arg(long, global = true, value_name = "FILE")]
    pub keyring: Option<PathBuf>,
    /// Site that this client runs in. Nodes in that site are preferred [env: PACSVAULT_SITE]
    #[arg(long, global = true, value_name = "SITE")]
    pub site: Option<String>,
    /// Tenant that owns the studies and buckets [env: PACSVAULT_TENANT] [default: main]
    #[arg(long, global = true, value_name = "TENANT")]
    pub tenant: Option<String>,
    /// Configuration file [env: PACSVAULT_CONFIG]
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Let a node encrypt and encode the data, even if the certificate allows this client to
    /// transfer shards directly
    #[arg(long, global = true)]
    pub via_node: bool,
    /// Purpose of the access, which is recorded in the audit log
    #[arg(long, global = true, value_name = "PURPOSE", value_parser = pacsvault_model::policy::PURPOSES)]
    pub purpose: Option<String>,
    /// Print results and errors as JSON, one object per line
    #[arg(long, global = true)]
    pub json: bool,
    /// Log progress to standard error. Repeat the flag for debug output
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,
}

/// All top-level commands. Each variant is one section of `pacsvault --help`.
#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(flatten)]
    Common(Common),
    #[command(flatten)]
    Data(Data),
    #[command(flatten)]
    Protection(Protection),
    #[command(flatten)]
    Operations(Operations),
    #[command(flatten)]
    Security(Security),
    #[command(flatten)]
    Tools(Tools),
}

#[derive(Debug, Subcommand)]
pub enum Common {
    /// Check whether the cluster can store, read and protect data
    ///
    /// The command prints OK, WARNING or CRITICAL. It shows whether each site can store and read
    /// data, and whether all data survives the loss of a site. For each check that does not pass,
    /// it prints the findings, the impact, the next step and a runbook.
    ///
    /// A check that cannot be evaluated does not pass. If no node responds, the command reports
    /// CRITICAL within 10 seconds.
    ///
    /// The exit codes are those of a Nagios plugin: 0 for OK, 1 for WARNING, 2 for CRITICAL, and 3
    /// if the checks cannot be requested, for example because access is denied. As with every
    /// command, an invalid command line also exits with 2.
    #[command(after_help = examples(&[
        ("Show the problems of the cluster", "pacsvault health"),
        ("List every check, gateway and link", "pacsvault health --all"),
        ("Wait until the cluster has recovered", "pacsvault health --wait --timeout 10m"),
        ("Print the result of each check", "pacsvault health --json | jq '.checks[] | {name, status}'"),
    ]))]
    Health(Health),
    /// Show the state of the nodes, gateways, links and data
    ///
    /// The report covers the result of `pacsvault health`, nodes, volumes, gateways, links between
    /// sites, repair progress, backups and active warnings. It also shows how many more node
    /// failures the stored data tolerates. If that number is 0, the next failure can make data
    /// unreadable.
    ///
    /// The exit code is 1 if the health is not OK, a node is unreachable, or a warning needs
    /// attention.
    #[command(after_help = examples(&[
        ("Show the current state", "pacsvault status"),
        ("Refresh the report every two seconds", "pacsvault status --watch --interval 2s"),
        ("Print the state of each node", "pacsvault status --json | jq '.nodes[] | {name, state}'"),
    ]))]
    Status(Status),
    /// List studies and buckets, or the objects in one of them
    #[command(after_help = examples(&[
        ("List all studies and buckets", "pacsvault ls"),
        ("List the instances and documents of a study", "pacsvault ls 1.2.840.1"),
        ("List the objects in a bucket that have a prefix", "pacsvault ls @backups/2025/"),
        ("List the studies that existed two hours ago", "pacsvault ls --as-of 2h"),
    ]))]
    Ls(Ls),
    /// Search for patients, studies, series or instances
    ///
    /// Attribute values follow the matching rules of DICOM queries: `*` and `?` are wildcards,
    /// dates and times can be ranges, and a backslash separates alternatives. Name matching ignores
    /// case and accents.
    ///
    /// You can search by PatientName, PatientID, IssuerOfPatientID, PatientBirthDate, PatientSex,
    /// StudyInstanceUID, StudyDate, StudyTime, AccessionNumber, StudyID, StudyDescription,
    /// ReferringPhysicianName, ModalitiesInStudy, SeriesInstanceUID, Modality, SeriesNumber,
    /// SeriesDescription, BodyPartExamined, InstitutionName, Manufacturer, SOPClassUID,
    /// SOPInstanceUID and InstanceNumber. Label matches the labels of a study.
    #[command(after_help = examples(&[
        ("Find the studies of patients with a name such as Smith^John", "pacsvault find joh smi"),
        ("Find the CT studies of March 2024", "pacsvault find StudyDate=20240301-20240331 Modality=CT"),
        ("List the series of one patient", "pacsvault find PatientID=4711 --level series"),
        ("Count the studies from before 2014", "pacsvault find StudyDate=-20131231 --count"),
        ("Look up a study's UID", "pacsvault find AccessionNumber=A17 --json | jq -r .StudyInstanceUID"),
    ]))]
    Find(Find),
    /// Explain an error code, or why a study cannot be deleted
    ///
    /// For an error code, the command describes the cause and what to do, and does not need a
    /// cluster. For a study, bucket or object, it shows the legal holds and retention dates that
    /// apply. Without an argument, it lists all error codes.
    #[command(after_help = examples(&[
        ("Explain an error code", "pacsvault explain PV-INSUFFICIENT-REDUNDANCY"),
        ("Show what protects a study from deletion", "pacsvault explain 1.2.840.1"),
        ("Search the list of error codes", "pacsvault explain | grep -i volume"),
    ]))]
    Explain {
        /// Error code, Study Instance UID, @BUCKET or object key
        #[arg(value_name = "CODE|UID|@BUCKET|KEY")]
        subject: Option<String>,
    },
    /// Run a three-site cluster on this machine, for evaluation
    #[command(after_help = dev::AFTER_HELP)]
    Dev(dev::Dev),
}

#[derive(Debug, Subcommand)]
pub enum Data {
    /// Store, retrieve, correct and delete DICOM studies
    #[command(subcommand)]
    Study(Study),
    /// Work with single instances, documents and bucket objects
    ///
    /// An object is identified by its key, which `pacsvault ls` prints. A DICOM instance has the
    /// key `TENANT/STUDY/SERIES/INSTANCE`, a document that is attached to a study has
    /// `TENANT/STUDY/@/NAME`, and an object in a bucket has `TENANT/@BUCKET/NAME`. You can omit the
    /// tenant.
    #[command(subcommand)]
    Object(Object),
    /// Show, merge, update or erase patients, and report who accessed their data
    #[command(subcommand)]
    Patient(Patient),
    /// Group studies for searches, exports and forwarding
    #[command(subcommand)]
    Label(Label),
    /// Review studies whose patient may be wrong
    ///
    /// A conflict is evidence of two people under one identity, of one image under two identities,
    /// or of an erased study that was stored again. It closes automatically when its cause has been
    /// corrected.
    #[command(subcommand)]
    Conflict(Conflict),
    /// Review instances that were queued while a site was isolated
    ///
    /// Gateways forward queued instances automatically. An instance that the cluster rejects stays
    /// in quarantine until a curator retries or discards it.
    #[command(subcommand)]
    Queue(Queue),
    /// Call webhooks and send new studies to DICOM peers
    ///
    /// The forwarder follows the change feed of one tenant. Each route in its configuration file
    /// has filters and one destination.
    #[command(subcommand)]
    Forward(Forward),
    /// Read the change feed, which reports new, changed and deleted studies
    #[command(subcommand)]
    Feed(Feed),
    /// List S3 buckets
    #[command(subcommand)]
    Bucket(Bucket),
    /// Share a study with a consultant or a patient through a link
    #[command(subcommand)]
    Share(share::Share),
    /// Export de-identified studies for research
    #[command(subcommand)]
    Research(Research),
    /// Show, verify and download storage receipts
    ///
    /// A receipt is a signed statement that the cluster stored a version of an object with a
    /// particular digest.
    #[command(subcommand)]
    Receipt(Receipt),
    /// Export studies to offline media, and import or verify such media
    #[command(subcommand)]
    Media(media::Media),
    /// Migrate studies from or to another archive, with a signed report
    #[command(subcommand)]
    Migrate(migrate::Migrate),
}

#[derive(Debug, Subcommand)]
pub enum Protection {
    /// Back up to a restic repository, and test and restore backups
    #[command(subcommand)]
    Backup(backup::Backup),
    /// List, restore and purge deleted data
    ///
    /// Deleted versions stay in the trash for 30 days by default, and use capacity until they are
    /// purged.
    #[command(subcommand)]
    Trash(retention::Trash),
    /// Manage the rules that set how long studies must be kept
    #[command(subcommand)]
    Retention(retention::Retention),
    /// Manage legal holds, which prevent deletion
    #[command(subcommand)]
    Hold(retention::Hold),
    /// Review the changes that a rewind has undone
    ///
    /// `pacsvault-node recover-catalog --to TIME` rewinds the cluster. Deciding a later change
    /// requires the `curator` role, or the `access-admin` role if it blocked a credential.
    #[command(subcommand)]
    Rewind(Rewind),
    /// Find stored formats that may become unreadable
    #[command(subcommand)]
    Format(Format),
}

#[derive(Debug, Subcommand)]
pub enum Operations {
    /// Show the stored size, the usable space and the days until it is full
    ///
    /// The logical size is the size of the data as clients stored it. The stored size is its size
    /// after compression, including parity.
    ///
    /// For each profile, the command shows how much more data can be stored at the durability
    /// target, and which site runs out of space first. The profiles share the same disks, so their
    /// values do not add up. The estimate of the remaining days needs three days of history.
    #[command(after_help = examples(&[("Show the capacity", "pacsvault capacity")]))]
    Capacity,
    /// Report and limit the storage usage of tenants
    #[command(subcommand)]
    Quota(Quota),
    /// Initialize a cluster, add nodes and plan for failures
    #[command(subcommand)]
    Cluster(Cluster),
    /// Drain or remove a node, or check whether it can be stopped
    #[command(subcommand)]
    Node(Node),
    /// Drain a volume or take it out of service
    ///
    /// To add or replace a disk, run `pacsvault-node add-volume` on its host.
    #[command(subcommand)]
    Volume(Volume),
    /// List gateways, and forget those that no longer exist
    #[command(subcommand)]
    Gateway(Gateway),
    /// Show and change the settings that all nodes and gateways share
    #[command(subcommand)]
    Config(Config),
    /// Manage modalities and other DICOM and HL7 systems
    #[command(subcommand)]
    Peer(Peer),
    /// Add nodes, witnesses and gateways with join tokens
    #[command(subcommand)]
    Host(Host),
    /// Run the Kubernetes controller and back up its keys
    ///
    /// These commands run in the pods of the Helm chart. See docs/operations/kubernetes.md.
    #[command(subcommand)]
    Kubernetes(Kubernetes),
    /// List and define storage profiles
    ///
    /// A profile combines an erasure code, such as 4+2, with the failures that data must survive,
    /// such as the loss of one site.
    #[command(subcommand)]
    Profile(Profile),
    /// Inspect and fill the site caches
    ///
    /// A site with a cache reads its recent studies without the other sites.
    #[command(subcommand)]
    Cache(Cache),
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
    /// Monitor automatic repair, and retry failed repairs
    #[command(subcommand)]
    Repair(Repair),
    /// Check stored shards for corruption
    #[command(subcommand)]
    Scrub(ScrubCommand),
    /// Follow and control long operations
    ///
    /// Erasing, expiring, expunging, restoring, moving and sending are jobs that the cluster runs. A job
    /// continues if the command that started it is interrupted.
    #[command(subcommand)]
    Job(Job),
}

#[derive(Debug, Subcommand)]
pub enum Security {
    /// Sign in and out, and show your identity
    #[command(subcommand)]
    Auth(access::Auth),
    /// Grant and revoke roles, block subjects and use emergency access
    #[command(subcommand)]
    Access(access::Access),
    /// Manage S3 access keys and their roles
    #[command(subcommand)]
    AccessKey(access_key::AccessKey),
    /// Review operations that require two-person approval
    ///
    /// If a tenant's policy sets `require_approval`, a destructive command creates a request
    /// instead of running. A different person must approve the request within a day.
    #[command(subcommand)]
    Approval(access::Approval),
    /// Show or replace the access and retention policy
    #[command(subcommand)]
    Policy(access::Policy),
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
    /// Check a running deployment for weak security settings
    #[command(subcommand, name = "security")]
    Check(SecurityCommand),
}

#[derive(Debug, Subcommand)]
pub enum Tools {
    /// Measure throughput, latency and failover time
    #[command(subcommand)]
    Bench(Bench),
    /// Print a shell completion script
    #[command(after_help = examples(&[
        ("Bash", "pacsvault completion bash > /etc/bash_completion.d/pacsvault"),
        ("Zsh", "pacsvault completion zsh > \"${fpath[1]}/_pacsvault\""),
        ("fish", "pacsvault completion fish > ~/.config/fish/completions/pacsvault.fish"),
    ]))]
    Completion {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Write a man page for every command
    ///
    /// Each page is named after its command, such as `pacsvault-study-put`. The page for the `node`
    /// group is `pacsvault-node-commands`, because `pacsvault-node` is the name of the server
    /// binary.
    #[command(after_help = examples(&[
        ("Install the pages and read one", "pacsvault man --out /usr/local/share/man/man1\nman pacsvault-study-put"),
    ]))]
    Man {
        /// Directory for the pages. It is created if necessary
        #[arg(long, short, value_name = "PATH")]
        out: PathBuf,
    },
    /// Describe the global options, configuration file and exit codes
    #[command(after_help = examples(&[("Show the options that every command accepts", "pacsvault options")]))]
    Options,
}
