//! The top-level commands and the global options.

use std::path::PathBuf;

use clap::{ArgAction, Args, Parser, Subcommand};

use crate::{
    backup,
    browse::{Find, Health, Ls, Status},
    dev,
    examples::examples,
    groups::{
        AccessGroup, ClusterGroup, ExchangeGroup, GatewayGroup, NodeGroup, ObjectGroup,
        PatientGroup, RetentionGroup, SecurityGroup, StorageGroup, StudyGroup, ToolsGroup,
    },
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

/// The top-level commands. Their summaries must fit on one screen.
#[derive(Debug, Subcommand)]
pub enum Command {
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
    /// Store, retrieve, correct, label and delete DICOM studies
    #[command(subcommand)]
    Study(StudyGroup),
    /// Merge, update and erase patients, and review identity conflicts
    #[command(subcommand)]
    Patient(PatientGroup),
    /// Work with single instances, documents, buckets and receipts
    ///
    /// An object is identified by its key, which `pacsvault ls` prints. A DICOM instance has the
    /// key `TENANT/STUDY/SERIES/INSTANCE`, a document that is attached to a study has
    /// `TENANT/STUDY/@/NAME`, and an object in a bucket has `TENANT/@BUCKET/NAME`. You can omit the
    /// tenant.
    #[command(subcommand)]
    Object(ObjectGroup),
    /// Migrate, export and share studies
    #[command(subcommand)]
    Exchange(ExchangeGroup),
    /// Manage retention rules, legal holds and the trash
    #[command(subcommand)]
    Retention(RetentionGroup),
    /// Back up to a restic repository, and test and restore backups
    #[command(subcommand)]
    Backup(backup::Backup),
    /// Create and configure the cluster, add hosts and follow jobs
    #[command(subcommand)]
    Cluster(ClusterGroup),
    /// Drain and remove nodes and their volumes
    #[command(subcommand)]
    Node(NodeGroup),
    /// Manage gateways and modalities
    #[command(subcommand)]
    Gateway(GatewayGroup),
    /// Manage capacity, quotas, profiles, repair, packing and tiers
    #[command(subcommand)]
    Storage(StorageGroup),
    /// Sign in, and manage roles, S3 keys, approvals and the policy
    #[command(subcommand)]
    Access(AccessGroup),
    /// Manage certificates, encryption keys and the audit log
    #[command(subcommand)]
    Security(SecurityGroup),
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
    /// Run a multi-site cluster on this machine, for evaluation
    #[command(after_help = dev::AFTER_HELP)]
    Dev(dev::Dev),
    /// Run benchmarks, and generate man pages and shell completion
    #[command(subcommand)]
    Tools(ToolsGroup),
}
