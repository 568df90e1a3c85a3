//! The command handlers. The module `commands::NOUN` implements `pacsvault NOUN`.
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
mod dev;
mod expire;
mod explain;
mod expunge;
mod feed;
mod find;
mod format;
mod forward;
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
mod queue;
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
    Bench, Command, Common, Data, Operations, Protection, Security, Tools, help,
};
use pacsvault_runtime::ignore_file_size_signal;

use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, command: Command) -> Result<(), Failure> {
    ignore_file_size_signal();
    match command {
        Command::Common(command) => run_common(context, command).await,
        Command::Data(command) => run_data(context, command).await,
        Command::Protection(command) => run_protection(context, command).await,
        Command::Operations(command) => run_operations(context, command).await,
        Command::Security(command) => run_security(context, command).await,
        Command::Tools(command) => run_tools(context, command).await,
    }
}

async fn run_common(context: &Context, command: Common) -> Result<(), Failure> {
    match command {
        Common::Health(args) => health::run(context, args).await,
        Common::Status(args) => status::run(context, args).await,
        Common::Ls(args) => ls::run(context, args).await,
        Common::Find(args) => find::run(context, args).await,
        Common::Explain { subject } => explain::run(context, subject).await,
        Common::Dev(args) => dev::run(context, args).await,
    }
}

async fn run_data(context: &Context, command: Data) -> Result<(), Failure> {
    match command {
        Data::Study(command) => study::run(context, command).await,
        Data::Object(command) => object::run(context, command).await,
        Data::Patient(command) => patient::run(context, command).await,
        Data::Label(command) => label::run(context, command).await,
        Data::Queue(command) => queue::run(context, command).await,
        Data::Forward(command) => forward::run(context, command).await,
        Data::Feed(command) => feed::run(context, command).await,
        Data::Conflict(command) => conflict::run(context, command).await,
        Data::Bucket(command) => bucket::run(context, command).await,
        Data::Share(command) => share::run(context, command).await,
        Data::Research(command) => research::run(context, command).await,
        Data::Receipt(command) => receipt::run(context, command).await,
        Data::Media(command) => media::run(context, command).await,
        Data::Migrate(command) => migrate::run(context, command).await,
    }
}

async fn run_protection(context: &Context, command: Protection) -> Result<(), Failure> {
    match command {
        Protection::Backup(command) => backup::run(context, command).await,
        Protection::Trash(command) => trash::run(context, command).await,
        Protection::Retention(command) => retention::run(context, command).await,
        Protection::Hold(command) => hold::run(context, command).await,
        Protection::Rewind(command) => rewind::run(context, command).await,
        Protection::Format(command) => format::run(context, command).await,
    }
}

async fn run_operations(context: &Context, command: Operations) -> Result<(), Failure> {
    match command {
        Operations::Capacity => capacity::run(context).await,
        Operations::Quota(command) => quota::run(context, command).await,
        Operations::Cluster(command) => cluster::run(context, command).await,
        Operations::Node(command) => node::run(context, command).await,
        Operations::Volume(command) => volume::run(context, command).await,
        Operations::Gateway(command) => gateway::run(context, command).await,
        Operations::Config(command) => config::run(context, command).await,
        Operations::Peer(command) => peer::run(context, command).await,
        Operations::Host(command) => host::run(context, command).await,
        Operations::Kubernetes(command) => kubernetes::run(context, command).await,
        Operations::Profile(command) => profile::run(context, command).await,
        Operations::Cache(command) => cache::run(context, command).await,
        Operations::Pack(command) => pack::run(context, command).await,
        Operations::Tier(command) => tier::run(context, command).await,
        Operations::Repair(command) => repair::run(context, command).await,
        Operations::Job(command) => job::run(context, command).await,
        Operations::Scrub(command) => scrub::run(context, command).await,
    }
}

async fn run_security(context: &Context, command: Security) -> Result<(), Failure> {
    match command {
        Security::Check(command) => security::run(context, command).await,
        Security::Auth(command) => auth::run(context, command).await,
        Security::Access(command) => access::run(context, command).await,
        Security::AccessKey(command) => access_key::run(context, command).await,
        Security::Approval(command) => approval::run(context, command).await,
        Security::Policy(command) => policy::run(context, command).await,
        Security::Audit(command) => audit::run(context, command).await,
        Security::Key(command) => key::run(context, command).await,
        Security::Pki(command) => pki::run(context, command),
    }
}

async fn run_tools(context: &Context, command: Tools) -> Result<(), Failure> {
    match command {
        Tools::Bench(Bench::Benchmark(command)) => bench::run(context, command).await,
        Tools::Bench(Bench::Probe(args)) => bench::probe::run(context, args).await,
        Tools::Completion { shell } => completion::run(shell),
        Tools::Man { out } => man::run(context, &out),
        Tools::Options => {
            context.out.print_line(help::options_text());
            Ok(())
        }
    }
}
