//! The command handlers. The module `commands::NOUN` implements the verbs of one noun.
//!
//! A handler converts its arguments, calls a library and prints the result. Code that several
//! command groups use is in [`shared`].

mod access;
mod access_key;
mod approval;
mod audit;
mod auth;
mod backup;
mod bench;
mod bucket;
mod cache;
mod capacity;
mod cluster;
mod completion;
mod config;
mod conflict;
mod credentials;
mod dev;
mod expire;
mod explain;
mod expunge;
mod feed;
mod find;
mod format;
mod gateway;
mod health;
mod hold;
mod host;
mod job;
mod key;
mod kubernetes;
mod label;
mod ls;
mod man;
mod media;
mod migrate;
mod node;
mod object;
mod pack;
mod patient;
mod peer;
mod pki;
mod policy;
mod profile;
mod quota;
mod receipt;
mod repair;
mod research;
mod retention;
mod rewind;
mod scrub;
mod security;
mod share;
mod shared;
mod status;
mod study;
mod tier;
mod trash;
mod volume;

use pacsvault_cli_args::{
    AccessGroup, Bench, ClusterGroup, Command, ExchangeGroup, GatewayGroup, NodeGroup, ObjectGroup,
    PatientGroup, RetentionGroup, SecurityGroup, StorageGroup, StudyGroup, ToolsGroup, help,
};
use pacsvault_runtime::ignore_file_size_signal;

use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, command: Command) -> Result<(), Failure> {
    ignore_file_size_signal();
    match command {
        Command::Health(args) => health::run(context, args).await,
        Command::Status(args) => status::run(context, args).await,
        Command::Ls(args) => ls::run(context, args).await,
        Command::Find(args) => find::run(context, args).await,
        Command::Study(group) => match group {
            StudyGroup::Study(command) => study::run(context, command).await,
            StudyGroup::Label(command) => label::run(context, command).await,
        },
        Command::Patient(group) => match group {
            PatientGroup::Patient(command) => patient::run(context, command).await,
            PatientGroup::Conflict(command) => conflict::run(context, command).await,
        },
        Command::Object(group) => match group {
            ObjectGroup::Object(command) => object::run(context, command).await,
            ObjectGroup::Bucket(command) => bucket::run(context, command).await,
            ObjectGroup::Receipt(command) => receipt::run(context, command).await,
        },
        Command::Exchange(group) => match group {
            ExchangeGroup::Migrate(command) => migrate::run(context, command).await,
            ExchangeGroup::Media(command) => media::run(context, command).await,
            ExchangeGroup::Share(command) => share::run(context, command).await,
            ExchangeGroup::Research(command) => research::run(context, command).await,
            ExchangeGroup::Feed(command) => feed::run(context, command).await,
        },
        Command::Retention(group) => match group {
            RetentionGroup::Rules(command) => retention::run(context, command).await,
            RetentionGroup::Hold(command) => hold::run(context, command).await,
            RetentionGroup::Trash(command) => trash::run(context, command).await,
        },
        Command::Backup(command) => backup::run(context, command).await,
        Command::Cluster(group) => match group {
            ClusterGroup::Cluster(command) => cluster::run(context, command).await,
            ClusterGroup::Host(command) => host::run(context, command).await,
            ClusterGroup::Config(command) => config::run(context, command).await,
            ClusterGroup::Job(command) => job::run(context, command).await,
            ClusterGroup::Rewind(command) => rewind::run(context, command).await,
            ClusterGroup::Kubernetes(command) => kubernetes::run(context, command).await,
        },
        Command::Node(group) => match group {
            NodeGroup::Node(command) => node::run(context, command).await,
            NodeGroup::Volume(command) => volume::run(context, command).await,
        },
        Command::Gateway(group) => match group {
            GatewayGroup::Gateway(command) => gateway::run(context, command).await,
            GatewayGroup::Peer(command) => peer::run(context, command).await,
        },
        Command::Storage(group) => match group {
            StorageGroup::Capacity => capacity::run(context).await,
            StorageGroup::Quota(command) => quota::run(context, command).await,
            StorageGroup::Profile(command) => profile::run(context, command).await,
            StorageGroup::Repair(command) => repair::run(context, command).await,
            StorageGroup::Scrub(command) => scrub::run(context, command).await,
            StorageGroup::Pack(command) => pack::run(context, command).await,
            StorageGroup::Tier(command) => tier::run(context, command).await,
            StorageGroup::Cache(command) => cache::run(context, command).await,
            StorageGroup::Format(command) => format::run(context, command).await,
        },
        Command::Access(group) => match group {
            AccessGroup::Auth(command) => auth::run(context, command).await,
            AccessGroup::Access(command) => access::run(context, command).await,
            AccessGroup::Key(command) => access_key::run(context, command).await,
            AccessGroup::Approval(command) => approval::run(context, command).await,
            AccessGroup::Policy(command) => policy::run(context, command).await,
        },
        Command::Security(group) => match group {
            SecurityGroup::Check(command) => security::run(context, command).await,
            SecurityGroup::Audit(command) => audit::run(context, command).await,
            SecurityGroup::Key(command) => key::run(context, command).await,
            SecurityGroup::Pki(command) => pki::run(context, command).await,
        },
        Command::Explain { subject } => explain::run(context, subject).await,
        Command::Dev(args) => dev::run(context, args).await,
        Command::Tools(group) => match group {
            ToolsGroup::Bench(Bench::Benchmark(command)) => bench::run(context, command).await,
            ToolsGroup::Bench(Bench::Probe(args)) => bench::probe::run(context, args).await,
            ToolsGroup::Completion { shell } => completion::run(shell),
            ToolsGroup::Man { out } => man::run(context, &out),
            ToolsGroup::Options => {
                context.out.print_line(help::options_text());
                Ok(())
            }
        },
    }
}
